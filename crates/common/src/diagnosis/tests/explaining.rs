//! Checks that each scenario yields one cause, with supporting evidence.

use pontoon_proto::v1::{
    ClientRecord, CpuTimes, FailureCount, FollowerHealth, FollowingBackup, KeyspaceTraffic, Latency,
    UnfinishedRestore,
};

use super::*;

/// Returns a cluster with the idle keyspace `orders` on n1, n2 and n3, led by n1, with five entries.
fn orders(stores: u64) -> HealthResponse {
    let mut health = cluster(stores);
    let mut group = keyspace("orders", 7, Some(1), &[1, 2, 3]);
    let replica = |store| ReplicaHealth {
        store,
        group_id: 7,
        status: MemberStatus::ClusterMember.into(),
        term: 3,
        leader: Some(1),
        commit: 5,
        applied: 5,
        last: 5,
        ..ReplicaHealth::default()
    };
    group.replicas = (1..=3).map(replica).collect();
    let follower =
        |store| FollowerHealth { store, match_index: 5, silent_ms: Some(40), ..Default::default() };
    group.replicas[0].followers = vec![follower(2), follower(3)];
    health.group = Some(group);
    health
}

fn group(health: &mut HealthResponse) -> &mut GroupHealth {
    health.group.as_mut().expect("set above")
}

fn disk(health: &mut HealthResponse, store: usize) -> &mut DiskHealth {
    health.reports[store - 1].disk.as_mut().expect("set above")
}

/// Asserts that the cause has this name and severity, and that its text or evidence contains `words`.
fn caused(health: &HealthResponse, name: &str, severity: Severity, words: &[&str]) {
    let explanation = explain(health).expect("a group is named");
    let cause = explanation.cause.unwrap_or_else(|| panic!("no cause, {name} expected"));
    assert_eq!((cause.name, cause.severity), (name, severity), "{cause:#?}");
    assert_eq!(explanation.state, Some(severity));
    let text = format!("{cause:?}");
    for word in words {
        assert!(text.contains(word), "no {word:?} in {cause:#?}");
    }
    assert!(!cause.evidence.is_empty() && !cause.next.is_empty(), "{cause:#?}");
}

#[test]
fn nothing_is_wrong() {
    let explanation = explain(&orders(3)).expect("a group is named");
    assert_eq!((explanation.state, explanation.cause, explanation.also), (None, None, vec![]));
    assert_eq!(explain(&cluster(3)), None);
}

#[test]
fn a_replica_that_is_being_rebuilt_does_not_count_towards_the_majority() {
    let mut health = orders(5);
    kill(&mut health, &[2]);
    group(&mut health).leader = None;
    group(&mut health).replicas.truncate(1);
    group(&mut health).non_voters = vec![3];
    caused(&health, "no-quorum", Severity::Down, &["1 of its 2 voters", "start n2"]);
    (health.unwell, health.groups_without_leader) = (vec![group(&mut health).clone()], 1);
    assert!(problems(&health)[0].next.starts_with("start n2:"), "{:#?}", problems(&health));
}

#[test]
fn a_leader_shows_that_the_new_replica_already_votes() {
    let mut health = orders(5);
    kill(&mut health, &[2]);
    group(&mut health).non_voters = vec![3];
    caused_nothing(&health, "n1 and n3 are a majority");
}

#[test]
fn a_new_replica_does_not_make_up_for_the_disk_of_a_voter() {
    let mut health = orders(3);
    group(&mut health).non_voters = vec![3];
    let slow = Latency { what: "sync".into(), window_count: 200, p99_us: 450_000, ..Latency::default() };
    health.reports[1].latencies.push(slow);
    caused(&health, "disk-slow", Severity::Risk, &["the p99 sync latency on n2 is 450 ms"]);
    disk(&mut health, 2).sync_pending_ms = 3000;
    group(&mut health).leader = None;
    caused(&health, "disk-hangs", Severity::Down, &["the disk of n2 hangs"]);
}

#[test]
fn a_majority_of_its_stores_is_gone() {
    let mut health = orders(5);
    kill(&mut health, &[2, 3]);
    group(&mut health).leader = None;
    group(&mut health).replicas.truncate(1);
    caused(
        &health,
        "no-quorum",
        Severity::Down,
        &["2 of its 3 replicas", "n2 and n3", "Connection refused", "start 1 of them"],
    );
    assert!(explain(&health).expect("named").also.iter().all(|problem| problem.name == "store-down"));
}

