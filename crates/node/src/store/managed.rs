//! The state of a store that manages its cluster, and its side of the calls between stores.
//!
//! The meta group replicates the server's [`Registry`] of stores and groups, so consensus decides each group's initial
//! voters. `reconcile.rs` makes this store follow the registry, and `admin.rs` changes it.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError, RwLock};
use std::time::Duration;

use bytes::Bytes;
use pontoon_raft_core::types::{GroupId, LogIndex, StoreId};
use pontoon_transport::calls::{CallService, Caller};
use pontoon_transport::{Direction, Lane};
use prost::Message as _;
use tokio::sync::watch;
use tokio::time::Instant;

use super::blocking::blocking;
use super::error::ClusterError;
use super::memory::{MemoryMachine, MemoryState};
use super::sessions::RequestId;
use super::wire::{Call, Request, Response, Roster};
use crate::meta::meta_command::Change;
use crate::meta::{META_GROUP, MetaReply, Observed, Registry, StoreRecord, StoreState};
use crate::mover::change_registry;
use crate::node::Node;
use crate::state_machine::{MachineError, StateMachine};

/// A request is retried for this many proposal timeouts.
const RETRY_TIMEOUTS: u32 = 4;
/// The bounds of the exponential back-off between two attempts.
const BACKOFF_MIN: Duration = Duration::from_millis(5);
const BACKOFF_MAX: Duration = Duration::from_millis(250);

/// Answers a query from a state that must include the given index. Returns `None` if the state was discarded since.
type Query = dyn Fn(LogIndex, &[u8]) -> Result<Option<Vec<u8>>, MachineError> + Send + Sync;

/// The read side of an open replica.
#[derive(Clone)]
pub(super) struct Reader {
    query: Arc<Query>,
    /// Whether a query may wait for the disk.
    blocks: bool,
}

type Opened = (Box<dyn StateMachine>, Reader);
type Open = dyn Fn(GroupId, &Path) -> Result<Opened, MachineError> + Send + Sync;

/// Opens the application's state machines.
pub(super) struct Factory(pub(super) Box<Open>);

impl std::fmt::Debug for Factory {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Factory")
    }
}

impl Factory {
    pub(super) fn in_memory<S: MemoryState>() -> Self {
        Self(Box::new(|group, dir| {
            let machine = MemoryMachine::<S>::open(dir.to_owned(), group)
                .map_err(|error| MachineError::new(error.to_string()))?;
            let shared = machine.state();
            let query = move |index, query: &[u8]| {
                let applied = shared.lock();
                Ok((applied.index >= index).then(|| applied.state.query(query)))
            };
            Ok((Box::new(machine), Reader { query: Arc::new(query), blocks: false }))
        }))
    }

    pub(super) fn on_disk<M, Q>(
        open: impl Fn(GroupId, &Path) -> Result<(M, Q), MachineError> + Send + Sync + 'static,
    ) -> Self
    where
        M: StateMachine,
        Q: Fn(&[u8]) -> Result<Vec<u8>, MachineError> + Send + Sync + 'static,
    {
        Self(Box::new(move |group, dir| {
            let (machine, answer) = open(group, dir)?;
            let query = move |_, query: &[u8]| answer(query).map(Some);
            Ok((Box::new(machine), Reader { query: Arc::new(query), blocks: true }))
        }))
    }
}

pub(super) struct Managed {
    pub(super) node: Node,
    pub(super) cluster: u64,
    pub(super) registry: watch::Receiver<Arc<Registry>>,
    pub(super) caller: Caller,
    /// Whether peers may have addresses other than loopback.
    pub(super) allows_remote: bool,
    pub(super) readers: RwLock<BTreeMap<GroupId, Reader>>,
    /// The last request ids of this process's clients that have no command in flight.
    pub(super) idle_clients: Mutex<Vec<RequestId>>,
    /// The groups whose replicas cannot be opened or destroyed, with the reasons.
    pub(super) unopened: watch::Sender<BTreeMap<GroupId, String>>,
}

