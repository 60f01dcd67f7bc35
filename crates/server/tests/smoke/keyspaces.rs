//! Many keyspaces on three stores, selected in each way that clients can use.

use pontoon_harness::{Cluster, pontoon, retry};
use pontoon_proto::etcdserverpb::cluster_client::ClusterClient;
use pontoon_proto::etcdserverpb::kv_client::KvClient;
use pontoon_proto::etcdserverpb::{MemberListRequest, PutRequest, RangeRequest};

#[tokio::test(flavor = "multi_thread")]
async fn keyspaces_are_named_by_host_by_metadata_and_kept_apart() {
    const KEYSPACES: usize = 30;
    let cluster = Cluster::start(3, &[]);
    cluster.leader(&[0, 1, 2]).await;
    for n in 0..KEYSPACES {
        let (code, out, err) = pontoon(&cluster, &["keyspace", "create", &format!("t{n}")]);
        assert_eq!(code, Some(0), "{out}{err}");
    }
    let (code, _, err) = pontoon(&cluster, &["keyspace", "create", "t0"]);
    assert_eq!(code, Some(1), "{err}");
    assert!(err.contains("exists already"), "{err}");
    let (code, _, err) = pontoon(&cluster, &["keyspace", "create", "Not.A.Label"]);
    assert!(code != Some(0) && err.lines().count() == 1, "{err}");

    for n in 0..KEYSPACES {
        let kv = KvClient::new(cluster.admin(n % 3).channel_as(&format!("t{n}.db.example")));
        let put = PutRequest { key: "k".into(), value: format!("v{n}").into(), ..PutRequest::default() };
        let answer = retry("put", || {
            let (mut kv, put) = (kv.clone(), put.clone());
            async move { kv.put(put).await.map_err(|e| e.to_string()) }
        })
        .await;
        let revision = answer.into_inner().header.expect("a header").revision;
        assert_eq!(revision, 2, "the first write of a keyspace of its own");
    }
    // The member list keeps the host name that selects the client's keyspace, so a client that switches to the
    // listed URLs stays in that keyspace. This also holds if the store that it asks has no replica of the
    // keyspace.
    let (code, out, err) = pontoon(&cluster, &["keyspace", "create", "far", "--replicas", "1"]);
    assert_eq!(code, Some(0), "{out}{err}");
    for i in 0..3 {
        for (host, expected) in [
            ("far.db.example", "far.db.example"),
            ("t0.db.example", "t0.db.example"),
            ("localhost", "127.0.0.1"),
        ] {
            let mut members = ClusterClient::new(cluster.admin(i).channel_as(host));
            let list = members.member_list(MemberListRequest { linearizable: true }).await.expect("lists");
            let urls: Vec<_> = list.into_inner().members.into_iter().flat_map(|m| m.client_ur_ls).collect();
            assert_eq!(urls.len(), if host.starts_with("far") { 1 } else { 3 }, "{urls:?}");
            let ports = cluster.stores.iter().map(|store| format!("https://{expected}:{}", store.client));
            let expected: Vec<_> = ports.collect();
            assert!(urls.iter().all(|url| expected.contains(url)), "{urls:?}, not {expected:?}");
        }
    }
    // Read through another store, selecting the keyspace by metadata.
    for n in 0..KEYSPACES {
        let mut kv = cluster.kv((n + 1) % 3).await;
        let mut request = tonic::Request::new(RangeRequest { key: "k".into(), ..RangeRequest::default() });
        request.metadata_mut().insert("pontoon-keyspace", format!("t{n}").parse().expect("ASCII"));
        let answer = kv.range(request).await.expect("reads").into_inner();
        assert_eq!(answer.kvs[0].value, format!("v{n}"));
    }
    let default = cluster.range(0, "k", false).await;
    assert_eq!(default.count, 0, "nothing of it is in `default`");

    let mut kv = cluster.kv(0).await;
    let mut request = tonic::Request::new(RangeRequest { key: "k".into(), ..RangeRequest::default() });
    request.metadata_mut().insert("pontoon-keyspace", "no-such".parse().expect("ASCII"));
    let status = kv.range(request).await.expect_err("unknown");
    assert_eq!(status.code(), tonic::Code::NotFound);
    assert!(
        status.message().contains("pontoon-keyspace"),
        "it says the ways to name one: {}",
        status.message()
    );

    let (code, out, err) = pontoon(&cluster, &["keyspace", "list", "--output", "json"]);
    assert_eq!(code, Some(0), "{err}");
    assert!(out.contains("\"t29\"") && out.contains("\"default\""), "{out}");
}
