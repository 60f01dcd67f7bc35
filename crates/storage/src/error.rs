//! Error types. Their messages tell an operator what to do.

use std::io;
use std::sync::Arc;

use pontoon_platform::internal::disk::is_unreadable;

/// Remedy for a data directory that can no longer be trusted. The other stores may be damaged too, or there may be none.
pub(crate) const REPLACE: &str = "keep this data directory, which may hold the only copy of some data, and replace the store with a new one";

/// The store could not be opened. Nothing was changed on disk unless the message says so.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum OpenError {
    /// Another process holds the directory's lock.
    #[error(
        "{dir} is in use by another process (its LOCK file is held): a data directory belongs to one process; stop the other one or choose another directory"
    )]
    Locked {
        /// The locked data directory.
        dir: String,
    },
    /// The directory to be read contains no store.
    #[error(
        "{dir} holds no log store: there is no MARKER in it, and nothing else of a store; give the data directory of a store that has been started"
    )]
    NoStore {
        /// The directory in which no store was found.
        dir: String,
    },
    /// A file system operation failed.
    #[error(
        "cannot {action} {path}: {source}; check that the directory exists, is writable and has free space"
    )]
    Io {
        /// The operation that failed.
        action: &'static str,
        /// The file or directory on which the operation failed.
        path: String,
        /// The underlying error.
        source: io::Error,
    },
    /// A newer version of this software wrote the directory.
    #[error(
        "{file} has format version {found}, and this program knows up to {known}: it was written by a newer version; start that one, or else {REPLACE}"
    )]
    NewerFormat {
        /// The file with the newer format version.
        file: String,
        /// The file's format version.
        found: u32,
        /// The highest version that this program supports.
        known: u32,
    },
    /// The directory contains a file of another store.
    #[error(
        "{file} belongs to another store (journal {found:016x}, expected {expected:016x}): files of two stores are mixed; {REPLACE}"
    )]
    Foreign {
        /// The file that belongs to another store.
        file: String,
        /// The journal id in the file. Each data directory has its own random journal id.
        found: u64,
        /// The journal id of this directory.
        expected: u64,
    },
    /// A required file is missing.
    #[error("{file} is missing: {rule}; {REPLACE}")]
    MissingFile {
        /// The missing file or journal segment.
        file: String,
        /// The reason why the file is required.
        rule: &'static str,
    },
    /// Durable data is corrupt.
    #[error(
        "{file}, offset {offset}: {what}; this is corruption, not a torn write, because {evidence}; {REPLACE}"
    )]
    Damaged {
        /// The corrupt file.
        file: String,
        /// Byte offset in the file.
        offset: u64,
        /// The integrity check that the data failed.
        what: String,
        /// The reason why the corruption cannot be a torn write.
        evidence: String,
    },
    /// The sequence numbers of the journal's write batches have a gap.
    #[error(
        "{file}, offset {offset}: expected batch {expected}, found batch {found}: batches are missing; {REPLACE}"
    )]
    SequenceGap {
        /// The journal segment file in which the gap was found.
        file: String,
        /// Byte offset in the file.
        offset: u64,
        /// The batch number expected at this offset.
        expected: u64,
        /// The batch number found instead of the expected one.
        found: u64,
    },
    /// The journal ends before a batch that the `MARKER` file records as durable, so acknowledged writes are
    /// lost.
    #[error(
        "the journal ends at batch {found}, but batch {reached} was durable when MARKER was written: acknowledged writes are lost; {REPLACE}"
    )]
    ShorterThanMarker {
        /// The number of the last write batch found in the journal.
        found: u64,
        /// The number of the last write batch that the `MARKER` file records as durable.
        reached: u64,
    },
    /// The sled database (the cold tier) lacks a checkpoint that the `MARKER` file records as complete.
    #[error(
        "the cold tier is at checkpoint {found}, but MARKER says that checkpoint {expected} is in it: it lost acknowledged writes; {REPLACE}"
    )]
    ColdBehindMarker {
        /// The number of the last checkpoint in the sled database.
        found: u64,
        /// The checkpoint number in the `MARKER` file.
        expected: u64,
    },
    /// The contents of the sled database (the cold tier) do not match its stored digest.
    #[error(
        "the cold tier {path} has {found_keys} keys with {found_bytes} bytes, but its stored digest says {expected_keys} keys with {expected_bytes} bytes: data was lost or corrupted; {REPLACE}"
    )]
    ColdIncomplete {
        /// Path of the sled database.
        path: String,
        /// Number of keys found in the sled database.
        found_keys: u64,
        /// Bytes of keys and values found in the sled database.
        found_bytes: u64,
        /// Number of keys that the sled database should have, according to its stored digest.
        expected_keys: u64,
        /// Bytes of keys and values that the sled database should have, according to its stored digest.
        expected_bytes: u64,
    },
    /// The sled database (the cold tier) is damaged. An error of the file system is [`Io`](Self::Io) instead.
    #[error(
        "the cold tier {path} cannot be used: {reason}; if its files are intact, moving snap.* aside lets it rebuild itself, else {REPLACE}"
    )]
    Cold {
        /// Path of the sled database.
        path: String,
        /// sled's error or panic message.
        reason: String,
    },
    /// A group's log or state is inconsistent.
    #[error("group {group}: {what}; {REPLACE}")]
    Group {
        /// The id of the inconsistent group.
        group: u64,
        /// The invariant that the group's log or state violates.
        what: String,
    },
    /// The log could be repaired, but has lost writes of which no other copy exists.
    #[error("{what}")]
    WritesLost {
        /// The lost writes, and the remedy.
        what: String,
    },
}

