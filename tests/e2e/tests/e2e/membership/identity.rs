//! One cluster stays one cluster: a wiped founder does not found it again, and a stale store learns its new members.

use pontoon_harness::{Cluster, pontoon_at, until};
use serde_json::Value;

/// Adds the next store through store `via`.
fn join(cluster: &mut Cluster, via: usize) {
    let new = cluster.stores.len();
    cluster.add(new);
    cluster.spawn_joining(new, &[via]);
    cluster.wait_ready(new);
}

/// Waits until each group has this many voters and no other replicas, as store `i` sees it. A group that loses a store while
/// it still has two voters has no quorum.
fn until_voters(cluster: &Cluster, i: usize, voters: usize) {
    let status = cluster.run_until(i, &["status"], |status| status.is_some());
    for group in status["groups"].as_array().expect("a list") {
        let name = group["group"].as_str().expect("a name");
        cluster.run_until(i, &["status", "--group", name], |status| {
            let servers = status.and_then(|status| status["servers"].as_array());
            servers.is_some_and(|all| all.len() == voters && all.iter().all(|it| it["role"] == "voter"))
        });
    }
}

fn wipe(cluster: &Cluster, i: usize) {
    std::fs::remove_dir_all(cluster.data_dir(i)).expect("removes");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wiped_sole_founder_stops_waits_or_joins() {
    let mut cluster = Cluster::start(1, &["--rebuild-after=1s"]);
    join(&mut cluster, 0);
    join(&mut cluster, 0);
    until_voters(&cluster, 1, 3);
    cluster.put(0, "k", "kept").await;
    let old_id = cluster.store_id(0).await;

    // Its flags name only itself, and the others dial it. The delay is long, so that the machine's speed does not matter.
    cluster.kill(0);
    wipe(&cluster, 0);
    cluster.environment = vec![("PONTOON_FOUNDING_DELAY", "10m")];
    cluster.spawn(0);
    assert_eq!(cluster.wait_exit(0), Some(2));
    // Either it learns of the cluster from the call, or it calls back first and is refused.
    let log = cluster.log(0);
    assert!(
        log.contains("belongs to one that already exists")
            || log.contains("is not the one that the store ran on"),
        "{log}"
    );
    assert!(log.contains("must not run as store"), "{log}");

    // With --peers it needs no delay, and waits while it reaches no store.
    cluster.environment.clear();
    wipe(&cluster, 0);
    cluster.kill(1);
    cluster.kill(2);
    let peers = format!("--peers={},{}", cluster.stores[1].peer_address(), cluster.stores[2].peer_address());
    cluster.extra_mut().extend([peers, "--initial-cluster-state=auto".to_owned()]);
    cluster.spawn(0);
    until("it waits", || cluster.log(0).contains("waiting until all of --peers")).await;
    let run = |args: &[&str]| cluster.cli(0).output(args);
    assert!(!run(&["put", "k", "second", "--timeout=2s"]).status.success());
    let status = String::from_utf8(run(&["status"]).stdout).expect("UTF-8");
    assert!(status.starts_with("2 groups have no leader"), "{status}");

    // It replaces its predecessor when the others return.
    cluster.extra_mut().truncate(1);
    cluster.spawn(1);
    cluster.spawn(2);
    cluster.run_until(1, &["store", "list"], |list| {
        let stores = list.and_then(|list| list["stores"].as_array()).map_or(&[][..], Vec::as_slice);
        let is_new = |store: &Value| store["state"] == "member" && store["store"] != format!("{old_id:016x}");
        stores.len() == 3 && stores.iter().all(is_new)
    });
    assert_eq!(cluster.range(0, "k", false).await.kvs[0].value, "kept");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_sole_founder_founds_its_cluster_when_all_its_peers_ask_to_join() {
    let mut cluster = Cluster::new(1, &[]);
    cluster.add(1);
    cluster.spawn_joining(1, &[0]);
    let peers = format!("--peers={}", cluster.stores[1].peer_address());
    cluster.extra_mut().extend([peers, "--founding-delay=100ms".to_owned()]);
    cluster.spawn(0);
    cluster.wait_ready(1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_store_that_missed_a_replacement_serves_with_the_new_store() {
    let mut cluster = Cluster::start(3, &[]);
    cluster.put(0, "k", "before").await;
    cluster.kill(2);
    join(&mut cluster, 1);
    // While n3 is down, n1 may go only once its replicas are elsewhere.
    cluster.cli(1).json(&["store", "drain", "n1", "--wait=60s"]);
    let (code, _, error) = pontoon_at(&cluster, 1, &["kick", "n1", "--yes"]);
    assert_eq!(code, Some(0), "{error}");
    cluster.wait_exit(0);
    until_voters(&cluster, 3, 3);
    cluster.kill(1);

    cluster.restart(2);
    cluster.put(2, "k", "after").await;
    assert_eq!(cluster.range(3, "k", false).await.kvs[0].value, "after");
    cluster.kill_and_check_of(&[2, 3]);
}
