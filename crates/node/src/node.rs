//! [`Node`], the handle through which the application proposes commands, reads, and manages groups.

mod bulk_open;
mod cluster_time;
mod control;
mod discovery;
mod failures;
mod handshake;
mod lazy_loading;
mod membership;
pub(crate) mod oldest_version;
mod opening;
mod start;
mod stats;

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, PoisonError, RwLock};
use std::time::Duration;

use bytes::Bytes;
use pontoon_flow::Class;
use pontoon_platform::sync::Mutex;
use pontoon_proto::peer::features;
use pontoon_raft_core::types::{EntryId, GroupId, LogIndex, StoreId};
use pontoon_raft_core::{GroupMap, ServerChangeDone};
use pontoon_storage::LogStore;
use pontoon_transport::Transport;
use pontoon_transport::internal as links;
use tokio::sync::mpsc::UnboundedSender;
use tokio::sync::{broadcast, oneshot};
use tokio::task::JoinHandle;
use tracing::Instrument as _;

use crate::apply::{ApplyHandle, ApplyPool};
use crate::clock::Clock;
use crate::config::NodeConfig;
use crate::dormant::Dormant;
use crate::elections::first_elections::RequestedGroups;
use crate::error::{ProposeError, ProposeIfError, ReadError, ReplicaProblem, StopReason};
use crate::failure::{Failures, FailuresForbidden, Injection};
use crate::flow::{Flow, FlowView};
use crate::lineage::Lineages;
use crate::meta::{ClusterVersion, GroupRecord, META_GROUP, Registry};
use crate::monitoring::activity::Activity;
use crate::monitoring::latency::{NodeTimes, Timed};
use crate::monitoring::rejections::Limiter;
use crate::peers::callers::Callers;
use crate::peers::features::{Features, Lacking};
use crate::peers::health::StoreHealth;
use crate::peers::replicas::{Condition, ReplicaHealth};
use crate::peers::suspects::{Alerts, Suspects};
use crate::repair::doubts::DoubtTracker;
use crate::repair::failure_monitor::FailureMonitor;
use crate::requests::budget::Budget;
use crate::requests::proposals::{EntryIds, ProposalResult, Waiter};
use crate::requests::read_leases::Leases;
use crate::requests::work_class;
use crate::shard::Input;
use crate::shard::replica_checks::Problems;
use crate::shared::GroupShared;
use crate::status::GroupStatus;

pub use bulk_open::Opening;
pub(crate) use opening::Creation;

/// The number of led groups that a stopping store advertises.
const LEADS_WHILE_STOPPING: u64 = u32::MAX as u64;

/// A running store: shards, apply workers, and the groups that they own. Cheap to clone.
#[derive(Clone)]
pub struct Node {
    inner: Arc<Inner>,
}

impl std::fmt::Debug for Node {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Node").field("store", &self.inner.config.store).finish_non_exhaustive()
    }
}

struct Inner {
    config: Arc<NodeConfig>,
    clock: Clock,
    log: LogStore,
    transport: Transport,
    /// The number of groups that this store leads, as advertised to peers.
    leads: Arc<AtomicU64>,
    /// Counts leader and membership changes across all groups.
    news: Arc<AtomicU64>,
    lineages: Arc<Lineages>,
    callers: Arc<Callers>,
    /// Set by [`Node::set_founding_delay`].
    founding_delay: OnceLock<Duration>,
    ids: Arc<EntryIds>,
    shards: Arc<[UnboundedSender<Input>]>,
    apply: ApplyHandle,
    groups: RwLock<GroupMap<Arc<GroupShared>>>,
    doubts: Arc<DoubtTracker>,
    member_events: broadcast::Sender<(GroupId, ServerChangeDone)>,
    asked: RequestedGroups,
    dormant: Arc<Dormant>,
    activity: Arc<Activity>,
    suspects: Arc<Suspects>,
    alerts: Alerts,
    /// Serializes the opening of groups, so that no group is opened twice.
    opening: Mutex<()>,
    proposals: Arc<Budget>,
    /// A second, smaller memory budget that elastic (low-priority) commands must also fit in, so that they
    /// cannot crowd out client writes.
    elastic: Arc<Budget>,
    flow: Arc<Flow>,
    features: Arc<Features>,
    leases: Arc<Leases>,
    failures: Arc<Failures>,
    reads: Arc<Budget>,
    times: NodeTimes,
    stopping: AtomicBool,
    vitals: Arc<FailureMonitor>,
    problems: Problems,
    /// The error of the last pass of `crate::purge`.
    purge_obstacle: RwLock<Option<String>>,
    /// Set by [`Node::trust_registry`].
    has_registry: AtomicBool,
    threads: Mutex<Threads>,
}

