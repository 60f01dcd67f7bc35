//! The sender of a request, as far as the store has verified it. It decides against whom a failure counts.

use std::fmt;
use std::net::IpAddr;

use http::Extensions;
use pontoon_proto::FailureCause;
use pontoon_raft_core::types::GroupId;
use pontoon_tls::{ConnectionInfo, Sha256};

/// A credential whose secret the sender has shown. It may be expired or revoked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Credential {
    /// A certificate, by the first bytes of its key's digest.
    Certificate(u64),
    /// An operator token, by its id and the first bytes of its digest.
    Token(u64, u64),
}

pub(crate) fn first_bytes(digest: &[u8]) -> u64 {
    digest.first_chunk().copied().map_or(0, u64::from_be_bytes)
}

impl Credential {
    pub(crate) fn of_key(key: &Sha256) -> Self {
        Self::Certificate(first_bytes(key))
    }
}

/// Shows the id by which the CLI lists the credential.
impl fmt::Display for Credential {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Certificate(id) => write!(f, "certificate {id:016x}"),
            Self::Token(id, _) => write!(f, "token {id:016x}"),
        }
    }
}

/// What the store knows about a sender's right to the keyspace for which its request counts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Standing {
    /// The sender has a verified certificate or token.
    Verified,
    /// The keyspace is open, and the sender has neither. It counts as a client, unless its login fails.
    #[default]
    Anonymous,
    /// The sender has only named the keyspace.
    Stranger,
}

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Sender {
    pub(crate) standing: Standing,
    pub(crate) credential: Option<Credential>,
    pub(crate) address: Option<IpAddr>,
    /// The keyspace for which a refused request counts, although it is not billed to that keyspace.
    pub(crate) subject: Option<GroupId>,
    /// The cause of a refusal, if the response conceals it.
    pub(crate) cause: Option<FailureCause>,
}

impl Sender {
    /// Returns the sender as its connection identifies it.
    pub(crate) fn of(extensions: &Extensions) -> Self {
        let Some(connection) = extensions.get::<ConnectionInfo>() else { return Self::default() };
        let is_verified = connection.certificate.is_some() || connection.is_own_user;
        Self {
            standing: if is_verified { Standing::Verified } else { Standing::Anonymous },
            credential: connection.bound_credential().map(|it| Credential::of_key(&it.key)),
            address: connection.remote.map(|remote| remote.ip().to_canonical()),
            ..Self::default()
        }
    }
}
