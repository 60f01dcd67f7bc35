//! The transport's public handle. Sending never blocks and does not guarantee delivery; known losses are reported.

use std::fmt;
use std::hash::BuildHasher as _;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError, RwLock};
use std::time::Duration;

use pontoon_measure::Times;
use pontoon_measure::log_limit::LogLimit;
use pontoon_platform::hash::RandomState;
use pontoon_platform::time::Instant;
use pontoon_proto::peer::features;
use pontoon_raft_core::message::{Body, Message};
use pontoon_raft_core::types::{GroupId, StoreId};
use tokio::net::TcpListener;
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, watch};
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;

use crate::api::{
    EntrySource, Inbound, OutboundMessage, ProposalReply, RelayedProposal, ReplicaCheck, Report, StateWanted,
};
use crate::config::TransportConfig;
use crate::error::{NotQueued, QueueFull};
use crate::heartbeats::{self, Beat};
use crate::inbound::acceptor::Acceptor;
use crate::inbound::credit_book::CreditBook;
use crate::inbound::listener;
use crate::inbound::receive_budget::ReceiveBudget;
use crate::inbound::service::PeerService;
use crate::link_reports::LinkReport;
use crate::outbound::lane::{OutboundLane, lock};
use crate::outbound::lane_task;
use crate::outbound::names::Names;
use crate::send_queue::{Item, QueueLimits};
use crate::shared::{ENTRY_SLACK_BYTES, FRAME_SLACK_BYTES, Peer, Shared, wall_clock_ms};
use crate::snapshot::pacer::Pacer;
use crate::snapshot::{self, SMALL_SNAPSHOTS_MAX};
use crate::snapshot_io::SnapshotReader;
use crate::status::{Lane, LinkStatus};

/// This store's connections to all peers, shared by all groups. Cheap to clone.
#[derive(Clone)]
pub struct Transport {
    pub(crate) shared: Arc<Shared>,
}

impl fmt::Debug for Transport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Transport").field("store", &self.shared.config.store).finish_non_exhaustive()
    }
}

impl Transport {
    /// Starts a transport without peers; nothing is dialed before [`Self::set_peer`]. Tasks run on `runtime`
    /// until [`Self::shutdown`].
    pub fn start(
        config: TransportConfig,
        inbound: Arc<dyn Inbound>,
        entries: Arc<dyn EntrySource>,
        runtime: Handle,
    ) -> Self {
        let limits = &config.limits;
        let names = Names::of(&config.name);
        let shared = Shared {
            incarnation: RandomState::new().hash_one(config.store.0),
            features: AtomicU64::new(features::SUPPORTED),
            cluster_version: AtomicU32::new(0),
            hellos: AtomicU64::new(0),
            started: Instant::now(),
            fenced: AtomicBool::new(false),
            redials_every_second: AtomicBool::new(false),
            queue_limits: Arc::new(QueueLimits {
                messages: AtomicUsize::new(limits.queue_messages_max),
                bytes: AtomicUsize::new(limits.queue_bytes_max),
            }),
            budget: Arc::new(ReceiveBudget::new(limits.receive_bytes_max)),
            credits: CreditBook::new(limits.receive_bytes_max, limits.message_bytes_max as u64),
            election_timer: watch::Sender::new(config.election_timer_ms),
            acceptor: Acceptor::default(),
            snapshot_sends: Arc::new(Semaphore::new(limits.snapshot_sends_max)),
            small_snapshot_sends: Arc::new(Semaphore::new(
                limits.snapshot_sends_max.saturating_mul(SMALL_SNAPSHOTS_MAX).min(Semaphore::MAX_PERMITS),
            )),
            snapshot_rate: AtomicU64::new(0),
            small_snapshot_pacer: Arc::new(Pacer::new()),
            snapshot_receive: Arc::new(Semaphore::new(1)),
            small_snapshot_receives: Arc::new(Semaphore::new(SMALL_SNAPSHOTS_MAX)),
            snapshot_groups: Arc::default(),
            snapshot_parked: Mutex::default(),
            snapshot_call: Mutex::default(),
            stop: CancellationToken::new(),
            peers: RwLock::default(),
            names,
            reports: Arc::default(),
            misdirected: LogLimit::default(),
            snapshots_not_sent: LogLimit::default(),
            handle: runtime,
            inbound,
            entries,
            config,
        };
        Self { shared: Arc::new(shared) }
    }

