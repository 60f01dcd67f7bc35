//! A one-off backup is a single restore point in the format of a continuous one, and every command reads it.

use pontoon_harness::{Cli, Cluster, KEEP_HISTORY, Open, files, golden_directory};
use pontoon_node::internal::RegistryMachine;
use pontoon_proto::etcdserverpb::lease_client::LeaseClient;
use pontoon_proto::etcdserverpb::{CompactionRequest, LeaseGrantRequest, LeaseTimeToLiveRequest, PutRequest};
use pontoon_registry::Registry;

use super::{now, text};

async fn value(cluster: &Cluster, cli: &Cli, keyspace: &str) -> String {
    cluster.keys(0, keyspace).with_token(&cli.token).try_get("k").await.expect("reads").expect("the key")
}

#[tokio::test(flavor = "multi_thread")]
async fn every_command_reads_a_one_off_backup() {
    let cluster = Cluster::start_open(Open::OwnBackup, 1, &[]);
    let cli = cluster.cli(0);
    for value in ["v1", "v2"] {
        cluster.put(0, "k", value).await;
    }
    let mut leases = LeaseClient::new(cluster.channel(0).await);
    leases.lease_grant(LeaseGrantRequest { id: 7, ttl: 6000 }).await.expect("a lease");
    cluster
        .kv(0)
        .await
        .put(PutRequest { key: "lock".into(), lease: 7, ..PutRequest::default() })
        .await
        .expect("writes");
    let (dir, key) = (cluster.beside("backup"), cluster.beside("key"));
    std::fs::write(&key, "0f".repeat(32)).expect("written");
    let (from, key) = (text(&dir), &format!("--encryption-key={}", text(&key)));
    cli.done(&["backup", from, key]);
    cli.refused(&["backup", "list", from], "--encryption-key");
    cli.done(&["backup", "verify", from, key]);
    let range = &cli.done(&["backup", "list", from, key])["groups"][0]["ranges"][0];
    assert_eq!((&range["first_revision"], &range["last_revision"]), (&4.into(), &4.into()));
    let time = range["last_time"].as_str().expect("a time");

    cluster.put(0, "k", "v3").await;
    cluster.kv(0).await.compact(CompactionRequest { revision: 5, physical: true }).await.expect("compacts");
    cli.done(&["restore", from, key, "--keyspace=default", "--as=by-time", "--at", time]);
    assert_eq!(value(&cluster, &cli, "by-time").await, "v2");
    let lease = cli.request(LeaseTimeToLiveRequest { id: 7, keys: true }, "by-time");
    let lease = leases.lease_time_to_live(lease).await.expect("responds").into_inner();
    assert_eq!((lease.granted_ttl, lease.keys), (6000, vec!["lock".into()]));

    let restore = ["keyspace", "restore", "by-revision", "--from", from, key];
    cli.refused(&restore, "no keyspace by-revision");
    let restored =
        cli.done(&[&restore[..], &["--saved-name=default", "--at=2", "--bump-revision=100"]].concat());
    assert_eq!((&restored["revision"], &*value(&cluster, &cli, "by-revision").await), (&102.into(), "v1"));

    let rewind = ["keyspace", "rewind", "default", "--backup", from, key, "--at"];
    cli.refused(&[&rewind[..], &["5"]].concat(), "up to revision 4");
    cli.refused(&[&rewind[..], &["1h ago"]].concat(), "does not reach back");
    cli.refused(&[&rewind[..], &[&now()]].concat(), "may lack writes");
    cli.done(&[&rewind[..], &["4"]].concat());
    assert_eq!(value(&cluster, &cli, "default").await, "v2");

    // If one keyspace's backup file is missing, the restore reports that and fails.
    std::fs::remove_file(&files(&dir, "/copies/")[0]).expect("removed");
    cli.refused(&["backup", "verify", from, key], "not intact");
    cli.refused(&["restore", from, key], "copy of default is missing");
    cli.refused(&["backup", text(cluster.data_dir(0))], "name a new directory");
}

