//! A store's TLS: the certificates of its listeners and dialers, and the permissions that a client certificate grants.

use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use http::{Request, Response};
use pontoon_cluster::{UsageError, one_line};
use pontoon_kv::keyspace::{DialledHost, name_in_errors, with_name};
use pontoon_kv::{CertificateUser, outcome};
use pontoon_proto::metadata::{FORWARDED, OPERATOR, VOUCHED};
use pontoon_tls::{Certificate, ClientTls, ConnectionInfo, Reloader, ServerTls, TlsError};
use tonic::Status;
use tonic::transport::{Channel, Endpoint};
use tower::{Layer, Service};

use crate::access::forwarded_identity::IdentitySigner;
use crate::access::hosts;
use crate::access::private_keyspaces::name_by_certificate;
use crate::access::rights;

/// The metadata with which etcd's HTTP gateway marks its requests.
const GATEWAY: &str = crate::json::GATEWAY_METADATA;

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
    /// The dialer for the client listeners of other stores.
    pub stores: StoreDialer,
    /// The configuration of the peer listener.
    pub peers: Option<ServerTls>,
    /// The dialer for the peer listeners of other stores.
    pub links: Option<ClientTls>,
}

impl Tls {
    /// Reads all certificate, key and CA files.
    ///
    /// # Errors
    /// A file is unusable. The error names it.
    pub fn load(config: &TlsConfig) -> Result<Self, UsageError> {
        let unusable =
            |error: TlsError| UsageError::new(format!("TLS: {}", one_line(&anyhow::Error::new(error))));
        let mut tls = Self::default();
        if let Some(side) = &config.clients {
            let authority = config.client_auth.then(|| side.authority.clone());
            tls.clients = Some(ServerTls::load(side.certificate.clone(), authority).map_err(unusable)?);
            let dialer = ClientTls::load(side.authority.clone(), Some(side.certificate.clone()));
            tls.stores = StoreDialer(Some(dialer.map_err(unusable)?));
        }
        if let Some(side) = &config.peers {
            let (own, authority) = (&side.certificate, &side.authority);
            let listener = ServerTls::load(own.clone(), Some(authority.clone())).map_err(unusable)?;
            tls.peers = Some(listener.for_peers());
            tls.links = Some(ClientTls::load(authority.clone(), Some(own.clone())).map_err(unusable)?);
        }
        for (listener, dialer) in [(&tls.clients, &tls.stores.0), (&tls.peers, &tls.links)] {
            if let (Some(listener), Some(dialer)) = (listener, dialer) {
                listener.check_with(dialer).map_err(unusable)?;
            }
        }
        Ok(tls)
    }

    /// Reloads certificates when their files change. Runs forever.
    pub async fn watch(self) {
        let servers = self.clients.iter().chain(&self.peers).map(ServerTls::reloader);
        let dialers = self.stores.0.iter().chain(&self.links).map(ClientTls::reloader);
        let reloaders: Vec<Reloader> = servers.chain(dialers).collect();
        pontoon_tls::watch(reloaders, RELOAD_INTERVAL).await;
    }
}

/// Connects to the client listeners of other stores. It uses TLS if this store's own client listeners do.
#[derive(Clone, Debug, Default)]
pub struct StoreDialer(Option<ClientTls>);

impl StoreDialer {
    /// Returns a channel to an address that a store has advertised. It connects on first use, and reconnects when necessary.
    ///
    /// # Errors
    /// The address is malformed.
    pub fn channel(&self, address: &str) -> Result<Channel, Status> {
        let endpoint = Endpoint::from_shared(format!("http://{address}"))
            .map_err(|error| Status::internal(format!("the address {address}: {error}")))?
            .connect_timeout(Duration::from_secs(2))
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .http2_keep_alive_interval(KEEP_ALIVE_INTERVAL)
            .keep_alive_timeout(KEEP_ALIVE_TIMEOUT)
            .keep_alive_while_idle(true);
        Ok(pontoon_tls::lazy_channel(&endpoint, self.0.clone()))
    }
}

