//! State that the tasks of one transport share.

use std::collections::{BTreeSet, HashMap};
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError, RwLock};
use std::time::UNIX_EPOCH;

use pontoon_measure::log_limit::LogLimit;
use pontoon_platform::hash::RandomState;
use pontoon_platform::time::{Instant, wall_clock};
use pontoon_proto::peer::v1 as pb;
use pontoon_raft_core::types::{GroupId, StoreId};
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, watch};
use tokio_util::sync::CancellationToken;

use crate::api::{EntrySource, Inbound};
use crate::config::TransportConfig;
use crate::error::PeerRejected;
use crate::identity::{self, Claim};
use crate::inbound::acceptor::Acceptor;
use crate::inbound::credit_book::CreditBook;
use crate::inbound::receive_budget::ReceiveBudget;
use crate::link_reports::LinkReports;
use crate::outbound::dial::PROTOCOL_VERSION;
use crate::outbound::lane::OutboundLane;
use crate::outbound::names::{Name, Names};
use crate::send_queue::QueueLimits;
use crate::snapshot::pacer::Pacer;
use crate::snapshot::staging::Parked;
use crate::status::Lane;

/// Allowance for a frame's overhead beyond its largest message.
pub(crate) const FRAME_SLACK_BYTES: usize = 64 << 10;

/// The bytes by which an append message with one entry may be larger than that entry's command, to cover headers.
pub(crate) const ENTRY_SLACK_BYTES: usize = 1 << 10;

/// Returns this store's wall clock, in milliseconds since 1970.
pub(crate) fn wall_clock_ms() -> u64 {
    u64::try_from(wall_clock().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis()).unwrap_or(u64::MAX)
}

/// The state shared by all tasks of a transport.
pub(crate) struct Shared {
    pub(crate) config: TransportConfig,
    pub(crate) inbound: Arc<dyn Inbound>,
    pub(crate) entries: Arc<dyn EntrySource>,
    pub(crate) handle: Handle,
    /// A random id of this process.
    pub(crate) incarnation: u64,
    /// The feature bits that this store advertises.
    pub(crate) features: AtomicU64,
    /// The minor number of the cluster version, or 0 if the host has set none; see `release.rs`.
    pub(crate) cluster_version: AtomicU32,
    /// The number of handshakes that this process has started. It numbers the connection attempts.
    pub(crate) hellos: AtomicU64,
    /// The time at which the transport started, which is time zero of [`Self::now_ms`].
    pub(crate) started: Instant,
    /// Whether a peer has permanently rejected this store.
    pub(crate) fenced: AtomicBool,
    /// Set by [`Transport::redial_every_second`](crate::Transport::redial_every_second).
    pub(crate) redials_every_second: AtomicBool,
    pub(crate) queue_limits: Arc<QueueLimits>,
    pub(crate) budget: Arc<ReceiveBudget>,
    /// The flow-control credit granted to peers.
    pub(crate) credits: Arc<CreditBook>,
    pub(crate) election_timer: watch::Sender<u64>,
    pub(crate) acceptor: Acceptor,
    pub(crate) snapshot_sends: Arc<Semaphore>,
    pub(crate) small_snapshot_sends: Arc<Semaphore>,
    /// The rate limit in bytes per second of each large outgoing snapshot, and of all small ones together; 0 means no limit.
    pub(crate) snapshot_rate: AtomicU64,
    pub(crate) small_snapshot_pacer: Arc<Pacer>,
    /// A single permit, because the store receives one large snapshot at a time.
    pub(crate) snapshot_receive: Arc<Semaphore>,
    pub(crate) small_snapshot_receives: Arc<Semaphore>,
    /// The groups for which a snapshot is being written.
    pub(crate) snapshot_groups: Arc<Mutex<BTreeSet<GroupId>>>,
    /// A partially received snapshot, kept until the sender continues with the next gRPC call or retries a
    /// failed one.
    pub(crate) snapshot_parked: Mutex<Option<Parked>>,
    /// The id of the snapshot being received, and the token that cancels the gRPC call that carries it.
    pub(crate) snapshot_call: Mutex<Option<(u64, CancellationToken)>>,
    pub(crate) stop: CancellationToken,
    pub(crate) peers: RwLock<HashMap<StoreId, Arc<Peer>, RandomState>>,
    pub(crate) names: Names,
    pub(crate) reports: Arc<LinkReports>,
    pub(crate) misdirected: LogLimit,
    pub(crate) snapshots_not_sent: LogLimit,
}

