//! Decides whether a store's files together hold every write that it has acknowledged. The store and the offline tools share
//! these rules.
//!
//! A group is complete if its state has applied the log up to the last entry that is compacted or damaged. A store with peers
//! fetches an incomplete group from them. A single store refuses to start, unless the operator accepts the loss.

use std::collections::BTreeMap;
use std::fmt;
use std::io;
use std::path::Path;

use pontoon_platform::fs;
use pontoon_raft_core::log_view::{LogReadError, LogView as _};
use pontoon_raft_core::types::{Configuration, GroupId, LogIndex, Payload, ReplicaId};
use pontoon_registry::META_GROUP;
use pontoon_storage::{GroupState, LogStore};

/// The file with which an operator lets a store start once although keyspaces have lost writes.
const ACCEPT_LOSS: &str = "ACCEPT_LOSS";
/// The most bytes of Raft log entries that are read from the log store at once.
const PAGE_BYTES: u64 = 1 << 20;
/// The most groups that a refusal names.
const GROUPS_NAMED_MAX: usize = 10;

/// The writes of one group that a store's files lack.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Loss {
    first: LogIndex,
    last: LogIndex,
    cause: Cause,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Cause {
    StateBehind,
    EntryDamaged,
    LogBehind,
    EndUnknown,
}

impl Loss {
    /// Compares a log with the index that its state has `applied`. `damaged` is the log's first damaged entry after that.
    pub(super) fn of(log: &GroupState, applied: LogIndex, damaged: Option<LogIndex>) -> Option<Self> {
        let loss = |first, last, cause| Self { first, last, cause };
        if applied < log.snapshot.index {
            Some(loss(applied.next(), log.snapshot.index, Cause::StateBehind))
        } else if applied > log.last_index {
            Some(loss(log.last_index.next(), applied, Cause::LogBehind))
        } else {
            damaged.map(|first| loss(first, log.last_index, Cause::EntryDamaged))
        }
    }

    /// The loss of a log whose journal has lost an unknown number of records at its end.
    pub(super) fn after(log: &GroupState) -> Self {
        Self { first: log.last_index.next(), last: log.last_index, cause: Cause::EndUnknown }
    }

    /// Returns the loss of a group in an open log.
    pub(super) fn in_log(log: &LogStore, group: GroupId, applied: LogIndex) -> Option<Self> {
        let state = log.group(group)?;
        let mut next = applied.next();
        while (state.first_index..=state.last_index).contains(&next) {
            match log.entries(group, next..state.last_index.next(), PAGE_BYTES) {
                Ok(entries) => next = next + entries.len() as u64,
                Err(LogReadError::Storage { index, .. }) => return Self::of(&state, applied, Some(index)),
                Err(_) => return Self::of(&state, applied, Some(next)),
            }
        }
        Self::of(&state, applied, None)
    }

    /// Returns whether the log itself lacks the writes, whichever state exists.
    pub(super) fn is_of_log(&self) -> bool {
        self.cause != Cause::StateBehind
    }

    /// Returns whether the log has lost its end, so that the number of lost writes is unknown.
    #[must_use]
    pub fn is_open_ended(&self) -> bool {
        matches!(self.cause, Cause::LogBehind | Cause::EndUnknown)
    }

    /// Returns whether a replica would open, and serve the group without the lost writes.
    pub(super) fn is_silent(&self) -> bool {
        self.cause == Cause::EndUnknown
    }
}

impl fmt::Display for Loss {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { first, last, cause } = self;
        write!(f, "the writes of the Raft log's entries ")?;
        match cause {
            Cause::StateBehind => {
                write!(f, "{first} to {last} (they are compacted, and the state lacks them)")
            }
            Cause::EntryDamaged => {
                write!(f, "{first} to {last} (entry {first} is damaged, and the state lacks it)")
            }
            Cause::LogBehind => {
                write!(f, "from {first} on (the log lacks them, and the state ends at {last})")
            }
            Cause::EndUnknown => {
                write!(f, "from {first} on (the journal has lost its end, and its outline is outdated)")
            }
        }
    }
}

/// The outcome that a start of a stopped store would have.
#[derive(Debug, Default)]
pub struct Verdict {
    /// A description of each repair of the log.
    pub repairs: Vec<String>,
    /// The groups whose writes the directory lacks.
    pub losses: BTreeMap<GroupId, Loss>,
    /// The error with which the store would refuse to start because of these losses.
    pub refusal: Option<String>,
}

/// Returns whether `own` is the only member of a group.
pub(super) fn is_alone(own: ReplicaId, configuration: &Configuration) -> bool {
    configuration.members().into_iter().eq([own])
}

/// Returns whether an open log holds the only replica of `group`.
pub(super) fn is_only_replica(log: &LogStore, group: GroupId) -> Result<bool, LogReadError> {
    let Some(state) = log.group(group) else { return Ok(false) };
    let (mut configuration, mut next) = (state.snapshot.configuration, state.first_index);
    while next <= state.last_index {
        for entry in log.outline_reader(group).entries(next..state.last_index.next(), PAGE_BYTES)? {
            next = entry.index.next();
            if let Payload::Configuration(newer) = entry.payload {
                configuration = newer;
            }
        }
    }
    Ok(is_alone(state.replica, &configuration))
}

/// Returns the error for `losses` that no peer can supply, unless the operator has accepted them. A store cannot run without
/// its registry, so that loss is never accepted.
pub(super) fn refusal(
    dir: &Path,
    losses: &BTreeMap<GroupId, Loss>,
    name_of: impl Fn(GroupId) -> Option<String>,
) -> Option<String> {
    let accept = dir.join(ACCEPT_LOSS);
    let has_registry = losses.get(&META_GROUP).is_none_or(Loss::is_silent);
    if losses.is_empty() || (has_registry && fs::exists(&accept).unwrap_or(false)) {
        return None;
    }
    let name = |group: GroupId| match name_of(group) {
        _ if group == META_GROUP => "the registry".to_owned(),
        Some(name) => name,
        None => format!("group {group}"),
    };
    let mut named: Vec<_> = losses
        .iter()
        .take(GROUPS_NAMED_MAX)
        .map(|(group, loss)| format!("{} lacks {loss}", name(*group)))
        .collect();
    if losses.len() > named.len() {
        named.push(format!("and {} more groups, which `pontoon verify` lists", losses.len() - named.len()));
    }
    let remedy = if has_registry {
        format!(
            "to start without those writes, create the file {}, and then restore the keyspaces",
            accept.display()
        )
    } else {
        "then restore the keyspaces on a new store".to_owned()
    };
    Some(format!(
        "acknowledged writes are lost, and no other store has them: {}; keep this data directory, and put back its damaged \
         files or export it with `pontoon salvage {} --to DIR`; {remedy}",
        named.join(", "),
        dir.display()
    ))
}

/// Deletes the operator's acceptance, so that it does not cover a later loss.
pub(super) fn end_acceptance(dir: &Path) -> io::Result<()> {
    let accept = dir.join(ACCEPT_LOSS);
    if fs::exists(&accept)? {
        tracing::warn!(file = %accept.display(), "starting regardless of lost writes, as this file requests");
        fs::remove_file(accept)?;
        fs::File::open(dir)?.sync_all()?;
    }
    Ok(())
}
