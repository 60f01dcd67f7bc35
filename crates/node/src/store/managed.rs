//! The state of a store that manages its cluster, and its side of the calls between stores.
//!
//! The meta group replicates the server's [`Registry`] of stores and groups, so consensus decides each group's initial
//! voters. `replicas.rs` and `members.rs` make this store follow the registry, and `admin.rs` changes it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError, RwLock};
use std::time::Duration;

use bytes::Bytes;
use pontoon_flow::Class;
use pontoon_raft_core::types::{GroupId, LogIndex, StoreId};
use pontoon_transport::internal::calls::{CallService, Caller};
use pontoon_transport::internal::check_release;
use prost::Message as _;
use tokio::sync::watch;
use tokio::time::Instant;

use super::bulk::BulkWindow;
use super::clients::Clients;
use super::entry::{expiring_entry, version_entry};
use super::error::ClusterError;
use super::sessions::{Observer, SharedSummary, Summary};
use super::state_type::{Query, StateType, StateTypes, describe_type, longest_prefix};
use super::wire::{self, Call, Inspected, Request, Response, Roster, Support};
use crate::meta::internal::Versions;
use crate::meta::meta_command::{Change, DeleteGroup};
use crate::meta::{META_GROUP, MetaReply, Observed, Registry, StoreRecord, StoreState};
use crate::mover::change_registry;
use crate::node::Node;
use crate::peers::liveness::alive_stores;

/// A request is retried for this many proposal timeouts.
const RETRY_TIMEOUTS: u32 = 4;
/// The bounds of the exponential back-off between two attempts.
const BACKOFF_MIN: Duration = Duration::from_millis(5);
const BACKOFF_MAX: Duration = Duration::from_millis(250);

/// The part of an open replica that requests use.
pub(super) struct Reader {
    pub(super) query: Query,
    pub(super) summary: SharedSummary,
    /// The highest version that the state machine supports.
    pub(super) supported: u32,
    /// A session keeps the replies of a whole batch, so batches have client ids of their own, of which they need few.
    pub(super) batch_clients: Clients,
    pub(super) bulk: BulkWindow,
    /// The number of times that the state was discarded.
    pub(super) discards: Arc<AtomicU64>,
}

impl Reader {
    pub(super) fn summary(&self) -> Summary {
        *self.summary.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

pub(super) struct Managed {
    pub(super) node: Node,
    pub(super) runtime: tokio::runtime::Handle,
    pub(super) cluster: u64,
    pub(super) registry: watch::Receiver<Arc<Registry>>,
    pub(super) caller: Caller,
    /// Whether peers may have addresses other than loopback.
    pub(super) allows_remote: bool,
    pub(super) state_types: StateTypes,
    pub(super) management_timeout: Duration,
    pub(super) reply_bytes_max: usize,
    pub(super) started: Instant,
    /// Whether a quorum of the registry has confirmed a read since the start.
    pub(super) has_read_registry: AtomicBool,
    pub(super) readers: RwLock<BTreeMap<GroupId, Arc<Reader>>>,
    /// The names of the groups that this store is importing.
    pub(super) importing: Mutex<BTreeSet<String>>,
    pub(super) clients: Clients,
    /// The groups whose replicas cannot be opened, with the reasons.
    pub(super) unopened: watch::Sender<BTreeMap<GroupId, String>>,
    pub(super) observer: Option<Observer>,
}

impl std::fmt::Debug for Managed {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Managed").field("node", &self.node).finish_non_exhaustive()
    }
}

/// Formats the intent to remove `old` once a new store has joined. It is kept in the new store's client address, which
/// a managed store has no other use for.
pub(super) fn replacement_of(old: u64) -> String {
    format!("replaces {old}")
}

fn unknown_call() -> ClusterError {
    ClusterError::refused("the store does not know this call; upgrade it")
}

fn state_replaced() -> ClusterError {
    ClusterError::unavailable(&"the replica's state was replaced")
}

impl Managed {
    /// Returns the local copy of the registry, which may be stale.
    pub(super) fn registry(&self) -> Arc<Registry> {
        Arc::clone(&self.registry.borrow())
    }

