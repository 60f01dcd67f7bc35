//! `pontoon init`: writes the CAs, certificates and configuration files of a secure cluster. It calls no store.
//!
//! ```text
//! DIR/ca/            ca.pem ca.key peer-ca.pem peer-ca.key
//! DIR/stores/NAME/   pontoon.toml ca.pem store.pem store.key peer-ca.pem peer.pem peer.key
//! DIR/admin/         pontoon.toml ca.pem admin.pem admin.key
//! DIR/prometheus/    prometheus.yml alerts.yaml stores/NAME.json
//! DIR/haproxy.cfg
//! ```
//!
//! With a backup, the admin also has `backup.key`. Later runs take the stores, the host names and the lifetime from these files
//! (`existing.rs`).

use std::collections::BTreeSet;
use std::fs;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context as _;
use clap::Args;
use pontoon_common::{HostPort, UsageError, random_u64, store_name};
use pontoon_tls::issue::{Ca, LIFETIME_MAX};
use serde::Serialize;

use self::services::ServiceFiles;
use crate::setup::ca_rotation::{self, Step, ca_name};
use crate::setup::existing;
use crate::setup::key_files::{chown, read, write, write_pair};
use crate::{Global, units};

mod backup;
mod growth;
mod renewal;
mod services;

/// The name of the first admin, and the common name of its certificate.
const ADMIN: &str = "admin";
/// The name of each configuration file.
pub(crate) const CONFIG: &str = "pontoon.toml";
/// The configuration directory and the data directory on a store's machine.
const INSTALL_DIR: &str = "/etc/pontoon";
const DATA_DIR: &str = "/var/lib/pontoon";
const CLIENT_PORT: u16 = 2379;
const LIFETIME_DEFAULT: Duration = Duration::from_secs(365 * 86_400);

/// Arguments of `init`.
#[derive(Args, Debug)]
pub(crate) struct InitArgs {
    /// The stores. PORT is the client port [default: 2379]; peers use the next one, and metrics the one after that
    #[arg(value_name = "NAME=HOST[:PORT]", required_unless_present_any = ["renew", "rotate_ca", "keep_renewing", "backup_to"], value_delimiter = ',', value_parser = store)]
    stores: Vec<StoreSpec>,
    /// Write the files to this new directory
    #[arg(long, value_name = "DIR", default_value = "pontoon-cluster")]
    out_dir: PathBuf,
    /// Let clients name keyspaces by host: the certificates also cover *.NAME.DOMAIN and *.DOMAIN
    #[arg(long, value_name = "DOMAIN", value_parser = domain)]
    domain: Option<String>,
    /// Further host names or IP addresses by which clients reach the stores, such as a load balancer's
    #[arg(long, value_name = "HOST,..", value_delimiter = ',', value_parser = host)]
    san: Vec<String>,
    /// Remove these names from the stores' certificates
    #[arg(long, value_name = "HOST,..", value_delimiter = ',', value_parser = host, requires = "renew")]
    drop_san: Vec<String>,
    /// The lifetime of the stores' and the admin's certificates [default: as before, or 365d]; the CAs last ten years
    #[arg(long, value_name = "D", value_parser = lifetime)]
    valid_for: Option<Duration>,
    /// Set up an encrypted continuous backup to s3://BUCKET/PREFIX (also gs://, az://); without stores, for an existing --out-dir
    #[arg(long, value_name = "URL", value_parser = backup::url)]
    backup_to: Option<String>,
    /// Let other machines read the metrics, which name keyspaces, without a certificate; /livez and /readyz never need one
    #[arg(long)]
    open_metrics: bool,
    /// Add the stores to an existing --out-dir: they join the running cluster
    #[arg(long, conflicts_with_all = ["renew", "rotate_ca"])]
    add: bool,
    /// Replace all certificates in an existing --out-dir, and keep their names, the CAs and the configuration files
    #[arg(long)]
    renew: bool,
    /// Run until stopped, and renew whenever a third of the lifetime is left; for stores that read their files in --out-dir
    #[arg(long, conflicts_with_all = ["add", "rotate_ca", "if_missing"])]
    keep_renewing: bool,
    /// Replace the CAs of an existing --out-dir without downtime: run each step in turn, and copy the stores' files after each
    #[arg(long, value_name = "STEP", value_enum)]
    rotate_ca: Option<Step>,
    /// Accept an existing --out-dir, and write it only if a configuration file is missing; for steps that run at every start
    #[arg(long, conflicts_with_all = ["add", "renew", "rotate_ca"])]
    if_missing: bool,
    /// Give the files of the stores and the admin to this user and group; needs root
    #[arg(long, value_name = "UID:GID", value_parser = user_and_group)]
    chown: Option<(u32, u32)>,
}

