use clap::{CommandFactory as _, FromArgMatches as _, Parser};

use super::*;

#[derive(Parser)]
struct Serve {
    #[command(flatten)]
    args: ServeArgs,
}

const THREE: &str = "--initial-cluster n1=127.0.0.1:2380,n2=127.0.0.1:22380,n3=127.0.0.1:32380";

fn config(flags: &str) -> Result<Config, String> {
    let all = format!("serve --data-dir /no/such/dir {flags}");
    let serve = Serve::try_parse_from(all.split_whitespace()).map_err(|e| e.to_string())?;
    Config::from_args(serve.args).map_err(|e| e.to_string())
}

#[test]
fn the_clap_definition_is_valid() {
    pontoon_cli::Cli::<ServeArgs, pontoon_bench::BenchCommand>::command().debug_assert();
}

#[test]
fn defaults() {
    let config = config("").expect("valid");
    assert_eq!(config.listen_client[0].to_string(), "127.0.0.1:2379");
    assert_eq!(config.advertise_client.to_string(), "127.0.0.1:2379");
    assert_eq!(config.listen_peer.to_string(), "127.0.0.1:2380");
    assert_eq!(config.advertise_peer.to_string(), "127.0.0.1:2380");
    assert_eq!(config.election_timeout, Duration::from_secs(1));
    assert_eq!(config.metrics_listen, None);
    let bootstrap = config.bootstrap().expect("a cluster of one");
    assert_eq!(bootstrap.own.name, "default");
    assert_eq!(bootstrap.stores, std::slice::from_ref(&bootstrap.own));
}

#[test]
fn quota_and_retention_flags_are_parsed() {
    let default = config("").expect("valid");
    let limits = Limits { watchers_max: default.memory.watchers, ..Limits::default() };
    assert_eq!((default.limits, default.retention), (limits, None));
    let keeps = |flags: &str| config(flags).expect("valid").retention;
    let hours = |n: u64| Some(Retention::Period(Duration::from_secs(3600 * n)));
    assert_eq!(keeps("--auto-compaction-retention 8"), hours(8));
    assert_eq!(keeps("--auto-compaction-retention 2h"), hours(2));
    let by_revision = keeps("--auto-compaction-mode=revision --auto-compaction-retention=1000");
    assert_eq!(by_revision, Some(Retention::Revisions(1000)));
    let quota = |flags: &str| config(flags).expect("valid").limits.quota_bytes;
    assert_eq!(quota("--quota-backend-bytes 8GiB"), Some(8 << 30));
    assert_eq!(quota("--quota-backend-bytes -1"), None);
    assert_eq!(quota("--quota-backend-bytes=0"), Some(2 << 30));
}

#[test]
fn all_stores_of_a_static_start_agree() {
    let of = |flags: &str| config(&format!("{THREE} {flags}")).expect("valid").bootstrap().expect("valid");
    let n1 = of("--name n1");
    let n2 = of("--name n2 --listen-peer 0.0.0.0:22380 --advertise-peer 127.0.0.1:22380");
    let swapped = config(
        "--name n1 --initial-cluster n3=127.0.0.1:32380 --initial-cluster n1=127.0.0.1:2380,n2=127.0.0.1:22380",
    );
    assert_eq!(swapped.expect("valid").bootstrap().expect("valid"), n1);
    assert_eq!((n1.cluster, &n1.stores), (n2.cluster, &n2.stores));
    assert_eq!(n1.own, n1.stores[0]);
    assert_eq!(n2.own, n2.stores[1]);
    let other = of("--name n1 --cluster-token other");
    assert_ne!(other.cluster, n1.cluster);
    assert_ne!(other.own.store, n1.own.store);
}

#[test]
fn the_initial_cluster_state_may_be_in_upper_case() {
    // `pontoon` makes all enumerated values case-insensitive in this way.
    let command = Serve::command().mut_arg("initial_cluster_state", |arg| arg.ignore_case(true));
    let all = format!("serve --data-dir /no/such/dir {THREE} --name n1 --initial-cluster-state EXISTING");
    let matches = command.try_get_matches_from(all.split_whitespace()).expect("valid");
    let config = Config::from_args(Serve::from_arg_matches(&matches).expect("valid").args).expect("valid");
    assert_eq!(config.join.len(), 2);
}