/// Enforces the scope of a connection's certificate and handshake: a certificate that is bound to keyspaces is valid only
/// for those, and a handshake for one tenant's host name cannot carry requests for another's. It also records the
/// certificate's user, for keyspaces with authentication.
#[derive(Clone, Debug)]
pub(crate) struct CertificateLayer(pub(crate) IdentitySigner);

impl CertificateLayer {
    /// Prepares a request for the fast path: checks the certificate's scope, and adds the certificate's user,
    /// which is constant on a connection. Fails for a request that relies on the certificate to select its
    /// keyspace, because that selection depends on the registry. Such a request takes the layer stack.
    ///
    /// # Errors
    /// The request is outside the scope of the connection's certificate or handshake.
    pub(crate) fn prepare<B>(&self, request: &mut Request<B>) -> Result<(), Status> {
        let registry = self.0.registry();
        hosts::resolve(request, &registry);
        check(request, &registry)?;
        insert_user(request, &self.0);
        Ok(())
    }
}

impl<S> Layer<S> for CertificateLayer {
    type Service = Certified<S>;
    fn layer(&self, inner: S) -> Certified<S> {
        Certified { inner, signer: self.0.clone() }
    }
}

/// The service of [`CertificateLayer`], which restricts requests to the keyspaces that their connection's
/// certificate allows.
#[derive(Clone, Debug)]
pub(crate) struct Certified<S> {
    inner: S,
    signer: IdentitySigner,
}

/// Checks that a request is for a keyspace that the connection's certificate and TLS server name allow.
///
/// # Errors
/// The request is outside the scope of the connection's certificate or handshake.
fn check<B>(request: &Request<B>, registry: &pontoon_node::meta::Registry) -> Result<(), Status> {
    let Some(connection) = request.extensions().get::<ConnectionInfo>() else { return Ok(()) };
    let host = request.extensions().get::<DialledHost>().map(|DialledHost(host)| host.host());
    if let (Some(asked), Some(host)) = (connection.server_name.as_deref(), host) {
        // The TLS server name and the request's host conflict only if they select different keyspaces. Other
        // differences are allowed, because proxies and load balancers may dial other names of the same machine.
        let (server_keyspace, host_keyspace) =
            (hosts::keyspace(registry, asked), hosts::keyspace(registry, host));
        let differ = server_keyspace
            .zip(host_keyspace)
            .is_some_and(|(server_keyspace, host_keyspace)| server_keyspace != host_keyspace);
        if differ {
            return Err(Status::permission_denied(format!(
                "pontoon: the TLS handshake was for the host {asked:?} and the request is for {host:?}: they name different \
                 keyspaces; connect to {host:?} for it"
            )));
        }
    }
    let Some(certificate) = connection.certificate.as_deref().filter(|c| !c.keyspaces.is_empty()) else {
        return Ok(());
    };
    let path = request.uri().path();
    if path.starts_with("/grpc.health.") || path.starts_with("/grpc.reflection.") {
        return Ok(());
    }
    let refused = |what: String| {
        let names: Vec<_> = certificate.keyspaces.iter().map(String::as_str).collect();
        Err(Status::permission_denied(format!(
            "pontoon: the client certificate is bound to the keyspaces {}, and {what}; use another certificate",
            names.join(", ")
        )))
    };
    if path.starts_with("/pontoon.") && !path.starts_with(pontoon_proto::keyspace::PATH_PREFIX) {
        return refused("the admin API covers all keyspaces".to_owned());
    }
    // A certificate that is bound to keyspaces must not change the membership, which affects all tenants.
    // etcd's membership calls look like requests to a keyspace, so in a cluster without an admin user no other
    // check would reject them.
    if rights::of_call(path).is_some() {
        return refused("a membership change affects all keyspaces".to_owned());
    }
    if path == rights::METRICS {
        return refused("the metrics cover all keyspaces".to_owned());
    }
    with_name(request.headers(), request.extensions(), |name| {
        let shown = name_in_errors(request.headers(), request.extensions(), name);
        if certificate.may_use(name) { Ok(()) } else { refused(format!("the request is for {shown:?}")) }
    })?
}

