//! The clusters of a sequence, which trust one client CA, and the commands that run against them.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fs::File;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::{Duration, Instant};

use pontoon_harness::{Cli, Cluster, PATIENCE, Process, Stage};
use pontoon_node::internal::CrashPoint;
use pontoon_proto::etcdserverpb::kv_client::KvClient;
use pontoon_tls::testing::Authority;
use pontoon_tls::{Certificate, ClientTls};
use serde_json::Value;
use tonic::transport::{Channel, Endpoint};

/// The number of a cluster. A cluster that is wiped gets a new one.
pub(super) type Site = usize;

/// A way to interrupt a command. A delay is a percentage of the time that the last such command took.
#[derive(Clone, Copy, Debug)]
pub(super) enum Interruption {
    Failpoint(CrashPoint),
    KillCommand {
        delay: u32,
    },
    KillStore {
        site: Site,
        delay: u32,
    },
    /// Kills a command that still waits after this time.
    GiveUp(Duration),
}

/// The result of a command.
pub(super) struct Outcome {
    /// The exit code; `None` if the command was killed.
    pub(super) code: Option<i32>,
    pub(super) document: Value,
    pub(super) stderr: String,
}

impl Outcome {
    pub(super) fn is_ok(&self) -> bool {
        self.code == Some(0)
    }
}

pub(super) struct Sites {
    clusters: BTreeMap<Site, Cluster>,
    admins: BTreeMap<Site, KvClient<Channel>>,
    /// The index of the store that commands and clients dial first.
    entry: usize,
    stores: usize,
    authority: Authority,
    ca: PathBuf,
    admin: Certificate,
    store_flags: Vec<String>,
    /// The last duration of each subcommand.
    durations: BTreeMap<String, Duration>,
    /// The seed of a random sequence.
    seed: Option<u64>,
    transcript: RefCell<Vec<String>>,
    stage: Stage,
    directory: tempfile::TempDir,
}

impl Sites {
    /// Starts the clusters 0 and 1, and cluster 2 as the standby of cluster 0.
    pub(super) fn start(seed: Option<u64>, stores: usize, is_finalized: bool) -> Self {
        let mut sites = Self::without_clusters(seed, stores, is_finalized);
        sites.note(format!("stores in each cluster: {stores}; finalized: {is_finalized}"));
        for (site, primary) in [(0, None), (1, None), (2, Some(0))] {
            sites.add(site, primary);
        }
        sites
    }

    pub(super) fn without_clusters(seed: Option<u64>, stores: usize, is_finalized: bool) -> Self {
        let directory = tempfile::tempdir().expect("a directory");
        let mut store_flags = Vec::from(
            [
                "--tls-client-auth",
                "--initial-admin=admin",
                "--backup-interval=200ms",
                "--max-request-bytes=1MiB",
            ]
            .map(str::to_owned),
        );
        store_flags.extend((!is_finalized).then(|| "--finalize-after=off".to_owned()));
        let [(authority, ca), _] = ["tls", "tls-peer"].map(|side| {
            let (authority, path) = (Authority::new(side), directory.path().join(side));
            std::fs::create_dir(&path).expect("a directory");
            let (ca, own) = (authority.write(&path), authority.issue(&path, "store", &[]));
            let files = [("ca", &ca), ("cert", &own.chain), ("key", &own.key)];
            store_flags.extend(files.map(|(flag, file)| format!("--{side}-{flag}={}", file.display())));
            (authority, ca)
        });
        Self {
            clusters: BTreeMap::new(),
            admins: BTreeMap::new(),
            entry: 0,
            stores,
            admin: authority.issue(directory.path(), "admin", &[]),
            authority,
            ca,
            store_flags,
            durations: BTreeMap::new(),
            seed,
            transcript: RefCell::default(),
            stage: Stage::new(),
            directory,
        }
    }

    pub(super) fn backup_url(&self, site: Site) -> String {
        self.stage.server.url(&format!("cluster-{site}"))
    }

    /// Adds a cluster of `stores` stores, which the caller starts.
    pub(super) fn prepare(&mut self, site: Site, stores: usize, standby_of: Option<Site>) -> &mut Cluster {
        let url = |site: Site| self.backup_url(site);
        let mut cluster = self.stage.cluster(stores, &[&format!("--backup-to={}", url(site))]);
        cluster.extra_mut().extend(standby_of.map(|primary| format!("--standby-of={}", url(primary))));
        cluster.extra_mut().extend(self.store_flags.iter().cloned());
        self.clusters.entry(site).or_insert(cluster)
    }

