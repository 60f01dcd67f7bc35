//! Dials connections, with or without TLS.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use http::Uri;
use hyper_util::rt::TokioIo;
use rustls::ClientConfig;
use rustls::client::ResolvesClientCert;
use rustls::pki_types::ServerName;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpStream, UnixStream};
use tokio_rustls::TlsConnector;
use tokio_util::either::Either;
use tower::Service;

use crate::files::{Certificate, TlsError, authorities};
use crate::policy::TlsPolicy;
use crate::reloader::Reloader;
use crate::self_check::{SelfCheck, SharedCheck};

/// The timeout for a client's TLS handshake.
pub const HANDSHAKE_MAX: Duration = Duration::from_secs(10);

/// A dialer's TLS configuration: its trusted CAs and its certificate. Cheap to clone; a reload updates all clones.
#[derive(Clone, Debug)]
pub struct ClientTls(pub(crate) Arc<Client>);

#[derive(Debug)]
pub(crate) struct Client {
    pub(crate) authority: PathBuf,
    pub(crate) check: SharedCheck,
    pub(crate) certificate: Option<Certificate>,
    pub(crate) policy: TlsPolicy,
    pub(crate) now: ArcSwap<ClientConfig>,
}

impl ClientTls {
    /// Reads the files. A server's certificate must be signed by `authority` and name the dialled host. `certificate` is
    /// presented to servers that request one.
    ///
    /// # Errors
    /// A file is unreadable or invalid. The error names it.
    pub fn load(authority: PathBuf, certificate: Option<Certificate>) -> Result<Self, TlsError> {
        Self::load_with(authority, certificate, TlsPolicy::default())
    }

    /// Like [`Self::load`], for a dialer that offers only the versions and cipher suites of `policy`.
    ///
    /// # Errors
    /// A file is unreadable or invalid. The error names it.
    pub fn load_with(
        authority: PathBuf,
        certificate: Option<Certificate>,
        policy: TlsPolicy,
    ) -> Result<Self, TlsError> {
        let now = client_config(&authority, certificate.as_ref(), &policy)?;
        Ok(Self(Arc::new(Client {
            authority,
            check: SharedCheck::new(),
            certificate,
            policy,
            now: ArcSwap::from(now),
        })))
    }

    /// Returns a reloader that rereads this dialer's CA, certificate and key files when they change. Pass it
    /// to [`watch`](crate::watch).
    #[must_use]
    pub fn reloader(&self) -> Reloader {
        let client = Arc::clone(&self.0);
        let certificate = client.certificate.iter().flat_map(|c| [&c.chain, &c.key]);
        let files = std::iter::once(&client.authority).chain(certificate).cloned().collect();
        Reloader::new(files, move || {
            let load = || client_config(&client.authority, client.certificate.as_ref(), &client.policy);
            client.now.store(SelfCheck::guard(&client.check, load)?);
            Ok(())
        })
    }

    /// Performs the TLS handshake on `stream`. The server's certificate must name `host`.
    ///
    /// # Errors
    /// The server is not trusted, does not trust this side, or does not speak TLS.
    pub async fn connect<S>(
        &self,
        host: &str,
        stream: S,
    ) -> Result<tokio_rustls::client::TlsStream<S>, ConnectError>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        let bare = host.trim_start_matches('[').trim_end_matches(']');
        let name = ServerName::try_from(bare.to_owned())
            .map_err(|_| ConnectError::Name { host: host.to_owned() })?;
        let connector = TlsConnector::from(self.0.now.load_full());
        match tokio::time::timeout(HANDSHAKE_MAX, connector.connect(name, stream)).await {
            Ok(Ok(stream)) => Ok(stream),
            Ok(Err(source)) => Err(ConnectError::Handshake { host: host.to_owned(), source }),
            Err(_) => Err(ConnectError::Handshake {
                host: host.to_owned(),
                source: io::Error::new(io::ErrorKind::TimedOut, "the handshake took too long"),
            }),
        }
    }
}

/// A TLS connection could not be established.
#[derive(Debug, thiserror::Error)]
pub enum ConnectError {
    /// The host is not a valid server name.
    #[error("{host:?} is neither a host name nor an IP address")]
    Name {
        /// The host that is not a valid server name.
        host: String,
    },
    /// The TLS handshake failed.
    #[error("no TLS connection with {host}: {source}")]
    Handshake {
        /// The host that was dialled.
        host: String,
        /// The handshake error, which says which side refused and why.
        source: io::Error,
    },
}