    pub(super) fn observed(&self) -> Observed {
        Observed { alive: alive_stores(&self.node), now_ms: 0 }
    }

    /// Returns the state type with the longest prefix of `name`, and that prefix.
    pub(super) fn state_type(&self, name: &str) -> Result<(&str, &Arc<StateType>), ClusterError> {
        longest_prefix(&self.state_types, name).ok_or_else(|| {
            ClusterError::refused(format!(
                "this store has no state type for the group {name:?}; add one with `StoreBuilder::manage_groups`"
            ))
        })
    }

    pub(super) fn retry_timeout(&self) -> Duration {
        self.node.config().propose_timeout * RETRY_TIMEOUTS
    }

    /// Repeats an idempotent request while it is unavailable, until the deadline or the store's shutdown.
    pub(super) async fn retry<T, F>(&self, mut attempt: impl FnMut() -> F) -> Result<T, ClusterError>
    where
        F: Future<Output = Result<T, ClusterError>>,
    {
        self.retry_with(self.retry_timeout(), |_| attempt()).await
    }

    /// Like [`retry`](Self::retry), for the time `limit`. The argument of `attempt` is whether an earlier attempt may have taken effect.
    pub(super) async fn retry_with<T, F>(
        &self,
        limit: Duration,
        mut attempt: impl FnMut(bool) -> F,
    ) -> Result<T, ClusterError>
    where
        F: Future<Output = Result<T, ClusterError>>,
    {
        let began = Instant::now();
        let (mut backoff, mut was_unknown) = (BACKOFF_MIN, false);
        loop {
            let reason = match attempt(was_unknown).await {
                Err(ClusterError::Unavailable { reason, outcome_is_unknown }) => {
                    was_unknown |= outcome_is_unknown;
                    reason
                }
                // A refusal says nothing about an earlier attempt.
                Err(ClusterError::Refused { reason }) if was_unknown => {
                    return Err(ClusterError::Unavailable { reason, outcome_is_unknown: true });
                }
                result => return result,
            };
            if began.elapsed() >= limit || self.node.is_stopping() {
                return Err(ClusterError::Unavailable { reason, outcome_is_unknown: was_unknown });
            }
            tokio::time::sleep(backoff).await;
            backoff = (backoff * 2).min(BACKOFF_MAX);
        }
    }

    /// Returns the registry with every change that was acknowledged before the call.
    pub(super) async fn current(&self) -> Result<Arc<Registry>, ClusterError> {
        let unavailable =
            |error| ClusterError::unavailable(&format!("the cluster's registry has no quorum: {error}"));
        self.node.read_barrier(META_GROUP).await.map_err(unavailable)?;
        self.has_read_registry.store(true, Ordering::Relaxed);
        Ok(self.registry())
    }

    /// Proposes a registry change once.
    pub(super) async fn change(&self, change: Change) -> Result<MetaReply, ClusterError> {
        let reply = change_registry(&self.node, change).await?;
        if reply.is_done() { Ok(reply) } else { Err(ClusterError::refused(reply.error)) }
    }

    /// Deletes a group from the registry.
    pub(super) async fn delete(&self, name: &str, group: GroupId) -> Result<(), ClusterError> {
        let attempt = || async {
            let deleted =
                self.change(Change::DeleteGroup(DeleteGroup { name: name.to_owned(), group: group.0 })).await;
            if self.registry().is_deleted(group) { Ok(()) } else { deleted.map(drop) }
        };
        self.retry(attempt).await
    }

