//! A cluster of real `pontoon serve` processes on free loopback ports.
//!
//! A cluster has the production profile (`cluster/profile.rs`), and its clients and commands carry the credentials. A
//! test that needs an open cluster gives its [reason](Open).

mod background;
mod data;
mod open;
mod profile;
mod remote;

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use pontoon_proto::etcdserverpb::StatusRequest;
use pontoon_proto::etcdserverpb::kv_client::KvClient;
use pontoon_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use pontoon_proto::v1::IdentityRequest;
use pontoon_proto::v1::admin_client::AdminClient;
use rustix::io::retry_on_intr;
use rustix::process::{Pid, Resource, Rlimit, WaitId, WaitIdOptions, getrlimit, setrlimit, waitid};
use serde_json::Value;
use tonic::transport::Channel;

use self::background::block_on;
use self::profile::Profile;
use crate::cli::Cli;
use crate::launcher::{Server, Signal, free_ports, initial_cluster};
use crate::program::{built_program, program};
use crate::wait::{PATIENCE, retry};

pub use self::background::Task;
pub use self::open::Open;
pub use self::profile::KEEP_HISTORY;
pub use self::remote::Remote;

/// The stores, and the directory that holds their data and logs.
#[derive(Debug)]
pub struct Cluster {
    /// The stores, in the order of their names `n1`, `n2`, and so on.
    pub stores: Vec<Server>,
    program: &'static str,
    initial_cluster: String,
    extra: Vec<String>,
    /// Environment variables for the stores.
    pub environment: Vec<(&'static str, &'static str)>,
    /// The production profile, or the reason why the cluster is open.
    profile: Result<Profile, Open>,
    is_provisioned: bool,
    directory: tempfile::TempDir,
}

/// A store process that listens on other ports than the ones that its cluster has recorded for it.
#[derive(Debug)]
pub struct Elsewhere(Server);

impl Elsewhere {
    /// Returns the store's log so far.
    pub fn log(&self) -> String {
        self.0.read_log()
    }

    /// Waits for the process to exit, and returns its exit code.
    pub fn wait_exit(&mut self) -> Option<i32> {
        exit_code(&mut self.0)
    }
}

fn exit_code(store: &mut Server) -> Option<i32> {
    store.wait_exit(PATIENCE).unwrap_or_else(|error| panic!("{error}")).code()
}

/// Raises the soft limit of open files as far as the hard limit allows. The tests of one process together need more than
/// macOS's default of 256.
fn raise_file_limit() {
    const WANTED: u64 = 4096;
    let limit = getrlimit(Resource::Nofile);
    if limit.current.is_some_and(|current| current < WANTED) {
        let current = Some(limit.maximum.map_or(WANTED, |maximum| maximum.min(WANTED)));
        setrlimit(Resource::Nofile, Rlimit { current, ..limit }).expect("the hard limit allows it");
    }
}

/// Returns the signal with this name, as `kill` takes it.
pub fn signal_named(name: &str) -> Signal {
    match name {
        "CONT" => Signal::CONT,
        "KILL" => Signal::KILL,
        "STOP" => Signal::STOP,
        "TERM" => Signal::TERM,
        _ => panic!("add the signal {name} here"),
    }
}

impl Cluster {
    /// Starts `n` stores with the production profile, and waits until each serves clients.
    pub fn start(n: usize, extra: &[&str]) -> Self {
        Self::new(n, extra).started()
    }

    /// Like [`Self::start`], without the production profile.
    pub fn start_open(reason: Open, n: usize, extra: &[&str]) -> Self {
        Self::new_open(reason, n, extra).started()
    }

    /// Starts five stores with the production profile. The tenant's keyspace has three replicas, so two stores forward
    /// its calls.
    pub fn start_with_forwarding(extra: &[&str]) -> Self {
        Self::new_with_forwarding(extra).started()
    }

    /// Like [`Self::start_with_forwarding`], without starting the stores.
    pub fn new_with_forwarding(extra: &[&str]) -> Self {
        Self::new_with_tenant(5, extra)
    }

    /// Prepares `n` stores with the production profile. The tenant's keyspace is `tenant`, and has three replicas.
    pub fn new_with_tenant(n: usize, extra: &[&str]) -> Self {
        Self::prepare(n, extra, |directory| Ok(Profile::new(directory, "tenant")))
    }

