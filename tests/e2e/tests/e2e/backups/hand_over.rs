//! Standbys and moves together with other features.

use std::path::PathBuf;
use std::sync::{Arc, Mutex, Once};

use pontoon_archive::{Catalogue, Event, MoveOptions, Session, move_keyspace};
use pontoon_bucket::testing::Fault;
use pontoon_harness::{Cluster, Open, Stage, addressed, files, retry, shipped};
use pontoon_proto::etcdserverpb::kv_client::KvClient;
use pontoon_proto::etcdserverpb::request_op::Request;
use pontoon_proto::etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest};
use pontoon_proto::v1::PromoteRequest;
use pontoon_proto::v1::disaster_recovery_client::DisasterRecoveryClient;
use serde_json::json;
use tonic::transport::Endpoint;

use super::disaster::{read, write};
use super::standby::{name_of, until_followed};

/// Starts a primary with the keyspace `a`, and its standby.
async fn start(stage: &Stage) -> (Cluster, Cluster) {
    let primary =
        stage.cluster(1, &["--backup-to", &stage.server.url("b"), "--backup-interval=200ms"]).started();
    let standby = stage.cluster(1, &["--standby-of", &stage.server.url("b")]).started();
    primary.cli(0).done(&["keyspace", "create", "a"]);
    until_followed(&standby, "a", write(&primary, "a", "k", "first").await.expect("writes"));
    (primary, standby)
}

