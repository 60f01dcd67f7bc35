//! A write load on a fixed schedule. An open loop avoids coordinated omission: a client that waits for each response sends
//! less while the cluster is slow.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use pontoon_proto::etcdserverpb::PutRequest;
use pontoon_proto::etcdserverpb::kv_client::KvClient;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tonic::Request;
use tonic::transport::{Channel, Endpoint};

/// The timeout of a write.
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);
/// The number of clients of a closed loop.
const CLOSED_LOOP_CLIENTS: usize = 64;

/// The parameters of a write load.
#[derive(Clone, Debug)]
pub(crate) struct Plan {
    /// The stores that the clients call.
    pub(crate) addresses: Vec<String>,
    pub(crate) keyspaces: Arc<[String]>,
    pub(crate) value_bytes: usize,
    pub(crate) elastic: bool,
    /// Writes per second; `None` for a closed loop.
    pub(crate) rate: Option<f64>,
    /// The number of keys per keyspace, written round-robin.
    pub(crate) keys: u64,
}

/// The results of the writes in one interval.
#[derive(Clone, Debug, Default)]
pub(crate) struct Figures {
    pub(crate) seconds: f64,
    /// The sorted latencies, each from the scheduled time of the write.
    pub(crate) latencies: Vec<Duration>,
    pub(crate) failed: u64,
    /// The count of each error text.
    pub(crate) reasons: BTreeMap<String, u64>,
}

impl Figures {
    /// Merges the results of several intervals.
    pub(crate) fn of(parts: Vec<Self>) -> Self {
        let mut whole = Self::default();
        for part in parts {
            whole.seconds += part.seconds;
            whole.failed += part.failed;
            for (why, n) in part.reasons {
                *whole.reasons.entry(why).or_default() += n;
            }
            whole.latencies.extend(part.latencies);
        }
        whole.latencies.sort_unstable();
        whole
    }

    pub(crate) fn per_second(&self) -> f64 {
        self.latencies.len() as f64 / self.seconds.max(1e-9)
    }

    pub(crate) fn p99_ms(&self) -> f64 {
        self.quantile(0.99).as_secs_f64() * 1e3
    }

    /// The write latency at quantile `share`, such as 0.99 for the p99.
    pub(crate) fn quantile(&self, share: f64) -> Duration {
        let last = self.latencies.len().saturating_sub(1);
        self.latencies.get((last as f64 * share).ceil() as usize).copied().unwrap_or(WRITE_TIMEOUT)
    }
}

impl std::fmt::Display for Figures {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let ms = |share| self.quantile(share).as_secs_f64() * 1e3;
        write!(
            f,
            "{:.0} writes/s, p50 {:.1} ms, p99 {:.1} ms, worst {:.1} ms, {} failed",
            self.per_second(),
            ms(0.5),
            ms(0.99),
            ms(1.0),
            self.failed
        )?;
        self.reasons.iter().try_for_each(|(why, n)| write!(f, "\n    {n} x {why}"))
    }
}

#[derive(Debug, Default)]
struct Seen {
    /// The latency of each successful write.
    latencies: Mutex<Vec<Duration>>,
    failed: Mutex<BTreeMap<String, u64>>,
}

/// A running load. Dropping it stops the clients.
#[derive(Debug)]
pub(crate) struct Load {
    seen: Arc<Seen>,
    since: Instant,
    stop: Arc<AtomicBool>,
    tasks: JoinSet<()>,
}

