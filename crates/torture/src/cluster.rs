//! Starts, kills, stops and resumes the store processes.

use std::ffi::OsString;
use std::fs::OpenOptions;
use std::net::TcpListener;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use rustix::process::{Pid, Signal, kill_process, set_parent_process_death_signal};
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::process::{Child, Command};
use tokio::sync::watch;

use super::args::{ChildArguments, ClusterArguments};
use super::client::Connection;
use super::verify::Address;

/// The default number of stores.
pub(crate) const STORES: usize = 3;

/// The time limit for a store to start serving, and to exit.
const START_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Clone, Debug)]
enum Software {
    Pontoon(PathBuf),
    Etcd(PathBuf),
}

/// One store: its addresses, its directory, and its process while it has one.
#[derive(Debug)]
pub(crate) struct Store {
    pub(crate) name: String,
    /// The client address, `host:port`.
    pub(crate) client: String,
    pub(crate) peer: String,
    /// Additional flags for this store only.
    pub(crate) flags: Vec<String>,
    /// The data directory; by default it is next to the log file.
    pub(crate) data_dir: Option<PathBuf>,
    /// A named pipe that receives standard error instead of the log file.
    pub(crate) log_pipe: Option<PathBuf>,
    process: Option<Child>,
    stopped: bool,
    /// The store is not an initial member, and starts with `--join`.
    joins: bool,
    /// Becomes true when the store prints its `ready` line.
    ready: watch::Receiver<bool>,
}

/// The stores on this machine. Dropping the cluster kills them.
#[derive(Debug)]
pub(crate) struct Cluster {
    software: Software,
    election_timeout: Duration,
    store_flags: Vec<String>,
    first_port: Option<u16>,
    /// A command prefix for each store, such as `prlimit` or `setpriv` with their arguments.
    pub(crate) through: Vec<String>,
    dir: PathBuf,
    /// Removes the cluster's temporary directory on drop, unless `keep` was called.
    temporary: Option<tempfile::TempDir>,
    pub(crate) stores: Vec<Store>,
}

