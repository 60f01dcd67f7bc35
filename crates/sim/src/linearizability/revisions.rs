//! The rules of etcd's revisions, over all keys of a keyspace.
//!
//! - Two writes never share a revision.
//! - Revisions follow real time. If operation A completes before B is invoked, A's revision is below B's if B writes,
//!   and at most B's if B reads.
//! - A read at revision r sees all writes up to r and none after it. This also holds for serializable reads, which may
//!   be stale but must be consistent.
//! - All reads of a key at one `mod_revision` return the same value.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use super::kv::{Action, KvModel, KvOperation, Seen};
use super::model::Model as _;

/// A violated revision rule. Operations are given as descriptions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RevisionViolation {
    /// Two writes share a revision.
    Shared {
        /// The revision that both writes returned.
        revision: u64,
        /// Descriptions of the two writes that share the revision.
        operations: [String; 2],
    },
    /// An operation has too low a revision, given another that completed before it was invoked.
    Backwards {
        /// The operation that completed before the other was invoked.
        earlier: String,
        /// The operation that was invoked after the other had completed, and whose revision is too low.
        later: String,
    },
    /// A read does not show the latest acknowledged write up to its revision.
    Missed {
        /// The write that the read should have shown. `None` if there is no known write, so the read returned
        /// a value that was never written.
        write: Option<String>,
        /// The read that does not show the write.
        read: String,
    },
    /// Two reads returned different values for the same revision of a key.
    TwoValues {
        /// The key for which two reads returned different values.
        key: Arc<str>,
        /// The `mod_revision` that both reads returned for the key.
        revision: u64,
        /// The two different values that the reads returned.
        values: [u64; 2],
    },
}

impl fmt::Display for RevisionViolation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Shared { revision, operations: [one, two] } => {
                write!(f, "two writes share revision {revision}: {one}; {two}")
            }
            Self::Backwards { earlier, later } => {
                write!(f, "revisions run backwards: {earlier}; and after its answer: {later}")
            }
            Self::Missed { write: Some(write), read } => {
                write!(f, "a read does not show a write at or before its revision: {write}; {read}")
            }
            Self::Missed { write: None, read } => {
                write!(f, "a read returned a value that was never written: {read}")
            }
            Self::TwoValues { key, revision, values: [one, two] } => {
                write!(f, "key {key} has two values at revision {revision}: {one} and {two}")
            }
        }
    }
}

/// Checks the operations of **one** keyspace. `serializable` holds the completed `Get`s that were allowed to be stale;
/// their contents are checked, but not their real-time order.
///
/// Operations without a recorded header revision are skipped.
pub fn check_revisions(history: &[KvOperation], serializable: &[KvOperation]) -> Vec<RevisionViolation> {
    let mut violations = Vec::new();
    shared(history, &mut violations);
    backwards(history, &mut violations);
    missed(history, serializable, &mut violations);
    violations
}

fn describe(operation: &KvOperation) -> String {
    let what = KvModel::CHECK_REVISIONS.describe(&operation.input, operation.output());
    format!("client {} {}: {what}", operation.client, operation.input.key)
}

fn revision(operation: &KvOperation) -> Option<u64> {
    operation.output().map(|output| output.revision()).filter(|&revision| revision != 0)
}

fn wrote(operation: &KvOperation) -> bool {
    operation.output().is_some_and(|output| output.wrote())
}

fn shared(history: &[KvOperation], violations: &mut Vec<RevisionViolation>) {
    let mut writes: Vec<(u64, &KvOperation)> =
        history.iter().filter(|o| wrote(o)).filter_map(|o| Some((revision(o)?, o))).collect();
    writes.sort_by_key(|&(revision, _)| revision);
    for pair in writes.windows(2) {
        if pair[0].0 == pair[1].0 {
            let operations = [describe(pair[0].1), describe(pair[1].1)];
            violations.push(RevisionViolation::Shared { revision: pair[0].0, operations });
        }
    }
}

fn backwards(history: &[KvOperation], violations: &mut Vec<RevisionViolation>) {
    let mut answers: Vec<(u64, u64, &KvOperation)> =
        history.iter().filter_map(|o| Some((o.completion.as_ref()?.at, revision(o)?, o))).collect();
    let mut calls = answers.clone();
    answers.sort_by_key(|&(at, ..)| at);
    calls.sort_by_key(|&(_, _, operation)| operation.call);
    let mut answers = answers.into_iter().peekable();
    let mut highest: Option<(u64, &KvOperation)> = None;
    for (_, revision, operation) in calls {
        while let Some((_, earlier, answered)) = answers.next_if(|&(at, ..)| at < operation.call) {
            if highest.is_none_or(|(highest, _)| earlier > highest) {
                highest = Some((earlier, answered));
            }
        }
        let Some((earlier, answered)) = highest else { continue };
        if revision < earlier || (wrote(operation) && revision == earlier) {
            let (earlier, later) = (describe(answered), describe(operation));
            violations.push(RevisionViolation::Backwards { earlier, later });
        }
    }
}

