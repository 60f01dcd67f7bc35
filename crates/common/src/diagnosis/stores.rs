//! Problems of individual stores: disks, certificates, clocks, versions and limits.

use std::collections::BTreeMap;

use pontoon_proto::peer::HANGING_DISK_WAIT;
use pontoon_proto::v1::{CertificateHealth, DiskHealth, FollowingBackup, StoreHealth, Usage};

use super::capacity::{FULL_PERCENT, advice};
use super::facts::{DAY_MS, Facts, counted, entries, listed, size, time};
use super::kind::ProblemKind;
use super::readings::{latency, starved_percent};
use super::{Problem, Severity, damage, symptoms};
use crate::build_info::BuildInfo;
use crate::disk_space::nearly_full_below;

/// A disk with this p99 sync latency counts as slow. Writes wait for followers' syncs too, so every client notices it.
const SYNC_SLOW_US: u64 = 100_000;
/// The minimum number of disk syncs in the last minute for a store's sync latency to be meaningful.
const SYNCS_MIN: u64 = 20;
/// Clock skew above this is reported as a problem. Logins, certificate validation and log timestamps depend
/// on the clocks.
const CLOCK_SKEW_MS: u64 = 2000;
/// The diagnosis reports a store's restart for this long after it happened.
const RESTART_REPORTED_MS: u64 = 3_600_000;
/// A certificate is due for renewal when its remaining validity is less than both its lifetime divided by `CERTIFICATE_LIFETIME_DIVISOR` and
/// `CERTIFICATE_DAYS` days.
const CERTIFICATE_LIFETIME_DIVISOR: u64 = 5;
const CERTIFICATE_DAYS: u64 = 30;
/// A continuous backup that lags by at least this much is reported as a problem. A healthy backup lags by
/// about a second.
const BACKUP_BEHIND_MS: u64 = 30_000;

pub(super) fn diagnose(facts: &Facts<'_>, problems: &mut Vec<Problem>) {
    let reports = &facts.health.reports;
    let all = |holds: fn(&DiskHealth) -> bool| reports.iter().all(|r| r.disk.as_ref().is_some_and(holds));
    // A full or hanging disk is an outage only if it affects all stores. Otherwise a store that can write
    // takes over leadership, and the cluster is only at risk.
    let (all_full, all_hang) = (all(|disk| disk.space_low), all(hangs));
    let severity = |all| if all { Severity::Down } else { Severity::Risk };
    for report in reports {
        disk(report, severity(all_full), severity(all_hang), problems);
        problems.extend(damage::of_store(facts, report));
        problems.extend(report.certificates.iter().filter_map(|c| certificate(report, c)));
        problems.extend(report.usages.iter().filter_map(|usage| limit(report, usage)));
        problems.extend(report.backups.iter().filter_map(|backup| behind(report, backup)));
        problems.extend(standby_behind(report));
        if report.restarts > 0 && report.up_ms < RESTART_REPORTED_MS && report.failure.is_empty() {
            let what =
                format!("{} restarted itself after a fatal error {} ago", report.name, time(report.up_ms));
            let next =
                format!("read the log of {} from before the restart; the cause may recur", report.name);
            let problem = Problem::new("store-restarted", Severity::Note, what, next);
            problems.push(problem.because([report.restart_reason.clone()]).at([&report.name]));
        }
    }
    problems.extend(fenced(facts).into_iter().chain(moved(facts)));
    lags(facts, problems);
    clocks(facts, problems);
    versions(facts, problems);
}

/// Returns whether a store's disk hangs: a sync has been pending for longer than a leader may be
/// unresponsive.
pub(super) fn hangs(disk: &DiskHealth) -> bool {
    u128::from(disk.sync_pending_ms) >= HANGING_DISK_WAIT.as_millis()
}