/// The apply workers and the shards; `None` once they are stopped.
type Threads = Option<(ApplyPool, Vec<JoinHandle<()>>)>;

impl Inner {
    /// Returns the reason why the group no longer accepts requests, if there is one.
    fn stopped(&self, shared: &GroupShared) -> Option<StopReason> {
        let stopping = || self.stopping.load(Ordering::Relaxed).then_some(StopReason::Stopping);
        shared.stopped().or_else(stopping)
    }

    /// Returns the problem that keeps the replica from serving requests, if there is one.
    fn blocked_by(&self, shared: &GroupShared) -> Option<ReplicaProblem> {
        shared.is_blocked().then(|| self.problems.borrow().get(&shared.id).cloned()).flatten()
    }
}

/// The requests in flight on a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Load {
    /// Local proposals that wait for their outcome.
    pub proposals: usize,
    /// The total size of the local proposals that wait for their outcome.
    pub proposal_bytes: usize,
    /// Linearizable reads that wait for their read index.
    pub reads: usize,
}

impl Node {
    /// Returns this store's id.
    #[must_use]
    pub fn store(&self) -> StoreId {
        self.inner.config.store
    }

    /// Checks that the cluster may use the formats and commands of `version`. This is the one gate for all of them.
    ///
    /// # Errors
    /// The upgrade to that version is not finalized.
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn require(&self, registry: &Registry, version: ClusterVersion) -> Result<(), Lacking> {
        if registry.version() >= version {
            return Ok(());
        }
        // The oldest version needs no call, only every store's announcement.
        Err(match registry.store_without(version).filter(|_| version <= ClusterVersion::OLDEST) {
            Some(store) => Lacking::Unheard { name: store.name.clone() },
            None => Lacking::NotFinalized { version },
        })
    }

    /// Checks that every store in the registry supports all of these [features](features).
    ///
    /// # Errors
    /// A store lacks a feature, or its features are unknown.
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn all_know(&self, registry: &Registry, features: u64) -> Result<(), Lacking> {
        self.inner.features.all_know(self.store(), registry, features)
    }

    /// Returns the transport to the other stores.
    #[must_use]
    pub fn transport(&self) -> &Transport {
        &self.inner.transport
    }

    /// Returns the log store.
    #[must_use]
    pub fn log(&self) -> &LogStore {
        &self.inner.log
    }

    /// Returns the node's configuration.
    #[must_use]
    pub fn config(&self) -> &NodeConfig {
        &self.inner.config
    }

    /// Returns the current health of `store`, which may be this one.
    pub(crate) fn health_of(&self, store: StoreId) -> StoreHealth {
        match store == self.store() {
            true => StoreHealth::of_own(self.transport(), self.log(), store),
            false => StoreHealth::of_peer(self.transport(), store),
        }
    }

