//! Black-box tests of the command line: exit codes, one line per error, and no side effects from a rejected command.

use std::net::TcpListener;
use std::path::Path;
use std::process::{Command, Output};

use pontoon_harness::{free_ports, program, repository};

/// Runs the binary without any environment variable of this process that could configure it.
fn pontoon(args: &[&str], env: &[(&str, &str)]) -> Output {
    let mut command = Command::new(program());
    for (variable, _) in std::env::vars_os() {
        if variable.to_str().is_some_and(|variable| variable.starts_with("PONTOON_")) {
            command.env_remove(variable);
        }
    }
    command.args(args).envs(env.iter().copied()).output().expect("the binary runs")
}

/// Asserts that a command fails with exit code `code` and one line that contains all `parts`.
#[track_caller]
fn refused(args: &[&str], env: &[(&str, &str)], code: i32, parts: &[&str]) {
    let output = pontoon(args, env);
    let error = String::from_utf8(output.stderr).expect("UTF-8");
    assert_eq!(output.status.code(), Some(code), "{args:?}: {error}");
    assert_eq!(error.lines().count(), 1, "{args:?}: {error}");
    assert!(error.starts_with("pontoon: error: "), "{args:?}: {error}");
    assert!(output.stdout.is_empty(), "{args:?} writes to standard output");
    for part in parts {
        assert!(error.contains(part), "{args:?}: `{part}` is not in: {error}");
    }
}

#[test]
fn help_and_version_succeed() {
    for (args, part) in [
        (&["--help"][..], "keyspace"),
        (&["help", "serve"], "--initial-cluster"),
        (&["bench", "put", "--help"], "--value-size"),
        (&["--version"], env!("CARGO_PKG_VERSION")),
        (&["version"], env!("CARGO_PKG_VERSION")),
        (&["--help"], "Everyday commands:\n  status "),
        (&["store", "remove", "--help"], "--detach"),
        (&["keyspace", "import", "--help"], "--etcd-password-file"),
    ] {
        let output = pontoon(args, &[]);
        assert_eq!(output.status.code(), Some(0), "{args:?}");
        assert!(String::from_utf8_lossy(&output.stdout).contains(part), "{args:?}");
        assert!(output.stderr.is_empty(), "{args:?}");
    }
}

/// Checks that `docs/src/commands.md` matches the binary.
/// `REWRITE=1 cargo test --test smoke command_reference` updates that page.
#[test]
fn the_command_reference_is_current() {
    let output = pontoon(&["reference"], &[]);
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let path = repository().join("docs/src/commands.md");
    if std::env::var_os("REWRITE").is_some_and(|value| !value.is_empty()) {
        std::fs::write(&path, &output.stdout).expect("the page is writable");
    }
    assert!(
        std::fs::read(&path).is_ok_and(|page| page == output.stdout),
        "docs/src/commands.md is out of date; run `REWRITE=1 cargo test --test smoke command_reference`"
    );
}

