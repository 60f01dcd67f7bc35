//! Distributed rate limiting for keyspaces and logs with cluster-wide limits. Each store polls the others for their demand, and
//! computes its own share of the limit.
//!
//! Idle keyspaces are not polled.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::{Duration, Instant};

use futures_util::stream::{self, StreamExt as _};
use pontoon_cluster::StoreHandle;
use pontoon_flow::part_of;
use pontoon_kv::{Demand, Limited, Tenant};
use pontoon_proto::v1::GetLimitsRequest;
use pontoon_proto::v1::limits_client::LimitsClient;
use pontoon_raft_core::types::{GroupId, StoreId};
use tokio::sync::Notify;

use crate::forward::channels::{Channels, Traffic};
use crate::forward::relay::Relay;

/// The minimum duration of a round, in which this store polls the others for their demand on each active
/// rate-limited keyspace.
const ROUND_MIN: Duration = Duration::from_secs(1);
/// A round of demand polling lasts at least this long for each keyspace in it, so that polling thousands of
/// keyspaces costs little.
const ROUND_MIN_PER_KEYSPACE: Duration = Duration::from_millis(5);
/// The timeout for asking another store for its demand: the load that it sees on a rate-limited keyspace. A
/// store that does not respond in time counts as having no demand.
const POLL_TIMEOUT: Duration = Duration::from_secs(1);
/// The most keyspaces for which the other stores' demand is polled concurrently.
const CONCURRENT_POLLS_MAX: usize = 16;
/// Polling the other stores for their demand on a keyspace stops after this many rounds without a request,
/// and resumes with the keyspace's next request.
const IDLE_ROUNDS_MAX: u32 = 10;

/// The rate-limited keyspaces that are in use on this store. Clones share the set.
#[derive(Clone, Debug, Default)]
pub(crate) struct DistributedLimiter(Arc<Activated>);

#[derive(Debug, Default)]
struct Activated {
    /// The rate-limited keyspaces that became active since the last round of demand polling.
    keyspaces: Mutex<Vec<Arc<dyn Tenant>>>,
    wake: Notify,
}

/// A rate-limited keyspace for which the other stores' demand is being polled.
struct Polled {
    keyspace: Weak<dyn Tenant>,
    /// The number of consecutive polling rounds in which the keyspace had no request on this store.
    idle: u32,
}

/// Polls the other stores for their demand: the load that they see on a rate-limited keyspace.
#[derive(Clone)]
pub(crate) struct DemandPoller {
    pub(crate) store: StoreHandle,
    pub(crate) channels: Channels,
    pub(crate) relay: Relay,
}

impl DistributedLimiter {
    /// Starts polling the other stores for their demand on a tenant that has received a request, unless that is running or its
    /// limits are not cluster-wide.
    pub(crate) fn activate<T: Tenant + 'static>(&self, tenant: &Arc<T>, limited: &Limited) {
        if limited.is_shared() && !limited.set_asked(true) {
            self.0.keyspaces.lock().unwrap_or_else(PoisonError::into_inner).push(Arc::<T>::clone(tenant));
            self.0.wake.notify_one();
        }
    }

    fn take(&self) -> Vec<Arc<dyn Tenant>> {
        std::mem::take(&mut *self.0.keyspaces.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Periodically polls the other stores for their demand on each active keyspace, and updates this store's
    /// share of its limits. Runs forever.
    pub(crate) async fn run(self, poller: DemandPoller) {
        let mut polled = BTreeMap::<GroupId, Polled>::new();
        loop {
            if polled.is_empty() {
                self.0.wake.notified().await;
            }
            let began = Instant::now();
            for keyspace in self.take() {
                polled.insert(keyspace.group(), Polled { keyspace: Arc::downgrade(&keyspace), idle: 0 });
            }
            polled.retain(|_, polled| polled.is_used());
            let used: Vec<_> = polled.values().filter_map(|polled| polled.keyspace.upgrade()).collect();
            let count = u32::try_from(used.len()).unwrap_or(u32::MAX);
            stream::iter(used)
                .for_each_concurrent(CONCURRENT_POLLS_MAX, |keyspace| poller.update_share(keyspace))
                .await;
            tokio::time::sleep(ROUND_MIN.max(ROUND_MIN_PER_KEYSPACE * count).saturating_sub(began.elapsed()))
                .await;
        }
    }
}

impl Polled {
    /// Returns whether the other stores' demand on the keyspace must still be polled. After `false`, the
    /// keyspace's next request registers it again.
    fn is_used(&mut self) -> bool {
        let Some(keyspace) = self.keyspace.upgrade() else { return false };
        let Some(limited) = keyspace.limited() else { return false };
        self.idle = if keyspace.demand(Instant::now()).requests == 0 { self.idle + 1 } else { 0 };
        let is_used = limited.is_shared() && self.idle <= IDLE_ROUNDS_MAX;
        if !is_used {
            limited.set_asked(false);
        }
        is_used
    }
}

impl DemandPoller {
    /// Polls the other stores of a keyspace, and sets this store's share of its limits.
    async fn update_share(&self, keyspace: Arc<dyn Tenant>) {
        let Some((name, stores)) = self.stores(keyspace.group()) else { return };
        let responses =
            futures_util::future::join_all(stores.into_iter().map(|store| self.poll_store(store, &name)));
        let demands: Vec<Demand> = responses.await.into_iter().flatten().collect();
        let (now, all) =
            (Instant::now(), |of: fn(&Demand) -> u64| demands.iter().map(of).collect::<Vec<_>>());
        let (own, Some(limited)) = (keyspace.demand(now), keyspace.limited()) else { return };
        let others = Demand {
            watches: demands.iter().map(|one| one.watches).sum(),
            connections: demands.iter().map(|one| one.connections).sum(),
            ..Demand::default()
        };
        let requests = part_of(own.requests, &all(|one| one.requests));
        limited.set_part(requests, part_of(own.bytes, &all(|one| one.bytes)), others, now);
    }

    /// The keyspace's name, and the other stores that have a replica of it.
    fn stores(&self, group: GroupId) -> Option<(String, Vec<StoreId>)> {
        let registry = self.store.registry.borrow();
        let record = registry.group(group)?;
        let others = record.replicas.iter().map(|replica| StoreId(replica.store));
        Some((record.name.clone(), others.filter(|store| *store != self.store.header.store).collect()))
    }

    async fn poll_store(&self, store: StoreId, keyspace: &str) -> Option<Demand> {
        let request = self.relay.own(GetLimitsRequest { name: keyspace.to_owned() });
        let mut client = LimitsClient::new(self.channels.to(store, Traffic::Urgent).ok()?);
        let response = tokio::time::timeout(POLL_TIMEOUT, client.get_limits(request)).await.ok()?.ok()?;
        let demands = response.into_inner().r#use?;
        Some(Demand {
            requests: demands.requests_per_second,
            bytes: demands.bytes_per_second,
            watches: demands.watches,
            connections: demands.connections,
        })
    }
}
