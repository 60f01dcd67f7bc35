//! `keyspace move` between two clusters.

use std::os::unix::fs::PermissionsExt as _;

use pontoon_harness::{Cli, Cluster, Open, addressed, retry};
use pontoon_node::internal::DriverStep;
use pontoon_proto::etcdserverpb::auth_client::AuthClient;
use pontoon_proto::etcdserverpb::lease_client::LeaseClient;
use pontoon_proto::etcdserverpb::{
    AuthEnableRequest, AuthUserAddRequest, AuthUserGrantRoleRequest, AuthenticateRequest, CompactionRequest,
    DeleteRangeRequest, LeaseGrantRequest, LeaseTimeToLiveRequest, PutRequest, RangeRequest,
};
use tonic::Code;

use super::disaster::{read, resume, write};
use super::standby::until_fenced;
use super::text;

/// Starts a source whose keyspace `a` has the key `k`, and a target.
async fn start(stores: usize) -> [Cluster; 2] {
    let clusters = [(); 2].map(|()| Cluster::start_open(Open::OwnSecurity, stores, &[]));
    clusters[0].cli(0).done(&["keyspace", "create", "a"]);
    write(&clusters[0], "a", "k", "first").await.expect("writes");
    clusters
}

/// Returns the arguments that move `a` to the cluster `to`.
fn args<'a>(to: &'a str, flags: &[&'a str]) -> Vec<&'a str> {
    [&["keyspace", "move", "a", "--to", to], flags].concat()
}

#[track_caller]
fn crash(cli: &Cli, to: &str, flags: &[&str], point: impl ToString) {
    let point = point.to_string();
    let (code, _, error) = cli.try_json(&args(to, &[flags, &["--failure-test", &point]].concat()));
    assert!(code.is_none() && error.contains("dies here"), "{point}: {error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_move_under_load_loses_no_write_and_no_event_and_can_be_reversed() {
    // With four stores, one has no replica and forwards the command's calls.
    let [old, new] = start(4).await;
    let (to, back) = (new.endpoint(0), old.endpoint(0));
    let lease = addressed(LeaseGrantRequest { id: 7, ttl: 6000 }, "a");
    LeaseClient::new(old.channel(0).await).lease_grant(lease).await.expect("a lease");
    old.kv(0)
        .await
        .put(addressed(PutRequest { key: "lock".into(), lease: 7, ..PutRequest::default() }, "a"))
        .await
        .expect("writes");
    write(&old, "a", "gone", &"x".repeat(600_000)).await.expect("writes");
    for store in 0..4 {
        assert_eq!(old.cli(store).done(&args(&new.endpoint(store), &["--copy-only"]))["stage"], "copied");
    }
    write(&new, "a", "k", "too early").await.expect_err("a copy takes no writes");
    // The compaction removes the deletion before the copy has it.
    let delete = addressed(DeleteRangeRequest { key: "gone".into(), ..DeleteRangeRequest::default() }, "a");
    old.kv(0).await.delete_range(delete).await.expect("deletes");
    let revision = write(&old, "a", "k", "second").await.expect("writes");
    old.kv(0)
        .await
        .compact(addressed(CompactionRequest { revision, physical: true }, "a"))
        .await
        .expect("compacts");

    let (cli, target) = (old.cli(0), to.clone());
    let moving = tokio::task::spawn_blocking(move || cli.done(&args(&target, &[])));
    let mut last = (revision, "second".to_owned());
    let error = loop {
        let (value, has_moved) = (format!("after {}", last.0), moving.is_finished());
        match write(&old, "a", "k", &value).await {
            Ok(revision) => last = (revision, value),
            Err(status) => break status,
        }
        assert!(!has_moved, "the source still takes writes");
    };
    assert!(error.code() == Code::Unavailable && error.message().contains("fenced"), "{error}");
    assert_eq!(moving.await.expect("moves")["revision"], last.0);
    assert_eq!(
        (read(&new, "a", "k").await.expect("reads"), read(&new, "a", "gone").await.expect("reads")),
        (last.1, String::new())
    );
    assert_eq!(write(&new, "a", "k", "next").await.expect("writes"), last.0 + 1);
    assert_eq!(
        resume(&new, "a", revision).await.events[0].kv.as_ref().expect("a key").mod_revision,
        revision + 1
    );
    let lease = addressed(LeaseTimeToLiveRequest { id: 7, keys: true }, "a");
    assert_eq!(
        LeaseClient::new(new.channel(0).await)
            .lease_time_to_live(lease)
            .await
            .expect("responds")
            .into_inner()
            .keys
            .len(),
        1
    );
    let cli = old.cli(0);
    assert_eq!(cli.done(&args(&to, &[]))["stage"], "moved");
    cli.refused(&args(&to, &["--cancel", "--force"]), "move it back");
    old.run_until(0, &["keyspace", "list"], |_| {
        cli.try_json(&["status"]).1.to_string().contains("keyspaces-moved")
    });

    new.cli(0).done(&args(&back, &[]));
    until_fenced(&new, "a").await;
    assert_eq!(write(&old, "a", "k", "back").await.expect("writes"), last.0 + 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_tenant_takes_its_users_owners_and_definition_along() {
    let [old, new] = start(1).await;
    let mut auth = AuthClient::new(old.channel(0).await);
    let (name, password) = ("root".to_owned(), "secret".to_owned());
    let root = AuthUserAddRequest { name: name.clone(), password: password.clone(), ..Default::default() };
    auth.user_add(addressed(root, "a")).await.expect("adds");
    auth.user_grant_role(addressed(AuthUserGrantRoleRequest { user: name.clone(), role: name.clone() }, "a"))
        .await
        .expect("grants");
    auth.auth_enable(addressed(AuthEnableRequest {}, "a")).await.expect("enables");
    let [source, target] =
        [&old, &new].map(|cluster| cluster.cli(0).add_operator(cluster, "ada", &["--role=admin"]));
    source.done(&["keyspace", "set", "a", "--watches=77", "--alias=etcd.example.test"]);
    let owner = source.add_operator(&old, "tess", &["--role=owner", "--owns=a"]);
    let file = new.beside("target.toml");
    std::fs::write(
        &file,
        format!("endpoints = [{:?}]\ntoken = {:?}\ndomain = 'db.test'", new.endpoint(0), target.token),
    )
    .expect("writes");
    std::fs::set_permissions(&file, std::fs::Permissions::from_mode(0o600)).expect("changes");

    source.refused(&args(&old.endpoint(0), &[]), "admin of both");
    source.refused(&args(&new.endpoint(0), &[]), "admin of both");
    owner.refused(&args(text(&file), &[]), "admin of both");
    source.refused(&["keyspace", "move", "default", "--to", text(&file)], "cannot move");
    target.done(&["keyspace", "create", "a"]);
    source.refused(&args(text(&file), &[]), "another keyspace");
    target.done(&["keyspace", "delete", "a", "--yes"]);
    target.done(&["keyspace", "create", "neighbour", "--alias=etcd.example.test"]);
    source.refused(&args(text(&file), &[]), "nothing is fenced");
    target.done(&["keyspace", "delete", "neighbour", "--yes"]);

    // The target has closed its copy, which would lock the tenant's users out.
    source.refused(&args(text(&file), &[]), "--closed=false");
    target.done(&["keyspace", "set", "a", "--closed=false"]);
    source.done(&args(text(&file), &[]));
    assert_eq!(target.definition("a"), source.definition("a"));
    assert!(
        new.cli(0)
            .with_token(&owner.token)
            .done(&["keyspace", "describe", "a"])
            .to_string()
            .contains("etcd.example.test")
    );
    read(&new, "a", "k").await.expect_err("authentication is enabled");
    let login = AuthClient::new(new.channel(0).await)
        .authenticate(addressed(AuthenticateRequest { name, password }, "a"))
        .await;
    let user = new.cli(0).with_token(&login.expect("logs in").into_inner().token);
    let found = new
        .kv(0)
        .await
        .range(user.request(RangeRequest { key: "k".into(), ..RangeRequest::default() }, "a"))
        .await;
    assert_eq!(found.expect("reads").into_inner().kvs[0].value, "first");

    // Moving back gives the owner this keyspace, and not another tenant's namesake of a deleted one.
    source.done(&["keyspace", "create", "b"]);
    source.done(&["operator", "add", "tess", "--role=owner", "--owns=a", "--owns=b", "--replace"]);
    source.done(&["keyspace", "delete", "b", "--yes"]);
    source.done(&["keyspace", "create", "b"]);
    std::fs::write(&file, format!("endpoints = [{:?}]\ntoken = {:?}", old.endpoint(0), source.token))
        .expect("writes");
    target.done(&["keyspace", "set", "a", "--closed"]);
    target.done(&args(text(&file), &[]));
    owner.done(&["keyspace", "describe", "a"]);
    assert_ne!(owner.try_json(&["keyspace", "describe", "b"]).0, Some(0));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_interrupted_move_is_cancelled_or_continued() {
    let [mut old, new] = start(1).await;
    let (cli, to) = (old.cli(0), new.endpoint(0));
    cli.refused(&args(&old.endpoint(0), &[]), "names the cluster that has");
    let mut revision = 2;
    for point in
        [DriverStep::FillKeyspace.before(), DriverStep::HandOver.before(), DriverStep::RestoreGroup.before()]
    {
        crash(&cli, &to, &[], point);
        crash(&cli, &to, &["--cancel"], DriverStep::GiveUpRestore.after());
        assert_eq!(cli.done(&args(&to, &["--cancel"]))["stage"], "cancelled");
        revision += 1;
        assert_eq!(write(&old, "a", "k", "kept").await.expect("writes"), revision);
        new.cli(0).refused(&["keyspace", "describe", "a"], "no ");
    }
    for point in
        [DriverStep::ClaimKeyspace.after(), DriverStep::HandOver.after(), DriverStep::RestoreGroup.after()]
    {
        crash(&cli, &to, &[], point);
        old.kill(0);
        old.restart(0);
    }
    until_fenced(&old, "a").await;
    cli.refused(&args(&to, &["--cancel"]), "move it back");
    assert_eq!(cli.done(&args(&to, &[]))["revision"], revision);
    assert_eq!(read(&new, "a", "k").await.expect("reads"), "kept");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_keyspace_is_taken_back_from_a_lost_cluster_only_by_force() {
    let [old, mut new] = start(1).await;
    let (cli, to) = (old.cli(0), new.endpoint(0));
    crash(&cli, &to, &[], DriverStep::RestoreGroup.after());
    let seen = write(&new, "a", "k", "lost").await.expect("writes");
    // Without the copy, nothing shows that the target has never served the keyspace.
    new.cli(0).done(&["keyspace", "delete", "a", "--yes", "--grace=0s"]);
    for flags in [&[][..], &["--cancel"]] {
        cli.refused(&args(&to, flags), "--cancel --force");
    }
    new.kill(0);
    cli.refused(&args(&to, &["--cancel", "--force"]), "confirm with --yes");
    cli.done(&args(&to, &["--cancel", "--force", "--yes"]));
    let served = || async { write(&old, "a", "k", "again").await.map_err(|status| status.to_string()) };
    assert!(retry("a write", served).await > seen);
    assert!(resume(&old, "a", seen).await.compact_revision > seen);
}
