//! Finds the listeners that other machines can reach, and refuses those that would serve strangers.

use pontoon_common::{Endpoint, HostPort, UsageError};
use pontoon_gateway::ExposedPorts;
use pontoon_tls::ServerTls;

use crate::config::Config;

/// Returns whether other machines may reach a listener on this address. A name that does not resolve may do so later.
async fn is_beyond_loopback(address: &HostPort) -> bool {
    if address.is_loopback() {
        return false;
    }
    let resolved = tokio::net::lookup_host((address.host(), address.port())).await;
    resolved.map_or(true, |mut all| all.any(|it| !it.ip().to_canonical().is_loopback()))
}

fn admin_addresses(config: &Config) -> impl Iterator<Item = &HostPort> {
    config.listen_admin.iter().filter_map(|listener| match listener {
        Endpoint::Network(address) => Some(address),
        Endpoint::Unix(_) => None,
    })
}

/// Checks that every listener beyond loopback has TLS and authenticates its callers, unless the operator has asked otherwise.
///
/// # Errors
/// The error names each such listener, and the flags that it lacks.
pub(super) async fn check(config: &Config) -> Result<(), UsageError> {
    if config.access.insecure {
        return Ok(());
    }
    let client_flags = match (&config.tls.clients, config.tls.client_auth) {
        (None, _) => Some("has no TLS (--tls-cert, --tls-key, --tls-ca and --tls-client-auth)"),
        (Some(_), false) => Some("authenticates no caller (--tls-client-auth)"),
        (Some(_), true) => None,
    };
    let peer_flags = config
        .tls
        .peers
        .is_none()
        .then_some("has no TLS (--tls-peer-cert, --tls-peer-key and --tls-peer-ca)");
    let checks_scrapers = config.metrics_tls.as_ref().is_some_and(|tls| tls.client_authority.is_some());
    let metrics_flags = (!checks_scrapers && !config.access.open_metrics).then_some(
        "authenticates no caller (--metrics-client-ca, or --open-metrics or PONTOON_OPEN_METRICS=true to expose only the metrics)",
    );
    let clients =
        config.listen_client.iter().map(|listener| ("--listen-client", &listener.address, client_flags));
    let listeners: Vec<_> = clients
        .chain(admin_addresses(config).map(|address| ("--listen-admin", address, client_flags)))
        .chain(config.listen_console.iter().map(|address| ("--listen-console", address, client_flags)))
        .chain([("--listen-peer", &config.listen_peer, peer_flags)])
        .chain(config.metrics_listen.iter().map(|address| ("--metrics-listen", address, metrics_flags)))
        .collect();
    let mut exposed = Vec::new();
    for (flag, address, lack) in listeners {
        if let Some(lack) = lack
            && is_beyond_loopback(address).await
        {
            exposed.push(format!("{flag} {address} {lack}"));
        }
    }
    if exposed.is_empty() {
        return Ok(());
    }
    Err(UsageError::new(format!(
        "other machines could use this store without a credential: {}; give these flags (`pontoon init` writes them), or listen on \
         127.0.0.1; to stay open, as before release 0.5, give --insecure or set PONTOON_INSECURE=true",
        exposed.join(", ")
    )))
}

/// Determines whether other machines can use this store's admin API and peer port.
pub(super) fn ports(config: &Config, metrics_tls: Option<ServerTls>) -> ExposedPorts {
    let clients = config.listen_client.iter().map(|listener| &listener.address);
    let serving: Vec<_> =
        if config.listen_admin.is_empty() { clients.collect() } else { admin_addresses(config).collect() };
    let open = serving.into_iter().filter(|address| config.access.insecure && !address.is_loopback());
    let peer = (!config.listen_peer.is_loopback()).then(|| config.listen_peer.to_string());
    ExposedPorts {
        admin: open.map(ToString::to_string).collect(),
        requires_certificates: config.tls.client_auth,
        peer,
        metrics_tls,
    }
}
