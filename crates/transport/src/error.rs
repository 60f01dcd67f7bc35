//! Error types.

use pontoon_raft_core::types::StoreId;

/// A peer's send queue rejected a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("not sent to store {to}: {why}")]
pub struct QueueFull {
    /// The destination.
    pub to: StoreId,
    /// The reason why the message was not queued.
    pub why: NotQueued,
}

/// The reason why a message was not queued.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NotQueued {
    /// `Transport::set_peer` was never called for the store, or the transport is shut down.
    #[error("no address is known for that store")]
    UnknownStore,
    /// The connection is down, and the transport is waiting before it dials again.
    #[error("the link is down; try again when it is up")]
    Down,
    /// The queue has reached its message limit.
    #[error("the send queue is at its limit of {max} messages; retry when the peer has caught up")]
    Messages {
        /// The maximum number of messages in the send queue.
        max: usize,
    },
    /// The queue has reached its byte limit.
    #[error(
        "{bytes} more bytes would exceed the send queue's limit of {max}; retry when the peer has caught up"
    )]
    Bytes {
        /// The size of the message, as the queue counts it.
        bytes: usize,
        /// The send queue's limit, in bytes.
        max: usize,
    },
    /// The message exceeds the maximum frame size.
    #[error("the message has {bytes} bytes and a frame holds {max}; make it smaller")]
    TooLarge {
        /// The message's size.
        bytes: usize,
        /// The maximum size of a message, in bytes.
        max: usize,
    },
}

/// The reason why a snapshot was rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refused {
    /// Another snapshot is being received; the sender should try later.
    #[error("another snapshot is being received; try later")]
    Busy,
    /// The addressed replica does not exist on this store.
    #[error("the addressed replica is not on this store")]
    UnknownReplica,
    /// The replica is already at or past the snapshot's index.
    #[error("the replica is already at or past this snapshot")]
    Stale,
    /// The snapshot could not be written to disk.
    #[error("cannot stage the snapshot: {reason}")]
    Failed {
        /// The reason why the snapshot could not be written.
        reason: String,
    },
}

/// The application refuses to accept a peer process as the store that it claims to be
/// ([`Inbound::meet`](crate::Inbound::meet)).
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{reason}")]
pub struct PeerRejected {
    /// Whether the rejection is permanent. If so, the peer is told to stop; otherwise it may retry.
    pub final_: bool,
    /// The error text, which both sides log.
    pub reason: String,
}

/// Peer input violated the protocol. The entire frame is rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WireError {
    /// The frame is not valid protobuf, or does not match the `.proto` file.
    #[error("not a well-formed frame: {reason}")]
    Malformed {
        /// The reason why the frame could not be decoded.
        reason: String,
    },
    /// A list is longer than any correct peer would make it.
    #[error("a frame holds more than {max} {what}")]
    TooMany {
        /// The kind of element of which the frame has too many.
        what: &'static str,
        /// The maximum number of such elements in a frame.
        max: usize,
    },
    /// A required field is missing, or has a variant that this version does not know.
    #[error("{what} is missing or of an unknown kind")]
    Missing {
        /// The name of the missing or unknown field.
        what: &'static str,
    },
    /// A number is outside the range that a correct peer can produce.
    #[error("{what} is {found}, outside of {min} to {max}")]
    OutOfRange {
        /// The name of the field that is out of range.
        what: &'static str,
        /// The field's value as received.
        found: u64,
        /// The minimum allowed value.
        min: u64,
        /// The maximum allowed value.
        max: u64,
    },
    /// The per-field lists of a coalesced heartbeat message have inconsistent lengths.
    #[error("the number of {what} is inconsistent")]
    Columns {
        /// The name of the list whose length is inconsistent.
        what: &'static str,
    },
    /// An entry's term is lower than its predecessor's, or higher than the sender's term.
    #[error("entry {index} has term {found}, not between {min} and {max}")]
    EntryTerm {
        /// The entry's index.
        index: u64,
        /// The entry's term as received.
        found: u64,
        /// The lowest allowed term, which is that of the preceding entry.
        min: u64,
        /// The highest allowed term, which is that of the message that carries the entry.
        max: u64,
    },
    /// A fragment of a large message is inconsistent with the earlier fragments.
    #[error("a message fragment {why}")]
    Piece {
        /// The protocol rule that the fragment violates.
        why: &'static str,
    },
    /// A group configuration is invalid.
    #[error("a configuration {why}")]
    Configuration {
        /// The rule that the group configuration violates.
        why: &'static str,
    },
}