#[test]
fn one_store_that_is_gone_explains_nothing() {
    let mut health = orders(3);
    kill(&mut health, &[3]);
    group(&mut health).replicas.pop();
    group(&mut health).replicas[0].followers[1].silent_ms = Some(90_000);
    let explanation = explain(&health).expect("a group is named");
    assert_eq!(explanation.cause, None);
    assert_eq!(explanation.also[0].name, "store-down");
}

#[test]
fn it_was_created_a_moment_ago() {
    let mut health = orders(3);
    group(&mut health).replicas.clear();
    group(&mut health).leader = None;
    caused(&health, "not-open", Severity::Down, &["not open yet", "n1 was started 9 days ago"]);
}

#[test]
fn its_stores_cannot_agree_on_a_leader() {
    let mut health = orders(3);
    group(&mut health).leader = None;
    caused(&health, "no-leader", Severity::Down, &["3 of n1", "change-election-timer"]);
    health.reports[1].unreached = vec![3];
    caused(&health, "no-leader", Severity::Down, &["n2 does not reach n3"]);
}

#[test]
fn a_store_is_in_doubt() {
    let mut health = orders(3);
    kill(&mut health, &[3]);
    let group = group(&mut health);
    group.leader = None;
    group.replicas.pop();
    group.replicas[1].status = MemberStatus::InDoubt.into();
    caused(&health, "no-leader", Severity::Down, &["n2 may have lost the last record", "start all stores"]);
}

#[test]
fn the_quota_is_used_up() {
    let mut health = orders(3);
    let leader = &mut group(&mut health).replicas[0];
    (leader.size_bytes, leader.quota_bytes) = (2040 << 20, 2 << 30);
    leader.alarms.push("NOSPACE".into());
    caused(&health, "alarm-raised", Severity::Down, &["alarm disarm"]);
    group(&mut health).replicas[0].alarm_of_quota = true;
    caused(&health, "keyspace-full", Severity::Down, &["2.0 GiB of its quota of 2.0 GiB", "compact"]);
}

#[test]
fn a_restore_is_not_finished() {
    let mut health = orders(3);
    group(&mut health).replicas[0].restore = Some(UnfinishedRestore { pieces: 12, ..Default::default() });
    caused(&health, "restore-unfinished", Severity::Down, &["12 pieces have been loaded"]);
}

#[test]
fn replicas_differ_without_a_majority() {
    let mut health = orders(3);
    group(&mut health).replicas[0].alarms.push("CORRUPT".into());
    group(&mut health).replicas[0].failure = "n2 has another state".into();
    caused(&health, "replicas-differ", Severity::Down, &["n1 says: n2 has another state"]);
}

#[test]
fn no_replica_has_its_state() {
    let mut health = orders(3);
    group(&mut health).replicas.iter_mut().for_each(|replica| replica.without_state = true);
    caused(&health, "replica-failed", Severity::Down, &["no replica of the keyspace orders works", "backup"]);
}

#[test]
fn all_disks_are_full() {
    let mut health = orders(3);
    (1..=3).for_each(|store| disk(&mut health, store).space_low = true);
    caused(
        &health,
        "disk-full",
        Severity::Down,
        &["led by n1", "free space in /d/log on one of n1, n2 and n3"],
    );
}

#[test]
fn the_leaders_disk_hangs() {
    let mut health = orders(3);
    disk(&mut health, 1).sync_pending_ms = 7000;
    caused(
        &health,
        "disk-hangs",
        Severity::Down,
        &["a sync has lasted for 7 seconds on n1", "transfer-leadership orders"],
    );
    disk(&mut health, 3).sync_pending_ms = 5000;
    let words = ["5 seconds on n3", "check the disks of n1 and n3"];
    caused(&health, "disk-hangs", Severity::Down, &words);
}

