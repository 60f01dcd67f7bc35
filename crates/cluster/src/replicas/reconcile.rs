//! The task that makes a server's store follow the registry: it dials peers at their advertised addresses, announces this store,
//! reopens failed replicas, and runs the reconciler of replicas (`pontoon_node::internal::reconcile`).
//!
//! A store that returns at another address advertises it in its handshake, and its peers dial that address at once. The registry
//! is updated later.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, OptionFuture};
use pontoon_node::internal::reconcile::Host;
use pontoon_node::internal::{DriverStep, LogDigest, reconcile};
use pontoon_platform::task::{in_order, spawn_blocking};
use pontoon_platform::time::Instant;
use pontoon_raft_core::types::{GroupId, StoreId};
use pontoon_registry::{META_GROUP, Registry, StoreRecord, StoreState, meta_command};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::handle::StoreHandle;
use crate::membership::join::JoinNote;
use crate::net::address_book::AddressBook;
use crate::registry::change_registry;
use crate::replicas::force::FollowedRecovery;
use crate::replicas::keyspace_host::KeyspaceHost;
use crate::replicas::reopen_backoff::ReopenBackoff;
use crate::replicas::swap::swap_states;
use crate::supervision::fatal_errors;

/// The delay before a failed step of reconciling this store with the registry is retried.
const RETRY: Duration = Duration::from_secs(1);

static REOPENED: LogDigest = LogDigest::new("reopening more replicas whose state machines have failed");

/// The task that reconciles this store with the registry.
#[derive(Debug)]
pub struct Reconciler {
    /// This store.
    pub store: StoreHandle,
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
    replicas: reconcile::Reconciler,
    pub(crate) recovery: FollowedRecovery,
}

impl Reconciler {
    /// Reconciles this store's peer connections and replicas with the registry, until `stop` is cancelled.
    pub fn run(self, stop: CancellationToken) -> BoxFuture<'static, ()> {
        self.reconcile(stop).boxed()
    }

    async fn reconcile(mut self, stop: CancellationToken) {
        let mut changes = self.store.registry.clone();
        let host = self.host();
        loop {
            let registry = Arc::clone(&changes.borrow_and_update());
            let swapped =
                swap_states(&self.store.node, self.store.engine.damage(), &self.store.directory).await;
            let forced =
                self.followed.recovery.follow(&self.store.node, &self.store.directory, &registry).await;
            swapped.into_iter().chain(forced).for_each(|group| self.followed.replicas.check_again(group));
            let all_closed = self.close_stopped().await && !self.followed.recovery.is_behind(&registry);
            let complete = self.follow(&registry).await && all_closed;
            let mut retry = (!complete).then(|| tokio::time::Instant::now() + RETRY);
            loop {
                pontoon_platform::select! {
                    () = stop.cancelled() => return,
                    changed = in_order(changes.changed()) => if changed.is_err() { return },
                    changed = self.advertised.changed() => {
                        if changed.is_err() {
                            return;
                        }
                        // A peer's address has changed, so dial again.
                        self.followed.stores = None;
                    }
                    changed = in_order(self.stopped.changed()) => if changed.is_err() { return },
                    () = self.store.directory.until_swap_requested() => {}
                    Some(()) = OptionFuture::from(retry.map(tokio::time::sleep_until)) => {}
                    () = self.store.node.until_woken() => {
                        self.followed.replicas.open_woken(&host, &registry).await;
                        if !self.followed.replicas.is_complete() {
                            retry.get_or_insert_with(|| tokio::time::Instant::now() + RETRY);
                        }
                        continue;
                    }
                }
                break;
            }
        }
    }

    fn host(&self) -> Arc<dyn Host> {
        Arc::new(KeyspaceHost { store: self.store.clone() })
    }

    /// Closes the replicas whose state machines have failed, so that they are reopened and catch up from the
    /// log. Returns whether all of them were closed (none is still in back-off). Does
    /// nothing if the whole store has failed.
    async fn close_stopped(&mut self) -> bool {
        let stopped = self.stopped.borrow_and_update().clone();
        if stopped.is_empty() || fatal_errors::failure(&self.store.node, &self.store.engine).is_some() {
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
            self.store.directory.closing(group);
            self.store.node.reset_group(group).await;
            self.followed.replicas.check_again(group);
            let damage = self.store.engine.damage();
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
        let host = self.host();
        self.followed.replicas.follow(&host, registry).await
            && self.announce(registry).await
            && self.followed.replicas.is_complete()
    }

    /// Opens every replica that the registry places on this store, regardless of earlier progress.
    pub async fn open_groups(&mut self, registry: &Arc<Registry>) {
        let host = self.host();
        self.followed.replicas.open_all(&host, registry).await;
    }

    /// Dials exactly the peers that the registry lists.
    pub fn dial(&self, registry: &Registry) {
        let transport = self.store.node.transport();
        let advertised = self.advertised.borrow().clone();
        for store in registry.stores.values().filter(|s| s.store != self.own.store) {
            if store.state() == StoreState::Reserved || self.store.node.is_removed(store.id()) {
                continue;
            }
            let address = self.whereabouts.of(store, advertised.get(&store.id()));
            if !address.is_empty() {
                transport.set_peer(store.id(), address);
            }
        }
        reconcile::follow_removed_stores(&self.store.node, registry);
    }

    /// Removes the `JOIN` file once this store is a member.
    fn forget_joining(&self, registry: &Registry) {
        let is_member =
            registry.stores.get(&self.own.store).is_some_and(|own| own.state() != StoreState::Joining);
        if !is_member || !JoinNote::is_in(&self.data_dir) {
            return;
        }
        let remove = || JoinNote::remove(&self.data_dir);
        if let Err(error) = self.store.node.failures().around(DriverStep::ForgetJoin, remove) {
            tracing::warn!(%error, "cannot remove the JOIN file");
        }
    }

    /// Passes each store's data-directory id and start counter from the registry to the node, which uses them
    /// to detect wiped or copied data directories.
    async fn learn_starts(&self, registry: &Registry) {
        let starts: Vec<_> =
            registry.stores.values().map(|s| (StoreId(s.store), s.lineage, s.start)).collect();
        let node = self.store.node.clone();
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
        let (node, change) = (self.store.node.clone(), meta_command::Change::AnnounceStore(self.own.clone()));
        let host = self.host();
        match self
            .followed
            .replicas
            .while_opening_woken(&host, registry, change_registry(&node, change))
            .await
        {
            Ok(reply) if reply.error.is_empty() => true,
            Ok(reply) if reply.removed => {
                self.store.node.mark_removed(reply.error);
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
