//! The task of one outbound lane (peer connection). It runs the reconnect state machine, owns the connection
//! and reports lost messages.

use std::future::pending;
use std::panic::AssertUnwindSafe;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::FutureExt as _;
use pontoon_proto::peer::v1 as pb;
use pontoon_reconnect::{Action, Reconnect, State};
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::Status;

use crate::api::{ProposalOutcome, ProposalReply};
use crate::inbound::handshake;
use crate::outbound::dial::{self, DialError, Session};
use crate::outbound::frame_builder::{FrameLimits, FrameStream};
use crate::outbound::lane::{Challenge, OutboundLane, PublishedStatus, Requests, lock};
use crate::shared::{FRAME_SLACK_BYTES, Shared};
use crate::status::{Lane, LinkErrorKind};

/// Number of connection attempts without back-off after a stable connection ends or the peer is seen to be
/// up. Spaced by [`ATTEMPT_INTERVAL_MIN`], they cover a typical process restart.
const ATTEMPTS_WITHOUT_BACKOFF: u64 = 10;

/// Minimum time between the starts of two connection attempts. Otherwise a port that refuses connections
/// would use up all attempts without back-off within a millisecond.
const ATTEMPT_INTERVAL_MIN: Duration = Duration::from_millis(150);

/// The longest back-off under [`Transport::redial_every_second`](crate::Transport::redial_every_second).
const REDIAL_BACKOFF_MAX_MS: u64 = 1000;

/// A connection that has lasted this long counts as stable. The first few reconnection attempts skip the
/// back-off only after a stable connection breaks.
const STABLE_SESSION_MIN: Duration = Duration::from_secs(1);

/// A timer that fires this late indicates that the process was suspended. Pending replies must then be read before a
/// probe counts as timed out.
const TIMER_DELAY_MAX: Duration = Duration::from_millis(200);

/// A busy control lane needs no keep-alive probes. It is probed at this interval to measure its round-trip time.
const ROUND_TRIP_INTERVAL: Duration = Duration::from_secs(5);

type Attempt = Pin<Box<dyn Future<Output = Result<Session, DialError>> + Send>>;

/// Delay before the task restarts after a panic.
const PANIC_RESTART_DELAY: Duration = Duration::from_secs(1);

/// Maintains the connection until `stop`. The task restarts after a panic, because nothing else would ever
/// dial that peer again.
pub(crate) async fn run(shared: Arc<Shared>, lane: Arc<OutboundLane>, stop: CancellationToken) {
    loop {
        let once = run_once(Arc::clone(&shared), Arc::clone(&lane), &stop);
        if AssertUnwindSafe(once).catch_unwind().await.is_ok() {
            return;
        }
        tracing::error!(store = %lane.store, lane = %lane.lane, "a peer connection's task panicked; restarting it");
        tokio::select! {
            biased;
            () = stop.cancelled() => {}
            () = tokio::time::sleep(PANIC_RESTART_DELAY) => {}
        }
    }
}

async fn run_once(shared: Arc<Shared>, lane: Arc<OutboundLane>, stop: &CancellationToken) {
    let timer = shared.election_timer.subscribe();
    let mut driver = Driver {
        machine: Reconnect::new(0),
        origin: Instant::now(),
        timer,
        attempt: None,
        session: None,
        attempt_started: None,
        session_started: Instant::now(),
        pings: 0,
        probed: None,
        awaits_reply: false,
        measured_at: None,
        challenged: None,
        reports_refusal: false,
        shared,
        lane,
    };
    driver.run(stop).await;
    let was_up = driver.session.take().is_some();
    driver.lane.queue.retire();
    driver.lane.close_call_sockets();
    lock(&driver.lane.published).connected = false;
    driver.report();
    if was_up && driver.lane.lane == Lane::Control {
        driver.shared.inbound.link_down(driver.lane.store, false);
    }
}

