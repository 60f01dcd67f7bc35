//! A standby cluster: following, switchover, forced promotion and fencing.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use pontoon_bucket::testing::{Fault, Proxy};
use pontoon_harness::{Cli, Cluster, Stage, addressed, catalogued, hash, retry, shipped};
use pontoon_proto::etcdserverpb::auth_client::AuthClient;
use pontoon_proto::etcdserverpb::kv_client::KvClient;
use pontoon_proto::etcdserverpb::lease_client::LeaseClient;
use pontoon_proto::etcdserverpb::{
    AuthEnableRequest, AuthUserAddRequest, AuthUserGrantRoleRequest, AuthenticateRequest, CompactionRequest,
    LeaseGrantRequest, LeaseTimeToLiveRequest, PutRequest,
};
use serde_json::{Value, json};
use tokio::net::{TcpListener, TcpStream};

use super::disaster::{read, resume, write};

/// A primary that uploads through a proxy, and its standby. Both have the keyspaces `a` and `b`.
struct Pair {
    primary: Cluster,
    standby: Cluster,
    proxy: Proxy,
    stage: Stage,
}

impl Pair {
    async fn start(standby_stores: usize) -> Self {
        let stage = Stage::new();
        let proxy = stage.server.proxy().await;
        let primary =
            stage.cluster(1, &["--backup-to", &proxy.url("b"), "--backup-interval=200ms"]).started();
        let standby = stage.cluster(standby_stores, &["--standby-of", &stage.server.url("b")]).started();
        let pair = Self { primary, standby, proxy, stage };
        for name in ["a", "b"] {
            pair.primary.cli(0).done(&["keyspace", "create", name]);
            write(&pair.primary, name, "k", "first").await.expect("writes");
        }
        for name in ["a", "b"] {
            until_followed(&pair.standby, name, 2);
        }
        pair
    }
}

/// Waits until a standby's copy of a keyspace has reached `revision`.
pub(super) fn until_followed(standby: &Cluster, name: &str, revision: i64) {
    standby
        .run_until(0, &["keyspace", "describe", name], |it| it.is_some_and(|it| it["revision"] == revision));
}

