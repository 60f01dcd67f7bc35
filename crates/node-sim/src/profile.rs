//! The settings that a run derives from its seed. Small limits make rare paths frequent, such as checkpoints,
//! compaction, snapshots and full queues.

use std::collections::BTreeMap;
use std::time::Duration;

use pontoon_node::flow_control::BacklogLimits;
use pontoon_node::storage::Options;
use pontoon_node::transport::Limits;
use pontoon_node::{GroupId, NodeConfig, StoreId};
use pontoon_sim::raft::Rng;

use crate::fault::Fault;
use crate::world::World;

/// The number of voters that a group starts with.
pub(crate) const VOTERS: u64 = 3;

/// The number of groups that a run can create after its start.
const TRANSIENT_GROUPS: u64 = 4;

/// The sets of faults for which stronger properties hold. A quarter of the runs use only one of them.
const MILD_FAULTS: [&[Fault]; 3] =
    [&[Fault::LeaderTransfer, Fault::MembershipChange], &[Fault::DiskFull], &[Fault::PacketLoss]];

#[derive(Debug)]
pub struct Profile {
    /// The configuration of every node, apart from its store id.
    pub node: NodeConfig,
    pub log: Options,
    pub transport: Limits,
    pub uses_leases: bool,
    pub sync_ms_max: u64,
    pub latency_ms_max: u64,
    /// The probability that a runnable thread is delayed.
    pub preemption_permille: u64,
    /// The kinds of faults in this run. It is a subset, because some bugs show only if other faults do not interfere.
    pub faults: Vec<Fault>,
    pub fault_interval_ms_max: u64,
    /// The only store whose log a fault may damage, so that a quorum never loses an entry.
    pub(crate) damages_log_on: Option<StoreId>,
    pub(crate) groups: BTreeMap<GroupId, GroupProfile>,
}

/// The faults of a run that create, move and delete groups.
#[derive(Debug)]
pub(crate) struct GroupPlan {
    pub(crate) faults: Vec<Fault>,
    /// The number of stores over which the initial voters are spread. The run may have a spare store besides.
    pub(crate) stores: u64,
    /// The groups that do not exist at the start, in the order of their creation.
    pub(crate) transient: Vec<GroupId>,
    pub(crate) may_partition: bool,
}

impl GroupPlan {
    /// Selects the faults, and adds the transient groups to `profile`.
    pub(crate) fn new(rng: &mut Rng, profile: &mut Profile, stores: u64, enabled: &[Fault]) -> Self {
        let is_mild = profile.has_only(Fault::DiskFull) || profile.has_only(Fault::PacketLoss);
        let fits = |fault: &Fault| {
            fault.concerns_groups() && !is_mild && (*fault != Fault::StaleMembers || profile.has_failures())
        };
        let faults: Vec<_> = enabled.iter().copied().filter(fits).filter(|_| rng.chance(350)).collect();
        let mut transient = Vec::new();
        if faults.iter().any(|fault| *fault != Fault::GroupMove) {
            let first = profile.groups.len() as u64 + 1;
            transient.extend((first..first + TRANSIENT_GROUPS).map(GroupId));
        }
        for group in &transient {
            let settings = GroupProfile {
                pause_ms_max: 300,
                apply_ms_max: one_of(rng, [0, 2]),
                install_ms_max: one_of(rng, [0, 30]),
                applies_in_two_phases: rng.chance(500),
                discards_state_on: None,
                damages_log_on: profile.damages_log_on,
            };
            profile.groups.insert(*group, settings);
        }
        Self { faults, stores, transient, may_partition: enabled.contains(&Fault::Partition) }
    }

