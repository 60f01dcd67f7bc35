//! A name or an alias that passes to another keyspace leads to no lower revision or term, and a resumed watch is told to list again.

use pontoon_harness::{Cluster, Open, retry};
use pontoon_proto::etcdserverpb::cluster_client::ClusterClient;
use pontoon_proto::etcdserverpb::kv_client::KvClient;
use pontoon_proto::etcdserverpb::watch_client::WatchClient;
use pontoon_proto::etcdserverpb::watch_request::RequestUnion;
use pontoon_proto::etcdserverpb::{
    MemberListRequest, RangeRequest, ResponseHeader, WatchCreateRequest, WatchRequest,
};
use tokio_stream::StreamExt as _;

use super::disaster::{read, resume, write};
use super::text;

/// Waits until a new cluster has finalized its version.
pub(super) fn finalized(cluster: Cluster) -> Cluster {
    cluster.run_until(0, &["upgrade", "finalize"], |it| it.is_some());
    cluster
}

fn start(stores: usize) -> Cluster {
    finalized(Cluster::start_open(Open::OwnBackup, stores, &[]))
}

/// Writes `count` revisions, and returns the last one.
async fn fill(cluster: &Cluster, name: &str, count: usize) -> i64 {
    let mut revision = 0;
    for n in 0..count {
        revision = cluster.keys(0, name).put("k", n.to_string()).await;
    }
    revision
}

async fn header(cluster: &Cluster, host: &str) -> ResponseHeader {
    let kv = KvClient::new(cluster.tenant(0).channel_as(host));
    let range = || async {
        kv.clone()
            .range(RangeRequest { key: "k".into(), ..Default::default() })
            .await
            .map_err(|it| it.to_string())
    };
    retry(host, range).await.into_inner().header.expect("a header")
}

/// Checks what a client of `host` finds that has last seen the header `seen`. It asks in Patroni's order.
async fn assert_passed(cluster: &Cluster, host: &str, seen: ResponseHeader) {
    let channel = cluster.tenant(0).channel_as(host);
    let list = || async {
        ClusterClient::new(channel.clone())
            .member_list(MemberListRequest::default())
            .await
            .map_err(|it| it.to_string())
    };
    let listed = retry(host, list).await.into_inner().header.expect("a header");
    assert!(listed.raft_term > seen.raft_term, "{host}: {seen:?}, then {listed:?}");

    let create =
        WatchCreateRequest { key: "k".into(), start_revision: seen.revision + 1, ..Default::default() };
    let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let now = header(cluster, host).await;
    assert!(
        now.revision > seen.revision && now.cluster_id == seen.cluster_id,
        "{host}: {seen:?}, then {now:?}"
    );
    let requests = tokio_stream::once(request).chain(tokio_stream::pending());
    let mut watch = WatchClient::new(channel).watch(requests).await.expect("watches").into_inner();
    loop {
        let response = watch.message().await.expect("open").expect("a response");
        assert!(response.events.is_empty(), "{host}: {response:?}");
        if response.canceled {
            return assert!(response.compact_revision > seen.revision, "{host}: {response:?}");
        }
    }
}

fn restart(cluster: &mut Cluster) {
    (0..3).for_each(|store| cluster.kill(store));
    cluster.restart_all();
}

