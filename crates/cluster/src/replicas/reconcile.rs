//! Reconciles this store with the registry: dials peers at their advertised addresses, opens the replicas that are placed here,
//! and closes and destroys those that were removed. Every step is idempotent.
//!
//! A store that returns at another address advertises it in its handshake, and its peers dial that address at once. The registry
//! is updated later.
//!
//! The registry may have 100,000 groups, and changes many times a second while keyspaces are created. The reconciler therefore
//! checks only the groups whose records have changed, and those for which a step failed (`opening.rs`).

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, OptionFuture};
use pontoon_kv::Engine;
use pontoon_node::meta::{GroupRecord, META_GROUP, Registry, StoreRecord, StoreState, meta_command};
use pontoon_node::{DriverStep, LogDigest, Need, Node};
use pontoon_platform::task::{in_order, spawn_blocking};
use pontoon_platform::time::Instant;
use pontoon_raft_core::types::{GroupId, StoreId};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::membership::join::JoinNote;
use crate::net::address_book::AddressBook;
use crate::registry::change_registry;
use crate::replicas::directory::KeyspaceDirectory;
use crate::replicas::reopen_backoff::ReopenBackoff;
use crate::replicas::swap::swap_states;
use crate::supervision::fatal_errors;

/// The delay before a failed step of reconciling this store with the registry is retried.
const RETRY: Duration = Duration::from_secs(1);

static DESTROYED: LogDigest = LogDigest::new("destroying more orphaned states");
static REOPENED: LogDigest = LogDigest::new("reopening more replicas whose state machines have failed");

/// The task that reconciles this store with the registry.
#[derive(Debug)]
pub struct Reconciler {
    /// This store.
    pub node: Node,
    /// The key-value engine that holds the state-machine data of this store's replicas.
    pub engine: Engine,
    /// The directory of the groups that this store serves.
    pub directory: Arc<KeyspaceDirectory>,
    /// The registry, which holds the desired state.
    pub registry: watch::Receiver<Arc<Registry>>,
    /// This store's name, addresses and start counter, which it announces to the registry.
    pub own: StoreRecord,
    /// The peer address book.
    pub whereabouts: Arc<AddressBook>,
    /// The addresses that other stores advertise in their handshakes.
    pub advertised: watch::Receiver<BTreeMap<StoreId, String>>,
    /// This store's data directory.
    pub data_dir: PathBuf,
    /// The replicas here whose state machines have failed.
    pub stopped: watch::Receiver<BTreeSet<GroupId>>,
    /// The back-off for reopening replicas whose state machines have failed.
    pub revivals: ReopenBackoff,
    /// The registry versions that this store has already been reconciled with.
    pub followed: Followed,
}

/// The registry versions that have already been reconciled.
#[derive(Debug, Default)]
pub struct Followed {
    /// The registry version from which the set of peers to dial was last updated.
    stores: Option<Arc<Registry>>,
    /// The registry version that the local replicas match, except for the groups in `left`.
    groups: Option<Arc<Registry>>,
    /// The groups that still need to be reconciled.
    left: BTreeSet<u64>,
}

/// The result of a sweep for orphaned states: state-machine data whose replica has no Raft log.
enum SweepResult {
    /// No orphaned state (state-machine data without a Raft log) is left.
    All,
    /// Some state-machine data belongs to groups that the local registry does not know yet, and is kept for
    /// now.
    TooNew,
    /// The sweep for state-machine data without a Raft log failed, and must be retried.
    Failed,
}

