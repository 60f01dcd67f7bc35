//! The servers that host the tenants of a benchmark: one Pontoon cluster for all, or an etcd cluster for each.
//!
//! Unless the benchmark asks for an open cluster, clients and peers use mutual TLS. Pontoon then runs as `pontoon init`
//! configures it, with a continuous backup to a local S3 server, and each tenant has a certificate of its own.

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use clap::ValueEnum;
use pontoon_bucket::testing::Server;
use pontoon_harness::{free_ports, initial_cluster};
use pontoon_proto::etcdserverpb::RangeRequest;
use pontoon_proto::etcdserverpb::kv_client::KvClient;
use pontoon_tls::{Certificate, ClientTls};
use tempfile::TempDir;
use tokio::process::Command;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::super::flood::{connect_with, lower_priority};
use super::fleet::Tenant;
use crate::args::ClusterArguments;
use crate::cluster::{Cluster, built_server};
use crate::keyspaces::make_keyspaces;
use crate::profile::Profile;

/// The time limit for a cluster to serve its first read.
const START_TIMEOUT: Duration = Duration::from_secs(60);
/// Tenants that are created concurrently.
const CREATE_AT_ONCE: usize = 16;
/// A file system in memory, and the free space that it needs to hold the backup of a run.
const MEMORY_DIRECTORY: &str = "/dev/shm";
const BACKUP_BYTES_MAX: u64 = 8 << 30;
/// Each API server has its own address, like a real one. Stores share their handshakes among addresses, and a single address with over
/// 14,000 connections to a store would make Linux scan half of its ephemeral ports for each dial.
const FIRST_SOURCE: Ipv4Addr = Ipv4Addr::new(127, 1, 0, 1);

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Security {
    /// The production profile, with the certificates of `pontoon init`.
    Ecdsa,
    /// The same with RSA-2048 server certificates, as kubeadm issues them. Needs openssl.
    Rsa,
    /// Plaintext, no logins and no backup.
    Open,
}

/// The running servers. Dropping this kills them.
pub(crate) struct Hosting {
    pub(crate) clusters: Vec<Cluster>,
    is_open: bool,
    _bucket: Option<Server>,
    files: TempDir,
}

/// The name of a tenant's keyspace.
pub(crate) fn keyspace(tenant: u32) -> String {
    format!("w{tenant}")
}

impl Hosting {
    /// Starts the servers, and creates the tenants `0..tenants`.
    pub(crate) async fn start(
        arguments: &ClusterArguments,
        stores: usize,
        tenants: u32,
        security: Security,
    ) -> anyhow::Result<Self> {
        let is_etcd = arguments.etcd.is_some();
        let prepare = |n: u32| {
            let dir = arguments.dir.as_ref().map(|dir| dir.join(format!("{tenants}-{n}")));
            Cluster::prepare_of(&ClusterArguments { dir, ..arguments.clone() }, stores)
        };
        let mut clusters =
            (0..if is_etcd { tenants } else { 1 }).map(prepare).collect::<Result<Vec<_>, _>>()?;
        let (files, mut bucket, is_open) = (files_directory()?, None, security == Security::Open);
        for cluster in clusters.iter_mut().filter(|_| is_etcd) {
            // As kubeadm does. It is Pontoon's default.
            cluster.add_flags(["--experimental-watch-progress-notify-interval=5s".to_owned()]);
        }
        if is_open {
            for cluster in &mut clusters {
                cluster.launch().await?;
            }
            if !is_etcd {
                make_keyspaces(&clusters[0].clients()[0], tenants.into(), 3).await?;
            }
            return Ok(Self { clusters, is_open, _bucket: bucket, files });
        }

        // etcd gets its certificates from `pontoon init` too.
        let built = built_server()?;
        let pontoon = arguments.pontoon.clone().unwrap_or(built);
        let dir = files.path().join("cluster");
        let stores = (1..=stores).map(|n| format!("n{n}=127.0.0.1:{}", 20_000 + 10 * n));
        run(Command::new(&pontoon).arg("init").args(stores).arg("--out-dir").arg(&dir)).await?;
        for store in clusters[0].stores.iter().filter(|_| security == Security::Rsa) {
            issue_rsa_certificate(&dir, &store.name).await?;
        }
        let admin = client_tls(&admin_files(&dir))?;
        if is_etcd {
            clusters.iter_mut().for_each(|cluster| secure_etcd(cluster, &dir));
        } else {
            let server = start_at_low_priority(&files.path().join("bucket"));
            let server = server
                .context("the backup needs an S3 server: pip install nanio, or pass --security open")?;
            secure_pontoon(&mut clusters[0], &dir, &server);
            bucket = Some(server);
        }
        for cluster in &mut clusters {
            (0..cluster.stores.len()).try_for_each(|store| cluster.spawn(store))?;
        }
        for address in clusters.iter().flat_map(Cluster::clients) {
            until_serving(&address, &admin).await?;
        }
        if !is_etcd {
            create_tenants(&pontoon, &dir, &clusters[0].clients(), tenants).await?;
        }
        Ok(Self { clusters, is_open, _bucket: bucket, files })
    }

