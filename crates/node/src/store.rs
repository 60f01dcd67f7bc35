//! The high-level API: a [`Node`] together with its data directory, its peer listener and its cluster's members.

mod address;
mod admin;
mod batcher;
mod blocking;
mod bootstrap;
mod builder;
mod bulk;
mod clients;
mod compare;
mod entry;
mod error;
mod export;
mod handle;
mod lookup;
mod managed;
mod members;
mod memory;
#[cfg(feature = "prometheus")]
mod metrics;
mod recover;
mod replica;
mod replica_count;
mod replicas;
mod sessions;
mod snapshot_file;
mod state_type;
mod status;
mod stray;
mod tasks;
#[cfg(feature = "serde")]
mod typed;
mod versions;
mod waits;
mod wire;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, PoisonError};

use pontoon_platform::sync::Mutex;
use pontoon_platform::task::in_order;
use pontoon_raft_core::types::{GroupId, ReplicaId, StoreId};
use tokio::sync::OnceCell;

use self::blocking::blocking;
use self::managed::Managed;
use self::memory::{MemoryMachine, remove_snapshots};
use self::tasks::Tasks;
use crate::node::{Creation, Node};
use crate::state_machine::StateMachine;

pub use builder::StoreBuilder;
pub use entry::RequestId;
pub use error::{ClusterError, CommandError, StoreError};
pub use handle::{GroupHandle, sample_query};
pub use memory::MemoryState;
pub use recover::{RecoveredGroup, Recovery};
pub use replica::{COMMAND_BYTES_MAX, Replica};
pub use sessions::Observer;
pub use state_type::StateType;
pub use status::{ReplicaStatus, StoreStatus};
#[cfg(feature = "serde")]
pub use typed::{TypedCommands, TypedHandle, TypedState};

/// One member of a cluster: a running [`Node`] that owns a data directory and serves its peers.
///
/// Start it with [`Store::builder`] and [`StoreBuilder::manage`], then call [`create_group`](Self::create_group). Without
/// `manage`, the application places the replicas itself, with [`replicate`](Self::replicate) or
/// [`open_group`](Self::open_group) on each store. Dropping a `Store` does not stop it; call [`shutdown`](Self::shutdown).
#[derive(Debug)]
pub struct Store {
    node: Node,
    dir: PathBuf,
    cluster_id: u64,
    /// The peer address of every member, including this store.
    members: BTreeMap<StoreId, String>,
    /// Whether `members` is the list with which the cluster began, and which all of those stores had.
    has_first_members: bool,
    managed: Option<Arc<Managed>>,
    /// Set once the start-up handshake with the other members has completed.
    introduced: OnceCell<()>,
    /// Held while a group is opened, so that two state machines never use the same files.
    opening: Arc<Mutex<()>>,
    /// The peer listener, the certificate reloader, and the tasks of a managed store.
    tasks: Tasks,
}

/// How a replica that is not in the log yet enters its group.
#[derive(Clone, Copy)]
enum Membership {
    /// The replica is one of the group's initial voters.
    Initial,
    /// The replica joins an existing group, through a membership change on the group's leader.
    Joining,
}

/// Returns the id of the group's replica on this store, or of the next one. Replica numbers are never reused.
fn own_replica(node: &Node, group: GroupId) -> ReplicaId {
    let number = node.log().tombstone(group).map_or(1, |destroyed| destroyed.number + 1);
    node.log().replica(group).unwrap_or_else(|| ReplicaId { store: node.store(), number })
}

impl Store {
    /// Returns a builder for the store `id`, which keeps its data in `dir`.
    ///
    /// `members` lists the id and the peer address (`host:port`) of every store, including this one. At the first
    /// start it must be identical on all stores.
    pub fn builder(
        id: StoreId,
        dir: impl Into<PathBuf>,
        members: impl IntoIterator<Item = (StoreId, impl Into<String>)>,
    ) -> StoreBuilder {
        StoreBuilder::new(id, dir.into(), members.into_iter().map(|(id, at)| (id, at.into())).collect())
    }

