//! The audit log records each change with its caller, the store that served it, and its outcome.

use std::process::Output;

use pontoon_harness::{Cluster, Open, retry};
use serde_json::Value;

fn pontoon(cluster: &Cluster, i: usize, token: &str, args: &[&str]) -> Output {
    cluster.cli(i).with_timeout("20s").with_token(token).output(args)
}

fn shown(output: &Output) -> String {
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8_lossy(&output.stdout).trim().to_owned()
}

#[tokio::test(flavor = "multi_thread")]
async fn changes_are_audited_at_every_store_and_in_the_audit_file() {
    let mut cluster = Cluster::new_open(Open::OwnSecurity, 3, &[]);
    let file = cluster.beside("audit.jsonl");
    let path = file.to_str().expect("a printable path").to_owned();
    cluster.extra_mut().extend(["--audit-log".to_owned(), path]);
    cluster.restart_all();
    let token = |output: &Output| shown(output).lines().last().expect("a token").to_owned();
    let admin = token(&pontoon(&cluster, 0, "", &["operator", "add", "ann", "--role=admin"]));
    let viewer = token(&pontoon(&cluster, 0, &admin, &["operator", "add", "eve", "--role=viewer"]));
    shown(&pontoon(&cluster, 1, &admin, &["keyspace", "create", "tenant-a"]));
    // An unauthorized caller sends text with terminal escape sequences.
    let hostile = "n9\n\u{1b}[2Jfake";
    assert!(!pontoon(&cluster, 2, &viewer, &["kick", hostile, "--yes", "--detach"]).status.success());
    assert!(!pontoon(&cluster, 2, "", &["kick", "n9", "--yes", "--detach"]).status.success());

    let calls = |i: usize, more: &[&str]| {
        let args = [&["audit", "--output=json"][..], more].concat();
        serde_json::from_str::<Vec<Value>>(&shown(&pontoon(&cluster, i, &admin, &args))).expect("JSON")
    };
    for i in 0..3 {
        let (calls, cluster) = (&calls, &cluster);
        retry("the trail", || async move {
            let all = calls(i, &[]);
            let find = |call: &str, operator: Option<&str>| {
                let is_it = |told: &&Value| {
                    told["call"].as_str().is_some_and(|name| name.ends_with(call))
                        && told["operator"].as_str() == operator
                };
                all.iter()
                    .find(is_it)
                    .cloned()
                    .ok_or_else(|| format!("no {call} by {operator:?} at store {i}: {all:?}"))
            };
            let made = find("CreateKeyspace", Some("ann"))?;
            assert_eq!((made["outcome"].as_str(), made["store"].as_str()), (Some("Ok"), Some("n2")));
            assert!(made["request"].as_str().is_some_and(|text| text.contains("tenant-a")), "{made}");
            assert!(made["from"].as_str().is_some_and(|from| from.starts_with("127.0.0.1:")), "{made}");
            let refused = find("KickStore", Some("eve"))?;
            assert_eq!(refused["outcome"].as_str(), Some("PermissionDenied"));
            assert_eq!(find("KickStore", None)?["outcome"].as_str(), Some("Unauthenticated"));
            Ok(())
        })
        .await;
        let table = shown(&pontoon(cluster, i, &admin, &["audit", "--operator", "eve"]));
        assert!(
            table.contains("KickStore") && !table.contains('\u{1b}') && table.lines().count() == 2,
            "{table}"
        );
    }
    assert!(calls(0, &["--failed"]).iter().all(|call| call["outcome"] != "Ok"));
    // Other roles cannot read the audit log, and only the stores can write it.
    assert!(!pontoon(&cluster, 0, &viewer, &["audit"]).status.success());
    let lines = std::fs::read_to_string(&file).expect("written");
    let told: Vec<Value> = lines.lines().map(|line| serde_json::from_str(line).expect("JSON")).collect();
    assert!(told.iter().any(|call| call["operator"] == "eve"), "{lines}");
    assert!(
        told.iter()
            .any(|call| call["call"] == "pontoon.v1.Operators/AddOperator" && call["operator"].is_null())
    );
}
