//! Diagnosis of scenarios that are given as health reports.

use pontoon_proto::v1::{
    CertificateHealth, DiskHealth, GroupHealth, GroupKind, HealthResponse, Lag, Latency, MemberStatus,
    ReplicaHealth, SelfReport, SilentStore, StoreHealth, StoreState, StoreSummary, StoreWarning,
    StoreWarningKind, Usage, Volume,
};

use super::facts::DAY_MS;
use super::*;

mod explaining;
mod requests;

const NOW_MS: u64 = 20_000 * DAY_MS;

/// Returns a healthy cluster of stores n1, n2 and so on, with 12 groups.
pub(super) fn cluster(stores: u64) -> HealthResponse {
    let summary = |id| StoreSummary {
        store: id,
        name: format!("n{id}"),
        address: format!("10.0.0.{id}:2380"),
        client: format!("10.0.0.{id}:2379"),
        state: StoreState::Member.into(),
        alive: true,
        ..StoreSummary::default()
    };
    let report = |id| StoreHealth {
        store: id,
        name: format!("n{id}"),
        version: "0.1.0".into(),
        up_ms: 9 * DAY_MS,
        clock_ms: NOW_MS,
        volumes: vec![Volume { directory: "/d/log".into(), total_bytes: 100 << 30, free_bytes: 50 << 30 }],
        disk: Some(DiskHealth { directory: "/d/log".into(), reserve_bytes: 64 << 20, ..Default::default() }),
        ..StoreHealth::default()
    };
    HealthResponse {
        store: 1,
        stores: (1..=stores).map(summary).collect(),
        reports: (1..=stores).map(report).collect(),
        groups: 12,
        ..HealthResponse::default()
    }
}

/// Makes these stores unresponsive.
pub(super) fn kill(health: &mut HealthResponse, ids: &[u64]) {
    health.reports.retain(|report| !ids.contains(&report.store));
    for store in health.stores.iter_mut().filter(|store| ids.contains(&store.store)) {
        store.alive = false;
    }
    let silent = |id: &u64| SilentStore { store: *id, reason: "Connection refused".into(), older: false };
    health.silent.extend(ids.iter().map(silent));
}

pub(super) fn keyspace(name: &str, id: u64, leader: Option<u64>, stores: &[u64]) -> GroupHealth {
    GroupHealth {
        group: name.into(),
        group_id: id,
        kind: GroupKind::Kv.into(),
        stores: stores.to_vec(),
        leader,
        ..GroupHealth::default()
    }
}

fn names(health: &HealthResponse) -> Vec<&'static str> {
    problems(health).iter().map(|problem| problem.name).collect()
}

#[test]
fn a_cluster_without_problems_is_healthy() {
    assert_eq!(problems(&cluster(3)), []);
    assert!(is_healthy(&[]));
}

#[test]
fn one_of_three_down_is_a_risk_and_two_are_an_outage() {
    let mut health = cluster(3);
    kill(&mut health, &[3]);
    let found = problems(&health);
    assert_eq!((found.len(), found[0].name, found[0].severity), (1, "store-down", Severity::Risk));
    assert!(found[0].what.contains("cannot tolerate another"), "{found:#?}");
    assert!(found[0].evidence[0].contains("n3 (10.0.0.3:2380): Connection refused"), "{found:#?}");
    kill(&mut health, &[2]);
    health.groups_without_leader = 12;
    let found = problems(&health);
    assert_eq!((found.len(), found[0].name, found[0].severity), (1, "no-quorum", Severity::Down));
    assert!(found[0].what.contains("2 of 3 stores do not answer (n3 and n2)"), "{found:#?}");
    assert!(found[0].next.starts_with("start at least 1 of them"), "{found:#?}");
}

#[test]
fn half_of_the_stores_down_is_no_outage_while_the_registry_has_a_quorum() {
    let mut health = cluster(4);
    kill(&mut health, &[1, 2]);
    assert_eq!(names(&health), ["no-quorum"]);
    health.replication.get_or_insert_default().registry_zone = Some("b".into());
    assert_eq!(names(&health), ["store-down", "store-down"]);
}

#[test]
fn with_five_stores_one_less_is_no_danger_yet() {
    let mut health = cluster(5);
    kill(&mut health, &[3]);
    assert!(problems(&health)[0].what.ends_with("the others keep serving"));
    kill(&mut health, &[4]);
    assert!(problems(&health).iter().all(|problem| problem.what.contains("cannot tolerate another")));
}

/// Two of five stores are down, and they hold a majority of one keyspace's replicas.
#[test]
fn a_keyspace_can_lose_its_quorum_alone() {
    let mut health = cluster(5);
    kill(&mut health, &[4, 5]);
    health.unwell.push(keyspace("orders", 7, None, &[1, 4, 5]));
    health.groups_without_leader = 1;
    let found = problems(&health);
    assert_eq!((found[0].name, found[0].severity), ("no-leader", Severity::Down));
    assert_eq!(found[0].what, "the keyspace orders has no leader, so it takes no writes");
    assert!(found[0].next.contains("start n4 and n5"), "{found:#?}");
    assert_eq!((found[0].groups.as_slice(), found.len()), (&["orders".to_owned()][..], 3));
    assert_eq!(found[1].what, "n4 does not answer; the others serve only the groups that have a leader");
}

