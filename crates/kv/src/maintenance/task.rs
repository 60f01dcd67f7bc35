//! The background maintenance task of a store. It runs automatic compaction, clears a quota alarm once the keyspace has
//! shrunk, and discards abandoned rewinds. It checks only keyspaces that have changed, until they have no work left.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use pontoon_platform::time::Instant;
use pontoon_proto::v1::{RewindAction, RewindState, RewindStep};
use pontoon_raft_core::types::GroupId;
use tokio::time::MissedTickBehavior;

use crate::check::Limits;
use crate::command::{Command, RestoreStep};
use crate::consensus::Consensus;
use crate::engine::Engine;
use crate::maintenance::autocompact::{AutoCompact, Retention};
use crate::mvcc::state::Keyspace;
use crate::ownership::Ownership;

/// The interval at which keyspaces are checked for due compactions and for quota alarms to clear.
const TICK: Duration = Duration::from_millis(500);
/// A staged rewind counts as abandoned after this time without a step.
const REWIND_IDLE_MAX: Duration = Duration::from_secs(600);

/// The counters of the background maintenance task, for metrics.
#[derive(Debug, Default)]
pub struct MaintenanceStats {
    /// Automatic compactions that were committed.
    pub compactions: AtomicU64,
    /// Automatic compactions that failed.
    pub failed_compactions: AtomicU64,
    /// Quota alarms that were cleared because the keyspace had shrunk.
    pub alarms_cleared: AtomicU64,
}

/// The maximum number of the maintenance task's Raft proposals in flight.
const PROPOSED_MAX: usize = 16;

/// A keyspace that may need an automatic compaction, or its quota alarm cleared.
#[derive(Debug, Default)]
struct Watched {
    keyspace: Weak<Keyspace>,
    rule: AutoCompact,
    /// The time by which automatic compaction should have finished.
    until: Option<Instant>,
    /// The attempt and the chunks of the staged rewind, and the time at which they were first seen.
    rewind: Option<((u64, u64), Instant)>,
}

impl Watched {
    /// Returns the command that discards a rewind, once per [`REWIND_IDLE_MAX`] in which it has made no progress.
    fn abandoned(&mut self, rewind: &RewindState, now: Instant) -> Option<Command> {
        let progress @ (attempt, chunks) = (rewind.attempt, rewind.chunks);
        let since = self.rewind.filter(|(seen, _)| *seen == progress).map_or(now, |(_, since)| since);
        let is_due = attempt != 0 && now >= since + REWIND_IDLE_MAX;
        self.rewind = Some((progress, if is_due { now } else { since }));
        let step =
            RewindStep { attempt, chunks, action: RewindAction::Discard.into(), ..RewindStep::default() };
        is_due.then_some(Command::Restore(RestoreStep::Rewind(step)))
    }

    /// Whether the keyspace needs no more compaction until it changes again.
    fn is_settled(&mut self, keep: Option<Retention>, now: Instant, keyspace: &Keyspace) -> bool {
        let Some(keep) = keep else { return true };
        let until = *self.until.get_or_insert_with(|| now + keep.settles_after());
        if now < until {
            return false;
        }
        // The retention period has passed, but check that the compaction really happened: the keyspace may
        // have had no leader, or one that could not write.
        self.until = None;
        keyspace.compact_revision().is_ok_and(|compacted| keep.is_settled(keyspace.revision(), compacted))
    }
}

impl Engine {
    /// Makes [`run_maintenance`] examine a keyspace again, even if it is idle, because [`Consensus::retention`] has changed for it.
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn retention_changed(&self, group: GroupId) {
        if let Some(keyspace) = self.keyspace(group) {
            self.note_changed(&keyspace);
        }
    }
}

/// Runs background maintenance for a store's keyspaces until the future is dropped. Each keyspace's leader proposes ordinary
/// commands, so all replicas make the same changes.
pub async fn run_maintenance<C: Consensus>(
    engine: Engine,
    consensus: Arc<C>,
    limits: Limits,
    keep: Option<Retention>,
    stats: Arc<MaintenanceStats>,
) {
    engine.tables().default_limits.get_or_init(|| limits);
    let mut ticks = tokio::time::interval(TICK);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut watched: BTreeMap<GroupId, Watched> = BTreeMap::new();
    loop {
        ticks.tick().await;
        let now = Instant::now();
        for keyspace in engine.take_changed() {
            let watched = watched.entry(keyspace.group()).or_default();
            (watched.keyspace, watched.until) = (Arc::downgrade(&keyspace), None);
        }
        let mut due = Vec::new();
        watched.retain(|group, watched| {
            // Stop tracking a soft-deleted keyspace. Undeleting reopens it, and tracking then resumes.
            let Some(keyspace) = watched.keyspace.upgrade().filter(|keyspace| !keyspace.is_frozen()) else {
                return false;
            };
            let (control, keep) = (keyspace.control(), consensus.retention(*group, keep));
            let leads = || {
                let status = consensus.status(*group);
                status.is_some_and(|status| status.leader == Some(consensus.store_id()))
            };
            if control.is_over_quota() && !keyspace.within(&limits).is_full(keyspace.size_bytes()) && leads()
            {
                due.push((*group, Command::Quota { over: false, member: consensus.store_id().0 }));
            }
            // Only a keyspace that serves accepts the commands below.
            if control.ownership(false) != Ownership::Serving {
                return true;
            }
            if let Some(keep) = keep
                && let Some(revision) = watched.rule.due_revision(keep, now, keyspace.revision(), leads())
            {
                due.push((*group, Command::AutoCompact { revision }));
            }
            due.extend(watched.abandoned(control.rewind(), now).filter(|_| leads()).map(|it| (*group, it)));
            let is_settled = watched.is_settled(keep, now, &keyspace) && control.rewind().attempt == 0;
            control.is_over_quota() || !is_settled
        });
        let consensus = &*consensus;
        let mut outcomes = stream::iter(due)
            .map(|(group, command)| async move {
                let outcome = consensus.propose(group, command.encode()).await;
                (group, command, outcome)
            })
            .buffer_unordered(PROPOSED_MAX);
        while let Some((group, command, outcome)) = outcomes.next().await {
            let compacts = matches!(command, Command::AutoCompact { .. });
            match outcome {
                Ok(_) if compacts => _ = stats.compactions.fetch_add(1, Ordering::Relaxed),
                Ok(_) if matches!(command, Command::Restore(_)) => {
                    tracing::info!(%group, "discarded an abandoned rewind");
                }
                Ok(_) => _ = stats.alarms_cleared.fetch_add(1, Ordering::Relaxed),
                Err(error) => {
                    tracing::debug!(%group, ?command, %error, "background maintenance of a keyspace failed; retrying");
                    if compacts {
                        stats.failed_compactions.fetch_add(1, Ordering::Relaxed);
                        if let Some(watched) = watched.get_mut(&group) {
                            watched.rule.failed();
                        }
                    }
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_rewind_without_progress_is_discarded() {
        let (mut watched, start) = (Watched::default(), Instant::now());
        let mut is_due = |attempt, chunks, periods: u32| {
            let rewind = RewindState { attempt, chunks, ..RewindState::default() };
            watched.abandoned(&rewind, start + REWIND_IDLE_MAX * periods).is_some()
        };
        let due = [(0, 0, 0), (0, 0, 1), (7, 1, 2), (7, 2, 3), (7, 2, 4), (7, 2, 4)]
            .map(|(a, b, c)| is_due(a, b, c));
        assert_eq!(due, [false, false, false, false, true, false]);
    }
}
