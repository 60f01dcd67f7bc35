//! Resource exhaustion: takes a resource from a running store, and returns it later.
//!
//! Limits and permissions do not apply to root, so under root the stores run as an ordinary user.

mod disk;

use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt as _, chown};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::net::unix::pipe;
use tokio::process::Command;
use tokio::sync::watch;

use self::disk::Disk;
use super::args::Fault;
use super::cluster::Cluster;
use super::random::SplitMix64;

/// The stores' limit of open files. It is low enough for this program to take all of a store's connection
/// slots, which are about half of the limit.
const OPEN_FILES_MAX: &str = "512";
/// The free space that the full-disk fault leaves: less than a store's reserve, and more than the store
/// writes before it notices.
const FULL_DISK_FREE_BYTES: u64 = 40 << 20;
/// The number of idle connections that exhaust a store's connection slots. It exceeds what a store accepts
/// under the file limit `OPEN_FILES_MAX`.
const IDLE_CONNECTIONS: usize = 300;
/// The arbitrary unprivileged user and group id under which the stores run if this program runs as root.
const USER: u32 = 65_531;

/// The state of the reader of a store's standard error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Reader {
    Reads,
    /// The pipe for the store's standard error is open, but is not read.
    Stopped,
    /// The pipe for the store's standard error is closed.
    Gone,
}

/// The action that ends a fault.
#[derive(Debug)]
enum End {
    /// Restore a soft limit, given in the syntax of `prlimit`.
    Limit { process: u32, limit: String },
    /// Close the idle client connections that this program has opened to a store.
    Clients,
    /// Resume reading a store's standard error.
    Reader(usize),
    /// Make a directory writable again.
    Directory(PathBuf),
    /// Remove the file that fills a disk.
    Ballast(PathBuf),
    /// Restart a store.
    Start(usize),
}

/// Injects resource exhaustion into one store at a time.
#[derive(Debug)]
pub(crate) struct ResourceFaults {
    readers: Vec<watch::Sender<Reader>>,
    /// A disk for each store, if full disks are among the faults.
    disks: Vec<Disk>,
    idle: Vec<TcpStream>,
    /// The one store whose files get corrupted. It is always the same store, so that the others can repair
    /// it.
    damaged: Option<usize>,
    ends: Vec<End>,
}

fn is_root() -> bool {
    rustix::process::geteuid().is_root()
}

impl ResourceFaults {
    /// Configures the stores to run as an ordinary user, with a low file limit, a pipe for their logs, and separate disks
    /// if needed. Call it before they start.
    pub(crate) fn prepare(cluster: &mut Cluster, faults: &[Fault]) -> anyhow::Result<Self> {
        cluster.through = ["prlimit", &format!("--nofile={OPEN_FILES_MAX}")].map(str::to_owned).to_vec();
        if is_root() {
            // Changing the user clears the signal that kills a store when this program dies, so `--pdeathsig`
            // sets it again.
            let become_user =
                format!("setpriv --reuid={USER} --regid={USER} --clear-groups --pdeathsig KILL --");
            cluster.through.extend(become_user.split(' ').map(str::to_owned));
            fs::set_permissions(cluster.dir(), Permissions::from_mode(0o755))?;
            // Copy the binary, because the unprivileged user may lack access to its directory.
            let program = cluster.dir().join("pontoon");
            fs::copy(cluster.program(), &program).context("copying the binary")?;
            cluster.set_program(&program);
        }
        let (mut readers, mut disks) = (Vec::new(), Vec::new());
        for index in 0..cluster.stores.len() {
            let has_disk = faults.contains(&Fault::Room);
            if has_disk {
                disks.push(Disk::under(cluster, index)?);
            }
            if is_root() {
                let data = cluster.data_dir(index);
                if !has_disk {
                    fs::create_dir(&data)?;
                }
                chown(&data, Some(USER), Some(USER))?;
            }
            let fifo = cluster.dir().join(format!("{}.stderr", cluster.stores[index].name));
            ensure!(
                std::process::Command::new("mkfifo").arg(&fifo).status()?.success(),
                "cannot create a named pipe"
            );
            let (reader, task) = watch::channel(Reader::Reads);
            let (pipe, log) = (open(&fifo)?, cluster.log(index));
            cluster.stores[index].log_pipe = Some(fifo.clone());
            tokio::spawn(async move {
                if let Err(error) = take_log(pipe, &fifo, &log, task).await {
                    eprintln!("pontoon-torture: {}: {error}", log.display());
                }
            });
            readers.push(reader);
        }
        Ok(Self { readers, disks, idle: Vec::new(), damaged: None, ends: Vec::new() })
    }

