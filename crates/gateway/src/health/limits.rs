//! Metrics of the keyspaces and logs that have their own limits, labelled by name. Others get no series here.

use std::fmt::Error;

use pontoon_cluster::StoreHandle;
use pontoon_kv::{Keyspace, Limited, Tenant};
use pontoon_proto::v1::KeyspaceLimits;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric as _};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;

#[derive(Debug)]
pub(super) struct LimitMetrics {
    pub(super) store: StoreHandle,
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
fn usage(keyspace: &Keyspace) -> Vec<(&'static str, u64)> {
    vec![
        ("storage_bytes", keyspace.size_bytes()),
        ("watches", keyspace.watch_count() as u64),
        ("leases", keyspace.lease_count() as u64),
        ("connections", keyspace.connection_count() as u64),
    ]
}

impl Collector for LimitMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), Error> {
        let registry = self.store.registry();
        let limited = |tenant: &dyn Tenant| {
            let limited = tenant.limited().filter(|it| *it.limits() != KeyspaceLimits::default())?;
            Some((registry.group(tenant.group())?.name.clone(), limited))
        };
        let keyspaces =
            self.store.engine.keyspaces().into_iter().filter_map(|it| Some((limited(&*it)?, usage(&it))));
        let logs = self.store.directory.logs().into_iter();
        let logs = logs.filter_map(|it| Some((limited(&*it)?, vec![("storage_bytes", it.used_bytes())])));
        let found: Vec<_> = keyspaces.chain(logs).collect();
        let help = "Limits of the keyspaces that have their own limits";
        let mut family = encoder.encode_descriptor("keyspace_limit", help, None, MetricType::Gauge)?;
        for ((name, limited), _) in &found {
            for (what, limit) in limits(limited) {
                let labels = [("keyspace", name.as_str()), ("of", what)];
                ConstGauge::new(limit as f64).encode(family.encode_family(&labels)?)?;
            }
        }
        let help = "Resource usage on this store of the keyspaces that have their own limits";
        let mut family = encoder.encode_descriptor("keyspace_use", help, None, MetricType::Gauge)?;
        for ((name, _), usage) in &found {
            for &(what, usage) in usage {
                let labels = [("keyspace", name.as_str()), ("of", what)];
                ConstGauge::new(usage as f64).encode(family.encode_family(&labels)?)?;
            }
        }
        let help = "Requests rejected by a keyspace's rate limits or quotas";
        let mut family = encoder.encode_descriptor("keyspace_refused", help, None, MetricType::Counter)?;
        for ((name, limited), _) in &found {
            let labels = [("keyspace", name.as_str())];
            ConstCounter::new(limited.refused()).encode(family.encode_family(&labels)?)?;
        }
        Ok(())
    }
}
