//! The arguments of each test.

use std::path::PathBuf;

use clap::{Args, ValueEnum};

use crate::power::{Cut, Rules};

/// The cluster under test.
#[derive(Clone, Debug, Args)]
pub(crate) struct ClusterArguments {
    /// The pontoon binary; default: the one next to this program.
    #[arg(long, value_name = "PATH")]
    pub(crate) pontoon: Option<PathBuf>,
    /// Use three etcd members instead, for comparison.
    #[arg(long, value_name = "PATH")]
    pub(crate) etcd: Option<PathBuf>,
    /// Election timeout in milliseconds.
    #[arg(long, value_name = "MS", default_value_t = 1000)]
    pub(crate) election_timeout_ms: u64,
    /// The parent of the stores' directories; default: a new temporary directory.
    #[arg(long, value_name = "DIR")]
    pub(crate) dir: Option<PathBuf>,
    /// Keep the stores' directories and logs even if the test passes.
    #[arg(long)]
    pub(crate) keep: bool,
    /// The stores listen on free ports from this one on; default: the program chooses.
    #[arg(long, value_name = "PORT")]
    pub(crate) first_port: Option<u16>,
    /// An additional flag for every store, passed after all others; repeatable.
    #[arg(long, value_name = "FLAG", allow_hyphen_values = true)]
    pub(crate) store_flag: Vec<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Fault {
    /// kill -9, and a restart after about a second.
    Kill,
    /// SIGSTOP, and SIGCONT after one to two seconds.
    Stop,
    /// The store reaches its limit of open files.
    Files,
    /// Idle clients take all of the store's connection slots.
    Places,
    /// The store cannot start threads.
    Threads,
    /// The reader of the store's standard error stops or exits.
    Reader,
    /// The store loses write permission on its log directory.
    Directory,
    /// kill -9, and a flipped bit in the keyspace files before the restart.
    Damage,
    /// The store's disk is full. Each store gets its own file system, which needs root and loop devices.
    Room,
    /// No faults at all.
    None,
}

impl Fault {
    /// The resource exhaustion faults that do not need root.
    pub(crate) const SCARCE: [Self; 6] =
        [Self::Files, Self::Places, Self::Threads, Self::Reader, Self::Directory, Self::Damage];

    /// Whether the fault exhausts or removes a resource.
    pub(crate) fn is_resource_fault(self) -> bool {
        !matches!(self, Self::Kill | Self::Stop | Self::None)
    }
}

#[derive(Debug, Args)]
pub(crate) struct RunArguments {
    #[command(flatten)]
    pub(crate) cluster: ClusterArguments,
    /// The duration of the load and the faults.
    #[arg(long, default_value_t = 60)]
    pub(crate) seconds: u64,
    /// Concurrent clients, each with one request in flight.
    #[arg(long, default_value_t = 32)]
    pub(crate) clients: u32,
    /// Determines the faults and the clients' choices; default: from the clock.
    #[arg(long)]
    pub(crate) seed: Option<u64>,
    /// The faults to choose from; one hits a random store every `--fault-every-ms`.
    #[arg(long, value_enum, value_delimiter = ',', default_value = "kill,stop")]
    pub(crate) faults: Vec<Fault>,
    /// Add the resource exhaustion faults: files, places, threads, reader, directory, damage.
    #[arg(long)]
    pub(crate) scarce: bool,
    /// The interval between faults.
    #[arg(long, value_name = "MS", default_value_t = 2000)]
    pub(crate) fault_every_ms: u64,
    /// Keyspaces to spread over; more than one only with Pontoon.
    #[arg(long, default_value_t = 1)]
    pub(crate) keyspaces: u32,
    /// Contended keys in each keyspace, in addition to the write-once keys.
    #[arg(long, default_value_t = 40)]
    pub(crate) keys: u32,
    /// Bytes in each value, at least 16.
    #[arg(long, default_value_t = 64)]
    pub(crate) value_size: usize,
    /// The timeout of each request.
    #[arg(long, value_name = "MS", default_value_t = 3000)]
    pub(crate) timeout_ms: u64,
    /// The duration of the phase in which all three stores are killed at once; 0 skips it.
    #[arg(long, default_value_t = 8)]
    pub(crate) all_killed_seconds: u64,
}

/// The stores that lose power.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Who {
    /// One store.
    One,
    /// All stores at once.
    All,
    /// One round with one store, then one with all.
    Both,
}

