//! The flags with which deployments raise etcd's request limits.

use pontoon_harness::{Cluster, Stage, addressed, catalogued, hash, retry, shipped};
use pontoon_proto::etcdserverpb::request_op::Request;
use pontoon_proto::etcdserverpb::{PutRequest, RangeRequest, RequestOp, TxnRequest};

#[tokio::test(flavor = "multi_thread")]
async fn stores_with_different_request_limits_apply_the_same_writes() {
    let mut cluster = Cluster::new(3, &[]);
    cluster.spawn(1);
    cluster.spawn(2);
    cluster.extra_mut().extend(["--max-request-bytes=15728640", "--max-txn-ops=5000"].map(str::to_owned));
    cluster.spawn(0);
    (0..3).for_each(|store| cluster.wait_ready(store));
    cluster.provision();
    cluster.put(0, "ready", "v").await;
    let put = |key: String, bytes| PutRequest {
        key: key.into(),
        value: vec![7; bytes].into(),
        ..PutRequest::default()
    };
    let txn = |ops| {
        let op = |n| RequestOp { request: Some(Request::RequestPut(put(format!("t{n}"), 1))) };
        TxnRequest { success: (0..ops).map(op).collect(), ..TxnRequest::default() }
    };
    let (raised, mut default) = (cluster.kv(0).await, cluster.kv(1).await);
    let largest = (15 << 20) - 20;
    retry("a large put", || async {
        raised.clone().put(put("large".into(), largest)).await.map_err(|e| e.to_string())
    })
    .await;
    retry("a long txn", || async { raised.clone().txn(txn(5_000)).await.map_err(|e| e.to_string()) }).await;
    for (refused, reason) in [
        (raised.clone().put(put("large".into(), 15 << 20)).await.map(drop), "request is too large"),
        (default.put(put("large".into(), 1_600_000)).await.map(drop), "request is too large"),
        (raised.clone().txn(txn(5_001)).await.map(drop), "too many operations"),
        (default.txn(txn(129)).await.map(drop), "too many operations"),
    ] {
        assert!(refused.as_ref().is_err_and(|status| status.message().contains(reason)), "{refused:?}");
    }
    cluster.equal_hashes().await;
    assert_eq!(cluster.range(2, "t", true).await.count, 5_000);
    let get = RangeRequest { key: "large".into(), ..RangeRequest::default() };
    let found = default.max_decoding_message_size(usize::MAX).range(get).await.expect("reads");
    assert_eq!(found.get_ref().kvs[0].value.len(), largest);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_largest_value_is_restored_from_a_continuous_backup_into_a_store_with_default_limits() {
    let stage = Stage::new();
    let url = stage.server.url("large");
    let mut cluster = stage.cluster(1, &["--backup-to", &url, "--max-request-bytes", "15MiB"]);
    cluster.restart_all();
    stage.done(&cluster, &["keyspace", "create", "tenant"]);
    // The first put is in the full backup, so that the second one is uploaded as an incremental change.
    for bytes in [1, (15 << 20) - 20] {
        let put = PutRequest { key: "large".into(), value: vec![7; bytes].into(), ..PutRequest::default() };
        let header =
            cluster.kv(0).await.put(addressed(put, "tenant")).await.expect("puts").into_inner().header;
        shipped(&stage, &cluster, ("keyspace", "tenant"), header.expect("a header").revision).await;
    }
    catalogued(&stage, "tenant").await;
    let mut restored = stage.cluster(1, &[]);
    restored.restart_all();
    stage.done(&restored, &["restore", &url, "--bump-revision=0"]);
    assert_eq!(hash(&restored, "tenant", 0).await, hash(&cluster, "tenant", 0).await);
}
