//! The store processes of a secure cluster, their disks, and the proxies on their peer links.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::sync::{Mutex, MutexGuard};

use anyhow::{Context as _, ensure};
use pontoon_harness::{Proxy, Server, Signal, free_ports};
use serde_json::Value;

use super::cli::{Cli, Launcher, items};
use super::recorder::{Check, DEADLINE, lock, retry};
use crate::cluster::{TAIL_LINES, built_server, exit_of};
use crate::power::{Cut, Mount, Rules};
use crate::random::SplitMix64;

/// The soak test's stores, and the zone of each.
pub(super) const STORES: usize = 5;
pub(super) const ZONES: [&str; STORES] = ["zone-a", "zone-b", "zone-c", "zone-a", "zone-b"];
/// Clients dial `KEYSPACE.STORE.DOMAIN`. Subdomains of `localhost` need no DNS.
const DOMAIN: &str = "db.localhost";

/// A `pontoon` binary.
#[derive(Clone, Debug)]
pub(super) struct Binary {
    pub(super) path: PathBuf,
    /// The output of `pontoon serve --help`. `None` for a [current](Self::is_current) binary: it gets every setting, so a
    /// setting that it rejects fails the run.
    serve_help: Option<String>,
}

impl Binary {
    pub(super) async fn inspect(path: &Path, launcher: &Launcher) -> anyhow::Result<Self> {
        let path =
            path.canonicalize().with_context(|| format!("cannot find the binary {}", path.display()))?;
        let (version, built) = (launcher.output(&path, "--version").await?, built_server()?);
        let is_current = built.exists() && launcher.output(&built, "--version").await? == version;
        let serve_help = if is_current { None } else { Some(launcher.output(&path, "serve --help").await?) };
        Ok(Self { path, serve_help })
    }

    /// Whether this binary has the version and commit of the one that was built with this test. Its profile may differ.
    pub(super) fn is_current(&self) -> bool {
        self.serve_help.is_none()
    }

    /// Whether `pontoon serve` accepts a flag, given as `--name` or `--name=value`. An old release lacks some of the profile's.
    pub(super) fn accepts(&self, flag: &str) -> bool {
        let name = flag.split_once('=').map_or(flag, |(name, _)| name);
        self.serve_help.as_ref().is_none_or(|help| {
            help.split(|c: char| !c.is_alphanumeric() && c != '-').any(|word| word == name)
        })
    }

    /// Removes the settings that this binary lacks from a configuration file that `pontoon init` wrote.
    fn supported_settings(&self, config: &str) -> String {
        let is_supported = |line: &&str| {
            line.split_once(" = ")
                .is_none_or(|(key, _)| self.accepts(&format!("--{}", key.replace('_', "-"))))
        };
        config.lines().filter(is_supported).collect::<Vec<_>>().join("\n")
    }
}

/// One store's process and disk. Field order matters: the process is killed before its disk is unmounted.
#[derive(Debug)]
struct Store {
    server: Server,
    /// The store's simulated disk; `None` if the store uses the machine's file system.
    disk: Option<Mount>,
    binary: Binary,
    /// Whether a fault has damaged the store's files.
    was_damaged: bool,
}

#[derive(Debug)]
pub(super) struct Stores {
    launcher: Launcher,
    stores: Vec<Mutex<Store>>,
    /// The addresses at which the stores serve clients.
    pub(super) addresses: Vec<String>,
    /// The same listeners by host name. A client prefixes the name of its keyspace.
    pub(super) hosts: Vec<String>,
    zones: &'static [&'static str],
    /// One proxy for each ordered pair of stores: the dialing store, the dialed store, the proxy.
    links: Vec<(usize, usize, Proxy)>,
    /// The flags of every store. A store gets those that its binary accepts, and all `user_flags`.
    flags: Vec<String>,
    user_flags: Vec<String>,
}

pub(super) fn name(store: usize) -> String {
    format!("n{}", store + 1)
}

