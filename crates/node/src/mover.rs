//! Moves replicas: makes each group's Raft configuration match the registry. The server and a managed
//! [`Store`](crate::Store) share it.
//!
//! The meta group's leader plans the desired state ([`plan`](crate::meta::plan)). Each group's leader changes its
//! configuration to match, and reports completion to the registry. Every step is derived from the registry and the
//! group's own configuration, so a new leader continues without any handover of state.
//!
//! A new replica that replaces a voter catches up as a learner. One joint configuration then promotes it and demotes
//! the old voter, which is removed later. With an extra voter in between, one zone could hold two of four votes.
//! The meta group swaps a learner and a voter in the same way (`mover/meta_swap.rs`).

mod drain;
mod meta_swap;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use pontoon_platform::time::Instant;
use pontoon_raft_core::status::{ServerPhase, Status};
use pontoon_raft_core::types::{Configuration, GroupId, ReplicaId, Role, StoreId};
use pontoon_storage::background::Priority;
use prost::Message as _;
use tokio::sync::watch;

use self::drain::{Activity, Drain};
use self::meta_swap::MetaSwap;
use crate::error::{ChangeMembersError, ProposeError};
use crate::failure::crash_points::DriverStep;
use crate::meta::internal::Wait;
use crate::meta::meta_command::{Change, MoveReplica, Step};
use crate::meta::{
    GroupRecord, META_GROUP, MetaCommand, MetaReply, Registry, ReplicaRecord, ReplicaState, StoreState,
};
use crate::monitoring::log_digest::LogDigest;
use crate::node::Node;

/// The polling interval while membership changes are in flight. Polling is needed because leaders change without notification.
const BUSY_INTERVAL: Duration = Duration::from_millis(100);
/// The cost of a membership change in the background budget: some disk syncs on the group's stores, and a short stall of its clients.
const STEP_COST: Duration = Duration::from_millis(8);

static CHANGES: LogDigest = LogDigest::new("more registry changes were applied");

/// Keeps the pause between two membership changes that the store's background budget sets.
#[derive(Debug, Default)]
pub struct StepThrottle {
    resumes_at: Option<Instant>,
    /// The replicas that are marked for removal.
    draining: BTreeMap<(GroupId, ReplicaId), Drain>,
}

impl StepThrottle {
    /// Returns whether a replica that is to be removed has had the time to finish its requests in flight.
    async fn is_drained(&mut self, node: &Node, group: GroupId, core: &Status, replica: ReplicaId) -> bool {
        let activity = Activity {
            is_silent: silent_ms(core, replica).is_some_and(|ms| ms >= core.election_timer_ms),
            since_forward: node.since_forward(group, replica.store).await,
            election_timeout: Duration::from_millis(core.election_timer_ms),
        };
        let now = Instant::now();
        let drain = self.draining.entry((group, replica)).or_insert_with(|| Drain::new(now, core.term));
        drain.is_over(now, core.term, activity)
    }

    /// Drops the timers that delay the removal of replicas, for those replicas that the registry no longer
    /// lists.
    fn forget_removed(&mut self, registry: &Registry) {
        self.draining.retain(|(group, replica), _| {
            let there = registry.group(*group).and_then(|group| group.on(replica.store.0));
            there.is_some_and(|there| there.id() == *replica)
        });
    }

    fn pause_left(&self) -> Duration {
        self.resumes_at.map_or(Duration::ZERO, |at| at.saturating_duration_since(Instant::now()))
    }

    fn may_step(&self) -> bool {
        self.pause_left().is_zero()
    }

    /// Charges a membership change to the budget of moves. A repair does not wait for that budget, but its steps cost the same,
    /// so they delay the other moves.
    fn stepped(&mut self, node: &Node) {
        self.resumes_at = Some(Instant::now() + node.log().background().charge(Priority::Move, STEP_COST));
    }

    /// Returns the time until the next poll while membership changes are in flight.
    #[must_use]
    pub fn wait(&self) -> Duration {
        match self.pause_left() {
            Duration::ZERO => BUSY_INTERVAL,
            wait => wait.min(BUSY_INTERVAL),
        }
    }
}