impl Who {
    pub(crate) fn is_meant(self, all: bool) -> bool {
        self == Self::Both || (self == Self::All) == all
    }
}

/// Power cuts.
#[derive(Debug, Args)]
pub(crate) struct PowerArguments {
    #[command(flatten)]
    pub(crate) cluster: ClusterArguments,
    /// The rules for when a new directory entry is durable.
    #[arg(long, value_enum, value_delimiter = ',', default_value = "posix,ext4")]
    pub(crate) rules: Vec<Rules>,
    /// Which unsynced data survives a power cut.
    #[arg(long, value_enum, value_delimiter = ',', default_value = "clean,names,ordered,torn,random")]
    pub(crate) cuts: Vec<Cut>,
    /// The stores that lose power.
    #[arg(long, value_enum, default_value = "both")]
    pub(crate) who: Who,
    /// Repetitions of each round, with consecutive seeds.
    #[arg(long, default_value_t = 1)]
    pub(crate) tries: u32,
    /// Power cuts in each round. The first one hits newly created stores.
    #[arg(long, default_value_t = 2)]
    pub(crate) cuts_per_round: u32,
    /// The duration of the load before a cut. It continues for half as long after the cut.
    #[arg(long, value_name = "MS", default_value_t = 2000)]
    pub(crate) load_ms: u64,
    /// Concurrent clients, each with one request in flight.
    #[arg(long, default_value_t = 16)]
    pub(crate) clients: u32,
    /// Bytes in each value, at least 16.
    #[arg(long, default_value_t = 256)]
    pub(crate) value_size: usize,
    /// Determines the cuts and the clients' choices; default: from the clock.
    #[arg(long)]
    pub(crate) seed: Option<u64>,
}

/// The test in containers.
#[derive(Debug, Args)]
pub(crate) struct ContainerArguments {
    /// The container image; `deploy/local-image` builds it.
    #[arg(long, default_value = "pontoon:local")]
    pub(crate) image: String,
    /// The pontoon binary for admin commands; default: the one next to this program.
    #[arg(long, value_name = "PATH")]
    pub(crate) pontoon: Option<PathBuf>,
    /// The time for which a store is partitioned, paused or dead.
    #[arg(long, default_value_t = 4)]
    pub(crate) away_seconds: u64,
    /// Concurrent clients, each with one request in flight.
    #[arg(long, default_value_t = 8)]
    pub(crate) clients: u32,
    /// Determines the clients' choices.
    #[arg(long, default_value_t = 1)]
    pub(crate) seed: u64,
}

#[derive(Debug, Args)]
pub(crate) struct FailoverArguments {
    #[command(flatten)]
    pub(crate) cluster: ClusterArguments,
    /// The number of times that the leader is killed.
    #[arg(long, default_value_t = 20)]
    pub(crate) tries: u32,
    /// The interval between probes.
    #[arg(long, value_name = "MS", default_value_t = 5)]
    pub(crate) probe_every_ms: u64,
}

#[derive(Debug, Args)]
pub(crate) struct MemoryArguments {
    #[command(flatten)]
    pub(crate) cluster: ClusterArguments,
    /// The time for which the follower is stopped.
    #[arg(long, default_value_t = 60)]
    pub(crate) seconds: u64,
    /// Concurrent clients on the two other stores, each with one request in flight.
    #[arg(long, default_value_t = 64)]
    pub(crate) clients: u32,
    /// Bytes in each value.
    #[arg(long, default_value_t = 4096)]
    pub(crate) value_size: usize,
    /// The number of distinct keys that are overwritten.
    #[arg(long, default_value_t = 1000)]
    pub(crate) keys: u32,
    /// Total puts per second; default: unlimited.
    #[arg(long)]
    pub(crate) rate: Option<f64>,
    /// Seconds of load before the follower is stopped, to warm the caches.
    #[arg(long, value_name = "SECONDS", default_value_t = 5)]
    pub(crate) warm_up: u64,
    /// The interval between compactions, which keep the history from growing; 0: never.
    #[arg(long, value_name = "SECONDS", default_value_t = 5)]
    pub(crate) compact_every: u64,
    /// The time limit for the follower to catch up while the load continues.
    #[arg(long, value_name = "SECONDS", default_value_t = 600)]
    pub(crate) catch_up_seconds: u64,
}

