//! The audit log is complete, and only retention removes records.

use std::time::Duration;

use futures_util::future::join_all;
use pontoon_harness::{Cli, Cluster, Open, case, retry, text};
use pontoon_proto::etcdserverpb::kv_client::KvClient;
use pontoon_proto::etcdserverpb::{DeleteRangeRequest, RangeRequest};
use pontoon_proto::v1::admin_client::AdminClient;
use pontoon_proto::v1::keyspaces_client::KeyspacesClient;
use pontoon_proto::v1::restore_client::RestoreClient;
use pontoon_proto::v1::{CreateKeyspaceRequest, DeleteKeyspaceRequest, KickStoreRequest, RetireManyRequest};
use tonic::Code;

const AUDIT: &str = "pontoon-audit";

#[tokio::test(flavor = "multi_thread")]
async fn the_audit_log_is_complete_and_protected() {
    let cluster = Cluster::start_open(Open::OwnSecurity, 1, &[]);
    let admin = Cli::at(&cluster.endpoint(0)).add_admin();
    case!(an_operator_reading_a_closed_keyspace_is_recorded(&cluster, &admin).await);
    case!(no_role_deletes_throttles_or_overwrites_the_audit_log(&cluster, &admin).await);
    case!(a_change_whose_caller_timed_out_is_recorded(&cluster, &admin).await);
    case!(anonymous_calls_do_not_displace_other_records(&cluster, &admin).await);
}

