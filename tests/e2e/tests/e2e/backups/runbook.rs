//! The drill: runs the commands of the runbook for a total loss as written, on secure clusters. Each recovery command is killed
//! once and run again, while the tenants keep retrying.

use std::io::{BufRead as _, BufReader};
use std::process::Stdio;

use pontoon_harness::{Cli, Cluster, Stage, retry};

use super::disaster::{read, write};
use super::standby::until_followed;

const TENANTS: [&str; 3] = ["tenant-a", "tenant-b", "tenant-c"];

/// Returns the commands below a heading of the runbook, with the test's bucket and key.
fn commands(heading: &str, stage: &Stage, key: &str) -> Vec<Vec<String>> {
    let page = include_str!("../../../../../docs/src/total-loss.md");
    let section = page.split("\n## ").find(|section| section.starts_with(heading)).expect("the heading");
    let place = |word: &str| match word.strip_prefix("s3://BUCKET/") {
        Some(prefix) => stage.server.url(prefix),
        None => word.replace("/etc/pontoon/backup.key", key),
    };
    let lines = section.lines().filter_map(|line| line.trim_start().strip_prefix("pontoon "));
    lines.map(|line| line.split_whitespace().filter(|word| *word != "...").map(place).collect()).collect()
}

/// Starts a secure cluster with the flags of a `serve` command. It gets no tenants and no users.
fn serve(stage: &Stage, command: &[String]) -> Cluster {
    assert_eq!(command[0], "serve");
    let mut cluster = Cluster::new(1, &command[1..].iter().map(String::as_str).collect::<Vec<_>>());
    cluster.environment.extend(stage.server.environment());
    cluster.restart(0);
    cluster
}

/// Runs commands. One that changes the cluster is first killed when it prints its target.
fn run(cli: &Cli, commands: &[Vec<String>]) {
    for command in commands {
        let args: Vec<_> = command.iter().map(String::as_str).collect();
        if matches!(args[0], "restore" | "standby") && !args.contains(&"--dry-run") {
            let mut child = cli
                .command(&args)
                .arg("--output=json")
                .stdout(Stdio::null())
                .stderr(Stdio::piped())
                .spawn()
                .expect("runs");
            let mut errors =
                BufReader::new(child.stderr.take().expect("piped")).lines().map_while(Result::ok);
            errors.find(|line| line.contains("promoting") || line.contains("keyspace tenant-b"));
            child.kill().expect("kills");
            child.wait().expect("ends");
        }
        if args[0] == "status" {
            assert!(cli.try_json(&args).1["stores"].is_array());
        } else {
            cli.done(&args);
        }
    }
}

async fn drill(heading: &str, has_standby: bool, is_planned: bool) {
    let stage = Stage::new();
    let key = tempfile::NamedTempFile::new().expect("a file");
    std::fs::write(&key, "0f".repeat(32)).expect("written");
    let key = super::text(key.path());
    let (prepare, mut recover) = (commands("Prepare", &stage, key), commands(heading, &stage, key));
    let mut primary = serve(&stage, &prepare[0]);
    let old = primary.cli(0);
    for name in TENANTS {
        old.done(&["keyspace", "create", name]);
        write(&primary, name, "k", "saved").await.expect("writes");
    }
    let owner = old.add_operator(&primary, "tess", &["--role=owner", "--owns=tenant-c"]);
    old.done(&["keyspace", "create", "zz-last"]);
    let list: Vec<_> =
        ["backup", "list"].into_iter().chain(prepare[1][2..].iter().map(String::as_str)).collect();
    retry("the uploads", || async {
        let (_, listed, error) = old.try_json(&list);
        let groups = listed["groups"].as_array().cloned().unwrap_or_default();
        let has = |name: &str, revision: i64| {
            let last = |group: &serde_json::Value| group["ranges"][0]["last_revision"] == revision;
            groups.iter().any(|group| group["name"] == name && last(group))
        };
        (TENANTS.iter().all(|name| has(name, 2)) && has("zz-last", 1)).then_some(()).ok_or(error)
    })
    .await;
    run(&old, &prepare[1..2]);
    let new = serve(&stage, &if has_standby { prepare[2].clone() } else { recover.remove(0) });
    if has_standby {
        TENANTS.iter().for_each(|name| until_followed(&new, name, 2));
    }
    if !is_planned {
        primary.kill(0);
    }

    let cli = new.cli(0);
    let recovery = tokio::task::spawn_blocking(move || run(&cli, &recover));
    let tenant = async |name: &'static str| {
        let value = loop {
            let was_recovered = recovery.is_finished();
            match read(&new, name, "k").await {
                Ok(value) => break value,
                Err(status) => assert!(!was_recovered, "{name}: {status}"),
            }
            tokio::time::sleep(std::time::Duration::from_millis(100)).await;
        };
        assert_eq!(value, "saved", "{name} was served before its data was complete");
        write(&new, name, "k", "after").await.expect("writes");
    };
    futures_util::future::join_all(TENANTS.map(tenant)).await;
    recovery.await.expect("recovers");
    for name in TENANTS {
        assert_eq!(read(&new, name, "k").await.expect("reads"), "after");
        assert_eq!(new.cli(0).definition(name)[0], true, "{name} is closed");
    }
    new.cli(0).with_token(&owner.token).done(&["keyspace", "describe", "tenant-c"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_runbook_recovers_without_a_standby() {
    drill("Without a standby", false, false).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_runbook_recovers_with_a_standby() {
    drill("With a standby", true, false).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_runbook_switches_over() {
    drill("Planned switchover", true, true).await;
}