/// The timeout for a group's quorum to confirm this store as its leader. It is short because the membership
/// changes of other groups wait meanwhile, and the next poll retries.
const CONFIRM_TIMEOUT: Duration = Duration::from_millis(500);

/// The facts outside a group that its next membership change depends on.
#[derive(Clone, Copy)]
struct StepOptions {
    /// See [`is_repair`].
    is_repair: bool,
    /// See [`kept_before_placement`].
    lacks_voter: bool,
    /// The pending swap, if the group is the meta group.
    meta_swap: Option<MetaSwap>,
}

/// Carries out one store's share of the membership changes that the registry requests.
#[derive(Debug)]
pub struct Mover {
    /// This store.
    pub node: Node,
    /// The registry, which holds the desired membership.
    pub registry: watch::Receiver<Arc<Registry>>,
}

impl Mover {
    fn leads(&self, group: &GroupRecord) -> bool {
        self.node.leads(group.id())
    }

    /// Advances the membership of each group that this store leads by one step.
    ///
    /// The local registry may be stale. Replica numbers are never reused, so a removal that it requests remains valid, but a
    /// replica that it wants added may have been removed since. That replica is added as a learner that never responds, which
    /// costs the group nothing, and is removed again once the local registry has caught up (`readded_members`). In the other
    /// direction, a removal is confirmed with the group before it is reported to the registry (`is_gone`).
    ///
    /// `with_extra_members` lists the groups that have [more members](has_more_members) than the registry, and `alive`
    /// the stores that this one can reach.
    pub async fn lead(
        &self,
        registry: &Registry,
        with_extra_members: &BTreeSet<GroupId>,
        alive: &BTreeSet<u64>,
        pace: &mut StepThrottle,
    ) {
        pace.forget_removed(registry);
        let goes = registry.stores.get(&self.node.store().0).is_some_and(|own| own.goes());
        let with_extra_members = with_extra_members.iter().filter_map(|id| registry.group(*id));
        let groups: Vec<_> = if goes {
            registry.all_groups().collect()
        } else {
            unsettled(registry).chain(with_extra_members).collect()
        };
        for group in groups {
            let is_unsettled = group.replicas.iter().any(|r| !is_settled(r));
            if !(is_unsettled || goes || has_more_members(&self.node, group)) || !self.leads(group) {
                continue;
            }
            if group.id() == META_GROUP && is_unsettled && !self.is_current_meta(group).await {
                continue;
            }
            let Some(status) = self.node.group_status(group.id()).await else { continue };
            if status.core.role != Role::Leader {
                continue;
            }
            if goes && let Some(successor) = self.successor(registry, group, &status.core) {
                if status.core.transferring_to.is_none() && pace.may_step() {
                    self.hand_over(group, successor).await;
                    pace.stepped(&self.node);
                }
                continue;
            }
            let kept = kept_before_placement(registry, group, &status.core.configuration, alive);
            if self.revert_swap(registry, group, &status.core, kept, pace).await {
                continue;
            }
            let meta_swap = MetaSwap::pending(registry, group, &status.core.configuration, alive);
            let (is_repair, lacks_voter) = (is_repair(group, alive), kept.is_some());
            let options = StepOptions { is_repair, lacks_voter, meta_swap };
            for replica in group.replicas.iter().filter(|r| !is_settled(r)) {
                self.step(group, replica, &status.core, options, pace).await;
            }
            for readded in readded_members(group, &status.core.configuration) {
                tracing::info!(group = group.name, replica = %readded, "removing a replica that a leader with a stale \
                    registry added again");
                self.remove(group, readded, pace).await;
            }
        }
    }

