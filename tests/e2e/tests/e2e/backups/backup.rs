//! Backs up a cluster to a directory, and restores it into another cluster.

use pontoon_harness::{Cluster, Open, addressed, files};
use pontoon_node::internal::DriverStep;
use pontoon_proto::etcdserverpb::auth_client::AuthClient;
use pontoon_proto::etcdserverpb::kv_client::KvClient;
use pontoon_proto::etcdserverpb::{
    AuthEnableRequest, AuthRoleAddRequest, AuthUserAddRequest, AuthUserGrantRoleRequest, CompactionRequest,
    PutRequest,
};
use serde_json::Value;

use crate::faults::drivers::{Play, points};

const USER: &str = "root:secret";

fn run(cluster: &Cluster, args: &[&str]) -> (Option<i32>, Value, String) {
    cluster.cli(0).with_timeout("20s").try_json(args)
}

fn done(cluster: &Cluster, args: &[&str]) -> Value {
    cluster.cli(0).with_timeout("20s").done(args)
}

/// Enables authentication in a keyspace.
pub(crate) async fn guard(cluster: &Cluster, keyspace: &str) {
    let mut auth = AuthClient::new(cluster.channel(0).await);
    let (name, password) = USER.split_once(':').expect("both");
    let user = AuthUserAddRequest { name: name.into(), password: password.into(), ..Default::default() };
    auth.user_add(addressed(user, keyspace)).await.expect("added");
    auth.role_add(addressed(AuthRoleAddRequest { name: name.into() }, keyspace)).await.expect("added");
    let grant = AuthUserGrantRoleRequest { user: name.into(), role: name.into() };
    auth.user_grant_role(addressed(grant, keyspace)).await.expect("granted");
    auth.auth_enable(addressed(AuthEnableRequest {}, keyspace)).await.expect("enabled");
}

fn entries(cluster: &Cluster, log: &str) -> Vec<(Value, Value)> {
    let read = done(cluster, &["log", "read", log]);
    let entries = read["entries"].as_array().cloned().unwrap_or_default();
    entries.into_iter().map(|e| (e["id"].clone(), e["data"].clone())).collect()
}

fn revision(cluster: &Cluster, keyspace: &str) -> Value {
    done(cluster, &["keyspace", "describe", keyspace])["revision"].clone()
}

