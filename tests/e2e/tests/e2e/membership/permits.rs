//! Maintenance permits, and the finalization of upgrades.

use pontoon_harness::{Cluster, free_ports, golden_directory, json, pontoon, pontoon_at, retry};
use pontoon_node::internal::RegistryMachine;
use pontoon_registry::{ClusterVersion, Registry};
use serde_json::Value;

/// Asks store `at` for a permit. Returns the refusal.
fn permit(cluster: &Cluster, at: usize, store: &str, holder: &str, flags: &[&str]) -> Result<(), String> {
    let (code, out, err) =
        pontoon_at(cluster, at, &[&["store", "permit", store, "--holder", holder], flags].concat());
    if code == Some(0) { Ok(()) } else { Err(out + &err) }
}

fn problems(cluster: &Cluster, name: &str) -> Vec<Value> {
    let all = json(cluster, &["status", "--problems"])["problems"].as_array().expect("a list").clone();
    all.into_iter().filter(|problem| problem["name"] == name).collect()
}

const WAIT: &[&str] = &["--wait", "60s"];

#[tokio::test(flavor = "multi_thread")]
async fn of_two_operators_only_one_may_stop_a_store_of_a_keyspace() {
    let mut cluster = Cluster::start(5, &[]);
    json(&cluster, &["keyspace", "create", "t", "--replicas", "3"]);
    let (stores, described) =
        (json(&cluster, &["store", "list"]), json(&cluster, &["keyspace", "describe", "t"]));
    let has_replica =
        |i: &usize| described["replicas"].as_array().expect("a list").contains(&stores["stores"][i]["store"]);
    let hosts: Vec<_> = (0..5).filter(has_replica).collect();
    let [a, b] = [hosts[1], hosts[2]].map(|i| format!("n{}", i + 1));

    permit(&cluster, 0, &a, "alice", WAIT).expect("all stores are fit");
    permit(&cluster, 4, &a, "alice", WAIT).expect("the holder may ask again");
    for at in 0..5 {
        let refusal = permit(&cluster, at, &b, "bob", &[]).expect_err("t would lose its quorum");
        assert!(refusal.contains(&format!("{a} has a maintenance permit, held by alice")), "{refusal}");
    }
    for flags in [&[][..], &["--release"]] {
        let refusal = permit(&cluster, 1, &a, "bob", flags).expect_err("it is taken");
        assert!(refusal.contains("alice holds the permit"), "{refusal}");
    }
    assert_eq!(pontoon(&cluster, &["store", "can-stop", &b]).0, Some(1));
    assert_eq!(problems(&cluster, "maintenance-permit")[0]["stores"][0], a.as_str());
    let spare = format!("n{}", (0..5).find(|i| !hosts.contains(i)).expect("there are five") + 1);
    let (code, _, err) = pontoon(&cluster, &["keyspace", "move", "t", "--to", &spare]);
    assert!(code == Some(1) && err.contains("maintenance permit"), "{err}");

    cluster.kill(hosts[1]);
    cluster.keys(hosts[0], "t").put("k", "without one store").await;
    permit(&cluster, hosts[0], &b, "bob", &[]).expect_err("the first store is still down");
    cluster.spawn(hosts[1]);
    permit(&cluster, hosts[0], &b, "bob", WAIT).expect("the restart has ended the first permit");
    permit(&cluster, 2, &b, "bob", &["--release"]).expect("the holder releases it");
    assert_eq!(problems(&cluster, "maintenance-permit").len(), 0);

    permit(&cluster, 3, &a, "alice", &["--wait", "60s", "--lasts", "1s"]).expect("no permit is held");
    permit(&cluster, 3, &b, "bob", WAIT).expect("the unused permit expires");
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_ends_of_a_broken_link_may_stop() {
    let mut cluster = Cluster::start(3, &[]);
    cluster.kill(0);
    cluster.extra_mut().push(format!("--dial=n2=127.0.0.1:{}", free_ports(1)[0]));
    cluster.spawn(0);
    cluster.wait_ready(0);
    retry("the link as the cause", || async {
        let refusal = permit(&cluster, 2, "n3", "alice", &[]).expect_err("n1 and n2 are no quorum");
        if refusal.contains("n1 cannot reach n2") { Ok(()) } else { Err(refusal) }
    })
    .await;
    // An end of the link may refuse for another reason: it may not reach the leader of a system group.
    for at in 0..2 {
        permit(&cluster, at, "n3", "alice", &[]).expect_err("n1 and n2 are no quorum");
    }
    permit(&cluster, 2, "n1", "alice", WAIT).expect("n2 and n3 are linked");
}

fn registry_format(cluster: &Cluster, store: usize) -> u8 {
    std::fs::read(cluster.data_dir(store).join("meta/registry")).expect("reads")[7]
}

async fn until_finalized(cluster: &Cluster, stores: usize) {
    retry("the new format on every store", || async {
        let formats: Vec<_> = (0..stores).map(|store| registry_format(cluster, store)).collect();
        if formats.iter().all(|format| *format == 7) { Ok(()) } else { Err(format!("{formats:?}")) }
    })
    .await;
    assert_eq!(json(cluster, &["status"])["cluster_version"], "0.5");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_formats_stay_those_of_the_previous_release_until_all_stores_finalize() {
    let mut cluster = Cluster::start(3, &["--finalize-after", "off"]);
    permit(&cluster, 0, "n3", "alice", WAIT).expect("permits need no finalization");
    retry("the previous release's cluster version", || async {
        let (_, out, _) = pontoon(&cluster, &["status"]);
        if out.contains("cluster version 0.4") { Ok(()) } else { Err(out) }
    })
    .await;
    cluster.kill(2);
    retry("the refusal for a store that is down", || async {
        let (_, out, _) = pontoon(&cluster, &["status"]);
        if out.contains("DOWN") { Ok(()) } else { Err(out) }
    })
    .await;
    let (code, _, err) = pontoon(&cluster, &["upgrade", "finalize"]);
    assert!(code == Some(1) && err.contains("the store n3 is down"), "{err}");
    assert!(pontoon(&cluster, &["status"]).1.contains("cluster version 0.4"));
    assert!((0..3).all(|store| registry_format(&cluster, store) <= 6));

    cluster.spawn(2);
    for _ in 0..2 {
        retry("the finalization", || async {
            let (code, _, err) = pontoon_at(&cluster, 1, &["upgrade", "finalize"]);
            if code == Some(0) { Ok(()) } else { Err(err) }
        })
        .await;
    }
    until_finalized(&cluster, 3).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_cluster_has_no_upgrade_to_roll_back() {
    until_finalized(&Cluster::start(1, &[]), 1).await;
}

/// The fixture `server/tests/golden/registry-5` holds the cluster's metadata in format 5. It is from one of three stores, after a
/// finalized upgrade from 0.2.0, while a permit is held.
#[test]
fn a_registry_of_version_5_keeps_its_cluster_version_and_its_permit() {
    let golden = golden_directory("registry-5");
    assert_eq!(std::fs::read(golden.join("registry")).expect("reads")[..8], *b"PNTNREG\x05");
    let registry = RegistryMachine::open(&golden, Registry::default()).expect("opens").1.borrow().clone();
    assert_eq!((registry.version(), registry.is_new()), (ClusterVersion::V0_3, false));
    let permits =
        registry.permits().map(|(store, it)| (&*registry.stores[&store].name, &*it.holder, it.ttl_ms));
    assert_eq!(permits.collect::<Vec<_>>(), [("n2", "alice", 600_000)]);
}
