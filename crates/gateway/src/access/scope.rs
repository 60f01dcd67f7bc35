//! Enforces the scope of a connection's certificate and handshake: a certificate that is bound to keyspaces is valid only
//! for those, and a handshake for one tenant's host name cannot carry requests for another's.

use std::sync::Arc;

use http::{Extensions, HeaderMap, Request};
use pontoon_kv::keyspace::{DialledHost, name_in_errors, with_name};
use pontoon_kv::{CertificateUser, outcome};
use pontoon_proto::metadata::FORWARDED;
use pontoon_registry::Registry;
use pontoon_tls::ConnectionInfo;
use pontoon_tls::internal::ListedHosts;
use tonic::Status;

use crate::access::forwarded_identity::ForwardedIdentity;
use crate::access::hosts;
use crate::access::private_keyspaces::name_by_certificate;
use crate::protocol::GATEWAY_METADATA;
use crate::protocol::methods::{self, Api};

/// Resolves a request's keyspace from its host name or certificate, records the certificate's user, and checks the scope.
///
/// # Errors
/// The request is outside the scope of the connection's certificate or handshake.
pub(crate) fn bind<B>(
    request: &mut Request<B>,
    registry: &Registry,
    listed: Option<&ListedHosts>,
) -> Result<(), Status> {
    hosts::resolve(request, registry, listed);
    name_by_certificate(request, registry);
    if let Some(user) = user(request.headers(), request.extensions()) {
        request.extensions_mut().insert(user);
    }
    check(request, registry).map_err(|status| outcome::mark(status, outcome::NOT_EXECUTED))
}

/// Checks that a request is for a keyspace that the connection's certificate and TLS server name allow.
///
/// # Errors
/// The request is outside the scope of the connection's certificate or handshake.
fn check<B>(request: &Request<B>, registry: &Registry) -> Result<(), Status> {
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
    let method = methods::of(request);
    if method.api == Api::Grpc {
        return Ok(());
    }
    let refused = |what: String| {
        let names: Vec<_> = certificate.keyspaces.iter().map(String::as_str).collect();
        Err(Status::permission_denied(format!(
            "pontoon: the client certificate is bound to the keyspaces {}, and {what}; use another certificate",
            names.join(", ")
        )))
    };
    if method.api.is_for_operators() || method.api == Api::Peer {
        return refused("the admin API covers all keyspaces".to_owned());
    }
    // A certificate that is bound to keyspaces must not change the membership, which affects all tenants.
    // etcd's membership calls look like requests to a keyspace, so in a cluster without an admin user no other
    // check would reject them.
    if method.right.is_some() {
        return refused("a membership change affects all keyspaces".to_owned());
    }
    if method.api == Api::Metrics {
        return refused("the metrics cover all keyspaces".to_owned());
    }
    with_name(request.headers(), request.extensions(), |name| {
        let shown = name_in_errors(request.headers(), request.extensions(), name);
        if certificate.may_use(name) { Ok(()) } else { refused(format!("the request is for {shown:?}")) }
    })?
}

/// Returns the user that the client certificate identifies: its common name. A request from the JSON gateway
/// has none, and is recognized by the same header as in etcd. For a forwarded request, it is the original
/// user that the forwarding store has verified.
pub(crate) fn user(headers: &HeaderMap, extensions: &Extensions) -> Option<CertificateUser> {
    if headers.contains_key(FORWARDED) {
        let user = extensions.get::<ForwardedIdentity>()?.user.as_deref();
        return user.filter(|user| !user.is_empty()).map(|user| CertificateUser(user.into()));
    }
    let connection = extensions.get::<ConnectionInfo>()?;
    let name = connection.certificate.as_deref()?.common_name.as_ref()?;
    (!headers.contains_key(GATEWAY_METADATA) && !name.is_empty()).then(|| CertificateUser(Arc::clone(name)))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use pontoon_kv::keyspace::BoundKeyspace;
    use pontoon_proto::metadata::KEYSPACE;
    use pontoon_registry::meta_command::{Change, CreateGroup};
    use pontoon_registry::{GroupKind, MetaCommand, StoreRecord};
    use pontoon_tls::PeerCertificate;

    use super::*;

    /// Checks a request in a cluster with a tenant, where host names select keyspaces.
    fn check(request: &Request<()>) -> Result<(), Status> {
        let mut registry = Registry::bootstrap([StoreRecord { store: 1, ..StoreRecord::default() }]);
        let create =
            CreateGroup { name: "tenant-a".into(), kind: GroupKind::Kv as i32, replicas: 0, wished: 1 };
        assert!(
            registry.apply(&MetaCommand { change: Some(Change::CreateGroup(create)) }.to_bytes()).is_done()
        );
        super::check(request, &registry)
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
            user(request.headers(), request.extensions())
        };
        assert_eq!(of(Some("alice"), None), Some(CertificateUser("alice".into())));
        assert_eq!(of(None, None), None);
        assert_eq!(of(Some(""), None), None);
        assert_eq!(of(Some("gateway"), Some(GATEWAY_METADATA)), None);
        assert_eq!(of(Some("store"), Some(FORWARDED)), None);
        assert_eq!(user(&HeaderMap::new(), &Extensions::new()), None, "no TLS, no certificate");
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
