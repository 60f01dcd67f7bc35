//! The first calls to a store that has just restarted.

use std::time::Duration;

use pontoon_harness::{Cluster, Proxy, noise, voters};

/// The store that leads the registry, and has no replica of the keyspace.
const REGISTRY_LEADER: usize = 0;
const VICTIM: usize = 3;

/// The store confirms its registry before the keyspace's other replicas have connected to it and reported their states.
#[tokio::test(flavor = "multi_thread")]
async fn the_first_write_to_a_store_that_is_far_behind_does_not_wait_for_its_catch_up() {
    let mut cluster = Cluster::new(4, &[]).in_separate_zones();
    let link = Proxy::start(vec![cluster.stores[VICTIM].peer_address()]).await;
    cluster.spawn(REGISTRY_LEADER);
    cluster.extra_mut().push(format!("--dial=n4={}", link.address));
    (1..4).for_each(|store| cluster.spawn(store));
    (0..4).for_each(|store| cluster.wait_ready(store));
    cluster.provision();
    cluster.cli(0).run(&["keyspace", "create", "behind"]);
    let before = voters(&cluster, 0, "behind");
    if let Some(free) = ["n2", "n3", "n4"].into_iter().find(|store| !before.iter().any(|it| it == store)) {
        cluster.cli(0).run(&["keyspace", "move", "behind", "--from=n1", "--to", free]);
    }
    cluster.kill(VICTIM);
    for n in 0..40 {
        cluster.keys(1, "behind").put(&format!("missed-{n}"), noise(100_000)).await;
    }
    cluster.run_until(REGISTRY_LEADER, &["take-leadership", "meta"], |it| it.is_some());
    // The missed writes take 40 s on this link.
    link.slow_down(Duration::from_micros(10));
    link.cut(true);
    cluster.restart(VICTIM);
    let (written, ()) = tokio::join!(cluster.keys(VICTIM, "behind").try_put("first", ""), async {
        tokio::time::sleep(Duration::from_millis(400)).await;
        link.cut(false);
    });
    written.expect("another replica serves it");
    let (code, _) = cluster.admin(VICTIM).page("/readyz").expect("a response");
    assert_ne!(code, 200, "the write has waited for the catch-up");
    link.slow_down(Duration::ZERO);
    cluster.until_readyz(VICTIM).await;
}
