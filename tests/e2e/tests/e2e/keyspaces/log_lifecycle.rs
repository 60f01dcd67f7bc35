//! Logs have the lifecycle of keyspaces: fences, copies that keep their indexes, limits, and a grace period.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use pontoon_bucket::testing::Fault;
use pontoon_client::{CallError, Client};
use pontoon_harness::{Cli, Cluster, Open, Stage, catalogued, golden_directory, metric, retry, shipped};
use pontoon_proto::v1::admin_client::AdminClient;
use pontoon_proto::v1::{AppendLogRequest, TailLogRequest};
use serde_json::{Value, json};
use tonic::Code;

const LOST: &str = "may be lost";

fn append(cli: &Cli, data: &str) -> u64 {
    cli.done(&["log", "append", "events", data])["index"].as_u64().expect("an index")
}

/// Returns the index and the data of each entry from the index `from`.
fn read(cli: &Cli, name: &str, from: u64) -> Vec<(u64, String)> {
    let entry =
        |it: &Value| (it["index"].as_u64().expect("an index"), it["data"].as_str().expect("text").to_owned());
    let read = cli.done(&["log", "read", name, "--from", &from.to_string()]);
    read["entries"].as_array().expect("a list").iter().map(entry).collect()
}

fn assert_lost(cli: &Cli, from: u64) {
    for command in ["read", "tail"] {
        cli.refused(&["log", command, "events", "--from", &from.to_string()], LOST);
    }
}

fn delete(cli: &Cli) {
    let id = cli.done(&["log", "describe", "events"])["id"].clone();
    cli.done(&["log", "delete", "events", "--id", id.as_str().expect("an id")]);
}

fn request(data: impl Into<Bytes>) -> AppendLogRequest {
    AppendLogRequest { name: "events".into(), data: data.into(), ..AppendLogRequest::default() }
}

