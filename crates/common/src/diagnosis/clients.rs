//! Clients that are locked out, and unauthenticated callers that are refused.
//!
//! A store has verified that a locked-out client owns a credential of its keyspace, so that is the tenant's problem. Anyone can be
//! an unauthenticated caller and name any keyspace, so their failures are only notes.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use pontoon_proto::FailureCause;
use pontoon_proto::v1::{ClientRecord, FailureCount, HealthResponse, StoreHealth};

use super::causes::{FAILURES_MIN, advice, problem_name};
use super::facts::{DAY_MS, listed, time};
use super::{Problem, Severity};

/// A client counts as still trying for this long after its last attempt. gRPC backs off for at most 144 seconds.
const TRYING_MS: u64 = 300_000;
/// The most addresses in the evidence of one note.
const ADDRESSES_MAX: usize = 8;

/// The consecutive refusals of one credential, or of unauthenticated callers, at one address, over all stores.
pub(super) struct Lockout<'a> {
    pub(super) keyspace: &'a str,
    pub(super) keyspace_id: u64,
    pub(super) cause: FailureCause,
    pub(super) stores: Vec<&'a str>,
    credential: &'a str,
    address: &'a str,
    /// A store's description of a refused handshake.
    handshake: &'a str,
    count: u64,
    /// The times since the first and the last refusal, and the wall clock of a store.
    first_ms_ago: u64,
    last_ms_ago: u64,
    clock_ms: u64,
}

impl Lockout<'_> {
    pub(super) fn is_current(&self) -> bool {
        self.last_ms_ago < TRYING_MS
    }

    fn address(&self) -> &str {
        if self.address.is_empty() { "an unknown address" } else { self.address }
    }

    fn since(&self) -> String {
        let minutes = self.clock_ms.saturating_sub(self.first_ms_ago) % DAY_MS / 60_000;
        let days = if self.first_ms_ago >= DAY_MS {
            format!(" ({} ago)", time(self.first_ms_ago))
        } else {
            String::new()
        };
        format!("{:02}:{:02} UTC{days}", minutes / 60, minutes % 60)
    }

    pub(super) fn summary(&self) -> String {
        format!("locked out since {}, from {}", self.since(), self.address())
    }

    pub(super) fn evidence(&self) -> String {
        let who = match (self.credential, self.keyspace) {
            ("", "") => "callers".to_owned(),
            ("", keyspace) => format!("callers that name {keyspace}"),
            (credential, _) => format!("the {credential}"),
        };
        let seen = if self.handshake.is_empty() { String::new() } else { format!(": {}", self.handshake) };
        let stores: Vec<_> = self.stores.iter().map(|store| (*store).to_owned()).collect();
        format!(
            "{} refused {who} from {} {} times since {}, last {} ago (cause: {}){seen}",
            listed(&stores),
            self.address(),
            self.count,
            self.since(),
            time(self.last_ms_ago),
            self.cause.name()
        )
    }
}

fn records(health: &HealthResponse) -> impl Iterator<Item = (&StoreHealth, &ClientRecord)> {
    health.reports.iter().flat_map(|report| report.clients.iter().map(move |client| (report, client)))
}

/// Sums the stores' refusals of each client that `counts`, the latest first.
fn refusals(health: &HealthResponse, counts: impl Fn(&ClientRecord) -> bool) -> Vec<Lockout<'_>> {
    let mut found = BTreeMap::new();
    for (report, client) in records(health).filter(|(_, client)| counts(client)) {
        let Some(FailureCount { cause, count, last_ms_ago }) = &client.refused else { continue };
        let ClientRecord { keyspace, keyspace_id, credential, address, .. } = client;
        let sum = found.entry((keyspace_id, credential, address, cause)).or_insert_with(|| Lockout {
            keyspace,
            keyspace_id: *keyspace_id,
            cause: FailureCause::named(cause),
            stores: Vec::new(),
            credential,
            address,
            handshake: &client.handshake,
            count: 0,
            first_ms_ago: 0,
            last_ms_ago: u64::MAX,
            clock_ms: report.clock_ms,
        });
        sum.stores.push(&report.name);
        sum.count += count;
        sum.first_ms_ago = sum.first_ms_ago.max(client.refused_since_ms_ago);
        sum.last_ms_ago = sum.last_ms_ago.min(*last_ms_ago);
    }
    let mut found: Vec<_> = found.into_values().collect();
    found.sort_by_key(|lockout| (lockout.last_ms_ago, Reverse(lockout.count)));
    found
}