    /// Returns the current health of the replica of `group` on `store`, which may be this one.
    pub(crate) fn replica_health(&self, group: &GroupRecord, store: StoreId) -> ReplicaHealth {
        let report = links::outages(self.transport(), store);
        let mut condition = Condition::of(group, store, report.as_deref());
        // The report on an own replica may be a fifth of a second old.
        let has_caught_up =
            || self.shared(group.id()).is_some_and(|it| it.standing.is_caught_up(it.applied()));
        if store == self.store()
            && matches!(condition, Condition::Behind | Condition::Leaderless)
            && has_caught_up()
        {
            condition = Condition::Serving;
        }
        if report.is_none() && self.reports_outages(store) {
            condition = condition.max(Condition::STARTING);
        }
        ReplicaHealth { store: self.health_of(store), condition }
    }

    /// Returns whether `store` runs a release that reports the states of its replicas.
    pub(crate) fn reports_outages(&self, store: StoreId) -> bool {
        self.inner.features.of(store).is_some_and(|it| it & features::VERSION_0_5 != 0)
    }

    pub(crate) fn activity(&self) -> &Activity {
        &self.inner.activity
    }

    pub(crate) fn suspects(&self) -> &Suspects {
        &self.inner.suspects
    }

    pub(crate) fn alerts(&self) -> &Alerts {
        &self.inner.alerts
    }

    pub(crate) fn lineages(&self) -> &Arc<Lineages> {
        &self.inner.lineages
    }

    pub(crate) fn member_events(&self) -> &broadcast::Sender<(GroupId, ServerChangeDone)> {
        &self.inner.member_events
    }

