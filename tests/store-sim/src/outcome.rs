//! The result of a failed run.

use std::fmt;
use std::time::Duration;

/// The first violation of a property in a run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    /// The violated property.
    pub property: &'static str,
    /// The stores, revisions or requests that are involved.
    pub detail: String,
    /// The simulated time of the violation.
    pub at: Duration,
    /// The command that replays the run with its trace.
    pub replay: String,
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { property, detail, at, replay } = self;
        write!(f, "\"{property}\" was violated at {:.3} s: {detail}\nreplay: {replay}", at.as_secs_f64())
    }
}

impl std::error::Error for Failure {}
