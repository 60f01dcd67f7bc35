//! The accounts of all tenants. They are a page of their own, because a store may have thousands of them.

use std::fmt::Error;

use pontoon_cluster::StoreHandle;
use pontoon_proto::v1::TenantCost;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric as _};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;

use crate::tenancy::costs::Reader;

/// A metric's name, its help, and its value.
type Metric = (&'static str, &'static str, fn(&TenantCost) -> f64);

const COUNTERS: [Metric; 6] = [
    ("tenant_cpu_seconds", "Estimated CPU time that this store has spent on the tenant", |it| {
        it.cpu_us as f64 / 1e6
    }),
    ("tenant_calls", "Calls of the tenant's clients that have dialled this store", |it| it.calls as f64),
    ("tenant_received_bytes", "Bytes of those calls' requests", |it| it.received_bytes as f64),
    ("tenant_sent_bytes", "Bytes of those calls' responses", |it| it.sent_bytes as f64),
    ("tenant_replicated_bytes", "Bytes of the commands that this store has applied", |it| {
        it.replicated_bytes as f64
    }),
    ("tenant_watch_events", "Events that this store has sent to watchers", |it| it.watch_events as f64),
];
const GAUGES: [Metric; 2] = [
    ("tenant_connections", "Open connections of the tenant's clients", |it| it.connections as f64),
    ("tenant_stored_bytes", "Logical size of this store's replicas, with their history", |it| {
        it.stored_bytes as f64
    }),
];

#[derive(Debug)]
pub(super) struct TenantMetrics {
    pub(super) store: StoreHandle,
}

impl Collector for TenantMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), Error> {
        let registry = self.store.registry();
        let tenants = Reader::new(&self.store.engine, &self.store.directory, &registry).totals();
        for (metrics, is_counter) in [(&COUNTERS[..], true), (&GAUGES, false)] {
            for (name, help, value) in metrics {
                let kind = if is_counter { MetricType::Counter } else { MetricType::Gauge };
                let mut family = encoder.encode_descriptor(name, help, None, kind)?;
                for cost in &tenants {
                    // A deleted tenant and a later one of the same name must not share a series.
                    let labels = [("tenant", &cost.tenant), ("id", &format!("{:016x}", cost.tenant_id))]
                        .map(|(name, value)| (name, value.clone()));
                    let series = family.encode_family(&labels)?;
                    match is_counter {
                        true => ConstCounter::new(value(cost)).encode(series)?,
                        false => ConstGauge::new(value(cost)).encode(series)?,
                    }
                }
            }
        }
        Ok(())
    }
}
