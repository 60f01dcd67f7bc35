//! The configuration of the local cluster's stores: names, ports, directories and command lines.

use std::io::ErrorKind;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, bail};
use clap::ValueEnum;
use pontoon_common::{HostPort, UsageError};

use super::{DevArgs, Global};
use crate::connect::Dialer;
use crate::setup::init::{self, Setup};

/// The lifetime of the certificates of `--secure`. Each run issues new ones.
const CERTIFICATE_LIFETIME: Duration = Duration::from_secs(365 * 86_400);

/// etcd's client port, so that etcd's tools reach the first store by default.
pub(super) const DEFAULT_BASE_PORT: u16 = 2379;

/// The highest client port that leaves room for the peer and metrics ports.
pub(super) const BASE_PORT_MAX: u16 = u16::MAX - 2;

/// The offset of a store's ports from the first store's: 2379, 22379, 32379, … As in etcd's local clusters, 12379 is skipped.
fn port_offset(index: u8) -> u16 {
    if index == 0 { 0 } else { (u16::from(index) + 1) * 10_000 }
}

/// Checks that the last store's ports are in range.
fn check_port_range(base_port: u16, nodes: u8) -> Result<(), UsageError> {
    let most = BASE_PORT_MAX - port_offset(nodes - 1);
    if base_port <= most {
        return Ok(());
    }
    Err(UsageError::new(format!(
        "--base-port {base_port} leaves no room for {nodes} stores: the ports of the last one are {} higher, and ports end \
         at {}; give {most} at most, or fewer --nodes",
        port_offset(nodes - 1),
        u16::MAX
    )))
}

/// The configuration of one store.
#[derive(Clone, Debug)]
pub(super) struct StorePlan {
    pub(super) name: String,
    pub(super) client: HostPort,
    pub(super) peer: HostPort,
    pub(super) metrics: HostPort,
    pub(super) data_dir: PathBuf,
    /// The file that receives the store's standard output and standard error.
    pub(super) log: PathBuf,
    /// The offset in the log file at which this run's output starts. Earlier bytes are from previous runs.
    pub(super) log_begin: u64,
    /// The store's command-line arguments.
    pub(super) args: Vec<String>,
}

/// The configuration of the cluster.
#[derive(Clone, Debug)]
pub(super) struct Plan {
    /// This binary.
    pub(super) program: PathBuf,
    /// The parent directory of all data directories, logs and certificates.
    pub(super) home: PathBuf,
    pub(super) stores: Vec<StorePlan>,
    /// With `--secure`, the directory of the certificates.
    pub(super) credentials: Option<PathBuf>,
}

impl Plan {
    /// Builds the plan. Fails if the directory holds a cluster with a different number of stores.
    pub(super) fn new(args: &DevArgs, home: &Path, global: &Global) -> anyhow::Result<Self> {
        check_port_range(args.base_port, args.nodes)?;
        let name = |i: u8| format!("n{}", i + 1);
        let there: Vec<_> = (0..u8::MAX).map(name).filter(|name| home.join(name).is_dir()).collect();
        let is_other_cluster = !there.is_empty() && there.len() != usize::from(args.nodes);
        if is_other_cluster {
            bail!(UsageError::new(format!(
                "--data-dir {} holds a cluster of {} stores, and --nodes is {}; a cluster keeps its stores; \
                 give --nodes {} or another directory",
                home.display(),
                there.len(),
                args.nodes,
                there.len()
            )));
        }
        let credentials = std::path::absolute(home.join("credentials"))?;
        if credentials.exists() && !args.secure {
            bail!(UsageError::new(format!(
                "--data-dir {} holds a cluster that requires logins; give --secure or another directory",
                home.display()
            )));
        }
        let port = |i: u8, offset: u16| HostPort::loopback(args.base_port + offset + port_offset(i));
        let members: Vec<_> = (0..args.nodes).map(|i| format!("{}={}", name(i), port(i, 1))).collect();
        let initial_cluster = members.join(",");
        let stores = (0..args.nodes).map(|i| {
            let (client, peer, metrics) = (port(i, 0), port(i, 1), port(i, 2));
            let data_dir = home.join(name(i));
            let mut arguments: Vec<String> =
                vec!["serve".into(), "--founding-delay=0s".into(), "--exit-with-parent".into()];
            let mut flag = |flag: &str, value: String| arguments.extend([format!("--{flag}"), value]);
            flag("name", name(i));
            flag("data-dir", data_dir.to_str().context("the data directory's path is not UTF-8")?.to_owned());
            flag("listen-client", client.to_string());
            flag("listen-peer", peer.to_string());
            flag("metrics-listen", metrics.to_string());
            flag("initial-cluster", initial_cluster.clone());
            flag(
                "election-timeout",
                humantime::format_duration(args.election_timeout).to_string().replace(' ', ""),
            );
            if let Some(format) = global.log_format.to_possible_value() {
                flag("log-format", format.get_name().to_owned());
            }
            if let Some(filter) = &global.log {
                flag("log", filter.clone());
            }
            if args.secure {
                for (flag, value) in Setup::settings(&Setup::store_dir(&credentials, &name(i))) {
                    arguments.extend([format!("--{flag}")].into_iter().chain(value));
                }
            }
            arguments.extend_from_slice(&args.flags);
            let log = home.join(format!("{}.log", name(i)));
            let log_begin = std::fs::metadata(&log).map_or(0, |log| log.len());
            Ok(StorePlan { name: name(i), client, peer, metrics, data_dir, log, log_begin, args: arguments })
        });
        Ok(Self {
            program: std::env::current_exe().context("finding this binary")?,
            home: home.to_owned(),
            stores: stores.collect::<anyhow::Result<_>>()?,
            credentials: args.secure.then_some(credentials),
        })
    }

