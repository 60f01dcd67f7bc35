//! The status of the connections to a peer.

use std::fmt;
use std::time::Duration;

use pontoon_raft_core::types::StoreId;

/// A class of peer traffic with a connection of its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Lane {
    /// Votes, heartbeats, acknowledgements, read indexes, replies to forwarded proposals, and probes.
    Control,
    /// Appends and forwarded proposals.
    Log,
    /// One snapshot, on a connection opened for it.
    Snapshot,
}

impl fmt::Display for Lane {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Control => "control",
            Self::Log => "log",
            Self::Snapshot => "snapshot",
        })
    }
}

/// The side that opened a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Direction {
    /// This store dialled, and sends messages on the connection.
    Outbound,
    /// The peer dialled, and this store receives messages on the connection.
    Inbound,
}

/// The category of a connection failure, suitable as a metric label. [`LinkStatus::last_error`] has the text.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum LinkErrorKind {
    /// The connection was refused, so the peer process is not running.
    Refused,
    /// Connecting failed for another reason, such as a missing route or a DNS error.
    Unreachable,
    /// The connection attempt timed out. The timeout equals the current reconnect back-off.
    TimedOut,
    /// The peer rejected the handshake, or is not the expected store.
    Rejected,
    /// The stream ended or failed.
    Broken,
    /// A keep-alive probe timed out: the peer is dead, stalled or not reading.
    Silent,
    /// This store closed the connection or the attempt because the peer restarted, returned or changed its address.
    Replaced,
}

impl LinkErrorKind {
    /// Returns the name of this failure category in metrics and documentation.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Refused => "refused",
            Self::Unreachable => "unreachable",
            Self::TimedOut => "timed_out",
            Self::Rejected => "rejected",
            Self::Broken => "broken",
            Self::Silent => "silent",
            Self::Replaced => "replaced",
        }
    }
}

/// The reason why the head of a send queue is blocked.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum WaitsFor {
    /// The stream is down or still connecting.
    Stream,
    /// The flow-control credit is used up, because the peer has not yet processed earlier messages.
    Credit,
    /// The in-flight window is full: the link is slow, or the peer is not reading.
    Acknowledgement,
    /// The queue is ready to send, but the HTTP/2 connection has not yet polled it for the next frame.
    Connection,
}

impl WaitsFor {
    /// Returns the name of this reason for a blocked send queue in metrics and documentation.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Stream => "stream",
            Self::Credit => "credit",
            Self::Acknowledgement => "acknowledgement",
            Self::Connection => "connection",
        }
    }
}

/// The status of one connection to or from one peer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LinkStatus {
    /// The peer.
    pub store: StoreId,
    /// The name that the peer sent in its handshake; empty before the first handshake.
    pub name: String,
    /// The dialled address (outbound), or the peer's advertised address (inbound).
    pub address: String,
    /// The side that dialled.
    pub direction: Direction,
    /// The kind of traffic that the connection carries.
    pub lane: Lane,
    /// Whether the stream is open and the handshake is complete.
    pub connected: bool,
    /// Time since the connection last went up or down.
    pub since: Duration,
    /// Total time connected, including the current stream.
    pub connected_total: Duration,
    /// Completed connection attempts (outbound), or handshakes received (inbound).
    pub attempts: u64,
    /// Connection attempts that completed the handshake.
    pub successes: u64,
    /// Number of established streams that broke.
    pub disconnections: u64,
    /// The current reconnection back-off (outbound).
    pub backoff: Duration,
    /// Idle time before a keep-alive probe is sent, and also the probe's timeout (outbound).
    pub probe_interval: Duration,
    /// The error of the last failed attempt or broken stream. It is kept after reconnecting.
    pub last_error: Option<String>,
    /// The category of `last_error`.
    pub last_error_kind: Option<LinkErrorKind>,
    /// Queued messages (outbound).
    pub queued_messages: usize,
    /// Queued bytes (outbound).
    pub queued_bytes: usize,
    /// Bytes written to the stream that the peer has not acknowledged, including HTTP/2 and kernel buffers (outbound).
    /// With `queued_bytes`, this is at most `Limits::queue_bytes_max`, except for a single larger message.
    pub in_flight_bytes: usize,
    /// Bytes of fragmented messages in progress: the unsent part (outbound), or the part received so far (inbound).
    pub large_bytes: usize,
    /// The reason why the first queued message is blocked (outbound); `None` if the queue is empty.
    pub waits_for: Option<WaitsFor>,
    /// How long the peer's disk has been stalled, as the peer last reported; zero if it is not. Only for the
    /// inbound control connection.
    pub disk_waits: Duration,
    /// The number of groups that the peer leads, as the peer last reported. Only for the inbound control
    /// connection.
    pub leads: u64,
    /// Bytes received from the peer on all its connections and not yet processed (inbound).
    pub unprocessed_bytes: u64,
    /// Remaining flow-control credit in bytes; `None` if the peer does not use credits. Only for the outbound
    /// log connection.
    pub credit_bytes: Option<u64>,
    /// Messages written to the stream (outbound) or accepted from it (inbound).
    pub messages: u64,
    /// Frames written to the stream (outbound) or accepted from it (inbound).
    pub frames: u64,
    /// Payload bytes written to the stream (outbound) or accepted from it (inbound).
    pub bytes: u64,
    /// Outbound: appends that were not sent because their entries had been truncated or compacted.
    pub cancelled: u64,
    /// Outbound: messages rejected because the queue was full or the connection down, or discarded when the
    /// stream broke. Inbound: appends dropped because the receive memory budget was exhausted.
    pub dropped: u64,
    /// Inbound: frames that failed validation.
    pub refused_frames: u64,
}
