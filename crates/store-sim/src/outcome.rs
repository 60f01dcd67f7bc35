//! The result of a run.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

/// A run in which all properties held.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Report {
    /// A hash of the trace: every event, every byte that was sent, written or uploaded, and their times.
    pub digest: u64,
    /// The simulated duration of the run.
    pub simulated: Duration,
    /// The number of events of each kind, such as `"write acknowledged"` or `"lease expired"`.
    pub events: BTreeMap<&'static str, u64>,
}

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
