//! Compares the metrics and flags in `deploy/` and the documentation with those of a running store.

use std::collections::BTreeSet;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::process::Command;

use pontoon_harness::{Cluster, case, files, free_ports, program, repository, text};

fn file(name: &str) -> String {
    std::fs::read_to_string(repository().join(name)).unwrap_or_else(|error| panic!("{name}: {error}"))
}

/// The words of a text that begin with `prefix`.
fn words<'a>(text: &'a str, prefix: &'static str) -> impl Iterator<Item = &'a str> {
    let is_part = |c: char| c.is_ascii_alphanumeric() || c == '_' || c == '-';
    text.split(move |c| !is_part(c)).filter(move |word| word.starts_with(prefix) && word.len() > prefix.len())
}

fn get(port: u16, path: &str) -> String {
    let mut socket = TcpStream::connect(("127.0.0.1", port)).expect("connects");
    socket.write_all(format!("GET {path} HTTP/1.0\r\n\r\n").as_bytes()).expect("writes");
    let mut page = String::new();
    socket.read_to_string(&mut page).expect("reads");
    page
}

/// Returns the sample names on the metrics page, so counters end in `_total`.
fn served(port: u16) -> BTreeSet<String> {
    let page = get(port, "/metrics");
    let families = page.lines().filter_map(|line| line.strip_prefix("# TYPE "));
    families
        .filter_map(|line| line.split_once(' '))
        .map(|(name, kind)| if kind == "counter" { format!("{name}_total") } else { name.to_owned() })
        .collect()
}

#[test]
fn a_store_serves_the_documented_metrics_and_names_its_build() {
    let port = free_ports(1)[0];
    let cluster = Cluster::start(1, &["--metrics-listen", &format!("127.0.0.1:{port}")]);
    case!(dashboards_alerts_and_documentation_name_the_metrics_that_exist(port));
    case!(the_binary_status_and_metrics_name_the_version_and_commit(&cluster, port));
}