    /// Adds `store` as a peer and dials it at `address` (`host:port`), or changes its address. Connections from stores
    /// that were not added are rejected. Does nothing for this store's own id.
    pub fn set_peer(&self, store: StoreId, address: impl Into<String>) {
        let address = address.into();
        if store == self.shared.config.store || self.shared.stop.is_cancelled() {
            return;
        }
        let mut peers = self.shared.peers.write().unwrap_or_else(PoisonError::into_inner);
        if let Some(peer) = peers.get(&store) {
            let mut known = peer.address.write().unwrap_or_else(PoisonError::into_inner);
            if *known != address {
                self.shared.names.forget(&known);
                known.clone_from(&address);
                peer.control.set_address(address.clone());
                peer.log.set_address(address);
            }
            return;
        }
        let lane =
            |lane| Arc::new(OutboundLane::new(&self.shared.queue_limits, store, lane, address.clone()));
        let stop = self.shared.stop.child_token();
        let peer = Arc::new(Peer {
            control: lane(Lane::Control),
            log: lane(Lane::Log),
            snapshot_send: Arc::new(Semaphore::new(1)),
            small_snapshot_sends: Arc::new(Semaphore::new(SMALL_SNAPSHOTS_MAX)),
            address: RwLock::new(address.clone()),
            stop_previous_release: stop.child_token(),
            stop,
        });
        for lane in [&peer.control, &peer.log] {
            self.shared.handle.spawn(lane_task::run(
                Arc::clone(&self.shared),
                Arc::clone(lane),
                peer.stop.clone(),
            ));
        }
        peers.insert(store, peer);
    }

    /// Returns the address at which a peer is dialled, as `host:port`.
    #[must_use]
    pub fn peer_address(&self, store: StoreId) -> Option<String> {
        let peers = self.shared.peers.read().unwrap_or_else(PoisonError::into_inner);
        let address = peers.get(&store)?.address.read().unwrap_or_else(PoisonError::into_inner).clone();
        Some(address)
    }

    /// Closes all connections to `store` and rejects its future connections.
    pub fn remove_peer(&self, store: StoreId) {
        let peer = self.shared.peers.write().unwrap_or_else(PoisonError::into_inner).remove(&store);
        if let Some(peer) = peer {
            peer.stop.cancel();
            self.shared.names.forget(&peer.address.read().unwrap_or_else(PoisonError::into_inner));
        }
        self.shared.reports.forget(store);
        self.shared.acceptor.close(store);
    }

    /// Sends a message of `group` without blocking. Appends use the log connection, and all other messages
    /// the control connection. A message to an unknown store is discarded.
    pub fn send(&self, to: StoreId, group: GroupId, message: Message) {
        self.send_all(to, [(group, message)]);
    }

    /// Sends several messages to one store, in order per connection. This is cheaper than separate calls, and
    /// the messages share frames. Consecutive heartbeats and acknowledgements of any groups are coalesced.
    pub fn send_all(&self, to: StoreId, messages: impl IntoIterator<Item = impl Into<OutboundMessage>>) {
        let messages = messages.into_iter();
        let at_least = messages.size_hint().0;
        let (mut control, mut log) = (Vec::new(), Vec::new());
        for parcel in messages {
            let parcel: OutboundMessage = parcel.into();
            let message = &parcel.message;
            if message.to.store != to || message.from.store != self.shared.config.store {
                if let Some(left_out) = self.shared.misdirected.allow() {
                    tracing::error!(group = %parcel.group, %to, from = %message.from, addressed = %message.to, left_out,
                        "dropped a message with a wrong sender or destination store");
                }
                continue;
            }
            let beat = Beat::of(&parcel);
            let OutboundMessage { group, message, admits } = parcel;
            match beat {
                Some(beat) => Item::gather(&mut control, beat),
                // Empty appends use the log connection too. A leader sends one to check that its earlier
                // appends arrived, and the follower would reject it if it overtook them on the control
                // connection.
                None if matches!(message.body, Body::AppendEntries(_)) => {
                    // At the first append, size the list of appends for all messages of this call, because a
                    // leader sends mostly appends.
                    if log.is_empty() {
                        log.reserve(at_least);
                    }
                    log.push(Item::Raft(group, message));
                }
                None => {
                    control.extend(heartbeats::report(group, &message, admits).map(Item::Report));
                    control.push(Item::Raft(group, message));
                }
            }
        }
        let Some(peer) = self.shared.peer(to) else { return };
        // Ignore the results of `push`: the send queues report rejected messages through
        // `Inbound::unreachable`.
        if !control.is_empty() {
            let _ = peer.control.queue.push(control);
        }
        if !log.is_empty() {
            let _ = peer.log.queue.push(log);
        }
    }

    /// Returns the size of the largest command that fits in one message as a log entry. A leader must not append a
    /// larger one: no follower could receive it, and the group would commit nothing after it.
    #[must_use]
    pub fn command_bytes_max(&self) -> usize {
        self.shared.config.limits.message_bytes_max.saturating_sub(FRAME_SLACK_BYTES + ENTRY_SLACK_BYTES)
    }