    /// Executes a request on `store`, which may be this one.
    pub(super) async fn send(&self, store: StoreId, request: Request) -> Result<Bytes, ClusterError> {
        if store == self.node.store() {
            return self.execute(request).await;
        }
        let address = self.node.transport().peer_address(store).filter(|_| !self.node.is_stopping());
        let address = address
            .ok_or_else(|| ClusterError::unavailable(&format!("store {} is not connected", store.0)))?;
        // Boxed, so that a gRPC call does not add kilobytes to the future of every request.
        Box::pin(wire::call(&self.caller, &address, &Request { cluster: self.cluster, ..request })).await
    }

    pub(super) fn reader(&self, group: GroupId) -> Result<Arc<Reader>, ClusterError> {
        // A proposal to a stopped replica would fail with an unknown outcome, and its retry could then expire.
        let is_running = !self.node.vitals().stopped.borrow().contains(&group);
        let reader = self.readers.read().unwrap_or_else(PoisonError::into_inner).get(&group).cloned();
        let own = self.node.store().0;
        let unavailable =
            || ClusterError::unavailable(&format!("store {own} has no running replica of the group"));
        reader.filter(|_| is_running).ok_or_else(unavailable)
    }

    /// Waits until the local replica has every acknowledged command, and returns it with its applied index.
    async fn current_reader(&self, group: GroupId) -> Result<(Arc<Reader>, LogIndex), ClusterError> {
        let before = self.reader(group)?;
        let index = self.node.read_barrier(group).await.map_err(|error| ClusterError::unavailable(&error))?;
        // The group may have moved away and back, so that the barrier was that of another replica.
        if Arc::ptr_eq(&before, &self.reader(group)?) { Ok((before, index)) } else { Err(state_replaced()) }
    }

    /// Answers a query on this store, linearizably unless it `is_stale`.
    async fn query(&self, group: GroupId, query: Bytes, is_stale: bool) -> Result<Bytes, ClusterError> {
        let reader = self.reader(group)?;
        let discards = reader.discards.load(Ordering::SeqCst);
        let index = if is_stale {
            let applied = self.node.progress(group).map(|(_, applied)| applied);
            let is_empty =
                || ClusterError::unavailable(&"the replica has not received the group's state yet");
            applied.filter(|applied| *applied > LogIndex::ZERO).ok_or_else(is_empty)?
        } else {
            self.node.read_barrier(group).await.map_err(|error| ClusterError::unavailable(&error))?
        };
        let answer = (reader.query)(index, query).await;
        // A state on disk answers from whatever it holds, and the index may be that of a replica that was opened since.
        if reader.discards.load(Ordering::SeqCst) != discards || !Arc::ptr_eq(&reader, &self.reader(group)?) {
            return Err(state_replaced());
        }
        answer?.map(Bytes::from).ok_or_else(state_replaced)
    }

    /// Commits the version entry that must precede a command. The command is not proposed yet, so its outcome is known.
    async fn write_version(&self, group: GroupId, version: u32) -> Result<(), ClusterError> {
        match self.node.propose(group, version_entry(version)).await.map_err(ClusterError::from) {
            Err(ClusterError::Unavailable { reason, .. }) => Err(ClusterError::unavailable(&reason)),
            written => written.map(drop),
        }
    }

