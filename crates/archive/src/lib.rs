//! Continuous backup to object storage, and point-in-time recovery from it.
//!
//! ```text
//!   PREFIX/HISTORY/IDENTITY                   the cluster that the history belongs to ([`History`])
//!   PREFIX/HISTORY/catalogue/TIME             the definitions of keyspaces and logs, and the operators ([`Catalogue`])
//!   PREFIX/HISTORY/groups/ID/whole/PIECE      a full copy of a keyspace or a log
//!   PREFIX/HISTORY/groups/ID/changes/PIECE    the changes since an earlier piece ([`Piece`])
//! ```
//! The store that leads a group uploads it ([`Archivist`]). The bucket is the only record of its progress.
//!
//! A piece's name states the two Raft positions that it connects, and both are committed. So any path of pieces from a full
//! copy is a valid restore. Duplicates, late uploads and overlapping pieces of two leaders only add paths, and an upload whose
//! outcome is unknown can be repeated with newer data.
//!
//! A cluster that is founded again gets a new history, even with the same name and flags. Stores recognise theirs by the
//! random ids (lineages) of their data directories.
//!
//! # Map
//! `history` which directory is ours · `catalogue` definitions · `piece` object names · `envelope` checksums ·
//! `timeline` commit times · `chain` paths of pieces · `shipping` uploads one group · `archivist` all groups of a store ·
//! `cleaning` pruning · `restore_point` finds a time or revision · `assembly` joins pieces · `survey` lists and verifies

mod archivist;
mod assembly;
mod catalogue;
mod chain;
mod cleaning;
mod envelope;
mod history;
mod piece;
mod restore_point;
mod shipping;
mod survey;
mod timeline;

pub use archivist::Archivist;
pub use assembly::{AssemblyError, assemble};
pub use catalogue::{Catalogue, GoneGroup, SavedGroup};
pub use history::{History, histories};
pub use piece::{Kind, Piece};
pub use restore_point::{Plan, PlanError, RestorePoint, Until, locate, plan};
pub use survey::{Range, Survey, survey, verify};

use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// Formats milliseconds since 1970 as RFC 3339, as `restore --at` reads it.
#[must_use]
pub fn format_time(ms: u64) -> String {
    // The formatter fails after the year 9999.
    humantime::format_rfc3339_millis(UNIX_EPOCH + Duration::from_millis(ms.min(253_402_300_799_999)))
        .to_string()
}

/// Milliseconds since 1970, by this machine's clock.
fn now_ms() -> u64 {
    SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .map_or(0, |since| u64::try_from(since.as_millis()).unwrap_or(0))
}
