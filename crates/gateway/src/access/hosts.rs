//! Resolves a request's host names against the registry, once, so that authorization and execution see the same keyspace.

use http::Request;
use pontoon_cluster::hosts::{is_ambiguous, meaning};
use pontoon_kv::keyspace::{AnyAddress, DialledHost, HostMeaning, keyspace_of_host};
use pontoon_node::meta::Registry;
use pontoon_tls::ConnectionInfo;

/// Returns the keyspace that a host name selects.
pub(crate) fn keyspace(registry: &Registry, host: &str) -> Option<String> {
    match meaning(registry, host) {
        Some(HostMeaning::Cluster) => None,
        Some(HostMeaning::Keyspace(name)) => Some(name.to_string()),
        None => keyspace_of_host(host).map(str::to_ascii_lowercase),
    }
}

/// Resolves the host name that the client dialled, and stores the result in request extensions. It adds
/// [`HostMeaning`] if the host is a keyspace's alias or a store's own name. It adds [`AnyAddress`] if the
/// client certificate selects the keyspace, so that member lists may use the stores' advertised addresses.
pub(crate) fn resolve<B>(request: &mut Request<B>, registry: &Registry) {
    let Some(DialledHost(authority)) = request.extensions().get().cloned() else { return };
    let host = authority.host();
    if let Some(meaning) = meaning(registry, host) {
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
