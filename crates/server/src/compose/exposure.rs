//! Finds the listeners that other machines can reach.

use std::sync::Arc;

use pontoon_cluster::Endpoint;
use pontoon_gateway::{Exposure, Tls};
use pontoon_node::meta::Registry;
use tokio::sync::watch;

use crate::config::Config;

/// Determines whether other machines can reach this store's admin API and peer port.
pub(super) fn of(config: &Config, tls: &Tls, registry: watch::Receiver<Arc<Registry>>) -> Exposure {
    let clients = config.listen_client.iter().map(|listener| &listener.address);
    let admin = config.listen_admin.iter().filter_map(|listener| match listener {
        Endpoint::Network(address) => Some(address),
        Endpoint::Unix(_) => None,
    });
    let serving: Vec<_> = if config.listen_admin.is_empty() { clients.collect() } else { admin.collect() };
    let addresses = serving.into_iter().filter(|address| !address.is_loopback()).map(ToString::to_string);
    let peer_port = (!config.listen_peer.is_loopback()).then(|| config.listen_peer.to_string());
    Exposure::new(addresses.collect(), config.tls.client_auth, registry)
        .with_peer_port(peer_port, tls)
        .closing_new_keyspaces(config.access.close_new_keyspaces)
}