fn disk(report: &StoreHealth, if_full: Severity, if_hangs: Severity, problems: &mut Vec<Problem>) {
    let name = &report.name;
    if !report.failure.is_empty() {
        let what = format!("{name} has hit a fatal error, and is about to restart");
        let next =
            format!("fix the cause that the log of {name} reports: the store retries at least once a minute");
        let problem = Problem::new(ProblemKind::StoreFailed.name(), Severity::Risk, what, next);
        problems.push(problem.because([report.failure.clone()]).at([name]));
    }
    let Some(disk) = &report.disk else { return };
    let free = report.volumes.iter().map(|volume| {
        format!(
            "{} of {} are free in {}",
            size(volume.free_bytes),
            size(volume.total_bytes),
            volume.directory
        )
    });
    if disk.space_low {
        let what = format!("the disk of {name} is full: it leads no groups and accepts no new commands");
        let next = format!(
            "free space in {}, or delete or compact keyspaces: the store resumes automatically with {} free",
            disk.directory,
            size(disk.reserve_bytes + (16 << 20))
        );
        problems
            .push(Problem::new(ProblemKind::DiskFull.name(), if_full, what, next).because(free).at([name]));
    } else if let Some(volume) = report.volumes.iter().find(|volume| {
        volume.total_bytes > 0
            && volume.free_bytes < nearly_full_below(volume.total_bytes, disk.reserve_bytes)
    }) {
        let what = format!("the disk of {name} is nearly full: {} are free", size(volume.free_bytes));
        let next = format!(
            "free space in {}: with less than {} free, {name} gives up its leaderships",
            volume.directory,
            size(disk.reserve_bytes)
        );
        problems.push(Problem::new("disk-nearly-full", Severity::Risk, what, next).because(free).at([name]));
    }
    if hangs(disk) {
        let what = format!("the disk of {name} hangs: a sync has lasted for {}", time(disk.sync_pending_ms));
        let next = format!("check the disk and the kernel log of {name}; the other stores lead meanwhile");
        problems.push(Problem::new(ProblemKind::DiskHangs.name(), if_hangs, what, next).at([name]));
    } else if let Some(syncs) = latency(report, "sync").filter(|_| is_slow(report)) {
        let what =
            format!("the disk of {name} is slow: its p99 sync latency is {}", time(syncs.p99_us / 1000));
        let evidence = format!(
            "the median is {}, over {} syncs in {}",
            time(syncs.p50_us / 1000),
            syncs.window_count,
            time(syncs.window_ms)
        );
        let next = format!(
            "give {} a disk of its own, or a faster one; check for other programs that write there",
            disk.directory
        );
        let cpu = starved_percent(report)
            .map(|percent| format!("its threads wait for a CPU {percent} % of the time"));
        problems.push(
            Problem::new(ProblemKind::DiskSlow.name(), Severity::Risk, what, next)
                .because([evidence])
                .because(cpu)
                .at([name]),
        );
    }
}

/// Returns whether the store's disk is slow enough to delay writes. On a quiet store the p99 is the slowest sync, so several syncs
/// must have been slow.
pub(super) fn is_slow(report: &StoreHealth) -> bool {
    latency(report, "sync").is_some_and(|sync| {
        sync.window_count >= SYNCS_MIN
            && sync.p99_us >= SYNC_SLOW_US
            && sync.fifth_slowest_us.is_none_or(|micros| micros >= SYNC_SLOW_US)
    })
}

/// Describes how long the store's disk has been hanging; `None` if it is not.
pub(super) fn pending(facts: &Facts<'_>, store: u64) -> Option<String> {
    let report = facts.report(store)?;
    let disk = report.disk.as_ref().filter(|disk| hangs(disk))?;
    Some(format!("a sync has lasted for {} on {}", time(disk.sync_pending_ms), report.name))
}

/// Whether a standby's reported lag is measured. Otherwise it is an upper bound.
#[must_use]
pub fn is_lag_known(report: &StoreHealth) -> bool {
    report.promotion.as_ref().is_none_or(|check| check.behind_ms.is_some() && check.unloaded.is_empty())
}

/// Reports a standby that lags, so that a forced promotion would lose recent writes.
fn standby_behind(report: &StoreHealth) -> Option<Problem> {
    let standby =
        report.standby.as_ref().filter(|it| it.behind_ms >= BACKUP_BEHIND_MS || !it.trouble.is_empty())?;
    let what = match is_lag_known(report) {
        true => {
            format!("this standby is {} behind its primary, in {}", time(standby.behind_ms), standby.place)
        }
        false => {
            format!("this standby lacks a copy or a heartbeat, so its lag is unknown, in {}", standby.place)
        }
    };
    let next = "check the primary's backup and the bucket; if the primary is lost, run `pontoon standby promote --force`";
    let evidence = Some(standby.trouble.clone()).filter(|trouble| !trouble.is_empty());
    Some(Problem::new("standby-behind", Severity::Risk, what, next).because(evidence).at([&report.name]))
}

