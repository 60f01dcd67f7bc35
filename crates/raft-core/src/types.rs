//! Identifiers, log entries, configurations and persistent state.

use std::collections::BTreeSet;
use std::fmt;
use std::ops::Add;

use bytes::Bytes;

macro_rules! id {
    ($(#[$doc:meta])* $name:ident, $format:literal $(, $checked:literal)?) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
        #[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize), serde(transparent))]
        pub struct $name($(#[cfg_attr(feature = "serde", serde(deserialize_with = $checked))])? pub u64);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, $format, self.0)
            }
        }
    };
}

id!(
    /// The id of a Raft group. Group 0 is the meta group, which replicates the cluster's metadata.
    GroupId,
    "{}"
);
id!(
    /// The id of a store, which is a process with one data directory. Random and never zero.
    StoreId,
    "{:016x}"
);
id!(
    /// A Raft term (Raft thesis 3.3). 0 is "before the first election".
    Term,
    "{}",
    "crate::deserialize::number"
);
id!(
    /// A position in the log. The first entry ever is at 1; 0 is "before the first entry".
    LogIndex,
    "{}",
    "crate::deserialize::number"
);
id!(
    /// Identifies one recovery of a replica that may have lost its log tail (`doubt.rs`). Random, never zero, and new
    /// at each start.
    DoubtId,
    "{:x}"
);
id!(
    /// The sequence number of a batch of state that the application must make durable; see
    /// `Group::persisted`.
    Ticket,
    "{}"
);

impl LogIndex {
    /// The position before the first entry.
    pub const ZERO: Self = Self(0);

    /// The next index.
    #[must_use]
    pub fn next(self) -> Self {
        Self(self.0 + 1)
    }

    /// The previous index, saturating at 0.
    #[must_use]
    pub fn prev(self) -> Self {
        Self(self.0.saturating_sub(1))
    }
}

impl Add<u64> for LogIndex {
    type Output = Self;
    fn add(self, n: u64) -> Self {
        Self(self.0 + n)
    }
}

impl Term {
    /// The term before the first election.
    pub const ZERO: Self = Self(0);

    /// The next term.
    #[must_use]
    pub fn next(self) -> Self {
        Self(self.0 + 1)
    }
}

/// A group's member on a store. `number` is never reused within the group, so a replica that was removed, or whose
/// disk was wiped, can never act under its old identity.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct ReplicaId {
    /// The store that hosts the replica.
    pub store: StoreId,
    /// Distinguishes this replica from earlier ones of the same group on the same store.
    pub number: u64,
}

/// The group's first replica on a store, with the number 1.
impl From<StoreId> for ReplicaId {
    fn from(store: StoreId) -> Self {
        Self { store, number: 1 }
    }
}

impl fmt::Display for ReplicaId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.store, self.number)
    }
}

/// A 128-bit command id, chosen by the proposer. Used for conditional proposals, deduplication and matching
/// results to callers.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct EntryId(pub u128);

impl EntryId {
    /// The id of internal entries, such as a no-op or the entry that leaves a joint configuration.
    pub const NONE: Self = Self(0);
}

impl fmt::Display for EntryId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

impl fmt::Debug for EntryId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// One log entry.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Entry {
    /// The entry's index in the log.
    pub index: LogIndex,
    /// The term of the leader that created it.
    pub term: Term,
    /// The id of the command, or [`EntryId::NONE`].
    pub id: EntryId,
    /// The entry's content: a command, a no-op, a configuration or an election timeout.
    pub payload: Payload,
}

/// The fixed per-entry overhead (indexes, framing) that is added to the payload size, in bytes. It keeps byte limits
/// effective when entries are tiny.
pub const ENTRY_OVERHEAD_BYTES: u64 = 48;

impl Entry {
    /// The size with which this entry counts against all in-flight windows and byte limits.
    #[must_use]
    pub fn size_bytes(&self) -> u64 {
        ENTRY_OVERHEAD_BYTES
            + match &self.payload {
                Payload::Command(data) => data.len() as u64,
                Payload::Configuration(c) => {
                    16 * (c.voters.len() + c.outgoing_voters.len() + c.learners.len() + c.next_learners.len())
                        as u64
                }
                Payload::Noop | Payload::ElectionTimer { .. } => 0,
            }
    }
}

