//! Finds the single cause of why a keyspace, or another group, rejects writes or is slow, from its stores' health reports.
//!
//! Causes are checked in the order in which a write encounters them: quorum, leader, capacity, the followers' acknowledgements,
//! the state machine. An earlier cause explains the later symptoms. The fair queue is last, because any of the others fills it.
//! If clients' requests fail although none of these causes is present, the failures themselves are the cause.

use pontoon_proto::v1::{
    DiskHealth, FollowerHealth, GroupHealth, HealthResponse, Latency, MemberStatus, ReplicaHealth,
    StoreHealth,
};
use serde::Serialize;

use super::facts::{Facts, counted, entries, listed, time, titled, voters};
use super::kind::ProblemKind;
use super::quorum::{hung_disks_advice, lost_stores, silence, stuck_stores};
use super::readings::latency;
use super::stores::{hangs, pending};
use super::{Problem, Severity, groups, problems, slowness, traffic};

/// A follower that has not responded for this long counts as unresponsive rather than slow.
const UNRESPONSIVE_MS: u64 = 2000;
/// The smallest number of committed but unapplied entries that is reported as a problem. Fewer are applied
/// almost at once.
const UNAPPLIED_MIN: u64 = 2000;
/// A store's fair queue, which shares its capacity among keyspaces, is reported as the cause of slow requests
/// if their p99 wait in it is at least this long and at least `QUEUED_REQUESTS_MIN` requests waited.
const QUEUED_P99_MIN_US: u64 = 5000;
const QUEUED_REQUESTS_MIN: u64 = 100;

/// A group's condition and its cause.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Explanation {
    /// The group's name.
    pub group: String,
    /// [`Severity::Down`]: the group accepts no writes. [`Severity::Risk`]: it accepts writes, but some requests fail, are slow, or soon will. `None`: the
    /// reports show no cause.
    pub state: Option<Severity>,
    /// The problem that explains why the group rejects writes or is slow, if there is one.
    pub cause: Option<Problem>,
    /// Other problems of the stores, which do not explain its condition.
    pub also: Vec<Problem>,
}

impl Explanation {
    /// The name of the [`Latency`] that holds the waits of all requests in a store's fair queue.
    pub const QUEUE_LATENCY: &str = "queue";

    /// Returns the name of the [`Latency`] that holds the waits of one keyspace in a store's fair queue.
    #[must_use]
    pub fn queue_latency_name(group_id: u64) -> String {
        slowness::queue_latency_name(group_id)
    }
}

/// Explains the group that the health request named; `None` if it named none.
#[must_use]
pub fn explain(health: &HealthResponse) -> Option<Explanation> {
    let facts = Facts::new(health);
    // Sort by store name, which is what operators look for.
    let mut group = health.group.clone()?;
    group.stores.sort_by_key(|id| facts.name(*id));
    group.replicas.sort_by_key(|replica| facts.name(replica.store));
    for replica in &mut group.replicas {
        replica.followers.sort_by_key(|follower| facts.name(follower.store));
    }
    let problems = problems(health);
    let mut failures = traffic::of_group(&facts, &group, &problems);
    let cause = cause(&facts, &group);
    // An outage explains all failed requests. Slowness explains those that the stores fail, but not those that a limit, a wrong
    // credential or the outage of one store causes.
    let is_explained =
        |traffic::Failures { problem, local_outage, follows_from_slowness }: &traffic::Failures<'_>| {
            cause.as_ref().is_some_and(|cause| {
                cause.severity == Severity::Down
                    || problem.severity == Severity::Note
                    || (local_outage.is_none() && *follows_from_slowness)
            })
        };
    let (cause, local_outage) = match failures.iter().position(|failure| !is_explained(failure)) {
        Some(at) => {
            let failure = failures.remove(at);
            (Some(failure.problem), failure.local_outage)
        }
        None => (cause, None),
    };
    let (cause, nearly_full) = match (cause, groups::nearly_full(&facts, &group)) {
        (Some(cause), Some(nearly_full)) if cause.severity != Severity::Note => {
            (Some(cause), Some(nearly_full))
        }
        (note, Some(nearly_full)) => (Some(nearly_full), note),
        (cause, None) => (cause, None),
    };
    let others =
        failures.into_iter().map(|failure| failure.problem).chain(nearly_full).map(|other| other.what);
    let cause = cause.map(|cause| cause.because(others));
    let stores = facts.names(group.stores.iter().copied());
    let concerns = |problem: &&Problem| {
        problem.groups.is_empty()
            && !traffic::is_about_requests(problem)
            && Some(*problem) != local_outage
            // A store without a replica may forward the group's requests, so only its notes are left out.
            && problem.stores.iter().any(|store| problem.severity != Severity::Note || stores.contains(store))
            && cause
                .as_ref()
                .is_none_or(|cause| cause.name != problem.name && !slowness::is_part_of(problem, cause))
    };
    let also = problems.iter().filter(concerns).cloned().collect();
    let state = cause.as_ref().map(|cause| cause.severity).filter(|severity| *severity != Severity::Note);
    Some(Explanation { group: group.group, state, cause, also })
}

