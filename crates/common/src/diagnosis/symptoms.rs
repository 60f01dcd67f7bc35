//! Symptoms that the stores have measured: slow calls, pauses and bad links. These problems report measurements, and guess no cause.
//!
//! One outage that has ended is history, and is in the timeline. A symptom is a problem while it keeps recurring.

use std::collections::BTreeSet;

use pontoon_proto::v1::{CallInterval, LinkSymptoms, Pause, StoreHealth, Symptoms};

use super::costs::tenant_rates;
use super::facts::{Facts, counted, listed, size, time};
use super::readings::{latency, starved_percent};
use super::{Problem, Severity, is_healthy};

/// Long pauses are a problem from this number on, and others from [`SHORT_PAUSES_MIN`] recent ones.
const PAUSES_MIN: usize = 2;
const LONG_PAUSE_MS: u64 = 1100;
const SHORT_PAUSES_MIN: usize = 10;
/// A pause is recent for this long.
const PAUSE_RECENT_MS: u64 = 30_000;
/// A link is bad with this many late probes or breaks, until the last is this old.
const LATE_PROBES_MIN: u32 = 5;
const BREAKS_MIN: usize = 3;
const LINK_RECENT_MS: u64 = 15_000;
/// A link is also bad if only one of its connections has worked for this long.
const HALF_UP_MS: u64 = 10_000;
/// An interval is bad if this many of its calls, and a hundredth of them, were slow or failed.
const BAD_CALLS_MIN: u32 = 2;
/// Calls are a problem from this number of bad intervals on, while one of the newest few is bad.
const BAD_INTERVALS_MIN: usize = 3;
const RECENT_INTERVALS: usize = 3;
/// A link with this much waiting is named in the evidence.
const BACKLOG_BYTES: u64 = 256 << 10;

fn reports<'a>(facts: &Facts<'a>) -> impl Iterator<Item = (&'a StoreHealth, &'a Symptoms)> + use<'a> {
    facts.health.reports.iter().filter_map(|report| Some((report, report.symptoms.as_ref()?)))
}

fn pauses((report, symptoms): (&StoreHealth, &Symptoms)) -> Option<Problem> {
    let (name, first, last) = (&report.name, symptoms.pauses.first()?, symptoms.pauses.last()?);
    let longest = symptoms.pauses.iter().map(|pause| pause.duration_ms).max()?;
    let long: Vec<_> = symptoms.pauses.iter().filter(|pause| pause.duration_ms >= LONG_PAUSE_MS).collect();
    let is_recent = |pause: &&Pause| pause.ms_ago < PAUSE_RECENT_MS;
    let recurs = (long.len() >= PAUSES_MIN && long.last().is_some_and(is_recent))
        || symptoms.pauses.iter().filter(is_recent).count() >= SHORT_PAUSES_MIN;
    recurs.then(|| {
        let (count, within) = (symptoms.pauses.len(), time(first.ms_ago + first.duration_ms));
        let what = format!("{name} keeps pausing: it did not run {count} times in {within}, for up to {}", time(longest));
        let next = format!("find out what stops the process on its machine; `pontoon store drain {name}` moves its work meanwhile");
        let evidence = [format!("the last pause ended {} ago", time(last.ms_ago))];
        Problem::new("store-pauses", Severity::Risk, what, next).because(evidence).because(cpu_wait(report)).at([name])
    })
}

fn cpu_wait(report: &StoreHealth) -> Option<String> {
    Some(format!("the threads of {} wait for a CPU {} % of the time", report.name, starved_percent(report)?))
}

/// Describes a link whose trouble recurs. One long outage has one run of late probes, and a restart explains a break.
fn link_trouble(link: &LinkSymptoms, peer: &StoreHealth) -> Option<String> {
    let (late, runs) =
        (link.late_probes.count_ones(), (link.late_probes & !(link.late_probes >> 1)).count_ones());
    let breaks = link.breaks_ms_ago.iter().filter(|ms_ago| **ms_ago < peer.up_ms).count();
    if late >= LATE_PROBES_MIN && runs > 1 && link.late_ms_ago.is_some_and(|ms| ms < LINK_RECENT_MS) {
        return Some(format!("{late} of the last 16 probes were lost or over 200 ms late"));
    }
    if link.log_down_ms >= HALF_UP_MS {
        return Some(format!(
            "heartbeats pass, but the connection for log entries has been down for {}",
            time(link.log_down_ms)
        ));
    }
    let is_recent = link.breaks_ms_ago.last().is_some_and(|ms| *ms < LINK_RECENT_MS);
    (breaks >= BREAKS_MIN && is_recent)
        .then(|| format!("a connection closed or stalled {breaks} times in {}", time(link.breaks_ms_ago[0])))
}

