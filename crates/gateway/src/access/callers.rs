//! Identifies the operator that sends a request.
//!
//! The sources of the identity, in this order:
//! 1. the identity from a store that has forwarded the request;
//! 2. a Unix socket of this store, dialled by its own user or by root, who control the store anyway;
//! 3. a token, in the metadata that etcd's clients use for theirs (`token`, `authorization`);
//! 4. the common name of a verified client certificate that is not bound to keyspaces.

use std::sync::Arc;

use http::{Extensions, HeaderMap, HeaderValue};
use pontoon_common::{OperatorToken, now_ms};
use pontoon_kv::CertificateUser;
use pontoon_proto::metadata::FORWARDED;
use pontoon_registry::{GroupRecord, OperatorRecord, OperatorRole, Registry};
use pontoon_tls::{ConnectionInfo, PeerCertificate};
use tonic::Status;

use crate::access::forwarded_identity::{ForwardedIdentity, ForwardedOperator};

/// The metadata keys that may carry a token.
pub(crate) const TOKEN_METADATA: [&str; 2] = ["authorization", "token"];
/// The scheme prefix in HTTP's `authorization` header.
const BEARER: &str = "Bearer ";

/// The authenticated sender of a call that needs a role. It is stored in the request's extensions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Caller {
    /// The operator's name. Empty for the store's own user on a Unix socket, and for those who may administer a cluster without an admin.
    pub name: Arc<str>,
    /// The operator's role.
    pub role: OperatorRole,
    /// For a caller with the owner role, the sorted ids of the groups (keyspaces and logs) that it owns.
    owns: Arc<[u64]>,
}

impl Caller {
    fn operator(record: &OperatorRecord) -> Self {
        Self { name: record.name.as_str().into(), role: record.role(), owns: record.owns.as_slice().into() }
    }

    /// Returns the anonymous admin: the store's own user on a Unix socket, or a caller that may administer a cluster without an admin.
    pub(crate) fn anonymous_admin() -> Self {
        Self { name: "".into(), role: OperatorRole::Admin, owns: [].into() }
    }

    /// Returns a caller that may only inspect a cluster without an admin. No operator has its name.
    pub(crate) fn anonymous_viewer() -> Self {
        Self { name: "(anonymous)".into(), role: OperatorRole::Viewer, owns: [].into() }
    }

    /// Describes the holder of a tenant's certificate for the audit log, as `KEYSPACE/COMMON_NAME`. No operator has such a name,
    /// and the caller has no role.
    pub(crate) fn holder_of(certificate: &PeerCertificate) -> Self {
        let keyspace = certificate.keyspaces.first().map_or("", String::as_str);
        let common_name: String =
            certificate.common_name.as_deref().unwrap_or_default().chars().take(64).collect();
        Self {
            name: format!("{keyspace}/{common_name}").into(),
            role: OperatorRole::Unknown,
            owns: [].into(),
        }
    }

    /// Returns whether a group is visible to the caller of a request. An owner sees only its own groups.
    #[must_use]
    pub fn sees(extensions: &Extensions, group: &GroupRecord) -> bool {
        let caller = extensions.get::<Self>();
        caller.is_none_or(|caller| caller.role != OperatorRole::Owner || caller.owns(group.group))
    }

    /// Returns whether the caller of a request has the owner role, and so sees only its own groups.
    #[must_use]
    pub fn is_owner(extensions: &Extensions) -> bool {
        extensions.get::<Self>().is_some_and(|caller| caller.role == OperatorRole::Owner)
    }

    /// Returns the ids of the groups that the caller owns. Some of them may have been deleted.
    pub(crate) fn owned(&self) -> &[u64] {
        &self.owns
    }

    pub(crate) fn owns(&self, group: u64) -> bool {
        self.role == OperatorRole::Owner && self.owns.binary_search(&group).is_ok()
    }
}

/// The result of authenticating a request as an operator's.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Authentication {
    /// The request has no operator credential.
    Anonymous,
    /// The request comes from this operator.
    Operator(Caller),
    /// The token is unknown, revoked or expired.
    BadToken,
}

/// Returns the number of times that a request was forwarded. A malformed header counts as the maximum, which prevents
/// forwarding.
pub(crate) fn hops(headers: &HeaderMap) -> u8 {
    let Some(value) = headers.get(FORWARDED) else { return 0 };
    value.to_str().ok().and_then(|n| n.parse().ok()).unwrap_or(u8::MAX)
}

