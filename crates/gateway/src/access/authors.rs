//! Determines the client identity that a keyspace records with each write, and carries it across forwarding.
//!
//! The store that the client connects to verifies its token and certificate. If that store forwards the request, it signs the
//! result with the cluster's secret, as `access/forwarded_identity.rs` describes:
//!
//! ```text
//! pontoon-identity: NAMES.END.SIGNATURE      NAMES is the operator, a line feed and the common name, in hexadecimal
//! ```
//!
//! A header without a valid signature is ignored. The identity then comes from the connection itself, so a client cannot hide
//! its certificate by claiming to be a proxy or a store.

use std::sync::Arc;

use http::{HeaderValue, Request};
use pontoon_kv::keyspace::{HiddenKeyspace, with_name};
use pontoon_kv::{CertificateUser, ClientIdentity};
use pontoon_node::meta::{AUDIT_NAME, OperatorRole};
use pontoon_proto::keyspace::PATH_PREFIX;
use pontoon_tls::ConnectionInfo;

use crate::access::callers::Caller;
use crate::access::forwarded_identity::IdentitySigner;
use crate::access::policy::Policy;

const HEADER: &str = "pontoon-identity";

/// Returns the bytes to sign for a forwarded client identity. They include the keyspace's name, so the header
/// is not valid for any other keyspace.
fn statement(keyspace: &str, names: &str, end: u64) -> Vec<u8> {
    [b"pontoon-identity v1", &end.to_le_bytes()[..], keyspace.as_bytes(), b"\n", names.as_bytes()].concat()
}

fn non_empty(name: &str) -> Option<Arc<str>> {
    (!name.is_empty()).then(|| name.into())
}

/// Adds a [`ClientIdentity`] to a request if its keyspace records the author of each write. Must run before
/// operator tokens are removed from the request.
pub(crate) fn identify(head: &mut Request<()>, policy: &Policy) {
    let identity = with_name(head.headers(), head.extensions(), |keyspace| {
        let limits = policy.registry.borrow().group_named(keyspace)?.limits?;
        let direct = || of_connection(head, policy);
        limits.record_authors().then(|| forwarded(head, keyspace, &policy.signer).unwrap_or_else(direct))
    });
    if let Ok(Some(identity)) = identity {
        head.extensions_mut().insert(identity);
    }
}

/// The original client's identity in a forwarded request, if the forwarding store has signed it.
fn forwarded(head: &Request<()>, keyspace: &str, signer: &IdentitySigner) -> Option<ClientIdentity> {
    let signed = head.headers().get(HEADER)?.to_str().ok()?;
    let names = signer.read(signed, |names, end| statement(keyspace, names, end))?;
    // An operator's name never contains a line feed, so the first one is the separator.
    let (operator, certificate) = names.split_once('\n')?;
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

/// Signs the [`ClientIdentity`] of a request that is being forwarded, if it has one.
pub(crate) async fn sign<B>(request: &mut Request<B>, keyspace: &str, signer: &IdentitySigner) {
    request.headers_mut().remove(HEADER);
    // Do not wait for the signing secret. A cluster has one only if it has client certificates or an admin,
    // and without those there is no identity to sign.
    let identity = request.extensions().get::<ClientIdentity>().filter(|_| !signer.lacks_secret());
    let Some(ClientIdentity { operator, certificate, .. }) = identity else { return };
    let names = [operator, certificate].map(|name| name.as_deref().unwrap_or_default()).join("\n");
    let signed = signer.sign(&names, |names, end| statement(keyspace, names, end)).await;
    if let Some(value) = signed.and_then(|signed| HeaderValue::from_str(&signed).ok()) {
        request.headers_mut().insert(HEADER, value);
    }
}

/// Returns the operator to audit for a request that reads a keyspace's usage or history. Such a read is
/// audited even if the keyspace is public. Reads by the keyspace's owner are not audited, because the owner
/// is the tenant.
pub(crate) fn inspecting_operator(head: &Request<()>, policy: &Policy) -> Option<Caller> {
    if !head.uri().path().starts_with(PATH_PREFIX) || head.extensions().get::<HiddenKeyspace>().is_some() {
        return None;
    }
    let registry = policy.registry();
    let is_tenant = |name: &str| name != AUDIT_NAME && registry.group_named(name).is_some();
    let is_audited =
        registry.operators.ask_for_login() && with_name(head.headers(), head.extensions(), is_tenant).ok()?;
    policy.caller(head).filter(|caller| is_audited && caller.role != OperatorRole::Owner)
}
