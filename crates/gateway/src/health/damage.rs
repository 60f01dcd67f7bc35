//! Metrics of damaged data and of the scrub.

use std::fmt::Error;

use pontoon_kv::Engine;
use pontoon_node::Node;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric as _};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;

#[derive(Debug)]
pub(super) struct DamageMetrics {
    pub(super) node: Node,
    pub(super) engine: Engine,
}

impl Collector for DamageMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), Error> {
        let damage = self.engine.damage();
        let help = "Damaged pages, records and files that this store has found";
        ConstCounter::new(damage.found() + self.node.log_damage_found())
            .encode(encoder.encode_descriptor("damage_found", help, None, MetricType::Counter)?)?;
        let scrub_age = damage.last_scrub().map_or(f64::NAN, |pass| pass.ended.elapsed().as_secs_f64());
        for (name, help, value) in [
            (
                "groups_damaged",
                "Groups whose state on this store is damaged and not repaired yet",
                damage.states().len() as f64,
            ),
            ("scrub_age_seconds", "Time since the last complete scrub; NaN before the first one", scrub_age),
        ] {
            ConstGauge::new(value).encode(encoder.encode_descriptor(
                name,
                help,
                None,
                MetricType::Gauge,
            )?)?;
        }
        Ok(())
    }
}
