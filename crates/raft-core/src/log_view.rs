//! The core's read access to the log entries, which the application stores.

use std::ops::Range;

use crate::types::{Entry, LogIndex};

/// Read access to one group's log, implemented by the host (the application that embeds the core).
///
/// Entries must be readable as soon as the host accepts their `Persist`, before they are durable, because the leader
/// replicates them in parallel with its own disk write (thesis 10.2.1). The core never requests entries that it has not
/// passed to the host.
pub trait LogView {
    /// Reads the entries of `range` in order, stopping before their total [`Entry::size_bytes`] exceeds `bytes_max`.
    /// Returns at least one entry if the range is not empty.
    ///
    /// # Errors
    /// An entry of the range is compacted, missing or damaged.
    fn entries(&self, range: Range<LogIndex>, bytes_max: u64) -> Result<Vec<Entry>, LogReadError>;

    /// The exclusive end of the longest prefix of `range` that fits in `bytes_max`; at least one entry if the
    /// range is not empty. Should use the sizes in the storage's in-memory index instead of reading entries.
    fn extent(&self, range: Range<LogIndex>, bytes_max: u64) -> LogIndex;
}

/// An entry could not be read.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LogReadError {
    /// The entry is compacted.
    #[error("entry {index} is compacted: the log begins at {first}; the reader needs a snapshot")]
    Compacted {
        /// The index of the requested entry, which is compacted.
        index: LogIndex,
        /// The log's first index.
        first: LogIndex,
    },
    /// The entry is beyond the end of the log.
    #[error("entry {index} is not in the log, which ends at {last}")]
    Missing {
        /// The index of the requested entry, which is beyond the end of the log.
        index: LogIndex,
        /// The log's last index.
        last: LogIndex,
    },
    /// The storage failed to read the entry.
    #[error("cannot read entry {index}: {reason}")]
    Storage {
        /// The index of the entry that could not be read.
        index: LogIndex,
        /// The storage's error message.
        reason: String,
    },
}
