//! The errors of the engine.

use std::fmt;

/// Releases expose fjall's error type in [`StoreError::Engine`], so a build with fjall keeps it.
#[cfg(feature = "fjall-error")]
type EngineError = fjall::Error;

/// The variants of fjall's error type that the current engine produces. Other crates cannot name this type, so code
/// that compiles without the feature `fjall-error` also compiles with it.
#[cfg(not(feature = "fjall-error"))]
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

fn io_cause(error: &EngineError) -> Option<&std::io::Error> {
    match error {
        EngineError::Io(error) => Some(error),
        #[cfg(feature = "fjall-error")]
        EngineError::Storage(fjall::LsmError::Io(error)) => Some(error),
        _ => None,
    }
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

// fjall's error type displays as a debug dump, so it appears neither in the message nor in the chain of sources.
impl fmt::Display for StoreError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let error = match self {
            Self::Damaged { what } => {
                return write!(f, "the data of the key-value engine are damaged: {what}");
            }
            Self::Engine(error) => error,
        };
        f.write_str("the key-value engine failed: ")?;
        match (io_cause(error), error) {
            (Some(cause), _) => cause.fmt(f),
            (None, EngineError::Locked) => f.write_str("another process has its directory locked"),
            (None, EngineError::Poisoned) => f.write_str("it has stopped after an earlier error"),
            // Only the migration from the previous format produces the other variants.
            (None, other) => write!(f, "its files of the previous format cannot be read ({other:?})"),
        }
    }
}

impl std::error::Error for StoreError {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        match self {
            Self::Engine(error) => Some(io_cause(error)?),
            Self::Damaged { .. } => None,
        }
    }
}

#[cfg(feature = "fjall-error")]
impl From<fjall::Error> for StoreError {
    fn from(error: fjall::Error) -> Self {
        Self::Engine(error)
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
        let is_unreadable = pontoon_storage::internal::is_unreadable(error);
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
        use std::io::ErrorKind;
        let error = match self {
            Self::Damaged { .. } => return true,
            Self::Engine(error) => error,
        };
        match (io_cause(error), error) {
            // `at` has turned the `EIO` of a failed read into `InvalidData`. That of a write or a sync may pass.
            (Some(e), _) => {
                matches!(e.kind(), ErrorKind::NotFound | ErrorKind::UnexpectedEof | ErrorKind::InvalidData)
            }
            (None, EngineError::Locked | EngineError::Poisoned) => false,
            #[cfg(feature = "fjall-error")]
            (None, EngineError::KeyspaceDeleted) => false,
            // All other errors indicate damage. That includes version errors, because `engine/format.rs` of `pontoon-kv` has already
            // rejected newer formats.
            _ => true,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::error::Error;
    use std::io;

    use super::*;

    #[test]
    fn no_engine_error_prints_the_name_of_a_library() {
        let full = || io::Error::from(io::ErrorKind::StorageFull);
        for error in [
            StoreError::from(full()),
            StoreError::stopped(),
            StoreError::withheld(),
            fjall::Error::Locked.into(),
            fjall::Error::Unrecoverable.into(),
            fjall::Error::Storage(fjall::LsmError::Io(full())).into(),
            fjall::Error::Storage(fjall::LsmError::InvalidTrailer).into(),
        ] {
            for cause in std::iter::successors(Some(&error as &dyn Error), |error| (*error).source()) {
                let text = cause.to_string();
                assert!(!text.contains("Fjall") && !text.contains("LsmTree"), "{text}");
            }
        }
        assert!(StoreError::from(full()).source().is_some_and(|source| source.is::<io::Error>()));
    }
}