/// The writes to one key.
#[derive(Default)]
struct Written<'a> {
    /// The acknowledged writes by revision, each with the resulting value (`None` for a delete).
    known: BTreeMap<u64, (Option<u64>, &'a KvOperation)>,
    /// The values of puts whose outcome or revision is unknown.
    values: BTreeSet<u64>,
    /// The invocation time of the first delete whose outcome or revision is unknown.
    unknown_delete: Option<u64>,
}

fn missed<'a>(
    history: &'a [KvOperation],
    serializable: &'a [KvOperation],
    violations: &mut Vec<RevisionViolation>,
) {
    let mut keys: BTreeMap<&Arc<str>, Written<'a>> = BTreeMap::new();
    for operation in history {
        let written = keys.entry(&operation.input.key).or_default();
        let value = match operation.input.action {
            Action::Get => continue,
            Action::Put(value) | Action::Cas(_, value) => Some(value),
            Action::Delete => None,
        };
        match (operation.completion.is_some(), wrote(operation), revision(operation)) {
            (true, false, _) => {}
            (true, true, Some(revision)) => {
                written.known.insert(revision, (value, operation));
            }
            _ => match value {
                Some(value) => {
                    written.values.insert(value);
                }
                None => {
                    let call = written.unknown_delete.map_or(operation.call, |at| at.min(operation.call));
                    written.unknown_delete = Some(call);
                }
            },
        }
    }
    let mut values: BTreeMap<(&Arc<str>, u64), u64> = BTreeMap::new();
    let empty = Written::default();
    for read in history.iter().chain(serializable) {
        let Some((seen, upto)) = shown(read) else { continue };
        let key = &read.input.key;
        let written = keys.get(key).unwrap_or(&empty);
        if let Some((value, at)) = seen.filter(|&(_, at)| at != 0) {
            let first = *values.entry((key, at)).or_insert(value);
            if first != value {
                let (key, values) = (Arc::clone(key), [first, value]);
                violations.push(RevisionViolation::TwoValues { key, revision: at, values });
            }
        }
        if let Err(write) = explained(written, read, seen, upto) {
            violations.push(RevisionViolation::Missed { write, read: describe(read) });
        }
    }
}

/// The key as the operation observed it, and the revision of that observation.
fn shown(operation: &KvOperation) -> Option<(Seen, u64)> {
    use super::kv::KvOutput::{Deleted, Got, NotSwapped};
    match *operation.output()? {
        Got { seen, revision } | NotSwapped { seen, revision } => Some((seen, revision)),
        Deleted { previous: None, revision } => Some((None, revision)),
        // A delete returns the deleted key-value pair, as of the revision before its own.
        Deleted { previous, revision } => Some((previous, revision.saturating_sub(1))),
        _ => None,
    }
    .filter(|&(seen, revision)| revision != 0 && seen.is_none_or(|(_, at)| at != 0))
}

/// Checks that a read at revision `upto` may return `seen`. The error describes the write that it should have returned,
/// if any.
fn explained(written: &Written<'_>, read: &KvOperation, seen: Seen, upto: u64) -> Result<(), Option<String>> {
    let last = written.known.range(..=upto).next_back().map(|(&at, &(value, write))| (at, value, write));
    match (last, seen) {
        (None, None) => Ok(()),
        (Some((at, Some(value), _)), Some((seen, seen_at))) if at == seen_at && seen == value => Ok(()),
        (Some((_, None, _)), None) => Ok(()),
        // The read is valid if its value is newer than the last acknowledged write, and comes from a write
        // with an unknown outcome.
        (last, Some((seen, at)))
            if at <= upto
                && last.as_ref().is_none_or(|&(last, ..)| at > last)
                && written.values.contains(&seen) =>
        {
            Ok(())
        }
        (Some(_), None)
            if written.unknown_delete.is_some_and(|call| {
                read.completion.as_ref().is_some_and(|completion| call <= completion.at)
            }) =>
        {
            Ok(())
        }
        (last, _) => Err(last.map(|(.., write)| describe(write))),
    }
}
