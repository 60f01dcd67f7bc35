//! A store's replicas come and go: opening them, with what the log and the state machine hold, closing and destroying them.

use std::sync::{Arc, PoisonError};

use pontoon_raft_core::log_view::LogReadError;
use pontoon_raft_core::types::{
    Configuration, GroupId, LogIndex, Payload, ReplicaId, SnapshotMeta, StoreId, Term,
};
use pontoon_raft_core::{Config as CoreConfig, Group, InitialState};
use pontoon_storage::{Batch, GroupState, GroupWrite};
use tokio::sync::oneshot;

use super::Node;
use crate::apply::{Applier, Weight, Work};
use crate::error::OpenGroupError;
use crate::flow::GroupFlow;
use crate::group_host::{GroupHost, LogSize};
use crate::inbound::{shard_of, worker_of};
use crate::lost_state::{LOST, LostState};
use crate::meta::META_GROUP;
use crate::shard::Input;
use crate::shared::GroupShared;
use crate::state_machine::{Admitted, MachineError, StateMachine};

/// Fewer than the core's default: with hundreds of groups awake their heartbeats take a good part of a store's time, and a dead store
/// is noticed by its links.
const HEARTBEATS_PER_TIMER: u64 = 5;

/// How much of a log is read at a time.
const READ_BYTES_MAX: u64 = 1 << 20;

/// How a replica that the log store does not have yet begins.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Birth<'a> {
    /// As one of the group's first voters.
    Founding(&'a [ReplicaId]),
    /// Into a group that exists: without members, until its leader says who they are.
    Joining(ReplicaId),
}

impl<'a> Birth<'a> {
    fn founders(self) -> Option<&'a [ReplicaId]> {
        match self {
            Self::Founding(voters) => Some(voters),
            Self::Joining(_) => None,
        }
    }

    fn replica(self, on: StoreId) -> Option<ReplicaId> {
        match self {
            Self::Founding(voters) => voters.iter().copied().find(|r| r.store == on),
            Self::Joining(replica) => Some(replica).filter(|r| r.store == on),
        }
    }

    fn configuration(self) -> Configuration {
        Configuration::of_voters(self.founders().unwrap_or_default().iter().copied())
    }
}

/// Of a group whose state nobody else can give.
const ONLY_REPLICA: &str = "its state is lost, and this was its only replica: put back the files of this store's state, or delete the \
                            keyspace and restore it from a backup";

/// Whether the state machine lacks what the log does not have any more. Its remains, if there are any, are given up.
fn lost_state(
    group: GroupId,
    state: &GroupState,
    machine: &mut dyn StateMachine,
) -> Result<bool, OpenGroupError> {
    let first = state.snapshot.index;
    if first > machine.applied() {
        // A crash may have come between the log's reset to a received snapshot and the machine's.
        if let Err(error) = machine.activate(first)
            && LOST.tells()
        {
            tracing::warn!(%group, error = &error as &dyn std::error::Error, "the state of this replica is lost; its log is whole");
        }
    }
    let (applied, last) = (machine.applied(), state.last_index);
    if (first..=last).contains(&applied) {
        return Ok(false);
    }
    let disagree = OpenGroupError::Disagree { group, applied, first: first.next(), last };
    if applied > last && state.snapshot.configuration.members().len() < 2 {
        // The log has lost its end, and what that said is here and nowhere else.
        return Err(disagree);
    }
    if applied > LogIndex::ZERO
        && let Err(error) = machine.give_up()
    {
        tracing::error!(%group, %error, "a state that does not fit the log cannot be replaced");
        return Err(disagree);
    }
    // A log that begins at the beginning has everything.
    Ok(first > LogIndex::ZERO)
}

impl Node {
    /// The groups that candidates on other stores have asked for since this was called last, and that were not open here. For whoever
    /// opens many replicas: somebody needs these.
    #[must_use]
    pub fn take_asked(&self) -> Vec<GroupId> {
        self.inner.asked.take()
    }

