//! A request for a read snapshot at a given log entry; see `compare.rs`.

use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex};

use tokio::sync::oneshot;

use crate::db::Snapshot;
use crate::engine::tables::Tables;
use crate::mvcc::slot::SlotMeta;

/// An owned read snapshot of the state as of one entry.
pub(crate) struct OwnedSnapshot {
    pub(crate) tables: Arc<Tables>,
    pub(crate) snapshot: Snapshot,
    pub(crate) slot: u64,
    pub(crate) meta: SlotMeta,
}

/// The log entry after which the apply worker must take a read snapshot, if a caller has requested one.
#[derive(Default)]
pub(crate) struct Mark {
    /// 0 if no snapshot is requested.
    pub(super) index: AtomicU64,
    pub(super) waits: Mutex<Option<oneshot::Sender<OwnedSnapshot>>>,
}
