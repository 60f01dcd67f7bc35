//! Access control for private keyspaces, which the CLI calls *closed*. They serve operators, admins, their
//! owners, and certificates that are bound to them. Any other caller gets the same response, with the same
//! timing, as for a keyspace that does not exist.
//!
//! Host names, metadata and bound listeners only select a keyspace; they grant no access. A caller that has a
//! single keyspace does not need to name it.

use http::header::HeaderValue;
use http::{Extensions, Request};
use pontoon_kv::keyspace::{BoundKeyspace, DialledHost, HiddenKeyspace, names_one, with_name};
use pontoon_proto::metadata::{KEYSPACE, SNAPSHOT_FORMAT, SNAPSHOT_FORMAT_ETCD};
use pontoon_registry::{AUDIT_NAME, GroupKind, GroupRecord, OperatorRole, Registry};
use pontoon_tls::ConnectionInfo;

use crate::access::callers::{Authentication, Caller, identify};
use crate::access::forwarded_identity::ForwardedIdentity;
use crate::protocol::methods::{self, Trait};

/// A request extension: the request is authorized for the private keyspace of this name.
#[derive(Clone, Debug)]
pub(crate) struct Admitted(pub(crate) String);

/// A request extension: an operator or admin accesses a private keyspace by virtue of its role. Such access
/// is audited.
#[derive(Clone, Debug)]
pub(crate) struct EnteredByRole(pub(crate) Caller);

/// Returns the private keyspace for which the forwarding store has authorized the request.
pub(crate) fn admitted_to(extensions: &Extensions) -> Option<&str> {
    extensions.get::<ForwardedIdentity>()?.admitted.as_deref()
}

/// Returns the keyspace's name if `groups` has exactly one group, and that group is a closed (private)
/// keyspace.
fn only<'a>(registry: &'a Registry, mut groups: impl Iterator<Item = &'a GroupRecord>) -> Option<&'a str> {
    let group = groups.next().filter(|_| groups.next().is_none())?;
    (group.kind() == GroupKind::Kv && registry.is_closed(group.id())).then_some(group.name.as_str())
}

/// Returns the name of an owner's keyspace, if it has exactly one and that is not deleted. Its logs do not count.
fn only_keyspace_of<'a>(owner: &Caller, registry: &'a Registry) -> Option<&'a str> {
    let owned = owner.owned().iter().filter_map(|id| registry.groups.get(id));
    let mut keyspaces = owned.filter(|group| group.kind() == GroupKind::Kv);
    let keyspace = keyspaces.next().filter(|it| it.retired.is_none() && keyspaces.next().is_none())?;
    Some(&keyspace.name)
}

/// Sets the keyspace of a request that does not name one.
fn name<B>(request: &mut Request<B>, keyspace: Option<&str>) {
    if let Some(keyspace) = keyspace.filter(|_| !names_one(request.headers(), request.extensions())) {
        set_name(request, keyspace);
    }
}

fn set_name<B>(request: &mut Request<B>, keyspace: &str) {
    let Ok(keyspace) = HeaderValue::from_str(keyspace) else { return };
    // Request etcd's snapshot format explicitly. The keyspace metadata added below would make the request
    // look like one from Pontoon's CLI, and `etcdctl snapshot save` would get Pontoon's format.
    if methods::of(request).has(Trait::Snapshot) && !request.headers().contains_key(SNAPSHOT_FORMAT) {
        request.headers_mut().insert(SNAPSHOT_FORMAT, HeaderValue::from_static(SNAPSHOT_FORMAT_ETCD));
    }
    request.headers_mut().insert(KEYSPACE, keyspace);
}

/// Returns whether the request's only keyspace selector is a store's own host name, such as `db1.example`. Such a host name
/// is not meant to select a keyspace.
fn dials_store<B>(request: &Request<B>, registry: &Registry) -> bool {
    let Some(DialledHost(dialled)) = request.extensions().get() else { return false };
    let is_dialled = |address: &str| {
        address.rsplit_once(':').is_some_and(|(host, _)| host.eq_ignore_ascii_case(dialled.host()))
    };
    !request.headers().contains_key(KEYSPACE)
        && request.extensions().get::<BoundKeyspace>().is_none()
        && registry.stores.values().any(|store| is_dialled(&store.client_address))
}

