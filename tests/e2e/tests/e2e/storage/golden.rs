//! Starts the current build on data directories that earlier builds wrote.
//!
//! `server/tests/golden/registry-2` is from a single store with registry format 2. It has operators, closed keyspaces, limits, an
//! audit log and a deleted keyspace. The tokens are stored next to the directory.

use std::fs;
use std::path::Path;

use pontoon_harness::{Cli, Cluster, Open, copy_directory, golden_directory, retry};
use pontoon_node::internal::RegistryMachine;
use pontoon_registry::Registry;
use serde_json::Value;

/// Recreates what the repository omits: trailing zeroes of large files, and empty directories.
fn complete(golden: &Path, data: &Path) {
    for line in fs::read_to_string(golden.join("lengths")).expect("a list").lines() {
        let (length, file) = line.split_once(' ').expect("a length and a file");
        let file = fs::File::options().write(true).open(data.join(file)).expect("opens");
        file.set_len(length.parse().expect("a number")).expect("grows");
    }
    fs::create_dir_all(data.join("log/cold/blobs")).expect("made");
    for table in fs::read_dir(data.join("kv/keyspaces")).expect("tables") {
        fs::create_dir_all(table.expect("a table").path().join("tables")).expect("made");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_registry_of_version_2_opens_with_all_its_data() {
    let golden = golden_directory("registry-2");
    let mut cluster = Cluster::new_open(Open::Golden, 1, &[]);
    let data = cluster.data_dir(0).to_owned();
    copy_directory(&golden.join("data"), &data);
    complete(&golden, &data);
    // Read the deleted keyspace from the registry file directly. Its grace period eventually expires, and a
    // store then purges it at startup.
    let (_, registry) = RegistryMachine::open(&data.join("meta"), Registry::default()).expect("opens");
    let registry = registry.borrow().clone();
    let deleted: Vec<_> = registry.groups.values().filter(|group| group.retired.is_some()).collect();
    assert_eq!(deleted.iter().map(|group| &*group.name).collect::<Vec<_>>(), ["gone"]);

    cluster.spawn_prepared(0);
    cluster.wait_ready(0);
    let at = cluster.endpoint(0);
    let run = |who: &str, args: &[&str]| {
        let token = if who.is_empty() {
            String::new()
        } else {
            fs::read_to_string(golden.join(format!("{who}.token"))).expect("a token")
        };
        let cli = Cli::at(&at).with_timeout("20s").with_token(token.trim());
        let output = cli.output(&[args, &["--output=json"]].concat());
        let said = String::from_utf8_lossy(&output.stderr).into_owned();
        if output.status.success() {
            Ok(serde_json::from_slice::<Value>(&output.stdout).expect("JSON"))
        } else {
            Err(said)
        }
    };
    let get = ["get", "greeting", "--keyspace", "tenant-a"];
    for who in ["admin", "owner"] {
        let found = run(who, &get).expect("it may");
        assert!(found.to_string().contains("hello"), "{found}");
    }
    for who in ["", "viewer"] {
        let refused = run(who, &get).expect_err("it is closed");
        assert!(refused.contains("there is no keyspace"), "{refused}");
    }
    assert!(run("", &["status"]).expect_err("it is for operators").contains("log in"));
    let operators = run("admin", &["operator", "list"]).expect("an admin").to_string();
    assert!(["admin", "owner", "viewer"].iter().all(|name| operators.contains(name)), "{operators}");
    let limits = &run("viewer", &["keyspace", "describe", "tenant-a"]).expect("a viewer")["limits"];
    assert_eq!((&limits["requests_per_second"], &limits["class"]), (&500.into(), &"gold".into()), "{limits}");
    let trail = run("admin", &["audit"]).expect("an admin").to_string();
    for call in ["AddOperator", "CreateClosedKeyspace", "SetLimits", "Retire"] {
        assert!(trail.contains(call), "{call}: {trail}");
    }

    // The directory is that of an upgraded cluster, so only the delay finalizes it.
    let until_status = async |wanted: &str| {
        let shows = || run("viewer", &["status"]).map(|status| status.to_string());
        retry(wanted, || async { shows().and_then(|it| if it.contains(wanted) { Ok(it) } else { Err(it) }) })
            .await
    };
    assert!(until_status(r#""cluster_version":"0.4""#).await.contains("upgrade-not-finalized"));
    cluster.kill(0);
    cluster.extra_mut().push("--finalize-after=1s".to_owned());
    cluster.spawn_prepared(0);
    assert!(!until_status(r#""cluster_version":"0.5""#).await.contains("upgrade-not-finalized"));
}
