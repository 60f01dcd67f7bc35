//! Closed (private) keyspaces. They serve operators, admins, their owners and the certificates that are bound to them. Any other caller
//! gets the same response, in the same time, as for a keyspace that does not exist.
//!
//! Host names, metadata and bound listeners select a keyspace and grant no access. A caller with a single keyspace need not name it.

use http::header::HeaderValue;
use http::{HeaderMap, Request};
use pontoon_kv::keyspace::{BoundKeyspace, DialledHost, HiddenKeyspace, names_one, with_name};
use pontoon_node::meta::{AUDIT_NAME, GroupKind, GroupRecord, OperatorRole, Registry};
use pontoon_proto::metadata::{KEYSPACE, OPERATOR, SNAPSHOT_FORMAT, SNAPSHOT_FORMAT_ETCD};
use pontoon_tls::ConnectionInfo;

use crate::access::callers::{Caller, Shown, identify};
use crate::access::forwarded_identity::Vouchers;

const SNAPSHOT: &str = "/etcdserverpb.Maintenance/Snapshot";

/// The calls with which operators may read the audit log.
const READS: [&str; 5] = [
    "/etcdserverpb.KV/Range",
    "/etcdserverpb.Watch/Watch",
    SNAPSHOT,
    "/pontoon.keyspace.v1.Inspect/History",
    "/pontoon.keyspace.v1.Inspect/Usage",
];

/// A request extension: the request is authorized for the closed keyspace of this name.
#[derive(Clone, Debug)]
pub(crate) struct Admitted(String);

/// In a request's extensions: an operator or admin enters a closed keyspace by its role. The audit log records that.
#[derive(Clone, Debug)]
pub(crate) struct EnteredByRole(pub(crate) Caller);

/// Returns the bytes that a store signs when it forwards a request that it has admitted to a keyspace. They differ from
/// those of any operator identity.
fn statement(keyspace: &str, end: u64) -> Vec<u8> {
    let mut bytes = b"pontoon-admitted v1".to_vec();
    bytes.extend_from_slice(&end.to_le_bytes());
    bytes.extend_from_slice(keyspace.as_bytes());
    bytes
}

/// The prefix of a signed admission. An operator's signed identity has its role in this position.
const PREFIX: &str = "v1.admitted.";

impl Admitted {
    /// Marks a request as admitted to `keyspace` by this store.
    pub(crate) fn to(keyspace: &str) -> Self {
        Self(keyspace.to_owned())
    }

    /// Returns the signed admission header for forwarding to another store.
    pub(crate) async fn word(&self, vouchers: &Vouchers) -> Option<HeaderValue> {
        let signed = vouchers.sign(&self.0, statement).await?;
        HeaderValue::from_str(&format!("{PREFIX}{signed}")).ok()
    }
}

/// Returns whether another store has admitted the request to `keyspace`.
fn is_admitted(vouchers: &Vouchers, headers: &HeaderMap, keyspace: &str) -> bool {
    admitted_to(vouchers, headers).is_some_and(|name| name == keyspace)
}

/// Returns the keyspace to which another store has admitted the request.
pub(crate) fn admitted_to(vouchers: &Vouchers, headers: &HeaderMap) -> Option<String> {
    let signed = headers.get(OPERATOR)?.to_str().ok()?.strip_prefix(PREFIX)?;
    vouchers.read(signed, statement)
}

/// Returns the keyspace's name if `groups` has exactly one group and that is a closed keyspace.
fn only<'a>(registry: &'a Registry, mut groups: impl Iterator<Item = &'a GroupRecord>) -> Option<&'a str> {
    let group = groups.next().filter(|_| groups.next().is_none())?;
    (group.kind() == GroupKind::Kv && registry.is_closed(group.id())).then_some(group.name.as_str())
}

/// Sets the keyspace of a request that does not name one.
fn name<B>(request: &mut Request<B>, keyspace: Option<&str>) {
    if let Some(keyspace) = keyspace.filter(|_| !names_one(request.headers(), request.extensions())) {
        set_name(request, keyspace);
    }
}

