//! The record of a replica move. `moves.rs` has the rules.

/// The reason for a move. The planner gives its slots to the smaller values first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, prost::Enumeration)]
#[repr(i32)]
pub enum MovePriority {
    /// The step starts no move, or comes from a release before 0.5.
    Unknown = 0,
    /// An operator has requested the move. It needs no slot.
    Requested = 1,
    /// The group lacks a voter, or has one on a lost store.
    Repair = 2,
    /// A store of the group is being removed.
    Removal = 3,
    /// A store of the group is draining.
    Drain = 4,
    /// The group could span more zones, or lacks a replica in its leader zone.
    Zone = 5,
    /// The stores' loads differ.
    Balance = 6,
}

impl MovePriority {
    /// Returns the name that the admin API reports.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Unknown => "",
            Self::Requested => "requested",
            Self::Repair => "repair",
            Self::Removal => "removal",
            Self::Drain => "drain",
            Self::Zone => "zone",
            Self::Balance => "balance",
        }
    }
}

/// The state of a move.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, prost::Enumeration)]
#[repr(i32)]
pub enum MoveOutcome {
    /// The new replica is catching up, or the old one is being removed.
    Running = 0,
    /// The new replica votes, and the old one is gone.
    Done = 1,
    /// The new replica was given up, or the group has come to need the old one too.
    Cancelled = 2,
}

/// One move of a replica.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct MoveRecord {
    /// The store of the old replica; 0 if the move only adds one.
    #[prost(fixed64, tag = "1")]
    pub from: u64,
    /// The number of the old replica.
    #[prost(uint64, tag = "2")]
    pub from_number: u64,
    /// The store of the new replica.
    #[prost(fixed64, tag = "3")]
    pub to: u64,
    /// The number of the new replica, which identifies the move within its group.
    #[prost(uint64, tag = "4")]
    pub to_number: u64,
    /// The reason for the move.
    #[prost(enumeration = "MovePriority", tag = "5")]
    pub priority: i32,
    /// The outcome as of the group's last step. [`Registry::move_outcome`](super::Registry::move_outcome) returns the current one.
    #[prost(enumeration = "MoveOutcome", tag = "6")]
    pub outcome: i32,
}
