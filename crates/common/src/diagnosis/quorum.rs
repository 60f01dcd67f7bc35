//! Diagnoses unresponsive stores, and the groups that have lost their quorum because of them.

use std::collections::BTreeMap;

use pontoon_proto::v1::{GroupHealth, MemberStatus, StoreState};

use super::facts::{Facts, counted, listed, titled, voters};
use super::kind::ProblemKind;
use super::stores::pending;
use super::{Problem, Severity};

pub(super) fn diagnose(facts: &Facts<'_>, problems: &mut Vec<Problem>) {
    let missing = facts.missing();
    let members = facts.members().count();
    let led = facts.health.groups_without_leader == 0;
    // Not every store votes, so half of the stores may be down while every group still has a quorum. Look for
    // evidence of one in the report: `registry_zone` is set only while the registry's Raft group has a
    // quorum.
    let has_quorum = facts.health.replication.as_ref().is_some_and(|replication| {
        replication.registry_zone.is_some()
            || (led && replication.unavailable.as_ref().is_some_and(|sample| sample.count == 0))
    });
    if !missing.is_empty() && missing.len() * 2 >= members && !has_quorum {
        let evidence = zone_evidence(facts, &lost_zones(facts, &missing), &missing);
        problems.push(without_quorum(facts, &missing, members).because(evidence));
    } else {
        if !led {
            problems.push(without_leader(facts, &missing));
        }
        let zones = lost_zones(facts, &missing);
        let shared = zones.iter().filter(|(_, stores)| stores.len() > 1);
        problems.extend(shared.map(|(zone, stores)| zone_down(facts, zone, stores)));
        problems.extend(
            missing.iter().map(|id| down(facts, *id, members).because(zone_evidence(facts, &zones, &[*id]))),
        );
    }
    problems.extend(facts.unresponsive().into_iter().map(|id| unresponsive(facts, id)));
    for store in facts.members().filter(|store| store.state() == StoreState::Fenced) {
        let why = store.fenced.clone().unwrap_or_default();
        let what = format!("{} is refused: its data directory is not the one it ran on last", store.name);
        let next = format!(
            "start {} with the directory that it ran on; if that is lost, `pontoon store remove {}` and let a new store join",
            store.name, store.name
        );
        let problem = Problem::new("store-refused", Severity::Risk, what, next).because([why]);
        problems.push(problem.at([&store.name]));
    }
    cut_off(facts, &missing, problems);
}

/// Returns the zones in which no store responds, with their stores.
fn lost_zones<'a>(facts: &Facts<'a>, missing: &[u64]) -> BTreeMap<&'a str, Vec<u64>> {
    let mut zones: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for store in facts.members().filter(|store| !store.zone.is_empty()) {
        zones.entry(store.zone.as_str()).or_default().push(store.store);
    }
    zones.retain(|_, stores| stores.iter().all(|id| missing.contains(id)));
    zones
}

/// Describes the lost zones that have one of the stores `ids`.
fn zone_evidence(facts: &Facts<'_>, zones: &BTreeMap<&str, Vec<u64>>, ids: &[u64]) -> Vec<String> {
    let concerned = zones.iter().filter(|(_, stores)| stores.iter().any(|id| ids.contains(id)));
    let describe = |(zone, stores): (&&str, &Vec<u64>)| {
        format!("the whole zone {zone} is down ({})", listed(&facts.names(stores.iter().copied())))
    };
    concerned.map(describe).collect()
}

fn zone_down(facts: &Facts<'_>, zone: &str, stores: &[u64]) -> Problem {
    let names = facts.names(stores.iter().copied());
    let what =
        format!("the zone {zone} is down: none of its {} stores answers ({})", names.len(), listed(&names));
    let next = format!(
        "check the power and the network of {zone}; if it is permanently lost, remove its stores (`pontoon store remove NAME`) and let new ones join"
    );
    let evidence = stores.iter().map(|id| silence(facts, *id));
    Problem::new("zone-down", Severity::Risk, what, next).because(evidence).at(names)
}

/// Describes an unresponsive store: its name, its peer address and the error.
pub(super) fn silence(facts: &Facts<'_>, id: u64) -> String {
    let reason =
        facts.health.silent.iter().find(|other| other.store == id).map(|other| other.reason.as_str());
    let address = facts.store(id).map_or("", |store| store.address.as_str());
    format!("{} ({address}): {}", facts.name(id), reason.unwrap_or("no answer"))
}

