//! The bulk commands with `--from`, and the command-line conveniences that need a running store.

use pontoon_harness::{Cluster, Open, case, pontoon};
use serde_json::{Value, json};

/// Runs `pontoon keyspace ARGS -o json`. Returns the exit code and the document.
fn keyspace(cluster: &Cluster, args: &[&str]) -> (i32, Value) {
    let (code, out, err) = pontoon(cluster, &[&["keyspace"], args, &["-o", "json"]].concat());
    (
        code.expect("an exit code"),
        serde_json::from_str(&out).unwrap_or_else(|_| panic!("{args:?}: {out}{err}")),
    )
}

fn file(cluster: &Cluster, name: &str, text: &str) -> String {
    let path = cluster.beside(name);
    std::fs::write(&path, text).expect("writes");
    path.to_str().expect("UTF-8").to_owned()
}

/// The exit code of a bulk command, and its counts of changed, unchanged and failed keyspaces.
fn counts(cluster: &Cluster, args: &[&str]) -> (i32, [usize; 3]) {
    let (code, summary) = keyspace(cluster, args);
    let count = |field: &str| summary[field].as_u64().expect(field) as usize;
    (code, [count("changed"), count("unchanged"), summary["failed"].as_array().expect("a list").len()])
}

fn names(list: &Value) -> Vec<&str> {
    list.as_array()
        .expect("a list")
        .iter()
        .map(|keyspace| keyspace["name"].as_str().expect("a name"))
        .collect()
}

#[test]
fn deleting_from_a_list_never_hits_a_newer_keyspace_of_the_same_name() {
    let cluster = Cluster::start(1, &[]);
    let plain = file(&cluster, "names.csv", "name\na\nb\n");
    let (_, created) = keyspace(&cluster, &["create", "--from", &plain]);
    assert_eq!(names(&created["keyspaces"]), ["a", "b"], "the header is not a keyspace");
    let with_ids = file(&cluster, "created.json", &format!("{created:#}"));
    assert_eq!(counts(&cluster, &["delete", "--from", &with_ids, "--yes"]), (0, [2, 0, 0]));
    assert_eq!(counts(&cluster, &["undelete", "--from", &plain]), (0, [2, 0, 0]));
    assert_eq!(counts(&cluster, &["undelete", "--from", &with_ids]), (0, [0, 2, 0]));
    assert_eq!(counts(&cluster, &["delete", "--from", &plain, "--yes"]), (0, [2, 0, 0]));

    let (_, newer) = keyspace(&cluster, &["create", "a"]);
    assert_eq!(counts(&cluster, &["delete", "--from", &with_ids, "--yes"]), (0, [0, 2, 0]));
    // The keyspace `b` is purged. The name `a` matches both a deleted and a live keyspace, so neither of them
    // is touched.
    assert_eq!(counts(&cluster, &["delete", "--from", &plain, "--yes", "--grace", "0"]), (1, [1, 0, 1]));
    let (_, deleted) = keyspace(&cluster, &["list", "--deleted"]);
    assert_eq!(names(&deleted["deleted"]), ["a"]);
    let deleted = file(&cluster, "deleted.json", &format!("{deleted:#}"));
    assert_eq!(counts(&cluster, &["delete", "--from", &deleted, "--yes", "--grace", "0"]), (0, [1, 0, 0]));
    assert_eq!(keyspace(&cluster, &["list", "--deleted"]).1["deleted"], json!([]));
    assert_eq!(counts(&cluster, &["delete", "--from", &with_ids, "--yes"]), (1, [0, 1, 1]));
    assert_eq!(keyspace(&cluster, &["describe", "a"]).1["id"], newer["id"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn lists_and_etcdctl_spellings_work_on_an_open_store() {
    let cluster = Cluster::start_open(Open::OwnSecurity, 1, &[]);
    case!(flags_fill_in_a_list_and_json_output_can_be_fed_back(&cluster));
    case!(etcdctl_spellings_and_password_files_work(&cluster).await);
}

fn flags_fill_in_a_list_and_json_output_can_be_fed_back(cluster: &Cluster) {
    let list = file(cluster, "tenants.csv", "Name;Watches;Closed\r\na;10;FALSE\r\n");
    assert_eq!(
        counts(cluster, &["create", "--from", &list, "--storage", "1.5Gi", "--closed"]),
        (0, [1, 0, 0])
    );
    let (_, described) = keyspace(cluster, &["describe", "a"]);
    let limits = &described["limits"];
    assert_eq!((&limits["watches"], &limits["storage_bytes"]), (&json!(10), &json!(3_u64 << 29)));
    assert_eq!(described["closed"], Value::Null);

    let all = file(cluster, "all.json", &format!("{:#}", keyspace(cluster, &["ls"]).1));
    assert_eq!(counts(cluster, &["create", "--from", &all]), (0, [0, 2, 0]));
    let one = file(cluster, "one.json", &format!("{described:#}"));
    assert_eq!(counts(cluster, &["delete", "--from", &one, "--yes"]), (0, [1, 0, 0]));
    assert_eq!(counts(cluster, &["create", "--from", &one]), (0, [1, 0, 0]));
    let (_, again) = keyspace(cluster, &["describe", "a"]);
    assert_eq!((&again["limits"], &again["replicas_wanted"]), (limits, &described["replicas_wanted"]));

    assert_eq!(keyspace(cluster, &["create", "a-events", "--shard-of=a"]).0, 0);
    let all = file(cluster, "shards.json", &format!("{:#}", keyspace(cluster, &["ls"]).1));
    assert_eq!(
        names(&keyspace(cluster, &["describe", "--from", &all]).1["keyspaces"]),
        ["a", "a-events", "default"]
    );
    assert_eq!(counts(cluster, &["create", "--from", &all]), (0, [0, 3, 0]));
}

async fn etcdctl_spellings_and_password_files_work(cluster: &Cluster) {
    use pontoon_proto::etcdserverpb::auth_client::AuthClient;
    use pontoon_proto::etcdserverpb::{AuthEnableRequest, AuthUserAddRequest, AuthUserGrantRoleRequest};

    cluster.put(0, "old", "1").await;
    cluster.put(0, "other", "2").await;
    let out = |args: &[&str]| {
        let (code, out, err) = pontoon(cluster, args);
        assert_eq!(code, Some(0), "{args:?}: {err}");
        out
    };
    assert_eq!(out(&["get", "o", "--prefix", "--keys-only", "--rev", "2"]), "old\n");
    assert!(out(&["member", "list"]).contains(" up "));

    let mut auth = AuthClient::new(cluster.channel(0).await);
    let root = AuthUserAddRequest { name: "root".into(), password: "s3:cret ".into(), ..Default::default() };
    auth.user_add(root).await.expect("a user");
    auth.user_grant_role(AuthUserGrantRoleRequest { user: "root".into(), role: "root".into() })
        .await
        .expect("a role");
    auth.auth_enable(AuthEnableRequest {}).await.expect("enabled");
    let password = file(cluster, "password", "s3:cret \r\n");
    assert_eq!(out(&["get", "old", "--user", "root", "--password-file", &password]), "1\n");
    let (code, _, err) = pontoon(cluster, &["get", "old", "--password-file", &password]);
    assert!(code == Some(2) && err.contains("needs --user NAME"), "{err}");
}
