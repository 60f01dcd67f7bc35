//! Metrics of the keyspaces that have their own limits, labelled by keyspace. Other keyspaces get no series here.

use std::fmt::Error;
use std::sync::Arc;

use pontoon_kv::{Engine, Keyspace, Limited, Tenant as _};
use pontoon_node::meta::Registry;
use pontoon_proto::v1::KeyspaceLimits;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric as _};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use tokio::sync::watch;

#[derive(Debug)]
pub(super) struct LimitMetrics {
    pub(super) engine: Engine,
    /// The source of the keyspaces' names.
    pub(super) registry: watch::Receiver<Arc<Registry>>,
}

/// The limits of a keyspace that are set, by name.
fn limits(limited: &Limited) -> impl Iterator<Item = (&'static str, u64)> {
    let limits = limited.limits();
    let all = [
        ("storage_bytes", limits.storage_bytes),
        ("requests_per_second", limits.requests_per_second),
        ("bytes_per_second", limits.bytes_per_second),
        ("list_bytes", limits.list_bytes),
        ("watches", limits.watches),
        ("leases", limits.leases),
        ("connections", limits.connections),
    ];
    all.into_iter().filter_map(|(name, limit)| Some((name, limit?)))
}

/// Returns a keyspace's current usage of the resources that have a quota, as opposed to a rate limit.
fn usage(keyspace: &Keyspace) -> [(&'static str, u64); 4] {
    [
        ("storage_bytes", keyspace.size_bytes()),
        ("watches", keyspace.watch_count() as u64),
        ("leases", keyspace.lease_count() as u64),
        ("connections", keyspace.connection_count() as u64),
    ]
}

impl Collector for LimitMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), Error> {
        let registry = Arc::clone(&self.registry.borrow());
        let name = |keyspace: &Keyspace| Some(registry.group(keyspace.group())?.name.clone());
        let found: Vec<_> = self
            .engine
            .keyspaces()
            .into_iter()
            .filter_map(|keyspace| Some((name(&keyspace)?, keyspace.limited()?, keyspace)))
            .filter(|(_, limited, _)| *limited.limits() != KeyspaceLimits::default())
            .collect();
        let help = "Limits of the keyspaces that have their own limits";
        let mut family = encoder.encode_descriptor("keyspace_limit", help, None, MetricType::Gauge)?;
        for (name, limited, _) in &found {
            for (what, limit) in limits(limited) {
                let labels = [("keyspace", name.as_str()), ("of", what)];
                ConstGauge::new(limit as f64).encode(family.encode_family(&labels)?)?;
            }
        }
        let help = "Resource usage on this store of the keyspaces that have their own limits";
        let mut family = encoder.encode_descriptor("keyspace_use", help, None, MetricType::Gauge)?;
        for (name, _, keyspace) in &found {
            for (what, usage) in usage(keyspace) {
                let labels = [("keyspace", name.as_str()), ("of", what)];
                ConstGauge::new(usage as f64).encode(family.encode_family(&labels)?)?;
            }
        }
        let help = "Requests rejected by a keyspace's rate limits or quotas";
        let mut family = encoder.encode_descriptor("keyspace_refused", help, None, MetricType::Counter)?;
        for (name, limited, _) in &found {
            let labels = [("keyspace", name.as_str())];
            ConstCounter::new(limited.refused()).encode(family.encode_family(&labels)?)?;
        }
        Ok(())
    }
}