fn delete(cluster: &Cluster, name: &str) {
    cluster.cli(0).done(&["keyspace", "delete", name, "--yes", "--grace=0s"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_created_or_undeleted_keyspace_passes_the_former_one() {
    let mut cluster = start(3);
    let cli = cluster.cli(0);
    // With one replica, two of the stores delete the keyspace without having one.
    for store in 0..3 {
        cli.done(&["keyspace", "create", "a", "--replicas=1"]);
        fill(&cluster, "a", 5).await;
        let seen = header(&cluster, "a.db.test").await;
        cluster.cli(store).done(&["keyspace", "delete", "a", "--yes", "--grace=0s"]);
        cli.done(&["keyspace", "create", "a"]);
        assert_passed(&cluster, "a.db.test", seen).await;
        let revision = header(&cluster, "a.db.test").await.revision;
        assert_eq!(revision, seen.revision + 1_000_000_000, "the position was not confirmed");
        delete(&cluster, "a");
    }

    let id = cli.done(&["keyspace", "create", "b"])["id"].as_str().expect("an id").to_owned();
    let revision = fill(&cluster, "b", 3).await;
    cli.done(&["keyspace", "delete", "b", "--yes"]);
    cli.done(&["keyspace", "undelete", "b"]);
    assert_eq!(header(&cluster, "b.db.test").await.revision, revision, "the name was its own");
    cli.done(&["keyspace", "delete", "b", "--yes"]);
    cli.done(&["keyspace", "create", "b"]);
    fill(&cluster, "b", 1).await;
    let seen = header(&cluster, "b.db.test").await;
    delete(&cluster, "b");
    cli.done(&["keyspace", "undelete", "b", "--id", &id]);
    restart(&mut cluster);
    assert_passed(&cluster, "b.db.test", seen).await;
    assert_eq!(cluster.keys(0, "b").get("k").await.as_deref(), Some("2"));
    let revision = fill(&cluster, "b", 1).await;
    restart(&mut cluster);
    assert_eq!(header(&cluster, "b.db.test").await.revision, revision, "a floor is passed once");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_load_keeps_its_revisions_only_under_an_unused_name() {
    let cluster = start(1);
    let cli = cluster.cli(0);
    cli.done(&["keyspace", "create", "source"]);
    let saved = fill(&cluster, "source", 2).await;
    let (etcd, file) = (cluster.beside("etcd.db"), cluster.beside("saved"));
    cli.done(&["keyspace", "save", "source", "--to", text(&etcd), "--format=etcd"]);
    cli.done(&["keyspace", "save", "source", "--to", text(&file)]);
    let from_etcd = ["keyspace", "restore", "a", "--from", text(&etcd)];
    assert_eq!(cli.done(&from_etcd)["revision"], saved);

    let loads: [&[&str]; 4] = [
        &from_etcd,
        &["keyspace", "restore", "a", "--from", text(&file)],
        &["keyspace", "restore", "a", "--from", text(&file), "--bump-revision=0"],
        &["keyspace", "clone", "source", "a"],
    ];
    for (n, load) in loads.into_iter().enumerate() {
        fill(&cluster, "a", 50).await;
        let seen = header(&cluster, "a.db.test").await;
        delete(&cluster, "a");
        if n % 2 == 1 {
            // An operator may prepare the keyspace, and it stays blank until a client calls.
            cli.done(&["keyspace", "create", "a"]);
        }
        let reported = cli.done(load)["revision"].as_i64();
        assert_passed(&cluster, "a.db.test", seen).await;
        assert_eq!(reported, Some(header(&cluster, "a.db.test").await.revision), "{load:?}");
        assert_eq!(read(&cluster, "a", "k").await.expect("reads"), "1");
    }

    // No write is lost, and the operator says so.
    delete(&cluster, "source");
    assert_eq!(
        cli.done(&["keyspace", "restore", "source", "--from", text(&file), "--bump-revision=0"])["revision"],
        saved
    );
    assert_eq!(resume(&cluster, "source", saved - 1).await.events.len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_alias_leads_to_no_lower_revision_at_another_keyspace() {
    let cluster = start(1);
    let cli = cluster.cli(0);
    for (name, count) in [("a", 9), ("b", 2), ("c", 20)] {
        cli.done(&["keyspace", "create", name]);
        fill(&cluster, name, count).await;
    }
    let host = "db.example";
    cli.done(&["keyspace", "set", "a", "--alias", host]);
    for (from, to) in [("a", "b"), ("b", "default"), ("default", "c")] {
        let seen = header(&cluster, host).await;
        cli.done(&["keyspace", "set", from, "--remove-alias", host]);
        cli.done(&["keyspace", "set", to, "--alias", host]);
        assert_passed(&cluster, host, seen).await;
    }
    assert_eq!(header(&cluster, "a.db.test").await.revision, 10, "the former keyspace is unchanged");

    // A Service's name selects `default` without an alias.
    let service = "etcd.shop.svc";
    let seen = header(&cluster, service).await;
    cli.done(&["keyspace", "set", "a", "--alias", service]);
    assert_passed(&cluster, service, seen).await;
    cli.done(&["keyspace", "set", "a", "--remove-alias", service]);
    let range = RangeRequest { key: "k".into(), ..Default::default() };
    KvClient::new(cluster.tenant(0).channel_as(service))
        .range(range)
        .await
        .expect_err("it does not fall back");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_move_keeps_its_revisions_unless_another_keyspace_has_used_the_name() {
    let (home, other) = (start(1), start(1));
    for cluster in [&home, &other] {
        cluster.cli(0).done(&["keyspace", "create", "a"]);
    }
    // The moved keyspace is ahead, and its events must still not reach the former watchers.
    fill(&home, "a", 9).await;
    fill(&other, "a", 3).await;
    let seen = header(&other, "a.db.test").await;
    delete(&other, "a");
    home.cli(0).done(&["keyspace", "move", "a", "--to", &other.endpoint(0)]);
    assert_passed(&other, "a.db.test", seen).await;

    for (from, to) in [(&other, &home), (&home, &other)] {
        delete(to, "a");
        let revision = write(from, "a", "k", "away").await.expect("writes");
        from.cli(0).done(&["keyspace", "move", "a", "--to", &to.endpoint(0)]);
        assert_eq!(header(to, "a.db.test").await.revision, revision);
        assert_eq!(resume(to, "a", revision - 1).await.events.len(), 1);
    }
}
