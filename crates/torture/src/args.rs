//! The arguments of each test.

use std::path::PathBuf;

use clap::{Args, ValueEnum};

use crate::power::{Cut, Rules};

/// Which cluster.
#[derive(Clone, Debug, Args)]
pub(crate) struct ClusterArguments {
    /// The pontoon binary; default: the one beside this program.
    #[arg(long, value_name = "PATH")]
    pub(crate) pontoon: Option<PathBuf>,
    /// Use three etcd members instead, for comparison.
    #[arg(long, value_name = "PATH", conflicts_with = "pontoon")]
    pub(crate) etcd: Option<PathBuf>,
    /// Election timeout in milliseconds.
    #[arg(long, value_name = "MS", default_value_t = 1000)]
    pub(crate) election_timeout_ms: u64,
    /// Where the stores' directories are made; default: a new temporary directory.
    #[arg(long, value_name = "DIR")]
    pub(crate) dir: Option<PathBuf>,
    /// Keep the stores' directories and logs even if all is well.
    #[arg(long)]
    pub(crate) keep: bool,
    /// The stores listen on free ports from this one on; default: the program chooses.
    #[arg(long, value_name = "PORT")]
    pub(crate) first_port: Option<u16>,
    /// More flags for each store, after all others.
    #[arg(long, value_name = "FLAG", allow_hyphen_values = true)]
    pub(crate) store_flag: Vec<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Fault {
    /// kill -9, and a restart after about a second.
    Kill,
    /// SIGSTOP, and SIGCONT after one to two seconds.
    Stop,
    /// It can open no more files.
    Files,
    /// Idle clients have all its places.
    Places,
    /// It can start no thread.
    Threads,
    /// Nobody takes its log: the reader of standard error is stopped or gone.
    Reader,
    /// It may not write its log's directory.
    Directory,
    /// kill -9, and one bit of its keyspaces' files has changed when it is started again.
    Damage,
    /// Somebody else has taken the room on its disk. Each store has one of its own, which needs root and loop devices.
    Room,
    /// No faults at all.
    None,
}

impl Fault {
    /// What a process runs out of or loses, as far as everybody may play it.
    pub(crate) const SCARCE: [Self; 6] =
        [Self::Files, Self::Places, Self::Threads, Self::Reader, Self::Directory, Self::Damage];

    /// Whether a store runs out of something, or loses it.
    pub(crate) fn is_loss(self) -> bool {
        !matches!(self, Self::Kill | Self::Stop | Self::None)
    }
}

#[derive(Debug, Args)]
pub(crate) struct RunArguments {
    #[command(flatten)]
    pub(crate) cluster: ClusterArguments,
    /// How long load and faults last.
    #[arg(long, default_value_t = 60)]
    pub(crate) seconds: u64,
    /// Clients, each with one call at a time.
    #[arg(long, default_value_t = 32)]
    pub(crate) clients: u32,
    /// Decides the faults and what each client does; default: from the clock.
    #[arg(long)]
    pub(crate) seed: Option<u64>,
    /// Which faults; one of them hits a random store every `--fault-every-ms`.
    #[arg(long, value_enum, value_delimiter = ',', default_value = "kill,stop")]
    pub(crate) faults: Vec<Fault>,
    /// Adds what a process runs out of or loses: files, places, threads, reader, directory, damage.
    #[arg(long)]
    pub(crate) scarce: bool,
    /// Time from fault to fault.
    #[arg(long, value_name = "MS", default_value_t = 2000)]
    pub(crate) fault_every_ms: u64,
    /// Keyspaces to spread over; more than one only with Pontoon.
    #[arg(long, default_value_t = 1)]
    pub(crate) keyspaces: u32,
    /// Contended keys in each keyspace, besides those that are written once.
    #[arg(long, default_value_t = 40)]
    pub(crate) keys: u32,
    /// Bytes in each value, at least 16.
    #[arg(long, default_value_t = 64)]
    pub(crate) value_size: usize,
    /// How long a client waits for one answer.
    #[arg(long, value_name = "MS", default_value_t = 3000)]
    pub(crate) timeout_ms: u64,
    /// How long load lasts around the moment when all three stores are killed at once; 0: leave that phase out.
    #[arg(long, default_value_t = 8)]
    pub(crate) all_killed_seconds: u64,
}

/// Whose power is cut.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Who {
    /// One store's.
    One,
    /// That of all stores at once.
    All,
    /// First the one, then the other.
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
    /// When a new name lasts.
    #[arg(long, value_enum, value_delimiter = ',', default_value = "posix,ext4")]
    pub(crate) rules: Vec<Rules>,
    /// What is left of what was not synced.
    #[arg(long, value_enum, value_delimiter = ',', default_value = "clean,names,ordered,torn,random")]
    pub(crate) cuts: Vec<Cut>,
    /// Whose power is cut.
    #[arg(long, value_enum, default_value = "both")]
    pub(crate) who: Who,
    /// How often each round is played, each time with the next seed.
    #[arg(long, default_value_t = 1)]
    pub(crate) tries: u32,
    /// Cuts in each round: the first one hits stores that are new.
    #[arg(long, default_value_t = 2)]
    pub(crate) cuts_per_round: u32,
    /// How long clients write before a cut, and half of that after it.
    #[arg(long, value_name = "MS", default_value_t = 2000)]
    pub(crate) load_ms: u64,
    /// Clients, each with one call at a time.
    #[arg(long, default_value_t = 16)]
    pub(crate) clients: u32,
    /// Bytes in each value, at least 16.
    #[arg(long, default_value_t = 256)]
    pub(crate) value_size: usize,
    /// Decides the cuts and what each client does; default: from the clock.
    #[arg(long)]
    pub(crate) seed: Option<u64>,
}

