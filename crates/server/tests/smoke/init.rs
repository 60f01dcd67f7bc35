//! `pontoon init` and `pontoon dev --secure`. The end-to-end test `control_planes` runs `init` for three stores.

use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use pontoon_harness::{Background, Cli, retry, three_ports};
use serde_json::Value;

fn is_closed(admin: &Cli, keyspace: &str) -> bool {
    let described = admin.run(&["keyspace", "describe", keyspace, "--output=json"]);
    serde_json::from_str::<Value>(&described).expect("JSON")["closed"] == true
}

#[tokio::test(flavor = "multi_thread")]
async fn init_sets_up_a_cluster_that_is_secure_from_its_first_start() {
    let home = tempfile::tempdir().expect("a directory");
    let dir = home.path().join("cluster");
    let (out_dir, store) =
        (format!("--out-dir={}", dir.display()), format!("n1=127.0.0.1:{}", three_ports()));
    let init = |more: &[&str]| Cli::default().try_run(&[&["init", &out_dir, &store], more].concat()).0;
    assert_eq!(init(&["--renew"]), Some(2), "there is nothing to renew");
    assert_eq!(init(&[]), Some(0));
    assert_eq!(init(&[]), Some(2), "the CAs are not overwritten");
    for key in ["ca/ca.key", "ca/peer-ca.key", "admin/admin.key", "stores/n1/peer.key"] {
        assert_eq!(dir.join(key).metadata().expect("written").permissions().mode() & 0o777, 0o600, "{key}");
    }

    let config = dir.join("stores/n1/pontoon.toml");
    let running = Background::serve(&config);
    let admin = Cli::from_config(&dir.join("admin/pontoon.toml"));
    admin.run(&["keyspace", "create", "plain"]);
    assert!(admin.run(&["keyspace", "create", "limited", "--storage=4MiB"]).contains("limited"));
    assert!(admin.run(&["keyspace", "describe", "limited", "--output=json"]).contains("4194304"));
    assert!(["default", "plain", "limited"].iter().all(|name| is_closed(&admin, name)));
    admin.record("AddOperator", "admin", "Ok").await;
    // A store's certificate has the same CA as the admin's, but is not a valid login.
    let mut other = admin.clone();
    other.flags.extend(["cert=store.pem", "key=store.key"].map(|flag| {
        let (flag, file) = flag.split_once('=').expect("a file");
        format!("--{flag}={}", dir.join("stores/n1").join(file).display())
    }));
    assert!(other.fail(&["status"]).contains("log in"));
    assert!(other.fail(&["put", "k", "v"]).contains("there is no keyspace"));

    // Renewed certificates belong to the same CAs, and a restart does not repeat the initial setup, such as
    // making `default` private.
    admin.run(&["keyspace", "set", "default", "--closed=false"]);
    let read = |file: &str| std::fs::read(dir.join(file)).expect("written");
    let before = (read("ca/ca.pem"), read("admin/admin.pem"));
    assert_eq!(init(&["--renew"]), Some(0));
    assert!(read("ca/ca.pem") == before.0 && read("admin/admin.pem") != before.1);
    drop(running);
    let _running = Background::serve(&config);
    assert!(!is_closed(&admin, "default"));
}

#[tokio::test(flavor = "multi_thread")]
async fn dev_runs_a_secure_cluster() {
    let (home, port) = (tempfile::tempdir().expect("a directory"), three_ports());
    let (data_dir, base_port) =
        (format!("--data-dir={}", home.path().display()), format!("--base-port={port}"));
    let flags =
        ["dev", "--nodes=1", "--keyspaces=1", "--output=json", "--timeout=60s", &data_dir, &base_port];
    let mut dev = Background::start(&[&flags[..], &["--secure"]].concat());
    let mut stdout = dev.take_stdout();
    let summary: Value = serde_json::Deserializer::from_reader(&mut stdout)
        .into_iter()
        .next()
        .expect("a summary")
        .expect("JSON");
    let admin = Cli::from_config(Path::new(summary["admin_config"].as_str().expect("a path")));
    admin.run(&["put", "k", "v", "--keyspace=ks-1"]);
    assert!(is_closed(&admin, "default") && is_closed(&admin, "ks-1"));
    assert!(Cli::at(&format!("127.0.0.1:{port}")).fail(&["status"]).contains("--cacert"));
    drop(dev);
    retry("the end of the store", || async {
        TcpListener::bind(("127.0.0.1", port)).map_err(|e| e.to_string())
    })
    .await;
    assert!(Cli::default().fail(&flags).contains("give --secure"));
}