/// Starts a primary whose backup has the log `events` with one entry, and its standby.
async fn start_pair(stage: &Stage, primary_url: &str) -> (Cluster, Cluster) {
    let primary = stage.cluster(1, &["--backup-to", primary_url, "--backup-interval=200ms"]).started();
    primary.cli(0).done(&["log", "create", "events"]);
    let index = append(&primary.cli(0), "first");
    catalogued(stage, "events").await;
    shipped(stage, &primary, ("log", "events"), index.cast_signed()).await;
    let standby = stage.cluster(1, &["--standby-of", &stage.server.url("b")]).started();
    standby.run_until(0, &["standby", "promote", "--dry-run"], |plan| plan.is_some());
    (primary, standby)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_planned_promotion_keeps_every_acknowledged_entry_and_its_index() {
    let stage = Stage::new();
    let (primary, standby) = start_pair(&stage, &stage.server.url("b")).await;
    let (old, new, mut client) = (primary.cli(0), standby.cli(0), AdminClient::new(primary.channel(0).await));
    let mut acknowledged = read(&old, "events", 0);
    let mut tail =
        client.tail_log(TailLogRequest { name: "events".into(), from: None }).await.expect("opens");
    let promotion = tokio::task::spawn_blocking(move || new.done(&["standby", "promote"]));
    let error = loop {
        let (data, was_promoted) = (format!("entry {}", acknowledged.len()), promotion.is_finished());
        match client.append_log(request(data.clone())).await {
            Ok(appended) => acknowledged.push((appended.get_ref().index, data)),
            Err(status) => break status,
        }
        assert!(!was_promoted, "the primary still takes appends");
        tokio::time::sleep(Duration::from_millis(10)).await;
    };
    assert!(error.message().contains("fenced"), "{error}");
    let promoted = promotion.await.expect("promotes");
    assert_eq!((&promoted["promoted"], &promoted["forced"]), (&json!(["default", "events"]), &json!([])));
    let new = standby.cli(0);
    assert_eq!(read(&new, "events", 0), acknowledged);
    let (last, next) = (acknowledged[acknowledged.len() - 1].0, append(&new, "next"));
    assert_eq!(read(&new, "events", last + 1), [(next, "next".to_owned())]);
    assert_eq!(new.done(&["log", "describe", "events"])["lost"], json!([]));

    while tail.get_mut().message().await.is_ok_and(|page| page.is_some()) {}
    old.refused(&["log", "append", "events", "late"], "was not appended");
    old.refused(&["log", "read", "events"], "fenced");
    old.refused(&["log", "create", "other"], "a standby has taken this cluster over");

    // The primary takes the log back, without the standby's entry.
    drop(standby);
    old.done(&["standby", "unfence", &stage.server.url("b"), "--yes"]);
    primary.run_until(0, &["log", "append", "events", "back"], |appended| appended.is_some());
    assert_lost(&old, next + 1);
    assert_eq!(read(&old, "events", last + 1).len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_planned_promotion_is_refused_if_the_primary_cannot_fence_its_logs() {
    let stage = Stage::new();
    let url = stage.server.url("b");
    let flags = ["--backup-to", &url, "--backup-interval=200ms", "--finalize-after=off"];
    let primary = stage.cluster(1, &flags).started();
    primary.cli(0).done(&["log", "create", "events"]);
    let index = append(&primary.cli(0), "first");
    catalogued(&stage, "events").await;
    shipped(&stage, &primary, ("log", "events"), index.cast_signed()).await;
    let standby = stage.cluster(1, &["--standby-of", &url]).started();
    standby.run_until(0, &["upgrade", "finalize"], |it| it.is_some());
    standby.run_until(0, &["standby", "promote", "default", "--dry-run"], |plan| plan.is_some());

    let cli = standby.cli(0);
    cli.refused(&["standby", "promote", "--wait=1s"], "the primary cannot fence");
    assert_eq!(cli.done(&["standby", "promote", "default"])["promoted"], json!(["default"]));
    assert_eq!(cli.done(&["standby", "promote", "--force", "--yes"])["forced"], json!(["events"]));
    assert_eq!(read(&cli, "events", 0), [(index, "first".to_owned())]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_forced_promotion_fails_the_reader_of_a_lost_entry() {
    let stage = Stage::new();
    let proxy = stage.server.proxy().await;
    let (mut primary, standby) = start_pair(&stage, &proxy.url("b")).await;
    let kept = read(&primary.cli(0), "events", 0);
    proxy.set(Fault::Refused);
    let lost = append(&primary.cli(0), "lost");
    primary.kill(0);
    let cli = standby.cli(0);
    assert_eq!(cli.done(&["standby", "promote", "--force", "--yes"])["forced"], json!(["default", "events"]));
    let new = ["a", "b", "c"].map(|data| (append(&cli, data), data.to_owned()));
    assert_lost(&cli, lost + 1);
    assert_eq!(read(&cli, "events", 0), [&kept[..], &new].concat());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_keeps_the_indexes_and_the_definition_and_fails_the_reader_of_a_lost_entry() {
    let cluster = Cluster::start(2, &[]);
    let (cli, backup) = (cluster.cli(0), cluster.beside("backup"));
    let backup = backup.to_str().expect("UTF-8");
    cli.done(&["log", "create", "events", "--replicas", "1"]);
    let indexes = Vec::from_iter((0..8).map(|n| append(&cli, &format!("old {n}"))));
    cli.done(&["log", "trim", "events", "--through", &indexes[5].to_string()]);
    cli.done(&["log", "set", "events", "--storage", "5MiB", "--class", "gold"]);
    let (kept, limits) =
        (read(&cli, "events", 0), cli.done(&["log", "describe", "events"])["limits"].clone());
    cli.done(&["backup", backup]);
    let lost = append(&cli, "lost");
    cli.refused(&["restore", backup, "--keyspace", "events"], "more entries");
    delete(&cli);

    // One of the stores has no replica, and forwards.
    assert_eq!(cluster.cli(1).done(&["restore", backup, "--keyspace", "events"])["logs"], 1);
    let new = Vec::from_iter((0..8).map(|n| format!("new {n}")).map(|data| (append(&cli, &data), data)));
    cli.refused(&["restore", backup, "--keyspace", "events"], "exists already");
    let all = [&kept[..], &new].concat();
    for cli in [cluster.cli(0), cluster.cli(1)] {
        assert_eq!(read(&cli, "events", indexes[6]), all);
        assert_eq!(read(&cli, "events", indexes[7] + 1), new);
        assert_lost(&cli, lost + 1);
        cli.refused(&["log", "trim", "events", "--through", &lost.to_string()], LOST);
    }
    cli.done(&["restore", backup, "--keyspace", "events", "--as", "older"]);
    cli.done(&["log", "clone", "events", "clone"]);
    cli.refused(&["log", "clone", "events", "older"], "exists already");
    assert_eq!((read(&cli, "older", 0), read(&cli, "clone", 0)), (kept, all));
    cli.refused(&["log", "read", "clone", "--from", &(lost + 1).to_string()], LOST);
    for name in ["events", "older", "clone"] {
        assert_eq!(cli.done(&["log", "describe", name])["limits"], limits, "{name}");
    }

    assert_eq!(cli.done(&["log", "list", "--deleted"])["deleted"][0]["name"], "events");
    cli.done(&["log", "undelete", "events", "--as", "original"]);
    assert_eq!(read(&cli, "original", lost), [(lost, "lost".to_owned())]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_log_stays_within_its_quota_and_an_older_one_above_it_keeps_working() {
    const QUOTA: u64 = 4 << 20;
    let cluster = Cluster::start(1, &["--quota-backend-bytes", &QUOTA.to_string()]);
    let client = Client::new(cluster.admin(0).client_config(&[cluster.endpoint(0)])).expect("valid");
    let (cli, log, data) = (cluster.cli(0), client.log("events"), Bytes::from(vec![b'x'; 1 << 20]));
    cli.done(&["log", "create", "events"]);
    let results = join_all((1..=8).map(|id| log.append(id, None, data.clone()))).await;
    let is_full = |result: &Result<_, CallError>| matches!(result, Err(CallError::Refused(status)) if status.code() == Code::ResourceExhausted);
    assert_eq!(results.iter().filter(|result| is_full(result)).count(), 5, "{results:?}");
    let appended = (1..).zip(&results).find_map(|(id, result)| result.is_ok().then_some(id)).expect("three");
    assert!(log.append(appended, None, data.clone()).await.expect("a retry").repeated);
    let last = log.describe().await.expect("describes").last;
    let refused = log.trim(last, Some(vec![0; 5 << 20].into())).await.expect_err("the snapshot is too large");
    assert!(refused.to_string().contains("quota"), "{refused}");
    log.trim(last, Some(data.clone())).await.expect("a full log can be trimmed");
    log.append(10, None, data.clone()).await.expect("the trim has made room");

    cli.done(&["keyspace", "set", "events", "--storage", "8MiB"]);
    for id in 11..14 {
        log.append(id, None, data.clone()).await.expect("its own quota applies");
    }
    cli.done(&["log", "set", "events", "--storage", "none"]);
    log.append(20, None, data.clone()).await.expect("it is older than the default quota");
    assert_eq!(cli.done(&["log", "describe", "events"])["limits"]["storage_bytes"], 12 << 20);
    let results = join_all((21..29).map(|id| log.append(id, None, data.clone()))).await;
    assert_eq!(results.iter().filter(|result| is_full(result)).count(), 3, "{results:?}");
    let (_, status, _) = cli.try_run(&["status"]);
    assert!(status.contains("the log events is nearly full"), "{status}");
    let used = metric(&cluster, 0, r#"pontoon_keyspace_quota_used_ratio{keyspace="events"}"#);
    assert!(used.is_some_and(|used| (0.9..=1.0).contains(&used)), "{used:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_log_has_rate_limits_and_a_class_and_other_settings_are_refused_with_a_reason() {
    let cluster = Cluster::start(1, &[]);
    let (cli, client) = (cluster.cli(0), AdminClient::new(cluster.channel(0).await));
    cli.done(&["log", "create", "events", "--requests", "1/s", "--class", "background"]);
    let refused = retry("a refusal", || async {
        let attempts =
            join_all((0..4).map(|_| async { client.clone().append_log(request("x")).await })).await;
        attempts.into_iter().find_map(Result::err).ok_or_else(|| "all were appended".to_owned())
    })
    .await;
    assert!(refused.message().contains("the log is over its limit of 1 requests"), "{refused}");
    assert!(refused.metadata().get("pontoon-outcome").is_some_and(|outcome| outcome == "not-executed"));
    assert!(metric(&cluster, 0, r#"pontoon_keyspace_refused_total{keyspace="events"}"#) > Some(0.0));
    let described = cli.done(&["log", "set", "events", "--requests", "none"]);
    assert!(described["limits"]["class"] == "background" && described["use"]["refused"].as_u64() > Some(0));
    cluster.run_until(0, &["log", "append", "events", "elastic"], |appended| appended.is_some());

    cli.refused(&["keyspace", "set", "events", "--watches", "5"], "a log has no setting `watches`");
    cli.refused(&["keyspace", "set", "events", "--closed=false"], "only operators and its owners");
    cli.refused(&["keyspace", "clone", "events", "copy"], "pontoon log clone");
    cli.refused(&["keyspace", "move", "events", "--to", "127.0.0.1:1"], "only a standby can fence a log");
    cli.refused(&["keyspace", "describe", "events"], "it is a log");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_log_under_a_used_name_fails_the_readers_of_the_former_one() {
    let cluster = Cluster::start(2, &[]);
    let (cli, mut seen) = (cluster.cli(0), Vec::new());
    for generation in 0..3 {
        cli.done(&["log", "create", "events", "--replicas", "1"]);
        // The first call to the new log is a read, and then a write.
        seen.iter().take(generation % 2).for_each(|index| assert_lost(&cli, index + 1));
        let new = ["a", "b", "c"].map(|data| (append(&cli, data), data.to_owned()));
        for cli in [cluster.cli(0), cluster.cli(1)] {
            assert_eq!(read(&cli, "events", 1), new);
            seen.iter().for_each(|index| assert_lost(&cli, index + 1));
        }
        seen.extend([new[0].0, new[2].0]);
        delete(&cli);
    }
    // The log's indexes say nothing about a keyspace's revisions.
    cli.done(&["keyspace", "create", "events"]);
    assert_eq!(cli.done(&["put", "k", "v", "--keyspace", "events"])["revision"], 2);
}

/// `server/tests/golden/restored-log` is a backup with the log format 3. A restore has made the log lose the entry at index 3.
#[tokio::test(flavor = "multi_thread")]
async fn the_golden_backup_of_a_restored_log_keeps_its_lost_indexes() {
    let (from, cluster) = (golden_directory("restored-log"), Cluster::start_open(Open::Golden, 1, &[]));
    let (from, cli) = (from.to_str().expect("UTF-8"), cluster.cli(0));
    cli.done(&["backup", "verify", from]);
    cli.done(&["restore", from]);
    assert_eq!(read(&cli, "events", 0), [(2, "kept".to_owned()), (1_000_025_307, "new".to_owned())]);
    assert_lost(&cli, 4);
    assert_eq!(cli.done(&["log", "describe", "events"])["limits"]["class"], "gold");
}
