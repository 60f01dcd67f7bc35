//! Readings from one store's report.

use pontoon_proto::v1::{CpuTimes, Latency, StoreHealth};

/// A store lacks CPU if its threads wait for one longer than they run, and on average this long each time.
const CPU_WAIT_US: u64 = 2000;

/// Returns the percentage of their runnable time that the store's threads waited, if it lacks CPU.
pub(super) fn starved_percent(report: &StoreHealth) -> Option<u64> {
    let CpuTimes { running_us, waiting_us, turns } = report.cpu?;
    (waiting_us > running_us && waiting_us >= turns * CPU_WAIT_US)
        .then(|| waiting_us * 100 / (waiting_us + running_us))
}

/// Returns the store's latency statistics with this name.
pub(super) fn latency<'a>(report: &'a StoreHealth, what: &str) -> Option<&'a Latency> {
    report.latencies.iter().find(|latency| latency.what == what)
}
