//! Requests that name no keyspace reach `default` only if they cannot mean another one.

use pontoon_harness::{Cli, Cluster, Open, put_request};
use pontoon_proto::etcdserverpb::kv_client::KvClient;
use tonic::Status;
use tonic::transport::Endpoint;

/// Writes a key as a client that has dialled `host`.
async fn put(cluster: &Cluster, host: &str) -> Result<(), Status> {
    let endpoint = Endpoint::from_shared(format!("http://{}", cluster.endpoint(0))).expect("an address");
    let channel = endpoint.origin(format!("http://{host}:2379").parse().expect("a URL")).connect_lazy();
    KvClient::new(channel).put(put_request("k", "v")).await.map(drop)
}

async fn assert_hosts(cluster: &Cluster, served: &[&str], refused: &[&str]) {
    for host in served {
        put(cluster, host).await.unwrap_or_else(|status| panic!("{host}: {status}"));
    }
    for host in refused {
        let error = put(cluster, host).await.expect_err(host);
        assert!(error.message().contains("the gRPC metadata pontoon-keyspace"), "{host}: {error}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_ambiguous_or_former_host_name_is_an_error() {
    let mut cluster = Cluster::start_open(Open::OwnSecurity, 1, &[]);
    let cli = cluster.cli(0);
    cluster.run_until(0, &["upgrade", "finalize"], |done| done.is_some());
    assert_hosts(&cluster, &["bank", "db", "etcd.shop.svc", "db.corp.example"], &[]).await;

    cli.run(&["keyspace", "create", "bank"]);
    cli.run(&["keyspace", "create", "shop", "--alias=etcd.shop.svc"]);
    assert_hosts(&cluster, &["localhost", "n1", "pontoon.db.svc"], &["bank", "bank-etcd", "etcd", "db"])
        .await;
    cli.run(&["keyspace", "set", "default", "--alias=db"]);
    assert_hosts(&cluster, &["db"], &[]).await;

    for name in ["bank", "shop"] {
        cli.run(&["keyspace", "delete", name, "--grace=0", "--yes"]);
    }
    cluster.kill(0);
    cluster.restart(0);
    let former = ["bank", "bank.db.example", "etcd.shop.svc", "etcd.shop.svc.cluster.local"];
    assert_hosts(&cluster, &["other", "etcd.other.svc", "other.corp.example"], &former).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_store_that_has_missed_the_first_tenant_does_not_send_its_clients_to_default() {
    let cluster = Cluster::start_open(Open::OwnSecurity, 3, &[]);
    assert_hosts(&cluster, &["localhost"], &[]).await;
    cluster.signal(0, "STOP");
    let list = cluster.beside("tenants");
    std::fs::write(&list, "bank").expect("written");
    cluster.run_until(1, &["keyspace", "create", "--from", list.to_str().expect("UTF-8")], |it| it.is_some());
    let resume = async {
        // Let the request reach the store's socket first. A later one could only make the test pass.
        tokio::time::sleep(std::time::Duration::from_millis(300)).await;
        cluster.signal(0, "CONT");
    };
    let (written, ()) = tokio::join!(put(&cluster, "bank.db.example"), resume);
    assert_eq!(
        cluster.range(1, "k", false).await.kvs[0].version,
        1,
        "default has only the first write: {written:?}"
    );
}

#[test]
fn an_owner_reaches_its_only_keyspace_and_never_default() {
    let cluster = Cluster::start_open(Open::OwnSecurity, 1, &[]);
    let anonymous = Cli::at(&cluster.endpoint(0));
    anonymous.run(&["put", "k", "shared"]);
    let admin = anonymous.add_admin();
    admin.run(&["keyspace", "create", "a"]);
    admin.run(&["keyspace", "create", "b", "--closed=false"]);
    admin.run(&["log", "create", "events"]);
    let owner = admin.login(&["operator", "add", "tess", "--role=owner", "--owns=a"]);
    let own =
        |groups: &str| admin.run(&["operator", "add", "tess", "--role=owner", "--replace", "--owns", groups]);
    for (groups, keyspace) in [("a,events", "a"), ("b", "b")] {
        own(groups);
        owner.run(&["put", "k", groups]);
        assert_eq!(admin.run(&["get", "k", "--keyspace", keyspace]).trim(), groups);
    }
    let is_refused = || owner.fail(&["put", "k", "lost"]).contains("the gRPC metadata pontoon-keyspace");
    own("a,b");
    assert!(is_refused());
    own("a");
    admin.run(&["keyspace", "delete", "a", "--grace=0", "--yes"]);
    assert!(is_refused());
    assert_eq!(anonymous.run(&["get", "k"]).trim(), "shared");
}
