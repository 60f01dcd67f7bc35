//! The handle. Its promise: `send` never waits and guarantees nothing; what is known to be lost is told.

use std::fmt;
use std::hash::{BuildHasher as _, RandomState};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError, RwLock};
use std::time::Instant;

use pontoon_measure::Times;
use pontoon_raft_core::message::{Body, Message};
use pontoon_raft_core::types::{GroupId, StoreId};
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, watch};
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;

use crate::acceptor::Acceptor;
use crate::api::{
    EntrySource, FEATURES, Inbound, Parcel, ProposalReply, RelayedProposal, Report, StateWanted,
};
use crate::beats::{self, Beat};
use crate::config::TransportConfig;
use crate::credit_book::CreditBook;
use crate::error::{NotQueued, QueueFull};
use crate::lane::OutboundLane;
use crate::log_limit::LogLimit;
use crate::receive_budget::ReceiveBudget;
use crate::send_queue::{Item, QueueLimits};
use crate::service::PeerService;
use crate::shared::{FRAME_SLACK_BYTES, Peer, Shared};
use crate::snapshot_io::SnapshotReader;
use crate::status::{Lane, LinkStatus};
use crate::{lane_task, snapshot_send};

/// All connections of this store to the others, shared by all groups. Cheap to clone.
#[derive(Clone)]
pub struct Transport {
    shared: Arc<Shared>,
}

impl fmt::Debug for Transport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Transport").field("store", &self.shared.config.store).finish_non_exhaustive()
    }
}

impl Transport {
    /// Starts without peers; nothing is dialed before [`Self::set_peer`]. Tasks run on `runtime` until
    /// [`Self::shutdown`].
    pub fn start(
        config: TransportConfig,
        inbound: Arc<dyn Inbound>,
        entries: Arc<dyn EntrySource>,
        runtime: Handle,
    ) -> Self {
        let limits = &config.limits;
        let shared = Shared {
            incarnation: RandomState::new().hash_one(config.store.0),
            features: AtomicU64::new(FEATURES),
            hellos: AtomicU64::new(0),
            started: Instant::now(),
            fenced: AtomicBool::new(false),
            queue_limits: Arc::new(QueueLimits {
                messages: AtomicUsize::new(limits.queue_messages_max),
                bytes: AtomicUsize::new(limits.queue_bytes_max),
            }),
            budget: Arc::new(ReceiveBudget::new(limits.receive_bytes_max)),
            credits: CreditBook::new(limits.receive_bytes_max, limits.message_bytes_max as u64),
            election_timer: watch::Sender::new(config.election_timer_ms),
            acceptor: Acceptor::default(),
            snapshot_sends: Arc::new(Semaphore::new(limits.snapshot_sends_max)),
            snapshot_receive: Arc::new(Semaphore::new(1)),
            snapshot_parked: Mutex::default(),
            snapshot_call: Mutex::default(),
            stop: CancellationToken::new(),
            peers: RwLock::default(),
            misdirected: LogLimit::default(),
            snapshots_not_sent: LogLimit::default(),
            handle: runtime,
            inbound,
            entries,
            config,
        };
        Self { shared: Arc::new(shared) }
    }