impl InitArgs {
    /// Whether the flags renew the files of an existing cluster in `--out-dir`, instead of creating new ones.
    fn renews(&self) -> bool {
        self.renew || self.keep_renewing || self.rotate_ca.is_some()
    }

    /// Whether the flags only give a backup to the existing cluster in `--out-dir`.
    fn only_adds_backup(&self) -> bool {
        self.stores.is_empty() && !self.renews()
    }
}

fn host(text: &str) -> Result<String, String> {
    let text = text.trim().trim_matches(['[', ']']).to_ascii_lowercase();
    let is_label =
        |label: &str| !label.is_empty() && label.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-');
    if let Ok(ip) = text.parse::<IpAddr>() {
        return Ok(ip.to_string());
    }
    if text.trim_start_matches("*.").split('.').all(is_label) {
        return Ok(text);
    }
    Err("a host is a name, `*.DOMAIN` or an IP address, without a scheme or a port".into())
}

fn user_and_group(text: &str) -> Result<(u32, u32), String> {
    let ids = text.split_once(':').and_then(|(user, group)| user.parse().ok().zip(group.parse().ok()));
    ids.ok_or_else(|| "give a numeric user id and group id, such as 65532:65532".to_owned())
}

/// One store of the cluster.
#[derive(Clone, Debug)]
pub(crate) struct StoreSpec {
    pub(crate) name: String,
    pub(crate) client: HostPort,
}

impl StoreSpec {
    fn port(&self, offset: u16) -> HostPort {
        self.client.with_port(self.client.port() + offset)
    }
}

fn store(text: &str) -> Result<StoreSpec, String> {
    let (name, address) =
        text.split_once('=').ok_or("a store is NAME=HOST or NAME=HOST:PORT; the `=` is missing")?;
    let client = match address.trim_matches(['[', ']']).parse::<IpAddr>() {
        Ok(ip) => HostPort::of_ip(ip, CLIENT_PORT),
        Err(_) if address.contains(':') => address.parse()?,
        Err(_) => format!("{address}:{CLIENT_PORT}").parse()?,
    };
    if client.is_unspecified() || client.port() > u16::MAX - 2 {
        return Err("give the address that other stores dial, with a client port of at most 65533".into());
    }
    let name = store_name(name)?;
    if name.contains('/') || name.starts_with('.') {
        return Err("the name is also that of a directory: it has no `/` and does not begin with `.`".into());
    }
    Ok(StoreSpec { name, client })
}

pub(crate) fn domain(text: &str) -> Result<String, String> {
    let text = text.trim().trim_start_matches("*.").trim_end_matches('.').to_ascii_lowercase();
    let is_label =
        |label: &str| !label.is_empty() && label.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-');
    if text.contains('.') && text.split('.').all(is_label) {
        return Ok(text);
    }
    Err("a domain has at least two labels, such as db.example; TLS clients refuse wildcards for fewer".into())
}

pub(crate) fn lifetime(text: &str) -> Result<Duration, String> {
    let lifetime = units::positive_duration(text)?;
    if lifetime > LIFETIME_MAX {
        Err("a certificate lasts at most ten years; give at most 3650d".into())
    } else {
        Ok(lifetime)
    }
}