impl std::fmt::Debug for Managed {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Managed").field("node", &self.node).finish_non_exhaustive()
    }
}

/// Returns the peers whose control connections are up.
pub(super) fn connected(node: &Node) -> BTreeSet<StoreId> {
    let links = node.transport().links().into_iter();
    links
        .filter(|it| it.connected && it.direction == Direction::Outbound && it.lane == Lane::Control)
        .map(|it| it.store)
        .collect()
}

/// Formats the intent to remove `old` once a new store has joined. It is kept in the new store's client address, which
/// a managed store has no other use for.
pub(super) fn replacement_of(old: u64) -> String {
    format!("replaces {old}")
}

impl Managed {
    /// Returns the local copy of the registry, which may be stale.
    pub(super) fn registry(&self) -> Arc<Registry> {
        Arc::clone(&self.registry.borrow())
    }

    pub(super) fn observed(&self) -> Observed {
        let alive = connected(&self.node).into_iter().chain([self.node.store()]);
        Observed { alive: alive.map(|store| store.0).collect(), now_ms: 0 }
    }

    /// Repeats an idempotent request while it is unavailable, until the deadline or the store's shutdown.
    pub(super) async fn retry<T, F>(&self, mut attempt: impl FnMut() -> F) -> Result<T, ClusterError>
    where
        F: Future<Output = Result<T, ClusterError>>,
    {
        let deadline = Instant::now() + self.node.config().propose_timeout * RETRY_TIMEOUTS;
        let (mut backoff, mut was_unknown) = (BACKOFF_MIN, false);
        loop {
            let reason = match attempt().await {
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
            if Instant::now() >= deadline || self.node.is_stopping() {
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
        Ok(self.registry())
    }

    /// Proposes a registry change once.
    pub(super) async fn change(&self, change: Change) -> Result<MetaReply, ClusterError> {
        let reply = change_registry(&self.node, change).await?;
        if reply.is_done() { Ok(reply) } else { Err(ClusterError::refused(reply.error)) }
    }

    /// Executes a call on this store.
    pub(super) async fn execute(&self, group: GroupId, call: Call) -> Result<Bytes, ClusterError> {
        let reader = || {
            let reader = self.readers.read().unwrap_or_else(PoisonError::into_inner).get(&group).cloned();
            reader.ok_or_else(|| {
                ClusterError::unavailable(&format!(
                    "store {} has no replica of the group",
                    self.node.store().0
                ))
            })
        };
        match call {
            Call::Propose(command) => {
                reader()?;
                Ok(self.node.propose(group, command).await?)
            }
            Call::Query(query) => {
                let before = reader()?;
                let index =
                    self.node.read_barrier(group).await.map_err(|error| ClusterError::unavailable(&error))?;
                let Reader { query: answer, blocks } = reader()?;
                // The group may have moved away and back, so that the barrier was that of another replica.
                let is_same = Arc::ptr_eq(&before.query, &answer);
                let answer = move || if is_same { answer(index, &query) } else { Ok(None) };
                match if blocks { blocking(answer).await } else { answer() } {
                    Ok(Some(reply)) => Ok(reply.into()),
                    Ok(None) => Err(ClusterError::unavailable(&"the replica's state was replaced")),
                    Err(error) => Err(ClusterError::refused(error.to_string())),
                }
            }
            Call::Join(store) => Ok(Box::pin(self.admit(store)).await?.encode_to_vec().into()),
        }
    }

    /// Admits a store that was added before. A repeated request gets the same response.
    async fn admit(&self, mut new: StoreRecord) -> Result<Roster, ClusterError> {
        let (registry, id) = (self.current().await?, new.store);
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
        let Ok(Request { cluster, group, call: Some(call) }) = Request::decode(request) else {
            return Err(ClusterError::refused("the store does not know this call; upgrade it"));
        };
        if cluster != self.cluster && !(cluster == 0 && matches!(call, Call::Join(_))) {
            return Err(ClusterError::unavailable(&"the store at this address belongs to another cluster"));
        }
        self.execute(GroupId(group), call).await
    }
}
