//! Imports and exports that must not lose or expose data. A Pontoon store stands in for the etcd.

use std::io::{BufRead as _, BufReader, Lines};
use std::process::{ChildStderr, Stdio};
use std::time::Duration;

use pontoon_harness::{Cli, Cluster, KEEP_HISTORY, Open, PATIENCE, Process, latest_hash};
use pontoon_proto::etcdserverpb::lease_client::LeaseClient;
use pontoon_proto::etcdserverpb::{
    CompactionRequest, LeaseGrantRequest, LeaseKeepAliveRequest, LeaseRevokeRequest, PutRequest,
};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};

use super::text;

pub(super) const AT_ONCE: [&str; 3] = ["--cut-over", "--quiet-for=0s", "--watch-for=0s"];

/// An import in the background. It is killed when dropped.
pub(super) struct Import {
    process: Process,
    notes: Lines<BufReader<ChildStderr>>,
}

impl Import {
    pub(super) fn start(cli: &Cli, name: &str, from: &str, flags: &[&str]) -> Self {
        let mut command =
            cli.command(&[&["keyspace", "import", name, "--from", from, "--output=json"], flags].concat());
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped());
        let mut process = Process::spawn(&mut command).expect("runs");
        Self { notes: BufReader::new(process.take_stderr().expect("piped")).lines(), process }
    }

    #[track_caller]
    pub(super) fn until_it_says(&mut self, part: &str) {
        let before: Vec<_> =
            self.notes.by_ref().map_while(Result::ok).take_while(|line| !line.contains(part)).collect();
        let has_failed = before.last().is_some_and(|line| line.contains("error:"));
        assert!(!has_failed, "{part}: {before:?}");
    }

    /// Returns the exit code and the rest of the standard error.
    pub(super) fn finish(mut self) -> (Option<i32>, String) {
        let rest: Vec<_> = self.notes.by_ref().map_while(Result::ok).collect();
        (self.process.wait(PATIENCE).expect("ends").code(), rest.join("\n"))
    }
}

/// Starts a stand-in for an etcd with the key `k`, and a cluster to import it into.
async fn pair() -> (Cluster, Cluster, Cli) {
    pair_with(Cluster::start(1, &[KEEP_HISTORY])).await
}