/// Returns the user that the client certificate identifies: its common name. A request from the JSON gateway
/// has none, and is recognized by the same header as in etcd. For a forwarded request, it is the original
/// user that the forwarding store has signed.
fn user<B>(request: &Request<B>, signer: &IdentitySigner) -> Option<CertificateUser> {
    let headers = request.headers();
    if headers.contains_key(FORWARDED) {
        return signer.verified_user(headers, request.extensions());
    }
    let connection = request.extensions().get::<ConnectionInfo>()?;
    let name = connection.certificate.as_deref()?.common_name.as_ref()?;
    (!headers.contains_key(GATEWAY) && !name.is_empty()).then(|| CertificateUser(Arc::clone(name)))
}

impl<S, Q, B> Service<Request<Q>> for Certified<S>
where
    S: Service<Request<Q>, Response = Response<B>> + Clone + Send + 'static,
    S::Future: Send + 'static,
    S::Error: Send,
    Q: Send + 'static,
    B: Default + Send,
{
    type Response = S::Response;
    type Error = S::Error;
    type Future = CertifiedFuture<S::Response, S::Error>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, mut request: Request<Q>) -> Self::Future {
        let registry = self.signer.registry();
        hosts::resolve(&mut request, &registry);
        name_by_certificate(&mut request, &self.signer);
        if let Err(status) = check(&request, &registry) {
            return CertifiedFuture::Refused(Some(outcome::mark(status, outcome::NOT_EXECUTED)));
        }
        let is_signed = [VOUCHED, OPERATOR].iter().any(|header| request.headers().contains_key(*header));
        if is_signed && self.signer.lacks_secret() {
            // Move the service on which `poll_ready` succeeded into the future, and keep the clone, which may
            // not be ready.
            let clone = self.inner.clone();
            let mut inner = std::mem::replace(&mut self.inner, clone);
            let signer = self.signer.clone();
            return CertifiedFuture::Accepted(Box::pin(async move {
                signer.clone().wait_for_secret().await;
                insert_user(&mut request, &signer);
                inner.call(request).await
            }));
        }
        insert_user(&mut request, &self.signer);
        CertifiedFuture::Accepted(Box::pin(self.inner.call(request)))
    }
}

/// Adds the certificate's user to a request's extensions.
fn insert_user<B>(request: &mut Request<B>, signer: &IdentitySigner) {
    if let Some(user) = user(request, signer) {
        request.extensions_mut().insert(user);
    }
}

/// The response future of [`CertificateLayer`], which restricts requests to the keyspaces that their
/// connection's certificate allows.
pub(crate) enum CertifiedFuture<R, E> {
    Accepted(Pin<Box<dyn Future<Output = Result<R, E>> + Send>>),
    Refused(Option<Status>),
}

