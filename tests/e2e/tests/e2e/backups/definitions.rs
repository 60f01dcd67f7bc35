//! A one-off backup runs with the cluster's permissions instead of a tenant's login and limits, and a restore
//! preserves each keyspace's settings.

use pontoon_harness::{Cli, Cluster, Open, Stage, catalogued, shipped};
use pontoon_proto::v1::SaveRequest;
use pontoon_proto::v1::keyspaces_client::KeyspacesClient;
use tonic::Code;

use super::backup::guard;
use super::keys::until_restorable;
use super::text;

async fn put(cluster: &Cluster, cli: &Cli, keyspace: &str, value: &str) {
    cluster.keys(0, keyspace).with_token(&cli.token).try_put("k", value).await.expect("writes");
}

async fn get(cluster: &Cluster, cli: &Cli, keyspace: &str) -> Result<usize, Code> {
    let found = cluster.keys(0, keyspace).with_token(&cli.token).try_get("k").await;
    found.map(|value| usize::from(value.is_some())).map_err(|status| status.code())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_passes_limits_and_logins_and_restores_every_definition() {
    let cluster = Cluster::start_open(Open::OwnSecurity, 2, &[]);
    let admin = cluster.cli(0).add_operator(&cluster, "ann", &["--role=admin"]);
    admin.done(&["keyspace", "create", "closed", "--closed", "--replicas=2", "--watches=77", "--class=gold"]);
    // Give each keyspace one replica, so that the store that the backup command contacts lacks at least one
    // of them.
    for (name, access) in [("slow", "--closed"), ("users-only", "--closed=false")] {
        admin.done(&["keyspace", "create", name, "--replicas=1", access]);
    }
    put(&cluster, &admin, "closed", "secret").await;
    put(&cluster, &admin, "slow", &"x".repeat(1 << 20)).await;
    admin.done(&["keyspace", "set", "slow", "--traffic=16KiB/s", "--requests=1/s", "--connections=1"]);
    guard(&cluster, "users-only").await;
    let owner = admin.add_operator(&cluster, "tess", &["--role=owner", "--owns=closed"]);
    let dir = cluster.beside("backup");
    admin.done(&["backup", text(&dir)]);
    // The backup must not count against the tenant's rate limit. Its megabyte would lock the tenant out for a
    // minute.
    assert_eq!(get(&cluster, &admin, "slow").await, Ok(1));
    admin.done(&["backup", "verify", text(&dir)]);
    let listed = admin.done(&["backup", "list", text(&dir)]);
    assert!(listed["groups"][0]["name"] == "closed" && listed["groups"][0]["closed"] == true, "{listed}");

    let other = Cluster::start_open(Open::OwnSecurity, 1, &[]);
    let stranger = other.cli(0);
    stranger.refused(&["restore", text(&dir)], "give the token");
    stranger.refused(&["restore", text(&dir), "--without-operators"], "closed was closed");
    stranger.refused(&["keyspace", "restore", "copy", "--from", text(&dir), "--saved-name=closed"], "--open");
    assert_eq!(stranger.done(&["keyspace", "list"])["keyspaces"].as_array().map(Vec::len), Some(1));
    stranger.done(&["keyspace", "restore", "opened", "--from", text(&dir), "--saved-name=closed", "--open"]);
    assert_eq!(get(&other, &stranger, "opened").await, Ok(1));

    let (new_admin, new_owner) =
        (stranger.clone().with_token(&admin.token), stranger.clone().with_token(&owner.token));
    new_admin.done(&["restore", text(&dir)]);
    new_admin.done(&["restore", text(&dir), "--keyspace=closed", "--as=renamed"]);
    new_admin.done(&["keyspace", "restore", "saved", "--from", text(&dir), "--saved-name=closed"]);
    new_admin.done(&["keyspace", "clone", "saved", "copy"]);
    assert_eq!(get(&other, &new_admin, "copy").await, Ok(1));
    for (saved, restored) in
        [("closed", "closed"), ("closed", "renamed"), ("closed", "copy"), ("slow", "slow")]
    {
        assert_eq!(new_admin.definition(restored), admin.definition(saved), "{restored}");
    }
    for name in ["closed", "renamed", "copy", "pontoon-audit-before"] {
        assert_eq!(get(&other, &stranger, name).await, Err(Code::NotFound), "{name}");
    }
    assert_eq!(get(&other, &new_owner, "closed").await, Ok(1));
    assert_eq!(
        get(&other, &stranger, "users-only").await,
        Err(Code::NotFound),
        "a restored keyspace is closed"
    );
    new_admin.done(&["keyspace", "set", "users-only", "--closed=false"]);
    assert_eq!(get(&other, &stranger, "users-only").await, Err(Code::InvalidArgument), "it needs a login");
    assert_eq!(new_admin.done(&["restore", text(&dir)])["kept"], 5);

    // A backup of the restored cluster contains two audit logs: the original one and its own.
    let second = other.beside("second");
    new_admin.done(&["backup", text(&second)]);
    let restored = new_admin.done(&["restore", text(&second)]);
    assert!(restored.to_string().contains("pontoon-audit-before-2"), "{restored}");
}

#[tokio::test(flavor = "multi_thread")]
async fn only_an_admin_reads_past_a_tenants_login() {
    let cluster = Cluster::start_open(Open::OwnSecurity, 1, &[]);
    let nobody = cluster.cli(0);
    nobody.done(&["keyspace", "create", "tenant"]);
    guard(&cluster, "tenant").await;
    let save = async |cli: &Cli, operators| {
        let request = cli.request(SaveRequest { name: "tenant".into(), operators }, "tenant");
        KeyspacesClient::new(cluster.channel(0).await)
            .save(request)
            .await
            .map(drop)
            .map_err(|status| status.code())
    };
    for operators in [false, true] {
        assert_eq!(save(&nobody, operators).await, Err(Code::PermissionDenied), "before there is an admin");
    }
    let dir = cluster.beside("backup");
    nobody.refused(&["backup", text(&dir)], "--exclude tenant");
    assert_eq!(nobody.done(&["backup", text(&dir), "--exclude=tenant"])["keyspaces"], 1);
    let admin = nobody.add_operator(&cluster, "ann", &["--role=admin"]);
    let operator = admin.add_operator(&cluster, "otto", &["--role=operator"]);
    for operators in [false, true] {
        assert_eq!(save(&nobody, operators).await, Err(Code::Unauthenticated));
        assert_eq!(save(&operator, operators).await, Err(Code::PermissionDenied));
        assert_eq!(save(&admin, operators).await, Ok(()));
    }
    // A user with the `operator` role needs the tenant's login to back up its keyspace.
    operator.done(&["backup", text(&cluster.beside("by-operator")), "--user=root:secret"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_is_repeatable_and_detects_another_keyspace_of_the_same_name() {
    let stage = Stage::new();
    let url = stage.server.url("b");
    let mut cluster = stage.cluster(1, &["--backup-to", &url]);
    cluster.restart_all();
    let cli = cluster.cli(0);
    let names = ["a", "b", "c", "tenant"];
    for name in names {
        cli.done(&["keyspace", "create", name]);
        put(&cluster, &cli, name, "saved").await;
    }
    for name in names {
        shipped(&stage, &cluster, ("keyspace", name), 2).await;
    }
    catalogued(&stage, "tenant").await;
    cli.done(&["keyspace", "create", "namesake"]);
    put(&cluster, &cli, "namesake", "other").await;
    shipped(&stage, &cluster, ("keyspace", "namesake"), 2).await;
    cli.refused(&["restore", &url, "--keyspace=tenant", "--as=namesake"], "exists already");
    // The restored keyspace keeps its target of three replicas, although this cluster has only one store.
    cli.done(&["restore", &url, "--keyspace=tenant", "--as=copy"]);
    assert_eq!(cli.definition("copy")[1], 3);
    // A restore asks for consent if the backup lists a keyspace and has none of its data yet.
    until_restorable(&cluster).await;
    drop(cluster);

    // With four stores, the one that the command contacts has no replica of some keyspaces.
    let mut other = stage.cluster(4, &[]);
    other.restart_all();
    let cli = other.cli(0);
    let first = cli.done(&["restore", &url]);
    assert_eq!(cli.done(&["restore", &url])["kept"], first["keyspaces"]);
}