    pub(super) fn cluster(&mut self, site: Site) -> &mut Cluster {
        self.clusters.get_mut(&site).expect("it is known")
    }

    pub(super) fn add(&mut self, site: Site, standby_of: Option<Site>) {
        self.prepare(site, self.stores, standby_of).restart_all();
        self.note(format!(
            "[{site}] starts{}",
            standby_of.map_or_else(String::new, |it| format!(" as a standby of {it}"))
        ));
        self.until_answering(site);
    }

    pub(super) fn remove(&mut self, site: Site) {
        self.note(format!("[{site}] is wiped"));
        self.clusters.remove(&site);
        self.admins.remove(&site);
    }

    pub(super) fn all(&self) -> Vec<Site> {
        self.clusters.keys().copied().collect()
    }

    /// Makes commands and clients dial another store.
    pub(super) fn dial_next_store(&mut self) {
        self.entry = (self.entry + 1) % self.stores;
        for site in self.all().into_iter().filter(|_| self.stores > 1).collect::<Vec<_>>() {
            self.until_answering(site);
        }
    }

    /// Waits until the dialled store accepts the admin, and has the current registry.
    fn until_answering(&mut self, site: Site) {
        let cli = self.cli(site).with_endpoints(&self.clusters[&site].endpoint(self.entry));
        let begun = Instant::now();
        while let (None | Some(1..), _, error) = cli.try_run(&["keyspace", "certificates", "list"]) {
            assert!(begun.elapsed() < PATIENCE, "cluster {site} does not respond: {error}");
            std::thread::sleep(Duration::from_millis(100));
        }
        self.admins.insert(site, self.client(site, &self.admin));
    }

    /// Adds a line to the transcript, which a failure prints.
    pub(super) fn note(&self, line: String) {
        let line = line.replace(&format!("{}/", self.directory.path().display()), "");
        if std::env::var_os("PONTOON_TRACE").is_some() {
            eprintln!("{line}");
        }
        self.transcript.borrow_mut().push(line);
    }

    /// Returns the path of a file that commands may write.
    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    /// Signs a certificate with the shared CA that is bound to the name `keyspace`.
    pub(super) fn sign(&self, common_name: &str, keyspace: &str) -> Certificate {
        self.authority.issue(self.directory.path(), common_name, &[&format!("pontoon://keyspace/{keyspace}")])
    }

    pub(super) fn endpoints(&self, site: Site) -> String {
        let endpoint = |n| self.clusters[&site].endpoint((self.entry + n) % self.stores);
        (0..self.stores).map(endpoint).collect::<Vec<_>>().join(",")
    }

    pub(super) fn client(&self, site: Site, certificate: &Certificate) -> KvClient<Channel> {
        KvClient::new(self.channel(site, self.entry, certificate)).max_decoding_message_size(usize::MAX)
    }

    pub(super) fn channel(&self, site: Site, store: usize, certificate: &Certificate) -> Channel {
        let tls = ClientTls::load(self.ca.clone(), Some(certificate.clone())).expect("usable files");
        let url = format!("http://{}", self.clusters[&site].endpoint(store));
        pontoon_tls::lazy_channel(&Endpoint::from_shared(url).expect("an address"), Some(tls))
    }

    pub(super) fn admin_channel(&self, site: Site, store: usize) -> Channel {
        self.channel(site, store, &self.admin)
    }

    /// Signs a certificate with the shared CA that is bound to no keyspace.
    pub(super) fn sign_operator(&self, name: &str) -> Certificate {
        self.authority.issue(self.directory.path(), name, &[])
    }

    pub(super) fn admin(&self, site: Site) -> KvClient<Channel> {
        self.admins[&site].clone()
    }

    /// Returns the admin's commands. They are not part of the transcript.
    pub(super) fn cli(&self, site: Site) -> Cli {
        let files = [("cacert", &self.ca), ("cert", &self.admin.chain), ("key", &self.admin.key)];
        Cli::at(&self.endpoints(site))
            .with_flags(files.map(|(flag, file)| format!("--{flag}={}", file.display())))
            .with_environment(self.stage.server.environment())
    }

    /// Returns the names and ids of a cluster's keyspaces.
    pub(super) fn keyspaces(&self, site: Site) -> BTreeMap<String, String> {
        rows(&self.cli(site).json(&["keyspace", "list"])["keyspaces"]).into_iter().collect()
    }