    /// Opens this store's replica of a group, and creates it in the log store first if it is not there: `voters` is the
    /// group's first configuration then (and otherwise without meaning: the log knows better). Blocks on the disk; call
    /// it where that is allowed.
    ///
    /// # Errors
    /// The log and the state machine do not fit together, or cannot be read or written.
    pub fn open_group(
        &self,
        group: GroupId,
        voters: &[ReplicaId],
        machine: Box<dyn StateMachine>,
    ) -> Result<(), OpenGroupError> {
        self.open_replica(group, Birth::Founding(voters), machine)
    }

    pub(crate) fn open_replica(
        &self,
        group: GroupId,
        birth: Birth<'_>,
        machine: Box<dyn StateMachine>,
    ) -> Result<(), OpenGroupError> {
        let _one_at_a_time = self.inner.opening.lock().unwrap_or_else(PoisonError::into_inner);
        if self.shared(group).is_some() {
            return Ok(());
        }
        let is_new = self.inner.log.replica(group).is_none();
        if is_new {
            let first = self.first_record(group, birth, machine.as_ref())?;
            if !self.write_first(vec![first]) {
                return Err(OpenGroupError::NotWritten { group });
            }
        }
        self.open_known(group, birth, machine, is_new, !is_new)
    }

    /// Opens a replica that the log store has; `is_new`: since a moment ago. One that `rests` waits for its turn to find a leader. One at
    /// a time.
    pub(super) fn open_known(
        &self,
        group: GroupId,
        birth: Birth<'_>,
        machine: Box<dyn StateMachine>,
        is_new: bool,
        rests: bool,
    ) -> Result<(), OpenGroupError> {
        let (mut host, applier) = self.prepare(group, machine)?;
        let was_silent = is_new || self.inner.dormant.has(group);
        self.inner.leases.open(&mut host.core, self.inner.clock.now(), was_silent);
        if rests {
            host.core.rest();
        }
        let is_first = birth.founders().filter(|_| is_new).map(|voters| self.stands_first(group, voters));
        let shared = Arc::clone(&host.shared);
        self.inner.apply.send(shared.worker, Work::Open(Box::new(applier)));
        let shard = shared.shard;
        self.inner.groups.write().unwrap_or_else(PoisonError::into_inner).insert(group, shared);
        let _ = self.inner.shards[shard].send(Input::Open { host: Box::new(host), is_first });
        if is_first == Some(true) && !rests {
            let (answer, _) = oneshot::channel();
            let _ = self.inner.shards[shard].send(Input::TakeLeadership { group, answer });
        }
        Ok(())
    }

