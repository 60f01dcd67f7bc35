//! Selects the keyspace of a request, by the first of these that applies:
//!
//! 1. the gRPC metadata `pontoon-keyspace`;
//! 2. the keyspace that the listener is bound to ([`BoundKeyspace`]);
//! 3. the dialled host, if it is an alias of a keyspace ([`HostMeaning`]);
//! 4. the host's first label (`tenant-a` of `tenant-a.db.example:2379`), if the host is a DNS name of at least two labels and does not
//!    name the cluster itself ([`HostMeaning::Cluster`]);
//! 5. [`DEFAULT_KEYSPACE`], unless the gateway refuses the request as [`ambiguous`].
//!
//! A single label selects no keyspace, because machines are often dialled by their short names.

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;
use std::sync::{Arc, PoisonError, RwLock};
use std::task::{Context, Poll};

use http::uri::Authority;
use http::{Extensions, HeaderMap, Request, header};
use pontoon_proto::metadata::NOT_SERVED;
pub use pontoon_proto::metadata::{DIALLED as DIALLED_METADATA, KEYSPACE as KEYSPACE_METADATA};
use tonic::metadata::MetadataValue;
use tonic::{Code, Status};
use tower::{Layer, Service};

use crate::error::outcome;
use crate::mvcc::state::Keyspace;
use pontoon_proto::FailureCause;

/// The keyspace of requests that select none.
pub const DEFAULT_KEYSPACE: &str = "default";

/// A request extension: the request's listener serves only this keyspace.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BoundKeyspace(pub Arc<str>);

/// A request extension: the host that the client dialled; see [`AuthorityLayer`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DialledHost(pub Authority);

/// A request extension that says what the dialled host name stands for. It overrides the default, which takes
/// the host's first label as the keyspace.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HostMeaning {
    /// The host names a store or the whole cluster, and selects no keyspace.
    Cluster,
    /// The host is an alias of this keyspace.
    Keyspace(Arc<str>),
    /// The host may name a machine or a keyspace. It selects none, and must not fall back to [`DEFAULT_KEYSPACE`].
    Ambiguous,
}

/// A request extension: the client's certificate selects its keyspace, whichever address it dials. The member
/// list may therefore return the stores' advertised addresses unchanged.
#[derive(Clone, Copy, Debug)]
pub struct AnyAddress;

/// A request extension: the keyspace that an earlier layer has resolved. The services skip their own lookup.
#[derive(Clone, Debug)]
pub struct FoundKeyspace(pub Arc<Keyspace>);

/// A request extension: the keyspace is hidden from this caller, so the services respond as if it did not exist.
#[derive(Clone, Copy, Debug)]
pub struct HiddenKeyspace;

/// A request extension for `Authenticate`: an additional check for credentials that do not belong to the keyspace's users.
#[derive(Clone)]
pub struct OtherLogins(pub Arc<LoginCheck>);

/// Returns whether a name and a password are valid, or `None` if the keyspace's own users apply. A valid password doubles as the
/// token.
pub type LoginCheck = dyn Fn(&str, &str) -> Option<bool> + Send + Sync;

impl fmt::Debug for OtherLogins {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("OtherLogins").finish_non_exhaustive()
    }
}

/// The keyspaces that this store serves.
pub trait Directory: Send + Sync + 'static {
    /// The keyspace of that name.
    fn find(&self, name: &str) -> Option<Arc<Keyspace>>;
}

/// An in-memory `Directory`: a map from names to keyspaces.
#[derive(Debug, Default)]
pub struct MemoryDirectory(RwLock<BTreeMap<String, Arc<Keyspace>>>);

impl MemoryDirectory {
    /// Adds or replaces a keyspace.
    pub fn insert(&self, name: impl Into<String>, keyspace: Arc<Keyspace>) {
        self.0.write().unwrap_or_else(PoisonError::into_inner).insert(name.into(), keyspace);
    }

    /// Removes a keyspace.
    pub fn remove(&self, name: &str) {
        self.0.write().unwrap_or_else(PoisonError::into_inner).remove(name);
    }
}