fn set_name<B>(request: &mut Request<B>, keyspace: &str) {
    let Ok(keyspace) = HeaderValue::from_str(keyspace) else { return };
    // The metadata would otherwise mark the caller as a client of Pontoon, and `etcdctl snapshot save` would get Pontoon's format.
    if request.uri().path() == SNAPSHOT && !request.headers().contains_key(SNAPSHOT_FORMAT) {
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

/// Names the keyspace of a request that names none, by its connection's certificate: the oldest keyspace that accepts it, or the one
/// closed keyspace that its alternative names bind it to.
pub(crate) fn name_by_certificate<B>(request: &mut Request<B>, vouchers: &Vouchers) {
    let credential = request.extensions().get::<ConnectionInfo>().and_then(ConnectionInfo::bound_credential);
    if let Some(oldest) = credential.and_then(|it| it.accepted_by.as_ref()?.keyspaces.first()).cloned() {
        if !names_one(request.headers(), request.extensions()) || dials_store(request, &vouchers.registry()) {
            set_name(request, &oldest);
        }
        return;
    }
    let certificate = request.extensions().get::<ConnectionInfo>().and_then(|info| info.certificate.clone());
    if let Some(bound) = certificate.filter(|certificate| certificate.keyspaces.len() == 1) {
        let registry = vouchers.registry();
        let groups = bound.keyspaces.iter().filter_map(|name| registry.group_named(name));
        name(request, only(&registry, groups));
    }
}

/// Hides a closed keyspace from a request whose sender may not use it.
///
/// # Errors
/// The request's token is unknown to this store.
pub(crate) fn enter<B>(
    request: &mut Request<B>,
    registry: &Registry,
    vouchers: &Vouchers,
) -> Result<(), UnknownToken> {
    // An earlier attempt may have set it.
    request.extensions_mut().remove::<HiddenKeyspace>();
    let shown = identify(registry, vouchers, request.headers(), request.extensions());
    let caller = match &shown {
        Shown::Operator(caller) => Some(caller),
        _ => None,
    };
    if let Some(caller) = caller.filter(|caller| caller.role == OperatorRole::Owner) {
        let owned = caller.owned().iter().filter_map(|id| registry.groups.get(id));
        name(request, only(registry, owned));
    }
    let meant = with_name(request.headers(), request.extensions(), |name| {
        registry
            .group_named(name)
            .filter(|group| registry.is_closed(group.id()))
            .map(|group| (name.to_owned(), group.group))
    });
    // The service rejects a malformed name.
    let Some((name, group)) = meant.ok().flatten() else { return known(&shown) };
    let bound = request.extensions().get::<ConnectionInfo>().and_then(|info| info.certificate.as_deref());
    // Only stores may write the audit log.
    let is_kept = name == AUDIT_NAME && !READS.contains(&request.uri().path());
    let is_tenant = caller.is_some_and(|caller| caller.owns(group))
        || bound.is_some_and(|certificate| certificate.keyspaces.contains(&name));
    let by_role = caller.filter(|caller| caller.enters_all());
    if (is_tenant || by_role.is_some()) && !is_kept || is_admitted(vouchers, request.headers(), &name) {
        if let Some(caller) = by_role.filter(|_| name != AUDIT_NAME) {
            request.extensions_mut().insert(EnteredByRole(caller.clone()));
        }
        request.extensions_mut().insert(Admitted(name));
        return Ok(());
    }
    request.extensions_mut().insert(HiddenKeyspace);
    known(&shown)
}

/// The token is unknown to this store. It may be so new that the local registry lacks it.
#[derive(Debug)]
pub(crate) struct UnknownToken;

/// Reports an unknown token whether or not the keyspace exists, so that timing does not reveal a closed keyspace.
fn known(shown: &Shown) -> Result<(), UnknownToken> {
    if *shown == Shown::BadToken { Err(UnknownToken) } else { Ok(()) }
}

impl Caller {
    /// Whether its role gives it access to every closed keyspace.
    pub(crate) fn enters_all(&self) -> bool {
        matches!(self.role, OperatorRole::Operator | OperatorRole::Admin)
    }
}
