//! Starts a [`Store`]: validates the members, opens the data directory, and starts the node and its listener.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use pontoon_raft_core::types::StoreId;
use pontoon_storage::{Header, LogStore, Options};
use pontoon_transport::{PeerService, TransportConfig};
use tokio::net::TcpListener;
use tokio::sync::OnceCell;

use super::error::StoreError;
use super::{Store, blocking};
use crate::config::NodeConfig;
use crate::lineage::create_lineage;
use crate::node::Node;
use crate::requests::proposals::unique_u64;

/// Interval between checks of the TLS files for renewed certificates.
#[cfg(feature = "tls")]
const RELOAD_INTERVAL: std::time::Duration = std::time::Duration::from_secs(5);

/// Configures and starts a [`Store`]. Created by [`Store::builder`].
///
/// With the defaults, a store:
/// - refuses a data directory that belongs to another store or cluster;
/// - is fenced by its peers if its directory was wiped, restored from an older copy, or cloned;
/// - rejects peers that were first started with another member list;
/// - refuses to send or accept plaintext on anything but loopback addresses.
#[derive(Debug)]
#[must_use = "call `start` to start the store"]
pub struct StoreBuilder {
    id: StoreId,
    dir: PathBuf,
    members: Vec<(StoreId, String)>,
    cluster_id: Option<u64>,
    listener: Option<TcpListener>,
    node: NodeConfig,
    log: Options,
    allow_plaintext: bool,
    /// This store's certificate, and the CA file.
    #[cfg(feature = "tls")]
    tls: Option<(pontoon_tls::Certificate, PathBuf)>,
}

impl StoreBuilder {
    pub(super) fn new(id: StoreId, dir: PathBuf, members: Vec<(StoreId, String)>) -> Self {
        Self {
            id,
            dir,
            members,
            cluster_id: None,
            listener: None,
            node: NodeConfig::new(id),
            log: Options::default(),
            allow_plaintext: false,
            #[cfg(feature = "tls")]
            tls: None,
        }
    }

    /// Sets the cluster's id. By default it is a hash of the member list at the first start, and is read from the data
    /// directory afterwards, so addresses may change between restarts.
    pub fn cluster_id(mut self, id: u64) -> Self {
        self.cluster_id = Some(id);
        self
    }

    /// Accepts peer connections on this socket, for example one bound to `0.0.0.0`. By default the store binds its own
    /// address from the member list.
    pub fn listener(mut self, listener: TcpListener) -> Self {
        self.listener = Some(listener);
        self
    }

    /// Changes the node's timeouts, limits or snapshot thresholds. A change of [`NodeConfig::store`] is ignored.
    pub fn configure(mut self, change: impl FnOnce(&mut NodeConfig)) -> Self {
        change(&mut self.node);
        self.node.store = self.id;
        self
    }

    /// Changes the log's segment and cache sizes.
    pub fn configure_log(mut self, change: impl FnOnce(&mut Options)) -> Self {
        change(&mut self.log);
        self
    }

    /// Enables mutual TLS between stores. `certificate` must name the host of this store's peer address, and
    /// `authority` is the PEM file of the CA that signs all stores' certificates. Changed files are reloaded.
    #[cfg(feature = "tls")]
    pub fn tls(mut self, certificate: pontoon_tls::Certificate, authority: impl Into<PathBuf>) -> Self {
        self.tls = Some((certificate, authority.into()));
        self
    }

    /// Allows peer traffic without TLS on addresses other than loopback. Any host that can connect to the listener
    /// can then impersonate a member.
    pub fn allow_plaintext(mut self) -> Self {
        self.allow_plaintext = true;
        self
    }

