//! One run: a phase of fault injection, then a healing phase that checks liveness.

use std::collections::BTreeMap;
use std::fmt;

use pontoon_raft_core::{GroupId, ReplicaId, StoreId};

use super::cluster::{Cluster, Event};
use super::invariants::{Violation, violated};

/// The time within which every group must commit after healing. It covers several of the longest election timeouts that
/// a run can set (2.5 s), plus disk and network delays.
const HEALING_MS: u64 = 60_000;

/// The statistics of a simulation run that violated no invariant.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Report {
    /// The random seed that determines the run.
    pub seed: u64,
    /// A hash of the run's events; equal for identical runs.
    pub fingerprint: u64,
    /// The number of Raft groups that the run simulated.
    pub groups: u64,
    /// The number of simulation events that the run processed.
    pub events: u64,
    /// The number of commands acknowledged to clients.
    pub acknowledged: usize,
    /// The number of reads served.
    pub reads: u64,
    /// The highest term in any group.
    pub terms: u64,
    /// The number of faults and rare events, by kind.
    pub counts: BTreeMap<&'static str, u64>,
    /// The event log, if it was kept.
    pub trace: Vec<String>,
}

/// The summed statistics of many runs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Totals {
    seeds: u64,
    groups: u64,
    events: u64,
    acknowledged: u64,
    reads: u64,
    terms: u64,
    counts: BTreeMap<&'static str, u64>,
}

impl Totals {
    /// Adds one run's statistics.
    pub fn add(&mut self, report: &Report) {
        self.seeds += 1;
        self.groups += report.groups;
        self.events += report.events;
        self.acknowledged += report.acknowledged as u64;
        self.reads += report.reads;
        self.terms += report.terms;
        for (kind, count) in &report.counts {
            *self.counts.entry(kind).or_default() += count;
        }
    }
}

impl fmt::Display for Totals {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { seeds, groups, events, acknowledged, reads, terms, counts } = self;
        write!(
            f,
            "{seeds} seeds, {groups} groups, {events} events, {acknowledged} commands acknowledged, {reads} reads served, \
             {terms} terms"
        )?;
        counts.iter().try_for_each(|(kind, count)| write!(f, ", {count} {kind}"))
    }
}

/// A run that violated an invariant.
#[derive(Clone, Debug)]
pub struct Failure {
    /// The random seed that reproduces the failed run.
    pub seed: u64,
    /// The simulated time of the violation, in milliseconds.
    pub at_ms: u64,
    /// The violated invariant.
    pub violation: Violation,
    /// The event log, if it was kept.
    pub trace: Vec<String>,
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { seed, at_ms, violation, .. } = self;
        write!(
            f,
            "seed {seed} broke \"{}\" at {at_ms} ms: {}\nreplay: cargo run --release -p pontoon-sim --bin pontoon-seeds \
              -- --first {seed} --seeds 1 --trace",
            violation.invariant, violation.detail
        )
    }
}

/// Runs one seed. If `keep_trace` is set, the result includes a readable event log.
///
/// # Errors
/// An invariant was violated.
pub fn run(seed: u64, keep_trace: bool) -> Result<Report, Box<Failure>> {
    let mut cluster = Cluster::new(seed, keep_trace);
    match inject_faults(&mut cluster).and_then(|()| healing(&mut cluster)) {
        Ok(()) => {
            let cores = cluster.stores.values().flat_map(|store| store.replicas.values());
            let terms = cores.filter_map(|host| host.group.as_ref()).map(|core| core.term().0);
            Ok(Report {
                seed,
                fingerprint: cluster.trace.fingerprint(),
                groups: cluster.profile.groups,
                events: cluster.events,
                acknowledged: cluster.groups.values().map(|g| g.invariants.acknowledged.len()).sum(),
                reads: cluster.groups.values().map(|g| g.invariants.reads.served).sum(),
                terms: terms.max().unwrap_or(0),
                counts: cluster.trace.counts().clone(),
                trace: cluster.trace.lines().to_vec(),
            })
        }
        Err(violation) => Err(Box::new(Failure {
            seed,
            at_ms: cluster.now,
            violation,
            trace: cluster.trace.lines().to_vec(),
        })),
    }
}

fn inject_faults(cluster: &mut Cluster) -> Result<(), Violation> {
    while cluster.step(cluster.profile.duration_ms)? {}
    Ok(())
}