/// Presents the client certificate even if the server's list of accepted CAs lacks its issuer. A rejected
/// certificate gives a clearer error than a missing one.
#[derive(Debug)]
struct AlwaysPresent(SingleCertAndKey);

impl ResolvesClientCert for AlwaysPresent {
    fn resolve(&self, hints: &[&[u8]], schemes: &[rustls::SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        ResolvesClientCert::resolve(&self.0, hints, schemes)
    }

    fn has_certs(&self) -> bool {
        true
    }
}

fn client_config(
    authority: &Path,
    certificate: Option<&Certificate>,
    policy: &TlsPolicy,
) -> Result<Arc<ClientConfig>, TlsError> {
    let builder = policy
        .builder(ClientConfig::builder_with_provider)
        .dangerous()
        .with_custom_certificate_verifier(authorities(authority, policy)?);
    let mut config = match certificate {
        None => builder.with_no_client_auth(),
        Some(certificate) => builder
            .with_client_cert_resolver(Arc::new(AlwaysPresent(SingleCertAndKey::from(certificate.read()?)))),
    };
    config.alpn_protocols = vec![b"h2".to_vec()];
    Ok(Arc::new(config))
}

/// Returns the port of an address whose host is a subdomain of `localhost`, which RFC 6761 (section 6.3) defines as
/// loopback.
fn loopback_port(address: &str) -> Option<u16> {
    let (host, port) = address.rsplit_once(':')?;
    let top = host.trim_end_matches('.').rsplit_once('.')?.1;
    top.eq_ignore_ascii_case("localhost").then(|| port.parse().ok())?
}

/// Resolves `HOST:PORT` if the host is a subdomain of `localhost`, because not every resolver does. Such names are a convenient
/// way to select a keyspace, as in `tenant-a.localhost`.
#[must_use]
pub fn loopback_addresses(address: &str) -> Option<[SocketAddr; 2]> {
    loopback_port(address)
        .map(|port| [(Ipv4Addr::LOCALHOST, port).into(), (Ipv6Addr::LOCALHOST, port).into()])
}

/// The connection that [`dial`] and [`connector`] make.
pub type Stream = Either<TcpStream, tokio_rustls::client::TlsStream<TcpStream>>;

/// Connects to `HOST:PORT` with TCP_NODELAY, and with TLS if `tls` is given.
///
/// # Errors
/// The connection or the TLS handshake fails.
pub async fn dial(address: &str, tls: Option<&ClientTls>) -> io::Result<Stream> {
    let tcp = match loopback_addresses(address) {
        Some(addresses) => TcpStream::connect(&addresses[..]).await?,
        None => TcpStream::connect(address).await?,
    };
    tcp.set_nodelay(true)?;
    let Some(tls) = tls else { return Ok(Either::Left(tcp)) };
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    tls.connect(host, tcp).await.map(Either::Right).map_err(io::Error::other)
}

/// Returns a connector for `Endpoint::connect_with_connector`. The endpoint's scheme must be `http`, with or without TLS.
pub fn connector(
    tls: Option<ClientTls>,
) -> impl Service<Uri, Response = TokioIo<Stream>, Error = io::Error, Future: Send> + Clone + Send + 'static {
    tower::service_fn(move |uri: Uri| {
        let tls = tls.clone();
        async move {
            let authority = uri.authority().ok_or_else(|| io::Error::other("an address without a host"))?;
            let address = format!("{}:{}", authority.host(), authority.port_u16().unwrap_or(80));
            dial(&address, tls.as_ref()).await.map(TokioIo::new)
        }
    })
}

/// Like [`connector`], but always connects to the Unix socket `socket`, whatever the URI.
pub fn local_connector(
    socket: PathBuf,
) -> impl Service<Uri, Response = TokioIo<UnixStream>, Error = io::Error, Future: Send> + Clone + Send + 'static
{
    tower::service_fn(move |_: Uri| {
        let socket = socket.clone();
        async move { UnixStream::connect(socket).await.map(TokioIo::new) }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_below_localhost_are_this_machine() {
        for here in ["a.localhost:7", "a.b.LOCALHOST:7", "a.localhost.:7"] {
            assert_eq!(loopback_port(here), Some(7), "{here}");
        }
        // Plain `localhost` is left to the system's resolver.
        for other in
            ["localhost:7", "a.example:7", "alocalhost:7", "a.localhost.example:7", "[::1]:7", "a.localhost"]
        {
            assert_eq!(loopback_port(other), None, "{other}");
        }
    }
}