async fn count(cluster: &Cluster) -> i64 {
    let all = RangeRequest { key: "a".into(), range_end: "z".into(), count_only: true, ..Default::default() };
    cluster.kv(0).await.range(addressed(all, "a")).await.expect("counts").into_inner().count
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rewind_that_exceeds_a_log_entry_is_followed_and_moved() {
    let stage = Stage::new();
    let (primary, standby) = start(&stage).await;
    let put =
        |n| PutRequest { key: format!("big{n}").into(), value: vec![7; 10_000].into(), ..Default::default() };
    for first in (0..2000).step_by(100) {
        let success = (first..first + 100).map(|n| RequestOp { request: Some(Request::RequestPut(put(n))) });
        let txn = TxnRequest { success: success.collect(), ..TxnRequest::default() };
        primary.kv(0).await.txn(addressed(txn, "a")).await.expect("writes");
    }
    let delete = DeleteRangeRequest { key: "b".into(), range_end: "c".into(), ..Default::default() };
    primary.kv(0).await.delete_range(addressed(delete, "a")).await.expect("deletes");
    primary.cli(0).done(&["keyspace", "rewind", "a", "--at=22"]);
    until_followed(&standby, "a", write(&primary, "a", "last", "").await.expect("writes"));
    standby.cli(0).done(&["standby", "promote", "--force", "--yes"]);
    assert_eq!(count(&standby).await, 2002);

    let third = stage.cluster(1, &[]).started();
    standby.cli(0).done(&["keyspace", "move", "a", "--to", &third.endpoint(0)]);
    assert_eq!(count(&third).await, 2002);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_forced_promotion_asks_before_it_omits_a_keyspace_or_serves_old_data() {
    let stage = Stage::new();
    let proxy = stage.server.proxy().await;
    let mut primary =
        stage.cluster(1, &["--backup-to", &stage.server.url("b"), "--backup-interval=200ms"]).started();
    let (standby, third) =
        (stage.cluster(1, &["--standby-of", &proxy.url("b")]).started(), stage.cluster(1, &[]).started());
    let new = standby.cli(0);
    primary.cli(0).done(&["keyspace", "create", "a"]);
    until_followed(&standby, "a", write(&primary, "a", "k", "first").await.expect("writes"));
    third.cli(0).done(&["keyspace", "create", "incoming"]);
    third.cli(0).done(&["keyspace", "move", "incoming", "--to", &primary.endpoint(0), "--copy-only"]);
    // The move has waited until the backup lists its copy.
    let lists_copy = |file: &PathBuf| {
        let catalogue = Catalogue::from_bytes(&std::fs::read(file).expect("reads")).expect("is whole");
        catalogue.groups.iter().any(|group| group.name == "incoming")
    };
    assert!(files(&stage.server.objects(), "/catalogue/").iter().any(lists_copy));

    // The bucket loses the batch of one write before the standby has read it.
    proxy.set(Fault::Refused);
    let before = files(&stage.server.objects(), "");
    shipped(&stage, &primary, ("keyspace", "a"), write(&primary, "a", "k", "lost").await.expect("writes"))
        .await;
    let mut lost = files(&stage.server.objects(), "/batches/");
    lost.retain(|file| !before.contains(file));
    shipped(&stage, &primary, ("keyspace", "a"), write(&primary, "a", "k", "later").await.expect("writes"))
        .await;
    primary.kill(0);
    lost.iter().for_each(|file| std::fs::remove_file(file).expect("removes"));
    proxy.set(Fault::None);
    retry("both losses", || async {
        let losses = new.done(&["standby", "promote", "--force", "--dry-run"])["losses"].clone();
        if losses["a"].is_string() && losses["incoming"].is_string() {
            Ok(())
        } else {
            Err(losses.to_string())
        }
    })
    .await;
    new.refused(&["standby", "promote", "--force"], "keyspace incoming would be omitted");
    new.refused(&["standby", "promote", "a", "--force"], "stuck at revision 2");

    // The standby holds the stuck copy back from a caller that has not checked, such as the command of release 0.3.
    let all = PromoteRequest { names: Vec::new(), force: true };
    DisasterRecoveryClient::new(standby.channel(0).await).promote(all).await.expect("is accepted");
    retry("the other keyspaces", || async {
        read(&standby, "default", "k").await.map_err(|it| it.to_string())
    })
    .await;
    read(&standby, "a", "k").await.expect_err("it is stuck");
    let promoted = new.done(&["standby", "promote", "--force", "--yes"]);
    assert_eq!(promoted["forced"], json!(["a", "default"]));
    assert!(promoted["losses"]["incoming"].is_string(), "{promoted}");
    assert_eq!(read(&standby, "a", "k").await.expect("reads"), "first");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_former_primary_takes_no_keyspace() {
    let stage = Stage::new();
    let (primary, standby) = start(&stage).await;
    let new = standby.cli(0);
    new.done(&["standby", "promote"]);
    new.done(&["keyspace", "create", "b"]);
    new.refused(
        &["keyspace", "move", "b", "--to", &primary.endpoint(0)],
        "a standby has taken the target over",
    );
    write(&standby, "b", "k", "served").await.expect("writes");
    let (old, file) = (primary.cli(0), standby.beside("saved"));
    new.done(&["keyspace", "save", "b", "--to", super::text(&file)]);
    old.refused(&["keyspace", "restore", "b", "--from", super::text(&file)], "has taken this cluster over");
    old.refused(&["keyspace", "create", "c"], "has taken this cluster over");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_shard_that_is_added_during_a_move_follows_its_parent() {
    let [source, target] = [(); 2].map(|()| Cluster::start_open(Open::OwnSecurity, 1, &[]));
    let (cli, once) = (source.cli(0), Once::new());
    cli.done(&["keyspace", "create", "a"]);
    // The first note announces the copy, after the move has listed the shards.
    let from = Session::new(source.channel(0).await).on_event(move |event| {
        if matches!(event, Event::Note(_)) {
            once.call_once(|| {
                cli.done(&["keyspace", "create", "a-events", "--shard-of=a"]);
                cli.done(&["put", "k", "late", "--keyspace=a-events"]);
            });
        }
    });
    let to = Session::new(target.channel(0).await);
    let moved = Box::pin(move_keyspace(&from, &to, "a", MoveOptions::default())).await.expect("moves");
    assert_eq!(moved.shards.len(), 1);
    assert_eq!(read(&target, "a-events", "k").await.expect("reads"), "late");
    read(&source, "a-events", "k").await.expect_err("it has moved");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_idle_client_follows_a_keyspace_that_was_moved_and_deleted() {
    let [old, new] = [(); 2].map(|()| Cluster::start_open(Open::OwnSecurity, 1, &[]));
    let (cli, address) = (old.cli(0), Arc::new(Mutex::new(old.endpoint(0))));
    cli.done(&["keyspace", "create", "a"]);
    let name = Endpoint::from_shared(name_of(Arc::clone(&address)).await).expect("a URL");
    let kv = KvClient::new(name.origin("http://a.db.test".parse().expect("a URL")).connect_lazy());
    let put = || async {
        kv.clone()
            .put(PutRequest { key: "k".into(), ..PutRequest::default() })
            .await
            .map_err(|it| it.to_string())
    };
    put().await.expect("writes");
    *address.lock().expect("not poisoned") = new.endpoint(0);
    cli.done(&["keyspace", "move", "a", "--to", &new.endpoint(0)]);
    cli.done(&["keyspace", "delete", "a", "--yes"]);
    retry("the new address", put).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_that_restarts_without_its_flag_reports_that() {
    let stage = Stage::new();
    let (_primary, mut standby) = start(&stage).await;
    assert!(!standby.cli(0).try_json(&["status"]).1.to_string().contains("bucket-ignores-conditions"));
    standby.kill(0);
    let url = stage.server.url("b");
    standby.extra_mut().retain(|flag| flag != "--standby-of" && *flag != url);
    standby.restart(0);
    retry("the problem", || async {
        let status = standby.cli(0).try_json(&["status"]).1.to_string();
        if status.contains("standby-flag-missing") { Ok(()) } else { Err(status) }
    })
    .await;
}
