//! Configuration safety (thesis 4.1, 4.3): in every log, each configuration is a legal successor of the previous one. A
//! leader appends one only when it knows that the previous one is committed, which requires a commit in its own term
//! (the 2015 erratum).

use pontoon_raft_core::{Configuration, Group, LogIndex, LogView, Payload, Persist, ReplicaId};

use super::{Violation, violated};
use crate::raft::disk::Content;

/// Checks that each configuration entry in `persist` legally follows the previous one. `disk` holds the
/// readable contents before `persist` is written.
pub(super) fn persists<L: LogView>(
    id: ReplicaId,
    group: &Group<L>,
    persist: &Persist,
    disk: &Content,
) -> Result<(), Violation> {
    let new = persist.entries.iter().filter_map(|entry| match &entry.payload {
        Payload::Configuration(configuration) => Some((entry.index, entry.term, configuration)),
        _ => None,
    });
    let mut in_force: Option<(LogIndex, &Configuration)> = None;
    for (index, term, configuration) in new {
        let (before_index, before) = in_force.unwrap_or_else(|| before(persist, disk));
        if !follows(before, configuration) {
            let detail = format!("{id} writes {configuration:?} at {index}, after {before:?}");
            return violated("configuration safety", detail);
        }
        // Check that the previous configuration is committed only for the current leader's own entries. A
        // follower's entries were checked when their leader wrote them.
        if group.is_leader() && group.term() == term {
            let commit = group.commit_index();
            if before_index > commit {
                let detail = format!("{id} changes members at {index}, {before_index} is not committed");
                return violated("configuration safety", detail);
            }
            if group.entry_term(commit) != Some(term) {
                let detail =
                    format!("{id} changes members at {index} and has committed nothing in term {term}");
                return violated("configuration safety", detail);
            }
        }
        in_force = Some((index, configuration));
    }
    Ok(())
}

/// The latest configuration before the entries of `persist`, and its index.
fn before<'a>(persist: &'a Persist, disk: &'a Content) -> (LogIndex, &'a Configuration) {
    if let Some(snapshot) = &persist.snapshot {
        return (snapshot.index, &snapshot.configuration);
    }
    let end = persist.entries.first().map_or(LogIndex(u64::MAX), |entry| entry.index);
    let written = disk.entries.iter().rev().filter(|entry| entry.index < end);
    let mut configurations = written.filter_map(|entry| match &entry.payload {
        Payload::Configuration(configuration) => Some((entry.index, configuration)),
        _ => None,
    });
    configurations.next().unwrap_or((disk.snapshot.index, &disk.snapshot.configuration))
}

fn follows(old: &Configuration, new: &Configuration) -> bool {
    if old.members().is_empty() {
        // A joining replica has an empty configuration until it receives one, so any configuration may follow
        // that.
        return true;
    }
    if new.voters.is_empty() {
        return false;
    }
    if old.is_joint() {
        return !new.is_joint() && new.voters == old.voters;
    }
    if new.is_joint() {
        return new.outgoing_voters == old.voters;
    }
    new.voters.symmetric_difference(&old.voters).count() <= 1
}
