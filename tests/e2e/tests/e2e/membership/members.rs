//! Membership changes under write load: stores join, leave, are kicked and are replaced. No acknowledged write may be lost.

use std::path::Path;
use std::time::Duration;

use pontoon_harness::{
    Cli, Cluster, Load, Process, addressed, all_there, etcdctl, in_touch, retry, states, until, voters,
};
use pontoon_proto::etcdserverpb::PutRequest;
use serde_json::Value;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

/// The error line of a command that must fail.
fn refused(cluster: &Cluster, asked: usize, args: &[&str]) -> String {
    let output = cluster.cli(asked).output(args);
    assert!(!output.status.success(), "{args:?} works");
    String::from_utf8_lossy(&output.stderr).into_owned()
}

fn text(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}

fn names(n: std::ops::RangeInclusive<usize>) -> Vec<String> {
    n.map(|i| format!("n{i}")).collect()
}

fn is_empty(dir: &Path) -> bool {
    std::fs::read_dir(dir).map(|mut d| d.next().is_none()).unwrap_or(true)
}

/// Writes to each keyspace through each given store, without pauses or retries. Returns the first failure.
async fn write_through(
    cluster: &Cluster,
    stores: &[usize],
    keyspaces: usize,
    stop: &CancellationToken,
) -> JoinSet<Result<(), String>> {
    let mut writers = JoinSet::new();
    for (n, i) in (0..keyspaces).flat_map(|n| stores.iter().map(move |i| (n, *i))) {
        let kv = cluster.kv(i).await;
        for _ in 0..3 {
            let (mut kv, stop, name) = (kv.clone(), stop.clone(), format!("k{n}"));
            writers.spawn(async move {
                while !stop.is_cancelled() {
                    let put = PutRequest { key: "k".into(), ..PutRequest::default() };
                    if let Err(status) = kv.put(addressed(put, &name)).await {
                        return Err(format!("{name} through n{}: {status:?}", i + 1));
                    }
                }
                Ok(())
            });
        }
    }
    writers
}

/// A write may be in flight through a store that loses its replica of the keyspace, and so never sees the
/// write commit. The write must still succeed.
#[tokio::test(flavor = "multi_thread")]
async fn writes_do_not_fail_while_replicas_move() {
    const KEYSPACES: usize = 12;
    let mut cluster = Cluster::new(3, &[]).in_separate_zones().started();
    for n in 0..KEYSPACES {
        cluster.cli(0).json(&["keyspace", "create", &format!("k{n}")]);
    }
    let rests =
        |cluster: &Cluster| cluster.cli(1).json(&["moves"])["moves"].as_array().is_some_and(Vec::is_empty);
    let stop = [CancellationToken::new(), CancellationToken::new()];
    let mut first = write_through(&cluster, &[0], KEYSPACES, &stop[0]).await;
    let mut others = write_through(&cluster, &[1, 2], KEYSPACES, &stop[1]).await;
    cluster.add(3);
    cluster.spawn_joining(3, &[0]);
    cluster.wait_ready(3);
    until("the new store has its share", || {
        let stores = cluster.cli(1).json(&["store", "list"]);
        let share = stores["stores"][3]["replicas"].as_u64().expect("a count");
        share >= 3 * KEYSPACES as u64 / 4 && rests(&cluster)
    })
    .await;
    stop[0].cancel();
    while let Some(writer) = first.join_next().await {
        assert_eq!(writer.expect("no panic"), Ok(()));
    }
    cluster.cli(1).json(&["kick", "n1"]);
    until("the first store is gone", || states(&cluster, 1).len() == 3 && rests(&cluster)).await;
    stop[1].cancel();
    while let Some(writer) = others.join_next().await {
        assert_eq!(writer.expect("no panic"), Ok(()));
    }
    cluster.wait_exit(0);
    cluster.kill_and_check_of(&[1, 2, 3]);
}

