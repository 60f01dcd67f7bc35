//! The lifecycle of a replica: opening it from its log and state machine, closing it, and destroying it.

use std::sync::atomic::Ordering;
use std::sync::{Arc, PoisonError};

use pontoon_raft_core::log_view::{LogReadError, LogView as _};
use pontoon_raft_core::types::{
    Configuration, GroupId, LogIndex, Payload, ReplicaId, SnapshotMeta, StoreId, Term,
};
use pontoon_raft_core::{Config as CoreConfig, Group, InitialState};
use pontoon_storage::{Batch, GroupState, GroupWrite};
use tokio::sync::oneshot;

use super::Node;
use crate::apply::{Applier, ApplyLag, SlowCallCounter, Work};
use crate::error::OpenGroupError;
use crate::flow::GroupFlow;
use crate::group_host::{GroupHost, LogSize};
use crate::meta::META_GROUP;
use crate::peers::inbound::{shard_of, worker_of};
use crate::peers::origins::Origin;
use crate::recovery::EPOCH_STEP;
use crate::repair::lost_state::{LOST, LostState};
use crate::shard::Input;
use crate::shared::GroupShared;
use crate::state_machine::{Admitted, MachineError, StateMachine};

/// The number of heartbeats per election timeout. It is lower than the Raft core's default: with hundreds of
/// active groups, heartbeats take much of a store's CPU time, and the transport detects a dead store anyway.
const HEARTBEATS_PER_TIMER: u64 = 5;

/// The size of one read when a log is scanned.
const READ_BYTES_MAX: u64 = 1 << 20;

/// The initial membership of a replica that is not in the log store yet.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Creation<'a> {
    /// One of the group's initial voters.
    Bootstrap(&'a [ReplicaId]),
    /// Like `Bootstrap`, but the first election waits until all voters were created alike (`peers/origins.rs`).
    Unanimous(&'a [ReplicaId]),
    /// A new member of an existing group. Its configuration is empty until the leader replicates one.
    Joining(ReplicaId),
}

impl<'a> Creation<'a> {
    fn initial_voters(self) -> Option<&'a [ReplicaId]> {
        match self {
            Self::Bootstrap(voters) | Self::Unanimous(voters) => Some(voters),
            Self::Joining(_) => None,
        }
    }

    fn replica(self, on: StoreId) -> Option<ReplicaId> {
        match self {
            Self::Bootstrap(voters) | Self::Unanimous(voters) => {
                voters.iter().copied().find(|r| r.store == on)
            }
            Self::Joining(replica) => Some(replica).filter(|r| r.store == on),
        }
    }

    fn configuration(self) -> Configuration {
        Configuration::of_voters(self.initial_voters().unwrap_or_default().iter().copied())
    }

    fn origin(self) -> Origin {
        Origin { voters: self.configuration().voters, is_unanimous: matches!(self, Self::Unanimous(_)) }
    }
}

/// The error for a lost state that no other replica can supply.
const ONLY_REPLICA: &str = "its state is lost, and this was its only replica: restore this store's state files, or delete the \
                            keyspace and restore it from a backup";

/// Returns whether the state must be fetched from another replica, because it lacks entries that the log has
/// already compacted. Discards a state whose applied index lies outside the log.
fn lost_state(
    group: GroupId,
    state: &GroupState,
    machine: &mut dyn StateMachine,
) -> Result<bool, OpenGroupError> {
    let first = state.snapshot.index;
    if first > machine.applied() {
        // The store may have crashed after resetting the log to a received snapshot and before activating it.
        if let Err(error) = machine.activate(first)
            && LOST.should_log()
        {
            tracing::warn!(%group, error = &error as &dyn std::error::Error, "this replica has lost its state; its log is intact");
        }
    }
    let (applied, last) = (machine.applied(), state.last_index);
    if (first..=last).contains(&applied) {
        return Ok(false);
    }
    let disagree = OpenGroupError::Disagree { group, applied, first: first.next(), last };
    if applied > last && state.snapshot.configuration.members().len() < 2 {
        // The log has lost its tail, and the group has no other replica. The state is the only remaining copy
        // of those entries, so fail instead of discarding it.
        return Err(disagree);
    }
    if applied > LogIndex::ZERO
        && let Err(error) = machine.give_up()
    {
        tracing::error!(%group, %error, "the state is inconsistent with the log, and cannot be discarded");
        return Err(disagree);
    }
    // The state is now empty. It counts as lost only if the log was compacted: a complete log can rebuild it. The registry
    // keeps its contents until a snapshot replaces them, so its log must not be applied again.
    Ok(first > LogIndex::ZERO || (group == META_GROUP && applied > last))
}

