//! Resolves a request's host names against the registry, once, so that authorization and execution see the same keyspace.

use http::Request;
use pontoon_cluster::hosts::{is_ambiguous, is_presumed_default, meaning};
use pontoon_kv::keyspace::{AnyAddress, BoundKeyspace, DialledHost, HostMeaning, keyspace_of_host};
use pontoon_proto::metadata::KEYSPACE;
use pontoon_registry::Registry;
use pontoon_tls::ConnectionInfo;
use pontoon_tls::internal::ListedHosts;

/// Returns the keyspace that a host name selects.
pub(crate) fn keyspace(registry: &Registry, host: &str) -> Option<String> {
    match meaning(registry, host) {
        Some(HostMeaning::Cluster | HostMeaning::Ambiguous) => None,
        Some(HostMeaning::Keyspace(name)) => Some(name.to_string()),
        None => keyspace_of_host(host).map(str::to_ascii_lowercase),
    }
}

/// Returns whether a request goes to `default` only because the registry has no other keyspace. A stale registry would then
/// send the clients of the first tenant there.
pub(crate) fn presumes_default(head: &Request<()>, registry: &Registry) -> bool {
    !head.headers().contains_key(KEYSPACE)
        && head.extensions().get::<BoundKeyspace>().is_none()
        && head.extensions().get().is_some_and(|DialledHost(host)| is_presumed_default(registry, host.host()))
}

/// Returns whether the holder of a keyspace's certificate has dialled a name of the whole cluster, such as a load balancer's.
/// The stores' certificate lists such a name, and its first label is no keyspace.
///
/// Other callers do not count: the clients of a deleted keyspace would reach `default`. Names under a wildcard do not count
/// either: the response would show whether another tenant's keyspace exists.
fn is_shared_endpoint(info: &ConnectionInfo, registry: &Registry, listed: &ListedHosts, host: &str) -> bool {
    let own = info.certificate.as_deref().map(|certificate| &certificate.keyspaces);
    let is_unused =
        |label: String| registry.group_named(&label).is_none() && own.is_none_or(|own| !own.contains(&label));
    (info.bound_credential().is_some() || own.is_some_and(|own| !own.is_empty()))
        && listed.contains(host)
        && keyspace_of_host(host).map(str::to_ascii_lowercase).is_some_and(is_unused)
}

/// Resolves the host name that the client dialled, and stores the result in request extensions. It adds
/// [`HostMeaning`] unless the host's first label selects the keyspace. It adds [`AnyAddress`] if the
/// client certificate selects the keyspace, so that member lists may use the stores' advertised addresses.
pub(crate) fn resolve<B>(request: &mut Request<B>, registry: &Registry, listed: Option<&ListedHosts>) {
    let Some(DialledHost(authority)) = request.extensions().get().cloned() else { return };
    let host = authority.host();
    let shared = || {
        is_shared_endpoint(request.extensions().get()?, registry, listed?, host)
            .then_some(HostMeaning::Cluster)
    };
    if let Some(meaning) = meaning(registry, host).or_else(shared) {
        request.extensions_mut().insert(meaning);
    }
    // A certificate that is bound to exactly one closed (private) keyspace selects that keyspace, whichever
    // store's address the client dials.
    let certificate = request.extensions().get::<ConnectionInfo>().and_then(|info| info.certificate.clone());
    let Some(certificate) = certificate.filter(|certificate| certificate.keyspaces.len() == 1) else {
        return;
    };
    let selects = |name: &String| {
        registry.group_named(name).is_some_and(|group| registry.is_closed(group.id()))
            && is_ambiguous(registry, name, host)
    };
    if certificate.keyspaces.iter().all(selects) {
        request.extensions_mut().insert(AnyAddress);
    }
}
