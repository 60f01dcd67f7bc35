//! `keyspace rewind`, from the keyspace's history and from a backup.

use pontoon_harness::{Cluster, KEEP_HISTORY, Stage, catalogued, shipped};
use pontoon_proto::etcdserverpb::lease_client::LeaseClient;
use pontoon_proto::etcdserverpb::watch_client::WatchClient;
use pontoon_proto::etcdserverpb::watch_request::RequestUnion;
use pontoon_proto::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, LeaseGrantRequest, PutRequest, WatchCreateRequest, WatchRequest,
};
use serde_json::json;
use tokio_stream::StreamExt as _;

use super::now;

async fn pairs(cluster: &Cluster, prefix: &str) -> Vec<(bytes::Bytes, bytes::Bytes)> {
    cluster.range(0, prefix, false).await.kvs.into_iter().map(|kv| (kv.key, kv.value)).collect()
}

async fn revision(cluster: &Cluster) -> i64 {
    cluster.range(0, "none", false).await.header.expect("a header").revision
}

async fn delete_prefix_a(cluster: &Cluster) {
    let delete =
        DeleteRangeRequest { key: "a/".into(), range_end: "a0".into(), ..DeleteRangeRequest::default() };
    cluster.kv(0).await.delete_range(delete).await.expect("deletes");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rewind_brings_keys_back_as_new_revisions() {
    let cluster = Cluster::start(1, &[KEEP_HISTORY]);
    let cli = cluster.cli(0);
    // Write more keys than fit in one page or one transaction.
    for n in 0..300 {
        cluster.put(0, &format!("a/{n:03}"), &n.to_string()).await;
    }
    let (then, expected) = (revision(&cluster).await.to_string(), pairs(&cluster, "a/").await);
    delete_prefix_a(&cluster).await;
    for (key, value) in [("a/000", "0"), ("a/001", "changed"), ("a/new", "x"), ("b", "outside")] {
        cluster.put(0, key, value).await;
    }
    let grant = LeaseGrantRequest { id: 7, ttl: 6000 };
    LeaseClient::new(cluster.channel(0).await).lease_grant(grant).await.expect("a lease");
    let lock = PutRequest { key: "a/lock".into(), lease: 7, ..PutRequest::default() };
    cluster.kv(0).await.put(lock).await.expect("writes");
    let (before, damaged) = (revision(&cluster).await, pairs(&cluster, "a/").await);

    let rewind = ["keyspace", "rewind", "default", "--prefix=a/", "--at", &then];
    let planned = cli.done(&[&rewind[..], &["--dry-run"]].concat());
    assert_eq!(planned["put"].as_array().map(Vec::len), Some(299));
    assert_eq!((&planned["deleted"], &planned["leased"]), (&json!(["a/new"]), &json!(["a/lock"])));
    assert_eq!(revision(&cluster).await, before);

    let create = WatchCreateRequest { key: "a/299".into(), ..WatchCreateRequest::default() };
    let requests =
        tokio_stream::once(WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) });
    let watch =
        WatchClient::new(cluster.channel(0).await).watch(requests.chain(tokio_stream::pending())).await;
    let mut watch = watch.expect("watches").into_inner();
    assert!(watch.message().await.expect("open").expect("a response").created);
    cli.done(&rewind);
    let seen = watch.message().await.expect("open").expect("a response").events.remove(0).kv.expect("a key");
    assert!(seen.value == "299" && seen.mod_revision > before, "{seen:?}");
    assert_eq!(pairs(&cluster, "a/").await, [expected, vec![("a/lock".into(), "".into())]].concat());
    assert_eq!(pairs(&cluster, "b").await.len(), 1);

    cli.done(&["keyspace", "rewind", "default", "--at", &before.to_string()]);
    assert_eq!(pairs(&cluster, "a/").await, damaged);
    cli.refused(&["keyspace", "rewind", "default", "--at", "5m ago"], "--backup");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_compacted_state_comes_from_the_backup() {
    let stage = Stage::new();
    let url = stage.server.url("b");
    let mut cluster = stage.cluster(1, &["--backup-to", &url]);
    cluster.restart_all();
    let cli = cluster.cli(0);
    for (key, value) in [("a/1", "old"), ("a/1", "one"), ("a/2", "two"), ("b", "outside")] {
        cluster.put(0, key, value).await;
    }
    shipped(&stage, &cluster, ("keyspace", "default"), 5).await;
    catalogued(&stage, "default").await;
    let (then, expected) = (now(), pairs(&cluster, "a/").await);
    delete_prefix_a(&cluster).await;
    cluster.put(0, "b", "later").await;
    cluster.kv(0).await.compact(CompactionRequest { revision: 7, physical: true }).await.expect("compacts");
    cli.refused(&["keyspace", "rewind", "default", "--at=5"], "--backup");
    let rewound =
        cli.done(&["keyspace", "rewind", "default", "--prefix=a/", "--at", &then, "--backup", &url]);
    assert_eq!(rewound["to_revision"], 5);
    assert_eq!(
        (pairs(&cluster, "a/").await, &pairs(&cluster, "b").await[0].1[..]),
        (expected.clone(), &b"later"[..])
    );

    // Without a URL, the command asks the cluster for its own backup.
    delete_prefix_a(&cluster).await;
    let rewound = cli.done(&["keyspace", "rewind", "default", "--prefix=a/", "--at", &then, "--backup"]);
    assert_eq!((&rewound["to_revision"], pairs(&cluster, "a/").await), (&json!(5), expected));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_namespace_comes_back_in_one_revision_despite_the_tenants_limits() {
    let cluster = Cluster::start(1, &[KEEP_HISTORY]);
    let cli = cluster.cli(0);
    let mut keys: Vec<_> = (0..200).map(|n| format!("/registry/configmaps/shop/{n:03}")).collect();
    keys.extend(
        ["/registry/namespaces/shop", "/registry/pods/shop/a", "/registry/pods/shop2/a"].map(str::to_owned),
    );
    for key in &keys {
        cluster.put(0, key, &"v".repeat(1000)).await;
    }
    let then = revision(&cluster).await;
    let all = DeleteRangeRequest { key: "/".into(), range_end: "0".into(), ..DeleteRangeRequest::default() };
    cluster.kv(0).await.delete_range(all).await.expect("deletes");
    cli.done(&["keyspace", "set", "default", "--requests=1/s", "--traffic=16KiB/s", "--list=16KiB"]);

    let rewind = ["keyspace", "rewind", "default", "--kubernetes-namespace=shop", "--at"];
    cli.refused(&[&rewind[..], &["2999-01-01T00:00:00+02:00"]].concat(), "is in the future");
    let rewound = cli.done(&[&rewind[..], &[&then.to_string()]].concat());
    assert_eq!(rewound["put"].as_array().map(Vec::len), Some(keys.len() - 1));
    assert_eq!(cli.done(&["keyspace", "describe", "default"])["revision"], then + 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rewind_undoes_a_runaway_writer_that_has_filled_the_quota() {
    let cluster = Cluster::start(1, &[KEEP_HISTORY]);
    let cli = cluster.cli(0);
    cli.done(&["keyspace", "set", "default", "--storage=2MiB"]);
    cluster.put(0, "a/kept", &"k".repeat(100_000)).await;
    let (then, expected) = (revision(&cluster).await.to_string(), pairs(&cluster, "a/").await);
    cluster.put(0, "a/kept", "overwritten").await;
    let mut kv = cluster.kv(0).await;
    let junk = |n| PutRequest {
        key: format!("a/{n}").into(),
        value: vec![0; 10_000].into(),
        ..PutRequest::default()
    };
    let mut written = 0;
    let refusal = loop {
        match kv.put(junk(written)).await {
            Ok(_) => written += 1,
            Err(status) => break status,
        }
        assert!(written < 1000, "the quota does not apply");
    };
    assert_eq!(refusal.message(), "etcdserver: mvcc: database space exceeded");

    let rewound = cli.done(&["keyspace", "rewind", "default", "--at", &then]);
    assert_eq!(
        (&rewound["put"], rewound["deleted"].as_array().map(Vec::len)),
        (&json!(["a/kept"]), Some(written))
    );
    assert_eq!(pairs(&cluster, "a/").await, expected);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rewind_that_exceeds_a_log_entry_is_one_revision() {
    let cluster = Cluster::start(1, &[KEEP_HISTORY]);
    let value = |n: u8| char::from(b'a' + n).to_string().repeat(1_000_000);
    for n in 0..18 {
        cluster.put(0, &format!("a/{n:02}"), &value(n)).await;
    }
    let then = revision(&cluster).await;
    delete_prefix_a(&cluster).await;
    let rewound = cluster.cli(0).done(&["keyspace", "rewind", "default", "--at", &then.to_string()]);
    assert_eq!((&rewound["steps"], revision(&cluster).await), (&json!(1), then + 2));
    for n in 0..18 {
        assert!(pairs(&cluster, &format!("a/{n:02}")).await[0].1 == value(n), "key {n}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_repeated_rewind_to_a_relative_time_keeps_what_the_first_recovered() {
    let cluster = Cluster::start(1, &[KEEP_HISTORY]);
    let cli = cluster.cli(0);
    cli.done(&["keyspace", "set", "default", "--record-authors"]);
    cluster.put(0, "a/1", "one").await;
    let (then, expected) = (revision(&cluster).await.to_string(), pairs(&cluster, "a/").await);
    delete_prefix_a(&cluster).await;
    let deleted = std::time::Instant::now();
    // The relative time below falls into this interval, unless the command takes longer to start.
    tokio::time::sleep(std::time::Duration::from_secs(1)).await;
    cli.done(&["keyspace", "rewind", "default", "--at", &then]);

    let at = format!("{}ms ago", deleted.elapsed().as_millis());
    let (code, _, error) = cli.try_json(&["keyspace", "rewind", "default", "--at", &at]);
    assert_eq!(pairs(&cluster, "a/").await, expected);
    assert!(code == Some(0) || error.contains(&format!("`--at {then}`")), "{error}");
}