/// The outbound state for one peer.
#[derive(Debug)]
pub(crate) struct Peer {
    pub(crate) control: Arc<OutboundLane>,
    pub(crate) log: Arc<OutboundLane>,
    /// A single permit, because the peer is sent one large snapshot at a time.
    pub(crate) snapshot_send: Arc<Semaphore>,
    pub(crate) small_snapshot_sends: Arc<Semaphore>,
    pub(crate) address: RwLock<String>,
    pub(crate) stop: CancellationToken,
    /// A child of `stop`, for the tunnels that the peer opens while it runs the previous release.
    pub(crate) stop_previous_release: CancellationToken,
}

impl Shared {
    pub(crate) fn hello(&self, to: StoreId, lane: Lane) -> pb::Hello {
        let lane = match lane {
            Lane::Control => pb::LaneKind::Control,
            Lane::Log => pb::LaneKind::Log,
            Lane::Snapshot => pb::LaneKind::Snapshot,
        };
        pb::Hello {
            protocol_version: PROTOCOL_VERSION,
            cluster: self.config.cluster,
            store: self.config.store.0,
            to_store: to.0,
            name: self.config.name.clone(),
            lane: lane.into(),
            features: self.features.load(Ordering::Relaxed),
            incarnation: self.incarnation,
            advertise: self.config.advertise.clone(),
            lineage: self.lineage(),
            attempt: self.hellos.fetch_add(1, Ordering::Relaxed) + 1,
        }
    }

    /// Returns the identity of this store's data directory, for the handshake.
    pub(crate) fn lineage(&self) -> Option<pb::Lineage> {
        self.config.identity.map(|identity| identity::to_wire(identity, self.entries.durable()))
    }

    /// Asks the application whether a process may connect as `from`; see [`Inbound::meet`].
    pub(crate) async fn meet(
        self: &Arc<Self>,
        from: StoreId,
        claim: Option<Claim>,
    ) -> Result<(), PeerRejected> {
        self.ask(move |inbound| inbound.meet(from, claim)).await
    }

    /// Asks the application to let a connected process act as `from`; see [`Inbound::admit`].
    pub(crate) async fn admit(
        self: &Arc<Self>,
        from: StoreId,
        claim: Option<Claim>,
    ) -> Result<(), PeerRejected> {
        self.ask(move |inbound| inbound.admit(from, claim)).await
    }

    /// Runs an application callback on a blocking thread, because it may wait for the disk.
    async fn ask(
        &self,
        question: impl FnOnce(&dyn Inbound) -> Result<(), PeerRejected> + Send + 'static,
    ) -> Result<(), PeerRejected> {
        let inbound = Arc::clone(&self.inbound);
        let answer = {
            let _runtime = self.handle.enter();
            pontoon_platform::task::spawn_blocking(move || question(&*inbound))
        };
        answer.await.unwrap_or_else(|_| {
            Err(PeerRejected { final_: false, reason: "the store is stopping".to_owned() })
        })
    }

    /// Stops all sending and receiving, because `by` has permanently rejected this store or reports that it was
    /// `removed`.
    pub(crate) fn fence(&self, by: StoreId, reason: String, removed: bool) {
        if !self.inbound.may_fence(by) || self.fenced.swap(true, Ordering::AcqRel) {
            return;
        }
        self.stop.cancel();
        if removed {
            tracing::info!(%by, reason, "this store was removed from the cluster; its peer connections are shut down");
            self.inbound.removed_by(by, reason);
        } else {
            tracing::error!(%by, reason, "a peer rejected this store permanently; its peer connections are shut down");
            self.inbound.fenced(by, reason);
        }
    }

    /// Milliseconds since the transport started.
    pub(crate) fn now_ms(&self) -> u64 {
        u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    /// Returns the address at which `store` is dialled.
    pub(crate) fn name_of(&self, store: StoreId) -> Option<Arc<Name>> {
        Some(self.names.get(&self.peer(store)?.address.read().unwrap_or_else(PoisonError::into_inner)))
    }

    pub(crate) fn peer(&self, store: StoreId) -> Option<Arc<Peer>> {
        self.peers.read().unwrap_or_else(PoisonError::into_inner).get(&store).cloned()
    }
}
