//! kill -9, SIGSTOP and SIGTERM under load: nothing that was acknowledged is lost.

use std::collections::BTreeMap;

use pontoon_harness::{Cluster, Load, on_every_store};

#[tokio::test(flavor = "multi_thread")]
async fn acknowledged_writes_survive_kill_minus_9_of_any_store_and_of_all() {
    let mut cluster = Cluster::start(3, &[]);
    cluster.leader(&[0, 1, 2]).await;
    let load = Load::start(&cluster, 6).await;
    load.progress(200).await;
    for round in 0..4 {
        let victim = if round % 2 == 0 { cluster.leader(&[0, 1, 2]).await } else { round % 3 };
        cluster.kill(victim);
        load.progress(100).await;
        cluster.restart(victim);
        load.progress(100).await;
    }
    let acknowledged = load.end().await;
    on_every_store(&cluster, &acknowledged).await;

    let load = Load::start(&cluster, 6).await;
    load.progress(200).await;
    for i in 0..3 {
        cluster.kill(i);
    }
    let second = load.end().await;
    cluster.restart_all();
    cluster.leader(&[0, 1, 2]).await;
    // Merge the acknowledged writes of both load phases. The second phase overwrote keys of the first, so its
    // revisions take precedence.
    let mut all = acknowledged;
    all.extend(second);
    // Below, accept a later revision than the acknowledged one: a write whose response was lost may have
    // followed the last acknowledged write of the same key.
    cluster.equal_hashes().await;
    for i in 0..3 {
        let found: BTreeMap<_, _> = cluster
            .range(i, "w/", true)
            .await
            .kvs
            .into_iter()
            .map(|kv| (String::from_utf8_lossy(&kv.key).into_owned(), kv.mod_revision))
            .collect();
        for (key, revision) in &all {
            assert!(
                found.get(key) >= Some(revision),
                "{key} on store {i}: {:?} after {revision}",
                found.get(key)
            );
        }
    }
    cluster.kill_and_check();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_paused_leader_is_replaced_and_finds_out_before_it_answers() {
    let cluster = Cluster::start(3, &[]);
    let leader = cluster.leader(&[0, 1, 2]).await;
    cluster.put(leader, "w/x", "old").await;
    cluster.signal(leader, "STOP");
    let other = (leader + 1) % 3;
    cluster.put(other, "w/x", "new").await;
    cluster.signal(leader, "CONT");
    let answer = cluster.range(leader, "w/", false).await;
    assert_eq!(answer.kvs[0].value, "new", "a linearizable read after the pause");
    cluster.equal_hashes().await;
    cluster.kill_and_check();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_store_stops_gracefully_and_restarts() {
    let mut cluster = Cluster::start(3, &[]);
    let leader = cluster.leader(&[0, 1, 2]).await;
    let load = Load::start(&cluster, 3).await;
    load.progress(50).await;
    cluster.signal(leader, "TERM");
    assert_eq!(cluster.wait_exit(leader), Some(0), "its log:\n{}", cluster.log(leader));
    load.progress(50).await;
    cluster.restart(leader);
    load.progress(50).await;
    let acknowledged = load.end().await;
    on_every_store(&cluster, &acknowledged).await;
}
