//! The states of the machine and the actions that it requests.

use std::fmt;

/// The states of a [`Reconnect`](crate::Reconnect) machine.
///
/// ```text
///            enable                        connecting                       connected
///   +------+ ------> +---------+ run: Connect ------> +------------+ --------------> +--------+
///   | Void |         | Backoff | <------------------- | Connecting |                 | Active | <--+
///   +------+         +---------+   connect_failed,    +------------+                 +--------+    |
///      ^                ^    ^     disconnected          |                            |   | run:   |
///      | disable;       |    |                           | force_reconnect            |   | Probe  | activity
///      | no tries left  |    |                           v                            |   v        |
///   (any state)         |    |   disconnected       +-----------+  force_reconnect    | +------+   |
///                       |    +--------------------- | Reconnect | <-------------------+-| Idle |---+
///                       |                           +-----------+                     | +------+
///                       |                           run: Disconnect                   |   | run: Disconnect
///                       +-------------------------------------------------------------+---+
///                       |                          disconnected
///                  +-----------+
///                  | Listening |   passive side: entered by `listening`, left by `connected` (through
///                  +-----------+   Connecting, so that it counts as an attempt) or by `listen_error`
/// ```
///
/// [`Active`](Self::Active) and [`Idle`](Self::Idle) are the two *connected* states. `connecting`,
/// `connected`, `connect_failed` and `listening` report facts, so they take effect in every state, including
/// [`Void`](Self::Void).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum State {
    /// Disabled: no action is requested until `enable`. This is the initial state.
    Void,
    /// Waiting for the back-off to elapse, then requests [`Action::Connect`].
    Backoff,
    /// A connection attempt is in progress. Requests [`Action::Disconnect`] if it takes longer than the
    /// back-off (at least 1 s).
    Connecting,
    /// Connected, with recent activity. Requests [`Action::Probe`] after one probe interval without activity.
    Active,
    /// Connected, with a keep-alive probe outstanding. Requests [`Action::Disconnect`] after another probe
    /// interval without activity.
    Idle,
    /// A reconnect was requested, and the caller has not yet reported that it closed the connection or attempt.
    Reconnect,
    /// Passive mode: waiting for an incoming connection, without a timeout.
    Listening,
}

impl State {
    /// All states, in the order of their declaration.
    pub const ALL: [Self; 7] = [
        Self::Void,
        Self::Backoff,
        Self::Connecting,
        Self::Active,
        Self::Idle,
        Self::Reconnect,
        Self::Listening,
    ];

    /// Whether there is a connection: true in [`Active`](Self::Active) and [`Idle`](Self::Idle) only.
    #[must_use]
    pub const fn is_connected(self) -> bool {
        matches!(self, Self::Active | Self::Idle)
    }

    /// The state's name in upper case, as in Open vSwitch.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Void => "VOID",
            Self::Backoff => "BACKOFF",
            Self::Connecting => "CONNECTING",
            Self::Active => "ACTIVE",
            Self::Idle => "IDLE",
            Self::Reconnect => "RECONNECT",
            Self::Listening => "LISTENING",
        }
    }
}

impl fmt::Display for State {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// An action for the caller to perform, returned by [`Reconnect::run`](crate::Reconnect::run).
///
/// Every `run` repeats `Connect` or `Disconnect` until the caller reports the result. `Probe` is returned
/// only once.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Action {
    /// The caller must start a connection attempt and report `connecting`, or report `connected` or
    /// `connect_failed` directly. In passive mode, it must start listening and report `listening`.
    Connect,
    /// The caller must report `disconnected` (or `connect_failed`), then drop the connection or the attempt.
    Disconnect,
    /// Send a keep-alive request on the current connection. The peer must respond to it.
    Probe,
}

impl Action {
    /// The name in lower case: `connect`, `disconnect` or `probe`.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Connect => "connect",
            Self::Disconnect => "disconnect",
            Self::Probe => "probe",
        }
    }
}

impl fmt::Display for Action {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}
