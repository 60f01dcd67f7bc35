//! The log entry with which a leader tells the other replicas about lease deadlines.

use bytes::Bytes;
use prost::Message;

use crate::command::{FORMAT, KIND_LEASE_NOTE};

/// A leader's statement that it announces every lease that it renews in its term. Notes change only the lessors, and no stored
/// state.
#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct LeaseNote {
    /// The leader's term. The note has no effect in another one.
    #[prost(uint64, tag = "1")]
    pub(crate) term: u64,
    /// The leases that the leader renews from now on.
    #[prost(sfixed64, repeated, tag = "2")]
    pub(crate) renewed: Vec<i64>,
    /// Leases with their remaining times in milliseconds, for replicas that have restarted.
    #[prost(sfixed64, repeated, tag = "3")]
    pub(crate) listed: Vec<i64>,
    #[prost(uint64, repeated, tag = "4")]
    pub(crate) left_ms: Vec<u64>,
}

impl LeaseNote {
    pub(crate) fn to_command(&self) -> Bytes {
        [&[FORMAT, KIND_LEASE_NOTE], &self.encode_to_vec()[..]].concat().into()
    }

    /// Decodes a command, if it is a note.
    pub(crate) fn of_command(command: &[u8]) -> Option<Self> {
        Self::decode(command.strip_prefix(&[FORMAT, KIND_LEASE_NOTE])?).ok()
    }
}
