//! Rebuilds the index by loading the checkpointed state from the cold tier (sled) and replaying the journal
//! on top of it.
//!
//! sled has each group's state as of some write batch, and the journal usually starts before that batch. Up
//! to that batch, replay takes only entry locations from the journal. After it, replay checks the same
//! invariants as `LogStore::submit`.

use std::collections::{BTreeMap, HashMap, HashSet};

use bytes::Bytes;
use pontoon_raft_core::GroupMap;
use pontoon_raft_core::types::{GroupId, LogIndex, Term};

use crate::codec::{self, Change, Decoder, Slot};
use crate::cold::contents::Contents;
use crate::cold::{self, Cold, Key, Meta, Tombstone};
use crate::error::OpenError;
use crate::index::{CLEAN, ColdGarbage, EntryLocation, GroupIndex};
use crate::metadata::marker::Marker;
use crate::recovery::scan::{Replayed, ReplayedItem};
use crate::state::{Note, TombstoneState};

/// A group's checkpointed state from sled, as of the write batch `meta.as_of`. It stands in for the group's
/// index until the journal replay has passed that batch.
#[derive(Debug)]
struct Base {
    meta: Meta,
    entries: Vec<(EntryLocation, Option<Term>)>,
}

impl Base {
    fn set(&mut self, index: LogIndex, place: EntryLocation, term: Term) {
        if let Some(at) = index.0.checked_sub(self.meta.snapshot.index.0 + 1)
            && let Some(own) = self.entries.get_mut(at as usize)
        {
            *own = (place, Some(term));
        }
    }

    fn into_index(self) -> GroupIndex {
        let meta = self.meta;
        let mut term = meta.snapshot.term;
        let last = self.entries.len();
        // An entry that was found neither in sled nor in the journal is not an error yet, because a later
        // write batch may truncate or compact it. Until then it needs a placeholder term.
        let entries = self.entries.into_iter().enumerate().map(|(at, (place, found))| {
            term = found.unwrap_or(if at + 1 == last { meta.last_term } else { term });
            (place, term)
        });
        GroupIndex::recovered(meta.replica, meta.hard_state, meta.commit, &meta.snapshot, entries)
    }
}

#[derive(Debug)]
enum Group {
    Base(Base),
    Live(GroupIndex),
}

#[derive(Debug)]
struct DeadGroup {
    as_of: u64,
    tomb: TombstoneState,
}

/// The store state that recovery builds while it loads sled and replays the journal.
#[derive(Debug, Default)]
pub(crate) struct Replay {
    groups: GroupMap<Group>,
    dead: GroupMap<DeadGroup>,
    notes: BTreeMap<String, Note>,
    /// Every entry that the sled database holds.
    cold_entries: Vec<(GroupId, LogIndex)>,
    /// Entries in sled that are unreadable, with the reason. They are an error only if a log still needs
    /// them.
    unreadable: HashMap<(GroupId, LogIndex), &'static str>,
    /// Entries in sled that stand in for lost ones.
    placeholders: Vec<(GroupId, LogIndex)>,
    garbage: Vec<ColdGarbage>,
    /// The number of the last checkpoint in the sled database.
    checkpoint: u64,
}

/// The store state after recovery has replayed the entire journal.
#[derive(Debug)]
pub(crate) struct Outcome {
    pub(crate) groups: GroupMap<Box<GroupIndex>>,
    pub(crate) tombs: GroupMap<TombstoneState>,
    pub(crate) notes: BTreeMap<String, Note>,
    pub(crate) garbage: Vec<ColdGarbage>,
    /// The entries of the logs that stand in for lost ones.
    pub(crate) placeholders: Vec<(GroupId, LogIndex)>,
    pub(crate) entries: u64,
    pub(crate) checkpoint: u64,
}

/// A large entry that is being reassembled from the chunks in which sled stores it.
struct PartialEntry {
    group: GroupId,
    index: LogIndex,
    len: usize,
    bytes: Vec<u8>,
}

