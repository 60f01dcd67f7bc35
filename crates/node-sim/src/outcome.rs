//! The result of a run.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

/// A run in which all properties held.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Report {
    /// A hash of the trace: every event, every byte that was sent or written to a disk, and their times.
    pub digest: u64,
    /// The simulated duration of the run.
    pub simulated: Duration,
    /// The number of events of each kind, such as `"write acknowledged"` or `"snapshot installed"`.
    pub events: BTreeMap<&'static str, u64>,
}

/// The first violation of a property in a run.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Failure {
    /// The seed, which reproduces the run together with the same settings and code.
    pub seed: u64,
    /// The violated property.
    pub property: &'static str,
    /// The replicas, entries or requests that are involved.
    pub detail: String,
    /// The simulated time of the violation.
    pub at: Duration,
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { seed, property, detail, at } = self;
        write!(f, "seed {seed} broke \"{property}\" at {:.3} s: {detail}", at.as_secs_f64())
    }
}

impl std::error::Error for Failure {}
