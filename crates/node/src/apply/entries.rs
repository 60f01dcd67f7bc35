//! Reads committed entries from the log, applies them to one state machine, and delivers the replies.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use pontoon_platform::time::Instant;
use pontoon_raft_core::log_view::LogReadError;
use pontoon_raft_core::types::{Entry, LogIndex, Payload};
use pontoon_storage::LogStore;

use super::{Applier, Done};
use crate::monitoring::latency::NodeTimes;
use crate::peers::link_timers::LinkTimers;
use crate::requests::proposals::EntryIds;
use crate::state_machine::{Committed, MachineError};

/// The bytes of log per call of `StateMachine::apply`: enough to amortize its fixed cost, and few enough not to delay
/// the worker's other groups. That is about a hundred small puts, or half a millisecond.
const APPLY_BYTES_MAX: u64 = 32 << 10;

/// The most bytes of log that a shard applies to one state machine at a time.
const IN_PLACE_BYTES_MAX: u64 = 8 << 10;

/// The shared resources needed to apply entries.
#[derive(Clone)]
pub(super) struct Applying {
    pub(super) log: LogStore,
    pub(super) ids: Arc<EntryIds>,
    pub(super) link_timers: LinkTimers,
    pub(super) times: NodeTimes,
}

/// The batch for one call of a state machine; never empty.
pub(super) struct ApplyBatch {
    entries: Vec<Committed>,
    /// The end of the whole range that is to be applied.
    end: LogIndex,
    /// Set once the state machine has [prepared](crate::StateMachine::prepare) the batch: the replies, and the time
    /// taken.
    prepared: Option<(Vec<Bytes>, Duration)>,
}

/// The index range that remains to be applied after a batch, if any.
pub(super) type Remainder = Option<Range<LogIndex>>;

/// Checks that a state machine returned one reply per entry. Replies are matched to entries by position, so a
/// wrong count would give callers the replies of other entries.
fn check_replies(method: &str, entries: &[Committed], replies: &[Bytes]) -> Result<(), MachineError> {
    if replies.len() == entries.len() {
        return Ok(());
    }
    Err(MachineError::new(format!(
        "`{method}` returned {} replies for {} entries; return one reply for each entry, also for an entry without a command",
        replies.len(),
        entries.len()
    )))
}

impl ApplyBatch {
    /// Lets the state machine prepare this batch for a later `publish`. Returns `false` if it does not
    /// support `prepare`.
    pub(super) fn prepare(&mut self, applier: &mut Applier) -> Result<bool, MachineError> {
        let began = Instant::now();
        self.prepared = applier.machine.prepare(&self.entries)?.map(|replies| (replies, began.elapsed()));
        if let Some((replies, _)) = &self.prepared {
            check_replies("prepare", &self.entries, replies)?;
        }
        Ok(self.prepared.is_some())
    }

    pub(super) fn is_long_running(&self, applier: &Applier) -> bool {
        applier.machine.is_long_running(&self.entries)
    }

    pub(super) fn entries(&self) -> usize {
        self.entries.len()
    }
}

impl Applying {
    /// Applies the first batch of a range of committed entries, and returns the rest of the range.
    pub(super) fn apply(
        &self,
        applier: &mut Applier,
        range: Range<LogIndex>,
    ) -> Result<Remainder, MachineError> {
        self.read(applier, range)?.map_or(Ok(None), |part| self.finish(applier, part))
    }

    /// Reads the first batch of a range. Returns `None` if there is nothing to apply.
    pub(super) fn read(
        &self,
        applier: &mut Applier,
        range: Range<LogIndex>,
    ) -> Result<Option<ApplyBatch>, MachineError> {
        let group = applier.shared.id;
        let next = range.start.max(applier.shared.applied().next());
        if next >= range.end || applier.awaits_snapshot {
            return Ok(None);
        }
        let entries = match self.log.entries(group, next..range.end, APPLY_BYTES_MAX) {
            Ok(entries) => entries,
            Err(LogReadError::Compacted { first, .. }) => {
                // A snapshot replaced the log while these entries were queued. Skip them: a later
                // `Work::Activate` installs the snapshot's state.
                tracing::debug!(%group, %next, %first, "entries were replaced by a snapshot");
                return Ok(None);
            }
            Err(LogReadError::Storage { index, .. }) if applier.shared.members() > 1 => {
                applier.awaits_snapshot = true;
                (applier.report)(Done::Unreadable { index });
                return Ok(None);
            }
            Err(error) => return Err(MachineError::with_source("cannot read committed entries", error)),
        };
        if entries.is_empty() {
            return Err(MachineError::new(format!("the log returned no entries from {next}")));
        }
        Ok(Some(self.batch_of(applier, entries, range.end)))
    }

