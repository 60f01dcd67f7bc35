//! Determines the client identity that a keyspace records with each write, and carries it across forwarding.
//!
//! The store that the client connects to verifies its token and certificate, and forwards the result with the request. Without
//! that, the identity comes from the connection itself, so a client cannot hide its certificate by claiming to be a store.

use std::sync::Arc;

use http::Request;
use pontoon_kv::keyspace::{HiddenKeyspace, with_name};
use pontoon_kv::{CertificateUser, ClientIdentity};
use pontoon_registry::{AUDIT_NAME, OperatorRole};
use pontoon_tls::ConnectionInfo;

use crate::access::callers::Caller;
use crate::access::forwarded_identity::{ForwardedAuthor, ForwardedIdentity};
use crate::access::policy::Policy;
use crate::protocol::methods::{self, Api};

fn non_empty(name: &str) -> Option<Arc<str>> {
    (!name.is_empty()).then(|| name.into())
}

/// Adds a [`ClientIdentity`] to a request if its keyspace records the author of each write. Must run before
/// operator tokens are removed from the request.
pub(crate) fn identify(head: &mut Request<()>, policy: &Policy) {
    let identity = with_name(head.headers(), head.extensions(), |keyspace| {
        let limits = policy.store.registry.borrow().group_named(keyspace)?.limits?;
        let direct = || of_connection(head, policy);
        limits.record_authors().then(|| forwarded(head).unwrap_or_else(direct))
    });
    if let Ok(Some(identity)) = identity {
        head.extensions_mut().insert(identity);
    }
}

/// The original client's identity in a forwarded request.
fn forwarded(head: &Request<()>) -> Option<ClientIdentity> {
    let ForwardedAuthor { operator, certificate } =
        head.extensions().get::<ForwardedIdentity>()?.author.as_ref()?;
    let mut identity = ClientIdentity::default();
    (identity.operator, identity.certificate) = (non_empty(operator), non_empty(certificate));
    Some(identity)
}

fn of_connection(head: &Request<()>, policy: &Policy) -> ClientIdentity {
    let presented = || head.extensions().get::<ConnectionInfo>()?.certificate.as_ref()?.common_name.clone();
    let mut identity = ClientIdentity::default();
    identity.operator = policy.caller(head).and_then(|caller| non_empty(&caller.name));
    identity.certificate =
        head.extensions().get().map(|CertificateUser(name)| Arc::clone(name)).or_else(presented);
    identity
}

impl From<&ClientIdentity> for ForwardedAuthor {
    fn from(identity: &ClientIdentity) -> Self {
        let text = |name: &Option<Arc<str>>| name.as_deref().unwrap_or_default().to_owned();
        Self { operator: text(&identity.operator), certificate: text(&identity.certificate) }
    }
}

/// Returns the operator to audit for a request that reads a keyspace's usage or history. Such a read is
/// audited even if the keyspace is public. Reads by the keyspace's owner are not audited, because the owner
/// is the tenant.
pub(crate) fn inspecting_operator(head: &Request<()>, policy: &Policy) -> Option<Caller> {
    if methods::of(head).api != Api::Inspect || head.extensions().get::<HiddenKeyspace>().is_some() {
        return None;
    }
    let registry = policy.registry();
    let is_tenant = |name: &str| name != AUDIT_NAME && registry.group_named(name).is_some();
    let is_audited =
        registry.operators.ask_for_login() && with_name(head.headers(), head.extensions(), is_tenant).ok()?;
    policy.caller(head).filter(|caller| is_audited && caller.role != OperatorRole::Owner)
}