impl Replay {
    /// Loads the entire sled database, verifying each value's checksum and the digest of all contents.
    /// `journal_entries_max` is an upper bound on the number of entries in the journal.
    pub(crate) fn load_cold(
        &mut self,
        cold: &dyn Cold,
        marker: &Marker,
        path: &str,
        journal_entries_max: u64,
    ) -> Result<Contents, OpenError> {
        let mut metas: HashMap<GroupId, Meta> = HashMap::new();
        let mut tombstones: HashMap<GroupId, Tombstone> = HashMap::new();
        let mut slots: Vec<(GroupId, LogIndex, Slot)> = Vec::new();
        let (mut checkpoint, mut journal) = (0, None);
        let mut pieces: Option<PartialEntry> = None;
        let (mut contents, mut expected) = (Contents::default(), None);
        cold.scan(&mut |key, value| {
            let parsed = cold::parse_key(key)?;
            if parsed != Key::Contents {
                contents.add(key, value);
            }
            match parsed {
                Key::Contents => expected = Some(Contents::decode(value)?),
                Key::Meta(group) => {
                    metas.insert(group, Meta::decode(value)?);
                }
                Key::Tombstone(group) => {
                    tombstones.insert(group, Tombstone::decode(value)?);
                }
                Key::Note(key) => {
                    let value = Bytes::copy_from_slice(codec::strip_checksum(value)?);
                    self.notes.insert(key, Note { value, dirty: CLEAN });
                }
                Key::Checkpoint => {
                    checkpoint = cold::decode_number(value)?;
                    // The next checkpoint increments the stored checkpoint number, which must not overflow.
                    if checkpoint > codec::INDEX_MAX {
                        return Err(codec::DecodeError("the checkpoint's number is too large"));
                    }
                }
                Key::Journal => journal = Some(cold::decode_number(value)?),
                Key::Entry(group, index, 0) => {
                    self.gathered(pieces.take(), &mut slots);
                    let len = Decoder::new(value).u32()? as usize;
                    pieces = Some(PartialEntry { group, index, len, bytes: value[4..].to_vec() });
                }
                Key::Entry(group, index, _) => {
                    // Ignore surplus chunks left by a longer entry that was previously stored at this index.
                    if let Some(p) = pieces.as_mut().filter(|p| (p.group, p.index) == (group, index))
                        && p.bytes.len() < p.len
                    {
                        p.bytes.extend_from_slice(value);
                    }
                }
            }
            Ok(())
        })
        .map_err(OpenError::cold(path))?;
        self.gathered(pieces, &mut slots);
        self.checkpoint = checkpoint;
        match journal {
            Some(found) if found != marker.journal => {
                return Err(OpenError::Foreign { file: path.to_owned(), found, expected: marker.journal });
            }
            Some(_) if checkpoint >= marker.checkpoint => {}
            _ => return Err(OpenError::ColdBehindMarker { found: checkpoint, expected: marker.checkpoint }),
        }
        if expected != Some(contents) && (marker.cold_has_digest || expected.is_some()) {
            if let Some(((id, index), why)) = self.unreadable.iter().min() {
                let what = format!("entry {index} in the cold tier is damaged: {why}");
                return Err(OpenError::Group { group: id.0, what });
            }
            let expected = expected.unwrap_or_default();
            return Err(OpenError::ColdIncomplete {
                path: path.to_owned(),
                found_keys: contents.keys,
                found_bytes: contents.bytes,
                expected_keys: expected.keys,
                expected_bytes: expected.bytes,
            });
        }
        self.take_groups(metas, tombstones, slots, journal_entries_max)?;
        Ok(contents)
    }

    fn gathered(&mut self, pieces: Option<PartialEntry>, slots: &mut Vec<(GroupId, LogIndex, Slot)>) {
        let Some(PartialEntry { group, index, bytes, len }) = pieces else { return };
        self.cold_entries.push((group, index));
        let bytes = Bytes::from(bytes);
        if bytes.len() != len {
            self.unreadable.insert((group, index), "one of its chunks is missing");
            return;
        }
        let slot = match codec::decode_entry(bytes.clone(), group, index) {
            Err(e) if e != codec::PLACEHOLDER => Err(e),
            decoded => {
                self.placeholders.extend(decoded.is_err().then_some((group, index)));
                codec::entry_slot(&bytes)
            }
        };
        match slot {
            Ok(slot) => slots.push((group, index, slot)),
            Err(e) => {
                self.unreadable.insert((group, index), e.0);
            }
        }
    }

    fn take_groups(
        &mut self,
        metas: HashMap<GroupId, Meta>,
        tombstones: HashMap<GroupId, Tombstone>,
        slots: Vec<(GroupId, LogIndex, Slot)>,
        journal_entries_max: u64,
    ) -> Result<(), OpenError> {
        let entries_max = journal_entries_max + self.cold_entries.len() as u64;
        for (id, meta) in metas {
            // sled may hold both metadata and a tombstone for a group, for example if the group was destroyed
            // and re-created. The newer of the two decides whether the group exists.
            if tombstones.get(&id).is_some_and(|tombstone| tombstone.as_of > meta.as_of) {
                continue;
            }
            let Some(len) = meta.last_index.0.checked_sub(meta.snapshot.index.0) else {
                let what = "the cold tier's metadata say that the log ends before it begins".to_owned();
                return Err(OpenError::Group { group: id.0, what });
            };
            // Check the log's length before allocating its index: a valid checksum does not make the length
            // plausible.
            if len > entries_max {
                let what = format!(
                    "the cold tier's metadata say that the log has {len} entries, but the store's files can hold at most {entries_max}"
                );
                return Err(OpenError::Group { group: id.0, what });
            }
            self.groups.insert(
                id,
                Group::Base(Base { meta, entries: vec![(EntryLocation::MISSING, None); len as usize] }),
            );
        }
        for (id, tombstone) in tombstones {
            let tomb = TombstoneState { replica: tombstone.replica, dirty: CLEAN };
            self.dead.insert(id, DeadGroup { as_of: tombstone.as_of, tomb });
        }
        for (id, index, slot) in slots {
            if let Some(Group::Base(base)) = self.groups.get_mut(&id) {
                base.set(index, EntryLocation::cold(slot.shape), slot.term);
            }
        }
        Ok(())
    }