#[test]
fn a_store_that_is_only_not_reached_by_clients_counts_for_the_quorum() {
    let mut health = cluster(3);
    kill(&mut health, &[2, 3]);
    health.stores.iter_mut().for_each(|store| store.alive = true);
    assert_eq!(names(&health), ["store-silent", "store-silent"]);
}

fn full(size: u64, by_quota: bool) -> ReplicaHealth {
    ReplicaHealth {
        store: 1,
        size_bytes: size,
        quota_bytes: 2 << 30,
        alarms: vec!["NOSPACE".into()],
        alarm_of_quota: by_quota,
        ..ReplicaHealth::default()
    }
}

#[test]
fn full_keyspaces_are_named() {
    let mut health = cluster(3);
    let mut tenant = keyspace("tenant-a", 7, Some(1), &[1, 2, 3]);
    tenant.replicas.push(full(2 << 30, true));
    health.unwell.push(tenant.clone());
    let found = problems(&health);
    assert_eq!((found[0].name, found[0].severity), ("keyspace-full", Severity::Down));
    assert!(
        found[0].what.starts_with("the keyspace tenant-a is full: it has 2.0 GiB of its quota of 2.0 GiB")
    );
    health.unwell[0].replicas[0] = full(5, false);
    assert_eq!(names(&health), ["alarm-raised"]);
    health.unwell = (0..100).map(|n| GroupHealth { group: format!("t{n}"), ..tenant.clone() }).collect();
    health.unwell_total = 5000;
    let found = problems(&health);
    assert_eq!(found.len(), 1, "one line, not a hundred");
    assert!(found[0].what.contains("at least 100 keyspaces are full") && found[0].what.contains("t0, t1"));
}

#[test]
fn disks_are_full_slow_hang_or_fail() {
    let mut health = cluster(3);
    health.reports[1].disk.as_mut().expect("set").space_low = true;
    assert_eq!(names(&health), ["disk-full"]);
    assert!(!problems(&health)[0].severity.eq(&Severity::Down), "others lead");
    for report in &mut health.reports {
        report.disk.as_mut().expect("set").space_low = true;
    }
    assert!(problems(&health).iter().all(|problem| problem.severity == Severity::Down));
    let mut health = cluster(3);
    health.reports[1].volumes[0].free_bytes = 1 << 30;
    assert_eq!(names(&health), ["disk-nearly-full"]);
    let mut health = cluster(3);
    health.reports[0].disk.as_mut().expect("set").sync_pending_ms = 4000;
    assert_eq!(names(&health), ["disk-hangs"]);
    let mut health = cluster(3);
    let slow = Latency { what: "sync".into(), window_count: 200, p99_us: 450_000, ..Latency::default() };
    health.reports[0].latencies.push(slow);
    assert!(problems(&health)[0].what.contains("n1 is slow: its p99 sync latency is 450 ms"));
    for (fifth_slowest_us, expected) in [(3_000, &[][..]), (100_000, &["disk-slow"])] {
        health.reports[0].latencies[0].fifth_slowest_us = Some(fifth_slowest_us);
        assert_eq!(names(&health), expected);
    }
    let mut health = cluster(3);
    health.reports[0].failure = "the log store has failed: I/O error".into();
    assert_eq!(names(&health), ["store-failed"]);
}

#[test]
fn expiring_certificates_are_reported() {
    let ends_in = |lifetime: u64, left: i64| {
        let mut health = cluster(1);
        let ends_ms = NOW_MS.saturating_add_signed(left);
        health.reports[0].certificates.push(CertificateHealth {
            listener: "client".into(),
            file: "/c.pem".into(),
            ends_ms,
            begins_ms: ends_ms - lifetime,
            ..CertificateHealth::default()
        });
        names(&health)
    };
    let days = |n: i64| n * DAY_MS.cast_signed();
    assert_eq!(ends_in(365 * DAY_MS, days(31)), [""; 0]);
    assert_eq!(ends_in(365 * DAY_MS, days(29)), ["certificate-ends"]);
    assert_eq!(ends_in(90 * DAY_MS, days(29)), [""; 0], "it is renewed later");
    assert_eq!(ends_in(90 * DAY_MS, days(17)), ["certificate-ends"]);
    assert_eq!(ends_in(DAY_MS, days(1) / 2), [""; 0], "one that lives for a day");
    assert_eq!(ends_in(365 * DAY_MS, -1), ["certificate-ended"]);
}