    /// Forwards a proposal to the leader's store, on the connection that carries log entries.
    ///
    /// # Errors
    /// The proposal was not queued, so a retry is safe. If it is queued but cannot be sent, the application
    /// gets the reply [`ProposalOutcome::NotSent`](crate::ProposalOutcome::NotSent) instead.
    pub fn send_proposal(&self, to: StoreId, proposal: RelayedProposal) -> Result<(), QueueFull> {
        let max = self.shared.config.limits.message_bytes_max.saturating_sub(FRAME_SLACK_BYTES);
        let bytes = proposal.data.len();
        if bytes > max {
            return Err(QueueFull { to, why: NotQueued::TooLarge { bytes, max } });
        }
        let peer = self.shared.peer(to).ok_or(QueueFull { to, why: NotQueued::UnknownStore })?;
        peer.log.queue.push([Item::Proposal(proposal)]).map_err(|why| QueueFull { to, why })
    }

    /// Replies to a forwarded proposal on the control connection. If the reply is lost, the proposer sees the
    /// commit or times out.
    pub fn send_proposal_reply(&self, to: StoreId, reply: ProposalReply) {
        if let Some(peer) = self.shared.peer(to) {
            let _ = peer.control.queue.push([Item::Reply(reply)]);
        }
    }

    /// Sends followers' flow-control reports to their leaders on `to`. A lost report causes no notification,
    /// because a later report supersedes it.
    pub fn send_reports(&self, to: StoreId, reports: impl IntoIterator<Item = Report>) {
        if let Some(peer) = self.shared.peer(to) {
            let _ = peer.control.queue.push(reports.into_iter().map(Item::Report));
        }
    }

    /// Requests a snapshot from the leader on `to`, for a replica whose state machine has lost its data.
    /// There is no notification if the request is lost.
    pub fn want_state(&self, to: StoreId, wanted: StateWanted) {
        if let Some(peer) = self.shared.peer(to) {
            let _ = peer.control.queue.push([Item::StateWanted(wanted)]);
        }
    }

    /// Sends a check to another replica. There is no notification if it is lost or the peer does not support it.
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn send_check(&self, check: ReplicaCheck) {
        if let Some(peer) = self.shared.peer(check.to.store) {
            let _ = peer.control.queue.push([Item::Check(check)]);
        }
    }

    /// Tells the leader on `to` that this store's follower of `group` will not take over. There is no notification if that
    /// is lost or the peer does not support it.
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn decline_transfer(&self, to: StoreId, group: GroupId) {
        if let Some(peer) = self.shared.peer(to) {
            let _ = peer.control.queue.push([Item::Declined(group)]);
        }
    }

    /// Streams a snapshot on a separate connection, and reports the result exactly once through
    /// [`Inbound::snapshot_sent`]. `message` is the `InstallSnapshot` that the receiver gets once the
    /// snapshot is on its disk. A store is sent one large snapshot and eight [small](SnapshotReader::size_hint) ones at a
    /// time; a further one is reported as failed.
    pub fn send_snapshot(
        &self,
        to: StoreId,
        group: GroupId,
        message: Message,
        reader: Box<dyn SnapshotReader>,
    ) {
        let shared = Arc::clone(&self.shared);
        self.shared.handle.spawn(snapshot::send::run(shared, to, group, message, reader));
    }

    /// Adds `features` to the bits that this store advertises in future handshakes.
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn announce(&self, features: u64) {
        self.shared.features.fetch_or(features, Ordering::Relaxed);
    }

    /// Accepts the peers' connections on `listener` until [`Self::shutdown`]. With other gRPC services, serve
    /// [`Self::peer_service`] yourself.
    ///
    /// With [`TransportConfig::tls`], the listener requires mutual TLS, and changed certificate files are reloaded. If those files
    /// cannot serve a listener, the call logs an error and closes the socket. Without TLS, peers on other machines are refused
    /// unless [`TransportConfig::allow_plaintext`] is set.
    #[inline] // Only a program that calls it compiles this instance of the gRPC server.
    pub fn serve(&self, listener: TcpListener) {
        let serving = listener::serve(Arc::clone(&self.shared), listener);
        self.shared.handle.spawn(async {
            if let Err(error) = serving.await {
                tracing::error!(%error, "the peer listener has failed");
            }
        });
    }

    /// Returns the gRPC service for the peer listener. Serve it with
    /// [`server_builder`](crate::server_builder) and [`incoming`](crate::incoming), which apply the settings
    /// that peer connections need. With [`TransportConfig::tls`], use `pontoon_tls::accept` instead of `incoming`, because
    /// the service then refuses all other connections.
    #[must_use]
    pub fn peer_service(&self) -> PeerService {
        PeerService::new(Arc::clone(&self.shared))
    }

