//! The settings and constants of flow control.

/// Minimum configurable size of a token pool, in bytes. With less, every large entry would exhaust the pool.
pub const POOL_BYTES_MIN: u64 = 1 << 20;
/// Maximum configurable size of a token pool, in bytes. It bounds what one store can have in flight to
/// another.
pub const POOL_BYTES_MAX: u64 = 64 << 20;
/// Maximum configurable value of `Limits::forced_bytes`, the bytes that may be sent without tokens because a
/// quorum needs them.
pub const FORCED_BYTES_MAX: u64 = 2 * POOL_BYTES_MAX;

/// Minimum number of tokens (bytes) granted at once to a follower's backlog of unsent entries. Smaller grants
/// would send entries one by one.
pub(crate) const GRANT_BYTES_MIN: u64 = 4 << 10;
/// A follower's backlog of unsent entries may be granted this many bytes even if that overdraws the rate
/// limit for background work. Later grants then wait until the limit has made up for the excess.
pub(crate) const GRANT_OVERDRAFT_BYTES: u64 = 32 << 10;
/// Maximum bytes granted at once to a follower's backlog of unsent entries while no other group waits for the
/// same store.
pub(crate) const GRANT_BYTES_MAX: u64 = 4 << 20;
/// Maximum bytes granted at once to a follower's backlog of unsent entries while other groups wait for the
/// same store. It is about one append message, so that many groups are served round-robin.
pub(crate) const GRANT_BYTES_SHARED: u64 = 256 << 10;
/// Maximum bytes that a group may propose at once while other groups wait for the flow-control tokens of the
/// same stores.
pub(crate) const CONTENDED_ROUND_BYTES_MAX: u64 = 1 << 20;
/// Maximum payload of an append to a follower in Raft's probe mode, if its store has flow-control tokens.
/// Such appends hold no tokens, so this must be small.
pub(crate) const PROBE_BYTES: u64 = 4 << 10;

/// Grace period in milliseconds, for which a follower without a backlog still counts towards the quorum after
/// it drops from replicate to probe mode. Without it, one lost or rejected append would make the leader force
/// entries onto another, overloaded store.
pub(crate) const PROBE_GRACE_MS: u64 = 400;
/// Time in milliseconds after which a leader that holds tokens and has received no flow-control report asks
/// its followers for one.
pub const ASK_AFTER_MS: u64 = 1_000;

/// Selects the work that is subject to flow control.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Mode {
    /// No flow control; tokens are not counted.
    Off,
    /// Only elastic (background) work waits for tokens. Regular work is counted but never delayed, and
    /// entries are always sent immediately.
    ElasticOnly,
    /// All work waits for tokens. Entries for a slow follower wait in the log, and are sent later at elastic
    /// (background) priority. This is the default.
    #[default]
    All,
}

impl Mode {
    /// All flow-control modes.
    pub const ALL: [Self; 3] = [Self::Off, Self::ElasticOnly, Self::All];

    /// Returns the flow-control mode's name, as used in flags and documentation.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Off => "off",
            Self::ElasticOnly => "elastic",
            Self::All => "all",
        }
    }

    /// Parses a mode name.
    #[must_use]
    pub fn named(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|mode| mode.name() == name)
    }
}

/// The sizes of the token pools, in bytes. Each destination store has two pools of this size: one limits
/// proposals (evaluation), and one limits sends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Token limit for regular (latency-sensitive) work. The default of 16 MiB allows 160 MB/s to each store
    /// at a round-trip time of 100 ms. Throughput is at most this limit divided by the round-trip time. With
    /// a larger limit, a slow store receives more data before backpressure starts.
    pub regular_bytes: u64,
    /// Token limit for elastic (background) work. It gets no tokens once regular and elastic work together
    /// hold this many bytes. Default 8 MiB; never above `regular_bytes`.
    pub elastic_bytes: u64,
    /// Cap on the bytes that are sent to one store without tokens, because a group's quorum needs that store.
    /// It applies to the bytes in flight over all groups; default 32 MiB. If it is too small, groups whose
    /// only quorum includes a slow store run at that store's speed. If it is too large, their entries pile up
    /// there.
    pub forced_bytes: u64,
}

impl Default for Limits {
    fn default() -> Self {
        Self { regular_bytes: 16 << 20, elastic_bytes: 8 << 20, forced_bytes: 32 << 20 }
    }
}

impl Limits {
    /// Returns the flow-control token limits clamped to their allowed ranges.
    #[must_use]
    pub fn clamped(self) -> Self {
        let regular_bytes = self.regular_bytes.clamp(POOL_BYTES_MIN, POOL_BYTES_MAX);
        Self {
            regular_bytes,
            elastic_bytes: self.elastic_bytes.clamp(POOL_BYTES_MIN, regular_bytes),
            forced_bytes: self.forced_bytes.clamp(POOL_BYTES_MIN, FORCED_BYTES_MAX),
        }
    }
}