/// A play in containers.
#[derive(Debug, Args)]
pub(crate) struct ContainerArguments {
    /// The image; `deploy/local-image` makes it.
    #[arg(long, default_value = "pontoon:local")]
    pub(crate) image: String,
    /// The pontoon binary, for its commands; default: the one beside this program.
    #[arg(long, value_name = "PATH")]
    pub(crate) pontoon: Option<PathBuf>,
    /// How long a store is cut off, paused or dead.
    #[arg(long, default_value_t = 4)]
    pub(crate) away_seconds: u64,
    /// Clients, each with one call at a time.
    #[arg(long, default_value_t = 8)]
    pub(crate) clients: u32,
    /// Decides what each client does.
    #[arg(long, default_value_t = 1)]
    pub(crate) seed: u64,
}

#[derive(Debug, Args)]
pub(crate) struct FailoverArguments {
    #[command(flatten)]
    pub(crate) cluster: ClusterArguments,
    /// How often the leader is killed.
    #[arg(long, default_value_t = 20)]
    pub(crate) tries: u32,
    /// Time from probe to probe.
    #[arg(long, value_name = "MS", default_value_t = 5)]
    pub(crate) probe_every_ms: u64,
}

#[derive(Debug, Args)]
pub(crate) struct MemoryArguments {
    #[command(flatten)]
    pub(crate) cluster: ClusterArguments,
    /// How long the follower is stopped.
    #[arg(long, default_value_t = 60)]
    pub(crate) seconds: u64,
    /// Clients, each with one call at a time, on the two other stores.
    #[arg(long, default_value_t = 64)]
    pub(crate) clients: u32,
    /// Bytes in each value.
    #[arg(long, default_value_t = 4096)]
    pub(crate) value_size: usize,
    /// Different keys that are overwritten.
    #[arg(long, default_value_t = 1000)]
    pub(crate) keys: u32,
    /// Puts a second of all clients together; default: as many as are answered.
    #[arg(long)]
    pub(crate) rate: Option<f64>,
    /// How long load runs before the follower is stopped, so that caches are warm.
    #[arg(long, value_name = "SECONDS", default_value_t = 5)]
    pub(crate) warm_up: u64,
    /// Time from compaction to compaction, so that history is not what grows; 0: never.
    #[arg(long, value_name = "SECONDS", default_value_t = 5)]
    pub(crate) compact_every: u64,
    /// How long the follower may take to catch up while the load continues.
    #[arg(long, value_name = "SECONDS", default_value_t = 600)]
    pub(crate) catch_up_seconds: u64,
}