impl Load {
    pub(crate) async fn start(plan: &Plan) -> anyhow::Result<Self> {
        let mut clients = Vec::new();
        for address in &plan.addresses {
            let endpoint = Endpoint::from_shared(format!("http://{address}"))?.tcp_nodelay(true);
            // Open two connections per store, because a single one would be a bottleneck.
            for _ in 0..2 {
                clients.push(KvClient::new(endpoint.connect().await?));
            }
        }
        let seen = Arc::new(Seen::default());
        let stop = Arc::new(AtomicBool::new(false));
        let mut tasks = JoinSet::new();
        match plan.rate {
            None => {
                for n in 0..CLOSED_LOOP_CLIENTS {
                    let (plan, seen, stop) = (plan.clone(), Arc::clone(&seen), Arc::clone(&stop));
                    let client = clients[n % clients.len()].clone();
                    tasks.spawn(async move {
                        let mut number = n as u64;
                        while !stop.load(Ordering::Relaxed) {
                            write(client.clone(), &plan, number, Instant::now(), &seen).await;
                            number += CLOSED_LOOP_CLIENTS as u64;
                        }
                    });
                }
            }
            Some(rate) => {
                let (plan, seen, stop) = (plan.clone(), Arc::clone(&seen), Arc::clone(&stop));
                tasks.spawn(async move {
                    let (start, mut number) = (Instant::now(), 0u64);
                    let mut writes = JoinSet::new();
                    while !stop.load(Ordering::Relaxed) {
                        let due = start + Duration::from_secs_f64(number as f64 / rate.max(1e-3));
                        tokio::time::sleep_until(due).await;
                        let client = clients[number as usize % clients.len()].clone();
                        let (plan, seen) = (plan.clone(), Arc::clone(&seen));
                        writes.spawn(async move { write(client, &plan, number, due, &seen).await });
                        while writes.try_join_next().is_some() {}
                        number += 1;
                    }
                });
            }
        }
        Ok(Self { seen, since: Instant::now(), stop, tasks })
    }

    /// Returns the latencies and failures of the writes since the last call.
    pub(crate) fn take(&mut self) -> Figures {
        let now = Instant::now();
        let seconds = (now - std::mem::replace(&mut self.since, now)).as_secs_f64();
        let mut latencies =
            std::mem::take(&mut *self.seen.latencies.lock().unwrap_or_else(PoisonError::into_inner));
        latencies.sort_unstable();
        let reasons = std::mem::take(&mut *self.seen.failed.lock().unwrap_or_else(PoisonError::into_inner));
        Figures { seconds, latencies, failed: reasons.values().sum(), reasons }
    }

    /// Waits for `length`, and returns the results of that interval.
    pub(crate) async fn watch(&mut self, length: Duration) -> Figures {
        let _ = self.take();
        tokio::time::sleep(length).await;
        self.take()
    }

    pub(crate) async fn end(mut self) {
        self.stop.store(true, Ordering::Relaxed);
        self.tasks.abort_all();
        while self.tasks.join_next().await.is_some() {}
    }
}

async fn write(mut client: KvClient<Channel>, plan: &Plan, number: u64, due: Instant, seen: &Seen) {
    let at = (number % plan.keyspaces.len() as u64) as usize;
    let keyspace = &plan.keyspaces[at];
    let put = PutRequest {
        // Prefix the key with the keyspace's name, because etcd has no keyspaces and its tenants share it by
        // prefix.
        key: format!("{keyspace}/{}", number / plan.keyspaces.len() as u64 % plan.keys).into_bytes().into(),
        value: vec![b'x'; plan.value_bytes].into(),
        ..PutRequest::default()
    };
    let mut request = Request::new(put);
    let class = if plan.elastic { "elastic" } else { "regular" };
    for (name, value) in [("pontoon-keyspace", keyspace.as_str()), ("pontoon-class", class)] {
        if let Ok(value) = value.parse() {
            request.metadata_mut().insert(name, value);
        }
    }
    match tokio::time::timeout(WRITE_TIMEOUT, client.put(request)).await {
        Ok(Ok(_)) => {
            seen.latencies.lock().unwrap_or_else(PoisonError::into_inner).push(due.elapsed());
        }
        Ok(Err(status)) => seen.fail(&format!("{:?}: {}", status.code(), status.message())),
        Err(_) => seen.fail(&format!("no response within {WRITE_TIMEOUT:?}")),
    }
}

impl Seen {
    fn fail(&self, why: &str) {
        // Mask digits and truncate the text, so that errors of one kind are counted together.
        let why: String = why.chars().map(|c| if c.is_ascii_digit() { '#' } else { c }).take(160).collect();
        *self.failed.lock().unwrap_or_else(PoisonError::into_inner).entry(why).or_default() += 1;
    }
}

pub(crate) fn percentile(sorted: &[Duration], percent: usize) -> Duration {
    sorted.get(sorted.len().saturating_sub(1) * percent / 100).copied().unwrap_or_default()
}
