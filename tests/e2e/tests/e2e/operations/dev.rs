//! `pontoon dev` with real stores: it starts, reports a crashed store, and never leaks a process or a directory.

use std::io::{BufRead as _, BufReader};
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStderr, Command, Stdio};
use std::time::{Duration, Instant};

use pontoon_harness::program;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

/// The timeout of every wait, generous enough for a loaded machine.
const PATIENCE: Duration = Duration::from_secs(60);

/// Ports for three stores.
struct Ports {
    base: u16,
    /// A listener that reserves the ports against other tests for as long as it is held.
    _claim: TcpListener,
}

impl Ports {
    /// Reserves ports below the ephemeral range, from which other tests get theirs by binding port 0.
    fn claim() -> Self {
        let listen = |port: u16| TcpListener::bind(("127.0.0.1", port));
        let mut blocks = (1100..2760).step_by(4);
        let claimed = blocks.find_map(|base| {
            let claim = listen(base + 3).ok()?;
            let mut ports = [0, 20_000, 30_000].into_iter().flat_map(|store| base + store..base + store + 3);
            ports.all(|port| listen(port).is_ok()).then_some(Self { base, _claim: claim })
        });
        claimed.expect("nine free ports")
    }
}

/// A running `pontoon dev`; killed when dropped.
struct Dev {
    _ports: Ports,
    process: Child,
    stderr: BufReader<ChildStderr>,
    summary: Value,
}

impl Drop for Dev {
    fn drop(&mut self) {
        // Killing `pontoon dev` also ends the stores that it started.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

impl Dev {
    /// Starts `pontoon dev` and waits for the single document on its standard output.
    fn start(more: &[&str]) -> Self {
        let ports = Ports::claim();
        let mut process = Command::new(program())
            .args(["dev", "--output", "json", "--base-port", &ports.base.to_string()])
            .args(more)
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .expect("the binary runs");
        let stdout = process.stdout.take().expect("piped");
        let stderr = BufReader::new(process.stderr.take().expect("piped"));
        let mut dev = Self { _ports: ports, process, stderr, summary: Value::Null };
        let document = serde_json::Deserializer::from_reader(stdout).into_iter().next();
        match document {
            Some(Ok(summary)) => dev.summary = summary,
            other => {
                let mut said = String::new();
                let _ = std::io::Read::read_to_string(&mut dev.stderr, &mut said);
                panic!("pontoon dev printed {other:?} and said: {said}");
            }
        }
        dev
    }

    fn pid(&self, store: usize) -> Pid {
        let pid = self.summary["stores"][store]["pid"].as_i64().expect("a pid");
        Pid::from_raw(i32::try_from(pid).expect("a pid")).expect("not zero")
    }

    fn pids(&self) -> Vec<Pid> {
        let stores = self.summary["stores"].as_array().expect("a list").len();
        (0..stores).map(|store| self.pid(store)).collect()
    }

    fn data_dir(&self) -> PathBuf {
        self.summary["data_dir"].as_str().expect("a path").into()
    }

    fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.process), signal).expect("it runs");
    }

    /// Reads the process's output until a line contains `text`, and returns that line.
    fn hear(&mut self, text: &str) -> String {
        let mut heard = String::new();
        loop {
            let mut line = String::new();
            let bytes = self.stderr.read_line(&mut line).expect("readable");
            assert!(bytes > 0, "`{text}` was never said, only: {heard}");
            if line.contains(text) {
                return line;
            }
            heard.push_str(&line);
        }
    }
}

/// Whether the process exists and is not a zombie.
fn runs(pid: Pid) -> bool {
    let stat = std::fs::read_to_string(format!("/proc/{}/stat", pid.as_raw_nonzero()));
    stat.is_ok_and(|stat| !stat.rsplit(')').next().is_some_and(|rest| rest.trim_start().starts_with('Z')))
}

#[track_caller]
fn all_end(pids: &[Pid]) {
    let began = Instant::now();
    while let Some(pid) = pids.iter().find(|pid| runs(**pid)) {
        assert!(began.elapsed() < PATIENCE, "{pid:?} still runs");
        std::thread::sleep(Duration::from_millis(10));
    }
}

#[test]
fn dev_starts_and_stops_without_leftovers() {
    let mut dev = Dev::start(&["--keyspaces", "2"]);
    let pids = dev.pids();
    assert_eq!(pids.len(), 3);
    assert!(pids.iter().all(|pid| runs(*pid)));
    assert_eq!(dev.summary["keyspaces"], serde_json::json!(["ks-1", "ks-2"]));
    let data_dir = dev.data_dir();
    assert!(data_dir.join("n1.log").is_file());
    dev.signal(Signal::TERM);
    assert_eq!(dev.process.wait().expect("it ends").code(), Some(0));
    all_end(&pids);
    assert!(!data_dir.exists(), "the temporary directory is left behind");
}