/// Replaces this process with the program in `child`, and returns only if that fails. The kernel kills the
/// program when the thread that spawned this process ends.
pub(crate) fn become_child(child: &ChildArguments) -> std::io::Error {
    if let Err(error) = set_parent_process_death_signal(Some(Signal::KILL)) {
        return error.into();
    }
    std::process::Command::new(&child.program).args(&child.arguments).exec()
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
            (None, None) => Software::Pontoon(std::env::current_exe()?.with_file_name("pontoon")),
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
        let mut ports =
            free_ports(arguments.first_port, stores * 2)?.into_iter().map(|port| format!("127.0.0.1:{port}"));
        let stores = (1..=stores)
            .map(|number| {
                Some(Store {
                    name: format!("n{number}"),
                    client: ports.next()?,
                    peer: ports.next()?,
                    flags: Vec::new(),
                    data_dir: None,
                    log_pipe: None,
                    process: None,
                    stopped: false,
                    joins: false,
                    ready: watch::channel(false).1,
                })
            })
            .collect::<Option<Vec<_>>>()
            .context("too few ports")?;
        let election_timeout = Duration::from_millis(arguments.election_timeout_ms);
        let store_flags = arguments.store_flag.clone();
        let (first_port, through) = (arguments.first_port, Vec::new());
        let mut cluster =
            Self { software, election_timeout, store_flags, first_port, through, dir, temporary, stores };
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
        self.stores.iter().map(|store| store.client.clone()).collect()
    }

    pub(crate) fn addresses(&self) -> Vec<Address> {
        let address = |store: &Store| Address { name: store.name.clone(), client: store.client.clone() };
        self.stores.iter().map(address).collect()
    }

    pub(crate) fn pid(&self, index: usize) -> Option<u32> {
        self.stores[index].process.as_ref().and_then(Child::id)
    }

    /// The initial members. They precede the stores that joined later.
    fn founders(&self) -> &[Store] {
        let joined = self.stores.iter().position(|store| store.joins).unwrap_or(self.stores.len());
        &self.stores[..joined]
    }

    pub(crate) fn data_dir(&self, index: usize) -> PathBuf {
        let store = &self.stores[index];
        store.data_dir.clone().unwrap_or_else(|| self.dir.join(&store.name))
    }

    fn flags(&self, index: usize) -> Vec<String> {
        let store = &self.stores[index];
        let data = self.data_dir(index).display().to_string();
        let all = |scheme: &str| {
            let peer = |store: &Store| format!("{}={scheme}{}", store.name, store.peer);
            self.founders().iter().map(peer).collect::<Vec<_>>().join(",")
        };
        let millis = self.election_timeout.as_millis();
        let flags: Vec<(&str, String)> = match self.software {
            Software::Pontoon(_) => vec![
                if store.joins {
                    ("--join", self.founders().iter().map(|s| s.peer.as_str()).collect::<Vec<_>>().join(","))
                } else {
                    ("--initial-cluster", all(""))
                },
                ("--data-dir", data),
                ("--name", store.name.clone()),
                ("--listen-client", store.client.clone()),
                ("--listen-peer", store.peer.clone()),
                ("--advertise-peer", store.peer.clone()),
                ("--election-timeout", format!("{millis}ms")),
            ],
            Software::Etcd(_) => vec![
                ("--data-dir", data),
                ("--name", store.name.clone()),
                ("--listen-client-urls", format!("http://{}", store.client)),
                ("--advertise-client-urls", format!("http://{}", store.client)),
                ("--listen-peer-urls", format!("http://{}", store.peer)),
                ("--initial-advertise-peer-urls", format!("http://{}", store.peer)),
                ("--initial-cluster", all("http://")),
                ("--initial-cluster-token", "torture".to_owned()),
                ("--election-timeout", millis.to_string()),
                ("--heartbeat-interval", (millis / 10).max(1).to_string()),
                ("--logger", "zap".to_owned()),
            ],
        };
        let subcommand = matches!(self.software, Software::Pontoon(_)).then(|| "serve".to_owned());
        subcommand
            .into_iter()
            .chain(flags.into_iter().flat_map(|(name, value)| [name.to_owned(), value]))
            .chain(self.store_flags.iter().chain(&store.flags).cloned())
            .collect()
    }

    /// Starts the process of a store; does not wait for it.
    pub(crate) fn spawn(&mut self, index: usize) -> anyhow::Result<()> {
        let log = self.stores[index].log_pipe.clone().unwrap_or_else(|| self.log(index));
        let log = OpenOptions::new()
            .create(true)
            .append(true)
            .open(&log)
            .with_context(|| format!("opening {}", log.display()))?;
        let program = self.program().as_os_str().to_owned();
        let mut words = self.through.iter().map(OsString::from).chain([program]);
        let mut process = Command::new(std::env::current_exe()?)
            .arg("child")
            .args(words.next())
            .arg("--")
            .args(words)
            .args(self.flags(index))
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(log)
            .kill_on_drop(true)
            .spawn()
            .with_context(|| format!("starting {}", self.program().display()))?;
        let (ready, receiver) = watch::channel(false);
        if let Some(stdout) = process.stdout.take() {
            // Read the store's standard output until EOF, so that the store never blocks on a full pipe.
            tokio::spawn(async move {
                let mut lines = BufReader::new(stdout).lines();
                while let Ok(Some(line)) = lines.next_line().await {
                    if line.starts_with("ready ") {
                        ready.send_replace(true);
                    }
                }
            });
        }
        let store = &mut self.stores[index];
        store.process = Some(process);
        store.stopped = false;
        store.ready = receiver;
        Ok(())
    }

    /// Adds a store that joins the cluster when it is spawned. Returns its index.
    pub(crate) fn add_joining(&mut self) -> anyhow::Result<usize> {
        let ports = free_ports(self.first_port, 2)?;
        let [client, peer] = [0, 1].map(|n| format!("127.0.0.1:{}", ports[n]));
        let index = self.stores.len();
        let ready = watch::channel(false).1;
        let name = format!("n{}", index + 1);
        let flags = Vec::new();
        self.stores.push(Store {
            name,
            client,
            peer,
            process: None,
            stopped: false,
            joins: true,
            flags,
            data_dir: None,
            log_pipe: None,
            ready,
        });
        Ok(index)
    }

    /// The file that receives the store's standard error.
    pub(crate) fn log(&self, index: usize) -> PathBuf {
        self.dir.join(format!("{}.log", self.stores[index].name))
    }

    fn signal(&self, index: usize, signal: Signal) -> anyhow::Result<()> {
        let name = &self.stores[index].name;
        let pid = self.pid(index).with_context(|| format!("{name} has no process"))?;
        let pid = i32::try_from(pid).ok().and_then(Pid::from_raw).context("a process id is positive")?;
        kill_process(pid, signal).with_context(|| format!("signal {signal:?} to {name}"))
    }

    /// Sets the binary for stores that are started from now on.
    pub(crate) fn set_program(&mut self, program: &Path) {
        self.software = Software::Pontoon(program.to_owned());
    }

    /// Sends SIGTERM, and waits for a successful exit.
    pub(crate) async fn terminate(&mut self, index: usize) -> anyhow::Result<()> {
        self.signal(index, Signal::TERM)?;
        let name = self.stores[index].name.clone();
        let mut process =
            self.stores[index].process.take().with_context(|| format!("{name} has no process"))?;
        let status = tokio::time::timeout(START_TIMEOUT, process.wait())
            .await
            .with_context(|| format!("{name} did not exit after SIGTERM"))??;
        if !status.success() {
            self.keep();
            bail!("{name} exited with {status} after SIGTERM; {}", tail(&self.log(index)));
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
            if let Some(mut process) = self.stores[index].process.take() {
                process.wait().await?;
            }
        }
        Ok(())
    }

    /// Suspends a store with SIGSTOP.
    pub(crate) fn stop(&mut self, index: usize) -> anyhow::Result<()> {
        self.signal(index, Signal::STOP)?;
        self.stores[index].stopped = true;
        Ok(())
    }

    /// Resumes a suspended store with SIGCONT.
    pub(crate) fn resume(&mut self, index: usize) -> anyhow::Result<()> {
        self.signal(index, Signal::CONT)?;
        self.stores[index].stopped = false;
        Ok(())
    }

    /// The stores that have exited by themselves, with their exit statuses.
    pub(crate) fn deaths(&mut self) -> Vec<(usize, String)> {
        let mut deaths = Vec::new();
        for (index, store) in self.stores.iter_mut().enumerate() {
            if let Some(process) = &mut store.process
                && let Ok(Some(status)) = process.try_wait()
            {
                store.process = None;
                deaths.push((index, status.to_string()));
            }
        }
        deaths
    }

    /// Resumes stopped stores, restarts dead ones, and waits until all serve clients.
    pub(crate) async fn all_up(&mut self) -> anyhow::Result<()> {
        for index in 0..self.founders().len() {
            if self.stores[index].process.is_none() {
                self.spawn(index)?;
            } else if self.stores[index].stopped {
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
            let says = matches!(self.software, Software::Etcd(_)) || *self.stores[index].ready.borrow();
            if says && serves(&self.stores[index].client).await {
                return Ok(());
            }
            let death = self.deaths().into_iter().find(|&(dead, _)| dead == index);
            let log = self.log(index);
            if let Some((_, status)) = death {
                self.keep();
                bail!("{} exited during start-up: {status}; {}", self.stores[index].name, tail(&log));
            }
            if Instant::now() > until {
                self.keep();
                let what = if says { "serves no read" } else { "has not printed its ready line" };
                bail!("{} {what} after {START_TIMEOUT:?}; {}", self.stores[index].name, tail(&log));
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
}

async fn serves(address: &str) -> bool {
    let Ok(mut connection) = Connection::open(address, Duration::from_secs(2)).await else { return false };
    connection.get(None, b"ready?".to_vec(), false).await.is_ok()
}

/// The last lines of a log, for an error message.
pub(crate) fn tail(log: &Path) -> String {
    let text = std::fs::read_to_string(log).unwrap_or_default();
    let lines: Vec<&str> = text.lines().collect();
    let last = lines[lines.len().saturating_sub(5)..].join("\n  ");
    format!("the end of {}:\n  {last}", log.display())
}

/// Returns free ports from `first` on, or reserved ones if it is `None`.
fn free_ports(first: Option<u16>, count: usize) -> anyhow::Result<Vec<u16>> {
    let Some(first) = first else { return Ok(crate::ports::free_ports(count)) };
    let ports: Vec<u16> =
        (first..32_000).filter(|&port| TcpListener::bind(("127.0.0.1", port)).is_ok()).take(count).collect();
    if ports.len() < count {
        bail!("no free ports on 127.0.0.1 between {first} and 32000");
    }
    Ok(ports)
}