    /// Returns the peer gRPC service as tonic `Routes`, to which the application can add its own services.
    /// This method is never inlined, so that the service is compiled at this crate's optimisation level.
    #[must_use]
    #[inline(never)]
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn peer_routes(&self) -> Routes {
        Routes::new(self.peer_service())
    }

    /// Returns the status of all outbound and inbound peer connections, ordered by store.
    #[must_use]
    pub fn links(&self) -> Vec<LinkStatus> {
        let mut links: Vec<LinkStatus> = {
            let peers = self.shared.peers.read().unwrap_or_else(PoisonError::into_inner);
            peers.values().flat_map(|p| [p.control.status(), p.log.status()]).collect()
        };
        links.extend(self.shared.acceptor.statuses());
        links.sort_by_key(|l| (l.store, l.direction, l.lane));
        links
    }

    /// Returns the round-trip time of the latest probe on the control connection to `store`. It is `None` while that
    /// connection is down, and until its first probe returns.
    #[must_use]
    pub fn round_trip(&self, store: StoreId) -> Option<Duration> {
        let peers = self.shared.peers.read().unwrap_or_else(PoisonError::into_inner);
        lock(&peers.get(&store)?.control.published).round_trip
    }

    /// Returns the latest report of `store`, which may be this one, on its links. A peer's report also counts as unsteady
    /// if only its link to this store keeps breaking.
    #[must_use]
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn link_report(&self, store: StoreId) -> LinkReport {
        let reports = &self.shared.reports;
        if store == self.shared.config.store { reports.own() } else { reports.of(store) }
    }

    /// Records that this store's disk is slow or hangs. Repeated episodes make the store report itself as unsteady.
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn note_disk_trouble(&self) {
        self.shared.reports.note_disk_trouble(tokio::time::Instant::now());
    }

    /// Returns the wall clock of `store`, which may be this one, in milliseconds since 1970. A peer's is extrapolated
    /// from its latest probe. It is `None` while the control connection is down, or if the peer does not report it.
    #[must_use]
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn clock_ms(&self, store: StoreId) -> Option<u64> {
        if store == self.shared.config.store {
            return Some(wall_clock_ms());
        }
        let (clock_ms, at) = lock(&self.shared.peer(store)?.control.published).clock?;
        Some(clock_ms.saturating_add(u64::try_from(at.elapsed().as_millis()).unwrap_or(u64::MAX)))
    }

    /// Limits the back-off of a control connection to one second while no process listens at the peer's address, or
    /// the peer does not know this store. A process that starts there then receives a handshake within that time.
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn redial_every_second(&self) {
        self.shared.redials_every_second.store(true, Ordering::Relaxed);
    }

    /// Returns the round-trip times of the probes on each outbound connection, ordered by store. A busy log
    /// connection sends no probes.
    #[must_use]
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn round_trips(&self) -> Vec<(StoreId, Lane, Times)> {
        let peers = self.shared.peers.read().unwrap_or_else(PoisonError::into_inner);
        let lanes = peers.values().flat_map(|peer| [&peer.control, &peer.log]);
        let mut times: Vec<_> = lanes.map(|lane| (lane.store, lane.lane, lane.round_trips.times())).collect();
        times.sort_by_key(|(store, lane, _)| (*store, *lane));
        times
    }

    /// Returns the received but unprocessed bytes from all peers.
    #[must_use]
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn received_bytes_waiting(&self) -> u64 {
        self.shared.budget.used()
    }

    /// Sets the election timeout, from which all connections derive their keep-alive interval.
    pub fn set_election_timer(&self, millis: u64) {
        self.shared.election_timer.send_if_modified(|t| std::mem::replace(t, millis) != millis);
    }

    /// Changes the message and byte limits of every send queue. Queued messages are kept.
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn set_backlog_threshold(&self, messages: usize, bytes: usize) {
        self.shared.queue_limits.messages.store(messages.max(1), Ordering::Relaxed);
        self.shared.queue_limits.bytes.store(bytes.max(1), Ordering::Relaxed);
    }

    /// Limits each large outgoing snapshot, and all [small](SnapshotReader::size_hint) ones together, to
    /// `bytes_per_second`, including those in flight. 0, the default, means no limit.
    pub fn set_snapshot_rate(&self, bytes_per_second: u64) {
        self.shared.snapshot_rate.store(bytes_per_second, Ordering::Relaxed);
    }

    /// Returns the message and byte limits of every send queue.
    #[must_use]
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn backlog_threshold(&self) -> (usize, usize) {
        let limits = &self.shared.queue_limits;
        (limits.messages.load(Ordering::Relaxed), limits.bytes.load(Ordering::Relaxed))
    }

    /// Permanently stops all tasks and streams, which lets a server for [`Self::peer_service`] shut down. Queued
    /// messages are dropped and reported.
    pub fn shutdown(&self) {
        self.shared.stop.cancel();
    }
}