fn without_quorum(facts: &Facts<'_>, missing: &[u64], members: usize) -> Problem {
    let names = facts.names(missing.iter().copied());
    let needed = (members / 2 + 1).saturating_sub(members - missing.len()).max(1);
    let what = format!(
        "no quorum: {} of {} do not answer ({}), so writes wait",
        missing.len(),
        counted(members as u64, "store"),
        listed(&names)
    );
    let next = format!(
        "start {}{}; only if they are permanently lost, run `pontoon recover plan` on the remaining data directories",
        if needed == names.len() { "" } else { "at least " },
        if needed == names.len() { listed(&names) } else { format!("{needed} of them") },
    );
    Problem::new("no-quorum", Severity::Down, what, next)
        .because(missing.iter().map(|id| silence(facts, *id)))
        .at(names)
}

/// Reports the leaderless groups, which have either lost their own quorum or cannot elect a leader.
fn without_leader(facts: &Facts<'_>, missing: &[u64]) -> Problem {
    let leaderless = || facts.health.unwell.iter().filter(|group| group.leader.is_none());
    let names: Vec<_> = leaderless().map(|group| group.group.clone()).collect();
    let total = facts.health.groups_without_leader;
    let what = match leaderless().next() {
        Some(only) if total == 1 => format!("{} has no leader, so it takes no writes", titled(only)),
        _ => format!(
            "{} have no leader, and take no writes: {}",
            counted(total, "group"),
            some_of(&names, total)
        ),
    };
    let lost: Vec<_> = leaderless().flat_map(|group| lost_stores(group, missing)).collect();
    let mut gone: Vec<_> = missing.iter().copied().filter(|id| lost.contains(id)).collect();
    gone.dedup();
    let doubtful: Vec<_> = leaderless()
        .flat_map(|group| &group.replicas)
        .filter(|replica| replica.status() == MemberStatus::InDoubt)
        .map(|replica| format!("{} is in doubt about its last record", facts.name(replica.store)))
        .collect();
    let mut stuck: Vec<_> = leaderless().flat_map(|group| stuck_stores(facts, group)).collect();
    stuck.sort_by_key(|id| facts.name(*id));
    stuck.dedup();
    let problem = if gone.is_empty() && !stuck.is_empty() {
        let stores = facts.names(stuck.iter().copied());
        let evidence = stuck.iter().filter_map(|id| pending(facts, *id));
        Problem::new("no-leader", Severity::Down, what, hung_disks_advice(&stores))
            .because(evidence)
            .at(stores)
    } else if gone.is_empty() {
        let next = "wait a few seconds: an election may be in progress; if this persists, `pontoon explain NAME` shows the cause";
        let evidence = "a majority of their stores answers".to_owned();
        Problem::new("no-leader", Severity::Down, what, next).because([evidence])
    } else {
        let stores = facts.names(gone.iter().copied());
        let next = format!(
            "start {}: with them these groups have a majority again; only if they are permanently lost, run `pontoon recover plan`",
            listed(&stores)
        );
        let evidence = gone.iter().map(|id| silence(facts, *id));
        Problem::new("no-leader", Severity::Down, what, next).because(evidence).at(stores)
    };
    problem.because(doubtful).of(names)
}

/// Returns the group's unresponsive voters if the group has no majority without them, and otherwise an empty
/// list.
pub(super) fn lost_stores(group: &GroupHealth, missing: &[u64]) -> Vec<u64> {
    let voters = voters(group);
    let lost: Vec<_> = voters.iter().copied().filter(|id| missing.contains(id)).collect();
    if lost.len() * 2 >= voters.len() { lost } else { Vec::new() }
}

/// Returns the group's stores whose disks hang, if the group has no majority without them and its
/// unresponsive stores. Otherwise returns an empty list.
pub(super) fn stuck_stores(facts: &Facts<'_>, group: &GroupHealth) -> Vec<u64> {
    let (missing, voters) = (facts.missing(), voters(group));
    let stuck: Vec<_> = voters.iter().copied().filter(|id| pending(facts, *id).is_some()).collect();
    let gone = voters.iter().filter(|id| missing.contains(id)).count();
    if (stuck.len() + gone) * 2 >= voters.len() { stuck } else { Vec::new() }
}

