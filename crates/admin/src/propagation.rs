//! Waits until a change of the registry holds beyond it.
//!
//! Each store enforces limits and settings by its own copy of the registry. A store that is unreachable may lack a change. It
//! can serve a keyspace only with a quorum, so a majority of the keyspace's voters must have the change.

use std::collections::BTreeSet;
use std::sync::{Mutex, PoisonError};

use futures_util::future::join_all;
use pontoon_cluster::internal::{listed, wait_until};
use pontoon_cluster::observed;
use pontoon_kv::pending;
use pontoon_node::meta::internal::Wait;
use pontoon_node::meta::{GroupRecord, KeyspaceChange, META_GROUP, Registry};
use pontoon_raft_core::types::GroupId;
use tokio::time::Instant;
use tonic::Status;

use crate::AdminService;

/// Returns the stores that must have a change of `group`: those that are `alive`, and all its voters if those lack a quorum.
fn concerned(registry: &Registry, group: GroupId, alive: &BTreeSet<u64>) -> BTreeSet<u64> {
    let follows = |store: &u64| registry.stores.get(store).is_some_and(|it| it.stays());
    let unreachable = registry.group(group).filter(|record| !record.has_quorum(alive));
    let voters = unreachable.into_iter().flat_map(GroupRecord::voters).map(|voter| voter.store);
    alive.iter().copied().filter(follows).chain(voters).collect()
}

impl AdminService {
    /// Waits until the stores that `required` selects have applied every change of the registry so far.
    pub(crate) async fn until_applied(
        &self,
        deadline: Instant,
        required: impl Fn(&Registry) -> BTreeSet<u64>,
    ) -> Result<(), Status> {
        let barrier = tokio::time::timeout_at(deadline, self.node.read_barrier(META_GROUP)).await;
        let Ok(Ok(index)) = barrier else {
            return Err(pending::status(&"this store reaches no quorum of the registry (group meta)"));
        };
        let applied = Mutex::new(BTreeSet::from([self.header.store.0]));
        let applied = || applied.lock().unwrap_or_else(PoisonError::into_inner);
        let lagging = || {
            let registry = self.registry();
            let names =
                Vec::from_iter(required(&registry).difference(&applied()).map(|it| registry.store_name(*it)));
            (!names.is_empty())
                .then(|| Wait::Pending(format!("no confirmation has come from {}", listed(&names))))
        };
        let ask = |store: u64| async move {
            let positions = self.positions_at(store, self.registry().meta.as_ref()).await;
            if positions.into_iter().flatten().any(|(_, position)| position.applied >= Some(index.0)) {
                applied().insert(store);
            }
        };
        let poll = || async {
            let asked = &required(&self.registry()) - &applied();
            let _ = tokio::time::timeout_at(deadline, join_all(asked.into_iter().map(&ask))).await;
            lagging()
        };
        wait_until(deadline, poll).await.map_err(|wait| pending::status(&wait))
    }

    /// Waits until the recorded `change` of a keyspace's settings and limits holds. Returns the keyspace's record then.
    pub(crate) async fn until_updated(
        &self,
        group: GroupId,
        change: &KeyspaceChange,
        deadline: Instant,
    ) -> Result<GroupRecord, Status> {
        if change.settings.is_some() || change.limits.is_some() {
            self.until_applied(deadline, |registry| concerned(registry, group, &observed(&self.node).alive))
                .await?;
        }
        let settings = change.settings.clone().unwrap_or_default();
        let placed = || async {
            let (registry, alive) = (self.registry(), observed(&self.node).alive);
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
            let wait = registry.placement_wait([record], &observed(&self.node).alive);
            return Some(wait.about(&format!("{name:?} has no replica in the zone {zone:?}")));
        }
        self.awake(record.id()).await;
        let is_led_there = self.keyspace(record).await.leader.is_some_and(is_in_zone);
        (!is_led_there).then(|| Wait::Pending(format!("the leader of {name:?} is not in the zone {zone:?}")))
    }
}