impl Directory for MemoryDirectory {
    fn find(&self, name: &str) -> Option<Arc<Keyspace>> {
        self.0.read().unwrap_or_else(PoisonError::into_inner).get(name).cloned()
    }
}

/// The keyspace that a dialled host names, if it names one.
#[must_use]
pub fn keyspace_of_host(host: &str) -> Option<&str> {
    let host = host.strip_suffix('.').unwrap_or(host);
    if host.parse::<IpAddr>().is_ok() || host.starts_with('[') {
        return None;
    }
    let label = |l: &str| {
        !l.is_empty()
            && l.len() <= 63
            && l.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-' || b == b'_')
    };
    let (first, rest) = host.split_once('.')?;
    // `localhost.localdomain` means this machine, like `localhost`, and selects no keyspace.
    let names_one = !first.eq_ignore_ascii_case("localhost") && label(first) && rest.split('.').all(label);
    names_one.then_some(first)
}

/// Returns the keyspace that the request's dialled host selects.
fn selected_by_host(extensions: &Extensions) -> Option<&str> {
    match extensions.get() {
        Some(HostMeaning::Cluster | HostMeaning::Ambiguous) => None,
        Some(HostMeaning::Keyspace(name)) => Some(name),
        None => keyspace_of_host(extensions.get::<DialledHost>()?.0.host()),
    }
}

/// Returns the name that an error message may use for the request's keyspace `name`. A caller that dialled a
/// host alias must learn neither the keyspace's name nor that the alias exists.
#[must_use]
pub fn name_in_errors<'a>(headers: &HeaderMap, extensions: &'a Extensions, name: &'a str) -> &'a str {
    let is_named = headers.contains_key(KEYSPACE_METADATA) || extensions.get::<BoundKeyspace>().is_some();
    match (extensions.get(), extensions.get()) {
        (Some(HostMeaning::Keyspace(_)), Some(DialledHost(dialled))) if !is_named => {
            keyspace_of_host(dialled.host()).unwrap_or_else(|| dialled.host())
        }
        _ => name,
    }
}

/// Calls `found` with the name of the keyspace that a request selects.
///
/// # Errors
/// The metadata is not ASCII text.
pub fn with_name<T>(
    headers: &HeaderMap,
    extensions: &Extensions,
    found: impl FnOnce(&str) -> T,
) -> Result<T, Status> {
    if let Some(value) = headers.get(KEYSPACE_METADATA) {
        let name = value.to_str().map_err(|_| {
            Status::new(Code::InvalidArgument, "pontoon: the metadata pontoon-keyspace is not ASCII text")
        })?;
        return Ok(found(name));
    }
    if let Some(BoundKeyspace(name)) = extensions.get() {
        return Ok(found(name));
    }
    match selected_by_host(extensions) {
        // Host names are case-insensitive, and keyspace names are lower-case.
        Some(name) if name.bytes().any(|b| b.is_ascii_uppercase()) => Ok(found(&name.to_ascii_lowercase())),
        Some(name) => Ok(found(name)),
        None => Ok(found(DEFAULT_KEYSPACE)),
    }
}

/// Whether a request selects a keyspace explicitly, instead of falling back to [`DEFAULT_KEYSPACE`].
#[must_use]
pub fn names_one(headers: &HeaderMap, extensions: &Extensions) -> bool {
    headers.contains_key(KEYSPACE_METADATA)
        || extensions.get::<BoundKeyspace>().is_some()
        || selected_by_host(extensions).is_some()
}

/// Returns the address that the member list must use for the client to reach the same keyspace. That is the
/// dialled host if the host name selects the keyspace, or the host and port if the listener is bound to the
/// keyspace. Returns `None` if any address works.
///
/// With other addresses, clients that sync their endpoints from the member list would end up in
/// [`DEFAULT_KEYSPACE`].
#[must_use]
pub fn dialled_address(headers: &HeaderMap, extensions: &Extensions) -> Option<String> {
    if let Some(passed_on) = headers.get(DIALLED_METADATA) {
        let passed_on: Authority = passed_on.to_str().ok()?.parse().ok()?;
        return Some(passed_on.as_str().to_owned());
    }
    if headers.contains_key(KEYSPACE_METADATA) {
        return None;
    }
    let DialledHost(authority) = extensions.get()?;
    if extensions.get::<BoundKeyspace>().is_some() {
        return Some(authority.as_str().to_owned());
    }
    let needs_host = selected_by_host(extensions).is_some() && extensions.get::<AnyAddress>().is_none();
    needs_host.then(|| authority.host().to_owned())
}