/// The files of one cluster.
#[derive(Debug)]
pub(crate) struct Setup<'a> {
    /// The directory of the cluster's files, as an absolute path.
    pub(crate) dir: &'a Path,
    pub(crate) stores: &'a [StoreSpec],
    pub(crate) domain: Option<&'a str>,
    /// Additional subject alternative names for every store's client-facing certificate.
    pub(crate) more_hosts: &'a [String],
    /// Subject alternative names that the certificates lose. They keep all others that they have.
    pub(crate) dropped_hosts: &'a [String],
    pub(crate) lifetime: Duration,
}

/// Converts `text` to a TOML string value, which is printed with quotes and escapes.
fn quoted(text: impl std::fmt::Display) -> toml::Value {
    text.to_string().into()
}

impl Setup<'_> {
    /// The directory of a store's files within the cluster's directory.
    pub(crate) fn store_dir(dir: &Path, name: &str) -> PathBuf {
        dir.join("stores").join(name)
    }

    /// The directory of the admin's files within the cluster's directory.
    pub(crate) fn admin_dir(dir: &Path) -> PathBuf {
        dir.join(ADMIN)
    }

    /// The configuration file of a store.
    fn config(&self, store: &StoreSpec) -> PathBuf {
        Self::store_dir(self.dir, &store.name).join(CONFIG)
    }

    /// Opens a CA, creating it if needed. Also returns its trust bundle, which has a second CA during a
    /// rotation.
    fn ca(&self, name: &str) -> anyhow::Result<(Ca, String)> {
        let (dir, common_name) = (self.dir.join("ca"), ca_name(name));
        let file = |extension| dir.join(format!("{name}.{extension}"));
        if !file("pem").exists() {
            write_pair(&dir, name, &Ca::create(&common_name)?)?;
        }
        Ok((Ca::open(&common_name, &read(&file("key"))?)?, ca_rotation::bundle(&dir, name)?))
    }

    /// Returns the names of a store's peer certificate and of its client-facing certificate.
    fn hosts(&self, store: &StoreSpec) -> anyhow::Result<[Vec<String>; 2]> {
        let dir = Self::store_dir(self.dir, &store.name);
        let own = store.client.host().to_owned();
        let mut hosts = existing::hosts(&dir.join("store.pem"))?;
        if hosts.is_empty() && self.dir.join("stores").exists() {
            for other in existing::store_names(&self.dir.join("stores"))? {
                hosts.extend(existing::shared_hosts(
                    &Self::store_dir(self.dir, &other),
                    &other,
                    &store.name,
                )?);
            }
        }
        let wildcards = |domain| [format!("*.{}.{domain}", store.name), format!("*.{domain}")];
        hosts.extend(self.domain.into_iter().flat_map(wildcards));
        hosts.extend_from_slice(self.more_hosts);
        hosts.extend(store.client.is_loopback().then(|| "localhost".to_owned()));
        Ok([existing::hosts(&dir.join("peer.pem"))?, hosts].map(|mut hosts| {
            hosts.retain(|host| !self.dropped_hosts.iter().any(|dropped| dropped.eq_ignore_ascii_case(host)));
            hosts.insert(0, own.clone());
            let mut seen = BTreeSet::new();
            hosts.retain(|host| seen.insert(host.clone()));
            hosts
        }))
    }

    /// Issues the stores' certificates, with the directory's CAs if it has some.
    fn write_store_certificates(&self) -> anyhow::Result<()> {
        let hosts = self.stores.iter().map(|store| self.hosts(store)).collect::<Result<Vec<_>, _>>()?;
        let ((clients, client_pem), (peers, peer_pem)) = (self.ca("ca")?, self.ca("peer-ca")?);
        for (store, [peer_hosts, hosts]) in self.stores.iter().zip(hosts) {
            // The `store:` prefix ensures that a store's common name never equals an operator's, whatever the
            // store is called.
            let (dir, common_name) =
                (Self::store_dir(self.dir, &store.name), format!("store:{}", store.name));
            write_pair(&dir, "peer", &peers.issue(&common_name, &peer_hosts, self.lifetime)?)?;
            write_pair(&dir, "store", &clients.issue(&common_name, &hosts, self.lifetime)?)?;
            write(&dir.join("ca.pem"), &client_pem)?;
            write(&dir.join("peer-ca.pem"), &peer_pem)?;
        }
        Ok(())
    }

    /// Issues the stores' certificates and the admin's.
    pub(crate) fn write_certificates(&self) -> anyhow::Result<()> {
        self.write_store_certificates()?;
        let (clients, client_pem) = self.ca("ca")?;
        write_pair(&Self::admin_dir(self.dir), ADMIN, &clients.issue(ADMIN, &[], self.lifetime)?)?;
        write(&Self::admin_dir(self.dir).join("ca.pem"), &client_pem)
    }

    /// Returns the peer address in a store's configuration file, or else its default.
    fn peer_address(&self, store: &StoreSpec) -> toml::Value {
        quoted(existing::address(&self.config(store), "advertise_peer").unwrap_or_else(|| store.port(1)))
    }

    /// The security settings of a store whose files are in `dir`, as flags of `serve` with their values.
    pub(crate) fn settings(dir: &Path) -> Vec<(&'static str, Option<String>)> {
        let file = |name: &str| Some(dir.join(name).display().to_string());
        vec![
            ("tls-cert", file("store.pem")),
            ("tls-key", file("store.key")),
            ("tls-ca", file("ca.pem")),
            ("tls-client-auth", None),
            ("tls-peer-cert", file("peer.pem")),
            ("tls-peer-key", file("peer.key")),
            ("tls-peer-ca", file("peer-ca.pem")),
            ("initial-admin", Some(ADMIN.to_owned())),
        ]
    }

    /// Writes the configuration file of `pontoon` commands that log in as the admin.
    pub(crate) fn write_admin_config(&self) -> anyhow::Result<()> {
        let dir = Self::admin_dir(self.dir);
        let endpoints: Vec<_> = self.stores.iter().map(|store| quoted(&store.client)).collect();
        // The paths are relative to the file, so that the directory can be copied or mounted elsewhere.
        let file = |name: &str| quoted(name);
        let text = format!(
            "# Logs in as the first admin: pontoon --config THIS_FILE status\nendpoints = {}\ncacert = {}\ncert = {}\nkey = {}\n",
            toml::Value::from(endpoints),
            file("ca.pem"),
            file("admin.pem"),
            file("admin.key")
        );
        // `keyspace credentials` reads `domain` from this file to build its endpoints.
        let domain = self.domain.map(|domain| format!("domain = {}\n", quoted(domain))).unwrap_or_default();
        write(&dir.join(CONFIG), &(text + &domain))
    }

    /// Returns the directory from which a store reads its files. A store on a loopback address runs on this
    /// machine and uses the generated files in place. For other stores, the user copies them to
    /// `INSTALL_DIR`.
    fn install_dir(&self, store: &StoreSpec) -> PathBuf {
        if store.client.is_loopback() { Self::store_dir(self.dir, &store.name) } else { INSTALL_DIR.into() }
    }

    /// Writes the stores' configuration files. The stores join through `running`, or found a cluster if that is empty.
    fn write_store_configs(&self, running: &[StoreSpec], open_metrics: bool) -> anyhow::Result<()> {
        let peer = |store: &StoreSpec| self.peer_address(store);
        let members: Vec<_> =
            self.stores.iter().map(|s| quoted(format!("{}={}", s.name, s.port(1)))).collect();
        // A file that `--if-missing` writes later must describe the same cluster as the others.
        let earlier = |key| self.stores.iter().find_map(|store| existing::setting(&self.config(store), key));
        let members = earlier("initial_cluster").unwrap_or_else(|| members.into());
        let new_token = quoted(format!("{:016x}", random_u64()?));
        let token = earlier("cluster_token").unwrap_or(new_token);
        // A repeated `--add` keeps the file, which may have been edited.
        for store in self.stores.iter().filter(|store| !self.config(store).exists()) {
            let (is_local, dir) = (store.client.is_loopback(), self.install_dir(store));
            let listen = |offset| match store.port(offset) {
                address if is_local => address.to_string(),
                address if address.host().contains(':') => format!("[::]:{}", address.port()),
                address => format!("0.0.0.0:{}", address.port()),
            };
            let data_dir = if is_local { dir.join("data") } else { DATA_DIR.into() };
            let mut settings = vec![
                ("name", quoted(&store.name)),
                ("data-dir", quoted(data_dir.display())),
                ("listen-client", quoted(listen(0))),
                ("advertise-client", quoted(&store.client)),
                ("listen-peer", quoted(listen(1))),
                ("advertise-peer", quoted(store.port(1))),
                ("metrics-listen", quoted(listen(2))),
            ];
            // Load balancers probe this port, so tenants can usually reach it too.
            if !is_local && !open_metrics {
                settings.push(("metrics-client-ca", quoted(dir.join("ca.pem").display())));
            }
            if !is_local && open_metrics {
                settings.push(("open-metrics", true.into()));
            }
            if running.is_empty() {
                settings.extend([("initial-cluster", members.clone()), ("cluster-token", token.clone())]);
            } else {
                settings.push(("join", running.iter().map(peer).collect::<Vec<_>>().into()));
            }
            settings.extend(
                Self::settings(&dir)
                    .into_iter()
                    .map(|(flag, value)| (flag, value.map_or_else(|| true.into(), quoted))),
            );
            let lines: Vec<_> = settings
                .iter()
                .map(|(flag, value)| format!("{} = {value}\n", flag.replace('-', "_")))
                .collect();
            let text = format!("# pontoon serve --config {}\n{}", dir.join(CONFIG).display(), lines.concat());
            write(&self.config(store), &text)?;
        }
        Ok(())
    }
}

