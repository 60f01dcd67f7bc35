//! One server of a test cluster: its addresses, its files, and its process while it has one.

use std::fs::{self, File};
use std::io::{self, BufRead as _, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};
use std::sync::{Arc, OnceLock};
use std::thread;
use std::time::Duration;

use rustix::process::Signal;

use super::ports::free_ports;
use super::process::{Process, poll};

/// A Pontoon store or an etcd member on 127.0.0.1. Dropping it kills its process.
#[derive(Debug)]
pub struct Server {
    /// The name in `--name` and `--initial-cluster`.
    pub name: String,
    /// The client port.
    pub client: u16,
    /// The peer port.
    pub peer: u16,
    /// The data directory.
    pub data_dir: PathBuf,
    /// The file to which each run appends its standard error.
    pub log: PathBuf,
    /// A named pipe that receives the standard error instead.
    pub log_pipe: Option<PathBuf>,
    /// Further flags for this server only. They follow all others.
    pub flags: Vec<String>,
    /// Whether the server joins a running cluster, and so is not one of its initial members.
    pub joins: bool,
    process: Option<Process>,
    /// The first line of the process's standard output; empty if it closed that without one.
    first_line: Arc<OnceLock<String>>,
}

/// Returns the value of `--initial-cluster`. `scheme` precedes each address, for example `http://`.
pub fn initial_cluster(servers: &[Server], scheme: &str) -> String {
    let founders = servers.iter().filter(|server| !server.joins);
    founders.map(|it| format!("{}={scheme}{}", it.name, it.peer_address())).collect::<Vec<_>>().join(",")
}

impl Server {
    /// Prepares the server with this index, on free ports and with its files in `dir`. The first is named `n1`.
    pub fn new(dir: &Path, index: usize) -> Self {
        let ports = free_ports(2);
        Self::on_ports(dir, index, ports[0], ports[1])
    }

    /// Like [`Self::new`], on the given ports.
    pub fn on_ports(dir: &Path, index: usize, client: u16, peer: u16) -> Self {
        let name = format!("n{}", index + 1);
        Self {
            client,
            peer,
            data_dir: dir.join(&name),
            log: dir.join(format!("{name}.log")),
            log_pipe: None,
            flags: Vec::new(),
            joins: false,
            process: None,
            first_line: Arc::default(),
            name,
        }
    }

    /// Returns `host:port` of the client listener.
    pub fn client_address(&self) -> String {
        format!("127.0.0.1:{}", self.client)
    }

    /// Returns `host:port` of the peer listener.
    pub fn peer_address(&self) -> String {
        format!("127.0.0.1:{}", self.peer)
    }

    /// Returns the flags of `pontoon serve` for the data directory and the listeners.
    pub fn pontoon_flags(&self) -> [String; 3] {
        [
            format!("--data-dir={}", self.data_dir.display()),
            format!("--listen-client={}", self.client_address()),
            format!("--listen-peer={}", self.peer_address()),
        ]
    }

    /// Returns the flags that `etcd` shares with `etcdctl snapshot restore`, for a member of `cluster`.
    pub fn etcd_identity(&self, cluster: &[Self]) -> [String; 4] {
        [
            format!("--name={}", self.name),
            format!("--data-dir={}", self.data_dir.display()),
            format!("--initial-cluster={}", initial_cluster(cluster, "http://")),
            format!("--initial-advertise-peer-urls=http://{}", self.peer_address()),
        ]
    }

    /// Returns etcd's flags for the listeners.
    pub fn etcd_listeners(&self) -> [String; 3] {
        [
            format!("--listen-client-urls=http://{}", self.client_address()),
            format!("--advertise-client-urls=http://{}", self.client_address()),
            format!("--listen-peer-urls=http://{}", self.peer_address()),
        ]
    }

    /// Starts `command`, followed by [`Self::flags`], as this server. Does not wait for it.
    pub fn spawn(&mut self, command: &mut Command) -> io::Result<()> {
        if self.process.is_some() {
            return Err(io::Error::other(format!("{} has a process already", self.name)));
        }
        let log =
            File::options().create(true).append(true).open(self.log_pipe.as_ref().unwrap_or(&self.log))?;
        command.args(&self.flags).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(log);
        let process = self.process.insert(Process::spawn(command)?);
        let mut stdout = BufReader::new(process.take_stdout().expect("it is piped"));
        self.first_line = Arc::default();
        let first_line = Arc::clone(&self.first_line);
        thread::spawn(move || {
            let mut line = String::new();
            let _ = stdout.read_line(&mut line);
            first_line.get_or_init(|| line);
            // The server must not block on a full pipe.
            io::copy(&mut stdout, &mut io::sink())
        });
        Ok(())
    }

