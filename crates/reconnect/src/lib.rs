//! A sans-I/O state machine that decides when to connect, probe and disconnect one connection.
//!
//! [`Reconnect`] behaves like the reconnect library of Open vSwitch. It has no I/O, clock, randomness or
//! dependencies: the caller reports events and the current time, and the machine returns the next action. It
//! is deterministic, and can manage a link between two stores, a client channel or a listener on any runtime.
//! A *probe* is a keep-alive request, and a *remote* is one of the addresses that the caller can connect to.
//!
//! # Guarantees
//! - A remote that *fails* is retried with exponential back-off from 1 s to 8 s (both configurable), so that
//!   a peer that is down or overloaded sees no reconnect storm. The connect timeout equals the current
//!   back-off, but is at least one second.
//! - Leaving a healthy remote that is *no longer suitable* (a former leader, for example) causes no back-off.
//!   After [`graceful_reconnect`](Reconnect::graceful_reconnect), each remote can be tried once before the
//!   back-off starts at its minimum. Use [`force_reconnect`](Reconnect::force_reconnect) for an unhealthy
//!   peer; it increases the back-off.
//! - A peer that sends nothing for the probe interval is probed, and disconnected after a second interval.
//!   Neither happens until the caller has tried to receive after the timer expired, so a busy caller does not
//!   disconnect a healthy peer.
//! - No decision depends on timestamps from an earlier connection.
//! - At most one action is due at a time, and [`next_deadline`](Reconnect::next_deadline) returns when. That
//!   deadline is at or before `now` if and only if [`run`](Reconnect::run) would return an action.
//! - No input causes a panic, including values up to `u64::MAX`.
//!
//! # Values below one second
//! As in Open vSwitch, [`set_backoff`](Reconnect::set_backoff) and [`set_probe_interval`](Reconnect::set_probe_interval)
//! raise them to one second. For a shorter back-off, pass [`BackoffLimits::exact`] to
//! [`set_backoff_limits`](Reconnect::set_backoff_limits).
//!
//! # States
//! ```text
//!   Void --enable--> Backoff --connecting--> Connecting --connected--> Active <--activity-- Idle
//!                       ^                        |                       |   --run: Probe-->  |
//!                       |<----connect_failed-----+                       |                    |
//!                       |<----disconnected-------+-----------------------+--------------------+
//!                       |                        +----- force_reconnect -+--------------------+
//!                       |                        v
//!                       +<--disconnected-- Reconnect          Listening (passive) --connected--> Active
//! ```
//! [`State`] has the complete diagram.
//!
//! # Driving the machine
//! In each iteration, report new events, call [`run`](Reconnect::run), perform the action and report its
//! result. Then sleep until [`next_deadline`](Reconnect::next_deadline) or the next event. *Report a
//! disconnect before closing the connection*: unless the machine knows of it by the next `run`, it requests
//! the disconnect again.
//!
//! ```
//! use pontoon_reconnect::{Action, Reconnect, State};
//!
//! // A peer that refuses twice, then accepts and never sends data.
//! let (mut now, mut refusals, mut log) = (0, 2, Vec::new());
//! let mut link = Reconnect::new(now);
//! link.enable(now);
//! while now < 20_000 {
//!     match link.run(now) {
//!         Some(Action::Connect) => {
//!             link.connecting(now); // a real attempt would continue in the background
//!             if refusals > 0 {
//!                 refusals -= 1;
//!                 link.connect_failed(now);
//!                 log.push((now, "refused"));
//!             } else {
//!                 link.connected(now);
//!                 log.push((now, "connected"));
//!             }
//!         }
//!         Some(Action::Probe) => log.push((now, "probe")),
//!         Some(Action::Disconnect) => {
//!             link.disconnected(now); // then close it
//!             log.push((now, "dropped"));
//!         }
//!         None => {}
//!     }
//!     // A real loop also waits on the socket and reports `activity` when data arrives.
//!     now = link.next_deadline(now).expect("an enabled active machine always has a next step");
//!     link.receive_attempted(now);
//! }
//! assert_eq!(log[..3], [(0, "refused"), (1_000, "refused"), (3_000, "connected")]);
//! assert_eq!(log[3..5], [(8_000, "probe"), (13_000, "dropped")]);
//! assert_eq!(log[5..], [(17_000, "connected")]); // the connection had no activity, so the back-off grew
//! assert_eq!(link.state(), State::Active);
//! ```
//!
//! # With tokio
//! With the `tokio` feature, `driver::Driver` implements this loop for any connection type.
//!
//! # Source layout
//! | File | Contents |
//! |---|---|
//! | `state.rs` | the states, their diagram, and the three actions |
//! | `machine.rs` | [`Reconnect`]: inputs, deadlines, decisions |
//! | `backoff.rs` | [`BackoffLimits`]: back-off calculations |
//! | `stats.rs` | [`Stats`]: a snapshot of a machine's state and counters |
//! | `driver.rs` | the event loop for tokio (feature `tokio`) |
//! | `examples/reconnect-script.rs` | drives a machine from a script, for comparing implementations |
//!
//! # Non-goals
//! The machine does not open, read or close connections, resolve names, or choose between remotes; the caller
//! moves to the next remote on each `Connect`. It adds no jitter (the driver can), logs nothing and stores no
//! errors. One machine manages one connection, so use several machines for several connections.

#![cfg_attr(docsrs, feature(doc_cfg))]

mod backoff;
#[cfg(feature = "tokio")]
pub mod driver;
mod machine;
mod state;
mod stats;

pub use backoff::{BackoffLimits, DEFAULT_MAX_BACKOFF_MS, FLOOR_MS, connect_timeout_ms};
pub use machine::{DEFAULT_PROBE_INTERVAL_MS, ELECTION_RANGE_MS, JOINING_PROBE_INTERVAL_MS, Reconnect};
pub use state::{Action, State};
pub use stats::Stats;