/// Rewrites an advertised URL for a client that dialled the address `dialled`.
#[must_use]
pub(crate) fn url_for_client(url: String, dialled: Option<&str>) -> String {
    let Some(dialled) = dialled else { return url };
    let Some((scheme, advertised)) = url.split_once("://") else { return url };
    let has_port = dialled.parse().is_ok_and(|dialled: Authority| dialled.port().is_some());
    match advertised.parse::<Authority>().ok().and_then(|advertised| advertised.port_u16()) {
        Some(port) if !has_port => format!("{scheme}://{dialled}:{port}"),
        _ => format!("{scheme}://{dialled}"),
    }
}

/// The ways to name a keyspace, for errors.
const WAYS: &str = "name one by the first label of the host you dial (tenant.db.example:2379), by the gRPC metadata \
                    pontoon-keyspace (--keyspace), by an alias, or by a listener bound to it";

/// The error for a request that names no keyspace, and may not mean [`DEFAULT_KEYSPACE`] for the reason `why`. `more` is appended.
#[must_use]
pub fn ambiguous(why: &str, more: &str) -> Status {
    let message = format!("pontoon: the request names no keyspace, and {why}; {WAYS}{more}");
    outcome::mark(FailureCause::Denied.mark(Status::failed_precondition(message)), outcome::NOT_EXECUTED)
}

/// The error for a keyspace that does not exist.
pub(crate) fn unknown(name: &str) -> Status {
    let mut status = FailureCause::Denied.mark(Status::not_found(format!(
        "pontoon: there is no keyspace {name:?}; {WAYS}; an IP \
         address or localhost means {DEFAULT_KEYSPACE:?}; a closed keyspace is visible only with its own logins \
         and certificates"
    )));
    status.metadata_mut().insert(NOT_SERVED, MetadataValue::from_static("true"));
    status
}

/// A tower layer that records the dialled host in each request's extensions, where gRPC handlers can read it.
#[derive(Clone, Copy, Debug, Default)]
pub struct AuthorityLayer;

impl<S> Layer<S> for AuthorityLayer {
    type Service = AuthorityService<S>;

    fn layer(&self, inner: S) -> Self::Service {
        AuthorityService(inner)
    }
}

/// The service of [`AuthorityLayer`].
#[derive(Clone)]
pub struct AuthorityService<S>(S);

impl<S> fmt::Debug for AuthorityService<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("AuthorityService").finish_non_exhaustive()
    }
}

/// Records the dialled host in a request's extensions.
pub fn note_authority<B>(request: &mut Request<B>) {
    let host = request.uri().authority().cloned().or_else(|| host_header(request.headers()));
    // Strip the userinfo, which some clients include in the authority.
    let without_user = |host: Authority| match host.as_str().rsplit_once('@') {
        Some((_, plain)) => plain.parse().ok(),
        None => Some(host),
    };
    if let Some(host) = host.and_then(without_user) {
        request.extensions_mut().insert(DialledHost(host));
    }
}

fn host_header(headers: &HeaderMap) -> Option<Authority> {
    headers.get(header::HOST)?.to_str().ok()?.parse().ok()
}

impl<S, B> Service<Request<B>> for AuthorityService<S>
where
    S: Service<Request<B>>,
{
    type Response = S::Response;
    type Error = S::Error;
    type Future = S::Future;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.0.poll_ready(cx)
    }

    fn call(&mut self, mut request: Request<B>) -> Self::Future {
        note_authority(&mut request);
        self.0.call(request)
    }
}

/// A tower layer that binds every request of a listener to one keyspace.
#[derive(Clone, Debug)]
pub struct BoundKeyspaceLayer(pub BoundKeyspace);

impl<S> Layer<S> for BoundKeyspaceLayer {
    type Service = BoundKeyspaceService<S>;

