//! Checks that a keyspace takes writes while a quorum of its replicas is running, connected and undamaged.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use pontoon_cluster::is_settled;
use pontoon_node::{GroupId, StoreId};
use pontoon_node_sim::machines::Machines as _;
use pontoon_node_sim::world::lock;
use tokio::time::{Instant, sleep, timeout};

use crate::clients::writes;
use crate::tenant::Tenant;

/// A keyspace with a good quorum must take a write within this time. It covers a client's timeout at an impaired store,
/// the back-off of the links, and some elections.
const OUTAGE_MAX: Duration = Duration::from_secs(30);
/// The probes begin when a keyspace has had a good quorum for this long, so that keyspaces can still be idle.
const PROBE_DELAY: Duration = Duration::from_secs(10);
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The faults that are in place. The injector keeps this record, so the check does not rely on what the stores report.
#[derive(Default)]
pub(crate) struct Impairments(Mutex<State>);

#[derive(Default)]
struct State {
    /// The number of faults of each store, or of all stores.
    active: BTreeMap<Option<StoreId>, usize>,
    ended: BTreeMap<Option<StoreId>, Instant>,
    /// The stores with damaged files, each with the only group that the damage concerns, if that is known.
    damaged: BTreeSet<(StoreId, Option<GroupId>)>,
}

/// Ends a fault's entry when it is dropped.
pub(crate) struct Impairment<'a>(&'a Impairments, Option<StoreId>);

impl Drop for Impairment<'_> {
    fn drop(&mut self) {
        let mut state = lock(&self.0.0);
        *state.active.entry(self.1).or_default() -= 1;
        state.ended.insert(self.1, Instant::now());
    }
}

impl Impairments {
    /// Records a fault of one store, or of all.
    pub(crate) fn begin(&self, store: Option<StoreId>) -> Impairment<'_> {
        *lock(&self.0).active.entry(store).or_default() += 1;
        Impairment(self, store)
    }

    /// Records damage to a store's replica of `group`, or to any of its replicas.
    pub(crate) fn damage(&self, store: StoreId, group: Option<GroupId>) {
        lock(&self.0).damaged.insert((store, group));
    }

    pub(crate) fn damaged_stores(&self) -> BTreeSet<StoreId> {
        lock(&self.0).damaged.iter().map(|(store, _)| *store).collect()
    }

    pub(crate) fn repaired(&self) {
        lock(&self.0).damaged.clear();
    }

    /// Whether a replica is undamaged, and its store has had no fault since `since`.
    fn is_good(&self, store: StoreId, group: GroupId, since: Instant) -> bool {
        let state = lock(&self.0);
        let is_calm = |of| {
            state.active.get(&of).is_none_or(|n| *n == 0)
                && state.ended.get(&of).is_none_or(|at| *at <= since)
        };
        is_calm(None)
            && is_calm(Some(store))
            && [None, Some(group)].iter().all(|of| !state.damaged.contains(&(store, *of)))
    }
}

/// Whether a majority of the keyspace's voters has been good since `since`, while its membership does not change.
fn has_good_quorum(tenant: &Tenant, since: Instant) -> bool {
    let cluster = &tenant.cluster;
    let Some(registry) = cluster.serving().first().map(|(_, services)| services.registry()) else {
        return false;
    };
    let Some(group) = registry.group(tenant.group).filter(|it| it.replicas.iter().all(is_settled)) else {
        return false;
    };
    let is_good = |store: &StoreId| {
        cluster.stores().contains(store) && cluster.site.impairments.is_good(*store, tenant.group, since)
    };
    2 * group.voters().map(|voter| StoreId(voter.store)).filter(is_good).count() > group.voters().count()
}

/// Fails the run if the keyspace takes no write for [`OUTAGE_MAX`], although it has a good quorum all that time.
pub(crate) async fn monitor(tenant: Arc<Tenant>) {
    let mut since = Instant::now();
    loop {
        sleep(POLL_INTERVAL).await;
        if !has_good_quorum(&tenant, since) {
            since = Instant::now();
        } else if since.elapsed() >= OUTAGE_MAX {
            let detail = format!("keyspace {} has taken no write for {OUTAGE_MAX:?}", tenant.name);
            return tenant.world().violate("a keyspace with a good quorum is available", detail);
        } else if since.elapsed() >= PROBE_DELAY {
            let probe = async { writes::put(&tenant.connect_to_leader().await).await };
            if timeout(PROBE_TIMEOUT, probe).await.is_ok_and(|put| put.is_ok()) {
                tenant.world().event("available", format_args!("{}", tenant.name));
                since = Instant::now();
            }
        }
    }
}
