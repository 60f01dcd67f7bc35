//! The HTTP client: hyper, with rustls and ring for TLS, as in the rest of Pontoon. It does not use HTTP proxies and
//! does not follow redirects.
//!
//! `object_store` 0.14 has its own client, built on reqwest 0.13, which is not used for three reasons:
//!
//! - Its timeouts do not depend on the request's size, and run during the upload. A timeout that detects a hung
//!   server would abort large uploads on slow links.
//! - To use ring, it needs a process-wide default crypto provider, which a library should not install.
//! - It adds six crates to the binary, among them a second version of `tower-http`.

use std::io;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::header::USER_AGENT;
use http::{HeaderValue, Uri};
use hyper::body::{Body, Frame, Incoming, SizeHint};
use hyper::rt::{Read, ReadBufCursor, Write};
use hyper_util::client::legacy::connect::{Connected, Connection};
use hyper_util::client::legacy::{Client, Error as ClientError};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpRequestBody, HttpResponse,
    HttpResponseBody, HttpService,
};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use tokio::time::Sleep;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_util::either::Either;
use tower::Service;

use crate::Env;

/// The timeout for connecting, including the TLS handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// The timeout for a server that sends no data.
const READ_TIMEOUT: Duration = Duration::from_secs(30);
/// The lowest assumed upload rate in bytes per second. The response timeout is extended by the upload time at this rate.
const UPLOAD_BYTES_PER_SECOND_MIN: u64 = 100_000;
/// The idle timeout of pooled connections, short enough to close them before the server does.
const IDLE_TIMEOUT: Duration = Duration::from_secs(15);

/// The usual paths of the system's CA bundle.
const BUNDLES: [&str; 5] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
    "/etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem",
    "/etc/ssl/cert.pem",
];

/// Creates the HTTP clients through which `object_store` reaches a service.
#[derive(Clone)]
pub(crate) struct Connector {
    tls: Result<TlsConnector, Arc<str>>,
}

impl std::fmt::Debug for Connector {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Connector").finish_non_exhaustive()
    }
}

impl Connector {
    /// Trusts the CA bundle that the environment names, or else the system's.
    pub(crate) fn new(env: &Env<'_>) -> Self {
        let named = ["AWS_CA_BUNDLE", "SSL_CERT_FILE"]
            .into_iter()
            .find_map(|name| env(name).filter(|f| !f.is_empty()));
        let usual = || BUNDLES.iter().map(PathBuf::from).find(|path| path.exists());
        let tls = match named.map(PathBuf::from).or_else(usual) {
            Some(path) => connector_trusting(&path).map_err(|error| format!("{}: {error}", path.display())),
            None => Err("no CA bundle was found; install ca-certificates, or set SSL_CERT_FILE".to_owned()),
        };
        Self { tls: tls.map_err(Arc::from) }
    }

    /// Fails if `endpoint` needs TLS and there is no usable CA bundle. Without an endpoint, the service's own is meant.
    pub(crate) fn reaching(self, endpoint: Option<&str>) -> Result<Self, String> {
        match &self.tls {
            Err(why) if !endpoint.is_some_and(|url| url.starts_with("http://")) => Err(why.to_string()),
            _ => Ok(self),
        }
    }
}

/// Builds a TLS connector that trusts the CAs in a file. Skips certificates that rustls cannot parse, which system bundles often
/// contain.
fn connector_trusting(path: &Path) -> Result<TlsConnector, Box<dyn std::error::Error>> {
    let mut roots = RootCertStore::empty();
    let found = CertificateDer::pem_file_iter(path)?.collect::<Result<Vec<_>, _>>()?;
    if roots.add_parsable_certificates(found).0 == 0 {
        return Err("it has no certificate that can be used (PEM)".into());
    }
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let config = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .with_root_certificates(roots)
        .with_no_client_auth();
    Ok(TlsConnector::from(Arc::new(config)))
}

impl HttpConnector for Connector {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        let client = Client::builder(TokioExecutor::new())
            .pool_timer(TokioTimer::new())
            .pool_idle_timeout(IDLE_TIMEOUT)
            .build(Dialer { tls: self.tls.clone() });
        Ok(HttpClient::new(Requests { client }))
    }
}