/// Returns the credentials that are refused and do not work again. One works again once any store has served it at that address, or
/// a new credential that has appeared there after its last refusal.
pub(super) fn lockouts(health: &HealthResponse) -> Vec<Lockout<'_>> {
    // For each keyspace and address, its credentials with the times since they first appeared and were last served.
    let mut seen: BTreeMap<_, BTreeMap<&str, (u64, u64)>> = BTreeMap::new();
    for (_, client) in records(health) {
        let credentials = seen.entry((client.keyspace_id, client.address.as_str())).or_default();
        let (appeared, served) = credentials.entry(&client.credential).or_insert((0, u64::MAX));
        *appeared = client.first_seen_ms_ago.max(*appeared);
        *served = client.served_ms_ago.unwrap_or(u64::MAX).min(*served);
    }
    let works_again = |it: &Lockout<'_>| {
        seen[&(it.keyspace_id, it.address)].iter().any(|(credential, (appeared, served))| {
            *served < it.last_ms_ago && (*credential == it.credential || *appeared < it.last_ms_ago)
        })
    };
    let mut found = refusals(health, |client| !client.credential.is_empty());
    found.retain(|lockout| lockout.count >= FAILURES_MIN && !works_again(lockout));
    found
}

/// Describes the handshakes that have failed in the last minute without a known credential.
pub(super) fn failing_handshakes(health: &HealthResponse) -> Vec<String> {
    let mut found = refusals(health, |client| client.credential.is_empty() && !client.handshake.is_empty());
    found.retain(|refused| refused.count >= FAILURES_MIN && refused.last_ms_ago < 60_000);
    found.iter().take(ADDRESSES_MAX).map(Lockout::evidence).collect()
}

/// Returns the number of locked-out clients of each keyspace that has any.
#[must_use]
pub fn locked_out_clients(health: &HealthResponse) -> BTreeMap<String, u64> {
    let mut counts = BTreeMap::new();
    for lockout in lockouts(health).into_iter().filter(Lockout::is_current) {
        *counts.entry(lockout.keyspace.to_owned()).or_default() += 1;
    }
    counts
}

/// Returns one note for each cause for which the unauthenticated callers that `counts` keep being refused.
fn notes(health: &HealthResponse, keyspace: &str, counts: impl Fn(&ClientRecord) -> bool) -> Vec<Problem> {
    let mut by_cause: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for refused in refusals(health, |client| client.credential.is_empty() && counts(client)) {
        if refused.is_current() {
            by_cause.entry(refused.cause).or_default().push(refused);
        }
    }
    by_cause.retain(|_, all| all.iter().map(|refused| refused.count).sum::<u64>() >= FAILURES_MIN);
    let note = |(cause, all): (FailureCause, Vec<Lockout<'_>>)| {
        let addresses: BTreeSet<_> = all.iter().map(|refused| refused.address().to_owned()).collect();
        let (why, next) = advice(cause, keyspace);
        let what =
            format!("unauthenticated callers from {} are refused: {why}", listed(&Vec::from_iter(addresses)));
        Problem::new(problem_name(cause), Severity::Note, what, format!("if they are your clients: {next}"))
            .because(all.iter().take(ADDRESSES_MAX).map(Lockout::evidence))
            .at(all.iter().flat_map(|refused| refused.stores.iter().copied()).collect::<BTreeSet<_>>())
    };
    by_cause.into_iter().map(note).collect()
}

pub(super) fn diagnose(health: &HealthResponse, problems: &mut Vec<Problem>) {
    problems.extend(notes(health, "NAME", |_| true));
}

/// Returns notes on callers that may be clients of the keyspace that the health request named: unauthenticated ones that named it
/// or no keyspace, and locked-out ones that have stopped trying. They do not change the keyspace's state.
#[must_use]
pub fn hints(health: &HealthResponse) -> Vec<Problem> {
    let Some(group) = &health.group else { return Vec::new() };
    let mut hints = notes(health, &group.group, |client| {
        client.keyspace.is_empty() || client.keyspace_id == group.group_id
    });
    let stopped =
        lockouts(health).into_iter().filter(|it| it.keyspace_id == group.group_id && !it.is_current());
    hints.extend(stopped.map(|lockout| {
        let (why, next) = advice(lockout.cause, &group.group);
        let what = format!("a client was {}, and has stopped trying: {why}", lockout.summary());
        Problem::new(problem_name(lockout.cause), Severity::Note, what, next).because([lockout.evidence()])
    }));
    hints
}