/// Reports bad links, except those of the `paused` stores.
fn links(facts: &Facts<'_>, paused: &[&String]) -> Option<Problem> {
    let mut bad = Vec::new();
    for (from, symptoms) in reports(facts) {
        let found = symptoms.links.iter().filter_map(|link| {
            let to = facts.report(link.store)?;
            Some(([&from.name, &to.name], link_trouble(link, to)?))
        });
        bad.extend(found.filter(|(ends, _)| !ends.iter().any(|end| paused.contains(end))));
    }
    let ends: BTreeSet<_> = bad.iter().flat_map(|(ends, _)| *ends).collect();
    let common: Vec<_> =
        ends.iter().copied().filter(|end| bad.iter().all(|(ends, _)| ends.contains(end))).collect();
    let (what, stores) = match common[..] {
        [] if bad.is_empty() => return None,
        [store] => (format!("the links of {store} are unsteady"), common),
        [a, b] => (format!("the link between {a} and {b} is unsteady"), common),
        _ => (
            format!(
                "the links among {} are unsteady",
                listed(&Vec::from_iter(ends.iter().copied().cloned()))
            ),
            Vec::from_iter(ends),
        ),
    };
    let evidence = bad.iter().take(6).map(|([from, to], trouble)| format!("from {from} to {to}, {trouble}"));
    let next = "measure the loss and the delay on these paths; `pontoon status --wide` has the last error of each connection";
    let starved = facts.health.reports.iter().filter(|it| stores.contains(&&it.name)).filter_map(cpu_wait);
    Some(
        Problem::new("links-unsteady", Severity::Risk, what, next)
            .because(evidence)
            .because(backlogs(facts, None))
            .because(starved)
            .at(stores.clone()),
    )
}

/// Describes the links with a backlog, to one store or to all.
pub(super) fn backlogs(facts: &Facts<'_>, to: Option<u64>) -> Vec<String> {
    let all = reports(facts).flat_map(|(from, symptoms)| symptoms.links.iter().map(move |link| (from, link)));
    let is_meant = |link: &LinkSymptoms| {
        to.map_or(link.queued_bytes >= BACKLOG_BYTES, |to| to == link.store && link.queued_bytes > 0)
    };
    let describe = |(from, link): (&StoreHealth, &LinkSymptoms)| {
        let (to, rate, waiting) =
            (facts.name(link.store), size(link.sent_bytes_per_second), size(link.queued_bytes));
        format!("the link from {} to {to} delivers {rate} a second, and {waiting} wait for it", from.name)
    };
    all.filter(|(_, link)| is_meant(link) && facts.report(link.store).is_some())
        .map(describe)
        .take(4)
        .collect()
}

fn is_bad(interval: &CallInterval) -> bool {
    let bad = interval.slow + interval.failed;
    bad >= BAD_CALLS_MIN && bad >= interval.calls / 100
}

fn calls(facts: &Facts<'_>) -> Option<Problem> {
    let suffers = |(_, it): &(_, &Symptoms)| {
        it.calls.iter().filter(|it| is_bad(it)).count() >= BAD_INTERVALS_MIN
            && it.calls.iter().take(RECENT_INTERVALS).any(is_bad)
    };
    let suffering: Vec<_> = reports(facts).filter(suffers).collect();
    let names: Vec<_> = suffering.iter().map(|(report, _)| report.name.clone()).collect();
    let counts = suffering.iter().map(|(report, symptoms)| {
        let sum =
            |of: fn(&CallInterval) -> u32| symptoms.calls.iter().map(|it| u64::from(of(it))).sum::<u64>();
        let (all, slow, failed) =
            (counted(sum(|it| it.calls), "small call"), sum(|it| it.slow), sum(|it| it.failed));
        format!(
            "of {all} on {} in the last minute, {slow} took over 500 ms, and {failed} failed",
            report.name
        )
    });
    let slowest_sync =
        facts.health.reports.iter().filter_map(|it| Some((latency(it, "sync")?.p99_us, &it.name))).max();
    let round_trips = facts
        .health
        .reports
        .iter()
        .flat_map(|it| it.round_trips_us.iter().map(move |(to, us)| (us, &it.name, to)));
    let costliest = tenant_rates(facts.health).into_iter().next();
    let what = format!("calls keep waiting or failing on {}", listed(&names));
    let next = "compare these measurements, and see `pontoon top` and `pontoon events`";
    let problem = Problem::new("calls-suffer", Severity::Risk, what, next)
        .because(counts)
        .because(backlogs(facts, None))
        .because(facts.health.reports.iter().filter_map(cpu_wait))
        .because(round_trips.max().map(|(us, from, to)| {
            format!("the longest round trip is {}, from {from} to {}", time(us / 1000), facts.name(*to))
        }))
        .because(
            slowest_sync
                .map(|(us, name)| format!("the highest p99 of syncs is {}, on {name}", time(us / 1000))),
        )
        .because(
            costliest
                .map(|it| format!("the most expensive tenant is {}, with {} of a core", it.tenant, it.cpu())),
        );
    (!names.is_empty()).then(|| problem.at(names))
}

