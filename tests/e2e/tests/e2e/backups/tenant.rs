//! `import --prefix`: one tenant leaves a shared etcd while another keeps writing. A Pontoon store stands in for the etcd.

use pontoon_harness::{Cluster, KEEP_HISTORY, Open};
use pontoon_proto::authpb::Permission;
use pontoon_proto::etcdserverpb::auth_client::AuthClient;
use pontoon_proto::etcdserverpb::lease_client::LeaseClient;
use pontoon_proto::etcdserverpb::{
    AuthRoleAddRequest, AuthRoleGrantPermissionRequest, AuthUserAddRequest, AuthUserGrantRoleRequest,
    AuthUserListRequest, CompactionRequest, LeaseGrantRequest, LeaseLeasesRequest, PutRequest, RangeRequest,
};

use super::migration::{AT_ONCE, Import};

async fn put_with_lease(etcd: &Cluster, key: &str, id: i64) {
    LeaseClient::new(etcd.channel(0).await)
        .lease_grant(LeaseGrantRequest { id, ttl: 600 })
        .await
        .expect("a lease");
    let put = PutRequest { key: key.to_owned().into(), lease: id, ..PutRequest::default() };
    etcd.kv(0).await.put(put).await.expect("writes");
}

/// Adds a user and a role of the same name that may read a range.
async fn add_reader(etcd: &Cluster, name: &str, (key, range_end): (&'static str, &'static str)) {
    let mut auth = AuthClient::new(etcd.channel(0).await);
    auth.role_add(AuthRoleAddRequest { name: name.into() }).await.expect("a role");
    let perm = Some(Permission { key: key.into(), range_end: range_end.into(), ..Permission::default() });
    auth.role_grant_permission(AuthRoleGrantPermissionRequest { name: name.into(), perm })
        .await
        .expect("granted");
    let user = AuthUserAddRequest { name: name.into(), password: "secret".into(), ..Default::default() };
    auth.user_add(user).await.expect("a user");
    auth.user_grant_role(AuthUserGrantRoleRequest { user: name.into(), role: name.into() })
        .await
        .expect("granted");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_tenant_keeps_its_revisions_and_gets_nothing_of_its_neighbour() {
    let (etcd, cluster) = (Cluster::start_open(Open::LikeEtcd, 1, &[]), Cluster::start(1, &[KEEP_HISTORY]));
    let (cli, from) = (cluster.cli(0), etcd.endpoint(0));
    for (name, range) in [("ann", ("/a/", "/a0")), ("bob", ("/b/", "/b0")), ("monitor", ("/", "\0"))] {
        add_reader(&etcd, name, range).await;
    }
    for (key, lease) in [("/a/copied", 1), ("/b/copied", 2), ("/a0", 3)] {
        put_with_lease(&etcd, key, lease).await;
    }
    let refused = |flags: &[&str], why| {
        cli.refused(&[&["keyspace", "import", "a", "--from", &from], flags].concat(), why);
    };
    refused(&["--prefix=/typo/"], "no key with the prefix");
    refused(&["--prefix=/a/", "--fence"], "cannot be used with");
    // The first import is killed while it replicates the source's live changes.
    Import::start(&cli, "a", &from, &["--prefix=/a/"]).until_it_says("follows from");
    for flags in [&["--prefix=/b/"][..], &[]] {
        refused(flags, "another --prefix");
    }
    for (key, lease) in [("/b/followed", 4), ("/a/followed", 5)] {
        put_with_lease(&etcd, key, lease).await;
    }
    let import = Import::start(
        &cli,
        "a",
        &from,
        &["--prefix=/a/", "--cut-over", "--yes", "--quiet-for=500ms", "--watch-for=500ms"],
    );
    let finished = tokio::task::spawn_blocking(|| import.finish());
    while !finished.is_finished() {
        etcd.put(0, "/b/busy", "x").await;
    }
    let (code, notes) = finished.await.expect("no panic");
    assert_eq!(code, Some(0), "{notes}");

    let (mut kv, channel, source) =
        (cluster.kv(0).await, cluster.channel(0).await, etcd.range(0, "/a/", false).await);
    let all = |revision| {
        cli.request(
            RangeRequest { key: "\0".into(), range_end: "\0".into(), revision, ..Default::default() },
            "a",
        )
    };
    let imported = kv.range(all(0)).await.expect("reads").into_inner();
    assert!(source.kvs.len() == 2 && imported.kvs == source.kvs, "{imported:?}");
    assert_eq!(kv.range(all(4)).await.expect("reads").into_inner().kvs, source.kvs[..1]);
    // After the cut-over, the keyspace's revision must exceed the source's, so that a client that has read
    // from the source never sees the revision go back.
    assert!(imported.header.expect("a header").revision > source.header.expect("a header").revision);
    let leases =
        LeaseClient::new(channel.clone()).lease_leases(cli.request(LeaseLeasesRequest {}, "a")).await;
    let mut leases: Vec<_> =
        leases.expect("leases").into_inner().leases.iter().map(|lease| lease.id).collect();
    leases.sort_unstable();
    assert_eq!(leases, [1, 5]);
    let users = AuthClient::new(channel).user_list(cli.request(AuthUserListRequest {}, "a")).await;
    assert_eq!(users.expect("users").into_inner().users, ["ann", "monitor"]);

    let flags = ["--prefix=/b/", "--cut-over", "--yes", "--quiet-for=0s", "--watch-for=10m"];
    let mut import = Import::start(&cli, "b", &from, &flags);
    import.until_it_says("is open at revision");
    etcd.put(0, "/a/foreign", "x").await;
    etcd.put(0, "/b/late", "x").await;
    let (code, notes) = import.finish();
    assert!(code == Some(1) && notes.contains("after the cut-over (key \"/b/late\""), "{code:?} {notes}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_quiet_tenant_is_resumed_after_a_compaction_and_keeps_its_definition() {
    let (etcd, cluster) =
        (Cluster::start_open(Open::LikeEtcd, 1, &[]), Cluster::start_open(Open::OwnSecurity, 1, &[]));
    let (cli, from) = (cluster.cli(0), etcd.endpoint(0));
    let admin = cli.add_operator(&cluster, "ann", &["--role=admin"]);
    etcd.put(0, "/a/quiet", "x").await;
    let flags = ["--prefix=/a/", "--closed", "--replicas=1", "--storage=100MiB"];
    Import::start(&admin, "a", &from, &flags).until_it_says("follows from");
    let definition = admin.definition("a");
    for _ in 0..3 {
        etcd.put(0, "/b/busy", "x").await;
    }
    etcd.kv(0).await.compact(CompactionRequest { revision: 5, physical: true }).await.expect("compacts");
    admin.done(
        &[&["keyspace", "import", "a", "--prefix=/a/", "--yes", "--from", &from][..], &AT_ONCE].concat(),
    );
    assert_eq!(admin.definition("a"), definition);
    let all = RangeRequest { key: "\0".into(), range_end: "\0".into(), ..RangeRequest::default() };
    let imported = cluster.kv(0).await.range(admin.request(all, "a")).await.expect("reads").into_inner();
    assert_eq!(imported.kvs, etcd.range(0, "/a/", false).await.kvs);
}
