//! A request to the apply worker for a read snapshot at a given log entry, with which replicas are compared
//! (`compare.rs`).

use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex};

use tokio::sync::oneshot;

use crate::db::Snapshot;
use crate::engine::tables::Tables;
use crate::mvcc::slot::SlotMeta;

/// An owned read snapshot of a group's state as of one log entry.
pub(crate) struct OwnedSnapshot {
    pub(crate) tables: Arc<Tables>,
    pub(crate) snapshot: Snapshot,
    pub(crate) slot: u64,
    pub(crate) meta: SlotMeta,
}

/// The log entry after which the apply worker must take a read snapshot, if a caller has requested one.
#[derive(Default)]
pub(crate) struct Mark {
    /// The index of the log entry at which a read snapshot is requested; 0 if none is.
    pub(super) index: AtomicU64,
    pub(super) waits: Mutex<Option<oneshot::Sender<OwnedSnapshot>>>,
}