    /// Reads and prepares a whole range without blocking. Returns `None`, and changes nothing, if that is not possible.
    pub(super) fn try_prepare(
        &self,
        applier: &mut Applier,
        range: &Range<LogIndex>,
    ) -> Result<Option<ApplyBatch>, MachineError> {
        if range.start != applier.shared.applied().next()
            || applier.awaits_snapshot
            || applier.weight.is_heavy()
        {
            return Ok(None);
        }
        let cached = self.log.cached_entries(applier.shared.id, range.clone(), IN_PLACE_BYTES_MAX);
        let Some(entries) = cached.ok().flatten().filter(|entries| {
            entries.last().is_some_and(|last| last.index.next() == range.end)
                && entries.iter().map(Entry::size_bytes).sum::<u64>() <= IN_PLACE_BYTES_MAX
                && entries.iter().all(|entry| matches!(entry.payload, Payload::Command(_)))
        }) else {
            return Ok(None);
        };
        let (began, mut part) = (Instant::now(), self.batch_of(applier, entries, range.end));
        let replies = applier.machine.non_blocking().and_then(|machine| machine.try_prepare(&part.entries));
        let Some(replies) = replies else { return Ok(None) };
        check_replies("try_prepare", &part.entries, &replies)?;
        part.prepared = Some((replies, began.elapsed()));
        Ok(Some(part))
    }

    /// Converts entries for the state machine, and records the configuration and the election timer that they set.
    fn batch_of(&self, applier: &mut Applier, entries: Vec<Entry>, end: LogIndex) -> ApplyBatch {
        let group = applier.shared.id;
        let mut batch = Vec::with_capacity(entries.len());
        debug_assert!(entries.is_sorted_by(|a, b| a.index.next() == b.index && a.term <= b.term));
        debug_assert!(entries.last().is_some_and(|last| last.index < end), "a batch is within its range");
        {
            let waiters = applier.shared.waiters.lock();
            for entry in entries {
                let command = match entry.payload {
                    Payload::Command(data) => Some(data),
                    Payload::Configuration(configuration) => {
                        applier.meta.configuration = configuration;
                        None
                    }
                    Payload::ElectionTimer { millis } => {
                        applier.meta.election_timer_ms = millis;
                        self.link_timers.set(group, millis);
                        None
                    }
                    Payload::Noop => None,
                };
                let wants_reply = self.ids.is_ours(entry.id) && waiters.contains_key(&entry.id);
                batch.push(Committed {
                    index: entry.index,
                    term: entry.term,
                    id: entry.id,
                    command,
                    wants_reply,
                });
            }
        }
        ApplyBatch { entries: batch, end, prepared: None }
    }

    /// Makes a batch of entries visible if the state machine has already prepared it, and otherwise applies
    /// it. Then sends the replies to the waiting callers.
    pub(super) fn finish(&self, applier: &mut Applier, part: ApplyBatch) -> Result<Remainder, MachineError> {
        let (replies, took) = match part.prepared {
            // One shared write makes the prepared batches of all groups visible, so its duration is not
            // counted towards this group's apply time.
            Some(prepared) => applier.machine.publish().map(|()| prepared)?,
            None => {
                let began = Instant::now();
                let replies = applier.machine.apply(&part.entries)?;
                check_replies("apply", &part.entries, &replies)?;
                (replies, began.elapsed())
            }
        };
        self.times.applies.record(took);
        applier.weight.note(took);
        let Some(&Committed { index, term, .. }) = part.entries.last() else { return Ok(None) };
        assert!(applier.shared.applied() < part.entries[0].index, "an entry was applied twice");
        applier.meta.index = index;
        applier.meta.term = term;
        applier.shared.set_applied(index);
        Self::answer(applier, &part.entries, replies);
        if applier.shared.reports_applied() {
            (applier.report)(Done::Applied { index, term });
        }
        Ok((index.next() < part.end).then(|| index.next()..part.end))
    }

    fn answer(applier: &Applier, batch: &[Committed], replies: Vec<Bytes>) {
        let mut waiters = applier.shared.waiters.lock();
        for (committed, reply) in batch.iter().zip(replies) {
            if committed.wants_reply
                && let Some(waiter) = waiters.remove(&committed.id)
            {
                let _ = waiter.reply.send(Ok(reply));
            }
        }
    }
}
