//! Removes stores, and carries out etcd's other membership calls. Every removal that an operator requests starts in
//! [`begin_removal`], and ends by [`removal_wait`].

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use pontoon_kv::consensus::{MemberChange, MemberChangeError};
use pontoon_node::internal::mover;
use pontoon_node::{Node, ProposeError, StopReason};
use pontoon_raft_core::types::StoreId;
use pontoon_registry::internal::Wait;
use pontoon_registry::meta_command::{Change, PromoteStore, ReaddressStore, RemoveStore};
use pontoon_registry::{Registry, RemovalRefused, StoreRecord, StoreState, may_go};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::handle::StoreHandle;
use crate::membership::driver::observed;
use crate::registry::{catch_up, change_registry};
use pontoon_common::random_id;

/// The time that a store needs to connect to its peers after it has become ready. A removal that too few connected stores
/// forbid is checked again after this delay.
const RECHECK_DELAY: Duration = Duration::from_secs(1);
/// The interval at which a call checks whether its change holds.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The reason why a removal has not started.
#[derive(Debug, thiserror::Error)]
pub enum RemovalError {
    /// A group has no quorum, or would lose it.
    #[error(transparent)]
    Unsafe(#[from] RemovalRefused),
    /// The cluster has no such store.
    #[error("{0}")]
    Missing(String),
    /// No other store would remain.
    #[error("{0}")]
    Last(String),
    /// The registry could not be changed. The removal may still start.
    #[error(transparent)]
    Propose(#[from] ProposeError),
}

/// Records that a store is to be removed, unless that is recorded already.
///
/// # Errors
/// See [`RemovalError`].
pub async fn begin_removal(
    node: &Node,
    registry: &watch::Receiver<Arc<Registry>>,
    store: u64,
    kick: bool,
) -> Result<(), RemovalError> {
    // A departing store can no longer propose once it has lost its replica of the registry.
    let has_begun = |it: &StoreRecord| it.state() == StoreState::Kicked || (it.goes() && !kick);
    if registry.borrow().stores.get(&store).is_some_and(has_begun) {
        return Ok(());
    }
    let check = || may_go(&registry.borrow(), &observed(node), store, kick);
    if check().is_err() {
        tokio::time::sleep(RECHECK_DELAY).await;
        check()?;
    }
    match change_registry(node, Change::RemoveStore(RemoveStore { store, kick })).await? {
        reply if reply.is_done() => Ok(()),
        reply if reply.missing => Err(RemovalError::Missing(reply.error)),
        reply => Err(RemovalError::Last(reply.error)),
    }
}

/// Returns the reason why the removal of `store` is not complete, or `None` once it is.
#[must_use]
pub fn removal_wait(node: &Node, registry: &watch::Receiver<Arc<Registry>>, store: u64) -> Option<Wait> {
    let registry = Arc::clone(&registry.borrow());
    mover::removal_wait(node, &registry, store, &observed(node).alive)
}

/// Polls `wait` until it returns `None`.
///
/// # Errors
/// Returns the last reason to wait at `deadline`. A poll that is running then is abandoned, unless it is the first.
pub async fn wait_until<F: Future<Output = Option<Wait>>>(
    deadline: Instant,
    mut wait: impl FnMut() -> F,
) -> Result<(), Wait> {
    let mut reason = wait().await;
    while let Some(last) = reason {
        let next = async {
            tokio::time::sleep(POLL_INTERVAL).await;
            wait().await
        };
        reason = tokio::time::timeout_at(deadline, next).await.map_err(|_| last)?;
    }
    Ok(())
}

/// Serves etcd's membership calls at one store.
#[derive(Clone, Debug)]
pub(crate) struct MemberChanges {
    store: StoreHandle,
    /// The removals and promotions that have started here, and that no call has reported as complete; at most two for each store
    /// id. etcd refuses to repeat either, but the retry of an unfinished call must succeed.
    unreported: Arc<Mutex<BTreeSet<(Awaited, u64)>>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Awaited {
    Removal,
    Promotion,
}

impl MemberChanges {
    pub(crate) fn new(store: StoreHandle) -> Self {
        Self { store, unreported: Arc::default() }
    }

    fn unreported(&self) -> MutexGuard<'_, BTreeSet<(Awaited, u64)>> {
        self.unreported.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// See [`pontoon_kv::consensus::Consensus::change_members`].
    pub(crate) async fn change(
        &self,
        change: MemberChange,
        deadline: Instant,
    ) -> Result<StoreId, MemberChangeError> {
        let (awaited, StoreId(store)) = match change {
            MemberChange::Add { peer_address, learner } => {
                let store =
                    random_id().map_err(|_| ProposeError::Stopped { reason: StopReason::NoRandomNumbers })?;
                let reserved = StoreRecord { store, peer_address, learner, ..StoreRecord::default() };
                return self.propose(Change::ReserveStore(reserved)).await;
            }
            MemberChange::Readdress(StoreId(store), peer_address) => {
                return self.propose(Change::ReaddressStore(ReaddressStore { store, peer_address })).await;
            }
            MemberChange::Remove(store) => (Awaited::Removal, store),
            MemberChange::Promote(store) => (Awaited::Promotion, store),
        };
        if !self.unreported().contains(&(awaited, store)) {
            match awaited {
                Awaited::Removal => self.begin_removal(store).await?,
                Awaited::Promotion => self.begin_promotion(store).await?,
            }
            self.unreported().insert((awaited, store));
        }
        let wait = || async {
            let registry = self.store.registry();
            match awaited {
                Awaited::Removal => removal_wait(&self.store.node, &self.store.registry, store),
                Awaited::Promotion if !registry.stores.contains_key(&store) => None,
                Awaited::Promotion => registry.promotion_wait(store, &observed(&self.store.node).alive),
            }
        };
        wait_until(deadline, wait).await.map_err(|wait| MemberChangeError::Pending(wait.to_string()))?;
        self.unreported().remove(&(awaited, store));
        match awaited == Awaited::Promotion && !self.store.registry.borrow().stores.contains_key(&store) {
            true => Err(MemberChangeError::NotFound),
            false => Ok(StoreId(store)),
        }
    }

    /// Returns a store's current record.
    async fn current(&self, store: u64) -> Result<StoreRecord, MemberChangeError> {
        if !catch_up(&self.store.node).await {
            return Err(MemberChangeError::Unhealthy);
        }
        self.store.registry.borrow().stores.get(&store).cloned().ok_or(MemberChangeError::NotFound)
    }

    async fn begin_removal(&self, store: u64) -> Result<(), MemberChangeError> {
        if !self.store.registry.borrow().stores.get(&store).is_some_and(StoreRecord::goes) {
            self.current(store).await?;
        }
        begin_removal(&self.store.node, &self.store.registry, store, true).await.map_err(
            |error| match error {
                RemovalError::Unsafe(why) => {
                    tracing::info!(store = %StoreId(store), %why, "refusing to remove a member");
                    MemberChangeError::Unhealthy
                }
                RemovalError::Missing(_) => MemberChangeError::NotFound,
                RemovalError::Last(why) => MemberChangeError::Last(why),
                RemovalError::Propose(error) => error.into(),
            },
        )
    }

    async fn begin_promotion(&self, store: u64) -> Result<(), MemberChangeError> {
        let (record, alive) = (self.current(store).await?, observed(&self.store.node).alive);
        if !record.learner {
            return Err(MemberChangeError::NotLearner);
        }
        if !record.stays() || !alive.contains(&store) {
            return Err(MemberChangeError::NotReady);
        }
        self.propose(Change::PromoteStore(PromoteStore { store })).await.map(drop)
    }

    /// Proposes a change that only a missing store or a taken address can make fail.
    async fn propose(&self, change: Change) -> Result<StoreId, MemberChangeError> {
        match change_registry(&self.store.node, change).await? {
            reply if reply.is_done() => Ok(StoreId(reply.store)),
            reply if reply.missing => Err(MemberChangeError::NotFound),
            _ => Err(MemberChangeError::AddressExists),
        }
    }
}
