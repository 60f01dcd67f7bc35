//! The capacities of a store's memory pools. By default each is a share of the memory that the process may use. The pools of bytes
//! stop growing at 8 GiB, beyond which they gain little. The numbers of connections, streams and watchers have no such cap. All
//! pools add up to less than 4/5; the rest is for connections, the program, its fixed buffers and the allocator.

use std::fs;
use std::path::Path;

use clap::Args;
use pontoon_cli::units;
use pontoon_kv::EngineOptions;
use procfs_core::{FromRead as _, ProcessCGroups};

const MIB: u64 = 1 << 20;

/// The memory that is assumed if the machine does not report it.
const AVAILABLE_UNKNOWN: u64 = 1024 * MIB;

/// The memory that an open request or stream, and a watcher, take outside the pools of bytes.
const REQUEST_BYTES: u64 = 8 << 10;
const WATCHER_BYTES: u64 = 1 << 10;
/// The memory of an idle client connection. Connections may take a quarter of the memory.
const CONNECTION_BYTES: u64 = 8 << 10;
/// A quarter of the memory above this size goes to further requests and streams.
const LARGE_BYTES: u64 = 8192 * MIB;
/// The lowest number of request slots.
const REQUESTS_MIN: u64 = 2000;

/// The capacities of the pools.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct MemoryPools {
    /// `--memory-budget`: the page cache and write buffers of all keyspaces.
    pub(crate) budget: u64,
    /// `--answers-bytes-max`: one keyspace's share of the pools for large responses.
    pub(crate) answers_bytes: u64,
    /// Each of the two pools for clients' requests and for their unread responses.
    pub(crate) client_bytes: usize,
    /// The writes of one keyspace's clients that wait to be committed. Those of all keyspaces may take 9/7 of it.
    pub(crate) proposal_bytes: usize,
    /// The messages from peers that wait to be processed.
    pub(crate) peer_bytes: u64,
    /// The numbers of open requests and streams, and of watchers.
    pub(crate) requests: usize,
    pub(crate) watchers: usize,
    /// The number of client connections, if the limit on open files allows it.
    pub(crate) connections: usize,
}

impl MemoryPools {
    /// Divides `available` bytes among the pools. However little that is, a request of `request_bytes_max` fits.
    fn within(available: u64, request_bytes_max: usize) -> Self {
        let share = |divisor: u64, least: u64, most: u64| (available / divisor).max(least).min(most);
        let count = |value: u64| usize::try_from(value).unwrap_or(usize::MAX);
        let request = request_bytes_max as u64;
        Self {
            // The kernel's page cache holds the engine's files too, so a larger cache saves little.
            budget: share(8, EngineOptions::MEMORY_BUDGET_MIN, 512 * MIB),
            answers_bytes: share(8, 4 * request, 512 * MIB),
            // One connection gets 7/16 of a pool, and JSON needs a request three times: twice as text, and once translated.
            client_bytes: count(share(16, 8 * (request + MIB / 2), 256 * MIB)),
            proposal_bytes: count(share(42, 6 * request, 64 * MIB)),
            // A peer's largest message has 16 MiB.
            peer_bytes: share(32, 32 * MIB, 64 * MIB),
            requests: count(
                share(16 * REQUEST_BYTES, REQUESTS_MIN, u64::MAX)
                    + available.saturating_sub(LARGE_BYTES) / 4 / REQUEST_BYTES,
            ),
            watchers: count(share(32 * WATCHER_BYTES, 4096, u64::MAX)),
            connections: count(share(4 * CONNECTION_BYTES, 4096, u64::MAX)),
        }
    }

    /// Returns the memory that all pools hold when they are full.
    fn total(&self) -> u64 {
        // Responses to reads and to writes have one pool each, and streams a quarter of one. Each pool is 9/7 of a
        // keyspace's share.
        let answers = (self.answers_bytes / 28).saturating_mul(81);
        let counted = self.requests as u64 * REQUEST_BYTES + self.watchers as u64 * WATCHER_BYTES;
        let others = (2 * self.client_bytes + self.proposal_bytes / 7 * 9) as u64 + self.peer_bytes + counted;
        self.budget.saturating_add(answers).saturating_add(others)
    }
}

#[derive(Args, Clone, Debug)]
pub(crate) struct MemoryArgs {
    /// Memory for the page cache and write buffers of all keyspaces, 16MiB or more [default: an eighth of the cgroup's
    /// limit or of the machine's memory, at most 512MiB]
    #[arg(long, value_name = "SIZE", value_parser = budget)]
    memory_budget: Option<u64>,

    /// Most requests and streams that clients may have open, 2000 or more [default: by memory; 65,536 with 8GiB]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(REQUESTS_MIN.cast_signed()..))]
    request_slots: Option<u32>,

