//! The table of inbound lanes (connections that peers have opened to this store), with the peer process and
//! the counters of each.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use pontoon_measure::log_limit::LogLimit;
use pontoon_platform::time::Instant;
use pontoon_raft_core::types::StoreId;
use tokio_util::sync::CancellationToken;

use crate::inbound::receive_budget::PeerShare;
use crate::status::{Direction, Lane, LinkErrorKind, LinkStatus};

/// Traffic counters of one inbound peer connection.
#[derive(Debug, Default)]
pub(crate) struct ReceiveCounters {
    pub(crate) messages: AtomicU64,
    pub(crate) frames: AtomicU64,
    pub(crate) bytes: AtomicU64,
    pub(crate) dropped: AtomicU64,
    pub(crate) refused_frames: AtomicU64,
    /// Buffered bytes of incomplete fragmented messages.
    pub(crate) partial_bytes: AtomicU64,
    /// How long the peer's log has been waiting for a disk sync, as the peer last reported; 0 if its disk is
    /// not stalled.
    pub(crate) disk_waits_ms: AtomicU64,
    /// The last of those reports that the application has received. It gets them only from an admitted peer.
    pub(crate) delivered_disk_waits_ms: AtomicU64,
    /// Whether the peer's disk is almost full, as last reported.
    pub(crate) disk_full: AtomicBool,
    /// The number of groups that the peer leads, as last reported.
    pub(crate) leads: AtomicU64,
    /// Arrival time of the last frame, in milliseconds since the transport started.
    last_frame_ms: AtomicU64,
}

impl ReceiveCounters {
    /// Records the arrival of a frame.
    pub(crate) fn heard(&self, now_ms: u64) {
        self.last_frame_ms.store(now_ms, Ordering::Relaxed);
    }
}

/// The state of one inbound lane (a peer's control, log or snapshot connection). It is kept when the peer
/// reconnects.
#[derive(Debug)]
pub(crate) struct InboundLane {
    pub(crate) name: String,
    pub(crate) advertise: String,
    /// The random id of the peer process that opened the current or last stream. It changes when the peer
    /// restarts.
    pub(crate) incarnation: u64,
    /// The connection attempt number from the handshake of the current or last stream. It orders the streams
    /// of one peer process.
    pub(crate) attempt: u64,
    /// The feature bits of that process.
    pub(crate) features: u64,
    /// Whether the peer process identified its data directory in the handshake.
    pub(crate) identified: bool,
    /// Cancelling this token closes all of the peer process's streams on this lane.
    pub(crate) stop_all: CancellationToken,
    /// Cancelling this token closes the peer's current inbound stream. Small snapshots run alongside that stream.
    pub(crate) stop: CancellationToken,
    /// The id of the current stream; `None` between streams.
    pub(crate) stream: Option<u64>,
    pub(crate) changed: Instant,
    /// Total time for which this connection was up before its current stream.
    pub(crate) connected_before: Duration,
    pub(crate) hellos: u64,
    pub(crate) disconnections: u64,
    pub(crate) last_error: Option<String>,
    pub(crate) counters: Arc<ReceiveCounters>,
}

/// The inbound connections of all peers. Only known peers get entries, so unknown clients cannot grow the
/// table.
#[derive(Debug, Default)]
pub(crate) struct Acceptor {
    pub(crate) lanes: Mutex<BTreeMap<(StoreId, Lane), InboundLane>>,
    pub(crate) shares: Mutex<BTreeMap<StoreId, Arc<PeerShare>>>,
    pub(crate) streams: AtomicU64,
    pub(crate) pending_handshakes: AtomicU64,
    /// For each store id, the last process that was proven a duplicate: it connected while another process
    /// with the same store id was alive.
    pub(crate) duplicates: Mutex<BTreeMap<StoreId, u64>>,
    pub(crate) refusals: LogLimit,
    pub(crate) bad_frames: LogLimit,
}

impl Acceptor {
    pub(crate) fn lock(&self) -> MutexGuard<'_, BTreeMap<(StoreId, Lane), InboundLane>> {
        self.lanes.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the process id (incarnation) of another live process that is connected as `store`, if there is
    /// one.
    pub(crate) fn other_process(
        &self,
        (now_ms, election_timer_ms): (u64, u64),
        lanes: &BTreeMap<(StoreId, Lane), InboundLane>,
        store: StoreId,
        incarnation: u64,
    ) -> Option<u64> {
        // A peer process counts as alive if it has sent a frame within this time. An idle one sends a
        // keep-alive probe after the election timeout plus one second, and another second is added as a
        // margin.
        let timeout_ms = election_timer_ms + 2000;
        [Lane::Control, Lane::Log].iter().find_map(|lane| {
            let other = lanes.get(&(store, *lane)).filter(|l| l.stream.is_some() && l.identified)?;
            let silent_ms = now_ms.saturating_sub(other.counters.last_frame_ms.load(Ordering::Relaxed));
            (other.incarnation != incarnation && silent_ms <= timeout_ms).then_some(other.incarnation)
        })
    }

    /// Marks the process `incarnation` as a duplicate, because another process with the same store id was
    /// still alive after its handshake.
    pub(crate) fn mark_duplicate(&self, store: StoreId, incarnation: u64) {
        tracing::warn!(%store, "two processes use the same store id; rejecting the later one permanently");
        self.duplicates.lock().unwrap_or_else(PoisonError::into_inner).insert(store, incarnation);
    }

    /// Closes all inbound streams from `store` and removes them from the table of inbound connections.
    pub(crate) fn close(&self, store: StoreId) {
        let mut lanes = self.lock();
        for lane in [Lane::Control, Lane::Log, Lane::Snapshot] {
            if let Some(lane) = lanes.remove(&(store, lane)) {
                lane.stop_all.cancel();
            }
        }
        drop(lanes);
        self.shares.lock().unwrap_or_else(PoisonError::into_inner).remove(&store);
    }

    pub(crate) fn statuses(&self) -> Vec<LinkStatus> {
        let shares = self.shares.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let lanes = self.lock();
        let load = |n: &AtomicU64| n.load(Ordering::Relaxed);
        let status = |(&(store, lane), known): (&(StoreId, Lane), &InboundLane)| LinkStatus {
            store,
            name: known.name.clone(),
            address: known.advertise.clone(),
            direction: Direction::Inbound,
            lane,
            connected: known.stream.is_some(),
            since: known.changed.elapsed(),
            connected_total: known.connected_before
                + if known.stream.is_some() { known.changed.elapsed() } else { Duration::ZERO },
            attempts: known.hellos,
            successes: known.hellos,
            disconnections: known.disconnections,
            backoff: Duration::ZERO,
            probe_interval: Duration::ZERO,
            last_error: known.last_error.clone(),
            last_error_kind: known.last_error.as_ref().map(|_| LinkErrorKind::Broken),
            queued_messages: 0,
            queued_bytes: 0,
            in_flight_bytes: 0,
            large_bytes: usize::try_from(load(&known.counters.partial_bytes)).unwrap_or(usize::MAX),
            waits_for: None,
            disk_waits: Duration::from_millis(load(&known.counters.disk_waits_ms)),
            leads: load(&known.counters.leads),
            unprocessed_bytes: shares.get(&store).map_or(0, |share| share.used()),
            credit_bytes: None,
            messages: load(&known.counters.messages),
            frames: load(&known.counters.frames),
            bytes: load(&known.counters.bytes),
            cancelled: 0,
            dropped: load(&known.counters.dropped),
            refused_frames: load(&known.counters.refused_frames),
        };
        lanes.iter().map(status).collect()
    }
}