    /// Returns the node, for status, leader transfers and membership changes.
    #[must_use]
    pub fn node(&self) -> &Node {
        &self.node
    }

    /// Returns the cluster's id. Peers with another id are rejected.
    #[must_use]
    pub fn cluster_id(&self) -> u64 {
        self.cluster_id
    }

    /// Opens this store's replica of a group whose state fits in memory. Snapshots are kept in the data directory.
    ///
    /// Creates the group and waits for the other members like [`open_group`](Self::open_group).
    ///
    /// # Errors
    /// As [`open_group`](Self::open_group), and [`StoreError::Snapshot`] if the snapshot file is unreadable.
    ///
    /// # Cancel safety
    /// If the future is dropped, the group may still be opened, and its handle is lost.
    pub async fn replicate<S: MemoryState>(&self, group: GroupId) -> Result<Replica<S>, StoreError> {
        self.open_memory(group, Membership::Initial).await
    }

    /// Like [`replicate`](Self::replicate), on a store that joins an existing group, for example to replace a lost one.
    ///
    /// Start this store with a new id and the [`cluster_id`](StoreBuilder::cluster_id) of the others, and set it as a
    /// peer on each of them. Then call [`Node::add_server`] on the group's leader, with the new replica's
    /// [`id`](Replica::id). After [`Node::destroy_group`], this call opens a new, empty replica with the next number.
    ///
    /// # Errors
    /// As [`replicate`](Self::replicate).
    pub async fn join<S: MemoryState>(&self, group: GroupId) -> Result<Replica<S>, StoreError> {
        self.open_memory(group, Membership::Joining).await
    }

    async fn open_memory<S: MemoryState>(
        &self,
        group: GroupId,
        membership: Membership,
    ) -> Result<Replica<S>, StoreError> {
        let (dir, node) = (self.dir.join("snapshots"), self.node.clone());
        let open = move || {
            if node.log().replica(group).is_none() && node.log().tombstone(group).is_some() {
                remove_snapshots(&dir, group)?;
            }
            let machine = MemoryMachine::<S>::open(dir, group)?;
            let handle = Replica::new(node.clone(), group, own_replica(&node, group), machine.state());
            Ok((Box::new(machine) as Box<dyn StateMachine>, handle))
        };
        self.open_with(group, membership, open).await
    }

    /// Opens this store's replica of a group with a state machine that manages its own storage. Use
    /// [`Node::propose`] and [`Node::read_barrier`] on it.
    ///
    /// A group that does not exist yet is created with all members as its voters, so open it on every store.
    /// Replicas that were created with different member lists [refuse each other](crate::ReplicaProblem::InitialVotersDiffer).
    /// Unless the list is the one from which the cluster id was derived, the group elects its first leader only when
    /// all members have opened it.
    ///
    /// On a new data directory, the first call waits until every other member has started and accepted this store.
    /// That prevents a wiped store from voting twice; see [`lineage`](crate::lineage). After a restart, it does not
    /// wait for members that are down.
    ///
    /// # Errors
    /// The group is already open or cannot be opened, a peer has fenced this data directory, or the cluster is managed.
    pub async fn open_group(&self, group: GroupId, machine: impl StateMachine) -> Result<(), StoreError> {
        self.open_with(group, Membership::Initial, move || {
            Ok((Box::new(machine) as Box<dyn StateMachine>, ()))
        })
        .await
    }

