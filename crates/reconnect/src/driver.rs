//! An event loop that runs the reconnect state machine on tokio (feature `tokio`).
//!
//! The [`Driver`] decides *when* to connect, probe and disconnect; a [`Connector`] and its [`Connection`]s
//! implement *how*. The driver holds at most one connection or attempt, and drops it before starting the
//! next. It uses tokio's clock, so tests can run it with paused time.
//!
//! ```text
//!             +-- Driver::run -----------------------------+
//!  Handle --> | report what happened -> machine.run -> obey| --> Connector::connect, Connection::probe, drop
//!             | sleep until its deadline, or an event      | <-- the attempt's end, Connection::event
//!             +--------------------------------------------+
//! ```
//!
//! ```
//! use std::convert::Infallible;
//! use pontoon_reconnect::driver::{Connection, Driver, Event};
//!
//! /// Receives data once, then closes.
//! struct Wire(bool);
//! impl Connection for Wire {
//!     async fn event(&mut self) -> Event {
//!         if std::mem::replace(&mut self.0, true) { Event::Closed("end of file".into()) } else { Event::Activity }
//!     }
//!     fn probe(&mut self) {}
//! }
//!
//! # tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap().block_on(async {
//! let (driver, handle) = Driver::new(|| async { Ok::<_, Infallible>(Wire(false)) });
//! handle.set_max_tries(Some(3));
//! driver.run_until_disabled().await;
//! assert_eq!(handle.stats().successes, 3);
//! assert_eq!(handle.last_error().as_deref(), Some("end of file"));
//! # });
//! ```

use std::fmt;
use std::future::{Future, pending, poll_fn};
use std::pin::{Pin, pin};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use rand_xoshiro::SplitMix64;
use rand_xoshiro::rand_core::{Rng as _, SeedableRng as _};
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep_until};

use crate::backoff::BackoffLimits;
use crate::machine::Reconnect;
use crate::state::{Action, State};
use crate::stats::Stats;

/// A connection attempt in progress. Dropping it cancels the attempt.
pub type Attempt<C, E> = Pin<Box<dyn Future<Output = Result<C, E>> + Send>>;

/// Opens connections. Implemented for closures that return a future.
pub trait Connector: Send {
    /// The connection that a successful attempt returns.
    type Connection: Connection;
    /// The error of a failed attempt, reported by [`Handle::last_error`].
    type Error: fmt::Display + Send;

    /// Starts a connection attempt. This is called once per attempt, so choose the next address here if there
    /// are several. The driver enforces the connect timeout.
    fn connect(&mut self) -> Attempt<Self::Connection, Self::Error>;
}

impl<F, A, C, E> Connector for F
where
    F: FnMut() -> A + Send,
    A: Future<Output = Result<C, E>> + Send + 'static,
    C: Connection,
    E: fmt::Display + Send,
{
    type Connection = C;
    type Error = E;

    fn connect(&mut self) -> Attempt<C, E> {
        Box::pin(self())
    }
}

/// The driver's view of a connection: liveness and closure. Dropping the value must close the connection.
pub trait Connection: Send {
    /// Waits until the peer sends data or the connection ends. The implementation must either read from the
    /// peer itself or be notified immediately by the task that does. The driver times out a probe only after
    /// polling `event`.
    ///
    /// # Cancel safety
    /// Must be cancel safe. Whenever anything else wakes the driver, it drops the future and calls `event`
    /// again.
    fn event(&mut self) -> impl Future<Output = Event> + Send;

    /// Sends a keep-alive request without blocking. Report the peer's response as an [`Event::Activity`].
    fn probe(&mut self);
}

/// An event on a connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// Data arrived from the peer.
    Activity,
    /// The connection was closed, for the given reason.
    Closed(String),
    /// The peer is healthy but no longer the right one, for example because it lost leadership. The driver
    /// disconnects and makes up to `remotes` attempts without back-off. Use this only if the peer was
    /// suitable before.
    Unsuitable {
        /// The number of addresses that the connector can try.
        remotes: u64,
    },
    /// The peer violates the protocol or refuses service, for the given reason. The driver disconnects and
    /// backs off as after a failure.
    Sick(String),
}

/// Back-off jitter. Adds a random delay to each back-off, so that clients that lost their connections at the
/// same time do not reconnect at the same time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Jitter {
    /// Maximum random delay added to a back-off, in percent of that back-off. 0 disables jitter. Above 100,
    /// the added delay can exceed the back-off that the statistics report.
    pub percent: u32,
    /// Seed of the random number generator. Use a different one for each client.
    pub seed: u64,
}