/// Checks that no two stores share a name or a port.
fn check_distinct<'a>(stores: impl Iterator<Item = &'a StoreSpec>) -> Result<(), UsageError> {
    let (mut names, mut addresses) = (BTreeSet::new(), BTreeSet::new());
    for store in stores {
        if !names.insert(&store.name) {
            return Err(UsageError::new(format!(
                "the store {} is given twice; give each store its own name",
                store.name
            )));
        }
        if let Some(taken) =
            (0..3).map(|offset| store.port(offset).to_string()).find(|a| !addresses.insert(a.clone()))
        {
            return Err(UsageError::new(format!(
                "two stores would use {taken}; each takes three ports in a row; give {} another host or port",
                store.name
            )));
        }
    }
    Ok(())
}

/// Returns whether the admin and all stores have their configuration files, which are written after the certificates.
fn is_complete(args: &InitArgs, dir: &Path) -> bool {
    let stores = args.stores.iter().map(|store| Setup::store_dir(dir, &store.name));
    stores.chain([Setup::admin_dir(dir)]).all(|dir| dir.join(CONFIG).exists())
}

/// Checks the arguments against the output directory. Returns the stores that it has and the arguments do not name.
fn other_stores(args: &InitArgs, dir: &Path) -> anyhow::Result<Vec<StoreSpec>> {
    let usage = |message: String| Err(UsageError::new(message).into());
    if args.stores.is_empty() && (args.add || args.if_missing) {
        return usage("--add and --if-missing need the stores; give each as NAME=HOST".to_owned());
    }
    if args.if_missing {
        let is_written = |store: &StoreSpec| Setup::store_dir(dir, &store.name).join(CONFIG).exists();
        let has_cas = ["ca/ca.pem", "ca/peer-ca.pem"].iter().all(|file| dir.join(file).exists());
        if !has_cas && args.stores.iter().any(is_written) && !is_complete(args, dir) {
            return usage(format!(
                "{} has lost its CAs, so the missing files cannot be issued; restore its directory `ca`",
                dir.display()
            ));
        }
        return Ok(Vec::new());
    }
    if !args.renews() && !args.add && !args.only_adds_backup() {
        if fs::read_dir(dir).is_ok_and(|mut entries| entries.next().is_some()) {
            return usage(format!(
                "--out-dir {} is not empty; give a new directory, --renew to replace the certificates in it, --add to add stores, \
                 or --backup-to without stores to add a backup",
                dir.display()
            ));
        }
        return Ok(Vec::new());
    }
    let needed = ["ca/ca.pem", "ca/peer-ca.pem", "stores"].map(|file| dir.join(file));
    if let Some(missing) = needed.iter().find(|path| !path.exists()) {
        return usage(format!(
            "a change to an existing cluster needs {}; give the --out-dir of the first `pontoon init`, or the stores of a new cluster",
            missing.display()
        ));
    }
    let mut names = existing::store_names(&dir.join("stores"))?;
    let config = |name: &str| Setup::store_dir(dir, name).join(CONFIG);
    for StoreSpec { name, client } in &args.stores {
        if !names.remove(name) && !args.add {
            return usage(format!("{} has no store {name}; add it with --add", dir.display()));
        }
        let is_repeated = existing::setting(&config(name), "join").is_some()
            && existing::address(&config(name), "advertise_client").as_ref() == Some(client);
        if args.add && config(name).exists() && !is_repeated {
            return usage(format!(
                "the store {name} exists; choose another name, or to replace it, run `pontoon store remove {name}` and move {} out of {}",
                Setup::store_dir(dir, name).display(),
                dir.display()
            ));
        }
    }
    if args.add && names.is_empty() {
        return usage(format!("{} has no other store through which to join", dir.display()));
    }
    let store = |name: String| match existing::address(&config(&name), "advertise_client") {
        Some(client) if client.port() <= u16::MAX - 2 => Ok(StoreSpec { name, client }),
        _ => Err(UsageError::new(format!(
            "{} has no `advertise_client`; give {name}=HOST as an argument, or remove the directory if it is not a store's",
            config(&name).display()
        ))),
    };
    Ok(names.into_iter().map(store).collect::<Result<_, _>>()?)
}

