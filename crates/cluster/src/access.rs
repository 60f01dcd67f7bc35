//! This store's part in putting changes of access into force. `docs/src/contributing/access.md` has the design.
//!
//! The store confirms each access revision to the registry. While another store of a changed group has not, the group needs a barrier
//! in its log, which one of its stores proposes. Neither depends on the caller of the change.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use pontoon_kv::internal::{AccessGate, access_barrier};
use pontoon_platform::task::in_order;
use pontoon_platform::time::Instant;
use pontoon_raft_core::types::GroupId;
use pontoon_registry::internal::{AccessCommand, PendingChange};
use pontoon_registry::{ClusterVersion, META_GROUP, Registry};
use tokio::time::{sleep, timeout};

use crate::handle::StoreHandle;
use crate::membership::driver::observed;
use crate::registry::change_access;
use crate::replicas::dormant;

/// The time that the stores get to confirm a change, before barriers are proposed. A barrier wakes a dormant keyspace.
const BARRIER_DELAY: Duration = Duration::from_millis(300);
/// The time after which every voter proposes a group's barrier, and not only the first.
const TAKE_OVER_DELAY: Duration = Duration::from_secs(3);
/// The timeout of a barrier. It allows for an election, and bounds the delay that one group causes for the others.
const BARRIER_TIMEOUT: Duration = Duration::from_secs(2);
const BARRIERS_IN_FLIGHT_MAX: usize = 256;
/// The most barriers in one report to the registry.
const REPORTED_MAX: usize = 4096;
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// The polling interval while the reconciler closes the replicas of deleted groups.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The tasks that confirm access revisions and propose barriers.
#[derive(Clone, Debug)]
pub(crate) struct AccessEnforcer {
    pub(crate) store: StoreHandle,
}

impl AccessEnforcer {
    /// Confirms each new revision once this store enforces it.
    pub(crate) async fn confirm_revisions(self) {
        let mut changes = self.store.registry.clone();
        let own = self.store.node.store().0;
        loop {
            let registry = Arc::clone(&changes.borrow_and_update());
            let (revision, confirmed) = (registry.access().revision(), registry.access().confirmed_by(own));
            let is_due = confirmed < Some(revision)
                && registry.version() >= ClusterVersion::V0_5
                && registry.stores.contains_key(&own);
            if !is_due {
                drop(registry);
                if in_order(changes.changed()).await.is_err() {
                    return;
                }
                continue;
            }
            self.enforce(&registry, confirmed).await;
            let reply = change_access(&self.store.node, &AccessCommand::confirm(own, revision)).await;
            if !reply.is_ok_and(|reply| reply.is_done()) {
                sleep(RETRY_INTERVAL).await;
            }
        }
    }

    /// Ends what the changes after the revision `confirmed` have left running on this store. New calls already see `registry`.
    async fn enforce(&self, registry: &Registry, confirmed: Option<u64>) {
        let changes = || registry.access().pending().filter(|change| Some(change.revision) > confirmed);
        // A write in flight was authorized earlier. After the barrier, it has either taken effect or never will.
        let is_overtaken = |change: &&PendingChange| {
            let has_writes = |gate: &AccessGate| gate.has_writes() && gate.revision() < change.revision;
            registry.groups.contains_key(&change.group)
                && self.store.directory.with_gate(GroupId(change.group), has_writes) == Some(true)
        };
        self.propose_barriers(changes().filter(is_overtaken).map(|it| (it.group, it.revision)).collect())
            .await;
        // The other changes are in the checkpoint already. After a restart without its peers, the store must know them all.
        if changes().any(|change| !change.names.is_empty()) {
            self.store.node.checkpoint_registry().await;
        }
        for change in changes() {
            while !self.has_followed(change) {
                sleep(POLL_INTERVAL).await;
            }
        }
    }

    /// Returns whether this store's routes and replicas reflect a deletion.
    fn has_followed(&self, change: &PendingChange) -> bool {
        let (registry, group) = (self.store.registry.borrow(), GroupId(change.group));
        let is_stale = |name: &String| {
            registry.names.get(name) != Some(&change.group) && self.store.directory.is_named(name, group)
        };
        let may_vote = || {
            self.store.node.leadership(group).is_some()
                || (self.store.node.dormant_at(group).is_some()
                    && self.store.node.log().replica(group).is_some())
        };
        !change.names.iter().any(is_stale) && (registry.groups.contains_key(&change.group) || !may_vote())
    }

    /// Proposes the barriers of the changes that some store has not confirmed in time.
    pub(crate) async fn order_changes(self) {
        let mut changes = self.store.registry.clone();
        // The time at which each group's pending change was first seen.
        let mut seen = BTreeMap::new();
        loop {
            let (registry, now) = (Arc::clone(&changes.borrow_and_update()), Instant::now());
            let pending = registry.access().pending();
            seen = pending.map(|it| (it.group, seen.get(&it.group).copied().unwrap_or(now))).collect();
            if seen.is_empty() {
                drop(registry);
                if in_order(changes.changed()).await.is_err() {
                    return;
                }
                continue;
            }
            let (alive, own) = (observed(&self.store.node).alive, self.store.node.store().0);
            let is_due = |change: &&PendingChange| {
                let age = now.duration_since(seen[&change.group]);
                let Some(record) = registry.groups.get(&change.group).filter(|_| age >= BARRIER_DELAY) else {
                    return false;
                };
                let voters = || record.voters().map(|voter| voter.store);
                let has_confirmed =
                    |store: &u64| registry.access().confirmed_by(*store) >= Some(change.revision);
                let first = voters().find(|store| alive.contains(store) && has_confirmed(store));
                (first == Some(own) || (age >= TAKE_OVER_DELAY && voters().any(|store| store == own)))
                    && record.has_quorum(&alive)
                    && !registry.is_in_force(change, change.revision)
            };
            let due = registry.access().pending().filter(is_due).map(|it| (it.group, it.revision)).collect();
            // The removal of a store or a replica can complete a change. An empty report then makes the registry forget it.
            let has_leftovers = self.store.node.leads(META_GROUP)
                && registry.access().pending().any(|change| registry.is_in_force(change, change.revision));
            drop(registry);
            self.propose_barriers(due).await;
            if has_leftovers {
                let _ = change_access(&self.store.node, &AccessCommand::ordered(BTreeMap::new())).await;
            }
            // Many stuck changes must not keep a core busy.
            sleep(RETRY_INTERVAL * (1 + u32::try_from(seen.len() / 2_000).unwrap_or(u32::MAX - 1))).await;
        }
    }

    /// Proposes barriers, given as group ids with revisions, and reports those that are committed. The others stay pending.
    async fn propose_barriers(&self, barriers: Vec<(u64, u64)>) {
        let propose = |(group, revision): (u64, u64)| async move {
            dormant::awake(&self.store.node, &self.store.directory, GroupId(group)).await;
            let proposed =
                timeout(BARRIER_TIMEOUT, self.store.node.propose(GroupId(group), access_barrier(revision)));
            matches!(proposed.await, Ok(Ok(_))).then_some((group, revision))
        };
        let outcomes = stream::iter(barriers).map(propose).buffer_unordered(BARRIERS_IN_FLIGHT_MAX);
        let mut batches = outcomes.ready_chunks(REPORTED_MAX);
        while let Some(batch) = batches.next().await {
            let committed: BTreeMap<_, _> = batch.into_iter().flatten().collect();
            if !committed.is_empty() {
                let _ = change_access(&self.store.node, &AccessCommand::ordered(committed)).await;
            }
        }
    }
}
