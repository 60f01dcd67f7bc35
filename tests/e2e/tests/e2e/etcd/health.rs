//! etcd-compatible `/health`, `/livez` and `/readyz` on the client port.

use pontoon_harness::{Cluster, Connection, KEEP_HISTORY, Open, page, retry};
use pontoon_proto::etcdserverpb::PutRequest;

fn health(cluster: &Cluster, store: usize, query: &str) -> (u16, serde_json::Value) {
    let (status, body) = cluster.admin(store).page(&format!("/health{query}")).expect("answers");
    (status, serde_json::from_str(&body).expect("a document"))
}

fn told(healthy: bool, reason: &str) -> (u16, serde_json::Value) {
    let status = if healthy { 200 } else { 503 };
    (status, serde_json::json!({ "health": healthy.to_string(), "reason": reason }))
}

/// `/health` must not report true while puts are rejected for lack of space.
#[tokio::test(flavor = "multi_thread")]
async fn a_keyspace_without_space_is_not_healthy_unless_that_alarm_is_excluded() {
    let cluster = Cluster::start(3, &[KEEP_HISTORY, "--quota-backend-bytes", "4MiB"]);
    cluster.leader(&[0, 1, 2]).await;
    assert_eq!(health(&cluster, 1, ""), told(true, ""));
    let mut kv = cluster.kv(0).await;
    let large = PutRequest { key: "k".into(), value: vec![7; 200_000].into(), ..PutRequest::default() };
    while kv.put(large.clone()).await.is_ok() {}
    for store in 0..3 {
        retry("the alarm", || async {
            let found = health(&cluster, store, "");
            if found == told(false, "ALARM NOSPACE") { Ok(()) } else { Err(format!("{found:?}")) }
        })
        .await;
        assert_eq!(health(&cluster, store, "?serializable=true"), told(false, "ALARM NOSPACE"));
        assert_eq!(health(&cluster, store, "?exclude=CORRUPT&exclude=NOSPACE"), told(true, ""));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_store_without_a_quorum_passes_the_serializable_health_check() {
    let mut cluster = Cluster::start(3, &[]);
    cluster.put(2, "a", "b").await;
    let probe = |path: &str| cluster.admin(2).page(path).expect("answers");
    let all = "[+]serializable_read ok\n[+]linearizable_read ok\n[+]non_learner ok\nok\n";
    assert_eq!(probe("/readyz?verbose"), (200, all.to_owned()));
    assert_eq!(
        probe("/readyz/data_corruption?verbose=true"),
        (200, "[+]data_corruption ok\nok\n".to_owned())
    );
    assert_eq!([probe("/readyz/unknown").0, probe("/livez/linearizable_read").0], [404, 404]);
    cluster.kill(0);
    cluster.kill(1);
    retry("no leader", || async {
        match health(&cluster, 2, "") {
            (503, found) if found["reason"] == "RAFT NO LEADER" => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .await;
    assert_eq!(health(&cluster, 2, "?serializable=true"), told(true, ""));
    for path in [
        "/livez/serializable_read",
        "/readyz/serializable_read",
        "/readyz?exclude=other&exclude=linearizable_read",
    ] {
        assert_eq!(cluster.admin(2).page(path), Ok((200, "ok\n".to_owned())), "{path}");
    }
    let (status, report) = cluster.admin(2).page("/readyz").expect("answers");
    assert!(
        status == 503 && report.starts_with("[+]serializable_read ok\n[-]linearizable_read failed: "),
        "{report}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_corruption_alarm_fails_its_own_check_and_leaves_the_store_ready() {
    let cluster = Cluster::start_open(Open::Plaintext, 1, &[]);
    cluster.put(0, "a", "b").await;
    let raise = r#"{"action":"ACTIVATE","memberID":1,"alarm":"CORRUPT"}"#;
    assert_eq!(Connection::open(cluster.stores[0].client).post("/v3/maintenance/alarm", raise).status, 200);
    let failed = "[-]data_corruption failed: alarm activated: CORRUPT\n".to_owned();
    assert_eq!(page(&cluster.endpoint(0), "/readyz/data_corruption"), Ok((503, failed)));
    assert_eq!(page(&cluster.endpoint(0), "/readyz"), Ok((200, "ok\n".to_owned())));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_ready_store_serves_serializable_reads_if_it_loses_its_peers_before_the_first_request() {
    let mut cluster = Cluster::start(3, &[]);
    cluster.put(2, "k", "v").await;
    cluster.kill(2);
    cluster.spawn(2);
    // Probe several times, because the access check catches up with the registry independently of the probe.
    for _ in 0..10 {
        retry("readiness", || async {
            let (code, body) = cluster.admin(2).page("/readyz")?;
            if code == 200 { Ok(()) } else { Err(body) }
        })
        .await;
        tokio::time::sleep(std::time::Duration::from_millis(100)).await;
    }
    (0..2).for_each(|i| cluster.kill(i));
    assert_eq!(cluster.range(2, "k", true).await.kvs.len(), 1);
}
