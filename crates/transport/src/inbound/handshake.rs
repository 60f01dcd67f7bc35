//! The accepting side of the handshake: validates the peer's `Hello` message, and verifies that the process
//! may act as the store that it claims to be.

use std::sync::atomic::Ordering;
use std::sync::{Arc, PoisonError};
use std::time::Duration;

use pontoon_platform::time::Instant;
use pontoon_proto::peer::v1 as pb;
use pontoon_raft_core::types::StoreId;
use tokio_util::sync::CancellationToken;

use crate::error::PeerRejected;
use crate::identity::Claim;
use crate::inbound::acceptor::{InboundLane, ReceiveCounters};
use crate::inbound::credit_book::Account;
use crate::inbound::receive_budget::PeerShare;
use crate::outbound::dial::PROTOCOL_VERSION;
use crate::outbound::lane::Challenge;
use crate::shared::Shared;
use crate::status::Lane;
use crate::wire::cut;

/// Maximum number of inbound streams that have not yet sent their handshake, over all connections.
const PENDING_HANDSHAKES_MAX: u64 = 256;

/// An inbound stream whose handshake is complete. Dropping it marks the connection as down in the status
/// table.
pub(crate) struct AcceptedStream {
    shared: Arc<Shared>,
    pub(crate) store: StoreId,
    pub(crate) lane: Lane,
    /// The state of the peer's data directory, as reported in the handshake.
    pub(crate) claim: Option<Claim>,
    /// Whether the application has allowed the peer process to act as its store (`Inbound::admit`).
    pub(crate) admitted: bool,
    /// The peer's feature bits.
    pub(crate) features: u64,
    /// The flow-control account, if this stream carries log entries and the peer supports credits.
    pub(crate) account: Option<Account>,
    stream: u64,
    pub(crate) stop: CancellationToken,
    pub(crate) counters: Arc<ReceiveCounters>,
    pub(crate) share: Arc<PeerShare>,
    pub(crate) ended: Option<String>,
}

impl Drop for AcceptedStream {
    fn drop(&mut self) {
        let mut lanes = self.shared.acceptor.lock();
        if let Some(lane) = lanes.get_mut(&(self.store, self.lane))
            && lane.stream == Some(self.stream)
        {
            lane.stream = None;
            lane.counters.partial_bytes.store(0, Ordering::Relaxed);
            let elapsed = lane.changed.elapsed();
            lane.connected_before += elapsed;
            lane.changed = Instant::now();
            lane.disconnections += 1;
            // If no reason for the stream's end was recorded, the underlying connection must have failed.
            lane.last_error = self.ended.take().or_else(|| Some("the connection broke".to_owned()));
        }
    }
}

/// A guard that counts a stream against `PENDING_HANDSHAKES_MAX` until its handshake arrives.
pub(crate) struct PendingHandshake(Arc<Shared>);

impl Drop for PendingHandshake {
    fn drop(&mut self) {
        self.0.acceptor.pending_handshakes.fetch_sub(1, Ordering::AcqRel);
    }
}

/// Reserves a slot for a stream that has not yet sent its handshake. Returns `None` if all slots are taken.
pub(crate) fn reserve_handshake_slot(shared: &Arc<Shared>) -> Option<PendingHandshake> {
    let guard = PendingHandshake(Arc::clone(shared));
    (shared.acceptor.pending_handshakes.fetch_add(1, Ordering::AcqRel) < PENDING_HANDSHAKES_MAX)
        .then_some(guard)
}

/// Checks that no other process with the id `store` is connected. Processes that do not identify their data
/// directory in the handshake are exempt: a new one simply replaces the connected one.
///
/// # Errors
/// Another process of the store is connected and was recently active, or this process was earlier found to
/// run at the same time as another process of the store.
pub(crate) fn check_no_duplicate(
    shared: &Arc<Shared>,
    store: StoreId,
    claim: Option<Claim>,
) -> Result<(), Refusal> {
    let Some(claim) = claim else { return Ok(()) };
    let acceptor = &shared.acceptor;
    let proven =
        *acceptor.duplicates.lock().unwrap_or_else(PoisonError::into_inner).get(&store).unwrap_or(&0)
            == claim.incarnation;
    if proven {
        return Err((
            pb::Refusal::Fenced,
            format!(
                "another process runs as store {store}, on another data directory or another copy of this one"
            ),
        ));
    }
    let Some(first) = acceptor.other_process(clocks(shared), &acceptor.lock(), store, claim.incarnation)
    else {
        return Ok(());
    };
    if let Some(peer) = shared.peer(store) {
        peer.control.challenge(Challenge { first, second: claim.incarnation });
    }
    Err(duplicate(store))
}

