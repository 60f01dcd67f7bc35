//! Trimming of replicated logs, together with forwarding, new replicas, backups and standbys.

use std::time::Duration;

use bytes::Bytes;
use pontoon_bucket::testing::Fault;
use pontoon_client::{CallError, Client, LogPage};
use pontoon_harness::{Cli, Cluster, Open, Stage, catalogued, golden_directory, retry, shipped};
use pontoon_proto::v1::TailLogRequest;
use pontoon_proto::v1::admin_client::AdminClient;
use serde_json::{Value, json};
use tonic::Code;

fn id(n: u32) -> String {
    format!("{n:032x}")
}

/// Appends the entry `n` of a chain, and returns its index.
fn append(cli: &Cli, n: u32) -> u64 {
    let args = ["log", "append", "events", &format!("e{n}"), "--id", &id(n), "--prereq", &id(n - 1)];
    cli.done(&args)["index"].as_u64().expect("an index")
}

fn trim(cluster: &Cluster, store: usize, through: u64, snapshot: &str) -> Value {
    let file = cluster.beside("snapshot");
    std::fs::write(&file, snapshot).expect("writes");
    let (through, file) = (through.to_string(), file.to_str().expect("UTF-8"));
    cluster.cli(store).done(&["log", "trim", "events", "--through", &through, "--snapshot", file])
}

/// Returns the data of the snapshot, or `null`, and that of the entries.
fn contents(cli: &Cli) -> Value {
    let read = cli.done(&["log", "read", "events"]);
    let entries = read["entries"].as_array().expect("a list").iter().map(|entry| entry["data"].clone());
    json!([read["snapshot"]["data"], Vec::from_iter(entries)])
}

