//! The error of a reconciliation, as the reason and message of a Kubernetes status condition.

use pontoon_client::{CallError, Outcome};

#[derive(Debug, PartialEq, Eq)]
pub struct Failure {
    /// The condition's reason, in CamelCase.
    pub reason: &'static str,
    pub message: String,
}

pub type Result<T> = std::result::Result<T, Failure>;

impl Failure {
    /// The failure reason for an API write that lost a race. The reconciliation is retried without updating the status.
    pub const STALE: &str = "Stale";

    pub fn new(reason: &'static str, message: impl ToString) -> Self {
        Self { reason, message: message.to_string() }
    }

    pub fn invalid(message: impl ToString) -> Self {
        Self::new("InvalidSpec", message)
    }

    /// A fault in the controller's own environment.
    pub fn internal(message: impl ToString) -> Self {
        Self::new("ControllerError", message)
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
            Some(status) if error.outcome() == Outcome::Refused => Self::new("Refused", status.message()),
            _ => Self::new("PontoonUnavailable", error),
        }
    }
}

impl From<kube::Error> for Failure {
    fn from(error: kube::Error) -> Self {
        match error {
            kube::Error::Api(status) if status.is_conflict() => Self::new(Self::STALE, status.message),
            kube::Error::Api(status) => Self::new("KubernetesError", status.message),
            error => Self::new("KubernetesError", error),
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