impl Node {
    /// Returns the groups that were not open here when a remote candidate requested their vote, since the
    /// last call. An application that opens many replicas should open these first.
    #[must_use]
    pub(crate) fn take_vote_requested(&self) -> Vec<GroupId> {
        self.inner.asked.take()
    }

    /// Opens this store's replica of a group. If the log store does not have the group, creates it with `voters` as
    /// its initial configuration; otherwise `voters` is ignored. Does nothing if the group is already open. Blocks on
    /// disk I/O, so call it from a blocking thread.
    ///
    /// `voters` must be the same on all stores. Replicas that were created with different ones
    /// [refuse each other](crate::ReplicaProblem::InitialVotersDiffer).
    ///
    /// # Errors
    /// The log and the state machine are inconsistent, or cannot be read or written.
    pub fn open_group(
        &self,
        group: GroupId,
        voters: &[ReplicaId],
        machine: Box<dyn StateMachine>,
    ) -> Result<(), OpenGroupError> {
        self.open_replica(group, Creation::Bootstrap(voters), machine)
    }

    pub(crate) fn open_replica(
        &self,
        group: GroupId,
        creation: Creation<'_>,
        machine: Box<dyn StateMachine>,
    ) -> Result<(), OpenGroupError> {
        let _one_at_a_time = self.inner.opening.lock().unwrap_or_else(PoisonError::into_inner);
        if self.shared(group).is_some() {
            return Ok(());
        }
        let is_new = self.inner.log.replica(group).is_none();
        if is_new {
            let first = self.first_record(group, creation, machine.as_ref())?;
            if let (Creation::Unanimous(_), Some(replica)) = (creation, first.create) {
                creation.origin().write(&self.inner.log, group, replica);
            }
            if !self.write_first(vec![first]) {
                return Err(OpenGroupError::NotWritten { group });
            }
        }
        self.open_known(group, creation, machine, is_new, !is_new)
    }

    /// Creates an existing, closed replica again with another origin, if it has never voted or accepted an entry. A
    /// wrong member list can thus be corrected.
    pub(crate) fn correct_origin(
        &self,
        group: GroupId,
        creation: Creation<'_>,
        machine: &dyn StateMachine,
    ) -> Result<(), OpenGroupError> {
        let log = &self.inner.log;
        let is_unused =
            |state: &GroupState| state.last_index == LogIndex::ZERO && state.hard_state.term == Term::ZERO;
        let Some(state) = log.group(group).filter(|state| is_unused(state) && !log.in_doubt()) else {
            return Ok(());
        };
        let (before, origin) = (&state.snapshot.configuration.voters, creation.origin());
        // A replica that was created to join stays one, whichever call opens it.
        if before.is_empty()
            || *before == origin.voters
            || creation.replica(self.store()) != Some(state.replica)
        {
            return Ok(());
        }
        // Write the origin first. A crash in between then leaves a difference that the next start corrects.
        origin.write(log, group, state.replica);
        if self.write_first(vec![self.first_record(group, creation, machine)?]) {
            Ok(())
        } else {
            Err(OpenGroupError::NotWritten { group })
        }
    }