    /// Opens or creates the data directory, starts the node, and connects to the other members in the background.
    /// Does not wait for them. Must be called on a tokio runtime.
    ///
    /// # Errors
    /// The configuration is invalid, the listener cannot be bound, or the data directory cannot be used.
    pub async fn start(self) -> Result<Store, StoreError> {
        let members = validate(self.members)?;
        let address = members.get(&self.id).ok_or(StoreError::NotAMember { store: self.id })?.clone();
        let mut transport = TransportConfig::new(0, self.id, self.id.to_string());
        transport.advertise.clone_from(&address);
        transport.election_timer_ms = self.node.election_timer_ms;

        #[cfg(feature = "tls")]
        let mut server_tls = None;
        #[cfg(feature = "tls")]
        if let Some((certificate, authority)) = self.tls {
            let server = pontoon_tls::ServerTls::load(certificate.clone(), Some(authority.clone()))?;
            let client = pontoon_tls::ClientTls::load(authority, Some(certificate))?;
            let reloaders = vec![server.reloader(), client.reloader()];
            server_tls = Some((server.for_peers(), reloaders));
            transport.tls = Some(client);
        }
        if transport.tls.is_none() && !self.allow_plaintext {
            let bound = self.listener.as_ref().and_then(|listener| listener.local_addr().ok());
            let mut addresses = members.values().cloned().chain(bound.map(|bound| bound.to_string()));
            if let Some(address) = addresses.find(|address| !is_loopback(address)) {
                return Err(StoreError::Plaintext { address });
            }
        }
        let listener = match self.listener {
            Some(listener) => listener,
            None => {
                let bound = TcpListener::bind(&address).await;
                bound.map_err(|source| StoreError::Listen { address, source })?
            }
        };

        let (dir, derived_id) = (self.dir.clone(), hash_members(&members));
        let (node, cluster_id) = blocking(move || {
            let log = open_log(&dir, self.log, &mut transport, self.cluster_id, derived_id)?;
            let cluster_id = transport.cluster;
            Ok::<_, StoreError>((Node::start(self.node, 0, log, transport)?, cluster_id))
        })
        .await?;
        // Register the peers before serving connections, because the transport rejects stores that it does
        // not know.
        for (store, address) in &members {
            node.transport().set_peer(*store, address.clone());
        }

        let service = node.transport().peer_service();
        #[cfg(feature = "tls")]
        let tasks = match server_tls {
            Some((tls, reloaders)) => vec![
                tokio::spawn(serve_tls(service, listener, tls)),
                tokio::spawn(pontoon_tls::watch(reloaders, RELOAD_INTERVAL)),
            ],
            None => vec![tokio::spawn(serve(service, listener))],
        };
        #[cfg(not(feature = "tls"))]
        let tasks = vec![tokio::spawn(serve(service, listener))];
        let (introduced, opening) = (OnceCell::new(), Arc::default());
        Ok(Store { node, dir: self.dir, cluster_id, members, introduced, opening, tasks })
    }
}

async fn serve(service: PeerService, listener: TcpListener) {
    let server = pontoon_transport::server_builder().add_service(service);
    if let Err(error) = server.serve_with_incoming(pontoon_transport::incoming(listener)).await {
        tracing::error!(%error, "the peer listener has failed");
    }
}

#[cfg(feature = "tls")]
async fn serve_tls(service: PeerService, listener: TcpListener, tls: pontoon_tls::ServerTls) {
    let server = pontoon_transport::server_builder().add_service(service);
    if let Err(error) = server.serve_with_incoming(pontoon_tls::accept(listener, Some(tls))).await {
        tracing::error!(%error, "the peer listener has failed");
    }
}

/// Opens the log, checks or writes its header, and sets the cluster id in `transport`: the configured one,
/// else the one in the header, else the one derived from the member list.
fn open_log(
    dir: &Path,
    options: Options,
    transport: &mut TransportConfig,
    configured_id: Option<u64>,
    derived_id: u64,
) -> Result<LogStore, StoreError> {
    let (log, _) = LogStore::open(&dir.join("log"), options)?;
    let stored_id = log.header().map(|header| header.cluster);
    transport.cluster = configured_id.or(stored_id).unwrap_or(derived_id);
    if stored_id.is_none() {
        // Write the directory's id (lineage) before its header. A directory with a header and no id would be
        // taken for one of an older release, and skip the first-start handshake.
        create_lineage(&log, unique_u64(transport.store))?;
    }
    log.initialize(Header {
        cluster: transport.cluster,
        store: transport.store,
        name: transport.name.clone(),
        peer_address: transport.advertise.clone(),
        client_address: String::new(),
    })?;
    Ok(log)
}

fn validate(list: Vec<(StoreId, String)>) -> Result<BTreeMap<StoreId, String>, StoreError> {
    let mut members = BTreeMap::new();
    for (store, address) in list {
        let problem = if store.0 == 0 {
            "store ids start at 1"
        } else if host(&address).is_none() {
            "write the address as host:port, with a port other than 0"
        } else if members.contains_key(&store) {
            "its id is listed twice"
        } else if members.values().any(|other| *other == address) {
            "its address is listed twice"
        } else {
            members.insert(store, address);
            continue;
        };
        return Err(StoreError::InvalidMember { store, address, problem });
    }
    Ok(members)
}

/// Returns the host of a valid `host:port`, without the brackets of an IPv6 address.
fn host(address: &str) -> Option<&str> {
    let (host, port) = address.rsplit_once(':')?;
    let is_valid = !host.is_empty() && !host.contains('/') && port.parse::<u16>().is_ok_and(|port| port != 0);
    is_valid.then(|| host.trim_start_matches('[').trim_end_matches(']'))
}

fn is_loopback(address: &str) -> bool {
    host(address)
        .is_some_and(|host| host == "localhost" || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback()))
}

/// Derives a non-zero cluster id. Stores of different releases must agree on it, so the formula must not change.
fn hash_members(members: &BTreeMap<StoreId, String>) -> u64 {
    let list: Vec<_> = members.iter().map(|(store, address)| format!("{}={address}", store.0)).collect();
    ((members.len() as u64) << 32) | u64::from(crc32c::crc32c(list.join(",").as_bytes()))
}