async fn a_change_whose_caller_timed_out_is_recorded(cluster: &Cluster, admin: &Cli) {
    let client = AdminClient::new(cluster.channel(0).await);
    // Use request deadlines from 0.1 ms to 1.6 s, so that some expire before the change commits and some
    // after it.
    for n in 0..15 {
        let mut request =
            admin.request(CreateKeyspaceRequest { name: format!("timed-{n}-x"), replicas: 1 }, "");
        request.set_timeout(Duration::from_micros(100 << n));
        let _ = client.clone().create_keyspace(request).await;
    }
    admin.run(&["keyspace", "create", "timed-last-x"]);
    let listed = admin.run(&["keyspace", "list"]);
    let created: Vec<_> = listed.split_whitespace().filter(|word| word.starts_with("timed-")).collect();
    assert!(!created.is_empty(), "{listed}");
    for name in created {
        admin.record("CreateKeyspace", name, "Ok").await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_bulk_change_is_recorded_with_every_name_and_outcome() {
    // The audit records of this test exceed this storage quota, which must not apply to the audit log.
    let cluster = Cluster::start_open(Open::OwnSecurity, 1, &["--quota-backend-bytes=2MiB"]);
    let admin = Cli::at(&cluster.endpoint(0)).add_admin();
    admin.run(&["keyspace", "create", "real"]);
    let names: Vec<_> = (0..10_000).map(|n| format!("tenant-{n:056}")).collect();
    let second = vec!["real".to_owned(), "default".to_owned()];
    let requests = [names.clone(), second].map(|names| RetireManyRequest { names, grace_ms: Some(0) });
    let mut client = KeyspacesClient::new(cluster.channel(0).await);
    let responses = client.retire_many(admin.request(tokio_stream::iter(requests), "")).await;
    let mut responses = responses.expect("a stream").into_inner();
    while responses.message().await.expect("a response").is_some() {}

    for name in [&names[0], &names[5000], &names[9999]] {
        admin.record("RetireMany", name, "Ok").await;
    }
    let record = admin.record("RetireMany", "real", "PartlyFailed").await;
    assert!(record["response"].as_str().is_some_and(|text| text.contains("cannot be deleted")), "{record}");
    admin.run(&["keyspace", "create", "after"]);
    admin.record("CreateKeyspace", "after", "Ok").await;
}

async fn no_role_deletes_throttles_or_overwrites_the_audit_log(cluster: &Cluster, admin: &Cli) {
    let operator = admin.login(&["operator", "add", "olga", "--role=operator"]);
    admin.record("AddOperator", "olga", "Ok").await;
    let channel = cluster.channel(0).await;
    let described = admin.run(&["keyspace", "describe", AUDIT, "--output=json"]);
    let described: serde_json::Value = serde_json::from_str(&described).expect("JSON");
    let id = u64::from_str_radix(described["id"].as_str().expect("an id"), 16).expect("hex");
    for cli in [&operator, admin] {
        assert!(cli.fail(&["keyspace", "set", AUDIT, "--storage=2MiB"]).contains("is the audit log"));
        let delete = cli.request(DeleteKeyspaceRequest { name: AUDIT.into(), id }, "");
        let refused = AdminClient::new(channel.clone()).delete_keyspace(delete).await.expect_err("protected");
        assert!(refused.message().contains("is the audit log"), "{refused}");
        let retire = tokio_stream::once(RetireManyRequest { names: vec![AUDIT.into()], grace_ms: None });
        let responses = KeyspacesClient::new(channel.clone()).retire_many(cli.request(retire, "")).await;
        let response = responses.expect("a stream").into_inner().message().await.expect("a response");
        assert!(response.expect("one").outcomes[0].error.contains("is the audit log"));
        let fill = cli.request(tokio_stream::empty(), AUDIT);
        let refused = RestoreClient::new(channel.clone()).fill(fill).await.expect_err("protected");
        assert_eq!(refused.code(), Code::PermissionDenied);
        let all = DeleteRangeRequest { key: "\0".into(), range_end: "\0".into(), prev_kv: false };
        KvClient::new(channel.clone()).delete_range(cli.request(all, AUDIT)).await.expect_err("read-only");
    }
    admin.record("AddOperator", "olga", "Ok").await;
    admin.record("DeleteKeyspace", AUDIT, "FailedPrecondition").await;
}

async fn anonymous_calls_do_not_displace_other_records(cluster: &Cluster, admin: &Cli) {
    let viewer = admin.login(&["operator", "add", "eve", "--role=viewer"]);
    let channel = cluster.channel(0).await;
    let kick = async || {
        AdminClient::new(channel.clone())
            .kick_store(KickStoreRequest { store: "noise".into(), detach: false })
            .await
    };
    // Send more rejected calls than a store records in a minute.
    for refused in join_all((0..150).map(|_| kick())).await {
        assert_eq!(refused.expect_err("no login").code(), Code::Unauthenticated);
    }
    viewer.fail(&["kick", "by-viewer", "--yes", "--detach"]);
    admin.fail(&["kick", "by-admin", "--yes", "--detach"]);
    admin.record("KickStore", "by-viewer", "PermissionDenied").await;
    admin.record("KickStore", "by-admin", "NotFound").await;
    // Retention works on key ranges. Records of rejected calls have their own range, so they cannot displace
    // records of changes.
    let changes = RangeRequest { key: "0".into(), range_end: "g".into(), ..RangeRequest::default() };
    let changes =
        KvClient::new(channel).range(admin.request(changes, AUDIT)).await.expect("an admin").into_inner();
    assert!(!changes.kvs.is_empty() && changes.kvs.iter().all(|kv| !text(&kv.value).contains("noise")));
}

async fn an_operator_reading_a_closed_keyspace_is_recorded(cluster: &Cluster, admin: &Cli) {
    admin.run(&["keyspace", "create", "--closed", "tenant-a"]);
    let owner = admin.login(&["operator", "add", "tess", "--role=owner", "--owns=tenant-a"]);
    let operator = admin.login(&["operator", "add", "otto", "--role=operator"]);
    let mut kv = cluster.kv(0).await;
    for cli in [&owner, &operator, &operator] {
        let get = RangeRequest { key: "k".into(), ..RangeRequest::default() };
        kv.range(cli.request(get, "tenant-a")).await.expect("authorized");
    }
    assert_eq!(admin.record("KV/Range", "tenant-a", "Allowed").await["operator"], "otto");
    assert_eq!(admin.audit().iter().filter(|record| record["outcome"] == "Allowed").count(), 1);
}

/// To simulate an audit keyspace that cannot be written, the test first creates a plain replicated log under
/// that keyspace's name. Audit records cannot be stored in such a log.
#[tokio::test(flavor = "multi_thread")]
async fn without_its_record_a_change_is_refused_except_on_the_unix_socket() {
    let mut cluster = Cluster::new_open(Open::OwnSecurity, 1, &[]);
    let socket = format!("unix:{}", cluster.beside("admin.sock").display());
    let network = format!("127.0.0.1:{}", pontoon_harness::free_ports(1)[0]);
    cluster.extra_mut().push(format!("--listen-admin={socket},{network}"));
    cluster.restart_all();
    Cli::at(&network).run(&["log", "create", AUDIT]);
    let admin = Cli::at(&network).add_admin();
    assert!(admin.fail(&["keyspace", "create", "unrecorded"]).contains("the audit log cannot be written"));
    assert!(!admin.run(&["keyspace", "list"]).contains("unrecorded"));
    Cli::at(&socket).run(&["keyspace", "create", "by-socket"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_open_keyspace_with_the_name_of_the_audit_log_is_closed() {
    let cluster = Cluster::start_open(Open::OwnSecurity, 1, &[]);
    let anonymous = Cli::at(&cluster.endpoint(0));
    anonymous.run(&["keyspace", "create", AUDIT]);
    let admin = anonymous.add_admin();
    admin.record("AddOperator", "ann", "Ok").await;
    retry("a refusal", || async {
        if anonymous.audit().is_empty() { Ok(()) } else { Err("it is open".to_owned()) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn every_rewind_is_recorded_with_its_operator_and_without_its_keys() {
    let cluster = Cluster::start(2, &[pontoon_harness::KEEP_HISTORY]);
    let cli = cluster.cli(0);
    cluster.run_until(0, &["upgrade", "finalize"], |it| it.is_some());
    cli.done(&["keyspace", "create", "shop", "--replicas=1"]);
    for value in ["a", "b", "c"] {
        cli.done(&["put", "secret-key", value, "--keyspace=shop"]);
    }
    // One of the stores has no replica, and forwards.
    for (store, revision) in [(0, 3), (1, 2), (0, 1)] {
        cluster.cli(store).done(&[
            "keyspace",
            "rewind",
            "shop",
            "--prefix=sec",
            "--at",
            &revision.to_string(),
        ]);
        let request = format!("\"shop\",to_revision:{revision},prefix:\"sec\"");
        let record = cli.record("Restore/Rewrite", &request, "Ok").await;
        assert_eq!(record["role"], "admin", "{record}");
    }
    assert!(cli.audit().iter().all(|record| !record.to_string().contains("secret-key")));
}
