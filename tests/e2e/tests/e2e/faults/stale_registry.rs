//! A store that reaches no quorum of the registry must not present its own copy as current.

use pontoon_harness::{ALLOWED, Cluster, arm};
use serde_json::Value;

/// Runs a command with these stores as its endpoints. Returns whether it succeeded, its JSON output and its standard error.
fn run(cluster: &Cluster, stores: &[usize], args: &[&str]) -> (bool, Value, String) {
    let (code, document, error) = cluster.cli_among(stores).try_json(args);
    (code == Some(0), document, error)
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
