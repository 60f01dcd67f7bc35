//! Tests that a store accepts etcd's flags.

use std::process::{Command, Stdio};

use pontoon_harness::{Process, free_ports, page, program, retry};

fn serve(directory: &tempfile::TempDir, flags: &str) -> Command {
    let mut command = Command::new(program());
    command.args(["--timeout", "9s", "serve", "--data-dir"]).arg(directory.path().join("data"));
    command.args(flags.split_whitespace()).stdout(Stdio::null());
    command
}

#[tokio::test(flavor = "multi_thread")]
async fn a_store_starts_with_the_command_line_of_etcd() {
    let directory = tempfile::tempdir().expect("a directory");
    let addresses: Vec<_> = free_ports(4).iter().map(|port| format!("127.0.0.1:{port}")).collect();
    let [first, second, peer, metrics] = &addresses[..] else { unreachable!() };
    let flags = format!(
        "--name a --listen-client-urls http://{first},http://{second}/ --advertise-client-urls=http://{second} \
         --listen-peer-urls http://{peer} --initial-advertise-peer-urls http://{peer} --initial-cluster a=http://{peer} \
         --initial-cluster-token t --initial-cluster-state new --listen-metrics-urls http://{metrics} --election-timeout 1000 \
         --heartbeat-interval 100 --auth-token-ttl 300 --client-cert-auth=false --enable-v2=false --pre-vote --log-level warn \
         --experimental-watch-progress-notify-interval=5s --log-format console -snapshot-count 10000 -max-txn-ops=256 \
         --tls-min-version=TLS1.2 -tls-max-version TLS1.3 --discovery-fallback=exit --cipher-suites="
    );
    let log = directory.path().join("log");
    let mut command = serve(&directory, &flags);
    command.env("ETCD_MAX_TXN_OPS", "9").stderr(std::fs::File::create(&log).expect("a file"));
    let _store = Process::spawn(&mut command).expect("starts");
    let logged = || std::fs::read_to_string(&log).expect("a log");
    for address in [first, second, metrics] {
        retry("ready", || async {
            page(address, "/readyz").ok().filter(|(status, _)| *status == 200).ok_or_else(logged)
        })
        .await;
    }
    for warning in ["--heartbeat-interval is ignored", "--pre-vote is ignored", "ETCD_MAX_TXN_OPS is ignored"]
    {
        assert!(logged().contains(warning), "{}", logged());
    }
    assert!(!logged().contains(" INFO "), "{}", logged());
}

#[tokio::test(flavor = "multi_thread")]
async fn the_file_and_the_environment_take_the_spellings_of_etcd() {
    let directory = tempfile::tempdir().expect("a directory");
    let addresses: Vec<_> = free_ports(3).iter().map(|port| format!("127.0.0.1:{port}")).collect();
    let [client, peer, metrics] = &addresses[..] else { unreachable!() };
    let (file, log) = (directory.path().join("pontoon.toml"), directory.path().join("log"));
    // The file's https URLs would be rejected, because no certificate is configured. An environment variable
    // and a flag override them, so the store must start.
    let settings = format!(
        "name = 'a'\nlisten-client-urls = ['https://127.0.0.1:1']\nlisten_metrics_urls = 'https://127.0.0.1:1'\n\
         listen_peer_urls = 'http://{peer}'\ninitial_cluster = ['a=http://{peer}']\nelection_timeout = 1000\n\
         heartbeat_interval = 100\nclient_cert_auth = false\nlog_format = 'console'\n"
    );
    std::fs::write(&file, settings).expect("a file");
    let mut command = serve(&directory, &format!("--config {} --metrics-listen {metrics}", file.display()));
    command.env("PONTOON_LISTEN_CLIENT_URLS", format!("http://{client}")).env("PONTOON_LOG_LEVEL", "warn");
    let _store =
        Process::spawn(command.stderr(std::fs::File::create(&log).expect("a file"))).expect("starts");
    let logged = || std::fs::read_to_string(&log).expect("a log");
    for address in [client, metrics] {
        retry("ready", || async {
            page(address, "/readyz").ok().filter(|(status, _)| *status == 200).ok_or_else(logged)
        })
        .await;
    }
    assert!(
        logged().contains("--heartbeat-interval is ignored") && !logged().contains(" INFO "),
        "{}",
        logged()
    );

    for (settings, hint) in [
        ("listen_client_urls = 'https://127.0.0.1:1'", "no certificate; give --cert-file"),
        ("client_cert_auth = true", "without --tls-cert"),
        ("force_new_cluster = true", "(it came from `force_new_cluster` in"),
        ("cert_file = 'a'\ntls_cert = 'b'", "are the same setting"),
    ] {
        std::fs::write(&file, settings).expect("a file");
        let flags = format!("--config {} --listen-peer {peer}", file.display());
        let output = serve(&directory, &flags).output().expect("runs");
        let error = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.code() == Some(2) && error.contains(hint), "{settings}: {error}");
    }
}