fn dashboards_alerts_and_documentation_name_the_metrics_that_exist(port: u16) {
    for (path, part) in [
        ("/health", r#""health":"true""#),
        ("/version", r#"{"etcdserver":"3.6.14","etcdcluster":"3.6.0"}"#),
        ("/readyz", "ok"),
        ("/livez", "ok"),
    ] {
        let page = get(port, path);
        assert!(page.starts_with("HTTP/1.0 200") && page.contains(part), "{path}: {page}");
    }
    let served = served(port);
    assert!(served.contains("pontoon_log_syncs_total"), "{served:?}");
    for name in ["deploy/grafana/pontoon.json", "deploy/prometheus/alerts.yaml"] {
        let text = file(name);
        let mut named = words(&text, "pontoon_").peekable();
        assert!(named.peek().is_some(), "{name} names no metric");
        for metric in named {
            let bare = ["_bucket", "_sum", "_count"]
                .iter()
                .find_map(|end| metric.strip_suffix(end))
                .unwrap_or(metric);
            assert!(served.contains(bare), "{name} has {metric}, which no store serves");
        }
    }
    let page = file("docs/src/metrics.md");
    let mut documented = BTreeSet::new();
    // Pontoon's own metrics, and the standard process and gRPC metrics.
    for start in ["pontoon_", "process_", "grpc_server_"] {
        let rows = page.lines().filter(|line| line.starts_with(&format!("| `{start}")));
        documented.extend(rows.flat_map(|row| words(row, start)).map(str::to_owned));
    }
    let missing: Vec<_> = served.difference(&documented).collect();
    assert!(missing.is_empty(), "docs/src/metrics.md does not explain {missing:?}");
    let gone: Vec<_> = documented.difference(&served).collect();
    assert!(gone.is_empty(), "docs/src/metrics.md explains {gone:?}, which no store serves");
}

fn the_binary_status_and_metrics_name_the_version_and_commit(cluster: &Cluster, port: u16) {
    // The commit is empty if the sources are not from git.
    let (version, commit) = (env!("CARGO_PKG_VERSION"), env!("BUILD_COMMIT"));
    let known = Some(commit).filter(|commit| !commit.is_empty());
    let build = known.map_or_else(|| format!(" {version}"), |commit| format!(" {version} ({commit})"));
    let run = |args: &[&str]| cluster.cli(0).with_default_timeout().try_run(args).1;
    for args in [&["--version"][..], &["version"], &["status"], &["status", "--wide"]] {
        let text = run(args);
        assert!(text.contains(&build), "{args:?}: {text}");
    }
    let status: serde_json::Value = serde_json::from_str(&run(&["status", "--output=json"])).expect("JSON");
    assert!(
        status["stores"][0]["version"] == version && status["stores"][0]["commit"].as_str() == known,
        "{status}"
    );
    let commit = known.unwrap_or("unknown");
    let sample = format!(r#"pontoon_build_info{{version="{version}",commit="{commit}"}} 1"#);
    assert!(get(port, "/metrics").lines().any(|line| line == sample));
}

#[test]
fn the_chart_the_controller_and_the_changelog_have_the_workspaces_version() {
    let version = env!("CARGO_PKG_VERSION");
    let locked = format!("name = \"pontoon-raft-core\"\nversion = \"{version}\"");
    for (name, expected) in [
        ("deploy/helm/pontoon/Chart.yaml", format!("\nversion: {version}\nappVersion: \"{version}\"\n")),
        ("operator/Cargo.toml", format!("\nversion = \"{version}\"\n")),
        ("operator/Cargo.lock", locked.replace("raft-core", "client")),
        ("benches/raft-compare/Cargo.lock", locked),
        ("CHANGELOG.md", format!("\n## {version}")),
    ] {
        assert!(file(name).contains(&expected), "{name} lacks {expected:?}");
    }
}

#[test]
fn deployments_use_flags_that_exist() {
    let help = Command::new(program()).args(["serve", "--help"]).output().expect("the binary runs");
    let help = String::from_utf8_lossy(&help.stdout).into_owned();
    let known: BTreeSet<_> = words(&help, "--").collect();
    for name in ["deploy/kubernetes/statefulset.yaml", "deploy/compose.yaml"] {
        let text = file(name);
        let arguments = text.lines().filter_map(|line| line.trim().strip_prefix("- --"));
        let mut any = false;
        for argument in arguments {
            let flag = format!("--{}", argument.split('=').next().unwrap_or_default());
            assert!(known.contains(flag.as_str()), "{name} has {flag}, which `pontoon serve` does not know");
            any = true;
        }
        assert!(any, "{name} has no flags");
    }
}

/// Returns the names of the functions in all crates.
fn functions() -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    for path in ["crates", "tests"].iter().flat_map(|directory| files(&repository().join(directory), ".rs")) {
        let source = text(&std::fs::read(path).expect("readable"));
        names.extend(source.split("fn ").filter_map(|rest| Some(rest.split_once('(')?.0.to_owned())));
    }
    names
}

/// Every test of resource exhaustion that `docs/src/contributing/faults.md` cites must exist.
#[test]
fn the_table_of_resource_exhaustion_names_tests_that_exist() {
    let page = file("docs/src/contributing/faults.md");
    let section = page.split("\n## ").find(|it| it.starts_with("Resource exhaustion")).expect("the heading");
    let rows = section.lines().filter(|line| line.starts_with("| ")).skip(1);
    let named: Vec<_> = rows
        .filter_map(|row| row.rsplit('|').nth(1))
        .flat_map(|tests| tests.split('`').skip(1).step_by(2))
        .map(str::to_owned)
        .collect();
    assert!(named.len() > 15, "{named:?}");
    let there = functions();
    let missing: Vec<_> = named.iter().filter(|test| !there.contains(*test)).collect();
    assert!(missing.is_empty(), "faults.md names tests that do not exist: {missing:?}");
}

#[test]
fn the_threat_model_names_tests_that_exist() {
    let page = file("docs/src/threat-model.md");
    let named: Vec<_> =
        page.split('`').skip(1).step_by(2).filter(|code| code.matches('_').count() > 3).collect();
    assert!(named.len() > 10, "{named:?}");
    let there = functions();
    for test in named {
        assert!(there.contains(test), "there is no test {test}");
    }
}

#[test]
fn the_page_on_kubernetes_uses_commands_that_exist() {
    let page = file("docs/src/in-kubernetes.md");
    for line in page.lines().filter_map(|line| line.split(" -- /pontoon ").nth(1)) {
        let command = line.split_whitespace().take_while(|w| w.bytes().all(|b| b.is_ascii_lowercase()));
        let mut words: Vec<_> = command.take(2).collect();
        if words[0] != "keyspace" {
            words.truncate(1);
        }
        let help = Command::new(program()).args(&words).arg("--help").output();
        assert!(help.expect("the binary runs").status.success(), "there is no `pontoon {}`", words.join(" "));
    }
}

/// The Debian package's configuration file is valid both as shipped, for a single store, and with its example
/// lines uncommented, for one of three stores.
#[test]
fn the_example_configuration_has_keys_that_exist() {
    let text = file("deploy/systemd/pontoon.toml");
    let directory = tempfile::tempdir().expect("a directory");
    let with_examples = text.replace("\n#", "\n").replace("\n ", "\n# ");
    assert!(with_examples.contains("\ninitial_cluster = "));
    for text in [text, with_examples] {
        let path = directory.path().join("pontoon.toml");
        std::fs::write(&path, &text).expect("a written file");
        let output = Command::new(program())
            .args(["serve", "--cluster-token=", "--data-dir", "d", "--config"])
            .arg(&path)
            .output()
            .expect("the binary runs");
        // The expected error comes from a check that runs after all values were parsed, so it shows that the
        // file's values are valid.
        let error = String::from_utf8_lossy(&output.stderr);
        assert!(error.contains("--cluster-token is empty"), "{error}\n{text}");
    }
}

/// `.ci/check-dockerfile` runs the Dockerfile on another base image, so it does not check the default one.
#[test]
fn the_dockerfile_compiles_with_the_pinned_toolchain() {
    let (dockerfile, toolchain) = (file("deploy/Dockerfile"), file("rust-toolchain.toml"));
    let channel = toolchain.lines().find_map(|l| l.strip_prefix("channel = ")).expect("a channel");
    let image = dockerfile.lines().find_map(|l| l.strip_prefix("ARG RUST_IMAGE=rust:")).expect("an image");
    let version = image.split('-').next().expect("a version");
    assert!(channel.trim_matches('"').starts_with(version), "{image} has not the compiler {channel}");
}

#[test]
fn under_the_systemd_unit_the_configuration_file_chooses_the_data_directory() {
    let unit = file("deploy/systemd/pontoon.service");
    assert!(!unit.contains("--data-dir") && unit.contains("\nRuntimeDirectory=pontoon\n"));
    let directory = tempfile::tempdir().expect("a directory");
    // Both candidate data directories are regular files, so the store fails with an error that names the one
    // that it chose.
    let [state, chosen, config] = ["state", "chosen", "pontoon.toml"].map(|name| directory.path().join(name));
    for (text, used) in [(String::new(), &state), (format!("data_dir = '{}'", chosen.display()), &chosen)] {
        std::fs::write(used, "").expect("a written file");
        std::fs::write(&config, text).expect("a written file");
        let mut serve = Command::new(program());
        let output = serve.args(["serve", "--config"]).arg(&config).env("STATE_DIRECTORY", &state).output();
        let error = String::from_utf8(output.expect("the binary runs").stderr).expect("UTF-8");
        assert!(error.contains(&format!("{} is not a directory", used.display())), "{error}");
    }
}
