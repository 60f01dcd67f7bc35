//! A restorable time comes from confirmed uploads, and a restore to it has every earlier write.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use pontoon_archive::format_time;
use pontoon_bucket::testing::Fault;
use pontoon_common::now_ms;
use pontoon_harness::{Cluster, Stage, addressed, metric, retry};
use pontoon_proto::etcdserverpb::{PutRequest, RangeRequest};

use super::disaster::{read, write};

const METRIC: &str = "pontoon_backup_restorable_timestamp_seconds";

/// Returns the restorable time that `status` shows at a store, in the format of [`format_time`], which sorts by time.
fn restorable(cluster: &Cluster, store: usize) -> Option<String> {
    let backup = cluster.cli(store).try_json(&["status"]).1["backup"].clone();
    assert!(backup.is_object(), "status has no backup");
    backup["restorable_time"].as_str().map(|time| time.replace('Z', ".000Z"))
}

/// Waits until a store reports a time after this call, and returns that.
async fn until_restorable(cluster: &Cluster, store: usize) -> String {
    let now = format_time(now_ms());
    retry("a restorable time", || async {
        let time = restorable(cluster, store);
        time.clone().filter(|time| *time > now).ok_or_else(|| format!("{time:?} is not after {now}"))
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_empty_bucket_has_no_restorable_time() {
    let stage = Stage::new();
    let proxy = stage.server.proxy().await;
    proxy.set(Fault::Refused);
    let cluster = stage.cluster(1, &["--backup-to", &proxy.url("b")]).started();
    assert_eq!((restorable(&cluster, 0), metric(&cluster, 0, METRIC)), (None, None));
    proxy.set(Fault::None);
    until_restorable(&cluster, 0).await;
    retry(METRIC, || async { metric(&cluster, 0, METRIC).ok_or_else(|| "absent".to_owned()) }).await;

    proxy.set(Fault::BatchesRefused);
    std::fs::rename(stage.server.objects().join("b"), cluster.beside("emptied")).expect("empties the bucket");
    assert_eq!(restorable(&cluster, 0), None);
    proxy.set(Fault::None);
    until_restorable(&cluster, 0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn writes_that_a_lost_store_has_not_uploaded_are_not_restorable() {
    let stage = Stage::new();
    let proxy = stage.server.proxy().await;
    let mut cluster = stage.cluster(3, &["--backup-to", &proxy.url("b")]).started();
    let leader = cluster.leader(&[0, 1, 2]).await;
    let [survivor, other] = [1, 2].map(|n| (leader + n) % 3);
    until_restorable(&cluster, survivor).await;
    proxy.set(Fault::BatchesRefused);
    cluster.put(leader, "k", "not uploaded").await;
    let written = format_time(now_ms());
    cluster.kill(leader);
    cluster.kill(other);
    // A time that followed the clock would pass the write meanwhile.
    tokio::time::sleep(Duration::from_secs(3)).await;
    let time = restorable(&cluster, survivor).expect("the last confirmed time");
    assert!(time < written, "{time} is not before {written}");

    // The time advances again while one store stays down.
    proxy.set(Fault::None);
    cluster.restart(other);
    until_restorable(&cluster, survivor).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_to_the_reported_time_has_every_earlier_write() {
    let stage = Stage::new();
    let url = stage.server.url("b");
    let cluster = stage.cluster(1, &["--backup-to", &url]).started();
    let cli = cluster.cli(0);
    cli.done(&["keyspace", "create", "a"]);
    cli.done(&["log", "create", "orders"]);
    let (mut kv, is_done) = (cluster.kv(0).await, Arc::new(AtomicBool::new(false)));
    let stop = Arc::clone(&is_done);
    let writer = tokio::spawn(async move {
        let mut acknowledged = Vec::new();
        while !stop.load(Ordering::Relaxed) {
            let put = addressed(PutRequest { key: "k".into(), ..PutRequest::default() }, "a");
            let header = kv.put(put).await.expect("writes").into_inner().header.unwrap_or_default();
            acknowledged.push((format_time(now_ms()), header.revision));
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        acknowledged
    });
    let mut times = Vec::new();
    for n in 0..3 {
        cli.done(&["log", "append", "orders", &n.to_string()]);
        times.push(until_restorable(&cluster, 0).await);
    }
    is_done.store(true, Ordering::Relaxed);
    let acknowledged = writer.await.expect("no panic");
    for (n, time) in times.iter().enumerate() {
        let target = stage.cluster(1, &[]).started();
        stage.done(&target, &["restore", &url, "--at", time, "--yes"]);
        let earlier = acknowledged.iter().rfind(|(at, _)| at < time).expect("an earlier write").1;
        let range = addressed(RangeRequest { key: "k".into(), ..RangeRequest::default() }, "a");
        let restored = target.kv(0).await.range(range).await.expect("reads").into_inner().kvs[0].mod_revision;
        assert!(restored >= earlier, "{time}: revision {restored} lacks {earlier}");
        let entries = target.cli(0).done(&["log", "read", "orders"])["entries"].as_array().map(Vec::len);
        assert!(entries > Some(n), "{time}: {entries:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_move_succeeds_only_once_the_backup_of_the_target_has_the_keyspace() {
    let stage = Stage::new();
    let proxy = stage.server.proxy().await;
    let (source, target) =
        (stage.cluster(1, &[]).started(), stage.cluster(1, &["--backup-to", &proxy.url("b")]).started());
    let (cli, to) = (source.cli(0), target.endpoint(0));
    cli.done(&["keyspace", "create", "a"]);
    write(&source, "a", "k", "first").await.expect("writes");
    proxy.set(Fault::BatchesRefused);
    cli.refused(&["keyspace", "move", "a", "--to", &to], "continuous backup lacks the keyspace a");
    write(&source, "a", "k", "last").await.expect("nothing is fenced");
    proxy.set(Fault::None);
    cli.done(&["keyspace", "move", "a", "--to", &to]);
    drop(target);
    let restored = stage.cluster(1, &[]).started();
    stage.done(&restored, &["restore", &stage.server.url("b")]);
    assert_eq!(read(&restored, "a", "k").await.expect("reads"), "last");
}
