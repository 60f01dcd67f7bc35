//! The shared state of one outbound lane, which is the control or the log connection to one peer.
//! `lane_task.rs` drives it.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use pontoon_measure::Histogram;
use pontoon_measure::log_limit::LogLimit;
use pontoon_raft_core::types::StoreId;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::outbound::socket::KillOnDrop;
use crate::send_queue::{QueueLimits, QueueStatus, SendQueue};
use crate::status::{Direction, Lane, LinkErrorKind, LinkStatus};

/// Pending requests to the task that manages one outbound peer connection.
#[derive(Debug, Default)]
pub(crate) struct Requests {
    pub(crate) address: Option<String>,
    /// The id of a peer process that has just connected to this store, which shows that the peer is up.
    pub(crate) heard: Option<u64>,
    /// A request to check that the connected peer process is alive, because a second process claims the same
    /// store id.
    pub(crate) challenge: Option<Challenge>,
    /// A request to probe the peer, although the connection may not be idle.
    pub(crate) probe: bool,
}

/// A request to check whether the first of two processes with the same store id is alive.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Challenge {
    /// The random id (incarnation) of the peer process that is connected.
    pub(crate) first: u64,
    /// The random id (incarnation) of the process that appeared later with the same store id.
    pub(crate) second: u64,
}

/// The connection status, as last published by the task that manages the connection.
#[derive(Debug)]
pub(crate) struct PublishedStatus {
    pub(crate) address: String,
    pub(crate) name: String,
    pub(crate) connected: bool,
    pub(crate) since: Instant,
    pub(crate) attempts: u64,
    pub(crate) successes: u64,
    pub(crate) disconnections: u64,
    pub(crate) backoff: Duration,
    pub(crate) probe_interval: Duration,
    /// Total time for which this connection was up before its current stream.
    pub(crate) connected_before: Duration,
    pub(crate) last_error: Option<(LinkErrorKind, String)>,
    /// The reason why the peer's release is refused, until a handshake succeeds.
    pub(crate) refused_release: Option<String>,
    /// The round-trip time of the latest probe on the current stream.
    pub(crate) round_trip: Option<Duration>,
    /// The time of the oldest probe after which nothing has arrived on the current stream.
    pub(crate) unanswered_since: Option<Instant>,
    /// The peer's wall clock in its latest report on the current stream, and the time at which that arrived.
    pub(crate) clock: Option<(u64, Instant)>,
}

/// The state of one outbound peer connection that is shared between its task and the senders.
#[derive(Debug)]
pub(crate) struct OutboundLane {
    pub(crate) store: StoreId,
    pub(crate) lane: Lane,
    pub(crate) queue: Arc<SendQueue>,
    pub(crate) notify: Arc<Notify>,
    pub(crate) requests: Mutex<Requests>,
    pub(crate) published: Mutex<PublishedStatus>,
    /// Round-trip times of the probes.
    pub(crate) round_trips: Histogram,
    /// The sockets that carry calls to the peer. They have no probes of their own, and close when this connection finds the peer gone.
    call_sockets: Mutex<Vec<KillOnDrop>>,
    pub(crate) log_failed: LogLimit,
    pub(crate) log_down: LogLimit,
}

pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl OutboundLane {
    pub(crate) fn new(limits: &Arc<QueueLimits>, store: StoreId, lane: Lane, address: String) -> Self {
        let notify = Arc::new(Notify::new());
        Self {
            store,
            lane,
            queue: Arc::new(SendQueue::new(Arc::clone(limits), Arc::clone(&notify))),
            notify,
            requests: Mutex::default(),
            published: Mutex::new(PublishedStatus {
                address,
                name: String::new(),
                connected: false,
                since: Instant::now(),
                attempts: 0,
                successes: 0,
                disconnections: 0,
                backoff: Duration::ZERO,
                probe_interval: Duration::ZERO,
                connected_before: Duration::ZERO,
                last_error: None,
                refused_release: None,
                round_trip: None,
                unanswered_since: None,
                clock: None,
            }),
            round_trips: Histogram::default(),
            call_sockets: Mutex::default(),
            log_failed: LogLimit::default(),
            log_down: LogLimit::default(),
        }
    }

    /// Changes the address at which the peer is dialled.
    pub(crate) fn set_address(&self, address: String) {
        lock(&self.requests).address = Some(address);
        self.notify.notify_one();
    }

    /// Notifies the connection's task that the peer has just connected to this store, so the peer is up and
    /// can be dialled without back-off.
    pub(crate) fn heard(&self, incarnation: u64) {
        lock(&self.requests).heard = Some(incarnation);
        self.notify.notify_one();
    }

    /// Asks the connection's task to probe its peer process, because a second process with the same store id
    /// has appeared.
    pub(crate) fn challenge(&self, challenge: Challenge) {
        lock(&self.requests).challenge = Some(challenge);
        self.notify.notify_one();
    }

    pub(crate) fn request_probe(&self) {
        lock(&self.requests).probe = true;
        self.notify.notify_one();
    }

    /// Closes a socket at the next [`Self::close_call_sockets`].
    pub(crate) fn add_call_socket(&self, socket: KillOnDrop) {
        let mut sockets = lock(&self.call_sockets);
        sockets.retain(KillOnDrop::has_socket);
        sockets.push(socket);
    }

    /// Closes the sockets of the calls to the peer, which fails those calls.
    pub(crate) fn close_call_sockets(&self) {
        lock(&self.call_sockets).clear();
    }

    pub(crate) fn status(&self) -> LinkStatus {
        let QueueStatus {
            messages: queued_messages,
            bytes: queued_bytes,
            in_flight_bytes,
            delivered_bytes: _,
            large_bytes,
            credit_bytes,
            waits_for,
            counters,
        } = self.queue.status();
        let published = lock(&self.published);
        LinkStatus {
            store: self.store,
            name: published.name.clone(),
            address: published.address.clone(),
            direction: Direction::Outbound,
            lane: self.lane,
            connected: published.connected,
            since: published.since.elapsed(),
            connected_total: published.connected_before
                + if published.connected { published.since.elapsed() } else { Duration::ZERO },
            attempts: published.attempts,
            successes: published.successes,
            disconnections: published.disconnections,
            backoff: published.backoff,
            probe_interval: published.probe_interval,
            last_error: published.last_error.as_ref().map(|(_, why)| why.clone()),
            last_error_kind: published.last_error.as_ref().map(|(kind, _)| *kind),
            queued_messages,
            queued_bytes,
            in_flight_bytes,
            large_bytes,
            waits_for,
            disk_waits: Duration::ZERO,
            leads: 0,
            unprocessed_bytes: 0,
            credit_bytes,
            messages: counters.messages,
            frames: counters.frames,
            bytes: counters.bytes,
            cancelled: counters.cancelled,
            dropped: counters.dropped,
            refused_frames: 0,
        }
    }
}
