//! One tenant's recorded history, and the checks on it.
//!
//! The tenant's watchers cover every key, so together they receive every revision. Replaying those revisions gives the
//! keyspace's state at any revision. Writes, lists, restored copies and leases are all compared with that replay.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use pontoon_sim::linearizability::Action;

use super::recorder::{Check, DEADLINE, Outcomes};
use crate::verify::{Findings, check_history};
use crate::workload::{FOREIGN, Recorded};

/// The revision of an empty keyspace.
pub(super) const FIRST_REVISION: i64 = 1;

/// A key's value and metadata. Each test value encodes a number, and only that number is stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Pair {
    pub(super) value: u64,
    pub(super) created: i64,
    pub(super) modified: i64,
    pub(super) version: i64,
    pub(super) lease: i64,
}

pub(super) type State = BTreeMap<Arc<str>, Pair>;

/// A watch event.
#[derive(Clone, Debug)]
pub(super) struct Change {
    pub(super) revision: i64,
    pub(super) key: Arc<str>,
    /// The key's new value and metadata; `None` for a delete.
    pub(super) pair: Option<Pair>,
    pub(super) previous: Option<Pair>,
}

/// All keys at one revision, from a list or a restored copy.
#[derive(Debug)]
pub(super) struct Snapshot {
    /// The check that is reported as failed if this snapshot differs from the replayed history.
    pub(super) check: Check,
    pub(super) source: String,
    pub(super) revision: i64,
    pub(super) state: State,
}

/// A lease whose holder has stopped renewing it.
#[derive(Debug)]
pub(super) struct Lease {
    /// The two keys that one transaction attached to the lease.
    pub(super) keys: [Arc<str>; 2],
    /// The value of both of the lease's keys.
    pub(super) value: u64,
    /// The earliest time at which the lease may expire: the send time of its last acknowledged grant or
    /// renewal, plus the TTL.
    pub(super) valid_until: Duration,
}

#[derive(Debug, Default)]
pub(super) struct History {
    /// The events of each revision, and the time at which a watcher first received them.
    revisions: BTreeMap<i64, (Duration, Vec<Change>)>,
    pub(super) snapshots: Vec<Snapshot>,
    pub(super) operations: Vec<Recorded>,
    pub(super) leases: Vec<Lease>,
}

impl History {
    /// The highest revision that any watcher has received.
    pub(super) fn watched(&self) -> i64 {
        self.revisions.keys().next_back().copied().unwrap_or(FIRST_REVISION)
    }

    /// Adds the events of one watch response. `next` is the revision that the watcher expects, and is advanced.
    ///
    /// # Errors
    /// A revision is skipped, repeated or split across responses, or differs from what another watcher received.
    pub(super) fn observe(
        &mut self,
        next: &mut i64,
        changes: &[Change],
        now: Duration,
    ) -> Result<(), String> {
        let mut result = Ok(());
        for events in changes.chunk_by(|a, b| a.revision == b.revision) {
            let revision = events[0].revision;
            if revision != *next {
                result = Err(format!("a watcher expected revision {next} and received {revision}"));
            }
            *next = revision + 1;
            let (_, known) = self.revisions.entry(revision).or_insert_with(|| (now, events.to_vec()));
            if !known.iter().map(|c| (&c.key, c.pair)).eq(events.iter().map(|c| (&c.key, c.pair))) {
                result = Err(format!("watchers disagree on revision {revision}: {known:?} and {events:?}"));
            }
        }
        result
    }

    /// Runs all checks. Returns an HTML page with the counterexample if the history is not linearizable.
    pub(super) fn check(&self, tenant: &str, outcomes: &mut Outcomes) -> Option<String> {
        let mut findings = Findings::default();
        check_history(&self.operations, &mut findings);
        outcomes.count(Check::Linearizability, self.operations.len());
        outcomes.count(Check::Watches, self.revisions.len());
        let mut violations: Vec<_> =
            findings.violations.into_iter().map(|v| (Check::Linearizability, v)).collect();
        self.replay(outcomes, &mut violations);
        self.check_writes(&mut violations);
        self.check_leases(outcomes, &mut violations);
        for (check, text) in violations {
            outcomes.violate(check, format!("{tenant}: {text}"));
        }
        findings.page
    }

