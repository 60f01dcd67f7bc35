//! Error types for invalid configurations and failed calls.

use tonic::Status;

use crate::trace::id_of;

/// An invalid client configuration or keyspace name.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ConfigError {
    /// The list of store addresses is empty.
    #[error("no remotes: name at least one store as HOST:PORT")]
    NoRemotes,
    /// A store address is malformed.
    #[error("remote {remote:?} is neither HOST:PORT nor an http or https URI")]
    Remote {
        /// The malformed address, as configured.
        remote: String,
        /// The error from parsing the address.
        #[source]
        source: tonic::transport::Error,
    },
    /// A store address has no port.
    #[error("remote {remote:?} names no port: write HOST:PORT")]
    Port {
        /// The address without a port, as configured.
        remote: String,
    },
    /// `Config::tls` is set, but a store address asks for plaintext.
    #[error("remote {remote:?} would not use the TLS settings: write HOST:PORT or an https URI")]
    Plaintext {
        /// The address, as configured.
        remote: String,
    },
    /// The configured number of connections per store (`channels_per_store`) is out of bounds.
    #[error("{channels} channels per store: the number must be from 1 to {max}")]
    Channels {
        /// The configured number of connections per store.
        channels: usize,
        /// The maximum number of connections per store.
        max: usize,
    },
    /// A keyspace name is invalid.
    #[error(
        "{name:?} is not a valid keyspace name: use 1 to 63 lower-case letters, digits and inner hyphens"
    )]
    Keyspace {
        /// The rejected name.
        name: String,
    },
}

/// The known effect of a failed call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The call had no effect and can be retried unchanged.
    NotExecuted,
    /// The call may have taken effect, or may still do so. Check whether a write was applied before retrying
    /// it. Reads have no effect.
    Unknown,
    /// The call was rejected without effect, and an unchanged retry would be rejected too.
    Refused,
    /// The call took effect exactly once, but its response was lost.
    Executed,
}

/// The error of a failed call.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum CallError {
    /// No connection to a suitable store was found before the deadline.
    #[error("no suitable store among {remotes} remotes before the deadline ({reason}); nothing was sent")]
    NotConnected {
        /// The number of configured store addresses.
        remotes: usize,
        /// The error of the last connection attempt.
        reason: String,
    },
    /// The call reached a store, but no store executed it before the deadline.
    #[error("not executed after {attempts} attempts: {}; it can be tried again{}", status.message(), named(status))]
    NotExecuted {
        /// The number of times that the call was sent.
        attempts: u32,
        /// The error of the last attempt of the call.
        #[source]
        status: Box<Status>,
    },
    /// The call was sent, and its outcome is unknown.
    #[error(
        "outcome unknown after {attempts} attempts: {}; a write may have been applied{}", status.message(), named(status)
    )]
    OutcomeUnknown {
        /// The number of times that the call was sent.
        attempts: u32,
        /// The error of the last attempt whose outcome is unknown.
        #[source]
        status: Box<Status>,
    },
    /// The write was executed exactly once, but the response was lost, and it was too large for the keyspace
    /// to retain for a retry.
    #[error("executed, but its response was lost: {}{}", .0.message(), named(.0))]
    Executed(#[source] Box<Status>),
    /// The store rejected the call.
    #[error("refused: {}", .0.message())]
    Refused(#[source] Box<Status>),
}

/// Formats the request id for an error message, so that the user can search the store's log for it.
fn named(status: &Status) -> String {
    id_of(status).map_or_else(String::new, |name| format!(" (request {name})"))
}

impl CallError {
    /// Returns the id that identifies this call in the stores' logs (as `trace=`), or `None` if nothing was sent.
    #[must_use]
    pub fn request_id(&self) -> Option<&str> {
        id_of(self.status()?)
    }

    /// Returns the known effect of the call.
    #[must_use]
    pub fn outcome(&self) -> Outcome {
        match self {
            Self::NotConnected { .. } | Self::NotExecuted { .. } => Outcome::NotExecuted,
            Self::OutcomeUnknown { .. } => Outcome::Unknown,
            Self::Refused(_) => Outcome::Refused,
            Self::Executed(_) => Outcome::Executed,
        }
    }

    /// Returns whether the call had no effect and can safely be retried unchanged.
    #[must_use]
    pub fn is_retriable(&self) -> bool {
        self.outcome() == Outcome::NotExecuted
    }

    /// Returns the last gRPC status, if there was one.
    #[must_use]
    pub fn status(&self) -> Option<&Status> {
        match self {
            Self::NotConnected { .. } => None,
            Self::NotExecuted { status, .. }
            | Self::OutcomeUnknown { status, .. }
            | Self::Executed(status)
            | Self::Refused(status) => Some(status),
        }
    }
}
