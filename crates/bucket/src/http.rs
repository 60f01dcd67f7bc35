//! The HTTP client: reqwest, with the TLS provider of the rest of Pontoon.
//!
//! `object_store` 0.14 can configure reqwest itself, but that client does not fit:
//!
//! - Its timeouts do not depend on the request's size, and run during the upload. A timeout that detects a hung
//!   server would abort large uploads on slow links.
//! - It drops the signature at a redirect to another host, which S3 uses for new buckets.
//! - To use ring, it needs a process-wide default crypto provider, which a library should not install.

use std::error::Error;
use std::io;
use std::path::Path;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use async_trait::async_trait;
use bytes::Bytes;
use http::header::{AUTHORIZATION, HOST, LOCATION};
use http::{HeaderValue, StatusCode, Uri};
use http_body::{Body, Frame, SizeHint};
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpResponseBody,
    HttpService,
};
use reqwest::dns::{Addrs, Name, Resolve, Resolving};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use rustls::{ClientConfig, RootCertStore};
use tokio::time::Sleep;

use crate::Env;
use crate::proxy::Proxies;

/// The timeout for connecting, including the TLS handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// The timeout for a server that sends no data.
const READ_TIMEOUT: Duration = Duration::from_secs(30);
/// The lowest assumed upload rate in bytes per second. The response timeout is extended by the upload time at this rate.
const UPLOAD_BYTES_PER_SECOND_MIN: u64 = 100_000;
/// The idle timeout of pooled connections, short enough to close them before the server does.
const IDLE_TIMEOUT: Duration = Duration::from_secs(15);
/// Until the service has responded once, requests are retried only for this long, so that a wrong endpoint is reported quickly.
const FIRST_RETRY_TIMEOUT: Duration = Duration::from_secs(5);
const REDIRECTS_MAX: usize = 5;

/// Creates the HTTP clients through which `object_store` reaches a service.
#[derive(Clone)]
pub(crate) struct Connector {
    client: reqwest::Client,
    /// The reason why the client trusts no CA.
    no_roots: Option<String>,
    proxies: Arc<Proxies>,
}

impl std::fmt::Debug for Connector {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Connector").finish_non_exhaustive()
    }
}

impl Connector {
    /// Trusts the CA bundle that the environment names, or else the system's. Fails if a proxy setting is invalid.
    pub(crate) fn new(env: &Env<'_>) -> Result<Self, String> {
        let (roots, proxies) = (roots(env), Arc::new(Proxies::new(env)?));
        let no_roots = roots.as_ref().err().cloned();
        let tls = ClientConfig::builder_with_provider(pontoon_tls::provider())
            .with_safe_default_protocol_versions()
            .map_err(|error| error.to_string())?
            .with_root_certificates(roots.unwrap_or_else(|_| RootCertStore::empty()))
            .with_no_client_auth();
        let selector = Arc::clone(&proxies);
        let client = reqwest::Client::builder()
            .tls_backend_preconfigured(tls)
            .proxy(reqwest::Proxy::custom(move |url| selector.of(&url.as_str().parse().ok()?).cloned()))
            .dns_resolver(Resolver)
            .redirect(reqwest::redirect::Policy::none())
            .user_agent(concat!("pontoon/", env!("CARGO_PKG_VERSION")))
            .connect_timeout(CONNECT_TIMEOUT)
            .pool_idle_timeout(IDLE_TIMEOUT)
            .build();
        Ok(Self { client: client.map_err(|error| error.to_string())?, no_roots, proxies })
    }

    /// Fails if `endpoint` needs TLS and there is no usable CA bundle. Without an endpoint, the service's own is meant.
    pub(crate) fn reaching(self, endpoint: Option<&str>) -> Result<Self, String> {
        match &self.no_roots {
            Some(why) if !endpoint.is_some_and(|url| url.starts_with("http://")) => Err(why.clone()),
            _ => Ok(self),
        }
    }

