//! A cap on a store's memory that needs no privileges: a thread samples the anonymous memory, and the test checks the peak.

use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::JoinHandle;
use std::time::Duration;

use pontoon_harness::Cluster;

const SAMPLE_INTERVAL: Duration = Duration::from_millis(10);

pub(crate) struct MemoryCap {
    growth_mib_max: u64,
    /// Dropping this sender stops the thread that samples the store's memory.
    stop: mpsc::Sender<()>,
    /// The thread that samples the store's memory. It returns the peak growth in MiB.
    sampler: JoinHandle<u64>,
}

fn anonymous_mib(pid: u32) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).expect("the store runs");
    let line = status.lines().find_map(|line| line.strip_prefix("RssAnon:")).expect("RssAnon");
    line.split_whitespace().next().and_then(|kib| kib.parse::<u64>().ok()).expect("a number") >> 10
}

impl MemoryCap {
    /// Allows the store to grow by `growth_mib_max` from now on.
    pub(crate) fn new(cluster: &Cluster, store: usize, growth_mib_max: u64) -> Self {
        let (pid, (stop, stopped)) = (cluster.pid(store), mpsc::channel());
        let before = anonymous_mib(pid);
        let sampler = std::thread::spawn(move || {
            let mut peak = before;
            while stopped.recv_timeout(SAMPLE_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                peak = peak.max(anonymous_mib(pid));
            }
            peak.max(anonymous_mib(pid)) - before
        });
        Self { growth_mib_max, stop, sampler }
    }

    /// Fails the test if the store has ever exceeded the cap.
    #[track_caller]
    pub(crate) fn check(self) {
        drop(self.stop);
        let (growth, cap) = (self.sampler.join().expect("samples"), self.growth_mib_max);
        eprintln!("{}: the store grew by {growth} MiB of {cap}", std::panic::Location::caller());
        assert!(growth <= cap, "the store exceeded its memory cap");
    }
}
