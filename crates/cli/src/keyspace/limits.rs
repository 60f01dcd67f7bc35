//! The limits of a keyspace and their usage, for output.

use pontoon_proto::v1::limits_client::LimitsClient;
use pontoon_proto::v1::{GetLimitsRequest, GetLimitsResponse, KeyspaceLimits, KeyspaceUse, ServiceClass};
use pontoon_registry::numeric_limits;
use serde::ser::SerializeMap as _;
use serde::{Serialize, Serializer};

use crate::Global;
use crate::connect::{Retry, ask_any};
use crate::units;

/// The limits of a keyspace; `null` means that the limit is not set.
pub(crate) struct Limits(KeyspaceLimits);

impl From<KeyspaceLimits> for Limits {
    fn from(limits: KeyspaceLimits) -> Self {
        Self(limits)
    }
}

impl Serialize for Limits {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let (mut limits, mut map) = (self.0, serializer.serialize_map(None)?);
        for (name, limit) in numeric_limits(&mut limits) {
            map.serialize_entry(name, limit)?;
        }
        map.serialize_entry("class", self.class())?;
        map.end()
    }
}

/// A keyspace's use of the resources that its limits apply to, on the store that responded.
#[derive(Serialize)]
pub(crate) struct LimitUsage {
    storage_bytes: u64,
    watches: u64,
    leases: u64,
    connections: u64,
    refused: u64,
    requests_per_second: u64,
    bytes_per_second: u64,
}

impl From<KeyspaceUse> for LimitUsage {
    fn from(usage: KeyspaceUse) -> Self {
        let KeyspaceUse {
            storage_bytes,
            watches,
            leases,
            connections,
            refused,
            requests_per_second,
            bytes_per_second,
        } = usage;
        Self { storage_bytes, watches, leases, connections, refused, requests_per_second, bytes_per_second }
    }
}

impl Limits {
    fn class(&self) -> &'static str {
        match self.0.class() {
            ServiceClass::Gold => "gold",
            ServiceClass::Background => "background",
            ServiceClass::Standard | ServiceClass::Unspecified => "standard",
        }
    }

    /// A table row for each limit that is set.
    pub(crate) fn rows(&self, usage: Option<&LimitUsage>) -> Vec<(&'static str, String)> {
        let Self(limits) = self;
        let count = |of: fn(&LimitUsage) -> u64| {
            usage.map(|usage| format!(" ({} now)", of(usage))).unwrap_or_default()
        };
        let burst = |burst: Option<String>| burst.map(|burst| format!(", burst {burst}")).unwrap_or_default();
        let rows = [
            (
                "limit: storage",
                limits.storage_bytes.map(|n| {
                    let now = usage
                        .map(|t| format!(" ({} now)", units::bytes(t.storage_bytes)))
                        .unwrap_or_default();
                    units::bytes(n) + &now
                }),
            ),
            (
                "limit: requests",
                limits
                    .requests_per_second
                    .map(|n| format!("{n}/s{}", burst(limits.requests_burst.map(|n| n.to_string())))),
            ),
            (
                "limit: traffic",
                limits
                    .bytes_per_second
                    .map(|n| format!("{}/s{}", units::bytes(n), burst(limits.bytes_burst.map(units::bytes)))),
            ),
            ("limit: list", limits.list_bytes.map(units::bytes)),
            ("limit: watches", limits.watches.map(|n| format!("{n}{}", count(|t| t.watches)))),
            ("limit: leases", limits.leases.map(|n| format!("{n}{}", count(|t| t.leases)))),
            ("limit: connections", limits.connections.map(|n| format!("{n}{}", count(|t| t.connections)))),
        ];
        let class = Some(self.class()).filter(|class| *class != "standard").map(str::to_owned);
        let rows = [("class", class)].into_iter().chain(rows);
        let mut rows: Vec<_> = rows.filter_map(|(name, limit)| Some((name, limit?))).collect();
        if let Some(usage) = usage.filter(|usage| usage.refused > 0) {
            rows.push(("refused by limits", usage.refused.to_string()));
        }
        rows
    }
}

/// Returns a keyspace's limits and usage.
pub(crate) async fn of(name: &str, global: &Global) -> anyhow::Result<GetLimitsResponse> {
    ask_any(global, Retry::Always, async |channel| {
        let request = GetLimitsRequest { name: name.to_owned() };
        LimitsClient::new(channel).get_limits(request).await
    })
    .await
}
