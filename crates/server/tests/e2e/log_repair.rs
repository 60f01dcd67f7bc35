//! Damage to the log or the registry of a stopped store, which the next start repairs without a command.

use std::path::Path;

use crate::cluster::Cluster;

/// Flips a bit in the first occurrence of `text` in the journal.
fn flip_in_journal(data: &Path, text: &str) {
    let path = data.join("log/journal-00000001.seg");
    let mut bytes = std::fs::read(&path).expect("a segment");
    let at = bytes.windows(text.len()).position(|window| window == text.as_bytes()).expect("the value");
    bytes[at + 1] ^= 4;
    std::fs::write(path, bytes).expect("written");
}

fn remove(data: &Path, name: &str) {
    let path = data.join(name);
    if path.is_dir() { std::fs::remove_dir_all(path) } else { std::fs::remove_file(path) }.expect("removed");
}

#[tokio::test(flavor = "multi_thread")]
async fn stores_with_different_damage_all_start_and_lose_nothing() {
    // A scrub rewrites sled, which the test expects to be rebuilt from the journal alone.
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

#[tokio::test(flavor = "multi_thread")]
async fn a_store_whose_log_is_lost_joins_again_only_if_it_is_configured_to() {
    let mut cluster = Cluster::start(3, &["--rebuild-after", "1s"]);
    cluster.put(0, "k", "before").await;
    cluster.equal_hashes().await;
    cluster.kill(2);
    remove(cluster.data_dir(2), "log/journal-00000001.seg");
    cluster.spawn(2);
    assert_eq!(cluster.wait_exit(2), Some(2));
    assert!(cluster.log(2).contains("journal segment 1 is missing"));
    cluster.extra_mut().extend(["--initial-cluster-state", "auto"].map(str::to_owned));
    cluster.restart(2);
    assert_eq!(cluster.range(2, "k", false).await.kvs[0].value, "before");
    assert!(cluster.data_dir(2).join("log/damaged/MARKER").exists());
}