#[derive(Serialize)]
struct Written {
    ca_dir: PathBuf,
    admin_config: PathBuf,
    stores: Vec<WrittenStore>,
    /// The running stores whose configuration has changed.
    updated_stores: Vec<WrittenStore>,
    has_backup: bool,
    /// The backup's encryption key.
    backup_key: Option<PathBuf>,
    /// The configurations of the load balancer and of Prometheus, if this run has written them.
    service_files: Option<ServiceFiles>,
}

#[derive(Serialize)]
struct WrittenStore {
    name: String,
    client: HostPort,
    dir: PathBuf,
    install_dir: PathBuf,
    /// Whether the store is new to the backup, so that `backup_key` must be installed with its files.
    needs_backup_key: bool,
}

/// Writes the files. The caller has applied a step of `--rotate-ca`.
fn write_files(args: &InitArgs, dir: &Path, others: &[StoreSpec]) -> anyhow::Result<Written> {
    let all = [&args.stores[..], others].concat();
    // A renewal covers all stores: one that kept its files would not follow a rotation of the CAs.
    let stores = if args.renews() { &all } else { &args.stores };
    let earlier_lifetime = || {
        let mut all = others.iter().chain(&args.stores);
        all.find_map(|store| existing::lifetime(&Setup::store_dir(dir, &store.name).join("store.pem")))
    };
    let setup = Setup {
        dir,
        stores,
        domain: args.domain.as_deref(),
        more_hosts: &args.san,
        dropped_hosts: &args.drop_san,
        lifetime: args.valid_for.or_else(earlier_lifetime).unwrap_or(LIFETIME_DEFAULT),
    };
    let (mut updated, mut given_key) = (Vec::new(), Vec::new());
    let mut service_files = None;
    if args.add {
        // This can refuse the user's edits, so it comes first: a second run would not list the stores that the first has changed.
        service_files = ServiceFiles::extend(dir, &args.stores)?;
        setup.write_store_certificates()?;
        setup.write_store_configs(others, args.open_metrics)?;
        setup.add_admin_endpoints()?;
        updated = setup.list_peers(others)?;
    } else if args.renews() {
        setup.write_certificates()?;
    } else if !(args.only_adds_backup() || (args.if_missing && is_complete(args, dir))) {
        setup.write_certificates()?;
        setup.write_store_configs(&[], args.open_metrics)?;
        setup.write_admin_config()?;
    }
    // A trial on loopback needs neither service, and an orchestrator, which runs `--if-missing`, has its own.
    let is_new = !(args.add || args.renews() || args.only_adds_backup() || args.if_missing);
    if is_new && !all.iter().any(|store| store.client.is_loopback()) {
        service_files = Some(ServiceFiles::create(dir, &all)?);
    }
    // A renewal changes no configuration by itself, and also works for a store that has no file here.
    let has_backup = if args.renews() && args.backup_to.is_none() {
        all.iter().any(|store| existing::setting(&setup.config(store), "backup_to").is_some())
    } else {
        let changed = setup.configure_backup(&all, args.backup_to.as_deref())?;
        updated.extend(changed.iter().flatten().map(|(store, _)| *store));
        given_key.extend(changed.iter().flatten().filter_map(|(store, is_given)| is_given.then_some(*store)));
        changed.is_some()
    };
    let is_among = |stores: &[&StoreSpec], store: &StoreSpec| stores.iter().any(|it| it.name == store.name);
    let updated: Vec<_> = others.iter().filter(|store| is_among(&updated, store)).collect();
    if let Some(owner) = args.chown {
        let stores = stores.iter().chain(updated.iter().copied());
        let dirs = stores.map(|store| Setup::store_dir(dir, &store.name));
        dirs.chain([Setup::admin_dir(dir)]).try_for_each(|dir| chown(&dir, owner))?;
    }
    let describe = |store: &StoreSpec| WrittenStore {
        name: store.name.clone(),
        client: store.client.clone(),
        dir: Setup::store_dir(dir, &store.name),
        install_dir: setup.install_dir(store),
        needs_backup_key: is_among(&given_key, store),
    };
    Ok(Written {
        ca_dir: dir.join("ca"),
        admin_config: Setup::admin_dir(dir).join(CONFIG),
        stores: stores.iter().map(describe).collect(),
        updated_stores: updated.into_iter().map(describe).collect(),
        has_backup,
        backup_key: Some(Setup::admin_dir(dir).join(backup::KEY)).filter(|key| key.exists()),
        service_files,
    })
}

