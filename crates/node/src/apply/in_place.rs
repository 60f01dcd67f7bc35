//! Applies small batches on the shard's own thread.
//!
//! Waking an apply worker, and being woken by it, costs more CPU time than applying a put. While a worker is idle, a
//! shard therefore borrows its state machines, and calls their [non-blocking](crate::state_machine::NonBlocking)
//! methods. The worker gets whatever those cannot finish at once, so a slow disk still stalls no shard.

use std::ops::Range;
use std::sync::Weak;
use std::sync::atomic::Ordering;

use pontoon_raft_core::types::{GroupId, LogIndex};

use super::{ApplyHandle, Work, Worker};
use crate::shared::GroupShared;

/// The most entries of one group that are applied in place. A group with more is busy enough to pay for the wake-ups.
const GROUP_ENTRIES_MAX: u64 = 4;
/// The most entries that one round of a shard applies in place. They take about half a millisecond.
const ROUND_ENTRIES_MAX: u64 = 32;

/// The requests of one round of a shard to the state machines.
#[derive(Default)]
pub(crate) struct Applies {
    /// The ranges that may be applied in place, each with its worker.
    small: Vec<(usize, GroupId, Range<LogIndex>)>,
    small_entries: u64,
    queued: Vec<(usize, Work)>,
}

impl Applies {
    pub(crate) fn apply(&mut self, group: &GroupShared, range: Range<LogIndex>) {
        let entries = range.end.0 - range.start.0;
        if group.is_non_blocking && entries <= GROUP_ENTRIES_MAX.min(ROUND_ENTRIES_MAX - self.small_entries) {
            self.small_entries += entries;
            self.small.push((group.worker, group.id, range));
        } else {
            self.queued.push((group.worker, Work::Apply(group.id, range)));
        }
    }

    pub(crate) fn sync(&mut self, group: &GroupShared, enough: Option<LogIndex>) {
        self.queued.push((group.worker, Work::Sync(group.id, enough)));
    }

    /// Returns whether [`ApplyHandle::submit`] may call state machines.
    pub(crate) fn may_run_in_place(&self) -> bool {
        !self.small.is_empty()
    }
}

impl ApplyHandle {
    /// Applies the small ranges in place if possible, and sends all other work to the workers.
    pub(crate) fn submit(&self, Applies { small, queued, .. }: Applies) {
        let mut left = if small.is_empty() { Vec::new() } else { self.apply_in_place(small) };
        left.extend(queued);
        self.send_all(left);
    }

    /// Returns the work that is left for the workers.
    fn apply_in_place(&self, ranges: Vec<(usize, GroupId, Range<LogIndex>)>) -> Vec<(usize, Work)> {
        let is_needed = |n: &usize| ranges.iter().any(|(worker, ..)| worker == n);
        let state = |n: usize| Some((n, self.queues[n].worker.get().and_then(Weak::upgrade)?));
        let states: Vec<_> = (0..self.queues.len()).filter(is_needed).filter_map(state).collect();
        // Work that is still queued must go first: it may close a group, or replace its state.
        let mut idle: Vec<_> = (states.iter())
            .filter_map(|(n, state)| Some((*n, state.try_lock().ok()?)))
            .filter(|(n, worker)| worker.received == self.queues[*n].sent.load(Ordering::SeqCst))
            .collect();
        let mut left = Vec::new();
        for (n, group, range) in ranges {
            let worker = idle.iter_mut().find(|(other, _)| *other == n);
            if !worker.is_some_and(|(_, worker)| worker.try_prepare(group, &range)) {
                left.push((n, Work::Apply(group, range)));
            }
        }
        // All groups are prepared before the first is published, so that they share one write.
        for (n, worker) in &mut idle {
            if !worker.try_publish() {
                // The worker publishes prepared batches whenever it wakes. Send while it is locked, so that no other
                // shard takes it for idle.
                self.send(*n, Work::Round(Vec::new()));
            }
        }
        left
    }
}

impl Worker {
    fn try_prepare(&mut self, group: GroupId, range: &Range<LogIndex>) -> bool {
        let mut part = None;
        self.with(group, |worker, applier| {
            part = worker.applying.try_prepare(applier, range)?;
            Ok(())
        });
        let Some(part) = part else { return false };
        self.note_light(group);
        self.prepared.push((group, part));
        true
    }

    /// Publishes the prepared batches unless that could block. Returns whether it did.
    fn try_publish(&mut self) -> bool {
        let mut is_written = true;
        for at in 0..self.prepared.len() {
            self.with(self.prepared[at].0, |_, applier| {
                is_written =
                    is_written && applier.machine.non_blocking().is_some_and(|machine| machine.try_write());
                Ok(())
            });
        }
        if is_written {
            self.publish();
        }
        is_written
    }
}
