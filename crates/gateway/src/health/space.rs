//! Metrics of the key-value engine's disk use, and of the keyspaces and logs that are closest to their quotas.

use std::fmt::Error;

use pontoon_cluster::StoreHandle;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric as _};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;

/// Only this many keyspaces, those closest to their quotas, get a metric series. That bounds the cardinality.
const FULLEST_MAX: usize = 20;

#[derive(Debug)]
pub(super) struct SpaceMetrics {
    pub(super) store: StoreHandle,
}

impl Collector for SpaceMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), Error> {
        let usage = self.store.engine.disk_usage();
        for (name, help, value) in [
            (
                "state_logical_bytes",
                "Bytes of retained versions and log entries, uncompressed",
                usage.logical_bytes,
            ),
            ("state_physical_bytes", "Bytes of the key-value engine's files", usage.physical_bytes),
            ("state_reclaimable_bytes", "Bytes of garbage in the engine's files", usage.reclaimable_bytes),
            ("state_disk_free_bytes", "Free space of the engine's file system", usage.free_bytes),
            ("state_disk_capacity_bytes", "Size of the engine's file system", usage.capacity_bytes),
            ("state_disk_reserve_bytes", "Free space below which writes are rejected", usage.reserve_bytes),
        ] {
            ConstGauge::new(value as f64).encode(encoder.encode_descriptor(
                name,
                help,
                None,
                MetricType::Gauge,
            )?)?;
        }
        for (name, help, value) in [
            ("state_read_bytes", "Bytes of pages read from the engine's files", usage.read_bytes),
            ("state_written_bytes", "Bytes of pages written to the engine's files", usage.written_bytes),
        ] {
            ConstCounter::new(value).encode(encoder.encode_descriptor(
                name,
                help,
                None,
                MetricType::Counter,
            )?)?;
        }
        let registry = self.store.registry();
        let help = "Fraction of its quota that a keyspace or log uses, for the fullest ones of this store";
        let mut family =
            encoder.encode_descriptor("keyspace_quota_used_ratio", help, None, MetricType::Gauge)?;
        for (group, fraction) in self.store.engine.fullest(&self.store.directory.logs(), FULLEST_MAX) {
            if let Some(record) = registry.group(group) {
                ConstGauge::new(fraction)
                    .encode(family.encode_family(&[("keyspace", record.name.as_str())])?)?;
            }
        }
        Ok(())
    }
}
