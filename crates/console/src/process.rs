//! The CPU time, disk writes and network traffic of this process, from `/proc`.

use std::fs::read_to_string;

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
        let column =
            |text: &str, at| text.split_whitespace().nth(at).and_then(|n| n.parse().ok()).unwrap_or(0.0);
        // User and system time are the 12th and 13th fields after the program's name, which may hold any character.
        let stat = stat.rsplit_once(')').unwrap_or_default().1;
        let written = io.lines().find_map(|line| line.strip_prefix("write_bytes:")).unwrap_or_default();
        // Each interface has eight columns for what it received, then eight for what it sent. Both begin with the bytes.
        let network = |at| {
            interfaces.lines().filter_map(|line| line.split_once(':')).map(|(_, rest)| column(rest, at)).sum()
        };
        Self {
            cpu_seconds: (column(stat, 11) + column(stat, 12)) / ticks_per_second,
            disk_write_bytes: column(written, 0),
            network_in_bytes: network(0),
            network_out_bytes: network(8),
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
        let stat = "7 (a) b) S 1 7 7 0 -1 4194560 90 0 0 0 150 50 0 0 20 0 9";
        let io = "wchar: 9\nwrite_bytes: 4096\ncancelled_write_bytes: 1\n";
        let interfaces =
            "Inter-| Receive | Transmit\n  lo: 10 1 0 0 0 0 0 0 10 1\neth0:200 2 0 0 0 0 0 0 300 3\n";
        let expected = Usage {
            cpu_seconds: 1.0,
            disk_write_bytes: 2048.0,
            network_in_bytes: 105.0,
            network_out_bytes: 155.0,
        };
        assert_eq!(Usage::parse(stat, io, interfaces, 100.0).rates_since(&Usage::default(), 2.0), expected);
    }
}