    /// Prepares `n` stores with the production profile, without starting them. The tenant's keyspace is `default`.
    pub fn new(n: usize, extra: &[&str]) -> Self {
        Self::prepare(n, extra, |directory| Ok(Profile::new(directory, "default")))
    }

    /// Like [`Self::new`], without the production profile.
    pub fn new_open(reason: Open, n: usize, extra: &[&str]) -> Self {
        Self::prepare(n, extra, |_| Err(reason))
    }

    /// Gives each store its own zone, so that zones neither limit the voters nor restrict a move.
    pub fn in_separate_zones(mut self) -> Self {
        self.profile.as_mut().expect("the production profile").zones = usize::MAX;
        self
    }

    /// Leaves etcd's authentication disabled in the tenant's keyspace.
    pub fn without_users(mut self) -> Self {
        self.profile.as_mut().expect("the production profile").has_users = false;
        self
    }

    /// Uses the binary that Cargo built for the test, whatever `PONTOON_SERVER` says. That binary has debug assertions if
    /// the test has, and only such a binary can shift its clock.
    pub fn with_debug_server(mut self) -> Self {
        self.program = built_program();
        self
    }

    /// Starts the prepared stores, and waits until each serves clients.
    pub fn started(mut self) -> Self {
        self.restart_all();
        self
    }

    fn prepare(n: usize, extra: &[&str], profile: impl FnOnce(&Path) -> Result<Profile, Open>) -> Self {
        raise_file_limit();
        let directory = tempfile::tempdir().expect("a directory");
        let profile = profile(directory.path());
        let stores: Vec<_> = (0..n).map(|i| Server::new(directory.path(), i)).collect();
        let initial_cluster = initial_cluster(&stores, "");
        let extra = extra.iter().map(|s| (*s).to_owned()).collect();
        Self {
            stores,
            program: program(),
            initial_cluster,
            extra,
            environment: Vec::new(),
            profile,
            is_provisioned: false,
            directory,
        }
    }

    /// Creates the tenant's keyspace if needed, and gives it limits and users. [`Self::restart_all`] does this at the first
    /// start; a test that starts the stores one by one calls it when all are ready.
    pub fn provision(&mut self) {
        let Ok(profile) = &self.profile else { return };
        if std::mem::replace(&mut self.is_provisioned, true) {
            return;
        }
        let keyspace = profile.keyspace;
        if keyspace != "default" {
            // Wait until all zones are known, so that the replicas need not move later.
            self.run_until(0, &["store", "list"], |list| {
                let stores = list.and_then(|list| list["stores"].as_array());
                stores.is_some_and(|stores| stores.iter().all(|store| store["zone"].is_string()))
            });
            let list = self.beside("tenants");
            std::fs::write(&list, keyspace).expect("writes");
            // Unlike the creation of a single keyspace, the bulk command can be retried.
            self.run_until(0, &["keyspace", "create", "--from", list.to_str().expect("UTF-8")], |it| {
                it.is_some()
            });
        }
        self.run_until(0, &[&["keyspace", "set", keyspace][..], &profile::LIMITS].concat(), |it| {
            it.is_some()
        });
        block_on(async || {
            if profile.has_users {
                profile::add_users(&self.admin(0), keyspace).await;
            }
            for i in 0..self.stores.len() {
                self.range(i, "\0", false).await;
            }
        });
    }

    /// Repeats a command at store `i` until `is_done` accepts its JSON output, which is `None` if the command failed.
    /// Returns that output.
    pub fn run_until(&self, i: usize, args: &[&str], is_done: impl Fn(Option<&Value>) -> bool) -> Value {
        let start = Instant::now();
        loop {
            let (code, out, error) = self.cli(i).try_run(&[args, &["--output=json"]].concat());
            let document = serde_json::from_str::<Value>(&out).ok().filter(|_| code == Some(0));
            if is_done(document.as_ref()) {
                return document.unwrap_or_default();
            }
            assert!(start.elapsed() < PATIENCE, "{args:?}: {out}{error}");
            std::thread::sleep(Duration::from_millis(200));
        }
    }

    /// Returns the URL of the continuous backup.
    pub fn backup_url(&self) -> String {
        self.profile.as_ref().expect("the production profile").backup_url()
    }

