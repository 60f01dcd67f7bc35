//! `status` judges by what stores and clients have experienced, and shows the evidence.

use std::time::Duration;

use pontoon_harness::{Cli, Cluster, Open, put_request, retry};
use pontoon_proto::etcdserverpb::alarm_request::AlarmAction;
use pontoon_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use pontoon_proto::etcdserverpb::{AlarmRequest, AlarmType};
use pontoon_proto::v1::HealthRequest;
use pontoon_proto::v1::admin_client::AdminClient;
use serde_json::Value;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::events::event;

/// Returns the report of `status`, and its problem with this name.
fn reported(cli: &Cli, name: &str) -> Result<(Value, Value), String> {
    let status = cli.json(&["status", "--problems"]);
    let found = status["problems"].as_array().into_iter().flatten().find(|it| it["name"] == name).cloned();
    found.map(|problem| (status.clone(), problem)).ok_or_else(|| status.to_string())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_store_that_keeps_pausing_is_named_also_between_its_pauses() {
    let cluster = Cluster::start(3, &[]);
    let cli = cluster.cli(0);
    for _ in 0..2 {
        cluster.signal(2, "STOP");
        tokio::time::sleep(Duration::from_secs(3)).await;
        cluster.signal(2, "CONT");
        tokio::time::sleep(Duration::from_secs(2)).await;
    }
    let (status, problem) = retry("store-pauses", || async { reported(&cli, "store-pauses") }).await;
    assert_eq!((&status["healthy"], &problem["stores"]), (&false.into(), &["n3"].into()), "{status}");
    event(&cli, &[], "store-paused", "n3 did not run for").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn puts_that_a_tenants_alarm_rejects_are_no_failures_of_the_store() {
    let cluster = Cluster::start_open(Open::Plaintext, 1, &[]);
    cluster.leader(&[0]).await;
    let (channel, mut kv) = (cluster.channel(0).await, cluster.kv(0).await);
    kv.put(put_request("k", "v")).await.expect("writes");
    let raise =
        AlarmRequest { action: AlarmAction::Activate.into(), alarm: AlarmType::Corrupt.into(), member_id: 1 };
    MaintenanceClient::new(channel.clone()).alarm(raise).await.expect("raises");
    for _ in 0..10 {
        assert_eq!(kv.put(put_request("k", "v")).await.expect_err("rejected").code(), tonic::Code::DataLoss);
    }
    let health = AdminClient::new(channel).health(HealthRequest::default()).await.expect("answers");
    let intervals = &health.get_ref().reports[0].symptoms.as_ref().expect("symptoms").calls;
    let (calls, failed) = intervals.iter().fold((0, 0), |sum, it| (sum.0 + it.calls, sum.1 + it.failed));
    assert_eq!((calls > 0, failed, cluster.log(0).matches("Put failed").count()), (true, 0, 0));
}

#[tokio::test(flavor = "multi_thread")]
async fn records_that_the_audit_file_cannot_take_are_a_problem_until_it_can() {
    let mut cluster = Cluster::new_open(Open::Plaintext, 1, &[]);
    let (directory, away) = (cluster.beside("audit"), cluster.beside("away"));
    std::fs::create_dir(&directory).expect("a directory");
    cluster.extra_mut().push(format!("--audit-log={}/records", directory.display()));
    let cluster = cluster.started();
    let cli = cluster.cli(0);
    std::fs::rename(&directory, &away).expect("renames");
    cli.done(&["keyspace", "create", "a"]);
    let (status, problem) = retry("a problem", || async { reported(&cli, "audit-log-unwritten") }).await;
    assert!(status["healthy"] == false && problem.to_string().contains("audit/records"), "{status}");

    std::fs::rename(&away, &directory).expect("renames");
    cli.done(&["keyspace", "create", "b"]);
    retry("a note", || async {
        let (_, problem) = reported(&cli, "audit-log-unwritten")?;
        (problem["severity"] == "note").then_some(()).ok_or_else(|| problem.to_string())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn failed_handshakes_show_what_the_client_has_sent() {
    let cluster = Cluster::start(1, &[]);
    let old_hello = [&[22, 3, 1, 0, 45, 1, 0, 0, 41, 3, 2][..], &[0; 32], &[0, 0, 2, 0, 47, 1, 0]].concat();
    for (sent, evidence) in
        [(&b"PROXY TCP4 10.0.0.1 10.0.0.2 1 2\r\n"[..], "PROXY protocol"), (&old_hello, "offered TLS 1.1")]
    {
        retry(evidence, || async {
            let mut stream = tokio::net::TcpStream::connect(cluster.endpoint(0)).await.expect("connects");
            stream.write_all(sent).await.expect("writes");
            let _ = stream.read_to_end(&mut Vec::new()).await;
            let status = cluster.cli(0).json(&["status", "--problems"]).to_string();
            status.contains(evidence).then_some(()).ok_or(status)
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_admin_reads_the_clusters_own_backup_without_its_url() {
    let cluster = Cluster::new_with_tenant(1, &[]).started();
    cluster.put(0, "k", "v").await;
    cluster.verify_backup(0, &["tenant"]);
    let cli = cluster.cli(0);
    assert!(cli.run(&["backup", "list"]).contains("tenant"));
    cli.run(&["keyspace", "restore", "copy", "--saved-name=tenant"]);
    assert!(cli.run(&["get", "k", "--keyspace=copy"]).contains('v'));
}
