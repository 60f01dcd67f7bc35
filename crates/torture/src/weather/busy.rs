//! CPU use of the stores' threads.

use std::collections::BTreeMap;

use super::proxied_cluster::ProxiedCluster;

/// The cumulative CPU time of each kind of thread of each store, in milliseconds.
#[derive(Clone, Debug)]
pub(crate) struct Busy(BTreeMap<String, u64>);

impl Busy {
    pub(crate) fn of(field: &ProxiedCluster) -> anyhow::Result<Self> {
        let mut all = BTreeMap::new();
        for store in 0..field.cluster.stores.len() {
            let Some(pid) = field.cluster.pid(store) else { continue };
            for task in std::fs::read_dir(format!("/proc/{pid}/task"))? {
                let path = task?.path();
                let read = |file: &str| std::fs::read_to_string(path.join(file));
                // The thread may have exited.
                let (Ok(name), Ok(stat)) = (read("comm"), read("schedstat")) else { continue };
                let nanos = stat.split(' ').next().and_then(|nanos| nanos.parse::<u64>().ok()).unwrap_or(0);
                *all.entry(format!("{}/{}", store + 1, name.trim())).or_default() += nanos / 1_000_000;
            }
        }
        Ok(Self(all))
    }

    /// Formats the CPU use since the sample `earlier`, taken `seconds` ago.
    pub(crate) fn describe(&self, earlier: &Self, seconds: f64) -> String {
        format!("CPU, in percent of a core: {}", self.since(earlier, (seconds * 10.0) as u64, usize::MAX))
    }

    /// Lists the threads that have used the most CPU time since the sample `earlier`, at most `threads` of
    /// them. Each is shown with its CPU time in milliseconds, divided by `by`.
    pub(crate) fn since(&self, earlier: &Self, by: u64, threads: usize) -> String {
        let since = |(thread, ms): (&String, &u64)| {
            (ms.saturating_sub(earlier.0.get(thread).copied().unwrap_or(0)) / by.max(1), thread.clone())
        };
        let mut most: Vec<_> = self.0.iter().map(since).filter(|(ms, _)| *ms > 0).collect();
        most.sort_unstable_by(|a, b| b.cmp(a));
        let parts: Vec<_> = most.iter().take(threads).map(|(ms, thread)| format!("{thread} {ms}")).collect();
        parts.join(", ")
    }
}
