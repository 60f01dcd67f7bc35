//! Starts a node: its apply workers, its transport and its shards.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, PoisonError, RwLock};
use std::time::Duration;

use pontoon_platform::sync::Mutex;
use pontoon_proto::peer::features;
use pontoon_raft_core::{GroupMap, VOTE_SUPPRESSION_MS};
use pontoon_storage::LogStore;
use pontoon_transport::{Transport, TransportConfig};
use tokio::sync::broadcast;
use tokio::sync::mpsc::unbounded_channel;

use super::{Inner, Node};
use crate::apply::ApplyPool;
use crate::clock::Clock;
use crate::config::NodeConfig;
use crate::dormant::Dormant;
use crate::elections::first_elections::{EarlyVotes, FirstElections, RequestedGroups};
use crate::elections::full_disks::FullDisks;
use crate::elections::pause::Pauses;
use crate::error::StartError;
use crate::flow::Flow;
use crate::group_host::EVENTS_MAX;
use crate::lineage::Lineages;
use crate::monitoring::activity::Activity;
use crate::monitoring::latency::NodeTimes;
use crate::peers::callers::Callers;
use crate::peers::features::Features;
use crate::peers::inbound::{Delivery, LogEntries};
use crate::peers::link_timers::LinkTimers;
use crate::peers::suspects::{Alerts, Suspects};
use crate::repair::doubts::DoubtTracker;
use crate::repair::failure_monitor::FailureMonitor;
use crate::repair::lost_state::SnapshotPermit;
use crate::requests::budget::Budget;
use crate::requests::proposals::{EntryIds, unique_u64};
use crate::requests::read_leases::Leases;
use crate::shard::event_queue::StoreEventQueue;
use crate::shard::replica_checks::{Problems, ReplicaChecks};
use crate::shard::timers::Timers;
use crate::shard::{Elections, Inboxes, Observers, Repairs, Round, Shard};

/// Elastic (low-priority) commands may use at most the proposal budget divided by this.
const ELASTIC_BUDGET_DIVISOR: usize = 4;