/// Checks that a retry of each entry up to `last` is recognized, and that the chain can continue.
fn assert_continues(cli: &Cli, last: u32) {
    let before = contents(cli);
    (1..=last).for_each(|n| _ = append(cli, n));
    assert_eq!(contents(cli), before);
    cli.refused(&["log", "append", "events", "other", "--id", &id(1)], "belongs to another entry");
    append(cli, last + 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn every_store_trims_and_gives_a_late_reader_the_snapshot() {
    let mut cluster = Cluster::start(2, &[]);
    // One of the stores has no replica, and forwards.
    cluster.cli(0).done(&["log", "create", "events", "--replicas", "1"]);
    cluster.cli(0).refused(&["log", "snapshot", "events"], "has no snapshot");
    let indexes = Vec::from_iter((1..=4).map(|n| append(&cluster.cli(0), n)));
    cluster.cli(1).refused(&["log", "trim", "events", "--through", "999"], "the log ends at entry");
    for (store, through) in [0, 1].into_iter().zip(&indexes) {
        let (cli, state) = (cluster.cli(store), format!("state {store} ").repeat(300_000));
        assert_eq!(trim(&cluster, store, *through, &state)["removed"], 1);
        assert_eq!(trim(&cluster, store, *through, &state)["removed"], 0);
        assert!(cli.run(&["log", "snapshot", "events"]) == state);
        assert_eq!(cli.done(&["log", "describe", "events"])["trimmed"], *through);

        let request = TailLogRequest { name: "events".into(), from: Some(*through) };
        let mut tail = AdminClient::new(cluster.channel(store).await).tail_log(request).await.expect("opens");
        tail.get_mut().message().await.expect("the first response");
        assert_eq!(tail.get_mut().message().await.expect_err("is behind").code(), Code::OutOfRange);
    }

    let client = Client::new(cluster.admin(0).client_config(&[cluster.endpoint(1)])).expect("valid");
    let (log, state) = (client.log("events"), Bytes::from("third ".repeat(200_000)));
    assert_eq!(log.trim(indexes[2], Some(state.clone())).await.expect("trims").removed, 1);
    let LogPage::Snapshot(snapshot) = log.read(1).await.expect("reads") else { panic!("no snapshot") };
    assert!((snapshot.index, &snapshot.data) == (indexes[2], &state));
    assert!(
        matches!(log.read(snapshot.index + 1).await, Ok(LogPage::Entries(entries)) if entries.len() == 1)
    );
    assert!(log.append(2, Some(1), "e2").await.expect("a retry").repeated);

    let (cli, through) = (cluster.cli(1), indexes[3].to_string());
    cli.done(&["log", "trim", "events", "--through", &through]);
    cli.refused(&["log", "read", "events", "--from", "1"], "has no snapshot; continue with --from");
    cli.refused(&["log", "tail", "events", "--from", "1"], "has no snapshot; continue with --from");
    assert!(
        matches!(log.read(1).await, Err(CallError::Refused(status)) if status.code() == Code::OutOfRange)
    );
    for store in 0..2 {
        cluster.kill(store);
    }
    cluster.restart_all();
    assert_eq!(contents(&cli), json!([null, []]));
    assert_continues(&cli, 4);
    cluster.kill_and_check();
}

/// Returns the bytes of the files below `directory`.
fn size(directory: &std::path::Path) -> u64 {
    let size = |entry: std::fs::DirEntry| match entry.metadata() {
        Ok(file) if file.is_dir() => size(&entry.path()),
        file => file.map_or(0, |file| file.len()),
    };
    std::fs::read_dir(directory).into_iter().flatten().flatten().map(size).sum()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_trim_frees_the_disk_and_reaches_new_replicas() {
    let mut cluster = Cluster::start(1, &[]);
    let client = Client::new(cluster.admin(0).client_config(&[cluster.endpoint(0)])).expect("valid");
    let (log, cli) = (client.log("events"), cluster.cli(0));
    log.create(0).await.expect("creates");
    append(&cli, 1);
    let noise = Bytes::from(pontoon_testing::Random(1).bytes(1 << 20));
    let mut last = 0;
    for n in 0..80 {
        last = log.append(1000 + n, None, noise.clone()).await.expect("appends").index;
    }
    let engine = cluster.data_dir(0).join("kv/segments");
    let until = async |what: &str, holds: fn(u64) -> bool| {
        retry(what, || async {
            Some(size(&engine)).filter(|it| holds(*it)).ok_or_else(|| size(&engine).to_string())
        })
        .await
    };
    until("a checkpoint", |bytes| bytes > 40 << 20).await;
    trim(&cluster, 0, last, "state");
    until("free space", |bytes| bytes < 1 << 20).await;

    // The Raft log is compacted by now, so the new replicas need a snapshot.
    for store in 1..3 {
        cluster.add(store);
        cluster.spawn_joining(store, &[0]);
        cluster.wait_ready(store);
    }
    cluster.run_until(0, &["status", "--group", "events"], |status| {
        let servers = status.and_then(|it| it["servers"].as_array()).into_iter().flatten();
        servers.filter(|it| it["role"] == "voter" && it["phase"] == "stable").count() == 3
    });
    for cli in [cluster.cli(1), cluster.cli(2)] {
        assert_eq!(contents(&cli), json!(["state", []]));
        assert_eq!(cli.done(&["log", "append", "events", "e1", "--id", &id(1)])["repeated"], true);
    }
    cluster.kill_and_check();
}

#[tokio::test(flavor = "multi_thread")]
async fn backups_and_standbys_keep_the_trim_and_the_ids() {
    let stage = Stage::new();
    let (proxy, url) = (stage.server.proxy().await, stage.server.url("b"));
    let primary = stage.cluster(1, &["--backup-to", &proxy.url("b"), "--backup-interval=200ms"]).started();
    let cli = primary.cli(0);
    // Waits for the upload, and returns a time that only this state precedes.
    let point = async || {
        let applied = cli.done(&["log", "describe", "events"])["applied"].as_i64().expect("an index");
        shipped(&stage, &primary, ("log", "events"), applied).await;
        let now = pontoon_archive::format_time(pontoon_common::now_ms());
        tokio::time::sleep(Duration::from_millis(50)).await;
        now
    };
    cli.done(&["log", "create", "events"]);
    let indexes = [1, 2].map(|n| append(&cli, n));
    catalogued(&stage, "events").await;
    let untrimmed = point().await;
    trim(&primary, 0, indexes[0], "first");
    let trimmed = point().await;
    // The next trim removes entries that were never uploaded.
    proxy.set(Fault::Refused);
    let indexes = [3, 4, 5].map(|n| append(&cli, n));
    let state = "second".repeat(100_000);
    trim(&primary, 0, indexes[1], &state);
    proxy.set(Fault::None);
    point().await;
    cli.done(&["backup", "verify", &url]);
    let one_off = primary.beside("one-off");
    let one_off = one_off.to_str().expect("UTF-8");
    cli.done(&["backup", one_off]);

    let latest = json!([state, ["e5"]]);
    for (source, last, expected) in [
        (&[&url, "--at", &untrimmed][..], 2, json!([null, ["e1", "e2"]])),
        (&[&url, "--at", &trimmed], 2, json!(["first", ["e2"]])),
        (&[one_off], 5, latest.clone()),
    ] {
        let other = stage.cluster(1, &[]).started();
        for _ in 0..2 {
            other.cli(0).done(&[&["restore"], source].concat());
        }
        assert!(contents(&other.cli(0)) == expected, "{source:?}");
        assert_continues(&other.cli(0), last);
    }
    let standby = stage.cluster(1, &["--standby-of", &url]).started();
    standby.run_until(0, &["standby", "promote"], |promoted| promoted.is_some());
    assert!(contents(&standby.cli(0)) == latest);
    assert_continues(&standby.cli(0), 5);
}

/// `server/tests/golden/trimmed-log` has a chain of four entries that was trimmed twice, last through the third entry.
fn assert_is_golden(cli: &Cli) {
    assert_eq!(contents(cli), json!(["state", ["e4"]]));
    assert_continues(cli, 4);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_golden_backups_of_a_trimmed_log_restore() {
    for backup in ["one-off", "continuous"] {
        let (from, cluster) =
            (golden_directory("trimmed-log").join(backup), Cluster::start_open(Open::Golden, 1, &[]));
        let (from, cli) = (from.to_str().expect("UTF-8"), cluster.cli(0));
        cli.done(&["backup", "verify", from]);
        cli.done(&["restore", from]);
        assert_is_golden(&cli);
    }
}

/// The stopped store has the trim in its engine. The killed one has just restored the log, and has only the commands in its Raft log.
#[tokio::test(flavor = "multi_thread")]
async fn the_golden_directories_of_a_trimmed_log_are_verified_salvaged_and_opened() {
    for archive in ["stopped.tar.gz", "killed.tar.gz"] {
        let mut cluster = Cluster::new_open(Open::Golden, 1, &[]);
        pontoon_testing::unpack(&golden_directory("trimmed-log").join(archive), cluster.data_dir(0));
        let (data, to) =
            (cluster.data_dir(0).to_str().expect("UTF-8").to_owned(), cluster.beside("salvaged"));
        cluster.offline_cli().run(&["verify", &data]);
        cluster.offline_cli().run(&["salvage", &data, "--to", to.to_str().expect("UTF-8")]);
        let lines = std::fs::read_to_string(to.join("events.jsonl")).expect("reads");
        let lines = lines.lines().map(|line| serde_json::from_str::<Value>(line).expect("JSON"));
        let salvaged =
            Vec::from_iter(lines.map(|line| json!([line["id"], line["snapshot_hex"], line["data_hex"]])));
        assert_eq!(salvaged, [json!([id(3), "7374617465", null]), json!([id(4), null, "6534"])], "{archive}");

        cluster.spawn_prepared(0);
        cluster.wait_ready(0);
        assert_is_golden(&cluster.cli(0));
    }
}