    /// Shuts Pontoon's stores down, and kills etcd's. An instrumented build writes its profile only if it exits by itself.
    pub(crate) async fn stop(mut self) -> anyhow::Result<()> {
        for cluster in self.clusters.iter_mut().filter(|cluster| cluster.is_pontoon()) {
            for store in 0..cluster.stores.len() {
                cluster.terminate(store).await?;
            }
        }
        Ok(())
    }

    /// The client addresses of the servers that hold a tenant's data.
    pub(crate) fn addresses(&self, tenant: u32) -> Vec<String> {
        self.clusters[tenant as usize % self.clusters.len()].clients()
    }

    /// Starts a store that has exited, and waits until it is ready.
    pub(crate) async fn restart(&mut self, store: usize) -> anyhow::Result<()> {
        let (cluster, deadline) = (&mut self.clusters[0], Instant::now() + START_TIMEOUT);
        cluster.spawn(store)?;
        while !cluster.stores[store].is_ready() {
            ensure!(
                Instant::now() < deadline,
                "a store is not ready after {START_TIMEOUT:?}; {}",
                cluster.tail(store)
            );
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        Ok(())
    }

    /// A tenant's CA file, and its certificate's files without their extensions; `None` in an open cluster.
    fn files(&self, tenant: u32) -> Option<(PathBuf, PathBuf)> {
        let dir = self.files.path().join("cluster");
        let own = dir.join("tenants").join(keyspace(tenant));
        let files = if self.clusters[0].is_pontoon() {
            (own.join("ca.pem"), own.join("client"))
        } else {
            admin_files(&dir)
        };
        (!self.is_open).then_some(files)
    }

    /// A tenant's TLS settings; `None` in an open cluster.
    pub(crate) fn tls(&self, tenant: u32) -> anyhow::Result<Option<ClientTls>> {
        self.files(tenant).as_ref().map(client_tls).transpose()
    }

    /// Describes a tenant's control plane. `authenticates` takes effect only in a secure cluster.
    pub(crate) fn tenant(&self, tenant: u32, profile: Profile, authenticates: bool) -> Tenant {
        let (name, mut servers) = (keyspace(tenant), self.addresses(tenant));
        // Without a certificate, the host name selects the keyspace.
        for server in servers.iter_mut().filter(|_| self.is_open) {
            *server = server.replace("127.0.0.1", &format!("{name}.localhost"));
        }
        let user = if self.clusters[0].is_pontoon() { name } else { "admin".to_owned() };
        let user = (authenticates && !self.is_open).then_some(user);
        let skips_compaction = profile.skips_compaction || user.is_some();
        // Only Linux routes all of 127.0.0.0/8 by default.
        let source = cfg!(target_os = "linux").then(|| Ipv4Addr::from_bits(FIRST_SOURCE.to_bits() + tenant));
        Tenant {
            profile: Profile { skips_compaction, ..profile },
            servers,
            source,
            tls: self.files(tenant),
            user,
        }
    }
}

/// Starts the S3 server. Real object storage has machines of its own, so this one gets the CPU time that is left.
fn start_at_low_priority(directory: &Path) -> Option<Server> {
    // A child process inherits the priority of the thread that starts it.
    let start = || {
        lower_priority();
        Server::start(directory)
    };
    std::thread::scope(|scope| scope.spawn(start).join())
        .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

/// Creates the directory for the certificates and the S3 server's objects, in memory if there is room. Real object storage
/// does not delay the syncs of the stores' disks.
fn files_directory() -> std::io::Result<TempDir> {
    let free =
        rustix::fs::statvfs(MEMORY_DIRECTORY).map_or(0, |stat| stat.f_bavail.saturating_mul(stat.f_frsize));
    if free >= BACKUP_BYTES_MAX {
        return tempfile::tempdir_in(MEMORY_DIRECTORY);
    }
    println!(
        "{MEMORY_DIRECTORY} has less than {} GiB free, so the S3 server shares the disk",
        BACKUP_BYTES_MAX >> 30
    );
    tempfile::tempdir()
}

async fn run(command: &mut Command) -> anyhow::Result<()> {
    let output = command.env_clear().stdin(Stdio::null()).output().await;
    let output = output.with_context(|| format!("running {:?}", command.as_std().get_program()))?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr).trim());
    Ok(())
}

fn admin_files(dir: &Path) -> (PathBuf, PathBuf) {
    (dir.join("admin/ca.pem"), dir.join("admin/admin"))
}

