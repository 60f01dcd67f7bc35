//! `pontoon create-cluster` and `join-cluster`: initialise data directories offline.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use pontoon_cluster::JoinNote;
use pontoon_cluster::data_dir::{Bootstrap, InitialStore, found, open_directory};
use pontoon_common::{HostPort, UsageError, random_id, store_name};
use serde::Serialize;

use crate::Global;
use crate::output::Hex;
use crate::units;

/// Flags of `create-cluster`.
#[derive(Args, Debug)]
pub(crate) struct CreateArgs {
    /// The data directory to create; it must be empty if it exists
    dir: PathBuf,

    /// The store's name
    #[arg(long, value_name = "NAME", value_parser = store_name)]
    name: String,

    /// The address that the store advertises to its peers
    #[arg(long, value_name = "HOST:PORT")]
    advertise_peer: HostPort,

    /// The election timeout, 100ms to 10m
    #[arg(long, value_name = "D", default_value = "1s", value_parser = units::election_timeout)]
    election_timeout: Duration,
}

/// Flags of `join-cluster`.
#[derive(Args, Debug)]
pub(crate) struct JoinArgs {
    /// The data directory to create; it must be empty if it exists
    dir: PathBuf,

    /// The store's name, unique in its cluster
    #[arg(long, value_name = "NAME", value_parser = store_name)]
    name: String,

    /// The address that the store advertises to its peers
    #[arg(long, value_name = "HOST:PORT")]
    advertise_peer: HostPort,

    /// The peer address of a cluster member; repeatable, but one is enough
    #[arg(long, alias = "join", value_name = "HOST:PORT", value_delimiter = ',', required = true)]
    remote: Vec<HostPort>,

    // Accepts `--remote A B` as ovsdb-tool does, with the directory before or after the flags.
    #[arg(value_name = "HOST:PORT", hide = true)]
    more_remotes: Vec<HostPort>,

    /// Join only the cluster with this id (16 hex digits)
    #[arg(long, value_name = "HEX", value_parser = cluster_id)]
    cid: Option<u64>,
}

fn cluster_id(text: &str) -> Result<u64, String> {
    match u64::from_str_radix(text, 16) {
        Ok(id) if id != 0 && text.len() <= 16 => Ok(id),
        _ => Err("a cluster's id has 1 to 16 hex digits and is not 0; `pontoon cid` prints it".to_owned()),
    }
}

#[derive(Serialize)]
struct Prepared {
    directory: String,
    cluster: Option<Hex>,
    store: Hex,
    name: String,
    address: String,
}

/// Initialises the data directory of a new one-store cluster.
pub(crate) fn create(args: CreateArgs, global: &Global) -> anyhow::Result<ExitCode> {
    check_dialable(&args.advertise_peer)?;
    let dir = &args.dir;
    check_empty(dir)?;
    let log = open_directory(dir)?;
    let own = InitialStore { store: random_id()?, name: args.name, address: args.advertise_peer };
    let bootstrap = Bootstrap { cluster: random_id()?, own: own.clone(), stores: vec![own] };
    found(dir, &log, &bootstrap, "", args.election_timeout)?;
    let Bootstrap { cluster, own, .. } = bootstrap;
    print_result(
        global,
        dir,
        Some(cluster),
        own.store,
        own.name,
        own.address.to_string(),
        "a new cluster; `pontoon serve` starts it",
    )
}

/// Initialises the data directory of a store that joins the cluster on its first start.
pub(crate) fn join(mut args: JoinArgs, global: &Global) -> anyhow::Result<ExitCode> {
    args.remote.append(&mut args.more_remotes);
    check_dialable(&args.advertise_peer)?;
    if args.remote.contains(&args.advertise_peer) {
        return Err(UsageError::new(format!(
            "--remote {} is --advertise-peer; a store must join through another store; give that store's peer address",
            args.advertise_peer
        ))
        .into());
    }
    let dir = &args.dir;
    check_empty(dir)?;
    // Creates and validates the directory as `serve` would. The log stays empty.
    drop(open_directory(dir)?);
    let remotes = args.remote.iter().map(ToString::to_string).collect();
    let address = args.advertise_peer.to_string();
    let note = JoinNote::new(random_id()?, args.name.clone(), address.clone(), args.cid, remotes);
    note.save(dir)?;
    print_result(
        global,
        dir,
        args.cid,
        note.store,
        args.name,
        address,
        "it joins when `pontoon serve` starts it",
    )
}

fn print_result(
    global: &Global,
    dir: &Path,
    cluster: Option<u64>,
    store: u64,
    name: String,
    address: String,
    next: &str,
) -> anyhow::Result<ExitCode> {
    let directory = dir.display().to_string();
    let prepared = Prepared { directory, cluster: cluster.map(Hex), store: Hex(store), name, address };
    global.output.print(&prepared, |p| {
        let of = p.cluster.map_or_else(|| "of a cluster".to_owned(), |c| format!("of cluster {c}"));
        format!("{}: store {} ({}) {of}: {next}", p.directory, p.name, p.store)
    })?;
    Ok(ExitCode::SUCCESS)
}

/// Rejects a directory that is not empty.
fn check_empty(dir: &Path) -> Result<(), UsageError> {
    let refuse = |why: String| {
        Err(UsageError::new(format!(
            "{} {why}; a store needs a directory of its own; give a new one",
            dir.display()
        )))
    };
    match std::fs::read_dir(dir) {
        Ok(mut entries) => match entries.next() {
            Some(_) => refuse("is not empty".to_owned()),
            None => Ok(()),
        },
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
        Err(error) => refuse(format!("cannot be read: {error}")),
    }
}

fn check_dialable(address: &HostPort) -> Result<(), UsageError> {
    if address.is_unspecified() {
        return Err(UsageError::new(format!(
            "--advertise-peer is {address}; peers cannot dial an unspecified address; give the one that they reach this \
             store at"
        )));
    }
    Ok(())
}
