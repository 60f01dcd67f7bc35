//! Two tenants on the same ports. A private ("closed") keyspace serves its own tenant through every store,
//! and no other caller.

use std::process::{Command, Output};

use pontoon_harness::{Cluster, Connection, Open, PATIENCE, etcdctl, retry, with_token};
use pontoon_proto::etcdserverpb::kv_client::KvClient;
use pontoon_proto::etcdserverpb::lease_client::LeaseClient;
use pontoon_proto::etcdserverpb::watch_client::WatchClient;
use pontoon_proto::etcdserverpb::watch_request::RequestUnion;
use pontoon_proto::etcdserverpb::{
    LeaseGrantRequest, LeaseTimeToLiveRequest, PutRequest, RangeRequest, WatchCreateRequest, WatchRequest,
    WatchResponse,
};
use tonic::{Code, Status};

fn output(cluster: &Cluster, token: &str, args: &[&str]) -> Output {
    cluster.cli(0).with_timeout("20s").with_token(token).output(args)
}

fn pontoon(cluster: &Cluster, token: &str, args: &[&str]) -> String {
    let output = output(cluster, token, args);
    assert!(output.status.success(), "{args:?}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8_lossy(&output.stdout).lines().last().unwrap_or_default().to_owned()
}

/// Opens a watch on `k`, and waits until it is created.
async fn watch(cluster: &Cluster, i: usize, keyspace: &str, token: &str) -> Watcher {
    let create = WatchCreateRequest { key: "k".into(), ..WatchCreateRequest::default() };
    let create = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let requests = tokio_stream::StreamExt::chain(tokio_stream::iter([create]), tokio_stream::pending());
    let mut client = WatchClient::new(cluster.channel(i).await);
    let mut events = client.watch(with_token(requests, keyspace, token)).await.expect("watches").into_inner();
    assert!(events.message().await.expect("goes on").is_some_and(|event| event.created && !event.canceled));
    events
}

type Watcher = tonic::Streaming<WatchResponse>;

/// Waits for a watch to end, and returns its status code.
async fn end(mut watcher: Watcher) -> Code {
    let ended = async {
        loop {
            match watcher.message().await {
                Ok(Some(_)) => {}
                Ok(None) => return Code::Ok,
                Err(status) => return status.code(),
            }
        }
    };
    tokio::time::timeout(PATIENCE, ended).await.expect("it ends")
}

/// Returns an error's code and message, with the keyspace's name removed.
fn told(status: &Status, name: &str) -> (Code, String) {
    (status.code(), status.message().replace(name, "NAME"))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_closed_keyspace_serves_only_its_own_tenant() {
    let cluster = Cluster::start_open(Open::OwnSecurity, 3, &[]);
    let admin = pontoon(&cluster, "", &["operator", "add", "ann", "--role=admin"]);
    let run = |args: &[&str]| pontoon(&cluster, &admin, args);
    run(&["keyspace", "set", "default", "--closed=false"]);
    // Each keyspace has one replica, so two of the three stores forward its requests.
    for tenant in ["tenant-a", "tenant-b"] {
        run(&["keyspace", "create", "--closed", "--replicas=1", tenant]);
    }
    // If a limit is invalid, the keyspace is not created at all, rather than created without limits.
    let tenant_c = |storage: &str| {
        let output = output(&cluster, &admin, &["keyspace", "create", "--closed", storage, "tenant-c"]);
        (output.status.success(), String::from_utf8_lossy(&output.stderr).into_owned())
    };
    let (made, why) = tenant_c("--storage=1KiB");
    assert!(!made && why.contains("the limit for storage"), "{why}");
    let (made, why) = tenant_c("--storage=4MiB");
    assert!(made, "{why}");
    let a = run(&["operator", "add", "alice", "--role=owner", "--owns=tenant-a"]);
    let b = run(&["operator", "add", "bob", "--role=owner", "--owns=tenant-b"]);
    let put =
        |value: &str| PutRequest { key: "k".into(), value: value.to_owned().into(), ..PutRequest::default() };
    let get = || RangeRequest { key: "k".into(), ..RangeRequest::default() };
    for i in 0..3 {
        let mut kv = KvClient::new(cluster.channel(i).await);
        // Test both ways to select a keyspace: by an owner's login alone, and by naming it explicitly.
        retry("a put", || {
            let mut kv = kv.clone();
            let (request, b) = (with_token(put("a"), "", &a), with_token(put("b"), "tenant-b", &b));
            async move {
                kv.put(request).await.map_err(|e| e.to_string())?;
                kv.put(b).await.map_err(|e| e.to_string())
            }
        })
        .await;
        let own = kv.range(with_token(get(), "tenant-a", &a)).await.expect("its own").into_inner();
        assert_eq!(own.kvs[0].value.as_ref(), b"a");
        let by_admin = kv.range(with_token(get(), "tenant-b", &admin)).await.expect("an admin").into_inner();
        assert_eq!(by_admin.kvs[0].value.as_ref(), b"b");
        // To other callers the keyspace looks nonexistent.
        let none = kv.range(with_token(get(), "tenant-z", "")).await.expect_err("there is none");
        for token in ["", &b, "ptn_0000000000000001_00000000000000000000000000000000", "nonsense"] {
            let hidden = kv.range(with_token(get(), "tenant-a", token)).await.expect_err("it is closed");
            assert_eq!(told(&hidden, "tenant-a"), told(&none, "tenant-z"), "{token}");
        }
        // A public keyspace stays accessible, with or without a token.
        for token in ["", &a] {
            kv.put(with_token(put("open"), "default", token)).await.expect("it is open");
        }
        // Calls that only the leader can serve are forwarded to its store.
        let mut leases = LeaseClient::new(cluster.channel(i).await);
        let grant = LeaseGrantRequest { ttl: 600, id: 7 + i as i64 };
        leases.lease_grant(with_token(grant, "", &a)).await.expect("a lease");
        let left = LeaseTimeToLiveRequest { id: 7 + i as i64, keys: true };
        let left = leases.lease_time_to_live(with_token(left, "", &a)).await.expect("is told").into_inner();
        assert_eq!(left.granted_ttl, 600);
        // The metrics page covers all tenants, so it needs a login.
        let page = |headers: &str| {
            Connection::open(cluster.stores[i].client).ask("GET", "/metrics", headers, "").status
        };
        assert_eq!(page(""), 401);
        assert_eq!(page(&format!("Authorization: Bearer {a}\r\n")), 403);
        assert_eq!(page(&format!("Authorization: Bearer {admin}\r\n")), 200);
        // The JSON gateway enforces the same access rules.
        let by_json = |headers: &str| {
            let headers = format!("{headers}Grpc-Metadata-Pontoon-Keyspace: tenant-a\r\n");
            Connection::open(cluster.stores[i].client).ask(
                "POST",
                "/v3/kv/range",
                &headers,
                r#"{"key":"aw=="}"#,
            )
        };
        assert_eq!(by_json("").status, 404);
        assert!(by_json(&format!("Authorization: {a}\r\n")).body().contains("\"value\":\"YQ==\""));
    }
    if etcdctl::available() {
        let etcdctl = |user: &str| {
            let output = Command::new("etcdctl")
                .env("ETCDCTL_API", "3")
                .env("ETCDCTL_USER", user)
                .args(["--endpoints", &cluster.endpoint(1), "get", "k", "--print-value-only"])
                .output()
                .expect("etcdctl runs");
            format!("{}{}", String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr))
        };
        assert_eq!(etcdctl(&format!("alice:{a}")), "a\n");
        assert_eq!(etcdctl(&format!("bob:{b}")), "b\n");
        assert!(etcdctl(&format!("bob:{a}")).contains("invalid user ID or password"));
    }
    run(&["keyspace", "set", "tenant-a", "--closed=false"]);
    let cluster = &cluster;
    retry("a read of what is open", || {
        let request = with_token(get(), "tenant-a", "");
        async move { cluster.kv(2).await.range(request).await.map_err(|e| e.to_string()) }
    })
    .await;
}

/// On every store, a watch ends when its client loses access.
#[tokio::test(flavor = "multi_thread")]
async fn streams_end_when_their_client_loses_access() {
    let cluster = Cluster::start_open(Open::OwnSecurity, 3, &[]);
    let admin = pontoon(&cluster, "", &["operator", "add", "ann", "--role=admin"]);
    let run = |args: &[&str]| pontoon(&cluster, &admin, args);
    run(&["keyspace", "create", "--closed", "--replicas=1", "tenant-a"]);
    run(&["keyspace", "create", "tenant-b", "--closed=false"]);
    let a = run(&["operator", "add", "alice", "--role=owner", "--owns=tenant-a"]);
    let own = |i| watch(&cluster, i, "tenant-a", &a);
    let of_all = |i| watch(&cluster, i, "tenant-b", "");
    let (own, strangers) =
        ([own(0).await, own(1).await, own(2).await], [of_all(0).await, of_all(1).await, of_all(2).await]);
    let kept = watch(&cluster, 1, "tenant-b", &admin).await;
    run(&["keyspace", "set", "tenant-b", "--closed"]);
    for watcher in strangers {
        assert_eq!(end(watcher).await, Code::PermissionDenied);
    }
    run(&["operator", "token", "revoke", &a[4..20]]);
    for watcher in own {
        assert_eq!(end(watcher).await, Code::PermissionDenied);
    }
    // An authorized client's watch continues.
    let put = PutRequest { key: "k".into(), value: "v".into(), ..PutRequest::default() };
    KvClient::new(cluster.channel(0).await).put(with_token(put, "tenant-b", &admin)).await.expect("it may");
    let mut kept = kept;
    let event = kept.message().await.expect("goes on").expect("an event");
    assert_eq!(event.events.len(), 1);
}

/// A store that was down while a keyspace was made private, or while the first admin API user was added,
/// rejects unauthorized clients as soon as it is back.
#[tokio::test(flavor = "multi_thread")]
async fn a_store_that_was_down_rejects_unauthorized_clients() {
    let mut cluster = Cluster::start_open(Open::OwnSecurity, 3, &[]);
    pontoon(&cluster, "", &["keyspace", "create", "tenant-a"]);
    let put = PutRequest { key: "k".into(), value: "v".into(), ..PutRequest::default() };
    let kv = cluster.kv(2).await;
    retry("a put while it is open", || {
        let (mut kv, put) = (kv.clone(), with_token(put.clone(), "tenant-a", ""));
        async move { kv.put(put).await.map_err(|e| e.to_string()) }
    })
    .await;
    cluster.kill(2);
    let admin = pontoon(&cluster, "", &["operator", "add", "ann", "--role=admin"]);
    pontoon(&cluster, &admin, &["keyspace", "set", "tenant-a", "--closed"]);
    cluster.spawn(2);
    let refused = retry("the first answer", || {
        let cluster = &cluster;
        async move {
            let channel = cluster.channel(2).await;
            let get = RangeRequest { key: "k".into(), serializable: true, ..RangeRequest::default() };
            match KvClient::new(channel).range(with_token(get, "tenant-a", "")).await {
                Ok(answer) => panic!("a stranger was let in: {answer:?}"),
                Err(status) if status.code() == Code::NotFound => Ok(status),
                Err(status) => Err(status.to_string()),
            }
        }
    })
    .await;
    assert!(refused.message().contains("there is no keyspace"), "{refused}");
}
