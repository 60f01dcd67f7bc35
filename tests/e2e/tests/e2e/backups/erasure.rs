//! An erased tenant is readable nowhere within the cluster's reach, and the receipt succeeds only then.

use std::path::PathBuf;

use pontoon_bucket::testing::Fault;
use pontoon_harness::{Cli, Cluster, KEEP_HISTORY, Open, Stage, files, until};
use serde_json::{Value, json};

use self::search::{files_with, objects_with};
use super::disaster::{read, write};
use super::keys::until_restorable;
use super::standby::until_followed;
use super::{now, text};

mod search;

const ERASED_KEY: &str = "Zq7xK2vJ9wB4nT6y";
const ERASED_VALUE: &str = "pL3sD8fG1hM5cR0u";
const KEPT_VALUE: &str = "Wa6eY4iO2bN8mX1z";
const MASTER_KEY: [u8; 32] = [0xaa; 32];
const NOWHERE: [PathBuf; 0] = [];

/// Writes the backup's key beside the bucket, and returns its flag.
fn key_flag(stage: &Stage) -> String {
    let path = stage.server.objects().with_file_name("key");
    std::fs::write(&path, "aa".repeat(32)).expect("written");
    format!("--encryption-key={}", text(&path))
}

fn id_of(described: &Value) -> String {
    format!("--id={}", described["id"].as_str().expect("an id"))
}

/// Returns the states of a receipt's places of one kind.
fn states<'a>(receipt: &'a Value, kind: &str) -> Vec<&'a str> {
    let places = receipt["places"].as_array().unwrap_or_else(|| panic!("no receipt: {receipt}"));
    places.iter().filter(|place| place["kind"] == kind).filter_map(|place| place["state"].as_str()).collect()
}

/// Runs an erasure that must not be complete yet, and returns its receipt.
#[track_caller]
fn incomplete(cli: &Cli, args: &[&str]) -> Value {
    let (code, receipt, error) = cli.try_json(args);
    assert_eq!((code, &receipt["complete"]), (Some(1), &json!(false)), "{receipt} {error}");
    receipt
}