/// Reports keyspaces that have moved to another cluster, and whose old data is not deleted yet.
fn moved(facts: &Facts<'_>) -> Option<Problem> {
    let stores: Vec<_> =
        facts.health.reports.iter().filter(|it| it.moved_replicas > 0).map(|it| &it.name).collect();
    let what = "keyspaces have moved to another cluster, and send their clients away".to_owned();
    let next = "delete them here once their clients have left; `pontoon explain NAME` tells whether a keyspace has moved";
    (!stores.is_empty()).then(|| Problem::new("keyspaces-moved", Severity::Note, what, next).at(stores))
}

/// Reports keyspaces that reject their clients, because a standby has taken them over or a move is unfinished.
fn fenced(facts: &Facts<'_>) -> Option<Problem> {
    let stores: Vec<_> =
        facts.health.reports.iter().filter(|it| it.fenced_replicas > 0).map(|it| &it.name).collect();
    let what =
        "keyspaces are fenced, and reject their clients: another cluster has taken them over".to_owned();
    let next = "point their clients at the standby, and delete them here; `pontoon standby cancel` at the standby ends an \
                unfinished promotion; run an interrupted `pontoon keyspace move` again";
    (!stores.is_empty()).then(|| Problem::new("keyspaces-fenced", Severity::Down, what, next).at(stores))
}

/// Reports a continuous backup that lags or lacks its key, so that a restore would miss recent writes of the groups that this store leads.
fn behind(report: &StoreHealth, backup: &FollowingBackup) -> Option<Problem> {
    let (name, FollowingBackup { place, behind_ms, trouble, key_refused, .. }) = (&report.name, backup);
    if *key_refused {
        let what = format!("{name} uploads nothing to the backup in {place}: {trouble}");
        let next = format!(
            "correct the key file of {name}, and restart it if it has none: the backup then catches up"
        );
        return Some(Problem::new("backup-key-refused", Severity::Risk, what, next).at([name]));
    }
    if *behind_ms < BACKUP_BEHIND_MS {
        return None;
    }
    let what =
        format!("the backup of the groups that {name} leads is {} behind, in {place}", time(*behind_ms));
    let next = format!("make sure that {name} can write there: the backup catches up automatically");
    let evidence = Some(trouble.clone()).filter(|trouble| !trouble.is_empty());
    let proxies =
        report.symptoms.iter().flat_map(|it| &it.proxy_variables).map(|it| format!("{name} runs with {it}"));
    Some(
        Problem::new("backup-behind", Severity::Risk, what, next)
            .because(evidence)
            .because(proxies)
            .at([name]),
    )
}

fn certificate(report: &StoreHealth, certificate: &CertificateHealth) -> Option<Problem> {
    let CertificateHealth { listener, file, ends_ms, begins_ms, .. } = certificate;
    let name = &report.name;
    let next = format!(
        "replace the file with a renewed certificate: {name} reloads it within seconds, without a restart"
    );
    let evidence = [format!("it is in {file} on {name}")];
    let Some(left) = ends_ms.checked_sub(report.clock_ms) else {
        let what = format!(
            "the certificate of {name} for its {listener} listener has expired: new connections fail"
        );
        return Some(
            Problem::new("certificate-ended", Severity::Down, what, next).because(evidence).at([name]),
        );
    };
    let lifetime = ends_ms.saturating_sub(*begins_ms);
    if left >= (lifetime / CERTIFICATE_LIFETIME_DIVISOR).min(CERTIFICATE_DAYS * DAY_MS) {
        return None;
    }
    let what = format!("the certificate of {name} for its {listener} listener expires in {}", time(left));
    Some(Problem::new("certificate-ends", Severity::Risk, what, next).because(evidence).at([name]))
}