impl Reconciler {
    /// Reconciles this store's peer connections and replicas with the registry, until `stop` is cancelled.
    pub fn run(self, stop: CancellationToken) -> BoxFuture<'static, ()> {
        self.reconcile(stop).boxed()
    }

    async fn reconcile(mut self, stop: CancellationToken) {
        loop {
            let registry = Arc::clone(&self.registry.borrow_and_update());
            let swapped = swap_states(&self.node, self.engine.damage(), &self.directory).await;
            self.followed.left.extend(swapped.into_iter().map(|group| group.0));
            let all_closed = self.close_stopped().await;
            let complete = self.follow(&registry).await && all_closed;
            let mut retry = (!complete).then(|| tokio::time::Instant::now() + RETRY);
            loop {
                pontoon_platform::select! {
                    () = stop.cancelled() => return,
                    changed = in_order(self.registry.changed()) => if changed.is_err() { return },
                    changed = self.advertised.changed() => {
                        if changed.is_err() {
                            return;
                        }
                        // A peer's address has changed, so dial again.
                        self.followed.stores = None;
                    }
                    changed = in_order(self.stopped.changed()) => if changed.is_err() { return },
                    () = self.directory.until_swap_requested() => {}
                    Some(()) = OptionFuture::from(retry.map(tokio::time::sleep_until)) => {}
                    () = self.node.until_woken() => {
                        if !self.follow_woken(&registry).await {
                            retry.get_or_insert_with(|| tokio::time::Instant::now() + RETRY);
                        }
                        continue;
                    }
                }
                break;
            }
        }
    }

    /// Opens the dormant (unopened) replicas that have been asked to wake. Returns `false` if any group needs
    /// a retry.
    async fn follow_woken(&mut self, registry: &Registry) -> bool {
        let left = self.open_woken(registry).await;
        self.followed.left.extend(left);
        self.followed.left.is_empty()
    }

    /// Awaits `work`, which may take seconds. Meanwhile it opens the dormant (unopened) replicas that are
    /// asked to wake.
    async fn while_opening_woken<T>(&mut self, registry: &Registry, work: impl Future<Output = T>) -> T {
        let mut work = std::pin::pin!(work);
        loop {
            pontoon_platform::select! {
                done = &mut work => return done,
                () = self.node.until_woken() => {}
            }
            self.follow_woken(registry).await;
        }
    }

    /// Closes the replicas whose state machines have failed, so that they are reopened and catch up from the
    /// log. Returns whether all of them were closed (none is still in back-off). Does
    /// nothing if the whole store has failed.
    async fn close_stopped(&mut self) -> bool {
        let stopped = self.stopped.borrow_and_update().clone();
        if stopped.is_empty() || fatal_errors::failure(&self.node, &self.engine).is_some() {
            return true;
        }
        let mut complete = true;
        for group in stopped.into_iter().filter(|group| *group != META_GROUP) {
            if !self.revivals.is_due(group, Instant::now()) {
                complete = false;
                continue;
            }
            if REOPENED.should_log() {
                tracing::warn!(%group, "reopening a replica whose state machine has failed");
            }
            self.directory.closing(group);
            self.node.reset_group(group).await;
            self.followed.left.insert(group.0);
            let damage = self.engine.damage();
            if self.revivals.has_failed_again(group) && damage.state(group).is_none() {
                damage.report_failing(group);
            }
        }
        complete
    }

    /// Reconciles this store with `registry`. Returns `false` if anything needs a retry.
    async fn follow(&mut self, registry: &Arc<Registry>) -> bool {
        if !registry.is_founded() {
            return true;
        }
        let are_same =
            |before: &Arc<Registry>| before.stores == registry.stores && before.removed == registry.removed;
        if !self.followed.stores.as_ref().is_some_and(are_same) {
            self.learn_starts(registry).await;
            self.dial(registry);
            self.forget_joining(registry);
            self.followed.stores = Some(Arc::clone(registry));
        }
        let complete = self.follow_groups(registry).await;
        if !complete {
            // A failed destruction may have removed a replica's log and left its state, so sweep again.
            self.directory.set_swept(false);
        } else if !self.directory.is_swept() {
            match self.forget_orphans(registry).await {
                SweepResult::All => self.directory.set_swept(true),
                // Some states belong to groups that the local registry does not list yet. The sweep runs
                // again when the registry catches up.
                SweepResult::TooNew => {}
                SweepResult::Failed => return false,
            }
        }
        complete && self.announce(registry).await && self.followed.left.is_empty()
    }

    /// Opens every replica that the registry places on this store, regardless of earlier progress.
    pub async fn open_groups(&mut self, registry: &Arc<Registry>) {
        let mut left = self.follow_many(registry, registry.groups.keys().copied()).await;
        left.extend(self.directory.groups_not_in(registry).into_iter().map(|group| group.0));
        let here = self.node.log().groups().into_iter();
        left.extend(here.filter(|group| registry.is_deleted(*group)).map(|group| group.0));
        self.followed.groups = Some(Arc::clone(registry));
        self.followed.left = left;
    }

    /// Reconciles the local replicas of the groups whose records have changed. Returns `false` if any group needs a retry.
    async fn follow_groups(&mut self, registry: &Arc<Registry>) -> bool {
        if self.followed.groups.is_none() {
            self.open_groups(registry).await;
        }
        let mut groups = std::mem::take(&mut self.followed.left);
        if let Some(before) = self.followed.groups.replace(Arc::clone(registry)) {
            let changes = registry.groups.changes_since(&before.groups);
            groups.extend(changes.iter().map(|change| change.group));
            let retention = |record: &GroupRecord| record.settings.as_ref().and_then(|it| it.auto_compaction);
            for (before, now) in changes.iter().filter_map(|change| change.before.zip(change.now)) {
                if retention(before) != retention(now) {
                    self.node.wake(now.id(), Need::Soon);
                    self.engine.retention_changed(now.id());
                }
            }
            // A group that was both created and deleted since `before` is not in the diff. After a restart with an older
            // registry, this store may still have its replica.
            let made = before.next_group..registry.next_group;
            groups.extend(made.filter(|group| !registry.groups.contains_key(group)));
        }
        self.followed.left = self.follow_many(registry, groups).await;
        self.followed.left.is_empty()
    }

    /// Destroys the state-machine data of replicas that have no Raft log and will not get one. Such data
    /// remains when the process dies while destroying or opening a replica.
    async fn forget_orphans(&mut self, registry: &Registry) -> SweepResult {
        let engine = self.engine.clone();
        let log = self.node.log().clone();
        let without_log = move || {
            engine
                .groups()
                .map(|all| all.into_iter().filter(|group| log.replica(*group).is_none()).collect::<Vec<_>>())
        };
        let listed = self.while_opening_woken(registry, spawn_blocking(without_log)).await;
        let states = match listed {
            Ok(Ok(groups)) => groups,
            Ok(Err(error)) => {
                tracing::error!(%error, "cannot list the states of groups");
                return SweepResult::Failed;
            }
            // The blocking task fails only while the runtime shuts down.
            Err(_) => return SweepResult::Failed,
        };
        let (mut swept, mut orphans) = (SweepResult::All, Vec::new());
        for group in states {
            let log = self.node.log();
            let is_orphan = match registry.groups.get(&group.0) {
                // The state is orphaned if the registry places no replica here. It is also orphaned if this
                // store has already destroyed the listed replica, which means that the local registry is
                // stale. Otherwise the replica is about to be opened.
                Some(record) => record.on(self.node.store().0).is_none_or(|own| {
                    log.tombstone(group).is_some_and(|destroyed| own.number <= destroyed.number)
                }),
                None if group.0 < registry.next_group => true,
                // After a restart, the local registry may not know this group yet, so keep the group's data.
                None => {
                    swept = SweepResult::TooNew;
                    false
                }
            };
            if is_orphan {
                orphans.push(group);
            }
        }
        if orphans.is_empty() {
            return swept;
        }
        for group in orphans.iter().filter(|_| DESTROYED.should_log()) {
            tracing::info!(%group, "destroying an orphaned state, which has no replica");
        }
        if let Err(error) = self.destroy_states(orphans.clone()).await {
            tracing::error!(groups = orphans.len(), error = format!("{error:#}"), "cannot destroy states");
            return SweepResult::Failed;
        }
        for group in orphans {
            self.directory.destroyed(group);
        }
        swept
    }

    /// Dials exactly the peers that the registry lists.
    pub fn dial(&self, registry: &Registry) {
        let transport = self.node.transport();
        let advertised = self.advertised.borrow().clone();
        for store in registry.stores.values().filter(|s| s.store != self.own.store) {
            if store.state() == StoreState::Reserved || self.node.is_removed(store.id()) {
                continue;
            }
            let address = self.whereabouts.of(store, advertised.get(&store.id()));
            if !address.is_empty() {
                transport.set_peer(store.id(), address);
            }
        }
        let gone: BTreeMap<_, _> =
            registry.removed.iter().map(|(id, gone)| (StoreId(*id), gone.reason().to_owned())).collect();
        let closes: Vec<_> = gone.keys().copied().collect();
        self.node.set_removed_stores(gone);
        for store in closes {
            transport.remove_peer(store);
        }
        if let Some(own) = registry.removed.get(&self.own.store) {
            self.node.mark_removed(own.reason().to_owned());
        }
    }

    /// Removes the `JOIN` file once this store is a member.
    fn forget_joining(&self, registry: &Registry) {
        let is_member =
            registry.stores.get(&self.own.store).is_some_and(|own| own.state() != StoreState::Joining);
        if !is_member || !JoinNote::is_in(&self.data_dir) {
            return;
        }
        let remove = || JoinNote::remove(&self.data_dir);
        if let Err(error) = self.node.failures().around(DriverStep::ForgetJoin, remove) {
            tracing::warn!(%error, "cannot remove the JOIN file");
        }
    }

    /// Passes each store's data-directory id and start counter from the registry to the node, which uses them
    /// to detect wiped or copied data directories.
    async fn learn_starts(&self, registry: &Registry) {
        let starts: Vec<_> =
            registry.stores.values().map(|s| (StoreId(s.store), s.lineage, s.start)).collect();
        let node = self.node.clone();
        let learned = spawn_blocking(move || {
            for (store, lineage, start) in starts {
                node.learn_start(store, lineage, start);
            }
        });
        // The blocking task fails only while the runtime shuts down.
        let _ = learned.await;
    }

    /// Announces this store's name, addresses and start counter, if the registry has different ones.
    async fn announce(&mut self, registry: &Registry) -> bool {
        let Some(known) = registry.stores.get(&self.own.store) else { return true };
        let own = StoreRecord { state: known.state, learner: known.learner, ..self.own.clone() };
        if *known == own {
            return true;
        }
        let (node, change) = (self.node.clone(), meta_command::Change::AnnounceStore(self.own.clone()));
        match self.while_opening_woken(registry, change_registry(&node, change)).await {
            Ok(reply) if reply.error.is_empty() => true,
            Ok(reply) if reply.removed => {
                self.node.mark_removed(reply.error);
                true
            }
            Ok(reply) => {
                tracing::error!(error = reply.error, "the registry rejected this store's announcement");
                true
            }
            Err(error) => {
                tracing::debug!(%error, "cannot announce this store yet");
                false
            }
        }
    }
}
