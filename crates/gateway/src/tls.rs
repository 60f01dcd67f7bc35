//! A store's TLS: the certificates of its listeners and dialers.

use std::path::PathBuf;
use std::time::Duration;

use pontoon_common::{UsageError, one_line};
use pontoon_kv::outcome;
use pontoon_tls::{Certificate, ClientTls, Reloader, ServerTls, TlsError, TlsPolicy};
use pontoon_transport::Transport;
use tonic::Status;
use tonic::transport::{Channel, Endpoint};

/// The largest window that HTTP/2 allows. It covers the windows of all streams on a connection (`forward/channels.rs` opens at most
/// 1,000), so stalled streams cannot block the others.
const CONNECTION_WINDOW_BYTES: u32 = u32::MAX >> 1;

/// The interval at which certificate files are checked for changes.
const RELOAD_INTERVAL: Duration = Duration::from_secs(5);

/// The TLS settings of a store.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TlsConfig {
    /// The settings for the client listeners, and for dialling the client listeners of other stores.
    pub clients: Option<TlsFiles>,
    /// Whether clients must present a certificate.
    pub client_auth: bool,
    /// The settings for peer links, which use mutual TLS.
    pub peers: Option<TlsFiles>,
}

/// A store's certificate and trusted CAs, for either client or peer traffic.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TlsFiles {
    /// The certificate that the store presents, with its key.
    pub certificate: Certificate,
    /// The file of CAs against which the other side's certificate is verified.
    pub authority: PathBuf,
}

/// The keep-alive ping interval on forwarding connections, because a partitioned store never closes them. It must not be
/// shorter than the minimum that stores enforce (`http2/src/pings.rs`).
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(6);
const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(2);

/// The loaded TLS configuration of one store.
#[derive(Clone, Debug, Default)]
pub struct Tls {
    /// The configuration of the client listeners.
    pub clients: Option<ServerTls>,
    /// The dialer for calls to other stores.
    pub stores: StoreDialer,
    /// The configuration of the peer listener.
    pub peers: Option<ServerTls>,
    /// The dialer for the peer listeners of other stores.
    pub links: Option<ClientTls>,
}

impl Tls {
    /// Reads all certificate, key and CA files. The listeners and dialers allow only the versions and cipher suites of `policy`.
    ///
    /// # Errors
    /// A file is unusable. The error names it.
    pub fn load(config: &TlsConfig, policy: &TlsPolicy) -> Result<Self, UsageError> {
        let unusable =
            |error: TlsError| UsageError::new(format!("TLS: {}", one_line(&anyhow::Error::new(error))));
        let load = |side: &TlsFiles, asks_for_certificates: bool| {
            let (own, authority) = (side.certificate.clone(), side.authority.clone());
            let listener = ServerTls::load_with(
                own.clone(),
                asks_for_certificates.then(|| authority.clone()),
                policy.clone(),
            )?;
            Ok((listener, ClientTls::load_with(authority, Some(own), policy.clone())?))
        };
        let mut tls = Self::default();
        if let Some(side) = &config.clients {
            let (listener, dialer) = load(side, config.client_auth).map_err(unusable)?;
            (tls.clients, tls.stores) = (Some(listener), StoreDialer { tls: Some(dialer), transport: None });
        }
        if let Some(side) = &config.peers {
            let (listener, dialer) = load(side, true).map_err(unusable)?;
            (tls.peers, tls.links) = (Some(listener.for_peers()), Some(dialer));
        }
        for (listener, dialer) in [(&tls.clients, &tls.stores.tls), (&tls.peers, &tls.links)] {
            if let (Some(listener), Some(dialer)) = (listener, dialer) {
                listener.check_with(dialer).map_err(unusable)?;
            }
        }
        Ok(tls)
    }

    /// Reloads certificates when their files change. Runs forever.
    pub async fn watch(self) {
        let servers = self.clients.iter().chain(&self.peers).map(ServerTls::reloader);
        let dialers = self.stores.tls.iter().chain(&self.links).map(ClientTls::reloader);
        let reloaders: Vec<Reloader> = servers.chain(dialers).collect();
        pontoon_tls::watch(reloaders, RELOAD_INTERVAL).await;
    }
}

/// Connects to other stores. Calls on behalf of a client need the tunnels of the peer transport ([`Self::through`]).
#[derive(Clone, Debug, Default)]
pub struct StoreDialer {
    /// Set if this store's own client listeners use TLS.
    tls: Option<ClientTls>,
    transport: Option<Transport>,
}

impl StoreDialer {
    /// Sends calls through the tunnels of `transport`. Every store must then serve its [`Tunnels`](crate::Tunnels).
    #[must_use]
    pub fn through(self, transport: Transport) -> Self {
        Self { transport: Some(transport), ..self }
    }

    pub(crate) fn transport(&self) -> Option<&Transport> {
        self.transport.as_ref()
    }

    /// Returns a channel to a store's client listener. It connects on first use, and reconnects when necessary.
    ///
    /// # Errors
    /// The address is malformed.
    pub fn channel(&self, address: &str) -> Result<Channel, Status> {
        let endpoint = Endpoint::from_shared(format!("http://{address}"))
            .map_err(|error| outcome::internal(format!("the address {address}: {error}")))?
            .connect_timeout(Duration::from_secs(2))
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .http2_keep_alive_interval(KEEP_ALIVE_INTERVAL)
            .keep_alive_timeout(KEEP_ALIVE_TIMEOUT)
            .keep_alive_while_idle(true);
        Ok(pontoon_tls::lazy_channel(&endpoint, self.tls.clone()))
    }
}