/// A store follows the registry late while it destroys a replica, so it keeps using one that is marked for removal.
#[tokio::test(flavor = "multi_thread")]
async fn a_replica_is_not_removed_while_its_store_writes_through_it() {
    let cluster = Cluster::new(4, &[]).in_separate_zones().started();
    cluster.cli(0).json(&["keyspace", "create", "k0"]);
    cluster.cli(0).json(&["keyspace", "create", "deleted", "--replicas=4"]);
    let (all, before) = (names(1..=4), voters(&cluster, 0, "k0"));
    let [from, to] =
        [true, false].map(|has| all.iter().position(|it| before.contains(it) == has).expect("a store"));
    cluster.catch_up(from, "deleted").await;
    crate::storage::damage::hang_checkpoints(cluster.data_dir(from)).await;
    let begin = |args: &[&str]| {
        Process::spawn(cluster.command().args(args).args(["--endpoints", &cluster.endpoint(to)]))
            .expect("starts")
    };
    let _deletion = begin(&["keyspace", "delete", "deleted", "--yes", "--grace=0"]);
    until("the store is stuck", || cluster.log(from).contains("destroying a deleted group")).await;
    let stop = CancellationToken::new();
    let writers = write_through(&cluster, &[from], 1, &stop).await;
    let _move = begin(&["keyspace", "move", "k0", "--from", &all[from], "--to", &all[to]]);
    // The target cannot report on the group until it has opened its replica.
    let stays = (0..4).find(|at| ![from, to].contains(at)).expect("there are four stores");
    until("the new replica votes", || voters(&cluster, stays, "k0").contains(&all[to])).await;
    tokio::time::sleep(Duration::from_secs(3)).await;
    let members =
        || cluster.cli(stays).json(&["status", "--group", "k0"])["servers"].as_array().map(Vec::len);
    assert_eq!(members(), Some(4), "the old replica was removed while it was in use");
    stop.cancel();
    assert_eq!(writers.join_all().await, [Ok(()), Ok(()), Ok(())]);
    until("the old replica is removed", || members() == Some(3)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_leader_and_a_follower_leave_and_never_come_back() {
    let mut cluster = Cluster::start(3, &["--election-timeout", "500ms"]);
    let load = Load::start(&cluster, 2).await;
    load.progress(50).await;
    for remaining in [3, 2] {
        let there: Vec<_> = (0..3).filter(|i| cluster.runs(*i)).collect();
        assert_eq!(there.len(), remaining);
        let leader = cluster.leader(&there).await;
        // The leader leaves first, then a follower.
        let goes =
            if remaining == 3 { leader } else { there.into_iter().find(|i| *i != leader).expect("two") };
        let left = cluster.cli(goes).json(&["leave"]);
        assert_eq!(
            (text(&left["name"]), text(&left["state"])),
            (cluster.stores[goes].name.clone(), "left".to_owned())
        );
        assert_eq!(cluster.wait_exit(goes), Some(0), "{}", cluster.log(goes));
        let inspected = Cli::default().output(&[
            "inspect",
            "--output",
            "json",
            &cluster.data_dir(goes).display().to_string(),
        ]);
        let inspected: Value = serde_json::from_slice(&inspected.stdout).expect("JSON");
        assert_eq!(inspected["state"], "left");
        cluster.spawn(goes);
        assert_eq!(cluster.wait_exit(goes), Some(2), "it starts again");
        let log = cluster.log(goes);
        let last = log.lines().last().unwrap_or_default();
        assert!(last.contains("has left the cluster") && last.contains("never comes back"), "{last}");
    }
    let last = (0..3).find(|i| cluster.runs(*i)).expect("one is left");
    let error = refused(&cluster, last, &["leave"]);
    assert!(error.contains("last one"), "{error}");
    // Writes through the stores that left have failed, but the last store must have every acknowledged write.
    let acknowledged = load.end().await;
    all_there(&cluster, &[last], &acknowledged).await;
    assert_eq!(states(&cluster, last).len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_store_that_dies_while_a_replica_catches_up_on_it_can_be_kicked() {
    let mut cluster = Cluster::start(3, &["--enable-failure-injection"]);
    // With a single replica, the leader cannot change. A new leader would forget the pending catch-up.
    cluster.cli(0).json(&["keyspace", "create", "one", "--replicas", "1"]);
    let one = cluster.cli(0).json(&["keyspace", "describe", "one"])["replicas"][0].clone();
    let holder = (0..3).find(|i| cluster.cli(*i).json(&["sid"])["store"] == one).expect("one of them");
    let target = (holder + 1) % 3;
    let name = cluster.stores[target].name.clone();
    assert!(cluster.cli(target).output(&["failure-test", "stop-raft-rpc"]).status.success());
    until("the new replica is catching up", || {
        // The move cannot finish, so the command times out.
        let mut command = cluster.command();
        command.args(["keyspace", "move", "one", "--to", &name, "--timeout=1s"]);
        let mut moving = command.args(["--endpoints", &cluster.endpoint(holder)]).spawn().expect("runs");
        std::thread::sleep(Duration::from_secs(1));
        let _ = (moving.kill(), moving.wait());
        cluster.cli(holder).json(&["status", "--group", "one"]).to_string().contains("catch-up")
    })
    .await;
    cluster.kill(target);
    assert_eq!(cluster.cli(holder).json(&["kick", &name, "--wait", "60s"])["state"], "kicked");
    assert_eq!(
        cluster.cli(holder).json(&["keyspace", "describe", "one"])["replicas"],
        Value::Array(vec![one])
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dead_store_is_kicked_and_replaced_by_a_new_directory() {
    let mut cluster = Cluster::start(3, &["--election-timeout", "500ms"]);
    // When its only store dies, this keyspace has no quorum, so its replica cannot be removed.
    cluster.cli(0).json(&["keyspace", "create", "one", "--replicas", "1"]);
    let one = cluster.cli(0).json(&["keyspace", "describe", "one"])["replicas"][0].clone();
    let load = Load::start(&cluster, 2).await;
    load.progress(50).await;
    let ids: Vec<_> = (0..3).map(|i| cluster.cli(i).json(&["sid"])["store"].clone()).collect();
    let victim = (0..3).find(|i| ids[*i] == one).expect("one of them");
    let others: Vec<_> = (0..3).filter(|i| *i != victim).collect();
    cluster.kill(victim);
    let old = cluster.beside("old");
    std::fs::rename(cluster.data_dir(victim), &old).expect("moved away");
    let name = cluster.stores[victim].name.clone();
    // A new store with the same name and address waits until the dead one is removed, and logs the reason.
    cluster.spawn_joining(victim, &others);
    until("the joiner says what is in its way", || cluster.log(victim).contains("remove that store")).await;
    let kicked = cluster.cli(others[0]).json(&["kick", &name, "--detach"]);
    assert_eq!(kicked["state"], "leaving");
    cluster.wait_ready(victim);
    // The store cannot be removed while it holds the keyspace without a quorum, until that keyspace is
    // deleted.
    let error = refused(&cluster, others[0], &["kick", &text(&ids[victim]), "--wait", "2s"]);
    assert!(error.contains("still has 1 replicas"), "{error}");
    let id = text(&cluster.cli(others[0]).json(&["keyspace", "describe", "one"])["id"]);
    cluster.cli(others[0]).json(&["keyspace", "delete", "one", "--id", &id]);
    assert_eq!(cluster.cli(others[0]).json(&["kick", &text(&ids[victim])])["state"], "kicked");
    load.progress(50).await;
    until("all are members", || states(&cluster, others[1]).values().filter(|s| *s == "member").count() == 3)
        .await;
    until("default is on three stores again", || voters(&cluster, others[0], "default") == names(1..=3))
        .await;
    let acknowledged = load.end().await;
    all_there(&cluster, &[0, 1, 2], &acknowledged).await;
    cluster.equal_hashes().await;
    // A process started on the kicked store's old data directory learns that it was removed, although the
    // store's former address now belongs to its replacement.
    let mut back = cluster.spawn_elsewhere(&old);
    assert_eq!(back.wait_exit(), Some(2), "{}", back.log());
    assert!(back.log().contains("kicked"), "{}", back.log());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_store_that_runs_is_kicked_by_its_address_and_stops() {
    let mut cluster = Cluster::start(3, &["--election-timeout", "500ms"]);
    let load = Load::start(&cluster, 2).await;
    load.progress(20).await;
    let victim = cluster.leader(&[0, 1, 2]).await;
    let others: Vec<_> = (0..3).filter(|i| *i != victim).collect();
    let error = refused(&cluster, others[0], &["kick", "nobody"]);
    assert!(error.contains("there is no store"), "{error}");
    let address = format!("127.0.0.1:{}", cluster.stores[victim].peer);
    assert_eq!(cluster.cli(others[0]).json(&["kick", &address])["state"], "kicked");
    assert_eq!(cluster.wait_exit(victim), Some(2), "{}", cluster.log(victim));
    cluster.spawn(victim);
    assert_eq!(cluster.wait_exit(victim), Some(2), "it starts again");
    // Kicking the same store again has no further effect.
    let name = cluster.stores[victim].name.clone();
    assert_eq!(cluster.cli(others[1]).json(&["kick", &name])["state"], "kicked");
    let acknowledged = load.end().await;
    all_there(&cluster, &others, &acknowledged).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_joiner_that_is_killed_again_and_again_joins() {
    let mut cluster = Cluster::new(3, &["--election-timeout", "500ms"]).in_separate_zones().started();
    let load = Load::start(&cluster, 2).await;
    load.progress(50).await;
    cluster.add(3);
    // Kill the joiner in different phases: while it requests to join, when it is admitted, and while it catches up.
    for delay_ms in [5, 60, 130, 250, 400] {
        cluster.spawn_joining(3, &[1]);
        tokio::time::sleep(Duration::from_millis(delay_ms)).await;
        cluster.kill(3);
    }
    cluster.spawn_joining(3, &[1]);
    cluster.wait_ready(3);
    until("default has the new store", || voters(&cluster, 0, "default") == names(1..=4)).await;
    assert_eq!(states(&cluster, 0).len(), 4, "it was let in once");
    let acknowledged = load.end().await;
    all_there(&cluster, &[0, 1, 2, 3], &acknowledged).await;
    cluster.equal_hashes().await;
    // Having joined, the store restarts like any other.
    cluster.kill(3);
    cluster.restart(3);
    all_there(&cluster, &[3], &acknowledged).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_leader_of_the_meta_group_dies_in_the_midst_of_moves() {
    let mut cluster = Cluster::new(4, &["--election-timeout", "500ms"]).in_separate_zones().started();
    for i in 0..12 {
        cluster.cli(0).json(&["keyspace", "create", &format!("k{i}"), "--replicas", "3"]);
    }
    let load = Load::start(&cluster, 2).await;
    load.progress(20).await;
    cluster.add(4);
    cluster.spawn_joining(4, &[0]);
    cluster.wait_ready(4);
    // Store 3 must survive to finish its leave, so another store has to be the leader.
    let ids = [0, 1, 2, 4].map(|i| (i, cluster.cli(i).json(&["sid"])["store"].clone()));
    until("store 1 leads", || cluster.cli(1).output(&["take-leadership", "meta"]).status.success()).await;
    assert_eq!(cluster.cli(3).json(&["leave", "--detach"])["state"], "leaving");
    let mut leader = None;
    until("replicas move under a leader that stays", || {
        let is_moving =
            cluster.cli(0).json(&["moves"])["moves"].as_array().is_some_and(|moves| !moves.is_empty());
        let meta = cluster.cli(0).json(&["status", "--group", "meta"]);
        leader = ids.iter().find(|(_, id)| *id == meta["leader"]).map(|(i, _)| *i);
        is_moving && leader.is_some()
    })
    .await;
    let leader = leader.expect("a leader");
    cluster.kill(leader);
    assert!(cluster.runs(3), "the leave ended before the leader died");
    load.progress(10).await;
    cluster.restart(leader);
    assert_eq!(cluster.wait_exit(3), Some(0), "{}", cluster.log(3));
    until("store 1 has applied the removal", || states(&cluster, 1).len() == 4).await;
    // The planner may begin another move after a moment without any.
    retry("settled and balanced replicas", || async {
        let list =
            |args: &[&str], field: &str| cluster.cli(1).json(args)[field].as_array().expect("a list").clone();
        let (stores, keyspaces) =
            (list(&["store", "list"], "stores"), list(&["keyspace", "list"], "keyspaces"));
        let mut loads: Vec<_> = stores.iter().map(|it| it["replicas"].as_u64().expect("a number")).collect();
        loads.sort_unstable();
        let is_complete = |keyspace: &Value| {
            let wanted = keyspace["replicas_wanted"].as_u64().map(|n| n.min(4) as usize);
            keyspace["replicas"].as_array().map(Vec::len) == wanted
        };
        let is_balanced = matches!(loads[..], [least, _, _, most] if most - least <= 1);
        let is_settled = keyspaces.iter().all(is_complete) && list(&["moves"], "moves").is_empty();
        if is_balanced && is_settled { Ok(()) } else { Err(format!("{loads:?} {keyspaces:?}")) }
    })
    .await;
    let acknowledged = load.end().await;
    all_there(&cluster, &[0, 1, 2, 4], &acknowledged).await;
}

/// A port of ovsdb's test "leaving the cluster with some servers down".
#[tokio::test(flavor = "multi_thread")]
async fn leaving_the_cluster_with_some_servers_down() {
    let mut cluster = Cluster::new(5, &["--election-timeout", "500ms"]).in_separate_zones().started();
    cluster.put(0, "w/before", "1").await;
    cluster.kill(3);
    cluster.kill(4);
    // Three of five stores are up. Removing one of them would leave two of four, below the quorum of three.
    until("the dead are missed", || in_touch(&cluster, 0) == 3 && in_touch(&cluster, 2) == 3).await;
    for refused in [refused(&cluster, 2, &["leave"]), refused(&cluster, 0, &["kick", "n3"])] {
        assert!(refused.contains("2 of 4 voters of the group meta would be reachable"), "{refused}");
    }
    assert_eq!(states(&cluster, 0).get("n3").map(String::as_str), Some("member"));
    cluster.put(0, "w/refused", "2").await;
    cluster.restart(3);
    until("one of them is back", || in_touch(&cluster, 2) == 4).await;
    assert_eq!(cluster.cli(2).json(&["leave"])["state"], "left");
    assert_eq!(cluster.wait_exit(2), Some(0), "{}", cluster.log(2));
    assert_eq!(cluster.cli(3).json(&["leave"])["state"], "left");
    assert_eq!(cluster.wait_exit(3), Some(0), "{}", cluster.log(3));
    // Two of the three remaining stores are up. The third can be kicked although it is down.
    assert_eq!(cluster.cli(0).json(&["kick", "n5"])["state"], "kicked");
    cluster.put(1, "w/after", "3").await;
    assert_eq!(cluster.range(1, "w/", false).await.kvs.len(), 3);
    cluster.spawn(4);
    assert_eq!(cluster.wait_exit(4), Some(2), "{}", cluster.log(4));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leave_resumes_after_a_restart_of_the_leaving_store() {
    let mut cluster = Cluster::start(3, &["--election-timeout", "500ms"]);
    cluster.put(0, "w/a", "1").await;
    assert_eq!(cluster.cli(2).json(&["leave", "--detach"])["state"], "leaving");
    // The removal of n3's replicas starts a second after the request, and by then n2 is down. Of the two voters
    // that would remain, only n1 is up, so the leave waits until n2 restarts.
    cluster.kill(1);
    cluster.kill(2);
    cluster.restart(2);
    until("it knows", || states(&cluster, 2).get("n3").is_some_and(|state| state == "leaving")).await;
    cluster.restart(1);
    assert_eq!(cluster.wait_exit(2), Some(0), "{}", cluster.log(2));
    assert_eq!(cluster.range(1, "w/", false).await.kvs.len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn directories_that_are_prepared_offline_make_a_cluster() {
    let mut cluster = Cluster::new(2, &["--election-timeout", "500ms"]);
    let dirs: Vec<_> = (0..2).map(|i| cluster.data_dir(i).display().to_string()).collect();
    let peers: Vec<_> = cluster.stores.iter().map(|s| format!("127.0.0.1:{}", s.peer)).collect();
    let created = Cli::default().output(&[
        "create-cluster",
        &dirs[0],
        "--name",
        "n1",
        "--advertise-peer",
        &peers[0],
        "--output",
        "json",
    ]);
    let created: Value = serde_json::from_slice(&created.stdout).expect("JSON");
    let cid = text(&created["cluster"]);
    let again =
        Cli::default().output(&["create-cluster", &dirs[0], "--name", "n1", "--advertise-peer", &peers[0]]);
    assert_eq!(again.status.code(), Some(2));
    assert!(String::from_utf8_lossy(&again.stderr).contains("is not empty"));
    let own = Cli::default().output(&[
        "join-cluster",
        &dirs[1],
        "--name",
        "n2",
        "--advertise-peer",
        &peers[1],
        "--remote",
        &peers[1],
    ]);
    assert_eq!(own.status.code(), Some(2));
    assert!(is_empty(cluster.data_dir(1)), "nothing changed");
    let join = |cid: &str| {
        let args = [
            "join-cluster",
            &dirs[1],
            "--name",
            "n2",
            "--advertise-peer",
            &peers[1],
            "--cid",
            cid,
            "--remote",
        ];
        // Pass several peer addresses in one flag. The first one is unreachable.
        let done = Cli::default().output(&[&args[..], &["127.0.0.1:1", &peers[0]]].concat());
        assert!(done.status.success(), "{}", String::from_utf8_lossy(&done.stderr));
    };
    cluster.spawn_prepared(0);
    cluster.wait_ready(0);
    // With the wrong cluster id, the store never joins.
    join("00000000000000ff");
    cluster.spawn_prepared(1);
    assert_eq!(cluster.wait_exit(1), Some(2), "{}", cluster.log(1));
    assert!(cluster.log(1).contains(&format!("this is cluster {cid}")), "{}", cluster.log(1));
    std::fs::remove_dir_all(cluster.data_dir(1)).expect("removed");
    join(&cid);
    let inspected = Cli::default().output(&["inspect", "--output", "json", &dirs[1]]);
    let inspected: Value = serde_json::from_slice(&inspected.stdout).expect("JSON");
    assert_eq!(inspected["state"], "joining");
    assert_eq!(
        (&inspected["cluster"], &inspected["name"], &inspected["address"], &inspected["remotes"]),
        (
            &created["cluster"],
            &"n2".into(),
            &peers[1].as_str().into(),
            &vec!["127.0.0.1:1", &peers[0]].into()
        ),
    );
    let wished = inspected["store"].clone();
    cluster.spawn_prepared(1);
    cluster.wait_ready(1);
    assert_eq!(text(&cluster.cli(1).json(&["cid"])["cluster"]), cid);
    assert_eq!(cluster.cli(1).json(&["sid"])["store"], wished);
    until("both are members", || states(&cluster, 0).values().all(|s| s == "member")).await;
    until("default is on both", || voters(&cluster, 0, "default") == names(1..=2)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_store_that_comes_back_at_another_address_is_found() {
    let mut cluster = Cluster::start(3, &["--election-timeout", "500ms"]);
    cluster.put(0, "w/a", "1").await;
    cluster.kill(2);
    cluster.move_elsewhere(2);
    cluster.put(0, "w/b", "2").await;
    cluster.spawn_prepared(2);
    cluster.wait_ready(2);
    assert_eq!(cluster.range(2, "w/", false).await.kvs.len(), 2);
    let address = format!("127.0.0.1:{}", cluster.stores[2].peer);
    until("the others know the new address", || {
        let list = cluster.cli(0).json(&["store", "list"]);
        list["stores"].as_array().expect("a list").iter().any(|s| s["address"] == address.as_str())
    })
    .await;
    // At its new address the store is still a voter: a quorum that depends on it commits a write.
    cluster.kill(0);
    cluster.put(1, "w/c", "3").await;
}

/// Runs an etcdctl command that must succeed.
fn etcdctl(cluster: &Cluster, asked: usize, args: &[&str]) -> String {
    let (ok, stdout, stderr) = etcdctl::attempt(&cluster.admin(asked), args, None);
    assert!(ok, "etcdctl {args:?} failed\n{stdout}\n{stderr}");
    stdout
}

#[tokio::test(flavor = "multi_thread")]
async fn etcdctl_adds_promotes_updates_and_removes_members() {
    if !etcdctl::available() {
        return;
    }
    let mut cluster = Cluster::new(3, &["--election-timeout", "500ms"]).in_separate_zones().started();
    cluster.put(0, "w/a", "1").await;
    cluster.add(3);
    let url = format!("https://127.0.0.1:{}", cluster.stores[3].peer);
    let added = etcdctl(&cluster, 1, &["member", "add", "n4", &format!("--peer-urls={url}"), "--learner"]);
    let id = added.split_whitespace().nth(1).expect("an id").to_owned();
    let list = etcdctl(&cluster, 2, &["member", "list"]);
    let row = list.lines().find(|l| l.contains(&url)).expect("the place is kept").to_owned();
    assert!(row.contains(&id) && row.contains("unstarted") && row.ends_with("true"), "{list}");
    let (ok, _, error) = etcdctl::attempt(&cluster.admin(0), &["member", "promote", &id], None);
    assert!(!ok && error.contains("in sync with leader"), "{error}");
    // Change the address of a member that has not started yet, and change it back.
    etcdctl(&cluster, 0, &["member", "update", &id, "--peer-urls=https://127.0.0.1:1"]);
    etcdctl(&cluster, 0, &["member", "update", &id, &format!("--peer-urls={url}")]);
    cluster.spawn_existing(3);
    cluster.wait_ready(3);
    until("the first store reaches the new one", || in_touch(&cluster, 0) == 4).await;
    // A running store would undo the change.
    let update = ["member", "update", &id, "--peer-urls=https://127.0.0.1:1"];
    let (ok, _, error) = etcdctl::attempt(&cluster.admin(0), &update, None);
    assert!(!ok && error.contains("--advertise-peer"), "{error}");
    etcdctl(&cluster, 0, &["member", "update", &id, &format!("--peer-urls={url}")]);
    // Strip leading zeros from the store id, because etcdctl prints member ids without them.
    assert_eq!(text(&cluster.cli(3).json(&["sid"])["store"]).trim_start_matches('0'), id);
    assert_eq!(etcdctl(&cluster, 3, &["get", "w/a", "--print-value-only"]), "1\n", "a learner passes it on");
    assert_eq!(voters(&cluster, 0, "meta"), names(1..=3));
    etcdctl(&cluster, 1, &["member", "promote", &id]);
    until("it votes", || voters(&cluster, 0, "default") == names(1..=4)).await;
    assert_eq!(etcdctl(&cluster, 3, &["get", "w/a", "--print-value-only"]), "1\n");
    etcdctl(&cluster, 0, &["member", "remove", &id]);
    assert_eq!(cluster.wait_exit(3), Some(2), "{}", cluster.log(3));
    assert_eq!(etcdctl(&cluster, 1, &["member", "list"]).lines().count(), 3);
    let (ok, _, error) = etcdctl::attempt(&cluster.admin(0), &["member", "remove", &id], None);
    assert!(!ok && error.to_lowercase().contains("not found"), "{error}");
}
