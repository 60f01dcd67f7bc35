//! Per-keyspace limits: a tenant over its limit gets errors, and other tenants are not affected.

use pontoon_harness::{Cluster, KEEP_HISTORY, addressed, case, json, put_request, retry};
use pontoon_proto::etcdserverpb::kv_client::KvClient;
use pontoon_proto::etcdserverpb::lease_client::LeaseClient;
use pontoon_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use pontoon_proto::etcdserverpb::request_op::Request as Op;
use pontoon_proto::etcdserverpb::watch_client::WatchClient;
use pontoon_proto::etcdserverpb::watch_request::RequestUnion;
use pontoon_proto::etcdserverpb::{
    DeleteRangeRequest, LeaseGrantRequest, RangeRequest, RequestOp, StatusRequest, TxnRequest,
    WatchCreateRequest, WatchRequest, WatchResponse,
};
use serde_json::{Value, json};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Code;
use tonic::transport::Channel;

fn range(limit: i64) -> RangeRequest {
    RangeRequest { key: "k".into(), range_end: "l".into(), limit, ..RangeRequest::default() }
}

/// Waits until store `i` has applied a change of limits.
async fn heard(cluster: &Cluster, i: usize, what: &str) {
    retry("the store hears of the limits", || async {
        let (_, text) = cluster.admin(i).page("/metrics")?;
        if text.contains(what) { Ok(()) } else { Err("not yet".to_owned()) }
    })
    .await;
}

/// An open watch stream: its request sender and its responses. The stream ends when both are dropped.
type Open = (mpsc::Sender<WatchRequest>, tonic::Streaming<WatchResponse>);

async fn watch(channel: Channel, keyspace: &str) -> (Open, WatchResponse) {
    let create = WatchCreateRequest { key: "k".into(), ..WatchCreateRequest::default() };
    let create = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let (ask, requests) = mpsc::channel(1);
    ask.send(create).await.expect("there is room");
    let requests = addressed(ReceiverStream::new(requests), keyspace);
    let watch = WatchClient::new(channel).watch(requests).await.expect("a stream");
    let mut watch = watch.into_inner();
    let first = watch.message().await.expect("goes on").expect("an answer");
    ((ask, watch), first)
}

#[tokio::test(flavor = "multi_thread")]
async fn each_limit_of_a_keyspace_holds() {
    let cluster = Cluster::start(3, &[KEEP_HISTORY]);
    case!(a_keyspace_is_held_to_its_limits_and_no_other_is(&cluster).await);
    case!(connections_and_traffic_have_limits(cluster).await);
}

