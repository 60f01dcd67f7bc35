//! `pontoon keyspace limit`, and limits in `create` and `describe`.

use clap::{Args, ValueEnum};
use pontoon_cluster::UsageError;
use pontoon_proto::v1::limits_client::LimitsClient;
use pontoon_proto::v1::{
    CreateWithinRequest, GetLimitsRequest, GetLimitsResponse, Keyspace, KeyspaceLimits, KeyspaceUse,
    ServiceClass, SetLimitsRequest,
};
use serde::Serialize;
use tonic::Code;

use crate::Global;
use crate::connect::{Retry, ask_any};
use crate::output::table;
use crate::units;

/// The limit flags of a keyspace.
#[derive(Args, Clone, Copy, Debug)]
#[command(next_help_heading = "Keyspace limits (`none` removes a limit)")]
pub(crate) struct LimitArgs {
    /// Storage quota for the keys and values of all uncompacted revisions, such as `500MiB`
    #[arg(long, value_name = "SIZE", value_parser = units::limit_size)]
    storage: Option<u64>,
    /// Request rate limit, such as `500/s` or `2k/s`
    #[arg(long, value_name = "N/s", value_parser = units::limit_rate)]
    requests: Option<u64>,
    /// Burst size of the request rate limit [default: one second's worth]
    #[arg(long, value_name = "N", value_parser = units::limit_number)]
    requests_burst: Option<u64>,
    /// Bandwidth limit for requests and responses, such as `10MiB/s`
    #[arg(long, value_name = "SIZE/s", value_parser = units::limit_size_rate)]
    traffic: Option<u64>,
    /// Burst size of the bandwidth limit [default: one second's worth]
    #[arg(long, value_name = "SIZE", value_parser = units::limit_size)]
    traffic_burst: Option<u64>,
    /// Maximum response size, such as `16MiB`
    #[arg(long, value_name = "SIZE", value_parser = units::limit_size)]
    list: Option<u64>,
    /// Maximum number of watchers
    #[arg(long, value_name = "N", value_parser = units::limit_number)]
    watches: Option<u64>,
    /// Maximum number of leases
    #[arg(long, value_name = "N", value_parser = units::limit_number)]
    leases: Option<u64>,
    /// Maximum number of client connections
    #[arg(long, value_name = "N", value_parser = units::limit_number)]
    connections: Option<u64>,
    /// Service class, which sets the weight in fair queueing: `gold`, `standard` or `background`
    #[arg(long, value_name = "CLASS", value_enum, hide_possible_values = true)]
    class: Option<Class>,
    /// Record the identity and time of each write, for `pontoon history`; `=false` stops that
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    #[arg(hide_possible_values = true)]
    record_authors: Option<bool>,
}

/// A service class.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Class {
    Gold,
    Standard,
    Background,
}

impl From<LimitArgs> for KeyspaceLimits {
    fn from(args: LimitArgs) -> Self {
        Self {
            storage_bytes: args.storage,
            requests_per_second: args.requests,
            requests_burst: args.requests_burst,
            bytes_per_second: args.traffic,
            bytes_burst: args.traffic_burst,
            list_bytes: args.list,
            watches: args.watches,
            leases: args.leases,
            connections: args.connections,
            record_authors: args.record_authors,
            class: args.class.map(|class| match class {
                Class::Gold => ServiceClass::Gold.into(),
                Class::Standard => ServiceClass::Standard.into(),
                Class::Background => ServiceClass::Background.into(),
            }),
        }
    }
}

impl LimitArgs {
    /// Whether no limit flag is set.
    pub(crate) fn are_none(self) -> bool {
        KeyspaceLimits::from(self) == KeyspaceLimits::default()
    }
}

/// The limits of a keyspace; `null` means that the limit is not set.
#[derive(Serialize)]
pub(crate) struct Limits {
    storage_bytes: Option<u64>,
    requests_per_second: Option<u64>,
    requests_burst: Option<u64>,
    bytes_per_second: Option<u64>,
    bytes_burst: Option<u64>,
    list_bytes: Option<u64>,
    watches: Option<u64>,
    leases: Option<u64>,
    connections: Option<u64>,
    /// The keyspace's service class in fair queueing: `gold`, `standard` or `background`.
    class: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    record_authors: Option<bool>,
}

