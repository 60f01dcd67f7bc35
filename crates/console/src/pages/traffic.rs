//! The requests of one keyspace's clients, summed over the stores: the current window, and the last ten minutes.

use std::collections::BTreeMap;

use pontoon_common::diagnosis::Traffic;
use pontoon_proto::v1::{HealthResponse, KeyspaceTraffic, TrafficPoint};
use serde::Serialize;

/// Each series has its oldest value first, and all end now.
#[derive(Serialize)]
pub(super) struct Activity {
    now: Traffic,
    interval_ms: u64,
    /// The served reads and writes per second.
    reads: Vec<f32>,
    writes: Vec<f32>,
    /// The failed requests per second, by each store's most frequent cause in the interval.
    failures: BTreeMap<String, Vec<f32>>,
    /// The highest p99 latency on any store, in microseconds.
    p99: Vec<u32>,
    watchers: Vec<u32>,
    size: Vec<u64>,
}

impl Activity {
    pub(super) fn of(health: &HealthResponse, keyspace_id: u64) -> Self {
        let reports = health.reports.iter().flat_map(|report| &report.traffic);
        let reports: Vec<&KeyspaceTraffic> =
            reports.filter(|traffic| traffic.keyspace_id == keyspace_id).collect();
        let interval_ms = reports.first().map_or(0, |traffic| traffic.history_interval_ms);
        let length = reports.iter().map(|traffic| traffic.history.len()).max().unwrap_or(0);
        // The stores' points for each interval. Their histories end together, but may differ in length.
        let intervals: Vec<Vec<&TrafficPoint>> = (0..length)
            .rev()
            .map(|back| reports.iter().filter_map(|traffic| traffic.history.iter().nth_back(back)).collect())
            .collect();
        let rate = |count: &dyn Fn(&TrafficPoint) -> u32| -> Vec<f32> {
            let sums =
                intervals.iter().map(|points| points.iter().map(|point| count(point) as f32).sum::<f32>());
            sums.map(|sum| sum * 1000.0 / interval_ms.max(1) as f32).collect()
        };
        let mut failures = BTreeMap::new();
        for cause in intervals.iter().flatten().map(|point| &point.cause).filter(|cause| !cause.is_empty()) {
            let of_cause = |point: &TrafficPoint| if point.cause == *cause { point.failures } else { 0 };
            failures.entry(cause.clone()).or_insert_with(|| rate(&of_cause));
        }
        let each = || intervals.iter().map(|points| points.iter());
        Self {
            now: Traffic::of(health, keyspace_id),
            interval_ms,
            reads: rate(&|point| point.reads),
            writes: rate(&|point| point.writes),
            failures,
            p99: each().map(|points| points.map(|point| point.p99_us).max().unwrap_or(0)).collect(),
            watchers: each()
                .map(|points| points.map(|point| point.watchers).fold(0, u32::saturating_add))
                .collect(),
            size: each().map(|points| points.map(|point| point.size_bytes).max().unwrap_or(0)).collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use pontoon_proto::v1::StoreHealth;

    use super::*;

    #[test]
    fn histories_of_different_lengths_are_aligned_at_their_ends() {
        let report = |writes: &[u32], cause: &str| {
            let point = |writes: &u32| TrafficPoint {
                writes: *writes,
                failures: 2,
                cause: cause.into(),
                ..Default::default()
            };
            let history = writes.iter().map(point).collect();
            let traffic =
                KeyspaceTraffic { keyspace_id: 7, history, history_interval_ms: 2000, ..Default::default() };
            StoreHealth { traffic: vec![traffic], ..Default::default() }
        };
        let health = HealthResponse {
            reports: vec![report(&[2, 4], "login"), report(&[10], "timeout")],
            ..Default::default()
        };
        let activity = Activity::of(&health, 7);
        assert_eq!(activity.writes, [1.0, 7.0]);
        assert_eq!(
            (&activity.failures["login"][..], &activity.failures["timeout"][..]),
            (&[1.0, 1.0][..], &[0.0, 1.0][..])
        );
        assert!(Activity::of(&health, 8).writes.is_empty());
    }
}
