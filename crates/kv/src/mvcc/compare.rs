//! Consistency checks between replicas: hashes a keyspace's whole state as of exactly one log entry.
//!
//! Replicas are at different log positions at any time. The caller therefore names an entry, possibly a
//! future one, and each replica takes a read snapshot when it has applied exactly that entry. The snapshot is
//! cheap. Hashing it is throttled, so that it does not slow clients.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, PoisonError};
use std::time::Duration;

use pontoon_platform::task::spawn_blocking;
use pontoon_raft_core::types::LogIndex;
use tokio::sync::oneshot;

use crate::error::StoreError;
use crate::mvcc::hash::{self, Throttle};
use crate::mvcc::mark::OwnedSnapshot;
use crate::mvcc::read_snapshot::ReadSnapshot;
use crate::mvcc::state::Keyspace;

/// The result of asking a replica for the hash of its state at a given log entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StateHash {
    /// The hash of the replica's state as of the requested log entry.
    At(u64),
    /// The replica had already applied later entries.
    Passed,
    /// The replica did not apply the requested log entry before the timeout.
    Behind,
}

/// A guard that cancels the background hashing of a replica's state when it is dropped.
struct CancelOnDrop(Arc<AtomicBool>);

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Hashes a read snapshot of a replica's state on a blocking thread, throttled. Dropping the future cancels
/// the work.
pub(crate) async fn hash_slowly(frozen: OwnedSnapshot) -> Result<StateHash, StoreError> {
    let given_up = CancelOnDrop(Arc::default());
    let theirs = Arc::clone(&given_up.0);
    let hashed = spawn_blocking(move || {
        let OwnedSnapshot { tables, snapshot, slot, meta } = frozen;
        let read_snapshot = ReadSnapshot { tables: &tables, snapshot, slot, meta };
        hash::in_common(&read_snapshot, &mut Throttle::slow(tables.db.background(), &theirs))
    });
    match hashed.await {
        Ok(hash) => hash.map(StateHash::At),
        Err(_) => Err(StoreError::damaged("hashing the state panicked")),
    }
}

impl Keyspace {
    /// Hashes the state that all replicas share after applying the entry `index`. Waits at most `patience` for that
    /// entry. The hashing is throttled.
    ///
    /// # Errors
    /// The engine fails.
    ///
    /// # Cancel safety
    /// Dropping the future cancels the work.
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) async fn hash_at(&self, index: LogIndex, patience: Duration) -> Result<StateHash, StoreError> {
        let Ok(frozen) = tokio::time::timeout(patience, self.frozen_at(index)).await else {
            return Ok(StateHash::Behind);
        };
        let Some(frozen) = frozen? else { return Ok(StateHash::Passed) };
        hash_slowly(frozen).await
    }

    /// Waits for a read snapshot of the state at exactly the log entry `index`. Returns `None` if the replica
    /// is past that entry.
    async fn frozen_at(&self, index: LogIndex) -> Result<Option<OwnedSnapshot>, StoreError> {
        let (told, mut frozen) = oneshot::channel();
        *self.mark.waits.lock().unwrap_or_else(PoisonError::into_inner) = Some(told);
        self.mark.index.store(index.0, Ordering::SeqCst);
        let now = self.freeze()?;
        let frozen = match now.meta.applied.cmp(&index) {
            std::cmp::Ordering::Equal => return Ok(Some(now)),
            // The state is past the requested entry, but the apply worker may have taken the snapshot there
            // after the request was registered.
            std::cmp::Ordering::Greater => frozen.try_recv().ok(),
            std::cmp::Ordering::Less => {
                // Holding a read snapshot while waiting for the entry would keep old segment files from being
                // deleted.
                drop(now);
                frozen.await.ok()
            }
        };
        Ok(frozen.filter(|frozen| frozen.meta.applied == index))
    }

    fn freeze(&self) -> Result<OwnedSnapshot, StoreError> {
        let ReadSnapshot { tables, snapshot, slot, meta } = self.read_snapshot()?;
        Ok(OwnedSnapshot { tables: Arc::clone(tables), snapshot, slot, meta })
    }

    /// Whether a comparison of replicas has requested a read snapshot right after the log entry `index`.
    pub(crate) fn is_marked(&self, index: LogIndex) -> bool {
        self.mark.index.load(Ordering::Relaxed) == index.0
    }

    /// Fails a pending request for a read snapshot if the requested log entry is before `applied`, so that the
    /// snapshot can no longer be taken. The apply worker calls this after each commit.
    pub(crate) fn pass_mark(&self, applied: LogIndex) {
        let marked = self.mark.index.load(Ordering::SeqCst);
        if marked != 0 && marked < applied.0 {
            self.mark.index.store(0, Ordering::Relaxed);
            drop(self.mark.waits.lock().unwrap_or_else(PoisonError::into_inner).take());
        }
    }

    /// Takes the read snapshot that a comparison of replicas has requested. The apply worker calls this right
    /// after it has committed the requested log entry.
    pub(crate) fn take_marked(&self) -> Result<(), StoreError> {
        self.mark.index.store(0, Ordering::Relaxed);
        let waits = self.mark.waits.lock().unwrap_or_else(PoisonError::into_inner).take();
        if let Some(waits) = waits.filter(|waits| !waits.is_closed()) {
            let _ = waits.send(self.freeze()?);
        }
        Ok(())
    }
}