/// Whether the output of `status --problems` has one of the problems `names`, about `store` if that is given.
pub(super) fn names_problem(status: &Value, names: &[&str], store: Option<usize>) -> bool {
    items(&status["problems"]).iter().any(|problem| {
        names.iter().any(|name| problem["name"] == *name)
            && store.is_none_or(|store| items(&problem["stores"]).iter().any(|s| *s == name(store)))
    })
}

impl Stores {
    /// Writes the cluster's files with `pontoon init` of `init_program`, and mounts the disks. Starts no store.
    pub(super) async fn prepare(
        launcher: Launcher,
        zones: &'static [&'static str],
        binary: &Binary,
        init_program: &Path,
        (flags, user_flags): (Vec<String>, Vec<String>),
        simulated_disks: bool,
    ) -> anyhow::Result<Self> {
        // `init` gives each store three consecutive ports: clients, peers and metrics.
        let free = free_ports(zones.len() * 12);
        let ports: Vec<u16> = free
            .as_chunks::<3>()
            .0
            .iter()
            .filter(|c| c[2] == c[0] + 2)
            .map(|c| c[0])
            .take(zones.len())
            .collect();
        ensure!(ports.len() == zones.len(), "there are too few consecutive free ports on 127.0.0.1");
        let addresses: Vec<_> = ports.iter().map(|port| format!("127.0.0.1:{port}")).collect();
        let hosts =
            ports.iter().enumerate().map(|(n, port)| format!("{}.{DOMAIN}:{port}", name(n))).collect();
        let members: Vec<_> =
            addresses.iter().enumerate().map(|(n, at)| format!("{}={at}", name(n))).collect();
        let init = format!("init {} --domain {DOMAIN} --out-dir cluster", members.join(" "));
        launcher.output(init_program, &init).await.context("pontoon init")?;
        let mut this = Self {
            launcher,
            stores: Vec::new(),
            addresses,
            hosts,
            zones,
            links: Vec::new(),
            flags,
            user_flags,
        };
        for from in 0..zones.len() {
            for (to, port) in ports.iter().enumerate().filter(|(to, _)| *to != from) {
                this.links.push((from, to, Proxy::start(vec![format!("127.0.0.1:{}", port + 1)]).await));
            }
            std::fs::create_dir(this.disk_dir(from))?;
            let disk = simulated_disks.then(|| Mount::new(&this.disk_dir(from), Rules::Posix)).transpose();
            let disk = disk.context("cannot mount a simulated disk; --real-disks needs none")?;
            let mut server = Server::on_ports(&this.launcher.dir, from, ports[from], ports[from] + 1);
            server.data_dir = this.disk_dir(from).join("data");
            this.stores.push(Mutex::new(Store { server, disk, binary: binary.clone(), was_damaged: false }));
        }
        Ok(this)
    }

    /// Waits until the started stores take commands. Fails at once if one exits, for example because it rejects its flags.
    pub(super) async fn until_started(&self, cli: &Cli) -> anyhow::Result<()> {
        let started = retry(async || match self.check_running() {
            Ok(()) => cli.run("operator list").await.map(|_| Ok(())),
            exited => Ok(exited),
        });
        started.await?.context(Check::Processes)
    }

    fn store(&self, store: usize) -> MutexGuard<'_, Store> {
        lock(&self.stores[store])
    }

    fn disk_dir(&self, store: usize) -> PathBuf {
        self.launcher.dir.join(format!("disk-{}", name(store)))
    }

    pub(super) fn log(&self, store: usize) -> PathBuf {
        self.store(store).server.log.clone()
    }

    /// Returns the directory of a store's engine, whose files the caller is going to damage.
    pub(super) fn engine_to_damage(&self, store: usize) -> PathBuf {
        let mut store = self.store(store);
        store.was_damaged = true;
        store.server.data_dir.join("kv")
    }

    pub(super) fn was_damaged(&self, store: usize) -> bool {
        self.store(store).was_damaged
    }

    pub(super) fn pid(&self, store: usize) -> Option<u32> {
        self.store(store).server.pid()
    }

    /// Starts a store's process without waiting for it to serve.
    pub(super) fn start(&self, index: usize) -> anyhow::Result<()> {
        let mut store = self.store(index);
        let mut command = self.launcher.command(&store.binary.path)?.into_std();
        let dir = self.launcher.dir.join("cluster/stores").join(name(index));
        let settings = store.binary.supported_settings(&std::fs::read_to_string(dir.join("pontoon.toml"))?);
        std::fs::write(dir.join("supported.toml"), settings)?;
        command.args(["serve", "--config"]).arg(dir.join("supported.toml"));
        command.arg("--data-dir").arg(&store.server.data_dir);
        command.args(self.flags.iter().filter(|flag| store.binary.accepts(flag)).chain(&self.user_flags));
        for (_, to, proxy) in self.links.iter().filter(|(from, ..)| *from == index) {
            command.arg(format!("--dial={}={}", name(*to), proxy.address));
        }
        if store.binary.accepts("--zone") {
            command.args(["--zone", self.zones[index]]);
        }
        if store.server.joins {
            command.arg("--initial-cluster-state=existing");
        }
        Ok(store.server.spawn(&mut command)?)
    }

    pub(super) fn signal(&self, store: usize, signal: Signal) -> anyhow::Result<()> {
        Ok(self.store(store).server.signal(signal)?)
    }

    /// Waits for a store's process to exit. From this call on, not from the first poll, `check_running` ignores that process.
    pub(super) fn wait(&self, store: usize) -> impl Future<Output = anyhow::Result<ExitStatus>> + use<> {
        let process = self.store(store).server.take_process();
        async move {
            let status = exit_of(process?, DEADLINE).await;
            status.with_context(|| format!("{} did not exit within {DEADLINE:?}", name(store)))
        }
    }

    pub(super) async fn kill(&self, store: usize) -> anyhow::Result<()> {
        self.signal(store, Signal::KILL)?;
        self.wait(store).await.map(drop)
    }

    /// The address of a store's metrics listener, which `init` puts two ports above the client port.
    pub(super) fn metrics_address(&self, store: usize) -> anyhow::Result<String> {
        let client: SocketAddr = self.addresses[store].parse()?;
        Ok(SocketAddr::new(client.ip(), client.port() + 2).to_string())
    }

    /// Stops a store with SIGTERM.
    pub(super) async fn stop(&self, store: usize) -> anyhow::Result<()> {
        self.signal(store, Signal::TERM)?;
        let status = self.wait(store).await?;
        ensure!(
            status.success(),
            "{} ended with {status} after SIGTERM; {}",
            name(store),
            self.store(store).server.log_tail(TAIL_LINES)
        );
        Ok(())
    }

    /// Stops a store, and starts it again with `binary`.
    pub(super) async fn upgrade(&self, store: usize, binary: &Binary) -> anyhow::Result<()> {
        self.stop(store).await?;
        // Move the old release's log aside, because only the log of the binary under test is checked.
        let log = self.log(store);
        std::fs::rename(&log, log.with_extension("old.log"))?;
        self.store(store).binary = binary.clone();
        self.start(store)
    }

    pub(super) fn binary(&self, store: usize) -> Binary {
        self.store(store).binary.clone()
    }

    /// Whether every store runs a [current](Binary::is_current) binary.
    pub(super) fn are_current(&self) -> bool {
        (0..STORES).all(|store| self.store(store).binary.is_current())
    }

    /// Fails if a store has exited without being told to.
    pub(super) fn check_running(&self) -> anyhow::Result<()> {
        for store in 0..self.stores.len() {
            let status = self.store(store).server.exit_status();
            if let Some(status) = status {
                anyhow::bail!(
                    "{} exited unexpectedly with {status}; {}",
                    name(store),
                    self.store(store).server.log_tail(TAIL_LINES)
                );
            }
        }
        Ok(())
    }

    /// Runs `action` on a store's simulated disk, if it has one.
    pub(super) fn with_disk<T>(&self, store: usize, action: impl FnOnce(&Mount) -> T) -> Option<T> {
        self.store(store).disk.as_ref().map(action)
    }

    /// Cuts the power of `stores` at the same instant. Their disks lose unsynced data as `cut` says.
    pub(super) async fn cut_power(
        &self,
        stores: &[usize],
        cut: Cut,
        random: &mut SplitMix64,
    ) -> anyhow::Result<()> {
        for &store in stores {
            self.with_disk(store, Mount::freeze);
        }
        for &store in stores {
            // Kill the process before failing its disk requests, so that it never sees the I/O errors that
            // unblock it.
            self.signal(store, Signal::KILL)?;
            self.with_disk(store, Mount::fail);
        }
        let exits: Vec<_> = stores.iter().map(|store| self.wait(*store)).collect();
        for (&store, exit) in stores.iter().zip(exits) {
            exit.await?;
            self.with_disk(store, |disk| disk.cut(cut, random));
        }
        Ok(())
    }

    /// Gives a stopped store an empty disk. It joins the cluster at its next start.
    pub(super) fn wipe(&self, index: usize) -> anyhow::Result<()> {
        let mut store = self.store(index);
        store.server.joins = true;
        if store.disk.take().is_some() {
            store.disk = Some(Mount::new(&self.disk_dir(index), Rules::Posix)?);
            return Ok(());
        }
        Ok(std::fs::remove_dir_all(&store.server.data_dir)?)
    }

    /// Blocks the peer links for which `is_cut(from, to)` holds, and unblocks all others.
    pub(super) fn partition(&self, is_cut: impl Fn(usize, usize) -> bool) {
        for (from, to, proxy) in &self.links {
            proxy.cut(is_cut(*from, *to));
        }
    }

    /// Sets the round-trip time of each peer link to `between(from, to)`.
    pub(super) fn delay(&self, between: impl Fn(usize, usize) -> std::time::Duration) {
        for (from, to, proxy) in &self.links {
            proxy.set_round_trip(between(*from, *to));
        }
    }

    /// The total size of the files in a subdirectory of a store's data directory.
    pub(super) fn disk_bytes(&self, store: usize, part: &str) -> u64 {
        let path = Path::new("data").join(part);
        self.with_disk(store, |disk| disk.bytes_below(&path))
            .unwrap_or_else(|| bytes_below(&self.disk_dir(store).join(&path)))
    }

    /// Returns a file of a store's data directory that contains `text`. Files that cannot be read, as during a power cut, are skipped.
    pub(super) async fn find_text(&self, store: usize, text: &str) -> anyhow::Result<Option<String>> {
        let mut grep = tokio::process::Command::new("grep");
        grep.args(["--recursive", "--files-with-matches", "--no-messages", "--fixed-strings", text]);
        let found = grep
            .arg(self.disk_dir(store).join("data"))
            .kill_on_drop(true)
            .output()
            .await
            .context("running grep")?;
        Ok(String::from_utf8_lossy(&found.stdout).lines().next().map(str::to_owned))
    }

    /// Kills all stores. With `keep_data`, copies the simulated disks to `NAME.data`, since they vanish with this process.
    pub(super) async fn shut_down(&self, keep_data: bool) {
        for store in 0..self.stores.len() {
            // An aborted run may have left the store without a process.
            let _ = self.kill(store).await;
        }
        for store in
            (0..self.stores.len()).filter(|store| keep_data && self.with_disk(*store, |_| ()).is_some())
        {
            let paths =
                [self.disk_dir(store).join("data"), self.launcher.dir.join(format!("{}.data", name(store)))];
            // Ignore errors: a simulated disk cannot be copied during a power cut, and the stores' log files
            // are kept even if the copy fails.
            let _ =
                tokio::process::Command::new("cp").args(["-r", "--sparse=always"]).args(paths).status().await;
        }
    }
}

/// The total size of the files below a directory. Files that vanish meanwhile count as empty.
pub(super) fn bytes_below(dir: &Path) -> u64 {
    let size = |entry: std::fs::DirEntry| match entry.metadata() {
        Ok(metadata) if metadata.is_dir() => bytes_below(&entry.path()),
        metadata => metadata.map_or(0, |metadata| metadata.len()),
    };
    std::fs::read_dir(dir).into_iter().flatten().flatten().map(size).sum()
}
