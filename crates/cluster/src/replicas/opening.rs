//! Opens and destroys local replicas to match the registry. It works in batches, so that many replicas share one disk
//! sync.

use std::collections::BTreeSet;

use anyhow::Context as _;
use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, join_all};
use pontoon_kv::Engine;
use pontoon_node::meta::{GroupKind, GroupRecord, Registry};
use pontoon_node::state_machine::{MachineError, StateMachine};
use pontoon_node::{DriverStep, LogDigest, Node, Opening};
use pontoon_platform::task::spawn_blocking;
use pontoon_raft_core::types::{GroupId, ReplicaId};

use crate::replicas::directory::Hosted;
use crate::replicas::dormant;
use crate::replicas::reconcile::Reconciler;

/// Replicas opened or destroyed per batch: enough to amortise a sync, and few enough that the first does not wait long.
const BATCH_SIZE: usize = 256;

static DELETED: LogDigest = LogDigest::new("destroying more deleted groups");
static DESTROYED: LogDigest = LogDigest::new("destroying more removed replicas");
static UNOPENED: LogDigest = LogDigest::new("more replicas cannot be opened");

/// A replica that the registry places on this store and that is not open yet.
#[derive(Clone)]
struct PendingReplica {
    record: GroupRecord,
    own: ReplicaId,
    /// Whether an earlier replica's state may remain, after a crash between deleting its log and deleting its state.
    has_leftover: bool,
}

/// The result of checking this store's replica of one group against the registry.
enum Action {
    /// This store's replica of the group, or its absence, matches the registry.
    Done,
    /// Reconciling the group's local replica with the registry failed, and must be retried.
    Again,
    /// The local replica must be opened.
    Opens(Box<PendingReplica>),
}

impl Reconciler {
    /// Reconciles the local replicas of groups with the registry, by calling [`Self::follow_each`] in
    /// batches. Groups that a client or a peer is waiting for go first.
    pub(crate) async fn follow_many(
        &self,
        registry: &Registry,
        groups: impl IntoIterator<Item = u64>,
    ) -> BTreeSet<u64> {
        let (mut again, mut groups) = (BTreeSet::new(), groups.into_iter().peekable());
        let mut by_stores = Vec::new();
        while groups.peek().is_some() {
            by_stores.extend(self.node.take_vote_requested());
            let some = by_stores.len().min(BATCH_SIZE);
            let mut asked = self.directory.take_asked();
            asked.extend(by_stores.drain(..some));
            let asked = asked.into_iter().map(|group| group.0).filter(|id| registry.groups.contains_key(id));
            again.extend(self.follow_each(registry, asked.collect()).await);
            again.extend(self.open_woken(registry).await);
            again.extend(self.follow_each(registry, groups.by_ref().take(BATCH_SIZE).collect()).await);
        }
        again
    }

    /// Opens a batch of the dormant (unopened) replicas that have been asked to wake, and returns the groups
    /// to retry. A group that is not in the local registry yet is opened once it appears there.
    pub(crate) async fn open_woken(&self, registry: &Registry) -> BTreeSet<u64> {
        let woken = self.node.take_woken(BATCH_SIZE).into_iter().map(|group| group.0);
        self.follow_each(registry, woken.collect()).await
    }

    /// Reconciles the local replicas of `groups` with the registry, and returns the groups to retry.
    async fn follow_each(&self, registry: &Registry, groups: BTreeSet<u64>) -> BTreeSet<u64> {
        let (mut again, mut wanted, mut deleted) = (BTreeSet::new(), Vec::new(), Vec::new());
        for id in groups {
            match registry.groups.get(&id) {
                None => {
                    self.directory.remove(GroupId(id));
                    if registry.is_deleted(GroupId(id)) && self.node.log().replica(GroupId(id)).is_some() {
                        deleted.push(GroupId(id));
                    }
                }
                Some(record) if matches!(record.kind(), GroupKind::Kv | GroupKind::Log) => {
                    match self.check(record).await {
                        Action::Done => {}
                        Action::Again => _ = again.insert(id),
                        Action::Opens(one) => wanted.push(*one),
                    }
                }
                Some(_) => {}
            }
            if wanted.len() >= BATCH_SIZE {
                again.extend(self.open_all(std::mem::take(&mut wanted)).await);
            }
            if deleted.len() >= BATCH_SIZE {
                again.extend(self.forget(std::mem::take(&mut deleted)).await);
            }
        }
        again.extend(self.open_all(wanted).await);
        again.extend(self.forget(deleted).await);
        again
    }

