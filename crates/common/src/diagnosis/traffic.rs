//! Problems that show in the outcomes of clients' requests, whatever the stores' internal state says.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use pontoon_proto::FailureCause;
use pontoon_proto::v1::{GroupHealth, HealthResponse, KeyspaceTraffic};
use serde::Serialize;

use super::causes::{FAILURES_MIN, Side, advice, problem_name, side};
use super::clients::{Lockout, lockouts};
use super::facts::{Facts, listed, time};
use super::kind::ProblemKind;
use super::quorum::some_of;
use super::{Problem, Severity};

/// A cause is reported until this long after its last failure.
const REPORTED_MS: u64 = 10_000;
/// An outage has ended if a request was served after the last failure, and that failure is this old.
const RECOVERED_MS: u64 = 3000;
/// A client's own mistakes are only a note while they affect less than this percentage of the requests.
const CLIENT_RISK_PERCENT: u64 = 5;
/// A keyspace counts as down if the stores fail at least this percentage of its requests.
const DOWN_PERCENT: u64 = 90;
/// The problems of a store that fail the requests of its own clients, even while the other stores serve the keyspace.
const LOCAL_OUTAGES: [ProblemKind; 4] =
    [ProblemKind::StoreFailed, ProblemKind::DiskHangs, ProblemKind::DiskFull, ProblemKind::StoreCutOff];

/// The recent requests of one keyspace, summed over the stores that responded.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Traffic {
    /// The window that the counts cover, in milliseconds.
    pub window_ms: u64,
    /// The number of requests, including those that failed.
    pub requests: u64,
    /// The highest p99 latency of the keyspace's requests on any store, in microseconds.
    pub p99_us: u64,
    /// The number of failed requests for each [cause](FailureCause::name).
    pub failures: BTreeMap<String, u64>,
}

impl Traffic {
    /// Sums the stores' reports on a keyspace.
    #[must_use]
    pub fn of(health: &HealthResponse, keyspace_id: u64) -> Self {
        let mut sum = Self::default();
        for (_, traffic) in reports(health).filter(|(_, traffic)| traffic.keyspace_id == keyspace_id) {
            sum.window_ms = sum.window_ms.max(traffic.window_ms);
            sum.requests += traffic.requests;
            sum.p99_us = sum.p99_us.max(traffic.p99_us);
            for failure in &traffic.failures {
                *sum.failures.entry(failure.cause.clone()).or_default() += failure.count;
            }
        }
        sum
    }
}

/// Returns whether a problem reports that clients' requests fail, and so may exist in a keyspace that takes writes.
#[must_use]
pub fn is_about_requests(problem: &Problem) -> bool {
    FailureCause::ALL.iter().any(|cause| problem_name(*cause) == problem.name)
}

/// Returns all traffic reports, each with the name of its store.
fn reports(health: &HealthResponse) -> impl Iterator<Item = (&str, &KeyspaceTraffic)> {
    health.reports.iter().flat_map(|report| report.traffic.iter().map(|it| (report.name.as_str(), it)))
}

/// The ongoing failures of one keyspace that have one cause.
struct Failing<'a> {
    keyspace: &'a str,
    keyspace_id: u64,
    cause: FailureCause,
    /// The stores on which requests fail, each with its report and its number of failures.
    stores: Vec<(&'a str, &'a KeyspaceTraffic, u64)>,
    /// The clients that the cause locks out. They may be backing off, and have no failure in the window.
    lockouts: Vec<Lockout<'a>>,
}

impl Failing<'_> {
    fn is_significant(&self) -> bool {
        self.count() >= FAILURES_MIN || !self.lockouts.is_empty()
    }

    fn count(&self) -> u64 {
        self.stores.iter().map(|(.., count)| count).sum()
    }

    /// Returns the problem among `problems` that explains the failures on the store that has most of them.
    fn local_outage<'p>(&self, problems: &'p [Problem]) -> Option<&'p Problem> {
        let (store, ..) = self.stores.iter().max_by_key(|(.., count)| *count)?;
        let is_there = |problem: &&Problem| problem.stores.iter().any(|name| name == store);
        let found =
            |kind: &ProblemKind| problems.iter().filter(is_there).find(|problem| kind.matches(problem));
        LOCAL_OUTAGES.iter().find_map(found).filter(|_| side(self.cause) == Side::Stores)
    }

    /// Describes the failures. If one of the cluster's `problems` causes them, the description and the advice are its own.
    fn problem(&self, health: &HealthResponse, problems: &[Problem]) -> Problem {
        let (count, requests) = (self.count(), Traffic::of(health, self.keyspace_id).requests);
        let percent = count * 100 / requests.max(count).max(1);
        let severity = match side(self.cause) {
            Side::Client if percent < CLIENT_RISK_PERCENT && self.lockouts.is_empty() => Severity::Note,
            Side::Stores if percent >= DOWN_PERCENT => Severity::Down,
            _ => Severity::Risk,
        };
        let (why, next) = match self.local_outage(problems) {
            Some(outage) => (outage.what.as_str(), outage.next.clone()),
            None => advice(self.cause, self.keyspace),
        };
        let share = if percent == 0 { "less than 1".to_owned() } else { percent.to_string() };
        let what = match self.lockouts.first() {
            Some(lockout) => {
                format!("a client of the keyspace {} is {}: {why}", self.keyspace, lockout.summary())
            }
            None => format!("{share} % of the requests to the keyspace {} fail: {why}", self.keyspace),
        };
        let evidence = self.stores.iter().map(|(store, traffic, count)| {
            let (requests, window) = (traffic.requests, time(traffic.window_ms));
            format!(
                "{count} of {requests} requests on {store} in the last {window} (cause: {})",
                self.cause.name()
            )
        });
        let refusing = self.lockouts.iter().flat_map(|lockout| &lockout.stores);
        let stores: BTreeSet<_> =
            self.stores.iter().map(|(store, ..)| store).chain(refusing).copied().collect();
        Problem::new(problem_name(self.cause), severity, what, next)
            .because(self.lockouts.iter().map(Lockout::evidence))
            .because(evidence)
            .at(stores)
            .of([self.keyspace])
    }
}

