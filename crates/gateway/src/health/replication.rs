//! Counts of the keyspaces that lack replicas, lack a quorum, or depend on one zone.

use pontoon_cluster::StoreHandle;
use pontoon_cluster::observed;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric as _};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::gauge::ConstGauge;

/// Exports replication metrics for the whole cluster. A replica counts as live if this store can reach its
/// store.
#[derive(Debug)]
pub(super) struct ReplicationMetrics {
    pub(super) store: StoreHandle,
}

impl Collector for ReplicationMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), std::fmt::Error> {
        let registry = self.store.registry();
        let found = registry.replication(&observed(&self.store.node).alive);
        for (name, help, sample) in [
            (
                "keyspaces_under_replicated",
                "Keyspaces and logs with fewer live replicas than wanted",
                found.under_replicated,
            ),
            (
                "keyspaces_unavailable",
                "Keyspaces and logs without a quorum of live replicas",
                found.unavailable,
            ),
            (
                "keyspaces_zone_dependent",
                "Keyspaces and logs that the loss of one zone would stop",
                found.zone_dependent,
            ),
        ] {
            let gauge = ConstGauge::new(sample.unwrap_or_default().count as f64);
            gauge.encode(encoder.encode_descriptor(name, help, None, MetricType::Gauge)?)?;
        }
        Ok(())
    }
}