    /// Waits until the continuous backup has the current revision of each keyspace, as store `i` reports it, and passes
    /// `pontoon backup verify`.
    pub fn verify_backup(&self, i: usize, keyspaces: &[&str]) {
        let url = self.backup_url();
        for name in keyspaces {
            let described = self.run_until(i, &["keyspace", "describe", name], |it| it.is_some());
            let revision = described["revision"].as_i64().expect("a revision");
            self.run_until(i, &["backup", "list", &url], |list| {
                let groups = list.and_then(|list| list["groups"].as_array()).into_iter().flatten();
                let ranges =
                    groups.filter(|it| it["id"] == described["id"]).filter_map(|it| it["ranges"].as_array());
                ranges.flatten().any(|range| range["last_revision"].as_i64() >= Some(revision))
            });
        }
        // The profile compacts so often that a fault can leave a gap in the restore points.
        let start = Instant::now();
        loop {
            let output =
                self.command().args(["backup", "verify", &url, "--output=json"]).output().expect("runs");
            let listing: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
            let count = |field: &str| listing[field].as_array().map(Vec::len);
            if count("problems").is_some_and(|problems| count("compaction_gaps") == Some(problems)) {
                return;
            }
            assert!(start.elapsed() < PATIENCE, "{}", String::from_utf8_lossy(&output.stderr));
            std::thread::sleep(Duration::from_millis(200));
        }
    }

    /// Prepares an additional store that will join.
    pub fn add(&mut self, i: usize) {
        assert_eq!(i, self.stores.len(), "stores are added in order");
        self.stores.push(Server::new(self.directory.path(), i));
        self.stores[i].joins = true;
    }

    /// Extra flags for the stores that are started from now on.
    pub fn extra_mut(&mut self) -> &mut Vec<String> {
        &mut self.extra
    }

    /// Starts a store and does not wait for it.
    pub fn spawn(&mut self, i: usize) {
        let first = ["--initial-cluster".to_owned(), self.initial_cluster.clone()];
        self.spawn_with(i, if self.stores[i].joins { &[] } else { &first });
    }

    /// Starts a store that joins through the stores in `via`.
    pub fn spawn_joining(&mut self, i: usize, via: &[usize]) {
        let via: Vec<_> = via.iter().map(|i| self.stores[*i].peer_address()).collect();
        self.stores[i].joins = true;
        self.spawn_with(i, &["--join".to_owned(), via.join(",")]);
    }

    /// Starts a store from its prepared data directory.
    pub fn spawn_prepared(&mut self, i: usize) {
        self.stores[i].joins = true;
        self.spawn_with(i, &[]);
    }

    /// Starts a store that joins with etcd's `--initial-cluster-state existing`.
    pub fn spawn_existing(&mut self, i: usize) {
        let (name, peer) = (self.stores[i].name.clone(), self.stores[i].peer);
        let all = format!("{},{name}=127.0.0.1:{peer}", self.initial_cluster);
        self.stores[i].joins = true;
        let how =
            ["--initial-cluster", all.as_str(), "--initial-cluster-state", "existing"].map(str::to_owned);
        self.spawn_with(i, &how);
    }

    /// Assigns new ports to a stopped store.
    pub fn move_elsewhere(&mut self, i: usize) {
        let ports = free_ports(2);
        (self.stores[i].client, self.stores[i].peer) = (ports[0], ports[1]);
    }

    /// Assigns new ports to all stores, which must be stopped, and updates `--initial-cluster`.
    pub fn move_all_elsewhere(&mut self) {
        for i in 0..self.stores.len() {
            self.move_elsewhere(i);
        }
        let addresses = self.stores.iter().map(|s| format!("{}=127.0.0.1:{}", s.name, s.peer));
        self.initial_cluster = addresses.collect::<Vec<_>>().join(",");
    }

    /// Returns `pontoon serve` with the profile's settings for store `i`.
    fn serve(&self, i: usize) -> Command {
        let mut command = Command::new(self.program);
        command.arg("serve").env("PONTOON_FOUNDING_DELAY", "0s");
        if let Ok(profile) = &self.profile {
            profile.configure_store(&mut command, i);
        }
        command
    }

    fn spawn_with(&mut self, i: usize, how: &[String]) {
        let (mut serve, store) = (self.serve(i), &mut self.stores[i]);
        serve.args(store.pontoon_flags()).args(["--name", &store.name]).args(how).args(&self.extra);
        store.spawn(serve.envs(self.environment.iter().copied())).expect("starts");
    }

