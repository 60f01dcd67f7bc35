//! Phased membership changes. A new server catches up as a learner before it becomes a voter (Raft thesis 4.2.1),
//! changes run one at a time, and the caller receives the outcome. The phases and outcomes follow Open vSwitch's ovsdb.
//! Each step is an ordinary configuration change (`leader.rs`), so this module cannot violate safety.
//!
//! ```text
//!   add:     CatchUp (learner, in rounds) -> CaughtUp -> Committing -> Stable
//!   remove:  Remove (queued)                          -> Committing -> gone
//! ```
//! A replacement is an addition whose promotion also demotes a voter to learner, in one joint configuration. The group
//! thus never has an extra voter, which could give one failure domain half of the votes.
//!
//! This state exists only on the leader. When the leader steps down, the caller gets
//! [`ServerChangeOutcome::LostLeadership`] and retries with the next leader, which resumes from the configuration in
//! the log.

use std::collections::BTreeMap;

use crate::confchange::{self, ConfigurationChange, MemberChange};
use crate::error::{ConfigurationError, ServerChangeError};
use crate::raft::{Raft, RoleState};
pub use crate::status::{ServerChangeDone, ServerChangeOutcome, ServerPhase};
use crate::types::{EntryId, LogIndex, Payload, ReplicaId};

/// The number of catch-up rounds after which an addition fails as too slow (thesis 4.2.1 suggests a fixed number, such
/// as ten).
const ROUNDS_MAX: u32 = 10;

/// A membership change in progress at the leader.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ServerChange {
    add: bool,
    /// The voter that becomes a learner when the new server is promoted.
    replaces: Option<ReplicaId>,
    pub(crate) phase: ServerPhase,
    /// The new server's current round of log catch-up ends when it has the entry at this index.
    round_end: LogIndex,
    round_started: u64,
}

/// The membership changes in progress at the leader, by the server that is added or removed.
pub(crate) type ServerChanges = BTreeMap<ReplicaId, ServerChange>;

impl Raft {
    pub(crate) fn add_server(
        &mut self,
        replica: ReplicaId,
        replaces: Option<ReplicaId>,
    ) -> Result<ServerPhase, ServerChangeError> {
        self.may_propose()?;
        let present = self.log.configuration().is_voter(replica);
        let (last, now) = (self.log.last(), self.now);
        let RoleState::Leader(leader) = &mut self.role else { return Err(ServerChangeError::AlreadyPresent) };
        match leader.changes.get(&replica) {
            Some(change) if change.add => Err(ServerChangeError::InProgress { phase: change.phase }),
            Some(change) if change.phase == ServerPhase::Committing => Err(ServerChangeError::Committing),
            // The server's removal is queued but not in the log yet, so this request to add it cancels the
            // removal.
            Some(_) => {
                leader.changes.remove(&replica);
                let done = ServerChangeDone { replica, add: false, outcome: ServerChangeOutcome::Cancelled };
                self.server_changes.push(done);
                Ok(ServerPhase::Stable)
            }
            None if present => Err(ServerChangeError::AlreadyPresent),
            None => {
                let phase = ServerPhase::CatchUp { round: 1 };
                let change = ServerChange { add: true, replaces, phase, round_end: last, round_started: now };
                leader.changes.insert(replica, change);
                leader.asked(now);
                self.wake();
                Ok(phase)
            }
        }
    }

    pub(crate) fn remove_server(&mut self, replica: ReplicaId) -> Result<ServerPhase, ServerChangeError> {
        self.may_propose()?;
        let configuration = self.log.configuration();
        let member = configuration.members().contains(&replica);
        let now = self.now;
        let RoleState::Leader(leader) = &self.role else { return Err(ServerChangeError::AlreadyGone) };
        let mut cancelled = false;
        match leader.changes.get(&replica) {
            Some(change) if change.phase == ServerPhase::Committing => {
                return Err(if change.add {
                    ServerChangeError::Committing
                } else {
                    ServerChangeError::InProgress { phase: change.phase }
                });
            }
            Some(change) if !change.add => {
                return Err(ServerChangeError::InProgress { phase: change.phase });
            }
            // Cancel the server's pending addition, whose promotion to voter is not in the log yet. The
            // learner must still be removed.
            Some(_) => cancelled = true,
            None if !member => return Err(ServerChangeError::AlreadyGone),
            None => {}
        }
        let leaves = |id: &ReplicaId| *id == replica || leader.changes.get(id).is_some_and(|c| !c.add);
        if configuration.voters.iter().all(leaves) {
            return Err(ServerChangeError::LastVoter);
        }
        if let Ok(new) = confchange::apply(
            configuration,
            &ConfigurationChange::Change(vec![MemberChange::Remove(replica)]),
        ) {
            self.check_reachable(&new)?;
        }
        if cancelled {
            let done = ServerChangeDone { replica, add: true, outcome: ServerChangeOutcome::Cancelled };
            self.server_changes.push(done);
        }
        let RoleState::Leader(leader) = &mut self.role else { return Err(ServerChangeError::AlreadyGone) };
        leader.changes.remove(&replica);
        if !member {
            leader.asked(now);
            return Ok(ServerPhase::Remove);
        }
        let change = ServerChange {
            add: false,
            replaces: None,
            phase: ServerPhase::Remove,
            round_end: LogIndex::ZERO,
            round_started: now,
        };
        leader.changes.insert(replica, change);
        leader.asked(now);
        self.wake();
        Ok(ServerPhase::Remove)
    }

