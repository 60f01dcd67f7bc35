//! `pontoon keyspace hosts`: a hosts file that leads each keyspace's name to the stores with its replicas, which forward no calls.
//!
//! A store that is cut off takes all others for down. So the command asks every endpoint, and believes the one that reaches the most
//! stores.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write as _;
use std::net::IpAddr;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail};
use futures_util::future::join_all;
use pontoon_common::{Endpoint, HostPort, UsageError};
use pontoon_proto::v1::{
    ListKeyspacesRequest, ListKeyspacesResponse, ListStoresRequest, StoreState, StoreSummary,
};
use serde::Serialize;

use crate::Global;
use crate::connect::{Retry, ask};
use crate::output::note;
use crate::setup::init;
use crate::units::positive_duration;

/// The first line of the file. It also marks a file as one that this command may replace.
const HEADER: &str = "# Written by `pontoon keyspace hosts`. Changes are overwritten.";

/// The flags of `keyspace hosts`.
#[derive(Debug, clap::Args)]
pub(crate) struct HostsArgs {
    /// Name each keyspace NAME.DOMAIN, as `keyspace credentials --shared-endpoint` does
    #[arg(long, value_name = "DOMAIN", value_parser = init::domain)]
    domain: String,
    /// Replace this file atomically, if its contents have changed [default: print them]
    #[arg(long, value_name = "FILE")]
    to: Option<PathBuf>,
    /// Keep running, and update the file at this interval
    #[arg(long, value_name = "DURATION", requires = "to", value_parser = positive_duration)]
    every: Option<Duration>,
}

/// The addresses of each host name.
#[derive(Debug, Serialize)]
struct Hosts {
    hosts: BTreeMap<String, BTreeSet<IpAddr>>,
}

/// A store that clients can dial.
struct Target {
    addresses: Vec<IpAddr>,
    /// Whether the store is up and stays in the cluster.
    is_preferred: bool,
}

impl Hosts {
    /// Every store serves every keyspace. So a keyspace gets all preferred stores if none of them has a replica that can serve.
    fn new(domain: &str, list: &ListKeyspacesResponse, targets: &BTreeMap<u64, Target>) -> Self {
        let unserving: BTreeSet<_> = list.unserving.iter().map(|it| (it.keyspace, it.store)).collect();
        let mut hosts = BTreeMap::new();
        for keyspace in &list.keyspaces {
            let serves = |store: &u64| {
                keyspace.replicas.contains(store) && !unserving.contains(&(keyspace.id, *store))
            };
            let addresses_where = |is_chosen: &dyn Fn(&u64, &Target) -> bool| {
                let chosen = targets.iter().filter(|(store, target)| is_chosen(store, target));
                let addresses: BTreeSet<_> =
                    chosen.flat_map(|(_, target)| &target.addresses).copied().collect();
                (!addresses.is_empty()).then_some(addresses)
            };
            let addresses = addresses_where(&|store, target| target.is_preferred && serves(store))
                .or_else(|| addresses_where(&|_, target| target.is_preferred))
                .or_else(|| addresses_where(&|_, _| true))
                .unwrap_or_default();
            let aliases = keyspace.settings.iter().flat_map(|settings| &settings.aliases).cloned();
            for name in aliases.chain([format!("{}.{domain}", keyspace.name)]) {
                hosts.insert(name, addresses.clone());
            }
        }
        Self { hosts }
    }

    fn text(&self) -> String {
        let lines =
            self.hosts.iter().flat_map(|(name, all)| all.iter().map(move |ip| format!("{ip} {name}")));
        [HEADER.to_owned()].into_iter().chain(lines).collect::<Vec<_>>().join("\n")
    }
}

/// Resolves the stores' client addresses. A store whose name does not resolve is left out, with a warning.
async fn targets(stores: &[StoreSummary], timeout: Duration) -> anyhow::Result<BTreeMap<u64, Target>> {
    let serving =
        stores.iter().filter(|store| matches!(store.state(), StoreState::Member | StoreState::Leaving));
    let serving: Vec<_> =
        serving.filter_map(|store| Some((store, store.client.parse::<HostPort>().ok()?))).collect();
    if serving.iter().map(|(_, address)| address.port()).collect::<BTreeSet<_>>().len() > 1 {
        bail!(UsageError::new(
            "the stores advertise different client ports, which a hosts file cannot express; give each its own address and the \
             same port in --advertise-client"
        ));
    }
    let resolve = async |(store, address): &(&StoreSummary, HostPort)| {
        let found = tokio::time::timeout(timeout, tokio::net::lookup_host(address.to_string())).await;
        match found.unwrap_or_else(|elapsed| Err(elapsed.into())) {
            Ok(found) => {
                let is_preferred = store.alive && !store.draining && store.state() == StoreState::Member;
                Some((
                    store.store,
                    Target { addresses: found.map(|found| found.ip()).collect(), is_preferred },
                ))
            }
            Err(error) => {
                note(&format!(
                    "warning: store {} is left out, because {address} does not resolve: {error}",
                    store.name
                ));
                None
            }
        }
    };
    let targets: BTreeMap<_, _> = join_all(serving.iter().map(resolve)).await.into_iter().flatten().collect();
    if targets.is_empty() {
        bail!("no store's client address resolves on this machine; see `pontoon store list`");
    }
    Ok(targets)
}

/// Returns how many stores of the cluster a store reaches, and how many there are.
fn reach(stores: &[StoreSummary]) -> (usize, usize) {
    let members =
        || stores.iter().filter(|it| matches!(it.state(), StoreState::Member | StoreState::Leaving));
    (members().filter(|store| store.alive).count(), members().count())
}

