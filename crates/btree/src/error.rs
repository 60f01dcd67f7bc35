//! The errors of the engine.

use std::fmt;

/// The reason why the database has failed.
#[derive(Debug, thiserror::Error)]
pub enum EngineError {
    /// An I/O call failed.
    #[error(transparent)]
    Io(std::io::Error),
    /// Another process has locked the directory.
    #[error("locked")]
    Locked,
    /// The engine has stopped after an earlier error.
    #[error("stopped")]
    Poisoned,
}

/// An error of the storage engine.
#[derive(Debug)]
pub enum StoreError {
    /// The embedded database failed, for example because its disk failed or is full.
    Engine(EngineError),
    /// A record does not decode.
    Damaged {
        /// Describes which record is damaged, and how.
        what: String,
    },
}

impl fmt::Display for StoreError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let error = match self {
            Self::Damaged { what } => {
                return write!(f, "the data of the key-value engine are damaged: {what}");
            }
            Self::Engine(error) => error,
        };
        f.write_str("the key-value engine failed: ")?;
        match error {
            EngineError::Io(cause) => cause.fmt(f),
            EngineError::Locked => f.write_str("another process has its directory locked"),
            EngineError::Poisoned => f.write_str("it has stopped after an earlier error"),
        }
    }
}

impl std::error::Error for StoreError {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        match self {
            Self::Engine(EngineError::Io(error)) => Some(error),
            _ => None,
        }
    }
}

impl From<std::io::Error> for StoreError {
    fn from(error: std::io::Error) -> Self {
        Self::Engine(EngineError::Io(error))
    }
}

/// The reason why an erasure has ended before it was complete. Another one may succeed.
#[derive(Debug, thiserror::Error)]
pub enum ErasureError {
    /// A file cannot be emptied, because it may hold records that are lost.
    #[error("the key-value engine has damaged pages, which must be repaired first")]
    Damaged,
    /// A snapshot keeps an emptied file from being deleted.
    #[error("a long read, such as a backup or a snapshot for another store, still uses old files")]
    Pinned,
    /// The cleaner has not emptied a file.
    #[error("the key-value engine has not emptied some files yet; it needs free disk space for that")]
    NotMoved,
    /// Some records have not been removed from the trees.
    #[error("the key-value engine is still deleting records")]
    HasRecords,
    /// The engine has failed, or its disk is full.
    #[error(transparent)]
    Engine(#[from] StoreError),
}

/// The reason why this store cannot read a group's state, although the engine is intact.
#[derive(Debug, thiserror::Error)]
pub enum Withheld {
    /// The state was lost, and has not been fetched again yet.
    #[error(
        "pontoon: this store is fetching the keyspace's state from another replica; try another store, or retry later"
    )]
    Lost,
    /// The replica was destroyed.
    #[error("pontoon: this store has removed its replica; try another store, or retry later")]
    Removed,
}

impl StoreError {
    /// The error for a read of a state that was lost and has not been fetched again yet.
    #[doc(hidden)]
    pub fn withheld() -> Self {
        std::io::Error::new(std::io::ErrorKind::ResourceBusy, Withheld::Lost).into()
    }

    /// The error for a read that was in flight while its replica was destroyed.
    #[doc(hidden)]
    pub fn removed() -> Self {
        std::io::Error::new(std::io::ErrorKind::ResourceBusy, Withheld::Removed).into()
    }

    /// An I/O error with the path that it concerns.
    #[doc(hidden)]
    pub fn at(path: &std::path::Path, error: &std::io::Error) -> Self {
        let is_unreadable = pontoon_platform::internal::disk::is_unreadable(error);
        let kind = if is_unreadable { std::io::ErrorKind::InvalidData } else { error.kind() };
        std::io::Error::new(kind, format!("{}: {error}", path.display())).into()
    }

    /// Another process has locked the database's directory.
    #[doc(hidden)]
    pub fn locked() -> Self {
        Self::Engine(EngineError::Locked)
    }

    /// The database has failed, and rejects all commits.
    #[doc(hidden)]
    pub fn stopped() -> Self {
        Self::Engine(EngineError::Poisoned)
    }

    /// Whether the engine is intact, and the read failed because the replica was removed or is fetching its state.
    #[must_use]
    pub fn is_withheld(&self) -> bool {
        self.as_withheld().is_some()
    }

    /// Returns the reason why the state is withheld, if it is.
    #[doc(hidden)]
    pub fn as_withheld(&self) -> Option<&Withheld> {
        self.cause()
    }

    /// Returns the kind of an I/O error.
    #[doc(hidden)]
    pub fn io_kind(&self) -> Option<std::io::ErrorKind> {
        let Self::Engine(EngineError::Io(error)) = self else { return None };
        Some(error.kind())
    }

    /// Returns the cause of an I/O error, if it has the type `T`.
    #[doc(hidden)]
    pub fn cause<T: std::error::Error + 'static>(&self) -> Option<&T> {
        let Self::Engine(EngineError::Io(error)) = self else { return None };
        error.get_ref()?.downcast_ref()
    }

    /// A record does not decode.
    #[doc(hidden)]
    pub fn damaged(what: impl Into<String>) -> Self {
        Self::Damaged { what: what.into() }
    }

    /// Whether the files are damaged, so that a retry would fail too. False for a full disk, or for files that cannot
    /// be opened.
    #[must_use]
    pub fn is_damage(&self) -> bool {
        use std::io::ErrorKind::{InvalidData, NotFound, UnexpectedEof};
        // `at` has turned the `EIO` of a failed read into `InvalidData`. That of a write or a sync may pass.
        matches!(self, Self::Damaged { .. })
            || matches!(self.io_kind(), Some(NotFound | UnexpectedEof | InvalidData))
    }
}
