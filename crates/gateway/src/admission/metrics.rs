//! The metrics of a store's pools, and of the limiters in `pontoon_node`.

use std::sync::Arc;

use pontoon_kv::{Pool, PoolUsage};
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric as _};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;

use super::Pools;

/// Encodes a family of counters with one label.
fn encode_counters(
    encoder: &mut DescriptorEncoder<'_>,
    name: &str,
    help: &str,
    label: &'static str,
    counters: impl Iterator<Item = (&'static str, u64)>,
) -> Result<(), std::fmt::Error> {
    let mut family = encoder.encode_descriptor(name, help, None, MetricType::Counter)?;
    for (value, count) in counters {
        ConstCounter::new(count).encode(family.encode_family(&[(label, value)])?)?;
    }
    Ok(())
}

/// The pools of one store, and the rejections by each of its node's limiters at one scrape.
#[derive(Debug)]
pub(crate) struct AdmissionMetrics {
    pub(crate) pools: Arc<Pools>,
    pub(crate) of_engine: Vec<Arc<Pool>>,
    pub(crate) rejections: Vec<(&'static str, u64)>,
}

impl Collector for AdmissionMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), std::fmt::Error> {
        let pools =
            self.pools.of_listeners().into_iter().chain(&self.of_engine).chain(&self.pools.of_services);
        let usages: Vec<PoolUsage> = pools.map(|pool| pool.usage()).collect();
        let help = "Slots, bytes, connections or watchers that clients hold in an admission pool";
        let mut family = encoder.encode_descriptor("admission_used", help, None, MetricType::Gauge)?;
        for pool in &usages {
            ConstGauge::new(pool.used as f64).encode(family.encode_family(&[("pool", pool.name)])?)?;
        }
        let help = "Requests rejected, or streams reset, because a connection or keyspace exceeded its share of a pool";
        let rejected = usages.iter().map(|pool| (pool.name, pool.rejected));
        encode_counters(&mut encoder, "admission_rejected", help, "pool", rejected)?;
        let help = "Requests that waited for an admission pool, or continued in smaller steps";
        let delayed = usages.iter().map(|pool| (pool.name, pool.delayed));
        encode_counters(&mut encoder, "admission_delayed", help, "pool", delayed)?;
        let help = "Reads and writes of this store's clients that a limiter of the replication path rejected";
        encode_counters(
            &mut encoder,
            "replication_rejected",
            help,
            "limiter",
            self.rejections.iter().copied(),
        )?;
        let help = "Large responses and streams that were dropped because their clients read too slowly";
        let timeouts = ConstCounter::new(self.pools.response_bytes.usage().timed_out);
        timeouts.encode(encoder.encode_descriptor("send_timeouts", help, None, MetricType::Counter)?)?;
        let help = "Requests that their clients did not complete within the receive timeout";
        let timeouts = ConstCounter::new(self.pools.request_bytes.usage().timed_out);
        timeouts.encode(encoder.encode_descriptor("receive_timeouts", help, None, MetricType::Counter)?)
    }
}

#[cfg(test)]
mod tests {
    use pontoon_flow::tenant_pool::Size;
    use prometheus_client::registry::Registry;

    use super::*;

    #[test]
    fn metrics_have_their_documented_names() {
        let metrics = AdmissionMetrics {
            pools: Arc::default(),
            of_engine: pontoon_kv::pool_usage()
                .iter()
                .map(|pool| Pool::new(pool.name, Size::of(0, 0)))
                .collect(),
            rejections: pontoon_node::internal::overload_rejections().collect(),
        };
        let mut registry = Registry::with_prefix("pontoon");
        registry.register_collector(Box::new(metrics));
        let mut page = String::new();
        prometheus_client::encoding::text::encode(&mut page, &registry).unwrap();
        for name in [
            "pontoon_admission_used{pool=\"request_bytes\"} ",
            "pontoon_admission_rejected_total{pool=\"reserved_requests\"} ",
            "pontoon_admission_delayed_total{pool=\"large_response_bytes\"} ",
            "pontoon_replication_rejected_total{limiter=\"uncommitted_log\"} ",
            "pontoon_receive_timeouts_total ",
            "pontoon_send_timeouts_total ",
        ] {
            assert!(page.contains(name), "{page}");
        }
    }
}