/// Heals all faults, and checks that the members of every group catch up with their leader within `HEALING_MS`.
fn healing(cluster: &mut Cluster) -> Result<(), Violation> {
    cluster.network.healed = true;
    cluster.network.mend();
    // Lower the clients' request rate, so that followers catch up even with the smallest limit on appends in
    // flight.
    cluster.profile.request_every_ms = cluster.profile.request_every_ms.max(600);
    let ids: Vec<StoreId> = cluster.stores.keys().copied().collect();
    for id in &ids {
        let now = cluster.now;
        let store = cluster.store_mut(*id);
        store.paused_until = store.paused_until.min(now);
        store.disk.hangs_until = 0;
        let local = store.local(now);
        for core in store.replicas.values_mut().filter_map(|replica| replica.group.as_mut()) {
            // Remove all flow-control limits.
            for peer in core.configuration().members() {
                core.send_credit(local, peer, None);
            }
        }
        cluster.after(0, Event::Restart(*id));
    }
    let end = cluster.now + HEALING_MS;
    let mut open: Vec<GroupId> = cluster.groups.keys().copied().collect();
    while cluster.now < end {
        let slice = (cluster.now + 500).min(end);
        while cluster.step(slice)? {}
        open.retain(|group| !cluster.leader(*group).is_some_and(|leader| agreed(cluster, *group, leader)));
        if open.is_empty() {
            return finish(cluster);
        }
    }
    let group = open[0];
    let cores = cluster.stores.values().filter_map(|store| store.replicas.get(&group)?.group.as_ref());
    let states: Vec<_> = cores.map(|core| format!("\n  {}", core.status())).collect();
    let waiting = cluster.groups[&group].invariants.reads.waiting();
    let detail = format!(
        "group {group} (and {} more): no agreement {HEALING_MS} ms after healing; {waiting} reads wait{}",
        open.len() - 1,
        states.concat()
    );
    violated("liveness", detail)
}

/// Whether the leader has committed in its term, and all members follow it and have applied nearly up to its commit
/// index.
fn agreed(cluster: &Cluster, group: GroupId, leader: ReplicaId) -> bool {
    let host = |id: &ReplicaId| &cluster.stores[&id.store].replicas[&group];
    let Some(leading) = host(&leader).group.as_ref() else { return false };
    let term = leading.term();
    let commit = leading.commit_index();
    leading.entry_term(commit) == Some(term)
        && leading.configuration().members().iter().all(|id| {
            let host = host(id);
            host.group.as_ref().is_some_and(|core| core.term() == term && core.leader() == Some(leader))
                && host.machine.applied.0 + 40 > commit.0
        })
}

/// The final checks: every member applies a last write, no read is left pending, and the clients' history is
/// linearizable.
fn finish(cluster: &mut Cluster) -> Result<(), Violation> {
    cluster.profile.request_every_ms = 1 << 40;
    // Let in-flight writes and reads complete.
    let settled = cluster.now + 15_000;
    while cluster.step(settled)? {}
    let groups: Vec<GroupId> = cluster.groups.keys().copied().collect();
    for group in &groups {
        if let Some(leader) = cluster.leader(*group) {
            cluster.write(leader.store, *group, 3)?;
        }
    }
    let settled = cluster.now + 15_000;
    while cluster.step(settled)? {}
    groups.into_iter().try_for_each(|group| finished(cluster, group))
}

fn finished(cluster: &Cluster, group: GroupId) -> Result<(), Violation> {
    let state = &cluster.groups[&group];
    let waiting = state.invariants.reads.waiting();
    if waiting > 0 {
        return violated("one answer per read", format!("group {group}: {waiting} reads never ended"));
    }
    let host = |id: &ReplicaId| &cluster.stores[&id.store].replicas[&group];
    let leader = cluster.leader(group);
    let Some(leading) = leader.and_then(|id| host(&id).group.as_ref()) else {
        return violated("liveness", format!("group {group}: the leader is gone again"));
    };
    for id in leading.configuration().members() {
        let machine = &host(&id).machine;
        if machine.applied != leading.last_index() {
            let (at, last) = (machine.applied, leading.last_index());
            let detail = format!("group {group}: {id} executed up to {at}, the log ends at {last}");
            return violated("liveness", detail);
        }
        state.invariants.acknowledged.check(machine)?;
    }
    state.clients.check(group, &host(&leading.id()).machine)
}
