//! The statistics of a reconnect state machine.

use crate::state::State;

/// A snapshot of a machine's state and counters, returned by [`Reconnect::stats`](crate::Reconnect::stats).
///
/// All times are milliseconds of the caller's clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stats {
    /// The state of the connection.
    pub state: State,
    /// Time spent in `state`. For `Active`, it restarts when the peer responds to a probe.
    pub state_ms: u64,
    /// The current back-off: the delay before the next connection attempt, and also that attempt's timeout.
    pub backoff_ms: u64,
    /// Incremented on every connect and disconnect, so it is odd if and only if the machine is connected.
    pub seqno: u64,
    /// Completed connection attempts, successful or not.
    pub attempts: u64,
    /// Successful connection attempts.
    pub successes: u64,
    /// Total time connected, including the current connection.
    pub connected_ms: u64,
    /// Time since the current or last connection was established. `None` if there has been none.
    pub since_connect_ms: Option<u64>,
    /// Time since a connection was last lost. `None` if none has been. Forced reconnects do not count.
    pub since_disconnect_ms: Option<u64>,
    /// The time at which the machine was created.
    pub created: u64,
    /// The time at which data last arrived from the peer, in any state. Initially equal to `created`.
    pub last_activity: u64,
    /// The time at which the current or last connection was established.
    pub last_connected: Option<u64>,
    /// The time at which an established connection was last reported lost.
    pub last_disconnected: Option<u64>,
    /// Remaining connection tries before the machine disables itself. `None` is unlimited.
    pub max_tries: Option<u64>,
    /// The number of consecutive connection attempts that may start without back-off, including the first one.
    /// The first attempt never has a back-off, so 0 and 1 are equivalent.
    pub free_tries: u64,
    /// Whether the machine is in passive mode, in which it waits for the peer to connect.
    pub passive: bool,
    /// The lower limit of the back-off.
    pub min_backoff_ms: u64,
    /// The upper limit of the back-off.
    pub max_backoff_ms: u64,
    /// Idle time after which a probe is sent. 0 means that probes are disabled.
    pub probe_interval_ms: u64,
}

impl Stats {
    /// Whether the machine was connected when the snapshot was taken.
    #[must_use]
    pub const fn is_connected(&self) -> bool {
        self.state.is_connected()
    }
}
