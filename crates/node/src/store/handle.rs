//! The handle through which an application writes and reads a group of a managed cluster.

use std::sync::atomic::{AtomicU32, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, PoisonError};

use bytes::Bytes;
use pontoon_raft_core::types::{GroupId, LogIndex, StoreId};

use super::entry::{Reply, RequestId};
use super::error::{ClusterError, CommandError};
use super::managed::Managed;
use super::replica::COMMAND_BYTES_MAX;
use super::state_type::StateType;
use super::wire::{Call, Inspected, Request};
use crate::meta::ReplicaState;
use crate::requests::proposals::unique_u64;

/// A group of a managed cluster. Created by [`Store::create_group`](crate::Store::create_group) and
/// [`Store::group`](crate::Store::group); cheap to clone.
///
/// It works on every store, with or without a replica, and follows the group when it moves. A request is retried
/// through elections and failures for four [proposal timeouts](crate::NodeConfig::propose_timeout).
#[derive(Clone, Debug)]
pub struct GroupHandle {
    pub(super) managed: Arc<Managed>,
    id: GroupId,
    pub(super) name: Arc<str>,
    hints: Arc<Hints>,
}

/// The facts about a group that the clones of a handle have learned.
#[derive(Debug, Default)]
struct Hints {
    /// Selects the voter that gets the next request. It advances when a voter fails.
    cursor: AtomicUsize,
    /// A lower bound of the commit index.
    commit: AtomicU64,
    /// A lower bound of the version.
    version: AtomicU32,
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
        Self { managed, id, name: name.into(), hints: Arc::default() }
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
    /// The group was deleted, the command is invalid, too large or [too new](ClusterError::VersionTooLow), or all retries
    /// have failed or [expired](ClusterError::SessionExpired).
    ///
    /// # Cancel safety
    /// If the future is dropped, the command may still be applied.
    pub async fn propose(&self, command: impl AsRef<[u8]>) -> Result<Bytes, ClusterError> {
        let client = Client::take(&self.managed);
        self.propose_once(client.id, command).await
    }

    /// Like [`propose`](Self::propose), with the caller's own request id. A repeated call, on any store and after any
    /// restart, returns the first reply and applies nothing, provided that the client is among the group's 49,152 most
    /// recent ones. Otherwise the call counts as a new command; [`propose_since`](Self::propose_since) rejects it.
    ///
    /// # Errors
    /// As `propose`, and [`ClusterError::ReplyLost`].
    pub async fn propose_once(
        &self,
        id: RequestId,
        command: impl AsRef<[u8]>,
    ) -> Result<Bytes, ClusterError> {
        self.submit(id, None, command.as_ref()).await
    }

    /// Like [`propose_once`](Self::propose_once), and never applies a command twice, however late the call is repeated.
    /// `since` is a result of [`applied_index`](Self::applied_index) from before the first call. Keep it with the id.
    ///
    /// # Errors
    /// As `propose_once`. Returns [`ClusterError::SessionExpired`] if the group may have evicted a client that was
    /// active after `since`. That takes 49,152 other clients.
    pub async fn propose_since(
        &self,
        id: RequestId,
        since: LogIndex,
        command: impl AsRef<[u8]>,
    ) -> Result<Bytes, ClusterError> {
        self.submit(id, Some(since), command.as_ref()).await
    }

    /// Returns an index up to which the group has applied its log. It includes every command acknowledged before this
    /// call.
    ///
    /// # Errors
    /// The group was deleted, or all retries have failed.
    pub async fn applied_index(&self) -> Result<LogIndex, ClusterError> {
        Ok(LogIndex(self.inspect().await?.applied))
    }

    async fn submit(
        &self,
        id: RequestId,
        given: Option<LogIndex>,
        command: &[u8],
    ) -> Result<Bytes, ClusterError> {
        let state_type = self.state_type()?;
        let required = (state_type.check_command)(within_limit(command)?).map_err(|error| {
            ClusterError::refused(CommandError::Invalid { reason: error.to_string() }.to_string())
        })?;
        if required > self.hints.version.load(Ordering::Relaxed) {
            let current = Box::pin(self.inspect()).await?.version.unwrap_or(0);
            if required > current {
                return Err(ClusterError::VersionTooLow { required, current });
            }
        }
        let entry = id.attach(command, state_type.checked_suffix);
        let (mut since, mut is_first) = (given.unwrap_or_default().0, true);
        let attempt = |was_unknown: bool| {
            // The index may advance only while no attempt can have been applied.
            let is_retry = was_unknown || given.is_some();
            if !is_retry {
                let local = self.managed.node.progress(self.id).map_or(0, |(commit, _)| commit.0);
                since = local.max(self.hints.commit.load(Ordering::Relaxed));
            }
            let request =
                Request { since: Some(since), is_retry, ..Request::new(Call::Propose(entry.clone())) };
            let is_first = std::mem::take(&mut is_first);
            async move {
                match Reply::of(self.attempt(request, is_first).await?) {
                    Reply::Applied(reply) => Ok(reply),
                    Reply::Lost => Err(ClusterError::ReplyLost),
                    Reply::Expired(_) if is_retry => Err(ClusterError::SessionExpired),
                    Reply::Expired(commit) => {
                        self.hints.commit.fetch_max(commit.0, Ordering::Relaxed);
                        Err(ClusterError::unavailable(
                            &"the group evicts clients faster than it applies this command",
                        ))
                    }
                }
            }
        };
        self.managed.retry_with(attempt).await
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

    pub(super) fn state_type(&self) -> Result<&StateType, ClusterError> {
        Ok(self.managed.state_type(&self.name)?.1)
    }

    /// Reads the store's part of the group's state, linearizably.
    pub(super) async fn inspect(&self) -> Result<Inspected, ClusterError> {
        let inspected = Inspected::of(self.request(Call::Inspect(())).await?)?;
        self.hints.version.fetch_max(inspected.version.unwrap_or(0), Ordering::Relaxed);
        Ok(inspected)
    }

    /// Sends an idempotent call to the replicas until one responds.
    pub(super) async fn request(&self, call: Call) -> Result<Bytes, ClusterError> {
        let mut is_first = true;
        self.managed.retry(|| self.attempt(Request::new(call.clone()), std::mem::take(&mut is_first))).await
    }

    /// Sends the request to one replica. The first attempt prefers the local one.
    async fn attempt(&self, request: Request, is_first: bool) -> Result<Bytes, ClusterError> {
        let (node, cursor) = (&self.managed.node, self.hints.cursor.load(Ordering::Relaxed));
        let store = {
            let registry = self.managed.registry.borrow();
            let group = registry
                .group(self.id)
                .ok_or_else(|| ClusterError::NoSuchGroup { name: self.name.to_string() })?;
            let local = group.on(node.store().0).filter(|own| is_first && own.state() == ReplicaState::Voter);
            let other = || group.voters().nth(cursor % group.voters().count().max(1));
            local.or_else(other).map_or_else(|| node.store(), |replica| replica.id().store)
        };
        let result = self.managed.send(store, Request { group: self.id.0, ..request }).await;
        if matches!(result, Err(ClusterError::Unavailable { .. })) {
            self.hints.cursor.store(cursor.wrapping_add(1), Ordering::Relaxed);
        }
        result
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
