//! The handle through which an application writes and reads a group of a managed cluster.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, PoisonError};

use bytes::Bytes;
use pontoon_raft_core::types::{GroupId, StoreId};

use super::error::{ClusterError, CommandError};
use super::managed::Managed;
use super::replica::COMMAND_BYTES_MAX;
use super::sessions::{RequestId, open_reply};
use super::wire::{self, Call, Request};
use crate::meta::ReplicaState;
use crate::requests::proposals::unique_u64;

/// A group of a managed cluster. Created by [`Store::create_group`](crate::Store::create_group) and
/// [`Store::group`](crate::Store::group); cheap to clone.
///
/// It works on every store, with or without a replica, and follows the group when it moves. A request is retried
/// through elections and failures for four [proposal timeouts](crate::NodeConfig::propose_timeout).
#[derive(Clone, Debug)]
pub struct GroupHandle {
    managed: Arc<Managed>,
    id: GroupId,
    name: Arc<str>,
    /// Selects the voter that gets the next request. It advances when a voter fails.
    cursor: Arc<AtomicUsize>,
}

/// One of the store's client ids, which returns to the pool when its command ends or is cancelled.
struct Client<'a> {
    managed: &'a Managed,
    id: RequestId,
}

impl<'a> Client<'a> {
    fn take(managed: &'a Managed) -> Self {
        let idle = managed.idle_clients.lock().unwrap_or_else(PoisonError::into_inner).pop();
        let last =
            idle.unwrap_or_else(|| RequestId { client: unique_u64(managed.node.store()), sequence: 0 });
        Self { managed, id: RequestId { sequence: last.sequence + 1, ..last } }
    }
}

impl Drop for Client<'_> {
    fn drop(&mut self) {
        self.managed.idle_clients.lock().unwrap_or_else(PoisonError::into_inner).push(self.id);
    }
}

impl GroupHandle {
    pub(super) fn new(managed: Arc<Managed>, id: GroupId, name: &str) -> Self {
        Self { managed, id, name: name.into(), cursor: Arc::default() }
    }

    /// Returns the group's id, which is never reused.
    #[must_use]
    pub fn id(&self) -> GroupId {
        self.id
    }

    /// Returns the stores that have a voter of the group, by this store's copy of the registry.
    #[must_use]
    pub fn stores(&self) -> Vec<StoreId> {
        let registry = self.managed.registry();
        registry
            .group(self.id)
            .into_iter()
            .flat_map(|group| group.voters())
            .map(|voter| voter.id().store)
            .collect()
    }

    /// Replicates a command and returns the state machine's reply. The command is applied once, however often this
    /// method retries it.
    ///
    /// # Errors
    /// The group was deleted, the command is too large, or all retries have failed.
    ///
    /// # Cancel safety
    /// If the future is dropped, the command may still be applied.
    pub async fn propose(&self, command: impl AsRef<[u8]>) -> Result<Bytes, ClusterError> {
        let client = Client::take(&self.managed);
        self.propose_once(client.id, command).await
    }

    /// Like [`propose`](Self::propose), with the caller's own request id. A repeated call, on any store and after any
    /// restart, returns the first reply and applies nothing. A group remembers its 49,152 most recent clients.
    ///
    /// # Errors
    /// As `propose`, and [`ClusterError::ReplyLost`].
    pub async fn propose_once(
        &self,
        id: RequestId,
        command: impl AsRef<[u8]>,
    ) -> Result<Bytes, ClusterError> {
        let command = id.attach(within_limit(command.as_ref())?);
        open_reply(&self.request(Call::Propose(command)).await?).ok_or(ClusterError::ReplyLost)
    }

    /// Performs a linearizable read: a replica answers `query` from a state that includes every command acknowledged
    /// before this call.
    ///
    /// # Errors
    /// The group was deleted, the state machine returned an error, or all retries have failed.
    pub async fn query(&self, query: impl AsRef<[u8]>) -> Result<Bytes, ClusterError> {
        let query = Bytes::copy_from_slice(within_limit(query.as_ref())?);
        self.request(Call::Query(query)).await
    }

    async fn request(&self, call: Call) -> Result<Bytes, ClusterError> {
        let mut is_first = true;
        self.managed.retry(|| self.attempt(call.clone(), std::mem::take(&mut is_first))).await
    }

    /// Sends the call to one replica. The first attempt prefers the local one.
    async fn attempt(&self, call: Call, is_first: bool) -> Result<Bytes, ClusterError> {
        let (node, cursor) = (&self.managed.node, self.cursor.load(Ordering::Relaxed));
        let store = {
            let registry = self.managed.registry.borrow();
            let group = registry
                .group(self.id)
                .ok_or_else(|| ClusterError::NoSuchGroup { name: self.name.to_string() })?;
            let local = group.on(node.store().0).filter(|own| is_first && own.state() == ReplicaState::Voter);
            let other = || group.voters().nth(cursor % group.voters().count().max(1));
            local.or_else(other).map_or_else(|| node.store(), |replica| replica.id().store)
        };
        let result = if store == node.store() {
            self.managed.execute(self.id, call).await
        } else {
            // Boxed, so that a gRPC call does not add kilobytes to the future of every request.
            Box::pin(self.forward(store, call)).await
        };
        if matches!(result, Err(ClusterError::Unavailable { .. })) {
            self.cursor.store(cursor.wrapping_add(1), Ordering::Relaxed);
        }
        result
    }

    async fn forward(&self, store: StoreId, call: Call) -> Result<Bytes, ClusterError> {
        let Managed { node, cluster, caller, .. } = &*self.managed;
        let address = node.transport().peer_address(store).filter(|_| !node.is_stopping());
        let address = address
            .ok_or_else(|| ClusterError::unavailable(&format!("store {} is not connected", store.0)))?;
        wire::call(caller, &address, &Request { cluster: *cluster, group: self.id.0, call: Some(call) }).await
    }
}

fn within_limit(request: &[u8]) -> Result<&[u8], ClusterError> {
    if request.len() > COMMAND_BYTES_MAX {
        return Err(ClusterError::refused(
            CommandError::TooLarge { bytes: request.len(), max: COMMAND_BYTES_MAX }.to_string(),
        ));
    }
    Ok(request)
}