    /// Replays the revisions, and compares each event's metadata and each snapshot with the replayed state.
    ///
    /// Compaction can overtake all watchers during a long fault. The state is then unknown until the next list, and snapshots
    /// in between are not counted as checked.
    fn replay(&self, outcomes: &mut Outcomes, violations: &mut Vec<(Check, String)>) {
        let mut snapshots: BTreeMap<i64, Vec<&Snapshot>> = BTreeMap::new();
        for snapshot in &self.snapshots {
            snapshots.entry(snapshot.revision).or_default().push(snapshot);
        }
        let last = self.watched().max(snapshots.keys().next_back().copied().unwrap_or(0));
        let mut state = Some(State::new());
        for revision in FIRST_REVISION..=last {
            match (self.revisions.get(&revision), &mut state) {
                (Some((_, changes)), Some(state)) => {
                    violations
                        .extend(changes.iter().filter_map(|c| apply(state, c)).map(|v| (Check::Watches, v)));
                }
                (None, _) if revision > FIRST_REVISION => state = None,
                _ => {}
            }
            for snapshot in snapshots.remove(&revision).unwrap_or_default() {
                if let Some((key, _)) = snapshot.state.iter().find(|(_, pair)| pair.value == FOREIGN) {
                    violations.push((
                        Check::Isolation,
                        format!("{} has a foreign value in {key}", snapshot.source),
                    ));
                }
                match &state {
                    Some(state) => {
                        outcomes.count(snapshot.check, 1);
                        violations.extend(difference(state, snapshot).map(|text| (snapshot.check, text)));
                    }
                    None if snapshot.check == Check::Lists => state = Some(snapshot.state.clone()),
                    None => {}
                }
            }
        }
    }

    /// Checks that every acknowledged write is an event, and that every put event comes from exactly one write.
    fn check_writes(&self, violations: &mut Vec<(Check, String)>) {
        let mut written: HashSet<(&str, u64)> = HashSet::new();
        written
            .extend(self.leases.iter().flat_map(|lease| lease.keys.iter().map(|key| (&**key, lease.value))));
        for Recorded { operation, .. } in &self.operations {
            let key = &operation.input.key;
            let value = match operation.input.action {
                Action::Put(value) | Action::Cas(_, value) => Some(value),
                Action::Delete => None,
                Action::Get => continue,
            };
            if operation.output().is_some_and(|output| !output.wrote()) {
                continue;
            }
            written.extend(value.map(|value| (&**key, value)));
            let revision = operation.output().and_then(|output| i64::try_from(output.revision()).ok());
            if let Some((_, changes)) = revision.and_then(|revision| self.revisions.get(&revision))
                && !matches!(&changes[..], [c] if c.key == *key && c.pair.map(|pair| pair.value) == value)
            {
                let text = format!("the acknowledged write of {value:?} to {key} was watched as {changes:?}");
                violations.push((Check::Watches, text));
            }
        }
        for change in self.revisions.values().flat_map(|(_, changes)| changes) {
            let Some(Pair { value, .. }) = change.pair else { continue };
            if value == FOREIGN {
                violations
                    .push((Check::Isolation, format!("a watcher received a foreign value: {change:?}")));
            } else if !written.remove(&(&*change.key, value)) {
                let text = format!("a write was applied twice, or although it was refused: {change:?}");
                violations.push((Check::Linearizability, text));
            }
        }
    }

    /// Checks that the keys of each lease are deleted together, not before the TTL has passed, and within [`DEADLINE`] after.
    fn check_leases(&self, outcomes: &mut Outcomes, violations: &mut Vec<(Check, String)>) {
        let mut deleted: HashMap<&str, (i64, Duration)> = HashMap::new();
        for (revision, (at, changes)) in &self.revisions {
            deleted.extend(changes.iter().filter(|c| c.pair.is_none()).map(|c| (&*c.key, (*revision, *at))));
        }
        for Lease { keys: [first, second], valid_until, .. } in &self.leases {
            let problem = match (deleted.get(&**first), deleted.get(&**second)) {
                // No watcher saw the lease's keys deleted: they were never attached, or compaction hid the
                // event. Keys that never expire are caught when all keys are listed at the end of the run.
                (None, None) => continue,
                (one, other) if one != other => Some(format!("lost its keys separately: {one:?}, {other:?}")),
                (Some((_, at)), _) if at < valid_until || *at > *valid_until + DEADLINE => {
                    Some(format!("was valid until {valid_until:.2?} and expired at {at:.2?}"))
                }
                _ => None,
            };
            outcomes.count(Check::Leases, 1);
            violations
                .extend(problem.map(|problem| (Check::Leases, format!("the lease of {first} {problem}"))));
        }
    }
}

/// Applies an event. Returns a description if its `prev_kv` or its metadata contradicts the state.
fn apply(state: &mut State, change: &Change) -> Option<String> {
    let before = match change.pair {
        Some(pair) => state.insert(Arc::clone(&change.key), pair),
        None => state.remove(&change.key),
    };
    let follows = match (before, change.pair) {
        (None, None) => false,
        (Some(_), None) => true,
        (None, Some(new)) => (new.created, new.version) == (change.revision, 1),
        (Some(old), Some(new)) => (new.created, new.version) == (old.created, old.version + 1),
    };
    (!follows || change.previous != before).then(|| format!("{change:?} does not follow {before:?}"))
}

/// Describes the first key in which a snapshot differs from the replayed state.
fn difference(state: &State, snapshot: &Snapshot) -> Option<String> {
    let Snapshot { source, revision, state: found, .. } = snapshot;
    let key = state.keys().chain(found.keys()).find(|key| state.get(*key) != found.get(*key))?;
    Some(format!(
        "{source} at revision {revision} has {key} = {:?}, not {:?}",
        found.get(key),
        state.get(key)
    ))
}

#[cfg(test)]
mod tests;