fn cause(facts: &Facts<'_>, group: &GroupHealth) -> Option<Problem> {
    let checks: [fn(&Facts<'_>, &GroupHealth) -> Option<Problem>; 21] = [
        groups::fenced,
        no_majority,
        |facts, group| {
            super::damage::of_group(facts, group).filter(|problem| problem.severity == Severity::Down)
        },
        not_open,
        groups::broken_everywhere,
        no_disks,
        no_leader,
        groups::not_promoted,
        restored,
        groups::corrupt,
        groups::full,
        groups::alarmed,
        leader_cannot_write,
        unacknowledged,
        waits_for_room,
        unapplied,
        slowness::starved,
        slow_disks,
        queued,
        slowness::of_group,
        super::damage::of_group,
    ];
    checks.into_iter().find_map(|look| look(facts, group))
}

/// Reports an unfinished restore from a backup as an outage, because the keyspace serves no requests until it
/// completes.
fn restored(facts: &Facts<'_>, group: &GroupHealth) -> Option<Problem> {
    groups::restored(facts, group).map(|problem| Problem { severity: Severity::Down, ..problem })
}

fn no_majority(facts: &Facts<'_>, group: &GroupHealth) -> Option<Problem> {
    let (lost, voters) = (lost_stores(group, &facts.missing()), voters(group).len());
    // A new replica gets its vote before the registry records that, so it may already complete the leader's majority.
    if lost.is_empty() || (group.leader.is_some() && !group.non_voters.is_empty()) {
        return None;
    }
    let names = facts.names(lost.iter().copied());
    let replicas = counted(voters as u64, if group.non_voters.is_empty() { "replica" } else { "voter" });
    let what = format!(
        "{} has no majority: {} of its {replicas} are on stores that do not answer ({})",
        titled(group),
        lost.len(),
        listed(&names)
    );
    let needed = (voters / 2 + 1).saturating_sub(voters - lost.len()).max(1);
    let next = match needed < lost.len() {
        true => format!(
            "start {needed} of them; if they are permanently lost, `pontoon recover plan` shows what can be recovered"
        ),
        false => format!(
            "start {}; if it is permanently lost, `pontoon recover plan` shows what can be recovered",
            listed(&names)
        ),
    };
    let evidence = lost.iter().map(|id| silence(facts, *id));
    Some(Problem::new("no-quorum", Severity::Down, what, next).because(evidence).at(names).of([&group.group]))
}

/// Detects a group whose stores respond but have not opened their replicas yet.
fn not_open(facts: &Facts<'_>, group: &GroupHealth) -> Option<Problem> {
    let answering: Vec<_> = group.stores.iter().filter_map(|id| facts.report(*id)).collect();
    if !group.replicas.is_empty() || answering.is_empty() {
        return None;
    }
    let what = format!("{} is not open yet on its stores", titled(group));
    let evidence =
        answering.iter().map(|report| format!("{} was started {} ago", report.name, time(report.up_ms)));
    let next = "wait: a store opens its replicas after its handshake with the other stores; if this persists, check its log";
    Some(Problem::new("not-open", Severity::Down, what, next).because(evidence).of([&group.group]))
}

/// Detects a group that is leaderless because disks hang: a store that cannot write can neither be elected nor vote.
fn no_disks(facts: &Facts<'_>, group: &GroupHealth) -> Option<Problem> {
    let stuck = stuck_stores(facts, group);
    if group.leader.is_some() || stuck.is_empty() {
        return None;
    }
    let names = facts.names(stuck.iter().copied());
    let what = match names.as_slice() {
        [one] => format!("{} has no leader: the disk of {one} hangs", titled(group)),
        _ => format!("{} has no leader: the disks of {} hang", titled(group), listed(&names)),
    };
    let missing = facts.missing().into_iter().filter(|id| group.stores.contains(id));
    let evidence: Vec<_> = stuck.iter().filter_map(|id| pending(facts, *id)).collect();
    let problem =
        Problem::new(ProblemKind::DiskHangs.name(), Severity::Down, what, hung_disks_advice(&names))
            .because(evidence);
    Some(problem.because(missing.map(|id| silence(facts, id))).at(names).of([&group.group]))
}

fn no_leader(facts: &Facts<'_>, group: &GroupHealth) -> Option<Problem> {
    if group.leader.is_some() {
        return None;
    }
    let what = format!("{} has no leader, though a majority of its stores answers", titled(group));
    let mut evidence = Vec::new();
    let mut next =
        "retry in a few seconds: an election may be in progress; if the term keeps rising without a leader, \
        raise the election timeout with `pontoon change-election-timer`"
            .to_owned();
    for replica in &group.replicas {
        let name = facts.name(replica.store);
        let report = facts.report(replica.store);
        if replica.status() == MemberStatus::InDoubt {
            evidence.push(format!(
                "{name} may have lost the last record of its log, and does not count towards a quorum \
                until it has caught up"
            ));
            next =
                "start all stores of this keyspace: the one that is missing may have that record".to_owned();
        }
        evidence.extend(pending(facts, replica.store));
        // Skip stores whose disks hang: they are reported as unreachable even if the network is healthy.
        let is_there = |id: &&u64| facts.report(**id).is_some() && pending(facts, **id).is_none();
        let unreached = report.into_iter().flat_map(|report| &report.unreached);
        for other in unreached.filter(|id| group.stores.contains(id)).filter(is_there) {
            evidence.push(format!("{name} does not reach {}", facts.name(*other)));
            next = "repair the connections between these stores: `pontoon status --wide` has the last error of each".to_owned();
        }
    }
    let terms =
        group.replicas.iter().map(|replica| format!("{} of {}", replica.term, facts.name(replica.store)));
    evidence.push(format!("terms: {}", terms.collect::<Vec<_>>().join(", ")));
    Some(Problem::new("no-leader", Severity::Down, what, next).because(evidence).of([&group.group]))
}

/// Returns the report of the leader's replica, if its store responded.
fn leader(group: &GroupHealth) -> Option<&ReplicaHealth> {
    group.replicas.iter().find(|replica| Some(replica.store) == group.leader)
}

fn disk_of<'a>(facts: &Facts<'a>, store: u64) -> Option<&'a DiskHealth> {
    facts.report(store)?.disk.as_ref()
}

