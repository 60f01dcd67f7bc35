//! Restores with clients connected, with writes lost, with a damaged keyspace, and after a key rotation.

use std::io::{BufRead as _, BufReader};
use std::process::Stdio;

use pontoon_harness::{
    Cluster, Open, PATIENCE, Process, Stage, addressed, catalogued, files, retry, shipped,
};
use pontoon_proto::etcdserverpb::watch_client::WatchClient;
use pontoon_proto::etcdserverpb::watch_request::RequestUnion;
use pontoon_proto::etcdserverpb::{WatchCreateRequest, WatchRequest, WatchResponse};
use tokio_stream::StreamExt as _;
use tonic::Status;

use super::text;

/// Puts a key at store 0, without retries, and returns the revision.
pub(super) async fn write(cluster: &Cluster, keyspace: &str, key: &str, value: &str) -> Result<i64, Status> {
    cluster.keys(0, keyspace).try_put(key, value).await
}

/// Reads a key at store 0, without retries. A missing key gives an empty string.
pub(super) async fn read(cluster: &Cluster, keyspace: &str, key: &str) -> Result<String, Status> {
    Ok(cluster.keys(0, keyspace).try_get(key).await?.unwrap_or_default())
}

/// Resumes a watch of the key `k` after `revision`, and returns its first event or its cancellation.
pub(super) async fn resume(cluster: &Cluster, keyspace: &str, revision: i64) -> WatchResponse {
    let create = WatchCreateRequest { key: "k".into(), start_revision: revision + 1, ..Default::default() };
    let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let requests = addressed(tokio_stream::once(request).chain(tokio_stream::pending()), keyspace);
    let mut watch =
        WatchClient::new(cluster.channel(0).await).watch(requests).await.expect("watches").into_inner();
    loop {
        let response = watch.message().await.expect("open").expect("a response");
        if response.canceled || !response.events.is_empty() {
            return response;
        }
    }
}

