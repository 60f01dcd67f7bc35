//! ovsdb's cluster test scenarios on real processes, under their upstream titles ("OVSDB cluster - ..."). A store dies at a
//! named crash point while a transaction is in flight. The transaction must execute exactly once, whichever store leads next.
//!
//! Upstream skips two kinds of scenario, in which its client repeats a committed transaction. Here writes have idempotency
//! keys.

use std::time::{Duration, Instant};

use pontoon_client::Client;
use pontoon_harness::{ALLOWED, Cluster, Load, Open, all_there, arm, died, once, pontoon_at, retry};
use pontoon_proto::etcdserverpb::kv_client::KvClient;
use pontoon_proto::etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest};
use serde_json::Value;

use Who::{Follower2, Follower3, Leader};

/// Identifies a store by its role at the start of a scenario.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Who {
    Leader,
    Follower2,
    Follower3,
}

/// One crash scenario. The client first sends its transaction to the store `through`. The store `victim` dies
/// at the crash point `point`, and the store `late`, if any, delays its election.
struct Scenario {
    title: &'static str,
    through: Who,
    victim: Who,
    point: &'static str,
    late: Option<Who>,
}

const fn scenario(
    title: &'static str,
    through: Who,
    victim: Who,
    point: &'static str,
    late: Option<Who>,
) -> Scenario {
    Scenario { title, through, victim, point, late }
}

