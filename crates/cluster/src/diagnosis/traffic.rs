//! Problems that show in the outcomes of clients' requests, whatever the stores' internal state says.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use pontoon_proto::v1::{GroupHealth, HealthResponse, KeyspaceTraffic};
use serde::Serialize;

use super::facts::{Facts, listed, time};
use super::quorum::some_of;
use super::{Problem, Severity};

/// Fewer failures of one cause are not reported: clients retry, and single failures are normal.
const FAILURES_MIN: u64 = 3;
/// A cause is reported until this long after its last failure.
const REPORTED_MS: u64 = 10_000;
/// An outage has ended if a request was served after the last failure, and that failure is this old.
const RECOVERED_MS: u64 = 3000;
/// A client's own mistakes are only a note while they affect less than this percentage of the requests.
const CLIENT_RISK_PERCENT: u64 = 5;
/// A keyspace counts as down if the stores fail at least this percentage of its requests.
const DOWN_PERCENT: u64 = 90;
/// The problems of a store that fail the requests of its own clients, even while the other stores serve the keyspace.
const LOCAL_OUTAGES: [&str; 4] = ["store-failed", "disk-hangs", "disk-full", "store-cut-off"];

/// The reason why a request failed. Errors that are part of etcd's API, such as a compacted revision, are not failures.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum FailureCause {
    /// The keyspace's limit on requests or bytes per second.
    RateLimit,
    /// The keyspace's limit on watchers, leases, connections or the size of a response.
    KeyspaceLimit,
    /// The keyspace's storage quota, or the alarm NOSPACE.
    Quota,
    /// The request or its response exceeds a limit of the store.
    TooLarge,
    /// A wrong password, or a missing, expired or revoked token.
    Login,
    /// The caller lacks a permission, or may not use the keyspace.
    Denied,
    /// A client certificate that was missing or refused in the TLS handshake, or revoked later.
    Certificate,
    /// The client refused the store's certificate in the TLS handshake.
    StoreCertificate,
    /// The store shed the request, because a shared pool or queue was full.
    Overload,
    /// No store with free disk space leads the keyspace.
    DiskFull,
    /// The keyspace had no leader, or its leader changed.
    NoLeader,
    /// The deadline of the client or of the store expired.
    Timeout,
    /// The keyspace's replica or store could not be used.
    Unavailable,
    /// An error of the store, or damaged data.
    Internal,
}

/// The party that can remove a [`FailureCause`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Side {
    Limits,
    Client,
    Stores,
}