/// Detects a leader whose disk is full or hangs, and from which no other store has taken over.
fn leader_cannot_write(facts: &Facts<'_>, group: &GroupHealth) -> Option<Problem> {
    let store = group.leader?;
    let name = facts.name(store);
    let disk = disk_of(facts, store)?;
    if disk.space_low {
        let full = |id: &u64| disk_of(facts, *id).is_some_and(|disk| disk.space_low);
        let stores = facts.names(group.stores.iter().copied().filter(full));
        let what = format!(
            "{} is led by {name}, whose disk is full, and no store with free space has taken over",
            titled(group)
        );
        let next = format!(
            "free space in {} on one of {}: writes resume automatically",
            disk.directory,
            listed(&stores)
        );
        let evidence = [format!("the disks of {} have less free space than their reserve", listed(&stores))];
        let problem =
            Problem::new(ProblemKind::DiskFull.name(), Severity::Down, what, next).because(evidence);
        return Some(problem.at(stores).of([&group.group]));
    }
    if hangs(disk) {
        let stuck = |id: &u64| disk_of(facts, *id).is_some_and(hangs);
        let voters = voters(group);
        let all: Vec<_> = voters.iter().copied().filter(stuck).collect();
        let names = facts.names(all.iter().copied());
        let what = format!("{} is led by {name}, whose disk hangs", titled(group));
        // If the disks of too many of the group's stores hang, no other store could take over the leadership.
        let next = match all.len() * 2 >= voters.len() && all.len() > 1 {
            true => {
                format!("check the disks of {}: writes resume when a majority of them works", listed(&names))
            }
            false => format!(
                "check the disk of {name}; `pontoon transfer-leadership {}` lets another store lead",
                group.group
            ),
        };
        let evidence = all.iter().filter_map(|id| pending(facts, *id));
        let problem =
            Problem::new(ProblemKind::DiskHangs.name(), Severity::Down, what, next).because(evidence);
        return Some(problem.at(names).of([&group.group]));
    }
    None
}

