//! The error of the operations that call a cluster or read a backup.

use std::fmt::Display;

use pontoon_common::{UsageError, one_line};
use tonic::Code;

/// The failure of a backup, restore, clone or rewind. Each message is one line that names the cause and, if possible, the fix.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The options or the backup are unusable, so a retry fails again.
    #[error("{0}")]
    Usage(#[source] UsageError),
    /// A store rejected a call.
    #[error("{message}")]
    Rejected {
        /// The gRPC status code, such as `PermissionDenied`.
        code: Code,
        /// The store's message, with context.
        message: String,
    },
    /// No store responded in time. The last call may still have been executed.
    #[error("{0}")]
    Unavailable(String),
    /// Any other failure, such as a conflicting keyspace, or an I/O error of a file or the bucket.
    #[error("{0}")]
    Failed(String),
}

impl From<anyhow::Error> for Error {
    fn from(error: anyhow::Error) -> Self {
        let message = one_line(&error);
        if error.chain().any(|cause| cause.is::<UsageError>()) {
            return Self::Usage(UsageError::new(message));
        }
        match error.chain().find_map(|cause| cause.downcast_ref::<Self>()) {
            Some(Self::Rejected { code, .. }) => Self::Rejected { code: *code, message },
            Some(Self::Unavailable(_)) => Self::Unavailable(message),
            _ => Self::Failed(message),
        }
    }
}

/// Returns the usage error for a backup location that cannot be used.
pub(crate) fn unusable(location: &dyn Display, why: &str) -> anyhow::Error {
    UsageError::new(format!("{location}: {why}")).into()
}
