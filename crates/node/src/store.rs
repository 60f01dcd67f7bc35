//! The high-level API: a [`Node`] together with its data directory, its peer listener and its cluster's members.

mod builder;
mod error;
mod memory;
mod replica;
mod snapshot_file;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};

use pontoon_raft_core::types::{GroupId, ReplicaId, StoreId};
use tokio::sync::OnceCell;
use tokio::task::JoinHandle;

use self::memory::MemoryMachine;
use crate::node::Node;
use crate::state_machine::StateMachine;

pub use builder::StoreBuilder;
pub use error::{CommandError, StoreError};
pub use memory::MemoryState;
pub use replica::{COMMAND_BYTES_MAX, Replica};

/// One member of a cluster: a running [`Node`] that owns a data directory and serves its peers.
///
/// Start it with [`Store::builder`], then open each group with [`replicate`](Self::replicate) or
/// [`open_group`](Self::open_group). Dropping a `Store` does not stop it; call [`shutdown`](Self::shutdown).
#[derive(Debug)]
pub struct Store {
    node: Node,
    dir: PathBuf,
    cluster_id: u64,
    /// The peer address of every member, including this store.
    members: BTreeMap<StoreId, String>,
    /// Set once the start-up handshake with the other members has completed.
    introduced: OnceCell<()>,
    /// Held while a group is opened, so that two state machines never use the same files.
    opening: Arc<Mutex<()>>,
    /// The peer listener and, with TLS, the certificate reloader.
    tasks: Vec<JoinHandle<()>>,
}

/// How a replica that is not in the log yet enters its group.
#[derive(Clone, Copy)]
enum Membership {
    /// The replica is one of the group's initial voters.
    Initial,
    /// The replica joins an existing group, through a membership change on the group's leader.
    Joining,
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
    /// peer on each of them. Then call [`Node::add_server`] on the group's leader, with replica number 1.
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
        let dir = self.dir.join("snapshots");
        let open = move || {
            let machine = MemoryMachine::<S>::open(dir, group)?;
            let state = machine.state();
            Ok((Box::new(machine) as Box<dyn StateMachine>, state))
        };
        let state = self.open_with(group, membership, open).await?;
        Ok(Replica::new(self.node.clone(), group, state))
    }

    /// Opens this store's replica of a group with a state machine that manages its own storage. Use
    /// [`Node::propose`] and [`Node::read_barrier`] on it.
    ///
    /// A group that does not exist yet is created with all members as its voters, so open it on every store.
    ///
    /// On a new data directory, the first call waits until every other member has started and accepted this store.
    /// That prevents a wiped store from voting twice; see [`lineage`](crate::lineage). After a restart, it does not
    /// wait for members that are down.
    ///
    /// # Errors
    /// The group is already open or cannot be opened, or a peer has fenced this data directory.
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
        let mut peers = self.members.clone();
        peers.remove(&self.node.store());
        tokio::select! {
            biased;
            error = self.failed() => return Err(error),
            introduced = self.introduced.get_or_try_init(|| self.node.handshake(&peers)) => introduced?,
        };
        let voters: Vec<_> = self.members.keys().map(|&store| ReplicaId { store, number: 1 }).collect();
        let (node, opening) = (self.node.clone(), Arc::clone(&self.opening));
        blocking(move || {
            let _opening = opening.lock().unwrap_or_else(PoisonError::into_inner);
            if node.progress(group).is_some() {
                return Err(StoreError::AlreadyOpen { group });
            }
            let (machine, handle) = open()?;
            match membership {
                Membership::Initial => node.open_group(group, &voters, machine)?,
                Membership::Joining => {
                    node.join_group(group, ReplicaId { store: node.store(), number: 1 }, machine)?;
                }
            }
            Ok(handle)
        })
        .await
    }

    /// Waits until the store can no longer take part in the cluster, and returns the cause:
    /// [`StoreError::Fenced`] or [`StoreError::Failed`]. The process should exit then.
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    pub async fn failed(&self) -> StoreError {
        tokio::select! {
            fenced = self.node.fenced() => StoreError::Fenced { reason: fenced.reason },
            reason = self.node.until_failed() => StoreError::Failed { reason: reason.to_string() },
        }
    }

    /// Stops the node and the listener, and closes the log. Every acknowledged command is durable.
    ///
    /// The data directory stays locked until all [`Replica`] and [`Node`] handles are dropped and the peer
    /// connections have closed.
    pub async fn shutdown(self) {
        self.node.shutdown().await;
        for task in self.tasks {
            task.abort();
            let _ = task.await;
        }
        let log = self.node.log().clone();
        blocking(move || log.close()).await;
    }
}

/// Runs disk I/O on tokio's blocking pool, and propagates its panic.
async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    match tokio::task::spawn_blocking(work).await {
        Ok(result) => result,
        Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
        // The runtime is shutting down, and is about to drop this task too.
        Err(_) => std::future::pending().await,
    }
}
