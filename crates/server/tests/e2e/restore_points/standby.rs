//! A standby cluster: following, switchover, forced promotion and fencing.

use pontoon_bucket::testing::{Fault, Proxy};
use pontoon_proto::etcdserverpb::lease_client::LeaseClient;
use pontoon_proto::etcdserverpb::{CompactionRequest, LeaseGrantRequest, LeaseTimeToLiveRequest, PutRequest};
use serde_json::json;

use super::Cli;
use super::disaster::{read, resume, write};
use crate::archive::{Stage, hash, of};
use crate::cluster::{Cluster, retry};

/// A primary that uploads through a proxy, and its standby. Both have the keyspaces `a` and `b`.
struct Pair {
    primary: Cluster,
    standby: Cluster,
    proxy: Proxy,
    stage: Stage,
}

impl Pair {
    async fn start(standby_stores: usize) -> Option<Self> {
        let stage = Stage::new()?;
        let proxy = stage.server.proxy().await;
        let primary =
            stage.cluster(1, &["--backup-to", &proxy.url("b"), "--backup-interval=200ms"]).started();
        let standby = stage.cluster(standby_stores, &["--standby-of", &stage.server.url("b")]).started();
        let pair = Self { primary, standby, proxy, stage };
        for name in ["a", "b"] {
            Cli::at(&pair.primary, 0).done(&["keyspace", "create", name]);
            write(&pair.primary, name, "k", "first").await.expect("writes");
        }
        for name in ["a", "b"] {
            until_followed(&pair.standby, name, 2);
        }
        Some(pair)
    }
}

/// Waits until a standby's copy of a keyspace has reached `revision`.
pub(super) fn until_followed(standby: &Cluster, name: &str, revision: i64) {
    standby
        .run_until(0, &["keyspace", "describe", name], |it| it.is_some_and(|it| it["revision"] == revision));
}

