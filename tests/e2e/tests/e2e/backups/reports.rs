//! A backup, a restore and a rewind report only what holds.

use pontoon_harness::{Cluster, Open};
use pontoon_node::internal::DriverStep;
use pontoon_proto::etcdserverpb::lease_client::LeaseClient;
use pontoon_proto::etcdserverpb::{LeaseGrantRequest, PutRequest};

use super::disaster::{read, write};
use super::text;

#[tokio::test(flavor = "multi_thread")]
async fn a_keyspace_that_has_changed_since_the_backup_is_not_reported_as_restored() {
    let cluster = Cluster::start_open(Open::OwnBackup, 1, &[]);
    let cli = cluster.cli(0);
    for (backup, before) in [("blank", None), ("saved", Some("good"))] {
        if let Some(value) = before {
            write(&cluster, "default", "a", value).await.expect("writes");
        }
        let dir = cluster.beside(backup);
        cli.done(&["backup", text(&dir)]);
        cli.done(&["restore", text(&dir)]);
        write(&cluster, "default", "a", "damaged").await.expect("writes");
        let (code, out, error) = cli.try_run(&["restore", text(&dir), "--yes"]);
        assert!(code == Some(1) && error.contains("keyspace default is not restored"), "{backup}: {error}");
        assert!(!out.contains("is restored"), "{backup}: {out}");
        assert_eq!(read(&cluster, "default", "a").await.expect("reads"), "damaged");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_continued_backup_has_the_writes_that_preceded_its_last_run() {
    let cluster = Cluster::start_open(Open::OwnBackup, 1, &[]);
    let (cli, dir) = (cluster.cli(0), cluster.beside("backup"));
    cli.done(&["keyspace", "create", "idle"]);
    write(&cluster, "default", "k", "first").await.expect("writes");
    let dies = DriverStep::WriteManifest.before().to_string();
    assert_eq!(cli.try_run(&["backup", text(&dir), "--failure-test", &dies]).0, None);
    write(&cluster, "default", "k", "second").await.expect("writes");
    assert_eq!(cli.done(&["backup", text(&dir)])["kept"], 1);
    cli.done(&["restore", text(&dir), "--keyspace=default", "--as=copy"]);
    assert_eq!(read(&cluster, "copy", "k").await.expect("reads"), "second");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rewind_that_leaves_keys_alone_is_reported_as_partial() {
    let cluster = Cluster::start_open(Open::OwnBackup, 1, &[]);
    let revision = write(&cluster, "default", "k", "first").await.expect("writes");
    let lease = LeaseGrantRequest { id: 7, ttl: 6000 };
    LeaseClient::new(cluster.channel(0).await).lease_grant(lease).await.expect("a lease");
    let put = PutRequest { key: "k".into(), lease: 7, ..PutRequest::default() };
    cluster.kv(0).await.put(put).await.expect("writes");
    let out = cluster.cli(0).run(&["keyspace", "rewind", "default", &format!("--at={revision}")]);
    assert!(out.contains("is only partly rewound"), "{out}");
}
