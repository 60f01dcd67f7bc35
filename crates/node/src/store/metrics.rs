//! A store's metrics for a Prometheus registry.

use std::fmt;

use pontoon_flow::Class;
use pontoon_measure::Times;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;
use prometheus_client::registry::Registry;

use super::Store;
use crate::node::Node;
use crate::peers::liveness::connected_peers;

/// The histograms' bucket bounds, as powers of two in microseconds: 64 µs to 17 s.
const BUCKETS: std::ops::RangeInclusive<u32> = 6..=24;

impl Store {
    /// Adds this store's metrics to `registry`, with the prefix `pontoon_`. They are computed at each scrape. The
    /// registry keeps the data directory locked until it is dropped.
    pub fn register_metrics(&self, registry: &mut Registry) {
        registry.sub_registry_with_prefix("pontoon").register_collector(Box::new(Metrics(self.node.clone())));
    }
}

#[derive(Debug)]
struct Metrics(Node);

impl Collector for Metrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let (node, groups) = (&self.0, self.0.groups());
        let leaderless = groups.iter().filter(|group| node.lacks_leader(**group)).count();
        let problems = node.problems().borrow().len() + node.stopped_replicas().borrow().len();
        let unapplied = groups
            .iter()
            .filter_map(|group| node.progress(*group))
            .map(|(commit, applied)| commit.0 - applied.0);
        let gauges = [
            ("replicas", "Open replicas, including that of the registry", groups.len()),
            ("groups_led", "Groups that this store leads", node.groups_led()),
            ("groups_without_leader", "Groups without a leader for three election timeouts", leaderless),
            ("replica_problems", "Replicas that have failed, were removed, or refuse a peer", problems),
            ("replicas_differ", "Groups whose replicas had different hashes", node.diverged_groups().len()),
            (
                "unapplied_entries",
                "Committed entries that are not applied yet",
                unapplied.sum::<u64>() as usize,
            ),
            ("peers_connected", "Other stores that this one is connected to", connected_peers(node).len()),
            ("proposals_in_flight", "Proposals that wait for their outcome", node.load().proposals),
            ("store_failed", "1 if the log or a thread has failed", node.failed().is_some().into()),
        ];
        for (name, help, value) in gauges {
            encoder.encode_descriptor(name, help, None, MetricType::Gauge)?.encode_gauge(&(value as i64))?;
        }
        let help = "Changes of leaders and members in all groups";
        let mut changes = encoder.encode_descriptor("leadership_changes", help, None, MetricType::Counter)?;
        changes.encode_counter::<NoLabelSet, _, u64>(&node.leadership_changes(), None)?;
        histogram(
            &mut encoder,
            "proposal_seconds",
            "Latency of proposals",
            &node.proposal_times(Class::Regular),
        )?;
        histogram(&mut encoder, "apply_seconds", "Duration of applying one batch", &node.apply_times())?;
        histogram(&mut encoder, "log_sync_seconds", "Duration of the log's syncs", &node.log().sync_times())
    }
}

fn histogram(encoder: &mut DescriptorEncoder<'_>, name: &str, help: &str, times: &Times) -> fmt::Result {
    let mut before = 0;
    let bucket = |doubling| {
        let below = times.below(doubling);
        ((1_u64 << doubling) as f64 / 1e6, below - std::mem::replace(&mut before, below))
    };
    let mut buckets: Vec<_> = BUCKETS.map(bucket).collect();
    buckets.push((f64::INFINITY, times.count() - before));
    let mut encoder = encoder.encode_descriptor(name, help, None, MetricType::Histogram)?;
    encoder.encode_histogram::<NoLabelSet>(times.total().as_secs_f64(), times.count(), &buckets, None)
}