    /// Issues the certificates of `--secure`. The CAs of an earlier run are kept.
    pub(super) fn write_credentials(&self) -> anyhow::Result<()> {
        let Some(dir) = &self.credentials else { return Ok(()) };
        let store =
            |store: &StorePlan| init::StoreSpec { name: store.name.clone(), client: store.client.clone() };
        let stores: Vec<_> = self.stores.iter().map(store).collect();
        let setup = Setup {
            dir,
            stores: &stores,
            domain: None,
            more_hosts: &[],
            dropped_hosts: &[],
            lifetime: CERTIFICATE_LIFETIME,
        };
        setup.write_certificates()?;
        setup.write_admin_config()
    }

    /// The directory of the admin's files, with `--secure`.
    pub(super) fn admin_dir(&self) -> Option<PathBuf> {
        self.credentials.as_deref().map(Setup::admin_dir)
    }

    /// Connects to the stores, as the admin if there is one.
    pub(super) fn dialer(&self, global: &Global) -> Result<Dialer, UsageError> {
        let Some(dir) = self.admin_dir() else { return Ok(Dialer::plain(global.timeout)) };
        let [cacert, cert, key] = ["ca.pem", "admin.pem", "admin.key"].map(|file| Some(dir.join(file)));
        Dialer::new(&Global { cacert, cert, key, token: None, token_file: None, ..global.clone() })
    }

    /// Checks that every port is free, before anything is started.
    pub(super) fn check_ports(&self) -> anyhow::Result<()> {
        for store in &self.stores {
            for (what, address) in
                [("client", &store.client), ("peer", &store.peer), ("metrics", &store.metrics)]
            {
                match TcpListener::bind(address.to_string()) {
                    Ok(_free) => {}
                    Err(error) if error.kind() == ErrorKind::AddrInUse => bail!(
                        "port {} is in use (the {what} port of {}); every store needs its ports; \
                         stop what listens there or give another --base-port",
                        address.port(),
                        store.name
                    ),
                    Err(error) => {
                        bail!("cannot listen at {address} (the {what} port of {}): {error}", store.name)
                    }
                }
            }
        }
        Ok(())
    }

    /// A glob pattern for the log files, for messages.
    pub(super) fn log_pattern(&self) -> String {
        self.home.join("n*.log").display().to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_base_port_must_leave_ports_for_all_stores() {
        for (nodes, most) in [(1, 65_533), (2, 45_533), (3, 35_533), (6, 5533)] {
            assert!(check_port_range(most, nodes).is_ok(), "{nodes}");
            let error = check_port_range(most + 1, nodes).expect_err("too high").to_string();
            assert!(error.contains(&format!("give {most} at most")), "{error}");
        }
    }
}
