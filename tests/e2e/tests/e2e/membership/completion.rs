//! Moves, settings, drains, promotions and leadership commands succeed only when their effects hold.

use pontoon_harness::{Cluster, in_touch, until, voters};
use pontoon_proto::etcdserverpb::cluster_client::ClusterClient;
use pontoon_proto::etcdserverpb::{MemberAddRequest, MemberPromoteRequest};
use pontoon_proto::v1::DrainStoreRequest;
use pontoon_proto::v1::placement_client::PlacementClient;

use super::removal::{destroy, holder};

/// Two stores have one replica each of two keyspaces. The move leaves them uneven, and the leader zone of the other keyspace
/// leaves the balancer only the moved one.
#[tokio::test(flavor = "multi_thread")]
async fn the_balancer_does_not_take_a_moved_replica_back() {
    let cluster = Cluster::new(2, &[]).in_separate_zones().started();
    cluster.run_until(0, &["upgrade", "finalize"], |it| it.is_some());
    for name in ["a", "b"] {
        cluster.cli(0).json(&["keyspace", "create", name, "--replicas=1"]);
    }
    let (from, to) = (holder(&cluster, "a"), holder(&cluster, "b"));
    assert_ne!(from, to);
    let target = cluster.stores[to].name.clone();
    let stores = cluster.cli(0).json(&["store", "list"]);
    let store = stores["stores"].as_array().expect("a list").iter().find(|it| it["name"] == *target);
    let zone = store.and_then(|it| it["zone"].as_str()).expect("a zone");
    cluster.cli(0).json(&["keyspace", "set", "b", "--leader-zone", zone]);
    cluster.cli(from).json(&["keyspace", "move", "a", "--to", &target]);
    cluster.cli(0).json(&["keyspace", "set", "b", "--leader-zone", "none"]);
    let replicas =
        |name| cluster.cli(0).json(&["keyspace", "describe", name])["replicas"].as_array().map(Vec::len);
    until("the other keyspace has moved", || replicas("b") == Some(1) && holder(&cluster, "b") == from).await;
    assert_eq!((replicas("a"), holder(&cluster, "a")), (Some(1), to));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_higher_replica_count_survives_the_loss_of_the_first_replica() {
    let mut cluster = Cluster::start(3, &[]);
    cluster.cli(0).json(&["keyspace", "create", "a", "--replicas=1"]);
    cluster.keys(0, "a").put("k", "v").await;
    let first = holder(&cluster, "a");
    let [asked, paused] = [1, 2].map(|n| (first + n) % 3);
    cluster.signal(paused, "STOP");
    until("it is missed", || in_touch(&cluster, asked) == 2 && in_touch(&cluster, first) == 2).await;
    cluster.run_until(asked, &["store", "undrain", "n1"], |it| it.is_some());
    cluster.cli(asked).refused(&["keyspace", "set", "a", "--replicas=3", "--wait=5s"], "is to have 3");
    cluster.signal(paused, "CONT");
    cluster.cli(asked).json(&["keyspace", "set", "a", "--replicas=3"]);
    destroy(&mut cluster, first);
    assert_eq!(cluster.keys(asked, "a").get("k").await.as_deref(), Some("v"));
}

#[tokio::test(flavor = "multi_thread")]
async fn limits_and_drains_wait_for_a_store_that_they_depend_on() {
    let cluster = Cluster::start(3, &[]);
    cluster.cli(0).json(&["keyspace", "create", "pair", "--replicas=2"]);
    let pair = voters(&cluster, holder(&cluster, "pair"), "pair");
    let away = (0..3).find(|i| !pair.contains(&cluster.stores[*i].name)).expect("one has no replica");
    cluster.cli(0).json(&["keyspace", "create", "one", "--replicas=1"]);
    assert_eq!(holder(&cluster, "one"), away);
    let [asked, drained] = [1, 2].map(|n| (away + n) % 3);
    let name = cluster.stores[drained].name.clone();
    cluster.signal(away, "STOP");
    until("it is missed", || in_touch(&cluster, asked) == 2 && in_touch(&cluster, drained) == 2).await;
    cluster.run_until(asked, &["store", "undrain", &name], |it| it.is_some());

    let cli = cluster.cli(asked);
    cli.json(&["keyspace", "set", "pair", "--watches=5"]);
    let unconfirmed = format!("no confirmation has come from {}", cluster.stores[away].name);
    cli.refused(&["keyspace", "set", "one", "--watches=5", "--wait=3s"], &unconfirmed);
    cli.refused(&["store", "drain", &name, "--wait=3s"], "1 replicas and");

    cluster.signal(away, "CONT");
    cli.json(&["keyspace", "set", "one", "--watches=5"]);
    let request = DrainStoreRequest { store: name.clone(), ..DrainStoreRequest::default() };
    PlacementClient::new(cluster.channel(asked).await).drain_store(request).await.expect("drained");
    assert!(!voters(&cluster, asked, "pair").contains(&name));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_promoted_learner_makes_up_for_a_voter_that_is_lost_right_afterwards() {
    let mut cluster = Cluster::start(2, &[]);
    cluster.cli(0).json(&["keyspace", "create", "a"]);
    cluster.keys(0, "a").put("k", "v").await;
    cluster.add(2);
    let mut client = ClusterClient::new(cluster.channel(0).await);
    let peer_ur_ls = vec![format!("https://{}", cluster.stores[2].peer_address())];
    let added = client.member_add(MemberAddRequest { peer_ur_ls, is_learner: true }).await.expect("added");
    let id = added.into_inner().member.expect("a member").id;
    cluster.spawn_existing(2);
    cluster.wait_ready(2);
    until("it is reached", || in_touch(&cluster, 0) == 3).await;
    client.member_promote(MemberPromoteRequest { id }).await.expect("promoted");
    destroy(&mut cluster, 1);
    assert_eq!(cluster.keys(0, "a").get("k").await.as_deref(), Some("v"));
    cluster.keys(2, "default").put("k", "v").await;
    cluster.run_until(0, &["store", "undrain", "n1"], |it| it.is_some());
}

/// With this election timeout, the leader takes itself for the leader long after it has lost its quorum.
#[tokio::test(flavor = "multi_thread")]
async fn a_leader_without_a_quorum_confirms_neither_its_leadership_nor_its_timer() {
    let cluster = Cluster::start(2, &["--election-timeout=4s"]);
    cluster.run_until(0, &["take-leadership", "default"], |it| it.is_some());
    cluster.signal(1, "STOP");
    let cli = cluster.cli(0).with_timeout("1s");
    cli.fail(&["take-leadership", "default"]);
    cli.fail(&["transfer-leadership", "default", "n1"]);
    cli.fail(&["change-election-timer", "default", "4s"]);
    cluster.signal(1, "CONT");
    cluster.run_until(0, &["change-election-timer", "default", "4s"], |it| it.is_some());
}
