//! Keeps other sites' pages from using a client port through a visitor's browser: `--cors` and `--host-whitelist`.
//!
//! Both allow everything by default, as in etcd. Unlike etcd, a request from another origin is refused, not just answered without CORS
//! headers: a browser sends a plain POST or opens a WebSocket without a preflight, and the write would be executed.

use http::header::{self, HeaderMap, HeaderValue};
use http::uri::Authority;
use http::{Request, StatusCode};
use pontoon_tls::ConnectionInfo;

/// The origins and host names that a store accepts. `None` allows all.
#[derive(Debug, Default)]
pub(crate) struct Browsers {
    origins: Option<Vec<String>>,
    hosts: Option<Vec<String>>,
}

impl Browsers {
    /// Accepts these origins and host names. A list that is empty or has `*` allows all.
    pub(crate) fn new(origins: Vec<String>, hosts: Vec<String>) -> Self {
        let restricts = |list: &Vec<String>| !list.is_empty() && !list.iter().any(|entry| entry == "*");
        Self { origins: Some(origins).filter(restricts), hosts: Some(hosts).filter(restricts) }
    }

    /// Checks a request, and returns the value of `Access-Control-Allow-Origin` for its response.
    ///
    /// # Errors
    /// The status and the message of the refusal.
    pub(crate) fn check<B>(
        &self,
        request: &Request<B>,
    ) -> Result<Option<HeaderValue>, (StatusCode, &'static str)> {
        let headers = request.headers();
        // DNS rebinding fails over TLS, since the certificate does not name the other site. Browsers do not dial Unix sockets.
        let connection = request.extensions().get::<ConnectionInfo>();
        let is_plaintext = connection.is_some_and(|info| !info.encrypted && info.remote.is_some());
        if let Some(hosts) = self.hosts.as_ref().filter(|_| is_plaintext) {
            let from_header = || headers.get(header::HOST)?.to_str().ok()?.parse::<Authority>().ok();
            let authority = request.uri().authority().cloned().or_else(from_header);
            if !authority
                .is_some_and(|authority| hosts.iter().any(|allowed| matches(allowed, authority.host())))
            {
                let message = "pontoon: the request's host is not in this store's --host-whitelist";
                return Err((StatusCode::MISDIRECTED_REQUEST, message));
            }
        }
        let Some(origins) = &self.origins else { return Ok(Some(HeaderValue::from_static("*"))) };
        let Some(origin) = headers.get(header::ORIGIN) else { return Ok(None) };
        if origins.iter().any(|allowed| allowed.as_bytes().eq_ignore_ascii_case(origin.as_bytes())) {
            return Ok(Some(origin.clone()));
        }
        Err((StatusCode::FORBIDDEN, "pontoon: the request's origin is not in this store's --cors"))
    }
}

/// Whether a host matches an entry: the same name, or any name below the domain of `*.DOMAIN`.
fn matches(allowed: &str, host: &str) -> bool {
    let host = host.trim_matches(['[', ']']).trim_end_matches('.').to_ascii_lowercase();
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
