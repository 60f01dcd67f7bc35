//! Waits until a change of the registry holds beyond it.
//!
//! Each store enforces limits and settings by its own copy of the registry. A store that is unreachable may lack a change. It
//! can serve a keyspace only with a quorum, so a majority of the keyspace's voters must have the change.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join_all;
use pontoon_cluster::{observed, wait_until};
use pontoon_common::diagnosis::listed;
use pontoon_kv::pending;
use pontoon_raft_core::types::{GroupId, LogIndex};
use pontoon_registry::internal::Wait;
use pontoon_registry::{GroupRecord, KeyspaceChange, META_GROUP, Registry};
use tokio::time::{Instant, sleep, timeout_at};
use tonic::Status;

use crate::AdminService;

const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The stores get this time to confirm a change, even if recording it has used up the call's wait.
const WAIT_MIN: Duration = Duration::from_millis(250);

/// Returns the stores that must have a change of `group`: those that are `alive`, and all its voters if those lack a quorum.
fn concerned(registry: &Registry, group: GroupId, alive: &BTreeSet<u64>) -> BTreeSet<u64> {
    let follows = |store: &u64| registry.stores.get(store).is_some_and(|it| it.stays());
    let unreachable = registry.group(group).filter(|record| !record.has_quorum(alive));
    let voters = unreachable.into_iter().flat_map(GroupRecord::voters).map(|voter| voter.store);
    alive.iter().copied().filter(follows).chain(voters).collect()
}

impl AdminService {
    /// Waits until the other stores that `required` selects have applied the registry's log up to `index`. Returns those that
    /// have not confirmed that by `deadline`.
    pub(crate) async fn lagging_stores(
        &self,
        index: LogIndex,
        deadline: Instant,
        required: impl Fn(&Registry) -> BTreeSet<u64>,
    ) -> Vec<u64> {
        let required = &required;
        let lags = |store: u64| async move {
            let confirmed = async {
                while required(&self.registry()).contains(&store) {
                    let positions = self.positions_at(store, self.registry().meta.as_ref()).await;
                    if positions.into_iter().flatten().any(|(_, position)| position.applied >= Some(index.0))
                    {
                        return;
                    }
                    sleep(POLL_INTERVAL).await;
                }
            };
            timeout_at(deadline, confirmed).await.is_err().then_some(store)
        };
        let mut asked = BTreeSet::from([self.store.header.store.0]);
        loop {
            // Further stores are required once others have failed.
            let next = &required(&self.registry()) - &asked;
            let lagging =
                Vec::from_iter(join_all(next.iter().copied().map(&lags)).await.into_iter().flatten());
            if next.is_empty() || !lagging.is_empty() {
                return lagging;
            }
            asked.extend(next);
        }
    }

    /// Waits until the stores that `required` selects have applied every change of the registry so far.
    pub(crate) async fn until_applied(
        &self,
        deadline: Instant,
        required: impl Fn(&Registry) -> BTreeSet<u64>,
    ) -> Result<(), Status> {
        let deadline = deadline.max(Instant::now() + WAIT_MIN);
        let Ok(Ok(index)) = timeout_at(deadline, self.store.node.read_barrier(META_GROUP)).await else {
            return Err(pending::status(&"this store reaches no quorum of the registry (group meta)"));
        };
        let (lagging, registry) = (self.lagging_stores(index, deadline, required).await, self.registry());
        if lagging.is_empty() {
            return Ok(());
        }
        let names = Vec::from_iter(lagging.into_iter().map(|store| registry.store_name(store)));
        Err(pending::status(&format!("no confirmation has come from {}", listed(&names))))
    }

    /// Waits until the recorded `change` of a keyspace's settings and limits holds. Returns the keyspace's record then.
    pub(crate) async fn until_updated(
        &self,
        group: GroupId,
        change: &KeyspaceChange,
        deadline: Instant,
    ) -> Result<GroupRecord, Status> {
        if change.settings.is_some() || change.limits.is_some() {
            self.until_applied(deadline, |registry| {
                concerned(registry, group, &observed(&self.store.node).alive)
            })
            .await?;
        }
        let settings = change.settings.clone().unwrap_or_default();
        let placed = || async {
            let (registry, alive) = (self.registry(), observed(&self.store.node).alive);
            let record = registry.group(group)?;
            match settings.replicas.and_then(|_| registry.replica_count_wait(record, &alive)) {
                None if settings.leader_zone.is_some() => self.leader_zone_wait(&registry, record).await,
                wait => wait,
            }
        };
        wait_until(deadline, placed).await.map_err(|wait| pending::status(&wait))?;
        let record = self.registry().group(group).cloned();
        record.ok_or_else(|| Status::aborted("it was deleted by a concurrent request"))
    }

    /// A leader zone holds once the keyspace's leader is there.
    async fn leader_zone_wait(&self, registry: &Registry, record: &GroupRecord) -> Option<Wait> {
        let (zone, name) = (record.leader_zone()?, &record.name);
        let is_in_zone = |store: u64| registry.sites.zone(store) == zone;
        if !record.voters().any(|voter| is_in_zone(voter.store)) {
            let wait = registry.placement_wait([record], &observed(&self.store.node).alive);
            return Some(wait.about(&format!("{name:?} has no replica in the zone {zone:?}")));
        }
        self.awake(record.id()).await;
        let is_led_there = self.keyspace(record).await.leader.is_some_and(is_in_zone);
        (!is_led_there).then(|| Wait::Pending(format!("the leader of {name:?} is not in the zone {zone:?}")))
    }
}