    /// Rejects further requests.
    pub(crate) fn begin_shutdown(&self) {
        self.inner.stopping.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_stopping(&self) -> bool {
        self.inner.stopping.load(Ordering::Relaxed)
    }

    pub(crate) fn problems(&self) -> &Problems {
        &self.inner.problems
    }

    pub(crate) fn vitals(&self) -> &FailureMonitor {
        &self.inner.vitals
    }

    pub(crate) fn threads(&self) -> &Mutex<Threads> {
        &self.inner.threads
    }

    pub(crate) fn send_to_all_shards(&self, input: impl Fn() -> Input) {
        for shard in self.inner.shards.iter() {
            let _ = shard.send(input());
        }
    }

    /// Sends an input to the group's shard. Returns `false` if the group is not open on this store.
    pub(crate) fn send_to_shard(&self, group: GroupId, input: Input) -> bool {
        self.shared(group).is_some_and(|shared| self.inner.shards[shared.shard].send(input).is_ok())
    }

    /// Returns the number of requests in flight.
    #[must_use]
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn load(&self) -> Load {
        let (proposals, proposal_bytes) = self.inner.proposals.held();
        Load { proposals, proposal_bytes, reads: self.inner.reads.held().0 }
    }

    /// Returns the name, the use and the current limit of each budget of requests in flight.
    #[must_use]
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn request_usages(&self) -> [(&'static str, (usize, usize)); 3] {
        let ([commands, bytes], [reads, _]) = (self.inner.proposals.usages(), self.inner.reads.usages());
        [("waiting commands", commands), ("bytes of waiting commands", bytes), ("waiting reads", reads)]
    }

    pub(crate) fn shared(&self, group: GroupId) -> Option<Arc<GroupShared>> {
        self.inner.groups.read().unwrap_or_else(PoisonError::into_inner).get(&group).cloned()
    }

    /// Returns whether the log may have lost an acknowledged last record and some groups have not recovered from that
    /// yet. Until a group has, its replica here does not count towards quorums. [`Node::group_status`] reports this
    /// per group.
    #[must_use]
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn in_doubt(&self) -> bool {
        self.inner.doubts.in_doubt()
    }

    /// Returns the groups that are open on this store, in ascending order.
    #[must_use]
    pub fn groups(&self) -> Vec<GroupId> {
        let mut groups: Vec<_> =
            self.inner.groups.read().unwrap_or_else(PoisonError::into_inner).keys().copied().collect();
        groups.sort_unstable();
        groups
    }

    /// Replicates a command and returns the reply of this store's state machine. Forwards the command to the leader,
    /// and waits through an election. The command is applied at most once. It is rejected unless it fits in one
    /// transport message ([`message_bytes_max`](pontoon_transport::Limits::message_bytes_max)).
    ///
    /// The timeout is `NodeConfig::propose_timeout`. It is extended while a remote leader reports the command as in
    /// progress. The call times out earlier if that leader is reachable but reports nothing about the command for two
    /// election timeouts.
    ///
    /// # Errors
    /// See [`ProposeError`]. Only `TimedOut` and `Stopped` leave the outcome unknown.
    ///
    /// # Cancel safety
    /// If the future is dropped, the command may still be applied.
    pub async fn propose(&self, group: GroupId, data: Bytes) -> Result<Bytes, ProposeError> {
        self.propose_as(group, work_class::current(), data).await
    }

    /// Like [`Node::propose`], but the leader appends the command only if its log has no other command after `prerequisite`. Pass
    /// the result of a [`read_barrier`](Self::read_barrier) from before you read the state, and the command is applied to exactly
    /// the state that you have read.
    ///
    /// # Errors
    /// As `propose`, and [`ProposeIfError::BadPrerequisite`]. A leader that has started from a snapshot after `prerequisite`
    /// cannot tell, and returns that error too. While the leader runs Pontoon 0.4, the call ends with `NoLeader` or `TimedOut`.
    pub async fn propose_if(
        &self,
        group: GroupId,
        prerequisite: LogIndex,
        data: Bytes,
    ) -> Result<Bytes, ProposeIfError> {
        self.submit(group, work_class::current(), Some(prerequisite), data).await
    }

    /// Like [`Node::propose`], with an explicit flow-control class. `propose` takes the class from
    /// [`with_class`](crate::with_class).
    ///
    /// # Errors
    /// As `propose`. Also returns `Overloaded` if flow control does not admit the command in time.
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) async fn propose_as(
        &self,
        group: GroupId,
        class: Class,
        data: Bytes,
    ) -> Result<Bytes, ProposeError> {
        self.submit(group, class, None, data).await.map_err(|error| match error {
            ProposeIfError::Propose(error) => error,
            // Only a faulty leader says this about a command without a prerequisite.
            ProposeIfError::BadPrerequisite => ProposeError::Dropped,
        })
    }

    /// Reserves the budgets for a command, and proposes it.
    async fn submit(
        &self,
        group: GroupId,
        class: Class,
        prerequisite: Option<LogIndex>,
        data: Bytes,
    ) -> ProposalResult {
        let inner = &self.inner;
        let shared = self.shared(group).ok_or(ProposeError::NoReplica { group })?;
        if let Some(reason) = inner.stopped(&shared) {
            return Err(ProposeError::Stopped { reason }.into());
        }
        if let Some(problem) = inner.blocked_by(&shared) {
            return Err(problem.to_propose_error(group).into());
        }
        let (bytes, bytes_max) = (data.len(), inner.transport.command_bytes_max());
        if bytes > bytes_max {
            let what = format!(
                "the command has {bytes} bytes, and a message between stores holds at most {bytes_max}; split the \
                 command, or raise `message_bytes_max` on all stores"
            );
            return Err(ProposeError::NoSpace { what: what.into() }.into());
        }
        let _permit = inner
            .proposals
            .take(group, data.len())
            .ok_or(ProposeError::Overloaded { what: "this store's budget of waiting commands" })
            .inspect_err(|_| inner.flow.rejections.count(Limiter::PendingWrites))?;
        let _elastic_permit = match class {
            Class::Regular => None,
            Class::Elastic => Some(inner.elastic.take(group, data.len()).ok_or_else(|| {
                inner.flow.rejections.count(Limiter::PendingWrites);
                ProposeError::Overloaded { what: "this store's budget of waiting elastic commands" }
            })?),
        };
        let id = inner.ids.next();
        let span = tracing::debug_span!("command", %group, %id);
        self.wait_for(&shared, class, prerequisite, data, id).instrument(span).await
    }

    /// Submits a command to its shard and waits for the outcome.
    async fn wait_for(
        &self,
        shared: &GroupShared,
        class: Class,
        prerequisite: Option<LogIndex>,
        data: Bytes,
        id: EntryId,
    ) -> ProposalResult {
        let began = tokio::time::Instant::now();
        let (inner, group) = (&self.inner, shared.id);
        tracing::trace!(bytes = data.len(), "proposed");
        let (reply, mut answer) = oneshot::channel();
        shared.waiters.lock().insert(id, Waiter { prerequisite, ..Waiter::new(reply, class, data) });
        let _guard = WaiterGuard { shared, id };
        if let Some(reason) = shared.stopped() {
            // The group stopped while this waiter was being registered. Fail the proposal here, because the
            // group may already have failed its other waiters and missed this one.
            return Err(ProposeError::Stopped { reason }.into());
        }
        inner.shards[shared.shard]
            .send(Input::Propose { group, id })
            .map_err(|_| ProposeError::Stopped { reason: StopReason::Stopping })?;
        let mut deadline = began + inner.config.propose_timeout;
        let _timed = Timed { times: &inner.times, class, began };
        loop {
            match tokio::time::timeout_at(deadline, &mut answer).await {
                Ok(Ok(result)) => {
                    tracing::trace!(done = result.is_ok(), "answered");
                    // Only client commands count towards the latency that flow control tracks.
                    if class == Class::Regular && group != META_GROUP && result.is_ok() {
                        inner.flow.note_answered(began.elapsed());
                    }
                    return result;
                }
                Ok(Err(_)) => return Err(ProposeError::Stopped { reason: StopReason::Closed }.into()),
                Err(_) => tracing::debug!("the proposal's deadline has passed"),
            }
            // Remove and inspect the waiter under one lock, so that the shard cannot forward the command in between.
            let mut waiters = shared.waiters.lock();
            let alive = waiters.get(&id).and_then(|waiter| waiter.alive_until);
            if let Some(alive) = alive.filter(|alive| *alive > deadline) {
                deadline = alive;
                continue;
            }
            let error = match waiters.remove(&id) {
                Some(waiter) if !waiter.attempt.is_in_flight() && shared.waits_for_room() => {
                    inner.flow.rejections.count(Limiter::of_flow_control(class, waiter.data.len()));
                    ProposeError::Overloaded { what: "the flow-control window of the replicas' stores" }
                }
                Some(waiter) if !waiter.attempt.is_in_flight() => inner
                    .blocked_by(shared)
                    .map_or(ProposeError::NoLeader, |problem| problem.to_propose_error(group)),
                Some(_) => ProposeError::TimedOut,
                None => {
                    return answer.try_recv().unwrap_or(Err(ProposeIfError::Propose(ProposeError::TimedOut)));
                }
            };
            return Err(error.into());
        }
    }

    /// Waits until this store's state includes every command that was acknowledged, on any store, before the call
    /// (ReadIndex, Raft thesis 6.4). Returns the applied index.
    ///
    /// # Errors
    /// See [`ReadError`].
    pub async fn read_barrier(&self, group: GroupId) -> Result<LogIndex, ReadError> {
        let inner = &self.inner;
        let shared = self.shared(group).ok_or(ReadError::NoReplica { group })?;
        if let Some(reason) = inner.stopped(&shared) {
            return Err(ReadError::Stopped { reason });
        }
        if inner.blocked_by(&shared) == Some(ReplicaProblem::Removed) {
            return Err(ReadError::NoReplica { group });
        }
        let _permit = inner
            .reads
            .take(group, 0)
            .ok_or(ReadError::Overloaded { what: "this store's budget of waiting reads" })
            .inspect_err(|_| inner.flow.rejections.count(Limiter::PendingReads))?;
        let (reader, answer) = oneshot::channel();
        inner.shards[shared.shard]
            .send(Input::Read { group, reader })
            .map_err(|_| ReadError::Stopped { reason: StopReason::Stopping })?;
        match tokio::time::timeout(inner.config.read_timeout, answer).await {
            Ok(Ok(result)) => result,
            Ok(Err(_)) => Err(ReadError::Stopped { reason: StopReason::Closed }),
            Err(_) => Err(ReadError::TimedOut),
        }
    }

    /// Returns a group's term and leader from a cache, so they may be slightly stale. Returns `None` if the
    /// group is not open here, unless its replica is dormant (not loaded yet) and knows its leader.
    #[must_use]
    pub fn leadership(&self, group: GroupId) -> Option<(u64, Option<StoreId>)> {
        match self.shared(group) {
            Some(shared) => Some((shared.term(), shared.leader())),
            None => self.inner.dormant.leader(group).map(|(term, leader)| (term.0, Some(leader))),
        }
    }

    /// Sets the number of led groups that this store advertises to its peers
    /// ([`LinkStatus::leads`](pontoon_transport::LinkStatus::leads)).
    pub(crate) fn advertise_groups_led(&self, groups: u64) {
        let unless_stopping = |advertised| (advertised != LEADS_WHILE_STOPPING).then_some(groups);
        let _ = self.inner.leads.try_update(Ordering::Relaxed, Ordering::Relaxed, unless_stopping);
    }

    /// Advertises a huge number of led groups from now on, so that peers offer this store no leadership. Peers of every release
    /// understand that number.
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn advertise_stopping(&self) {
        self.inner.leads.store(LEADS_WHILE_STOPPING, Ordering::Relaxed);
    }

    /// Returns a counter of leader and membership changes in this store's groups. While it is unchanged, a caller
    /// need not scan the groups again.
    #[must_use]
    pub(crate) fn leadership_changes(&self) -> u64 {
        self.inner.news.load(Ordering::Relaxed)
    }

    /// Returns the number of successful regular client commands since the start, and their total latency in
    /// microseconds.
    #[must_use]
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn write_latency_totals(&self) -> (u64, u64) {
        self.inner.flow.answered()
    }

    /// Returns a group's cached member count, which includes both configurations during a joint change. Returns
    /// `None` if the group is not open here.
    #[must_use]
    pub(crate) fn member_count(&self, group: GroupId) -> Option<usize> {
        self.shared(group).map(|shared| shared.members())
    }

    /// Returns a group's cached commit and applied indexes on this store, or `None` if it is not open here.
    #[must_use]
    pub fn progress(&self, group: GroupId) -> Option<(LogIndex, LogIndex)> {
        self.shared(group).map(|shared| {
            let applied = shared.applied();
            (shared.commit().max(applied), applied)
        })
    }

    /// Queries the group's shard for its status. Returns `None` if the group is not open here.
    pub async fn group_status(&self, group: GroupId) -> Option<GroupStatus> {
        let shared = self.shared(group)?;
        let (answer, status) = oneshot::channel();
        self.inner.shards[shared.shard].send(Input::Status { group, answer }).ok()?;
        status.await.ok().flatten()
    }

    /// Returns the time since `store` last forwarded a command of the group to this store, or asked about one.
    pub(crate) async fn since_forward(&self, group: GroupId, store: StoreId) -> Option<Duration> {
        let shared = self.shared(group)?;
        let (answer, elapsed) = oneshot::channel();
        self.inner.shards[shared.shard].send(Input::LastForward { group, store, answer }).ok()?;
        elapsed.await.ok()?.map(Duration::from_millis)
    }

    /// Returns the groups whose replicas here have lost their state and not fetched it again yet. These replicas
    /// serve no requests, but their logs still count towards quorums.
    #[must_use]
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn lost_states(&self) -> Vec<GroupId> {
        let groups = self.inner.groups.read().unwrap_or_else(PoisonError::into_inner);
        let mut lost: Vec<_> =
            groups.values().filter(|group| group.is_lost()).map(|group| group.id).collect();
        lost.sort_unstable();
        lost
    }

    /// Transfers all of this store's leaderships, in preparation for a shutdown. The node keeps serving requests
    /// through the new leaders until [`Node::shutdown`].
    pub fn transfer_all_leaderships(&self) {
        self.send_to_all_shards(|| Input::HandOver);
    }

    /// Returns the current flow-control state: the tokens and the waiting groups of each destination store.
    #[must_use]
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn flow(&self) -> FlowView {
        self.inner.flow.view()
    }

    /// Returns the name of each limiter, and the commands or reads that it has rejected as `Overloaded` on this store.
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn rejections(&self) -> impl Iterator<Item = (&'static str, u64)> {
        self.inner.flow.rejections.by_name()
    }

    /// Changes at run time which classes of work are subject to flow control.
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn set_flow_mode(&self, mode: pontoon_flow::Mode) {
        self.inner.flow.set_mode(mode);
        self.send_to_all_shards(|| Input::FlowSwitched);
    }

    /// Changes the limits of the flow-control token pools at run time. Values are clamped to their valid
    /// range.
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn set_flow_limits(&self, limits: pontoon_flow::Limits) {
        self.inner.flow.set_limits(limits);
        self.send_to_all_shards(|| Input::FlowSwitched);
    }

    /// Returns this process's failure injection state.
    #[must_use]
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn failures(&self) -> &Failures {
        &self.inner.failures
    }

    /// Arms an [`Injection`], or disarms the current one with `None`.
    ///
    /// # Errors
    /// Failure injection is not enabled in this process.
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn failure_test(&self, test: Option<Injection>) -> Result<(), FailuresForbidden> {
        self.inner.failures.arm(test)?;
        tracing::warn!(
            test = test.map_or_else(|| "clear".to_owned(), |test| test.to_string()),
            "failure test"
        );
        let peers: std::collections::BTreeSet<_> =
            self.inner.transport.links().into_iter().map(|link| link.store).collect();
        for shard in self.inner.shards.iter() {
            // Make the shards process all groups again. Messages that the injected failure dropped are
            // retransmitted, as after a broken connection.
            let _ = shard.send(Input::FlowSwitched);
            for store in peers.iter().filter(|_| test.is_none()) {
                let _ = shard.send(Input::LinkUp { store: *store });
            }
        }
        Ok(())
    }

    /// Returns whether this store believes that it leads the group.
    #[must_use]
    pub fn leads(&self, group: GroupId) -> bool {
        self.leadership(group).is_some_and(|(_, leader)| leader == Some(self.store()))
    }

    /// Stops the transport, the shards and the apply workers. Acknowledged commands are durable, and pending requests
    /// fail with `Stopped`.
    pub async fn shutdown(&self) {
        self.begin_shutdown();
        self.inner.transport.shutdown();
        let groups: Vec<_> =
            std::mem::take(&mut *self.inner.groups.write().unwrap_or_else(PoisonError::into_inner))
                .into_values()
                .collect();
        for shared in groups {
            shared.stop(StopReason::Stopping);
            let _ = self.inner.shards[shared.shard].send(Input::Close { group: shared.id, done: None });
        }
        let threads = self.inner.threads.lock().unwrap_or_else(PoisonError::into_inner).take();
        if let Some((pool, tasks)) = threads {
            for task in &tasks {
                task.abort();
            }
            for task in tasks {
                let _ = task.await;
            }
            self.inner.activity.leaders().clear();
            let _ = pontoon_platform::task::spawn_blocking(move || pool.stop()).await;
            self.checkpoint_registry().await;
        }
    }
}

/// Removes a waiter when its caller returns or is cancelled.
struct WaiterGuard<'a> {
    shared: &'a GroupShared,
    id: EntryId,
}

impl Drop for WaiterGuard<'_> {
    fn drop(&mut self) {
        self.shared.waiters.lock().remove(&self.id);
    }
}
