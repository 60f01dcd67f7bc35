//! Keyspaces and logs for backups: full states, incremental pieces, and the code that joins and compares them.

mod contents;
mod full_copy;
mod joined;
mod keyspace;
mod live_keys;
mod log;
mod revision_at;
mod saved;
#[cfg(test)]
mod tests;

pub use contents::{Contents, ContentsHasher, change_hash};
pub use full_copy::{FullCopy, SavedPosition};
pub use joined::Joined;
pub use keyspace::{Cut, KeyspaceMark, Shipment, SideRecords};
pub use live_keys::LiveKeys;
pub use log::{LOG_MAGIC, LogShipment, OwnedLogShipment};
pub use revision_at::RevisionAt;
pub use saved::SavedState;

/// A position in a group's history. Later positions compare greater across leader changes, and also after a forced recovery that
/// lost entries, because recovery raises the term by a large amount.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Moment {
    /// The term of the last entry that was applied.
    pub term: u64,
    /// Its index. For a log, the index of its own last entry.
    pub index: u64,
}
