//! Collects the metrics of a store's pools and limiters.

use pontoon_kv::Engine;
use pontoon_node::Node;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::DescriptorEncoder;

use crate::admission::metrics::AdmissionMetrics;
use crate::telemetry::latency::RequestTimes;

#[derive(Debug)]
pub(super) struct PoolMetrics(pub(super) Node, pub(super) Engine, pub(super) RequestTimes);

impl Collector for PoolMetrics {
    fn encode(&self, encoder: DescriptorEncoder<'_>) -> Result<(), std::fmt::Error> {
        let Self(node, engine, requests) = self;
        let (pools, rejections) =
            (requests.pools.get().cloned().unwrap_or_default(), node.rejections().collect());
        AdmissionMetrics { pools, of_engine: engine.pools().into(), rejections }.encode(encoder)
    }
}