/// Routes a request that names no keyspace by its client certificate. If any keyspaces are configured to
/// accept the certificate, selects the oldest of them. Otherwise, if the certificate's subject alternative
/// names contain exactly one keyspace and it is private, selects that keyspace.
pub(crate) fn name_by_certificate<B>(request: &mut Request<B>, registry: &Registry) {
    let credential = request.extensions().get::<ConnectionInfo>().and_then(ConnectionInfo::bound_credential);
    if let Some(oldest) = credential.and_then(|it| it.accepted_by.as_ref()?.keyspaces.first()).cloned() {
        if !names_one(request.headers(), request.extensions()) || dials_store(request, registry) {
            set_name(request, &oldest);
        }
        return;
    }
    let certificate = request.extensions().get::<ConnectionInfo>().and_then(|info| info.certificate.clone());
    if let Some(bound) = certificate.filter(|certificate| certificate.keyspaces.len() == 1) {
        let groups = bound.keyspaces.iter().filter_map(|name| registry.group_named(name));
        name(request, only(registry, groups));
    }
}

/// Hides a closed (private) keyspace from a request whose sender may not use it.
///
/// # Errors
/// The request's token is unknown to this store.
pub(crate) fn enter<B>(request: &mut Request<B>, registry: &Registry) -> Result<(), UnknownToken> {
    // Clear the result of an earlier authorization of this request, which used an older registry.
    request.extensions_mut().remove::<HiddenKeyspace>();
    let authentication = identify(registry, request.headers(), request.extensions());
    let caller = match &authentication {
        Authentication::Operator(caller) => Some(caller),
        _ => None,
    };
    if let Some(caller) = caller.filter(|caller| caller.role == OperatorRole::Owner) {
        name(request, only_keyspace_of(caller, registry));
    }
    let selected = with_name(request.headers(), request.extensions(), |name| {
        registry
            .group_named(name)
            .filter(|group| registry.is_closed(group.id()))
            .map(|group| (name.to_owned(), group.group))
    });
    // Let a request with a malformed keyspace name pass: the service rejects it.
    let Some((name, group)) = selected.ok().flatten() else { return check_token(&authentication) };
    let bound = request.extensions().get::<ConnectionInfo>().and_then(|info| info.certificate.as_deref());
    // Only stores may write the audit log.
    let is_reserved = name == AUDIT_NAME && !methods::of(request).has(Trait::ReadsAuditLog);
    let is_tenant = caller.is_some_and(|caller| caller.owns(group))
        || bound.is_some_and(|certificate| certificate.keyspaces.contains(&name));
    let by_role = caller.filter(|caller| caller.has_access_to_all());
    if (is_tenant || by_role.is_some()) && !is_reserved || admitted_to(request.extensions()) == Some(&name) {
        if let Some(caller) = by_role.filter(|_| name != AUDIT_NAME) {
            request.extensions_mut().insert(EnteredByRole(caller.clone()));
        }
        request.extensions_mut().insert(Admitted(name));
        return Ok(());
    }
    request.extensions_mut().insert(HiddenKeyspace);
    check_token(&authentication)
}

/// The token is unknown to this store. It may be so new that the local registry lacks it.
#[derive(Debug)]
pub(crate) struct UnknownToken;

/// Fails if the request's token is unknown. It is called for missing keyspaces as well as for private ones,
/// so that the response time does not reveal that a private keyspace exists.
fn check_token(authentication: &Authentication) -> Result<(), UnknownToken> {
    if *authentication == Authentication::BadToken { Err(UnknownToken) } else { Ok(()) }
}

impl Caller {
    /// Returns whether the caller's role gives access to every private keyspace.
    pub(crate) fn has_access_to_all(&self) -> bool {
        matches!(self.role, OperatorRole::Operator | OperatorRole::Admin)
    }
}