fn client_tls((ca, stem): &(PathBuf, PathBuf)) -> anyhow::Result<ClientTls> {
    let [chain, key] = ["pem", "key"].map(|extension| stem.with_extension(extension));
    Ok(ClientTls::load(ca.clone(), Some(Certificate { chain, key }))?)
}

/// Replaces the certificate of a store's client listener.
async fn issue_rsa_certificate(dir: &Path, store: &str) -> anyhow::Result<()> {
    let line = format!(
        "req -x509 -newkey rsa:2048 -nodes -days 365 -subj /CN={store} -CA ca/ca.pem -CAkey ca/ca.key \
         -addext basicConstraints=CA:FALSE -addext extendedKeyUsage=serverAuth,clientAuth -addext subjectAltName=IP:127.0.0.1 \
         -keyout stores/{store}/store.key -out stores/{store}/store.pem"
    );
    run(Command::new("openssl").args(line.split(' ')).current_dir(dir)).await
}

fn store_file(dir: &Path, store: &str, file: &str) -> String {
    dir.join("stores").join(store).join(file).display().to_string()
}

/// Gives each store the configuration file from `init`. The cluster's flags override the addresses in it.
fn secure_pontoon(cluster: &mut Cluster, dir: &Path, bucket: &Server) {
    let variables = bucket.environment().map(|(name, value)| format!("{name}={value}"));
    cluster.through = ["env", "-i"].map(str::to_owned).into_iter().chain(variables).collect();
    for store in &mut cluster.stores {
        store.flags.extend([
            format!("--config={}", store_file(dir, &store.name, "pontoon.toml")),
            format!("--advertise-client={}", store.client_address()),
            format!("--metrics-listen=127.0.0.1:{}", free_ports(1)[0]),
            format!("--backup-to={}", bucket.url("benchmark")),
            "--unencrypted".to_owned(),
        ]);
    }
}

/// Overrides the plaintext URLs of an etcd cluster; etcd takes the last value of a repeated flag.
fn secure_etcd(cluster: &mut Cluster, dir: &Path) {
    let members = initial_cluster(&cluster.stores, "https://");
    for store in &mut cluster.stores {
        let file = |file| store_file(dir, &store.name, file);
        let flags = [
            format!("--listen-client-urls=https://{}", store.client_address()),
            format!("--advertise-client-urls=https://{}", store.client_address()),
            format!("--listen-peer-urls=https://{}", store.peer_address()),
            format!("--initial-advertise-peer-urls=https://{}", store.peer_address()),
            format!("--initial-cluster={members}"),
            format!("--cert-file={}", file("store.pem")),
            format!("--key-file={}", file("store.key")),
            format!("--trusted-ca-file={}", file("ca.pem")),
            format!("--peer-cert-file={}", file("peer.pem")),
            format!("--peer-key-file={}", file("peer.key")),
            format!("--peer-trusted-ca-file={}", file("peer-ca.pem")),
            "--client-cert-auth".to_owned(),
            "--peer-client-cert-auth".to_owned(),
        ];
        store.flags.extend(flags);
    }
}

async fn until_serving(address: &str, tls: &ClientTls) -> anyhow::Result<()> {
    let deadline = Instant::now() + START_TIMEOUT;
    let read = async || {
        let mut kv = KvClient::new(connect_with(address, Some(tls.clone())).await?);
        anyhow::Ok(kv.range(RangeRequest { key: "ready?".into(), ..RangeRequest::default() }).await?)
    };
    loop {
        match tokio::time::timeout_at(deadline, read()).await.map_err(anyhow::Error::from).and_then(|it| it) {
            Ok(_) => return Ok(()),
            Err(error) if Instant::now() >= deadline => {
                return Err(error.context(format!("{address} serves no read after {START_TIMEOUT:?}")));
            }
            Err(_) => tokio::time::sleep(Duration::from_millis(100)).await,
        }
    }
}

/// Creates a closed keyspace and a certificate for each tenant.
async fn create_tenants(
    pontoon: &Path,
    dir: &Path,
    endpoints: &[String],
    tenants: u32,
) -> anyhow::Result<()> {
    let out_dir = |tenant| -> PathBuf { dir.join("tenants").join(keyspace(tenant)) };
    let mut creating = JoinSet::new();
    for tenant in 0..tenants {
        let mut command = Command::new(pontoon);
        command.args(["keyspace", "credentials", &keyspace(tenant), "--create", "--timeout=60s"]);
        command.arg("--config").arg(dir.join("admin/pontoon.toml"));
        command.args(["--endpoints", &endpoints.join(",")]).arg("--out-dir").arg(out_dir(tenant));
        creating.spawn(async move { run(&mut command).await });
        if creating.len() >= CREATE_AT_ONCE {
            creating.join_next().await.transpose()?.transpose()?;
        }
    }
    creating.join_all().await.into_iter().collect()
}