    /// Frees the disk space of deleted groups, and returns the groups to retry.
    async fn forget(&self, groups: Vec<GroupId>) -> Vec<u64> {
        for group in groups.iter().filter(|_| DELETED.should_log()) {
            tracing::info!(%group, "destroying a deleted group");
        }
        self.destroy(groups).await
    }

    /// Destroys local replicas, first their logs and then their states. Returns the groups to retry.
    async fn destroy(&self, groups: Vec<GroupId>) -> Vec<u64> {
        if groups.is_empty() {
            return Vec::new();
        }
        let failures = self.node.failures();
        for group in &groups {
            self.directory.destroying(*group);
        }
        let destroyed = async {
            let logs = groups.iter().map(|group| self.node.destroy_group(*group));
            let logs = async { join_all(logs).await.into_iter().collect::<Result<Vec<()>, _>>() };
            failures.around_async(DriverStep::DestroyLog, logs).await?;
            self.destroy_states(groups.clone()).await
        };
        let result = destroyed.await;
        if let Err(error) = result {
            let group = groups.first().copied().unwrap_or_default();
            tracing::error!(%group, all = groups.len(), error = format!("{error:#}"), "cannot destroy replicas");
            return groups.into_iter().map(|group| group.0).collect();
        }
        for group in groups {
            self.directory.destroyed(group);
        }
        Vec::new()
    }

    pub(crate) async fn destroy_states(&self, groups: Vec<GroupId>) -> anyhow::Result<()> {
        let engine = self.engine.clone();
        let destroyed = async { Ok(spawn_blocking(move || engine.destroy_keyspaces(&groups)).await??) };
        self.node.failures().around_async(DriverStep::DestroyState, destroyed).await
    }

    /// Reconciles this store's replica of one group with the registry, except for opening the replica, which
    /// the caller does in a batch.
    async fn check(&self, record: &GroupRecord) -> Action {
        let (group, store) = (record.id(), self.node.store());
        let own = record.on(store.0).map(|r| r.id());
        let mut here = self.node.log().replica(group);
        if let Some(removed) = here.filter(|replica| record.has_removed(*replica)) {
            if DESTROYED.should_log() {
                tracing::info!(%group, name = record.name, replica = %removed, "destroying a removed replica");
            }
            self.directory.closing(group);
            self.directory.follow(record, store);
            if !self.destroy(vec![group]).await.is_empty() {
                return Action::Again;
            }
            here = None;
        }
        let Some(own) = own else {
            self.directory.follow(record, store);
            return Action::Done;
        };
        if dormant::stays(&self.node, record) && !self.directory.is_open(group) {
            // The replica stays dormant (unopened). Drop the group's entry from the keyspace directory,
            // because an entry made from an older registry may route requests to another store.
            self.directory.remove(group);
            return Action::Done;
        }
        if self.directory.is_newly_deleted(record) {
            // The keyspace was just soft-deleted. Close and reopen its replica: that ends all client streams,
            // so their clients learn that the keyspace is gone.
            self.directory.closing(group);
            self.node.reset_group(group).await;
        }
        if self.directory.is_open(group) {
            self.directory.follow(record, store);
            return Action::Done;
        }
        let destroyed = self.node.log().tombstone(group);
        if destroyed.is_some_and(|destroyed| own.number <= destroyed.number) {
            // This store has already destroyed the replica, so do not open it. The local registry still lists
            // it because, after a restart, it can be older than the version that removed the replica.
            tracing::debug!(%group, name = record.name, "the replica is already destroyed; the local registry is behind");
            self.directory.follow(record, store);
            return Action::Done;
        }
        let has_leftover = here.is_none() && destroyed.is_some();
        Action::Opens(Box::new(PendingReplica { record: record.clone(), own, has_leftover }))
    }

