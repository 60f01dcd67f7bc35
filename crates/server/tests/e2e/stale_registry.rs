//! A store that reaches no quorum of the registry must not present its own copy as current.

use pontoon_harness::Cluster;
use serde_json::Value;

use crate::failures::{ALLOWED, arm};

/// Runs a command with these stores as its endpoints. Returns whether it succeeded, its JSON output and its standard error.
fn run(cluster: &Cluster, stores: &[usize], args: &[&str]) -> (bool, Value, String) {
    let endpoints: Vec<_> = stores.iter().map(|i| cluster.endpoint(*i)).collect();
    let mut command = cluster.command();
    command.args(args).args(["--output=json", "--timeout=30s", "--endpoints", &endpoints.join(",")]);
    let output = command.output().expect("runs");
    let document = serde_json::from_slice(&output.stdout).unwrap_or_default();
    (output.status.success(), document, String::from_utf8_lossy(&output.stderr).into_owned())
}

fn has_late(list: &Value) -> bool {
    list.to_string().contains("\"late\"")
}

#[tokio::test(flavor = "multi_thread")]
async fn commands_and_backups_do_not_miss_a_keyspace_that_a_partitioned_store_lacks() {
    const PARTITIONED: usize = 2;
    let cluster = Cluster::start(3, ALLOWED);
    arm(&cluster, PARTITIONED, "stop-raft-rpc");
    let names = cluster.beside("names");
    std::fs::write(&names, "late").expect("writes");
    cluster
        .run_until(0, &["keyspace", "create", "--from", names.to_str().expect("UTF-8")], |it| it.is_some());
    cluster.put(0, "k", "v").await;
    cluster.catch_up(0, "late").await;

    let (is_ok, list, error) = run(&cluster, &[PARTITIONED, 0, 1], &["keyspace", "list"]);
    assert!(is_ok && has_late(&list) && error.is_empty(), "{list} {error}");
    let (is_ok, list, error) = run(&cluster, &[PARTITIONED], &["keyspace", "list"]);
    assert!(is_ok && !has_late(&list) && error.contains("may be out of date"), "{list} {error}");
    let (is_ok, _, error) = run(&cluster, &[PARTITIONED], &["keyspace", "describe", "late"]);
    assert!(!is_ok && error.contains("cannot check whether it is new"), "{error}");

    let directory = cluster.beside("backup");
    let directory = directory.to_str().expect("UTF-8");
    let (is_ok, _, error) = run(&cluster, &[PARTITIONED], &["backup", directory]);
    assert!(!is_ok && error.contains("may not know every keyspace"), "{error}");
    let (is_ok, _, error) = run(&cluster, &[PARTITIONED, 0, 1], &["backup", directory]);
    assert!(is_ok, "{error}");
    let (_, list, error) = run(&cluster, &[0], &["backup", "list", directory]);
    assert!(has_late(&list), "{list} {error}");
}