    /// Waits for the store's `ready` line.
    pub fn wait_ready(&mut self, i: usize) {
        self.stores[i].wait_ready(PATIENCE).unwrap_or_else(|error| panic!("{error}"));
    }

    /// Waits until the store's `/readyz` succeeds. Its replicas have then caught up.
    pub async fn until_readyz(&self, i: usize) {
        retry("a ready store", || async {
            let (code, report) = self.admin(i).page("/readyz")?;
            (code == 200).then_some(()).ok_or(report)
        })
        .await;
    }

    /// The store's log so far.
    pub fn log(&self, i: usize) -> String {
        self.stores[i].read_log()
    }

    /// Verifies the continuous backup if the stores still run. Then kills them, and checks their data directories against
    /// Raft's safety properties.
    pub fn kill_and_check(self) {
        let all: Vec<_> = (0..self.stores.len()).collect();
        self.kill_and_check_of(&all);
    }

    /// Like [`Self::kill_and_check`], but checks only the given stores.
    pub fn kill_and_check_of(mut self, stores: &[usize]) {
        if self.profile.is_ok()
            && let Some(running) = stores.iter().find(|i| self.stores[**i].pid().is_some())
        {
            self.verify_backup(*running, &[self.keyspace()]);
        }
        self.stores.iter_mut().for_each(Server::kill);
        let checked = Command::new(self.program)
            .arg("check-cluster")
            .args(stores.iter().map(|i| &self.stores[*i].data_dir))
            .output()
            .expect("the binary runs");
        let (found, error) =
            (String::from_utf8_lossy(&checked.stdout), String::from_utf8_lossy(&checked.stderr));
        assert_eq!(checked.status.code(), Some(0), "{found}\n{error}");
    }

    /// The store's data directory.
    pub fn data_dir(&self, i: usize) -> &Path {
        &self.stores[i].data_dir
    }

    /// Returns a path next to the data directories.
    pub fn beside(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    /// Whether the process of store `i` is running.
    pub fn runs(&mut self, i: usize) -> bool {
        self.stores[i].pid().is_some() && self.stores[i].exit_status().is_none()
    }

    /// Starts a store from `directory` on different ports.
    pub fn spawn_elsewhere(&self, directory: &Path) -> Elsewhere {
        let (mut store, mut serve) = (Server::new(self.directory.path(), 0), self.serve(0));
        (store.data_dir, store.log) = (directory.to_owned(), directory.with_extension("log"));
        std::fs::write(&store.log, "").expect("an empty log");
        serve.args(store.pontoon_flags()).args(&self.extra);
        store.spawn(&mut serve).expect("starts");
        Elsewhere(store)
    }

    /// Returns the process id of store `i`, which must be running.
    pub fn pid(&self, i: usize) -> u32 {
        self.stores[i].pid().expect("runs")
    }

    /// Kills a store with SIGKILL.
    pub fn kill(&mut self, i: usize) {
        drop(self.stores[i].take_process().expect("runs"));
    }

    /// Sends a signal, named as for `kill`. After STOP, waits until all threads have stopped, because they can still serve a
    /// request until then.
    pub fn signal(&self, i: usize, signal: &str) {
        self.stores[i].signal(signal_named(signal)).expect("runs");
        if signal == "STOP" {
            let pid = Pid::from_raw(self.pid(i).cast_signed()).expect("a process id");
            let options = WaitIdOptions::STOPPED | WaitIdOptions::EXITED | WaitIdOptions::NOWAIT;
            retry_on_intr(|| waitid(WaitId::Pid(pid), options))
                .expect("the store is a child of this process");
        }
    }

    /// Waits for a stopping store to exit, and returns its exit code.
    pub fn wait_exit(&mut self, i: usize) -> Option<i32> {
        exit_code(&mut self.stores[i])
    }

    /// Starts a store that was killed and waits until it serves clients.
    pub fn restart(&mut self, i: usize) {
        self.spawn(i);
        self.wait_ready(i);
    }

    /// Starts all stores (all must be down) and waits until they serve clients.
    pub fn restart_all(&mut self) {
        for i in 0..self.stores.len() {
            self.spawn(i);
        }
        for i in 0..self.stores.len() {
            self.wait_ready(i);
        }
        self.provision();
    }

    /// Returns the client address of store `i`.
    pub fn endpoint(&self, i: usize) -> String {
        self.stores[i].client_address()
    }

    /// The tenant's keyspace, on which [`Self::put`], [`Self::range`], [`Self::leader`] and the hashes work.
    pub fn keyspace(&self) -> &'static str {
        self.profile.as_ref().map_or("default", |profile| profile.keyspace)
    }