/// Detects entries that cannot commit because too many followers do not acknowledge them.
fn unacknowledged(facts: &Facts<'_>, group: &GroupHealth) -> Option<Problem> {
    let leader = leader(group)?;
    let waiting = leader.last.saturating_sub(leader.commit);
    let voters = || leader.followers.iter().filter(|follower| !follower.learner);
    let stuck = |follower: &&FollowerHealth| {
        let hangs = disk_of(facts, follower.store).is_some_and(hangs);
        follower.match_index <= leader.commit
            && (hangs || follower.silent_ms.is_none_or(|ms| ms >= UNRESPONSIVE_MS))
    };
    let silent: Vec<_> = voters().filter(stuck).collect();
    let all = voters().count() + 1;
    if waiting == 0 || (all - silent.len()) * 2 > all {
        return None;
    }
    let names = facts.names(silent.iter().map(|follower| follower.store));
    let what = format!(
        "{} wait for a majority: {} do not acknowledge what {} sends",
        entries_of(group, waiting),
        listed(&names),
        facts.name(leader.store)
    );
    let what = if names.len() == 1 { what.replacen(" do not ", " does not ", 1) } else { what };
    let evidence = silent.iter().map(|follower| {
        let name = facts.name(follower.store);
        if let Some(disk) = disk_of(facts, follower.store).filter(|disk| hangs(disk)) {
            return format!("the disk of {name} hangs: a sync has lasted for {}", time(disk.sync_pending_ms));
        }
        match follower.silent_ms {
            Some(ms) => format!(
                "{name} last responded {} ago, and is {} behind",
                time(ms),
                entries(leader.last.saturating_sub(follower.match_index))
            ),
            None => format!("{name} has not responded in this term"),
        }
    });
    let next = format!(
        "check the disks of {} and the network between them and {}",
        listed(&names),
        facts.name(leader.store)
    );
    Some(
        Problem::new("no-acknowledgement", Severity::Down, what, next)
            .because(evidence)
            .at(names.clone())
            .of([&group.group]),
    )
}

/// Formats a phrase such as "5 entries of the keyspace a".
fn entries_of(group: &GroupHealth, n: u64) -> String {
    format!("{} of {}", entries(n), titled(group))
}

/// Detects commands that are delayed by flow control.
fn waits_for_room(facts: &Facts<'_>, group: &GroupHealth) -> Option<Problem> {
    let leader = leader(group).filter(|leader| leader.waits_for_room)?;
    let behind =
        leader.followers.iter().max_by_key(|follower| leader.last.saturating_sub(follower.match_index));
    let slow = behind.map_or_else(String::new, |follower| facts.name(follower.store));
    let what = format!("commands of {} are throttled by flow control until {slow} catches up", titled(group));
    let evidence = behind.map(|follower| {
        format!("{slow} is {} behind", entries(leader.last.saturating_sub(follower.match_index)))
    });
    let syncs = behind.and_then(|follower| latency(facts.report(follower.store)?, "sync"));
    let disk = syncs.map(|syncs| format!("its p99 sync latency is {}", time(syncs.p99_us / 1000)));
    let next = format!(
        "check the disk, CPU and network of {slow}; background work (`pontoon-class: elastic`) is throttled first"
    );
    let problem = Problem::new("waits-for-store", Severity::Risk, what, next).because(evidence).because(disk);
    Some(problem.at([slow]).of([&group.group]))
}