async fn a_keyspace_is_held_to_its_limits_and_no_other_is(cluster: &Cluster) {
    cluster.leader(&[0, 1, 2]).await;
    json(cluster, &["keyspace", "create", "a", "--list", "64KiB", "--watches", "1", "--leases", "1"]);
    let described = json(cluster, &["keyspace", "describe", "a"]);
    assert_eq!(described["limits"]["list_bytes"], 64 << 10, "{described}");
    assert_eq!(described["limits"]["storage_bytes"], Value::Null, "{described}");
    heard(cluster, 0, r#"pontoon_keyspace_limit{keyspace="a",of="leases"} 1"#).await;

    let mut kv = cluster.kv(0).await;
    for key in ["k1", "k2", "k3"] {
        kv.put(addressed(put_request(key, vec![b'x'; 30_000]), "a")).await.expect("there is room");
    }
    let refused = kv.range(addressed(range(0), "a")).await.expect_err("90,000 bytes");
    assert_eq!(refused.code(), Code::ResourceExhausted);
    assert!(refused.message().contains("the limit of this keyspace"), "{refused}");
    assert_eq!(kv.range(addressed(range(1), "a")).await.expect("one").into_inner().count, 3);
    // A stream is how kube-apiserver fills a cache, so the limit applies to each of its parts.
    let mut parts = kv.range_stream(addressed(range(0), "a")).await.expect("begins").into_inner();
    let mut sizes = Vec::new();
    while let Some(part) = parts.message().await.expect("a part") {
        sizes.push(part.range_response.map_or(0, |part| part.kvs.len()));
    }
    assert!(sizes.iter().sum::<usize>() == 3 && !sizes.contains(&3), "{sizes:?}");
    // The limit also covers reads in a write transaction. A rejected request changes nothing.
    let op = |request| RequestOp { request: Some(request) };
    let success =
        vec![op(Op::RequestPut(put_request("other", vec![b'x'; 1]))), op(Op::RequestRange(range(0)))];
    let txn = TxnRequest { success, ..TxnRequest::default() };
    let refused = kv.txn(addressed(txn, "a")).await.expect_err("90,000 bytes");
    assert!(refused.message().contains("the limit of this keyspace"), "{refused}");
    let all = DeleteRangeRequest { key: "k".into(), range_end: "l".into(), prev_kv: true };
    let refused = kv.delete_range(addressed(all, "a")).await.expect_err("90,000 bytes");
    assert_eq!(refused.code(), Code::ResourceExhausted);
    let other = RangeRequest { key: "other".into(), ..RangeRequest::default() };
    assert_eq!(kv.range(addressed(other, "a")).await.expect("a read").into_inner().count, 0);
    assert_eq!(kv.range(addressed(range(1), "a")).await.expect("one").into_inner().count, 3);

    let mut leases = LeaseClient::new(cluster.channel(0).await);
    let grant = LeaseGrantRequest { ttl: 600, id: 0 };
    leases.lease_grant(addressed(grant, "a")).await.expect("the first");
    let refused = leases.lease_grant(addressed(grant, "a")).await.expect_err("the second");
    assert_eq!(refused.code(), Code::ResourceExhausted);
    assert!(refused.metadata().contains_key("grpc-retry-pushback-ms"), "{refused:?}");
    leases.lease_grant(addressed(grant, "default")).await.expect("others have no limit");

    let (stream, first) = watch(cluster.channel(0).await, "a").await;
    assert!(first.created && !first.canceled, "{first:?}");
    let (_refused, second) = watch(cluster.channel(0).await, "a").await;
    assert!(second.canceled && second.cancel_reason.contains("ResourceExhausted"), "{second:?}");
    retry("another store has heard of it", || async {
        let (_stream, answer) = watch(cluster.channel(1).await, "a").await;
        if answer.canceled { Ok(()) } else { Err("one more is let in".to_owned()) }
    })
    .await;
    drop(stream);
    retry("a place is free again", || async {
        let (_stream, answer) = watch(cluster.channel(0).await, "a").await;
        if answer.canceled { Err(answer.cancel_reason) } else { Ok(()) }
    })
    .await;

    // At one request per second, some of these concurrent requests are rejected, however slow the machine is.
    json(cluster, &["keyspace", "set", "a", "--requests", "1/s", "--requests-burst", "2"]);
    heard(cluster, 0, r#"of="requests_per_second"} 1"#).await;
    let flood = |keyspace: &'static str| {
        let asked: Vec<_> = (0..200)
            .map(|_| {
                let mut kv = kv.clone();
                tokio::spawn(async move { kv.range(addressed(range(1), keyspace)).await })
            })
            .collect();
        async {
            let mut refusals = Vec::new();
            for asked in asked {
                refusals.extend(asked.await.expect("no panic").err());
            }
            refusals
        }
    };
    let (refusals, others) = tokio::join!(flood("a"), flood("default"));
    assert!(others.is_empty(), "{others:?}");
    let refused = refusals.first().expect("some come too early");
    assert!(refusals.iter().all(|refused| refused.code() == Code::ResourceExhausted), "{refusals:?}");
    assert!(refused.message().contains("1 requests a second"), "{refused}");
    assert!(!refused.details().is_empty(), "google.rpc.RetryInfo");
    let described = json(cluster, &["keyspace", "describe", "a"]);
    assert!(described["use"]["refused"].as_u64() >= Some(refusals.len() as u64), "{described}");

    let answer = json(cluster, &["keyspace", "set", "a", "--requests", "none", "--storage", "2MiB"]);
    let limits = json!({
        "storage_bytes": 2 << 20, "requests_per_second": null, "requests_burst": null, "bytes_per_second": null,
        "bytes_burst": null, "list_bytes": 64 << 10, "watches": 1, "leases": 1, "connections": null, "class": "standard",
    });
    assert_eq!((&answer["name"], &answer["limits"]), (&json!("a"), &limits));
    heard(cluster, 0, r#"pontoon_keyspace_limit{keyspace="a",of="storage_bytes"} 2097152"#).await;
    let status =
        MaintenanceClient::new(cluster.channel(0).await).status(addressed(StatusRequest {}, "a")).await;
    assert_eq!(status.expect("a status").get_ref().db_size_quota, 2 << 20);
    let full = retry("it is full", || {
        let mut kv = kv.clone();
        async move {
            match kv.put(addressed(put_request("k", vec![b'x'; 300_000]), "a")).await {
                Err(status) if status.code() == Code::ResourceExhausted => Ok(status),
                other => Err(format!("{other:?}")),
            }
        }
    })
    .await;
    assert!(full.message().contains("database space exceeded"), "{full}");
    kv.put(addressed(put_request("k", vec![b'x'; 300_000]), "default")).await.expect("others have room");
}

async fn connections_and_traffic_have_limits(mut cluster: Cluster) {
    cluster.leader(&[0, 1, 2]).await;
    json(&cluster, &["keyspace", "create", "b", "--connections", "1"]);
    heard(&cluster, 0, r#"of="connections"} 1"#).await;
    let mut first = cluster.kv(0).await;
    first.range(addressed(range(0), "b")).await.expect("the first");
    let mut second = cluster.kv(0).await;
    let refused = second.range(addressed(range(0), "b")).await.expect_err("the second");
    assert!(refused.message().contains("its limit is 1"), "{refused}");
    second.range(addressed(range(0), "default")).await.expect("it may be used for others");
    first.range(addressed(range(0), "b")).await.expect("the first still");
    drop(first);
    retry("a place is free again", || {
        let mut second: KvClient<_> = second.clone();
        async move { second.range(addressed(range(0), "b")).await.map_err(|e| e.to_string()) }
    })
    .await;

    json(&cluster, &["keyspace", "set", "b", "--connections", "none", "--traffic", "1KiB/s"]);
    cluster.kill(0);
    cluster.restart(0);
    cluster.leader(&[0, 1, 2]).await;
    heard(&cluster, 0, r#"of="bytes_per_second"} 1024"#).await;
    let mut kv = cluster.kv(0).await;
    // This put overdraws the byte rate limit by so much that it takes a quarter of an hour to recover.
    kv.put(addressed(put_request("k", vec![b'x'; 1 << 20]), "b")).await.expect("the first may be large");
    let refused = kv.range(addressed(range(1), "b")).await.expect_err("it is not paid off");
    assert!(refused.message().contains("1024 bytes a second"), "{refused}");
}

/// The other tests call as an operator, whose calls are authorized one by one. A tenant's calls share one decision.
#[tokio::test(flavor = "multi_thread")]
async fn the_limits_hold_on_the_fast_path() {
    let cluster = Cluster::start(1, &[]);
    let (name, tenant) = (cluster.keyspace(), cluster.tenant(0));
    let limit = async |flags: &[&str], metric: &str| {
        json(&cluster, &[&["keyspace", "set", name], flags].concat());
        heard(&cluster, 0, metric).await;
    };
    let get = |key: &'static str| RangeRequest { key: key.into(), ..RangeRequest::default() };
    let assert_refused = async |kv: &mut KvClient<Channel>, message: &str| {
        let refused = kv.range(get("absent")).await.expect_err(message);
        assert!(
            refused.code() == Code::ResourceExhausted && refused.message().contains(message),
            "{refused}"
        );
    };
    let mut kv = tenant.kv().await;
    kv.put(put_request("k", vec![b'x'; 50_000])).await.expect("a put");

    // Each of these calls overdraws the limit by most of a minute, or more. A new limit starts with a full bucket.
    for (rate, put_bytes, read) in [
        (1024, Some(50_000), None),
        (1025, Some(1 << 20), None),
        (1026, None, Some(get("k"))),
        (1027, None, Some(range(0))),
    ] {
        let flags = ["--traffic", &format!("{rate}B/s")];
        limit(&flags, &format!("of=\"bytes_per_second\"}} {rate}")).await;
        if let Some(bytes) = put_bytes {
            kv.put(put_request("other", vec![b'x'; bytes])).await.expect("the first call may be large");
        }
        if let Some(read) = read {
            kv.range(read).await.expect("the first call may be large");
        }
        assert_refused(&mut kv, &format!("{rate} bytes a second")).await;
    }

    limit(&["--traffic=none", "--connections=1"], "of=\"connections\"} 1").await;
    kv.range(get("k")).await.expect("the first connection");
    assert_refused(&mut tenant.kv().await, "its limit is 1").await;

    limit(&["--connections=none", "--requests=1/s"], "of=\"requests_per_second\"} 1").await;
    let calls = (0..200).map(|_| async { kv.clone().range(get("k")).await.err() });
    let refused = futures_util::future::join_all(calls).await.into_iter().flatten().next();
    assert!(refused.expect("a refusal").message().contains("1 requests a second"));
}
