//! The time that this process's threads run, and wait for a CPU, from the kernel's scheduler statistics.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::Path;

use procfs_core::FromRead as _;
use procfs_core::process::{Schedstat, Stat};

/// Nanoseconds on a CPU, nanoseconds in a run queue, and turns on a CPU.
pub(super) type Totals = [u64; 3];

/// Totals over the threads, which do not drop when one ends. Threads of a lower priority are left out: they are meant to wait.
#[derive(Debug, Default)]
pub(super) struct CpuClock {
    threads: BTreeMap<OsString, Totals>,
    totals: Totals,
}

/// Returns the nice value of the process or thread with this directory in `/proc`.
fn nice(directory: &Path) -> Option<i64> {
    Some(Stat::from_file(directory.join("stat")).ok()?.nice)
}

impl CpuClock {
    /// Returns the totals, which stay zero if the kernel has no such statistics.
    pub(super) fn read(&mut self) -> Totals {
        let (own, threads) = (nice(Path::new("/proc/self")), std::fs::read_dir("/proc/self/task"));
        let threads = threads.into_iter().flatten().flatten().filter(|thread| nice(&thread.path()) <= own);
        let threads = threads.filter_map(|thread| {
            let times = Schedstat::from_file(thread.path().join("schedstat")).ok()?;
            Some((thread.file_name(), [times.sum_exec_runtime, times.run_delay, times.pcount]))
        });
        let earlier = std::mem::replace(&mut self.threads, threads.collect());
        for (thread, now) in &self.threads {
            let before = earlier.get(thread).copied().unwrap_or_default();
            for ((total, now), before) in self.totals.iter_mut().zip(now).zip(before) {
                *total += now.saturating_sub(before);
            }
        }
        self.totals
    }
}
