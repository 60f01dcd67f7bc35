//! The entry at which a picture of a keyspace is to be taken.

use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex};

use tokio::sync::oneshot;

use crate::db::Snapshot;
use crate::mvcc::slot::SlotMeta;
use crate::tables::Tables;

/// A state as of one entry, however it goes on.
pub(crate) struct Frozen {
    pub(crate) tables: Arc<Tables>,
    pub(crate) snapshot: Snapshot,
    pub(crate) slot: u64,
    pub(crate) meta: SlotMeta,
}

/// The entry at which a picture is to be taken, if any.
#[derive(Default)]
pub(crate) struct Mark {
    /// 0: none.
    pub(super) index: AtomicU64,
    pub(super) waits: Mutex<Option<oneshot::Sender<Frozen>>>,
}
