//! Problems of individual keyspaces and other groups that do have a leader.

use pontoon_proto::v1::{GroupHealth, GroupKind, MemberStatus, ReplicaHealth};

use super::facts::{Facts, counted, size, time, titled};
use super::kind::ProblemKind;
use super::quorum::some_of;
use super::{Problem, Severity, Verdict, damage};

/// A keyspace is reported as nearly full from this percentage of its quota.
const NEARLY_FULL_PERCENT: u128 = 80;
/// The entry of `ReplicaHealth.alarms` for a keyspace that another cluster has taken over.
pub const FENCED_ALARM: &str = "FENCED";
/// The additional entry for a keyspace whose move to another cluster is finished.
pub const MOVED_ALARM: &str = "MOVED";

pub(super) fn diagnose(facts: &Facts<'_>, Verdict { cluster, tenants }: &mut Verdict) {
    let groups = &facts.health.unwell;
    let of = |diagnose: fn(&Facts<'_>, &GroupHealth) -> Option<Problem>| -> Vec<Problem> {
        groups.iter().filter_map(|group| diagnose(facts, group)).collect()
    };
    // The health response lists a limited number of unhealthy groups, so there may be more.
    let more = facts.health.unwell_total > groups.len() as u64;
    tenants.extend(merge(of(full), "keyspaces are full, and reject puts", more));
    tenants.extend(merge(of(nearly_full), "keyspaces are nearly full", more));
    tenants.extend(merge(of(alarmed), "keyspaces reject puts, because a client has raised an alarm", more));
    // A client can raise the alarm CORRUPT, so it is the cluster's problem only with a store's evidence.
    let (unconfirmed, confirmed) = of(differs).into_iter().partition(|problem| problem.evidence.is_empty());
    tenants.extend(merge(unconfirmed, "keyspaces have the alarm CORRUPT", more));
    cluster.extend(merge(confirmed, "groups have replicas that differ", more));
    cluster.extend(merge(of(damage::of_group), "groups have damaged data", more));
    cluster.extend(merge(of(failed), "groups have replicas that do not work", more));
    tenants.extend(merge(of(restored), "keyspaces are being restored, and serve no requests yet", more));
}

/// Merges problems of the same kind into one, so that they do not fill the screen.
fn merge(mut problems: Vec<Problem>, many: &str, more: bool) -> Option<Problem> {
    if problems.len() < 2 {
        return problems.pop();
    }
    let total = problems.len() as u64;
    let groups: Vec<_> = problems.iter().flat_map(|problem| problem.groups.clone()).collect();
    let mut stores: Vec<_> = problems.iter().flat_map(|problem| problem.stores.clone()).collect();
    stores.sort();
    stores.dedup();
    let evidence: Vec<_> = problems.iter().take(4).map(|problem| problem.what.clone()).collect();
    let severity = problems.iter().map(|problem| problem.severity).min()?;
    let first = problems.swap_remove(0);
    let least = if more { "at least " } else { "" };
    let what = format!("{least}{total} {many}: {}", some_of(&groups, total));
    Some(Problem { what, evidence, severity, stores, groups, ..first })
}

/// Returns the replica that represents a group: the leader, or else the one with the highest applied index.
pub(super) fn representative(group: &GroupHealth) -> Option<&ReplicaHealth> {
    let leads = |replica: &&ReplicaHealth| Some(replica.store) == group.leader;
    group.replicas.iter().find(leads).or_else(|| group.replicas.iter().max_by_key(|replica| replica.applied))
}

fn has_alarm(replica: &ReplicaHealth, name: &str) -> bool {
    replica.alarms.iter().any(|alarm| alarm == name)
}

pub(super) fn full(_: &Facts<'_>, group: &GroupHealth) -> Option<Problem> {
    let replica = representative(group).filter(|r| has_alarm(r, "NOSPACE") && r.alarm_of_quota)?;
    let name = &group.group;
    let what = format!(
        "the keyspace {name} is full: it has {} of its quota of {}, and rejects puts",
        size(replica.size_bytes),
        size(replica.quota_bytes)
    );
    let next = format!(
        "delete what is not needed in {name} and compact it with `pontoon compact --keyspace {name}`, or raise its quota: `pontoon keyspace set {name} --storage \
         SIZE`; the alarm clears automatically below 15/16 of the quota"
    );
    let evidence = "the quota has raised the alarm NOSPACE".to_owned();
    Some(Problem::new("keyspace-full", Severity::Down, what, next).because([evidence]).of([name]))
}