/// Returns the options for asking only the endpoint that reaches the most stores, and its list of stores.
async fn best_connected(global: &Global) -> anyhow::Result<(Global, Vec<StoreSummary>)> {
    let view = async |endpoint: &Endpoint| {
        let global = Global { endpoints: vec![endpoint.clone()], ..global.clone() };
        let list =
            ask(&global, Retry::Always, async |admin| admin.list_stores(ListStoresRequest {}).await).await;
        list.map(|list| (global, list.stores))
    };
    // Of equally good results, `max_by_key` returns the last.
    let views = join_all(global.endpoints.iter().rev().map(view)).await.into_iter();
    let best = views.max_by_key(|view| view.as_ref().ok().map(|(_, stores)| reach(stores).0));
    let (global, stores) = best.context("--endpoints is empty")??;
    let (reached, all) = reach(&stores);
    if 2 * reached < all {
        bail!(
            "{} reaches only {reached} of the {all} stores, and no other endpoint reaches more; list further stores in --endpoints",
            global.endpoints[0]
        );
    }
    Ok((global, stores))
}

async fn read(domain: &str, global: &Global) -> anyhow::Result<Hosts> {
    let (global, stores) = best_connected(global).await?;
    let targets = targets(&stores, global.timeout).await?;
    let list = ask(&global, Retry::Always, async |admin| admin.list_keyspaces(ListKeyspacesRequest {}).await)
        .await?;
    Ok(Hosts::new(domain, &list, &targets))
}

/// Replaces `file`, unless it has this text already.
fn write(file: &Path, text: &str) -> anyhow::Result<()> {
    let present = match std::fs::read(file) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Vec::new(),
        read => read.with_context(|| format!("cannot read {}", file.display()))?,
    };
    if !present.is_empty() && !present.starts_with(HEADER.as_bytes()) {
        return Err(anyhow!(UsageError::new(format!(
            "{} was not written by this command, which would replace all its lines; give --to a file of its own",
            file.display()
        ))));
    }
    if present == text.as_bytes() {
        return Ok(());
    }
    let replace = || {
        let directory = file.parent().filter(|parent| !parent.as_os_str().is_empty());
        let mut new = tempfile::NamedTempFile::new_in(directory.unwrap_or_else(|| Path::new(".")))?;
        new.write_all(text.as_bytes())?;
        // The DNS server usually runs as another user.
        new.as_file().set_permissions(std::fs::Permissions::from_mode(0o644))?;
        new.as_file().sync_all()?;
        std::io::Result::Ok(new.persist(file).map(drop)?)
    };
    replace().with_context(|| format!("cannot write {}", file.display()))
}

pub(super) async fn run(args: HostsArgs, global: &Global) -> anyhow::Result<()> {
    let Some(file) = &args.to else {
        return global.output.print(&read(&args.domain, global).await?, Hosts::text);
    };
    let update = async || write(file, &(read(&args.domain, global).await?.text() + "\n"));
    update().await?;
    let Some(interval) = args.every else { return Ok(()) };
    loop {
        tokio::time::sleep(interval).await;
        if let Err(error) = update().await {
            note(&format!("warning: {} keeps its contents: {error:#}", file.display()));
        }
    }
}

#[cfg(test)]
mod tests {
    use pontoon_proto::v1::{Keyspace, KeyspaceSettings, UnservingReplica};

    use super::*;

    #[test]
    fn a_name_leads_to_its_preferred_replicas_that_serve_and_otherwise_to_other_stores() {
        let settings = KeyspaceSettings { aliases: vec!["etcd.corp".into()], ..KeyspaceSettings::default() };
        let keyspaces = vec![Keyspace {
            name: "a".into(),
            id: 7,
            replicas: vec![1, 2, 4],
            settings: Some(settings),
            ..Keyspace::default()
        }];
        let unserving = [(7, 4), (8, 1)].map(|(keyspace, store)| UnservingReplica { keyspace, store }).into();
        let list = ListKeyspacesResponse { keyspaces, unserving };
        for (preferred, expected) in
            [(&[1, 2, 3, 4][..], &[1, 2][..]), (&[2, 3], &[2]), (&[3], &[3]), (&[], &[1, 2, 3, 4])]
        {
            let ip = |n: &u8| IpAddr::from([10, 0, 0, *n]);
            let target =
                |n| (u64::from(n), Target { addresses: vec![ip(&n)], is_preferred: preferred.contains(&n) });
            let Hosts { hosts } = Hosts::new("db.example", &list, &(1..=4).map(target).collect());
            let expected: BTreeSet<_> = expected.iter().map(ip).collect();
            assert_eq!(Vec::from_iter(hosts.values()), [&expected; 2], "{preferred:?}");
            assert_eq!(Vec::from_iter(hosts.keys()), ["a.db.example", "etcd.corp"]);
        }
    }

    #[test]
    fn only_the_commands_own_file_is_replaced() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("hosts");
        for text in [format!("{HEADER}\n10.0.0.1 a.d\n"), format!("{HEADER}\n")] {
            write(&file, &text).unwrap();
            assert_eq!(std::fs::read_to_string(&file).unwrap(), text);
        }
        std::fs::write(&file, "127.0.0.1 localhost\n").unwrap();
        assert!(write(&file, HEADER).unwrap_err().is::<UsageError>());
        assert_eq!(std::fs::read_to_string(&file).unwrap(), "127.0.0.1 localhost\n");
    }
}