    /// Returns whether the store has printed its `ready` line.
    pub fn is_ready(&self) -> bool {
        let start = format!("ready name={} store=", self.name);
        self.first_line.get().is_some_and(|line| line.starts_with(&start) && line.ends_with('\n'))
    }

    /// Blocks until the store has printed its `ready` line. The error includes the store's log.
    pub fn wait_ready(&self, timeout: Duration) -> io::Result<()> {
        let line = poll(timeout, || self.first_line.get());
        if self.is_ready() {
            return Ok(());
        }
        Err(io::Error::other(format!("{} printed {line:?}; its log:\n{}", self.name, self.read_log())))
    }

    /// Returns the process id, until the process is killed or its exit is reported.
    pub fn pid(&self) -> Option<u32> {
        self.process.as_ref().map(Process::id)
    }

    /// Sends a signal to the process.
    pub fn signal(&self, signal: Signal) -> io::Result<()> {
        self.process.as_ref().ok_or_else(|| self.no_process())?.signal(signal)
    }

    /// Kills the process, if there is one, and blocks until it has exited.
    pub fn kill(&mut self) {
        self.process = None;
    }

    /// Returns the status of a process that has exited. The server keeps that process.
    pub fn exit_status(&mut self) -> Option<ExitStatus> {
        self.process.as_mut()?.exit_status()
    }

    /// If the process has exited, forgets it and returns its status.
    pub fn take_exit(&mut self) -> Option<ExitStatus> {
        let status = self.exit_status()?;
        self.process = None;
        Some(status)
    }

    /// Blocks until the process exits. The error includes the server's log.
    pub fn wait_exit(&mut self, timeout: Duration) -> io::Result<ExitStatus> {
        if self.process.is_none() {
            return Err(self.no_process());
        }
        poll(timeout, || self.take_exit()).ok_or_else(|| {
            io::Error::other(format!("{} does not exit; its log:\n{}", self.name, self.read_log()))
        })
    }

    /// Takes the process, for a caller that waits for its exit elsewhere.
    pub fn take_process(&mut self) -> io::Result<Process> {
        self.process.take().ok_or_else(|| self.no_process())
    }

    fn no_process(&self) -> io::Error {
        io::Error::other(format!("{} has no process", self.name))
    }

    /// Returns the log of all runs so far.
    pub fn read_log(&self) -> String {
        String::from_utf8_lossy(&fs::read(&self.log).unwrap_or_default()).into_owned()
    }

    /// Returns the last `lines` of the log, for an error message.
    pub fn log_tail(&self, lines: usize) -> String {
        let text = self.read_log();
        let all: Vec<_> = text.lines().collect();
        format!(
            "the end of {}:\n  {}",
            self.log.display(),
            all[all.len().saturating_sub(lines)..].join("\n  ")
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(60);

    fn spawn(server: &mut Server, script: &str) -> io::Result<()> {
        server.spawn(Command::new("sh").args(["-c", script]))
    }

    #[test]
    fn each_run_has_its_own_ready_line_and_all_share_the_log() {
        let dir = tempfile::tempdir().unwrap();
        let mut server = Server::new(dir.path(), 0);
        spawn(&mut server, "echo first >&2; echo ready name=n1 store=1; exec sleep 600").unwrap();
        server.wait_ready(TIMEOUT).unwrap();
        assert!(spawn(&mut server, "true").is_err(), "it has a process");
        server.kill();

        spawn(&mut server, "echo second >&2; exit 2").unwrap();
        let error = server.wait_ready(TIMEOUT).unwrap_err().to_string();
        assert!(error.ends_with("first\nsecond\n"), "{error}");
        assert_eq!(server.wait_exit(TIMEOUT).unwrap().code(), Some(2));
        assert_eq!(server.pid(), None);
    }
}