async fn until_fenced(primary: &Cluster, name: &str) {
    retry("the fence", || async {
        match read(primary, name, "k").await {
            Err(status) if status.message().contains("fenced") => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .await;
}

async fn until_served(cluster: &Cluster, name: &str) -> i64 {
    retry("a write", || async {
        write(cluster, name, "k", "served").await.map_err(|status| status.to_string())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_switchover_under_load_loses_no_write_and_no_event() {
    let Some(Pair { primary, mut standby, proxy: _proxy, stage: _stage }) = Pair::start(3).await else {
        return;
    };
    let (old, new) = (Cli::at(&primary, 0), Cli::at(&standby, 0));
    write(&standby, "a", "k", "too early").await.expect_err("a standby takes no writes");
    assert!(new.run(&["status"]).1["standby"]["behind_ms"].is_u64());
    let lease = of("b", LeaseGrantRequest { id: 7, ttl: 6000 });
    LeaseClient::new(primary.channel(0).await).lease_grant(lease).await.expect("a lease");
    let lock = of("b", PutRequest { key: "lock".into(), lease: 7, ..PutRequest::default() });
    primary.kv(0).await.put(lock).await.expect("writes");
    old.done(&["keyspace", "limit", "b", "--watches=77"]);
    old.done(&["log", "create", "orders"]);
    old.done(&["log", "append", "orders", "one"]);
    let expected = hash(&primary, "b", 0).await;
    // One of the restarts moves the follower to another store.
    for i in 0..3 {
        standby.kill(i);
        standby.restart(i);
    }

    assert_eq!(new.done(&["standby", "promote", "--dry-run"])["promoted"], json!([]));
    let promotion = tokio::task::spawn_blocking(move || new.done(&["standby", "promote"]));
    let mut last = (2, "first".to_owned());
    let error = loop {
        let (value, was_promoted) = (format!("after {}", last.0), promotion.is_finished());
        match write(&primary, "a", "k", &value).await {
            Ok(revision) => last = (revision, value),
            Err(status) => break status,
        }
        assert!(!was_promoted, "the primary still takes writes");
        tokio::time::sleep(std::time::Duration::from_millis(10)).await;
    };
    assert!(error.message().contains("fenced"), "{error}");
    assert_eq!(promotion.await.expect("promotes")["forced"], json!([]));

    assert_eq!(read(&standby, "a", "k").await.expect("reads"), last.1);
    assert_eq!(write(&standby, "a", "k", "next").await.expect("writes"), last.0 + 1);
    assert_eq!(resume(&standby, "a", last.0).await.events[0].kv.as_ref().expect("a key").value, "next");
    assert_eq!(hash(&standby, "b", 0).await, expected);
    let lease = of("b", LeaseTimeToLiveRequest { id: 7, keys: true });
    let lease = LeaseClient::new(standby.channel(0).await).lease_time_to_live(lease).await.expect("responds");
    assert_eq!(lease.into_inner().keys.len(), 1);
    let new = Cli::at(&standby, 0);
    assert_eq!(new.definition("b")[2], old.definition("b")[2]);
    assert_eq!(new.done(&["log", "read", "orders"])["entries"].as_array().map(Vec::len), Some(1));
    until_served(&standby, "default").await;
    assert_eq!(new.done(&["standby", "promote"])["complete"], true);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_forced_promotion_resets_watchers_and_fences_the_returning_primary() {
    let Some(Pair { mut primary, standby, proxy, stage }) = Pair::start(1).await else { return };
    proxy.set(Fault::Refused);
    let seen = write(&primary, "a", "k", "lost").await.expect("writes");
    primary.kill(0);
    let cli = Cli::at(&standby, 0);
    cli.refused(&["standby", "promote", "--wait=1s"], "--force");
    assert_eq!(cli.done(&["standby", "promote", "--force"])["forced"], json!(["a", "b", "default"]));
    assert_eq!(read(&standby, "a", "k").await.expect("reads"), "first");
    assert!(write(&standby, "a", "k", "new").await.expect("writes") > seen);
    assert!(resume(&standby, "a", seen).await.compact_revision > seen);

    proxy.set(Fault::None);
    primary.restart(0);
    until_fenced(&primary, "a").await;
    write(&primary, "a", "k", "split brain").await.expect_err("the primary is fenced");
    assert!(Cli::at(&primary, 0).run(&["status"]).1.to_string().contains("keyspaces-fenced"));

    drop(standby);
    let (cli, url) = (Cli::at(&primary, 0), stage.server.url("b"));
    cli.refused(&["standby", "unfence", &url], "--yes");
    cli.done(&["standby", "unfence", &url, "--yes"]);
    assert_eq!(until_served(&primary, "a").await, seen + 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn other_keyspaces_keep_following_after_a_partial_promotion() {
    let Some(pair) = Pair::start(1).await else { return };
    let Pair { primary, standby, proxy, .. } = &pair;
    let (old, new) = (Cli::at(primary, 0), Cli::at(standby, 0));
    new.refused(&["standby", "promote", "unknown"], "no copy");
    assert_eq!(new.done(&["standby", "promote", "a"])["promoted"], json!(["a"]));
    until_fenced(primary, "a").await;
    assert_eq!(until_served(standby, "a").await, 3);

    // A promotion that the primary cannot confirm is withdrawn. A compaction during the outage leaves a gap.
    proxy.set(Fault::Refused);
    new.refused(&["standby", "promote", "b", "--wait=1s"], "not promoted yet");
    new.done(&["standby", "cancel"]);
    until_served(primary, "b").await;
    let revision = until_served(primary, "b").await;
    primary
        .kv(0)
        .await
        .compact(of("b", CompactionRequest { revision, physical: true }))
        .await
        .expect("compacts");
    proxy.set(Fault::None);
    until_followed(standby, "b", revision);
    until_followed(standby, "b", until_served(primary, "b").await);

    old.done(&["keyspace", "delete", "b", "--yes"]);
    standby.run_until(0, &["keyspace", "describe", "b"], |it| it.is_none());
    assert_eq!(read(standby, "a", "k").await.expect("reads"), "served");
}