    /// Promotes a replica that a swap has demoted, if the registry keeps it after all, or else the replica that is to replace it.
    /// Returns `true` if that one takes the vote of a replica that is to be removed, which must wait until then.
    async fn revert_swap(
        &self,
        registry: &Registry,
        group: &GroupRecord,
        core: &Status,
        kept: Option<&ReplicaRecord>,
        pace: &mut StepThrottle,
    ) -> bool {
        let configuration = &core.configuration;
        if group.id() == META_GROUP {
            // A swap that waited for its learner can demote a voter that the registry has promoted again meanwhile.
            // Only an unsettled record is known to be current, and it stays unsettled until this is repaired.
            let is_current = !group.replicas.iter().all(is_settled);
            let demoted = group.voters().find(|it| is_current && configuration.learners.contains(&it.id()));
            if let Some(voter) = demoted {
                self.add(group, self.node.add_server(group.id(), voter.id()), pace).await;
            }
            return demoted.is_some();
        }
        let Some(heir) = kept.or_else(|| missing_voter(registry, group, configuration)) else {
            return false;
        };
        let goes = |id: &&ReplicaId| {
            group.has_removed(**id)
                || group.replicas.iter().any(|r| r.id() == **id && r.state() == ReplicaState::Removing)
        };
        if let Some(other) = configuration.voters.iter().find(goes) {
            self.add(group, self.node.replace_server(group.id(), *other, heir.id()), pace).await;
            return true;
        }
        // Without a record of the move, the local registry may merely be stale.
        if kept.is_some() || group.voters().any(|new| new.replaces == heir.store) {
            self.add(group, self.node.add_server(group.id(), heir.id()), pace).await;
        }
        false
    }

    /// Returns whether `meta` is the latest record of the meta group (the Raft group that replicates the
    /// registry). A replica of that group keeps its replica number when it is promoted or demoted, so a step
    /// based on a stale record could undo a later step.
    async fn is_current_meta(&self, meta: &GroupRecord) -> bool {
        let barrier = tokio::time::timeout(CONFIRM_TIMEOUT, self.node.read_barrier(META_GROUP));
        matches!(barrier.await, Ok(Ok(_))) && self.registry.borrow().meta.as_ref() == Some(meta)
    }

    /// Picks the voter to which this departing store transfers the group's leadership.
    fn successor(&self, registry: &Registry, group: &GroupRecord, core: &Status) -> Option<StoreId> {
        let own = self.node.store().0;
        let stays = |r: &&ReplicaRecord| {
            r.store != own
                && core.configuration.voters.contains(&r.id())
                && registry.stores.get(&r.store).is_some_and(|s| !s.goes())
        };
        // Commands wait during a leadership transfer, so skip followers that may be down.
        let successor = group.voters().filter(stays).filter(|r| is_responsive(core, r.id()));
        let successor = successor.min_by_key(|r| silent_ms(core, r.id()))?;
        Some(StoreId(successor.store))
    }

    async fn hand_over(&self, group: &GroupRecord, successor: StoreId) {
        let asked = self.node.try_transfer_leadership(group.id(), Some(successor));
        if let Err(error) = self.node.failures().around_async(DriverStep::HandOver, asked).await {
            tracing::debug!(group = group.name, %error, "cannot transfer the leadership yet");
        }
    }

