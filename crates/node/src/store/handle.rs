//! The handle through which an application writes and reads a group of a managed cluster.

use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use pontoon_flow::Class;
use pontoon_raft_core::types::{GroupId, LogIndex, StoreId};

use super::batcher::{Batcher, ENTRY_BYTES_MAX, Open};
use super::entry::{Guard, Reply, RequestId};
use super::error::{ClusterError, CommandError};
use super::managed::{Managed, Reader};
use super::replica::COMMAND_BYTES_MAX;
use super::state_type::StateType;
use super::wire::{Call, Inspected, Request};
use crate::meta::ClusterVersion;
use crate::peers::ranking::{is_outdone, until_reported};
use crate::requests::work_class;

/// A group of a managed cluster. Created by [`Store::create_group`](crate::Store::create_group) and
/// [`Store::group`](crate::Store::group); cheap to clone.
///
/// It works on every store, with or without a replica, and follows the group when it moves. A request is retried
/// through elections and failures for four [proposal timeouts](crate::NodeConfig::propose_timeout), or for the handle's
/// [own timeout](Self::with_timeout).
#[derive(Clone, Debug)]
pub struct GroupHandle(Arc<Inner>, Option<Duration>);

#[derive(Debug)]
struct Inner {
    managed: Arc<Managed>,
    id: GroupId,
    name: String,
    state_type: Result<Arc<StateType>, ClusterError>,
    hints: Hints,
    batcher: Arc<Batcher>,
}

/// The facts about a group that the clones of a handle have learned.
#[derive(Debug, Default)]
struct Hints {
    /// Selects the voter that gets the next request. It advances when a voter fails.
    cursor: AtomicUsize,
    /// A lower bound of the commit index.
    commit: AtomicU64,
    /// A lower bound of the group's version, and an upper bound of the versions of the handle's commands.
    version: AtomicU32,
}

impl GroupHandle {
    pub(super) fn new(managed: Arc<Managed>, id: GroupId, name: &str) -> Self {
        let state_type = managed.state_type(name).map(|(_, state_type)| Arc::clone(state_type));
        let (hints, batcher) = Default::default();
        Self(Arc::new(Inner { managed, id, name: name.to_owned(), state_type, hints, batcher }), None)
    }

    pub(super) fn managed(&self) -> &Arc<Managed> {
        &self.0.managed
    }

    pub(super) fn name(&self) -> &str {
        &self.0.name
    }

    /// Returns the group's id, which is never reused.
    #[must_use]
    pub fn id(&self) -> GroupId {
        self.0.id
    }

    /// Returns a handle whose commands and queries each end after `timeout`, which may be shorter or longer than the default.
    /// They then fail with [`ClusterError::Unavailable`], and the outcome of a command is unknown. The call is as cheap as a clone,
    /// so each request can have its own deadline.
    #[must_use]
    pub fn with_timeout(&self, timeout: Duration) -> Self {
        Self(Arc::clone(&self.0), Some(timeout))
    }

    fn retry_timeout(&self) -> Duration {
        self.1.unwrap_or_else(|| self.0.managed.retry_timeout())
    }

    /// Ends a call at the handle's timeout. The caller pins it, so that the future holds it only once.
    async fn in_time<T>(
        &self,
        outcome_is_unknown: bool,
        call: Pin<&mut impl Future<Output = Result<T, ClusterError>>>,
    ) -> Result<T, ClusterError> {
        let Some(timeout) = self.1 else { return call.await };
        Box::pin(tokio::time::timeout(timeout, call)).await.unwrap_or_else(|_| {
            Err(ClusterError::Unavailable {
                reason: format!("no reply within {timeout:?}"),
                outcome_is_unknown,
            })
        })
    }

    /// Returns the stores that have a voter of the group, by this store's copy of the registry.
    #[must_use]
    pub fn stores(&self) -> Vec<StoreId> {
        let registry = self.0.managed.registry();
        registry
            .group(self.0.id)
            .into_iter()
            .flat_map(|group| group.voters())
            .map(|voter| voter.id().store)
            .collect()
    }

    /// Replicates a command and returns the state machine's reply. The command is applied once, however often this
    /// method retries it. Concurrent commands are applied in any order, and may share a log
    /// entry. [`with_class`](crate::with_class) sets the command's priority.
    ///
    /// # Errors
    /// The group was deleted, the command is invalid, too large or [too new](ClusterError::VersionTooLow), or all retries
    /// have failed or [expired](ClusterError::SessionExpired).
    ///
    /// # Cancel safety
    /// If the future is dropped, the command may still be applied.
    pub async fn propose(&self, command: impl AsRef<[u8]>) -> Result<Bytes, ClusterError> {
        self.in_time(true, pin!(self.propose_batched(command))).await
    }

