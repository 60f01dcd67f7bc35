//! Process-wide metrics of the admission pools.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed};

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric as _};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;

pub(crate) static REQUESTS: PoolStats = PoolStats::new("requests");
pub(crate) static RESERVED_REQUESTS: PoolStats = PoolStats::new("reserved_requests");
pub(super) static CONNECTIONS: PoolStats = PoolStats::new("connections");
pub(super) static WATCHERS: PoolStats = PoolStats::new("watchers");
pub(super) static REQUEST_BYTES: PoolStats = PoolStats::new("request_bytes");
pub(super) static RESPONSE_BYTES: PoolStats = PoolStats::new("response_bytes");

/// Requests that failed because the client did not complete them in time.
pub(crate) static RECEIVE_TIMEOUTS: AtomicU64 = AtomicU64::new(0);

#[derive(Debug)]
pub(crate) struct PoolStats {
    /// The value of the label `pool`.
    name: &'static str,
    pub(super) used: AtomicUsize,
    pub(super) rejected: AtomicU64,
}

impl PoolStats {
    pub(crate) const fn new(name: &'static str) -> Self {
        Self { name, used: AtomicUsize::new(0), rejected: AtomicU64::new(0) }
    }
}

/// Exports the statistics of all admission control pools as metrics.
#[derive(Debug)]
pub(crate) struct AdmissionMetrics;

impl Collector for AdmissionMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), std::fmt::Error> {
        let pools = [&REQUESTS, &RESERVED_REQUESTS, &REQUEST_BYTES, &RESPONSE_BYTES, &CONNECTIONS, &WATCHERS];
        let help = "Request slots, bytes, connections or watchers that clients hold in an admission pool";
        let mut family = encoder.encode_descriptor("admission_used", help, None, MetricType::Gauge)?;
        for pool in pools {
            let used = ConstGauge::new(pool.used.load(Relaxed) as f64);
            used.encode(family.encode_family(&[("pool", pool.name)])?)?;
        }
        let help = "Requests rejected, or streams reset, because a connection or keyspace exceeded its share of a pool";
        let mut family = encoder.encode_descriptor("admission_rejected", help, None, MetricType::Counter)?;
        for pool in pools {
            let rejected = ConstCounter::new(pool.rejected.load(Relaxed));
            rejected.encode(family.encode_family(&[("pool", pool.name)])?)?;
        }
        let help = "Requests that their clients did not complete within the receive timeout";
        let timeouts = ConstCounter::new(RECEIVE_TIMEOUTS.load(Relaxed));
        timeouts.encode(encoder.encode_descriptor("receive_timeouts", help, None, MetricType::Counter)?)
    }
}

#[cfg(test)]
mod tests {
    use prometheus_client::registry::Registry;

    use super::*;

    #[test]
    fn metrics_have_their_documented_names() {
        let mut registry = Registry::with_prefix("pontoon");
        registry.register_collector(Box::new(AdmissionMetrics));
        let mut page = String::new();
        prometheus_client::encoding::text::encode(&mut page, &registry).unwrap();
        for name in [
            "pontoon_admission_used{pool=\"request_bytes\"} ",
            "pontoon_admission_rejected_total{pool=\"reserved_requests\"} ",
            "pontoon_receive_timeouts_total ",
        ] {
            assert!(page.contains(name), "{page}");
        }
    }
}
