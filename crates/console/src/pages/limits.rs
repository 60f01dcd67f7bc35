//! A keyspace's limits as the limits form reads and writes them.

use pontoon_proto::v1::{KeyspaceLimits, ServiceClass};
use serde::{Deserialize, Serialize};

/// A keyspace's limits in JSON. In a response, `null` means that the limit is not set. In a request, an
/// absent field stays unchanged and 0 removes the limit.
#[derive(Default, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Configured {
    storage_bytes: Option<u64>,
    requests_per_second: Option<u64>,
    requests_burst: Option<u64>,
    bytes_per_second: Option<u64>,
    bytes_burst: Option<u64>,
    list_bytes: Option<u64>,
    watches: Option<u64>,
    leases: Option<u64>,
    connections: Option<u64>,
    class: Option<Class>,
    record_authors: Option<bool>,
}

#[derive(Clone, Copy, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Class {
    Gold,
    Standard,
    Background,
}

impl From<ServiceClass> for Class {
    fn from(class: ServiceClass) -> Self {
        match class {
            ServiceClass::Gold => Self::Gold,
            ServiceClass::Background => Self::Background,
            ServiceClass::Standard | ServiceClass::Unspecified => Self::Standard,
        }
    }
}

impl From<KeyspaceLimits> for Configured {
    fn from(limits: KeyspaceLimits) -> Self {
        Self {
            storage_bytes: limits.storage_bytes,
            requests_per_second: limits.requests_per_second,
            requests_burst: limits.requests_burst,
            bytes_per_second: limits.bytes_per_second,
            bytes_burst: limits.bytes_burst,
            list_bytes: limits.list_bytes,
            watches: limits.watches,
            leases: limits.leases,
            connections: limits.connections,
            class: Some(limits.class().into()),
            record_authors: limits.record_authors,
        }
    }
}

impl From<Configured> for KeyspaceLimits {
    fn from(limits: Configured) -> Self {
        Self {
            storage_bytes: limits.storage_bytes,
            requests_per_second: limits.requests_per_second,
            requests_burst: limits.requests_burst,
            bytes_per_second: limits.bytes_per_second,
            bytes_burst: limits.bytes_burst,
            list_bytes: limits.list_bytes,
            watches: limits.watches,
            leases: limits.leases,
            connections: limits.connections,
            class: limits.class.map(|class| match class {
                Class::Gold => ServiceClass::Gold.into(),
                Class::Standard => ServiceClass::Standard.into(),
                Class::Background => ServiceClass::Background.into(),
            }),
            record_authors: limits.record_authors,
        }
    }
}