#[test]
fn a_crashed_store_is_reported_and_the_others_continue() {
    let mut dev = Dev::start(&[]);
    kill_process(dev.pid(1), Signal::KILL).expect("it runs");
    let line = dev.hear("died");
    assert!(line.contains("n2") && line.contains("SIGKILL") && line.contains("stays down"), "{line}");
    assert!(runs(dev.pid(0)) && runs(dev.pid(2)));
    dev.signal(Signal::INT);
    assert_eq!(dev.process.wait().expect("it ends").code(), Some(0));
}

/// The first store dies while `pontoon dev` creates keyspaces through it, and the other stores create the
/// rest.
#[test]
fn a_store_may_die_while_keyspaces_are_made() {
    let data = tempfile::tempdir().expect("a temporary directory");
    let home = data.path().to_owned();
    let killer = std::thread::spawn(move || {
        let began = Instant::now();
        let read = |name: &str| std::fs::read_to_string(home.join(name)).unwrap_or_default();
        // Wait until the first new keyspace has started an election on the store `n1`.
        while !read("n1.log").contains("leadership group=2 ") && began.elapsed() < PATIENCE {
            std::thread::sleep(Duration::from_millis(2));
        }
        let pid = read("n1.pid").trim().parse().ok().and_then(Pid::from_raw).expect("a pid");
        kill_process(pid, Signal::KILL).expect("it runs");
    });
    let mut dev = Dev::start(&["--keyspaces", "200", "--data-dir", data.path().to_str().expect("UTF-8")]);
    killer.join().expect("it was killed");
    dev.hear("n1 (pid");
    let endpoint = dev.summary["stores"][1]["client"].as_str().expect("an address").to_owned();
    let listed = Command::new(program())
        .args(["keyspace", "list", "--timeout", "60s", "--endpoints", &endpoint])
        .output()
        .expect("the binary runs");
    let listed =
        String::from_utf8_lossy(&listed.stdout).lines().filter(|line| line.starts_with("ks-")).count();
    assert_eq!((listed, dev.summary["keyspaces"].as_array().map(Vec::len)), (200, Some(200)));
    dev.signal(Signal::TERM);
    assert_eq!(dev.process.wait().expect("it ends").code(), Some(0));
}

#[test]
fn with_restart_a_dead_store_comes_back() {
    let mut dev = Dev::start(&["--restart"]);
    kill_process(dev.pid(0), Signal::KILL).expect("it runs");
    dev.hear("n1 (pid");
    let line = dev.hear("started again (pid");
    assert!(line.contains("n1"), "{line}");
    dev.signal(Signal::TERM);
    assert_eq!(dev.process.wait().expect("it ends").code(), Some(0));
}

#[test]
fn no_store_outlives_dev_even_if_dev_is_killed() {
    let data = tempfile::tempdir().expect("a temporary directory");
    let keep = |dir: &Path| dir.to_str().expect("UTF-8").to_owned();
    let mut dev = Dev::start(&["--data-dir", &keep(data.path())]);
    let pids = dev.pids();
    // Suspend one store. It cannot exit on its own, so the kernel has to kill it when its parent dies.
    kill_process(pids[2], Signal::STOP).expect("it runs");
    dev.signal(Signal::KILL);
    dev.process.wait().expect("it ends");
    all_end(&pids);
    assert!(data.path().join("n1").is_dir(), "data that were to be kept are gone");
}

#[test]
fn the_suggested_commands_work_after_the_suggested_kill() {
    let (ports, home) = (Ports::claim(), tempfile::tempdir().expect("a temporary directory"));
    let mut process = Command::new(program())
        .args(["dev", "--base-port", &ports.base.to_string(), "--data-dir"])
        .arg(home.path())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("the binary runs");
    let stdout = BufReader::new(process.stdout.take().expect("piped"));
    let stderr = BufReader::new(process.stderr.take().expect("piped"));
    let mut dev = Dev { _ports: ports, process, stderr, summary: Value::Null };
    let lines = stdout.lines().map(|line| line.expect("text")).take_while(|line| !line.starts_with("Ctrl-C"));
    let suggested: Vec<_> = lines.skip_while(|line| !line.starts_with("Try next")).collect();
    let run = |line: &str| {
        let mut shell = Command::new("sh");
        // A short benchmark.
        shell.envs([("PONTOON_DURATION", "100ms"), ("PONTOON_WARM_UP", "0s"), ("PONTOON_CLIENTS", "2")]);
        shell.args(["-c", line]).output().expect("sh runs")
    };
    assert!(run(suggested.iter().find(|line| line.starts_with("  kill ")).expect("a kill")).status.success());
    dev.hear("died");
    let name = program().rsplit('/').next().expect("a file name");
    let is_pontoon = |line: &&String| line.split_whitespace().next().is_some_and(|it| it.ends_with(name));
    let commands: Vec<_> = suggested.iter().filter(is_pontoon).collect();
    assert_eq!(commands.len(), 7, "{suggested:#?}");
    for line in commands {
        // The killed store may have been a leader.
        let began = Instant::now();
        loop {
            let output = run(line);
            let error = String::from_utf8_lossy(&output.stderr);
            if output.status.success() || error.contains("AlreadyExists") {
                break;
            }
            assert!(began.elapsed() < PATIENCE, "{line}: {error}");
            std::thread::sleep(Duration::from_millis(100));
        }
    }
}
