//! Keeps other sites' pages from using a client port through a visitor's browser: `--cors` and `--host-whitelist`.
//!
//! By default a store refuses every foreign origin and, without TLS, every foreign host name. Unlike in etcd, such a request is not
//! executed: a browser sends a plain POST or opens a WebSocket without a preflight, so withholding CORS headers would not stop a write.

use std::net::IpAddr;
use std::sync::Arc;

use http::header::{self, HeaderMap, HeaderValue};
use http::uri::Authority;
use http::{Request, StatusCode, Version};
use pontoon_registry::{Registry, canonical_host};
use pontoon_tls::ConnectionInfo;
use tokio::sync::watch;

/// The pages that load balancers probe, often under a host name of their own. They show no data.
const PROBES: [&str; 3] = ["/health", "/livez", "/readyz"];
/// The domains of Kubernetes Services, in which no web site can register a name.
const SERVICE_DOMAINS: [&str; 2] = [".svc", ".svc.cluster.local"];

/// The status and the message of a refusal.
type Refusal = (StatusCode, &'static str);

/// The origins and host names that a store accepts.
#[derive(Debug, Default)]
pub(crate) struct Browsers {
    /// The foreign origins; `*` stands for all.
    origins: Vec<String>,
    hosts: Hosts,
}

#[derive(Debug)]
enum Hosts {
    /// The names that the cluster knows as its own.
    Own(watch::Receiver<Arc<Registry>>),
    Listed(Vec<String>),
}

impl Default for Hosts {
    fn default() -> Self {
        Self::Own(watch::channel(Arc::default()).1)
    }
}

fn authority<B>(request: &Request<B>) -> Option<Authority> {
    let from_header = || request.headers().get(header::HOST)?.to_str().ok()?.parse().ok();
    request.uri().authority().cloned().or_else(from_header)
}

/// Returns whether no other site can make a browser send this host name to the store.
fn is_own(registry: &Registry, host: &str) -> bool {
    let is_below = |domain: &str| host.strip_suffix(domain).is_some_and(|rest| rest.ends_with('.'));
    host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok()
        || host == "localhost"
        || is_below("localhost")
        || registry.is_store_host(host)
        || registry.groups.aliased(host).is_some()
        // A host without a dot, such as `dev`, may also be a public domain.
        || registry.store_hosts().any(|own| own.contains('.') && is_below(&own.to_ascii_lowercase()))
}

/// Returns whether a request with this host name does not come from a web page, or cannot help one.
fn is_harmless<B>(request: &Request<B>, host: &str) -> bool {
    let is_private = !host.contains('.') || SERVICE_DOMAINS.iter().any(|domain| host.ends_with(domain));
    // Browsers use HTTP/2 only over TLS, and send `Origin` with every POST and WebSocket handshake.
    request.version() == Version::HTTP_2
        || PROBES.contains(&request.uri().path())
        || is_private && !request.headers().contains_key(header::ORIGIN)
}

impl Browsers {
    /// Accepts these origins and host names. Without `hosts`, it accepts the cluster's own names.
    pub(crate) fn new(
        origins: Vec<String>,
        hosts: Vec<String>,
        registry: watch::Receiver<Arc<Registry>>,
    ) -> Self {
        Self { origins, hosts: if hosts.is_empty() { Hosts::Own(registry) } else { Hosts::Listed(hosts) } }
    }

    /// Checks a request's host name, which prevents DNS rebinding.
    ///
    /// # Errors
    /// The name is foreign.
    pub(crate) fn check_host<B>(&self, request: &Request<B>) -> Result<(), Refusal> {
        // DNS rebinding fails over TLS, since the certificate does not name the other site. Browsers do not dial Unix sockets.
        let connection = request.extensions().get::<ConnectionInfo>();
        if connection.is_none_or(|info| info.encrypted || info.remote.is_none()) {
            return Ok(());
        }
        let host = authority(request).map(|authority| canonical_host(authority.host()));
        let is_allowed = match (&self.hosts, host) {
            (Hosts::Own(registry), Some(host)) => {
                is_harmless(request, &host) || is_own(&registry.borrow(), &host)
            }
            (Hosts::Own(_), None) => !request.headers().contains_key(header::HOST),
            (Hosts::Listed(hosts), host) => {
                hosts.iter().any(|allowed| matches(allowed, host.as_deref().unwrap_or_default()))
            }
        };
        let message = "pontoon: without TLS, this store does not serve HTTP under this host name; list it in --host-whitelist \
                       (PONTOON_HOST_WHITELIST), with all other names and IP addresses that HTTP clients and probes dial";
        if is_allowed { Ok(()) } else { Err((StatusCode::MISDIRECTED_REQUEST, message)) }
    }

    /// Checks a request, and returns the value of `Access-Control-Allow-Origin` for its response.
    ///
    /// # Errors
    /// Its origin or its host name is foreign.
    pub(crate) fn check<B>(&self, request: &Request<B>) -> Result<Option<HeaderValue>, Refusal> {
        self.check_host(request)?;
        if self.origins.iter().any(|allowed| allowed == "*") {
            return Ok(Some(HeaderValue::from_static("*")));
        }
        let Some(origin) = request.headers().get(header::ORIGIN) else { return Ok(None) };
        if self.origins.iter().any(|allowed| allowed.as_bytes().eq_ignore_ascii_case(origin.as_bytes())) {
            return Ok(Some(origin.clone()));
        }
        // WebSocket libraries send the address that they have dialled as their origin.
        let from = origin.to_str().ok().and_then(|origin| origin.split_once("://"));
        if from.zip(authority(request)).is_some_and(|((_, from), own)| own.port().is_some() && own == from) {
            return Ok(None);
        }
        Err((
            StatusCode::FORBIDDEN,
            "pontoon: this store does not serve pages of this origin; add it to --cors (PONTOON_CORS)",
        ))
    }
}

/// Whether a host matches an entry: the same name, or any name below the domain of `*.DOMAIN`.
fn matches(allowed: &str, host: &str) -> bool {
    let host = host.trim_matches(['[', ']']);
    match allowed.strip_prefix('*') {
        Some(domain) => host.ends_with(domain),
        None => host == allowed,
    }
}

/// Adds the CORS headers to a response.
pub(crate) fn allow(headers: &mut HeaderMap, origin: HeaderValue) {
    if origin != "*" {
        headers.append(header::VARY, HeaderValue::from_static("origin"));
    }
    headers.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin);
    let methods = HeaderValue::from_static("POST, GET, OPTIONS, PUT, DELETE");
    headers.insert(header::ACCESS_CONTROL_ALLOW_METHODS, methods);
    let allowed = HeaderValue::from_static("accept, content-type, authorization");
    headers.insert(header::ACCESS_CONTROL_ALLOW_HEADERS, allowed);
}