struct Driver {
    shared: Arc<Shared>,
    lane: Arc<OutboundLane>,
    machine: Reconnect,
    /// Time zero of the millisecond clock that the reconnect state machine uses.
    origin: Instant,
    /// The election timer in milliseconds.
    timer: watch::Receiver<u64>,
    attempt: Option<Attempt>,
    session: Option<Session>,
    attempt_started: Option<Instant>,
    session_started: Instant,
    pings: u64,
    /// The ping number and send time of the last unanswered probe.
    probed: Option<(u64, Instant)>,
    /// Whether nothing has arrived since a probe was sent.
    awaits_reply: bool,
    /// The time at which the latest probe on the current stream returned.
    measured_at: Option<Instant>,
    /// Set while checking whether two live processes have the same store id. Holds the number of a ping sent
    /// to the connected process, and the id of the process that appeared later. A reply to that ping proves
    /// that both were alive at the same time.
    challenged: Option<(u64, u64)>,
    /// Set after the connection has broken, until the application is notified that the peer process is dead.
    /// That notification is sent if a dial is refused while this is set.
    reports_refusal: bool,
}

enum Event {
    Stop,
    Attempt(Box<Result<Session, DialError>>),
    Reply(Result<Option<pb::LaneReply>, Status>),
    Request,
    ElectionTimer,
    Time,
}

