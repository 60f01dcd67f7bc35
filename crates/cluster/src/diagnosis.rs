//! Diagnoses a cluster: turns health reports into a prioritized list of problems.
//!
//! The input is the response to the admin API's `Health` call ([`HealthResponse`]). `pontoon status`, `pontoon explain` and the web
//! console show the same problems, under the same names as the alerts. This module is pure: it does no I/O and reads no clock.
//!
//! | file | job |
//! |---|---|
//! | `diagnosis/facts.rs` | lookups, and formatting of names, sizes and durations |
//! | `diagnosis/quorum.rs` | unresponsive stores, and groups without a leader |
//! | `diagnosis/replication.rs` | keyspaces that lack replicas or depend on one zone |
//! | `diagnosis/stores.rs` | disks, certificates, clocks, versions, limits |
//! | `diagnosis/security.rs` | open ports, and admin tokens that expire |
//! | `diagnosis/trust.rs` | stores that trust different CAs |
//! | `diagnosis/maintenance.rs` | permits, and an upgrade that is not finalized |
//! | `diagnosis/groups.rs` | keyspaces that are full, replicas that failed or differ |
//! | `diagnosis/damage.rs` | damaged states and files |
//! | `diagnosis/traffic.rs` | requests that fail, by cause |
//! | `diagnosis/settings.rs` | settings that differ among the stores |
//! | `diagnosis/explain.rs` | why one keyspace takes no writes, or is slow |

use pontoon_proto::v1::HealthResponse;
use serde::Serialize;

use self::facts::Facts;

mod damage;
mod explain;
mod facts;
mod groups;
mod maintenance;
mod quorum;
mod replication;
pub mod security;
mod settings;
mod stores;
mod traffic;
pub(crate) mod trust;

pub use explain::{Explanation, explain};
pub use groups::{FENCED_ALARM, is_nearly_full};
pub use traffic::{FailureCause, Traffic, is_about_requests};

/// The severity of a problem.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// An outage: requests are rejected or hang.
    Down,
    /// Requests are served, but more slowly, or one more failure would cause an outage.
    Risk,
    /// The problem is only informational, and the cluster still counts as healthy.
    Note,
}

/// A diagnosed problem.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Problem {
    /// The stable, hyphenated name of the problem's kind, such as `no-quorum`. `docs/src/problems.md` lists all of them.
    pub name: &'static str,
    /// The problem's severity.
    pub severity: Severity,
    /// A one-sentence description, without a full stop.
    pub what: String,
    /// The supporting observations, most significant first.
    pub evidence: Vec<String>,
    /// The recommended action.
    pub next: String,
    /// The names of the affected stores.
    pub stores: Vec<String>,
    /// The names of the affected keyspaces or other groups; truncated if there are many.
    pub groups: Vec<String>,
}

impl Problem {
    fn new(name: &'static str, severity: Severity, what: impl Into<String>, next: impl Into<String>) -> Self {
        Self {
            name,
            severity,
            what: what.into(),
            evidence: Vec::new(),
            next: next.into(),
            stores: Vec::new(),
            groups: Vec::new(),
        }
    }

    fn because(mut self, evidence: impl IntoIterator<Item = String>) -> Self {
        self.evidence.extend(evidence);
        self
    }

    fn at<T: Into<String>>(mut self, stores: impl IntoIterator<Item = T>) -> Self {
        self.stores.extend(stores.into_iter().map(Into::into));
        self
    }

    fn of<T: Into<String>>(mut self, groups: impl IntoIterator<Item = T>) -> Self {
        self.groups.extend(groups.into_iter().map(Into::into));
        self
    }
}

/// The names of the problems that a tenant causes in its own keyspace.
const TENANT_PROBLEMS: [&str; 4] =
    ["alarm-raised", "keyspace-full", "keyspace-nearly-full", "restore-unfinished"];

/// Returns all problems: the cluster's, then the tenants', then notes, each by severity. The first is not always the most severe.
#[must_use]
pub fn problems(health: &HealthResponse) -> Vec<Problem> {
    let facts = Facts::new(health);
    let mut problems = Vec::new();
    quorum::diagnose(&facts, &mut problems);
    replication::diagnose(&facts, &mut problems);
    groups::diagnose(&facts, &mut problems);
    stores::diagnose(&facts, &mut problems);
    settings::diagnose(&facts, &mut problems);
    trust::diagnose(&facts, &mut problems);
    traffic::diagnose(&facts, &mut problems);
    maintenance::diagnose(&facts, &mut problems);
    // The sort is stable: a problem found earlier is more often the cause of a later one than its effect.
    problems.sort_by_key(|problem| {
        let is_tenants =
            TENANT_PROBLEMS.contains(&problem.name) || traffic::is_caused_by_tenant(problem.name);
        (problem.severity == Severity::Note, is_tenants, problem.severity)
    });
    problems
}

/// Returns whether the cluster is healthy, that is, has no problems other than [notes](Severity::Note).
#[must_use]
pub fn is_healthy(problems: &[Problem]) -> bool {
    problems.iter().all(|problem| problem.severity == Severity::Note)
}

#[cfg(test)]
mod tests;
