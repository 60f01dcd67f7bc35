//! The records of replica moves: why each was started, and how it ended.
//!
//! A group keeps the record of a move while it runs, and then until its next move starts. The record of a *requested* move
//! stays for as long as the new replica does, and keeps the balancer from undoing it. Records need the cluster version 0.5.
//! Before that, a caller follows its own copy of the record.

use super::commands::meta_command::{MoveReplica, Step};
use super::move_record::{MoveOutcome, MovePriority, MoveRecord};
use super::records::{GroupRecord, Registry, ReplicaRecord, ReplicaState};
use super::version::ClusterVersion;

impl GroupRecord {
    fn numbered(&self, store: u64, number: u64) -> Option<&ReplicaRecord> {
        self.on(store).filter(|replica| replica.number == number)
    }

    fn new_move(&self, from: u64, to: u64, to_number: u64, priority: i32) -> MoveRecord {
        let from_number = self.on(from).map_or(0, |old| old.number);
        MoveRecord { from, from_number, to, to_number, priority, outcome: MoveOutcome::Running as i32 }
    }

    /// Returns the step that starts a requested move, and the record by which to follow it.
    #[must_use]
    pub fn request_move(&self, from: u64, to: u64) -> (MoveReplica, MoveRecord) {
        let (number, priority) = (self.next_number, MovePriority::Requested as i32);
        let (group, step, version) = (self.group, Step::Place as i32, self.version);
        let step = MoveReplica { group, store: to, number, step, version, replaces: from, priority };
        (step, self.new_move(from, to, number, priority))
    }

    /// Returns the record by which to follow the move from `from` to `to`, if that move is running or its result is there. A
    /// repeated request then starts no second move.
    #[must_use]
    pub fn started_move(&self, from: u64, to: u64) -> Option<MoveRecord> {
        let new = self.on(to).filter(|new| new.state() != ReplicaState::Removing)?;
        (new.replaces == from || self.on(from).is_none())
            .then(|| self.new_move(from, to, new.number, MovePriority::Requested as i32))
    }

    /// Returns the running move that adds or removes `replica`.
    #[must_use]
    pub fn move_of(&self, replica: &ReplicaRecord) -> Option<&MoveRecord> {
        let id = (replica.store, replica.number);
        let mut running = self.moves.iter().filter(|it| it.outcome() == MoveOutcome::Running);
        running.find(|it| [(it.to, it.to_number), (it.from, it.from_number)].contains(&id))
    }

    /// Returns whether `record` is that of a requested move whose new replica is still there.
    fn is_pinned_by(&self, record: &MoveRecord) -> bool {
        record.priority() == MovePriority::Requested
            && record.outcome() != MoveOutcome::Cancelled
            && self.numbered(record.to, record.to_number).is_some()
    }

    /// Returns whether a requested move has put the replica on `store`.
    pub(super) fn is_pinned_to(&self, store: u64) -> bool {
        self.moves.iter().any(|it| it.to == store && self.is_pinned_by(it))
    }

    /// Returns whether a move from `from` to `to` would undo a requested move, at either of its ends.
    pub(super) fn would_undo_request(&self, from: u64, to: u64) -> bool {
        self.moves.iter().any(|it| (it.to == from || it.from == to) && self.is_pinned_by(it))
    }
}

impl Registry {
    /// Returns whether the planner keeps the voter on the store `old` although a move has replaced it. That happens if the
    /// move was cancelled, or if the group has come to need another voter meanwhile.
    #[must_use]
    pub fn keeps_replaced(&self, group: &GroupRecord, old: u64) -> bool {
        let stays = |store: u64| self.stores.get(&store).is_some_and(|record| record.stays());
        let is_needed =
            || stays(old) && group.voters().filter(|r| stays(r.store)).count() <= self.target_voters(group);
        group.replicas.iter().filter(|new| new.replaces == old).all(|new| match new.state() {
            ReplicaState::Removing => true,
            ReplicaState::Voter => is_needed(),
            _ => false,
        })
    }

    /// Returns the outcome of a move of `group`.
    #[must_use]
    pub fn move_outcome(&self, group: &GroupRecord, followed: &MoveRecord) -> MoveOutcome {
        let recorded =
            group.moves.iter().find(|it| (it.to_number, it.from) == (followed.to_number, followed.from));
        if let Some(ended) = recorded.map(MoveRecord::outcome).filter(|it| *it != MoveOutcome::Running) {
            return ended;
        }
        let state = |store, number| group.numbered(store, number).map(ReplicaRecord::state);
        match (state(followed.to, followed.to_number), state(followed.from, followed.from_number)) {
            (None | Some(ReplicaState::Removing), _) => MoveOutcome::Cancelled,
            (Some(ReplicaState::Voter), None) => MoveOutcome::Done,
            (Some(ReplicaState::Voter), Some(ReplicaState::Voter))
                if self.keeps_replaced(group, followed.from) =>
            {
                MoveOutcome::Cancelled
            }
            _ => MoveOutcome::Running,
        }
    }

    /// Updates the group's move records, after `step` has changed its replicas.
    pub(super) fn record_moves(&self, group: &mut GroupRecord, step: &MoveReplica) {
        if self.version() < ClusterVersion::V0_5 {
            return;
        }
        let starts = step.step() == Step::Place;
        let updated = |it: &MoveRecord| MoveRecord { outcome: self.move_outcome(group, it) as i32, ..*it };
        let stays =
            |it: &MoveRecord| !starts || it.outcome() == MoveOutcome::Running || group.is_pinned_by(it);
        let started = starts.then(|| group.new_move(step.replaces, step.store, step.number, step.priority));
        group.moves = group.moves.iter().map(updated).filter(stays).chain(started).collect();
    }
}
