//! The real `etcdctl` against each store.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;
use std::process::Stdio;
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use pontoon_harness::etcdctl::{attempt, available};
use pontoon_harness::{Cluster, KEEP_HISTORY, Open, PATIENCE, Process, Remote, case, latest_hash, retry};

/// Runs etcdctl and returns its standard output; panics with both outputs if it fails.
fn run(store: &Remote, args: &[&str], input: Option<&str>) -> String {
    let (ok, stdout, stderr) = attempt(store, args, input);
    assert!(ok, "etcdctl {args:?} against {} failed\n{stdout}\n{stderr}", store.address);
    stdout
}

#[tokio::test(flavor = "multi_thread")]
async fn common_etcdctl_commands_work_against_each_store() {
    if !available() {
        return;
    }
    let cluster = Cluster::start(3, &[KEEP_HISTORY]);
    cluster.leader(&[0, 1, 2]).await;
    case!(pontoon_restores_the_file_that_etcdctl_saves(&cluster).await);
    for i in 0..3 {
        let at = &cluster.admin(i);
        let key = format!("k{i}");
        assert_eq!(run(at, &["put", &key, "b"], None), "OK\n");
        assert_eq!(run(at, &["get", &key], None), format!("{key}\nb\n"));
        assert_eq!(run(at, &["get", &key, "--print-value-only"], None), "b\n");
        assert_eq!(run(at, &["put", &key, "c", "--prev-kv"], None), format!("OK\n{key}\nb\n"));
        for n in 0..3 {
            run(at, &["put", &format!("p{i}/{n}"), &n.to_string()], None);
        }
        let listed = run(at, &["get", "--prefix", &format!("p{i}/"), "--keys-only"], None);
        assert_eq!(listed.split_whitespace().count(), 3, "{listed}");
        let sorted = run(
            at,
            &[
                "get",
                "--prefix",
                &format!("p{i}/"),
                "--order=DESCEND",
                "--sort-by=KEY",
                "--limit=1",
                "--print-value-only",
            ],
            None,
        );
        assert_eq!(sorted, "2\n");
        assert_eq!(run(at, &["del", "--prefix", &format!("p{i}/")], None), "3\n");

        let txn = format!("value(\"{key}\") = \"c\"\n\nput {key} d\nget {key}\n\nput {key} wrong\n\n");
        let answer = run(at, &["txn"], Some(&txn));
        assert!(answer.contains("SUCCESS") && answer.contains(&format!("{key}\nd")), "{answer}");
        assert_eq!(run(at, &["get", &key, "--print-value-only"], None), "d\n");

        let json: serde_json::Value =
            serde_json::from_str(&run(at, &["get", &key, "-w", "json"], None)).expect("JSON");
        let revision = json["header"]["revision"].as_i64().expect("a revision");
        let answer = run(at, &["compact", &revision.to_string()], None);
        assert_eq!(answer, format!("compacted revision {revision}\n"));
        let (ok, _, why) = attempt(at, &["get", &key, "--rev", &(revision - 1).to_string()], None);
        assert!(!ok && why.contains("required revision has been compacted"), "{why}");
        let (ok, _, why) = attempt(at, &["get", &key, "--rev", "1000000"], None);
        assert!(!ok && why.contains("required revision is a future revision"), "{why}");

        let granted = run(at, &["lease", "grant", "600"], None);
        let lease = granted.split_whitespace().nth(1).expect("an id").to_owned();
        assert_eq!(granted, format!("lease {lease} granted with TTL(600s)\n"));
        let leased = format!("leased{i}");
        run(at, &["put", "--lease", &lease, &leased, "x"], None);
        let kept = run(at, &["lease", "keep-alive", "--once", &lease], None);
        assert_eq!(kept, format!("lease {lease} keepalived with TTL(600)\n"));
        let left = run(at, &["lease", "timetolive", "--keys", &lease], None);
        assert!(left.contains("granted with TTL(600s)") && left.contains(&leased), "{left}");
        assert!(run(at, &["lease", "list"], None).contains(&lease));
        assert_eq!(run(at, &["lease", "revoke", &lease], None), format!("lease {lease} revoked\n"));
        assert_eq!(run(at, &["get", &leased], None), "");
        assert_eq!(run(at, &["lock", &format!("lock{i}"), "echo", "held"], None), "held\n");

        let table = run(at, &["endpoint", "status", "-w", "table"], None);
        assert!(table.contains("ENDPOINT") && table.contains("3.6.14"), "{table}");
        let health = attempt(at, &["endpoint", "health"], None);
        assert!(health.0 && format!("{}{}", health.1, health.2).contains("is healthy"), "{health:?}");
        let members = run(at, &["member", "list"], None);
        assert_eq!(members.lines().filter(|l| l.contains("started")).count(), 3, "{members}");
        for store in &cluster.stores {
            assert!(members.contains(&format!("127.0.0.1:{}", store.client)), "{members}");
        }
    }
    cluster.equal_hashes().await;
}

