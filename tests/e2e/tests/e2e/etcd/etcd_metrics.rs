//! Metrics under etcd's names: those of a store, and those that a keyspace serves to its own clients.

use std::time::{SystemTime, UNIX_EPOCH};

use pontoon_harness::{Cluster, Connection, Open, page, retry};
use pontoon_proto::etcdserverpb::{PutRequest, RangeRequest};

/// Returns the sum of the series whose lines begin with `name` and contain all `labels`.
fn sum(page: &str, name: &str, labels: &[&str]) -> f64 {
    let is_wanted = |line: &&str| {
        line.strip_prefix(name).is_some_and(|rest| {
            rest.starts_with([' ', '{']) && labels.iter().all(|label| rest.contains(label))
        })
    };
    let values: Vec<f64> =
        page.lines().filter(is_wanted).filter_map(|line| line.rsplit(' ').next()?.parse().ok()).collect();
    assert!(!values.is_empty(), "no {name} with {labels:?} in:\n{page}");
    values.iter().sum()
}

fn handled(page: &str, method: &str, code: &str) -> f64 {
    sum(
        page,
        "grpc_server_handled_total",
        &[&format!("grpc_method=\"{method}\""), &format!("grpc_code=\"{code}\"")],
    )
}

fn get(cluster: &Cluster, store: usize, path: &str, token: &str) -> (u16, String) {
    let headers = if token.is_empty() { String::new() } else { format!("Authorization: Bearer {token}\r\n") };
    let answer = Connection::open(cluster.stores[store].client).ask("GET", path, &headers, "");
    (answer.status, answer.body())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_store_counts_calls_by_method_and_code_on_every_path() {
    let cluster = Cluster::start_open(Open::Plaintext, 1, &[]);
    cluster.put(0, "k", "v").await;
    let mut kv = cluster.kv(0).await;
    let range = |key: &'static str| RangeRequest { key: key.into(), ..RangeRequest::default() };
    kv.range(range("k")).await.expect("the fast path");
    kv.range(range("")).await.expect_err("an empty key");
    let mut json = Connection::open(cluster.stores[0].client);
    assert_eq!(json.post("/v3/kv/range", r#"{"key":"aw=="}"#).status, 200);
    assert_eq!(json.post("/v3/lease/revoke", r#"{"ID":7}"#).status, 404);
    let (_, page) = page(&cluster.endpoint(0), "/metrics").expect("metrics");
    let counts =
        [("Range", "OK"), ("Range", "InvalidArgument"), ("LeaseRevoke", "NotFound"), ("LeaseRevoke", "OK")];
    assert_eq!(counts.map(|(method, code)| handled(&page, method, code)), [2.0, 1.0, 1.0, 0.0]);
    assert_eq!(
        sum(&page, "grpc_server_started_total", &["\"Range\"", "\"etcdserverpb.KV\"", "\"unary\""]),
        3.0
    );

    let now = SystemTime::now().duration_since(UNIX_EPOCH).expect("after 1970").as_secs_f64();
    assert!((-5.0..600.0).contains(&(now - sum(&page, "process_start_time_seconds", &[]))));
    assert!(sum(&page, "process_cpu_seconds_total", &[]) > 0.0 && sum(&page, "process_threads", &[]) > 1.0);
    assert!(
        sum(&page, "process_virtual_memory_bytes", &[]) > sum(&page, "process_resident_memory_bytes", &[])
    );

    let (status, body) = get(&cluster, 0, "/metrics/keyspace", "");
    assert!(status == 404 && body.contains("--keyspace-metrics"), "{status} {body}");
}

#[tokio::test(flavor = "multi_thread")]
async fn only_its_tenant_reads_the_metrics_of_a_closed_keyspace_through_any_store() {
    let cluster = Cluster::start_open(Open::Plaintext, 2, &["--keyspace-metrics"]);
    let run = |token: &str, args: &str| {
        let out = cluster.cli(0).with_token(token).run(&args.split(' ').collect::<Vec<_>>());
        out.lines().last().unwrap_or_default().to_owned()
    };
    let admin = run("", "operator add ann --role=admin");
    run(&admin, "keyspace create --closed --replicas=1 --storage=4MiB tenant-a");
    run(&admin, "keyspace create --closed tenant-b");
    let alice = run(&admin, "operator add alice --role=owner --owns=tenant-a");
    let bob = run(&admin, "operator add bob --role=owner --owns=tenant-b");
    let scrape = async |store, path: &str, token: &str| {
        retry("a scrape", || async {
            let (status, page) = get(&cluster, store, path, token);
            if status == 200 && page.contains("etcd_server_has_leader 1") { Ok(page) } else { Err(page) }
        })
        .await
    };
    // The store counts a keyspace's calls only from the first scrape on.
    scrape(0, "/metrics/keyspace/tenant-a", &alice).await;
    for (store, token) in [(0, &alice), (1, &alice), (0, &bob)] {
        let mut put = tonic::Request::new(PutRequest {
            key: "k".into(),
            value: vec![7; 1 << 20].into(),
            ..PutRequest::default()
        });
        put.metadata_mut().insert("token", token.parse().expect("ASCII"));
        cluster.kv(store).await.put(put).await.expect("puts");
    }
    for store in 0..2 {
        // Without a name in the path, the caller's login selects the keyspace.
        let page = scrape(store, "/metrics/keyspace", &alice).await;
        let used = sum(&page, "etcd_mvcc_db_total_size_in_bytes", &[])
            / sum(&page, "etcd_server_quota_backend_bytes", &[]);
        assert!((0.5..0.51).contains(&used), "{page}");
        assert_eq!(
            [sum(&page, "etcd_debugging_mvcc_keys_total", &[]), handled(&page, "Put", "OK")],
            [1.0, 2.0]
        );
        assert_eq!(sum(&page, "grpc_server_handling_seconds_count", &["\"Put\""]), 2.0);
        for token in ["", &bob] {
            let (status, unknown) = get(&cluster, store, "/metrics/keyspace/tenant-z", token);
            assert_eq!(status, 404);
            assert_eq!(
                get(&cluster, store, "/metrics/keyspace/tenant-a", token),
                (404, unknown.replace("tenant-z", "tenant-a"))
            );
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_keyspace_with_users_needs_a_login_and_reports_a_lost_leader() {
    let mut cluster = Cluster::start_open(Open::Plaintext, 2, &["--keyspace-metrics"]);
    cluster.put(0, "k", "v").await;
    let mut json = Connection::open(cluster.stores[0].client);
    let root = r#"{"name":"root","password":"secret","user":"root","role":"root"}"#;
    let mut login = serde_json::Value::Null;
    for call in ["user/add", "user/grant", "enable", "authenticate"] {
        let answer = json.post(&format!("/v3/auth/{call}"), root);
        assert_eq!(answer.status, 200, "{call}: {}", answer.body());
        login = serde_json::from_str(&answer.body()).expect("JSON");
    }
    let token = login["token"].as_str().expect("a token");
    let (status, body) = get(&cluster, 0, "/metrics/keyspace", "");
    assert!(status == 400 && body.contains("user name is empty"), "{status} {body}");
    assert_eq!(sum(&get(&cluster, 0, "/metrics/keyspace", token).1, "etcd_server_has_leader", &[]), 1.0);
    cluster.kill(1);
    retry("no leader", || async {
        let (_, page) = get(&cluster, 0, "/metrics/keyspace", token);
        if page.contains("etcd_server_has_leader 0") { Ok(()) } else { Err(page) }
    })
    .await;

    let failed =
        || sum(&get(&cluster, 0, "/metrics/keyspace", token).1, "etcd_server_proposals_failed_total", &[]);
    assert_eq!(failed(), 0.0);
    let mut put = tonic::Request::new(PutRequest { key: "k".into(), ..PutRequest::default() });
    put.metadata_mut().insert("token", token.parse().expect("ASCII"));
    cluster.kv(0).await.put(put).await.expect_err("there is no quorum");
    retry("a failed proposal", || async { if failed() == 1.0 { Ok(()) } else { Err(failed().to_string()) } })
        .await;
}