fn audit_log((report, symptoms): (&StoreHealth, &Symptoms)) -> Option<Problem> {
    let (name, error) = (&report.name, Some(&symptoms.audit_log_error).filter(|error| !error.is_empty()));
    let what = format!(
        "{name} could not write {} to --audit-log",
        counted(symptoms.unwritten_audit_records, "audit record")
    );
    let next =
        format!("make the file writable for {name}; with an admin, `pontoon audit` has the missing records");
    let severity = if error.is_some() { Severity::Risk } else { Severity::Note };
    (symptoms.unwritten_audit_records > 0)
        .then(|| Problem::new("audit-log-unwritten", severity, what, next).because(error.cloned()).at([name]))
}

/// Must run after the other checks of the cluster, because one of their problems explains the calls' trouble better.
pub(super) fn diagnose(facts: &Facts<'_>, problems: &mut Vec<Problem>) {
    let paused: Vec<_> = reports(facts).filter_map(pauses).collect();
    let links = links(facts, &Vec::from_iter(paused.iter().flat_map(|problem| &problem.stores)));
    // A pause makes its store look slow, silent and behind.
    problems.splice(0..0, paused);
    problems.extend(links);
    if is_healthy(problems) {
        problems.extend(calls(facts));
    }
    problems.extend(reports(facts).filter_map(audit_log));
}

#[cfg(test)]
mod tests {
    use pontoon_proto::v1::HealthResponse;

    use super::*;

    /// Diagnoses three stores. `of` gives each its symptoms.
    fn found(of: impl Fn(u64) -> Symptoms) -> Vec<String> {
        let report = |store| StoreHealth {
            store,
            name: format!("n{store}"),
            up_ms: 100_000,
            symptoms: Some(of(store)),
            ..StoreHealth::default()
        };
        let (health, mut problems) = (
            HealthResponse { reports: (1..=3).map(report).collect(), ..HealthResponse::default() },
            Vec::new(),
        );
        diagnose(&Facts::new(&health), &mut problems);
        problems.iter().map(|problem| format!("{} {}", problem.name, problem.stores.join(","))).collect()
    }

    #[test]
    fn a_bad_link_points_to_the_store_or_the_pair_that_all_bad_links_share() {
        let with = |late_probes, late_ms_ago, pairs: &[(u64, u64)]| {
            let link = |&(_, store): &(u64, u64)| LinkSymptoms {
                store,
                late_probes,
                late_ms_ago: Some(late_ms_ago),
                ..LinkSymptoms::default()
            };
            found(|from| Symptoms {
                links: pairs.iter().filter(|it| it.0 == from).map(link).collect(),
                ..Symptoms::default()
            })
        };
        assert_eq!(with(0b1101_0011, 0, &[(1, 3), (3, 2)]), ["links-unsteady n3"]);
        assert_eq!(with(0b1101_0011, 0, &[(1, 3), (3, 1)]), ["links-unsteady n1,n3"]);
        assert_eq!(with(0b1111_1110, 0, &[(1, 3)]), [""; 0], "one outage");
        assert_eq!(with(0b1101_0011, LINK_RECENT_MS, &[(1, 3)]), [""; 0], "it has ended");
    }

    #[test]
    fn pauses_and_bad_calls_count_only_while_they_recur() {
        let on_second = |symptoms: Symptoms| {
            found(|store| if store == 2 { symptoms.clone() } else { Symptoms::default() })
        };
        let pauses = |ages: &[u64]| {
            on_second(Symptoms {
                pauses: ages.iter().map(|&ms_ago| Pause { ms_ago, duration_ms: 3000 }).collect(),
                ..Symptoms::default()
            })
        };
        assert_eq!(
            [pauses(&[9000, 1000]), pauses(&[1000]), pauses(&[50_000, 40_000])].concat(),
            ["store-pauses n2"]
        );
        let short = |count| {
            let pauses = (0..count).rev().map(|n| Pause { ms_ago: n * 800, duration_ms: 700 }).collect();
            on_second(Symptoms { pauses, ..Symptoms::default() })
        };
        assert_eq!([short(9), short(10)].concat(), ["store-pauses n2"]);
        let calls = |slow: &[u32]| {
            on_second(Symptoms {
                calls: slow.iter().map(|&slow| CallInterval { calls: 1000, slow, failed: 0 }).collect(),
                ..Symptoms::default()
            })
        };
        let results =
            [calls(&[0, 10, 0, 20, 30]), calls(&[900, 900]), calls(&[9; 12]), calls(&[0, 0, 0, 50, 50, 50])];
        assert_eq!(results.concat(), ["calls-suffer n2"]);
    }
}
