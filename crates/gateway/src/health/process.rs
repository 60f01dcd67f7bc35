//! `pontoon_build_info`, and the standard `process_*` metrics that come from `/proc/self/stat`. `metrics.rs` has resident
//! memory and open files.

use std::fs::read_to_string;

use pontoon_cluster::BuildInfo;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric as _};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use rustix::process::{Resource, getrlimit};

// Field numbers, as in proc_pid_stat(5).
const USER_TICKS: usize = 14;
const SYSTEM_TICKS: usize = 15;
const THREADS: usize = 20;
const START_TICKS: usize = 22;
const VIRTUAL_BYTES: usize = 23;

/// Returns a numeric field of `/proc/self/stat`. The second field is the program's name in parentheses, and may hold any character.
fn field(stat: &str, number: usize) -> Option<f64> {
    stat.rsplit_once(')')?.1.split_whitespace().nth(number - 3)?.parse().ok()
}

fn boot_time_seconds() -> Option<f64> {
    read_to_string("/proc/stat").ok()?.lines().find_map(|line| line.strip_prefix("btime "))?.parse().ok()
}

/// Reports the binary's version and commit as labels.
#[derive(Debug)]
pub(super) struct BuildMetric;

impl Collector for BuildMetric {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), std::fmt::Error> {
        let build = BuildInfo::current();
        let labels = [("version", build.version), ("commit", build.commit.unwrap_or("unknown"))];
        let help = "Always 1; the labels have the binary's version and commit";
        let mut family = encoder.encode_descriptor("pontoon_build_info", help, None, MetricType::Gauge)?;
        ConstGauge::new(1_i64).encode(family.encode_family(&labels)?)
    }
}

/// Collects CPU time, thread count and virtual memory. A metric is omitted if the kernel does not report it.
#[derive(Debug)]
pub(super) struct ProcessUsage;

impl Collector for ProcessUsage {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), std::fmt::Error> {
        let stat = read_to_string("/proc/self/stat").unwrap_or_default();
        let seconds = |number| Some(field(&stat, number)? / rustix::param::clock_ticks_per_second() as f64);
        if let Some((user, system)) = seconds(USER_TICKS).zip(seconds(SYSTEM_TICKS)) {
            let cpu = encoder.encode_descriptor(
                "process_cpu_seconds",
                "User and system CPU time",
                None,
                MetricType::Counter,
            )?;
            ConstCounter::new(user + system).encode(cpu)?;
        }
        let started =
            seconds(START_TICKS).zip(boot_time_seconds()).map(|(since_boot, boot)| boot + since_boot);
        let virtual_max = getrlimit(Resource::As).current.unwrap_or(u64::MAX) as f64;
        for (name, help, value) in [
            ("process_start_time_seconds", "Start of the process, in seconds since 1970", started),
            ("process_threads", "Threads of the process", field(&stat, THREADS)),
            ("process_virtual_memory_bytes", "Virtual memory", field(&stat, VIRTUAL_BYTES)),
            ("process_virtual_memory_max_bytes", "Limit on virtual memory", Some(virtual_max)),
        ] {
            if let Some(value) = value {
                ConstGauge::new(value).encode(encoder.encode_descriptor(
                    name,
                    help,
                    None,
                    MetricType::Gauge,
                )?)?;
            }
        }
        Ok(())
    }
}
