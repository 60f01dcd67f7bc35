//! Where the time of a slow keyspace's requests goes, and stores whose network or CPU makes all requests slow.

use std::cmp::Reverse;
use std::fmt;

use pontoon_proto::v1::{GroupHealth, HealthResponse, StoreHealth};
use serde::Serialize;

use super::facts::{Facts, counted, listed, time, titled, voters};
use super::kind::ProblemKind;
use super::readings::{latency, starved_percent};
use super::stores::is_slow;
use super::{Problem, Severity};

/// The latency is split into its parts from this value on, and is a problem from `SLOW_US` on.
const SPLIT_US: u64 = 50_000;
const SLOW_US: u64 = 500_000;
/// The network is slow if no store has a majority of the stores within this round-trip time.
const FAR_US: u64 = 250_000;
/// A lack of CPU is reported even without slow requests if a store's threads wait this long on average.
const CPU_SCARCE_US: u64 = 25_000;

/// The name of the latency that holds the waits of one keyspace in a store's fair queue.
pub(super) fn queue_latency_name(group_id: u64) -> String {
    format!("queue/{group_id}")
}

/// The p90 latency of a keyspace's recent requests, split into its parts. They are estimates from the stores' own measurements, in
/// microseconds, and add up to the total.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct LatencySplit {
    /// The p90 latency at the store where it is highest.
    pub total_us: u64,
    /// The wait in a store's fair queue.
    pub queue_us: u64,
    /// The round trips to the leader, and from it to a quorum.
    pub network_us: u64,
    /// The syncs of the leader and of a quorum.
    pub disk_us: u64,
    /// Applying the committed entries.
    pub apply_us: u64,
    /// The wait for a CPU.
    pub cpu_us: u64,
    /// The rest, such as reading a large range.
    pub other_us: u64,
    /// The name of the largest part: `queue`, `network`, `disk`, `apply`, `cpu` or `other`.
    pub largest: &'static str,
}

/// A part of a [`LatencySplit`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Part {
    Queue,
    Network,
    Disk,
    Apply,
    Cpu,
    Other,
}

impl Part {
    fn name(self) -> &'static str {
        match self {
            Self::Queue => "queue",
            Self::Network => "network",
            Self::Disk => "disk",
            Self::Apply => "apply",
            Self::Cpu => "cpu",
            Self::Other => "other",
        }
    }

    fn description(self) -> &'static str {
        if self == Self::Cpu { "waiting for a CPU" } else { self.name() }
    }
}

/// Returns the value of the slowest among the fastest `others` that complete a majority of `all` stores.
fn of_quorum(others: impl Iterator<Item = u64>, all: usize) -> u64 {
    let mut values: Vec<_> = others.collect();
    values.sort_unstable();
    values.into_iter().take(all / 2).max().unwrap_or(0)
}

impl LatencySplit {
    /// Splits the latency of the keyspace that the health request named; `None` if its requests are fast.
    #[must_use]
    pub fn of(health: &HealthResponse) -> Option<Self> {
        let (facts, group) = (Facts::new(health), health.group.as_ref()?);
        let p90 = |report: &StoreHealth| {
            Some(report.traffic.iter().find(|it| it.keyspace_id == group.group_id)?.p90_us)
        };
        let (total_us, called) =
            health.reports.iter().filter_map(|it| Some((p90(it)?, it))).max_by_key(|(p90, _)| *p90)?;
        let (leader, voters) = (facts.report(group.leader?).filter(|_| total_us >= SPLIT_US)?, voters(group));
        let followers = || voters.iter().filter(|id| **id != leader.store).filter_map(|id| facts.report(*id));
        let replicated =
            |of: &dyn Fn(&StoreHealth) -> u64| of(leader).max(of_quorum(followers().map(of), voters.len()));
        let round_trip = |to: &StoreHealth| to.round_trips_us.get(&leader.store).copied().unwrap_or(0);
        let starved = |report: &StoreHealth| starved_percent(report).unwrap_or(0);
        let starved = replicated(&starved).max(starved(called));
        let median = |report: &StoreHealth, what: &str| latency(report, what).map_or(0, |it| it.p50_us);
        // Without a free CPU, the tail of every latency is a wait for one.
        let tail = |report: &StoreHealth, what: &str| {
            latency(report, what).map_or(0, |it| if starved > 0 { it.p50_us } else { it.p99_us })
        };
        // A write also waits for the rest of the sync that is in progress.
        let sync = |report: &StoreHealth| if is_slow(report) { tail(report, "sync") } else { median(report, "sync") } * 3 / 2;
        let queue = queue_latency_name(group.group_id);

        let mut left = total_us;
        let mut take = |us: u64| {
            let taken = us.min(left);
            left -= taken;
            taken
        };
        let network_us = take(round_trip(called) + replicated(&round_trip));
        let disk_us = take(replicated(&sync));
        let queue_us = take(tail(called, &queue).max(tail(leader, &queue)));
        let apply_us = take(tail(called, "apply").max(tail(leader, "apply")));
        let cpu_us = left * starved / 100;
        let split = Self {
            total_us,
            queue_us,
            network_us,
            disk_us,
            apply_us,
            cpu_us,
            other_us: left - cpu_us,
            largest: "",
        };
        Some(Self { largest: split.largest_part().name(), ..split })
    }

