//! The evidence for a verdict, and the checks that it omits. A lack of evidence is not health.

use pontoon_proto::v1::{GroupKind, HealthResponse};
use serde::Serialize;

use super::facts::{Facts, counted, listed, time, voters};
use super::{Explanation, Severity};

/// A keyspace counts as silent after this time without a served request. Its failures are counted for as long.
const SILENT_MS: u64 = 15_000;

/// The basis of a verdict on the cluster, or on the group that the health request named.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Evidence {
    /// The names of the stores that have answered.
    pub answered: Vec<String>,
    /// The names of the stores that have not answered.
    pub unanswered: Vec<String>,
    /// The time since one of those stores served a request of the keyspace, in milliseconds; `None` if none remembers one.
    pub served_ms_ago: Option<u64>,
    /// The observations, as clauses.
    pub checked: Vec<String>,
    /// The things that were not checked, as noun phrases.
    pub gaps: Vec<String>,
    /// Whether the group is a keyspace. Stores count only the requests of those.
    #[serde(skip)]
    pub is_keyspace: bool,
    /// Whether a majority of the group's voters has answered. Otherwise its leader may be a stale memory.
    #[serde(skip)]
    pub has_quorum: bool,
}

impl Evidence {
    /// Describes the basis of the verdicts on `health`.
    #[must_use]
    pub fn of(health: &HealthResponse) -> Self {
        let facts = Facts::new(health);
        let answered: Vec<_> = health.reports.iter().map(|report| report.name.clone()).collect();
        let unanswered = facts.names(health.silent.iter().map(|silent| silent.store));
        let asked = counted((answered.len() + unanswered.len()) as u64, "store");
        let mut evidence =
            Self { checked: vec![format!("{} of {asked} answered", answered.len())], ..Self::default() };
        if !unanswered.is_empty() {
            evidence.gaps.push(format!("the state and the clients of {}", listed(&unanswered)));
        }
        let older = health.reports.iter().filter(|it| it.self_report.is_none()).map(|it| it.name.clone());
        let older: Vec<_> = older.collect();
        // Every cluster has the meta group, so only the response to an owner counts no groups.
        if health.groups == 0 {
            evidence.gaps.push(
                "the other stores, and the stores' history and settings, which an owner cannot see"
                    .to_owned(),
            );
        } else if !older.is_empty() {
            evidence
                .gaps
                .push(format!("crashes and failed reloads of {}, before release 0.4", listed(&older)));
        }
        if let Some(group) = &health.group {
            let voters = voters(group);
            evidence.has_quorum =
                voters.iter().filter(|id| facts.report(**id).is_some()).count() * 2 > voters.len();
            evidence.is_keyspace = group.kind() == GroupKind::Kv;
            if evidence.is_keyspace {
                evidence.add_last_success(health, group.group_id);
            }
        }
        Self { answered, unanswered, ..evidence }
    }

    fn add_last_success(&mut self, health: &HealthResponse, keyspace_id: u64) {
        let served = health.reports.iter().filter_map(|report| {
            let traffic = report.traffic.iter().find(|it| it.keyspace_id == keyspace_id)?;
            Some((traffic.served_ms_ago?, &report.name))
        });
        let last = served.min();
        self.served_ms_ago = last.map(|(ms_ago, _)| ms_ago);
        let youngest = health.reports.iter().map(|report| report.up_ms).min().unwrap_or(0);
        self.checked.push(match last {
            Some((ms_ago, store)) => {
                format!("its last successful request was {} ago, on {store}", time(ms_ago))
            }
            None => format!(
                "none of them remembers a successful request; the latest start of a store was {} ago",
                time(youngest)
            ),
        });
    }

    /// Returns the time since the keyspace's last successful request, if that is long enough to count as silence.
    #[must_use]
    pub fn silent_ms(&self) -> Option<u64> {
        self.served_ms_ago.filter(|ms_ago| *ms_ago >= SILENT_MS)
    }
}

/// The verdict on one group, the worst first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Standing {
    /// The group rejects writes, or fails nearly all requests.
    Down,
    /// The group or a store has a problem.
    Risk,
    /// The keyspace has served clients, but not recently.
    Silent,
    /// No problem was found, but a store has not answered, or no client is known to have succeeded.
    Unverified,
    /// All stores have answered, none has a problem, and a client has just succeeded.
    Ok,
}

impl Standing {
    /// Weighs a group's explanation and its evidence.
    #[must_use]
    pub fn of(explanation: &Explanation, evidence: &Evidence) -> Self {
        match explanation.state {
            Some(Severity::Down) => Self::Down,
            Some(Severity::Risk) => Self::Risk,
            _ if explanation.also.iter().any(|problem| problem.severity != Severity::Note) => Self::Risk,
            _ if !evidence.unanswered.is_empty() => Self::Unverified,
            _ if evidence.silent_ms().is_some() => Self::Silent,
            _ if evidence.is_keyspace && evidence.served_ms_ago.is_none() => Self::Unverified,
            _ => Self::Ok,
        }
    }
}

#[cfg(test)]
mod tests {
    use pontoon_proto::v1::{KeyspaceTraffic, ReplicaHealth};

    use super::super::explain;
    use super::super::tests::{cluster, keyspace, kill};
    use super::*;

    #[test]
    fn a_keyspace_is_ok_only_with_a_recent_success_and_all_answers() {
        let standing = |served_ms_ago, dead: &[u64]| {
            let (mut health, mut group) = (cluster(5), keyspace("a", 7, Some(1), &[1, 2, 3]));
            group.replicas.push(ReplicaHealth { store: 1, leader: Some(1), ..Default::default() });
            health.group = Some(group);
            health.reports[0].traffic.push(KeyspaceTraffic {
                keyspace_id: 7,
                served_ms_ago,
                ..Default::default()
            });
            kill(&mut health, dead);
            let evidence = Evidence::of(&health);
            assert_eq!((evidence.answered.len(), evidence.unanswered.len()), (5 - dead.len(), dead.len()));
            Standing::of(&explain(&health).expect("named"), &evidence)
        };
        assert_eq!(standing(Some(900), &[]), Standing::Ok);
        assert_eq!(standing(Some(SILENT_MS), &[]), Standing::Silent);
        assert_eq!(standing(None, &[]), Standing::Unverified);
        assert_eq!(
            standing(Some(900), &[4, 5]),
            Standing::Risk,
            "its clients may call stores without a replica"
        );
    }
}