/// Returns the recommended action when the disks of these stores prevent an election.
pub(super) fn hung_disks_advice(stores: &[String]) -> String {
    format!(
        "check the disks and the kernel logs of {}: a leader is elected when a majority can write",
        listed(stores)
    )
}

/// Formats a list of `total` items of which only `names` are known.
pub(super) fn some_of(names: &[String], total: u64) -> String {
    match names.len() as u64 {
        known if known >= total => listed(names),
        _ => {
            let shown = &names[..names.len().min(4)];
            format!("{} and {} more", shown.join(", "), total - shown.len() as u64)
        }
    }
}

fn unresponsive(facts: &Facts<'_>, id: u64) -> Problem {
    let name = facts.name(id);
    let what = format!("{name} is connected to the other stores, but does not answer their status queries");
    let next = format!(
        "check the CPU and the log of {name}, and restart it if it hangs; until an upgrade is finalized, the other \
         stores must also reach its --advertise-client"
    );
    Problem::new("store-silent", Severity::Risk, what, next).because([silence(facts, id)]).at([name])
}

fn down(facts: &Facts<'_>, id: u64, members: usize) -> Problem {
    let name = facts.name(id);
    // Check whether a majority of the stores would remain if one more failed.
    let left = members - facts.missing().len();
    let spare = (left.saturating_sub(1)) * 2 > members;
    let safety = if facts.health.groups_without_leader > 0 {
        "the others serve only the groups that have a leader"
    } else if spare {
        "the others keep serving"
    } else {
        "the others keep serving, but cannot tolerate another failure"
    };
    let what = format!("{name} does not answer; {safety}");
    let next = format!(
        "start {name}; if it is permanently lost, `pontoon store remove {name}` and let a new store join"
    );
    Problem::new(ProblemKind::StoreDown.name(), Severity::Risk, what, next)
        .because([silence(facts, id)])
        .at([name])
}

/// Detects partial partitions: stores that respond to this one, but cannot be reached by other responsive stores.
fn cut_off(facts: &Facts<'_>, missing: &[u64], problems: &mut Vec<Problem>) {
    let mut pairs = Vec::new();
    for report in &facts.health.reports {
        let others =
            report.unreached.iter().filter(|id| !missing.contains(id) && facts.report(**id).is_some());
        pairs.extend(others.map(|id| (report.store, *id)));
    }
    // Peers also report a store as unreachable when its disk hangs. Exclude such stores, because the cause is
    // not a network partition.
    let hangs = |id| {
        let disk = facts.report(id).and_then(|report| report.disk.as_ref());
        disk.is_some_and(|disk| disk.sync_pending_ms > 500)
    };
    pairs.retain(|(_, to)| !hangs(*to));
    if pairs.is_empty() {
        return;
    }
    let distinct = |mut stores: Vec<u64>| {
        stores.sort_by_key(|id| facts.name(*id));
        stores.dedup();
        facts.names(stores)
    };
    // If all broken links have one store in common, that store is cut off, and not its peers.
    let isolated = [pairs[0].0, pairs[0].1].into_iter().find_map(|store| {
        let peer = |&(from, to): &(u64, u64)| {
            (from == store).then_some(to).or_else(|| (to == store).then_some(from))
        };
        let peers = distinct(pairs.iter().map(peer).collect::<Option<_>>()?);
        (peers.len() > 1).then(|| (facts.name(store), peers))
    });
    let evidence = pairs.iter().take(6).map(|(from, to)| {
        let address = facts.store(*to).map_or("", |store| store.address.as_str());
        format!("{} does not reach {} at {address}", facts.name(*from), facts.name(*to))
    });
    let (what, names) = match isolated {
        Some((name, peers)) => {
            (format!("{name} responds to clients, but is cut off from {}", listed(&peers)), vec![name])
        }
        None => {
            let names = distinct(pairs.iter().map(|(_, to)| *to).collect());
            let (verb, pronoun) = if names.len() == 1 { ("responds", "it") } else { ("respond", "them") };
            (
                format!("{} {verb} to clients, but some other stores cannot reach {pronoun}", listed(&names)),
                names,
            )
        }
    };
    let next = "check the network and --advertise-peer between them; `pontoon status --wide` has the last error of each connection";
    problems.push(
        Problem::new(ProblemKind::StoreCutOff.name(), Severity::Risk, what, next).because(evidence).at(names),
    );
}