    async fn propose_batched(&self, command: impl AsRef<[u8]>) -> Result<Bytes, ClusterError> {
        let StateType { takes_batches, checked_suffix: suffix, .. } = self.check(command.as_ref()).await?;
        let is_regular = work_class::current() == Class::Regular;
        // A batch is retried only for the default time.
        let may_join = *takes_batches && is_regular && self.retry_timeout() <= self.0.managed.retry_timeout();
        let joined =
            may_join.then(|| self.0.batcher.join(command.as_ref(), suffix, || self.batch_proposer()));
        let Some(outcome) = joined.flatten() else {
            let client = self.0.managed.clients.take(self.0.managed.node.store());
            // Batches wait for the commands in flight, and must not wait for elastic ones.
            let _in_flight = self.0.batcher.count(is_regular.into());
            // Boxed, because every caller would otherwise move this future of several kilobytes.
            return Box::pin(self.replicate(client.id.attach(command.as_ref(), suffix), None)).await;
        };
        // The batch has a copy. Memory is cheapest to free on the thread that has just allocated it.
        drop(command);
        outcome.await.unwrap_or_else(|_| {
            Err(ClusterError::Unavailable {
                reason: "the store's runtime has stopped".to_owned(),
                outcome_is_unknown: true,
            })
        })
    }

    /// Returns the function that proposes a new batch, if this store has a replica. Through another store, the
    /// replies to a batch could exceed the size of one response.
    fn batch_proposer(&self) -> Option<impl FnOnce(Open)> {
        let managed = self.managed();
        let reader = managed.reader(self.0.id).ok()?;
        // A batch serves several callers, so it has neither the runtime nor the timeout of one of them.
        let shared = Self(Arc::clone(&self.0), None);
        let propose = move |open| drop(managed.runtime.spawn(shared.propose_batch(reader, open)));
        (managed.node.transport().command_bytes_max() >= ENTRY_BYTES_MAX).then_some(propose)
    }

    async fn propose_batch(self, reader: Arc<Reader>, open: Open) {
        let mut batch = open.close().await;
        let client = reader.batch_clients.take(self.0.managed.node.store());
        let _in_flight = self.0.batcher.count(batch.len());
        let entry = client.id.attach_to_batch(std::mem::take(&mut batch.commands));
        pontoon_platform::select! {
            () = batch.abandoned() => {}
            outcome = self.replicate(entry, None) => batch.finish(outcome),
        }
        // The group counts as busy until the first callers have proposed again.
        tokio::task::yield_now().await;
    }

    /// Like [`propose`](Self::propose), with the caller's own request id. A repeated call, on any store and after any
    /// restart, applies nothing. It returns the first reply while the client is among the group's 49,152 most recent ones.
    ///
    /// The group rejects all commands of a client that it has evicted. It keeps those clients in a filter of 2 MiB, which also
    /// rejects some new ones: 0.04 % after a million evictions, and 2 % after two million. Reuse client ids, or call
    /// [`propose_since`](Self::propose_since), which needs no filter. A client that was evicted before the cluster version 0.5
    /// counts as new.
    ///
    /// # Errors
    /// As `propose`, [`ClusterError::ReplyLost`], and [`ClusterError::SessionExpired`] for an evicted client.
    pub async fn propose_once(
        &self,
        id: RequestId,
        command: impl AsRef<[u8]>,
    ) -> Result<Bytes, ClusterError> {
        let guard = if self.has_guards() { Guard::NotForgotten } else { Guard::None };
        self.in_time(true, pin!(self.submit(id, guard, None, command.as_ref()))).await
    }