    /// Ends all pending membership changes with the outcome `LostLeadership`.
    pub(crate) fn abandon_server_changes(&mut self) {
        let RoleState::Leader(leader) = &mut self.role else { return };
        let outcome = ServerChangeOutcome::LostLeadership;
        let changes = std::mem::take(&mut leader.changes);
        self.server_changes.extend(changes.iter().map(|(id, change)| ServerChangeDone {
            replica: *id,
            add: change.add,
            outcome,
        }));
    }

    /// Advances each pending membership change by one phase, if possible. Runs before the leader builds its
    /// messages, so it sees all events since the last `Ready`.
    pub(crate) fn advance_server_changes(&mut self) {
        let RoleState::Leader(leader) = &self.role else { return };
        if leader.changes.is_empty() {
            return;
        }
        for (replica, change) in leader.changes.clone() {
            let end = match change.phase {
                ServerPhase::CatchUp { round } => self.advance_catch_up(replica, change, round),
                ServerPhase::CaughtUp => {
                    self.try_change(replica, MemberChange::AddVoter(replica));
                    None
                }
                ServerPhase::Remove => {
                    self.try_change(replica, MemberChange::Remove(replica));
                    None
                }
                ServerPhase::Committing => {
                    self.configuration_is_settled().then_some(ServerChangeOutcome::Done)
                }
                ServerPhase::Stable => Some(ServerChangeOutcome::Done),
            };
            if let (Some(outcome), RoleState::Leader(leader)) = (end, &mut self.role) {
                leader.changes.remove(&replica);
                self.server_changes.push(ServerChangeDone { replica, add: change.add, outcome });
            }
        }
    }

    /// Whether this leader knows that the current configuration is committed and not joint.
    fn configuration_is_settled(&self) -> bool {
        let RoleState::Leader(leader) = &self.role else { return false };
        leader.commits(self.log.commit())
            && self.log.configuration_index() <= self.log.commit()
            && !self.log.configuration().is_joint()
    }

    fn advance_catch_up(
        &mut self,
        replica: ReplicaId,
        change: ServerChange,
        round: u32,
    ) -> Option<ServerChangeOutcome> {
        if !self.log.configuration().members().contains(&replica) {
            self.try_change(replica, MemberChange::AddLearner(replica));
            return None;
        }
        let (now, timer, last) = (self.now, self.election_timer_ms, self.log.last());
        let RoleState::Leader(leader) = &mut self.role else { return None };
        let matched = leader.followers.get(&replica).map(|p| p.match_index);
        // A new replica starts with an empty log, so wait until it has acknowledged the last entry of this
        // catch-up round.
        if matched.is_none_or(|index| index < change.round_end || index == LogIndex::ZERO) {
            return None;
        }
        let change = leader.changes.get_mut(&replica)?;
        if now.saturating_sub(change.round_started) < timer {
            // The server can fetch the remaining entries within an election timeout, so promoting it cannot stall
            // commits for longer than that.
            change.phase = ServerPhase::CaughtUp;
            self.try_change(replica, MemberChange::AddVoter(replica));
            None
        } else if round >= ROUNDS_MAX {
            Some(ServerChangeOutcome::TooSlow)
        } else {
            change.phase = ServerPhase::CatchUp { round: round + 1 };
            (change.round_end, change.round_started) = (last, now);
            None
        }
    }

    /// Appends a configuration with the membership change `member` if that is allowed now. Otherwise the
    /// change is retried later.
    fn try_change(&mut self, replica: ReplicaId, member: MemberChange) {
        if self.may_propose().is_err() || !self.configuration_is_settled() {
            return;
        }
        let old = self.log.configuration();
        let mut members = vec![member];
        if let (MemberChange::AddVoter(_), RoleState::Leader(leader)) = (member, &self.role) {
            let replaced = leader.changes.get(&replica).and_then(|change| change.replaces);
            members.extend(replaced.filter(|id| old.is_voter(*id)).map(MemberChange::AddLearner));
        }
        let Ok(new) = confchange::apply(old, &ConfigurationChange::Change(members)) else { return };
        if self.check_reachable(&new).is_err() {
            return;
        }
        self.append_own(EntryId::NONE, Payload::Configuration(new));
        let (now, last) = (self.now, self.log.last());
        // If this replica was the only voter, the change may already be committed and have made it step down.
        let RoleState::Leader(leader) = &mut self.role else { return };
        if let Some(change) = leader.changes.get_mut(&replica) {
            match member {
                MemberChange::AddLearner(_) => (change.round_end, change.round_started) = (last, now),
                MemberChange::AddVoter(_) | MemberChange::Remove(_) => change.phase = ServerPhase::Committing,
            }
        }
    }
}

impl From<ConfigurationError> for ServerChangeError {
    fn from(error: ConfigurationError) -> Self {
        match error {
            ConfigurationError::Propose(error) => Self::Propose(error),
            ConfigurationError::WouldLoseQuorum { reachable, voters } => {
                Self::WouldLoseQuorum { reachable, voters }
            }
            // These errors are temporary. Report them as `Committing` (another change is still being
            // committed), so that the caller retries.
            ConfigurationError::Pending { .. }
            | ConfigurationError::NotReady
            | ConfigurationError::Invalid(_) => Self::Committing,
        }
    }
}