/// As on real stores, a store that cannot write also appears unreachable to its peers, although the network is healthy.
#[test]
fn most_disks_hang_and_no_leader_is_elected() {
    let mut health = orders(3);
    group(&mut health).leader = None;
    disk(&mut health, 2).sync_pending_ms = 3000;
    health.reports[0].unreached = vec![2];
    caused(&health, "no-leader", Severity::Down, &["3 seconds on n2", "change-election-timer"]);
    disk(&mut health, 3).sync_pending_ms = 4000;
    let words =
        ["the disks of n2 and n3 hang", "4 seconds on n3", "a leader is elected when a majority can write"];
    caused(&health, "disk-hangs", Severity::Down, &words);
    let orders = group(&mut health).clone();
    (health.groups_without_leader, health.unwell) = (1, vec![orders]);
    let worst = &problems(&health)[0];
    assert_eq!((worst.name, &worst.stores), ("no-leader", &vec!["n2".to_owned(), "n3".to_owned()]));
    assert!(worst.next.contains("check the disks"), "{worst:#?}");

    kill(&mut health, &[3]);
    group(&mut health).replicas.pop();
    caused(&health, "disk-hangs", Severity::Down, &["the disk of n2 hangs", "Connection refused"]);
}

#[test]
fn followers_do_not_acknowledge() {
    let mut health = orders(3);
    let leader = &mut group(&mut health).replicas[0];
    leader.last = 9;
    caused_nothing(&health, "they are on their way");
    let leader = &mut group(&mut health).replicas[0];
    leader.followers[0].silent_ms = Some(5000);
    caused_nothing(&health, "two of three are enough");
    disk(&mut health, 3).sync_pending_ms = 3000;
    let words =
        ["4 entries of the keyspace orders wait", "n2 last responded 5 seconds ago", "the disk of n3 hangs"];
    caused(&health, "no-acknowledgement", Severity::Down, &words);
}

fn caused_nothing(health: &HealthResponse, why: &str) {
    assert_eq!(explain(health).expect("a group is named").cause, None, "{why}");
}

#[test]
fn flow_control_waits_for_a_store() {
    let mut health = orders(3);
    let leader = &mut group(&mut health).replicas[0];
    (leader.last, leader.commit, leader.applied, leader.waits_for_room) = (9000, 9000, 9000, true);
    leader.followers[0].match_index = 9000;
    caused(&health, "waits-for-store", Severity::Risk, &["until n3 catches up", "n3 is 8995 entries behind"]);
}

#[test]
fn a_state_machine_is_slow() {
    let mut health = orders(3);
    group(&mut health).replicas[1].commit = 90_000;
    caused(&health, "apply-lags", Severity::Risk, &["n2 lags in applying", "89995 entries yet to apply"]);
}

#[test]
fn the_leaders_disk_is_slow() {
    let mut health = orders(3);
    let slow = Latency { what: "sync".into(), window_count: 200, p99_us: 450_000, ..Latency::default() };
    health.reports[1].latencies.push(slow.clone());
    caused_nothing(&health, "the other two are quick");
    health.reports[0].latencies.push(slow);
    let words = ["the p99 sync latency on n1 is 450 ms", "give n1 and n2 faster disks"];
    caused(&health, "disk-slow", Severity::Risk, &words);
}

#[test]
fn its_requests_wait_in_the_fair_queue() {
    let mut health = orders(3);
    let waits = |group_id, window_count, p99_us| Latency {
        what: Explanation::queue_latency_name(group_id),
        window_count,
        p99_us,
        ..Latency::default()
    };
    health.reports[0].latencies.extend([waits(8, 9000, 80_000), waits(7, 9000, 900)]);
    health.reports[2].latencies.push(waits(7, 3, 80_000));
    caused_nothing(&health, "another keyspace waits; this one waits briefly or rarely");
    health.reports[1].latencies.push(waits(7, 9000, 80_000));
    let words = ["fair queue of n2", "9000 requests waited on n2", "p99 of 80 ms", "--class gold"];
    caused(&health, "queued", Severity::Risk, &words);
}

#[test]
fn the_clients_of_an_isolated_store_fail() {
    let mut health = orders(3);
    for (report, unreached) in health.reports.iter_mut().zip([vec![3], vec![3], vec![1, 2]]) {
        report.unreached = unreached;
    }
    health.reports[2].traffic.push(KeyspaceTraffic {
        keyspace: "orders".into(),
        keyspace_id: 7,
        requests: 2,
        failures: vec![FailureCount { cause: "timeout".into(), count: 2, last_ms_ago: 0 }],
        ..KeyspaceTraffic::default()
    });
    caused(
        &health,
        "requests-fail",
        Severity::Down,
        &["n3 responds to clients, but is cut off from n1 and n2"],
    );
    assert_eq!(explain(&health).expect("named").also, []);
}