impl Node {
    /// Starts the runtime of one store on the current tokio runtime. [`Store::builder`](crate::Store::builder) also
    /// sets up the log and the listener.
    ///
    /// `origin` may be any value, including a constant. The node mixes it with the system's randomness to get the
    /// prefix of this run's entry ids.
    ///
    /// Records the start in the log, and blocks until that is durable. Write nothing else to the log between opening
    /// it and this call, because the node reports the log's position at opening to its peers.
    ///
    /// # Errors
    /// A thread cannot be started, the start cannot be recorded, or peers have fenced this data directory.
    pub fn start(
        config: NodeConfig,
        origin: u64,
        log: LogStore,
        mut transport: TransportConfig,
    ) -> Result<Self, StartError> {
        // `origin` becomes the prefix of this run's entry ids. If an earlier run had used the same prefix,
        // new proposals would get the replies of old entries that are replayed from the log.
        let origin = unique_u64((origin, config.store));
        let lineages = Arc::new(Lineages::begin(&log, origin)?);
        transport.identity = Some(lineages.identity());
        let config = Arc::new(config);
        let clock = Clock::start();
        let ids = Arc::new(EntryIds::new(origin));
        let link_timers = LinkTimers::default();
        let leads = Arc::new(AtomicU64::new(0));
        let news = Arc::new(AtomicU64::new(0));
        let vitals = Arc::new(FailureMonitor::default());
        let times = NodeTimes::default();
        let pool = ApplyPool::start(config.apply_threads, &log, &ids, &link_timers, &vitals, &times)?;
        let apply = pool.handle();
        let (shards, inboxes): (Vec<_>, Vec<_>) =
            (0..config.shards.max(1)).map(|_| unbounded_channel()).unzip();
        let shards: Arc<[_]> = shards.into();
        let flow = Arc::new(Flow::new(config.flow, config.flow_limits, log.background().clone()));
        let features = Arc::<Features>::default();
        let leases = Arc::new(Leases::new(Arc::clone(&features)));
        let failures = Arc::clone(&config.failures);
        let full_disks = Arc::new(FullDisks::new(log.space_reserve_bytes()));
        let callers = Arc::<Callers>::default();
        let delivery = Delivery {
            shards: Arc::clone(&shards),
            apply: apply.clone(),
            lineages: Arc::clone(&lineages),
            callers: Arc::clone(&callers),
            flow: Arc::clone(&flow),
            features: Arc::clone(&features),
            full_disks: Arc::clone(&full_disks),
            timeout: Duration::from_millis(config.election_timer_ms),
        };
        let transport = Transport::start(
            transport,
            Arc::new(delivery),
            Arc::new(LogEntries { log: log.clone(), leads: Arc::clone(&leads) }),
            tokio::runtime::Handle::current(),
        );
        transport.announce(features::REPLICA_CHECKS);
        let problems = Problems::default();
        link_timers.attach(&transport);
        let doubts = DoubtTracker::new(&log);
        let snapshot_permit = Arc::<SnapshotPermit>::default();
        let member_events = broadcast::Sender::new(EVENTS_MAX);
        let asked = RequestedGroups::default();
        let (dormant, activity) = (Arc::<Dormant>::default(), Arc::<Activity>::default());
        let suspects = Arc::<Suspects>::default();
        let tasks = inboxes
            .into_iter()
            .enumerate()
            .map(|(n, inbox)| {
                let shard = Shard {
                    config: Arc::clone(&config),
                    clock,
                    log: log.clone(),
                    transport: transport.clone(),
                    apply: apply.clone(),
                    inboxes: Inboxes { receiver: inbox, own: shards[n].clone(), all: Arc::clone(&shards) },
                    flow: Arc::clone(&flow),
                    leases: Arc::clone(&leases),
                    failures: Arc::clone(&failures),
                    groups: GroupMap::default(),
                    closed: GroupMap::default(),
                    checks: ReplicaChecks::new(transport.clone(), Arc::clone(&features), problems.clone()),
                    timers: Timers::default(),
                    round: Round::default(),
                    segment: 0,
                    repairs: Repairs {
                        doubts: Arc::clone(&doubts),
                        snapshot_permit: Arc::clone(&snapshot_permit),
                    },
                    linked: std::collections::BTreeSet::new(),
                    waking: StoreEventQueue::default(),
                    elections: Elections {
                        starting: FirstElections::default(),
                        early: EarlyVotes::new(asked.clone()),
                        pauses: Pauses::default(),
                        full_disks: Arc::clone(&full_disks),
                    },
                    dormant: Arc::clone(&dormant),
                    observers: Observers {
                        activity: Arc::clone(&activity),
                        member_events: member_events.clone(),
                        news: Arc::clone(&news),
                        suspects: Arc::clone(&suspects),
                    },
                    failed: false,
                };
                tokio::spawn(shard.run())
            })
            .collect();
        let inner = Inner {
            proposals: Budget::new(config.proposals_max, config.proposal_bytes_max),
            elastic: Budget::new(
                (config.proposals_max / ELASTIC_BUDGET_DIVISOR).max(1),
                (config.proposal_bytes_max / ELASTIC_BUDGET_DIVISOR).max(1),
            ),
            reads: Budget::new(config.reads_max, usize::MAX),
            flow,
            features,
            leases,
            failures,
            config,
            clock,
            log,
            transport,
            leads,
            news,
            lineages,
            callers,
            founding_delay: OnceLock::new(),
            ids,
            shards,
            apply,
            groups: RwLock::default(),
            doubts,
            member_events,
            asked,
            dormant,
            activity,
            suspects,
            alerts: Alerts::default(),
            opening: Mutex::new(()),
            times,
            stopping: AtomicBool::new(false),
            vitals,
            problems,
            purge_obstacle: RwLock::default(),
            has_registry: AtomicBool::new(false),
            threads: Mutex::new(Some((pool, tasks))),
        };
        Ok(Self { inner: Arc::new(inner) })
    }

    /// Enables leader leases: for 50 ms after a quorum has confirmed a leader, it serves linearizable reads without a
    /// heartbeat round. Takes effect in groups whose stores have all enabled it. A read can be stale if this store's
    /// monotonic clock pauses for longer than the lease while the others run. Call it before setting or serving
    /// peers.
    ///
    /// # Panics
    /// A group is already open.
    pub fn use_leases(&self) {
        let groups = self.inner.groups.read().unwrap_or_else(PoisonError::into_inner);
        assert!(groups.is_empty(), "`use_leases` must be called before any group is opened");
        self.inner.leases.switch_on();
        self.inner.transport.announce(features::VOTE_SUPPRESSION);
    }

    /// Declares that a registry supplies the initial voters of every group, and destroys removed replicas. Replicas that
    /// are opened afterwards skip the comparison of their initial voters, which costs a record and a round trip each.
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn trust_registry(&self) {
        self.inner.has_registry.store(true, Ordering::Relaxed);
    }

    /// Waits until any leader lease that an earlier process of this store granted has expired.
    pub(crate) async fn wait_for_lease_expiry(&self) {
        tokio::time::sleep_until(self.inner.clock.instant(VOTE_SUPPRESSION_MS)).await;
    }
}