    /// Returns the origin of a replica that is being opened, or `None` if its peers need no check.
    fn origin(&self, host: &GroupHost, creation: Creation<'_>) -> Option<Origin> {
        if self.inner.has_registry.load(Ordering::Relaxed) && !matches!(creation, Creation::Unanimous(_)) {
            return None;
        }
        let (log, group, core) = (&self.inner.log, host.shared.id, &host.core);
        let recorded = Origin::read(log, group, core.id());
        let is_initial =
            host.retention.begins_after == LogIndex::ZERO && core.configuration_index() == LogIndex::ZERO;
        if !is_initial || recorded.as_ref().is_some_and(|origin| origin.voters == core.configuration().voters)
        {
            return Some(recorded.unwrap_or_default());
        }
        // A record that differs from the log is from a correction or a creation that a crash interrupted.
        let origin = Origin { voters: core.configuration().voters.clone(), is_unanimous: recorded.is_some() };
        if recorded.is_some() || !origin.voters.is_empty() {
            origin.write(log, group, core.id());
        }
        Some(origin)
    }

    /// Opens a replica that exists in the log store. `is_new` means that it was just created. With `rests`, its
    /// election timer stays suspended until `elections/first_elections.rs` schedules its election. The caller must hold the `opening`
    /// lock.
    pub(super) fn open_known(
        &self,
        group: GroupId,
        creation: Creation<'_>,
        machine: Box<dyn StateMachine>,
        is_new: bool,
        rests: bool,
    ) -> Result<(), OpenGroupError> {
        let (mut host, applier) = self.prepare(group, machine)?;
        let was_silent = is_new || self.inner.dormant.has(group);
        self.inner.leases.open(&mut host.core, self.inner.clock.now(), was_silent);
        if rests {
            host.core.suspend_elections();
        }
        let is_first =
            creation.initial_voters().filter(|_| is_new).map(|voters| self.campaigns_first(group, voters));
        let origin = self.origin(&host, creation);
        let shared = Arc::clone(&host.shared);
        self.inner.apply.send(shared.worker, Work::Open(Box::new(applier)));
        let shard = shared.shard;
        self.inner.groups.write().unwrap_or_else(PoisonError::into_inner).insert(group, shared);
        let _ = self.inner.shards[shard].send(Input::Open { host: Box::new(host), is_first, origin });
        Ok(())
    }

    /// Returns whether this store's replica campaigns immediately in a new group. That saves an election timeout, and
    /// choosing the store by group id spreads the leaders.
    fn campaigns_first(&self, group: GroupId, voters: &[ReplicaId]) -> bool {
        let mut stores: Vec<_> = voters.iter().map(|v| v.store).collect();
        stores.sort_unstable();
        stores.get((group.0 % stores.len().max(1) as u64) as usize) == Some(&self.store())
    }

