//! Backups in object storage, both one-off and continuous.

use std::time::{Duration, Instant};

use pontoon_harness::{Cluster, PATIENCE, Stage, addressed, catalogued, hash, put_numbered, shipped};
use pontoon_proto::etcdserverpb::kv_client::KvClient;
use pontoon_proto::etcdserverpb::lease_client::LeaseClient;
use pontoon_proto::etcdserverpb::{DeleteRangeRequest, LeaseGrantRequest, LeaseTimeToLiveRequest};

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_is_saved_to_a_bucket_and_comes_back() {
    let stage = Stage::new();
    let mut cluster = stage.cluster(1, &[]);
    cluster.restart_all();
    stage.done(&cluster, &["keyspace", "create", "tenant"]);
    stage.done(&cluster, &["log", "create", "orders"]);
    for n in 0..40 {
        put_numbered(&cluster, "default", n, 0).await;
        put_numbered(&cluster, "tenant", n, 0).await;
        if n % 8 == 0 {
            stage.done(&cluster, &["log", "append", "orders", &format!("order {n}")]);
        }
    }
    let key = cluster.beside("key");
    std::fs::write(&key, "0123456789abcdef".repeat(4) + "\n").expect("written");
    let key = key.to_str().expect("a printable path");
    let bad_line = stage.server.behind_a_bad_line("sealed").await;
    let saved = stage.done(&cluster, &["backup", &bad_line, "--encryption-key", key]);
    assert_eq!((&saved["keyspaces"], &saved["logs"]), (&2.into(), &1.into()), "{saved}");
    let url = stage.server.url("sealed");
    let (code, _, error) = stage.run(&cluster, &["backup", &url, "--encryption-key", key]);
    assert!(code == Some(2) && error.contains("never replaces another"), "{error}");

    let mut other = stage.cluster(1, &[]);
    other.restart_all();
    let (code, _, error) = stage.run(&other, &["restore", &url]);
    assert!(code == Some(2) && error.contains("is encrypted with the key"), "{error}");
    let (code, _, error) = stage.run(&other, &["restore", &stage.server.url("nothing")]);
    assert!(code == Some(2) && error.contains("there is no backup"), "{error}");
    let (code, _, error) = stage.run(&other, &["restore", &url, "--encryption-key", key, "--at", "5m ago"]);
    assert!(code == Some(2) && error.contains("does not reach back"), "{error}");
    let restore = ["restore", &url, "--encryption-key", key, "--bump-revision=0"];
    let restored = stage.done(&other, &restore);
    assert_eq!((&restored["keyspaces"], &restored["logs"]), (&2.into(), &1.into()), "{restored}");
    for keyspace in ["default", "tenant"] {
        assert_eq!(hash(&other, keyspace, 0).await, hash(&cluster, keyspace, 0).await, "{keyspace}");
    }
    let entries = |cluster: &Cluster| {
        stage.done(cluster, &["log", "read", "orders"])["entries"].as_array().map(Vec::len)
    };
    assert_eq!(entries(&other), Some(5));
    assert_eq!(stage.done(&other, &restore)["kept"], 3);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_that_has_lost_all_disks_comes_back_from_the_bucket_alone() {
    let stage = Stage::new();
    let url = stage.server.url("follows");
    let mut cluster = stage.cluster(3, &["--backup-to", &url]);
    cluster.restart_all();
    stage.done(&cluster, &["keyspace", "create", "tenant"]);
    stage.done(&cluster, &["keyspace", "set", "tenant", "--watches", "77"]);
    stage.done(&cluster, &["log", "create", "orders"]);
    let mut leases = LeaseClient::new(cluster.channel(0).await);
    for id in [5, 6] {
        leases.lease_grant(addressed(LeaseGrantRequest { ttl: 6000, id }, "tenant")).await.expect("granted");
    }
    let (mut revision, mut middle) = (0, (0, 0));
    for n in 0..120 {
        revision = put_numbered(&cluster, "tenant", n, if n % 5 == 0 { 5 } else { 0 }).await;
        if n % 30 == 0 {
            stage.done(&cluster, &["log", "append", "orders", &format!("order {n}")]);
        }
        match n {
            // Wait for the full backup, so that later changes are uploaded incrementally.
            0 => shipped(&stage, &cluster, ("keyspace", "tenant"), revision).await,
            // Transfer the leadership, so that another store continues the backup.
            30 => {
                let leader = cluster.leader(&[0, 1, 2]).await;
                let next = if leader == 1 { 2 } else { 1 };
                stage.done(&cluster, &["take-leadership", "tenant", "--endpoints", &cluster.endpoint(next)]);
            }
            60 => middle = (revision, hash(&cluster, "tenant", revision).await),
            70 => {
                let delete =
                    DeleteRangeRequest { key: "k3".into(), range_end: "k5".into(), ..Default::default() };
                KvClient::new(cluster.channel(0).await)
                    .delete_range(addressed(delete, "tenant"))
                    .await
                    .expect("deletes");
            }
            _ => {}
        }
    }
    shipped(&stage, &cluster, ("keyspace", "tenant"), revision).await;
    let last = stage.done(&cluster, &["log", "describe", "orders"])["last"].as_i64().expect("an index");
    shipped(&stage, &cluster, ("log", "orders"), last).await;
    catalogued(&stage, "orders").await;
    let expected = hash(&cluster, "tenant", 0).await;
    for i in 0..3 {
        cluster.kill(i);
    }
    drop(cluster);

    // A cluster that is bootstrapped again with the same flags starts its own backup history.
    let mut new = stage.cluster(1, &["--backup-to", &url]);
    new.restart_all();
    let begun = Instant::now();
    let histories = loop {
        let (code, _, error) = stage.run(&new, &["restore", &url, "--history", "none"]);
        assert_eq!(code, Some(2), "{error}");
        if error.matches("(cluster ").count() == 2 {
            break error;
        }
        assert!(begun.elapsed() < PATIENCE, "{error}");
        tokio::time::sleep(Duration::from_millis(100)).await;
    };
    let first = histories.split("there are: ").nth(1).and_then(|list| list.split(' ').next());
    let first = first.expect("a name").to_owned();
    // The new cluster's own history is empty, so a restore takes the other one.
    let restored = stage.done(&new, &["restore", &url, "--bump-revision=0"]);
    assert_eq!(restored["history"], first);
    assert_eq!((&restored["keyspaces"], &restored["logs"]), (&2.into(), &1.into()), "{restored}");
    assert_eq!(hash(&new, "tenant", revision).await, expected);
    let limits = stage.done(&new, &["keyspace", "describe", "tenant"]);
    assert!(limits.to_string().contains("77"), "{limits}");
    let entries = stage.done(&new, &["log", "read", "orders"]);
    assert_eq!(entries["entries"].as_array().map(Vec::len), Some(4));
    let mut leases = LeaseClient::new(new.channel(0).await);
    let left = LeaseTimeToLiveRequest { id: 5, keys: true };
    let left = leases.lease_time_to_live(addressed(left, "tenant")).await.expect("answers").into_inner();
    assert!(left.ttl > 5000 && left.granted_ttl == 6000 && !left.keys.is_empty(), "{left:?}");

    // Any revision can be restored alongside the existing keyspaces.
    let at = middle.0.to_string();
    let args = ["restore", &url, "--history", &first, "--keyspace", "tenant", "--as", "then", "--at", &at];
    stage.done(&new, &args);
    assert_eq!(hash(&new, "then", 0).await, middle.1);
    let (code, _, error) =
        stage.run(&new, &["restore", &url, "--history", &first, "--at", "2020-01-01 00:00:00"]);
    assert!(code == Some(2) && error.contains("does not reach back"), "{error}");
}
