//! The status of a replica.

use std::fmt;

use crate::types::{Configuration, LogIndex, ReplicaId, Role, Term};

/// A replica's full status, for diagnostics.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Status {
    /// The replica's id.
    pub id: ReplicaId,
    /// The current role.
    pub role: Role,
    /// The current term.
    pub term: Term,
    /// The replica's vote in the current term.
    pub voted_for: Option<ReplicaId>,
    /// The leader, if known.
    pub leader: Option<ReplicaId>,
    /// The first index of the log.
    pub first_index: LogIndex,
    /// The last index of the log.
    pub last_index: LogIndex,
    /// The last durable entry.
    pub stable_index: LogIndex,
    /// The last entry known to be committed.
    pub commit_index: LogIndex,
    /// The last applied entry.
    pub applied_index: LogIndex,
    /// The current configuration.
    pub configuration: Configuration,
    /// The log index of the current configuration. If it is above `commit_index`, the change is pending.
    pub configuration_index: LogIndex,
    /// The current election timeout, in milliseconds.
    pub election_timer_ms: u64,
    /// A new election timeout that is in the log but not known to be committed.
    pub election_timer_new_ms: Option<u64>,
    /// Whether the replica is quiesced: its timers are stopped until it is woken.
    pub quiesced: bool,
    /// Whether the storage failed.
    pub failed: bool,
    /// Whether the log may lack entries that the replica acknowledged. Until it has recovered, the replica does not
    /// count towards quorums and can win only a unanimous election.
    pub in_doubt: bool,
    /// The number of outgoing messages that wait for a disk sync.
    pub held_messages: usize,
    /// Leader only: the bytes of uncommitted proposals.
    pub uncommitted_bytes: u64,
    /// Leader only: the target of the current leader transfer.
    pub transferring_to: Option<ReplicaId>,
    /// Leader only: servers that are being added or removed.
    pub server_changes: Vec<(ReplicaId, ServerPhase)>,
    /// Leader only: the replication status of each other member.
    pub followers: Vec<FollowerStatus>,
}

/// The phase of adding or removing a server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ServerPhase {
    /// The server is being added as a learner, or is receiving the log as one. A round ends when the server has all
    /// entries that existed at the start of that round.
    CatchUp {
        /// The number of the new server's current round of log catch-up, starting at 1.
        round: u32,
    },
    /// The server has caught up: a catch-up round took less than an election timeout. Its promotion waits
    /// until no other configuration change is pending and a quorum of the new configuration is reachable.
    CaughtUp,
    /// The configuration that adds or removes the server is in the log but not yet committed.
    Committing,
    /// The server is already a voter, so no membership change is needed.
    Stable,
    /// The server's removal is queued at the leader and not yet in the log.
    Remove,
}

impl fmt::Display for ServerPhase {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::CatchUp { round } => write!(f, "catching up, round {round}"),
            Self::CaughtUp => f.write_str("caught up"),
            Self::Committing => f.write_str("committing"),
            Self::Stable => f.write_str("stable"),
            Self::Remove => f.write_str("to be removed"),
        }
    }
}

/// The outcome of adding or removing a server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ServerChangeOutcome {
    /// The server's addition or removal is committed.
    Done,
    /// The opposite membership change for the same server was requested before this change reached the log.
    Cancelled,
    /// The new server did not catch up within ten replication rounds (thesis 4.2.1). It stays a learner.
    TooSlow,
    /// This replica is no longer the leader. The change may still take effect. Retrying it with the next leader is
    /// safe, because it is never applied twice.
    LostLeadership,
}

/// A finished membership change; see `Group::add_server`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ServerChangeDone {
    /// The server that was to be added or removed.
    pub replica: ReplicaId,
    /// `true` if the server was to be added to the group, `false` if it was to be removed.
    pub add: bool,
    /// The outcome of the server's addition or removal.
    pub outcome: ServerChangeOutcome,
}

/// The leader's replication mode for a follower.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FollowerState {
    /// One append at a time, until the leader finds where the logs diverge.
    Probe,
    /// The leader pipelines appends to the follower.
    Replicate,
    /// A snapshot is in flight to the follower.
    Snapshot,
}

/// One follower, as its leader sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FollowerStatus {
    /// The replica's id.
    pub id: ReplicaId,
    /// How the leader replicates to this follower: by probing, by pipelining or with a snapshot.
    pub state: FollowerState,
    /// The highest index at which the follower's log is known to match the leader's.
    pub match_index: LogIndex,
    /// The index of the next entry that the leader will send to this follower.
    pub next_index: LogIndex,
    /// The number of appends that this follower has not yet acknowledged.
    pub inflight_messages: usize,
    /// The bytes of the appends that this follower has not yet acknowledged.
    pub inflight_bytes: u64,
    /// Milliseconds since the follower's last response in this term. The count stops while the group is
    /// quiesced (idle, without heartbeats).
    pub silent_ms: Option<u64>,
    /// The follower rejected an index that it had acknowledged. Its disk lost data, and it must be replaced.
    pub lost_acknowledged: bool,
    /// The follower may have lost acknowledged entries at a restart. It does not count towards quorums until it has
    /// caught up.
    pub in_doubt: bool,
}

/// Formats the status as one human-readable line.
impl fmt::Display for Status {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            id, role, term, first_index, last_index, stable_index, commit_index, applied_index, ..
        } = self;
        write!(f, "{id} {role} of term {term}, leader ")?;
        match self.leader {
            Some(leader) => write!(f, "{leader}")?,
            None => f.write_str("unknown")?,
        }
        write!(
            f,
            ", log [{first_index}, {last_index}], stable {stable_index}, commit {commit_index}, applied {applied_index}"
        )?;
        if self.in_doubt {
            f.write_str(", in doubt")?;
        }
        if let Some(millis) = self.election_timer_new_ms {
            write!(f, ", election timer becomes {millis} ms")?;
        }
        for (name, ids) in [
            ("voters", &self.configuration.voters),
            ("outgoing", &self.configuration.outgoing_voters),
            ("learners", &self.configuration.learners),
            ("next learners", &self.configuration.next_learners),
        ] {
            if !ids.is_empty() {
                let ids: Vec<_> = ids.iter().map(ToString::to_string).collect();
                write!(f, ", {name} {}", ids.join(" "))?;
            }
        }
        for follower in &self.followers {
            let FollowerStatus { id, state, match_index, next_index, inflight_messages, .. } = follower;
            write!(
                f,
                "; {id} {state:?} match {match_index} next {next_index} in flight {inflight_messages}"
            )?;
            if follower.in_doubt {
                f.write_str(" in doubt")?;
            }
        }
        Ok(())
    }
}