impl<B: Default, E> Future for CertifiedFuture<Response<B>, E> {
    type Output = Result<Response<B>, E>;
    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        match &mut *self {
            Self::Accepted(future) => future.as_mut().poll(cx),
            Self::Refused(status) => {
                let status = status.take().unwrap_or_else(|| Status::internal("polled after its end"));
                Poll::Ready(Ok(status.into_http()))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use pontoon_kv::keyspace::BoundKeyspace;
    use pontoon_proto::metadata::KEYSPACE;
    use pontoon_tls::PeerCertificate;

    use super::*;

    fn check(request: &Request<()>) -> Result<(), Status> {
        super::check(request, &pontoon_node::meta::Registry::default())
    }

    fn request(path: &str, server_name: Option<&str>, host: Option<&str>, keyspaces: &[&str]) -> Request<()> {
        let mut request = Request::new(());
        *request.uri_mut() = path.parse().expect("a path");
        let keyspaces: BTreeSet<_> = keyspaces.iter().map(|&k| k.to_owned()).collect();
        request.extensions_mut().insert(ConnectionInfo {
            encrypted: true,
            server_name: server_name.map(Arc::from),
            certificate: Some(Arc::new(PeerCertificate { common_name: None, keyspaces })),
            ..ConnectionInfo::default()
        });
        if let Some(host) = host {
            request.extensions_mut().insert(DialledHost(host.parse().expect("an authority")));
        }
        request
    }

    const RANGE: &str = "/etcdserverpb.KV/Range";

    #[test]
    fn a_bound_certificate_is_valid_only_for_its_keyspaces() {
        let of = |host| check(&request(RANGE, None, Some(host), &["tenant-a", "tenant-b"]));
        assert!(of("tenant-a.db.example:2379").is_ok() && of("TENANT-B.db.example:2379").is_ok());
        for other in ["tenant-c.db.example:2379", "127.0.0.1:2379", "localhost:2379"] {
            let error = of(other).expect_err(other);
            assert_eq!(error.code(), tonic::Code::PermissionDenied);
            assert!(error.message().contains("tenant-a, tenant-b"), "{}", error.message());
        }
        let mut by_metadata = request(RANGE, None, Some("tenant-a.db.example"), &["tenant-a"]);
        by_metadata.headers_mut().insert(KEYSPACE, "tenant-c".parse().expect("a value"));
        assert!(check(&by_metadata).is_err(), "the metadata overrides the host name");
        let mut by_listener = request(RANGE, None, None, &["tenant-a"]);
        by_listener.extensions_mut().insert(BoundKeyspace("tenant-a".into()));
        assert!(check(&by_listener).is_ok());
        let admin = request("/pontoon.v1.Admin/ListStores", None, Some("tenant-a.db.example"), &["tenant-a"]);
        assert!(check(&admin).expect_err("the admin API").message().contains("admin API"));
        assert!(check(&request("/grpc.health.v1.Health/Check", None, None, &["tenant-a"])).is_ok());
        assert!(
            check(&request(RANGE, None, Some("tenant-c.db.example"), &[])).is_ok(),
            "an unbound certificate is valid for all keyspaces"
        );
    }

    #[test]
    fn the_common_name_is_the_user_unless_the_request_is_proxied() {
        let signer = IdentitySigner::new(tokio::sync::watch::channel(Arc::default()).1);
        let of = |name: Option<&str>, header: Option<&'static str>| {
            let mut request = Request::new(());
            request.extensions_mut().insert(ConnectionInfo {
                encrypted: true,
                certificate: Some(Arc::new(PeerCertificate {
                    common_name: name.map(Arc::from),
                    keyspaces: BTreeSet::new(),
                })),
                ..ConnectionInfo::default()
            });
            if let Some(header) = header {
                request.headers_mut().insert(header, "1".parse().expect("a value"));
            }
            user(&request, &signer)
        };
        assert_eq!(of(Some("alice"), None), Some(CertificateUser("alice".into())));
        assert_eq!(of(None, None), None);
        assert_eq!(of(Some(""), None), None);
        assert_eq!(of(Some("gateway"), Some(GATEWAY)), None);
        assert_eq!(of(Some("store"), Some(FORWARDED)), None);
        assert_eq!(user(&Request::new(()), &signer), None, "no TLS, no certificate");
    }

    #[test]
    fn a_handshake_for_one_tenant_carries_no_requests_for_another() {
        let of = |server_name, host| check(&request(RANGE, Some(server_name), Some(host), &[]));
        assert!(of("tenant-a.db.example", "tenant-a.db.example:2379").is_ok());
        assert!(of("tenant-a.db.example", "Tenant-A.elsewhere:1").is_ok(), "only the tenant's label counts");
        assert!(of("tenant-a.db.example", "127.0.0.1:2379").is_ok(), "an IP address selects no keyspace");
        assert!(of("localhost", "tenant-a.db.example:2379").is_ok());
        let error = of("tenant-a.db.example", "tenant-b.db.example:2379").expect_err("another tenant");
        assert!(error.message().contains("tenant-b.db.example"), "{}", error.message());
    }
}
