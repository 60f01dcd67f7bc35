//! Adds up the stores' parts of each tenant's account. `top`, `status`, `explain` and the console all read the result.

use std::collections::BTreeMap;
use std::fmt;

use pontoon_proto::v1::HealthResponse;
use serde::Serialize;

use super::facts::{counted, size};

/// The current cost of a keyspace with its shards, or of a log, to the whole cluster.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct TenantRates {
    /// The name of the keyspace or log.
    pub tenant: String,
    /// The estimated CPU time, in cores.
    pub cpu_cores: f64,
    /// Its share of the stores' CPU time, from 0 to 1; `None` for an owner, who may not see the whole.
    pub cpu_share: Option<f64>,
    /// The calls of its clients.
    pub calls_per_second: f64,
    /// The bytes of their requests.
    pub received_bytes_per_second: f64,
    /// The bytes of their responses.
    pub sent_bytes_per_second: f64,
    /// The bytes of its commands, on all replicas.
    pub replicated_bytes_per_second: f64,
    /// The events for its watchers.
    pub watch_events_per_second: f64,
    /// Its open connections.
    pub connections: u64,
    /// The logical size of all its replicas.
    pub stored_bytes: u64,
}

impl TenantRates {
    /// Formats the CPU time as a percentage of one core.
    #[must_use]
    pub fn cpu(&self) -> String {
        let percent = self.cpu_cores * 100.0;
        format!("{percent:.*} %", usize::from(percent < 10.0))
    }
}

impl fmt::Display for TenantRates {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [received, sent, replicated] =
            [self.received_bytes_per_second, self.sent_bytes_per_second, self.replicated_bytes_per_second]
                .map(|rate| size(rate as u64));
        write!(
            f,
            "{} of a core, {}, {} stored; each second {:.0} calls, {:.0} events, {received} received, {sent} sent, {replicated} replicated",
            self.cpu(),
            counted(self.connections, "connection"),
            size(self.stored_bytes),
            self.calls_per_second,
            self.watch_events_per_second
        )
    }
}

/// Returns the tenants that the stores have reported, the most expensive first.
#[must_use]
pub fn tenant_rates(health: &HealthResponse) -> Vec<TenantRates> {
    let (mut tenants, mut all_cores) = (BTreeMap::<_, TenantRates>::new(), 0.0);
    for costs in health.reports.iter().filter_map(|report| report.costs.as_ref()) {
        let rate = |count: u64| count as f64 * 1000.0 / costs.window_ms.max(1000) as f64;
        all_cores += rate(costs.cpu_us) / 1e6;
        for part in &costs.tenants {
            let sum = tenants.entry(part.tenant_id).or_default();
            sum.tenant.clone_from(&part.tenant);
            sum.cpu_cores += rate(part.cpu_us) / 1e6;
            sum.calls_per_second += rate(part.calls);
            sum.received_bytes_per_second += rate(part.received_bytes);
            sum.sent_bytes_per_second += rate(part.sent_bytes);
            sum.replicated_bytes_per_second += rate(part.replicated_bytes);
            sum.watch_events_per_second += rate(part.watch_events);
            sum.connections += part.connections;
            sum.stored_bytes += part.stored_bytes;
        }
    }
    let with_share = |it: TenantRates| TenantRates {
        cpu_share: (all_cores > 0.0).then(|| (it.cpu_cores / all_cores).min(1.0)),
        ..it
    };
    let mut tenants: Vec<_> = tenants.into_values().map(with_share).collect();
    tenants.sort_by(|a, b| b.cpu_cores.total_cmp(&a.cpu_cores));
    tenants
}