    /// Returns the names and ids of a cluster's deleted keyspaces.
    pub(super) fn deleted(&self, site: Site) -> Vec<(String, String)> {
        rows(&self.cli(site).json(&["keyspace", "list", "--deleted"])["deleted"])
    }

    pub(super) fn kill(&mut self, site: Site, store: usize) {
        self.note(format!("[{site}] store {store} is killed"));
        self.clusters.get_mut(&site).expect("it runs").kill(store);
    }

    pub(super) fn kill_all(&mut self, site: Site) {
        (0..self.stores).for_each(|store| self.kill(site, store));
    }

    pub(super) fn restart_all(&mut self, site: Site) {
        self.note(format!("[{site}] restarts"));
        self.clusters.get_mut(&site).expect("it is known").restart_all();
        self.until_answering(site);
    }

    /// Runs a command as the admin. `{N}` in `line` stands for the endpoints of cluster `N`.
    pub(super) fn run(&mut self, site: Site, line: &str, interruption: Option<Interruption>) -> Outcome {
        self.note(format!(
            "[{site}] $ pontoon {line}{}",
            interruption.map_or_else(String::new, |it| format!("  # {it:?}"))
        ));
        let expand = |line: String, site| line.replace(&format!("{{{site}}}"), &self.endpoints(site));
        let mut line = self.all().into_iter().fold(format!("{line} --output=json"), expand);
        if let Some(Interruption::Failpoint(point)) = interruption {
            line += &format!(" --failure-test={point}");
        }
        let words: Vec<_> = line.split(' ').collect();
        let files = ["stdout", "stderr"].map(|name| self.path(name));
        let [stdout, stderr] = files.each_ref().map(|path| File::create(path).expect("a file"));
        let mut command = self.cli(site).command(&words);
        let mut process = Process::spawn(command.stdin(Stdio::null()).stdout(stdout).stderr(stderr))
            .expect("the binary runs");
        let (begun, subcommand) = (Instant::now(), words[..2].join(" "));
        let usual = self.durations.get(&subcommand).copied().unwrap_or(Duration::from_millis(300));
        let mut is_killed = false;
        match interruption {
            Some(Interruption::KillCommand { delay }) => {
                is_killed = process.wait(usual * delay / 100).is_none();
            }
            Some(Interruption::GiveUp(limit)) => is_killed = process.wait(limit).is_none(),
            Some(Interruption::KillStore { site, delay }) => {
                process.wait(usual * delay / 100);
                self.kill(site, self.entry);
                self.clusters.get_mut(&site).expect("it runs").restart(self.entry);
                self.until_answering(site);
            }
            _ => {}
        }
        let status = if is_killed { None } else { process.wait(3 * PATIENCE) };
        let code = status.and_then(|status| status.code());
        drop(process);
        if interruption.is_none() && code == Some(0) {
            self.durations.insert(subcommand, begun.elapsed());
        }
        let [stdout, stderr] = files.map(|path| std::fs::read_to_string(path).expect("text"));
        assert!(is_killed || status.is_some(), "`{line}` does not end: {stderr}");
        if code != Some(0) {
            self.note(format!(
                "    exit code {code:?}: {}",
                stderr.trim().lines().next_back().unwrap_or_default()
            ));
        }
        Outcome { code, document: serde_json::from_str(&stdout).unwrap_or_default(), stderr }
    }

    /// Runs a command that must succeed.
    #[track_caller]
    pub(super) fn done(&mut self, site: Site, line: &str) -> Value {
        let outcome = self.run(site, line, None);
        assert!(outcome.is_ok(), "`{line}` fails: {}", outcome.stderr);
        outcome.document
    }
}

fn rows(list: &Value) -> Vec<(String, String)> {
    let text = |row: &Value, field: &str| row[field].as_str().expect("a string").to_owned();
    list.as_array().expect("a list").iter().map(|row| (text(row, "name"), text(row, "id"))).collect()
}

impl Drop for Sites {
    fn drop(&mut self) {
        // A failure prints the clusters' logs, and the transcript should follow them.
        self.clusters.clear();
        if std::thread::panicking() {
            eprintln!(
                "--- the commands so far, each with its cluster\n{}",
                self.transcript.borrow().join("\n")
            );
            if let Some(seed) = self.seed {
                let test = std::thread::current().name().unwrap_or_default().to_owned();
                eprintln!("--- repeat with: PONTOON_SEED={seed} cargo test -p pontoon-e2e {test}");
            }
        }
    }
}