    /// Applies one item from the journal.
    pub(crate) fn apply(&mut self, found: Replayed<'_>) -> Result<(), OpenError> {
        let Replayed { batch, batch_at, file, item, .. } = found;
        match item {
            // Recovery ignores the items that record which terms a replica led. Only the offline checker
            // reads them; see `records.rs`.
            ReplayedItem::Leads(..) => Ok(()),
            ReplayedItem::Note(key, value) => {
                let note = self.notes.entry(key).or_insert(Note { value: Bytes::new(), dirty: CLEAN });
                note.value = value;
                note.dirty = note.dirty.min(batch);
                Ok(())
            }
            ReplayedItem::Group(change) => {
                let group = change.group.0;
                self.apply_change(&change, batch, batch_at).map_err(|rule| OpenError::Group {
                    group,
                    what: format!("batch {batch} in {file} is inconsistent with the earlier batches: {rule}"),
                })
            }
        }
    }

    fn apply_change(&mut self, change: &Change<'_>, batch: u64, batch_at: u32) -> Result<(), String> {
        let id = change.group;
        if let Some(Group::Base(base)) = self.groups.get_mut(&id)
            && batch <= base.meta.as_of
        {
            for (n, slot) in change.slots.iter().enumerate() {
                let place = EntryLocation::in_batch(batch, slot.offset - batch_at, slot.shape);
                base.set(change.first + n as u64, place, slot.term);
            }
            return Ok(());
        }
        if !self.groups.contains_key(&id) {
            let dead = self.dead.get_mut(&id);
            if let Some(dead) = dead {
                if batch <= dead.as_of {
                    return Ok(());
                }
                dead.tomb.dirty = dead.tomb.dirty.min(batch);
                if change.create.is_none() {
                    return Ok(());
                }
            }
            let replica = change.create.ok_or("the group does not exist")?;
            self.groups.insert(id, Group::Live(GroupIndex::new(replica)));
        }
        let slot = self.groups.get_mut(&id).expect("looked up or inserted above");
        if let Group::Base(base) = slot {
            let empty = Base { meta: base.meta.clone(), entries: Vec::new() };
            let base = std::mem::replace(base, empty);
            *slot = Group::Live(base.into_index());
        }
        let Group::Live(group) = slot else { unreachable!("made live above") };
        group.check(change)?;
        group.apply(change, batch, batch_at, &mut self.garbage);
        if change.destroy {
            group.clear(id, &mut self.garbage);
            let older = self.dead.get(&id).map_or(CLEAN, |dead| dead.tomb.dirty);
            let tomb = TombstoneState { replica: group.replica, dirty: group.dirty.min(older) };
            self.groups.remove(&id);
            self.dead.insert(id, DeadGroup { as_of: 0, tomb });
        }
        Ok(())
    }

    /// Checks that every log is complete and returns the recovered state.
    pub(crate) fn finish(self) -> Result<Outcome, OpenError> {
        let mut groups = GroupMap::with_capacity_and_hasher(self.groups.len(), Default::default());
        let (mut entries, mut bases) = (0, HashSet::new());
        for (id, group) in self.groups {
            let group = match group {
                Group::Live(group) => group,
                Group::Base(base) => base.into_index(),
            };
            if let Some(index) = group.first_missing() {
                let why = self.unreadable.get(&(id, index)).copied();
                let what = match why {
                    Some(why) => format!("entry {index} in the cold tier is damaged: {why}"),
                    None => format!("entry {index} is neither in the journal nor in the cold tier"),
                };
                return Err(OpenError::Group { group: id.0, what });
            }
            if group.last_term() > group.hard_state.term {
                let what = format!(
                    "the log is of term {}, the hard state only of {}: it is older than the log",
                    group.last_term(),
                    group.hard_state.term
                );
                return Err(OpenError::Group { group: id.0, what });
            }
            entries += group.last_index().0 + 1 - group.first_index().0;
            groups.insert(id, Box::new(group.packed(&mut bases)));
        }
        let mut garbage = self.garbage;
        let is_used = |group, index| {
            groups.get(&group).and_then(|g| g.place(index)).is_some_and(EntryLocation::is_cold)
        };
        let mut placeholders = self.placeholders;
        placeholders.retain(|(group, index)| is_used(*group, *index));
        for (group, index) in self.cold_entries {
            if !is_used(group, index) {
                garbage.push(ColdGarbage { group, range: index.0..index.0 + 1 });
            }
        }
        let tombs = self.dead.into_iter().map(|(id, dead)| (id, dead.tomb)).collect();
        Ok(Outcome {
            groups,
            tombs,
            notes: self.notes,
            garbage,
            placeholders,
            entries,
            checkpoint: self.checkpoint,
        })
    }
}
