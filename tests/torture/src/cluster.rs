//! Starts, kills, stops and resumes the store processes.

use std::net::TcpListener;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus};
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use pontoon_harness::{Process, Server, Signal, initial_cluster};

use super::args::{ChildArguments, ClusterArguments};
use super::client::Connection;
use super::verify::Address;

/// The default number of stores.
pub(crate) const STORES: usize = 3;

/// The time limit for a store to start serving, and to exit.
const START_TIMEOUT: Duration = Duration::from_secs(60);
/// The lines of a store's log that an error message quotes.
pub(crate) const TAIL_LINES: usize = 5;

#[derive(Clone, Debug)]
enum Software {
    Pontoon(PathBuf),
    Etcd(PathBuf),
}

/// The stores on this machine. Dropping the cluster kills them.
#[derive(Debug)]
pub(crate) struct Cluster {
    /// The first field, so that the processes end before their directory is removed.
    pub(crate) stores: Vec<Server>,
    software: Software,
    election_timeout: Duration,
    store_flags: Vec<String>,
    first_port: Option<u16>,
    /// A command prefix for each store, such as `prlimit` or `setpriv` with their arguments.
    pub(crate) through: Vec<String>,
    dir: PathBuf,
    /// Removes the cluster's temporary directory on drop, unless `keep` was called.
    temporary: Option<tempfile::TempDir>,
}

/// Replaces this process with the program in `child`, and returns only if that fails. The kernel kills the
/// program when the thread that spawned this process ends.
pub(crate) fn become_child(child: &ChildArguments) -> std::io::Error {
    if let Err(error) = pontoon_platform::internal::die_with_parent() {
        return error;
    }
    Command::new(&child.program).args(&child.arguments).exec()
}

/// Returns the path of the `pontoon` that was built with this program.
pub(crate) fn built_server() -> std::io::Result<PathBuf> {
    Ok(std::env::current_exe()?.with_file_name("pontoon"))
}

/// Returns a command for `program`, whose process dies with this one.
pub(crate) fn child_command(program: impl AsRef<std::ffi::OsStr>) -> std::io::Result<Command> {
    let mut command = Command::new(std::env::current_exe()?);
    command.arg("child").arg(program).arg("--");
    Ok(command)
}