impl FailureCause {
    /// All causes, in the order of their discriminants.
    pub const ALL: &'static [Self] = &[
        Self::RateLimit,
        Self::KeyspaceLimit,
        Self::Quota,
        Self::TooLarge,
        Self::Login,
        Self::Denied,
        Self::Certificate,
        Self::StoreCertificate,
        Self::Overload,
        Self::DiskFull,
        Self::NoLeader,
        Self::Timeout,
        Self::Unavailable,
        Self::Internal,
    ];

    /// Returns the cause's name in health reports and metrics.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::RateLimit => "rate-limit",
            Self::KeyspaceLimit => "keyspace-limit",
            Self::Quota => "quota",
            Self::TooLarge => "too-large",
            Self::Login => "login",
            Self::Denied => "denied",
            Self::Certificate => "certificate",
            Self::StoreCertificate => "store-certificate",
            Self::Overload => "overload",
            Self::DiskFull => "disk-full",
            Self::NoLeader => "no-leader",
            Self::Timeout => "timeout",
            Self::Unavailable => "unavailable",
            Self::Internal => "internal",
        }
    }

    /// Parses a cause's name. The unknown cause of a newer store counts as [`Self::Unavailable`].
    fn named(name: &str) -> Self {
        Self::ALL.iter().copied().find(|cause| cause.name() == name).unwrap_or(Self::Unavailable)
    }

    fn side(self) -> Side {
        match self {
            Self::RateLimit | Self::KeyspaceLimit | Self::Quota => Side::Limits,
            Self::TooLarge | Self::Login | Self::Denied | Self::Certificate | Self::StoreCertificate => {
                Side::Client
            }
            _ => Side::Stores,
        }
    }

    fn problem(self) -> &'static str {
        match self {
            Self::RateLimit => "rate-limited",
            Self::KeyspaceLimit | Self::Quota => "keyspace-limit-reached",
            Self::TooLarge => "requests-too-large",
            Self::Login => "logins-refused",
            Self::Denied => "access-denied",
            Self::Certificate | Self::StoreCertificate => "certificates-refused",
            Self::Overload => "requests-shed",
            _ => "requests-fail",
        }
    }

    /// Returns the cause as a clause, and the recommended action.
    fn advice(self, keyspace: &str) -> (&'static str, String) {
        let limit = format!("`pontoon keyspace limit {keyspace}");
        match self {
            Self::RateLimit => (
                "it is over its rate limit",
                format!("send less, or raise the limit: {limit} --requests N/s` or `--traffic SIZE/s`"),
            ),
            Self::KeyspaceLimit => (
                "it is at its limit on watches, leases, connections or the size of a list",
                format!("{limit}` shows its limits and usage, and raises a limit"),
            ),
            Self::Quota => (
                "its storage quota has no room for the writes",
                format!("delete what is not needed and compact, or raise the quota: {limit} --storage SIZE`"),
            ),
            Self::TooLarge => (
                "the requests or their responses are too large",
                "send smaller requests and paginate lists, or raise --max-request-bytes, --max-txn-ops or --answers-bytes-max"
                    .to_owned(),
            ),
            Self::Login => (
                "their logins are refused",
                "check the clients' user names, passwords and tokens: one is missing, wrong or expired".to_owned(),
            ),
            Self::Denied => (
                "permission is denied",
                "check the roles of the clients' users, and that their certificates or tokens belong to this keyspace".to_owned(),
            ),
            Self::Certificate => (
                "client certificates are refused as missing, expired, revoked or untrusted",
                format!(
                    "`pontoon keyspace certificates list {keyspace}` shows the accepted ones, and `pontoon keyspace credentials \
                     {keyspace}` issues a new one; the store's log has each client's address"
                ),
            ),
            Self::StoreCertificate => (
                "clients reject the store's certificate",
                "give the clients the cluster's current ca.pem, and check that the certificate names the host that they dial: \
                 `pontoon init --renew --san HOST` adds a name"
                    .to_owned(),
            ),
            Self::Overload => (
                "a store is overloaded and answers \"too many requests\"",
                "open fewer requests, watches or connections at a time, or add memory or stores; \
                 `pontoon_admission_rejected_total` names the exhausted pool"
                    .to_owned(),
            ),
            Self::DiskFull => ("the disks of its stores are full", "free disk space: writes resume automatically".to_owned()),
            Self::NoLeader => (
                "it has no stable leader",
                "check the network between the stores: `pontoon status --wide` has the last error of each connection".to_owned(),
            ),
            Self::Timeout => (
                "they time out",
                "check the disks, CPU and network of these stores, and that the clients' deadlines are long enough".to_owned(),
            ),
            Self::Unavailable => (
                "its replica is unavailable",
                "use another store meanwhile, and read the log of these stores".to_owned(),
            ),
            Self::Internal => ("a store has an internal error", "read the log of these stores".to_owned()),
        }
    }
}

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
    FailureCause::ALL.iter().any(|cause| cause.problem() == problem.name)
}

/// Returns whether a problem with this name is one that a tenant causes in its own keyspace.
pub(super) fn is_caused_by_tenant(name: &str) -> bool {
    FailureCause::ALL.iter().any(|cause| cause.side() != Side::Stores && cause.problem() == name)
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
}

