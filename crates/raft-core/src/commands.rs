//! Proposed commands, and the outcome of those that were truncated from the log.

use std::collections::BTreeSet;

use bytes::Bytes;

use crate::command_status::CommandStatus;
use crate::log::Log;
use crate::log_view::LogView;
use crate::ready::Dropped;
use crate::types::{Entry, EntryId, LogIndex, Payload, Term};

/// A command for the state machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Proposal {
    /// The command's id, or [`EntryId::NONE`] if no caller waits for it.
    pub id: EntryId,
    /// The payload for the state machine.
    pub data: Bytes,
    /// If set, the command is appended only if this is the id of the [last command](crate::Group::last_command), which may be
    /// in the snapshot. [`EntryId::NONE`] requires that the group has had no command.
    pub prerequisite: Option<EntryId>,
}

impl Proposal {
    /// Creates a proposal without a prerequisite, so it is appended whatever the last command in the log is.
    pub fn new(id: EntryId, data: impl Into<Bytes>) -> Self {
        Self { id, data: data.into(), prerequisite: None }
    }
}

/// The maximum bytes of entries that one read returns during a scan of the log.
pub(crate) const PAGE_BYTES: u64 = 1 << 20;

/// Commands that were truncated from this replica's log and whose outcome is still unknown.
///
/// Truncation alone proves nothing: another replica may have the entry, win the next election and restore it (thesis
/// figure 3.7). The entry is definitely lost only once another entry is *committed* at its index.
#[derive(Clone, Debug, Default)]
pub(crate) struct Overwritten(BTreeSet<(LogIndex, Term, EntryId)>);

impl Overwritten {
    /// Records the commands at and after log index `from`, which are about to be truncated, so that their
    /// outcome can be reported later.
    pub(crate) fn cut(&mut self, log: &Log, view: &dyn LogView, from: LogIndex) {
        for_each_command(log, view, from, |entry| {
            self.0.insert((entry.index, entry.term, entry.id));
        });
    }

    /// Handles a snapshot at `index` that replaces a conflicting log. Commands after `index` can never commit and are
    /// reported as dropped. The outcome of earlier commands can no longer be determined.
    pub(crate) fn replaced(
        &mut self,
        log: &Log,
        view: &dyn LogView,
        index: LogIndex,
        dropped: &mut Vec<Dropped>,
    ) {
        self.0.clear();
        for_each_command(log, view, index.next(), |entry| dropped.push(overwritten(entry.id, entry.term)));
    }

    /// Reports the truncated commands at whose index another entry is now committed.
    pub(crate) fn settle(&mut self, log: &Log, dropped: &mut Vec<Dropped>) {
        if self.0.is_empty() {
            return;
        }
        let open = self.0.split_off(&(log.commit().next(), Term::ZERO, EntryId::NONE));
        for (index, term, id) in std::mem::replace(&mut self.0, open) {
            // If the committed entry at this index has the truncated command's term, a later leader restored
            // the command, so it is not lost.
            if log.terms.term(index).is_some_and(|committed| committed != term) {
                dropped.push(overwritten(id, term));
            }
        }
    }
}

fn overwritten(id: EntryId, term: Term) -> Dropped {
    Dropped { id, term, status: CommandStatus::LostLeadership }
}

/// Visits each command that has an id, at and after `from`.
fn for_each_command(log: &Log, view: &dyn LogView, from: LogIndex, mut visit: impl FnMut(&Entry)) {
    let mut visit_all = |entries: &[Entry]| {
        let commands =
            entries.iter().filter(|e| matches!(e.payload, Payload::Command(_)) && e.id != EntryId::NONE);
        commands.for_each(&mut visit);
    };
    // The core no longer holds the entries that it has passed to the application for writing (those up to
    // `handed`), so read them back from the application's log. After a read error they are skipped, and the
    // clients that proposed them keep waiting.
    let (mut at, end) = (from.max(log.first()), log.handed().next());
    while at < end && !log.has_replacement() {
        let Ok(entries) = view.entries(at..end, PAGE_BYTES) else { break };
        let Some(last) = entries.last() else { break };
        at = last.index.next();
        visit_all(&entries);
    }
    let kept = log.unstable().partition_point(|entry| entry.index < from);
    visit_all(&log.unstable()[kept..]);
}