    /// Most watchers that clients may have open, 4096 or more [default: by memory; 262,144 with 8GiB]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(4096..))]
    watcher_slots: Option<u32>,
}

impl MemoryArgs {
    /// Returns the pools' capacities, and logs a warning if they do not fit in the memory that the process may use.
    /// `answers_bytes` is the value of `--answers-bytes-max`.
    pub(crate) fn pools(&self, answers_bytes: Option<u64>, request_bytes_max: usize) -> MemoryPools {
        let available = available(Path::new("/"));
        let default = MemoryPools::within(available.unwrap_or(AVAILABLE_UNKNOWN), request_bytes_max);
        let pools = MemoryPools {
            budget: self.memory_budget.unwrap_or(default.budget),
            answers_bytes: answers_bytes.unwrap_or(default.answers_bytes),
            requests: self.request_slots.map_or(default.requests, |slots| slots as usize),
            watchers: self.watcher_slots.map_or(default.watchers, |slots| slots as usize),
            ..default
        };
        if let Some(available) = available.filter(|available| pools.total() > *available) {
            tracing::warn!(
                "the memory pools can hold {} MiB, but this process may use only {} MiB, so the kernel may kill it under load; \
                 give it more memory, or lower --memory-budget, --answers-bytes-max, --request-slots or --max-request-bytes",
                pools.total() / MIB,
                available / MIB
            );
        }
        pools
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

/// Returns the memory that the process may use: the tightest limit of its cgroups, or the machine's memory.
fn available(root: &Path) -> Option<u64> {
    cgroup_limits(root).into_iter().chain(machine_memory(root)).min()
}

/// Reads `MemTotal`. `procfs_core::Meminfo` would fail if any of 20 other fields were missing, and the pools would then be too small.
fn machine_memory(root: &Path) -> Option<u64> {
    let text = fs::read_to_string(root.join("proc/meminfo")).ok()?;
    let kib = text.lines().find_map(|line| line.strip_prefix("MemTotal:")?.strip_suffix("kB"))?;
    kib.trim().parse::<u64>().ok().map(|kib| kib.saturating_mul(1024))
}

/// The memory limits of this process's cgroup and of its ancestors, in cgroup v2 or v1. A container may see its own
/// cgroup as the root of the hierarchy, which is the last ancestor.
fn cgroup_limits(root: &Path) -> Vec<u64> {
    let mut limits = Vec::new();
    for cgroup in ProcessCGroups::from_file(root.join("proc/self/cgroup")).into_iter().flatten() {
        let (mount, files) = match &cgroup.controllers[..] {
            [] => ("sys/fs/cgroup", &["memory.max", "memory.high"][..]),
            controllers if controllers.iter().any(|name| name == "memory") => {
                ("sys/fs/cgroup/memory", &["memory.limit_in_bytes"][..])
            }
            _ => continue,
        };
        for group in Path::new(cgroup.pathname.trim_start_matches('/')).ancestors() {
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
    use pontoon_kv::Limits;

    use super::*;

    fn default_mib(files: &[(&str, &str)]) -> u64 {
        let root = tempfile::tempdir().expect("a directory");
        for (name, text) in files {
            let path = root.path().join(name);
            fs::create_dir_all(path.parent().expect("a parent")).expect("created");
            fs::write(path, text).expect("written");
        }
        defaults(available(root.path()).unwrap_or(AVAILABLE_UNKNOWN)).budget >> 20
    }

    fn defaults(available: u64) -> MemoryPools {
        MemoryPools::within(available, Limits::default().request_bytes_max)
    }

    #[test]
    fn the_default_pools_fit_in_the_limit() {
        for mib in (512..32_768).step_by(64) {
            assert!(defaults(mib * MIB).total() <= mib * MIB / 5 * 4, "{mib} MiB: {:?}", defaults(mib * MIB));
        }
        assert!(defaults(256 * MIB).total() <= 256 * MIB);
    }

    /// With three stores and one of them down, each store holds half of the connections and streams.
    #[test]
    fn stores_with_16_gib_hold_1000_control_planes_with_three_api_servers_and_100_crds() {
        let (pools, api_servers) = (defaults(16_384 * MIB), 3 * 1000);
        let (connections, streams) = (api_servers * (63 + 100) / 2, api_servers * (56 + 100) / 2);
        assert!(
            connections < pools.connections * 9 / 10 && streams < pools.requests.min(pools.watchers) * 9 / 10
        );
        assert_eq!(pools.answers_bytes, 512 * MIB);
        assert!(defaults(262_144 * MIB).requests > 10 * pools.requests);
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