/// Returns the current time and the election timeout in milliseconds, which
/// [`Acceptor::other_process`](crate::inbound::acceptor::Acceptor::other_process) needs to decide whether a
/// process is alive.
fn clocks(shared: &Shared) -> (u64, u64) {
    (shared.now_ms(), *shared.election_timer.borrow())
}

/// Registers the stream of an accepted peer process. Closes all streams of an earlier process with the same store id.
/// Unless the new stream `is_concurrent`, it also replaces that peer's previous stream on the same lane.
fn register_stream(
    shared: &Arc<Shared>,
    hello: pb::Hello,
    lane: Lane,
    is_concurrent: bool,
) -> Result<AcceptedStream, Refusal> {
    let acceptor = &shared.acceptor;
    let store = StoreId(hello.store);
    let stream = acceptor.streams.fetch_add(1, Ordering::Relaxed);
    let mut lanes = acceptor.lock();
    // Check that the store is a peer while holding the lock. `remove_peer` closes the peer's streams under
    // the same lock, so it cannot miss this one.
    let peer = shared.peer(store).ok_or_else(|| unknown(store))?;
    // The same holds for `require_release`.
    check_release(shared, &hello)?;
    let claim = Claim::from_wire(hello.lineage, hello.incarnation);
    let identified = claim.is_some();
    if identified && acceptor.other_process(clocks(shared), &lanes, store, hello.incarnation).is_some() {
        // Another process with this store id connected while the application was checking this process's handshake.
        return Err(duplicate(store));
    }
    let is_newer = |known: &InboundLane| {
        known.stream.is_some() && known.incarnation == hello.incarnation && known.attempt > hello.attempt
    };
    if lane != Lane::Snapshot && hello.attempt != 0 && lanes.get(&(store, lane)).is_some_and(is_newer) {
        return Err((pb::Refusal::Busy, format!("store {store} has dialled again since, and is connected")));
    }
    for other in [Lane::Control, Lane::Log, Lane::Snapshot] {
        if let Some(other) = lanes.get(&(store, other)).filter(|l| l.incarnation != hello.incarnation) {
            other.stop_all.cancel();
        }
    }
    let known = lanes.entry((store, lane)).or_insert_with(|| InboundLane {
        name: String::new(),
        advertise: String::new(),
        incarnation: 0,
        attempt: 0,
        features: 0,
        identified: false,
        stop_all: shared.stop.child_token(),
        stop: CancellationToken::new(),
        stream: None,
        changed: Instant::now(),
        connected_before: Duration::ZERO,
        hellos: 0,
        disconnections: 0,
        last_error: None,
        counters: Arc::default(),
    });
    if known.stop_all.is_cancelled() {
        known.stop_all = shared.stop.child_token();
    }
    let stop = known.stop_all.child_token();
    if !is_concurrent {
        if known.stream.replace(stream).is_some() {
            known.stop.cancel();
            let elapsed = known.changed.elapsed();
            known.connected_before += elapsed;
            known.disconnections += 1;
        }
        known.stop = stop.clone();
        known.changed = Instant::now();
    }
    known.incarnation = hello.incarnation;
    known.attempt = hello.attempt;
    known.features = hello.features;
    known.identified = identified;
    known.counters.heard(shared.now_ms());
    known.name = cut(hello.name);
    let advertise = cut(hello.advertise);
    known.advertise.clone_from(&advertise);
    known.hellos += 1;
    let counters = Arc::clone(&known.counters);
    drop(lanes);
    let mut shares = acceptor.shares.lock().unwrap_or_else(PoisonError::into_inner);
    let share = Arc::clone(shares.entry(store).or_default());
    drop(shares);
    // The peer is evidently up, so this store's outbound connections to it can skip their reconnect back-off.
    peer.control.heard(hello.incarnation);
    shared.inbound.advertised(store, &advertise);
    peer.log.heard(hello.incarnation);
    Ok(AcceptedStream {
        shared: Arc::clone(shared),
        store,
        lane,
        claim,
        admitted: false,
        features: hello.features,
        account: None,
        stream,
        stop,
        counters,
        share,
        ended: None,
    })
}