impl OpenError {
    /// Returns whether the directory's contents are wrong or unreadable, so that a retry cannot help but a repair may.
    pub(crate) fn is_damage(&self) -> bool {
        !matches!(
            self,
            Self::Locked { .. }
                | Self::NoStore { .. }
                | Self::Io { .. }
                | Self::NewerFormat { .. }
                | Self::Foreign { .. }
                | Self::WritesLost { .. }
        )
    }

    /// Converts the error of a read that begins at `offset` of `file`.
    pub(crate) fn read(file: &str, offset: u64) -> impl FnOnce(io::Error) -> Self {
        move |source| match file.to_owned() {
            file if is_unreadable(&source) => Self::Damaged {
                file,
                offset,
                what: "a block at or after this offset is unreadable".to_owned(),
                evidence: format!("the disk reports \"{source}\""),
            },
            path => Self::Io { action: "read", path, source },
        }
    }

    pub(crate) fn io(action: &'static str, path: impl Into<String>) -> impl FnOnce(io::Error) -> Self {
        let path = path.into();
        move |source| Self::Io { action, path, source }
    }

    /// Converts an error of the cold tier at `path`.
    pub(crate) fn cold(path: &str) -> impl Fn(io::Error) -> Self + Copy {
        move |source| match path.to_owned() {
            path if is_damage(&source) => Self::Cold { path, reason: source.to_string() },
            path => Self::Io { action: "use the cold tier", path, source },
        }
    }
}

/// Returns whether an error means that stored data is corrupt or truncated, so that a retry cannot help.
pub(crate) fn is_damage(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof)
}

/// The store has failed and accepts no more writes in this process. After a failed write or sync the state of
/// the disk is unknown, so only a restart, which reads the disk again, can recover.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the store accepts no more writes: {reason}; restart the process when the cause is removed")]
pub struct StoreFailed {
    /// The first error that made the store fail.
    pub reason: Arc<str>,
}

impl StoreFailed {
    pub(crate) fn new(reason: impl Into<Arc<str>>) -> Self {
        Self { reason: reason.into() }
    }
}

/// The `HEADER` file, which identifies the store, could not be written.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum InitializeError {
    /// The directory belongs to another cluster or store.
    #[error(
        "this directory belongs to cluster {found_cluster:016x}, store {found_store:016x}, not to cluster {cluster:016x}, store {store:016x}: use the right directory, or an empty one"
    )]
    Foreign {
        /// The cluster id that the caller passed to `initialize`.
        cluster: u64,
        /// The store id that the caller passed to `initialize`.
        store: u64,
        /// The cluster id in the directory's existing `HEADER` file.
        found_cluster: u64,
        /// The store id in the directory's existing `HEADER` file.
        found_store: u64,
    },
    /// The store's name or one of its addresses is too long for the `HEADER` file.
    #[error("header field {field} has {len} bytes, at most {max} are allowed: shorten it")]
    TooLong {
        /// The name of the header field that is too long.
        field: &'static str,
        /// The field's length in bytes.
        len: usize,
        /// The maximum length of the field, in bytes.
        max: usize,
    },
    /// Writing the `HEADER` file failed.
    #[error("cannot write the store's header: {0}")]
    Io(#[from] io::Error),
    /// The store has failed and accepts no writes.
    #[error(transparent)]
    Failed(#[from] StoreFailed),
}

/// A note (a small metadata record) could not be stored.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum NoteError {
    /// The key or the value exceeds its size limit.
    #[error(
        "a note's key may have {key_max} bytes and its value {value_max}, this one has {key} and {value}: store larger values in files"
    )]
    TooLong {
        /// Length of the rejected note's key, in bytes.
        key: usize,
        /// Length of the rejected note's value, in bytes.
        value: usize,
        /// Maximum length of a note's key, in bytes.
        key_max: usize,
        /// Maximum length of a note's value, in bytes.
        value_max: usize,
    },
    /// The store has failed and accepts no writes.
    #[error(transparent)]
    Failed(#[from] StoreFailed),
}