    /// Completes the start-up handshake, then opens the group with the state machine that `open` returns.
    async fn open_with<T: Send + 'static>(
        &self,
        group: GroupId,
        membership: Membership,
        open: impl FnOnce() -> Result<(Box<dyn StateMachine>, T), StoreError> + Send + 'static,
    ) -> Result<T, StoreError> {
        if self.managed.is_some() {
            let problem = "a managed store opens its replicas by itself; call `Store::create_group`";
            return Err(StoreError::Management { problem });
        }
        let mut peers = self.members.clone();
        peers.remove(&self.node.store());
        tokio::select! {
            biased;
            error = self.store_failed() => return Err(error),
            introduced = self.introduced.get_or_try_init(|| self.node.handshake(&peers)) => introduced?,
        };
        let voters: Vec<_> = self.members.keys().map(|&store| ReplicaId { store, number: 1 }).collect();
        let (node, opening) = (self.node.clone(), Arc::clone(&self.opening));
        let has_first_members = self.has_first_members;
        blocking(move || {
            let _opening = opening.lock().unwrap_or_else(PoisonError::into_inner);
            if node.is_stopping() {
                return Err(StoreError::Failed { reason: "it was shut down".to_owned() });
            }
            if node.progress(group).is_some() {
                return Err(StoreError::AlreadyOpen { group });
            }
            let (machine, handle) = open()?;
            let creation = match membership {
                Membership::Initial if has_first_members => Creation::Bootstrap(&voters),
                // Other stores may have another list, and a quorum of that one.
                Membership::Initial => Creation::Unanimous(&voters),
                Membership::Joining => Creation::Joining(own_replica(&node, group)),
            };
            node.correct_origin(group, creation, machine.as_ref())?;
            node.open_replica(group, creation, machine)?;
            Ok(handle)
        })
        .await
    }

    /// Waits until the store or one of its state machines can no longer take part in the cluster, and returns the
    /// cause: [`StoreError::Fenced`], [`StoreError::Removed`], [`StoreError::Failed`] or [`StoreError::ReplicaFailed`].
    /// The process should exit then.
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    pub async fn failed(&self) -> StoreError {
        let stopped = async {
            let mut stopped = self.node.stopped_replicas();
            let group = *in_order(stopped.wait_for(|groups| !groups.is_empty())).await.ok()?.first()?;
            Some((group, self.node.vitals().stop_reason(group).unwrap_or_default()))
        };
        let unopened = async {
            let mut unopened = self.managed.as_ref()?.unopened.subscribe();
            unopened.wait_for(|groups| !groups.is_empty()).await.ok()?.clone().pop_first()
        };
        tokio::select! {
            biased;
            error = self.store_failed() => error,
            Some((group, reason)) = stopped => StoreError::ReplicaFailed { group, reason },
            Some((group, reason)) = unopened => StoreError::ReplicaFailed { group, reason },
        }
    }

    /// Like [`failed`](Self::failed), but ignores failures of single replicas.
    async fn store_failed(&self) -> StoreError {
        tokio::select! {
            biased;
            fenced = self.node.fenced() => match self.managed {
                Some(_) if fenced.removed => StoreError::Removed,
                _ => StoreError::Fenced { reason: fenced.reason },
            },
            reason = self.node.until_failed() => StoreError::Failed { reason: reason.to_string() },
        }
    }

    /// Stops the node and the listener, closes the log, and unlocks the data directory. Every acknowledged command is durable.
    /// Requests through the store and its remaining handles fail from then on.
    ///
    /// Any holder of an `Arc<Store>` can call it. Each call returns when the store has stopped.
    pub fn shutdown(&self) -> impl Future<Output = ()> + Send + use<> {
        let (node, managed) = (self.node.clone(), self.managed.clone());
        let (opening, tasks) = (Arc::clone(&self.opening), self.tasks.clone());
        async move {
            let stop = || async {
                // No replica may be opened after the node has closed its groups.
                node.begin_shutdown();
                blocking(move || drop(opening.lock())).await;
                node.shutdown().await;
                tasks.abort().await;
                if let Some(managed) = &managed {
                    managed.readers.write().unwrap_or_else(PoisonError::into_inner).clear();
                }
                let log = node.log().clone();
                blocking(move || log.release()).await;
            };
            tasks.stopped.get_or_init(stop).await;
        }
    }
}
