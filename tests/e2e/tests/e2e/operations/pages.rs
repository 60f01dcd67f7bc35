//! Runs the commands of the troubleshooting pages as written, against running or stopped stores.

use pontoon_harness::{Cluster, case, repository};

/// The commands of a page: indented lines that begin with `pontoon`, without what follows a `#`.
fn commands(page: &str) -> Vec<Vec<String>> {
    let path = repository().join("docs/src").join(page);
    let text = std::fs::read_to_string(&path).unwrap_or_else(|e| panic!("{}: {e}", path.display()));
    text.lines()
        .filter_map(|line| line.strip_prefix("    pontoon "))
        .map(|line| words(line.split(" #").next().unwrap_or_default()))
        .collect()
}

/// Splits a line into words like a shell, with only the syntax that the pages use.
fn words(line: &str) -> Vec<String> {
    let mut words = Vec::new();
    for (n, part) in line.split('"').enumerate() {
        if n % 2 == 1 {
            words.push(part.to_owned());
        } else {
            words.extend(part.split_whitespace().map(str::to_owned));
        }
    }
    words
}

fn run(cluster: &Cluster, args: &[String]) -> (Option<i32>, String, String) {
    cluster.offline_cli().try_run(&args.iter().map(String::as_str).collect::<Vec<_>>())
}

/// Runs a command of a page, after substituting the test's paths and addresses.
fn done(cluster: &Cluster, args: &[String], places: &[(&str, &str)]) -> String {
    let place = |word: &String| {
        let found = places.iter().find(|(page, _)| page == word);
        found.map_or_else(|| word.clone(), |(_, here)| (*here).to_owned())
    };
    let args: Vec<_> = args.iter().map(place).collect();
    let (code, out, err) = run(cluster, &args);
    assert_eq!(code, Some(0), "{args:?}: {out}{err}");
    out
}