impl Failing<'_> {
    fn count(&self) -> u64 {
        self.stores.iter().map(|(.., count)| count).sum()
    }

    /// Returns the problem among `problems` that explains the failures on the store that has most of them.
    fn local_outage<'p>(&self, problems: &'p [Problem]) -> Option<&'p Problem> {
        let (store, ..) = self.stores.iter().max_by_key(|(.., count)| *count)?;
        let is_there = |problem: &&Problem| problem.stores.iter().any(|name| name == store);
        let found = |name: &&str| problems.iter().filter(is_there).find(|problem| problem.name == *name);
        LOCAL_OUTAGES.iter().find_map(found).filter(|_| self.cause.side() == Side::Stores)
    }

    /// Describes the failures. If one of the cluster's `problems` causes them, the description and the advice are its own.
    fn problem(&self, health: &HealthResponse, problems: &[Problem]) -> Problem {
        let (count, requests) = (self.count(), Traffic::of(health, self.keyspace_id).requests);
        let percent = count * 100 / requests.max(count);
        let severity = match self.cause.side() {
            Side::Client if percent < CLIENT_RISK_PERCENT => Severity::Note,
            Side::Stores if percent >= DOWN_PERCENT => Severity::Down,
            _ => Severity::Risk,
        };
        let (why, next) = match self.local_outage(problems) {
            Some(outage) => (outage.what.as_str(), outage.next.clone()),
            None => self.cause.advice(self.keyspace),
        };
        let share = if percent == 0 { "less than 1".to_owned() } else { percent.to_string() };
        let what = format!("{share} % of the requests to the keyspace {} fail: {why}", self.keyspace);
        let evidence = self.stores.iter().map(|(store, traffic, count)| {
            let (requests, window) = (traffic.requests, time(traffic.window_ms));
            format!(
                "{count} of {requests} requests on {store} in the last {window} (cause: {})",
                self.cause.name()
            )
        });
        let stores = self.stores.iter().map(|(store, ..)| *store);
        Problem::new(self.cause.problem(), severity, what, next)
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
            let has_recovered = cause.side() == Side::Stores
                && failure.last_ms_ago >= RECOVERED_MS
                && traffic.served_ms_ago.is_some_and(|served| served < failure.last_ms_ago);
            if failure.last_ms_ago < REPORTED_MS && !has_recovered {
                let (keyspace, keyspace_id) = (traffic.keyspace.as_str(), traffic.keyspace_id);
                let new = || Failing { keyspace, keyspace_id, cause, stores: Vec::new() };
                found.entry((keyspace_id, cause)).or_insert_with(new).stores.push((
                    store,
                    traffic,
                    failure.count,
                ));
            }
        }
    }
    let mut found: Vec<_> = found.into_values().collect();
    found.sort_by_key(|failing| Reverse(failing.count()));
    found
}

/// Adds one problem for each cause of failed requests, unless an outage among `problems` explains them already.
pub(super) fn diagnose(facts: &Facts<'_>, problems: &mut Vec<Problem>) {
    let is_explained = |failing: &Failing<'_>| {
        problems.iter().filter(|problem| problem.severity == Severity::Down).any(|outage| {
            let has_keyspace = outage.groups.iter().any(|group| group == failing.keyspace);
            match failing.cause.side() {
                Side::Stores => has_keyspace || outage.groups.is_empty(),
                Side::Limits | Side::Client => has_keyspace && failing.cause == FailureCause::Quota,
            }
        })
    };
    let mut by_cause: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for failing in failing(facts.health)
        .into_iter()
        .filter(|failing| failing.count() >= FAILURES_MIN && !is_explained(failing))
    {
        by_cause.entry(failing.cause).or_default().push(failing.problem(facts.health, problems));
    }
    problems.extend(by_cause.into_iter().filter_map(|(cause, found)| merge(cause, found)));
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
        Problem::new(cause.problem(), severity, what, cause.advice("NAME").1)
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
}

/// Returns the failures of a keyspace's requests, most frequent first. `problems` are those of the cluster.
pub(super) fn of_group<'p>(
    facts: &Facts<'_>,
    group: &GroupHealth,
    problems: &'p [Problem],
) -> Vec<Failures<'p>> {
    let failing = failing(facts.health).into_iter().filter(|failing| failing.keyspace_id == group.group_id);
    // A client that waits for each timeout has only one or two failures in the window. They suffice if an outage explains them.
    let failing = failing.filter(|it| it.count() >= FAILURES_MIN || it.local_outage(problems).is_some());
    let describe = |failing: Failing<'_>| Failures {
        problem: failing.problem(facts.health, problems),
        local_outage: failing.local_outage(problems),
    };
    failing.map(describe).collect()
}
