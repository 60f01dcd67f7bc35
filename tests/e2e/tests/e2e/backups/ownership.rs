//! The ownership state in backups, promotions and connections, and the values that clients remember across owners.

use std::sync::{Arc, Mutex};

use pontoon_harness::{Cluster, Stage, addressed, retry, shipped};
use pontoon_node::internal::DriverStep;
use pontoon_proto::etcdserverpb::kv_client::KvClient;
use pontoon_proto::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, PutRequest, RangeRequest, ResponseHeader,
};
use serde_json::json;
use tonic::transport::Endpoint;

use super::disaster::{read, write};
use super::standby::{name_of, until_followed};

fn backed_up(stage: &Stage) -> Cluster {
    stage.cluster(1, &["--backup-to", &stage.server.url("b"), "--backup-interval=200ms"]).started()
}

/// Starts a primary, its standby, and a third cluster that has the keyspace `a`.
async fn start(stage: &Stage) -> [Cluster; 3] {
    let (primary, third) = (backed_up(stage), stage.cluster(1, &[]).started());
    let standby = stage.cluster(1, &["--standby-of", &stage.server.url("b")]).started();
    third.cli(0).done(&["keyspace", "create", "a"]);
    write(&third, "a", "gone", "soon").await.expect("writes");
    write(&third, "a", "k", "first").await.expect("writes");
    [primary, standby, third]
}