    fn layer(&self, inner: S) -> Self::Service {
        BoundKeyspaceService { inner, bound: self.0.clone() }
    }
}

/// The service of [`BoundKeyspaceLayer`].
#[derive(Clone)]
pub struct BoundKeyspaceService<S> {
    inner: S,
    bound: BoundKeyspace,
}

impl<S> fmt::Debug for BoundKeyspaceService<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BoundKeyspaceService").field("bound", &self.bound).finish_non_exhaustive()
    }
}

impl<S, B> Service<Request<B>> for BoundKeyspaceService<S>
where
    S: Service<Request<B>>,
{
    type Response = S::Response;
    type Error = S::Error;
    type Future = S::Future;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, mut request: Request<B>) -> Self::Future {
        request.extensions_mut().insert(self.bound.clone());
        self.inner.call(request)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_that_name_a_keyspace() {
        assert_eq!(keyspace_of_host("tenant-a.db.example"), Some("tenant-a"));
        assert_eq!(keyspace_of_host("tenant_a.localhost"), Some("tenant_a"));
        assert_eq!(keyspace_of_host("a.b."), Some("a"));
        for none in [
            "localhost",
            "localhost.localdomain",
            "LocalHost.localdomain.",
            "db",
            "127.0.0.1",
            "[::1]",
            "::1",
            "",
            ".",
            "#initially=[127.0.0.1:1]",
            "a..b",
        ] {
            assert_eq!(keyspace_of_host(none), None, "{none}");
        }
    }

    #[test]
    fn member_addresses_select_the_same_keyspace() {
        let mut metadata = HeaderMap::new();
        let mut extensions = Extensions::new();
        let url = |m: &HeaderMap, e: &Extensions| {
            url_for_client("https://10.0.0.7:2379".to_owned(), dialled_address(m, e).as_deref())
        };
        assert_eq!(url(&metadata, &extensions), "https://10.0.0.7:2379");
        for no_name in ["127.0.0.1:22379", "localhost:22379", "[::1]:2379"] {
            extensions.insert(DialledHost(no_name.parse().unwrap()));
            assert_eq!(url(&metadata, &extensions), "https://10.0.0.7:2379", "{no_name}");
        }
        extensions.insert(DialledHost("tenant.db.example:443".parse().unwrap()));
        assert_eq!(url(&metadata, &extensions), "https://tenant.db.example:2379");
        // On a listener that is bound to a keyspace, the member list shows the dialled host and port, because
        // the ports of that keyspace's listeners on other stores are unknown.
        extensions.insert(BoundKeyspace("bound".into()));
        assert_eq!(url(&metadata, &extensions), "https://tenant.db.example:443");
        // A client that names the keyspace in the metadata can use any address.
        metadata.insert(KEYSPACE_METADATA, "named".parse().unwrap());
        assert_eq!(url(&metadata, &extensions), "https://10.0.0.7:2379");
        // If a forwarding store added the keyspace metadata, the address that the client dialled still
        // applies.
        metadata.insert(DIALLED_METADATA, "tenant.db.example".parse().unwrap());
        assert_eq!(url(&metadata, &extensions), "https://tenant.db.example:2379");
        metadata.insert(DIALLED_METADATA, "no address".parse().unwrap());
        assert_eq!(url(&metadata, &extensions), "https://10.0.0.7:2379");
    }

    #[test]
    fn metadata_comes_before_the_listener_and_the_listener_before_the_host() {
        let mut metadata = HeaderMap::new();
        let mut extensions = Extensions::new();
        let name = |m: &HeaderMap, e: &Extensions| with_name(m, e, str::to_owned).unwrap();
        assert_eq!(name(&metadata, &extensions), "default");
        extensions.insert(DialledHost("Tenant.db.example:2379".parse().unwrap()));
        assert_eq!(name(&metadata, &extensions), "tenant");
        extensions.insert(BoundKeyspace("bound".into()));
        assert_eq!(name(&metadata, &extensions), "bound");
        metadata.insert(KEYSPACE_METADATA, "named".parse().unwrap());
        assert_eq!(name(&metadata, &extensions), "named");
    }
}
