//! The transport's settings, with their units and defaults.

use std::time::Duration;

use pontoon_raft_core::types::StoreId;

use crate::identity::Identity;
use crate::tls::ClientTls;

/// This store's identity, and the limits of its connections to peers.
#[derive(Clone, Debug)]
pub struct TransportConfig {
    /// The cluster id. Peers from another cluster are rejected.
    pub cluster: u64,
    /// This store's id; must not be zero.
    pub store: StoreId,
    /// This store's name, for the peers' logs.
    pub name: String,
    /// This store's advertised peer address, sent in each handshake.
    pub advertise: String,
    /// The identity of this process's data directory, which peers verify. Default: none is sent.
    pub identity: Option<Identity>,
    /// The election timer in milliseconds, which determines the keep-alive interval. Default 1000;
    /// `Transport::set_election_timer` changes it at run time.
    pub election_timer_ms: u64,
    /// Enables mutual TLS: this store presents its certificate, trusts only the configured CA, and refuses peers that connect in
    /// plaintext. [`Transport::serve`](crate::Transport::serve) listens with the same files. A server of your own must take its
    /// connections from `pontoon_tls::accept`. Default: plaintext.
    pub tls: Option<ClientTls>,
    /// Lets [`Transport::serve`](crate::Transport::serve) accept peers on other machines without `tls`. Any host that can
    /// connect can then impersonate a peer. Default: `false`.
    pub allow_plaintext: bool,
    /// Limits on queues, frames and snapshots.
    pub limits: Limits,
}

impl TransportConfig {
    /// Creates a configuration with default limits.
    pub fn new(cluster: u64, store: StoreId, name: impl Into<String>) -> Self {
        Self {
            cluster,
            store,
            name: name.into(),
            advertise: String::new(),
            identity: None,
            election_timer_ms: 1000,
            tls: None,
            allow_plaintext: false,
            limits: Limits::default(),
        }
    }
}

/// The limits of a store's connections to its peers. All stores of a cluster should have the same
/// `message_bytes_max`.
#[derive(Clone, Debug)]
pub struct Limits {
    /// Maximum queued messages per peer connection. Default 10,000. If it is too small, bursts from many
    /// groups are dropped, and their Raft leaders must probe again for each follower's log position. If it is
    /// too large, outdated messages are sent after a stall. `set_backlog_threshold` changes it at run time.
    pub queue_messages_max: usize,
    /// Maximum bytes buffered per peer connection. Default 8 MiB; `set_backlog_threshold` changes it at run
    /// time.
    ///
    /// Half is for queued messages. These are mostly forwarded proposals, because log entries are not stored in the
    /// queue. The other half is for unacknowledged bytes in flight, and should be at least the link's bandwidth-delay
    /// product. A slow link is further limited to about 50 ms of its throughput, but at least 64 KiB. A single message
    /// above the limit is still sent.
    pub queue_bytes_max: usize,
    /// Target frame size on the connection that carries log entries. The default of 256 KiB makes the
    /// per-frame overhead negligible. The control connection (votes and heartbeats) uses a quarter of it.
    pub batch_bytes: usize,
    /// Maximum size of a frame with several messages. Default 1 MiB.
    pub frame_bytes_max: usize,
    /// Maximum size of a single sent or received message, and so of any frame. Default 16 MiB. A peer can
    /// make this store allocate a buffer of this size for each connection.
    pub message_bytes_max: usize,
    /// Budget for received but unprocessed messages from all peers. Default 64 MiB. If it is too small, appends are
    /// dropped and retransmitted when this store is merely busy.
    pub receive_bytes_max: u64,
    /// Maximum concurrent large outgoing snapshots, each to a different store. Eight times as many
    /// [small](crate::SnapshotReader::size_hint) ones are sent in addition. Default 2.
    pub snapshot_sends_max: usize,
    /// A snapshot stream is aborted after this time without progress. A receiver also keeps a partially
    /// received snapshot for this long, so that the sender can resume the transfer. Default 20 s.
    pub snapshot_stall: Duration,
    /// The longest time for one segment of a snapshot, of 4 MiB. The last one includes the receiver's sync. A snapshot as a whole has no
    /// time limit. Default 30 min.
    pub snapshot_duration_max: Duration,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            queue_messages_max: 10_000,
            queue_bytes_max: 8 << 20,
            batch_bytes: 256 << 10,
            frame_bytes_max: 1 << 20,
            message_bytes_max: 16 << 20,
            receive_bytes_max: 64 << 20,
            snapshot_sends_max: 2,
            snapshot_stall: Duration::from_secs(20),
            snapshot_duration_max: Duration::from_secs(30 * 60),
        }
    }
}