    /// Store `i` for the admin, who may use the admin API and every keyspace.
    pub fn admin(&self, i: usize) -> Remote {
        Remote {
            address: self.endpoint(i),
            credentials: self.profile.as_ref().ok().map(|it| it.admin.clone()),
        }
    }

    /// Store `i` for the tenant, who may read and write its own keyspace.
    pub fn tenant(&self, i: usize) -> Remote {
        Remote {
            address: self.endpoint(i),
            credentials: self.profile.as_ref().ok().map(|it| it.tenant.clone()),
        }
    }

    /// Returns a `pontoon` command with the admin's credentials, and without endpoints.
    pub fn command(&self) -> Command {
        let mut command = Command::new(self.program);
        if let Ok(profile) = &self.profile {
            profile.configure_command(&mut command);
        }
        command
    }

    /// Returns a runner of commands at store `i`, with the admin's credentials and those of the backup's bucket.
    pub fn cli(&self, i: usize) -> Cli {
        self.offline_cli().with_endpoints(&self.endpoint(i)).with_timeout("30s")
    }

    /// Like [`Self::cli`], with several stores as endpoints.
    pub fn cli_among(&self, stores: &[usize]) -> Cli {
        let endpoints: Vec<_> = stores.iter().map(|i| self.endpoint(*i)).collect();
        self.cli(0).with_endpoints(&endpoints.join(","))
    }

    /// Like [`Self::cli`], without endpoints and timeout.
    pub fn offline_cli(&self) -> Cli {
        let mut command = self.command();
        command.envs(self.environment.iter().copied().filter(|(name, _)| name.starts_with("AWS_")));
        Cli::default().with_environment(command.get_envs().filter_map(|(name, value)| Some((name, value?))))
    }

    /// Connects to store `i` as the admin.
    pub async fn channel(&self, i: usize) -> Channel {
        self.admin(i).channel().await
    }

    /// Connects to the KV service of store `i` as the admin.
    pub async fn kv(&self, i: usize) -> KvClient<Channel> {
        self.admin(i).kv().await
    }

    /// Returns the id of store `i`.
    pub async fn store_id(&self, i: usize) -> u64 {
        retry("identity", || async {
            let identity = AdminClient::new(self.channel(i).await).identity(IdentityRequest {}).await;
            identity.map(|identity| identity.into_inner().store).map_err(|status| status.to_string())
        })
        .await
    }

    /// The stores that have a replica of the tenant's keyspace. All stores must be up.
    pub async fn replicas(&self) -> Vec<usize> {
        let described = self.run_until(0, &["keyspace", "describe", self.keyspace()], |it| it.is_some());
        let ids = described["replicas"].as_array().expect("a list");
        let mut replicas = Vec::new();
        for i in 0..self.stores.len() {
            if ids.contains(&format!("{:016x}", self.store_id(i).await).into()) {
                replicas.push(i);
            }
        }
        replicas
    }

    /// The store that leads the tenant's keyspace.
    pub async fn leader(&self, among: &[usize]) -> usize {
        for _ in 0..600 {
            for &i in among {
                let mut client = MaintenanceClient::new(self.tenant(i).channel().await);
                if let Ok(status) = client.status(StatusRequest::default()).await {
                    let status = status.into_inner();
                    // A store without a replica returns the status of another store. Only zones and the tenant's own
                    // keyspace cause that, so an open cluster needs no check.
                    if status.header.is_some_and(|h| h.member_id == status.leader)
                        && (self.profile.is_err() || self.store_id(i).await == status.leader)
                    {
                        return i;
                    }
                }
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        panic!("no leader; the log of the first store:\n{}", self.log(among[0]));
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        self.stores.iter_mut().for_each(Server::kill);
        if std::thread::panicking() {
            if let Err(reason) = &self.profile {
                eprintln!("--- the cluster is open: {reason:?}");
            }
            for store in &self.stores {
                eprintln!("--- {}", store.log_tail(30));
            }
        }
    }
}