/// Returns the ongoing failures of all keyspaces, most frequent first.
fn failing(health: &HealthResponse) -> Vec<Failing<'_>> {
    let mut found = BTreeMap::new();
    for (store, traffic) in reports(health) {
        for failure in &traffic.failures {
            let cause = FailureCause::named(&failure.cause);
            let has_recovered = side(cause) == Side::Stores
                && failure.last_ms_ago >= RECOVERED_MS
                && traffic.served_ms_ago.is_some_and(|served| served < failure.last_ms_ago);
            if failure.last_ms_ago < REPORTED_MS && !has_recovered {
                let (keyspace, keyspace_id) = (traffic.keyspace.as_str(), traffic.keyspace_id);
                let new =
                    || Failing { keyspace, keyspace_id, cause, stores: Vec::new(), lockouts: Vec::new() };
                found.entry((keyspace_id, cause)).or_insert_with(new).stores.push((
                    store,
                    traffic,
                    failure.count,
                ));
            }
        }
    }
    for lockout in lockouts(health).into_iter().filter(Lockout::is_current) {
        let Lockout { keyspace, keyspace_id, cause, .. } = lockout;
        let new = || Failing { keyspace, keyspace_id, cause, stores: Vec::new(), lockouts: Vec::new() };
        found.entry((keyspace_id, cause)).or_insert_with(new).lockouts.push(lockout);
    }
    let mut found: Vec<_> = found.into_values().collect();
    found.sort_by_key(|failing| Reverse(failing.count()));
    found
}

/// Returns one problem for each cause of failed requests, unless an outage among `problems` explains them already.
pub(super) fn diagnose(facts: &Facts<'_>, problems: &[Problem]) -> Vec<Problem> {
    let is_explained = |failing: &Failing<'_>| {
        problems.iter().filter(|problem| problem.severity == Severity::Down).any(|outage| {
            let has_keyspace = outage.groups.iter().any(|group| group == failing.keyspace);
            match side(failing.cause) {
                Side::Stores => has_keyspace || outage.groups.is_empty(),
                Side::Limits | Side::Client => has_keyspace && failing.cause == FailureCause::Quota,
            }
        })
    };
    let mut by_cause: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for failing in
        failing(facts.health).into_iter().filter(|failing| failing.is_significant() && !is_explained(failing))
    {
        by_cause.entry(failing.cause).or_default().push(failing.problem(facts.health, problems));
    }
    by_cause.into_iter().filter_map(|(cause, found)| merge(cause, found)).collect()
}

/// Merges the problems of several keyspaces that have the same cause.
fn merge(cause: FailureCause, mut problems: Vec<Problem>) -> Option<Problem> {
    if problems.len() < 2 {
        return problems.pop();
    }
    let groups: Vec<_> = problems.iter().flat_map(|problem| problem.groups.clone()).collect();
    let mut stores: Vec<_> = problems.iter().flat_map(|problem| problem.stores.clone()).collect();
    stores.sort();
    stores.dedup();
    let severity = problems.iter().map(|problem| problem.severity).min()?;
    let names = some_of(&groups, groups.len() as u64);
    let what = format!(
        "requests to {} keyspaces fail on {} ({}): {names}",
        groups.len(),
        listed(&stores),
        cause.name()
    );
    let evidence = problems.iter().take(4).map(|problem| problem.what.clone());
    Some(
        Problem::new(problem_name(cause), severity, what, advice(cause, "NAME").1)
            .because(evidence)
            .at(stores)
            .of(groups),
    )
}

/// The ongoing failures of a keyspace's requests that have one cause.
pub(super) struct Failures<'p> {
    pub(super) problem: Problem,
    /// The problem of a store that causes them.
    pub(super) local_outage: Option<&'p Problem>,
    /// Whether a slow keyspace would fail its requests in this way.
    pub(super) follows_from_slowness: bool,
}

/// Returns the failures of a keyspace's requests, most frequent first. `problems` are those of the cluster.
pub(super) fn of_group<'p>(
    facts: &Facts<'_>,
    group: &GroupHealth,
    problems: &'p [Problem],
) -> Vec<Failures<'p>> {
    let failing = failing(facts.health).into_iter().filter(|failing| failing.keyspace_id == group.group_id);
    // A client that waits for each timeout has only one or two failures in the window. They suffice if an outage explains them.
    let failing = failing.filter(|it| it.is_significant() || it.local_outage(problems).is_some());
    let describe = |failing: Failing<'_>| Failures {
        problem: failing.problem(facts.health, problems),
        local_outage: failing.local_outage(problems),
        follows_from_slowness: side(failing.cause) == Side::Stores || failing.cause == FailureCause::Deadline,
    };
    failing.map(describe).collect()
}
