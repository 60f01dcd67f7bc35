//! A keyspace's limits as the limits form reads and writes them.

use std::collections::BTreeMap;

use pontoon_proto::v1::{KeyspaceLimits, ServiceClass};
use pontoon_registry::numeric_limits;
use serde::{Deserialize, Serialize};

/// A keyspace's limits in JSON. In a response, `null` means that the limit is not set. In a request, an
/// absent field stays unchanged and 0 removes the limit.
#[derive(Clone, Default, Deserialize, Serialize)]
#[serde(try_from = "Fields", into = "Fields")]
pub(super) struct Configured(pub(super) KeyspaceLimits);

#[derive(Deserialize, Serialize)]
struct Fields {
    #[serde(flatten)]
    numbers: BTreeMap<String, Option<u64>>,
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

impl From<Configured> for Fields {
    fn from(Configured(mut limits): Configured) -> Self {
        let numbers = numeric_limits(&mut limits).map(|(name, limit)| (name.to_owned(), *limit)).into();
        Self { numbers, class: Some(limits.class().into()), record_authors: limits.record_authors }
    }
}

impl TryFrom<Fields> for Configured {
    type Error = String;

    fn try_from(Fields { mut numbers, class, record_authors }: Fields) -> Result<Self, String> {
        let class = class.map(|class| match class {
            Class::Gold => ServiceClass::Gold.into(),
            Class::Standard => ServiceClass::Standard.into(),
            Class::Background => ServiceClass::Background.into(),
        });
        let mut limits = KeyspaceLimits { class, record_authors, ..KeyspaceLimits::default() };
        for (name, limit) in numeric_limits(&mut limits) {
            *limit = numbers.remove(name).flatten();
        }
        let Some(unknown) = numbers.keys().next() else { return Ok(Self(limits)) };
        let known = numeric_limits(&mut limits).map(|(name, _)| name).join(", ");
        Err(format!("unknown field `{unknown}`, expected one of {known}, class, record_authors"))
    }
}