async fn pontoon_restores_the_file_that_etcdctl_saves(cluster: &Cluster) {
    for n in 0..10 {
        cluster.put(n % 3, &format!("saved/{}", n % 4), &"x".repeat(n * 5_000)).await;
    }
    // As in etcd, a snapshot has only what its store has applied.
    cluster.catch_up(1, "default").await;
    let file = cluster.beside("saved").display().to_string();
    run(&cluster.admin(1), &["snapshot", "save", &file], None);
    let restored = cluster.cli(0).run(&["keyspace", "restore", "copy", "--from", &file]);
    assert!(restored.contains("revision 11"), "{restored}");
    assert_eq!(latest_hash(cluster, 2, "copy").await, latest_hash(cluster, 0, "default").await);
}

/// A background etcdctl process. It is killed when dropped.
struct Running(Process);

impl Running {
    fn start(store: &Remote, args: &[&str]) -> Self {
        let mut command = store.etcdctl();
        command.args(args).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null());
        Self(Process::spawn(&mut command).expect("etcdctl runs"))
    }

    /// Reads the next `count` lines of its output.
    fn lines(&mut self, count: usize) -> Vec<String> {
        let out = BufReader::new(self.0.take_stdout().expect("piped"));
        let (told, lines) = mpsc::channel();
        thread::spawn(move || out.lines().map_while(Result::ok).take(count).try_for_each(|l| told.send(l)));
        (0..count).map(|_| lines.recv_timeout(PATIENCE).expect("it prints")).collect()
    }
}

