//! `--memory-budget`, and its default.

use std::fs;
use std::path::Path;

use clap::Args;
use pontoon_cli::units;
use pontoon_kv::EngineOptions;

/// The default `--memory-budget` is the memory that the process may use, divided by this number.
const DEFAULT_DIVISOR: u64 = 8;

/// The largest default `--memory-budget`. The kernel's page cache holds the engine's files too, so a larger
/// cache saves little.
const DEFAULT_MAX: u64 = 512 << 20;

/// The default `--memory-budget` if the machine does not report its memory.
const DEFAULT_UNKNOWN: u64 = 128 << 20;

#[derive(Args, Clone, Debug)]
pub(crate) struct MemoryArgs {
    /// Memory for the page cache and write buffers of all keyspaces, 16MiB or more [default: an eighth of the cgroup's
    /// limit or of the machine's memory, at most 512MiB]
    #[arg(long, value_name = "SIZE", value_parser = budget)]
    memory_budget: Option<u64>,
}

impl MemoryArgs {
    /// The memory budget for the page cache and write buffers of all keyspaces, in bytes.
    pub(crate) fn budget(&self) -> u64 {
        self.memory_budget.unwrap_or_else(|| default_budget(Path::new("/")))
    }
}

fn budget(text: &str) -> Result<u64, String> {
    match units::size(text)? {
        bytes if bytes < EngineOptions::MEMORY_BUDGET_MIN => {
            Err("it must be 16MiB or more; leave it out for a default that fits the machine".into())
        }
        bytes => Ok(bytes),
    }
}

fn default_budget(root: &Path) -> u64 {
    let available = cgroup_limits(root).into_iter().chain(machine_memory(root)).min();
    available.map_or(DEFAULT_UNKNOWN, |bytes| {
        (bytes / DEFAULT_DIVISOR).clamp(EngineOptions::MEMORY_BUDGET_MIN, DEFAULT_MAX)
    })
}

fn machine_memory(root: &Path) -> Option<u64> {
    let text = fs::read_to_string(root.join("proc/meminfo")).ok()?;
    let kib = text.lines().find_map(|line| line.strip_prefix("MemTotal:")?.strip_suffix("kB"))?;
    kib.trim().parse::<u64>().ok().map(|kib| kib.saturating_mul(1024))
}

/// The memory limits of this process's cgroup and of its ancestors, in cgroup v2 or v1. A container may see its own
/// cgroup as the root of the hierarchy, which is the last ancestor.
fn cgroup_limits(root: &Path) -> Vec<u64> {
    let mut limits = Vec::new();
    for line in fs::read_to_string(root.join("proc/self/cgroup")).unwrap_or_default().lines() {
        let Some((controllers, path)) = line.split_once(':').and_then(|(_, rest)| rest.split_once(':'))
        else {
            continue;
        };
        let (mount, files) = match controllers {
            "" => ("sys/fs/cgroup", &["memory.max", "memory.high"][..]),
            _ if controllers.split(',').any(|name| name == "memory") => {
                ("sys/fs/cgroup/memory", &["memory.limit_in_bytes"][..])
            }
            _ => continue,
        };
        for group in Path::new(path.trim_start_matches('/')).ancestors() {
            // The file of a cgroup without a memory limit holds "max", which does not parse and is skipped.
            let limit = |file| {
                fs::read_to_string(root.join(mount).join(group).join(file)).ok()?.trim().parse::<u64>().ok()
            };
            limits.extend(files.iter().filter_map(limit));
        }
    }
    limits
}

#[cfg(test)]
mod tests {
    use super::*;

    fn default_mib(files: &[(&str, &str)]) -> u64 {
        let root = tempfile::tempdir().expect("a directory");
        for (name, text) in files {
            let path = root.path().join(name);
            fs::create_dir_all(path.parent().expect("a parent")).expect("created");
            fs::write(path, text).expect("written");
        }
        default_budget(root.path()) >> 20
    }

    #[test]
    fn the_default_follows_the_tightest_limit() {
        let (small, large) =
            (("proc/meminfo", "MemTotal:  2097152 kB\n"), ("proc/meminfo", "MemTotal: 67108864 kB\n"));
        let v2 = ("proc/self/cgroup", "0::/a/b\n");
        assert_eq!([default_mib(&[]), default_mib(&[small]), default_mib(&[large])], [128, 256, 512]);
        let unlimited = ("sys/fs/cgroup/a/b/memory.max", "max\n");
        assert_eq!(default_mib(&[large, v2, unlimited, ("sys/fs/cgroup/a/memory.max", "1073741824\n")]), 128);
        assert_eq!(default_mib(&[large, v2, ("sys/fs/cgroup/memory.high", "67108864\n")]), 16);
        let v1 = ("proc/self/cgroup", "3:cpu:/x\n2:memory:/docker/1\n");
        assert_eq!(
            default_mib(&[large, v1, ("sys/fs/cgroup/memory/memory.limit_in_bytes", "536870912\n")]),
            64
        );
    }

    #[test]
    fn a_budget_that_is_too_small_is_rejected_with_the_minimum() {
        assert_eq!(budget("1GiB"), Ok(1 << 30));
        assert!(budget("512").is_err_and(|error| error.contains("16MiB")));
    }
}
