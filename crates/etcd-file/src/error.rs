//! The errors of reading an etcd file.

use std::io;

/// The reason why a file cannot be read. The message is worded to follow the file's name.
#[derive(Debug, thiserror::Error)]
pub enum FileError {
    /// The file is empty.
    #[error("it is empty")]
    Empty,
    /// The file has no bbolt meta page, or is not an etcd database.
    #[error("it is not an etcd snapshot or database")]
    Foreign,
    /// The format version is not supported.
    #[error("its format has version {found}, and only {known} is known; it is from a newer etcd")]
    Newer {
        /// The file's version.
        found: u32,
        /// The supported version.
        known: u32,
    },
    /// The file is truncated.
    #[error("it is truncated: it has {found} bytes instead of {expected}; use another copy")]
    Cut {
        /// The length that the file's metadata implies.
        expected: u64,
        /// The actual length of the truncated file.
        found: u64,
    },
    /// The trailing checksum does not match.
    #[error("it is damaged: its checksum is wrong; use another copy")]
    Checksum,
    /// A page is corrupt.
    #[error("page {page} is damaged: {what}; use another copy")]
    Damaged {
        /// The page number; 0 for a record that belongs to no single page.
        page: u64,
        /// A description of the damage.
        what: &'static str,
    },
    /// A record of a bucket does not decode.
    #[error("a record of the bucket {bucket} is damaged: {what}; use another copy")]
    Record {
        /// The name of the bucket that holds the damaged record.
        bucket: &'static str,
        /// A description of the record's defect.
        what: &'static str,
    },
    /// Another process holds the file's lock.
    #[error(
        "an etcd is running on it; stop that member first, or take a snapshot with `etcdctl snapshot save`"
    )]
    InUse,
    /// The member was killed, and its last changes are only in its WAL.
    #[error(
        "the last {changes} changes are only in the log (WAL) of that member, which was killed; start it and stop it with \
         SIGTERM, or take a snapshot with `etcdctl snapshot save`, or accept the loss by restoring member/snap/db with --skip-hash-check"
    )]
    Behind {
        /// The number of changes that are in the WAL but not in the database.
        changes: usize,
    },
    /// The directory contains no `member/snap/db`.
    #[error("it is a directory without member/snap/db, so it is not an etcd data directory")]
    NoMember,
    /// The file cannot be read.
    #[error("it cannot be read")]
    Io(#[from] io::Error),
}

impl FileError {
    pub(crate) fn damaged(page: u64, what: &'static str) -> Self {
        Self::Damaged { page, what }
    }
}
