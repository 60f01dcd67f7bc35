//! The cause of a failed request. The code that creates an error sets it, and it travels in the status's metadata.

use crate::metadata::CAUSE;
use tonic::metadata::MetadataValue;
use tonic::{Code, Status};

/// The reason why a request failed. Errors that are part of etcd's API, such as a compacted revision, are not failures.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum FailureCause {
    /// The keyspace's limit on requests or bytes per second.
    RateLimit,
    /// The keyspace's limit on watchers, leases, connections or the size of a response.
    KeyspaceLimit,
    /// The keyspace's storage quota, or the alarm NOSPACE.
    Quota,
    /// The request or its response exceeds a limit of the store.
    TooLarge,
    /// A wrong password, or a missing, expired or revoked token.
    Login,
    /// The caller lacks a permission, or may not use the keyspace.
    Denied,
    /// A client certificate that was missing or refused in the TLS handshake, or revoked later.
    Certificate,
    /// The client refused the store's certificate in the TLS handshake.
    StoreCertificate,
    /// The store shed the request, because a shared pool or queue was full.
    Overload,
    /// No store with free disk space leads the keyspace.
    DiskFull,
    /// The keyspace had no leader, or its leader changed.
    NoLeader,
    /// The store's timeout expired, or a client's deadline of at least a second.
    Timeout,
    /// The keyspace's replica or store could not be used.
    Unavailable,
    /// An error of the store, or damaged data.
    Internal,
    /// The client's deadline expired after less than a second.
    Deadline,
    /// The client spoke plaintext to a TLS listener.
    Plaintext,
    /// A TLS handshake failed for another reason, such as its versions, or a protocol that is neither TLS nor HTTP.
    Handshake,
}

impl FailureCause {
    /// All causes, in the order of their discriminants.
    pub const ALL: &'static [Self] = &[
        Self::RateLimit,
        Self::KeyspaceLimit,
        Self::Quota,
        Self::TooLarge,
        Self::Login,
        Self::Denied,
        Self::Certificate,
        Self::StoreCertificate,
        Self::Overload,
        Self::DiskFull,
        Self::NoLeader,
        Self::Timeout,
        Self::Unavailable,
        Self::Internal,
        Self::Deadline,
        Self::Plaintext,
        Self::Handshake,
    ];

    /// Returns the cause's name in health reports and metrics.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::RateLimit => "rate-limit",
            Self::KeyspaceLimit => "keyspace-limit",
            Self::Quota => "quota",
            Self::TooLarge => "too-large",
            Self::Login => "login",
            Self::Denied => "denied",
            Self::Certificate => "certificate",
            Self::StoreCertificate => "store-certificate",
            Self::Overload => "overload",
            Self::DiskFull => "disk-full",
            Self::NoLeader => "no-leader",
            Self::Timeout => "timeout",
            Self::Unavailable => "unavailable",
            Self::Internal => "internal",
            Self::Deadline => "deadline",
            Self::Plaintext => "plaintext",
            Self::Handshake => "handshake",
        }
    }

    /// Parses a cause's name. The unknown cause of a newer store counts as [`Self::Unavailable`].
    #[must_use]
    pub fn named(name: &str) -> Self {
        Self::ALL.iter().copied().find(|cause| cause.name() == name).unwrap_or(Self::Unavailable)
    }

    /// Records this cause in a status.
    #[must_use]
    pub fn mark(self, mut status: Status) -> Status {
        status.metadata_mut().insert(CAUSE, MetadataValue::from_static(self.name()));
        status
    }

    /// Returns the cause that a status records, or else the one that its code implies. Returns `None` for success, for an error
    /// that is part of etcd's API, and for a malformed request, which gRPC reports as INTERNAL.
    #[must_use]
    pub fn of(status: &Status) -> Option<Self> {
        let marked = status.metadata().get(CAUSE).and_then(|name| name.to_str().ok());
        marked.map(Self::named).or_else(|| match status.code() {
            Code::ResourceExhausted => Some(Self::Overload),
            Code::Unauthenticated => Some(Self::Login),
            Code::PermissionDenied => Some(Self::Denied),
            Code::DeadlineExceeded => Some(Self::Timeout),
            Code::Unavailable => Some(Self::Unavailable),
            Code::DataLoss => Some(Self::Internal),
            _ => None,
        })
    }
}