async fn pair_with(cluster: Cluster) -> (Cluster, Cluster, Cli) {
    let etcd = Cluster::start_open(Open::LikeEtcd, 1, &[]);
    etcd.put(0, "k", "first").await;
    let cli = cluster.cli(0);
    (etcd, cluster, cli)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slow_writer_prevents_the_cut_over() {
    let (etcd, _cluster, cli) = pair().await;
    let import = Import::start(&cli, "copy", &etcd.endpoint(0), &["--cut-over", "--no-fence", "--yes"]);
    let finished = tokio::task::spawn_blocking(|| import.finish());
    while !finished.is_finished() {
        etcd.put(0, "heartbeat", "alive").await;
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    let (code, notes) = finished.await.expect("no panic");
    assert!(code == Some(1) && notes.contains("still gets writes (key \"heartbeat\""), "{code:?} {notes}");
    assert_eq!(cli.done(&["keyspace", "describe", "copy"])["restore"]["follows"], true);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_late_write_fails_the_import_and_the_end_of_a_lease_does_not() {
    let (etcd, _cluster, cli) = pair().await;
    let mut leases = LeaseClient::new(etcd.channel(0).await);
    leases.lease_grant(LeaseGrantRequest { id: 7, ttl: 600 }).await.expect("a lease");
    etcd.kv(0)
        .await
        .put(PutRequest { key: "session".into(), lease: 7, ..PutRequest::default() })
        .await
        .expect("writes");
    let flags = ["--cut-over", "--no-fence", "--yes", "--quiet-for=0s", "--watch-for=10m"];
    let mut import = Import::start(&cli, "copy", &etcd.endpoint(0), &flags);
    import.until_it_says("is open at revision 3");
    leases.lease_revoke(LeaseRevokeRequest { id: 7 }).await.expect("ends");
    etcd.put(0, "late", "lost").await;
    let (code, notes) = import.finish();
    assert!(
        code == Some(1) && notes.contains("after the cut-over (key \"late\" at revision 5)"),
        "{code:?} {notes}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn an_import_does_not_continue_from_another_etcd() {
    let (mut etcd, cluster, cli) = pair().await;
    Import::start(&cli, "copy", &etcd.endpoint(0), &[]).until_it_says("follows from");
    // A cluster with different store names has a different cluster id.
    let other = Cluster::start_open(Open::LikeEtcd, 2, &[]);
    other.put(0, "k", "first").await;
    let import =
        |from: &str, why| cli.refused(&["keyspace", "import", "copy", "--cut-over", "--from", from], why);
    import(&other.endpoint(0), "imported from another etcd");
    // Wipe the source etcd and bootstrap it again with the same flags. It gets the same cluster id, but the
    // import must still recognize it as another etcd.
    etcd.kill(0);
    std::fs::remove_dir_all(etcd.data_dir(0)).expect("wiped");
    etcd.restart_all();
    etcd.put(0, "k", "second").await;
    import(&etcd.endpoint(0), "imported from another etcd");
    drop(cluster);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_import_survives_a_hung_member_and_a_compaction_during_the_copy() {
    let (etcd, cluster, cli) = pair().await;
    for n in 0..20 {
        etcd.put(0, &format!("k{n}"), &"x".repeat(500_000)).await;
    }
    // A source that accepts connections and never responds.
    let hung = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
    let from = format!("{},{}", hung.local_addr().expect("an address"), etcd.endpoint(0));
    let mut import = Import::start(&cli, "copy", &from, &AT_ONCE);
    import.until_it_says("filling the keyspace");
    cluster.signal(0, "STOP");
    for n in 0..5 {
        etcd.put(0, "during", &n.to_string()).await;
    }
    etcd.kv(0).await.compact(CompactionRequest { revision: 27, physical: true }).await.expect("compacts");
    cluster.signal(0, "CONT");
    let (code, notes) = import.finish();
    assert_eq!(code, Some(0), "{notes}");
    let compact = cli.request(CompactionRequest { revision: 27, physical: true }, "copy");
    cluster.kv(0).await.compact(compact).await.expect("compacts");
    assert_eq!(latest_hash(&cluster, 0, "copy").await, latest_hash(&etcd, 0, "default").await);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_import_that_starts_over_keeps_the_access_rules_and_the_owners() {
    let (etcd, cluster, cli) = pair_with(Cluster::start_open(Open::OwnSecurity, 1, &[])).await;
    let cli = cli.add_operator(&cluster, "ann", &["--role=admin"]);
    Import::start(&cli, "copy", &etcd.endpoint(0), &["--closed"]).until_it_says("follows from");
    let owner = cli.add_operator(&cluster, "tess", &["--role=owner", "--owns=copy"]);
    for value in ["second", "third"] {
        etcd.put(0, "k", value).await;
    }
    etcd.kv(0).await.compact(CompactionRequest { revision: 4, physical: true }).await.expect("compacts");
    let flags = ["--cut-over", "--quiet-for=100ms", "--watch-for=100ms"];
    let (code, notes) = Import::start(&cli, "copy", &etcd.endpoint(0), &flags).finish();
    assert!(code == Some(0) && notes.contains("starting over"), "{code:?} {notes}");
    assert_eq!(cli.definition("copy")[0], true);
    owner.done(&["keyspace", "describe", "copy"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_import_is_closed_from_the_start_and_an_export_does_not_drop_users_silently() {
    let (etcd, cluster, cli) = pair_with(Cluster::start_open(Open::OwnSecurity, 1, &[])).await;
    super::backup::guard(&cluster, "default").await;
    let empty = Cluster::start_open(Open::LikeEtcd, 1, &[]);
    let export =
        ["keyspace", "export", "default", "--once", "--user=root:secret", "--to", &empty.endpoint(0)];
    cli.refused(&export, "lacks the keyspace's users root");
    cli.done(&[&export[..], &["--without-users"]].concat());

    let admin = cli.add_operator(&cluster, "ann", &["--role=admin"]);
    let import = ["keyspace", "import", "copy", "--closed", "--requests=1/s", "--from", &etcd.endpoint(0)];
    admin.done(&[&import[..], &AT_ONCE].concat());
    assert_eq!(admin.definition("copy")[0], true);
}

#[tokio::test(flavor = "multi_thread")]
async fn authentication_that_is_enabled_after_the_snapshot_protects_the_keyspace() {
    let (etcd, cluster, cli) = pair_with(Cluster::start_open(Open::OwnSecurity, 1, &[])).await;
    Import::start(&cli, "copy", &etcd.endpoint(0), &[]).until_it_says("follows from");
    super::backup::guard(&etcd, "default").await;
    let import = ["keyspace", "import", "copy", "--etcd-user=root:secret", "--from", &etcd.endpoint(0)];
    cli.done(&[&import[..], &AT_ONCE].concat());
    let anonymous = cli.request(PutRequest { key: "k".into(), ..PutRequest::default() }, "copy");
    let refused = cluster.kv(0).await.put(anonymous).await.expect_err("needs a login");
    assert_eq!(refused.message(), "etcdserver: user name is empty");
}

#[tokio::test(flavor = "multi_thread")]
async fn default_is_opened_with_outdated_users_only_with_consent() {
    let (etcd, _cluster, cli) = pair_with(Cluster::start_open(Open::OwnSecurity, 1, &[])).await;
    Import::start(&cli, "default", &etcd.endpoint(0), &[]).until_it_says("follows from");
    super::backup::guard(&etcd, "default").await;
    let import = ["keyspace", "import", "default", "--etcd-user=root:secret", "--from", &etcd.endpoint(0)];
    let import = [&import[..], &AT_ONCE].concat();
    cli.refused(&import, "--yes");
    assert_ne!(cli.try_run(&["get", "k"]).0, Some(0), "it serves no client");
    cli.done(&[&import[..], &["--yes"]].concat());
    assert_eq!(cli.try_run(&["get", "k"]).0, Some(0));
}

/// Returns the address of a proxy that delays each request to `to`.
async fn slowed(to: String, delay: Duration) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = listener.local_addr().expect("an address").to_string();
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            let (mut responses, mut server) = TcpStream::connect(&to).await.expect("connects").into_split();
            let (mut requests, mut client) = client.into_split();
            tokio::spawn(async move { tokio::io::copy(&mut responses, &mut client).await });
            tokio::spawn(async move {
                let mut buffer = vec![0; 16 * 1024];
                while let Ok(length @ 1..) = requests.read(&mut buffer).await {
                    tokio::time::sleep(delay).await;
                    server.write_all(&buffer[..length]).await?;
                }
                std::io::Result::Ok(())
            });
        }
    });
    address
}

#[tokio::test(flavor = "multi_thread")]
async fn an_export_renews_a_lease_while_it_catches_up() {
    let etcd = Cluster::start_open(Open::LikeEtcd, 1, &[]);
    let cluster = Cluster::new(1, &[KEEP_HISTORY]).without_users().started();
    let mut leases = LeaseClient::new(cluster.channel(0).await);
    leases.lease_grant(LeaseGrantRequest { id: 7, ttl: 4 }).await.expect("a lease");
    let renewing = tokio::spawn(async move {
        loop {
            let renewal = leases.lease_keep_alive(tokio_stream::once(LeaseKeepAliveRequest { id: 7 })).await;
            renewal.expect("renews").into_inner().message().await.expect("renews");
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    });
    let session = PutRequest { key: "session".into(), lease: 7, ..PutRequest::default() };
    cluster.kv(0).await.put(session).await.expect("writes");
    // The export receives these puts in one watch response, and replaying them takes longer than the lease's
    // TTL.
    for n in 0..110 {
        cluster.put(0, "k", &n.to_string()).await;
    }
    let (cli, to) = (cluster.cli(0), slowed(etcd.endpoint(0), Duration::from_millis(50)).await);
    let export = move || cli.done(&["keyspace", "export", "default", "--once", "--to", &to]);
    tokio::task::spawn_blocking(export).await.expect("exports");
    assert_eq!(etcd.range(0, "session", false).await.count, 1);
    renewing.abort();
}

#[tokio::test(flavor = "multi_thread")]
async fn files_and_directories_of_etcd_are_not_mistaken() {
    let cluster = Cluster::start(1, &[]);
    let (cli, member) = (cluster.cli(0), cluster.beside("etcd"));
    let snapshot =
        concat!(env!("CARGO_MANIFEST_DIR"), "/../../crates/etcd-file/tests/files/etcd-3.5.30.snapshot");
    let (snapshot, database) = (std::fs::read(snapshot).expect("a snapshot"), member.join("member/snap/db"));
    std::fs::create_dir_all(member.join("member/snap")).expect("a directory");
    std::fs::write(&database, &snapshot[..snapshot.len() - 32]).expect("written");
    cli.refused(&["keyspace", "restore", "a", "--from", text(&database)], "--skip-hash-check");
    cli.done(&["keyspace", "restore", "a", "--from", text(&database), "--skip-hash-check"]);
    let mut store = cluster.spawn_elsewhere(&member);
    assert_eq!(store.wait_exit(), Some(2));
    assert!(store.log().contains("data directory of an etcd"), "{}", store.log());
    cli.done(&["keyspace", "restore", "b", "--from", text(&member)]);
}