/// Fetches a path over plain HTTP from the client port.
fn page(endpoint: &str, path: &str) -> String {
    let mut stream = TcpStream::connect(endpoint).expect("connects");
    let request = format!("GET {path} HTTP/1.1\r\nHost: {endpoint}\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).expect("sends");
    let mut answer = String::new();
    stream.read_to_string(&mut answer).expect("an answer");
    assert!(answer.starts_with("HTTP/1.1 200"), "{answer}");
    answer
}

/// Covers the etcdctl commands that no other test runs, except `check perf`, which takes a minute, and offline commands.
#[tokio::test(flavor = "multi_thread")]
async fn less_common_etcdctl_commands_work() {
    if !available() {
        return;
    }
    // `check datascale` reads `/metrics` without a client certificate. The long election timeout keeps its load from causing
    // an election, which would end the watches and fail its writes.
    let cluster = Cluster::start_open(Open::Plaintext, 3, &["--election-timeout=5s"]);
    let leader = cluster.leader(&[0, 1, 2]).await;
    let (at, other) = (&cluster.admin(leader), &cluster.admin((leader + 1) % 3));
    // Wait, with a linearizable read, until the follower knows the leader. As in etcd, a watch that requires
    // a leader ends on a store that does not know one yet.
    cluster.range((leader + 1) % 3, "old/", false).await;

    let mut watch = Running::start(other, &["watch", "--prefix", "w/"]);
    let mut past = Running::start(other, &["watch", "--prefix", "old/", "--rev=1"]);
    run(at, &["put", "old/k", "v"], None);
    assert_eq!(past.lines(3), ["PUT", "old/k", "v"]);
    // The watch starts asynchronously, so keep writing until it has seen an event.
    let seen = thread::spawn(move || watch.lines(2));
    let mut n = 0;
    while !seen.is_finished() {
        run(at, &["put", "w/k", &n.to_string()], None);
        n += 1;
    }
    assert_eq!(seen.join().expect("no panic"), ["PUT", "w/k"]);

    let candidate = Running::start(at, &["elect", "office", "first"]);
    let mut observer = Running::start(other, &["elect", "--listen", "office"]);
    let told = observer.lines(2);
    assert!(told[0].starts_with("office/") && told[1] == "first", "{told:?}");
    drop(candidate);

    // Mirror the existing keys and later writes into another cluster.
    let copy = Cluster::start_open(Open::LikeEtcd, 1, &[]);
    copy.leader(&[0]).await;
    run(at, &["put", "m/1", "a"], None);
    let mirror = Running::start(at, &["make-mirror", "--prefix=m/", &copy.endpoint(0)]);
    run(at, &["put", "m/2", "b"], None);
    let start = Instant::now();
    while copy.range(0, "m/", false).await.count < 2 {
        assert!(start.elapsed() < PATIENCE, "nothing is mirrored");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    drop(mirror);

    run(at, &["user", "add", "u:old"], None);
    let changed = run(at, &["user", "passwd", "u", "--interactive=false"], Some("new\n"));
    assert!(changed.contains("Password updated"), "{changed}");
    run(at, &["role", "add", "r"], None);
    run(at, &["role", "grant-permission", "r", "readwrite", "k"], None);
    assert!(run(at, &["role", "get", "r"], None).contains('k'));
    assert_eq!(run(at, &["role", "list"], None), "r\n");
    run(at, &["role", "revoke-permission", "r", "k"], None);
    run(at, &["user", "grant-role", "u", "r"], None);
    assert!(run(at, &["user", "get", "u"], None).contains("Roles: r"));
    run(at, &["user", "revoke-role", "u", "r"], None);
    assert_eq!(run(at, &["user", "list"], None), "u\n");
    run(at, &["user", "delete", "u"], None);
    run(at, &["role", "delete", "r"], None);

    let checked = run(at, &["check", "datascale", "--load=s"], None);
    assert!(checked.contains("PASS"), "{checked}");
    let version = page(&at.address, "/version");
    assert!(version.contains("\"etcdserver\":\"3.6.14"), "{version}");
    // The health check has a timeout of its own, which a busy store may miss.
    retry("health", || async {
        let (_, body) = pontoon_harness::page(&at.address, "/health")?;
        if body.contains("\"health\":\"true\"") { Ok(()) } else { Err(body) }
    })
    .await;
    assert!(page(&at.address, "/metrics").contains("pontoon_"));
    assert!(run(at, &["endpoint", "hashkv"], None).contains(&at.address));
    run(at, &["defrag"], None);
    assert_eq!(run(at, &["alarm", "list"], None), "");
    run(at, &["alarm", "disarm"], None);

    let members = run(at, &["member", "list"], None);
    let member = |address: &str| {
        let line = members.lines().find(|line| line.contains(address)).expect("listed");
        line.split(',').next().expect("an id").to_owned()
    };
    // etcdctl queries each endpoint to find the leader. It needs all of them, because the stores balance their leaderships.
    let target = member(&cluster.endpoint((cluster.leader(&[0, 1, 2]).await + 1) % 3));
    let all = at.with_address((0..3).map(|i| cluster.endpoint(i)).collect::<Vec<_>>().join(","));
    let moved = run(&all, &["move-leader", &target], None);
    assert!(moved.contains(&format!("to {target}")), "{moved}");
}

/// Clients of etcd 3.4 and 3.5.0 send a URL endpoint verbatim when they dial it directly: `:authority: http://HOST:PORT`.
#[tokio::test(flavor = "multi_thread")]
async fn an_endpoint_may_be_a_url() {
    if !available() {
        return;
    }
    let cluster = Cluster::start_open(Open::Plaintext, 1, &[]);
    cluster.leader(&[0]).await;
    let at = cluster.endpoint(0);
    let url = cluster.admin(0).with_address(format!("http://{at}"));
    run(&url, &["put", "k", "v"], None);
    assert!(run(&url, &["endpoint", "status"], None).contains(&at));
    assert!(run(&cluster.admin(0), &["endpoint", "status", "--cluster"], None).contains(&at));
    assert!(run(&url, &["endpoint", "hashkv"], None).contains(&at));
    let saved = tempfile::tempdir().expect("a directory");
    let file = saved.path().join("saved").display().to_string();
    run(&url, &["snapshot", "save", &file], None);
    assert!(std::fs::metadata(&file).is_ok_and(|file| file.len() > 0));
}