    /// Classifies an error for the retry logic, and removes its URL, which may hold a signature.
    fn failure(&self, uri: &Uri, error: reqwest::Error) -> HttpError {
        if !error.is_connect() {
            return HttpError::new(HttpErrorKind::Request, error.without_url());
        }
        let error = error.without_url();
        let cause = std::iter::successors(Some::<&dyn Error>(&error), |error| (*error).source()).last();
        let why = match (&self.no_roots, self.proxies.of(uri).zip(cause)) {
            (Some(why), _) if uri.scheme_str() == Some("https") => why.clone(),
            (_, Some((proxy, cause))) => {
                format!("through the proxy {}: {cause}", proxy.origin().ascii_serialization())
            }
            _ => return HttpError::new(HttpErrorKind::Connect, error),
        };
        HttpError::new(HttpErrorKind::Connect, io::Error::other(why))
    }
}

/// Returns the trusted CAs. Skips certificates that rustls cannot parse, which system bundles often contain.
fn roots(env: &Env<'_>) -> Result<RootCertStore, String> {
    let named =
        ["AWS_CA_BUNDLE", "SSL_CERT_FILE"].into_iter().find_map(|name| env(name).filter(|f| !f.is_empty()));
    let mut roots = RootCertStore::empty();
    let if_empty = if let Some(path) = named {
        let text =
            pontoon_platform::text::read(Path::new(&path)).map_err(|error| format!("{path}: {error}"))?;
        let found: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(text.as_bytes()).collect();
        roots.add_parsable_certificates(found.map_err(|error| format!("{path}: {error}"))?);
        format!("{path}: it has no certificate that can be used (PEM)")
    } else {
        roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
        "no CA bundle was found; install ca-certificates, or set SSL_CERT_FILE".to_owned()
    };
    if roots.is_empty() { Err(if_empty) } else { Ok(roots) }
}

/// Resolves host names, including the subdomains of `localhost`, which not every system resolver does.
struct Resolver;

impl Resolve for Resolver {
    fn resolve(&self, name: Name) -> Resolving {
        Box::pin(async move {
            let address = format!("{}:0", name.as_str());
            let addresses: Addrs = match pontoon_tls::internal::loopback_addresses(&address) {
                Some(loopback) => Box::new(loopback.into_iter()),
                None => Box::new(tokio::net::lookup_host(address).await?),
            };
            Ok(addresses)
        })
    }
}

impl HttpConnector for Connector {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        let (has_responded, first_request) = (AtomicBool::new(false), OnceLock::new());
        Ok(HttpClient::new(Requests { connector: self.clone(), has_responded, first_request }))
    }
}

#[derive(Debug)]
struct Requests {
    connector: Connector,
    /// Whether the service has sent any response, even an error. From then on, a failure counts as an outage.
    has_responded: AtomicBool,
    first_request: OnceLock<Instant>,
}

impl Requests {
    async fn send(&self, request: &HttpRequest) -> Result<http::Response<reqwest::Body>, HttpError> {
        let sends = request.body().content_length() as u64;
        let timeout = READ_TIMEOUT + Duration::from_secs(sends / UPLOAD_BYTES_PER_SECOND_MIN);
        let first_request = self.first_request.get_or_init(Instant::now);
        let response = async {
            self.connector.client.execute(request.clone().map(reqwest::Body::wrap).try_into()?).await
        };
        let response = tokio::time::timeout(timeout, response).await;
        let has_responded = matches!(response, Ok(Ok(_)));
        let may_retry = self.has_responded.fetch_or(has_responded, Ordering::Relaxed)
            || first_request.elapsed() < FIRST_RETRY_TIMEOUT;
        let error = match response {
            Ok(Ok(response)) => return Ok(response.into()),
            Ok(Err(error)) => self.connector.failure(request.uri(), error),
            Err(_elapsed) => timed_out(timeout),
        };
        // `object_store` does not retry an error of an unknown kind.
        Err(if may_retry { error } else { HttpError::new(HttpErrorKind::Unknown, error) })
    }
}