impl From<KeyspaceLimits> for Limits {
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
            record_authors: limits.record_authors,
            class: match limits.class() {
                ServiceClass::Gold => "gold",
                ServiceClass::Background => "background",
                ServiceClass::Standard | ServiceClass::Unspecified => "standard",
            },
        }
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
    /// A table row for each limit that is set.
    pub(crate) fn rows(&self, usage: Option<&LimitUsage>) -> Vec<(&'static str, String)> {
        let count = |of: fn(&LimitUsage) -> u64| {
            usage.map(|usage| format!(" ({} now)", of(usage))).unwrap_or_default()
        };
        let burst = |burst: Option<String>| burst.map(|burst| format!(", burst {burst}")).unwrap_or_default();
        let rows = [
            (
                "limit: storage",
                self.storage_bytes.map(|n| {
                    let now = usage
                        .map(|t| format!(" ({} now)", units::bytes(t.storage_bytes)))
                        .unwrap_or_default();
                    units::bytes(n) + &now
                }),
            ),
            (
                "limit: requests",
                self.requests_per_second
                    .map(|n| format!("{n}/s{}", burst(self.requests_burst.map(|n| n.to_string())))),
            ),
            (
                "limit: traffic",
                self.bytes_per_second
                    .map(|n| format!("{}/s{}", units::bytes(n), burst(self.bytes_burst.map(units::bytes)))),
            ),
            ("limit: list", self.list_bytes.map(units::bytes)),
            ("limit: watches", self.watches.map(|n| format!("{n}{}", count(|t| t.watches)))),
            ("limit: leases", self.leases.map(|n| format!("{n}{}", count(|t| t.leases)))),
            ("limit: connections", self.connections.map(|n| format!("{n}{}", count(|t| t.connections)))),
            ("record authors", self.record_authors.map(|on| on.to_string())),
        ];
        let class = Some(self.class).filter(|class| *class != "standard").map(str::to_owned);
        let rows = [("class", class)].into_iter().chain(rows);
        let mut rows: Vec<_> = rows.filter_map(|(name, limit)| Some((name, limit?))).collect();
        if let Some(usage) = usage.filter(|usage| usage.refused > 0) {
            rows.push(("refused by limits", usage.refused.to_string()));
        }
        rows
    }
}

/// Creates a keyspace with limits.
pub(crate) async fn create(
    name: String,
    replicas: u32,
    args: LimitArgs,
    global: &Global,
) -> anyhow::Result<Keyspace> {
    let request = CreateWithinRequest { name, replicas, limits: Some(args.into()) };
    let answer = ask_any(global, Retry::IfNotConnected, async |channel| {
        LimitsClient::new(channel).create_within(request.clone()).await
    })
    .await?;
    Ok(answer.keyspace.unwrap_or_default())
}

/// Returns a keyspace's limits and usage. Both are empty if the store predates limits.
pub(crate) async fn of(name: &str, global: &Global) -> anyhow::Result<GetLimitsResponse> {
    ask_any(global, Retry::Always, async |channel| {
        let request = GetLimitsRequest { name: name.to_owned() };
        match LimitsClient::new(channel).get_limits(request).await {
            Err(status) if status.code() == Code::Unimplemented => {
                Ok(tonic::Response::new(GetLimitsResponse::default()))
            }
            answer => answer,
        }
    })
    .await
}

/// Changes a keyspace's limits and returns the resulting limits.
pub(crate) async fn set(name: &str, args: LimitArgs, global: &Global) -> anyhow::Result<KeyspaceLimits> {
    let request = SetLimitsRequest { name: name.to_owned(), change: Some(args.into()) };
    let answer = ask_any(global, Retry::Always, async |channel| {
        LimitsClient::new(channel).set_limits(request.clone()).await
    })
    .await?;
    Ok(answer.limits.unwrap_or_default())
}

/// Changes a keyspace's limits and prints the resulting limits.
pub(crate) async fn limit(name: String, args: LimitArgs, global: &Global) -> anyhow::Result<()> {
    #[derive(Serialize)]
    struct Limited {
        name: String,
        limits: Limits,
    }
    if args.are_none() {
        return Err(UsageError::new(format!(
            "no limit to change for {name:?}; give one, such as --requests 500/s; `pontoon keyspace limit --help` lists \
             the flags, and `pontoon keyspace describe {name}` shows the current limits"
        ))
        .into());
    }
    let limits = set(&name, args, global).await?;
    // A store of an earlier release silently ignores `record_authors`, so check that it took effect.
    if args.record_authors == Some(true) && !limits.record_authors() {
        anyhow::bail!("the store is of an earlier version that cannot record authors; upgrade all stores");
    }
    let limited = Limited { name, limits: limits.into() };
    global.output.print(&limited, |limited| {
        let rows = limited.limits.rows(None);
        if rows.is_empty() {
            return format!("keyspace {} has no limits of its own", limited.name);
        }
        table(&["field", "value"], rows.into_iter().map(|(field, value)| [field.to_owned(), value]))
    })
}