    async fn step(
        &self,
        group: &GroupRecord,
        replica: &ReplicaRecord,
        core: &Status,
        options: StepOptions,
        pace: &mut StepThrottle,
    ) {
        let id = replica.id();
        let drains = replica.state() == ReplicaState::Removing
            && !pace.is_drained(&self.node, group.id(), core, id).await;
        // Start no membership change for this replica while it finishes its requests, while it waits for its part in
        // a swap, while a change for it is already in progress, or while the throttle pauses. Repairs skip the throttle.
        let waits = drains
            || options.meta_swap.is_some_and(|swap| swap.delays(replica, core.id))
            || core.server_changes.iter().any(|(changing, phase)| *changing == id && blocks(*phase, replica))
            || !(pace.may_step() || options.is_repair);
        let configuration = &core.configuration;
        let settled = core.configuration_index <= core.commit_index && !configuration.is_joint();
        let done = match replica.state() {
            ReplicaState::Joining if configuration.voters.contains(&id) => {
                (settled && !options.lacks_voter).then_some(Step::Placed)
            }
            ReplicaState::JoiningLearner if configuration.learners.contains(&id) => {
                settled.then_some(Step::Placed)
            }
            ReplicaState::Joining | ReplicaState::JoiningLearner if waits => None,
            ReplicaState::Joining => {
                let moved = group.on(replica.replaces).map(ReplicaRecord::id);
                match moved.or_else(|| options.meta_swap.map(|swap| swap.old)) {
                    Some(old) => self.add(group, self.node.replace_server(group.id(), old, id), pace).await,
                    None => self.add(group, self.node.add_server(group.id(), id), pace).await,
                }
            }
            ReplicaState::JoiningLearner if id == core.id => {
                // The replica to be demoted is the leader, so transfer the leadership. The next leader
                // demotes it to a learner.
                if core.transferring_to.is_none() {
                    let _ = self.node.try_transfer_leadership(group.id(), None).await;
                }
                None
            }
            ReplicaState::JoiningLearner if configuration.voters.contains(&id) => {
                self.ask(DriverStep::AskToRemove, group, self.node.demote_voter(group.id(), id), pace).await
            }
            ReplicaState::JoiningLearner => {
                self.add(group, self.node.add_learner(group.id(), id), pace).await
            }
            ReplicaState::Removing if !configuration.members().contains(&id) => {
                (settled && self.is_gone(group, id).await).then_some(Step::Removed)
            }
            ReplicaState::Removing if waits => None,
            ReplicaState::Removing if id == core.id && configuration.voters.len() > 1 => {
                // The replica to be removed is the leader, so transfer the leadership. The next leader
                // removes it. If the transfer cannot start, this replica removes itself.
                match self.node.try_transfer_leadership(group.id(), None).await {
                    Ok(()) => None,
                    Err(_) => self.remove(group, id, pace).await,
                }
            }
            ReplicaState::Removing => self.remove(group, id, pace).await,
            ReplicaState::Voter | ReplicaState::Learner => None,
        };
        if let Some(step) = done {
            if replica.state() == ReplicaState::JoiningLearner {
                tracing::info!(store = %id.store, "the store's replica of the registry is now a learner");
            }
            self.report_step(MoveReplica {
                group: group.group,
                store: replica.store,
                number: replica.number,
                step: step as i32,
                ..MoveReplica::default()
            })
            .await;
        }
    }

    /// Confirms with a quorum that the member has been removed. The local configuration is not enough: another leader may already
    /// exist and count the member as a voter, and the member's store destroys the replica as soon as the registry reports the
    /// removal.
    async fn is_gone(&self, group: &GroupRecord, replica: ReplicaId) -> bool {
        let barrier = self.node.read_barrier(group.id());
        if !matches!(tokio::time::timeout(CONFIRM_TIMEOUT, barrier).await, Ok(Ok(_))) {
            return false;
        }
        let Some(Status { role, configuration, configuration_index, commit_index, .. }) =
            self.node.group_status(group.id()).await.map(|status| status.core)
        else {
            return false;
        };
        role == Role::Leader
            && configuration_index <= commit_index
            && !configuration.members().contains(&replica)
    }

    async fn add<T>(
        &self,
        group: &GroupRecord,
        work: impl Future<Output = Result<T, ChangeMembersError>>,
        pace: &mut StepThrottle,
    ) -> Option<Step> {
        self.ask(DriverStep::AskToAdd, group, work, pace).await
    }

    async fn remove(&self, group: &GroupRecord, replica: ReplicaId, pace: &mut StepThrottle) -> Option<Step> {
        self.ask(DriverStep::AskToRemove, group, self.node.remove_server(group.id(), replica), pace).await
    }

    /// Requests a membership change. The change either starts or is refused for now; a later poll observes the result.
    async fn ask<T>(
        &self,
        step: DriverStep,
        group: &GroupRecord,
        work: impl Future<Output = Result<T, ChangeMembersError>>,
        pace: &mut StepThrottle,
    ) -> Option<Step> {
        match self.node.failures().around_async(step, work).await {
            Ok(_) => pace.stepped(&self.node),
            // Do not count a refused membership change against the move throttle, because it caused no load.
            Err(error) => tracing::debug!(group = group.name, %error, "a membership change is postponed"),
        }
        None
    }

    async fn report_step(&self, change: MoveReplica) {
        self.propose(Change::MoveReplica(change)).await;
    }

