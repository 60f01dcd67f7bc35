//! The output of `status`, `explain`, `get`, `put` and `del` on real stores: healthy, with a full keyspace, and as stores fail.

use pontoon_harness::{Cluster, KEEP_HISTORY, case, retry};
use serde_json::Value;

/// Runs a command against the first store, which is killed last.
fn pontoon(cluster: &Cluster, args: &[&str]) -> (i32, String) {
    let (code, out, error) = cluster.cli(0).with_default_timeout().try_run(args);
    (code.expect("no signal"), out + &error)
}

/// Repeats a command until it exits with `code` and its output starts with `begin`.
async fn becomes(cluster: &Cluster, args: &[&str], code: i32, begin: &str) -> String {
    retry(begin, || async {
        let (is, said) = pontoon(cluster, args);
        if is == code && said.starts_with(begin) { Ok(said) } else { Err(format!("{is}: {said}")) }
    })
    .await
}

/// Waits until the first problem has the given name, and returns it. Ignores notes, and what a slow test disk can cause at any time.
async fn first_problem(cluster: &Cluster, name: Option<&str>) -> Value {
    retry(name.unwrap_or("no problem"), || async {
        let (_, said) = pontoon(cluster, &["status", "--problems", "--output", "json"]);
        let document: Value = serde_json::from_str(&said).map_err(|error| format!("{error}: {said}"))?;
        let problems = document["problems"].as_array().ok_or_else(|| said.clone())?;
        let is_disk =
            |problem: &Value| problem["name"].as_str().is_some_and(|name| name.starts_with("disk-"));
        let first = problems
            .iter()
            .find(|problem| !is_disk(problem) && problem["severity"] != "note")
            .cloned()
            .unwrap_or_default();
        assert!(name.is_none() || first.is_null() || document["healthy"] == false, "{said}");
        if first["name"].as_str() == name { Ok(first) } else { Err(said) }
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn status_and_explain_name_each_cause() {
    let cluster = Cluster::start(3, &[KEEP_HISTORY, "--quota-backend-bytes", "4MiB"]);
    case!(suspended_stores_are_named(&cluster).await);
    case!(the_cause_is_found_whatever_happens(cluster).await);
}

async fn the_cause_is_found_whatever_happens(mut cluster: Cluster) {
    cluster.leader(&[0, 1, 2]).await;
    first_problem(&cluster, None).await;
    let (_, page) = pontoon(&cluster, &["status"]);
    for part in ["n1", "n2", "n3", "up", "2 keyspaces"] {
        assert!(page.contains(part), "no {part:?} in\n{page}");
    }
    assert!(page.lines().all(|line| line.chars().count() <= 80), "{page}");
    assert_eq!(pontoon(&cluster, &["keyspace", "create", "tenant"]).0, 0);
    let tenant = ["--keyspace", "tenant"];
    let on = |args: &[&str]| pontoon(&cluster, &[args, &tenant].concat());
    assert_eq!(on(&["get", "k"]), (1, String::new()), "as grep: nothing is there");
    assert_eq!(on(&["put", "k", "-1"]).0, 0);
    assert_eq!(on(&["get", "k"]), (0, "-1\n".into()));
    assert_eq!(pontoon(&cluster, &["get", "k"]).0, 1, "another keyspace");
    assert_eq!(on(&["put", "b/1", "00ff0A", "--as", "hex"]).0, 2, "the key is no hexadecimal text");
    assert_eq!(on(&["put", "622f31", "00ff0A", "--as", "hex"]).0, 0);
    assert_eq!(on(&["get", "b", "--prefix"]), (0, "b/1\t\\x00\\xff\\x0a\n".into()));
    assert_eq!(on(&["del", "b", "--prefix"]), (0, "1 key is deleted\n".into()));
    assert_eq!(on(&["del", "b/1"]).0, 1);
    let (code, said) = pontoon(&cluster, &["explain", "tenant"]);
    assert!(code == 0 && said.starts_with("tenant takes writes"), "{said}");
    assert_eq!(pontoon(&cluster, &["explain", "nobody"]).0, 1);

    // Four values of this size fill the keyspace's quota, which also counts a key's old versions.
    let large = "x".repeat(100_000);
    while on(&["put", "large", &large]).0 == 0 {}
    let full = first_problem(&cluster, Some("keyspace-full")).await;
    let next = full["next"].as_str().expect("text");
    assert!(next.starts_with("delete what is not needed in tenant"), "{full}");
    let (code, said) = pontoon(&cluster, &["status", "--check"]);
    assert!(code == 4 && said.contains("the keyspace tenant is full"), "{code}: {said}");
    let (_, said) = pontoon(&cluster, &["explain", "tenant"]);
    assert!(said.starts_with("tenant takes no writes") && said.contains("quota of 4.0 MiB"), "{said}");
    let (code, deleted) = pontoon(&cluster, &["keyspace", "describe", "tenant", "--output", "json"]);
    assert_eq!(code, 0, "{deleted}");
    let described: Value = serde_json::from_str(&deleted).expect("one document");
    let id = u64::from_str_radix(described["id"].as_str().expect("an id"), 16).expect("hexadecimal");
    assert_eq!(
        pontoon(&cluster, &["keyspace", "delete", "tenant", "--id", &id.to_string()]).0,
        0,
        "in decimal"
    );

    cluster.kill(2);
    let one =
        becomes(&cluster, &["status", "--check"], 3, "n3 does not answer; the others keep serving").await;
    assert!(one.contains("next: start n3") && one.contains("DOWN"), "{one}");
    cluster.kill(1);
    let two = becomes(&cluster, &["status", "--check"], 4, "no quorum: 2 of 3 stores do not answer").await;
    assert!(two.contains("next: start at least 1 of them"), "{two}");
    let said = becomes(&cluster, &["explain", "default"], 0, "default takes no writes").await;
    assert!(said.contains("the keyspace default has no majority: 2 of its 3 replicas"), "{said}");
    let (code, said) = pontoon(&cluster, &["put", "k", "v", "--timeout", "1s"]);
    assert!(code == 2 && said.contains("pontoon: error: "), "{code}: {said}");
}

/// Two stores are suspended. Their connections stay open, but they do not acknowledge their latest messages.
async fn suspended_stores_are_named(cluster: &Cluster) {
    cluster.leader(&[0, 1, 2]).await;
    cluster.signal(1, "STOP");
    cluster.signal(2, "STOP");
    let said = becomes(cluster, &["explain", "default"], 0, "default takes no writes").await;
    for part in ["n2", "n3"] {
        assert!(said.contains(part), "no {part:?} in\n{said}");
    }
    cluster.signal(1, "CONT");
    cluster.signal(2, "CONT");
    first_problem(cluster, None).await;
}