/// From one build to another.
#[derive(Debug, Args)]
pub(crate) struct UpgradeArguments {
    #[command(flatten)]
    pub(crate) cluster: ClusterArguments,
    /// The pontoon binary of before; `--pontoon` is the one of after.
    #[arg(long, value_name = "PATH")]
    pub(crate) from: PathBuf,
    /// How long the cluster stays as it is between two changes.
    #[arg(long, default_value_t = 4)]
    pub(crate) seconds: u64,
    /// Clients, each with one call at a time.
    #[arg(long, default_value_t = 16)]
    pub(crate) clients: u32,
    /// Decides what each client does.
    #[arg(long, default_value_t = 1)]
    pub(crate) seed: u64,
    /// No store goes back to the build of before: for builds that write another format.
    #[arg(long)]
    pub(crate) no_way_back: bool,
}

/// Restarts in order.
#[derive(Debug, Args)]
pub(crate) struct RollingArguments {
    #[command(flatten)]
    pub(crate) cluster: ClusterArguments,
    /// How often each store is restarted.
    #[arg(long, default_value_t = 3)]
    pub(crate) rounds: u32,
    /// Calls a second, of all clients together.
    #[arg(long, default_value_t = 2000)]
    pub(crate) rate: u32,
    /// Clients, each with one call at a time.
    #[arg(long, default_value_t = 100)]
    pub(crate) clients: u32,
    /// Decides what each client does.
    #[arg(long, default_value_t = 1)]
    pub(crate) seed: u64,
}

/// Leases whose leader is lost.
#[derive(Debug, Args)]
pub(crate) struct LeasesArguments {
    #[command(flatten)]
    pub(crate) cluster: ClusterArguments,
    /// How often the leader is lost in each way.
    #[arg(long, default_value_t = 20)]
    pub(crate) tries: u32,
    /// Which ways; default: all.
    #[arg(long, value_enum, value_delimiter = ',')]
    pub(crate) losses: Vec<Loss>,
    /// The leases' time to live in seconds.
    #[arg(long, default_value_t = 4)]
    pub(crate) ttl: i64,
    /// Owners at each store.
    #[arg(long, default_value_t = 5)]
    pub(crate) owners: u32,
}

/// A way in which a leader is lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Loss {
    /// kill -9.
    Killed,
    /// SIGSTOP.
    Stopped,
    /// Nothing passes between it and the other stores.
    CutOff,
    /// What it says to the other stores is lost.
    Unheard,
    /// What the other stores say to it is lost.
    Deaf,
}

/// Replicas of many groups on their way.
#[derive(Debug, Args)]
pub(crate) struct GrowArguments {
    #[command(flatten)]
    pub(crate) cluster: ClusterArguments,
    /// Keyspaces, each a group of three replicas.
    #[arg(long, default_value_t = 300)]
    pub(crate) groups: u64,
    /// Writes a second while all this happens.
    #[arg(long, default_value_t = 500.0)]
    pub(crate) rate: f64,
    /// Bytes of each value.
    #[arg(long, default_value_t = 1024)]
    pub(crate) value_size: usize,
    /// How long it is written before, to compare with; and first of all, so that the groups hold something.
    #[arg(long, default_value_t = 20)]
    pub(crate) seconds: u64,
    /// How long a join or a kick may take.
    #[arg(long, value_name = "SECONDS", default_value_t = 300)]
    pub(crate) moves_max: u64,
}

#[derive(Debug, Args)]
pub(crate) struct ScaleArguments {
    #[command(flatten)]
    pub(crate) cluster: ClusterArguments,
    /// How many keyspaces: a column of the table for each number.
    #[arg(long, value_delimiter = ',', default_value = "1000,10000")]
    pub(crate) keyspaces: Vec<u64>,
    /// How long the quiet keyspace is written to, alone and beside others.
    #[arg(long, default_value_t = 10)]
    pub(crate) seconds: u64,
    /// How long a step may take: making the keyspaces, or a write to each of them.
    #[arg(long, value_name = "SECONDS", default_value_t = 900)]
    pub(crate) patience: u64,
}

#[derive(Debug, Args)]
pub(crate) struct CheckArguments {
    /// What a failed run left behind.
    pub(crate) file: PathBuf,
}

#[derive(Debug, Args)]
pub(crate) struct ChildArguments {
    /// What to become.
    pub(crate) program: PathBuf,
    /// Its arguments.
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    pub(crate) arguments: Vec<String>,
}
