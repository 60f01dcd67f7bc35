//! One etcd client, as grpc-go's round-robin balancer runs it.

use std::hash::{BuildHasher as _, RandomState};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use http::uri::Authority;
use prost::Message;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tonic::{Code, Status};

use super::stats::Stats;
use super::transport::{Call, Connection, Failure, Resolver, frame};

pub(crate) const RANGE: &str = "/etcdserverpb.KV/Range";
pub(crate) const PUT: &str = "/etcdserverpb.KV/Put";
pub(crate) const TXN: &str = "/etcdserverpb.KV/Txn";
pub(crate) const COMPACT: &str = "/etcdserverpb.KV/Compact";
pub(crate) const WATCH: &str = "/etcdserverpb.Watch/Watch";
pub(super) const STATUS: &str = "/etcdserverpb.Maintenance/Status";

/// The parameters of gRPC's connection back-off protocol, with grpc-go's defaults.
const BACK_OFF_BASE: Duration = Duration::from_secs(1);
const BACK_OFF_MULTIPLIER: f64 = 1.6;
const BACK_OFF_JITTER: f64 = 0.2;
const BACK_OFF_MAX: Duration = Duration::from_secs(120);
const CONNECT_TIMEOUT_MIN: Duration = Duration::from_secs(20);
/// The etcd client's pause before it retries a read or a watch.
pub(super) const RETRY_PAUSE: Duration = Duration::from_millis(25);

/// Returns a random number from 0 to 1. The timing of real clients is not reproducible either.
pub(super) fn random() -> f64 {
    (RandomState::new().hash_one(0) >> 11) as f64 / (1u64 << 53) as f64
}

/// Returns the pause after a failed dial that followed `failures` others. `chance` is from 0 to 1.
fn back_off(failures: i32, chance: f64) -> Duration {
    if failures == 0 {
        return BACK_OFF_BASE;
    }
    let seconds =
        (BACK_OFF_BASE.as_secs_f64() * BACK_OFF_MULTIPLIER.powi(failures)).min(BACK_OFF_MAX.as_secs_f64());
    Duration::from_secs_f64(seconds * (1.0 + BACK_OFF_JITTER * (2.0 * chance - 1.0)))
}

/// The connection to each endpoint, while it takes calls.
type Ready = Vec<Option<Connection>>;

/// Keeps one endpoint connected. It dials at once after a connection has ended, and backs off after a failed dial.
async fn keep_connected(endpoint: usize, resolver: Resolver, ready: watch::Sender<Ready>, stats: Arc<Stats>) {
    let (mut failures, mut draining) = (0, JoinSet::new());
    loop {
        let pause = back_off(failures, random());
        let dial = Box::pin(async { Connection::open(resolver(endpoint)?, &stats).await });
        let Ok(Ok((connection, driver))) = timeout(CONNECT_TIMEOUT_MIN.max(pause), dial).await else {
            failures += 1;
            sleep(pause).await;
            continue;
        };
        failures = 0;
        ready.send_modify(|ready| ready[endpoint] = Some(connection));
        stats.connections.increment();
        driver.run(&mut draining).await;
        stats.connections.decrement();
        ready.send_modify(|ready| ready[endpoint] = None);
    }
}

/// A client with a connection to each endpoint. Clones share them, and the last one closes them.
#[derive(Clone, Debug)]
pub(crate) struct Client(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    ready: watch::Receiver<Ready>,
    turn: AtomicUsize,
    _connections: JoinSet<()>,
}

impl Client {
    /// Begins to dial the endpoints `0..endpoints`.
    pub(crate) fn new(endpoints: usize, resolver: &Resolver, stats: &Arc<Stats>) -> Self {
        let ((sender, ready), mut connections) = (watch::channel(vec![None; endpoints]), JoinSet::new());
        for endpoint in 0..endpoints {
            connections.spawn(keep_connected(
                endpoint,
                Arc::clone(resolver),
                sender.clone(),
                Arc::clone(stats),
            ));
        }
        let turn = AtomicUsize::new((random() * endpoints as f64) as usize);
        Self(Arc::new(Inner { ready, turn, _connections: connections }))
    }

    /// Waits until every endpoint is connected.
    pub(crate) async fn until_connected(&self) {
        drop(self.0.ready.clone().wait_for(|ready| ready.iter().all(Option::is_some)).await);
    }

    /// Returns the next connection in turn. Like an etcd client, it waits if there is none.
    async fn pick(&self) -> Connection {
        let mut ready = self.0.ready.clone();
        let ready =
            ready.wait_for(|ready| ready.iter().any(Option::is_some)).await.expect("the tasks never end");
        let turn = self.0.turn.fetch_add(1, Ordering::Relaxed) % ready.iter().flatten().count();
        ready.iter().flatten().nth(turn).expect("counted").clone()
    }

    /// Starts a call, and retries it transparently if the server has not processed it.
    async fn start(
        &self,
        path: &'static str,
        request: &impl Message,
        is_stream: bool,
    ) -> Result<(Call, Authority), Status> {
        let message = frame(request);
        loop {
            let connection = self.pick().await;
            let authority = connection.authority.clone();
            match connection.start(path, message.clone(), is_stream).await {
                Ok(call) => return Ok((call, authority)),
                Err(Failure::Status(status)) => return Err(status),
                // The connection's task removes it meanwhile.
                Err(Failure::Unprocessed) => sleep(Duration::from_millis(1)).await,
            }
        }
    }

    /// Makes a unary call, and also returns the endpoint that responded.
    pub(crate) async fn call_at<R: Message + Default>(
        &self,
        path: &'static str,
        request: &impl Message,
    ) -> Result<(R, Authority), Status> {
        let (mut call, authority) = self.start(path, request, false).await?;
        let response = call.next().await?;
        call.next::<()>().await?;
        Ok((response.ok_or_else(|| Status::internal("the response has no message"))?, authority))
    }

    /// Makes a unary call. Like an etcd client, it retries reads while a server is unavailable, and never retries writes.
    pub(crate) async fn call<R: Message + Default>(
        &self,
        path: &'static str,
        request: &impl Message,
    ) -> Result<R, Status> {
        loop {
            match self.call_at(path, request).await {
                Err(status) if [RANGE, STATUS].contains(&path) && status.code() == Code::Unavailable => {}
                result => return result.map(|(response, _)| response),
            }
            sleep(RETRY_PAUSE).await;
        }
    }

    /// Starts a streaming call with its first message.
    pub(crate) async fn open(&self, path: &'static str, request: &impl Message) -> Result<Call, Status> {
        self.start(path, request, true).await.map(|(call, _)| call)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_back_off_grows_from_a_second_to_two_minutes_with_a_fifth_of_jitter() {
        let millis = |failures, chance| (back_off(failures, chance).as_secs_f64() * 1e3).round() as u64;
        assert_eq!(
            [0, 1, 2, 11, 500].map(|failures| millis(failures, 0.5)),
            [1000, 1600, 2560, 120_000, 120_000]
        );
        assert_eq!([millis(0, 0.0), millis(1, 0.0), millis(1, 1.0)], [1000, 1280, 1920]);
    }
}
