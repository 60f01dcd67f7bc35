//! Settings and constants.

/// Minimum configurable pool limit, in bytes. With less, every large entry would exhaust the pool.
pub const POOL_BYTES_MIN: u64 = 1 << 20;
/// Maximum configurable pool limit, in bytes. It bounds what one store can have in flight to another.
pub const POOL_BYTES_MAX: u64 = 64 << 20;
/// Maximum configurable limit on forced sends, in bytes.
pub const FORCED_BYTES_MAX: u64 = 2 * POOL_BYTES_MAX;

/// Minimum grant to a send queue. Smaller grants would send entries one by one.
pub(crate) const GRANT_BYTES_MIN: u64 = 4 << 10;
/// A send queue may be granted this much even if it overdraws the elastic rate limit. Later grants repay the debt.
pub(crate) const GRANT_OVERDRAFT_BYTES: u64 = 32 << 10;
/// Maximum grant to a send queue while no other queue waits.
pub(crate) const GRANT_BYTES_MAX: u64 = 4 << 20;
/// Maximum grant while other queues wait. It is about one append message, so many groups are served round-robin.
pub(crate) const GRANT_BYTES_SHARED: u64 = 256 << 10;
/// Maximum bytes that a group may propose in one round while other groups wait for the same stores.
pub(crate) const CONTENDED_ROUND_BYTES_MAX: u64 = 1 << 20;
/// Maximum payload of a Raft probe, if the store has tokens. Probes hold no tokens (I7), so this must be small.
pub(crate) const PROBE_BYTES: u64 = 4 << 10;

/// Time for which a follower that drops from replicate to probe mode without a send queue still counts towards the
/// quorum, in milliseconds. Without it, one lost or rejected append would force entries onto an overloaded store.
pub const PROBE_GRACE_MS: u64 = 400;
/// Time after which a leader that holds tokens and has received no admission report requests one, in milliseconds.
pub const ASK_AFTER_MS: u64 = 1_000;

/// Selects the work that is subject to flow control.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Mode {
    /// No flow control; tokens are not counted.
    Off,
    /// Only elastic work waits for tokens. Regular work is counted but never delayed, and no entries are held back in
    /// send queues.
    ElasticOnly,
    /// All work waits for tokens. Send queues form and are drained at elastic priority. This is the default.
    #[default]
    All,
}

impl Mode {
    /// All modes.
    pub const ALL: [Self; 3] = [Self::Off, Self::ElasticOnly, Self::All];

    /// Returns the name used in flags and documentation.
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

/// The limits of the pools; each destination store has an evaluation pool and a send pool of this size.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Token limit for regular work. The default of 16 MiB allows 160 MB/s to each store at a round-trip time of 100
    /// ms. Throughput is at most this limit divided by the round-trip time. With a larger limit, a slow store receives
    /// more data before backpressure starts.
    pub regular_bytes: u64,
    /// Elastic work has no tokens once regular and elastic work together hold this many bytes. Default 8 MiB; never
    /// above `regular_bytes`.
    pub elastic_bytes: u64,
    /// Cap on the bytes in flight to one store beyond its tokens, sent because a group's quorum needs that store. It
    /// applies over all groups; default 32 MiB. If it is too small, groups whose only quorum includes a slow store run
    /// at that store's admission rate. If it is too large, their entries pile up there.
    pub forced_bytes: u64,
}

impl Default for Limits {
    fn default() -> Self {
        Self { regular_bytes: 16 << 20, elastic_bytes: 8 << 20, forced_bytes: 32 << 20 }
    }
}

impl Limits {
    /// Returns the limits clamped to their allowed ranges.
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