/// Returns the advice on the backup, or on its absence.
fn backup_advice(args: &InitArgs, dir: &Path, written: &Written) -> String {
    if !written.has_backup {
        return format!(
            "The cluster has no backup. To add one: pontoon init --out-dir {} --backup-to s3://BUCKET/PREFIX\n",
            dir.display()
        );
    }
    let key = written.backup_key.as_ref().filter(|_| args.backup_to.is_some());
    let key = key
        .map(|key| format!("Keep a copy of {} elsewhere: without it the backup is lost.\n", key.display()));
    format!(
        "For the backup, each store needs the bucket's credentials in its environment, such as AWS_ACCESS_KEY_ID and \
         AWS_SECRET_ACCESS_KEY.\nThe systemd unit reads them from {INSTALL_DIR}/environment.\n{}",
        key.unwrap_or_default()
    )
}

fn next_steps(args: &InitArgs, dir: &Path, written: &Written) -> String {
    let backup = backup_advice(args, dir, written);
    if args.if_missing {
        let backup =
            if written.has_backup { "" } else { "; the cluster has no backup, which --backup-to adds" };
        return format!("{} has the files of the admin and of all stores{backup}", dir.display());
    }
    let step = |store: &WrittenStore, last: &str| {
        let (from, to) = (store.dir.display(), store.install_dir.display());
        let key = match &written.backup_key {
            Some(key) if store.needs_backup_key => format!(" and {}", key.display()),
            // Releases before 0.5 wrote this copy, which a rotation of the key may have left behind.
            _ if store.dir.join(backup::KEY).exists() => format!(" except {}", backup::KEY),
            _ => String::new(),
        };
        let copy = format!("copy {from}/*{key} to {to} on {}; ", store.client.host());
        format!("  {}: {}{last}\n", store.name, if store.dir == store.install_dir { "" } else { &copy })
    };
    let start = |store: &WrittenStore| match args.renews() {
        true => step(store, "the store reloads the certificates by itself"),
        false => {
            step(store, &format!("run `pontoon serve --config {}/{CONFIG}`", store.install_dir.display()))
        }
    };
    let update = |store: &WrittenStore| match args.backup_to {
        Some(_) => step(store, &format!("restart it after `pontoon store permit {} --wait 10m`", store.name)),
        None => step(store, "its configuration has changed, and applies from its next start"),
    };
    let stores: String =
        written.stores.iter().map(start).chain(written.updated_stores.iter().map(update)).collect();
    let stores = if stores.is_empty() { "  their files are up to date\n" } else { &stores };
    if let Some(rotated) = args.rotate_ca {
        return format!("The stores:\n{stores}\nWait 5 seconds for the reload. {}", rotated.next());
    }
    let services = written.service_files.as_ref().map_or_else(String::new, ServiceFiles::advice);
    format!(
        "Keep {} private: its keys can issue any credential.\n\nThe stores:\n{stores}\n{backup}{services}\nThen, as the admin:\n  \
         export PONTOON_CONFIG={}\n  pontoon status",
        written.ca_dir.display(),
        written.admin_config.display()
    )
}

