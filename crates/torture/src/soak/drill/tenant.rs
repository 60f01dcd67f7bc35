//! A tenant of the drill. Its writer puts numbered keys, and its watcher keeps a cache of them, as a Kubernetes informer does.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use pontoon_proto::etcdserverpb::kv_client::KvClient;
use pontoon_proto::etcdserverpb::watch_client::WatchClient;
use pontoon_proto::etcdserverpb::watch_request::RequestUnion;
use pontoon_proto::etcdserverpb::{PutRequest, RangeRequest, WatchCreateRequest, WatchRequest};
use pontoon_proto::mvccpb::KeyValue;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tokio_stream::StreamExt as _;
use tonic::transport::{Channel, Endpoint};

use crate::soak::recorder::{lock, retry};
use crate::soak::session::{Credentials, revision};
use crate::soak::tenant::{PREFIX, PREFIX_END};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// A watcher that has not delivered an acknowledged write after this time has missed it.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(30);
const VALUE_BYTES: usize = 256;

/// The cluster that the clients' DNS name points at.
#[derive(Clone, Debug, Default)]
pub(super) struct Destination {
    /// The cluster's number, from 1.
    pub(super) cluster: usize,
    pub(super) hosts: Vec<String>,
    pub(super) ca: PathBuf,
}

/// The revision of the last change of each key.
type Keys = BTreeMap<String, i64>;

#[derive(Debug, Default)]
struct State {
    /// The connection that the writer and the watcher share, and the number of its cluster.
    connection: Option<(usize, Channel)>,
    /// The time of each acknowledged write that was not found to be lost.
    acknowledged: BTreeMap<String, Instant>,
    /// The number of the cluster that acknowledged the last write, and the first key that it acknowledged.
    served: (usize, String),
    /// The watcher's cache, and its revision; 0 if the watcher must list.
    cache: Keys,
    cache_revision: i64,
    /// The number of compaction errors since the last comparison.
    relists: usize,
    last_error: String,
}

/// The differences between what tenants were told and what a cluster has.
#[derive(Debug, Default)]
pub(super) struct Comparison {
    pub(super) lost_writes: usize,
    /// The longest time from a tenant's first lost write to its last one.
    pub(super) lost_span: Duration,
    pub(super) watchers_that_missed: usize,
    pub(super) relists: usize,
}

impl Comparison {
    pub(super) fn merge(self, other: Self) -> Self {
        Self {
            lost_writes: self.lost_writes + other.lost_writes,
            lost_span: self.lost_span.max(other.lost_span),
            watchers_that_missed: self.watchers_that_missed + other.watchers_that_missed,
            relists: self.relists + other.relists,
        }
    }
}

#[derive(Debug)]
pub(super) struct Tenant {
    name: String,
    /// Selects the store that the tenant calls.
    index: usize,
    credentials: Credentials,
    state: Mutex<State>,
}

fn entry(kv: &KeyValue) -> (String, i64) {
    (String::from_utf8_lossy(&kv.key).into(), kv.mod_revision)
}

/// Lists all keys at revision `at`, or at the current one if that is 0. Returns the current revision too.
async fn list(channel: Channel, at: i64) -> anyhow::Result<(i64, Keys)> {
    let (key, range_end) = (PREFIX.into(), PREFIX_END.into());
    let request = RangeRequest { key, range_end, revision: at, keys_only: true, ..RangeRequest::default() };
    let listed = timeout(REQUEST_TIMEOUT, KvClient::new(channel).range(request)).await??.into_inner();
    Ok((revision(listed.header.as_ref()), listed.kvs.iter().map(entry).collect()))
}

impl Tenant {
    pub(super) fn new(name: String, index: usize, credentials: Credentials) -> Self {
        Self { name, index, credentials, state: Mutex::default() }
    }

    pub(super) fn is_served_by(&self, cluster: usize) -> bool {
        lock(&self.state).served.0 == cluster
    }

    pub(super) fn any(tenants: &[Arc<Self>], cluster: usize) -> bool {
        tenants.iter().any(|tenant| tenant.is_served_by(cluster))
    }

    pub(super) fn all(tenants: &[Arc<Self>], cluster: usize) -> bool {
        tenants.iter().all(|tenant| tenant.is_served_by(cluster))
    }

    pub(super) fn last_error(&self) -> String {
        format!("{}: {}", self.name, lock(&self.state).last_error)
    }

    /// Returns the connection to `destination`, which reconnects by itself.
    fn connect(&self, destination: &Destination) -> anyhow::Result<Channel> {
        let mut state = lock(&self.state);
        if let Some((_, channel)) =
            state.connection.as_ref().filter(|(cluster, _)| *cluster == destination.cluster)
        {
            return Ok(channel.clone());
        }
        let host = &destination.hosts[self.index % destination.hosts.len()];
        let endpoint = Endpoint::from_shared(format!("http://{}.{host}", self.name))?;
        let tls = Credentials { ca: destination.ca.clone(), ..self.credentials.clone() }.tls()?;
        let channel = pontoon_tls::lazy_channel(&endpoint, Some(tls));
        state.connection = Some((destination.cluster, channel.clone()));
        Ok(channel)
    }