#[async_trait]
impl HttpService for Requests {
    async fn call(&self, mut request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let mut response = self.send(&request).await?;
        for _ in 0..REDIRECTS_MAX {
            let is_redirect = [301, 302, 307, 308].contains(&response.status().as_u16());
            let location = response.headers().get(LOCATION).filter(|_| is_redirect);
            let Some(next) = location.and_then(|location| redirected(&request, location)) else { break };
            request = next;
            response = self.send(&request).await?;
        }
        mark_retryable(response.map(|body| HttpResponseBody::new(TimeoutBody { body, timeout: None }))).await
    }
}

/// S3 reports a stalled upload with the status 400, which `object_store` does not retry. The AWS clients do, so this gives the
/// response the status 408.
async fn mark_retryable(response: HttpResponse) -> Result<HttpResponse, HttpError> {
    if response.status() != StatusCode::BAD_REQUEST {
        return Ok(response);
    }
    let (mut head, body) = response.into_parts();
    let body = body.bytes().await?;
    if String::from_utf8_lossy(&body).contains("<Code>RequestTimeout</Code>") {
        head.status = StatusCode::REQUEST_TIMEOUT;
    }
    Ok(HttpResponse::from_parts(head, body.into()))
}

/// Returns the request for the location of a redirect; `None` if that is invalid, or would leave TLS.
///
/// An AWS signature is valid only for this very request, with its `Host` header, so both are kept. Any other credential is
/// dropped when the origin changes.
fn redirected(request: &HttpRequest, location: &HeaderValue) -> Option<HttpRequest> {
    let (from, mut to) = (request.uri(), location.to_str().ok()?.parse::<Uri>().ok()?.into_parts());
    to.path_and_query.as_ref()?;
    to.scheme = to.scheme.or_else(|| from.scheme().cloned());
    to.authority = to.authority.or_else(|| from.authority().cloned());
    let to = Uri::from_parts(to)
        .ok()
        .filter(|to| [from.scheme_str(), Some("https")].contains(&to.scheme_str()))?;
    let mut next = request.clone();
    let is_signed =
        request.headers().get(AUTHORIZATION).is_some_and(|value| value.as_bytes().starts_with(b"AWS4-"));
    if to.authority() != from.authority() && !is_signed {
        let kept = |name: &str| {
            name.starts_with("content-") || ["range", "x-ms-version", "x-ms-blob-type"].contains(&name)
        };
        let headers = request.headers().iter().filter(|(name, _)| kept(name.as_str()));
        *next.headers_mut() = headers.map(|(name, value)| (name.clone(), value.clone())).collect();
    } else if !next.headers().contains_key(HOST) {
        next.headers_mut().insert(HOST, from.authority()?.as_str().parse().ok()?);
    }
    *next.uri_mut() = to;
    Some(next)
}

fn timed_out(timeout: Duration) -> HttpError {
    let error =
        io::Error::new(io::ErrorKind::TimedOut, format!("the server has sent no data for {timeout:?}"));
    HttpError::new(HttpErrorKind::Timeout, error)
}

/// A response body with a read timeout.
struct TimeoutBody {
    body: reqwest::Body,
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

#[cfg(test)]
mod tests {
    use object_store::client::HttpRequestBody;

    use super::*;

    #[test]
    fn a_redirect_never_leaks_a_bearer_token_or_leaves_tls() {
        let follow = |login: &str, location: &'static str| {
            let request = http::Request::get("https://a.test/x").header(AUTHORIZATION, login);
            let request = request.body(HttpRequestBody::empty()).expect("valid");
            let next = redirected(&request, &HeaderValue::from_static(location))?;
            Some((next.uri().to_string(), next.headers().contains_key(AUTHORIZATION)))
        };
        assert_eq!(follow("Bearer t", "/y"), Some(("https://a.test/y".into(), true)));
        assert_eq!(follow("Bearer t", "https://b.test/x"), Some(("https://b.test/x".into(), false)));
        assert_eq!(follow("AWS4-HMAC-SHA256 s", "https://b.test/x"), Some(("https://b.test/x".into(), true)));
        assert_eq!(follow("AWS4-HMAC-SHA256 s", "http://b.test/x"), None);
    }
}