/// Returns the operator token in a request's metadata, without validating it.
pub(crate) fn token(headers: &HeaderMap) -> Option<&str> {
    let values = TOKEN_METADATA.into_iter().flat_map(|name| headers.get_all(name));
    let texts = values.filter_map(|value| value.to_str().ok());
    texts
        .map(|text| text.strip_prefix(BEARER).unwrap_or(text).trim())
        .find(|text| OperatorToken::is_meant(text))
}

/// Removes operator tokens from a request's metadata, because the services read user tokens from the same keys.
pub(crate) fn remove_tokens(headers: &mut HeaderMap) {
    for name in TOKEN_METADATA {
        let is_operator_token = |value: &HeaderValue| {
            let text = value.to_str().unwrap_or_default();
            OperatorToken::is_meant(text.strip_prefix(BEARER).unwrap_or(text).trim())
        };
        if headers.get_all(name).iter().any(is_operator_token) {
            headers.remove(name);
        }
    }
}

/// Returns the operator of a token, if the token is currently valid.
pub(crate) fn operator_of<'a>(registry: &'a Registry, token: &str) -> Option<&'a OperatorRecord> {
    let token = OperatorToken::parse(token)?;
    registry.operators.of_token(token.id(), &token.sha256(), now_ms())
}

/// Returns the expiry of a request's token in Unix milliseconds; `None` if it never expires or the request
/// has no known token.
pub(crate) fn token_expiry_ms(registry: &Registry, headers: &HeaderMap) -> Option<u64> {
    let token = token(headers).and_then(OperatorToken::parse)?;
    Some(registry.operators.tokens.get(&token.id())?.ends_ms).filter(|ends_ms| *ends_ms > 0)
}

/// Authenticates the sender of a request.
pub(crate) fn identify(registry: &Registry, headers: &HeaderMap, extensions: &Extensions) -> Authentication {
    if let Some(caller) = forwarded_operator(registry, extensions) {
        return Authentication::Operator(caller);
    }
    if extensions.get::<ConnectionInfo>().is_some_and(|connection| connection.is_own_user) {
        return Authentication::Operator(Caller::anonymous_admin());
    }
    if let Some(text) = token(headers) {
        return operator_of(registry, text).map_or(Authentication::BadToken, |operator| {
            Authentication::Operator(Caller::operator(operator))
        });
    }
    // A certificate that is bound to keyspaces never identifies an operator, because a tenant may choose its
    // common name. Nor does the certificate of a forwarded request, whose client may have used such a
    // certificate. An operator's forwarded request carries its identity, which is handled above.
    let certificate =
        extensions.get::<ConnectionInfo>().and_then(|connection| connection.certificate.as_deref());
    if certificate.is_some_and(|certificate| !certificate.keyspaces.is_empty())
        || headers.contains_key(FORWARDED)
    {
        return Authentication::Anonymous;
    }
    let operator = extensions
        .get::<CertificateUser>()
        .and_then(|CertificateUser(common_name)| registry.operators.of_certificate(common_name));
    operator
        .map_or(Authentication::Anonymous, |operator| Authentication::Operator(Caller::operator(operator)))
}

/// Returns the operator for which another store has forwarded the request.
pub(crate) fn forwarded_operator(registry: &Registry, extensions: &Extensions) -> Option<Caller> {
    let ForwardedOperator { name, role } = extensions.get::<ForwardedIdentity>()?.operator.as_ref()?;
    let role = OperatorRole::try_from(*role).ok().filter(|role| *role != OperatorRole::Unknown)?;
    // The groups that the operator owns come from the local registry, because they may change while the request runs.
    let owns = registry.operators.by_name.get(name).map(|record| record.owns.as_slice().into());
    Some(Caller { name: name.as_str().into(), role, owns: owns.unwrap_or_default() })
}

impl From<&Caller> for ForwardedOperator {
    fn from(caller: &Caller) -> Self {
        Self { name: caller.name.to_string(), role: caller.role.into() }
    }
}

/// The error for a call that needs a role and has no credential.
pub(crate) fn login_needed() -> Status {
    Status::unauthenticated(
        "pontoon: this call is for operators of the cluster; log in with `--token-file FILE`, PONTOON_TOKEN, or an \
         operator's client certificate",
    )
}

/// The error for an unknown, revoked or expired token.
pub(crate) fn bad_token() -> Status {
    Status::unauthenticated(
        "pontoon: the token is unknown, was revoked, or has expired; an admin can create a new one: `pontoon operator token new NAME`",
    )
}
