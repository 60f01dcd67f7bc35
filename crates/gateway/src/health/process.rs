//! `pontoon_build_info`, and the standard `process_*` metrics that come from `/proc/self/stat`. `metrics.rs` has resident
//! memory and open files.

use pontoon_common::BuildInfo;
use procfs_core::process::Stat;
use procfs_core::{ExplicitSystemInfo, FromRead as _, FromReadSI as _, KernelStats};
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric as _};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use rustix::process::{Resource, getrlimit};

fn boot_time_seconds() -> Option<f64> {
    let system = ExplicitSystemInfo {
        boot_time_secs: 0,
        ticks_per_second: rustix::param::clock_ticks_per_second(),
        page_size: rustix::param::page_size() as u64,
        is_little_endian: cfg!(target_endian = "little"),
    };
    Some(KernelStats::from_file("/proc/stat", &system).ok()?.btime as f64)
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
        let stat = Stat::from_file("/proc/self/stat").ok();
        let stat = stat.as_ref();
        let seconds = |ticks: u64| ticks as f64 / rustix::param::clock_ticks_per_second() as f64;
        if let Some(stat) = stat {
            let cpu = encoder.encode_descriptor(
                "process_cpu_seconds",
                "User and system CPU time",
                None,
                MetricType::Counter,
            )?;
            ConstCounter::new(seconds(stat.utime + stat.stime)).encode(cpu)?;
        }
        let started = stat.zip(boot_time_seconds()).map(|(stat, boot)| boot + seconds(stat.starttime));
        let virtual_max = getrlimit(Resource::As).current.unwrap_or(u64::MAX) as f64;
        for (name, help, value) in [
            ("process_start_time_seconds", "Start of the process, in seconds since 1970", started),
            ("process_threads", "Threads of the process", stat.map(|stat| stat.num_threads as f64)),
            ("process_virtual_memory_bytes", "Virtual memory", stat.map(|stat| stat.vsize as f64)),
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