/// The event loop that drives a reconnect state machine and its connection; see the [module
/// documentation](self).
pub struct Driver<C: Connector> {
    connector: C,
    shared: Arc<Shared>,
    jitter: Option<Jitter>,
    /// Earliest time of the next connection attempt, including jitter, in milliseconds since
    /// `Shared::origin`.
    not_before: u64,
}

impl<C: Connector> fmt::Debug for Driver<C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Driver").field("stats", &self.shared.stats()).field("jitter", &self.jitter).finish()
    }
}

/// Controls and inspects a driver from any thread. A handle does not keep the driver alive, and dropping it
/// does not stop the driver.
#[derive(Clone)]
pub struct Handle {
    shared: Arc<Shared>,
}

impl fmt::Debug for Handle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Handle")
            .field("stats", &self.stats())
            .field("last_error", &self.last_error())
            .finish()
    }
}

/// State that the driver and its handles share. The lock is never held across an await.
struct Shared {
    origin: Instant,
    inner: Mutex<Inner>,
    /// Wakes the event loop after a handle has changed the machine.
    changed: Notify,
    state: watch::Sender<State>,
}

struct Inner {
    machine: Reconnect,
    last_error: Option<Arc<str>>,
}

enum Phase<C: Connector> {
    Closed,
    Attempting(Attempt<C::Connection, C::Error>),
    Open(C::Connection),
}

enum Outcome<C: Connector> {
    Attempted(Result<C::Connection, C::Error>),
    Event(Event),
}

impl<C: Connector> Phase<C> {
    /// Waits for the result of the connection attempt, or for an event on the open connection. Cancel safe:
    /// the attempt resumes and no event is lost.
    async fn next(&mut self) -> Outcome<C> {
        match self {
            Self::Closed => pending().await,
            Self::Attempting(attempt) => Outcome::Attempted(attempt.await),
            Self::Open(connection) => Outcome::Event(connection.event().await),
        }
    }
}

