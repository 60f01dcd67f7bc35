//! The location of a backup.

use std::fmt;
use std::path::{Path, PathBuf};

use pontoon_bucket::Bucket;

use crate::compat::manifest::MANIFEST;
use crate::format::history::IDENTITY;

/// The location of a one-off or continuous backup. It is the parent of the histories, which are the
/// directories of individual clusters or backup runs.
#[derive(Clone, Debug)]
#[expect(clippy::large_enum_variant, reason = "a command has one or two of them")]
pub enum BackupLocation {
    /// A local directory without encryption.
    Directory(PathBuf),
    /// A prefix in object storage, or a directory from [`Bucket::directory`].
    Storage(Bucket),
}

impl BackupLocation {
    /// Whether a directory holds a backup of any format, complete or not.
    #[must_use]
    pub fn is_backup(directory: &Path) -> bool {
        let mut entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
        directory.join(MANIFEST).exists()
            || entries
                .any(|entry| [IDENTITY, "catalogue"].iter().any(|name| entry.path().join(name).exists()))
    }

    pub(crate) fn bucket(&self) -> Bucket {
        match self {
            Self::Directory(path) => Bucket::directory(path, None),
            Self::Storage(bucket) => bucket.clone(),
        }
    }

    /// The directory or the URL, without secrets.
    #[must_use]
    pub fn shown(&self) -> String {
        self.to_string()
    }
}

impl fmt::Display for BackupLocation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.bucket().place().fmt(f)
    }
}
