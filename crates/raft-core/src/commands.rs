//! Tracks commands by id: the last command in the log, for conditional proposals, and the outcome of commands
//! that were truncated from the log.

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
    /// If set, the command is appended only if this is the id of the last command in the log.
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

/// Caches the id of the last command in the log. A conditional proposal is accepted only if its
/// `prerequisite` equals this id.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LastCommand {
    /// The cached id of the last command in the log.
    Known(EntryId),
    /// The id of the log's last command is not cached, after a start, a truncation or a snapshot. The next
    /// lookup searches the log.
    Unknown,
}

impl LastCommand {
    pub(crate) fn appended(&mut self, entry: &Entry) {
        if matches!(entry.payload, Payload::Command(_)) {
            *self = Self::Known(entry.id);
        }
    }

    pub(crate) fn truncated(&mut self) {
        *self = Self::Unknown;
    }

    /// Returns the id of the last command in the log, searching the log if it is not cached. Returns
    /// [`EntryId::NONE`] if the log has no command after its snapshot.
    pub(crate) fn get(&mut self, log: &Log, view: &dyn LogView) -> EntryId {
        if let Self::Known(id) = *self {
            return id;
        }
        let id = last_command(log.unstable()).unwrap_or_else(|| search(log, view));
        *self = Self::Known(id);
        id
    }
}

fn last_command(entries: &[Entry]) -> Option<EntryId> {
    entries.iter().rev().find(|entry| matches!(entry.payload, Payload::Command(_))).map(|entry| entry.id)
}

/// Searches the log backwards for its last command. The window doubles at each step, so finding a recent
/// command reads few entries.
fn search(log: &Log, view: &dyn LogView) -> EntryId {
    let first = log.first();
    let (mut end, mut step) = (log.handed().next(), 16);
    while end > first {
        let start = LogIndex(end.0.saturating_sub(step).max(first.0));
        let mut found = None;
        let mut at = start;
        while at < end {
            let Ok(entries) = view.entries(at..end, PAGE_BYTES) else { return EntryId::NONE };
            let Some(last) = entries.last() else { return EntryId::NONE };
            at = last.index.next();
            found = last_command(&entries).or(found);
        }
        if let Some(id) = found {
            return id;
        }
        (end, step) = (start, step * 2);
    }
    EntryId::NONE
}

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