    /// Starts a fault that lasts until `end` is called, and returns its description.
    pub(crate) async fn begin(
        &mut self,
        cluster: &mut Cluster,
        index: usize,
        loss: Fault,
        mut random: SplitMix64,
    ) -> anyhow::Result<String> {
        let name = cluster.stores[index].name.clone();
        let client = cluster.stores[index].client_address();
        // The store may still be recovering from the previous fault.
        cluster.wait_store(index).await?;
        Ok(match loss {
            Fault::Files => {
                self.limit(cluster, index, "nofile", "Max open files").await?;
                // Accepting these connections needs file descriptors, so the store hits its limit on open
                // files.
                self.connect(&client, 10).await;
                format!("no more open files for {name}")
            }
            Fault::Threads => {
                self.limit(cluster, index, "nproc", "Max processes").await?;
                self.connect(&client, 10).await;
                format!("no more threads for {name}")
            }
            Fault::Places => {
                self.connect(&client, IDLE_CONNECTIONS).await;
                format!("{IDLE_CONNECTIONS} idle clients of {name}")
            }
            Fault::Reader => {
                let reader = if random.below(2) == 0 { Reader::Stopped } else { Reader::Gone };
                self.readers[index].send_replace(reader);
                self.ends.push(End::Reader(index));
                // Raise the log level to fill the pipe. At the default level a healthy store logs almost
                // nothing.
                log_level(cluster, index, "trace").await?;
                format!("the reader of the log of {name}: {reader:?}")
            }
            Fault::Directory => {
                let path = cluster.data_dir(index).join("log");
                fs::set_permissions(&path, Permissions::from_mode(0o500))?;
                self.ends.push(End::Directory(path));
                format!("{name} may not write its log's directory")
            }
            Fault::Room => {
                let disk = self.disks.get(index).context("the store has no disk of its own")?;
                self.ends.push(End::Ballast(disk.fill(FULL_DISK_FREE_BYTES)?));
                format!("no space on the disk of {name}")
            }
            Fault::Damage => {
                let index = *self.damaged.get_or_insert(index);
                cluster.kill(index).await?;
                self.ends.push(End::Start(index));
                let (path, place) = damage(&cluster.data_dir(index).join("kv"), &mut random)?;
                format!(
                    "kill -9 {}, and a flipped bit in byte {place} of {}",
                    cluster.stores[index].name,
                    path.display()
                )
            }
            Fault::Kill | Fault::Stop | Fault::None => bail!("{loss:?} is not a resource fault"),
        })
    }

    /// Ends the current fault.
    pub(crate) async fn end(&mut self, cluster: &mut Cluster) -> anyhow::Result<()> {
        for end in std::mem::take(&mut self.ends) {
            match end {
                End::Limit { process, limit } => prlimit(process, &limit).await?,
                End::Clients => self.idle.clear(),
                End::Reader(index) => {
                    self.readers[index].send_replace(Reader::Reads);
                    log_level(cluster, index, "").await?;
                }
                End::Directory(path) => fs::set_permissions(path, Permissions::from_mode(0o700))?,
                End::Ballast(path) => fs::remove_file(path)?,
                End::Start(index) => cluster.spawn(index)?,
            }
        }
        Ok(())
    }