/// Returns whether a keyspace of this size is close enough to its quota to be reported. A quota of 0 means none.
#[must_use]
pub fn is_nearly_full(size_bytes: u64, quota_bytes: u64) -> bool {
    quota_bytes > 0 && u128::from(size_bytes) * 100 >= u128::from(quota_bytes) * NEARLY_FULL_PERCENT
}

pub(super) fn nearly_full(_: &Facts<'_>, group: &GroupHealth) -> Option<Problem> {
    let replica = representative(group)
        .filter(|r| !has_alarm(r, "NOSPACE") && is_nearly_full(r.size_bytes, r.quota_bytes))?;
    let name = &group.group;
    let percent = u128::from(replica.size_bytes) * 100 / u128::from(replica.quota_bytes);
    let what = format!(
        "{} is nearly full: it uses {percent} % of its quota of {}",
        titled(group),
        size(replica.quota_bytes)
    );
    let (next, including) = match group.kind() {
        GroupKind::Log => (
            format!("trim {name}, or raise its quota: `pontoon log set {name} --storage SIZE`"),
            "its snapshot",
        ),
        _ => (
            format!(
                "delete what is not needed in {name} and compact it with `pontoon compact --keyspace {name}`, or raise its quota: `pontoon keyspace set {name} --storage SIZE`"
            ),
            "old revisions",
        ),
    };
    let evidence = format!("it has {}, including {including}", size(replica.size_bytes));
    Some(
        Problem::new(ProblemKind::KeyspaceNearlyFull.name(), Severity::Risk, what, next)
            .because([evidence])
            .of([name]),
    )
}

pub(super) fn alarmed(_: &Facts<'_>, group: &GroupHealth) -> Option<Problem> {
    let replica = representative(group)
        .filter(|r| r.corrupt_by_client || (has_alarm(r, "NOSPACE") && !r.alarm_of_quota))?;
    let alarm = if replica.corrupt_by_client { "CORRUPT" } else { "NOSPACE" };
    let name = &group.group;
    let what = format!("the keyspace {name} rejects puts: a client has raised the alarm {alarm}");
    let next = format!("clear it: `etcdctl alarm disarm` with the endpoint of {name}");
    let evidence = format!("its size is {}", size(replica.size_bytes));
    Some(Problem::new("alarm-raised", Severity::Down, what, next).because([evidence]).of([name]))
}

pub(super) fn differs(facts: &Facts<'_>, group: &GroupHealth) -> Option<Problem> {
    let corrupt = representative(group)
        .is_some_and(|replica| has_alarm(replica, "CORRUPT") && !replica.corrupt_by_client);
    // The leader's store compares the replicas' state hashes, so its health report has the result.
    let found: Vec<_> = group
        .replicas
        .iter()
        .filter(|replica| !replica.failure.is_empty() && replica.status() != MemberStatus::Failed)
        .map(|replica| format!("{} says: {}", facts.name(replica.store), replica.failure))
        .collect();
    if !corrupt && found.is_empty() {
        return None;
    }
    let (what, severity, next) = if corrupt && found.is_empty() {
        (
            format!(
                "{} has the alarm CORRUPT and takes no writes, but no store reports that its replicas differ",
                titled(group)
            ),
            Severity::Down,
            "wait: a client may have raised the alarm, and the stores clear it if their next comparison finds the replicas equal",
        )
    } else if corrupt {
        (
            format!("the replicas of {} differ and no majority agrees: it rejects writes", titled(group)),
            Severity::Down,
            "compare the replicas, save the correct one and remove the store that has diverged: \
             see \"Replicas that differ\" in the documentation",
        )
    } else {
        let what = format!("a replica of {} differs from the majority, and is being rebuilt", titled(group));
        (
            what,
            Severity::Risk,
            "wait: it is repaired automatically; if this recurs, check that store's disk and memory",
        )
    };
    Some(Problem::new("replicas-differ", severity, what, next).because(found).of([&group.group]))
}

/// Detects replicas that differ with no majority in agreement.
pub(super) fn corrupt(facts: &Facts<'_>, group: &GroupHealth) -> Option<Problem> {
    differs(facts, group).filter(|problem| problem.severity == Severity::Down)
}

