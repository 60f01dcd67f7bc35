//! Backup formats of keyspaces and logs: full and incremental backup files ("pieces"), and the code that
//! merges and compares them.

mod contents;
mod full_copy;
pub(crate) mod gate;
mod joined;
mod keyspace;
mod live_keys;
pub(crate) mod log;
mod owner;
mod replay;
mod revision_at;
mod saved;
#[cfg(test)]
mod tests;

pub use contents::{Contents, ContentsHasher, change_hash};
pub use full_copy::{FullCopy, SavedPosition};
pub use joined::Joined;
pub use keyspace::{Cut, KeyspaceMark, Shipment, SideRecords};
pub use live_keys::{LiveKeys, SavedVersions};
pub use log::LOG_MAGIC;
pub(crate) use owner::term_base_now;
pub use replay::Replayer;
pub use revision_at::RevisionAt;
pub use saved::SavedState;

#[doc(hidden)]
pub use crate::ownership::MOVE_FENCE;

/// A position in a group's history. Later positions compare greater across leader changes, and also after a forced recovery that
/// lost entries, because recovery raises the term by a large amount.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Moment {
    /// The term of the last entry that was applied.
    pub term: u64,
    /// The index of the last applied entry. For a plain replicated log, the index of its last
    /// append or trim.
    pub index: u64,
}