    async fn propose(&self, change: Change) {
        match change_registry(&self.node, change.clone()).await {
            Ok(reply) if reply.is_done() => {
                if CHANGES.should_log() {
                    tracing::info!(?change, "applied a registry change");
                }
            }
            // The registry refused the change as stale, because another store changed the registry first.
            Ok(reply) => {
                tracing::debug!(?change, error = reply.error, "a registry change was refused as stale");
            }
            Err(error) => tracing::debug!(?change, %error, "the registry cannot be changed now"),
        }
    }

    /// Proposes the placement steps that `next` plans, if this store leads the meta group.
    pub async fn plan(&self, next: impl Fn(&Registry) -> Vec<Change>) {
        let leads = || self.node.leads(META_GROUP);
        if !leads() || next(&self.registry.borrow()).is_empty() {
            return;
        }
        // A new leader may not have applied every committed change, so plan only after a read barrier.
        if self.node.read_barrier(META_GROUP).await.is_err() || !leads() {
            return;
        }
        let steps = next(&self.registry.borrow());
        // Propose the steps concurrently, so that they share a commit. A step that arrives out of order is refused and planned
        // again.
        join_all(steps.into_iter().map(|step| self.propose(step))).await;
    }
}

/// Proposes a registry change and returns its reply.
///
/// # Errors
/// The change could not be proposed, or its outcome is unknown.
pub async fn change_registry(node: &Node, change: Change) -> Result<MetaReply, ProposeError> {
    let step = DriverStep::of(&change);
    if let Some(step) = step {
        node.failures().reach(step.before());
    }
    let reply = node.propose(META_GROUP, MetaCommand { change: Some(change) }.to_bytes()).await?;
    // Decoding should not fail, because the reply comes from this process's own registry state machine.
    let reply = MetaReply::decode(reply).unwrap_or_else(|error| MetaReply {
        error: format!("the registry's reply cannot be decoded: {error}"),
        ..MetaReply::default()
    });
    if let Some(step) = step.filter(|_| reply.is_done()) {
        node.failures().reach(step.after());
    }
    Ok(reply)
}

/// Returns the reason why the removal of `store` is not complete, or `None` once it is.
///
/// A store's own copy of the registry ends before its removal does. It learns of its tombstone when a peer rejects it.
#[must_use]
pub fn removal_wait(node: &Node, registry: &Registry, store: u64, alive: &BTreeSet<u64>) -> Option<Wait> {
    registry.removal_wait(store, alive).filter(|_| store != node.store().0 || !node.lineages().was_removed())
}

/// Returns whether the group may have a member too many: its Raft configuration has more than the registry lists, or
/// the registry still lists a replaced voter.
#[must_use]
pub fn has_more_members(node: &Node, group: &GroupRecord) -> bool {
    group.replicas.iter().any(|new| new.replaces != 0)
        || node.member_count(group.id()).is_some_and(|members| members > group.replicas.len())
}

/// Returns a live voter that a swap has just demoted, although the group has lost another one meanwhile. It is promoted again
/// before its successor is reported as a voter. Otherwise the registry would count both votes while the group has only one.
fn kept_before_placement<'a>(
    registry: &Registry,
    group: &'a GroupRecord,
    configuration: &Configuration,
    alive: &BTreeSet<u64>,
) -> Option<&'a ReplicaRecord> {
    let staying = || group.voters().filter(|r| registry.stores.get(&r.store).is_some_and(|it| it.stays()));
    let is_succeeded = |old: &ReplicaRecord| {
        let has_vote = |new: &ReplicaRecord| configuration.voters.contains(&new.id());
        let mut joining = group.replicas.iter().filter(|new| new.state() == ReplicaState::Joining);
        configuration.learners.contains(&old.id())
            && joining.any(|new| new.replaces == old.store && has_vote(new))
    };
    let old = staying().find(|old| is_succeeded(old) && alive.contains(&old.store))?;
    (staying().count() < registry.target_voters(group)).then_some(old)
}