    /// Lowers one of a store's soft resource limits (rlimits) to 1. The store keeps the files or threads that
    /// it has, but cannot get new ones.
    async fn limit(
        &mut self,
        cluster: &Cluster,
        index: usize,
        name: &str,
        title: &str,
    ) -> anyhow::Result<()> {
        let process = cluster.pid(index).context("the store has no process")?;
        let limits = fs::read_to_string(format!("/proc/{process}/limits"))?;
        let soft = limits.lines().find_map(|line| line.strip_prefix(title)?.split_whitespace().next());
        let soft = soft.with_context(|| format!("no {title} in {limits}"))?;
        self.ends.push(End::Limit { process, limit: format!("--{name}={soft}:") });
        prlimit(process, &format!("--{name}=1:")).await
    }

    /// Opens idle client connections. A store at its connection limit closes them.
    async fn connect(&mut self, address: &str, count: usize) {
        self.ends.push(End::Clients);
        for _ in 0..count {
            let connected =
                tokio::time::timeout(Duration::from_millis(100), TcpStream::connect(address)).await;
            let Ok(Ok(connection)) = connected else { break };
            self.idle.push(connection);
        }
    }
}

/// Changes a resource limit of a store's process. `prlimit` runs as the store's own user, because root may
/// lack the capability to change the limits of another user's process.
async fn prlimit(process: u32, limit: &str) -> anyhow::Result<()> {
    let mut command = Command::new("prlimit");
    command.arg(format!("--pid={process}")).arg(limit);
    if is_root() {
        command.uid(USER).gid(USER);
    }
    let status = command.status().await.context("prlimit")?;
    ensure!(status.success(), "prlimit {limit} of process {process}: {status}");
    Ok(())
}

async fn log_level(cluster: &Cluster, index: usize, level: &str) -> anyhow::Result<()> {
    let output = Command::new(cluster.program())
        .args(["--endpoints", &cluster.stores[index].client_address(), "log-level", level])
        .kill_on_drop(true)
        .output()
        .await?;
    ensure!(output.status.success(), "log-level: {}", String::from_utf8_lossy(&output.stderr).trim());
    Ok(())
}

/// Flips a bit in a file below `path`, and returns the file and the offset.
fn damage(path: &Path, random: &mut SplitMix64) -> anyhow::Result<(PathBuf, usize)> {
    let (mut directories, mut files) = (vec![path.to_owned()], Vec::new());
    while let Some(directory) = directories.pop() {
        for entry in fs::read_dir(&directory)? {
            let entry = entry?;
            if entry.file_type()?.is_dir() {
                directories.push(entry.path());
            } else if entry.metadata()?.len() > 0 {
                files.push(entry.path());
            }
        }
    }
    files.sort_unstable();
    ensure!(!files.is_empty(), "{} has no files", path.display());
    let file = files.swap_remove(random.below(files.len()));
    let mut bytes = fs::read(&file)?;
    let place = random.below(bytes.len());
    bytes[place] ^= 1 << random.below(8);
    fs::write(&file, bytes)?;
    Ok((file, place))
}

/// Opens the pipe for reading and writing, so that it does not reach EOF when the store exits.
fn open(fifo: &Path) -> std::io::Result<pipe::Receiver> {
    pipe::Receiver::from_file(fs::File::options().read(true).write(true).open(fifo)?)
}

/// Copies a store's standard error from `pipe` to its log file, while the state in `reader` says to read.
async fn take_log(
    mut pipe: pipe::Receiver,
    fifo: &Path,
    log: &Path,
    mut reader: watch::Receiver<Reader>,
) -> std::io::Result<()> {
    let mut log = tokio::fs::OpenOptions::new().create(true).append(true).open(log).await?;
    let mut buffer = vec![0; 1 << 16];
    loop {
        let now = *reader.borrow_and_update();
        if now == Reader::Gone {
            drop(pipe);
            if reader.wait_for(|now| *now != Reader::Gone).await.is_err() {
                return Ok(());
            }
            pipe = open(fifo)?;
            continue;
        }
        tokio::select! {
            changed = reader.changed() => if changed.is_err() { return Ok(()) },
            count = pipe.read(&mut buffer), if now == Reader::Reads => {
                log.write_all(&buffer[..count?]).await?;
                log.flush().await?;
            }
        }
    }
}
