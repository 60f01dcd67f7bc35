//! A tenant of the drill. Its writer puts numbered keys, and its watcher keeps a cache of them, as a Kubernetes informer does.
//! Both use a client of the profile, which stays with a cluster until its connections end.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use futures_util::future::join_all;
use pontoon_proto::etcdserverpb::watch_request::RequestUnion;
use pontoon_proto::etcdserverpb::{
    PutRequest, RangeRequest, RangeResponse, WatchCreateRequest, WatchRequest, WatchResponse,
};
use pontoon_proto::mvccpb::KeyValue;
use tokio::sync::watch;
use tokio::time::{MissedTickBehavior, interval_at, sleep, timeout};

use crate::profile::{ApiServer, Client, PUT, Profile, RANGE, Resolver, Stats, WATCH};
use crate::soak::recorder::{lock, retry};
use crate::soak::session::{Credentials, revision};

/// The writer's keys, apart from those of an API server.
const PREFIX: &str = "/drill/";
const PREFIX_END: &str = "/drill0";
const ENDPOINTS: usize = 3;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// A watcher that has not delivered an acknowledged write after this time has missed it.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(30);
const VALUE_BYTES: usize = 256;
/// The pause between the writes of each writer of [`Tenant::load`].
const LOAD_INTERVAL: Duration = Duration::from_millis(100);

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
    destination: watch::Receiver<Destination>,
    pub(super) client: Client,
    /// The tenant's control plane, and what it has observed.
    api_server: Option<(ApiServer, Arc<Stats>)>,
    state: Mutex<State>,
}

fn entry(kv: &KeyValue) -> (String, i64) {
    (String::from_utf8_lossy(&kv.key).into(), kv.mod_revision)
}

/// Lists all keys at revision `at`, or at the current one if that is 0. Returns the current revision too.
async fn list(client: &Client, at: i64) -> anyhow::Result<(i64, Keys)> {
    let (key, range_end) = (PREFIX.into(), PREFIX_END.into());
    let request = RangeRequest { key, range_end, revision: at, keys_only: true, ..RangeRequest::default() };
    let listed: RangeResponse = timeout(REQUEST_TIMEOUT, client.call(RANGE, &request)).await??;
    Ok((revision(listed.header.as_ref()), listed.kvs.iter().map(entry).collect()))
}

impl Tenant {
    pub(super) fn new(
        name: String,
        credentials: Credentials,
        destination: watch::Receiver<Destination>,
        has_api_server: bool,
    ) -> Self {
        let (keyspace, dns) = (name.clone(), destination.clone());
        let resolver: Resolver = Arc::new(move |endpoint| {
            let Destination { hosts, ca, .. } = dns.borrow().clone();
            Credentials { ca, ..credentials.clone() }.target(&keyspace, &hosts[endpoint])
        });
        // A compaction would make the watcher list again.
        let profile = Profile { endpoints: ENDPOINTS, skips_compaction: true, ..Profile::default() };
        let stats = has_api_server.then(Arc::default);
        let api_server = stats.map(|stats| (ApiServer::start(profile, &resolver, &stats), stats));
        let client = Client::new(ENDPOINTS, &resolver, &Arc::default());
        Self { name, destination, client, api_server, state: Mutex::default() }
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

    /// Writes and watches until the task is aborted.
    pub(super) async fn run(self: Arc<Self>, delay: Duration, interval: Duration) {
        sleep(delay).await;
        let write = async {
            for number in 0..u64::MAX {
                if let Err(error) = self.write(format!("{PREFIX}{number}")).await {
                    lock(&self.state).last_error = format!("{error:#}");
                }
                sleep(interval).await;
            }
        };
        let watch = async {
            loop {
                // The writer records the errors, which are the same.
                let _ = self.watch().await;
                sleep(interval).await;
            }
        };
        tokio::select! { () = write => {}, () = watch => {} }
    }

    /// Adds `rate` writes a second, until the task is aborted.
    pub(super) async fn load(self: Arc<Self>, rate: u32) {
        let (this, writers) = (&self, (LOAD_INTERVAL * rate).as_secs_f64().ceil() as u32);
        let writer = async |writer: u32| {
            let mut ticks =
                interval_at(tokio::time::Instant::now() + LOAD_INTERVAL * writer / writers, LOAD_INTERVAL);
            ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
            for number in 0..u64::MAX {
                ticks.tick().await;
                // The tenant's first writer records the errors, which are the same.
                let _ = this.write(format!("{PREFIX}{writer}/{number}")).await;
            }
        };
        join_all((0..writers).map(writer)).await;
    }

    /// Returns the rate of acknowledged writes since a time, and the longest pause between two of them.
    pub(super) fn service_since(&self, since: Instant) -> (f64, Duration) {
        let mut times: Vec<_> =
            lock(&self.state).acknowledged.values().copied().filter(|at| *at > since).collect();
        let rate = times.len() as f64 / since.elapsed().as_secs_f64();
        times.push(since);
        times.sort_unstable();
        (rate, times.windows(2).map(|pair| pair[1] - pair[0]).max().unwrap_or_default())
    }

    async fn write(&self, key: String) -> anyhow::Result<()> {
        let put = PutRequest {
            key: key.clone().into(),
            value: vec![b'x'; VALUE_BYTES].into(),
            ..PutRequest::default()
        };
        let ((), endpoint) = timeout(REQUEST_TIMEOUT, self.client.call_at(PUT, &put)).await??;
        let (mut state, destination) = (lock(&self.state), self.destination.borrow());
        let is_current = destination.hosts.iter().any(|host| endpoint.as_str().ends_with(host));
        if is_current && state.served.0 != destination.cluster {
            state.served = (destination.cluster, key.clone());
        }
        state.acknowledged.insert(key, Instant::now());
        Ok(())
    }

    /// Keeps the cache current, from the revision that it has, until the watch fails.
    async fn watch(&self) -> anyhow::Result<()> {
        if lock(&self.state).cache_revision == 0 {
            let (revision, keys) = list(&self.client, 0).await?;
            let mut state = lock(&self.state);
            (state.cache_revision, state.cache) = (revision, keys);
        }
        let (key, range_end, start_revision) =
            (PREFIX.into(), PREFIX_END.into(), lock(&self.state).cache_revision + 1);
        let create = WatchCreateRequest { key, range_end, start_revision, ..WatchCreateRequest::default() };
        let create = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        let mut responses = self.client.open(WATCH, &create).await?;
        while let Some(response) = responses.next::<WatchResponse>().await? {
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

    /// Compares the acknowledged writes and the watcher's cache with the keys in the cluster that now serves the tenant.
    pub(super) async fn compare(self: Arc<Self>) -> anyhow::Result<Comparison> {
        let listed = async |at| retry(async || list(&self.client, at).await).await.context(self.name.clone());
        let before = Instant::now();
        let (_, keys) = listed(0).await?;
        let is_cache_right = match self.current_cache().await {
            Some((at, cache)) => listed(at).await?.1 == cache,
            None => false,
        };
        let mut missed = usize::from(!is_cache_right);
        if let Some((_, stats)) = &self.api_server {
            stats.figures().latencies.clear();
            let renews =
                async || stats.figures().latencies.first().copied().context("the API server renews no lease");
            retry(renews).await.context(self.name.clone())?;
            missed += stats.missed_events.get();
        }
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
            watchers_that_missed: missed,
            relists: std::mem::take(&mut state.relists),
        })
    }
}
