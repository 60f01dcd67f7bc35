//! One client of a [`Fleet`](super::Fleet).

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use pontoon_proto::etcdserverpb::kv_client::KvClient;
use pontoon_proto::etcdserverpb::lease_client::LeaseClient;
use pontoon_proto::etcdserverpb::watch_client::WatchClient;
use pontoon_proto::etcdserverpb::watch_request::RequestUnion;
use pontoon_proto::etcdserverpb::{
    LeaseGrantRequest, LeaseKeepAliveRequest, PutRequest, RangeRequest, WatchCreateRequest, WatchRequest,
};
use pontoon_proto::v3lockpb::lock_client::LockClient;
use pontoon_proto::v3lockpb::{LockRequest, UnlockRequest};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use tokio_stream::StreamExt as _;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::transport::Channel;
use tonic::{Request, Status};

use super::{Calls, FailedCall};
use crate::requests::with_token;
use crate::wait::PATIENCE;

const LEASE_TTL: Duration = Duration::from_secs(10);
/// etcdctl's default.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
const CALL_PAUSE: Duration = Duration::from_millis(600);
const RETRY_DELAY: Duration = Duration::from_millis(200);

#[derive(Debug, Default)]
struct State {
    calls: Calls,
    /// The ended streams, lost leases and wrong events.
    breaks: Vec<String>,
    /// The revision of the last acknowledged put.
    written: i64,
    /// The revision and the version of the busy key's last event.
    seen: (i64, i64),
    /// The revision of the oldest acknowledged put whose event is missing, and the time of its acknowledgement.
    unseen: Option<(i64, Instant)>,
    has_seen_quiet_key: bool,
    renewals: u64,
    has_lock: bool,
}

/// A client that writes and reads a key, watches it and a quiet one, keeps a lease alive, and waits for a lock.
#[derive(Clone, Debug)]
pub(super) struct Client {
    pub(super) name: String,
    /// Whether it opens a stream again after its end, as etcd's Go client does.
    pub(super) resumes: bool,
    channel: Channel,
    keyspace: String,
    holder: Vec<u8>,
    state: Arc<Mutex<State>>,
}

fn ended() -> Status {
    Status::unknown("the stream has ended without an error")
}

impl Client {
    /// Opens the client's streams. They end with the returned tasks.
    pub(super) async fn open(
        channel: Channel,
        keyspace: &str,
        name: String,
        resumes: bool,
    ) -> Result<(Self, JoinSet<()>), Status> {
        let keyspace = keyspace.to_owned();
        let mut client = Self { name, resumes, channel, keyspace, holder: Vec::new(), state: Arc::default() };
        let holder = client.grant(Duration::from_secs(3600)).await?;
        client.holder = client.lock(holder).await?;
        let revision = client.put("busy").await?;
        client.state().seen = (revision, 1);
        let lease = client.grant(LEASE_TTL).await?;
        let mut tasks = JoinSet::new();
        tasks.spawn(client.clone().hold("keep-alive", move |it| async move { it.keep_alive(lease).await }));
        tasks.spawn(client.clone().hold("watch", |it| async move { it.watch().await }));
        tasks.spawn(client.clone().hold("lock", move |it| async move {
            it.lock(lease).await?;
            it.state().has_lock = true;
            Ok(())
        }));
        tasks.spawn(client.clone().write_and_read());
        Ok((client, tasks))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn request<T>(&self, message: T) -> Request<T> {
        with_token(message, &self.keyspace, "")
    }

    fn key(&self, kind: &str) -> String {
        format!("{}/{kind}", self.name)
    }

    async fn grant(&self, ttl: Duration) -> Result<i64, Status> {
        let grant = self.request(LeaseGrantRequest { ttl: ttl.as_secs().cast_signed(), id: 0 });
        Ok(LeaseClient::new(self.channel.clone()).lease_grant(grant).await?.into_inner().id)
    }

    async fn lock(&self, lease: i64) -> Result<Vec<u8>, Status> {
        let lock = self.request(LockRequest { name: self.key("lock").into(), lease });
        Ok(LockClient::new(self.channel.clone()).lock(lock).await?.into_inner().key.to_vec())
    }

    async fn put(&self, kind: &str) -> Result<i64, Status> {
        let put = self.request(PutRequest { key: self.key(kind).into(), ..PutRequest::default() });
        let response = KvClient::new(self.channel.clone()).put(put).await?.into_inner();
        Ok(response.header.unwrap_or_default().revision)
    }

    /// Runs a long-lived call, and records its failures.
    async fn hold<F: Future<Output = Result<(), Status>>>(
        self,
        what: &'static str,
        call: impl Fn(Self) -> F,
    ) {
        while let Err(status) = call(self.clone()).await {
            self.state().breaks.push(format!("its {what} has ended: {status}"));
            if !self.resumes {
                return;
            }
            sleep(RETRY_DELAY).await;
        }
    }

    async fn keep_alive(&self, id: i64) -> Result<(), Status> {
        let (renew, requests) = mpsc::unbounded_channel();
        let _ = renew.send(LeaseKeepAliveRequest { id });
        let requests = self.request(UnboundedReceiverStream::new(requests));
        let mut responses =
            LeaseClient::new(self.channel.clone()).lease_keep_alive(requests).await?.into_inner();
        loop {
            if responses.message().await?.ok_or_else(ended)?.ttl <= 0 {
                self.state().breaks.push("its lease is lost".to_owned());
                return Ok(());
            }
            self.state().renewals += 1;
            sleep(LEASE_TTL / 3).await;
            let _ = renew.send(LeaseKeepAliveRequest { id });
        }
    }

    async fn watch(&self) -> Result<(), Status> {
        let start_revision = self.state().seen.0 + 1;
        let creates = ["busy", "quiet"].map(|kind| {
            let create =
                WatchCreateRequest { key: self.key(kind).into(), start_revision, ..Default::default() };
            WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }
        });
        let requests = self.request(tokio_stream::iter(creates).chain(tokio_stream::pending()));
        let mut responses = WatchClient::new(self.channel.clone()).watch(requests).await?.into_inner();
        loop {
            let response = responses.message().await?.ok_or_else(ended)?;
            if response.canceled {
                return Err(Status::cancelled(format!("{response:?}")));
            }
            let mut state = self.state();
            for kv in response.events.into_iter().filter_map(|event| event.kv) {
                if response.watch_id == 1 {
                    state.has_seen_quiet_key = true;
                    continue;
                }
                let (_, version) = std::mem::replace(&mut state.seen, (kv.mod_revision, kv.version));
                if let Some((_, since)) = state.unseen.take_if(|(revision, _)| *revision <= kv.mod_revision) {
                    state.calls.longest_silence = state.calls.longest_silence.max(since.elapsed());
                }
                if kv.version != version + 1 {
                    state.breaks.push(format!("its watcher got the version {} after {version}", kv.version));
                }
            }
        }
    }