/// The reason for rejecting a handshake, as a code and a text.
pub(crate) type Refusal = (pb::Refusal, String);

fn unknown(store: StoreId) -> Refusal {
    (pb::Refusal::UnknownStore, format!("no store {store} is known here"))
}

fn duplicate(store: StoreId) -> Refusal {
    (pb::Refusal::Duplicate, format!("another process of store {store} is connected; try again"))
}

/// Validates a peer's handshake message and registers the stream. No message from the process is delivered
/// before this succeeds. A stream that `is_concurrent` does not replace the lane's current one.
pub(crate) async fn accept_hello(
    shared: &Arc<Shared>,
    hello: pb::Hello,
    lanes: &[Lane],
    is_concurrent: bool,
) -> Result<AcceptedStream, Refusal> {
    let store = StoreId(hello.store);
    let lane = check_hello(shared, &hello, lanes).inspect_err(|(refusal, _)| {
        if matches!(refusal, pb::Refusal::Cluster | pb::Refusal::Destination | pb::Refusal::UnknownStore) {
            let (name, address) = (cut(hello.name.clone()), cut(hello.advertise.clone()));
            shared.inbound.unexpected_hello(store, name, address, hello.cluster == shared.config.cluster);
        }
    })?;
    let claim = Claim::from_wire(hello.lineage, hello.incarnation);
    if let Err(refusal) = check_no_duplicate(shared, store, claim) {
        // Another process is already connected as this store, which normally causes only a temporary
        // rejection. If the new process also has a stale data directory, reject it permanently, so that it
        // does not retry forever.
        return Err(match shared.meet(store, claim).await {
            Err(PeerRejected { final_: true, reason }) => (pb::Refusal::Fenced, reason),
            _ => refusal,
        });
    }
    shared.meet(store, claim).await.map_err(|rejection| {
        (if rejection.final_ { pb::Refusal::Fenced } else { pb::Refusal::Busy }, rejection.reason)
    })?;
    register_stream(shared, hello, lane, is_concurrent)
}

pub(crate) fn check_hello(shared: &Shared, hello: &pb::Hello, lanes: &[Lane]) -> Result<Lane, Refusal> {
    let config = &shared.config;
    let refuse = |refusal, reason: String| Err((refusal, reason));
    if hello.protocol_version != PROTOCOL_VERSION {
        return refuse(
            pb::Refusal::Version,
            format!("protocol version {} is not {PROTOCOL_VERSION}", hello.protocol_version),
        );
    }
    if hello.cluster != config.cluster {
        return refuse(
            pb::Refusal::Cluster,
            format!("cluster {:016x} is not {:016x}", hello.cluster, config.cluster),
        );
    }
    if hello.to_store != config.store.0 {
        return refuse(
            pb::Refusal::Destination,
            format!("this is store {}, not {}", config.store, StoreId(hello.to_store)),
        );
    }
    let store = StoreId(hello.store);
    if store.0 == 0 || store == config.store {
        return refuse(pb::Refusal::Malformed, format!("{store} is not the id of another store"));
    }
    let lane = match hello.lane() {
        pb::LaneKind::Control => Lane::Control,
        pb::LaneKind::Log => Lane::Log,
        pb::LaneKind::Snapshot => Lane::Snapshot,
        pb::LaneKind::Unspecified => return refuse(pb::Refusal::Malformed, "an unknown lane".to_owned()),
    };
    if !lanes.contains(&lane) {
        return refuse(pb::Refusal::Malformed, format!("the {lane} lane has no place in this call"));
    }
    if shared.stop.is_cancelled() {
        return refuse(pb::Refusal::Busy, "shutting down".to_owned());
    }
    if shared.peer(store).is_none() {
        return Err(match shared.inbound.removed(store) {
            Some(reason) => (pb::Refusal::Removed, reason),
            None => unknown(store),
        });
    }
    check_release(shared, hello)?;
    Ok(lane)
}

fn check_release(shared: &Shared, hello: &pb::Hello) -> Result<(), Refusal> {
    shared
        .check_release(&cut(hello.name.clone()), hello.features)
        .map_err(|reason| (pb::Refusal::Version, reason))
}