/// Starts a cluster whose keyspaces each have the key `k`, and backs it up. Returns it and the backup's directory.
async fn backed_up(names: &[&str]) -> (Cluster, String) {
    let cluster = Cluster::start_open(Open::OwnBackup, 1, &[]);
    let (cli, dir) = (cluster.cli(0), text(&cluster.beside("backup")).to_owned());
    for name in names {
        if *name != "default" {
            cli.done(&["keyspace", "create", name]);
        }
        write(&cluster, name, "k", "saved").await.expect("writes");
    }
    let (code, _, warning) = cli.try_json(&["backup", &dir]);
    assert!(code == Some(0) && warning.contains("not encrypted"), "{warning}");
    (cluster, dir)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_keyspace_rejects_clients_until_its_restore_is_complete() {
    for name in ["tenant", "default"] {
        let (_old, dir) = backed_up(&[name]).await;
        let new = Cluster::start_open(Open::OwnBackup, 1, &[]);
        let (cli, restore) = (new.cli(0), ["restore", &dir, "--keyspace", name]);
        cli.done(&[&restore[..], &["--dry-run"]].concat());
        assert_eq!(cli.done(&["keyspace", "list"])["keyspaces"].as_array().map(Vec::len), Some(1));
        let point = pontoon_node::internal::DriverStep::FillKeyspace.before().to_string();
        let (code, _, error) = cli.try_json(&[&restore[..], &["--failure-test", &point]].concat());
        assert!(code.is_none() && error.contains("dies here"), "{error}");
        read(&new, name, "k").await.expect_err("the keyspace must not look empty");
        write(&new, name, "k", "too early").await.expect_err("the keyspace takes no writes");
        let point = pontoon_node::internal::DriverStep::RestoreGroup.after().to_string();
        assert_eq!(cli.try_json(&[&restore[..], &["--failure-test", &point]].concat()).0, None);
        assert_eq!(read(&new, name, "k").await.expect("reads"), "saved");
        write(&new, name, "k", "later").await.expect("writes");
        assert_eq!(cli.done(&restore)["groups"][0]["keeps_later_writes"], true);
        // That run has finished the restore, so another one is a request for the saved state.
        cli.refused(&restore, "differ from the saved ones");
        assert_eq!(read(&new, name, "k").await.expect("reads"), "later");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watcher_that_has_seen_lost_writes_must_list_again() {
    let (old, dir) = backed_up(&["tenant"]).await;
    let seen = write(&old, "tenant", "k", "lost").await.expect("writes");
    let new = Cluster::start_open(Open::OwnBackup, 1, &[]);
    new.cli(0).done(&["restore", &dir]);
    for value in ["first", "second"] {
        assert!(write(&new, "tenant", "k", value).await.expect("writes") > seen);
    }
    let response = resume(&new, "tenant", seen).await;
    assert!(response.canceled && response.compact_revision > seen, "{response:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn one_damaged_keyspace_does_not_stop_the_restore_of_the_others() {
    let (old, dir) = backed_up(&["a", "b", "c"]).await;
    let described = old.cli(0).done(&["keyspace", "describe", "a"]);
    let copy = format!("/copies/{}", described["id"].as_str().expect("an id"));
    std::fs::remove_file(&files(dir.as_ref(), &copy)[0]).expect("removed");
    let new = Cluster::start_open(Open::OwnBackup, 1, &[]);
    new.cli(0).refused(&["restore", &dir], "confirm with --yes");
    let (code, report, error) = new.cli(0).try_json(&["restore", &dir, "--yes"]);
    assert!(code == Some(1) && error.contains("keyspace a is not restored"), "{error}");
    assert_eq!((&report["failed"][0]["name"], report["failed"].get(1)), (&"a".into(), None));
    for name in ["b", "c"] {
        assert_eq!(read(&new, name, "k").await.expect("reads"), "saved");
    }
}

/// The restore has several keyspaces in flight, and some stores have no replica of each.
#[tokio::test(flavor = "multi_thread")]
async fn a_concurrent_restore_that_loses_its_store_is_completed_by_the_next_run() {
    let names: Vec<_> = (0..24).map(|n| format!("k{n}")).collect();
    let (_old, dir) = backed_up(&names.iter().map(String::as_str).collect::<Vec<_>>()).await;
    let mut new = Cluster::start_with_forwarding(&[]);
    let cli = new.cli_among(&[4, 0, 1]);
    let mut command = cli.command(&["restore", &dir, "--output=json"]);
    let mut first = Process::spawn(command.stdout(Stdio::null()).stderr(Stdio::piped())).expect("runs");
    let mut notes = BufReader::new(first.take_stderr().expect("piped")).lines().map_while(Result::ok);
    assert!(notes.any(|note| note.contains("12 of 25")), "the restore reports its progress");
    new.kill(4);
    let rest: Vec<_> = notes.collect();
    assert!(matches!(first.wait(PATIENCE).and_then(|status| status.code()), Some(0 | 1)), "{rest:?}");

    assert_eq!(cli.done(&["restore", &dir])["keyspaces"], 25);
    for name in &names {
        let value =
            retry("a read", || async { read(&new, name, "k").await.map_err(|it| it.to_string()) }).await;
        assert_eq!(value, "saved", "{name}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_compressed_history_outlives_its_first_key() {
    let stage = Stage::new();
    let url = format!("{}&compression=lz4", stage.server.url("b"));
    let mut cluster = stage.cluster(1, &["--backup-to", &url, "--backup-interval=200ms"]);
    let (path, [old, new]) = (cluster.beside("key"), ["0f", "a1"].map(|byte| byte.repeat(32)));
    let key = format!("--encryption-key={}", text(&path));
    cluster.extra_mut().push(key.clone());
    let cli = cluster.cli(0);
    for (keys, value) in [(old.clone(), "old"), (format!("{new}\n{old}\n"), "new")] {
        std::fs::write(&path, keys).expect("written");
        cluster.restart_all();
        let revision = write(&cluster, "default", "k", &value.repeat(100_000)).await.expect("writes");
        retry("the upload", || async {
            let (_, listed, error) = cli.try_json(&["backup", "list", &url, &key]);
            (listed["groups"][0]["ranges"][0]["last_revision"] == revision).then_some(()).ok_or(error)
        })
        .await;
        cluster.kill(0);
    }
    let objects = files(&stage.server.objects().join("b"), "");
    assert!(objects.iter().map(|path| path.metadata().expect("an object").len()).sum::<u64>() < 100_000);
    let rekey = ["backup", "rekey", &url, &key];
    assert_eq!(cli.done(&[&rekey[..], &["--dry-run"]].concat())["objects"], cli.done(&rekey)["objects"]);
    assert_eq!(cli.done(&rekey)["objects"], 0);

    std::fs::write(&path, new).expect("written");
    cli.done(&["backup", "verify", &url, &key]);
    let other = stage.cluster(1, &[]).started();
    other.cli(0).done(&["restore", &url, &key, "--keyspace=default", "--as=copy", "--at=2"]);
    assert!(read(&other, "copy", "k").await.expect("reads").starts_with("old"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_warns_about_a_quota_and_names_a_compressed_file() {
    let stage = Stage::new();
    let url = stage.server.url("b");
    let cluster = stage.cluster(1, &["--backup-to", &url, "--backup-interval=200ms"]).started();
    let cli = cluster.cli(0);
    for key in ["a", "b", "c"] {
        let revision = write(&cluster, "default", key, &"v".repeat(1 << 20)).await.expect("writes");
        shipped(&stage, &cluster, ("keyspace", "default"), revision).await;
    }
    catalogued(&stage, "default").await;
    let (code, _, warning) = cli.try_json(&[
        "keyspace",
        "restore",
        "small",
        "--from",
        &url,
        "--saved-name=default",
        "--storage=2MiB",
    ]);
    assert!(code == Some(0) && warning.contains("quota"), "{warning}");
    let file = cluster.beside("snapshot.gz");
    std::fs::write(&file, [&[0x1f, 0x8b, 8][..], &[0; 8192]].concat()).expect("written");
    cli.refused(&["keyspace", "restore", "copy", "--from", text(&file)], "gzip");
}
