//! Recovers groups while the cluster runs. Any store plans and begins a recovery, and the registry's leader completes it, so
//! that it survives the loss of the command and of any store. `online_recovery.rs` of `pontoon-registry` has the protocol.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use pontoon_node::Node;
use pontoon_node::internal::DriverStep;
use pontoon_node::internal::mover::is_settled;
use pontoon_node::internal::recovery::{Fate, Remains, decision, fate};
use pontoon_platform::internal::now_ms;
use pontoon_platform::task::in_order;
use pontoon_proto::peer::v1::SurveyReply;
use pontoon_proto::v1::{ApplyRecoveryRequest, PlanRecoveryResponse};
use pontoon_raft_core::types::{GroupId, StoreId};
use pontoon_registry::internal::{Decision, OnlineRecovery, RecoveryCommand};
use pontoon_registry::{ClusterVersion, GroupRecord, META_GROUP, RecoveryRecord, Registry, StoreState};
use tokio::sync::watch;
use tonic::Status;

use super::summary::{confirmation_code, named_stores, names, planned_group};
use super::survey::{Surveyor, left_of};
use crate::registry::propose;
use crate::replicas::force::FollowedRecovery;

/// The interval at which the registry's leader surveys the stores during a recovery.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The most decisions in one registry command, which must fit in a message between stores.
const DECISIONS_MAX: usize = 1024;
/// The longest note. Every store keeps it in memory.
const NOTE_BYTES_MAX: usize = 1024;

type Replies = BTreeMap<StoreId, SurveyReply>;

/// Returns the stores that have a data directory.
fn started_stores(registry: &Registry) -> BTreeSet<StoreId> {
    registry.stores.values().filter(|it| it.state() != StoreState::Reserved).map(|it| it.id()).collect()
}

/// Returns whether a group may lack a quorum without the `lost` stores. `weak` also has the stores in doubt.
fn is_at_risk(record: &GroupRecord, lost: &BTreeSet<StoreId>, weak: &BTreeSet<StoreId>) -> bool {
    let on = |stores: &BTreeSet<StoreId>| {
        record.replicas.iter().filter(|it| stores.contains(&StoreId(it.store))).count()
    };
    // During a move, only the group's own logs show who votes.
    let is_moving = record.replicas.iter().any(|replica| !is_settled(replica) || replica.replaces != 0);
    on(lost) > 0 && (is_moving || 2 * on(weak) >= record.voters().count())
}

impl Surveyor {
    /// Asks all stores except the `lost` ones for their links.
    async fn roll_call(&self, registry: &Registry, lost: &BTreeSet<StoreId>) -> Replies {
        self.ask_all(&started_stores(registry).difference(lost).map(|store| (*store, Vec::new())).collect())
            .await
    }