/// Returns the replica that has to take the vote of a voter that a swap has demoted: that voter if the planner keeps it, or its
/// successor if its store was lost before it could be promoted again.
fn missing_voter<'a>(
    registry: &Registry,
    group: &'a GroupRecord,
    configuration: &Configuration,
) -> Option<&'a ReplicaRecord> {
    let mut demoted = group.voters().filter(|old| configuration.learners.contains(&old.id()));
    demoted.find_map(|old| {
        let is_successor = |new: &&ReplicaRecord| {
            new.replaces == old.store
                && new.state() == ReplicaState::Joining
                && !configuration.voters.contains(&new.id())
        };
        registry
            .keeps_replaced(group, old.store)
            .then_some(old)
            .or_else(|| group.replicas.iter().find(is_successor))
    })
}

/// Returns whether a replica's pending membership change must finish before its next one starts. A removal cancels a pending
/// addition instead: the replica's store may be gone, and its catch-up would then never end.
fn blocks(pending: ServerPhase, replica: &ReplicaRecord) -> bool {
    let is_addition = matches!(pending, ServerPhase::CatchUp { .. } | ServerPhase::CaughtUp);
    !(is_addition && replica.state() == ReplicaState::Removing)
}

/// Returns the time since the leader last received a message from a follower, in milliseconds, or `None` if it has received none.
fn silent_ms(core: &Status, replica: ReplicaId) -> Option<u64> {
    core.followers.iter().find(|f| f.id == replica).and_then(|f| f.silent_ms)
}

/// Returns whether a follower has responded within the election timeout.
fn is_responsive(core: &Status, replica: ReplicaId) -> bool {
    silent_ms(core, replica).is_some_and(|ms| ms < core.election_timer_ms)
}

/// Returns the members that the registry has removed, but that a leader with a stale registry added again.
fn readded_members(group: &GroupRecord, configuration: &Configuration) -> Vec<ReplicaId> {
    configuration.members().into_iter().filter(|member| group.has_removed(*member)).collect()
}

/// Returns whether the group has a replica on a store that is not `alive`. Its membership changes then skip the throttle: the group
/// may be one failure away from losing its quorum, which outweighs the clients' latency. The planner still bounds their concurrency.
fn is_repair(group: &GroupRecord, alive: &BTreeSet<u64>) -> bool {
    let has_data =
        |replica: &&ReplicaRecord| matches!(replica.state(), ReplicaState::Voter | ReplicaState::Removing);
    group.replicas.iter().filter(has_data).any(|replica| !alive.contains(&replica.store))
}

/// Returns whether a replica is an established voter or learner, and is not being added or removed.
pub fn is_settled(replica: &ReplicaRecord) -> bool {
    matches!(replica.state(), ReplicaState::Voter | ReplicaState::Learner)
}

/// Returns whether any replica or store is joining or leaving.
#[must_use]
pub fn is_busy(registry: &Registry) -> bool {
    let is_changing = |state| matches!(state, StoreState::Joining | StoreState::Leaving | StoreState::Kicked);
    registry.stores.values().any(|s| is_changing(s.state())) || unsettled(registry).next().is_some()
}

