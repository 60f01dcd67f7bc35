//! Diagnoses a cluster: turns health reports into a prioritized list of problems.
//!
//! The input is the response to the admin API's `Health` call ([`HealthResponse`]). `pontoon status`, `pontoon explain` and the web
//! console show the same problems, under the same names as the alerts. This module is pure: it does no I/O and reads no clock.
//!
//! | file | job |
//! |---|---|
//! | `diagnosis/facts.rs` | lookups, and formatting of names, sizes and durations |
//! | `diagnosis/readings.rs` | latencies and CPU waits in one store's report |
//! | `diagnosis/kind.rs` | the kinds of problems on which code decides |
//! | `diagnosis/evidence.rs` | what a verdict rests on, and what it has not checked |
//! | `diagnosis/quorum.rs` | unresponsive stores, and groups without a leader |
//! | `diagnosis/removals.rs` | stores whose removal is not complete |
//! | `diagnosis/replication.rs` | keyspaces that lack replicas or depend on one zone |
//! | `diagnosis/stores.rs` | disks, certificates, clocks, versions, limits |
//! | `diagnosis/history.rs` | stores that have crashed, or restart often |
//! | `diagnosis/capacity.rs` | limits that the loss of one store would exceed |
//! | `diagnosis/security.rs` | the stores' warnings: open ports, credentials that expire, failed reloads |
//! | `diagnosis/trust.rs` | stores that trust different CAs |
//! | `diagnosis/maintenance.rs` | permits, and an upgrade that is not finalized |
//! | `diagnosis/groups.rs` | keyspaces that are full, replicas that failed or differ |
//! | `diagnosis/shards.rs` | keyspaces that may be shards, and are not handled with their parents |
//! | `diagnosis/standby.rs` | a standby that lacks its flag, or whose bucket is unsafe |
//! | `diagnosis/damage.rs` | damaged states and files |
//! | `diagnosis/traffic.rs`, `diagnosis/causes.rs` | requests that fail, by cause |
//! | `diagnosis/clients.rs` | clients that are locked out, and unauthenticated callers |
//! | `diagnosis/silence.rs` | tenants whose requests have stopped |
//! | `diagnosis/slowness.rs` | where the time of slow requests goes |
//! | `diagnosis/symptoms.rs` | recurring pauses, bad links, and calls that wait or fail |
//! | `diagnosis/costs.rs` | what each tenant costs |
//! | `diagnosis/settings.rs` | settings that differ among the stores, and the lack of a backup |
//! | `diagnosis/explain.rs` | why one keyspace takes no writes, or is slow |

use std::collections::BTreeMap;

use pontoon_proto::v1::HealthResponse;
use serde::Serialize;

use self::facts::Facts;

mod capacity;
mod causes;
mod clients;
mod costs;
mod damage;
mod evidence;
mod explain;
mod facts;
mod groups;
mod history;
mod kind;
mod maintenance;
mod quorum;
mod readings;
mod removals;
mod replication;
pub mod security;
mod settings;
mod shards;
mod silence;
mod slowness;
mod standby;
mod stores;
mod symptoms;
mod traffic;
pub mod trust;

pub use capacity::{CLIENT_CONNECTIONS, REQUEST_SLOTS, WATCHER_SLOTS};
pub use clients::{hints, locked_out_clients};
pub use costs::{TenantRates, tenant_rates};
pub use evidence::{Evidence, Standing};
pub use explain::{Explanation, explain};
pub use facts::{listed, time};
pub use groups::{FENCED_ALARM, MOVED_ALARM, is_nearly_full};
pub use kind::ProblemKind;
pub use security::warning_line;
pub use silence::silent_keyspaces;
pub use slowness::LatencySplit;
pub use stores::is_lag_known;
pub use traffic::{Traffic, is_about_requests};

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

/// The answers to two questions: is the cluster healthy, and which tenants have trouble? Each list is ordered by severity.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Verdict {
    /// The problems of the stores and of replication, which are the operator's to fix.
    pub cluster: Vec<Problem>,
    /// The problems that a tenant can cause in its own keyspace, which include all failed requests.
    pub tenants: Vec<Problem>,
}

impl Verdict {
    /// Diagnoses a cluster.
    #[must_use]
    pub fn of(health: &HealthResponse) -> Self {
        let (facts, mut verdict) = (Facts::new(health), Self::default());
        quorum::diagnose(&facts, &mut verdict.cluster);
        removals::diagnose(&facts, &mut verdict.cluster);
        replication::diagnose(&facts, &mut verdict.cluster);
        groups::diagnose(&facts, &mut verdict);
        stores::diagnose(&facts, &mut verdict.cluster);
        history::diagnose(&facts, &mut verdict.cluster);
        capacity::diagnose(&facts, &mut verdict.cluster);
        slowness::diagnose(&facts, &mut verdict.cluster);
        security::diagnose(&facts, &mut verdict);
        standby::diagnose(health, &mut verdict.cluster);
        shards::diagnose(health, &mut verdict.cluster);
        settings::diagnose(&facts, &mut verdict.cluster);
        trust::diagnose(&facts, &mut verdict.cluster);
        symptoms::diagnose(&facts, &mut verdict.cluster);
        verdict.tenants.extend(traffic::diagnose(&facts, &verdict.all()));
        maintenance::diagnose(&facts, &mut verdict.cluster);
        clients::diagnose(health, &mut verdict.cluster);
        verdict.tenants.extend(silence::diagnose(health));
        verdict.cluster.extend(settings::no_backup(health));
        // The sort is stable: a problem found earlier is more often the cause of a later one than its effect.
        verdict.cluster.sort_by_key(|problem| problem.severity);
        verdict.tenants.sort_by_key(|problem| problem.severity);
        verdict
    }

    /// Returns all problems: the cluster's, then the tenants', then notes. The first is not always the most severe.
    #[must_use]
    pub fn all(&self) -> Vec<Problem> {
        let mut all = [&self.cluster[..], &self.tenants].concat();
        all.sort_by_key(|problem| problem.severity == Severity::Note);
        all
    }

    /// Returns the keyspaces that have a problem other than a note, each with the most severe one.
    #[must_use]
    pub fn troubled_keyspaces(&self) -> BTreeMap<&str, &Problem> {
        let problems = self.tenants.iter().rev().filter(|problem| problem.severity != Severity::Note);
        problems.flat_map(|problem| problem.groups.iter().map(move |name| (name.as_str(), problem))).collect()
    }
}

/// Returns all problems, as [`Verdict::all`] does.
#[must_use]
pub fn problems(health: &HealthResponse) -> Vec<Problem> {
    Verdict::of(health).all()
}

/// Returns whether there are no problems other than [notes](Severity::Note).
#[must_use]
pub fn is_healthy(problems: &[Problem]) -> bool {
    problems.iter().all(|problem| problem.severity == Severity::Note)
}

#[cfg(test)]
mod tests;