/// Detects a group in which every replica has failed.
pub(super) fn broken_everywhere(facts: &Facts<'_>, group: &GroupHealth) -> Option<Problem> {
    failed(facts, group).filter(|problem| problem.severity == Severity::Down)
}

pub(super) fn failed(facts: &Facts<'_>, group: &GroupHealth) -> Option<Problem> {
    let broken = |replica: &&ReplicaHealth| replica.without_state || replica.status() == MemberStatus::Failed;
    let broken: Vec<_> = group.replicas.iter().filter(broken).collect();
    if broken.is_empty() {
        return None;
    }
    let stores = facts.names(broken.iter().map(|replica| replica.store));
    let evidence = broken.iter().map(|replica| {
        let why = match replica.without_state {
            true => "its state was lost, and is being fetched from another store",
            false if replica.failure.is_empty() => "it has failed; the log says why",
            false => &replica.failure,
        };
        format!("{}: {why}", facts.name(replica.store))
    });
    let all = broken.len() >= group.stores.len();
    let what = match all {
        true => format!("no replica of {} works", titled(group)),
        false => format!(
            "{} of {} of {} does not work",
            broken.len(),
            counted(group.stores.len() as u64, "replica"),
            titled(group)
        ),
    };
    let next = match broken.iter().all(|replica| replica.without_state) {
        true if all => "bring back a store that has it, or restore it from a backup",
        true => "wait: the leader sends it",
        false => "read the log of that store; the replica is reopened automatically",
    };
    let severity = if all { Severity::Down } else { Severity::Risk };
    Some(Problem::new("replica-failed", severity, what, next).because(evidence).at(stores).of([&group.group]))
}

pub(super) fn fenced(_: &Facts<'_>, group: &GroupHealth) -> Option<Problem> {
    let replica = representative(group).filter(|replica| has_alarm(replica, FENCED_ALARM))?;
    if has_alarm(replica, MOVED_ALARM) {
        let what = format!("{} has moved to another cluster, and sends its clients away", titled(group));
        let next = "point its clients at that cluster, and then delete it here";
        return Some(Problem::new("keyspaces-moved", Severity::Down, what, next).of([&group.group]));
    }
    let what =
        format!("{} is fenced, and rejects its clients: another cluster has taken it over", titled(group));
    let next = "point its clients at the standby; `pontoon standby cancel` at the standby ends an unfinished promotion; run an \
                interrupted `pontoon keyspace move` again";
    Some(Problem::new("keyspaces-fenced", Severity::Down, what, next).of([&group.group]))
}

/// Detects the copy of a keyspace on a standby cluster.
pub(super) fn not_promoted(facts: &Facts<'_>, group: &GroupHealth) -> Option<Problem> {
    representative(group)?.restore.as_ref().filter(|restore| restore.follows && !restore.given_up)?;
    let standby = facts.health.reports.iter().find_map(|report| report.standby.as_ref())?;
    let name = &group.group;
    let what = format!("the keyspace {name} is a standby's copy, and rejects clients until it is promoted");
    let evidence =
        format!("this cluster follows {}, and is {} behind", standby.place, time(standby.behind_ms));
    let next =
        format!("point its clients at the primary, or serve it here: `pontoon standby promote {name}`");
    Some(Problem::new("not-promoted", Severity::Down, what, next).because([evidence]).of([name]))
}

pub(super) fn restored(_: &Facts<'_>, group: &GroupHealth) -> Option<Problem> {
    let restore = representative(group)?.restore.as_ref()?;
    let name = &group.group;
    let what = format!("{} is being restored, and serves no requests until that is finished", titled(group));
    let evidence = match restore.given_up {
        true => "the restore was aborted".to_owned(),
        false => format!("{} have been loaded", counted(restore.pieces, "piece")),
    };
    let next = match restore.follows {
        _ if group.kind() == GroupKind::Log => {
            "wait while the number grows; if it has stopped, run the `pontoon restore`, `pontoon log clone` or `pontoon standby \
             promote` that began it again"
        }
        true => "finish it with `pontoon keyspace move` or `pontoon keyspace import`, whichever began it",
        false => {
            "wait while the number grows; if it has stopped, run `pontoon keyspace restore` again, or the `pontoon keyspace clone`, \
             `pontoon keyspace import` or `pontoon keyspace move` that began it"
        }
    };
    Some(Problem::new("restore-unfinished", Severity::Risk, what, next).because([evidence]).of([name]))
}