    /// Writes and watches until the task is aborted. Each client stays with its cluster until it gets an error.
    pub(super) async fn run(
        self: Arc<Self>,
        destination: watch::Receiver<Destination>,
        delay: Duration,
        interval: Duration,
    ) {
        sleep(delay).await;
        let write = async {
            let mut number = 0;
            loop {
                let current = destination.borrow().clone();
                if let Err(error) = self.write(&current, &mut number, interval).await {
                    lock(&self.state).last_error = format!("{error:#}");
                }
                sleep(interval).await;
            }
        };
        let watch = async {
            loop {
                let current = destination.borrow().clone();
                // The writer records the errors, which are the same.
                let _ = self.watch(&current).await;
                sleep(interval).await;
            }
        };
        tokio::select! { () = write => {}, () = watch => {} }
    }

    /// Puts one new key after another, until a put fails.
    async fn write(
        &self,
        destination: &Destination,
        number: &mut u64,
        interval: Duration,
    ) -> anyhow::Result<()> {
        let mut kv = KvClient::new(self.connect(destination)?);
        loop {
            *number += 1;
            let key = format!("{PREFIX}{number}");
            let put = PutRequest {
                key: key.clone().into(),
                value: vec![b'x'; VALUE_BYTES].into(),
                ..PutRequest::default()
            };
            timeout(REQUEST_TIMEOUT, kv.put(put)).await??;
            self.acknowledge(key, destination.cluster);
            sleep(interval).await;
        }
    }

    fn acknowledge(&self, key: String, cluster: usize) {
        let mut state = lock(&self.state);
        if state.served.0 != cluster {
            state.served = (cluster, key.clone());
        }
        state.acknowledged.insert(key, Instant::now());
    }

    /// Keeps the cache current, from the revision that it has, until the watch fails.
    async fn watch(&self, destination: &Destination) -> anyhow::Result<()> {
        let channel = self.connect(destination)?;
        if lock(&self.state).cache_revision == 0 {
            let (revision, keys) = list(channel.clone(), 0).await?;
            let mut state = lock(&self.state);
            (state.cache_revision, state.cache) = (revision, keys);
        }
        let (key, range_end, start_revision) =
            (PREFIX.into(), PREFIX_END.into(), lock(&self.state).cache_revision + 1);
        let create = WatchCreateRequest { key, range_end, start_revision, ..WatchCreateRequest::default() };
        let create = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        let requests = tokio_stream::once(create).chain(tokio_stream::pending());
        let mut responses = WatchClient::new(channel).watch(requests).await?.into_inner();
        while let Some(response) = responses.message().await? {
            let mut state = lock(&self.state);
            if response.compact_revision != 0 {
                (state.cache_revision, state.relists) = (0, state.relists + 1);
            }
            if response.canceled {
                bail!("the watch is cancelled: {}", response.cancel_reason);
            }
            for (key, revision) in response.events.iter().filter_map(|event| event.kv.as_ref()).map(entry) {
                state.cache.insert(key, revision);
                state.cache_revision = revision;
            }
        }
        Ok(())
    }

    /// Returns the cache and its revision once it has the first write of the current cluster; `None` if that never arrives.
    async fn current_cache(&self) -> Option<(i64, Keys)> {
        let start = Instant::now();
        while start.elapsed() < DELIVERY_TIMEOUT {
            {
                let state = lock(&self.state);
                if state.cache_revision != 0 && state.cache.contains_key(&state.served.1) {
                    return Some((state.cache_revision, state.cache.clone()));
                }
            }
            sleep(Duration::from_millis(50)).await;
        }
        None
    }

    /// Compares the acknowledged writes and the watcher's cache with the keys at `destination`, which has served the tenant.
    pub(super) async fn compare(self: Arc<Self>, destination: Destination) -> anyhow::Result<Comparison> {
        let channel = self.connect(&destination)?;
        let listed =
            async |at| retry(async || list(channel.clone(), at).await).await.context(self.name.clone());
        let before = Instant::now();
        let (_, keys) = listed(0).await?;
        let is_cache_right = match self.current_cache().await {
            Some((at, cache)) => listed(at).await?.1 == cache,
            None => false,
        };
        let (mut state, mut lost) = (lock(&self.state), Vec::new());
        state.acknowledged.retain(|key, at| {
            let is_lost = *at < before && !keys.contains_key(key);
            lost.extend(is_lost.then_some(*at));
            !is_lost
        });
        let span = lost.iter().min().zip(lost.iter().max()).map(|(first, last)| *last - *first);
        Ok(Comparison {
            lost_writes: lost.len(),
            lost_span: span.unwrap_or_default(),
            watchers_that_missed: usize::from(!is_cache_right),
            relists: std::mem::take(&mut state.relists),
        })
    }
}
