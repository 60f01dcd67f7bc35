//! A standby cluster: following, switchover, forced promotion and fencing.

use std::sync::{Arc, Mutex};

use pontoon_bucket::testing::{Fault, Proxy};
use pontoon_proto::etcdserverpb::auth_client::AuthClient;
use pontoon_proto::etcdserverpb::kv_client::KvClient;
use pontoon_proto::etcdserverpb::lease_client::LeaseClient;
use pontoon_proto::etcdserverpb::{
    AuthEnableRequest, AuthUserAddRequest, AuthUserGrantRoleRequest, AuthenticateRequest, CompactionRequest,
    LeaseGrantRequest, LeaseTimeToLiveRequest, PutRequest,
};
use serde_json::json;
use tokio::net::{TcpListener, TcpStream};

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

    let seen = write(&standby, "a", "k", "last").await.expect("writes");
    drop(standby);
    let (cli, url) = (Cli::at(&primary, 0), stage.server.url("b"));
    cli.refused(&["standby", "unfence", &url], "--yes");
    cli.done(&["standby", "unfence", &url, "--yes"]);
    assert!(until_served(&primary, "a").await > seen, "the standby's revisions are reused");
    assert!(resume(&primary, "a", seen).await.compact_revision > seen);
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

    // The fence belongs to the promoted keyspace, not to its name.
    old.done(&["keyspace", "delete", "a", "--yes", "--grace=0s"]);
    old.done(&["keyspace", "create", "a"]);
    standby.run_until(0, &["status"], |it| it.is_some_and(|it| it.to_string().contains("new keyspace")));
    until_served(primary, "a").await;
    new.refused(&["standby", "promote", "--wait=1s"], "has fenced nothing");
}

/// Listens like a DNS name: each new connection goes to the address that `target` has at that time.
async fn name_of(target: Arc<Mutex<String>>) -> String {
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
    let Some(pair) = Pair::start(1).await else { return };
    let Pair { primary, standby, .. } = &pair;
    let mut auth = AuthClient::new(primary.channel(0).await);
    let (name, password) = ("root".to_owned(), "secret".to_owned());
    let root = AuthUserAddRequest { name: name.clone(), password: password.clone(), ..Default::default() };
    auth.user_add(of("a", root)).await.expect("adds");
    let grant = AuthUserGrantRoleRequest { user: name.clone(), role: name.clone() };
    auth.user_grant_role(of("a", grant)).await.expect("grants");
    auth.auth_enable(of("a", AuthEnableRequest {})).await.expect("enables");
    let login = auth.authenticate(of("a", AuthenticateRequest { name, password })).await.expect("logs in");
    let user = Cli::at(primary, 0).with_token(&login.into_inner().token);

    let target = Arc::new(Mutex::new(primary.endpoint(0)));
    let name = tonic::transport::Endpoint::from_shared(name_of(Arc::clone(&target)).await).expect("a URL");
    let put = PutRequest { key: "k".into(), ..PutRequest::default() };
    let write = async |mut kv: KvClient<_>, keyspace: &str| {
        let request = if keyspace == "a" { user.request("a", put.clone()) } else { of("b", put.clone()) };
        let written = kv.put(request).await.map_err(|status| status.to_string())?;
        Ok::<_, String>(written.into_inner().header.expect("a header").revision)
    };
    for keyspace in ["b", "a"] {
        *target.lock().expect("not poisoned") = primary.endpoint(0);
        let kv = KvClient::new(name.connect_lazy());
        let last = write(kv.clone(), keyspace).await.expect("writes");
        assert_eq!(Cli::at(standby, 0).done(&["standby", "promote", keyspace])["forced"], json!([]));
        // The connection that this write opens must end too.
        assert!(write(kv.clone(), keyspace).await.expect_err("is fenced").contains("fenced"));
        *target.lock().expect("not poisoned") = standby.endpoint(0);
        assert_eq!(retry("the new address", || write(kv.clone(), keyspace)).await, last + 1);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_planned_promotion_fences_nothing_until_the_standby_can_serve() {
    let Some(pair) = Pair::start(1).await else { return };
    let Pair { primary, standby, .. } = &pair;
    let old = Cli::at(primary, 0).add_operator(primary, "ada", &["--role=admin"]);
    old.done(&["keyspace", "create", "closed", "--closed"]);
    standby.run_until(0, &["status"], |it| it.is_some_and(|it| it.to_string().contains("standby-behind")));
    let new = Cli::at(standby, 0);
    new.refused(&["standby", "promote", "--dry-run", "--wait=1s"], "admin");
    new.refused(&["standby", "promote", "--wait=1s"], "has fenced nothing");
    write(primary, "a", "k", "still served").await.expect("writes");

    let owner = old.add_operator(primary, "tess", &["--role=owner", "--owns=a", "--owns=b"]);
    old.done(&["keyspace", "create", "later"]);
    let new = new.add_operator(standby, "bob", &["--role=admin"]);
    retry("the definitions", || async {
        let (code, _, error) = new.run(&["keyspace", "describe", "later"]);
        if code == Some(0) { Ok(()) } else { Err(error) }
    })
    .await;
    // Each partial promotion brings its keyspace's owners.
    for name in ["a", "b"] {
        new.done(&["standby", "promote", name]);
        new.clone().with_token(&owner.token).done(&["keyspace", "describe", name]);
    }
    assert_eq!(
        new.done(&["standby", "promote"])["promoted"],
        json!(["a", "b", "closed", "default", "later"])
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn only_one_of_two_standbys_is_promoted() {
    let Some(Pair { mut primary, standby, proxy: _proxy, stage }) = Pair::start(1).await else { return };
    let other = stage.cluster(1, &["--standby-of", &stage.server.url("b")]).started();
    until_followed(&other, "a", 2);
    primary.kill(0);
    Cli::at(&standby, 0).done(&["standby", "promote", "a", "--force"]);
    Cli::at(&other, 0).refused(&["standby", "promote", "a", "--force"], "another standby");
    write(&other, "a", "k", "split brain").await.expect_err("the other standby takes no writes");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_notices_that_its_primary_was_restored() {
    let Some(Pair { primary, standby, proxy: _proxy, stage }) = Pair::start(1).await else { return };
    drop(primary);
    let url = stage.server.url("b");
    let restored = stage.cluster(1, &["--backup-to", &url]).started();
    Cli::at(&restored, 0).done(&["restore", &url]);
    standby.run_until(0, &["status"], |it| it.is_some_and(|it| it.to_string().contains("has replaced")));
    let cli = Cli::at(&standby, 0);
    cli.refused(&["standby", "promote", "--force"], "has replaced");
    read(&standby, "a", "k").await.expect_err("the old data is not served");
    cli.done(&["standby", "promote", "--force", "--ignore-newer-history"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_lag_includes_a_store_that_cannot_upload() {
    let Some(stage) = Stage::new() else { return };
    let (url, proxy) = (stage.server.url("b"), stage.server.proxy().await);
    let mut primary = stage.cluster(3, &["--backup-to", &url]).started();
    let standby = stage.cluster(1, &["--standby-of", &url]).started();
    let until_lag = |is_done: fn(u64) -> bool| {
        let lag = |status: &serde_json::Value| status["standby"]["behind_ms"].as_u64();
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
