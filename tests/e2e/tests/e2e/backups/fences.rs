//! No command reports a hand-over while the former owner still acknowledges writes.

use std::time::Duration;

use pontoon_bucket::testing::{Fault, Proxy};
use pontoon_harness::{Cluster, KEEP_HISTORY, Open, Stage, retry};
use pontoon_proto::etcdserverpb::PutRequest;

use super::disaster::{read, write};
use super::migration::AT_ONCE;
use super::standby::{until_fenced, until_followed};

/// A primary and its standby, each behind its own proxy. Both have the keyspace `a`, and the primary knows of the standby.
struct Pair {
    primary: Cluster,
    standby: Cluster,
    uploads: Proxy,
    downloads: Proxy,
    _stage: Stage,
}

impl Pair {
    async fn start(primary_stores: usize, at_standby: Fault) -> Self {
        let stage = Stage::new();
        let (uploads, downloads) = (stage.server.proxy().await, stage.server.proxy().await);
        downloads.set(at_standby);
        let primary = stage.cluster(primary_stores, &["--backup-to", &uploads.url("b")]).started();
        let standby = stage.cluster(1, &["--standby-of", &downloads.url("b")]).started();
        primary.cli(0).done(&["keyspace", "create", "a"]);
        until_followed(&standby, "a", until_served(&primary).await);
        standby.run_until(0, &["status"], |it| it.is_some_and(|it| it["standby"]["lag_is_known"] == true));
        Self { primary, standby, uploads, downloads, _stage: stage }
    }
}

async fn until_served(cluster: &Cluster) -> i64 {
    retry("a write", || async { write(cluster, "a", "k", "served").await.map_err(|it| it.to_string()) }).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restarted_former_primary_serves_nothing_before_it_has_read_the_fence() {
    let Pair { primary, standby, uploads, .. } = &mut Pair::start(1, Fault::None).await;
    primary.cli(0).done(&["log", "create", "orders"]);
    primary.kill(0);
    standby.cli(0).done(&["standby", "promote", "a", "--force", "--yes"]);
    uploads.set(Fault::Refused);
    primary.spawn(0);
    retry("a refusal", || async {
        let (code, _, error) = primary.cli(0).try_json(&["put", "k", "split brain", "--keyspace=a"]);
        assert_ne!(code, Some(0), "both clusters acknowledge writes");
        error.contains("has not read its standby's fence").then_some(()).ok_or(error)
    })
    .await;
    read(primary, "a", "k").await.expect_err("its data is stale");
    primary.cli(0).refused(&["log", "append", "orders", "one"], "has not read its standby's fence");
    uploads.set(Fault::None);
    write(primary, "a", "k", "split brain").await.expect_err("the gate stays closed until the fence applies");
    until_fenced(primary, "a").await;
    write(primary, "default", "k", "not promoted").await.expect("writes");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_suspended_former_primary_serves_nothing_before_it_has_read_the_fence() {
    let Pair { primary, standby, uploads, .. } = &Pair::start(1, Fault::None).await;
    primary.signal(0, "STOP");
    standby.cli(0).done(&["standby", "promote", "--force", "--yes"]);
    uploads.set(Fault::Refused);
    primary.signal(0, "CONT");
    write(primary, "a", "k", "split brain").await.expect_err("the standby has taken over");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_primary_without_a_standby_starts_during_an_outage() {
    let stage = Stage::new();
    let proxy = stage.server.proxy().await;
    let mut primary = stage.cluster(1, &["--backup-to", &proxy.url("b")]).started();
    primary.cli(0).done(&["keyspace", "create", "a"]);
    primary.kill(0);
    proxy.set(Fault::Throttled);
    primary.restart(0);
    until_served(&primary).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn one_store_of_a_primary_with_a_standby_restarts_during_an_outage() {
    let Pair { primary, uploads, .. } = &mut Pair::start(3, Fault::None).await;
    uploads.set(Fault::Refused);
    primary.kill(0);
    primary.restart(0);
    until_served(primary).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_forced_promotion_succeeds_only_once_a_running_primary_is_fenced() {
    let Pair { primary, standby, downloads, .. } = &Pair::start(1, Fault::None).await;
    let promote = ["standby", "promote", "a", "--force", "--yes"];
    downloads.set(Fault::Refused);
    standby.cli(0).refused(&[&promote[..], &["--wait=10s"]].concat(), "the fence is not in the bucket yet");
    downloads.set(Fault::None);
    standby.cli(0).done(&promote);
    write(primary, "a", "k", "split brain").await.expect_err("the primary is fenced");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cancellation_succeeds_only_once_the_primary_serves_again() {
    let Pair { primary, standby, uploads, .. } = &mut Pair::start(1, Fault::None).await;
    // The standby cannot take the keyspace without its last piece.
    uploads.set(Fault::BatchesRefused);
    let cli = standby.cli(0);
    retry("the fence", || async {
        cli.refused(&["standby", "promote", "a", "--wait=2s"], "not promoted yet");
        read(primary, "a", "k").await.err().map(drop).ok_or_else(|| "not fenced".to_owned())
    })
    .await;
    uploads.set(Fault::Refused);
    cli.refused(&["standby", "cancel", "--wait=2s"], "may still be fenced");
    uploads.set(Fault::None);
    cli.done(&["standby", "cancel"]);
    write(primary, "a", "k", "served").await.expect("writes");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_bucket_that_rejects_every_conditional_write_fails_the_probe() {
    let Pair { primary, standby, .. } = &Pair::start(1, Fault::ConditionsFail).await;
    let (cli, why) = (standby.cli(0), "rejects every conditional write");
    standby.run_until(0, &["status"], |it| it.is_some_and(|it| it["problems"].to_string().contains(why)));
    cli.refused(&["standby", "promote"], why);
    write(primary, "a", "k", "served").await.expect("writes");
    cli.done(&["standby", "promote", "--force", "--yes"]);
    write(primary, "a", "k", "split brain").await.expect_err("the primary is fenced");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cut_over_fences_its_source_in_both_directions() {
    let [etcd, next] = [(); 2].map(|()| Cluster::start_open(Open::LikeEtcd, 1, &[]));
    let cluster = Cluster::new(1, &[KEEP_HISTORY]).without_users().started();
    etcd.put(0, "k", "first").await;
    let (cli, from) = (cluster.cli(0), etcd.endpoint(0));
    let import = [&["keyspace", "import", "a", "--from", &from][..], &AT_ONCE].concat();
    cli.refused(&[&import[..], &["--no-fence"]].concat(), "--yes");
    cli.refused(&[&import[..], &["--prefix=k"]].concat(), "--yes");
    cli.done(&import);
    let put = PutRequest { key: "late".into(), ..PutRequest::default() };
    let refusal = etcd.kv(0).await.put(put.clone()).await.expect_err("the etcd is fenced");
    assert!(refusal.message().contains("space exceeded"), "{refusal}");

    let (mut kv, to, exporter) = (cluster.kv(0).await, next.endpoint(0), cluster.cli(0));
    let export = tokio::task::spawn_blocking(move || {
        exporter.done(&["keyspace", "export", "a", "--cut-over", "--to", &to])
    });
    let mut acknowledged = 2;
    while !export.is_finished() {
        let written = kv.put(cli.request(put.clone(), "a")).await;
        acknowledged = written.map_or(acknowledged, |it| it.into_inner().header.unwrap_or_default().revision);
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    assert_eq!(export.await.expect("exports")["revision"], acknowledged);
    kv.put(cli.request(put, "a")).await.expect_err("the keyspace is fenced");
}