#[tokio::test(flavor = "multi_thread")]
async fn the_page_on_disasters_recovers_a_cluster() {
    let mut cluster = Cluster::start(3, &[]);
    cluster.put(2, "w/x", "1").await;
    let found = cluster.range(2, "w/", false).await;
    assert_eq!(found.kvs.len(), 1);
    for i in 0..3 {
        cluster.kill(i);
    }
    for i in 0..2 {
        std::fs::remove_dir_all(cluster.data_dir(i)).expect("removed");
    }
    let (dir, endpoint) = (cluster.data_dir(2).display().to_string(), cluster.endpoint(2));
    let mut words = String::new();
    let mut seen = Vec::new();
    for command in commands("disaster.md") {
        let name = command.iter().take_while(|w| w.bytes().all(|b| b.is_ascii_lowercase())).cloned();
        let name = name.collect::<Vec<_>>().join(" ");
        let places = [
            ("/var/lib/pontoon", dir.as_str()),
            ("10.0.0.3:2379", &endpoint),
            ("give-up-2-9f31c0aa", &words),
            // The manual's example of recovering a single group names the stores n4 and n5. This cluster lacks
            // them, so substitute stores that exist.
            ("n4", "n1"),
            ("n5", "n2"),
            ("orders", "default"),
        ];
        match name.as_str() {
            "serve" => {
                cluster.spawn(2);
                cluster.wait_ready(2);
                let found = cluster.range(2, "w/", false).await;
                assert_eq!(found.kvs[0].value, "1");
                cluster.put(2, "w/x", "2").await;
            }
            "recover plan" if command.iter().any(|w| w == "--group") => {
                cluster.signal(2, "TERM");
                assert_eq!(cluster.wait_exit(2), Some(0));
                // The store names on the page do not exist in this cluster, so the command must reject them.
                let args: Vec<_> = command
                    .iter()
                    .map(|w| if w == "/var/lib/pontoon" { dir.clone() } else { w.clone() })
                    .collect();
                let (code, _, err) = run(&cluster, &args);
                assert!(code == Some(2) && err.contains("there is no such store"), "{err}");
            }
            _ => {
                let out = done(&cluster, &command, &places);
                if let Some(found) = out.split_whitespace().find(|w| w.starts_with("give-up-")) {
                    found.clone_into(&mut words);
                }
                if name == "recover history" {
                    assert!(out.contains("rack 4 burnt down"), "{out}");
                }
            }
        }
        seen.push(name);
    }
    assert_eq!(
        seen,
        ["recover plan", "recover apply", "serve", "status", "recover history", "recover plan"],
        "the page's commands"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn the_troubleshooting_commands_work() {
    let cluster = Cluster::start(3, &[]);
    case!(top_in_a_pipe_is_one_page_with_stores_links_and_groups(&cluster));
    case!(the_commands_of_the_page_on_stuck_groups_and_of_the_one_on_logs_work(cluster).await);
}

async fn the_commands_of_the_page_on_stuck_groups_and_of_the_one_on_logs_work(mut cluster: Cluster) {
    cluster.leader(&[0, 1, 2]).await;
    let endpoint = cluster.endpoint(0);
    let mut log_id = String::new();
    let state = cluster.beside("state.bin").display().to_string();
    std::fs::write(&state, "a state").expect("writes");
    let mut on_logs = commands("logs.md");
    on_logs.sort_by_key(|command| command[1] == "delete");
    for mut command in on_logs {
        if command[1] == "tail" {
            continue;
        }
        command.truncate(command.iter().position(|word| word == ">").unwrap_or(command.len()));
        let mut last = String::new();
        if command[1] == "trim" {
            last = cluster.cli(0).json(&["log", "append", "events", "last"])["index"].to_string();
        }
        let online = [command, vec!["--endpoints".to_owned(), endpoint.clone()]].concat();
        let places = [("HEX", log_id.as_str()), ("state.bin", &state), ("1200", &last), ("5000", &last)];
        let out = done(&cluster, &online, &places);
        if let Some(id) = out.lines().find_map(|line| line.strip_prefix("id ")) {
            id.trim().clone_into(&mut log_id);
        }
    }
    assert!(!log_id.is_empty());
    let (offline, online): (Vec<_>, Vec<_>) = commands("stuck-group.md")
        .into_iter()
        .partition(|command| command.iter().any(|word| word == "/var/lib/pontoon"));
    assert!(online.len() >= 7 && offline.len() == 2, "{online:?} {offline:?}");
    for command in online {
        // A leadership transfer needs both the current leader and the target to be up to date.
        cluster.leader(&[0, 1, 2]).await;
        let online = [command, vec!["--endpoints".to_owned(), endpoint.clone()]].concat();
        let out = done(&cluster, &online, &[]);
        assert!(!out.is_empty(), "{online:?}");
    }
    for i in 0..3 {
        cluster.kill(i);
    }
    let dir = cluster.data_dir(0).display().to_string();
    for command in offline {
        done(&cluster, &command, &[("/var/lib/pontoon", &dir)]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_commands_of_the_page_on_backups_work() {
    let cluster = Cluster::start(1, &[]);
    cluster.put(0, "w/x", "1").await;
    let (dir, endpoint) = (cluster.beside("backup").display().to_string(), cluster.endpoint(0));
    for setup in ["keyspace create tenant-a", "put k v --keyspace tenant-a"] {
        done(&cluster, &words(&format!("{setup} --endpoints {endpoint}")), &[]);
    }
    let mut seen = Vec::new();
    // Skip the commands that need object storage or a continuous backup; other tests run those.
    let needs_none =
        |command: &Vec<String>| !command.iter().any(|word| word.starts_with("s3://") || word == "--backup");
    for command in ["backup.md", "restore.md"].into_iter().flat_map(commands).filter(needs_none) {
        let online = [command.clone(), vec!["--endpoints".to_owned(), endpoint.clone()]].concat();
        done(&cluster, &online, &[("/var/backups/pontoon", &dir)]);
        seen.push(command[0].clone());
    }
    assert_eq!(seen, ["backup", "restore", "keyspace"], "the page's commands");
}

fn top_in_a_pipe_is_one_page_with_stores_links_and_groups(cluster: &Cluster) {
    let args =
        ["top", "--interval", "300ms", "--rows", "1", "--endpoints", &cluster.endpoint(1)].map(str::to_owned);
    let out = done(cluster, &args, &[]);
    for part in ["seen from n2", "STORE", "LINK TO", "up/up", "GROUP", "... and 2 more"] {
        assert!(out.contains(part), "no {part:?} in\n{out}");
    }
    assert!(!out.contains('\x1b'), "no control sequences in a pipe");
    let json = [&args[..], &["--output".to_owned(), "json".to_owned()]].concat();
    let page: serde_json::Value = serde_json::from_str(&done(cluster, &json, &[])).expect("JSON");
    assert_eq!(page["stores"].as_array().map(Vec::len), Some(3));
    assert_eq!(page["groups_total"], 3);
}
