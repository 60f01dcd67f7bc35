//! Samples resource use, throughput and latency, and checks that they level off.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::Context as _;

use super::context::Context;
use super::recorder::{Check, Outcomes, lock};
use super::stores::{STORES, bytes_below, name};

/// The shortest run in which resource use must level off. In a shorter run, caches, the journal and the
/// backup's retention are still filling, so growth does not indicate a leak.
pub(super) const LEVEL_OFF_DURATION_MIN: Duration = Duration::from_secs(600);
/// The number of resource samples that a long run takes. A short run takes one each second.
const SAMPLES_MAX: u32 = 900;
const MIB: f64 = (1 << 20) as f64;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Metric {
    Writes,
    Latency,
    Memory,
    StateDisk,
    LogDisk,
    Bucket,
    OpenFiles,
}

impl Metric {
    pub(super) fn title(self) -> &'static str {
        match self {
            Self::Writes => "Acknowledged writes (per second)",
            Self::Latency => "Latency of successful requests (ms)",
            Self::Memory => "Anonymous memory (MiB)",
            Self::StateDisk => "Keyspace state on disk (MiB)",
            Self::LogDisk => "Raft log on disk (MiB)",
            Self::Bucket => "Bucket size (MiB)",
            Self::OpenFiles => "Open files",
        }
    }

    /// Returns the allowed growth of this metric as `(factor, constant)`: its median in the last third of the
    /// run may be `factor` times that in the middle third, plus `constant`. For comparison, a steady leak
    /// that starts from zero grows by the factor 1.67.
    fn allowance(self) -> Option<(f64, f64)> {
        match self {
            Self::Writes => None,
            // Latency gets a wide margin, because it also depends on the load of the machine.
            Self::Latency => Some((2.0, 50.0)),
            Self::Memory | Self::StateDisk | Self::OpenFiles => Some((1.15, 24.0)),
            // A store's journal normally grows to eight segments of 16 MiB, so allow that much growth.
            Self::LogDisk => Some((1.15, 128.0)),
            Self::Bucket => Some((1.25, 8.0)),
        }
    }
}

/// The points `(seconds, value)` of each named series of each metric.
pub(super) type Samples = BTreeMap<Metric, BTreeMap<String, Vec<(f64, f64)>>>;

fn anonymous_mib(pid: u32) -> Option<f64> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let kib = status.lines().find_map(|line| line.strip_prefix("RssAnon:"))?.split_whitespace().next()?;
    Some(kib.parse::<f64>().ok()? / 1024.0)
}

/// Samples resource use, throughput and latency until the future is dropped.
///
/// # Errors
/// A store has exited by itself.
pub(super) async fn sample(context: &Context, samples: &Mutex<Samples>) -> anyhow::Result<()> {
    let (stores, recorder) = (&context.stores, &context.recorder);
    let (mut writes, mut before) = (vec![0; context.tenants.len()], recorder.now());
    loop {
        tokio::time::sleep((context.end / SAMPLES_MAX).max(Duration::from_secs(1))).await;
        stores.check_running().context(Check::Processes)?;
        let objects = context.bucket.objects();
        let bucket_bytes = tokio::task::spawn_blocking(move || bytes_below(&objects)).await?;
        let (now, mut samples) = (recorder.now(), lock(samples));
        let mut add = |metric, series: &str, value: Option<f64>| {
            let points = samples.entry(metric).or_default().entry(series.to_owned()).or_default();
            points.extend(value.map(|value| (now.as_secs_f64(), value)));
        };
        add(Metric::Bucket, "bucket", Some(bucket_bytes as f64 / MIB));
        for store in 0..STORES {
            let (name, pid) = (name(store), stores.pid(store));
            let files = pid.and_then(|pid| std::fs::read_dir(format!("/proc/{pid}/fd")).ok());
            add(Metric::Memory, &name, pid.and_then(anonymous_mib));
            add(Metric::OpenFiles, &name, files.map(|files| files.count() as f64));
            add(Metric::StateDisk, &name, Some(stores.disk_bytes(store, "kv") as f64 / MIB));
            add(Metric::LogDisk, &name, Some(stores.disk_bytes(store, "log") as f64 / MIB));
        }
        for (tenant, counted) in context.tenants.iter().zip(&mut writes) {
            let total = tenant.writes.load(Ordering::Relaxed);
            let new = total - std::mem::replace(counted, total);
            add(Metric::Writes, &tenant.name, Some(new as f64 / (now - before).as_secs_f64()));
        }
        let mut latencies = std::mem::take(&mut *lock(&recorder.latencies));
        latencies.sort_unstable();
        for percentile in [50, 99] {
            let latency = latencies.get(latencies.len() * percentile / 100);
            add(
                Metric::Latency,
                &format!("p{percentile}"),
                latency.map(|latency| latency.as_secs_f64() * 1000.0),
            );
        }
        before = now;
    }
}

/// The median of the values within a range of time. It ignores the spikes that faults cause.
fn median(points: &[(f64, f64)], seconds: std::ops::Range<f64>) -> Option<f64> {
    let mut values: Vec<f64> =
        points.iter().filter(|(at, _)| seconds.contains(at)).map(|(_, value)| *value).collect();
    values.sort_by(f64::total_cmp);
    values.get(values.len() / 2).copied()
}

/// Compares the last third of a run with the middle third. The first third is the warm-up.
///
/// For a per-store metric it compares the largest value among the stores, because a replaced store starts at zero again.
pub(super) fn check_level_off(samples: &Samples, duration: Duration, outcomes: &mut Outcomes) {
    let third = duration.as_secs_f64() / 3.0;
    for (metric, series) in samples {
        let Some((factor, constant)) = metric.allowance() else { continue };
        // Do not check the p99, which depends on the faults that happen to fall into each third of the run.
        let checked = || series.iter().filter(|(name, _)| *name != "p99");
        let level = |n: f64| {
            checked().filter_map(|(_, points)| median(points, n * third..(n + 1.0) * third)).reduce(f64::max)
        };
        let (Some(middle), Some(last)) = (level(1.0), level(2.0)) else { continue };
        outcomes.count(Check::Resources, checked().count());
        if last > middle * factor + constant {
            let text = format!(
                "{} grew from {middle:.1} in the middle third of the run to {last:.1} in the last",
                metric.title()
            );
            outcomes.violate(Check::Resources, text);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn levels_off(value: impl Fn(f64) -> f64) -> bool {
        let points = (0..900).map(f64::from).map(|at| (at, value(at))).collect();
        let samples = [(Metric::StateDisk, [("n1".to_owned(), points)].into())].into();
        let mut outcomes = Outcomes::default();
        check_level_off(&samples, Duration::from_secs(900), &mut outcomes);
        assert_eq!(outcomes.of(Check::Resources).checked, 1);
        outcomes.failed().is_empty()
    }

    #[test]
    fn steady_growth_is_rejected_and_a_warm_up_or_a_sawtooth_is_not() {
        assert!(!levels_off(|at| 50.0 + at / 4.0));
        assert!(levels_off(|at| at.min(280.0)));
        assert!(levels_off(|at| 100.0 + at % 60.0));
    }
}