    /// Returns the number of stores in the run.
    pub(crate) fn all_stores(&self) -> u64 {
        let needs_spare = self.faults.iter().any(|fault| *fault != Fault::GroupLifecycle);
        self.stores.max(VOTERS + u64::from(needs_spare))
    }
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct GroupProfile {
    /// The longest pause between two bursts of requests.
    pub(crate) pause_ms_max: u64,
    /// The longest duration of a call that applies entries.
    pub(crate) apply_ms_max: u64,
    /// The longest duration of a call that installs a snapshot.
    pub(crate) install_ms_max: u64,
    /// Whether the node sees a state machine with `prepare` and `publish`, even if the application's has neither.
    pub(crate) applies_in_two_phases: bool,
    /// The only store on which a fault may discard the group's state. If set, the group's membership never
    /// changes, so the state always survives on another replica.
    pub(crate) discards_state_on: Option<StoreId>,
    /// The store whose log may be damaged. The node discards a state that is then ahead of the log.
    pub(crate) damages_log_on: Option<StoreId>,
}

/// Returns the stores of a group's initial voters.
pub(crate) fn initial_stores(group: GroupId, stores: u64) -> impl Iterator<Item = StoreId> {
    (0..VOTERS).map(move |n| StoreId((group.0 + n) % stores + 1))
}

pub fn one_of<T: Copy, const N: usize>(rng: &mut Rng, values: [T; N]) -> T {
    values[rng.below(N as u64) as usize]
}

fn choose_faults(rng: &mut Rng, stores: u64, enabled: &[Fault]) -> Vec<Fault> {
    let mild = rng.pick(&MILD_FAULTS).filter(|_| rng.chance(250));
    let is_used = |fault: &Fault| mild.map_or_else(|| rng.chance(500), |mild| mild.contains(fault));
    let mut faults: Vec<_> =
        enabled.iter().copied().filter(|fault| !fault.concerns_groups()).filter(is_used).collect();
    // Without a spare store, a group has two voters while a replica is replaced. The Raft core does not tolerate the
    // loss of the record that adds the third; see `doubt.rs` in `pontoon-raft-core`.
    if stores == VOTERS && faults.contains(&Fault::MembershipChange) {
        faults.retain(|fault| *fault != Fault::DamagedLog);
    }
    faults
}

impl Profile {
    pub fn new(rng: &mut Rng, stores: u64, groups: u64, enabled: &[Fault]) -> Self {
        let faults = choose_faults(rng, stores, enabled);
        let damages_log_on = faults.contains(&Fault::DamagedLog).then(|| StoreId(rng.between(1, stores)));

        let mut node = NodeConfig::new(StoreId(0));
        node.shards = one_of(rng, [1, 2]);
        node.apply_threads = one_of(rng, [1, 2, 4]);
        node.compact_after_entries = one_of(rng, [10, 50, 50_000]);
        node.keep_bytes = one_of(rng, [0, 4 << 10, node.keep_bytes]);
        node.keep_bytes_for_slow_follower = one_of(rng, [0, 0, 16 << 10, node.keep_bytes_for_slow_follower]);
        node.quiesce_after = one_of(rng, [None, Some(Duration::from_millis(300)), node.quiesce_after]);
        node.proposals_max = one_of(rng, [32, node.proposals_max, node.proposals_max]);
        if rng.chance(500) {
            node.flow_limits.regular_bytes = 0;
            node.flow_limits.forced_bytes = 0;
            node.flow_limits = node.flow_limits.clamped();
            node.flow_backlog = BacklogLimits { regular_bytes: 64 << 10, elastic_bytes: 16 << 10 };
        }

        let mut log = Options::default();
        log.segment_bytes = one_of(rng, [16 << 10, 64 << 10, 256 << 10]);
        log.live_segments_max = one_of(rng, [2, 3, 6]);
        log.kept_segments_max = one_of(rng, [0, 16]);
        log.cache_bytes = one_of(rng, [0, 16 << 10, log.cache_bytes]);
        log.cold_slack_bytes = one_of(rng, [16 << 10, log.cold_slack_bytes]);

        let mut transport = Limits::default();
        // A leader with a full disk holds forwarded commands. A short queue would drop their status queries, and they
        // would time out, which a run with only full disks does not allow.
        if one_of(rng, [true, false, false]) && faults != [Fault::DiskFull] {
            transport.queue_messages_max = 16;
        }
        transport.batch_bytes = one_of(rng, [16 << 10, transport.batch_bytes]);
        transport.message_bytes_max =
            one_of(rng, [256 << 10, transport.message_bytes_max, transport.message_bytes_max]);

        let groups = (1..=groups).map(GroupId).map(|group| {
            let voters: Vec<_> = initial_stores(group, stores).collect();
            let profile = GroupProfile {
                pause_ms_max: one_of(rng, [200, 1_000, 1_000, 10_000]),
                apply_ms_max: one_of(rng, [0, 0, 0, 2, 30]),
                install_ms_max: one_of(rng, [0, 30, 500]),
                applies_in_two_phases: rng.chance(500),
                discards_state_on: rng.pick(&voters).filter(|_| rng.chance(300)),
                damages_log_on,
            };
            (group, profile)
        });
        Self {
            groups: groups.collect(),
            node,
            log,
            transport,
            uses_leases: rng.chance(300),
            sync_ms_max: one_of(rng, [1, 3, 15]),
            latency_ms_max: one_of(rng, [1, 4, 30]),
            preemption_permille: one_of(rng, [0, 20, 200]),
            faults,
            damages_log_on,
            fault_interval_ms_max: one_of(rng, [1_000, 3_000, 8_000]),
        }
    }

    /// Returns how long a thread that has become runnable waits for a CPU.
    pub fn scheduling_delay(&self, world: &World) -> Duration {
        if !world.chance(self.preemption_permille) {
            return Duration::ZERO;
        }
        world.millis(1, if world.chance(20) { 100 } else { 3 })
    }

    pub(crate) fn has_failures(&self) -> bool {
        self.faults.iter().any(|fault| fault.is_failure())
    }

    /// Returns whether the run has no fault other than `fault`.
    pub(crate) fn has_only(&self, fault: Fault) -> bool {
        self.faults.iter().all(|other| *other == fault)
    }
}