async fn header(cluster: &Cluster) -> ResponseHeader {
    retry("a read", || async {
        let range = addressed(RangeRequest { key: "k".into(), ..RangeRequest::default() }, "a");
        let read = cluster.kv(0).await.range(range).await.map_err(|status| status.to_string())?;
        Ok(read.into_inner().header.expect("a header"))
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_waiting_copy_does_not_block_a_switchover_and_is_never_opened_afterwards() {
    let stage = Stage::new();
    let [primary, standby, third] = start(&stage).await;
    let (old, new) = (primary.endpoint(0), standby.endpoint(0));
    third.cli(0).done(&["keyspace", "move", "a", "--to", &old, "--copy-only"]);
    until_followed(&standby, "a", 3);
    // A restore that has only been announced has no backup at all.
    let (file, point) = (third.beside("saved"), DriverStep::FillKeyspace.before().to_string());
    third.cli(0).done(&["keyspace", "save", "a", "--to", super::text(&file)]);
    primary.cli(0).try_run(&[
        "keyspace",
        "restore",
        "b",
        "--from",
        super::text(&file),
        "--failure-test",
        &point,
    ]);
    for cluster in [&primary, &standby] {
        cluster.cli(0).done(&["log", "create", "orders"]);
        cluster.cli(0).done(&["log", "append", "orders", &cluster.endpoint(0)]);
    }
    retry("the second keyspace", || async {
        let (_, _, notes) = standby.cli(0).try_json(&["standby", "promote", "--dry-run"]);
        if notes.contains("leaving out a, b") { Ok(()) } else { Err(notes) }
    })
    .await;

    let (code, promoted, notes) = standby.cli(0).try_json(&["standby", "promote"]);
    assert!(code == Some(1) && notes.contains("not all logs"), "{code:?}: {notes}");
    assert!(promoted["omitted"][0].as_str().is_some_and(|it| it.starts_with("orders: ")), "{promoted}");
    assert_eq!((&promoted["promoted"], &promoted["following"]), (&json!(["default"]), &json!([])));
    assert!(promoted["losses"]["a"].is_string() && promoted["losses"]["b"].is_string(), "{promoted}");
    third.cli(0).refused(&["keyspace", "move", "a", "--to", &old], "a standby has taken the target over");
    write(&third, "a", "k", "second").await.expect("the source still serves");
    third.cli(0).done(&["keyspace", "move", "a", "--to", &new]);
    assert_eq!(read(&standby, "a", "k").await.expect("reads"), "second");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_backup_has_a_moved_keyspace_when_the_command_ends() {
    let stage = Stage::new();
    let [mut primary, standby, third] = start(&stage).await;
    let arguments = ["keyspace", "move", "a", "--to", &primary.endpoint(0), "--copy-only"];
    third.cli(0).done(&arguments);
    until_followed(&standby, "a", 3);
    // The copy is reloaded, because the compaction removes this deletion before the copy has it.
    let delete = addressed(DeleteRangeRequest { key: "gone".into(), ..DeleteRangeRequest::default() }, "a");
    third.kv(0).await.delete_range(delete).await.expect("deletes");
    let revision = write(&third, "a", "k", "second").await.expect("writes");
    let compaction = addressed(CompactionRequest { revision, physical: true }, "a");
    third.kv(0).await.compact(compaction).await.expect("compacts");
    third.cli(0).done(&arguments[..5]);
    let before = header(&primary).await;
    primary.kill(0);

    retry("the last piece", || async {
        let plan = standby.cli(0).done(&["standby", "promote", "--force", "--dry-run"]);
        if plan["losses"].is_null() { Ok(()) } else { Err(plan.to_string()) }
    })
    .await;
    assert_eq!(
        standby.cli(0).done(&["standby", "promote", "--force", "--yes"])["forced"],
        json!(["a", "default"])
    );
    assert_eq!(read(&standby, "a", "k").await.expect("reads"), "second");
    assert_eq!(read(&standby, "a", "gone").await.expect("reads"), "");
    assert!(header(&standby).await.raft_term > before.raft_term);
}

#[tokio::test(flavor = "multi_thread")]
async fn no_owner_reports_a_lower_term_or_revision_than_an_earlier_one() {
    let stage = Stage::new();
    let (mut home, mut other, url) =
        (backed_up(&stage), stage.cluster(1, &[]).started(), stage.server.url("b"));
    home.cli(0).done(&["keyspace", "create", "a"]);
    let first = write(&home, "a", "k", "first").await.expect("writes");
    shipped(&stage, &home, ("keyspace", "a"), first).await;
    let then = retry("a restore point", || async {
        let now = pontoon_archive::format_time(pontoon_common::now_ms());
        let (code, _, error) =
            other.cli(0).try_json(&["restore", &url, "--keyspace=a", "--at", &now, "--dry-run"]);
        if code == Some(0) { Ok(now) } else { Err(error) }
    })
    .await;
    // Each restart begins a term.
    for _ in 0..2 {
        home.kill(0);
        home.restart(0);
        header(&home).await;
    }
    let mut last = header(&home).await;
    let mut check = async |step: &str, cluster: &Cluster| {
        let next = header(cluster).await;
        assert!(
            next.raft_term > last.raft_term && next.revision >= last.revision,
            "{step}: {last:?}, {next:?}"
        );
        last = next;
    };

    let to = other.endpoint(0);
    home.cli(0).done(&["keyspace", "move", "a", "--to", &to]);
    check("a move", &other).await;
    let restored = retry("the fence in the backup", || async {
        let plan = other.cli(0).try_json(&["restore", &url, "--dry-run"]);
        if plan.1["moved"] == json!(["a"]) { Ok(plan.2) } else { Err(format!("{plan:?}")) }
    });
    assert!(restored.await.contains("leaving out a"));
    let directory = home.beside("one-off");
    home.cli(0).done(&["backup", super::text(&directory)]);
    assert_eq!(other.cli(0).done(&["restore", super::text(&directory), "--dry-run"])["moved"], json!(["a"]));
    let (code, _, notes) = home.cli(0).try_json(&["keyspace", "clone", "a", "old"]);
    assert!(code == Some(0) && notes.contains("a is fenced here"), "{notes}");

    other.kill(0);
    home.cli(0).done(&["keyspace", "move", "a", "--to", &to, "--cancel", "--force", "--yes"]);
    check("a forced cancellation", &home).await;
    shipped(&stage, &home, ("keyspace", "a"), write(&home, "a", "k", "raised").await.expect("writes")).await;

    home.cli(0).done(&["keyspace", "delete", "a", "--yes"]);
    home.cli(0).done(&["restore", &url, "--keyspace", "a", "--at", &then]);
    check("a restore to a time before the raise", &home).await;
    assert_eq!(read(&home, "a", "k").await.expect("reads"), "first");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_that_reaches_an_incoming_keyspace_is_sent_away() {
    let stage = Stage::new();
    let [source, target] = [(); 2].map(|()| stage.cluster(1, &[]).started());
    source.cli(0).done(&["keyspace", "create", "a"]);
    source.cli(0).done(&["keyspace", "move", "a", "--to", &target.endpoint(0), "--copy-only"]);
    let address = Arc::new(Mutex::new(target.endpoint(0)));
    let name = Endpoint::from_shared(name_of(Arc::clone(&address)).await).expect("a URL");
    let kv = KvClient::new(name.connect_lazy());
    let put = || async {
        let put = addressed(PutRequest { key: "k".into(), ..PutRequest::default() }, "a");
        kv.clone().put(put).await.map_err(|status| status.to_string())
    };
    assert!(put().await.expect_err("it is a copy").contains("being restored"));
    *address.lock().expect("not poisoned") = source.endpoint(0);
    retry("the new address", put).await;
}