#[test]
fn a_fenced_keyspace_is_down_even_without_clients() {
    let mut health = orders(3);
    group(&mut health).replicas[0].alarms.push(FENCED_ALARM.into());
    let explanation = explain(&health).expect("named");
    assert_eq!(explanation.state, Some(Severity::Down));
    assert_eq!(explanation.cause.expect("a cause").name, "keyspaces-fenced");
}

#[test]
fn the_copy_on_a_standby_is_not_an_interrupted_restore() {
    let mut health = orders(3);
    health.reports[1].standby = Some(FollowingBackup { place: "s3://b/p".into(), ..Default::default() });
    group(&mut health).replicas[0].restore = Some(UnfinishedRestore { follows: true, ..Default::default() });
    caused(&health, "not-promoted", Severity::Down, &["s3://b/p", "standby promote orders"]);
}

/// Returns a cluster in which the requests to `orders` take 1.3 s at the follower n2.
fn slow_orders() -> HealthResponse {
    let mut health = orders(3);
    health.reports[1].traffic.push(KeyspaceTraffic {
        keyspace_id: 7,
        p90_us: 1_300_000,
        ..Default::default()
    });
    health
}

#[test]
fn the_largest_part_of_a_slow_request_is_named() {
    let mut health = slow_orders();
    for report in &mut health.reports {
        report.round_trips_us = (1..=3).filter(|id| *id != report.store).map(|id| (id, 600_000)).collect();
    }
    caused(&health, "slow", Severity::Risk, &["on the network", "network 1.2 seconds"]);
    assert_eq!(names(&health), ["network-slow"]);
    // One distant store is in no quorum.
    health.reports[0].round_trips_us.insert(2, 1000);
    health.reports[1].round_trips_us.insert(1, 1000);
    assert_eq!((LatencySplit::of(&health).expect("slow").network_us, problems(&health)), (2000, Vec::new()));

    let mut health = slow_orders();
    health.reports[0].cpu = Some(CpuTimes { running_us: 200_000, waiting_us: 19_800_000, turns: 500 });
    caused(&health, "slow", Severity::Risk, &["most of their time waiting for a CPU"]);
    assert!(is_healthy(&problems(&health)) && names(&health) == ["cpu-scarce"]);

    let mut health = slow_orders();
    health.reports[1].latencies.push(Latency { what: "apply".into(), p99_us: 900_000, ..Default::default() });
    caused(&health, "slow", Severity::Risk, &["applying entries"]);
}

#[test]
fn a_lockout_lasts_until_the_client_works_at_any_store() {
    let client = |credential: &str, first_seen_ms_ago, served_ms_ago| ClientRecord {
        keyspace: "orders".into(),
        keyspace_id: 7,
        credential: credential.into(),
        address: "10.0.3.7".into(),
        first_seen_ms_ago,
        served_ms_ago,
        ..ClientRecord::default()
    };
    let locked_out = |last_ms_ago, elsewhere: Option<ClientRecord>| {
        let mut health = orders(3);
        health.reports[0].clock_ms = (14 * 60 + 12) * 60_000;
        health.reports[0].clients.push(ClientRecord {
            refused: Some(FailureCount { cause: "certificate".into(), count: 9, last_ms_ago }),
            refused_since_ms_ago: 600_000,
            ..client("certificate a", 900_000, Some(600_001))
        });
        health.reports[1].clients.extend(elsewhere);
        health
    };
    for elsewhere in [None, Some(client("certificate b", 900_000, Some(0)))] {
        let health = locked_out(110_000, elsewhere);
        caused(
            &health,
            "certificates-refused",
            Severity::Risk,
            &["locked out since 14:02 UTC, from 10.0.3.7"],
        );
        let verdict = Verdict::of(&health);
        assert!(is_healthy(&verdict.cluster) && verdict.troubled_keyspaces().contains_key("orders"));
    }
    for works in [client("certificate a", 900_000, Some(0)), client("certificate b", 5000, Some(0))] {
        assert_eq!(explain(&locked_out(110_000, Some(works))).expect("named").cause, None);
    }
    let stopped = locked_out(400_000, None);
    assert!(is_healthy(&problems(&stopped)) && hints(&stopped)[0].what.contains("stopped trying"));
}