/// A rolling upgrade from one build to another.
#[derive(Debug, Args)]
pub(crate) struct UpgradeArguments {
    #[command(flatten)]
    pub(crate) cluster: ClusterArguments,
    /// The old pontoon binary; `--pontoon` is the new one.
    #[arg(long, value_name = "PATH")]
    pub(crate) from: PathBuf,
    /// The pause between two restarts.
    #[arg(long, default_value_t = 4)]
    pub(crate) seconds: u64,
    /// Concurrent clients, each with one request in flight.
    #[arg(long, default_value_t = 16)]
    pub(crate) clients: u32,
    /// Determines the clients' choices.
    #[arg(long, default_value_t = 1)]
    pub(crate) seed: u64,
    /// Skip the downgrade of the first store; for builds that change a format.
    #[arg(long)]
    pub(crate) no_way_back: bool,
}

/// A rolling restart.
#[derive(Debug, Args)]
pub(crate) struct RollingArguments {
    #[command(flatten)]
    pub(crate) cluster: ClusterArguments,
    /// The number of stores. They are spread over three zones.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(3..))]
    pub(crate) stores: u8,
    /// The number of keyspaces, over which the requests are spread.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) keyspaces: u64,
    /// The number of restarts of each store.
    #[arg(long, default_value_t = 3)]
    pub(crate) rounds: u32,
    /// Total requests per second.
    #[arg(long, default_value_t = 2000)]
    pub(crate) rate: u32,
    /// Concurrent clients, each with one request in flight.
    #[arg(long, default_value_t = 100)]
    pub(crate) clients: u32,
    /// Determines the clients' choices.
    #[arg(long, default_value_t = 1)]
    pub(crate) seed: u64,
}

/// Leases under leader failures.
#[derive(Debug, Args)]
pub(crate) struct LeasesArguments {
    #[command(flatten)]
    pub(crate) cluster: ClusterArguments,
    /// Repetitions of each kind of leader failure.
    #[arg(long, default_value_t = 20)]
    pub(crate) tries: u32,
    /// The kinds of leader failure; default: all.
    #[arg(long, value_enum, value_delimiter = ',')]
    pub(crate) losses: Vec<Loss>,
    /// The leases' time to live in seconds.
    #[arg(long, default_value_t = 4)]
    pub(crate) ttl: i64,
    /// Lease holders at each store.
    #[arg(long, default_value_t = 5)]
    pub(crate) owners: u32,
}

/// A kind of leader failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Loss {
    /// kill -9.
    Killed,
    /// SIGSTOP.
    Stopped,
    /// A partition from the other stores, in both directions.
    CutOff,
    /// The leader's messages to the other stores are lost.
    Unheard,
    /// The other stores' messages to the leader are lost.
    Deaf,
}

/// Rebalancing of many groups.
#[derive(Debug, Args)]
pub(crate) struct GrowArguments {
    #[command(flatten)]
    pub(crate) cluster: ClusterArguments,
    /// Keyspaces, each a group of three replicas.
    #[arg(long, default_value_t = 300)]
    pub(crate) groups: u64,
    /// Writes per second during the test.
    #[arg(long, default_value_t = 500.0)]
    pub(crate) rate: f64,
    /// Bytes of each value.
    #[arg(long, default_value_t = 1024)]
    pub(crate) value_size: usize,
    /// The duration of the initial fill, and of the baseline measurement after it.
    #[arg(long, default_value_t = 20)]
    pub(crate) seconds: u64,
    /// The time limit for rebalancing after a store joins or is removed.
    #[arg(long, value_name = "SECONDS", default_value_t = 300)]
    pub(crate) moves_max: u64,
}

#[derive(Debug, Args)]
pub(crate) struct ScaleArguments {
    #[command(flatten)]
    pub(crate) cluster: ClusterArguments,
    /// Numbers of keyspaces; each becomes a column of the table.
    #[arg(long, value_delimiter = ',', default_value = "1000,10000")]
    pub(crate) keyspaces: Vec<u64>,
    /// The duration of the writes to the quiet keyspace, alone and under load from others.
    #[arg(long, default_value_t = 10)]
    pub(crate) seconds: u64,
    /// The time limit of a step: creating the keyspaces, or writing once to each.
    #[arg(long, value_name = "SECONDS", default_value_t = 900)]
    pub(crate) patience: u64,
}

#[derive(Debug, Args)]
pub(crate) struct CheckArguments {
    /// The history file of a failed run.
    pub(crate) file: PathBuf,
}

#[derive(Debug, Args)]
pub(crate) struct ChildArguments {
    /// The program to execute.
    pub(crate) program: PathBuf,
    /// Its arguments.
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    pub(crate) arguments: Vec<String>,
}