    fn largest_part(&self) -> Part {
        self.parts()[0].0
    }

    /// Returns each part with its time, the largest first.
    fn parts(&self) -> [(Part, u64); 6] {
        let mut parts = [
            (Part::Queue, self.queue_us),
            (Part::Network, self.network_us),
            (Part::Disk, self.disk_us),
            (Part::Apply, self.apply_us),
            (Part::Cpu, self.cpu_us),
            (Part::Other, self.other_us),
        ];
        parts.sort_by_key(|(_, us)| Reverse(*us));
        parts
    }
}

impl fmt::Display for LatencySplit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let parts = self.parts().map(|(part, us)| format!("{} {}", part.description(), time(us / 1000)));
        write!(f, "the p90 latency of {} divides into: {}", time(self.total_us / 1000), parts.join(", "))
    }
}

/// Reports a keyspace whose requests are slow, and names the largest part of their latency.
pub(super) fn of_group(facts: &Facts<'_>, group: &GroupHealth) -> Option<Problem> {
    let split = LatencySplit::of(facts.health).filter(|split| split.total_us >= SLOW_US)?;
    let (part, next) = match split.largest_part() {
        Part::Queue => ("in the fair queue", "send fewer requests at a time, or add stores"),
        Part::Network => (
            "on the network between the stores",
            "`pontoon status --wide` has the round-trip times; let clients call stores near the leader, or set a leader zone",
        ),
        Part::Disk => ("on disk syncs", "give the stores faster disks, or disks of their own"),
        Part::Apply => (
            "on applying entries",
            "look for large transactions and range deletes, in this keyspace and in others",
        ),
        Part::Cpu => {
            ("waiting for a CPU", "give the stores more CPU, or stop other programs on their machines")
        }
        // A past election looks like this too, so it is no problem by itself.
        Part::Other => return None,
    };
    let what = format!("requests of {} are slow, and spend most of their time {part}", titled(group));
    Some(
        Problem::new(ProblemKind::Slow.name(), Severity::Risk, what, next)
            .because([split.to_string()])
            .of([&group.group]),
    )
}

/// Like [`of_group`], if the largest part is the wait for a CPU. That makes disks and queues look slow too.
pub(super) fn starved(facts: &Facts<'_>, group: &GroupHealth) -> Option<Problem> {
    LatencySplit::of(facts.health)
        .filter(|split| split.largest_part() == Part::Cpu)
        .and_then(|_| of_group(facts, group))
}

/// Returns whether a store's `problem` is already a part of a keyspace's `cause`.
pub(super) fn is_part_of(problem: &Problem, cause: &Problem) -> bool {
    ProblemKind::Slow.matches(cause)
        && (ProblemKind::CpuScarce.matches(problem) || ProblemKind::DiskSlow.matches(problem))
}

pub(super) fn diagnose(facts: &Facts<'_>, problems: &mut Vec<Problem>) {
    let (reports, members) = (&facts.health.reports, facts.members().count());
    let to_majority = |report: &StoreHealth| of_quorum(report.round_trips_us.values().copied(), members);
    if let Some(nearest) =
        reports.iter().min_by_key(|it| to_majority(it)).filter(|it| to_majority(it) >= FAR_US)
    {
        let what = format!(
            "the network between the stores is slow: each write waits {} or more for it",
            time(to_majority(nearest) / 1000)
        );
        let evidence = nearest.round_trips_us.iter().map(|(peer, us)| {
            format!("a round trip from {} to {} takes {}", nearest.name, facts.name(*peer), time(us / 1000))
        });
        let next =
            "check the links between the stores for congestion, or place a majority of them closer together";
        problems.push(Problem::new("network-slow", Severity::Risk, what, next).because(evidence));
    }
    let is_scarce =
        |report: &&StoreHealth| report.cpu.is_some_and(|cpu| cpu.waiting_us >= cpu.turns * CPU_SCARCE_US);
    let starved: Vec<_> = reports
        .iter()
        .filter(is_scarce)
        .filter_map(|it| Some((it.name.clone(), starved_percent(it)?)))
        .collect();
    if !starved.is_empty() {
        let names: Vec<_> = starved.iter().map(|(name, _)| name.clone()).collect();
        let what = format!(
            "there is too little CPU for {}: {}",
            counted(names.len() as u64, "store"),
            listed(&names)
        );
        let evidence = starved.iter().map(|(name, percent)| {
            format!("the threads of {name} wait for a CPU {percent} % of the time that they could run")
        });
        let next = "give these stores more CPU, or stop other programs on their machines";
        problems.push(
            Problem::new(ProblemKind::CpuScarce.name(), Severity::Note, what, next)
                .because(evidence)
                .at(names),
        );
    }
}
