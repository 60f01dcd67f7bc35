//! A tenant's gRPC client. It has a connection to each store, calls them in turn, and retries each put until it succeeds.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use pontoon_kv::keyspace::KEYSPACE_METADATA;
use pontoon_node::{GroupId, StoreId};
use pontoon_node_sim::world::lock;
use pontoon_proto::etcdserverpb::kv_client::KvClient;
use pontoon_proto::etcdserverpb::{CompactionRequest, PutRequest};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::task::AbortOnDropHandle;
use tonic::Request;
use tonic::transport::Channel;

use crate::cluster::Cluster;
use crate::process::Process;

const VALUE_BYTES: usize = 400;
const KEYS: u64 = 50;
/// The client has no exponential back-off, which would end an overload for the store.
const RETRY_MS: (u64, u64) = (100, 300);

pub(super) struct Load {
    cluster: Arc<Cluster>,
    name: &'static str,
    pub(super) group: GroupId,
    timeout: Duration,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    channels: BTreeMap<StoreId, (Arc<Process>, Channel)>,
    calls: usize,
    /// The latest acknowledged revision.
    revision: i64,
    sample: Sample,
    /// The puts that have begun and not succeeded.
    backlog: usize,
}

/// The outcomes of a tenant's puts in a period.
#[derive(Default)]
pub(super) struct Sample {
    /// The latencies of the completed puts, retries included.
    latencies: Vec<Duration>,
    /// The completed puts by the store that served them.
    pub(super) puts: BTreeMap<StoreId, u64>,
    /// The attempts that failed.
    pub(super) failures: u64,
}

impl Sample {
    pub(super) fn total(&self) -> u64 {
        self.latencies.len() as u64
    }

    pub(super) fn p90(mut self) -> Duration {
        self.latencies.sort_unstable();
        self.latencies.get(self.latencies.len() * 9 / 10).copied().unwrap_or(Duration::MAX)
    }
}

impl Load {
    pub(super) fn new(
        cluster: &Arc<Cluster>,
        name: &'static str,
        group: GroupId,
        timeout: Duration,
    ) -> Arc<Self> {
        Arc::new(Self { cluster: Arc::clone(cluster), name, group, timeout, state: Mutex::default() })
    }

    async fn client(&self) -> Option<(StoreId, KvClient<Channel>)> {
        let serving = self.cluster.serving();
        let (process, services) = {
            let mut state = lock(&self.state);
            state.calls += 1;
            &serving[state.calls.checked_rem(serving.len())?]
        };
        let known = lock(&self.state)
            .channels
            .get(&process.store)
            .filter(|(it, _)| Arc::ptr_eq(it, process))
            .cloned();
        let channel = match known {
            Some((_, channel)) => channel,
            None => services.gateway.as_ref()?.connect().await?,
        };
        lock(&self.state).channels.insert(process.store, (Arc::clone(process), channel.clone()));
        Some((process.store, KvClient::new(channel)))
    }

    fn request<T>(&self, message: T, timeout: Duration) -> Request<T> {
        let mut request = Request::new(message);
        request.metadata_mut().insert(KEYSPACE_METADATA, self.name.parse().expect("an ASCII name"));
        request.set_timeout(timeout);
        request
    }

    pub(super) async fn put(self: Arc<Self>) {
        let (world, began) = (&self.cluster.site.world, Instant::now());
        let key = world.random(|rng| rng.below(KEYS)).to_string().into();
        let put = PutRequest { key, value: vec![b'v'; VALUE_BYTES].into(), ..PutRequest::default() };
        lock(&self.state).backlog += 1;
        let (store, header) = loop {
            if let Some((store, mut client)) = self.client().await
                && let Ok(response) = client.put(self.request(put.clone(), self.timeout)).await
            {
                break (store, response.into_inner().header.unwrap_or_default());
            }
            lock(&self.state).sample.failures += 1;
            sleep(world.millis(RETRY_MS.0, RETRY_MS.1)).await;
        };
        let mut state = lock(&self.state);
        (state.backlog, state.revision) = (state.backlog - 1, state.revision.max(header.revision));
        state.sample.latencies.push(began.elapsed());
        *state.sample.puts.entry(store).or_default() += 1;
    }

    /// Compacts the history, and returns whether a store has removed the old versions within `timeout`.
    pub(super) async fn compact(&self, timeout: Duration) -> bool {
        let request = CompactionRequest { revision: lock(&self.state).revision, physical: true };
        let Some((_, mut client)) = self.client().await else { return false };
        client.compact(self.request(request, timeout)).await.is_ok()
    }

    /// Keeps `clients` puts in flight until the result is dropped.
    pub(super) fn closed_loop(self: &Arc<Self>, clients: usize) -> JoinSet<()> {
        let client = |this: Arc<Self>| async move {
            loop {
                Arc::clone(&this).put().await;
            }
        };
        std::iter::repeat_n(Arc::clone(self), clients).map(client).collect()
    }

    /// Begins puts at a fixed mean rate, however many are in flight, until the result is dropped.
    pub(super) fn open_loop(self: &Arc<Self>, per_second: u64) -> AbortOnDropHandle<()> {
        let this = Arc::clone(self);
        AbortOnDropHandle::new(tokio::spawn(async move {
            let mut puts = JoinSet::new();
            let mut next = Instant::now();
            loop {
                next += Duration::from_micros(
                    this.cluster.site.world.random(|rng| rng.below(2_000_000 / per_second)),
                );
                sleep_until(next).await;
                puts.spawn(Arc::clone(&this).put());
            }
        }))
    }

    /// Returns the outcomes since the last call.
    pub(super) fn take_sample(&self) -> Sample {
        std::mem::take(&mut lock(&self.state).sample)
    }

    pub(super) fn backlog(&self) -> usize {
        lock(&self.state).backlog
    }
}