    /// Like [`propose_once`](Self::propose_once), for any number of clients. `since` is a result of
    /// [`applied_index`](Self::applied_index) from before the first call. Keep it with the id.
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
        self.in_time(true, pin!(self.submit(id, Guard::None, Some(since), command.as_ref()))).await
    }

    /// Like [`propose`](Self::propose), but only if the group has applied no other command after `prerequisite`. Pass an
    /// [`applied_index`](Self::applied_index) from before a [`query`](Self::query), and the command is applied to exactly the state
    /// that has answered the query.
    ///
    /// Unlike [`Node::propose_if`](crate::Node::propose_if), the check counts only what the state machine has got from a handle.
    /// Retries, rejected commands and the store's own entries do not fail it.
    ///
    /// # Errors
    /// As `propose`, and [`ClusterError::BadPrerequisite`]. Refused until an upgrade from Pontoon 0.4 is
    /// [finalized](crate::Store::finalize_upgrade).
    pub async fn propose_if(
        &self,
        prerequisite: LogIndex,
        command: impl AsRef<[u8]>,
    ) -> Result<Bytes, ClusterError> {
        let managed = self.managed();
        let call = async {
            if !self.has_guards() {
                managed.retry(|| managed.current_versioned()).await?;
            }
            if !self.has_guards() {
                return Err(ClusterError::refused(
                    "a prerequisite needs the cluster version 0.5; upgrade all stores, then call `Store::finalize_upgrade`",
                ));
            }
            let client = managed.clients.take(managed.node.store());
            self.submit(client.id, Guard::Prerequisite(prerequisite), None, command.as_ref()).await
        };
        self.in_time(true, pin!(call)).await
    }

    /// Returns whether every store can apply a command with a [`Guard`].
    fn has_guards(&self) -> bool {
        self.0.managed.node.require(&self.0.managed.registry.borrow(), ClusterVersion::V0_5).is_ok()
    }

    /// Returns an index up to which the group has applied its log. It includes every command acknowledged before this
    /// call.
    ///
    /// # Errors
    /// The group was deleted, or all retries have failed.
    pub async fn applied_index(&self) -> Result<LogIndex, ClusterError> {
        Ok(LogIndex(self.in_time(false, pin!(self.inspect())).await?.applied))
    }

    async fn submit(
        &self,
        id: RequestId,
        guard: Guard,
        given: Option<LogIndex>,
        command: &[u8],
    ) -> Result<Bytes, ClusterError> {
        let suffix = self.check(command).await?.checked_suffix;
        self.replicate(id.attach_guarded(command, suffix, guard), given).await
    }

    /// Checks that the group may get a command, and returns the group's state type.
    async fn check(&self, command: &[u8]) -> Result<&StateType, ClusterError> {
        let state_type = self.state_type()?;
        let required = (state_type.check_command)(within_limit(command)?).map_err(|error| {
            ClusterError::refused(CommandError::Invalid { reason: error.to_string() }.to_string())
        })?;
        if required > self.0.hints.version.load(Ordering::Relaxed) {
            let current = Box::pin(self.version_reaching(required)).await?;
            if required > current {
                return Err(ClusterError::VersionTooLow { required, current });
            }
            self.0.hints.version.fetch_max(current, Ordering::Relaxed);
        }
        Ok(state_type)
    }

    /// Proposes an entry that has a request id until it is applied. `given` is the index of [`Self::propose_since`].
    async fn replicate(&self, entry: Bytes, given: Option<LogIndex>) -> Result<Bytes, ClusterError> {
        let (mut since, mut is_first) = (given.unwrap_or_default().0, true);
        let attempt = |was_unknown: bool| {
            // The index may advance only while no attempt can have been applied.
            let is_retry = was_unknown || given.is_some();
            if !is_retry {
                let local = self.0.managed.node.progress(self.0.id).map_or(0, |(commit, _)| commit.0);
                since = local.max(self.0.hints.commit.load(Ordering::Relaxed));
            }
            let version = self.0.hints.version.load(Ordering::Relaxed);
            let request = Request {
                since: Some(since),
                version,
                is_elastic: work_class::current() == Class::Elastic,
                ..Request::new(Call::Propose(entry.clone()))
            };
            let is_first = std::mem::take(&mut is_first);
            async move {
                match Reply::of(self.attempt(request, is_first).await?) {
                    Reply::Applied(reply) => Ok(reply),
                    Reply::Lost => Err(ClusterError::ReplyLost),
                    Reply::BadPrerequisite => Err(ClusterError::BadPrerequisite),
                    Reply::ClientForgotten => Err(ClusterError::SessionExpired),
                    Reply::Expired(_) if is_retry => Err(ClusterError::SessionExpired),
                    Reply::Expired(commit) => {
                        self.0.hints.commit.fetch_max(commit.0, Ordering::Relaxed);
                        Err(ClusterError::unavailable(
                            &"the group evicts clients faster than it applies this command",
                        ))
                    }
                }
            }
        };
        self.0.managed.retry_with(self.retry_timeout(), attempt).await
    }

    /// Performs a linearizable read: a replica answers `query` from a state that includes every command acknowledged
    /// before this call. If that replica's build does not know the query, the other replicas get it.
    ///
    /// # Errors
    /// The group was deleted, the state machine returned an error, no replica [knows the query](ClusterError::UnknownQuery), or
    /// all retries have failed.
    pub async fn query(&self, query: impl AsRef<[u8]>) -> Result<Bytes, ClusterError> {
        self.in_time(false, pin!(self.ask(query.as_ref(), false))).await
    }

    /// Like [`query`](Self::query), but needs no quorum: this store's replica answers from its current state, which may lack any
    /// number of acknowledged commands. If this store has no running replica with a state, another one answers. A later call may
    /// therefore see an older state, as it may after a restart.
    ///
    /// # Errors
    /// As `query`.
    pub async fn query_stale(&self, query: impl AsRef<[u8]>) -> Result<Bytes, ClusterError> {
        self.in_time(false, pin!(self.ask(query.as_ref(), true))).await
    }

    async fn ask(&self, query: &[u8], is_stale: bool) -> Result<Bytes, ClusterError> {
        let query =
            Request { is_stale, ..Request::new(Call::Query(Bytes::copy_from_slice(within_limit(query)?))) };
        match self.send(&query).await {
            Err(unknown @ ClusterError::UnknownQuery { .. }) => {
                let answer = Box::pin(self.0.managed.retry(|| self.ask_each(&query))).await;
                answer.ok().flatten().ok_or(unknown)
            }
            result => result,
        }
    }

    /// Sends a query to each voter that is up, and returns the first answer. Fails if a voter may still give one.
    async fn ask_each(&self, query: &Request) -> Result<Option<Bytes>, ClusterError> {
        let (alive, mut result) = (self.0.managed.observed().alive, Ok(None));
        for store in self.stores().into_iter().filter(|store| alive.contains(&store.0)) {
            let request = Request { group: self.0.id.0, ..query.clone() };
            match self.0.managed.send(store, request).await {
                Ok(answer) => return Ok(Some(answer)),
                Err(error @ ClusterError::Unavailable { .. }) => result = Err(error),
                Err(_) => {}
            }
        }
        result
    }

    pub(super) fn state_type(&self) -> Result<&StateType, ClusterError> {
        self.0.state_type.as_deref().map_err(Clone::clone)
    }

    /// Reads the store's part of the group's state, linearizably.
    pub(super) async fn inspect(&self) -> Result<Inspected, ClusterError> {
        Inspected::of(self.request(Call::Inspect(())).await?)
    }

    /// Sends an idempotent call to the replicas until one responds.
    pub(super) async fn request(&self, call: Call) -> Result<Bytes, ClusterError> {
        self.send(&Request::new(call)).await
    }

    async fn send(&self, request: &Request) -> Result<Bytes, ClusterError> {
        let mut is_first = true;
        let attempt = |_| self.attempt(request.clone(), std::mem::take(&mut is_first));
        self.0.managed.retry_with(self.retry_timeout(), attempt).await
    }

    /// Sends the request to one replica. The first attempt prefers the local one. No attempt goes to a replica that
    /// cannot serve while another is better off.
    async fn attempt(&self, request: Request, is_first: bool) -> Result<Bytes, ClusterError> {
        let (node, cursor) = (&self.0.managed.node, self.0.hints.cursor.load(Ordering::Relaxed));
        if is_first && !request.is_stale && node.alerts().is_raised() {
            Box::pin(until_reported(node, &self.0.managed.registry, self.0.id)).await;
        }
        let store = {
            let registry = self.0.managed.registry.borrow();
            let group = registry
                .group(self.0.id)
                .ok_or_else(|| ClusterError::NoSuchGroup { name: self.0.name.clone() })?;
            let voters = || group.voters().map(|voter| StoreId(voter.store));
            let is_fit = |store: &StoreId| request.is_stale || !is_outdone(node, group, *store);
            let local = voters().find(|store| is_first && *store == node.store()).filter(is_fit);
            let first = cursor % voters().count().max(1);
            let other = || voters().skip(first).chain(voters().take(first)).find(is_fit);
            local.or_else(other).unwrap_or_else(|| node.store())
        };
        let result = self.0.managed.send(store, Request { group: self.0.id.0, ..request }).await;
        if matches!(result, Err(ClusterError::Unavailable { .. })) {
            self.0.hints.cursor.store(cursor.wrapping_add(1), Ordering::Relaxed);
        }
        result
    }
}

/// Makes up a query of the group's state type from a random number. It is empty unless the state is typed.
#[must_use]
pub fn sample_query(group: &GroupHandle, seed: u64) -> Vec<u8> {
    group.state_type().map(|state_type| (state_type.sample_query)(seed)).unwrap_or_default()
}

fn within_limit(request: &[u8]) -> Result<&[u8], ClusterError> {
    if request.len() > COMMAND_BYTES_MAX {
        return Err(ClusterError::refused(
            CommandError::TooLarge { bytes: request.len(), max: COMMAND_BYTES_MAX }.to_string(),
        ));
    }
    Ok(request)
}
