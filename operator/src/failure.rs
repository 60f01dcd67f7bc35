//! The error of a reconciliation, as the reason and message of a Kubernetes status condition.

use pontoon_client::{CallError, Outcome};

/// The reasons of a false `Ready` condition. A variant's name is the text that users see.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reason {
    ControllerError,
    EarlierKeyspace,
    Forbidden,
    InUse,
    InvalidSpec,
    KeyspaceMissing,
    KeyspaceReplaced,
    KubernetesError,
    NameConflict,
    PontoonUnavailable,
    Refused,
    ShardsDiffer,
    SourceFailed,
    SourceNotFound,
    /// An API write lost a race. The reconciliation is retried without updating the status.
    Stale,
}

impl std::fmt::Display for Reason {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{self:?}")
    }
}

#[derive(Debug, PartialEq, Eq)]
pub struct Failure {
    pub reason: Reason,
    pub message: String,
}

pub type Result<T> = std::result::Result<T, Failure>;

impl Failure {
    pub fn new(reason: Reason, message: impl ToString) -> Self {
        Self { reason, message: message.to_string() }
    }

    pub fn invalid(message: impl ToString) -> Self {
        Self::new(Reason::InvalidSpec, message)
    }

    /// A fault in the controller's own environment.
    pub fn internal(message: impl ToString) -> Self {
        Self::new(Reason::ControllerError, message)
    }
}

impl std::fmt::Display for Failure {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}: {}", self.reason, self.message)
    }
}

impl std::error::Error for Failure {}

impl From<CallError> for Failure {
    fn from(error: CallError) -> Self {
        match error.status() {
            Some(status) if error.outcome() == Outcome::Refused => {
                Self::new(Reason::Refused, status.message())
            }
            _ => Self::new(Reason::PontoonUnavailable, error),
        }
    }
}

impl From<kube::Error> for Failure {
    fn from(error: kube::Error) -> Self {
        match error {
            kube::Error::Api(status) if status.is_conflict() => Self::new(Reason::Stale, status.message),
            kube::Error::Api(status) => Self::new(Reason::KubernetesError, status.message),
            error => Self::new(Reason::KubernetesError, error),
        }
    }
}

impl From<serde_json::Error> for Failure {
    fn from(error: serde_json::Error) -> Self {
        Self::internal(error)
    }
}

impl From<std::io::Error> for Failure {
    fn from(error: std::io::Error) -> Self {
        Self::internal(error)
    }
}
