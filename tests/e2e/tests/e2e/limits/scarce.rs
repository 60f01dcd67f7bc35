//! Resource exhaustion, as described in `docs/src/limits.md`. A store may degrade while it lasts, and must recover
//! afterwards.

use std::fs::{File, Permissions};
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use pontoon_harness::{Cluster, PATIENCE, Process, Signal, free_ports, pontoon, program, retry};
use pontoon_proto::etcdserverpb::PutRequest;
use pontoon_proto::etcdserverpb::kv_client::KvClient;
use tonic::transport::{Channel, Endpoint};

/// A single store whose process environment the test controls.
struct Alone {
    process: Process,
    client: u16,
    metrics: u16,
}

impl Alone {
    /// Starts a store. The shell command `shell` runs first, in the process that then executes the store.
    fn start(
        shell: &str,
        data: &Path,
        [client, peer, metrics]: [u16; 3],
        out: Stdio,
        err: Stdio,
        more: &[&str],
    ) -> Self {
        let at = |port: u16| format!("127.0.0.1:{port}");
        let mut command = Command::new("sh");
        command
            .args(["-c", &format!("{shell}\nexec \"$0\" \"$@\""), program(), "serve"])
            .args(["--data-dir", data.to_str().expect("UTF-8")])
            .args([
                "--listen-client",
                &at(client),
                "--listen-peer",
                &at(peer),
                "--metrics-listen",
                &at(metrics),
            ])
            .args(more)
            .stdin(Stdio::null())
            .stdout(out)
            .stderr(err);
        Self { process: Process::spawn(&mut command).expect("starts"), client, metrics }
    }

    async fn kv(&self) -> KvClient<Channel> {
        let endpoint =
            Endpoint::from_shared(format!("http://127.0.0.1:{}", self.client)).expect("an address");
        KvClient::new(
            retry("connect", || async { endpoint.connect().await.map_err(|e| e.to_string()) }).await,
        )
    }

    fn get(&self, path: &str) -> String {
        let mut socket = TcpStream::connect(("127.0.0.1", self.metrics)).expect("connects");
        socket.write_all(format!("GET {path} HTTP/1.0\r\n\r\n").as_bytes()).expect("writes");
        let mut page = String::new();
        socket.read_to_string(&mut page).expect("reads");
        page
    }

    fn metric(&self, name: &str) -> u64 {
        let page = self.get("/metrics");
        let line = page.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
        let value = line.unwrap_or_else(|| panic!("no {name} in {page}"));
        value.parse::<f64>().expect("a number") as u64
    }

    fn exit(&mut self) -> Option<i32> {
        self.process.wait(PATIENCE).expect("it exits").code()
    }

    fn terminate(&mut self) -> Option<i32> {
        self.process.signal(Signal::TERM).expect("runs");
        self.exit()
    }
}

fn ports() -> [u16; 3] {
    free_ports(3).try_into().expect("three")
}

async fn put(kv: &mut KvClient<Channel>, key: &str) -> Result<(), String> {
    let request = PutRequest { key: key.to_owned().into(), value: "v".into(), ..PutRequest::default() };
    kv.put(request).await.map(drop).map_err(|e| e.to_string())
}

