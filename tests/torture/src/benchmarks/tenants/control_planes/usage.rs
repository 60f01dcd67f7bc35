//! The resources that processes have used, from `/proc`.

use std::path::Path;

use anyhow::Context as _;

/// The unit of the CPU times in `/proc/PID/stat` on Linux.
const TICKS_PER_SECOND: f64 = 100.0;

/// The sums over several processes.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Usage {
    pub(crate) cpu_seconds: f64,
    pub(crate) anonymous_bytes: f64,
    /// The peak of the resident memory, which includes mapped files.
    pub(crate) peak_bytes: f64,
    pub(crate) written_bytes: f64,
}

impl Usage {
    pub(crate) fn of(pids: &[u32]) -> anyhow::Result<Self> {
        let mut usage = Self::default();
        for pid in pids {
            let read = |file: &str| {
                std::fs::read_to_string(format!("/proc/{pid}/{file}")).context("a process has ended")
            };
            let field = |file: &str, name: &str| -> anyhow::Result<f64> {
                let text = read(file)?;
                let value = text.lines().find_map(|line| line.strip_prefix(name)?.split_whitespace().next());
                Ok(value.with_context(|| format!("no {name} in /proc/{pid}/{file}"))?.parse()?)
            };
            // utime and stime are the 12th and 13th fields after the command name.
            let stat = read("stat")?;
            let times = stat.rsplit(')').next().unwrap_or_default().split_whitespace().skip(11).take(2);
            usage.cpu_seconds += times.map(str::parse::<f64>).sum::<Result<f64, _>>()? / TICKS_PER_SECOND;
            usage.anonymous_bytes += field("status", "RssAnon:")? * 1024.0;
            usage.peak_bytes += field("status", "VmHWM:")? * 1024.0;
            usage.written_bytes += field("io", "write_bytes:")?;
        }
        Ok(usage)
    }
}

/// Returns the disk space allocated below `path`. Files that vanish during the scan count as empty.
pub(super) fn disk_bytes(path: &Path) -> u64 {
    use std::os::unix::fs::MetadataExt as _;
    let children = std::fs::read_dir(path).into_iter().flatten().flatten();
    let own = std::fs::symlink_metadata(path).map_or(0, |metadata| metadata.blocks() * 512);
    own + children.map(|child| disk_bytes(&child.path())).sum::<u64>()
}