#[test]
fn clocks_versions_limits_and_lags() {
    let mut health = cluster(3);
    (health.reports[2].clock_ahead_ms, health.reports[2].clock_error_ms) = (-5000, 3500);
    assert_eq!(names(&health), [""; 0], "it may have been the way");
    health.reports[2].clock_error_ms = 1;
    assert_eq!(names(&health), ["clocks-differ"]);
    assert!(problems(&health)[0].evidence[0].contains("n3 is 5 seconds behind n1"));
    let mut health = cluster(3);
    health.reports[2].version = "0.2.0+1f0c3a9be412".into();
    assert_eq!(names(&health), ["versions-differ"]);
    assert_eq!(problems(&health)[0].evidence[1], "0.2.0 (1f0c3a9be412): n3");
    health.reports[..2].iter_mut().for_each(|report| report.version = "0.2.0+77d10e5a03bc".into());
    assert_eq!(names(&health), ["versions-differ"], "two commits of one version");
    let mut health = cluster(3);
    let (kind, what) =
        (StoreWarningKind::AdminApiOpen.into(), "the admin API is open on 10.0.0.2:2379".into());
    let warnings = vec![StoreWarning { kind, what, ..Default::default() }];
    health.reports[1].self_report = Some(SelfReport { warnings, ..Default::default() });
    assert_eq!(names(&health), ["admin-api-open"]);
    assert!(
        is_healthy(&problems(&health)) && problems(&health)[0].what.contains("any client that can reach n2")
    );
    let mut health = cluster(3);
    let usage = Usage { what: "client connections".into(), used: 95, max: 100, ..Usage::default() };
    health.reports[0].usages.push(usage);
    assert_eq!(names(&health), ["limit-reached"]);
    let mut health = cluster(3);
    let lag = Lag { store: 3, groups: 2, entries: 90_000, snapshots: 1, group: "default".into() };
    health.reports[0].lags.push(lag);
    assert!(problems(&health)[0].what.contains("n3 lags behind in 2 groups, by 90000 entries"));
    kill(&mut health, &[3]);
    assert_eq!(names(&health), ["store-down"], "that says enough");
}

#[test]
fn replicas_that_failed_or_differ() {
    let mut health = cluster(3);
    let mut group = keyspace("a", 7, Some(1), &[1, 2, 3]);
    let failed = ReplicaHealth { store: 2, status: MemberStatus::Failed.into(), ..ReplicaHealth::default() };
    group.replicas.push(failed.clone());
    health.unwell.push(group);
    assert_eq!(names(&health), ["replica-failed"]);
    assert_eq!(problems(&health)[0].what, "1 of 3 replicas of the keyspace a does not work");
    let differs = ReplicaHealth { store: 1, failure: "n2 differs".into(), ..ReplicaHealth::default() };
    health.unwell[0].replicas = vec![differs];
    assert_eq!((names(&health), problems(&health)[0].severity), (vec!["replicas-differ"], Severity::Risk));
    health.unwell[0].replicas[0].alarms.push("CORRUPT".into());
    assert_eq!((names(&health), problems(&health)[0].severity), (vec!["replicas-differ"], Severity::Down));
}

#[test]
fn a_repair_that_does_not_fit_asks_for_space() {
    let mut health = cluster(3);
    let mut group = keyspace("a", 7, Some(1), &[1, 2, 3]);
    group.replicas.push(ReplicaHealth {
        store: 2,
        damage: "damaged pages".into(),
        ..ReplicaHealth::default()
    });
    health.unwell.push(group);
    assert!(problems(&health)[0].next.starts_with("wait"));
    health.unwell[0].replicas[0].repair_lacks_bytes = 60 << 20;
    assert_eq!(names(&health), ["data-damaged"]);
    assert!(
        problems(&health)[0].next.starts_with("free 60 MiB on the disk of n2"),
        "{:?}",
        problems(&health)
    );
}

#[test]
fn stores_that_do_not_reach_each_other() {
    let mut health = cluster(3);
    health.reports[1].unreached = vec![3];
    assert_eq!(names(&health), ["store-cut-off"]);
    assert!(problems(&health)[0].evidence[0].contains("n2 does not reach n3 at 10.0.0.3:2380"));
    kill(&mut health, &[3]);
    assert_eq!(names(&health), ["store-down"]);
}

#[test]
fn a_store_that_is_down_outranks_the_alarms_of_a_tenant() {
    let mut health = cluster(3);
    kill(&mut health, &[3]);
    let mut tenant = keyspace("tenant-a", 7, Some(1), &[1, 2, 3]);
    tenant.replicas.push(full(2 << 30, true));
    health.unwell.push(tenant);
    assert_eq!(names(&health), ["store-down", "keyspace-full"]);

    let alarms = vec!["CORRUPT".into()];
    health.unwell[0].replicas[0] =
        ReplicaHealth { store: 1, alarms, corrupt_by_client: true, ..Default::default() };
    assert_eq!(names(&health), ["store-down", "alarm-raised"]);
    assert!(problems(&health)[1].next.contains("alarm disarm"));
    // A `CORRUPT` alarm that a client raised without a member id looks like one that the stores raised. Even
    // then, the diagnosis must not advise removing a store.
    health.unwell[0].replicas[0].corrupt_by_client = false;
    let found = problems(&health);
    assert_eq!((found.len(), found[0].name), (2, "store-down"));
    assert!(!found[1].next.contains("remove"), "{found:#?}");
}