#[tokio::test(flavor = "multi_thread")]
async fn an_erased_tenant_is_readable_nowhere_and_its_neighbour_restores_to_every_point() {
    let stage = Stage::new();
    let (proxy, url, key, bucket) =
        (stage.server.proxy().await, stage.server.url("b"), key_flag(&stage), stage.server.objects());
    let backup_to = format!("--backup-to={}&compression=lz4", proxy.url("b"));
    let mut primary =
        Cluster::new_with_tenant(4, &[&backup_to, &key, KEEP_HISTORY]).in_separate_zones().started();
    let mut standby =
        Cluster::new(1, &["--standby-of", &url, "--backup-to", &stage.server.url("second"), &key]);
    standby.spawn(0);
    let cli = primary.cli(0).with_timeout("20s");
    for name in ["tenant-events", "kept"] {
        cli.done(&["keyspace", "create", name]);
    }
    cli.done(&["keyspace", "set", "tenant-events", "--shard-of=tenant"]);
    let (id, mut points) = (id_of(&cli.done(&["keyspace", "describe", "tenant"])), Vec::new());
    for round in 0..3 {
        for name in ["tenant", "tenant-events"] {
            primary.keys(0, name).put(ERASED_KEY, format!("{ERASED_VALUE}{round}")).await;
        }
        let value = format!("{KEPT_VALUE}{round}");
        points.push((primary.keys(0, "kept").put("k", &value).await, value));
        until_restorable(&primary).await;
        if round == 0 {
            let replicas = primary.replicas().await;
            let to = primary
                .store_id((0..4).find(|i| !replicas.contains(i)).expect("a store without a replica"))
                .await;
            cli.done(&["keyspace", "move", "tenant", &format!("--to={to:016x}")]);
        } else {
            cli.done(&["compact", "--keyspace=tenant", "--yes"]);
        }
    }
    until_followed(&standby, "tenant-events", points[2].0);
    let (before, down) = (now(), *primary.replicas().await.last().expect("a replica"));
    primary.kill(down);
    standby.kill(0);
    for marker in [ERASED_KEY, ERASED_VALUE] {
        assert_ne!(objects_with(&bucket, &MASTER_KEY, marker), NOWHERE);
        assert_ne!(files_with(primary.data_dir(down), marker), NOWHERE);
        assert_ne!(files_with(standby.data_dir(0), marker), NOWHERE);
    }

    let erase = ["keyspace", "erase", "tenant", &id];
    let check = [&erase[..], &["--wait=0s"]].concat();
    primary.run_until(0, &["keyspace", "describe", "tenant"], |it| it.is_some());
    cli.refused(&erase, "is not deleted");
    primary.run_until(0, &["keyspace", "delete", "tenant", &id], |it| it.is_some());
    cli.refused(&["keyspace", "erase", "kept", &id], "belongs to the keyspace \"tenant\"");
    let added = cli.run(&["operator", "add", "olga", "--role=operator"]);
    cli.clone().with_token(added.lines().last().expect("a token")).refused(&erase, "admin");

    // The caller and all stores stop before the bucket has changed. The cluster finishes the erasure by itself.
    proxy.set(Fault::Refused);
    assert_eq!(incomplete(&cli, &check)["shards"][0]["name"], "tenant-events");
    let running: Vec<_> = (0..4).filter(|i| *i != down).collect();
    running.iter().for_each(|i| primary.kill(*i));
    assert_ne!(objects_with(&bucket, &MASTER_KEY, ERASED_VALUE), NOWHERE);
    proxy.set(Fault::None);
    running.iter().for_each(|i| primary.spawn(*i));
    running.iter().for_each(|i| primary.wait_ready(*i));
    until("the destruction of the keys", || objects_with(&bucket, &MASTER_KEY, ERASED_VALUE).is_empty())
        .await;
    until("a receipt that waits for the standby", || {
        let (_, receipt, _) = cli.try_json(&[&erase[..], &["--wait=4s"]].concat());
        receipt["complete"] == false
            && states(&receipt, "backup") == ["erased"]
            && states(&receipt, "standby") == ["pending"]
    })
    .await;
    standby.spawn(0);
    let receipt = incomplete(&cli, &erase);
    assert_eq!(states(&receipt, "standby"), ["erased"], "{receipt}");
    assert_eq!(states(&receipt, "store")[down], "remains", "{receipt}");
    primary.restart(down);
    let receipt = primary.run_until(0, &erase, |it| it.is_some());
    assert_eq!(
        (states(&receipt, "store"), states(&receipt, "audit-log")),
        (vec!["erased"; 4], vec!["metadata"])
    );

    for marker in [ERASED_KEY, ERASED_VALUE] {
        assert_eq!(objects_with(&bucket, &MASTER_KEY, marker), NOWHERE);
        for directory in (0..4).map(|i| primary.data_dir(i)).chain([standby.data_dir(0)]) {
            assert_eq!(files_with(directory, marker), NOWHERE);
        }
    }
    assert_ne!(objects_with(&bucket, &MASTER_KEY, KEPT_VALUE), NOWHERE);
    assert!(cli.run(&["audit", "--about", "Erase"]).contains("tenant"));
    cli.done(&["backup", "verify", &url, &key]);

    let new = stage.cluster(1, &[]).started();
    let restore = ["restore", &url, &key, "--without-operators", "--open", "--at", &before];
    new.cli(0).refused(&["restore", &url, &key, "--keyspace=tenant", "--at", &before], "was erased");
    let restored = new.cli(0).done(&restore)["groups"].to_string();
    assert!(restored.contains("kept") && !restored.contains("tenant"), "{restored}");
    for (revision, value) in points {
        let name = format!("kept-at-{revision}");
        new.cli(0).done(&[
            "restore",
            &url,
            &key,
            "--keyspace=kept",
            "--open",
            "--as",
            &name,
            &format!("--at={revision}"),
        ]);
        assert_eq!(read(&new, &name, "k").await.expect("reads"), value);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_purged_tenant_and_a_log_are_found_in_the_backup_and_erased_also_from_a_one_off_backup() {
    let stage = Stage::new();
    let (url, key, bucket) = (stage.server.url("b"), key_flag(&stage), stage.server.objects());
    let cluster = stage.cluster(1, &["--backup-to", &url, &key, "--backup-interval=200ms"]).started();
    let cli = cluster.cli(0);
    let [tenant, _, kept] =
        ["tenant", "tenant-events", "kept"].map(|name| id_of(&cli.done(&["keyspace", "create", name])));
    cli.done(&["keyspace", "set", "tenant-events", "--shard-of=tenant"]);
    let log = id_of(&cli.done(&["log", "create", "orders"]));
    cli.done(&["log", "append", "orders", ERASED_KEY]);
    write(&cluster, "tenant-events", "k", ERASED_VALUE).await.expect("writes");
    write(&cluster, "kept", "k", KEPT_VALUE).await.expect("writes");
    until_restorable(&cluster).await;
    let (one_off, before) = (stage.server.url("one-off"), now());
    cli.done(&["backup", &one_off, &key]);
    assert_eq!(files(&bucket.join("one-off"), "/keys/").len(), 6, "five groups and the history have a key");

    // An ordinary deletion keeps the backup.
    cli.done(&["keyspace", "delete", "tenant", &tenant, "--grace=0s"]);
    cli.done(&["keyspace", "delete", "kept", &kept, "--grace=0s"]);
    cli.done(&["log", "delete", "orders", &log]);
    until_restorable(&cluster).await;
    cli.refused(&["keyspace", "erase", "tenant", &kept], "belongs to the keyspace \"kept\"");
    cli.refused(&["keyspace", "erase", "orders", &log], "belongs to the log");
    cli.refused(&["keyspace", "erase", "tenant", "--id=00000000000000ff"], "known only with the id");
    std::fs::write(bucket.with_file_name("versioned"), "").expect("written");
    for (kind, name, id, marker) in
        [("keyspace", "tenant", &tenant, ERASED_VALUE), ("log", "orders", &log, ERASED_KEY)]
    {
        assert_ne!(objects_with(&bucket.join("b"), &MASTER_KEY, marker), NOWHERE);
        let receipt = cli.done(&[kind, "erase", name, id]);
        assert_eq!(states(&receipt, "object-versions"), ["out-of-reach"], "{receipt}");
        assert_eq!(objects_with(&bucket.join("b"), &MASTER_KEY, marker), NOWHERE);
        assert_eq!(files_with(cluster.data_dir(0), marker), NOWHERE);

        assert_ne!(objects_with(&bucket, &MASTER_KEY, marker), NOWHERE);
        cli.refused(&["backup", "erase", &one_off, name, &kept, &key], "it has no");
        cli.done(&["backup", "erase", &one_off, name, id, &key]);
        assert_eq!(objects_with(&bucket, &MASTER_KEY, marker), NOWHERE);
    }
    cli.refused(&["backup", "erase", &url, "default", "--id=1", &key], "--yes");
    for (from, name) in [(&url, "first"), (&one_off, "second")] {
        cli.done(&["backup", "verify", from, &key]);
        cli.done(&[
            "restore",
            from,
            &key,
            "--keyspace=kept",
            "--as",
            name,
            "--at",
            if *from == url { &before } else { "2" },
        ]);
        assert_eq!(read(&cluster, name, "k").await.expect("reads"), KEPT_VALUE);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_receipt_fails_until_the_batches_of_the_previous_format_have_expired() {
    let stage = Stage::new();
    let (url, key, bucket) = (stage.server.url("b"), key_flag(&stage), stage.server.objects());
    let flags =
        ["--backup-to", &url, &key, "--backup-interval=200ms", "--backup-keep=8s", "--finalize-after=off"];
    let cluster = stage.cluster(1, &flags).started();
    let cli = cluster.cli(0);
    let [id, _] = ["tenant", "idle"].map(|name| id_of(&cli.done(&["keyspace", "create", name])));
    write(&cluster, "tenant", "k", ERASED_VALUE).await.expect("writes");
    write(&cluster, "idle", "k", KEPT_VALUE).await.expect("writes");
    until_restorable(&cluster).await;
    let (erase, before) = (["keyspace", "erase", "tenant", &id], now());
    cli.done(&["keyspace", "delete", "tenant", &id]);
    cli.refused(&erase, "finalize");
    cli.done(&["upgrade", "finalize"]);

    let receipt = incomplete(&cli, &erase);
    let places = receipt["places"].as_array().expect("a list");
    let batches =
        places.iter().find(|place| place["kind"] == "unsealed-backup").expect("the batches are named");
    assert!(batches["state"] == "remains" && batches["until"].as_str() > Some(&now()), "{receipt}");
    assert_ne!(objects_with(&bucket, &MASTER_KEY, ERASED_VALUE), NOWHERE);
    assert_ne!(cli.try_json(&["restore", &url, &key, "--keyspace=tenant", "--at", &before]).0, Some(0));

    cluster.run_until(0, &erase, |it| it.is_some());
    assert_eq!(objects_with(&bucket, &MASTER_KEY, ERASED_VALUE), NOWHERE);
    cli.done(&["restore", &url, &key, "--keyspace=idle", "--as=copy"]);
    assert_eq!(read(&cluster, "copy", "k").await.expect("reads"), KEPT_VALUE);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_key_of_a_deleted_keyspace_expires_with_its_backups() {
    let stage = Stage::new();
    let (url, key) = (stage.server.url("b"), key_flag(&stage));
    let cluster = stage
        .cluster(1, &["--backup-to", &url, &key, "--backup-interval=200ms", "--backup-keep=4s"])
        .started();
    let cli = cluster.cli(0);
    let id = id_of(&cli.done(&["keyspace", "create", "tenant"]));
    write(&cluster, "tenant", "k", "v").await.expect("writes");
    until_restorable(&cluster).await;
    let keys = || files(&stage.server.objects(), &format!("/keys/{}/", id.trim_start_matches("--id=")));
    assert_eq!(keys().len(), 1);
    cli.done(&["keyspace", "delete", "tenant", &id, "--grace=0s"]);
    until("the key's expiry", || keys().is_empty()).await;
    cli.done(&["backup", "verify", &url, &key]);
}

#[test]
fn a_cluster_without_a_backup_erases_its_stores() {
    let cluster = Cluster::start_open(Open::OwnBackup, 1, &[]);
    let cli = cluster.cli(0);
    let id = id_of(&cli.done(&["log", "create", "orders"]));
    cli.done(&["log", "append", "orders", ERASED_VALUE]);
    cli.done(&["log", "delete", "orders", &id]);
    assert_ne!(files_with(cluster.data_dir(0), ERASED_VALUE), NOWHERE);
    let receipt = cli.run(&["log", "erase", "orders", &id]);
    assert!(
        receipt.contains("erased from every place within reach") && receipt.contains("out-of-reach"),
        "{receipt}"
    );
    assert_eq!(files_with(cluster.data_dir(0), ERASED_VALUE), NOWHERE);
    cli.refused(&["log", "undelete", "orders"], "no deleted log");
}