/// Waits for a process to exit. Returns `None` and kills it if it still runs after `timeout`.
pub(crate) async fn exit_of(mut process: Process, timeout: Duration) -> Option<ExitStatus> {
    let deadline = Instant::now() + timeout;
    while process.exit_status().is_none() && Instant::now() < deadline {
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
    process.exit_status()
}

impl Cluster {
    /// Starts a new cluster and waits until each store serves clients.
    pub(crate) async fn start(arguments: &ClusterArguments) -> anyhow::Result<Self> {
        let mut cluster = Self::prepare(arguments)?;
        cluster.launch().await?;
        Ok(cluster)
    }

    /// A new cluster whose stores do not run yet.
    pub(crate) fn prepare(arguments: &ClusterArguments) -> anyhow::Result<Self> {
        Self::prepare_of(arguments, STORES)
    }

    /// Like [`Self::prepare`], with `stores` stores.
    pub(crate) fn prepare_of(arguments: &ClusterArguments, stores: usize) -> anyhow::Result<Self> {
        let software = match (&arguments.etcd, &arguments.pontoon) {
            (Some(etcd), _) => Software::Etcd(etcd.clone()),
            (None, Some(pontoon)) => Software::Pontoon(pontoon.clone()),
            (None, None) => Software::Pontoon(built_server()?),
        };
        let (Software::Pontoon(program) | Software::Etcd(program)) = &software;
        if !program.exists() {
            bail!("there is no {}; name the binary with --pontoon or --etcd", program.display());
        }
        let (dir, temporary) = match &arguments.dir {
            Some(dir) => {
                std::fs::create_dir_all(dir).with_context(|| format!("creating {}", dir.display()))?;
                if std::fs::read_dir(dir)?.next().is_some() {
                    bail!("{} is not empty; name a new directory with --dir", dir.display());
                }
                (dir.clone(), None)
            }
            None => {
                let temporary = tempfile::Builder::new().prefix("pontoon-torture-").tempdir()?;
                (temporary.path().to_owned(), Some(temporary))
            }
        };
        let ports = free_ports(arguments.first_port, stores * 2)?;
        let stores = (0..stores).map(|n| Server::on_ports(&dir, n, ports[2 * n], ports[2 * n + 1])).collect();
        let election_timeout = Duration::from_millis(arguments.election_timeout_ms);
        let store_flags = arguments.store_flag.clone();
        let (first_port, through) = (arguments.first_port, Vec::new());
        let mut cluster =
            Self { stores, software, election_timeout, store_flags, first_port, through, dir, temporary };
        if arguments.keep {
            cluster.keep();
        }
        Ok(cluster)
    }

    /// Starts all stores and waits until each serves clients.
    pub(crate) async fn launch(&mut self) -> anyhow::Result<()> {
        for index in 0..self.founders().len() {
            self.spawn(index)?;
        }
        self.wait_serving().await
    }

    /// Adds flags for every store.
    pub(crate) fn add_flags(&mut self, flags: impl IntoIterator<Item = String>) {
        self.store_flags.extend(flags);
    }

    /// `pontoon` or `etcd`.
    pub(crate) fn software(&self) -> &'static str {
        match self.software {
            Software::Pontoon(_) => "pontoon",
            Software::Etcd(_) => "etcd",
        }
    }

    /// The binary of the stores.
    pub(crate) fn program(&self) -> &Path {
        let (Software::Pontoon(program) | Software::Etcd(program)) = &self.software;
        program
    }

    pub(crate) fn election_timeout(&self) -> Duration {
        self.election_timeout
    }

    /// The directory that holds the stores' data and logs, and the history of client operations.
    pub(crate) fn dir(&self) -> &Path {
        &self.dir
    }

    /// Keeps the directory with the stores' data and logs after the cluster is dropped.
    pub(crate) fn keep(&mut self) {
        if let Some(temporary) = self.temporary.take() {
            self.dir = temporary.keep();
        }
    }

    pub(crate) fn clients(&self) -> Vec<String> {
        self.stores.iter().map(Server::client_address).collect()
    }

    pub(crate) fn addresses(&self) -> Vec<Address> {
        let address = |store: &Server| Address { name: store.name.clone(), client: store.client_address() };
        self.stores.iter().map(address).collect()
    }

    pub(crate) fn pid(&self, index: usize) -> Option<u32> {
        self.stores[index].pid()
    }

    /// The initial members. They precede the stores that joined later.
    fn founders(&self) -> &[Server] {
        let joined = self.stores.iter().position(|store| store.joins).unwrap_or(self.stores.len());
        &self.stores[..joined]
    }

    pub(crate) fn data_dir(&self, index: usize) -> PathBuf {
        self.stores[index].data_dir.clone()
    }

    /// Starts the process of a store; does not wait for it.
    pub(crate) fn spawn(&mut self, index: usize) -> anyhow::Result<()> {
        let mut command = match self.through.split_first() {
            Some((first, words)) => {
                let mut command = child_command(first)?;
                command.args(words).arg(self.program());
                command
            }
            None => child_command(self.program())?,
        };
        let (store, millis) = (&self.stores[index], self.election_timeout.as_millis());
        match self.software {
            Software::Pontoon(_) => command.arg("serve").args(store.pontoon_flags()).args([
                if store.joins {
                    let peers: Vec<_> = self.founders().iter().map(Server::peer_address).collect();
                    format!("--join={}", peers.join(","))
                } else {
                    format!("--initial-cluster={}", initial_cluster(&self.stores, ""))
                },
                format!("--name={}", store.name),
                format!("--advertise-peer={}", store.peer_address()),
                format!("--election-timeout={millis}ms"),
            ]),
            Software::Etcd(_) => {
                command.args(store.etcd_identity(&self.stores)).args(store.etcd_listeners()).args([
                    "--initial-cluster-token=torture".to_owned(),
                    format!("--election-timeout={millis}"),
                    format!("--heartbeat-interval={}", (millis / 10).max(1)),
                    "--logger=zap".to_owned(),
                ])
            }
        };
        let spawned = self.stores[index].spawn(command.args(&self.store_flags));
        spawned.with_context(|| format!("starting {}", self.program().display()))
    }

    /// Adds a store that joins the cluster when it is spawned. Returns its index.
    pub(crate) fn add_joining(&mut self) -> anyhow::Result<usize> {
        let (ports, index) = (free_ports(self.first_port, 2)?, self.stores.len());
        let mut store = Server::on_ports(&self.dir, index, ports[0], ports[1]);
        store.joins = true;
        self.stores.push(store);
        Ok(index)
    }

    /// The file that receives the store's standard error.
    pub(crate) fn log(&self, index: usize) -> PathBuf {
        self.stores[index].log.clone()
    }

    /// The last lines of a store's log, for an error message.
    pub(crate) fn tail(&self, index: usize) -> String {
        self.stores[index].log_tail(TAIL_LINES)
    }

    fn signal(&self, index: usize, signal: Signal) -> anyhow::Result<()> {
        let store = &self.stores[index];
        store.signal(signal).with_context(|| format!("signal {signal:?} to {}", store.name))
    }

    async fn wait_exit(&mut self, index: usize) -> anyhow::Result<ExitStatus> {
        let status = exit_of(self.stores[index].take_process()?, START_TIMEOUT).await;
        status.with_context(|| format!("{} did not exit within {START_TIMEOUT:?}", self.stores[index].name))
    }

    pub(crate) fn is_pontoon(&self) -> bool {
        matches!(self.software, Software::Pontoon(_))
    }

    /// Sets the binary for stores that are started from now on.
    pub(crate) fn set_program(&mut self, program: &Path) {
        self.software = Software::Pontoon(program.to_owned());
    }

    /// Sends SIGTERM, and waits for a successful exit.
    pub(crate) async fn terminate(&mut self, index: usize) -> anyhow::Result<()> {
        self.signal(index, Signal::TERM)?;
        let status = self.wait_exit(index).await?;
        if !status.success() {
            self.keep();
            bail!("{} exited with {status} after SIGTERM; {}", self.stores[index].name, self.tail(index));
        }
        Ok(())
    }

    /// Kills a store with SIGKILL, and waits for it to exit.
    pub(crate) async fn kill(&mut self, index: usize) -> anyhow::Result<()> {
        self.kill_all(&[index]).await
    }

    /// Sends SIGKILL without waiting for the exit.
    pub(crate) fn signal_kill(&self, index: usize) -> anyhow::Result<()> {
        self.signal(index, Signal::KILL)
    }

    /// Kills several stores at once, and waits for them to exit.
    pub(crate) async fn kill_all(&mut self, indexes: &[usize]) -> anyhow::Result<()> {
        for &index in indexes {
            self.signal(index, Signal::KILL)?;
        }
        for &index in indexes {
            self.wait_exit(index).await?;
        }
        Ok(())
    }

    /// Suspends a store with SIGSTOP.
    pub(crate) fn stop(&self, index: usize) -> anyhow::Result<()> {
        self.signal(index, Signal::STOP)
    }

    /// Resumes a suspended store with SIGCONT.
    pub(crate) fn resume(&self, index: usize) -> anyhow::Result<()> {
        self.signal(index, Signal::CONT)
    }

    /// The stores that have exited by themselves, with their exit statuses.
    pub(crate) fn deaths(&mut self) -> Vec<(usize, String)> {
        let exits = self.stores.iter_mut().map(Server::take_exit).enumerate();
        exits.filter_map(|(index, status)| Some((index, status?.to_string()))).collect()
    }

    /// Resumes stopped stores, restarts dead ones, and waits until all serve clients.
    pub(crate) async fn all_up(&mut self) -> anyhow::Result<()> {
        for index in 0..self.founders().len() {
            if self.pid(index).is_none() {
                self.spawn(index)?;
            } else {
                self.resume(index)?;
            }
        }
        self.wait_serving().await
    }

    /// Calls [`Self::wait_store`] for each initial member.
    pub(crate) async fn wait_serving(&mut self) -> anyhow::Result<()> {
        for index in 0..self.founders().len() {
            self.wait_store(index).await?;
        }
        Ok(())
    }

    /// Waits until a store has printed its `ready` line and serves a linearizable read.
    pub(crate) async fn wait_store(&mut self, index: usize) -> anyhow::Result<()> {
        let until = Instant::now() + START_TIMEOUT;
        loop {
            let says = matches!(self.software, Software::Etcd(_)) || self.stores[index].is_ready();
            if says && serves(&self.stores[index].client_address()).await {
                return Ok(());
            }
            let death = self.deaths().into_iter().find(|&(dead, _)| dead == index);
            if let Some((_, status)) = death {
                self.keep();
                bail!("{} exited during start-up: {status}; {}", self.stores[index].name, self.tail(index));
            }
            if Instant::now() > until {
                self.keep();
                let what = if says { "serves no read" } else { "has not printed its ready line" };
                bail!("{} {what} after {START_TIMEOUT:?}; {}", self.stores[index].name, self.tail(index));
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
}

async fn serves(address: &str) -> bool {
    let Ok(mut connection) = Connection::open(address, Duration::from_secs(2)).await else { return false };
    connection.get(None, b"ready?".to_vec(), false).await.is_ok()
}

/// Returns free ports from `first` on, or reserved ones if it is `None`.
fn free_ports(first: Option<u16>, count: usize) -> anyhow::Result<Vec<u16>> {
    let Some(first) = first else { return Ok(pontoon_harness::free_ports(count)) };
    let ports: Vec<u16> =
        (first..32_000).filter(|&port| TcpListener::bind(("127.0.0.1", port)).is_ok()).take(count).collect();
    if ports.len() < count {
        bail!("no free ports on 127.0.0.1 between {first} and 32000");
    }
    Ok(ports)
}