async fn play(scenarios: &[Scenario]) {
    let mut cluster = Cluster::start_open(Open::CrashPoint, 3, ALLOWED);
    cluster.put(0, "warm", "up").await;
    for Scenario { title, through, victim, point, late } in scenarios {
        // A replica that is still catching up forwards the call, and so passes none of the crash points of a relayed command.
        for i in 0..3 {
            cluster.until_readyz(i).await;
        }
        let leader = cluster.leader(&[0, 1, 2]).await;
        let followers: Vec<_> = (0..3).filter(|i| *i != leader).collect();
        let place = |who: Who| match who {
            Leader => leader,
            Follower2 => followers[0],
            Follower3 => followers[1],
        };
        if let Some(late) = late {
            arm(&cluster, place(*late), "delay-election");
        }
        let first = place(*through);
        let mut remotes = vec![cluster.endpoint(first)];
        remotes.extend((0..3).filter(|i| *i != first).map(|i| cluster.endpoint(i)));
        let mut config = cluster.tenant(first).client_config(&remotes);
        config.backoff_max = Duration::from_secs(1);
        let keyspace = Client::new(config).expect("a client").default_keyspace();
        keyspace.put("first", "of these").await.expect("a session with the store that is meant");
        arm(&cluster, place(*victim), point);
        let answer = keyspace.txn(once(title)).await.unwrap_or_else(|e| panic!("{title}: {e}"));
        assert!(answer.succeeded, "{title}: another attempt of the same transaction was executed before");
        if point.starts_with("crash") {
            died(&mut cluster, place(*victim), point);
        }
        for i in 0..3 {
            if Some(i) != late.map(place) && (i != place(*victim) || point.starts_with("crash")) {
                continue;
            }
            arm(&cluster, i, "clear");
        }
        for i in 0..3 {
            let found = cluster.range(i, title, false).await;
            let versions: Vec<_> = found.kvs.iter().map(|kv| kv.version).collect();
            assert_eq!(versions, [1], "{title}: on store {i}");
        }
    }
    cluster.equal_hashes().await;
    cluster.kill_and_check();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_txn_on_follower_2_while_the_leader_crashes_is_done_once() {
    let mut scenarios = Vec::new();
    for point in [
        "crash-before-sending-append-request",
        "crash-before-sending-execute-command-reply",
        "crash-after-sending-execute-command-reply",
    ] {
        let titles = match point {
            "crash-before-sending-append-request" => [
                "txn on follower-2, leader crash before sending appendReq, follower-2 becomes leader",
                "txn on follower-2, leader crash before sending appendReq, follower-3 becomes leader",
            ],
            "crash-before-sending-execute-command-reply" => [
                "txn on follower-2, leader crash before sending execRep, follower-2 becomes leader",
                "txn on follower-2, leader crash before sending execRep, follower-3 becomes leader",
            ],
            _ => [
                "txn on follower-2, leader crash after sending execRep, follower-2 becomes leader",
                "txn on follower-2, leader crash after sending execRep, follower-3 becomes leader",
            ],
        };
        scenarios.push(scenario(titles[0], Follower2, Leader, point, Some(Follower3)));
        scenarios.push(scenario(titles[1], Follower2, Leader, point, Some(Follower2)));
    }
    play(&scenarios).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_txn_on_the_leader_while_it_crashes_or_hands_over_is_done_once() {
    let (before, after) = ("crash-before-sending-append-request", "crash-after-sending-append-request");
    let hands_over = "transfer-leadership-after-sending-append-request";
    play(&[
        scenario(
            "txn on leader, leader crash before sending appendReq, follower-2 becomes leader",
            Leader,
            Leader,
            before,
            Some(Follower3),
        ),
        scenario(
            "txn on leader, leader crash before sending appendReq, follower-3 becomes leader",
            Leader,
            Leader,
            before,
            Some(Follower2),
        ),
        scenario(
            "txn on leader, leader crash after sending appendReq, follower-2 becomes leader",
            Leader,
            Leader,
            after,
            Some(Follower3),
        ),
        scenario(
            "txn on leader, leader crash after sending appendReq, follower-3 becomes leader",
            Leader,
            Leader,
            after,
            Some(Follower2),
        ),
        scenario(
            "txn on leader, leader transfers leadership after sending appendReq",
            Leader,
            Leader,
            hands_over,
            None,
        ),
    ])
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_txn_while_a_follower_crashes_is_done_once() {
    let (before, after) =
        ("crash-before-sending-execute-command-request", "crash-after-sending-execute-command-request");
    let received = "crash-after-receiving-append-request-update";
    play(&[
        scenario(
            "txn on follower-2, follower-2 crash before sending execReq",
            Follower2,
            Follower2,
            before,
            None,
        ),
        scenario(
            "txn on follower-2, follower-2 crash after sending execReq",
            Follower2,
            Follower2,
            after,
            None,
        ),
        scenario(
            "txn on leader, follower-2 crash after receiving appendReq for the update",
            Leader,
            Follower2,
            received,
            None,
        ),
        scenario(
            "txn on follower-2, follower-3 crash after receiving appendReq for the update",
            Follower2,
            Follower3,
            received,
            None,
        ),
    ])
    .await;
}

/// Returns each given store's status of the group `default`.
fn statuses(cluster: &Cluster, stores: &[usize]) -> Vec<Value> {
    let status = |i: &usize| {
        let (code, out, err) = pontoon_at(cluster, *i, &["status", "--group", "default", "--output", "json"]);
        assert_eq!(code, Some(0), "{err}");
        serde_json::from_str(&out).expect("JSON")
    };
    stores.iter().map(status).collect()
}

/// Waits until all stores agree on one leader, in one term, and follow it.
async fn agreed(cluster: &Cluster) -> u64 {
    retry("one leader, one term, all in touch", || async {
        let all = statuses(cluster, &[0, 1, 2]);
        let same = |field: &str| all.iter().all(|s| s[field] == all[0][field]);
        let roles = |role: &str| all.iter().filter(|s| s["role"] == role).count();
        if same("term") && same("leader") && (roles("leader"), roles("follower")) == (1, 2) {
            Ok(all[0]["term"].as_u64().expect("a number"))
        } else {
            Err(format!("{all:?}"))
        }
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn competing_candidates() {
    let mut cluster = Cluster::start(3, ALLOWED);
    let leader = cluster.leader(&[0, 1, 2]).await;
    let followers: Vec<_> = (0..3).filter(|i| *i != leader).collect();
    arm(&cluster, followers[0], "dont-send-vote-request");
    arm(&cluster, followers[1], "delay-election");
    cluster.kill(leader);
    cluster.restart(leader);
    cluster.put(followers[0], "w/x", "1").await;
    for i in followers {
        arm(&cluster, i, "clear");
    }
    agreed(&cluster).await;
    cluster.equal_hashes().await;
    cluster.kill_and_check();
}

#[tokio::test(flavor = "multi_thread")]
async fn disruptive_server() {
    let cluster = Cluster::start(3, ALLOWED);
    cluster.put(0, "w/x", "1").await;
    let term = agreed(&cluster).await;
    let leader = cluster.leader(&[0, 1, 2]).await;
    let follower = (leader + 1) % 3;
    arm(&cluster, follower, "stop-raft-rpc");
    retry("it has lost its leader, and asks for votes in vain", || async {
        // A quiesced replica has no timers. The follower misses the leader's write, so a read must wake it.
        cluster.put(leader, "w/x", "2").await;
        let (mut kv, read) =
            (cluster.kv(follower).await, RangeRequest { key: "w/x".into(), ..RangeRequest::default() });
        let read = tokio::time::timeout(Duration::from_millis(200), kv.range(read)).await;
        assert!(!matches!(read, Ok(Ok(_))), "it has confirmed a read without its leader");
        let status = statuses(&cluster, &[follower]).remove(0);
        if status["leader"].is_null() { Ok(()) } else { Err(status.to_string()) }
    })
    .await;
    arm(&cluster, follower, "clear");
    assert_eq!(agreed(&cluster).await, term, "it came back as a follower, and deposed nobody");
    assert_eq!(cluster.leader(&[0, 1, 2]).await, leader);
    cluster.equal_hashes().await;
    cluster.kill_and_check();
}

/// The second half of ovsdb's "disruptive server" scenario: a follower was paused and missed its leader's
/// heartbeats, although the network was fine.
#[tokio::test(flavor = "multi_thread")]
async fn disruptive_server_that_slept() {
    // Keep the election timeout long enough for a loaded machine. Otherwise late heartbeats could cause a
    // legitimate election and fail the test.
    let cluster = Cluster::start(3, &["--enable-failure-injection", "--election-timeout", "500ms"]);
    cluster.put(0, "w/x", "1").await;
    let term = agreed(&cluster).await;
    let leader = cluster.leader(&[0, 1, 2]).await;
    let follower = (leader + 1) % 3;
    for n in 0..3 {
        // When the follower resumes, its election timer has expired, but the leader is still alive.
        cluster.signal(follower, "STOP");
        // Slow puts must not lengthen the pause. After a longer one the links are down, which can move the leadership.
        let resume_at = Instant::now() + Duration::from_millis(1500);
        while Instant::now() < resume_at {
            cluster.put(leader, "w/x", &format!("{n}")).await;
            tokio::time::sleep(Duration::from_millis(150)).await;
        }
        cluster.signal(follower, "CONT");
        cluster.put(follower, "w/y", &format!("{n}")).await;
    }
    assert_eq!(agreed(&cluster).await, term, "it deposed nobody");
    assert_eq!(cluster.leader(&[0, 1, 2]).await, leader);
    cluster.equal_hashes().await;
    cluster.kill_and_check();
}

/// The store that is asked to lead may lack the last entries and lose its first election. It must then
/// campaign again.
#[tokio::test(flavor = "multi_thread")]
async fn take_leadership_succeeds_under_write_load() {
    let cluster = Cluster::start(3, &[]);
    let mut writers = tokio::task::JoinSet::new();
    for writer in 0..8 {
        let mut kv = KvClient::new(cluster.channel(writer % 3).await);
        let put = PutRequest {
            key: format!("writer {writer}").into(),
            value: vec![b'x'; 16 << 10].into(),
            ..Default::default()
        };
        writers.spawn(async move {
            loop {
                let _ = kv.put(put.clone()).await;
            }
        });
    }
    for n in 0..12 {
        let (code, _, error) = pontoon_at(&cluster, n % 3, &["take-leadership", "default"]);
        assert_eq!(code, Some(0), "{error}");
    }
    writers.shutdown().await;
    cluster.kill_and_check();
}

#[tokio::test(flavor = "multi_thread")]
async fn disruptive_server_with_the_old_term_and_outdated_log() {
    let mut cluster = Cluster::start(3, ALLOWED);
    cluster.put(0, "w/x", "1").await;
    agreed(&cluster).await;
    cluster.kill(2);
    // While store 2 is down, leadership transfers advance the other stores to a later term and a longer log.
    for i in [0, 1, 0] {
        retry("leadership moves", || async {
            match pontoon_at(&cluster, i, &["take-leadership", "default"]) {
                (Some(0), ..) => Ok(()),
                (_, _, err) => Err(err),
            }
        })
        .await;
        cluster.put(i, "w/x", "2").await;
    }
    let term = statuses(&cluster, &[0])[0]["term"].as_u64().expect("a number");
    for i in [0, 1] {
        cluster.kill(i);
    }
    // Delay the elections of the up-to-date stores, so that the lagging store campaigns first.
    cluster.extra_mut().extend(["--failure-test", "delay-election"].map(str::to_owned));
    for i in [0, 1] {
        cluster.spawn(i);
    }
    cluster.extra_mut().truncate(ALLOWED.len());
    cluster.spawn(2);
    for i in 0..3 {
        cluster.wait_ready(i);
    }
    let elected = agreed(&cluster).await;
    assert_eq!(elected, term + 1, "one election was enough: it never got so far as to raise the term");
    assert_ne!(cluster.leader(&[0, 1, 2]).await, 2);
    for i in [0, 1] {
        arm(&cluster, i, "clear");
    }
    let found = cluster.range(2, "w/x", false).await;
    assert_eq!(found.kvs[0].value, "2");
    cluster.equal_hashes().await;
    cluster.kill_and_check();
}

/// Leaders keep transferring leadership while stores join, so most joins start under one leader and finish under another.
#[tokio::test(flavor = "multi_thread")]
async fn leadership_change_before_replication_while_joining() {
    let mut cluster = Cluster::new(1, ALLOWED).in_separate_zones().started();
    cluster.put(0, "w/x", "1").await;
    for i in 1..5 {
        let term = |cluster: &Cluster| statuses(cluster, &[0])[0]["term"].as_u64().expect("a number");
        let before = term(&cluster);
        for member in 0..i {
            arm(&cluster, member, "transfer-leadership");
        }
        cluster.add(i);
        let via: Vec<_> = (0..i).collect();
        cluster.spawn_joining(i, &via);
        if i > 1 {
            retry("leaders come and go", || async {
                let after = term(&cluster);
                if after > before + 2 { Ok(()) } else { Err(after.to_string()) }
            })
            .await;
        }
        for member in 0..i {
            arm(&cluster, member, "clear");
        }
        cluster.wait_ready(i);
    }
    five_voters(&cluster).await;
    cluster.put(4, "w/x", "2").await;
    cluster.equal_hashes().await;
    cluster.kill_and_check();
}

/// ovsdb's 3- and 5-server torture test: kills and restarts the leader and followers, then removes the same
/// stores and adds them again.
async fn torture(n: usize) {
    let mut cluster = Cluster::new(n, &["--election-timeout", "500ms"]).in_separate_zones().started();
    let mut there: Vec<_> = (0..n).collect();
    let load = Load::start(&cluster, 10).await;
    load.progress(50).await;
    let leader = cluster.leader(&there).await;
    let victims: Vec<_> = [leader]
        .into_iter()
        .chain(there.clone().into_iter().filter(|i| *i != leader))
        .take(pontoon_testing::variant(2, n))
        .collect();
    for victim in &victims {
        cluster.kill(*victim);
        load.progress(30).await;
        cluster.restart(*victim);
        load.progress(10).await;
    }
    // A restarted store knows its peers from the start, so it must never have refused a peer's connection as
    // coming from an unknown store.
    for store in &there {
        assert!(!cluster.log(*store).contains("REFUSAL_UNKNOWN_STORE"), "{}", cluster.log(*store));
    }
    // The victim leaves, and rejoins with a new directory.
    for victim in victims {
        let asked = ["leave", "--wait", "60s"];
        let (code, _, err) = pontoon_at(&cluster, victim, &asked);
        assert_eq!(code, Some(0), "{err}");
        assert_eq!(cluster.wait_exit(victim), Some(0), "{}", cluster.log(victim));
        there.retain(|i| *i != victim);
        let new = cluster.stores.len();
        cluster.add(new);
        cluster.spawn_joining(new, &there);
        cluster.wait_ready(new);
        there.push(new);
        // The writers know only the addresses of the initial stores, so they make progress only while one of
        // those remains.
        if there.iter().any(|i| *i < n) {
            load.progress(10).await;
        }
    }
    let acknowledged = load.end().await;
    all_there(&cluster, &there, &acknowledged).await;
    cluster.equal_hashes_of(&there).await;
    cluster.kill_and_check_of(&there);
}

#[tokio::test(flavor = "multi_thread")]
async fn three_server_torture_test() {
    torture(3).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn five_server_torture_test() {
    torture(5).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn leadership_change_after_replication_while_joining() {
    let mut cluster = Cluster::new(1, ALLOWED).in_separate_zones().started();
    cluster.put(0, "w/x", "1").await;
    for i in 1..5 {
        for member in 0..i {
            arm(&cluster, member, "transfer-leadership-after-sending-append-request");
        }
        cluster.add(i);
        let via: Vec<_> = (0..i).collect();
        cluster.spawn_joining(i, &via);
        cluster.wait_ready(i);
    }
    for member in 0..5 {
        arm(&cluster, member, "clear");
    }
    five_voters(&cluster).await;
    cluster.put(4, "w/x", "2").await;
    cluster.equal_hashes().await;
    cluster.kill_and_check();
}

async fn five_voters(cluster: &Cluster) {
    retry("five voters", || async {
        let (_, out, _) = pontoon_at(cluster, 0, &["status", "--group", "default", "--output", "json"]);
        let status: Value = serde_json::from_str(&out).map_err(|e| e.to_string())?;
        let servers = status["servers"].as_array().ok_or("no servers")?;
        let stable = servers.iter().filter(|s| s["role"] == "voter" && s["phase"] == "stable").count();
        if stable == 5 { Ok(()) } else { Err(out) }
    })
    .await;
}

const DISCONNECTED: &str = "disconnected from the cluster (election timeout)";

/// Waits until a store reports that it is disconnected from its cluster, and checks that the status does not flap.
async fn stays_disconnected(cluster: &Cluster, i: usize) {
    let status = || statuses(cluster, &[i]).remove(0)["status"].clone();
    retry("it is disconnected", || async {
        // A quiesced group would not notice the failure, so wake it.
        let (_, _, _) = pontoon_at(cluster, i, &["take-leadership", "default", "--timeout", "100ms"]);
        let now = status();
        if now == DISCONNECTED { Ok(()) } else { Err(now.to_string()) }
    })
    .await;
    // Check that the store keeps reporting that it is disconnected, for several election timeouts.
    for _ in 0..40 {
        assert_eq!(status(), DISCONNECTED, "no flicker");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn follower_disconnect_from_cluster_and_initial_status_should_be_disconnected() {
    let mut cluster = Cluster::start(3, &[]);
    let leader = cluster.leader(&[0, 1, 2]).await;
    let followers: Vec<_> = (0..3).filter(|i| *i != leader).collect();
    // Kill one follower and then the leader, which leaves the other follower alone.
    cluster.kill(followers[1]);
    cluster.kill(leader);
    stays_disconnected(&cluster, followers[0]).await;
    // Stop the last store too, and restart it alone. It must never report that it is connected to the
    // cluster.
    cluster.kill(followers[0]);
    cluster.spawn(followers[0]);
    cluster.wait_ready(followers[0]);
    stays_disconnected(&cluster, followers[0]).await;
    cluster.restart(leader);
    cluster.put(followers[0], "w/x", "1").await;
    cluster.restart(followers[1]);
    agreed(&cluster).await;
    cluster.kill_and_check();
}

#[tokio::test(flavor = "multi_thread")]
async fn leader_disconnect_from_cluster_check_flapping() {
    let mut cluster = Cluster::start(5, &[]);
    let leader = cluster.leader(&[0, 1, 2, 3, 4]).await;
    cluster.put(leader, "w/x", "1").await;
    let majority: Vec<_> = (0..5).filter(|i| *i != leader).take(3).collect();
    for i in &majority {
        cluster.kill(*i);
    }
    stays_disconnected(&cluster, leader).await;
    for i in majority {
        cluster.restart(i);
    }
    cluster.put(leader, "w/x", "2").await;
    cluster.equal_hashes().await;
    cluster.kill_and_check();
}

#[tokio::test(flavor = "multi_thread")]
async fn install_snapshot_rpc() {
    let mut cluster = Cluster::start(3, &[]);
    let leader = cluster.leader(&[0, 1, 2]).await;
    let follower = (leader + 1) % 3;
    let value = "x".repeat(500_000);
    let kv = cluster.kv(leader).await;
    let write = async |key: String, value: String| {
        retry("put", || {
            let mut kv = kv.clone();
            let put =
                PutRequest { key: key.clone().into(), value: value.clone().into(), ..Default::default() };
            async move { kv.put(put).await.map_err(|e| e.to_string()) }
        })
        .await;
    };
    for n in 0..20 {
        write(format!("w/{n:03}"), "before".to_owned()).await;
    }
    cluster.equal_hashes().await;
    cluster.kill(follower);
    let mut delete = cluster.kv(leader).await;
    let range = DeleteRangeRequest { key: "w/".into(), range_end: "w0".into(), prev_kv: false };
    delete.delete_range(range).await.expect("deletes");
    // Write more than the 64 MiB of log that the leader retains for an absent follower.
    for n in 0..180 {
        write(format!("w/{:03}", n % 30), value.clone()).await;
    }
    cluster.restart(follower);
    // Send a transaction through the follower, which evaluates it against the snapshot that it received.
    let mut through = cluster.kv(follower).await;
    let answer = retry("txn", || {
        let mut through = through.clone();
        async move { through.txn(once("after")).await.map_err(|e| e.to_string()) }
    });
    let _ = answer.await;
    let found = through.range(RangeRequest {
        key: "w/".into(),
        range_end: "w0".into(),
        count_only: true,
        ..Default::default()
    });
    assert_eq!(found.await.expect("reads").into_inner().count, 30);
    cluster.equal_hashes().await;
    assert!(cluster.log(leader).contains("sends a snapshot"), "the follower came back too early");
    cluster.kill_and_check();
}