    /// Makes a unary call, and records its duration or its failure.
    async fn call<T>(&self, what: &str, call: impl Future<Output = Result<T, Status>>) -> Option<T> {
        let began = Instant::now();
        let result = timeout(CALL_TIMEOUT, call).await.unwrap_or_else(|_| Err(Status::deadline_exceeded("")));
        let calls = &mut self.state().calls;
        (calls.count, calls.slowest) = (calls.count + 1, calls.slowest.max(began.elapsed()));
        let failed = |status| FailedCall {
            began,
            ended: Instant::now(),
            error: format!("a {what} of {}: {status}", self.name),
        };
        result.map_err(|status: Status| calls.failed.push(failed(status))).ok()
    }

    async fn write_and_read(self) {
        loop {
            sleep(CALL_PAUSE / 2).await;
            if let Some(revision) = self.call("put", self.put("busy")).await {
                let mut state = self.state();
                state.written = revision;
                if state.seen.0 < revision {
                    state.unseen.get_or_insert_with(|| (revision, Instant::now()));
                }
            }
            sleep(CALL_PAUSE / 2).await;
            let get = self.request(RangeRequest { key: self.key("busy").into(), ..RangeRequest::default() });
            let Some(response) = self.call("get", KvClient::new(self.channel.clone()).range(get)).await
            else {
                continue;
            };
            let mut state = self.state();
            if response.get_ref().kvs.first().is_none_or(|kv| kv.mod_revision < state.written) {
                state.breaks.push("it has read a stale value".to_owned());
            }
        }
    }

    async fn until(&self, what: &str, holds: impl Fn(&State) -> bool) -> Result<(), String> {
        let deadline = Instant::now() + PATIENCE;
        while !holds(&self.state()) {
            if Instant::now() >= deadline {
                let (name, keyspace) = (&self.name, &self.keyspace);
                return Err(format!(
                    "{name} of {keyspace} has waited too long for {what}: {:?}",
                    self.state()
                ));
            }
            sleep(Duration::from_millis(50)).await;
        }
        Ok(())
    }

    /// Waits for the event of a put that was acknowledged after this call began.
    pub(super) async fn until_served(&self) -> Result<(), String> {
        let written = self.state().written;
        self.until("a put and its event", |it| it.written > written && it.seen.0 > written).await
    }

    /// Checks that all its streams work, and returns its calls since the last check.
    pub(super) async fn check(&self) -> Result<Calls, String> {
        let (written, renewals) = {
            let state = self.state();
            (state.written, state.renewals)
        };
        let is_served = |it: &State| it.written > written && it.seen.0 > written && it.renewals > renewals;
        self.until("a put, its event and a renewal", |it| is_served(it) || !it.breaks.is_empty()).await?;
        let mut state = self.state();
        match (state.breaks.first(), state.has_lock) {
            (Some(first), _) => Err(format!("{}: {first}", self.name)),
            (None, true) => Err(format!("{} has a lock that another lease holds", self.name)),
            (None, false) => Ok(std::mem::take(&mut state.calls)),
        }
    }

    /// Releases the lock and writes the quiet key, which the waiter and the watcher must notice.
    pub(super) async fn finish(&self) -> Result<(), String> {
        let unlock = self.request(UnlockRequest { key: self.holder.clone().into() });
        LockClient::new(self.channel.clone()).unlock(unlock).await.map_err(|status| status.to_string())?;
        self.put("quiet").await.map_err(|status| status.to_string())?;
        self.until("its lock and the quiet key's event", |it| it.has_lock && it.has_seen_quiet_key).await
    }
}
