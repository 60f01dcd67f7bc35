//! Checks single groups against the registry, and opens and destroys replicas in batches, so that many share one disk sync.

use std::collections::BTreeSet;
use std::sync::Arc;

use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, join_all};
use pontoon_platform::task::spawn_blocking;
use pontoon_raft_core::types::GroupId;

use super::host::{Event, Host, HostError, Placed};
use crate::error::describe;
use crate::failure::crash_points::DriverStep;
use crate::meta::{GroupKind, GroupRecord, Registry};
use crate::monitoring::log_digest::LogDigest;
use crate::node::Node;

/// Replicas opened or destroyed per batch: enough to amortise a sync, and few enough that the first does not wait long.
const BATCH_SIZE: usize = 256;

static DELETED: LogDigest = LogDigest::new("destroying more deleted groups");
static DESTROYED: LogDigest = LogDigest::new("destroying more removed replicas");
static UNOPENED: LogDigest = LogDigest::new("more replicas cannot be opened");

/// Returns whether this store has destroyed the group's replica with this number. The local registry may still list it.
pub(super) fn is_destroyed(node: &Node, group: GroupId, number: u64) -> bool {
    node.log().tombstone(group).is_some_and(|destroyed| number <= destroyed.number)
}

/// The result of checking this store's replica of one group against the registry.
enum Action {
    /// The replica, or its absence, matches the registry.
    Done,
    /// A step has failed.
    Retry,
    Open(Box<Placed>),
}

/// The steps towards one version of the registry. Each returns the groups to retry.
pub(super) struct Steps<'a> {
    pub(super) host: &'a Arc<dyn Host>,
    pub(super) registry: &'a Registry,
}

