//! The checks on each API request before any gRPC call is made.
//!
//! The console uses no cookies, so another site cannot borrow a token. A client certificate is sent automatically, however, and a cluster
//! without an admin needs no credentials at all. That leaves three threats:
//!
//! - **CSRF.** Every request must carry a custom header, which a cross-origin page cannot send without a CORS preflight that the store
//!   never grants. `Origin` and `Sec-Fetch-Site` must also name this site.
//! - **DNS rebinding.** Without an admin, the host name must be an IP address, `localhost`, or one of the store's configured names.
//! - **Clients that may only scrape metrics.** See [`ListenerExposure`].

use axum::http::request::Parts;
use axum::http::uri::Authority;
use axum::http::{HeaderMap, header};
use pontoon_tls::ConnectionInfo;

use crate::error::ApiError;

/// The custom header that the console's page sends with every request.
const CSRF_HEADER: &str = "x-pontoon-console";

/// Headers that show that the connection's peer is a proxy, not the user.
const PROXY_HEADERS: [&str; 4] = ["forwarded", "x-forwarded-for", "x-real-ip", "via"];

/// Whether a listener that serves the console may be reachable by more clients than the store's client port.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ListenerExposure {
    /// The listener is reachable by the same clients as the client port, and requires the same certificates.
    /// The console then offers everything that the admin API and the keyspaces allow.
    AsClients,
    /// The listener may be more exposed than the client port, as the metrics listener is. Without a login,
    /// reading keys and making changes are allowed only from this machine. If the client port requires
    /// certificates, this listener rejects every API request.
    Wider,
}

/// The result of checking where an HTTP request comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Origin {
    /// Whether the request's host is safe from DNS rebinding by another site.
    pub(crate) has_trusted_host: bool,
    /// Whether the sender of the request can also reach the store's client port, so that the console gives it
    /// no additional access.
    pub(crate) reaches_client_port: bool,
}

/// Determines whether an HTTP request's host name is trusted, and whether its client can reach the client
/// port.
///
/// # Errors
/// The request is cross-site.
pub(crate) fn classify(parts: &Parts, reach: ListenerExposure, names: &[String]) -> Result<Origin, ApiError> {
    let headers = &parts.headers;
    let text = |name: &str| headers.get(name).and_then(|value| value.to_str().ok());
    let host = parts.uri.authority().cloned().or_else(|| text(header::HOST.as_str())?.parse().ok());
    let host = host.ok_or_else(|| ApiError::bad("the request names no host"))?;
    let is_ours = |origin: &str| {
        origin.split_once("://").is_some_and(|(_, from)| from.eq_ignore_ascii_case(host.as_str()))
    };
    let is_cross_site = text(header::ORIGIN.as_str()).is_some_and(|origin| !is_ours(origin))
        || text("sec-fetch-site").is_some_and(|site| site != "same-origin" && site != "none");
    if is_cross_site || !headers.contains_key(CSRF_HEADER) {
        return Err(ApiError::forbidden(format!(
            "cross-site request rejected; this API needs the header `{CSRF_HEADER}: 1` and the console's own origin"
        )));
    }
    let reaches_client_port =
        reach == ListenerExposure::AsClients || is_local(parts.extensions.get(), headers);
    Ok(Origin { has_trusted_host: is_trusted_host(&host, names), reaches_client_port })
}

fn is_local(connection: Option<&ConnectionInfo>, headers: &HeaderMap) -> bool {
    let remote = connection.and_then(|connection| connection.remote);
    remote.is_some_and(|remote| remote.ip().to_canonical().is_loopback())
        && !PROXY_HEADERS.iter().any(|name| headers.contains_key(*name))
}

/// Whether a host is safe from DNS rebinding.
fn is_trusted_host(host: &Authority, names: &[String]) -> bool {
    let host = host.host().trim_end_matches('.').to_ascii_lowercase();
    let bare = host.trim_start_matches('[').trim_end_matches(']');
    bare.parse::<std::net::IpAddr>().is_ok()
        || host == "localhost"
        || host.ends_with(".localhost")
        || names.iter().any(|name| name.eq_ignore_ascii_case(&host))
}

#[cfg(test)]
mod tests {
    use axum::http::Request;

    use super::*;

    fn classified(
        reach: ListenerExposure,
        remote: &str,
        headers: &[(&str, &str)],
    ) -> Result<Origin, ApiError> {
        let mut request = Request::builder().uri("/console/api/session");
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        let mut request = request.body(()).expect("a request");
        let remote = Some(remote.parse().expect("an address"));
        request.extensions_mut().insert(ConnectionInfo { remote, ..ConnectionInfo::default() });
        classify(&request.into_parts().0, reach, &["db1.example".to_owned()])
    }

    const LOCAL: &str = "127.0.0.1:5000";
    const REMOTE: &str = "10.0.0.9:5000";

    #[test]
    fn cross_site_requests_are_rejected() {
        let ours = [("host", "127.0.0.1:2381"), (CSRF_HEADER, "1")];
        let with = |more: (&'static str, &'static str)| {
            classified(ListenerExposure::Wider, LOCAL, &[ours[0], ours[1], more])
        };
        assert!(classified(ListenerExposure::Wider, LOCAL, &ours).is_ok());
        assert!(
            classified(ListenerExposure::Wider, LOCAL, &ours[..1]).is_err(),
            "any page can cause a plain GET"
        );
        assert!(with(("origin", "http://127.0.0.1:2381")).is_ok());
        assert!(with(("sec-fetch-site", "same-origin")).is_ok());
        for foreign in [
            ("origin", "http://evil.example"),
            ("origin", "null"),
            ("sec-fetch-site", "cross-site"),
            ("sec-fetch-site", "same-site"),
        ] {
            assert!(with(foreign).is_err(), "{foreign:?}");
        }
    }

    #[test]
    fn only_hosts_that_cannot_be_rebound_are_trusted() {
        let by = |host| {
            classified(ListenerExposure::AsClients, REMOTE, &[("host", host), (CSRF_HEADER, "1")])
                .expect("our page")
                .has_trusted_host
        };
        for own in [
            "127.0.0.1:2381",
            "[::1]:2381",
            "localhost:2381",
            "n1.localhost",
            "DB1.example:80",
            "10.0.0.1",
            "db1.example.",
        ] {
            assert!(by(own), "{own}");
        }
        for foreign in
            ["evil.example:2381", "localhost.evil.example", "db2.example", "127.0.0.1.evil.example"]
        {
            assert!(!by(foreign), "{foreign}");
        }
    }

    #[test]
    fn only_local_clients_of_the_metrics_listener_count_as_reaching_the_client_port() {
        let ours = [("host", "127.0.0.1:2381"), (CSRF_HEADER, "1")];
        assert!(classified(ListenerExposure::Wider, LOCAL, &ours).expect("our page").reaches_client_port);
        assert!(
            classified(ListenerExposure::Wider, "[::ffff:127.0.0.1]:9", &ours)
                .expect("our page")
                .reaches_client_port
        );
        assert!(!classified(ListenerExposure::Wider, REMOTE, &ours).expect("our page").reaches_client_port);
        assert!(
            classified(ListenerExposure::AsClients, REMOTE, &ours).expect("our page").reaches_client_port
        );
        for proxy in PROXY_HEADERS {
            let through = [ours[0], ours[1], (proxy, "10.0.0.9")];
            assert!(
                !classified(ListenerExposure::Wider, LOCAL, &through).expect("our page").reaches_client_port,
                "{proxy}"
            );
        }
    }
}
