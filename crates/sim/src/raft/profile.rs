//! The fault profile of a run. Each seed generates its own, so that rare combinations occur too.

use super::rng::Rng;

/// The parameters of one simulation run. Rates are per thousand.
#[derive(Clone, Debug)]
pub struct Profile {
    /// The number of stores, each a process with one disk and one clock.
    pub stores: u64,
    /// The number of Raft groups in the simulated cluster.
    pub groups: u64,
    /// The number of initial voters per group.
    pub voters: u64,
    /// The number of replicas per group that start as non-members, and that a membership change may add
    /// later.
    pub spares: u64,
    /// The rate of message loss, per thousand messages.
    pub loss: u64,
    /// The rate of message duplication, per thousand messages.
    pub duplication: u64,
    /// The rate, per thousand, of messages that get a much longer delay than usual and so arrive out of
    /// order.
    pub straggling: u64,
    /// The maximum normal message delay.
    pub delay_ms_max: u64,
    /// The maximum duration of a disk sync.
    pub sync_ms_max: u64,
    /// The maximum interval between injected faults.
    pub fault_every_ms: u64,
    /// The maximum interval between client requests.
    pub request_every_ms: u64,
    /// The duration of fault injection.
    pub duration_ms: u64,
    /// The idle time after which a group quiesces; `None` disables quiescence.
    pub quiesce_after_ms: Option<u64>,
    /// Whether stores tell their replicas which peers are connected, so that a leader can quiesce despite
    /// disconnected followers.
    pub links: bool,
    /// Whether the heartbeats of all groups are aligned (`Config::align_heartbeats`).
    pub align_heartbeats: bool,
    /// The number of heartbeats per election timeout.
    pub heartbeats_per_timer: u64,
    /// Whether pre-vote is enabled.
    pub pre_vote: bool,
    /// The maximum bytes per append.
    pub append_bytes_max: u64,
    /// The maximum number of appends in flight per follower.
    pub inflight_messages_max: usize,
    /// The number of applied entries in the log above which it may be compacted.
    pub log_entries_max: u64,
    /// Whether the run includes membership changes.
    pub membership: bool,
    /// Whether logs are compacted, so that snapshots are needed.
    pub compaction: bool,
    /// Whether stores lose power.
    pub crashes: bool,
    /// Whether links are cut, one way or both, or flap.
    pub partitions: bool,
    /// Whether the injected faults include process pauses of stores.
    pub pauses: bool,
    /// Whether disks hang for seconds or fail.
    pub disk_faults: bool,
    /// The range of clock rates, in local milliseconds per simulated second.
    pub clocks: (u64, u64),
    /// The clock-drift margin for leader leases; `None` disables these leases.
    pub lease_margin_ms: Option<u64>,
    /// Whether short leader leases (`Group::enable_short_leases`) are enabled. They tolerate all simulated clock rates.
    pub brief_leases: bool,
    /// Whether leadership moves around partial partitions (`Config::stand_in`).
    pub stand_in: bool,
    /// Whether membership changes use `add_server` and `remove_server` instead of raw configuration changes.
    pub server_changes: bool,
    /// Whether flow-control credits (`Group::send_credit`) and deferrals of commit notifications change at random.
    pub credits: bool,
    /// Whether to simulate a possibly lost log tail: a torn record makes the store restart in recovery mode
    /// (`InitialState::doubt`), and a crash sometimes loses the last acknowledged record.
    pub doubts: bool,
    /// Whether leaders are deposed in quick succession, each with entries that few other replicas have (thesis figure
    /// 3.7).
    pub leader_churn: bool,
}

/// One in this many simulation seeds generates a cluster with hundreds of Raft groups.
pub(crate) const CROWD_EVERY: u64 = 20;

impl Profile {
    /// Generates the profile for `seed`.
    pub fn draw(seed: u64, rng: &mut Rng) -> Self {
        let crowd = seed % CROWD_EVERY == CROWD_EVERY - 1;
        let several = !crowd && seed % 5 == 2;
        let events_this_ms = rng.chance(150);
        let rate = |rng: &mut Rng, max| if events_this_ms || rng.chance(300) { 0 } else { rng.below(max) };
        let append_bytes_max = rng.pick(&[1, 200, 1_000, 256 << 10]).unwrap_or(1_000);
        // With tiny appends, a follower gets about one entry per round trip. Throughput is then low, so
        // faster clients would only build a backlog.
        let request_ms_min = if append_bytes_max < 1_000 { 100 } else { 5 };
        let groups = match (crowd, several) {
            (true, _) => rng.between(100, 300),
            (_, true) => rng.between(2, 30),
            _ => 1,
        };
        let (voters, spares, stores) = if groups > 1 {
            let stores = rng.between(3, 7);
            let voters = rng.pick(&[3, 3, 3, 5]).unwrap_or(3).min(stores);
            (voters, rng.below(2).min(stores - voters), stores)
        } else {
            let voters = rng.pick(&[1, 2, 3, 3, 3, 3, 4, 5, 5, 7]).unwrap_or(3);
            let spares = rng.below(3);
            (voters, spares, (voters + spares).max(3))
        };
        let mut profile = Self {
            stores,
            groups,
            voters,
            spares,
            loss: rate(rng, 250),
            duplication: rate(rng, 200),
            straggling: rate(rng, 150),
            delay_ms_max: rng.between(1, 40),
            sync_ms_max: if rng.chance(150) { rng.between(100, 600) } else { rng.between(1, 30) },
            fault_every_ms: rng.between(100, 3_000),
            request_every_ms: rng.between(request_ms_min, 400),
            duration_ms: match (crowd, several) {
                (true, _) => rng.between(2_000, 5_000),
                (_, true) => rng.between(4_000, 12_000),
                _ => rng.between(5_000, 30_000),
            },
            quiesce_after_ms: (groups > 40 || rng.chance(500)).then(|| rng.between(100, 1_500)),
            pre_vote: !rng.chance(200),
            append_bytes_max,
            inflight_messages_max: rng.pick(&[1, 2, 8, 256]).unwrap_or(8),
            log_entries_max: rng.between(1, 60),
            membership: rng.chance(500),
            compaction: rng.chance(600),
            crashes: !rng.chance(200),
            partitions: !rng.chance(250),
            pauses: rng.chance(400),
            disk_faults: rng.chance(400),
            clocks: if rng.chance(400) { (1_000, 1_000) } else { (750, 1_300) },
            lease_margin_ms: None,
            brief_leases: false,
            // These options are derived from the seed itself. Drawing them from the random generator would
            // shift its sequence, and so change the runs of the seeds that are kept as regression tests.
            links: seed % 3 != 1,
            align_heartbeats: seed % 3 == 2,
            heartbeats_per_timer: if seed % 4 == 3 { 5 } else { 10 },
            stand_in: seed % 3 != 1,
            server_changes: [4, 7].contains(&(seed % 11)),
            credits: [5, 4].contains(&(seed % 11)),
            doubts: [1, 7, 9, 11].contains(&(seed % 13)),
            leader_churn: seed.is_multiple_of(5),
        };
        // Leases that last a whole election timeout are enabled only if all clocks run at the same rate.
        // Clocks at 75 % and 130 % of real time would need a margin of nearly half the election timeout.
        if [5, 7].contains(&(seed % 11)) && profile.clocks == (1_000, 1_000) {
            profile.lease_margin_ms = Some(20);
        } else {
            profile.brief_leases = [5, 7, 9].contains(&(seed % 11));
        }
        profile
    }
}
