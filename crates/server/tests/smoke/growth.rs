//! A cluster grows under write load.

use std::time::Instant;

use pontoon_harness::{Cluster, Load, all_there, states, until, voters};

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_grows_from_one_to_five_while_it_is_written_to() {
    let mut cluster = Cluster::new(1, &["--election-timeout", "500ms"]).in_separate_zones().started();
    cluster.cli(0).json(&["keyspace", "create", "three"]);
    let load = Load::start(&cluster, 2).await;
    load.progress(50).await;
    // Returns the term of the keyspace named `default`, and how long ago the first store won its election.
    let elected = |cluster: &Cluster| {
        let status = cluster.cli(0).json(&["status", "--group", "default"]);
        (status["term"].clone(), status["last_election"]["won_ms_ago"].as_u64())
    };
    let before = elected(&cluster);
    let asked = Instant::now();
    for i in 1..5 {
        cluster.add(i);
        // Join through a different store each time: any store can admit a new one.
        cluster.spawn_joining(i, &[i - 1]);
        cluster.wait_ready(i);
        let members: Vec<_> = cluster.stores.iter().map(|store| store.name.clone()).collect();
        until("the meta group has the new store", || voters(&cluster, 0, "meta") == members).await;
        until("default has the new store", || voters(&cluster, 0, "default") == members).await;
        load.progress(20).await;
        let passed = u64::try_from(asked.elapsed().as_millis()).unwrap_or(u64::MAX);
        let now = elected(&cluster);
        if now.0 == before.0 {
            // A membership change must not cause an election.
            let expected = before.1.map(|ago| ago + passed);
            assert!(now.1 >= expected && before.1.is_some(), "{before:?}, {passed} ms later {now:?}");
        }
    }
    let three = cluster.cli(0).json(&["keyspace", "describe", "three"]);
    assert_eq!(three["replicas"].as_array().map(Vec::len), Some(3), "{three}");
    let acknowledged = load.end().await;
    all_there(&cluster, &[0, 1, 2, 3, 4], &acknowledged).await;
    cluster.equal_hashes().await;
    assert!(states(&cluster, 4).values().all(|s| s == "member"));
    cluster.kill_and_check();
}
