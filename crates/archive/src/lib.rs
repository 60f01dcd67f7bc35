//! Backups, point-in-time recovery, and cloning and rewinding of keyspaces.
//!
//! Stores run an [`Archivist`] for continuous backup. Clients open a [`Session`] and call [`backup()`], [`restore()`],
//! [`rewind()`] or [`clone_keyspace`]. [`list_backup`], [`verify_backup`] and [`export_backup`] need no cluster.
//!
//! # Format
//! One-off and continuous backups have the same layout, in object storage or in a directory. A one-off backup has one catalogue
//! and one full copy per group.
//!
//! ```text
//!   PREFIX/HISTORY/IDENTITY                   the cluster that the history belongs to ([`History`])
//!   PREFIX/HISTORY/catalogue/TIME             the definitions of keyspaces and logs, and the operators ([`Catalogue`])
//!   PREFIX/HISTORY/batches/SEGMENT/NUMBER     the pieces of all groups that one store uploaded in one interval
//!   PREFIX/HISTORY/index/SEGMENT              a summary of up to 256 batches
//!   PREFIX/HISTORY/copies/ID_PIECE            a full copy in an object of its own
//!   PREFIX/HISTORY/keys/ID/KEY                a group's data key, wrapped with the operator's key
//!   PREFIX/HISTORY/erased/ID                  the marker of an erased group
//!   PREFIX/HISTORY/erased-at-standby/ID-CLUSTER a standby's confirmation of an erasure
//!   PREFIX/HISTORY/PRUNED                     the time before which objects were deleted
//!   PREFIX/HISTORY/ownership/NUMBER           a standby's promotions
//!   PREFIX/HISTORY/incoming/FENCE_ID          the incoming keyspaces that a standby's fence has stopped
//!   PREFIX/HISTORY/FENCE                      a standby's announcement
//!   PREFIX/HISTORY/heartbeats/TIME, HEARTBEAT the primary's response
//!   PREFIX/HISTORY/groups/ID/KIND/PIECE       one object per piece; only earlier versions write these
//! ```
//! A [`Piece`] is a full copy of a keyspace or a log, or the changes since an earlier piece. The store that leads a group
//! uploads its pieces ([`Archivist`]). The bucket is the only record of its progress.
//!
//! A piece states the two Raft positions that it connects, and both are committed. So any path of pieces from a full
//! copy is a valid restore. Duplicates, late uploads and overlapping pieces of two leaders only add paths, and an upload whose
//! outcome is unknown can be repeated with newer data. Stores never continue from a piece in `groups/`, so the pruning of an
//! earlier version cannot break their chains.
//!
//! A cluster that is bootstrapped again gets a new history, even with the same name and flags. Stores recognise their history by
//! the random ids (lineages) of their data directories.
//!
//! # Modules
//! - `store`: the tasks of a store, which are the continuous backup and the standby.
//! - `commands`: the operations of commands. Entry points return boxed futures, so callers do not compile them again.
//!
//! Both build on these:
//! - `format`: the names, encodings and checksums of objects.
//! - `reader`: finds a restore point in a backup of any release, and assembles a group from its pieces.
//! - [`session`], [`snapshot`]: the connection to a cluster; snapshots and files of single groups.
//! - `restore`, `erasure`: copy tenants into a cluster, and erase them from a backup.
//! - `loader`: fills an incoming keyspace, for restores, clones, imports, standbys and moves.
//! - `operators`: copies operators from a backup or another cluster.
//! - `compat`: reads and prunes the backup layouts of earlier releases.

mod clock;
mod commands;
mod compat;
mod erasure;
mod error;
mod format;
mod loader;
mod operators;
mod reader;
mod restore;
pub mod session;
pub mod snapshot;
mod store;
#[cfg(test)]
mod tests;

pub use commands::backup::export::{BackupExportOptions, BackupExportReport, ExportedGroup, export_backup};
pub use commands::backup::{BackupOptions, BackupReport, backup};
pub use commands::inspect::{
    BackupListing, CompactionGap, ListedGroup, ListedRange, list_backup, verify_backup,
};
pub use commands::migration::{
    CutOverOptions, EtcdCluster, ExportOptions, ExportReport, ImportOptions, ImportReport, cut_over_to_etcd,
    export, import,
};
pub use commands::moves::{MoveOptions, MoveReport, MoveStage, cancel_move, move_keyspace};
pub use commands::rekey::{RekeyReport, rekey_backup};
pub use commands::rewind::scope::RewindScope;
pub use commands::rewind::{RewindOptions, RewindReport, rewind, rewind_scope};
pub use erasure::{BackupErasure, CataloguedTenant, erase_from_backup};
pub use erasure::{CurrentHistory, Identified};
pub use error::Error;
pub use format::catalogue::{Catalogue, GoneGroup, GroupKind, SavedGroup};
pub use format::history::{History, current_history, histories};
pub use format::piece::{Kind, Piece};
pub use reader::assembly::{AssemblyError, assemble};
pub use reader::download::{Download, locate, plan};
pub use reader::location::BackupLocation;
pub use reader::restore_point::{Plan, PlanError, RestorePoint, Until};
pub use reader::survey::{CheckedBatches, Inventory, Range, Survey, survey, verify, verify_batches};
pub use restore::keyspace::{RestoredKeyspace, RevisionBump, restore_keyspace};
pub use restore::log::clone_log;
pub use restore::new_keyspace::{
    CloneOptions, KeyspaceRestoreOptions, clone_keyspace, restore_keyspace_from_backup,
    restore_keyspace_from_file,
};
pub use restore::{FailedGroup, Reached, RestoreMode, RestoreOptions, RestoreReport, restore};
pub use session::calls::{log_in, request};
pub use session::{Event, Operation, Session};
pub use snapshot::definition::{KeyspaceSpec, Overrides};
pub use snapshot::download::{SavedKeyspace, SnapshotFormat, save_keyspace};
pub use store::continuous::archivist::{Archivist, AskHealth, KeyPolicy};
pub use store::standby::{LiftedFence, StandbyTask, lift_fence};

use std::time::{Duration, UNIX_EPOCH};

use clock::now_ms;

/// Formats milliseconds since 1970 as RFC 3339, as `restore --at` reads it.
#[must_use]
pub fn format_time(ms: u64) -> String {
    // Cap the time at the end of the year 9999, because RFC 3339 formatting fails for later times.
    humantime::format_rfc3339_millis(UNIX_EPOCH + Duration::from_millis(ms.min(253_402_300_799_999)))
        .to_string()
}