    /// Whether this store's replica stands for the first election of a new group at once: a group should not have to
    /// wait for a time-out to have its first leader, and new groups' leaders should be spread over the stores.
    fn stands_first(&self, group: GroupId, voters: &[ReplicaId]) -> bool {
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
        if lost || (applied == LogIndex::ZERO && state.commit > LogIndex::ZERO) {
            machine.withhold(state.commit);
        }
        let (meta, size) = self
            .read_log(group, &state.snapshot, applied, state.last_index)
            .map_err(|source| OpenGroupError::Log { group, source })?;
        let (shards, workers) = (inner.shards.len(), inner.apply.workers());
        let shared =
            Arc::new(GroupShared::new(group, shard_of(group, shards), worker_of(group, workers), applied));
        let config = CoreConfig {
            id: state.replica,
            election_timer_ms: inner.config.election_timer_ms,
            // Different on every store, for every group and after every restart.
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
        let mut core = Group::new(config, initial, inner.log.reader(group), now)
            .map_err(|source| OpenGroupError::Core { group, reason: source.to_string() })?;
        // `GroupHost::applied_term` decides what became of commands.
        core.ignore_overwritten();
        core.take_turns_from(group.0);
        if lost {
            if core.configuration().members().len() < 2 {
                let source = MachineError::new(ONLY_REPLICA);
                return Err(OpenGroupError::Machine { group, source });
            }
            core.state_lost();
            shared.nothing_applied();
            shared.set_lost(true);
        }
        let flow = GroupFlow::new(applied, inner.config.flow_backlog);
        let until = state.commit;
        let mut host =
            GroupHost::new(core, Arc::clone(&shared), state.snapshot.index, size, meta.term, restored, flow);
        // The registry is small, and deleting a keyspace goes through it.
        host.hand_over.admission.commands =
            if group == META_GROUP { Admitted::All } else { machine.admitted_on_full_disk() };
        host.lost = lost.then(|| Box::new(LostState::new(until, now)));
        let inbox = inner.shards[shared.shard].clone();
        // Fails only while the node stops.
        let report = Arc::new(move |done| drop(inbox.send(Input::Machine { group, done })));
        let applier =
            Applier { shared: Arc::clone(&shared), machine, report, meta, weight: Weight::default() };
        Ok((host, applier))
    }

    /// The first record of a new replica.
    pub(super) fn first_record(
        &self,
        group: GroupId,
        birth: Birth<'_>,
        machine: &dyn StateMachine,
    ) -> Result<GroupWrite, OpenGroupError> {
        let replica =
            birth.replica(self.store()).ok_or(OpenGroupError::NotAMember { group, store: self.store() })?;
        // The log store would take this for a mistake of ours that endangers everything, and fail.
        if self.inner.log.tombstone(group).is_some_and(|destroyed| replica.number <= destroyed.number) {
            return Err(OpenGroupError::Destroyed { group, replica });
        }
        if machine.applied() > LogIndex::ZERO {
            // State without a log: the log's directory was lost or replaced. Starting here could vote twice.
            return Err(OpenGroupError::LogLost { group, applied: machine.applied() });
        }
        let mut write = GroupWrite { group, ..GroupWrite::default() };
        write.create = Some(replica);
        write.snapshot = Some(SnapshotMeta {
            configuration: birth.configuration(),
            election_timer_ms: self.inner.config.election_timer_ms,
            ..SnapshotMeta::default()
        });
        Ok(write)
    }

    /// Writes the first records of new replicas, and returns when they are durable; `false` if they cannot be written.
    pub(super) fn write_first(&self, groups: Vec<GroupWrite>) -> bool {
        let (done, written) = std::sync::mpsc::channel();
        self.inner.log.submit(
            Batch { groups },
            Box::new(move |result| {
                let _ = done.send(result.is_ok());
            }),
        );
        written.recv() == Ok(true)
    }

    /// Measures a log that was there already, and finds what the machine's state stands for: the log's own snapshot description, moved on
    /// by the configurations and election timers between it and the machine's applied index.
    fn read_log(
        &self,
        group: GroupId,
        snapshot: &SnapshotMeta,
        applied: LogIndex,
        last: LogIndex,
    ) -> Result<(SnapshotMeta, LogSize), LogReadError> {
        let (mut meta, mut size) = (snapshot.clone(), LogSize::default());
        // (A log that ends before what was applied is an error, which reading it tells.)
        let (mut next, last) = (snapshot.index.next(), last.max(applied));
        while next <= last {
            for entry in self.inner.log.entries(group, next..last.next(), READ_BYTES_MAX)? {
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

    /// Stops serving a group on this store, and returns when its state machine is dropped. Its data stay.
    pub async fn close_group(&self, group: GroupId) {
        let shared = self.inner.groups.write().unwrap_or_else(PoisonError::into_inner).remove(&group);
        if let Some(shared) = shared {
            let (done, closed) = oneshot::channel();
            let _ = self.inner.shards[shared.shard].send(Input::Close { group, done: Some(done) });
            // The sender is dropped, never used: an error is the answer.
            let _ = closed.await;
        }
    }

    /// Closes a group that is deleted, or whose replica here was removed from it, and forgets its log; only a replica with a
    /// higher number can be opened here again. Returns when that is durable.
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
}