fn limit(report: &StoreHealth, usage: &Usage) -> Option<Problem> {
    let Usage { what, used, max, refused, refused_lately } = usage;
    let name = &report.name;
    let nearly = *max > 0 && u128::from(*used) * 100 >= u128::from(*max) * u128::from(FULL_PERCENT);
    if !nearly && !refused_lately {
        return None;
    }
    let next = advice(what).unwrap_or(match what.as_str() {
        "open files" | "peer connections" | "metrics connections" => {
            "raise the limit of open files (ulimit -Hn, LimitNOFILE) and restart it, or let clients share connections"
        }
        "waiting reads" => "make clients send fewer concurrent requests, or spread them over the stores",
        _ => "check whether the disk or a follower is slow, and make clients send fewer concurrent writes",
    });
    let (severity, state) = match refused_lately {
        true => (Severity::Down, "is at a limit"),
        false => (Severity::Risk, "is near a limit"),
    };
    let text = format!("{name} {state}: {used} of {max} {what}");
    let evidence = (*refused > 0).then(|| format!("{refused} were rejected since {name} started"));
    Some(Problem::new("limit-reached", severity, text, next).because(evidence).at([name]))
}

fn lags(facts: &Facts<'_>, problems: &mut Vec<Problem>) {
    // Group the leaders' lag reports by the lagging store.
    let mut by_store: BTreeMap<u64, Vec<_>> = BTreeMap::new();
    let missing = facts.missing();
    for report in &facts.health.reports {
        for lag in report.lags.iter().filter(|lag| !missing.contains(&lag.store)) {
            by_store.entry(lag.store).or_default().push((report, lag));
        }
    }
    for (store, lags) in by_store {
        let name = facts.name(store);
        let behind: u64 = lags.iter().map(|(_, lag)| lag.entries).sum();
        let groups: u64 = lags.iter().map(|(_, lag)| lag.groups).sum();
        let snapshots: u64 = lags.iter().map(|(_, lag)| lag.snapshots).sum();
        let what = format!("{name} lags behind in {}, by {}", counted(groups, "group"), entries(behind));
        let next = format!(
            "wait if {name} has just restarted; otherwise compare its links' rates and its syncs with the load"
        );
        let mut evidence: Vec<_> = lags
            .iter()
            .filter(|(_, lag)| !lag.group.is_empty())
            .map(|(report, lag)| format!("most of it in {}, led by {}", lag.group, report.name))
            .collect();
        if snapshots > 0 {
            evidence.push(format!("in {snapshots} of them it is receiving a snapshot"));
        }
        evidence.extend(symptoms::backlogs(facts, Some(store)));
        let syncs = facts.report(store).and_then(|report| latency(report, "sync"));
        if let Some(syncs) = syncs.filter(|syncs| syncs.window_count > 0) {
            evidence.push(format!("its p99 sync latency is {}", time(syncs.p99_us / 1000)));
        }
        problems.push(Problem::new("store-lags", Severity::Risk, what, next).because(evidence).at([name]));
    }
}

fn clocks(facts: &Facts<'_>, problems: &mut Vec<Problem>) {
    let apart = |report: &&StoreHealth| {
        report.clock_ahead_ms.unsigned_abs().saturating_sub(report.clock_error_ms) > CLOCK_SKEW_MS
    };
    let wrong: Vec<_> = facts.health.reports.iter().filter(apart).collect();
    if wrong.is_empty() {
        return;
    }
    let asked = facts.name(facts.health.store);
    let names: Vec<_> = wrong.iter().map(|report| report.name.clone()).collect();
    let evidence = wrong.iter().map(|report| {
        let way = if report.clock_ahead_ms > 0 { "ahead of" } else { "behind" };
        format!("{} is {} {way} {asked}", report.name, time(report.clock_ahead_ms.unsigned_abs()))
    });
    let what = format!("clocks differ between {asked} and {}", listed(&names));
    let next = "synchronize the clocks (NTP): the validity of logins and certificates depends on them";
    problems
        .push(Problem::new("clocks-differ", Severity::Risk, what, next).because(evidence).at(names.clone()));
}

fn versions(facts: &Facts<'_>, problems: &mut Vec<Problem>) {
    let mut versions: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for report in &facts.health.reports {
        let build = BuildInfo::from_semver(&report.version);
        versions.entry(build.to_string()).or_default().push(report.name.clone());
    }
    if versions.len() < 2 {
        return;
    }
    let evidence = versions.iter().map(|(version, names)| format!("{version}: {}", listed(names)));
    let next = "finish the upgrade, or roll it back: new features stay off until it is finalized";
    let what = "the stores run different versions";
    problems.push(Problem::new("versions-differ", Severity::Note, what, next).because(evidence));
}