impl Steps<'_> {
    /// Reconciles `groups` in batches. Groups that a client or a peer is waiting for go first.
    pub(super) async fn follow_many(&self, groups: impl IntoIterator<Item = u64>) -> BTreeSet<u64> {
        let (mut again, mut groups) = (BTreeSet::new(), groups.into_iter().peekable());
        let mut by_stores = Vec::new();
        while groups.peek().is_some() {
            by_stores.extend(self.host.node().take_vote_requested());
            let mut urgent = self.host.take_urgent();
            urgent.extend(by_stores.drain(..by_stores.len().min(BATCH_SIZE)));
            let urgent = urgent.into_iter().map(|group| group.0);
            let urgent = urgent.filter(|id| self.registry.groups.contains_key(id)).collect();
            again.extend(self.follow_each(urgent).await);
            again.extend(self.open_woken().await);
            again.extend(self.follow_each(groups.by_ref().take(BATCH_SIZE).collect()).await);
        }
        again
    }

    /// Opens a batch of the dormant replicas that have been asked to wake. A group that is not in the local registry yet is
    /// opened once it appears there.
    pub(super) async fn open_woken(&self) -> BTreeSet<u64> {
        let woken = self.host.node().take_woken(BATCH_SIZE).into_iter().map(|group| group.0);
        self.follow_each(woken.collect()).await
    }

    async fn follow_each(&self, groups: BTreeSet<u64>) -> BTreeSet<u64> {
        let (mut again, mut placed, mut deleted) = (BTreeSet::new(), Vec::new(), Vec::new());
        for group in groups.into_iter().map(GroupId) {
            match self.registry.groups.get(&group.0) {
                None => {
                    self.host.notify(Event::Unused(group));
                    if self.registry.is_deleted(group) && self.host.node().log().replica(group).is_some() {
                        if DELETED.should_log() {
                            tracing::info!(%group, "destroying a deleted group");
                        }
                        deleted.push(group);
                    }
                }
                Some(record) if record.kind() == GroupKind::Meta => {}
                Some(record) => match self.check(record).await {
                    Action::Done => {}
                    Action::Retry => _ = again.insert(group.0),
                    Action::Open(one) => placed.push(*one),
                },
            }
            if placed.len() >= BATCH_SIZE {
                again.extend(self.open(std::mem::take(&mut placed)).await);
            }
            if deleted.len() >= BATCH_SIZE {
                again.extend(self.destroy(std::mem::take(&mut deleted)).await);
            }
        }
        again.extend(self.open(placed).await);
        again.extend(self.destroy(deleted).await);
        again
    }

    /// Reconciles this store's replica of one group, except for opening it, which the caller does in a batch.
    async fn check(&self, record: &GroupRecord) -> Action {
        let (host, node, group) = (self.host, self.host.node(), record.id());
        if let Some(removed) = node.log().replica(group).filter(|replica| record.has_removed(*replica)) {
            if DESTROYED.should_log() {
                tracing::info!(%group, name = record.name, replica = %removed, "destroying a removed replica");
            }
            host.notify(Event::Closing(group));
            host.notify(Event::Followed(record));
            if !self.destroy(vec![group]).await.is_empty() {
                return Action::Retry;
            }
        }
        let Some(own) = record.on(node.store().0).map(|replica| replica.id()) else {
            host.notify(Event::Followed(record));
            return Action::Done;
        };
        if host.stays_closed(record) && !host.is_open(group) {
            host.notify(Event::Unused(group));
            return Action::Done;
        }
        if host.must_reopen(record) {
            host.notify(Event::Closing(group));
            node.reset_group(group).await;
        }
        if host.is_open(group) || is_destroyed(node, group, own.number) {
            host.notify(Event::Followed(record));
            return Action::Done;
        }
        Action::Open(Box::new(Placed {
            record: record.clone(),
            own,
            has_leftover: node.log().is_tombstoned(group),
        }))
    }

    /// Destroys local replicas, first their logs and then their states.
    async fn destroy(&self, groups: Vec<GroupId>) -> Vec<u64> {
        let Some(&group) = groups.first() else { return Vec::new() };
        let node = self.host.node();
        groups.iter().for_each(|group| self.host.notify(Event::Destroying(*group)));
        let destroyed = async {
            let logs = groups.iter().map(|group| node.destroy_group(*group));
            let logs = async { join_all(logs).await.into_iter().collect::<Result<Vec<()>, _>>() };
            node.failures().around_async(DriverStep::DestroyLog, logs).await?;
            self.destroy_states(groups.clone()).await
        };
        let Err(error) = destroyed.await else { return Vec::new() };
        tracing::error!(%group, all = groups.len(), error = describe(&*error), "cannot destroy replicas");
        groups.into_iter().map(|group| group.0).collect()
    }

    pub(super) async fn destroy_states(&self, groups: Vec<GroupId>) -> Result<(), HostError> {
        if groups.is_empty() {
            return Ok(());
        }
        let (host, ids) = (Arc::clone(self.host), groups.clone());
        let destroyed = async { spawn_blocking(move || host.destroy_states(&ids)).await? };
        self.host.node().failures().around_async(DriverStep::DestroyState, destroyed).await?;
        groups.into_iter().for_each(|group| self.host.notify(Event::Destroyed(group)));
        Ok(())
    }

    fn open(&self, placed: Vec<Placed>) -> BoxFuture<'_, Vec<u64>> {
        async move {
            if placed.is_empty() {
                return Vec::new();
            }
            let (node, host, batch) = (self.host.node(), Arc::clone(self.host), placed.clone());
            node.failures().reach(DriverStep::OpenReplica.before());
            let opened = match spawn_blocking(move || host.open(&batch)).await {
                Ok(opened) => opened,
                Err(panicked) if placed.len() == 1 => vec![Err(panicked.into())],
                Err(_) => return self.open_after_panic(placed).await,
            };
            node.failures().reach(DriverStep::OpenReplica.after());
            let mut again = Vec::new();
            for (Placed { record, .. }, opened) in placed.iter().zip(opened) {
                let Err(error) = opened.map_err(|error| describe(&*error)) else { continue };
                again.push(record.group);
                self.host.notify(Event::Unopened(record, &error));
                if UNOPENED.should_log() {
                    tracing::error!(group = %record.id(), name = record.name, error, "cannot open a replica");
                }
            }
            again
        }
        .boxed()
    }

    /// Opens the replicas one by one after a batch has panicked, so that one bad replica does not block the others.
    async fn open_after_panic(&self, placed: Vec<Placed>) -> Vec<u64> {
        let mut again = Vec::new();
        for one in placed {
            // The batch may have opened the group, but the panic has lost the handle through which requests read its state.
            self.host.node().close_group(one.record.id()).await;
            again.extend(self.open(vec![one]).await);
        }
        again
    }
}