    fn prepare(
        &self,
        group: GroupId,
        mut machine: Box<dyn StateMachine>,
    ) -> Result<(GroupHost, Applier), OpenGroupError> {
        let inner = &self.inner;
        let state = inner.log.group(group).ok_or(OpenGroupError::NotWritten { group })?;
        let lost = lost_state(group, &state, machine.as_mut())?;
        let applied = if lost { state.snapshot.index } else { machine.applied() };
        // Clients must not see a state from before a recovery that the log has committed.
        let term_at = |index| inner.log.term(group, index).unwrap_or_default().0;
        let is_recovered = term_at(state.commit) >= term_at(applied) + EPOCH_STEP;
        if lost || is_recovered || (applied == LogIndex::ZERO && state.commit > LogIndex::ZERO) {
            machine.withhold(state.commit);
        }
        let (meta, size) = self
            .read_log(group, &state.snapshot, applied, state.last_index)
            .map_err(|source| OpenGroupError::Log { group, source })?;
        let (shards, workers) = (inner.shards.len(), inner.apply.workers());
        let mut shared = GroupShared::new(group, shard_of(group, shards), worker_of(group, workers), applied);
        shared.is_non_blocking = machine.non_blocking().is_some();
        let shared = Arc::new(shared);
        let config = CoreConfig {
            id: state.replica,
            election_timer_ms: inner.config.election_timer_ms,
            // The seed of the randomized election timeout must differ between stores, groups and restarts.
            seed: inner.ids.fold() ^ state.replica.store.0.rotate_left(17) ^ group.0,
            quiesce_after_ms: inner.config.quiesce_after_ms(0),
            heartbeats_per_timer: HEARTBEATS_PER_TIMER,
            align_heartbeats: true,
            stand_in: true,
            ..CoreConfig::default()
        };
        let in_doubt = inner.doubts.in_doubt();
        let restored = if in_doubt { Term(u64::MAX) } else { state.hard_state.term };
        let initial = InitialState {
            hard_state: state.hard_state,
            commit: state.commit,
            applied,
            snapshot: state.snapshot.clone(),
            last_index: state.last_index,
            doubt: in_doubt,
        };
        let now = inner.clock.now();
        let mut core = Group::new(config, initial, inner.log.outline_reader(group), now)
            .map_err(|source| OpenGroupError::Core { group, reason: source.to_string() })?;
        // The Raft core need not report overwritten entries. The shard detects a lost command itself, when it
        // applies an entry of a later term (`GroupHost::applied_term`).
        core.ignore_overwritten();
        core.set_election_offset(group.0);
        core.count_appends_as_heartbeats();
        core.confirm_reads_with_quickest();
        if lost {
            if core.configuration().members().len() < 2 {
                let source = MachineError::new(ONLY_REPLICA);
                return Err(OpenGroupError::Machine { group, source });
            }
            core.state_lost();
            shared.reset_applied();
            shared.set_lost(true);
        }
        let flow = GroupFlow::new(applied, inner.config.flow_backlog);
        let until = state.commit;
        let mut host =
            GroupHost::new(core, Arc::clone(&shared), state.snapshot.index, size, meta.term, restored, flow);
        // The meta group accepts every command even on a full disk: its registry is small, and deleting a
        // keyspace to free space needs a registry write.
        host.hand_over.admission.commands =
            if group == META_GROUP { Admitted::All } else { machine.admitted_on_full_disk() };
        if group == META_GROUP {
            self.set_registry_files(machine.checkpoint_files());
        }
        host.repair.lost = lost.then(|| Box::new(LostState::new(until, now)));
        let inbox = inner.shards[shared.shard].clone();
        // Ignore send errors: the shard's inbox is closed only while the node stops.
        let report = Arc::new(move |done| drop(inbox.send(Input::Machine { group, done })));
        let applier = Applier {
            shared: Arc::clone(&shared),
            machine,
            report,
            meta,
            weight: SlowCallCounter::default(),
            lag: ApplyLag::default(),
            awaits_snapshot: false,
        };
        Ok((host, applier))
    }

    /// Builds the write that creates a new replica in the log store.
    pub(super) fn first_record(
        &self,
        group: GroupId,
        creation: Creation<'_>,
        machine: &dyn StateMachine,
    ) -> Result<GroupWrite, OpenGroupError> {
        let replica = creation
            .replica(self.store())
            .ok_or(OpenGroupError::NotAMember { group, store: self.store() })?;
        // Refuse to recreate a destroyed replica here. The log store would treat that write as a violated
        // invariant, and fail permanently.
        if self.inner.log.tombstone(group).is_some_and(|destroyed| replica.number <= destroyed.number) {
            return Err(OpenGroupError::Destroyed { group, replica });
        }
        if machine.applied() > LogIndex::ZERO {
            // The state machine has data but no log, so the log's directory was lost or replaced. Refuse to
            // open the replica, which has forgotten its votes and could vote twice in a term.
            return Err(OpenGroupError::LogLost { group, applied: machine.applied() });
        }
        let mut write = GroupWrite { group, ..GroupWrite::default() };
        write.create = Some(replica);
        write.snapshot = Some(SnapshotMeta {
            configuration: creation.configuration(),
            election_timer_ms: self.inner.config.election_timer_ms,
            ..SnapshotMeta::default()
        });
        Ok(write)
    }

