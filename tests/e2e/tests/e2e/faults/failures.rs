//! ovsdb's cluster failure tests on real processes. Wherever a store crashes, no acknowledged write is lost, and the stores'
//! logs satisfy Raft's safety properties.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use pontoon_harness::{ALLOWED, Cluster, Load, arm, died, failure_test, retry};
use pontoon_proto::etcdserverpb::PutRequest;

/// Every store shows every acknowledged write at its revision, or a later write of the same key.
async fn verify(cluster: &Cluster, acknowledged: &BTreeMap<String, i64>) {
    for i in 0..cluster.stores.len() {
        let found: BTreeMap<_, _> = cluster
            .range(i, "w/", false)
            .await
            .kvs
            .into_iter()
            .map(|kv| (String::from_utf8_lossy(&kv.key).into_owned(), kv.mod_revision))
            .collect();
        for (key, revision) in acknowledged {
            assert!(found.get(key) >= Some(revision), "{key} on store {i}: {:?}", found.get(key));
        }
    }
}

/// Tests each crash point under write load. Each of `points` is a name, and whether the victim is the leader.
async fn crash_points(points: &[(&str, bool)]) {
    let mut cluster = Cluster::start(3, ALLOWED);
    cluster.leader(&[0, 1, 2]).await;
    let load = Load::start(&cluster, 6).await;
    load.progress(100).await;
    for (test, at_leader) in points {
        let leader = cluster.leader(&[0, 1, 2]).await;
        let victim = if *at_leader { leader } else { (leader + 1) % 3 };
        let mut clients = Vec::new();
        for i in 0..3 {
            clients.push(cluster.tenant(i).kv().await);
        }
        arm(&cluster, victim, test);
        // Send a put to every store, because a crash point may trigger only on a command from the victim's own
        // clients, or only on one that another store forwards. The background writers do not suffice: after
        // earlier failovers, they may all use the same store.
        let asked = clients.into_iter().map(|mut kv| {
            tokio::spawn(async move {
                let put = PutRequest { key: "asked".into(), ..PutRequest::default() };
                // Ignore the result: the put serves only to trigger the crash point.
                let _ = kv.put(put).await;
            })
        });
        let asked: Vec<_> = asked.collect();
        died(&mut cluster, victim, test);
        for asked in asked {
            asked.await.expect("no panic");
        }
        load.progress(50).await;
    }
    let acknowledged = load.end().await;
    verify(&cluster, &acknowledged).await;
    cluster.equal_hashes().await;
    cluster.kill_and_check();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_that_dies_around_its_append_requests_and_its_answers_loses_nothing() {
    crash_points(&[
        ("crash-before-sending-append-request", true),
        ("crash-after-sending-append-request", true),
        ("crash-before-sending-execute-command-reply", true),
        ("crash-after-sending-execute-command-reply", true),
    ])
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_that_crashes_while_forwarding_or_receiving_loses_nothing() {
    crash_points(&[
        ("crash-before-sending-execute-command-request", false),
        ("crash-after-sending-execute-command-request", false),
        ("crash-after-receiving-append-request-update", false),
    ])
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_store_that_dies_before_activating_a_snapshot_activates_it_at_restart() {
    const TEST: &str = "crash-before-sending-install-snapshot-reply";
    let mut cluster = Cluster::start(2, ALLOWED);
    cluster.leader(&[0, 1]).await;
    let value = "x".repeat(200_000);
    let mut kv = cluster.tenant(0).kv().await;
    let mut last = String::new();
    // Write more than the log retains, so that a new replica needs a snapshot.
    for n in 0..200 {
        last = format!("w/{n:03}");
        let put =
            PutRequest { key: last.clone().into(), value: value.clone().into(), ..PutRequest::default() };
        kv.put(put).await.expect("writes");
    }
    cluster.add(2);
    cluster.spawn_joining(2, &[0]);
    retry("the joiner can be told", || async {
        match failure_test(&cluster, 2, TEST) {
            (Some(0), _) => Ok(()),
            (_, error) => Err(error),
        }
    })
    .await;
    died(&mut cluster, 2, TEST);
    let found = cluster.range(2, &last, false).await;
    assert_eq!(found.kvs.first().map(|kv| kv.value.len()), Some(value.len()));
    cluster.equal_hashes().await;
    cluster.kill_and_check();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_that_stops_its_rpc_is_replaced_and_returns_as_a_follower() {
    let mut cluster = Cluster::start(3, ALLOWED);
    let leader = cluster.leader(&[0, 1, 2]).await;
    let others: Vec<_> = (0..3).filter(|i| *i != leader).collect();
    cluster.put(leader, "w/x", "before").await;
    arm(&cluster, leader, "stop-raft-rpc");
    cluster.put(others[0], "w/x", "meanwhile").await;
    assert_ne!(cluster.leader(&others).await, leader);
    assert!(cluster.runs(leader));
    // A store that drops all Raft messages cannot serve requests, because it is neither a leader nor a
    // follower.
    let mut kv = cluster.tenant(leader).kv().await;
    let mut read = tonic::Request::new(pontoon_proto::etcdserverpb::RangeRequest {
        key: "w/x".into(),
        ..Default::default()
    });
    read.set_timeout(Duration::from_secs(2));
    assert!(kv.range(read).await.is_err(), "a linearizable read without a quorum");
    arm(&cluster, leader, "clear");
    let found = cluster.range(leader, "w/x", false).await;
    assert_eq!(found.kvs[0].value, "meanwhile");
    cluster.put(leader, "w/x", "after").await;
    cluster.equal_hashes().await;
    cluster.kill_and_check();
}

#[tokio::test(flavor = "multi_thread")]
async fn leaderships_are_handed_over_and_elections_held_back_as_asked() {
    let mut cluster = Cluster::start(3, ALLOWED);
    for test in ["transfer-leadership", "transfer-leadership-after-sending-append-request"] {
        let leader = cluster.leader(&[0, 1, 2]).await;
        let others: Vec<_> = (0..3).filter(|i| *i != leader).collect();
        arm(&cluster, leader, test);
        cluster.put(leader, "w/x", test).await;
        retry("somebody else leads", || async {
            let now = cluster.leader(&[0, 1, 2]).await;
            if others.contains(&now) { Ok(()) } else { Err(format!("{test}: store {now}")) }
        })
        .await;
        arm(&cluster, leader, "clear");
    }
    // While neither surviving store sends vote requests, no leader is elected. As soon as one of them sends
    // them again, an election succeeds.
    let leader = cluster.leader(&[0, 1, 2]).await;
    let others: Vec<_> = (0..3).filter(|i| *i != leader).collect();
    for i in &others {
        arm(&cluster, *i, "dont-send-vote-request");
    }
    cluster.kill(leader);
    let mut kv = cluster.tenant(others[0]).kv().await;
    let mut put = tonic::Request::new(PutRequest { key: "w/y".into(), ..PutRequest::default() });
    put.set_timeout(Duration::from_secs(4));
    assert!(kv.put(put).await.is_err(), "there is no leader");
    arm(&cluster, others[1], "clear");
    assert_eq!(cluster.leader(&others).await, others[1]);
    cluster.restart(leader);
    cluster.equal_hashes().await;
    cluster.kill_and_check();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_delayed_election_comes_one_timer_later() {
    const TIMER: Duration = Duration::from_secs(2);
    let mut cluster = Cluster::start(3, &["--enable-failure-injection", "--election-timeout", "2s"]);
    let leader = cluster.leader(&[0, 1, 2]).await;
    let others: Vec<_> = (0..3).filter(|i| *i != leader).collect();
    for i in &others {
        arm(&cluster, *i, "delay-election");
    }
    let killed = Instant::now();
    cluster.kill(leader);
    // Without the injected delay, a leader whose sockets close would be replaced within a quarter of the
    // election timeout.
    cluster.put(others[0], "w/x", "1").await;
    assert!(killed.elapsed() >= TIMER, "{:?}", killed.elapsed());
    cluster.restart(leader);
    cluster.equal_hashes().await;
    cluster.kill_and_check();
}

#[tokio::test(flavor = "multi_thread")]
async fn failure_injection_needs_its_flag() {
    let mut cluster = Cluster::start(1, &[]);
    let (code, error) = failure_test(&cluster, 0, "crash-before-sending-append-request");
    assert_eq!(code, Some(1));
    assert!(error.contains("--enable-failure-injection"), "{error}");
    let (code, error) = failure_test(&cluster, 0, "no-such-test");
    assert!(code == Some(2) && error.contains("stop-raft-rpc"), "{error}");
    cluster.put(0, "w/x", "1").await;
    assert!(cluster.runs(0));
}