    /// Makes `store` a peer and dials it, or moves it to another address: `host:port`. Peers that are not set are
    /// refused when they dial. Without effect for this store itself.
    pub fn set_peer(&self, store: StoreId, address: impl Into<String>) {
        let address = address.into();
        if store == self.shared.config.store || self.shared.stop.is_cancelled() {
            return;
        }
        let mut peers = self.shared.peers.write().unwrap_or_else(PoisonError::into_inner);
        if let Some(peer) = peers.get(&store) {
            let mut known = peer.address.write().unwrap_or_else(PoisonError::into_inner);
            if *known != address {
                known.clone_from(&address);
                peer.control.set_address(address.clone());
                peer.log.set_address(address);
            }
            return;
        }
        let lane =
            |lane| Arc::new(OutboundLane::new(&self.shared.queue_limits, store, lane, address.clone()));
        let peer = Arc::new(Peer {
            control: lane(Lane::Control),
            log: lane(Lane::Log),
            snapshot_send: Arc::new(Semaphore::new(1)),
            address: RwLock::new(address.clone()),
            stop: self.shared.stop.child_token(),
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

    /// Where a peer is dialled: `host:port`.
    #[must_use]
    pub fn peer_address(&self, store: StoreId) -> Option<String> {
        let peers = self.shared.peers.read().unwrap_or_else(PoisonError::into_inner);
        let address = peers.get(&store)?.address.read().unwrap_or_else(PoisonError::into_inner).clone();
        Some(address)
    }

    /// Closes the link to `store` and refuses its dials from now on.
    pub fn remove_peer(&self, store: StoreId) {
        let peer = self.shared.peers.write().unwrap_or_else(PoisonError::into_inner).remove(&store);
        if let Some(peer) = peer {
            peer.stop.cancel();
        }
        self.shared.acceptor.close(store);
    }

    /// Sends a message of `group`: appends on the log lane, all else on the control lane. Never waits.
    /// A message to a store that is no peer is thrown away.
    pub fn send(&self, to: StoreId, group: GroupId, message: Message) {
        self.send_all(to, [(group, message)]);
    }

    /// Sends several messages to one store, in order per lane: cheaper than one by one, and they share frames. Heartbeats and
    /// acknowledgements that follow each other, of whatever groups, become one message.
    pub fn send_all(&self, to: StoreId, messages: impl IntoIterator<Item = impl Into<Parcel>>) {
        let messages = messages.into_iter();
        let at_least = messages.size_hint().0;
        let (mut control, mut log) = (Vec::new(), Vec::new());
        for parcel in messages {
            let parcel: Parcel = parcel.into();
            let message = &parcel.message;
            if message.to.store != to || message.from.store != self.shared.config.store {
                if let Some(left_out) = self.shared.misdirected.allow() {
                    tracing::error!(group = %parcel.group, %to, from = %message.from, addressed = %message.to, left_out,
                        "a message that is not from this store to that one was thrown away");
                }
                continue;
            }
            let beat = Beat::of(&parcel);
            let Parcel { group, message, admits } = parcel;
            match beat {
                Some(beat) => Item::gather(&mut control, beat),
                // Those without entries too: a leader asks by one whether all that it sent has arrived, and if that
                // overtook what it asks about, the answer would be no.
                None if matches!(message.body, Body::AppendEntries(_)) => {
                    // Most of what a leader sends at once is appends.
                    if log.is_empty() {
                        log.reserve(at_least);
                    }
                    log.push(Item::Raft(group, message));
                }
                None => {
                    control.extend(beats::report(group, &message, admits).map(Item::Report));
                    control.push(Item::Raft(group, message));
                }
            }
        }
        let Some(peer) = self.shared.peer(to) else { return };
        // What is refused is reported through `Inbound::unreachable`.
        if !control.is_empty() {
            let _ = peer.control.queue.push(control);
        }
        if !log.is_empty() {
            let _ = peer.log.queue.push(log);
        }
    }

    /// Relays a proposal on the log lane.
    ///
    /// # Errors
    /// It was not queued, and is safe to try again. If it is queued and cannot be sent, the answer
    /// [`ProposalOutcome::NotSent`](crate::ProposalOutcome::NotSent) comes instead.
    pub fn send_proposal(&self, to: StoreId, proposal: RelayedProposal) -> Result<(), QueueFull> {
        let max = self.shared.config.limits.message_bytes_max.saturating_sub(FRAME_SLACK_BYTES);
        let bytes = proposal.data.len();
        if bytes > max {
            return Err(QueueFull { to, why: NotQueued::TooLarge { bytes, max } });
        }
        let peer = self.shared.peer(to).ok_or(QueueFull { to, why: NotQueued::UnknownStore })?;
        peer.log.queue.push([Item::Proposal(proposal)]).map_err(|why| QueueFull { to, why })
    }

    /// Answers a relayed proposal on the control lane. If the answer is lost, the proposer finds out by commit or
    /// deadline.
    pub fn send_proposal_reply(&self, to: StoreId, reply: ProposalReply) {
        if let Some(peer) = self.shared.peer(to) {
            let _ = peer.control.queue.push([Item::Reply(reply)]);
        }
    }

    /// Tells the leaders on `to` what followers on this store have admitted, on the control lane. What is lost is not reported:
    /// a later report says more.
    pub fn send_reports(&self, to: StoreId, reports: impl IntoIterator<Item = Report>) {
        if let Some(peer) = self.shared.peer(to) {
            let _ = peer.control.queue.push(reports.into_iter().map(Item::Report));
        }
    }

    /// Asks the leader on `to` for a state, on the control lane. What is lost, or not understood there, is not reported.
    pub fn want_state(&self, to: StoreId, wanted: StateWanted) {
        if let Some(peer) = self.shared.peer(to) {
            let _ = peer.control.queue.push([Item::StateWanted(wanted)]);
        }
    }

    /// Streams a snapshot on a connection of its own. However it ends, [`Inbound::snapshot_sent`] says so once.
    /// `message` is the `InstallSnapshot` that the receiver gets when the image is staged. One snapshot at a time
    /// goes to each store; another one is refused, and so told as not sent.
    pub fn send_snapshot(
        &self,
        to: StoreId,
        group: GroupId,
        message: Message,
        reader: Box<dyn SnapshotReader>,
    ) {
        let shared = Arc::clone(&self.shared);
        self.shared.handle.spawn(snapshot_send::run(shared, to, group, message, reader));
    }

    /// Adds to the [`FEATURES`] that this store tells of in its greetings from now on.
    pub fn announce(&self, features: u64) {
        self.shared.features.fetch_or(features, Ordering::Relaxed);
    }

    /// The gRPC service for the peer listener. Serve it with [`server_builder`](crate::server_builder) and
    /// [`incoming`](crate::incoming), which set what the links need.
    #[must_use]
    pub fn peer_service(&self) -> PeerService {
        PeerService::new(Arc::clone(&self.shared))
    }

    /// The same as routes, to which a host adds its own. (So it is compiled here, and optimized as this crate is.)
    #[must_use]
    #[inline(never)]
    pub fn peer_routes(&self) -> Routes {
        Routes::new(self.peer_service())
    }

    /// All lanes, outbound and inbound, ordered by store.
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

    /// How long the probes of each outbound lane took to be answered, ordered by store. A busy link needs none.
    #[must_use]
    pub fn round_trips(&self) -> Vec<(StoreId, Lane, Times)> {
        let peers = self.shared.peers.read().unwrap_or_else(PoisonError::into_inner);
        let lanes = peers.values().flat_map(|peer| [&peer.control, &peer.log]);
        let mut times: Vec<_> = lanes.map(|lane| (lane.store, lane.lane, lane.round_trips.times())).collect();
        times.sort_by_key(|(store, lane, _)| (*store, *lane));
        times
    }

    /// Bytes received and not yet processed, of all peers.
    #[must_use]
    pub fn received_bytes_waiting(&self) -> u64 {
        self.shared.budget.used()
    }

    /// Derives the probe interval of all links anew.
    pub fn set_election_timer(&self, millis: u64) {
        self.shared.election_timer.send_if_modified(|t| std::mem::replace(t, millis) != millis);
    }

    /// Changes the limits of every send queue: messages, and bytes. What is queued already stays.
    pub fn set_backlog_threshold(&self, messages: usize, bytes: usize) {
        self.shared.queue_limits.messages.store(messages.max(1), Ordering::Relaxed);
        self.shared.queue_limits.bytes.store(bytes.max(1), Ordering::Relaxed);
    }

    /// The limits of every send queue: messages, and bytes.
    #[must_use]
    pub fn backlog_threshold(&self) -> (usize, usize) {
        let limits = &self.shared.queue_limits;
        (limits.messages.load(Ordering::Relaxed), limits.bytes.load(Ordering::Relaxed))
    }

    /// Ends all tasks and streams, so that a server that serves [`Self::peer_service`] can end too. What is queued
    /// is dropped and reported. Final.
    pub fn shutdown(&self) {
        self.shared.stop.cancel();
    }
}