/// The content of an entry.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub enum Payload {
    /// Starts a leader's term (Raft thesis 6.4). The state machine ignores it.
    Noop,
    /// A command for the state machine.
    Command(Bytes),
    /// A new configuration. Takes effect when appended (Raft thesis 4.1).
    Configuration(
        #[cfg_attr(feature = "serde", serde(deserialize_with = "crate::deserialize::with_voters"))]
        Configuration,
    ),
    /// A new election timeout. Takes effect when committed.
    ElectionTimer {
        /// The new election timeout, in milliseconds.
        #[cfg_attr(feature = "serde", serde(deserialize_with = "crate::deserialize::election_timer"))]
        millis: u64,
    },
}

/// The members of the group. A joint configuration (Raft thesis 4.3) has `outgoing_voters`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[cfg_attr(feature = "serde", serde(try_from = "crate::deserialize::UncheckedConfiguration"))]
pub struct Configuration {
    /// The voters; in a joint configuration, the incoming voters.
    pub voters: BTreeSet<ReplicaId>,
    /// The voters of the old configuration; empty unless the configuration is joint.
    pub outgoing_voters: BTreeSet<ReplicaId>,
    /// Members that receive the log but do not vote or count towards quorums.
    pub learners: BTreeSet<ReplicaId>,
    /// Outgoing voters that become learners when the joint configuration is left.
    pub next_learners: BTreeSet<ReplicaId>,
    /// Whether the leader leaves the joint configuration automatically once it is committed.
    pub auto_leave: bool,
}

impl Configuration {
    /// Creates a configuration with these voters and no learners.
    pub fn of_voters(voters: impl IntoIterator<Item = ReplicaId>) -> Self {
        Self { voters: voters.into_iter().collect(), ..Self::default() }
    }

    /// Whether the configuration is joint, so that decisions need a majority of both voter sets.
    #[must_use]
    pub fn is_joint(&self) -> bool {
        !self.outgoing_voters.is_empty()
    }

    /// Whether `id` is an incoming or an outgoing voter.
    #[must_use]
    pub fn is_voter(&self, id: ReplicaId) -> bool {
        self.voters.contains(&id) || self.outgoing_voters.contains(&id)
    }

    /// Counts the members without allocating. In a joint configuration, a member of several sets counts once per set.
    #[must_use]
    pub fn size(&self) -> usize {
        self.voters.len() + self.outgoing_voters.len() + self.learners.len() + self.next_learners.len()
    }

    /// All voters and learners, sorted and without duplicates.
    #[must_use]
    pub fn members(&self) -> BTreeSet<ReplicaId> {
        self.voters
            .iter()
            .chain(&self.outgoing_voters)
            .chain(&self.learners)
            .chain(&self.next_learners)
            .copied()
            .collect()
    }
}

/// The term and vote, which must survive a restart (Raft thesis figure 3.1, persistent state).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct HardState {
    /// The latest term this replica has seen.
    pub term: Term,
    /// The candidate that this replica voted for in that term.
    pub voted_for: Option<ReplicaId>,
}

/// Snapshot metadata. The log begins after the snapshot's last entry.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct SnapshotMeta {
    /// The last entry that the snapshot contains.
    pub index: LogIndex,
    /// The term of the snapshot's last entry.
    pub term: Term,
    /// The group's configuration as of the snapshot's last entry.
    pub configuration: Configuration,
    /// The election timeout as of the snapshot's last entry, in milliseconds.
    #[cfg_attr(feature = "serde", serde(deserialize_with = "crate::deserialize::election_timer_or_zero"))]
    pub election_timer_ms: u64,
    /// The id of the last command that the snapshot contains, for [prerequisites](crate::Proposal::prerequisite);
    /// [`EntryId::NONE`] if it contains none. With `None`, the replica does not accept that command's id as a prerequisite.
    /// The core omits the id if a later command is committed, because every leader then has that one.
    #[cfg_attr(feature = "serde", serde(default))]
    pub last_command: Option<EntryId>,
}

impl SnapshotMeta {
    /// Creates the metadata with which the log of a new group begins.
    pub fn of_voters(voters: impl IntoIterator<Item = ReplicaId>) -> Self {
        Self { configuration: Configuration::of_voters(voters), ..Self::default() }
    }
}

/// The role of a replica (Raft thesis figure 3.3).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Role {
    /// Responds to leaders and candidates.
    Follower,
    /// Runs a pre-vote: checks whether it could win an election, without raising any term (thesis 9.6).
    PreCandidate,
    /// Requests votes.
    Candidate,
    /// Replicates its log to the other members.
    Leader,
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Follower => "follower",
            Self::PreCandidate => "pre-candidate",
            Self::Candidate => "candidate",
            Self::Leader => "leader",
        })
    }
}