#[derive(Debug)]
struct Requests {
    client: Client<Dialer, HttpRequestBody>,
}

#[async_trait]
impl HttpService for Requests {
    async fn call(&self, mut request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let agent = HeaderValue::from_static(concat!("pontoon/", env!("CARGO_PKG_VERSION")));
        request.headers_mut().entry(USER_AGENT).or_insert(agent);
        let sends = request.body().content_length() as u64;
        let timeout = READ_TIMEOUT + Duration::from_secs(sends / UPLOAD_BYTES_PER_SECOND_MIN);
        match tokio::time::timeout(timeout, self.client.request(request)).await {
            Ok(Ok(answer)) => {
                let (parts, body) = answer.into_parts();
                let body = HttpResponseBody::new(TimeoutBody { body, timeout: None });
                Ok(HttpResponse::from_parts(parts, body))
            }
            Ok(Err(error)) => Err(HttpError::new(kind(&error), error)),
            Err(_elapsed) => Err(timed_out(timeout)),
        }
    }
}

/// Classifies an error for the retry logic.
fn kind(error: &ClientError) -> HttpErrorKind {
    if error.is_connect() { HttpErrorKind::Connect } else { HttpErrorKind::Request }
}

fn timed_out(timeout: Duration) -> HttpError {
    let error =
        io::Error::new(io::ErrorKind::TimedOut, format!("the server has sent no data for {timeout:?}"));
    HttpError::new(HttpErrorKind::Timeout, error)
}

/// A response body with a read timeout.
struct TimeoutBody {
    body: Incoming,
    /// The timer of the read timeout, which runs while no data arrives.
    timeout: Option<Pin<Box<Sleep>>>,
}

impl Body for TimeoutBody {
    type Data = Bytes;
    type Error = HttpError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, HttpError>>> {
        let this = &mut *self;
        if let Poll::Ready(frame) = Pin::new(&mut this.body).poll_frame(cx) {
            this.timeout = None;
            return Poll::Ready(frame.map(|f| f.map_err(|e| HttpError::new(HttpErrorKind::Interrupted, e))));
        }
        let timeout = this.timeout.get_or_insert_with(|| Box::pin(tokio::time::sleep(READ_TIMEOUT)));
        timeout.as_mut().poll(cx).map(|()| Some(Err(timed_out(READ_TIMEOUT))))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// Opens TCP and TLS connections.
#[derive(Clone)]
struct Dialer {
    tls: Result<TlsConnector, Arc<str>>,
}

impl Service<Uri> for Dialer {
    type Response = HyperStream;
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<HyperStream>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let tls = self.tls.clone();
        Box::pin(async move {
            let dialled = tokio::time::timeout(CONNECT_TIMEOUT, dial(&uri, tls)).await;
            dialled.unwrap_or_else(|_elapsed| Err(io::ErrorKind::TimedOut.into()))
        })
    }
}

async fn dial(uri: &Uri, tls: Result<TlsConnector, Arc<str>>) -> io::Result<HyperStream> {
    let host = uri.host().ok_or_else(|| io::Error::other("an address without a host"))?;
    let encrypted = uri.scheme_str() == Some("https");
    let port = uri.port_u16().unwrap_or(if encrypted { 443 } else { 80 });
    let tcp = pontoon_tls::dial(&format!("{host}:{port}"), None).await?;
    if !encrypted {
        return Ok(HyperStream(TokioIo::new(Either::Left(tcp))));
    }
    let tls = tls.map_err(|why| io::Error::other(why.to_string()))?;
    let name = ServerName::try_from(host.trim_matches(['[', ']']).to_owned()).map_err(io::Error::other)?;
    Ok(HyperStream(TokioIo::new(Either::Right(tls.connect(name, tcp).await?))))
}

/// A connection, adapted to hyper's traits.
struct HyperStream(TokioIo<Either<pontoon_tls::Stream, TlsStream<pontoon_tls::Stream>>>);

impl Connection for HyperStream {
    fn connected(&self) -> Connected {
        Connected::new()
    }
}

impl Read for HyperStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: ReadBufCursor<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_read(cx, buffer)
    }
}

impl Write for HyperStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(cx)
    }
}
