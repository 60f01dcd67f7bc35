//! Metrics of the requests that fail, by cause.

use std::fmt::Error;
use std::sync::Arc;

use pontoon_cluster::StoreHandle;
use pontoon_common::diagnosis::locked_out_clients;
use pontoon_proto::v1::{HealthResponse, StoreHealth};
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric as _};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;

use crate::telemetry::outcomes::{Outcomes, is_about_access};

/// Only this many keyspaces, those with the most failures, get series of their own.
const KEYSPACES_MAX: usize = 20;

#[derive(Debug)]
pub(super) struct FailureMetrics {
    pub(super) outcomes: Arc<Outcomes>,
    pub(super) store: StoreHandle,
}

impl Collector for FailureMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), Error> {
        let help = "Requests and TLS handshakes of this store's clients that failed";
        let mut family = encoder.encode_descriptor("request_failures", help, None, MetricType::Counter)?;
        for (cause, count, _) in self.outcomes.failures() {
            ConstCounter::new(count).encode(family.encode_family(&[("cause", cause.name())])?)?;
        }
        let help =
            "Requests and TLS handshakes that were refused because their callers were not authenticated";
        let mut family =
            encoder.encode_descriptor("unauthenticated_failures", help, None, MetricType::Counter)?;
        for (cause, _, count) in self.outcomes.failures().filter(|(cause, ..)| is_about_access(*cause)) {
            ConstCounter::new(count).encode(family.encode_family(&[("cause", cause.name())])?)?;
        }
        let registry = self.store.registry();
        let name_of =
            |group| Some(registry.group(group).filter(|record| record.retired.is_none())?.name.clone());
        let reports =
            vec![StoreHealth { clients: self.outcomes.clients(None, name_of), ..StoreHealth::default() }];
        let locked_out = locked_out_clients(&HealthResponse { reports, ..HealthResponse::default() });
        let help =
            "The clients of a keyspace whose credentials this store keeps refusing, for up to 20 keyspaces";
        let mut family =
            encoder.encode_descriptor("keyspace_locked_out_clients", help, None, MetricType::Gauge)?;
        for (keyspace, clients) in locked_out.iter().take(KEYSPACES_MAX) {
            ConstGauge::new(*clients).encode(family.encode_family(&[("keyspace", keyspace.as_str())])?)?;
        }
        let help = "The share of a keyspace's requests that failed in the last 20 s, for the 20 keyspaces with the most failures";
        let mut family =
            encoder.encode_descriptor("keyspace_failure_ratio", help, None, MetricType::Gauge)?;
        for keyspace in self.outcomes.failing(KEYSPACES_MAX) {
            let name = registry.group(keyspace).map(|group| &group.name);
            let Some(traffic) = name.and_then(|name| self.outcomes.traffic(keyspace, name, false)) else {
                continue;
            };
            for failure in &traffic.failures {
                let labels = [("keyspace", traffic.keyspace.as_str()), ("cause", failure.cause.as_str())];
                ConstGauge::new(failure.count as f64 / traffic.requests as f64)
                    .encode(family.encode_family(&labels)?)?;
            }
        }
        Ok(())
    }
}