/// Returns the groups that have joining or leaving replicas.
fn unsettled(registry: &Registry) -> impl Iterator<Item = &GroupRecord> {
    let is_unsettled = |group: &GroupRecord| group.replicas.iter().any(|r| !is_settled(r));
    let groups = registry.groups.sorts().filter(move |(first, _)| is_unsettled(first));
    registry
        .meta
        .iter()
        .filter(move |meta| is_unsettled(meta))
        .chain(groups.flat_map(|(_, alike)| alike.each()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_members_that_the_registry_has_removed_count_as_readded() {
        let replica = |store, number| ReplicaId { store: StoreId(store), number };
        let group = GroupRecord {
            group: 7,
            replicas: vec![
                ReplicaRecord::new(1, 1, ReplicaState::Voter),
                ReplicaRecord::new(2, 2, ReplicaState::Removing),
            ],
            next_number: 4,
            ..GroupRecord::default()
        };
        // Replica 3 was removed from the registry. Replica 4 is unknown to this copy of the registry, and may
        // have been added since.
        let configuration = Configuration {
            voters: [replica(1, 1), replica(2, 2)].into(),
            learners: [replica(3, 3), replica(4, 4)].into(),
            ..Configuration::default()
        };
        assert_eq!(readded_members(&group, &configuration), [replica(3, 3)]);
    }

    #[test]
    fn a_replaced_voter_is_kept_if_its_move_is_cancelled_or_the_group_needs_it() {
        let registry = Registry::bootstrap(
            (1..=3).map(|store| crate::meta::StoreRecord { store, ..Default::default() }),
        );
        let is_kept = |state, wished| {
            let mut replicas: Vec<_> =
                [1, 2].map(|store| ReplicaRecord::new(store, 1, ReplicaState::Voter)).into();
            replicas.push(ReplicaRecord { replaces: 1, ..ReplicaRecord::new(3, 1, state) });
            registry.keeps_replaced(&GroupRecord { replicas, wished, ..GroupRecord::default() }, 1)
        };
        assert!(!is_kept(ReplicaState::Joining, 2) && !is_kept(ReplicaState::Voter, 2));
        assert!(is_kept(ReplicaState::Removing, 2) && is_kept(ReplicaState::Voter, 3));
    }

    #[test]
    fn the_successor_of_a_demoted_voter_takes_its_vote() {
        let registry = Registry::bootstrap(
            (1..=5).map(|store| crate::meta::StoreRecord { store, ..Default::default() }),
        );
        // The move from store 1 to store 4 was cancelled after the swap.
        let mut replicas: Vec<_> =
            [1, 2, 3].map(|store| ReplicaRecord::new(store, 1, ReplicaState::Voter)).into();
        replicas.push(ReplicaRecord { replaces: 1, ..ReplicaRecord::new(4, 1, ReplicaState::Removing) });
        let mut group = GroupRecord { replicas, wished: 3, ..GroupRecord::default() };
        let mut configuration = Configuration::of_voters(group.replicas[1..].iter().map(ReplicaRecord::id));
        configuration.learners.insert(group.replicas[0].id());
        assert_eq!(missing_voter(&registry, &group, &configuration).map(|it| it.store), Some(1));

        group.replicas.push(ReplicaRecord { replaces: 1, ..ReplicaRecord::new(5, 1, ReplicaState::Joining) });
        assert_eq!(missing_voter(&registry, &group, &configuration).map(|it| it.store), Some(5));
        configuration.voters.insert(group.replicas[4].id());
        assert_eq!(missing_voter(&registry, &group, &configuration), None);
    }

    #[test]
    fn a_swap_in_a_group_that_lacks_a_voter_is_reverted_before_it_is_reported() {
        let registry = Registry::bootstrap(
            (1..=4).map(|store| crate::meta::StoreRecord { store, ..Default::default() }),
        );
        let kept = |voters: u64, alive: &[u64]| {
            let mut replicas: Vec<_> =
                (1..=voters).map(|store| ReplicaRecord::new(store, 1, ReplicaState::Voter)).collect();
            replicas.push(ReplicaRecord { replaces: 1, ..ReplicaRecord::new(4, 1, ReplicaState::Joining) });
            let mut configuration = Configuration::of_voters(replicas[1..].iter().map(ReplicaRecord::id));
            configuration.learners.insert(replicas[0].id());
            let group = GroupRecord { replicas, wished: 3, ..GroupRecord::default() };
            let alive = alive.iter().copied().collect();
            kept_before_placement(&registry, &group, &configuration, &alive).map(|it| it.store)
        };
        assert_eq!(kept(2, &[1, 2, 4]), Some(1));
        assert_eq!(kept(3, &[1, 2, 3, 4]), None);
        assert_eq!(kept(2, &[2, 4]), None, "a replica that is down cannot catch up");
    }

    #[test]
    fn only_the_replacement_of_a_replica_that_is_down_skips_the_throttle() {
        let replicas = [(1, ReplicaState::Voter), (2, ReplicaState::Voter), (3, ReplicaState::Joining)];
        let replicas = replicas.map(|(store, state)| ReplicaRecord::new(store, 1, state)).into();
        let group = GroupRecord { replicas, ..GroupRecord::default() };
        assert!(is_repair(&group, &[1, 3].into()));
        assert!(!is_repair(&group, &[1, 2, 3].into()));
        assert!(!is_repair(&group, &[1, 2].into()), "only the new replica is down");
    }
}