#[test]
fn empty_variables_count_as_unset() {
    let names =
        ["PONTOON_CONFIG", "PONTOON_OUTPUT", "PONTOON_TOKEN_FILE", "PONTOON_LOG", "RUST_LOG", "TMPDIR"];
    let output = pontoon(&["version"], &names.map(|name| (name, "")));
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

#[test]
fn shells_complete_commands_flags_and_values() {
    for shell in ["bash", "zsh", "fish"] {
        let script = pontoon(&["completions", shell], &[]);
        assert_eq!(script.status.code(), Some(0), "{shell}");
        let script = String::from_utf8(script.stdout).expect("UTF-8");
        assert!(script.contains("transfer-leadership") && script.contains("initial-cluster"), "{shell}");
    }
    // Returns bash's completions for these words. The last word is the incomplete one.
    let complete = |words: &str| {
        let script = r#"
            eval "$("$0" completions bash)"
            COMP_WORDS=($1) COMP_CWORD=$((${#COMP_WORDS[@]} - 1))
            _pontoon pontoon "${COMP_WORDS[COMP_CWORD]}" "${COMP_WORDS[COMP_CWORD - 1]}"
            echo "${COMPREPLY[*]}"
        "#;
        let bash = Command::new("bash").args(["-c", script, program(), words]).output().expect("bash runs");
        assert!(bash.stderr.is_empty(), "{words}: {}", String::from_utf8_lossy(&bash.stderr));
        String::from_utf8(bash.stdout).expect("UTF-8").trim_end().to_owned()
    };
    assert_eq!(complete("pontoon tra"), "transfer-leadership");
    assert_eq!(complete("pontoon keyspace crea"), "create");
    assert_eq!(complete("pontoon serve --initial-cluster-s"), "--initial-cluster-state");
    assert_eq!(complete("pontoon status --output j"), "json");
}

#[test]
fn every_command_has_a_manual_page() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let pages = dir.path().join("pages");
    let output = pontoon(&["man", pages.to_str().expect("UTF-8")], &[]);
    assert_eq!(output.status.code(), Some(0), "{}", String::from_utf8_lossy(&output.stderr));
    for (page, part) in [("pontoon.1", "keyspace"), ("pontoon-serve.1", "initial\\-cluster")] {
        let text = std::fs::read_to_string(pages.join(page)).expect(page);
        assert!(text.starts_with(".ie") && text.contains(part), "{page}: {text}");
    }
    assert!(pages.join("pontoon-keyspace-create.1").is_file());
}

#[test]
fn usage_errors_exit_with_2_on_one_line() {
    refused(&["serve"], &[], 2, &["--data-dir", "pontoon serve --help"]);
    refused(&["serve", "--data-dir", "d", "--no-such-flag"], &[], 2, &["--no-such-flag"]);
    refused(&["no-such-command"], &[], 2, &["no-such-command"]);
    refused(
        &["serve", "--data-dir", "d", "--listen-client", "localhost"],
        &[],
        2,
        &["HOST:PORT", "port is missing"],
    );
    refused(&["serve", "--data-dir", "d", "--election-timeout", "11m"], &[], 2, &["100ms to 10m"]);
    refused(&["status", "--timeout", "5"], &[], 2, &["with a unit"]);
    refused(&["keyspace", "create", "-x-"], &[], 2, &["-x"]);
    refused(&["keyspace", "create", "UPPER"], &[], 2, &["lower-case letters"]);
    refused(&["dev", "--nodes", "7"], &[], 2, &["1..=6"]);
    refused(&["bench", "put", "--value-size", "2MiB"], &[], 2, &["1MiB"]);
    refused(&["status", "--log", "a=b=c"], &[], 2, &["log filter"]);
}

#[test]
fn invalid_settings_are_refused_before_a_store_is_contacted() {
    let closed = format!("127.0.0.1:{}", free_ports(1)[0]);
    for (line, part) in [
        ("change-election-timer default 99ms", "100ms to 10m"),
        ("change-election-timer default 11m", "100ms to 10m"),
        ("change-election-timer default 2", "with a unit"),
        ("set-backlog-threshold 49 1MiB", "'49'"),
        ("set-backlog-threshold x 1MiB", "'x'"),
        ("keyspace set a --traffic ten/s", "--traffic"),
        ("keyspace set a", "nothing to set"),
        ("keyspace limit a --watches 5", "use `keyspace set NAME`"),
        ("keyspace close a", "use `keyspace set NAME --closed`"),
        ("keyspace rewind a --to 5", "--to was removed; use --at"),
        ("serve --backup-key=k", "--backup-key was removed; use --encryption-key"),
    ] {
        refused(&line.split(' ').collect::<Vec<_>>(), &[("PONTOON_ENDPOINTS", &closed)], 2, &[part]);
    }
}

#[test]
fn a_refused_serve_changes_nothing() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let data = dir.path().join("data");
    let data_flag = data.to_str().expect("UTF-8");
    let cluster = "n1=127.0.0.1:2380,n2=127.0.0.1:22380";
    let with = |more: &[&'static str]| -> Vec<String> {
        ["serve", "--data-dir", data_flag, "--initial-cluster", cluster]
            .into_iter()
            .chain(more.iter().copied())
            .map(str::to_owned)
            .collect()
    };
    for (more, parts) in [
        (&["--name", "n3"][..], &["--name is n3", "n1, n2"][..]),
        (&["--name", "n2"], &["n2=127.0.0.1:22380", "--advertise-peer is 127.0.0.1:2380"]),
        (&["--name", "n1", "--metrics-listen", "127.0.0.1:2379"], &["--listen-client and --metrics-listen"]),
    ] {
        let args = with(more);
        let args: Vec<_> = args.iter().map(String::as_str).collect();
        refused(&args, &[], 2, parts);
        assert!(!data.exists(), "{args:?} made the data directory");
    }
    std::fs::write(&data, "a file").expect("a written file");
    refused(&["serve", "--data-dir", data_flag], &[], 2, &["not a directory"]);
}

#[test]
fn the_environment_and_the_file_are_checked_like_flags() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let file = |name: &str, text: &str| {
        let path = dir.path().join(name);
        std::fs::write(&path, text).expect("a written file");
        path.to_str().expect("UTF-8").to_owned()
    };
    let unknown = file("unknown.toml", "data_dir = \"d\"\nlisten = \"h:1\"\n");
    refused(&["serve", "--config", &unknown], &[], 2, &["unknown key `listen`", "unknown.toml"]);
    let broken = file("broken.toml", "data_dir = \n");
    refused(&["serve", "--config", &broken], &[], 2, &["broken.toml", "line 1"]);
    refused(&["serve", "--config", "/no/such/file.toml"], &[], 2, &["/no/such/file.toml"]);
    let bad = file("bad.toml", "data_dir = \"d\"\nelection_timeout = \"1ms\"\n");
    refused(&["serve"], &[("PONTOON_CONFIG", &bad)], 2, &["100ms to 10m", "bad.toml"]);
    // A flag overrides the environment, which overrides the file.
    refused(
        &["serve", "--config", &bad],
        &[("PONTOON_ELECTION_TIMEOUT", "2ms")],
        2,
        &["2ms", "PONTOON_ELECTION_TIMEOUT"],
    );
    let args = ["serve", "--config", &bad, "--election-timeout", "3ms"];
    refused(&args, &[("PONTOON_ELECTION_TIMEOUT", "2ms")], 2, &["'3ms'"]);
    assert!(!Path::new("d").exists());
}

#[test]
fn a_store_that_does_not_answer_is_named() {
    // A port that was just free, so no process listens on it.
    let free =
        TcpListener::bind("127.0.0.1:0").expect("a port").local_addr().expect("its address").to_string();
    for command in
        [&["status"][..], &["store", "list"], &["keyspace", "list"], &["cid"], &["sid"], &["memory"]]
    {
        let mut args = command.to_vec();
        args.extend(["--endpoints", &free]);
        refused(&args, &[], 1, &["no store answers", &free, "refused"]);
    }
    refused(&["bench", "put", "--endpoints", &free], &[], 1, &[&free, "refused"]);
}

#[test]
fn dev_names_a_port_in_use_before_it_starts_anything() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let data = dir.path().join("data");
    // Occupy the lowest free port that is valid for `--base-port`. `pontoon dev` would assign that port and the
    // following ones to its store.
    let (_taken, port) = (3000..5500)
        .find_map(|port| Some((TcpListener::bind(("127.0.0.1", port)).ok()?, port.to_string())))
        .expect("a free port");
    let args = ["dev", "--nodes", "1", "--base-port", &port, "--data-dir", data.to_str().expect("UTF-8")];
    refused(&args, &[], 1, &["in use", &port, "client port of n1"]);
    assert!(!data.exists());
}

#[test]
fn dev_does_not_run_another_number_of_stores_on_a_clusters_data() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    for name in ["n1", "n2", "n3"] {
        std::fs::create_dir(dir.path().join(name)).expect("a directory");
    }
    let data = dir.path().to_str().expect("UTF-8");
    refused(&["dev", "--nodes", "5", "--data-dir", data], &[], 2, &["cluster of 3 stores", "--nodes 3"]);
}