/// Detects state machines that lag behind the commit index.
fn unapplied(facts: &Facts<'_>, group: &GroupHealth) -> Option<Problem> {
    let behind = |replica: &&ReplicaHealth| replica.commit.saturating_sub(replica.applied) >= UNAPPLIED_MIN;
    let late: Vec<_> = group.replicas.iter().filter(behind).collect();
    // Report the replica that lags most. A lagging replica affects only the clients of its own store.
    let worst = late.iter().max_by_key(|replica| replica.commit - replica.applied)?;
    let names = facts.names(late.iter().map(|replica| replica.store));
    let what = format!("{} lag in applying the committed entries of {}", listed(&names), titled(group));
    let what = if names.len() == 1 { what.replacen(" lag ", " lags ", 1) } else { what };
    let evidence =
        [format!("{} has {} yet to apply", facts.name(worst.store), entries(worst.commit - worst.applied))];
    let next = "use the other stores meanwhile; check the CPU and disks of these stores: the state is in `kv` below the \
        data directory";
    let problem = Problem::new("apply-lags", Severity::Risk, what, next).because(evidence);
    Some(problem.at(names).of([&group.group]))
}

/// Detects slow disks on the write path: the leader's, or those of the fastest followers that complete a majority.
fn slow_disks(facts: &Facts<'_>, group: &GroupHealth) -> Option<Problem> {
    let leader = group.leader?;
    let slow = |id: &u64| facts.report(*id).is_some_and(super::stores::is_slow);
    let voters = voters(group);
    let all: Vec<_> = voters.iter().copied().filter(slow).collect();
    if !all.contains(&leader) && (voters.len() - all.len()) * 2 > voters.len() {
        return None;
    }
    let names = facts.names(all.iter().copied());
    let what = format!("writes of {} wait for slow disks: {}", titled(group), listed(&names));
    let evidence = all.iter().filter_map(|id| {
        let syncs = latency(facts.report(*id)?, "sync")?;
        Some(format!("the p99 sync latency on {} is {}", facts.name(*id), time(syncs.p99_us / 1000)))
    });
    let next = match all.as_slice() {
        [one] if *one == leader => format!(
            "`pontoon transfer-leadership {}` lets another store lead; give {} a faster disk, or one of its own",
            group.group,
            listed(&names)
        ),
        _ => format!("give {} faster disks, or disks of their own", listed(&names)),
    };
    Some(
        Problem::new(ProblemKind::DiskSlow.name(), Severity::Risk, what, next)
            .because(evidence)
            .at(names.clone())
            .of([&group.group]),
    )
}

/// Detects a keyspace that sends more than its share of a busy store's requests, so that they wait in the
/// fair queue.
fn queued(facts: &Facts<'_>, group: &GroupHealth) -> Option<Problem> {
    let name = Explanation::queue_latency_name(group.group_id);
    let reports = group.stores.iter().filter_map(|id| facts.report(*id));
    let waits: Vec<(&StoreHealth, &Latency)> = reports
        .filter_map(|report| Some((report, latency(report, &name)?)))
        .filter(|(_, waits)| waits.p99_us >= QUEUED_P99_MIN_US && waits.window_count >= QUEUED_REQUESTS_MIN)
        .collect();
    if waits.is_empty() {
        return None;
    }
    let names = facts.names(waits.iter().map(|(report, _)| report.store));
    let what = format!("requests of {} wait in the fair queue of {}", titled(group), listed(&names));
    let evidence = waits.iter().map(|(report, waits)| {
        let (count, window, p99) = (waits.window_count, time(waits.window_ms), time(waits.p99_us / 1000));
        format!("{count} requests waited on {} in the last {window}, with a p99 of {p99}", report.name)
    });
    let next = format!(
        "the keyspace sends more than its share of a busy store: send fewer requests at a time, add stores, or raise its \
         weight with `pontoon keyspace set {} --class gold`",
        group.group
    );
    Some(Problem::new("queued", Severity::Risk, what, next).because(evidence).at(names).of([&group.group]))
}
