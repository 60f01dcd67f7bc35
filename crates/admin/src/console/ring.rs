//! A ring buffer with the last hour of one store's metrics.

use std::collections::VecDeque;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use pontoon_proto::v1::TrendsResponse;

use super::process::Usage;

/// The sampling interval.
pub(super) const INTERVAL: Duration = Duration::from_secs(10);
/// One hour of samples.
const POINTS: usize = 360;

/// A store's metrics over one sampling interval.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct Point {
    /// Client writes per second.
    pub(super) writes_per_second: f32,
    /// Client reads per second.
    pub(super) reads_per_second: f32,
    /// The p99 latency of writes; zero if there were none.
    pub(super) write_p99: Duration,
    /// The p99 latency of reads; zero if there were none.
    pub(super) read_p99: Duration,
    /// Resident memory of the process.
    pub(super) resident_bytes: u64,
    /// Free space on the log's file system.
    pub(super) disk_free_bytes: u64,
    /// The number of Raft groups that the store led when the sample was taken.
    pub(super) leaders: u64,
}

/// The samples of the last hour.
#[derive(Debug)]
pub struct Ring(Mutex<VecDeque<(Point, Usage<f32>)>>);

impl Default for Ring {
    fn default() -> Self {
        Self(Mutex::new(VecDeque::with_capacity(POINTS)))
    }
}

impl Ring {
    /// Adds the latest sample, with the process's use of resources per second, and drops the oldest. Call it every [`INTERVAL`].
    pub(super) fn push(&self, point: Point, usage: Usage<f32>) {
        let mut points = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if points.len() == POINTS {
            points.pop_front();
        }
        points.push_back((point, usage));
    }

    /// The latest `points_max` samples; 0 returns all.
    pub(super) fn trends(&self, points_max: u32) -> TrendsResponse {
        let points = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let wanted = if points_max == 0 { POINTS } else { points_max as usize };
        let samples = points.range(points.len().saturating_sub(wanted)..);
        let (some, usage) = (samples.clone().map(|(point, _)| point), samples.map(|(_, usage)| usage));
        let micros = |time: Duration| u64::try_from(time.as_micros()).unwrap_or(u64::MAX);
        TrendsResponse {
            interval_ms: INTERVAL.as_secs() * 1000,
            writes_per_second: some.clone().map(|p| p.writes_per_second).collect(),
            reads_per_second: some.clone().map(|p| p.reads_per_second).collect(),
            write_p99_us: some.clone().map(|p| micros(p.write_p99)).collect(),
            read_p99_us: some.clone().map(|p| micros(p.read_p99)).collect(),
            resident_bytes: some.clone().map(|p| p.resident_bytes).collect(),
            disk_free_bytes: some.clone().map(|p| p.disk_free_bytes).collect(),
            leaders: some.map(|p| p.leaders).collect(),
            cpu_cores: usage.clone().map(|u| u.cpu_seconds).collect(),
            disk_write_bytes_per_second: usage.clone().map(|u| u.disk_write_bytes).collect(),
            network_in_bytes_per_second: usage.clone().map(|u| u.network_in_bytes).collect(),
            network_out_bytes_per_second: usage.map(|u| u.network_out_bytes).collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_hour_is_kept_and_takes_no_more_memory_later() {
        let ring = Ring::default();
        let room = ring.0.lock().expect("not poisoned").capacity();
        for leaders in 0..1000 {
            ring.push(Point { leaders, ..Point::default() }, Usage::default());
        }
        let all = ring.trends(0);
        assert_eq!(all.leaders, (640..1000).collect::<Vec<_>>());
        assert_eq!(all.writes_per_second.len(), 360);
        assert_eq!(ring.trends(2).leaders, [998, 999]);
        assert_eq!(ring.0.lock().expect("not poisoned").capacity(), room);
        assert!(room * size_of::<Point>() <= 24 << 10);
    }

    #[test]
    fn a_store_that_has_just_started_reports_the_samples_so_far() {
        let ring = Ring::default();
        assert!(ring.trends(0).leaders.is_empty() && ring.trends(5).leaders.is_empty());
        ring.push(Point { write_p99: Duration::from_millis(3), ..Point::default() }, Usage::default());
        assert_eq!(ring.trends(5).write_p99_us, [3000]);
    }
}
