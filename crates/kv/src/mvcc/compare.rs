//! The sum that the replicas of a keyspace compare: a hash of the whole state as of exactly one entry.
//!
//! Each replica is somewhere else in the log at any moment. So whoever compares names an entry, if need be one that is yet to
//! come, and each replica takes a picture of its state when it has applied that one and none after. Taking it costs nothing; the
//! hash is made from it later, with long rests, so that clients notice nothing.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, PoisonError};
use std::time::Duration;

use pontoon_raft_core::types::LogIndex;
use tokio::sync::oneshot;

use crate::error::StoreError;
use crate::mvcc::hash::{self, Pace};
use crate::mvcc::mark::Frozen;
use crate::mvcc::picture::Picture;
use crate::mvcc::state::Keyspace;

/// A hash of a replica's state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StateHash {
    /// As of the entry that was asked for.
    At(u64),
    /// The replica had applied more already.
    Passed,
    /// The replica has not come so far in time.
    Behind,
}

/// Gives work up when it is dropped.
struct GiveUp(Arc<AtomicBool>);

impl Drop for GiveUp {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Dropping the future ends the work.
pub(crate) async fn hash_slowly(frozen: Frozen) -> Result<StateHash, StoreError> {
    let given_up = GiveUp(Arc::default());
    let theirs = Arc::clone(&given_up.0);
    let hashed = tokio::task::spawn_blocking(move || {
        let Frozen { tables, snapshot, slot, meta } = frozen;
        let picture = Picture { tables: &tables, snapshot, slot, meta };
        hash::in_common(&picture, &mut Pace::slow(&theirs))
    });
    match hashed.await {
        Ok(hash) => hash.map(StateHash::At),
        Err(_) => Err(StoreError::damaged("a state whose hash cannot be made: it panicked")),
    }
}

impl Keyspace {
    /// A hash over everything that replicas have in common after they have applied the entry `index`: it is the same on every
    /// store. Waits for that entry, for `patience` at most, and works slowly on purpose.
    ///
    /// # Errors
    /// The engine fails.
    ///
    /// # Cancel safety
    /// Dropping the future ends the work.
    pub async fn hash_at(&self, index: LogIndex, patience: Duration) -> Result<StateHash, StoreError> {
        let Ok(frozen) = tokio::time::timeout(patience, self.frozen_at(index)).await else {
            return Ok(StateHash::Behind);
        };
        let Some(frozen) = frozen? else { return Ok(StateHash::Passed) };
        hash_slowly(frozen).await
    }

    /// `None`: it is past that entry.
    async fn frozen_at(&self, index: LogIndex) -> Result<Option<Frozen>, StoreError> {
        let (told, mut frozen) = oneshot::channel();
        *self.mark.waits.lock().unwrap_or_else(PoisonError::into_inner) = Some(told);
        self.mark.index.store(index.0, Ordering::SeqCst);
        let now = self.freeze()?;
        let frozen = match now.meta.applied.cmp(&index) {
            std::cmp::Ordering::Equal => return Ok(Some(now)),
            // It may have come by the mark in between.
            std::cmp::Ordering::Greater => frozen.try_recv().ok(),
            std::cmp::Ordering::Less => {
                // An old picture keeps old files.
                drop(now);
                frozen.await.ok()
            }
        };
        Ok(frozen.filter(|frozen| frozen.meta.applied == index))
    }

    fn freeze(&self) -> Result<Frozen, StoreError> {
        let Picture { tables, snapshot, slot, meta } = self.picture()?;
        Ok(Frozen { tables: Arc::clone(tables), snapshot, slot, meta })
    }

    /// Whether a picture is to be taken when this entry is applied, and none after.
    pub(crate) fn is_marked(&self, index: LogIndex) -> bool {
        self.mark.index.load(Ordering::Relaxed) == index.0
    }

    /// Called by the apply worker after each commit. If the mark came too late to be heeded, whoever waits for it hears that.
    pub(crate) fn pass_mark(&self, applied: LogIndex) {
        let marked = self.mark.index.load(Ordering::SeqCst);
        if marked != 0 && marked < applied.0 {
            self.mark.index.store(0, Ordering::Relaxed);
            drop(self.mark.waits.lock().unwrap_or_else(PoisonError::into_inner).take());
        }
    }

    /// Called by the apply worker when the marked entry is committed.
    pub(crate) fn take_marked(&self) -> Result<(), StoreError> {
        self.mark.index.store(0, Ordering::Relaxed);
        let waits = self.mark.waits.lock().unwrap_or_else(PoisonError::into_inner).take();
        if let Some(waits) = waits.filter(|waits| !waits.is_closed()) {
            let _ = waits.send(self.freeze()?);
        }
        Ok(())
    }
}