    /// Returns the groups that have no quorum without the `lost` stores, with their fates. It asks only the `responsive`
    /// stores, and skips the groups that are `decided`.
    async fn fates<'a>(
        &self,
        registry: &'a Registry,
        lost: &BTreeSet<StoreId>,
        responsive: &Replies,
        decided: &BTreeSet<GroupId>,
    ) -> Vec<(&'a GroupRecord, Fate)> {
        let in_doubt = responsive.iter().filter(|(_, reply)| reply.in_doubt).map(|(store, _)| *store);
        let weak = in_doubt.chain(lost.iter().copied()).collect();
        // A decision has removed the lost replicas from its group's record, although it may be void now.
        let earlier = &OnlineRecovery::of(registry).decisions;
        let is_candidate = |it: &&GroupRecord| {
            !decided.contains(&it.id()) && (is_at_risk(it, lost, &weak) || earlier.contains_key(&it.group))
        };
        let candidates: Vec<_> = registry.groups.values().filter(is_candidate).collect();
        let hosts = |record: &GroupRecord| Vec::from_iter(record.replicas.iter().map(|it| StoreId(it.store)));
        let mut asked = BTreeMap::<_, Vec<_>>::new();
        for record in &candidates {
            for store in hosts(record).into_iter().filter(|store| responsive.contains_key(store)) {
                asked.entry(store).or_default().push(record.group);
            }
        }
        let replies = self.ask_all(&asked).await;
        let (mut remains, mut with_state) = (BTreeMap::<_, Remains>::new(), BTreeSet::new());
        for (store, reply) in &replies {
            for replica in &reply.replicas {
                let group = remains.entry(replica.group).or_default();
                group.left.push(left_of(*store, replica));
                group.in_doubt.extend(replica.in_doubt.then_some(*store));
                with_state.extend((!replica.is_stateless && replica.last_index > 0).then_some(replica.group));
            }
        }
        let mut fates = Vec::new();
        for record in candidates {
            let is_silent = |store: &StoreId| !lost.contains(store) && !replies.contains_key(store);
            let silent: BTreeSet<_> = hosts(record).into_iter().filter(is_silent).collect();
            let remains = remains.remove(&record.group).unwrap_or_default();
            let has_entries = remains.left.iter().any(|left| left.last_index.0 > 0);
            let fate = match fate(Some(registry), record.id(), &remains, lost) {
                Fate::Intact => continue,
                // Any replica may have the most up-to-date log.
                _ if !silent.is_empty() => Fate::Missing(silent),
                Fate::Forced(_) if has_entries && !with_state.contains(&record.group) => Fate::Gone,
                fate => fate,
            };
            fates.push((record, fate));
        }
        fates
    }

    /// Takes the next step of the pending recovery. A failure is left to the next call.
    async fn advance(&self, registry: &Registry) {
        let (recovery, lost) = (OnlineRecovery::of(registry), OnlineRecovery::lost_members(registry));
        let mut responsive = self.roll_call(registry, &lost).await;
        // A log can still change while its store accepts the lost stores, or carries out an earlier attempt.
        responsive.retain(|_, reply| reply.followed >= recovery.attempt);
        let decided = recovery.current_decisions().map(|(group, _)| group).collect();
        let fates = self.fates(registry, &lost, &responsive, &decided).await;
        let decisions = fates.iter().filter_map(|(record, fate)| match fate {
            Fate::Forced(forced) => Some(decision(record.id(), &record.name, forced)),
            _ => None,
        });
        let decisions: Vec<_> = decisions.collect();
        for some in decisions.chunks(DECISIONS_MAX) {
            self.propose(&RecoveryCommand::decide(recovery, some.to_vec())).await;
        }
        let is_carried_out = |(group, decision): (GroupId, &Decision)| {
            let from = decision.from.id();
            responsive.get(&from.store).is_some_and(|reply| reply.followed >= decision.version)
                || registry.group(group).is_none_or(|record| record.has_removed(from))
        };
        if fates.iter().all(|(_, fate)| *fate == Fate::Gone)
            && recovery.current_decisions().all(is_carried_out)
        {
            let gone = fates.iter().map(|(record, _)| record.group).collect();
            self.node.failures().reach(DriverStep::RecoverRegistry.before());
            if self.propose(&RecoveryCommand::finish(recovery, gone)).await {
                self.node.failures().reach(DriverStep::RecoverRegistry.after());
                let (lost, groups) = (recovery.record.lost.join(", "), recovery.decisions.len());
                tracing::warn!(lost, groups, gone = fates.len(), "finished a recovery from quorum loss");
            }
        }
    }

    async fn propose(&self, command: &RecoveryCommand) -> bool {
        propose(&self.node, command.to_bytes()).await.is_ok_and(|reply| reply.is_done())
    }

    /// Advances each recovery while this store leads the registry.
    pub(crate) fn complete_recoveries(
        self,
        mut registry: watch::Receiver<Arc<Registry>>,
    ) -> BoxFuture<'static, ()> {
        async move {
            loop {
                while !OnlineRecovery::of(&registry.borrow_and_update()).is_pending {
                    if in_order(registry.changed()).await.is_err() {
                        return;
                    }
                }
                if self.node.leads(META_GROUP) && self.node.read_barrier(META_GROUP).await.is_ok() {
                    let current = Arc::clone(&registry.borrow());
                    if OnlineRecovery::of(&current).is_pending {
                        self.advance(&current).await;
                    }
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
        .boxed()
    }
}

/// Plans a recovery without the stores that are `named`, or else without those that no store reaches. `registry` must be current.
///
/// # Errors
/// The cluster version is below 0.4, or a named store is unknown or running.
pub async fn plan_recovery(
    node: &Node,
    cluster: u64,
    registry: &Registry,
    named: &[String],
) -> Result<PlanRecoveryResponse, Status> {
    Ok(plan(node, cluster, registry, named).await?.0)
}

async fn plan(
    node: &Node,
    cluster: u64,
    registry: &Registry,
    named: &[String],
) -> Result<(PlanRecoveryResponse, BTreeSet<StoreId>), Status> {
    if registry.version() < ClusterVersion::OLDEST {
        return Err(Status::failed_precondition(format!(
            "a running cluster recovers only from the cluster version 0.4 on, and this one has {}; stop the stores with the \
             surviving replicas, and give their data directories to `pontoon recover plan`",
            registry.version()
        )));
    }
    let surveyor = Surveyor { node: node.clone(), cluster, followed: FollowedRecovery::default() };
    let (recovery, fenced) = (OnlineRecovery::of(registry), OnlineRecovery::lost_members(registry));
    let mut lost = named_stores(registry, named).map_err(Status::not_found)?;
    let responsive = surveyor.roll_call(registry, &fenced).await;
    let linked = responsive.values().flat_map(|reply| &reply.linked).map(|store| StoreId(*store));
    let running: BTreeSet<_> = linked.chain(responsive.keys().copied()).chain([node.store()]).collect();
    if let Some(store) = names(registry, (&lost - &fenced).intersection(&running)).first() {
        return Err(Status::failed_precondition(format!(
            "{store} is listed as lost, but it is running and connected to other stores; leave it out, or stop it for good"
        )));
    }
    if named.is_empty() {
        lost = &started_stores(registry) - &running;
    }
    lost.extend(&fenced);
    let fates = surveyor.fates(registry, &lost, &responsive, &BTreeSet::new()).await;
    let survivors = responsive.keys().copied().collect();
    let mut plan = PlanRecoveryResponse {
        cluster,
        survivors: names(registry, &survivors),
        lost: names(registry, &lost),
        unresponsive: names(registry, &(&(&started_stores(registry) - &lost) - &survivors)),
        groups: fates.iter().map(|(record, fate)| planned_group(registry, record, fate)).collect(),
        confirm: String::new(),
        in_progress: recovery.is_pending && lost == fenced,
    };
    let is_complete = !fates.iter().any(|(_, fate)| matches!(fate, Fate::Missing(_)));
    let has_forced = fates.iter().any(|(_, fate)| matches!(fate, Fate::Forced(_)));
    if plan.in_progress {
        plan.confirm.clone_from(&recovery.confirm);
    } else if is_complete && (has_forced || (lost != fenced && (recovery.is_pending || !fates.is_empty()))) {
        // The digest omits the logs' positions: a leader appends entries until it notices that it has no quorum.
        let groups: Vec<_> = plan.groups.iter().map(|it| (it.group_id, it.fate, it.may_lose)).collect();
        let stores: Vec<_> = lost.iter().map(|store| store.0).collect();
        plan.confirm = confirmation_code(lost.len(), &(cluster, recovery.attempt, stores, groups));
    }
    Ok((plan, lost))
}

/// Begins the recovery that the request confirms, unless it has begun already. `registry` must be current.
///
/// # Errors
/// As for [`plan_recovery`], the code is not that of the current plan, or the registry cannot be changed.
pub async fn begin_recovery(
    node: &Node,
    cluster: u64,
    registry: &Registry,
    request: ApplyRecoveryRequest,
) -> Result<(), Status> {
    let (ApplyRecoveryRequest { lost, confirm, note, .. }, last) = (request, OnlineRecovery::of(registry));
    if note.len() > NOTE_BYTES_MAX {
        return Err(Status::invalid_argument(format!(
            "the note has more than {NOTE_BYTES_MAX} bytes; shorten it"
        )));
    }
    if !confirm.is_empty() && confirm == last.confirm {
        return Ok(());
    }
    let (plan, lost) = plan(node, cluster, registry, &lost).await?;
    if plan.confirm.is_empty() {
        return Err(Status::failed_precondition(
            "the plan is empty or cannot be applied now, so nothing was changed; `pontoon recover plan` shows why",
        ));
    }
    if plan.confirm != confirm {
        return Err(Status::failed_precondition(format!(
            "the code {confirm:?} does not match this plan, so nothing was changed; `pontoon recover plan` prints the current \
             plan and its confirmation code"
        )));
    }
    let stores = plan.lost.join(", ");
    let record = RecoveryRecord {
        at_ms: now_ms(),
        note,
        lost: plan.lost,
        survivors: plan.survivors,
        groups: Vec::new(),
    };
    match propose(node, RecoveryCommand::begin(last, confirm, &lost, record).to_bytes()).await {
        Ok(reply) if reply.is_done() => {
            tracing::warn!(lost = stores, groups = plan.groups.len(), "began a recovery from quorum loss");
            Ok(())
        }
        Ok(reply) => Err(Status::failed_precondition(reply.error)),
        Err(error) => Err(Status::unavailable(format!(
            "the registry (group meta) cannot be changed now: {error}; repeat the command"
        ))),
    }
}

#[cfg(test)]
mod tests {
    use pontoon_registry::{ReplicaRecord, ReplicaState};

    use super::*;

    #[test]
    fn only_groups_that_may_lack_a_quorum_are_surveyed() {
        let at_risk = |last: ReplicaState, lost: &[u64], in_doubt: &[u64]| {
            let states = [ReplicaState::Voter, ReplicaState::Voter, last];
            let replicas =
                (1..).zip(states).map(|(store, state)| ReplicaRecord::new(store, 1, state)).collect();
            let set = |stores: &[u64]| stores.iter().copied().map(StoreId).collect::<BTreeSet<_>>();
            is_at_risk(
                &GroupRecord { replicas, ..GroupRecord::default() },
                &set(lost),
                &(&set(lost) | &set(in_doubt)),
            )
        };
        assert!(at_risk(ReplicaState::Voter, &[1, 2], &[]) && at_risk(ReplicaState::Voter, &[1], &[2]));
        assert!(at_risk(ReplicaState::Removing, &[3], &[]));
        assert!(!at_risk(ReplicaState::Voter, &[1, 7], &[]) && !at_risk(ReplicaState::Voter, &[7], &[1, 2]));
    }
}