#[tokio::test(flavor = "multi_thread")]
async fn backup_and_restore_survive_a_crash_at_each_step() {
    let mut cluster = Cluster::start_open(Open::OwnBackup, 3, &[]);
    cluster.leader(&[0, 1, 2]).await;
    for keyspace in ["tenant", "empty", "zz-guarded"] {
        done(&cluster, &["keyspace", "create", keyspace]);
    }
    done(&cluster, &["log", "create", "orders", "--replicas", "1"]);
    done(&cluster, &["log", "create", "quiet"]);
    for n in 0..30 {
        cluster
            .keys(0, "default")
            .try_put(&format!("k{}", n % 7), vec![b'x'; 100 * n])
            .await
            .expect("writes");
        cluster.keys(0, "tenant").try_put(&format!("k{}", n % 7), vec![b'x'; 100 * n]).await.expect("writes");
        cluster
            .keys(0, "zz-guarded")
            .try_put(&format!("k{}", n % 7), vec![b'x'; 100 * n])
            .await
            .expect("writes");
        done(&cluster, &["log", "append", "orders", &format!("order {n}")]);
    }
    let compact = CompactionRequest { revision: 15, physical: true };
    KvClient::new(cluster.channel(1).await).compact(addressed(compact, "tenant")).await.expect("compacts");
    guard(&cluster, "zz-guarded").await;

    // The backup command crashes repeatedly. Its partial output is not a valid backup, but is kept.
    let dir = cluster.beside("saved");
    let shown = dir.to_str().expect("a printable path");
    for point in points(Play::Backup).into_iter().filter(|p| p.step == DriverStep::SaveGroup) {
        let (code, _, error) = run(&cluster, &["backup", shown, "--failure-test", &point.to_string()]);
        assert!(code.is_none() && error.contains("dies here"), "{point}: {code:?} {error}");
        let (code, _, error) = run(&cluster, &["restore", shown]);
        assert!(code == Some(2) && error.contains("not complete"), "{point}: {error}");
    }
    // Without `--user` the backup fails, because one keyspace requires a login.
    let (code, _, error) = run(&cluster, &["backup", shown]);
    assert!(code == Some(1) && error.contains("zz-guarded") && error.contains("run it again"), "{error}");
    let dies = DriverStep::WriteManifest.before().to_string();
    let (code, ..) = run(&cluster, &["backup", shown, "--user", USER, "--failure-test", &dies]);
    assert_eq!(code, None);
    // A group that was deleted since the last attempt is not part of the backup.
    let quiet = done(&cluster, &["log", "describe", "quiet"]);
    done(&cluster, &["log", "delete", "quiet", "--id", quiet["id"].as_str().expect("an id")]);
    let dies = DriverStep::WriteManifest.after().to_string();
    let (code, _, error) = run(&cluster, &["backup", shown, "--user", USER, "--failure-test", &dies]);
    assert!(code.is_none(), "{error}");
    let saved = done(&cluster, &["backup", "list", shown]);
    assert_eq!(saved["groups"].as_array().map(Vec::len), Some(5), "{saved}");
    assert_eq!(files(&dir, "/copies/").len(), 5);
    let (code, _, error) = run(&cluster, &["backup", shown, "--user", USER]);
    assert!(code == Some(2) && error.contains("never replaces another"), "{error}");

    // Restoring into the source cluster changes nothing, because it already has all the data.
    let kept = done(&cluster, &["restore", shown, "--user", USER, "--bump-revision=0"]);
    assert_eq!(kept["kept"], 5, "{kept}");
    let expected = (entries(&cluster, "orders"), revision(&cluster, "tenant"));
    for i in 0..3 {
        cluster.kill(i);
    }

    // A restore detects a corrupt copy before it creates that keyspace.
    let other = Cluster::start_open(Open::OwnBackup, 1, &[]);
    other.leader(&[0]).await;
    let tenant =
        saved["groups"].as_array().and_then(|groups| groups.iter().find(|group| group["name"] == "tenant"));
    let file =
        files(&dir, &format!("/copies/{}", tenant.and_then(|group| group["id"].as_str()).expect("an id")))
            .remove(0);
    let whole = std::fs::read(&file).expect("reads");
    let mut damaged = whole.clone();
    damaged[whole.len() / 2] ^= 1;
    std::fs::write(&file, damaged).expect("writes");
    let (code, _, error) = run(&other, &["restore", shown, "--keyspace=tenant"]);
    assert!(code == Some(2) && error.contains("is damaged"), "{error}");
    assert_eq!(done(&other, &["keyspace", "list"])["keyspaces"].as_array().map(Vec::len), Some(1));
    std::fs::write(&file, whole).expect("writes");

    for point in points(Play::Backup).into_iter().filter(|p| p.step == DriverStep::RestoreGroup) {
        let (code, _, error) =
            run(&other, &["restore", shown, "--bump-revision=0", "--failure-test", &point.to_string()]);
        assert!(code.is_none() && error.contains("dies here"), "{point}: {code:?} {error}");
    }
    let restored = done(&other, &["restore", shown, "--bump-revision=0"]);
    assert_eq!((&restored["keyspaces"], &restored["logs"]), (&4.into(), &1.into()), "{restored}");
    assert_eq!((entries(&other, "orders"), revision(&other, "tenant")), expected);
    assert_eq!(entries(&other, "orders").len(), 30);
    // Repeating the restore changes nothing.
    let again = done(&other, &["restore", shown, "--user", USER, "--bump-revision=0"]);
    assert_eq!(again["kept"], 5, "{again}");
    // Users were restored too, so a login is required.
    let mut kv = KvClient::new(other.channel(0).await);
    let status = kv.put(addressed(PutRequest { key: "k".into(), ..Default::default() }, "zz-guarded")).await;
    assert!(status.expect_err("no user").message().contains("user name is empty"));

    // If the target cluster's copy of a log or keyspace conflicts with the backup, the restore reports that and
    // leaves the copy unchanged.
    let orders = done(&other, &["log", "describe", "orders"]);
    done(&other, &["log", "delete", "orders", "--id", orders["id"].as_str().expect("an id")]);
    done(&other, &["log", "create", "orders"]);
    done(&other, &["log", "append", "orders", "another"]);
    let (code, _, error) = run(&other, &["restore", shown, "--user", USER, "--bump-revision=0"]);
    assert!(code == Some(1) && error.contains("log orders") && error.contains("entries differ"), "{error}");
    let tenant = done(&other, &["keyspace", "describe", "tenant"]);
    done(&other, &["keyspace", "delete", "tenant", "--id", tenant["id"].as_str().expect("an id")]);
    done(&other, &["keyspace", "create", "tenant"]);
    let written = other.keys(0, "tenant").try_put("k1", [b'x'; 100]).await.expect("writes");
    let (code, _, error) = run(&other, &["restore", shown, "--user", USER, "--bump-revision=0"]);
    assert!(
        code == Some(1) && error.contains("keyspace tenant") && error.contains("exists already"),
        "{error}"
    );
    assert_eq!(revision(&other, "tenant"), written);
}