#[test]
fn an_error_names_both_conflicting_flags() {
    for (flags, parts) in [
        (format!("{THREE} --name n4"), vec!["--name is n4", "n1, n2, n3"]),
        (THREE.to_owned(), vec!["no --name", "n1, n2, n3"]),
        (format!("{THREE} --name n2"), vec!["n2=127.0.0.1:22380", "--advertise-peer is 127.0.0.1:2380"]),
        ("--initial-cluster a=h:1,a=h:2".to_owned(), vec!["names a twice"]),
        ("--initial-cluster a=h:1,b=h:1".to_owned(), vec!["address h:1 twice"]),
        ("--listen-client h:1 --listen-client h:1=ks".to_owned(), vec!["h:1 is given twice"]),
        ("--listen-client h:1 --listen-peer h:1".to_owned(), vec!["--listen-client and --listen-peer"]),
        ("--listen-peer h:1 --metrics-listen h:1".to_owned(), vec!["--listen-peer and --metrics-listen"]),
        ("--listen-admin h:1 --listen-client h:1".to_owned(), vec!["--listen-client and --listen-admin"]),
        ("--listen-admin unix:a --listen-admin unix:a".to_owned(), vec!["unix:a is given twice"]),
        ("--listen-admin unix:".to_owned(), vec!["path is missing"]),
        ("--dial a=h:1 --dial a=h:2".to_owned(), vec!["--dial names a twice"]),
        ("--cluster-token=".to_owned(), vec!["--cluster-token is empty"]),
        (
            "--name a --listen-peer 0.0.0.0:1 --initial-cluster a=0.0.0.0:1,b=h:2".to_owned(),
            vec!["a=0.0.0.0:1", "unspecified"],
        ),
        ("--tls-cert c.pem".to_owned(), vec!["--tls-cert without --tls-key and --tls-ca"]),
        ("--tls-peer-ca c.pem".to_owned(), vec!["--tls-peer-ca without --tls-peer-cert and --tls-peer-key"]),
        ("--tls-client-auth".to_owned(), vec!["--tls-client-auth", "without --tls-cert"]),
        ("--tls-min-version TLS1.3 --tls-max-version TLS1.2".to_owned(), vec!["above the maximum"]),
        ("--tls-min-version TLS1.1".to_owned(), vec!["TLS1.2 or TLS1.3"]),
        ("--cipher-suites AES".to_owned(), vec!["--cipher-suites", "choose from"]),
        ("--metrics-tls".to_owned(), vec!["--metrics-tls is given without --metrics-listen"]),
        ("--metrics-listen h:1 --metrics-client-ca c.pem".to_owned(), vec!["without --tls-cert"]),
        ("--request-slots 10".to_owned(), vec!["2000"]),
        ("--election-timeout 50ms".to_owned(), vec!["100ms to 10m"]),
        ("--quota-backend-bytes 5".to_owned(), vec!["at least 2 MiB"]),
        (
            "--auto-compaction-mode revision --auto-compaction-retention 5m".to_owned(),
            vec!["--auto-compaction-retention", "--auto-compaction-mode"],
        ),
        ("--auto-compaction-retention 5ms".to_owned(), vec!["1s or longer"]),
        ("--watch-progress-interval 1ms".to_owned(), vec!["100ms or longer"]),
        ("--auth-token-ttl 1ms".to_owned(), vec!["1s or longer"]),
        ("--initial-cluster-state existing".to_owned(), vec!["another store in --initial-cluster"]),
        ("--initial-cluster-state old".to_owned(), vec!["new", "existing"]),
        ("--join h:1".to_owned(), vec!["--join needs --name"]),
        ("--name a --join 127.0.0.1:2380".to_owned(), vec!["own peer address"]),
        (format!("{THREE} --name n1 --join h:1"), vec!["--join and --initial-cluster"]),
        ("--name a --listen-peer 0.0.0.0:1 --join h:1".to_owned(), vec!["unspecified"]),
    ] {
        let error = config(&flags).map(|_| ()).expect_err(&flags);
        for part in parts {
            assert!(error.contains(part), "{flags}: {error}");
        }
    }
}

#[test]
fn an_initialised_directory_is_not_checked_against_initial_cluster() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    std::fs::write(dir.path().join("something"), "").expect("a written file");
    let dir = dir.path().to_str().expect("a printable path");
    let used = config(&format!("{THREE} --name n4")).expect_err("new");
    assert!(used.contains("n4"));
    let all = format!("serve --data-dir {dir} {THREE} --name n4");
    let serve = Serve::try_parse_from(all.split_whitespace()).expect("valid");
    assert!(Config::from_args(serve.args).is_ok());
}