    /// Opens replicas, and returns the groups to retry.
    fn open_all(&self, wanted: Vec<PendingReplica>) -> BoxFuture<'_, Vec<u64>> {
        async move {
            if wanted.is_empty() {
                return Vec::new();
            }
            self.node.failures().reach(DriverStep::OpenReplica.before());
            let (engine, node, wanted_) = (self.engine.clone(), self.node.clone(), wanted.clone());
            let opened = spawn_blocking(move || open_replicas(&engine, &node, &wanted_));
            let opened = match opened.await {
                Ok(opened) => opened,
                Err(panicked) => return self.open_after_panic(&panicked, wanted).await,
            };
            self.node.failures().reach(DriverStep::OpenReplica.after());
            let mut again = Vec::new();
            for (PendingReplica { record, .. }, opened) in wanted.iter().zip(opened) {
                let (group, store) = (record.id(), self.node.store());
                match opened {
                    Ok(hosted) => {
                        // Any leftover state of an earlier replica of this group was deleted before opening,
                        // so that replica's destruction is complete.
                        self.directory.destroyed(group);
                        self.directory.open(record, store, hosted);
                    }
                    Err(error) => {
                        again.push(record.group);
                        // Other stores serve the group's requests meanwhile.
                        self.directory.follow(record, store);
                        if UNOPENED.should_log() {
                            tracing::error!(%group, name = record.name, error = format!("{error:#}"), "cannot open a replica");
                        }
                    }
                }
            }
            again
        }
        .boxed()
    }

    /// Opens the replicas one by one after a batch panicked, so that one bad replica does not block the others.
    async fn open_after_panic(
        &self,
        panicked: &tokio::task::JoinError,
        wanted: Vec<PendingReplica>,
    ) -> Vec<u64> {
        if let [PendingReplica { record, .. }] = &wanted[..] {
            tracing::error!(group = %record.id(), name = record.name, %panicked, "cannot open a replica");
            return vec![record.group];
        }
        let mut again = Vec::new();
        for one in wanted {
            // Close the group first. The batch that panicked may have opened it, but the panic lost the
            // handle through which requests read its state machine.
            self.node.close_group(one.record.id()).await;
            again.extend(self.open_all(vec![one]).await);
        }
        again
    }
}

/// Opens the state machines and their replicas. The results are in the order of `wanted`.
fn open_replicas(engine: &Engine, node: &Node, wanted: &[PendingReplica]) -> Vec<anyhow::Result<Hosted>> {
    let mut founding = Vec::new();
    let machines = wanted.iter().map(|PendingReplica { record, own, has_leftover }| {
        let group = record.id();
        // A new replica's place in the engine can lie in the range of a damaged page.
        if *has_leftover || (node.log().replica(group).is_none() && engine.damage().of(group).is_some()) {
            engine.destroy_keyspace(group)?;
        }
        let (machine, hosted) =
            open_machine(engine, record).with_context(|| format!("the state of {}", record.name))?;
        let voters = record.founder_ids();
        // An initial voter bootstraps the group. Any other replica waits for the leader to add it.
        let founds = voters.contains(own);
        if founds {
            founding.push(Opening { group, voters, machine });
        } else {
            node.join_group(group, *own, machine)?;
        }
        anyhow::Ok((hosted, founds))
    });
    let machines: Vec<_> = machines.collect();
    let mut founded = node.open_groups(founding).into_iter();
    let finish = |machine: anyhow::Result<(Hosted, bool)>| {
        let (hosted, founds) = machine?;
        if founds && let Some(founded) = founded.next() {
            founded?;
        }
        anyhow::Ok(hosted)
    };
    machines.into_iter().map(finish).collect()
}

/// Opens the state machine for the group's kind, and returns it with its read handle.
fn open_machine(
    engine: &Engine,
    record: &GroupRecord,
) -> Result<(Box<dyn StateMachine>, Hosted), MachineError> {
    Ok(match record.kind() {
        GroupKind::Log => {
            let machine = engine.open_log(record.id())?;
            let hosted = Hosted::Log(machine.state());
            (Box::new(machine), hosted)
        }
        GroupKind::Kv | GroupKind::Meta => {
            let mut machine = engine.open_keyspace(record.id())?;
            // The audit log must stay writable on a full disk, because deleting a keyspace requires an audit record.
            if record.name == pontoon_node::meta::AUDIT_NAME {
                machine.admit_all_on_full_disk();
            }
            let hosted = Hosted::Kv(machine.keyspace());
            (Box::new(machine), hosted)
        }
    })
}