async fn put_soon(kv: &KvClient<Channel>, key: &str) {
    retry("put", || async { put(&mut kv.clone(), key).await }).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unread_log_pipe_only_loses_log_lines() {
    let home = tempfile::tempdir().expect("a directory");
    let full = || File::options().write(true).open("/dev/full").expect("Linux").into();
    for what in ["reader gone", "reader stopped", "disk full"] {
        let data = home.path().join(what.replace(' ', "-"));
        let noisy = ["--log", "trace"];
        let mut store = match what {
            "disk full" => Alone::start("", &data, ports(), full(), full(), &noisy),
            _ => Alone::start("", &data, ports(), Stdio::null(), Stdio::piped(), &noisy),
        };
        // The pipe is either held open without being read, or closed.
        let reader = store.process.take_stderr().filter(|_| what == "reader stopped");
        let kv = store.kv().await;
        let start = Instant::now();
        while store.metric("pontoon_lost_log_lines_total") == 0 {
            // Rendering the metrics costs more than a put, and logs less.
            futures_util::future::join_all((0..32).map(|_| put_soon(&kv, "k"))).await;
            assert!(start.elapsed() < PATIENCE, "{what}: no line is lost");
        }
        for n in 0..20 {
            put_soon(&kv, &format!("k{n}")).await;
        }
        assert!(store.get("/livez").contains(" 200 ") && store.get("/readyz").contains(" 200 "), "{what}");
        assert_eq!(store.terminate(), Some(0), "{what}");
        drop(reader);
    }
}

#[test]
fn a_cluster_for_development_outlives_the_reader_of_its_output() {
    let home = tempfile::tempdir().expect("a directory");
    // Find three consecutive free ports in the valid range of base ports.
    let is_free = |port: u16| TcpListener::bind(("127.0.0.1", port)).is_ok();
    let base = (4000..5500).rev().step_by(3).find(|base| (*base..base + 3).all(is_free)).expect("free ports");
    let full = || File::options().write(true).open("/dev/full").expect("Linux");
    let mut dev = Command::new(program())
        .args(["dev", "--nodes", "1", "--base-port", &base.to_string(), "--data-dir"])
        .arg(home.path().join("data"))
        .stdin(Stdio::null())
        .stdout(full())
        .stderr(full())
        .spawn()
        .expect("starts");
    let start = Instant::now();
    let serves = || TcpStream::connect(("127.0.0.1", base)).is_ok();
    while !serves() {
        assert!(dev.try_wait().expect("waits").is_none() && start.elapsed() < PATIENCE, "it ended");
        std::thread::sleep(Duration::from_millis(20));
    }
    // Wait for the summary, which `dev` prints after the first successful read.
    std::thread::sleep(Duration::from_secs(2));
    assert!(dev.try_wait().expect("waits").is_none() && serves(), "it ended with what it could not say");
    let told = Command::new("kill").args(["-TERM", &dev.id().to_string()]).status();
    assert!(told.expect("kill runs").success());
    assert_eq!(dev.wait().expect("ends").code(), Some(0));
}

/// The store has a limit of 256 open files, and more clients than that.
#[tokio::test(flavor = "multi_thread")]
async fn clients_cannot_take_the_files_that_the_log_needs() {
    let home = tempfile::tempdir().expect("a directory");
    let data = home.path().join("data");
    let store = Alone::start("ulimit -n 256", &data, ports(), Stdio::null(), Stdio::null(), &[]);
    let kv = store.kv().await;
    put_soon(&kv, "before").await;
    assert_eq!(store.metric("process_max_fds"), 256);
    let idle: Vec<_> = (0..300).map(|_| TcpStream::connect(("127.0.0.1", store.client))).collect();
    let refused = "pontoon_connections_refused_total{listener=\"client\"}";
    retry("connections are refused", || async {
        if store.metric(refused) > 100 { Ok(()) } else { Err(store.get("/metrics")) }
    })
    .await;
    // Enough data to fill segments of the log and the engine, so that the store has to create files.
    let value = vec![b'x'; 1 << 20];
    for n in 0..40 {
        let request =
            PutRequest { key: format!("k{n}").into(), value: value.clone().into(), ..PutRequest::default() };
        retry("put", || async { kv.clone().put(request.clone()).await.map_err(|e| e.to_string()) }).await;
    }
    assert!(store.metric("process_open_fds") < 256);
    assert_eq!(store.metric("pontoon_log_failed"), 0);

    drop(idle);
    let status = retry("status", || async {
        let output = Command::new(program())
            .args(["status", "--output", "json", "--endpoints", &format!("127.0.0.1:{}", store.client)])
            .output()
            .expect("runs");
        serde_json::from_slice::<serde_json::Value>(&output.stdout).map_err(|e| e.to_string())
    })
    .await;
    let warning = status["troubles"].to_string();
    assert!(warning.contains("client connections") && warning.contains("256 open files"), "{status}");
    put_soon(&store.kv().await, "after").await;
}

#[test]
fn a_file_limit_that_is_too_low_is_reported_at_start() {
    let home = tempfile::tempdir().expect("a directory");
    let mut store =
        Alone::start("ulimit -n 100", &home.path().join("data"), ports(), Stdio::null(), Stdio::piped(), &[]);
    assert_eq!(store.exit(), Some(2));
    let mut error = String::new();
    store.process.take_stderr().expect("piped").read_to_string(&mut error).expect("text");
    assert!(error.contains("100 open files") && error.contains("160"), "{error}");
}

/// Returns an iterator over the lines of the store's standard error.
fn lines_of(store: &mut Alone) -> impl Iterator<Item = String> + use<> {
    BufReader::new(store.process.take_stderr().expect("piped")).lines().map_while(Result::ok)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_start_waits_for_missing_resources() {
    let home = tempfile::tempdir().expect("a directory");
    let disk = home.path().join("disk");
    let data = home.path().join("data");
    // The data directory is on a disk that is not mounted yet.
    std::os::unix::fs::symlink(disk.join("pontoon"), &data).expect("a link");
    let ports = ports();
    let taken = TcpListener::bind(("127.0.0.1", ports[0])).expect("free");
    let run = home.path().join("run");
    let admin = format!("unix:{}", run.join("admin").display());
    let more = ["--listen-admin", &admin];
    let mut store = Alone::start("", &data, ports, Stdio::null(), Stdio::piped(), &more);
    let mut lines = lines_of(&mut store);
    assert!(
        lines.any(|line| line.contains("not yet") && line.contains("in use")),
        "it does not wait for the port"
    );
    drop(taken);
    assert!(
        lines.any(|line| line.contains("not yet") && line.contains("No such file")),
        "it does not wait for the directory of its socket"
    );
    std::fs::create_dir(&run).expect("made");
    assert!(
        lines.any(|line| line.contains("not yet") && line.contains("data")),
        "it does not wait for the disk"
    );
    std::fs::create_dir_all(disk.join("pontoon")).expect("mounted");
    std::thread::spawn(move || lines.for_each(drop));
    put_soon(&store.kv().await, "k").await;
    assert_eq!(store.terminate(), Some(0));

    // Hold the data directory's lock, as a previous process that is about to exit would.
    let lock = File::open(data.join("log/LOCK")).expect("there");
    lock.lock().expect("free");
    let mut store = Alone::start("", &data, ports, Stdio::null(), Stdio::piped(), &[]);
    let mut lines = lines_of(&mut store);
    assert!(
        lines.any(|line| line.contains("not yet") && line.contains("LOCK")),
        "it does not wait for the lock"
    );
    drop(lock);
    std::thread::spawn(move || lines.for_each(drop));
    put_soon(&store.kv().await, "k").await;
}

/// Exit code 1 lets a supervisor restart the store. Code 2 is reserved for errors that a restart cannot fix.
#[test]
fn a_resource_that_stays_missing_ends_the_start_with_code_1() {
    let home = tempfile::tempdir().expect("a directory");
    let ports = ports();
    let _taken = TcpListener::bind(("127.0.0.1", ports[1])).expect("free");
    let data = home.path().join("data");
    let mut store = Alone::start("", &data, ports, Stdio::null(), Stdio::null(), &[]);
    assert_eq!(store.exit(), Some(1));
    assert!(!data.exists(), "nothing is made before the addresses are there");
}

#[test]
fn clients_are_never_told_to_dial_an_unspecified_address() {
    let home = tempfile::tempdir().expect("a directory");
    for any in ["0.0.0.0", "[::]"] {
        let ports = ports();
        let data = home.path().join(ports[0].to_string());
        let advertise = format!("{any}:{}", ports[0]);
        let peer = format!("{any}:{}", ports[1]);
        let more = ["--advertise-client", &advertise, "--advertise-peer", &peer];
        let mut store = Alone::start("", &data, ports, Stdio::piped(), Stdio::piped(), &more);
        let mut line = String::new();
        BufReader::new(store.process.take_stdout().expect("piped")).read_line(&mut line).expect("a line");
        assert!(line.starts_with("ready ") && !line.contains(any), "{line}");
        assert!(
            line.contains(&format!(":{} ", ports[0])) && line.ends_with(&format!(":{}\n", ports[1])),
            "{line}"
        );
        let mut log = lines_of(&mut store).filter(|line| line.contains("a wildcard address"));
        assert!(log.next().is_some_and(|line| line.contains("--advertise-client")));
        assert!(log.next().is_some_and(|line| line.contains("--advertise-peer")));
    }
}

/// Returns `path` and all files and directories below it, with their modes.
fn modes(path: &Path) -> Vec<(PathBuf, u32)> {
    let mode = std::fs::metadata(path).expect("there").permissions().mode() & 0o777;
    let mut found = vec![(path.to_owned(), mode)];
    if path.is_dir() {
        let entries = std::fs::read_dir(path).expect("readable");
        found.extend(entries.flat_map(|entry| modes(&entry.expect("an entry").path())));
    }
    found
}

#[tokio::test(flavor = "multi_thread")]
async fn files_are_private_whatever_the_umask() {
    let home = tempfile::tempdir().expect("a directory");
    let data = home.path().join("data");
    // An existing directory, as an earlier build or an administrator may have left it.
    std::fs::create_dir(&data).expect("a directory");
    std::fs::write(data.join("GONE.old"), "x").expect("a file");
    for path in [&data, &data.join("GONE.old")] {
        std::fs::set_permissions(path, Permissions::from_mode(0o755)).expect("changed");
    }
    let mut store = Alone::start("umask 0", &data, ports(), Stdio::null(), Stdio::piped(), &[]);
    let lines = lines_of(&mut store);
    let told = std::thread::spawn(move || lines.filter(|l| l.contains("open to other users")).count());
    put_soon(&store.kv().await, "k").await;
    for command in [
        "keyspace save default --to saved",
        "backup backup",
        "create-cluster made --name n --advertise-peer h:1",
    ] {
        let done = Command::new("sh")
            .args(["-c", "umask 0; exec \"$0\" \"$@\"", program()])
            .args(command.split(' '))
            .args(["--endpoints", &format!("127.0.0.1:{}", store.client)])
            .current_dir(home.path())
            .output()
            .expect("runs");
        assert!(done.status.success(), "{command}: {}", String::from_utf8_lossy(&done.stderr));
    }
    let all: Vec<_> =
        ["data", "saved", "backup", "made"].iter().flat_map(|name| modes(&home.path().join(name))).collect();
    assert!(all.len() > 40, "{all:?}");
    for (path, mode) in all {
        assert_eq!(mode & 0o077, 0, "{} has mode {mode:o}", path.display());
    }
    assert_eq!(store.terminate(), Some(0));
    assert_eq!(told.join().expect("counts"), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn stores_that_all_moved_find_each_other_through_the_new_initial_cluster() {
    let mut cluster = Cluster::start(3, &["--election-timeout", "500ms"]);
    cluster.put(0, "w/a", "1").await;
    let id = pontoon(&cluster, &["cid"]).1;
    for i in 0..3 {
        cluster.kill(i);
    }
    cluster.move_all_elsewhere();
    cluster.restart_all();
    cluster.put(1, "w/b", "2").await;
    for i in 0..3 {
        assert_eq!(cluster.range(i, "w/", false).await.kvs.len(), 2);
    }
    assert_eq!(pontoon(&cluster, &["cid"]).1, id, "it is the same cluster");
    let peers: Vec<_> = cluster.stores.iter().map(|store| format!("127.0.0.1:{}", store.peer)).collect();
    retry("the registry knows", || async {
        let list = pontoon(&cluster, &["store", "list"]).1;
        if peers.iter().all(|peer| list.contains(peer)) { Ok(()) } else { Err(list) }
    })
    .await;
}

/// A command prefix that runs the rest as an unprivileged user.
const BECOME_NOBODY: &str = "setpriv --reuid=65531 --regid=65531 --clear-groups";

/// Starts a store as an unprivileged user, so that limits and permissions apply to it.
fn unprivileged(home: &Path, data: &Path) -> Alone {
    let is_root = rustix::process::getuid().is_root();
    if !is_root {
        return Alone::start("", data, ports(), Stdio::null(), Stdio::null(), &[]);
    }
    std::fs::set_permissions(home, Permissions::from_mode(0o755)).expect("changed");
    let copy = home.join("pontoon");
    std::fs::copy(program(), &copy).expect("copied");
    std::fs::create_dir(data).expect("a directory");
    std::os::unix::fs::chown(data, Some(65_531), Some(65_531)).expect("given away");
    let become_nobody = format!("exec {BECOME_NOBODY} {} \"$@\"", copy.display());
    Alone::start(&become_nobody, data, ports(), Stdio::null(), Stdio::null(), &[])
}

#[tokio::test(flavor = "multi_thread")]
async fn a_store_that_cannot_start_threads_keeps_serving() {
    let home = tempfile::tempdir().expect("a directory");
    let mut store = unprivileged(home.path(), &home.path().join("data"));
    let kv = store.kv().await;
    put_soon(&kv, "before").await;
    let pid = store.process.id();
    let limit = |threads: &str| {
        // Run as the store's user, because root may lack the capability to change another user's limits.
        let change = format!("prlimit --pid={pid} --nproc={threads}:");
        let change =
            if rustix::process::getuid().is_root() { format!("{BECOME_NOBODY} {change}") } else { change };
        assert!(Command::new("sh").args(["-c", &change]).status().expect("runs").success());
    };
    let limits = std::fs::read_to_string(format!("/proc/{pid}/limits")).expect("Linux");
    let threads = limits.lines().find_map(|line| line.strip_prefix("Max processes")).expect("a limit");
    let threads = threads.split_whitespace().next().expect("the soft one");
    limit("1");
    for n in 0..20 {
        // The put may complete now or later. Either way the store must not exit.
        let (mut kv, key) = (kv.clone(), format!("during{n}"));
        let _ = tokio::time::timeout(Duration::from_secs(1), put(&mut kv, &key)).await;
    }
    assert!(store.process.exit_status().is_none(), "it ended");
    limit(threads);
    put_soon(&kv, "after").await;
    assert!(store.get("/readyz").contains(" 200 "));
    assert_eq!(store.terminate(), Some(0));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_read_only_directory_is_treated_as_a_full_disk() {
    let home = tempfile::tempdir().expect("a directory");
    let data = home.path().join("data");
    let mut store = unprivileged(home.path(), &data);
    let kv = store.kv().await;
    put_soon(&kv, "before").await;
    let may =
        |mode| std::fs::set_permissions(data.join("log"), Permissions::from_mode(mode)).expect("changed");
    may(0o500);
    retry("a refusal", || async {
        match put(&mut kv.clone(), "during").await {
            Err(refused) if refused.contains("no space on the file system of") => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .await;
    assert_eq!(store.metric("pontoon_log_space_low"), 1);
    may(0o700);
    put_soon(&kv, "after").await;
    assert_eq!((store.metric("pontoon_log_space_low"), store.metric("pontoon_log_failed")), (0, 0));
    assert_eq!(store.terminate(), Some(0));
}

/// Right after boot, the kernel's random number generator blocks. `strace` delays each store's first calls to simulate that.
#[tokio::test(flavor = "multi_thread")]
async fn a_start_waits_for_random_numbers() {
    let slow = "-D -f -o /dev/null -e trace=getrandom -e inject=getrandom:delay_enter=300000:when=1..8";
    if !pontoon_testing::require_command(
        &["sh", "-c", &format!("strace {slow} true")],
        "strace with fault injection",
    ) {
        return;
    }
    let home = tempfile::tempdir().expect("a directory");
    let shell = format!("set -- {slow} \"$0\" \"$@\"; exec strace \"$@\"");
    let start = Instant::now();
    let store = Alone::start(&shell, home.path(), ports(), Stdio::null(), Stdio::null(), &[]);
    put_soon(&store.kv().await, "k").await;
    assert!(start.elapsed() > Duration::from_millis(300), "no call was delayed");
}