impl Driver {
    fn now(&self) -> u64 {
        u64::try_from(self.origin.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    async fn run(&mut self, stop: &CancellationToken) {
        self.machine.set_free_tries(ATTEMPTS_WITHOUT_BACKOFF);
        self.machine.set_probe_for_election_timer(*self.timer.borrow_and_update());
        self.machine.enable(0);
        self.publish(|_| {});
        loop {
            let now = self.now();
            let mut pause = None;
            match self.machine.run(now) {
                Some(Action::Connect) => {
                    pause = self
                        .attempt_started
                        .map(|t| t + ATTEMPT_INTERVAL_MIN)
                        .filter(|t| *t > Instant::now());
                    if pause.is_none() {
                        self.start_attempt(now);
                        continue;
                    }
                }
                Some(Action::Disconnect) => {
                    self.drop_connection(now);
                    continue;
                }
                Some(Action::Probe) => {
                    self.probe();
                    continue;
                }
                None => {}
            }
            let wake = pause.or_else(|| {
                self.machine.next_deadline(now).map(|at| self.origin + Duration::from_millis(at))
            });
            match self.next_event(stop, wake).await {
                Event::Stop => return,
                Event::Attempt(result) => self.attempt_ended(*result),
                Event::Reply(Ok(Some(reply))) => self.replied(&reply),
                Event::Reply(Ok(None)) => {
                    self.session_over(LinkErrorKind::Broken, "the peer ended the stream".to_owned());
                }
                Event::Reply(Err(status)) => {
                    self.session_over(LinkErrorKind::Broken, status.message().to_owned());
                }
                Event::Request => self.requested(),
                Event::ElectionTimer => {
                    let millis = *self.timer.borrow_and_update();
                    self.machine.set_probe_for_election_timer(millis);
                    self.publish(|_| {});
                }
                Event::Time => {
                    if wake.is_some_and(|at| at.elapsed() > TIMER_DELAY_MAX) && self.session.is_some() {
                        tokio::time::sleep(Duration::from_millis(20)).await;
                    } else {
                        // Tell the reconnect state machine that no reply is waiting to be read, so that it
                        // may time out a keep-alive probe. `select!` polled for replies before it polled the
                        // timer.
                        self.machine.receive_attempted(self.now());
                    }
                }
            }
        }
    }

    async fn next_event(&mut self, stop: &CancellationToken, wake: Option<Instant>) -> Event {
        let (attempt, session) = (&mut self.attempt, &mut self.session);
        tokio::select! {
            biased;
            () = stop.cancelled() => Event::Stop,
            result = async {
                match attempt {
                    Some(attempt) => attempt.await,
                    None => pending().await,
                }
            } => Event::Attempt(Box::new(result)),
            reply = async {
                match session {
                    Some(session) => session.replies.message().await,
                    None => pending().await,
                }
            } => Event::Reply(reply),
            () = self.lane.notify.notified() => Event::Request,
            Ok(()) = self.timer.changed() => Event::ElectionTimer,
            () = async {
                match wake {
                    Some(at) => tokio::time::sleep_until(at).await,
                    None => pending().await,
                }
            } => Event::Time,
        }
    }

    fn start_attempt(&mut self, now: u64) {
        self.machine.connecting(now);
        self.attempt_started = Some(Instant::now());
        let limits = &self.shared.config.limits;
        let epoch = self.lane.queue.begin(self.shared.hello(self.lane.store, self.lane.lane));
        let frames = FrameStream::new(
            Arc::clone(&self.lane.queue),
            epoch,
            Arc::clone(&self.shared.entries),
            FrameLimits {
                target: match self.lane.lane {
                    Lane::Control => limits.batch_bytes / 4,
                    Lane::Log | Lane::Snapshot => limits.batch_bytes,
                },
                several: limits.frame_bytes_max,
                single: limits.message_bytes_max.saturating_sub(FRAME_SLACK_BYTES),
            },
        );
        let frames =
            frames.reporting((self.lane.lane == Lane::Control).then(|| Arc::clone(&self.shared.reports)));
        let address = self.shared.names.get(&lock(&self.lane.published).address);
        let (shared, store) = (Arc::clone(&self.shared), self.lane.store);
        self.attempt = Some(Box::pin(async move {
            let session = dial::open_lane(address, &shared.config, store, frames).await?;
            let not_admitted = |reason| DialError::NotAdmitted { store, reason };
            handshake::check_no_duplicate(&shared, store, session.claim)
                .map_err(|(_, reason)| not_admitted(reason))?;
            let met = shared.meet(store, session.claim).await;
            met.map_err(|rejection| not_admitted(rejection.reason))?;
            Ok(session)
        }));
    }

    fn attempt_ended(&mut self, result: Result<Session, DialError>) {
        self.attempt = None;
        let now = self.now();
        let result = result.and_then(|session| self.check_release(&session).map(|()| session));
        match result {
            Ok(session) => {
                self.machine.connected(now);
                if self.lane.lane == Lane::Control {
                    // Report the peer's feature bits before any message is exchanged with it.
                    self.shared.inbound.features(self.lane.store, session.features);
                }
                // Open the send queue before calling `link_up`, so that this application callback can send
                // messages.
                self.lane.queue.opened(session.features, session.credit);
                self.session_started = Instant::now();
                self.reports_refusal = false;
                let (name, clock) = (session.name.clone(), session.clock_ms.map(|ms| (ms, Instant::now())));
                self.session = Some(session);
                self.publish(|published| (published.name, published.clock) = (name, clock));
                tracing::debug!(store = %self.lane.store, lane = %self.lane.lane, "link up");
                if self.lane.lane == Lane::Control {
                    self.shared.inbound.link_up(self.lane.store);
                }
            }
            Err(error) => {
                self.machine.connect_failed(now);
                // If the peer rejected this store permanently, shut down all connections before publishing
                // the status. Code that sees the failed attempt must find them already shut down.
                match &error {
                    DialError::Fenced { reason } => self.shared.fence(self.lane.store, reason.clone(), false),
                    DialError::Removed { reason } => self.shared.fence(self.lane.store, reason.clone(), true),
                    _ => {}
                }
                self.attempt_failed(&error);
            }
        }
    }

    /// Checks the peer's release, and publishes the result for the connections that have no handshake of their own.
    fn check_release(&self, session: &Session) -> Result<(), DialError> {
        let checked = self.shared.check_release(&session.name, session.features);
        lock(&self.lane.published).refused_release = checked.clone().err();
        checked.map_err(DialError::Release)
    }

    fn attempt_failed(&mut self, error: &DialError) {
        // A peer with a stale registry finds this store only by its calls, so it is dialled as often as a stopped one.
        let is_vacant = matches!(error.kind(), LinkErrorKind::Refused | LinkErrorKind::Unreachable)
            || matches!(error, DialError::Unknown { .. });
        if is_vacant
            && self.lane.lane == Lane::Control
            && self.shared.redials_every_second.load(Ordering::Relaxed)
        {
            // This shortens only the current back-off. After other errors it must grow, because it is also the connect
            // timeout.
            self.machine.set_backoff(0, REDIAL_BACKOFF_MAX_MS);
            self.machine.set_backoff(0, 0);
        }
        // A peer that rejects the handshake is alive, and responds to calls or rejects them itself.
        if error.kind() != LinkErrorKind::Rejected {
            self.lane.close_call_sockets();
        }
        self.lane.queue.close();
        self.report();
        if matches!(error, DialError::ConnectionRefused { .. }) && std::mem::take(&mut self.reports_refusal) {
            self.shared.inbound.link_down(self.lane.store, true);
        }
        if let Some(left_out) = self.lane.log_failed.allow() {
            tracing::warn!(store = %self.lane.store, lane = %self.lane.lane, %error, left_out, "cannot reach a store");
        }
        self.publish(|published| published.last_error = Some((error.kind(), error.to_string())));
    }

    fn probe(&mut self) {
        self.pings += 1;
        self.lane.queue.ping(self.pings);
        self.probed = Some((self.pings, Instant::now()));
        if !std::mem::replace(&mut self.awaits_reply, true) {
            lock(&self.lane.published).unanswered_since = Some(Instant::now());
        }
    }

    fn replied(&mut self, reply: &pb::LaneReply) {
        self.machine.activity(self.now());
        if std::mem::take(&mut self.awaits_reply) {
            lock(&self.lane.published).unanswered_since = None;
        }
        self.lane.queue.acknowledged(reply.received_frames);
        if let Some(credit) = reply.credit {
            self.lane.queue.credited(credit);
        }
        if let Some(clock_ms) = reply.clock_ms {
            lock(&self.lane.published).clock = Some((clock_ms, Instant::now()));
        }
        if let Some((_, at)) = self.probed.take_if(|(ping, _)| reply.pong.is_some_and(|pong| pong >= *ping)) {
            let round_trip = at.elapsed();
            self.lane.round_trips.record(round_trip);
            self.measured_at = Some(Instant::now());
            lock(&self.lane.published).round_trip = Some(round_trip);
            if self.lane.lane == Lane::Control {
                self.shared.reports.measured(self.lane.store, round_trip);
            }
        }
        if self.lane.lane == Lane::Control
            && self.probed.is_none()
            && self.measured_at.is_none_or(|at| at.elapsed() >= ROUND_TRIP_INTERVAL)
        {
            self.probe();
        }
        if let Some((ping, second)) = self.challenged
            && reply.pong.is_some_and(|pong| pong >= ping)
        {
            self.challenged = None;
            self.shared.acceptor.mark_duplicate(self.lane.store, second);
        }
    }

    /// Drops the connection or the connection attempt when the reconnect state machine requests it: after a
    /// connect timeout, a probe timeout or a forced reconnection.
    fn drop_connection(&mut self, now: u64) {
        let state = self.machine.state();
        if self.attempt.take().is_some() {
            let idle_limit = self.attempt_started.map(|t| t.elapsed()).unwrap_or_default();
            self.machine.disconnected(now);
            self.attempt_failed(&match state {
                State::Reconnect => DialError::Replaced,
                _ => DialError::TimedOut(idle_limit),
            });
            return;
        }
        let (kind, why) = match state {
            State::Idle => (
                LinkErrorKind::Silent,
                "keep-alive probe timed out: the peer is down, stalled or not reading",
            ),
            _ => (LinkErrorKind::Replaced, "dropped to reconnect: the peer has restarted or moved"),
        };
        self.session_over(kind, why.to_owned());
    }

    fn session_over(&mut self, kind: LinkErrorKind, why: String) {
        self.session = None;
        self.probed = None;
        self.awaits_reply = false;
        self.measured_at = None;
        self.challenged = None;
        self.lane.queue.close();
        if self.session_started.elapsed() >= STABLE_SESSION_MIN {
            self.machine.set_free_tries(ATTEMPTS_WITHOUT_BACKOFF);
        }
        self.machine.disconnected(self.now());
        if let Some(left_out) = self.lane.log_down.allow() {
            tracing::info!(store = %self.lane.store, lane = %self.lane.lane, why, left_out, "link down");
        }
        self.publish(|published| {
            published.disconnections += 1;
            published.round_trip = None;
            published.unanswered_since = None;
            published.clock = None;
            published.last_error = Some((kind, why));
        });
        // A stream that has merely broken says nothing about the peer's other connections. The next attempt does.
        if kind != LinkErrorKind::Broken {
            self.lane.close_call_sockets();
        }
        // Report lost messages only after publishing the status. An application that reacts by waiting for
        // the connection must not see the old one as still up.
        self.report();
        if self.lane.lane == Lane::Control {
            self.shared.reports.broke(self.lane.store, Instant::now());
            if kind == LinkErrorKind::Silent {
                self.shared.reports.timed_out(self.lane.store, Instant::now());
            }
            self.reports_refusal = true;
            self.shared.inbound.link_down(self.lane.store, false);
        }
    }

    fn requested(&mut self) {
        self.report();
        if let Some(Err(error)) = self.session.as_ref().map(|session| self.check_release(session)) {
            self.session_over(error.kind(), error.to_string());
        }
        let Requests { address, heard, challenge, probe } = std::mem::take(&mut *lock(&self.lane.requests));
        if probe && self.session.is_some() && self.probed.is_none() {
            self.probe();
        }
        if let (Some(session), Some(Challenge { first, second })) = (&self.session, challenge)
            && session.incarnation == first
            && self.challenged.is_none()
        {
            self.pings += 1;
            self.lane.queue.ping(self.pings);
            self.challenged = Some((self.pings, second));
        }
        let now = self.now();
        let moved = address.is_some();
        if let Some(address) = address {
            lock(&self.lane.published).address = address;
        }
        let restarted = match (&self.session, heard) {
            (Some(session), Some(incarnation)) => session.incarnation != incarnation,
            _ => false,
        };
        let last_error = lock(&self.lane.published).last_error.as_ref().map(|(kind, _)| *kind);
        // An attempt that began while the peer was silent has lost its packets, and would take seconds to repeat them.
        let returned =
            heard.is_some() && matches!(last_error, Some(LinkErrorKind::Silent | LinkErrorKind::TimedOut));
        match self.machine.state() {
            State::Active | State::Idle if moved || restarted => {
                self.machine.graceful_reconnect(now, ATTEMPTS_WITHOUT_BACKOFF);
            }
            State::Connecting if moved || returned => {
                self.machine.graceful_reconnect(now, ATTEMPTS_WITHOUT_BACKOFF);
            }
            State::Backoff if moved || heard.is_some() => {
                // Disabling and enabling the reconnect state machine resets its back-off and starts a
                // connection attempt immediately.
                self.machine.disable(now);
                self.machine.set_free_tries(ATTEMPTS_WITHOUT_BACKOFF);
                self.machine.enable(now);
            }
            _ => {}
        }
    }

    /// Reports lost messages to the application.
    fn report(&self) {
        let events = self.lane.queue.events();
        if !events.not_sent.is_empty() {
            let replies = events.not_sent.into_iter().map(|(group, id, term, number)| ProposalReply {
                group,
                id,
                term,
                number,
                outcome: ProposalOutcome::NotSent,
            });
            self.shared.inbound.proposal_replies(self.lane.store, replies.collect());
        }
        if !events.unreachable.is_empty() {
            self.shared.inbound.unreachable(self.lane.store, events.unreachable);
        }
    }

    /// Applies `change` to the connection's published status, and updates that status from the reconnect
    /// state machine.
    fn publish(&self, change: impl FnOnce(&mut PublishedStatus)) {
        let stats = self.machine.stats(self.now());
        let mut published = lock(&self.lane.published);
        if published.connected != stats.is_connected() {
            if published.connected {
                let connected = published.since.elapsed();
                published.connected_before += connected;
            }
            published.connected = stats.is_connected();
            published.since = Instant::now();
        }
        published.attempts = stats.attempts;
        published.successes = stats.successes;
        published.backoff = Duration::from_millis(stats.backoff_ms);
        published.probe_interval = Duration::from_millis(stats.probe_interval_ms);
        change(&mut published);
    }
}
