//! The configuration of a node.

use std::sync::Arc;
use std::time::Duration;

use pontoon_flow::{BacklogLimits, Limits as FlowLimits, Mode as FlowMode};
use pontoon_raft_core::config::{ELECTION_TIMER_MS_MAX, ELECTION_TIMER_MS_MIN};
use pontoon_raft_core::types::StoreId;

use crate::failure::Failures;

/// The configuration of a [`Node`](crate::Node). Every field except `store` has a default.
#[derive(Clone, Debug)]
pub struct NodeConfig {
    /// This store's id.
    pub store: StoreId,
    /// The number of shards, the tasks that run the groups' Raft cores. More than the number of CPU cores gains
    /// nothing. With fewer shards, a burst in one group delays more of the others. Default: half the cores, rounded
    /// up, at most 8.
    pub shards: usize,
    /// The number of threads that apply committed entries. Each group is assigned to one of them. Default: the number
    /// of cores, at most 4.
    pub apply_threads: usize,
    /// The election timeout of new groups, in milliseconds (100 to 600,000). Existing groups keep the value in their
    /// logs. Default: 1000.
    pub election_timer_ms: u64,
    /// The timeout of a proposal. It is extended while a remote leader reports the command as in progress.
    /// Default: 7 s, which is etcd's 5 s plus two election timeouts.
    pub propose_timeout: Duration,
    /// The timeout of a linearizable read. Default: 7 s.
    pub read_timeout: Duration,
    /// The maximum number of one group's local proposals in flight; further ones are rejected. A low value rejects bursts that
    /// one sync could have absorbed, and a high one lets a stuck group hold more memory. Default: 16,384.
    ///
    /// All groups together may have 9/7 of this and of the next two limits, so that a stuck group leaves room for the others.
    pub proposals_max: usize,
    /// The maximum total size of one group's local proposals in flight. Default: 64 MiB.
    pub proposal_bytes_max: usize,
    /// The maximum number of one group's linearizable reads in flight. Default: 65,536.
    pub reads_max: usize,
    /// The node syncs a group's state machine and compacts its log whenever the log has grown by this many bytes. A
    /// low value costs more syncs, and a high one more journal space and restart time. Default: 16 MiB.
    pub compact_after_bytes: u64,
    /// Like `compact_after_bytes`, counted in entries. Default: 50,000.
    pub compact_after_entries: u64,
    /// The bytes of log that compaction retains, so that a follower that was briefly down needs no snapshot. Default:
    /// 4 MiB.
    pub keep_bytes: u64,
    /// The maximum bytes of log that a leader retains for a slow follower; beyond that, the follower gets a snapshot.
    /// After a snapshot the leader also retains up to twice what was written during the transfer. Default: 64 MiB.
    pub keep_bytes_for_slow_follower: u64,
    /// A group that has been idle for this long quiesces: it stops its timers and heartbeats. The delay shrinks
    /// by a factor of 8 while hundreds of groups in a shard are active, and by 30 while thousands are.
    /// `None` disables quiescence. Default: 3 s.
    pub quiesce_after: Option<Duration>,
    /// The classes of writes that flow control throttles: regular (client writes), elastic (bulk and
    /// background writes), both or neither. With `Off`, only the connection limits what a slow follower is
    /// sent. Can be changed at run time. Default: `All`.
    pub flow: FlowMode,
    /// The sizes of the flow-control token pools, which bound the bytes in flight to each follower's store.
    /// Can be changed at run time.
    pub flow_limits: FlowLimits,
    /// The backlog of unapplied entries above which a follower on this store stops returning flow-control
    /// tokens to its leader, which applies backpressure.
    pub flow_backlog: BacklogLimits,
    /// Failure injection for tests. Default: disabled.
    pub failures: Arc<Failures>,
}

/// Above this many active groups in a shard, idle groups suspend their heartbeats sooner. The heartbeats then
/// cost more than resuming a suspended group does.
const BUSY_GROUPS: usize = 256;
/// Above this many, they do so sooner still, and repeated elections go through a queue (`elections/first_elections.rs`).
pub(crate) const CROWDED_GROUPS: usize = 2048;

/// The longest timeout of a request. A longer one could overflow a deadline.
const TIMEOUT_MAX: Duration = Duration::from_secs(10 * 365 * 86_400);

impl NodeConfig {
    /// Returns the rule that a field violates, if a node could serve no request with its value.
    pub(crate) fn violation(&self) -> Option<&'static str> {
        let is_timeout = |timeout: Duration| !timeout.is_zero() && timeout <= TIMEOUT_MAX;
        let timers = ELECTION_TIMER_MS_MIN..=ELECTION_TIMER_MS_MAX;
        let rules = [
            (timers.contains(&self.election_timer_ms), "`election_timer_ms` must be from 100 to 600,000"),
            (is_timeout(self.propose_timeout), "`propose_timeout` must be above zero and at most ten years"),
            (is_timeout(self.read_timeout), "`read_timeout` must be above zero and at most ten years"),
            (self.proposals_max > 0, "`proposals_max` must be at least 1"),
            (self.proposal_bytes_max > 0, "`proposal_bytes_max` must be at least 1"),
            (self.reads_max > 0, "`reads_max` must be at least 1"),
        ];
        rules.into_iter().find(|(holds, _)| !holds).map(|(_, rule)| rule)
    }

    /// Returns [`NodeConfig::quiesce_after`] in milliseconds, scaled down for a shard with `awake` active groups.
    pub(crate) fn quiesce_after_ms(&self, awake: usize) -> Option<u64> {
        let usual = u64::try_from(self.quiesce_after?.as_millis()).unwrap_or(u64::MAX);
        Some(if awake > CROWDED_GROUPS {
            usual / 30
        } else if awake > BUSY_GROUPS {
            usual / 8
        } else {
            usual
        })
    }

    /// Returns the default configuration for a store.
    #[must_use]
    pub fn new(store: StoreId) -> Self {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        Self {
            store,
            shards: cores.div_ceil(2).min(8),
            apply_threads: cores.min(4),
            election_timer_ms: 1000,
            propose_timeout: Duration::from_secs(7),
            read_timeout: Duration::from_secs(7),
            proposals_max: 16_384,
            proposal_bytes_max: 64 << 20,
            reads_max: 65_536,
            compact_after_bytes: 16 << 20,
            compact_after_entries: 50_000,
            keep_bytes: 4 << 20,
            keep_bytes_for_slow_follower: 64 << 20,
            quiesce_after: Some(Duration::from_secs(3)),
            flow: FlowMode::default(),
            flow_limits: FlowLimits::default(),
            flow_backlog: BacklogLimits::default(),
            failures: Failures::new(false),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn groups_quiesce_sooner_while_many_are_active() {
        let mut config = NodeConfig::new(StoreId(1));
        let after = [0, 256, 500, 2000, 100_000].map(|awake| config.quiesce_after_ms(awake));
        assert_eq!(after, [3000, 3000, 375, 375, 100].map(Some));
        config.quiesce_after = None;
        assert_eq!(config.quiesce_after_ms(100_000), None);
    }
}
