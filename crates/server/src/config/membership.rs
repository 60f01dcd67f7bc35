//! The cluster that a new data directory bootstraps or joins.

use pontoon_cluster::data_dir::{Bootstrap, InitialStore};
use pontoon_cluster::identity;
use pontoon_common::{HostPort, NamedAddress, UsageError};

use super::args::InitialClusterState;
use super::{Config, ServeArgs};

/// The default name of a store that starts alone, as in etcd.
const DEFAULT_NAME: &str = "default";

impl Config {
    /// Returns the name of a joining store. It must be given explicitly, because the default name may already be taken.
    ///
    /// # Errors
    /// There is no `--name`, or this store's peer address cannot be dialled.
    pub(crate) fn joining_name(&self) -> Result<String, UsageError> {
        if self.advertise_peer.is_unspecified() {
            return Err(UsageError::new(format!(
                "--advertise-peer is {}; peers cannot dial an unspecified address; give the address that they reach this \
                 store at",
                self.advertise_peer
            )));
        }
        self.name.clone().ok_or_else(|| {
            UsageError::new("--join needs --name; a joining store needs a unique name; give one")
        })
    }

    /// Returns the initial members for a new data directory: those of `--initial-cluster`, or this store alone without that flag.
    /// An initialised directory takes its members from its own records instead.
    ///
    /// # Errors
    /// This store is not in `--initial-cluster`, or is listed with an address other than its advertised peer address.
    pub(crate) fn bootstrap(&self) -> Result<Bootstrap, UsageError> {
        let name = self.name.as_deref().unwrap_or(DEFAULT_NAME);
        let mut entries = self.initial_cluster.clone();
        if entries.is_empty() {
            entries.push(NamedAddress { name: name.to_owned(), address: self.advertise_peer.clone() });
        }
        entries.sort_by(|a, b| a.name.cmp(&b.name));
        let names: Vec<&str> = entries.iter().map(|entry| entry.name.as_str()).collect();
        let Some(own) = entries.iter().find(|entry| entry.name == name) else {
            let given =
                if self.name.is_some() { "--name" } else { "this store's name (no --name was given)" };
            return Err(UsageError::new(format!(
                "{given} is {name}, but --initial-cluster has {}; a store is a member of the cluster it starts; \
                 correct one of them",
                names.join(", ")
            )));
        };
        if own.address != self.advertise_peer {
            return Err(UsageError::new(format!(
                "--initial-cluster has {own}, but --advertise-peer is {}; a store advertises one peer address; \
                 make them the same",
                self.advertise_peer
            )));
        }
        if let Some(bad) = entries.iter().find(|entry| entries.len() > 1 && entry.address.is_unspecified()) {
            return Err(UsageError::new(format!(
                "--initial-cluster has {bad}; peers cannot dial an unspecified address; \
                 give the address that they reach {} at",
                bad.name
            )));
        }
        let store = |entry: &NamedAddress| InitialStore {
            store: identity::store_id(&self.cluster_token, names.iter().copied(), &entry.name),
            name: entry.name.clone(),
            address: entry.address.clone(),
        };
        Ok(Bootstrap {
            cluster: identity::cluster_id(&self.cluster_token, names.iter().copied()),
            own: store(own),
            stores: entries.iter().map(store).collect(),
        })
    }
}

/// Returns the peers through which a new store joins.
pub(super) fn joined(args: &ServeArgs, own: &HostPort) -> Result<Vec<HostPort>, UsageError> {
    let is_founder = args.initial_cluster.is_empty()
        || args
            .initial_cluster
            .iter()
            .any(|entry| Some(&entry.name) == args.name.as_ref() || entry.address == *own);
    let existing = match args.initial_cluster_state {
        InitialClusterState::New => false,
        InitialClusterState::Existing => true,
        InitialClusterState::Auto => !is_founder,
    };
    if !args.join.is_empty() && !args.initial_cluster.is_empty() && !existing {
        return Err(UsageError::new(
            "--join and --initial-cluster are both given; one joins a cluster, the other starts one; leave one of them out, \
             or say --initial-cluster-state existing",
        ));
    }
    if !args.peers.is_empty() && args.initial_cluster.len() > 1 {
        return Err(UsageError::new(
            "--peers is given, but --initial-cluster has several stores; it applies only to a cluster with one founder; \
             leave it out",
        ));
    }
    let mut join = args.join.clone();
    if existing {
        join.extend(args.initial_cluster.iter().map(|entry| entry.address.clone()).filter(|a| a != own));
        // Other joining stores do not respond, so only the founder asks `--peers`.
        if join.is_empty() {
            join.extend(args.peers.iter().filter(|address| *address != own).cloned());
        }
        if join.is_empty() {
            return Err(UsageError::new(
                "--initial-cluster-state existing needs the address of another store in --initial-cluster or \
                 --join; a store joins a cluster through one of its members; name one",
            ));
        }
    }
    if join.contains(own) {
        return Err(UsageError::new(format!(
            "--join has {own}, which is this store's own peer address; a store joins through another store; name one of those"
        )));
    }
    Ok(join)
}