impl Shared {
    fn now(&self) -> u64 {
        u64::try_from(self.origin.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        // Ignore poisoning: a panic elsewhere cannot leave the machine in an invalid state.
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn stats(&self) -> Stats {
        let now = self.now();
        self.lock().machine.stats(now)
    }

    fn update(&self, change: impl FnOnce(&mut Inner, u64)) {
        let now = self.now();
        let mut inner = self.lock();
        change(&mut inner, now);
        self.publish(&inner);
        drop(inner);
        self.changed.notify_one();
    }

    fn publish(&self, inner: &Inner) {
        let state = inner.machine.state();
        self.state.send_if_modified(|shown| std::mem::replace(shown, state) != state);
    }
}

impl Handle {
    /// Resumes connection attempts after the reconnect state machine was disabled.
    pub fn enable(&self) {
        self.shared.update(|inner, now| inner.machine.enable(now));
    }

    /// Closes any connection or attempt, and makes no new one until [`enable`](Self::enable).
    pub fn disable(&self) {
        self.shared.update(|inner, now| inner.machine.disable(now));
    }

    /// Disconnects from an unhealthy peer and backs off; see [`Reconnect::force_reconnect`]. `reason` is kept
    /// as the last error.
    pub fn force_reconnect(&self, reason: &str) {
        self.shared.update(|inner, now| {
            inner.machine.force_reconnect(now);
            inner.last_error = Some(reason.into());
        });
    }

    /// Leaves a healthy peer, and allows `remotes` attempts without back-off; see
    /// [`Reconnect::graceful_reconnect`].
    pub fn graceful_reconnect(&self, remotes: u64) {
        self.shared.update(|inner, now| inner.machine.graceful_reconnect(now, remotes));
    }

    /// Sets the back-off limits unchanged, also below one second; see [`Reconnect::set_backoff_limits`].
    pub fn set_backoff_limits(&self, limits: BackoffLimits) {
        self.shared.update(|inner, _| inner.machine.set_backoff_limits(limits));
    }

    /// Sets the minimum and maximum back-off, each raised to at least one second; see [`Reconnect::set_backoff`].
    pub fn set_backoff(&self, min_ms: u64, max_ms: u64) {
        self.shared.update(|inner, _| inner.machine.set_backoff(min_ms, max_ms));
    }

    /// Sets the number of consecutive attempts without back-off; see [`Reconnect::set_free_tries`].
    pub fn set_free_tries(&self, free_tries: u64) {
        self.shared.update(|inner, _| inner.machine.set_free_tries(free_tries));
    }

    /// Limits the number of remaining connection attempts; see [`Reconnect::set_max_tries`].
    pub fn set_max_tries(&self, max_tries: Option<u64>) {
        self.shared.update(|inner, _| inner.machine.set_max_tries(max_tries));
    }

    /// Sets the idle time before a keep-alive probe, raised to at least one second; see
    /// [`Reconnect::set_probe_interval`].
    pub fn set_probe_interval(&self, interval_ms: u64) {
        self.shared.update(|inner, _| inner.machine.set_probe_interval(interval_ms));
    }

    /// Derives the keep-alive interval from a Raft election timeout; see
    /// [`Reconnect::set_probe_for_election_timer`].
    pub fn set_probe_for_election_timer(&self, election_timer_ms: u64) {
        self.shared.update(|inner, _| inner.machine.set_probe_for_election_timer(election_timer_ms));
    }

    /// Sets the long keep-alive interval for a replica that is joining its group; see
    /// [`Reconnect::set_probe_for_joining`].
    pub fn set_probe_for_joining(&self) {
        self.shared.update(|inner, _| inner.machine.set_probe_for_joining());
    }

    /// Returns a snapshot of the machine's statistics.
    #[must_use]
    pub fn stats(&self) -> Stats {
        self.shared.stats()
    }

    /// Returns the reason why the last attempt or connection ended. A later success does not clear it.
    #[must_use]
    pub fn last_error(&self) -> Option<Arc<str>> {
        self.shared.lock().last_error.clone()
    }

    /// Subscribes to the machine's state. The receiver may miss short-lived states.
    #[must_use]
    pub fn states(&self) -> watch::Receiver<State> {
        self.shared.state.subscribe()
    }
}

impl<C: Connector> Driver<C> {
    /// Creates a driver and a handle for configuring and controlling it. The driver does nothing until it is run.
    ///
    /// # Panics
    /// Panics outside a tokio runtime that has the time driver enabled.
    pub fn new(connector: C) -> (Self, Handle) {
        let shared = Arc::new(Shared {
            origin: Instant::now(),
            inner: Mutex::new(Inner { machine: Reconnect::new(0), last_error: None }),
            changed: Notify::new(),
            state: watch::Sender::new(State::Void),
        });
        let handle = Handle { shared: Arc::clone(&shared) };
        (Self { connector, shared, jitter: None, not_before: 0 }, handle)
    }

    /// Adds jitter to each back-off. The default is no jitter.
    #[must_use]
    pub fn with_jitter(mut self, jitter: Jitter) -> Self {
        self.jitter = Some(jitter);
        self
    }

    /// Enables the machine and drives it forever.
    ///
    /// # Cancel safety
    /// Dropping the future closes the connection or attempt and stops the driver permanently.
    pub async fn run(mut self) {
        self.shared.update(|inner, now| inner.machine.enable(now));
        let mut phase = Phase::Closed;
        loop {
            self.iterate(&mut phase).await;
        }
    }

    /// Like [`run`](Self::run), but returns once the machine is disabled, either by [`Handle::disable`] or
    /// because no tries are left.
    ///
    /// # Cancel safety
    /// As for [`run`](Self::run).
    pub async fn run_until_disabled(mut self) {
        self.shared.update(|inner, now| inner.machine.enable(now));
        let mut phase = Phase::Closed;
        while self.shared.lock().machine.is_enabled() {
            self.iterate(&mut phase).await;
        }
    }

    /// One loop iteration: performs the state machine's due actions, waits for a connection event or the
    /// deadline, and reports the result to the state machine.
    async fn iterate(&mut self, phase: &mut Phase<C>) {
        let deadline = self.perform_actions(phase);
        let sleep = async {
            match deadline {
                // A deadline too distant to represent never fires.
                Some(at) => match self.shared.origin.checked_add(Duration::from_millis(at)) {
                    Some(at) => sleep_until(at).await,
                    None => pending().await,
                },
                None => pending().await,
            }
        };
        let shared = Arc::clone(&self.shared);
        let mut received_at = None;
        let happened = {
            let mut next = pin!(phase.next());
            let next = poll_fn(|context| {
                // Read the clock before polling the connection, so that a keep-alive response that arrives
                // while this task is descheduled does not count as late.
                received_at = Some(shared.now());
                next.as_mut().poll(context)
            });
            tokio::select! {
                biased;
                happened = next => Some(happened),
                () = shared.changed.notified() => None,
                () = sleep => None,
            }
        };
        let now = shared.now();
        if let Some(received_at) = received_at {
            shared.lock().machine.receive_attempted(received_at);
        }
        let state = shared.lock().machine.state();
        match happened {
            None => {}
            // A `Handle` disabled the state machine during the connection attempt, so discard the attempt's
            // result.
            Some(Outcome::Attempted(_)) if state != State::Connecting => *phase = Phase::Closed,
            Some(Outcome::Event(_)) if !state.is_connected() => {}
            Some(Outcome::Attempted(Ok(connection))) => {
                *phase = Phase::Open(connection);
                self.report(now, None, Reconnect::connected);
            }
            Some(Outcome::Attempted(Err(error))) => {
                *phase = Phase::Closed;
                self.report(now, Some(error.to_string()), Reconnect::connect_failed);
            }
            Some(Outcome::Event(Event::Activity)) => self.report(now, None, Reconnect::activity),
            Some(Outcome::Event(Event::Closed(reason))) => {
                *phase = Phase::Closed;
                self.report(now, Some(reason), Reconnect::disconnected);
            }
            Some(Outcome::Event(Event::Unsuitable { remotes })) => {
                self.report(now, Some("the remote is no longer suitable".to_owned()), |machine, now| {
                    machine.graceful_reconnect(now, remotes);
                });
            }
            Some(Outcome::Event(Event::Sick(reason))) => {
                self.report(now, Some(reason), Reconnect::force_reconnect);
            }
        }
    }

    /// Performs the state machine's actions (connect, probe, disconnect) until none is due. Returns the next
    /// deadline.
    fn perform_actions(&mut self, phase: &mut Phase<C>) -> Option<u64> {
        loop {
            let shared = Arc::clone(&self.shared);
            let now = shared.now();
            let mut inner = shared.lock();
            // A `Handle` may have disabled the state machine, and possibly re-enabled it, since the last
            // iteration. Drop any connection or attempt from before that.
            if matches!(inner.machine.state(), State::Void | State::Backoff) {
                *phase = Phase::Closed;
            }
            if inner.machine.state() == State::Void {
                self.not_before = 0;
            }
            if inner.machine.state() == State::Backoff && now < self.not_before {
                return Some(self.not_before.max(inner.machine.next_deadline(now)?));
            }
            match inner.machine.run(now) {
                None => {
                    let deadline = inner.machine.next_deadline(now);
                    // No action is due. Before waiting for the deadline, notify subscribers if the connection
                    // state differs from the one last published.
                    shared.publish(&inner);
                    return deadline;
                }
                Some(Action::Connect) => {
                    inner.machine.connecting(now);
                    shared.publish(&inner);
                    drop(inner);
                    *phase = Phase::Attempting(self.connector.connect());
                }
                Some(Action::Disconnect) => {
                    let stats = inner.machine.stats(now);
                    let reason = match stats.state {
                        State::Connecting => Some(format!("no connection within {} ms", stats.state_ms)),
                        State::Idle => Some(format!("no response to a probe within {} ms", stats.state_ms)),
                        // The code that requested the disconnect has already recorded the reason.
                        _ => None,
                    };
                    drop(inner);
                    self.report(now, reason, Reconnect::disconnected);
                    *phase = Phase::Closed;
                }
                Some(Action::Probe) => {
                    shared.publish(&inner);
                    drop(inner);
                    if let Phase::Open(connection) = phase {
                        connection.probe();
                    }
                }
            }
        }
    }

    /// Reports an event to the state machine by calling `fact`, and records `reason` as the last error. If
    /// that starts a back-off, also computes its jitter.
    fn report(&mut self, now: u64, reason: Option<String>, fact: impl FnOnce(&mut Reconnect, u64)) {
        let mut inner = self.shared.lock();
        let waited = inner.machine.state() == State::Backoff;
        fact(&mut inner.machine, now);
        if let Some(reason) = reason {
            inner.last_error = Some(reason.into());
        }
        if let (State::Backoff, false, Some(jitter)) = (inner.machine.state(), waited, &mut self.jitter) {
            let backoff_ms = inner.machine.backoff_ms();
            self.not_before = now.saturating_add(backoff_ms).saturating_add(jitter.delay_ms(backoff_ms));
        }
        self.shared.publish(&inner);
    }
}

impl Jitter {
    /// Returns a random delay of up to `percent` of `backoff_ms`. Uses SplitMix64 with `seed` as its state.
    fn delay_ms(&mut self, backoff_ms: u64) -> u64 {
        let mut generator = SplitMix64::seed_from_u64(self.seed);
        let z = generator.next_u64();
        self.seed = u64::from_le_bytes(generator.state());
        let most = u128::from(backoff_ms) * u128::from(self.percent) / 100;
        // Multiply and take the upper 64 bits to map `z` uniformly onto `0..=most`.
        u64::try_from((u128::from(z) * (most.min(u128::from(u64::MAX)) + 1)) >> 64).unwrap_or(u64::MAX)
    }
}
