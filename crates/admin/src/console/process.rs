//! The CPU time, disk writes and network traffic of this process, from `/proc`.

use std::fs::read_to_string;

use procfs_core::FromRead as _;
use procfs_core::net::InterfaceDeviceStatus;
use procfs_core::process::{Io, Stat};

/// Amounts of resources: totals since some point in the past, or rates per second.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct Usage<T> {
    pub(crate) cpu_seconds: T,
    pub(crate) disk_write_bytes: T,
    pub(crate) network_in_bytes: T,
    pub(crate) network_out_bytes: T,
}

impl Usage<f64> {
    /// Reads the totals. An amount that the kernel does not report is 0.
    pub(crate) fn read() -> Self {
        let read = |file| read_to_string(file).unwrap_or_default();
        let ticks_per_second = rustix::param::clock_ticks_per_second() as f64;
        Self::parse(
            &read("/proc/self/stat"),
            &read("/proc/self/io"),
            &read("/proc/self/net/dev"),
            ticks_per_second,
        )
    }

    fn parse(stat: &str, io: &str, interfaces: &str, ticks_per_second: f64) -> Self {
        let ticks = Stat::from_read(stat.as_bytes()).map_or(0, |stat| stat.utime + stat.stime);
        let interfaces =
            InterfaceDeviceStatus::from_read(interfaces.as_bytes()).map(|all| all.0).unwrap_or_default();
        Self {
            cpu_seconds: ticks as f64 / ticks_per_second,
            disk_write_bytes: Io::from_read(io.as_bytes()).map_or(0.0, |io| io.write_bytes as f64),
            network_in_bytes: interfaces.values().map(|interface| interface.recv_bytes as f64).sum(),
            network_out_bytes: interfaces.values().map(|interface| interface.sent_bytes as f64).sum(),
        }
    }

    /// Returns the rates over the `seconds` since the totals `before` were read.
    pub(crate) fn rates_since(&self, before: &Self, seconds: f32) -> Usage<f32> {
        let rate = |now: f64, before: f64| (now - before).max(0.0) as f32 / seconds;
        Usage {
            cpu_seconds: rate(self.cpu_seconds, before.cpu_seconds),
            disk_write_bytes: rate(self.disk_write_bytes, before.disk_write_bytes),
            network_in_bytes: rate(self.network_in_bytes, before.network_in_bytes),
            network_out_bytes: rate(self.network_out_bytes, before.network_out_bytes),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn totals_are_read_from_the_kernels_formats() {
        let stat = format!("7 (a) b) S 1 7 7 0 -1 4194560 90 0 0 0 150 50 0 0 20 0 9{}", " 0".repeat(32));
        let io = "rchar: 0\nwchar: 9\nsyscr: 0\nsyscw: 0\nread_bytes: 0\nwrite_bytes: 4096\ncancelled_write_bytes: 1\n";
        let interfaces = "Inter-| Receive | Transmit\n face |bytes\n  lo: 10 1 0 0 0 0 0 0 10 1 0 0 0 0 0 0\n\
                          eth0: 200 2 0 0 0 0 0 0 300 3 0 0 0 0 0 0\n";
        let expected = Usage {
            cpu_seconds: 1.0,
            disk_write_bytes: 2048.0,
            network_in_bytes: 105.0,
            network_out_bytes: 155.0,
        };
        assert_eq!(Usage::parse(&stat, io, interfaces, 100.0).rates_since(&Usage::default(), 2.0), expected);
    }
}
