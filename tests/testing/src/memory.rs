//! The peak memory of a test's process.

/// Measures by how much the peak resident memory of this process grows. Only Linux reports the peak; elsewhere the growth is 0.
#[derive(Debug)]
pub struct PeakMemory {
    start_bytes: u64,
}

impl PeakMemory {
    /// Starts a measurement.
    #[must_use]
    pub fn start() -> Self {
        Self { start_bytes: peak_bytes() }
    }

    /// Returns the growth since the start.
    #[must_use]
    pub fn growth_bytes(&self) -> u64 {
        peak_bytes().saturating_sub(self.start_bytes)
    }
}

fn peak_bytes() -> u64 {
    if !cfg!(target_os = "linux") {
        return 0;
    }
    let status = std::fs::read_to_string("/proc/self/status").expect("Linux has /proc");
    let kib = status.lines().find_map(|line| line.strip_prefix("VmHWM:")?.strip_suffix("kB"));
    kib.and_then(|kib| kib.trim().parse::<u64>().ok()).expect("the status has the peak") << 10
}
