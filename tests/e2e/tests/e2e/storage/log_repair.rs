//! Damage to the log or the registry of a stopped store, which the next start repairs without a command.

use std::path::Path;

use pontoon_harness::{Cluster, until_repaired};

/// Flips a bit in the first occurrence of `text` in the journal.
fn flip_in_journal(data: &Path, text: &str) {
    let path = data.join("log/journal-00000001.seg");
    let mut bytes = std::fs::read(&path).expect("a segment");
    let at = bytes.windows(text.len()).position(|window| window == text.as_bytes()).expect("the value");
    bytes[at + 1] ^= 4;
    std::fs::write(path, bytes).expect("written");
}

pub(crate) fn remove(data: &Path, name: &str) {
    let path = data.join(name);
    if path.is_dir() { std::fs::remove_dir_all(path) } else { std::fs::remove_file(path) }.expect("removed");
}

#[tokio::test(flavor = "multi_thread")]
async fn stores_with_different_damage_all_start_and_lose_nothing() {
    // A scrub rewrites sled under another name.
    let mut cluster = Cluster::start(3, &["--scrub-interval=off"]);
    let large = "large value ".repeat(200);
    for (key, value) in [("k/1", "small value"), ("k/2", large.as_str()), ("k/3", "last")] {
        cluster.put(0, key, value).await;
    }
    let before = cluster.equal_hashes().await;
    (0..3).for_each(|store| cluster.kill(store));
    // Without its state, the first store has to apply the damaged entry.
    flip_in_journal(cluster.data_dir(0), "large value");
    remove(cluster.data_dir(0), "kv");
    remove(cluster.data_dir(0), "meta/registry.copy");
    flip_in_journal(cluster.data_dir(1), "small value");
    remove(cluster.data_dir(1), "log/HEADER");
    remove(cluster.data_dir(1), "log/cold");
    remove(cluster.data_dir(2), "log/MARKER");
    remove(cluster.data_dir(2), "meta");
    cluster.spawn(0);
    cluster.spawn(1);
    // This store gets no `--initial-cluster`.
    cluster.spawn_prepared(2);
    (0..3).for_each(|store| cluster.wait_ready(store));
    assert_eq!(cluster.equal_hashes().await, before);
    assert!(cluster.log(0).contains("cannot read a committed entry"));
    assert!(cluster.data_dir(0).join("meta/registry.copy").exists());
    cluster.put(0, "k/4", "after").await;
    assert_eq!(cluster.range(2, "k/", false).await.kvs.len(), 4);
}

/// Zeroes the block of the journal that holds the first occurrence of `text`.
pub(crate) fn zero_in_journal(data: &Path, text: &str) {
    let path = data.join("log/journal-00000001.seg");
    let mut bytes = std::fs::read(&path).expect("a segment");
    let at = bytes.windows(text.len()).position(|window| window == text.as_bytes()).expect("the value");
    bytes[at & !4095..][..4096].fill(0);
    std::fs::write(path, bytes).expect("written");
}

pub(crate) async fn put_values(cluster: &Cluster) {
    for n in 0..40 {
        cluster.put(0, &format!("k/{n}"), &format!("value {n:02} ").repeat(50)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn two_killed_stores_that_have_lost_records_of_their_journals_start() {
    let mut cluster = Cluster::start(3, &[]);
    put_values(&cluster).await;
    let before = cluster.equal_hashes().await;
    (0..3).for_each(|store| cluster.kill(store));
    zero_in_journal(cluster.data_dir(0), "value 20");
    remove(cluster.data_dir(1), "log/journal-00000001.seg");
    cluster.restart_all();
    assert_eq!(cluster.equal_hashes().await, before);
    // Without its journal, a store cannot tell whether it has lost its last record. It needs both others to settle that doubt.
    cluster.run_until(0, &["store", "can-stop", "n3"], |it| it.is_some());
    cluster.kill(2);
    cluster.put(0, "k/after", "the damaged stores form a quorum").await;
    assert_eq!(cluster.range(1, "k/", false).await.kvs.len(), 41);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_single_store_with_a_zeroed_block_of_its_journal_keeps_its_keys() {
    let mut cluster = Cluster::start(1, &[]);
    put_values(&cluster).await;
    cluster.signal(0, "TERM");
    assert_eq!(cluster.wait_exit(0), Some(0));
    zero_in_journal(cluster.data_dir(0), "value 20");
    cluster.restart(0);
    cluster.put(0, "k/after", "written").await;
    assert_eq!(cluster.range(0, "k/", false).await.kvs.len(), 41);
    until_repaired(&cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_store_whose_log_is_lost_joins_again_only_if_it_is_configured_to() {
    let mut cluster = Cluster::start(3, &["--rebuild-after", "1s"]);
    cluster.put(0, "k", "before").await;
    cluster.equal_hashes().await;
    cluster.kill(2);
    remove(cluster.data_dir(2), "log/journal-00000001.seg");
    remove(cluster.data_dir(2), "log/outline-00000001");
    cluster.spawn(2);
    assert_eq!(cluster.wait_exit(2), Some(2));
    assert!(cluster.log(2).contains("journal segment 1 is missing"));
    cluster.extra_mut().extend(["--initial-cluster-state", "auto"].map(str::to_owned));
    cluster.restart(2);
    assert_eq!(cluster.range(2, "k", false).await.kvs[0].value, "before");
    assert!(cluster.data_dir(2).join("log/damaged/MARKER").exists());

    // The quarantined log may hold any group, so a purge deletes it.
    let cli = cluster.cli(0);
    cli.done(&["keyspace", "create", "a"]);
    cli.done(&["keyspace", "delete", "a", "--yes", "--grace", "0"]);
    pontoon_harness::until("all stores are clean", || cli.try_run(&["store", "purges"]).0 == Some(0)).await;
    assert!(!cluster.data_dir(2).join("log/damaged").exists());
}