pub(super) async fn until_fenced(primary: &Cluster, name: &str) {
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
    let Pair { primary, mut standby, proxy: _proxy, stage: _stage } = Pair::start(3).await;
    let (old, new) = (primary.cli(0), standby.cli(0));
    write(&standby, "a", "k", "too early").await.expect_err("a standby takes no writes");
    assert!(new.try_json(&["status"]).1["standby"]["behind_ms"].is_u64());
    let lease = addressed(LeaseGrantRequest { id: 7, ttl: 6000 }, "b");
    LeaseClient::new(primary.channel(0).await).lease_grant(lease).await.expect("a lease");
    let lock = addressed(PutRequest { key: "lock".into(), lease: 7, ..PutRequest::default() }, "b");
    primary.kv(0).await.put(lock).await.expect("writes");
    old.done(&["keyspace", "set", "b", "--watches=77"]);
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
        tokio::time::sleep(Duration::from_millis(10)).await;
    };
    assert!(error.message().contains("fenced"), "{error}");
    assert_eq!(promotion.await.expect("promotes")["forced"], json!([]));

    assert_eq!(read(&standby, "a", "k").await.expect("reads"), last.1);
    assert_eq!(write(&standby, "a", "k", "next").await.expect("writes"), last.0 + 1);
    assert_eq!(resume(&standby, "a", last.0).await.events[0].kv.as_ref().expect("a key").value, "next");
    assert_eq!(hash(&standby, "b", 0).await, expected);
    let lease = addressed(LeaseTimeToLiveRequest { id: 7, keys: true }, "b");
    let lease = LeaseClient::new(standby.channel(0).await).lease_time_to_live(lease).await.expect("responds");
    assert_eq!(lease.into_inner().keys.len(), 1);
    let new = standby.cli(0);
    assert_eq!(new.definition("b")[2], old.definition("b")[2]);
    assert_eq!(new.done(&["log", "read", "orders"])["entries"].as_array().map(Vec::len), Some(1));
    until_served(&standby, "default").await;
    assert_eq!(new.done(&["standby", "promote"])["complete"], true);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_forced_promotion_resets_watchers_and_fences_the_returning_primary() {
    let Pair { mut primary, standby, proxy, stage } = Pair::start(1).await;
    proxy.set(Fault::Refused);
    let seen = write(&primary, "a", "k", "lost").await.expect("writes");
    primary.kill(0);
    let cli = standby.cli(0);
    cli.refused(&["standby", "promote", "--wait=1s"], "--force");
    assert_eq!(cli.done(&["standby", "promote", "--force", "--yes"])["forced"], json!(["a", "b", "default"]));
    assert_eq!(read(&standby, "a", "k").await.expect("reads"), "first");
    assert!(write(&standby, "a", "k", "new").await.expect("writes") > seen);
    assert!(resume(&standby, "a", seen).await.compact_revision > seen);

    proxy.set(Fault::None);
    primary.restart(0);
    until_fenced(&primary, "a").await;
    write(&primary, "a", "k", "split brain").await.expect_err("the primary is fenced");
    assert!(primary.cli(0).try_json(&["status"]).1.to_string().contains("keyspaces-fenced"));

    let seen = write(&standby, "a", "k", "last").await.expect("writes");
    drop(standby);
    let (cli, url) = (primary.cli(0), stage.server.url("b"));
    cli.refused(&["standby", "unfence", &url], "--yes");
    cli.done(&["standby", "unfence", &url, "--yes"]);
    let revision = write(&primary, "a", "k", "served").await.expect("the command has waited for the primary");
    assert!(revision > seen, "the standby's revisions are reused");
    assert!(resume(&primary, "a", seen).await.compact_revision > seen);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_that_starts_during_an_outage_reports_it_before_a_request_fails() {
    let stage = Stage::new();
    let proxy = stage.server.proxy().await;
    proxy.set(Fault::Throttled);
    let standby = stage.cluster(1, &["--standby-of", &proxy.url("b")]).started();
    retry("a problem", || async {
        let problems = standby.cli(0).try_json(&["status"]).1["problems"].to_string();
        let is_named =
            problems.contains("standby-behind") && problems.contains("has not completed a request");
        is_named.then_some(()).ok_or(problems)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn other_keyspaces_keep_following_after_a_partial_promotion() {
    let pair = Pair::start(1).await;
    let Pair { primary, standby, proxy, .. } = &pair;
    let (old, new) = (primary.cli(0), standby.cli(0));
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
        .compact(addressed(CompactionRequest { revision, physical: true }, "b"))
        .await
        .expect("compacts");
    proxy.set(Fault::None);
    until_followed(standby, "b", revision);
    until_followed(standby, "b", until_served(primary, "b").await);

    old.done(&["keyspace", "delete", "b", "--yes"]);
    standby.run_until(0, &["keyspace", "describe", "b"], |it| it.is_none());
    assert_eq!(read(standby, "a", "k").await.expect("reads"), "served");

    // The fence belongs to the promoted keyspace, not to its name.
    old.done(&["keyspace", "delete", "a", "--yes", "--grace=0s"]);
    old.done(&["keyspace", "create", "a"]);
    standby.run_until(0, &["status"], |it| it.is_some_and(|it| it.to_string().contains("new keyspace")));
    until_served(primary, "a").await;
    new.refused(&["standby", "promote", "--wait=1s"], "has fenced nothing");
}

/// Listens like a DNS name: each new connection goes to the address that `target` has at that time.
pub(super) async fn name_of(target: Arc<Mutex<String>>) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let url = format!("http://{}", listener.local_addr().expect("bound"));
    tokio::spawn(async move {
        while let Ok((mut client, _)) = listener.accept().await {
            let address = target.lock().expect("not poisoned").trim_start_matches("http://").to_owned();
            let mut server = TcpStream::connect(address).await.expect("connects");
            tokio::spawn(async move { tokio::io::copy_bidirectional(&mut client, &mut server).await });
        }
    });
    url
}

#[tokio::test(flavor = "multi_thread")]
async fn connected_clients_follow_a_switchover_with_and_without_authentication() {
    let pair = Pair::start(1).await;
    let Pair { primary, standby, .. } = &pair;
    let mut auth = AuthClient::new(primary.channel(0).await);
    let (name, password) = ("root".to_owned(), "secret".to_owned());
    let root = AuthUserAddRequest { name: name.clone(), password: password.clone(), ..Default::default() };
    auth.user_add(addressed(root, "a")).await.expect("adds");
    let grant = AuthUserGrantRoleRequest { user: name.clone(), role: name.clone() };
    auth.user_grant_role(addressed(grant, "a")).await.expect("grants");
    auth.auth_enable(addressed(AuthEnableRequest {}, "a")).await.expect("enables");
    let login =
        auth.authenticate(addressed(AuthenticateRequest { name, password }, "a")).await.expect("logs in");
    let user = primary.cli(0).with_token(&login.into_inner().token);

    let target = Arc::new(Mutex::new(primary.endpoint(0)));
    let name = tonic::transport::Endpoint::from_shared(name_of(Arc::clone(&target)).await).expect("a URL");
    let put = PutRequest { key: "k".into(), ..PutRequest::default() };
    let write = async |mut kv: KvClient<_>, keyspace: &str| {
        let request =
            if keyspace == "a" { user.request(put.clone(), "a") } else { addressed(put.clone(), "b") };
        let written = kv.put(request).await.map_err(|status| status.to_string())?;
        Ok::<_, String>(written.into_inner().header.expect("a header").revision)
    };
    for keyspace in ["b", "a"] {
        *target.lock().expect("not poisoned") = primary.endpoint(0);
        let kv = KvClient::new(name.connect_lazy());
        let last = write(kv.clone(), keyspace).await.expect("writes");
        assert_eq!(standby.cli(0).done(&["standby", "promote", keyspace])["forced"], json!([]));
        // The connection that this write opens must end too.
        assert!(write(kv.clone(), keyspace).await.expect_err("is fenced").contains("fenced"));
        *target.lock().expect("not poisoned") = standby.endpoint(0);
        assert_eq!(retry("the new address", || write(kv.clone(), keyspace)).await, last + 1);
    }
}

/// Repeats a command until `is_done` accepts its exit code and its JSON document.
async fn until(cli: &Cli, args: &[&str], is_done: impl Fn(bool, &Value) -> bool) {
    retry("the standby's state", || async {
        let (code, document, error) = cli.try_json(args);
        is_done(code == Some(0), &document)
            .then_some(())
            .ok_or_else(|| format!("{args:?}: {document} {error}"))
    })
    .await;
}

/// Returns a keyspace's row of `standby status`.
fn row(status: &Value, name: &str) -> Value {
    status["keyspaces"]
        .as_array()
        .and_then(|rows| rows.iter().find(|row| row["name"] == name))
        .cloned()
        .unwrap_or_default()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_planned_promotion_fences_nothing_until_the_standby_can_serve() {
    let pair = Pair::start(1).await;
    let Pair { primary, standby, .. } = &pair;
    let (old, new) = (primary.cli(0), standby.cli(0));
    new.done(&["keyspace", "create", "own", "--alias=etcd.example.test"]);
    old.done(&["keyspace", "set", "b", "--alias=etcd.example.test"]);
    until(&new, &["standby", "status"], |_, status| {
        row(status, "b")["not_ready"].to_string().contains("alias")
    })
    .await;
    new.refused(&["standby", "promote", "--dry-run", "--wait=1s"], "alias");
    new.refused(&["standby", "promote", "--wait=1s"], "has fenced nothing");
    write(primary, "a", "k", "still served").await.expect("writes");
    assert_eq!(row(&new.done(&["standby", "status"]), "a")["not_ready"], Value::Null);
    new.done(&["keyspace", "delete", "own", "--yes"]);
    assert_eq!(new.done(&["standby", "promote"])["promoted"], json!(["a", "b", "default"]));
    assert!(new.done(&["keyspace", "describe", "b"]).to_string().contains("etcd.example.test"));
}

#[tokio::test(flavor = "multi_thread")]
async fn operators_and_definitions_follow_before_any_promotion() {
    let pair = Pair::start(1).await;
    let Pair { primary, standby, .. } = &pair;
    let old = primary.cli(0).add_operator(primary, "ada", &["--role=admin"]);
    let at_standby = |cli: &Cli| standby.cli(0).with_token(&cli.token);
    let (new, leaver) = (at_standby(&old), at_standby(&old.add_operator(primary, "lee", &["--role=viewer"])));
    old.done(&["keyspace", "create", "closed", "--closed"]);
    let owner =
        at_standby(&old.add_operator(primary, "tess", &["--role=owner", "--owns=a", "--owns=closed"]));
    until(&owner, &["keyspace", "describe", "closed"], |_, it| it["closed"] == true).await;
    standby.cli(0).refused(&["keyspace", "list"], "log in");
    leaver.done(&["keyspace", "list"]);
    owner.refused(&["keyspace", "describe", "b"], "b");

    old.done(&["operator", "remove", "lee"]);
    old.done(&["keyspace", "set", "closed", "--closed=false", "--leases=9"]);
    until(&leaver, &["keyspace", "list"], |is_done, _| !is_done).await;
    until(&new, &["keyspace", "describe", "closed"], |_, it| it["limits"]["leases"] == 9).await;
    assert_eq!(new.definition("closed")[0], true, "only the standby's operators open a copy");
    // The standby notices a change of its own copy, and takes it back.
    new.done(&["keyspace", "set", "a", "--watches=5"]);
    until(&new, &["keyspace", "describe", "a"], |_, it| it["limits"] == old.definition("a")[2]).await;

    // An owner keeps a promoted keyspace, although the primary forgets both.
    new.done(&["standby", "promote", "a"]);
    old.done(&["keyspace", "delete", "a", "--yes", "--grace=0s"]);
    old.done(&["operator", "remove", "tess"]);
    until(&owner, &["keyspace", "describe", "closed"], |is_done, _| !is_done).await;
    owner.done(&["keyspace", "describe", "a"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn deleted_keyspaces_can_be_undeleted_after_a_promotion() {
    let pair = Pair::start(1).await;
    let Pair { primary, standby, stage, .. } = &pair;
    let old = primary.cli(0);
    let deleted = |list: &Value| list["deleted"].as_array().map_or(0, Vec::len);
    let revision = write(primary, "a", "k", "last").await.expect("writes");
    for name in ["a", "b"] {
        old.done(&["keyspace", "delete", name, "--yes"]);
    }
    old.done(&["keyspace", "create", "a"]);
    write(primary, "a", "k", "namesake").await.expect("writes");
    let late = stage.cluster(1, &["--standby-of", &stage.server.url("b")]).started();
    for cluster in [standby, &late] {
        until(&cluster.cli(0), &["keyspace", "list", "--deleted"], |_, list| deleted(list) == 2).await;
    }
    drop(late);
    old.done(&["keyspace", "undelete", "b", "--as=c"]);
    until_followed(standby, "c", until_served(primary, "c").await);
    old.done(&["keyspace", "delete", "c", "--yes", "--grace=0s"]);

    let new = standby.cli(0);
    standby.run_until(0, &["keyspace", "describe", "c"], |it| it.is_none());
    assert_eq!(new.done(&["standby", "promote"])["promoted"], json!(["a", "default"]));
    assert_eq!(deleted(&new.done(&["keyspace", "list", "--deleted"])), 1);
    new.done(&["keyspace", "undelete", "a", "--as=old"]);
    let value = retry("the undeleted keyspace", || async {
        read(standby, "old", "k").await.map_err(|it| it.to_string())
    })
    .await;
    assert_eq!(
        (value.as_str(), read(standby, "a", "k").await.expect("reads").as_str()),
        ("last", "namesake")
    );
    assert!(resume(standby, "old", revision).await.compact_revision > revision);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_idle_standby_lists_nothing_and_still_finds_the_next_write() {
    let stage = Stage::new();
    let proxy = stage.server.proxy().await;
    let primary = stage.cluster(3, &["--backup-to", &stage.server.url("b")]).started();
    let standby = stage.cluster(1, &["--standby-of", &proxy.url("b")]).started();
    until_followed(&standby, "default", until_served(&primary, "default").await);
    // A loaded machine can delay a heartbeat, after which the standby polls for a few seconds.
    retry("an idle period", || async {
        let (begun, _) = (Instant::now(), proxy.take_requests());
        tokio::time::sleep(Duration::from_secs(5)).await;
        let (requests, seconds) = (proxy.take_requests(), begun.elapsed().as_secs() as usize);
        let is_idle = requests.lists + requests.puts == 0 && (1..=seconds).contains(&requests.gets);
        is_idle.then_some(()).ok_or_else(|| format!("{requests:?} in {seconds} s"))
    })
    .await;
    assert!(row(&standby.cli(0).done(&["standby", "status"]), "default")["behind_ms"].is_u64());
    until_followed(&standby, "default", until_served(&primary, "default").await);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_lag_is_unknown_without_a_heartbeat() {
    let stage = Stage::new();
    let mut primary = stage.cluster(1, &["--backup-to", &stage.server.url("b")]).started();
    let revision = until_served(&primary, "default").await;
    shipped(&stage, &primary, ("keyspace", "default"), revision).await;
    catalogued(&stage, "default").await;
    primary.kill(0);
    let standby = stage.cluster(1, &["--standby-of", &stage.server.url("b")]).started();
    until_followed(&standby, "default", revision);
    let cli = standby.cli(0);
    assert_eq!(row(&cli.done(&["standby", "status"]), "default")["behind_ms"], Value::Null);
    assert_eq!(cli.try_json(&["status"]).1["standby"]["lag_is_known"], false);
    primary.restart(0);
    until(&cli, &["status"], |_, status| status["standby"]["lag_is_known"] == true).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_keyspace_that_has_moved_away_is_promoted_only_by_name() {
    let mut pair = Pair::start(1).await;
    let Pair { primary, standby, stage, .. } = &mut pair;
    let (third, new) = (stage.cluster(1, &[]).started(), standby.cli(0));
    primary.cli(0).done(&["keyspace", "move", "a", "--to", &third.endpoint(0)]);
    until(&new, &["standby", "status"], |_, status| {
        row(status, "a")["not_ready"].to_string().contains("a move")
    })
    .await;
    read(primary, "a", "k").await.expect_err("the standby's ownership log lifts no fence of a move");
    new.refused(&["standby", "promote", "--wait=1s"], "has fenced nothing");
    primary.kill(0);
    assert_eq!(new.done(&["standby", "promote", "--force", "--yes"])["following"], json!(["a"]));
    read(standby, "a", "k").await.expect_err("the third cluster serves it");
    assert_eq!(
        new.done(&["standby", "promote", "a", "--force", "--yes"])["forced"],
        json!(["a", "b", "default"])
    );
    assert_eq!(read(standby, "a", "k").await.expect("reads"), "first");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_that_restarts_without_its_bucket_remembers_a_move() {
    let mut pair = Pair::start(1).await;
    let Pair { primary, standby, proxy, stage } = &mut pair;
    let third = stage.cluster(1, &[]).started();
    primary.cli(0).done(&["keyspace", "move", "a", "--to", &third.endpoint(0)]);
    until(&standby.cli(0), &["standby", "status"], |_, status| {
        row(status, "a")["not_ready"].to_string().contains("a move")
    })
    .await;
    // The follower records the move before it takes another piece.
    until_followed(standby, "b", until_served(primary, "b").await);
    standby.kill(0);
    proxy.set(Fault::Refused);
    let url = stage.server.url("b");
    standby.extra_mut().iter_mut().filter(|flag| **flag == url).for_each(|flag| *flag = proxy.url("b"));
    standby.restart(0);
    standby.cli(0).try_json(&["standby", "promote", "--force", "--yes", "--wait=1s"]);
    until_served(standby, "b").await;
    assert_eq!(row(&standby.cli(0).try_json(&["standby", "status"]).1, "a")["state"], "following");
    read(standby, "a", "k").await.expect_err("the third cluster serves it");
}

#[tokio::test(flavor = "multi_thread")]
async fn only_one_of_two_standbys_is_promoted() {
    let Pair { mut primary, standby, proxy: _proxy, stage } = Pair::start(1).await;
    let other = stage.cluster(1, &["--standby-of", &stage.server.url("b")]).started();
    until_followed(&other, "a", 2);
    primary.kill(0);
    standby.cli(0).done(&["standby", "promote", "a", "--force", "--yes"]);
    other.cli(0).refused(&["standby", "promote", "a", "--force", "--yes"], "another standby");
    write(&other, "a", "k", "split brain").await.expect_err("the other standby takes no writes");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_notices_that_its_primary_was_restored() {
    let Pair { primary, standby, proxy: _proxy, stage } = Pair::start(1).await;
    drop(primary);
    let url = stage.server.url("b");
    let restored = stage.cluster(1, &["--backup-to", &url]).started();
    restored.cli(0).done(&["restore", &url]);
    standby.run_until(0, &["status"], |it| it.is_some_and(|it| it.to_string().contains("has replaced")));
    let cli = standby.cli(0);
    cli.refused(&["standby", "promote", "--force"], "has replaced");
    read(&standby, "a", "k").await.expect_err("the old data is not served");
    cli.done(&["standby", "promote", "--force", "--yes", "--ignore-newer-history"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_lag_includes_a_store_that_cannot_upload() {
    let stage = Stage::new();
    let (url, proxy) = (stage.server.url("b"), stage.server.proxy().await);
    let mut primary = stage.cluster(3, &["--backup-to", &url]).started();
    let standby = stage.cluster(1, &["--standby-of", &url]).started();
    let until_lag = |is_done: fn(u64) -> bool| {
        let lag = |status: &Value| status["standby"]["behind_ms"].as_u64();
        standby.run_until(0, &["status"], |status| status.and_then(lag).is_some_and(is_done));
    };
    until_followed(&standby, "default", until_served(&primary, "default").await);
    primary.kill(2);
    until_served(&primary, "default").await;
    proxy.set(Fault::Refused);
    primary.extra_mut().iter_mut().filter(|flag| **flag == url).for_each(|flag| *flag = proxy.url("b"));
    primary.restart(2);
    until_lag(|ms| ms > 6000);
    proxy.set(Fault::None);
    until_lag(|ms| ms < 6000);
}