    /// Executes a request on this store.
    async fn execute(&self, request: Request) -> Result<Bytes, ClusterError> {
        let group = GroupId(request.group);
        match request.call.ok_or_else(unknown_call)? {
            Call::Propose(mut entry) => {
                let reader = self.reader(group)?;
                if let Some(since) = request.since {
                    if reader.summary().version < Some(request.version) {
                        Box::pin(self.write_version(group, request.version)).await?;
                    }
                    entry = expiring_entry(&entry, LogIndex(since));
                }
                if !request.is_elastic {
                    return Ok(self.node.propose_as(group, Class::Regular, entry).await?);
                }
                let _window = reader.bulk.enter(entry.len(), self.node.config().propose_timeout).await?;
                Ok(self.node.propose_as(group, Class::Elastic, entry).await?)
            }
            Call::Query(query) => self.query(group, query, request.is_stale).await,
            Call::Inspect(()) => {
                let (reader, applied) = self.current_reader(group).await?;
                let Summary { version, hash: (LogIndex(hash_index), hash), .. } = reader.summary();
                let inspected =
                    Inspected { applied: applied.0, version, supported: reader.supported, hash_index, hash };
                Ok(inspected.encode_to_vec().into())
            }
            Call::Support(name) => {
                let (prefix, state_type) = self.state_type(&name)?;
                Ok(Support { prefix: prefix.to_owned(), version: state_type.version }.encode_to_vec().into())
            }
            Call::Join(store) => {
                Ok(Box::pin(self.admit(store, &request.supported)).await?.encode_to_vec().into())
            }
            Call::Cluster(()) if self.node.progress(META_GROUP).is_none() => {
                Err(ClusterError::unavailable(&"the store has not opened its registry"))
            }
            Call::Cluster(()) => {
                let founders = self.registry().founders.iter().map(|founder| founder.store).collect();
                Ok(Roster { cluster: self.cluster, founders, ..Roster::default() }.encode_to_vec().into())
            }
        }
    }

    /// Admits a store that was added before. A repeated request gets the same response.
    async fn admit(&self, mut new: StoreRecord, supported: &Versions) -> Result<Roster, ClusterError> {
        let (registry, id) = (self.current().await?, new.store);
        check_release(&new.name, new.features, registry.version() as u32).map_err(ClusterError::refused)?;
        for (prefix, version) in supported {
            let finalized = registry.finalized_versions().get(prefix).copied().unwrap_or(0);
            if *version < finalized {
                return Err(ClusterError::refused(format!(
                    "{} has version {finalized}, and this build supports only {version}; start a newer build",
                    describe_type(prefix)
                )));
            }
        }
        let used = || {
            ClusterError::refused(format!(
                "another data directory has had the id {id}; add the store with a new id"
            ))
        };
        match registry.stores.get(&id) {
            None if registry.removed.contains_key(&id) => return Err(used()),
            None => {
                return Err(ClusterError::unavailable(&format!(
                    "`Store::add_store` has not been called for store {id}"
                )));
            }
            Some(known) if known.state() != StoreState::Reserved && known.lineage != new.lineage => {
                return Err(used());
            }
            Some(known)
                if known.state() == StoreState::Reserved && known.peer_address != new.peer_address =>
            {
                let (added, own) = (&known.peer_address, &new.peer_address);
                return Err(ClusterError::refused(format!(
                    "store {id} was added with the address {added}, not {own}"
                )));
            }
            Some(known) => new.client_address.clone_from(&known.client_address),
        }
        let number = self.change(Change::AddStore(new)).await?.number;
        let founders = registry.founders.iter().map(|founder| founder.store).collect();
        let stores =
            registry.stores.values().filter(|it| it.state() != StoreState::Reserved).cloned().collect();
        Ok(Roster { cluster: self.cluster, founders, number, stores })
    }

    /// Returns the service for calls from other stores. It does not keep this store alive.
    pub(super) fn service(self: &Arc<Self>) -> CallService {
        let weak = Arc::downgrade(self);
        CallService::new(move |request| {
            let this = weak.upgrade().filter(|this| !this.node.is_stopping());
            Box::pin(async move { Some(Response::encode_result(this?.serve(request).await)) })
        })
    }

    async fn serve(&self, request: Bytes) -> Result<Bytes, ClusterError> {
        let request = Request::decode(request).map_err(|_| unknown_call())?;
        if request.cluster != self.cluster
            && !(request.cluster == 0 && matches!(request.call, Some(Call::Join(_) | Call::Cluster(()))))
        {
            return Err(ClusterError::unavailable(&"the store at this address belongs to another cluster"));
        }
        self.execute(request).await
    }
}