#[test]
fn flags_that_would_change_the_meaning_are_refused_with_a_hint() {
    let directory = tempfile::tempdir().expect("a directory");
    let tls = "--cert-file c --key-file k --trusted-ca-file ca";
    for (flags, hint) in [
        ("--listen-client-urls https://127.0.0.1:1", "no certificate; give --cert-file"),
        ("--initial-cluster default=https://127.0.0.1:2380", "no certificate; give --peer-cert-file"),
        (&format!("{tls} --listen-client-urls http://127.0.0.1:1"), "use https"),
        ("--listen-metrics-urls https://127.0.0.1:1", "no certificate; give --cert-file"),
        ("--listen-peer-urls http://127.0.0.1:1,http://127.0.0.1:2", "several URLs"),
        ("--listen-client-urls unix://a:1", "give http:// or https://"),
        ("--client-cert-auth", "without --tls-cert"),
        ("--client-cert-auth=perhaps", "true or false"),
        ("--cert-file", "needs a value"),
        ("--force-new-cluster", "pontoon recover"),
        ("--peer-auto-tls=true", "pontoon init"),
        ("--election-timeout 50", "100ms to 10m"),
        ("--max-request-bytes 33554432", "1MiB to 15MiB"),
        ("--max-request-bytes 8MiB --answers-bytes-max 8MiB", "less than twice"),
        ("--max-txn-ops 5", "128 or more"),
        // `--trusted-ca-file` turns client authentication on, as in etcd. If it did not, the error would be
        // about `--initial-admin`, which needs client authentication.
        ("--trusted-ca-file ca --initial-admin ann", "--tls-ca without --tls-cert"),
    ] {
        let output = serve(&directory, flags).output().expect("runs");
        let error = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.code() == Some(2) && error.contains(hint), "{flags}: {error}");
    }
}

#[test]
fn a_variable_of_etcd_is_refused_if_ignoring_it_is_unsafe() {
    let directory = tempfile::tempdir().expect("a directory");
    for name in ["ETCD_INITIAL_CLUSTER", "ETCD_CLIENT_CRL_FILE", "ETCD_PEER_CERT_ALLOWED_CN"] {
        // The invalid flag ends a store that accepts the variable.
        let output =
            serve(&directory, "--max-txn-ops 5").env(name, "a=http://127.0.0.1:1").output().expect("runs");
        let error = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.code() == Some(2) && error.contains(&format!("{name} is set")), "{error}");
    }
}

#[test]
fn the_manual_lists_every_translated_flag() {
    let (table, manual) =
        (include_str!("../../src/config/etcd/table.rs"), include_str!("../../../../docs/src/etcd-flags.md"));
    // Parse the source of the `FLAGS` table. The first string literal of each row lists etcd flag names,
    // separated by spaces.
    let entries = table.split_once("const FLAGS").expect("the table").1.split("\n    (").skip(1);
    let names: Vec<_> =
        entries.filter_map(|entry| entry.split('"').nth(1)).flat_map(str::split_whitespace).collect();
    assert!(names.len() > 50, "{names:?}");
    for name in names.into_iter().filter(|name| *name != "\\") {
        assert!(manual.contains(&format!("`--{name}")), "docs/src/etcd-flags.md lacks --{name}");
    }
}
