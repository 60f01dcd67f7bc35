//! The record of damage that an open store has found and not yet repaired.
//!
//! The in-memory index holds everything except entry payloads, so the store repairs a damaged *file* by
//! itself: it writes the contents again and deletes the file. A damaged *entry* has no second local copy. It
//! stays recorded until the caller compacts or truncates it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use pontoon_raft_core::GroupMap;
use pontoon_raft_core::types::{GroupId, LogIndex, Term};

use crate::index::GroupIndex;

/// Damage in a log store that is not repaired yet.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Damage {
    /// The file in which the damage was found.
    pub file: String,
    /// The read error, or the integrity check that failed.
    pub what: String,
    /// The groups whose logs still contain a damaged entry of this file, sorted.
    pub groups: Vec<GroupId>,
}

/// A part of the store that is repaired as a unit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Part {
    Header,
    Marker,
    Segment(u32),
    Cold,
}

/// A failed read or integrity check.
#[derive(Debug)]
pub(crate) struct Finding {
    pub(crate) file: String,
    pub(crate) what: String,
}

#[derive(Debug, Default)]
pub(crate) struct DamageTracker {
    parts: BTreeMap<Part, Arc<Finding>>,
    /// The damaged entries, each with its term, which distinguishes it from a later entry at the same index.
    entries: BTreeMap<(GroupId, LogIndex), (Term, Arc<Finding>)>,
    /// Number of findings since the store was opened. Further damage in a known file does not count.
    pub(crate) found: u64,
}

impl DamageTracker {
    /// Records a damaged part, and returns the part's first finding.
    pub(crate) fn add_part(&mut self, part: Part, finding: Finding) -> Arc<Finding> {
        let known = self.parts.entry(part).or_insert_with(|| {
            self.found += 1;
            tracing::error!(
                file = finding.file,
                what = finding.what,
                "a file of the log is damaged: repairing it"
            );
            Arc::new(finding)
        });
        Arc::clone(known)
    }

    /// Records a damaged entry, and the `part` that holds it. A placeholder has no part, because its file is
    /// intact.
    pub(crate) fn add_entry(
        &mut self,
        (group, index, term): (GroupId, LogIndex, Term),
        part: Option<Part>,
        finding: Finding,
    ) {
        let of_group = self.entries.range((group, LogIndex::ZERO)..=(group, LogIndex(u64::MAX))).next();
        let of_group = of_group.map(|(_, (_, known))| Arc::clone(known));
        if of_group.is_none() {
            tracing::error!(%group, %index, file = finding.file, what = finding.what, "a log entry is damaged");
        }
        let finding = match (part, of_group) {
            (Some(part), _) => self.add_part(part, finding),
            (None, Some(known)) => known,
            (None, None) => {
                self.found += 1;
                Arc::new(finding)
            }
        };
        self.entries.entry((group, index)).or_insert((term, finding)).0 = term;
    }

    pub(crate) fn has(&self, part: Part) -> bool {
        self.parts.contains_key(&part)
    }

    pub(crate) fn has_parts(&self) -> bool {
        !self.parts.is_empty()
    }

    pub(crate) fn part_repaired(&mut self, part: Part) {
        if let Some(finding) = self.parts.remove(&part) {
            tracing::info!(file = finding.file, "replaced a file of the log that had failed a check");
        }
    }

    /// Forgets the damaged entries for which `is_intact` returns `true`.
    pub(crate) fn entries_repaired(&mut self, is_intact: impl Fn(GroupId, LogIndex) -> bool) {
        self.entries.retain(|(group, index), _| !is_intact(*group, *index));
    }

    /// Forgets the entries that were compacted, truncated or destroyed.
    fn prune(&mut self, groups: &GroupMap<Box<GroupIndex>>) {
        self.entries.retain(|(id, index), (term, _)| {
            groups.get(id).is_some_and(|g| g.place(*index).is_some() && g.term(*index) == Some(*term))
        });
    }

    pub(crate) fn entries(&mut self, groups: &GroupMap<Box<GroupIndex>>) -> Vec<(GroupId, LogIndex)> {
        self.prune(groups);
        self.entries.keys().copied().collect()
    }

    pub(crate) fn report(&mut self, groups: &GroupMap<Box<GroupIndex>>) -> Vec<Damage> {
        self.prune(groups);
        let of_parts = self.parts.values().map(|finding| (finding, None));
        let of_entries = self.entries.iter().map(|((group, _), (_, finding))| (finding, Some(*group)));
        let mut files: BTreeMap<&str, (&str, BTreeSet<GroupId>)> = BTreeMap::new();
        for (finding, group) in of_parts.chain(of_entries) {
            files.entry(&finding.file).or_insert_with(|| (&finding.what, BTreeSet::new())).1.extend(group);
        }
        let damage = |(file, (what, groups)): (&str, (&str, BTreeSet<GroupId>))| Damage {
            file: file.to_owned(),
            what: what.to_owned(),
            groups: groups.into_iter().collect(),
        };
        files.into_iter().map(damage).collect()
    }
}