#[tokio::test(flavor = "multi_thread")]
async fn single_keyspaces_come_from_the_backups_of_earlier_releases() {
    // Start two stores, so that this cluster's id differs from the backup's. The id is derived from the
    // stores' names, and the cluster that was backed up had a single store.
    let cluster = Cluster::start(2, &[]);
    let cli = cluster.cli(0);
    let golden = golden_directory("backup-2");
    for (name, format) in [("a", "one-off"), ("b", "continuous")] {
        cli.done(&["keyspace", "restore", name, "--from", text(&golden.join(format)), "--saved-name=tenant"]);
        assert_eq!(value(&cluster, &cli, name).await, "v3");
    }
    // The keyspace named `default` has the same name and group id in every cluster. A rewind must still
    // reject another cluster's backup of it.
    let other = golden.join("continuous");
    cli.refused(&["keyspace", "rewind", "default", "--at=1", "--backup", text(&other)], "a different one");
}

#[tokio::test(flavor = "multi_thread")]
async fn author_records_give_the_revision_of_a_time() {
    let cluster = Cluster::start(1, &[KEEP_HISTORY]);
    let cli = cluster.cli(0);
    let pause = || tokio::time::sleep(std::time::Duration::from_millis(3));
    cli.done(&["keyspace", "create", "shop", "--record-authors"]);
    let mut times = Vec::new();
    for value in ["v1", "v2", "v3"] {
        cli.done(&["put", "k", value, "--keyspace=shop"]);
        pause().await;
        times.push(now());
        pause().await;
    }
    assert_eq!(cli.done(&["keyspace", "rewind", "shop", "--at", &times[1]])["to_revision"], 3);
    assert_eq!(value(&cluster, &cli, "shop").await, "v2");
    let compact = cli.request(CompactionRequest { revision: 5, physical: true }, "shop");
    cluster.kv(0).await.compact(compact).await.expect("compacts");
    cli.refused(&["keyspace", "rewind", "shop", "--at", &times[0]], "--backup");

    // A rewind works on a keyspace that is limited to one connection.
    cli.done(&["keyspace", "create", "narrow", "--connections=1"]);
    cli.done(&["keyspace", "rewind", "narrow", "--at=1"]);
}

/// The admin of a cluster from `pontoon init` has a certificate and no token, so a restore must not require a saved token.
#[tokio::test(flavor = "multi_thread")]
async fn an_admin_of_the_new_cluster_restores_the_operators() {
    let (old, new) =
        (Cluster::start_open(Open::OwnSecurity, 1, &[]), Cluster::start_open(Open::OwnSecurity, 1, &[]));
    let old_admin = old.cli(0).add_operator(&old, "ann", &["--role=admin"]);
    old_admin.done(&["keyspace", "create", "shop", "--closed"]);
    old_admin.done(&["put", "k", "v", "--keyspace=shop"]);
    let owner = old_admin.add_operator(&old, "tess", &["--role=owner", "--owns=shop"]);
    let dir = old.beside("backup");
    old_admin.done(&["backup", text(&dir)]);

    let new_admin = new.cli(0).add_operator(&new, "bob", &["--role=admin"]);
    new_admin.done(&["restore", text(&dir)]);
    assert_eq!(value(&new, &new.cli(0).with_token(&owner.token), "shop").await, "v");
    new.cli(0).with_token(&old_admin.token).done(&["operator", "list"]);
}

/// Earlier releases cannot read key versions that record who wrote them. Restoring such versions must raise
/// the format of the cluster's metadata to 3, which keeps those releases from joining and from opening the
/// data directory.
#[tokio::test(flavor = "multi_thread")]
async fn restored_author_records_keep_earlier_releases_out() {
    let source = Cluster::start_open(Open::Golden, 1, &[]);
    let cli = source.cli(0);
    cli.done(&["keyspace", "create", "with", "--record-authors"]);
    cli.done(&["keyspace", "create", "without"]);
    for name in ["with", "without"] {
        cli.done(&["put", "k", "v", "--keyspace", name]);
    }
    // Turn the recording of authors off before the backup. The restore must then detect the authors from the
    // key versions alone, not from the keyspace's settings.
    cli.done(&["keyspace", "set", "with", "--record-authors=false"]);
    let dir = source.beside("backup");
    cli.done(&["backup", text(&dir)]);
    for name in ["with", "without"] {
        let mut target = Cluster::start_open(Open::Golden, 1, &[]);
        target.cli(0).done(&["restore", text(&dir), "--keyspace", name]);
        target.kill(0);
        let (_, registry) =
            RegistryMachine::open(&target.data_dir(0).join("meta"), Registry::default()).expect("opens");
        assert_eq!(registry.borrow().needs_format_3(), name == "with", "{name}");
    }
}