    /// Writes the first records of new replicas and waits until they are durable. Returns `false` on failure.
    pub(super) fn write_first(&self, groups: Vec<GroupWrite>) -> bool {
        let (done, written) = pontoon_platform::mpsc::channel();
        self.inner.log.submit(
            Batch { groups },
            Box::new(move |result| {
                let _ = done.send(result.is_ok());
            }),
        );
        written.recv() == Ok(true)
    }

    /// Scans an existing log. Returns its size, and the snapshot metadata as of `applied`: the log's own snapshot
    /// metadata, updated by the configuration and election-timeout entries up to that index.
    fn read_log(
        &self,
        group: GroupId,
        snapshot: &SnapshotMeta,
        applied: LogIndex,
        last: LogIndex,
    ) -> Result<(SnapshotMeta, LogSize), LogReadError> {
        let (mut meta, mut size) = (snapshot.clone(), LogSize::default());
        // Read at least up to the state machine's applied index. If the log ends before it, the read fails
        // and reports that.
        let (mut next, last) = (snapshot.index.next(), last.max(applied));
        while next <= last {
            for entry in self.inner.log.outline_reader(group).entries(next..last.next(), READ_BYTES_MAX)? {
                next = entry.index.next();
                size.append(entry.index, entry.size_bytes());
                if entry.index > applied {
                    continue;
                }
                (meta.index, meta.term) = (entry.index, entry.term);
                match entry.payload {
                    Payload::Configuration(configuration) => meta.configuration = configuration,
                    Payload::ElectionTimer { millis } => meta.election_timer_ms = millis,
                    Payload::Command(_) | Payload::Noop => {}
                }
            }
        }
        Ok((meta, size))
    }

    /// Stops serving a group on this store, and returns when its state machine has been dropped. Keeps its data.
    pub async fn close_group(&self, group: GroupId) {
        let shared = self.inner.groups.write().unwrap_or_else(PoisonError::into_inner).remove(&group);
        if let Some(shared) = shared {
            let (done, closed) = oneshot::channel();
            let _ = self.inner.shards[shared.shard].send(Input::Close { group, done: Some(done) });
            // The worker signals completion by dropping the sender.
            let _ = closed.await;
        }
    }

    /// Closes a group and durably deletes its log, after the group was deleted or this replica was removed from it.
    /// Afterwards only a replica with a higher number can be opened on this store.
    ///
    /// # Errors
    /// The log store has failed.
    pub async fn destroy_group(&self, group: GroupId) -> Result<(), OpenGroupError> {
        self.close_group(group).await;
        self.inner.dormant.end(group);
        if self.inner.log.replica(group).is_none() {
            return Ok(());
        }
        let (done, written) = oneshot::channel();
        let write = GroupWrite { group, destroy: true, ..GroupWrite::default() };
        self.inner.log.submit(
            Batch { groups: vec![write] },
            Box::new(move |result| {
                let _ = done.send(result.is_ok());
            }),
        );
        if written.await != Ok(true) {
            return Err(OpenGroupError::NotWritten { group });
        }
        self.inner.doubts.settled(group);
        Ok(())
    }

    /// Returns the reason why the last attempt to remove deleted groups from the files has failed, if it has.
    #[must_use]
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn purge_obstacle(&self) -> Option<String> {
        self.inner.purge_obstacle.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub(crate) fn set_purge_obstacle(&self, obstacle: Option<String>) {
        *self.inner.purge_obstacle.write().unwrap_or_else(PoisonError::into_inner) = obstacle;
    }
}