/// Writes the files and prints the next steps.
pub(crate) fn run(args: &InitArgs, global: &Global) -> anyhow::Result<ExitCode> {
    let dir = std::path::absolute(&args.out_dir).context("--out-dir")?;
    let others = other_stores(args, &dir)?;
    check_distinct(others.iter().chain(&args.stores))?;
    if args.keep_renewing {
        let renew = || {
            let written = write_files(args, &dir, &other_stores(args, &dir)?)?;
            global.output.print(&written, |_| format!("renewed the certificates in {}", dir.display()))
        };
        return crate::online(renewal::run(&dir, renew));
    }
    if let Some(step) = args.rotate_ca {
        // A failure is an error, never an exit code.
        let _ = crate::online(step.check_stores(&dir.join("ca"), global))?;
        step.apply(&dir.join("ca"))?;
    }
    global.output.print(&write_files(args, &dir, &others)?, |written| next_steps(args, &dir, written))?;
    Ok(ExitCode::SUCCESS)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_store_is_a_name_and_a_host_with_an_optional_port() {
        let client = |text| store(text).map(|store| store.client.to_string());
        assert_eq!(client("n1=10.0.0.1").as_deref(), Ok("10.0.0.1:2379"));
        assert_eq!(client("n1=db1.example:4000").as_deref(), Ok("db1.example:4000"));
        assert_eq!(client("n1=fd00::1").as_deref(), Ok("[fd00::1]:2379"));
        assert_eq!(client("n1=[fd00::1]:4000").as_deref(), Ok("[fd00::1]:4000"));
        for bad in ["10.0.0.1", "n1=", "n1=0.0.0.0", "n1=h:65534", "..=h", "=h"] {
            assert!(client(bad).is_err(), "{bad}");
        }
    }
}
