//! Read-only access to a stopped store, for inspection and checking. The data directory is never modified.
//!
//! A store holds more than its current state: the journal has the recent writes in order, and the cold tier
//! (the sled database) summarizes the earlier ones. This module combines both into a history per group, which
//! [`check`](crate::check) verifies.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use pontoon_raft_core::types::{
    Configuration, Entry, GroupId, HardState, LogIndex, Payload, ReplicaId, SnapshotMeta, Term,
};

use crate::batch::GroupState;
use crate::codec::{self, Change, Kind, Slot};
use crate::cold::{self, Cold, Key, Meta, Tombstone};
use crate::config::Options;
use crate::disk::Disk;
use crate::error::OpenError;
use crate::metadata::header::Header;
use crate::recovery::scan::{Replayed, ReplayedItem};
use crate::recovery::{Loaded, Observer, TornTail};

pub(crate) mod dry_run;

/// The records read from one store's data directory.
#[derive(Debug)]
#[non_exhaustive]
pub struct StoreRecords {
    /// The identity of the store that owns the data, or `None` if the store was never initialised.
    pub header: Option<Header>,
    /// The directory's format version.
    pub format: u32,
    /// All groups in the records, including destroyed ones.
    pub groups: BTreeMap<GroupId, GroupRecords>,
    /// Number of live journal segments.
    pub segments: usize,
    /// The sequence number of the last write batch.
    pub last_batch: u64,
    /// Set if the last record is incomplete. Opening the store would truncate it.
    pub torn_tail: Option<TornTail>,
    /// Whether an earlier recovery found a torn last record, so that acknowledged entries may be missing; see
    /// `RecoveryReport::doubt`.
    pub doubt: bool,
    /// Set if the files are intact but a group's log violates an invariant. It is the error that opening the
    /// store would return.
    pub refused: Option<OpenError>,
}

/// Records of one group.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct GroupRecords {
    /// The group's events, oldest first.
    pub history: Vec<Recorded>,
    /// The state that recovery would produce. `None` if the group was destroyed or the store would fail to open.
    pub state: Option<GroupState>,
    /// The most recently destroyed local replica, unless the group has been re-created.
    pub tombstone: Option<ReplicaId>,
    /// The complete log entries, except the `lost` ones. Empty unless the caller listed this group in the `whole` argument of
    /// `StoreRecords::read`.
    pub entries: Vec<Entry>,
    /// The entries of the log whose contents were lost with a damaged file, sorted. Their terms are known.
    pub lost: Vec<LogIndex>,
}

/// One event in a group's history on this store, with the write batch that recorded it.
#[derive(Clone, Debug, PartialEq)]
pub struct Recorded {
    /// The number of the write batch that recorded the event.
    pub batch: u64,
    /// The change to the group's log or state.
    pub event: Event,
}

/// An event in a group's history.
#[derive(Clone, Debug, PartialEq)]
pub enum Event {
    /// The group was created as this replica.
    Created(ReplicaId),
    /// The group's state as a checkpoint stored it in sled. It summarizes all earlier events.
    AsOf(Box<Base>),
    /// The replica stored this term and vote.
    HardState(HardState),
    /// A snapshot replaced the entire log.
    Snapshot(Box<SnapshotMeta>),
    /// The entries at and after this index were removed.
    Truncate(LogIndex),
    /// Entries were appended.
    Append {
        /// The index of the first entry.
        first: LogIndex,
        /// A digest of each entry.
        entries: Vec<EntryMark>,
    },
    /// The commit index was recorded.
    Commit(LogIndex),
    /// The replica leads this term.
    Leads(Term),
    /// The log was compacted up to and including this snapshot's index.
    Compact(Box<SnapshotMeta>),
    /// The group's replica on this store was destroyed.
    Destroyed,
}

/// A group's state as of one write batch, as a checkpoint stored it.
#[derive(Clone, Debug, PartialEq)]
pub struct Base {
    /// The id of the group's replica on this store.
    pub replica: ReplicaId,
    /// The replica's term and vote.
    pub hard_state: HardState,
    /// The last recorded commit index.
    pub commit: LogIndex,
    /// Metadata of the snapshot that the log starts after.
    pub snapshot: SnapshotMeta,
    /// Digests of the entries from `snapshot.index + 1` on. `None` for an entry that is neither in the
    /// journal nor in sled.
    pub entries: Vec<Option<EntryMark>>,
}

/// The [`EntryMark::crc`] of a lost entry.
pub(crate) const LOST_CRC: u32 = 0;

/// A digest of an entry, for comparing entries without their payloads.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EntryMark {
    /// The entry's term.
    pub term: Term,
    /// The checksum over the group, the index and everything in the entry; 0 if the entry is lost.
    pub crc: u32,
    /// The configuration, if this is a configuration entry.
    pub configuration: Option<Arc<Configuration>>,
}

impl StoreRecords {
    /// Reads the directory of a stopped store. Loads full entries for the groups in `whole`, and only digests
    /// for the others.
    ///
    /// sled modifies any database that it opens, so its files are first copied to the system's temporary
    /// directory, which must have enough free space.
    ///
    /// # Errors
    /// Fails if another process has locked the directory, it contains no store, or it is corrupt. Corruption
    /// gives the same error as opening the store.
    pub fn read(dir: &Path, whole: &[GroupId]) -> Result<Self, OpenError> {
        dry_run::in_directory(dir, &Options::default(), whole).map(|run| run.records)
    }

    /// Like `read`, for a store on any [`Disk`]. The disk is not modified.
    ///
    /// # Errors
    /// As [`read`](Self::read).
    pub fn read_on(disk: Arc<dyn Disk>, whole: &[GroupId]) -> Result<Self, OpenError> {
        dry_run::on_disk(disk, None, &Options::default(), whole).map(|run| run.records)
    }

    fn of(loaded: Loaded, history: HistoryBuilder<'_>) -> Self {
        let Loaded { header, marker, scanned, replayed, .. } = loaded;
        // A group's members are unknown without such an entry, so its replica cannot be opened.
        let replayed = replayed.and_then(|outcome| {
            let mut lost = history.lost.iter().filter(|(_, kind)| **kind == Kind::Configuration);
            match lost
                .find(|((id, index), _)| outcome.groups.get(id).and_then(|it| it.place(*index)).is_some())
            {
                Some(((id, index), _)) => Err(OpenError::Group {
                    group: id.0,
                    what: format!("entry {index}, a change of members, is lost"),
                }),
                None => Ok(outcome),
            }
        });
        let mut groups = history.finish();
        let refused = replayed.map(|outcome| {
            for (id, index) in outcome.groups {
                let (group, log) = (groups.entry(id).or_default(), index.first_index()..=index.last_index());
                group.entries.retain(|entry| log.contains(&entry.index));
                group.lost.retain(|index| log.contains(index));
                group.state = Some(index.state());
            }
            for (id, tomb) in outcome.tombs {
                let group = groups.entry(id).or_default();
                group.tombstone = group.state.is_none().then_some(tomb.replica);
            }
        });
        Self {
            header,
            format: marker.format,
            groups,
            segments: scanned.live.len(),
            last_batch: scanned.next_batch - 1,
            torn_tail: scanned.torn,
            doubt: marker.doubt,
            refused: refused.err(),
        }
    }
}

/// Collects each group's history of events while the sled database and the journal are read.
#[derive(Default)]
struct HistoryBuilder<'a> {
    whole: &'a [GroupId],
    histories: BTreeMap<GroupId, Vec<Recorded>>,
    entries: BTreeMap<GroupId, BTreeMap<LogIndex, Entry>>,
    lost: BTreeMap<(GroupId, LogIndex), Kind>,
    metas: BTreeMap<GroupId, Meta>,
    tombstones: BTreeMap<GroupId, Tombstone>,
    cold_marks: BTreeMap<GroupId, Vec<(LogIndex, EntryMark)>>,
}

impl Observer for HistoryBuilder<'_> {
    /// Skips incomplete entries: they are either obsolete or reported as missing later.
    fn begin(&mut self, cold: &dyn Cold) -> io::Result<()> {
        *self = Self { whole: self.whole, ..Self::default() };
        let mut found = Vec::new();
        cold.scan(&mut |key, value| {
            match cold::parse_key(key)? {
                Key::Meta(group) => drop(self.metas.insert(group, Meta::decode(value)?)),
                Key::Tombstone(group) => drop(self.tombstones.insert(group, Tombstone::decode(value)?)),
                Key::Entry(group, index, 0) => found.push((group, index)),
                _ => {}
            }
            Ok(())
        })?;
        for (group, index) in found {
            let Ok(Some(bytes)) = cold::get_entry(cold, group, index) else { continue };
            let Ok(slot) = codec::entry_slot(&bytes) else { continue };
            let mark = self.mark(&bytes, group, index, slot);
            self.cold_marks.entry(group).or_default().push((index, mark));
        }
        Ok(())
    }

    fn item(&mut self, found: &Replayed<'_>) {
        match &found.item {
            ReplayedItem::Note(..) => {}
            ReplayedItem::Leads(group, term) => self.push(*group, found.batch, Event::Leads(*term)),
            ReplayedItem::Group(change) => self.add_change(found, change),
        }
    }
}

impl HistoryBuilder<'_> {
    /// Returns the entry's digest. Also keeps the entry itself if the caller asked for the complete log of
    /// its group. An entry that the store would fail to read counts as lost.
    fn mark(&mut self, bytes: &[u8], group: GroupId, index: LogIndex, slot: Slot) -> EntryMark {
        let keep = self.whole.contains(&group);
        let decode = || codec::parse_entry(Bytes::copy_from_slice(bytes), index);
        let read = codec::checked_entry(bytes, group, index)
            .and_then(|crc| Ok((crc, (keep || slot.shape.is_configuration()).then(decode).transpose()?)));
        let Ok((crc, entry)) = read else {
            self.lost.insert((group, index), slot.shape.kind());
            self.entries.get_mut(&group).and_then(|entries| entries.remove(&index));
            return EntryMark { term: slot.term, crc: LOST_CRC, configuration: None };
        };
        self.lost.remove(&(group, index));
        let configuration = match entry.as_ref().map(|entry| &entry.payload) {
            Some(Payload::Configuration(configuration)) => Some(Arc::new(configuration.clone())),
            _ => None,
        };
        if let Some(entry) = entry.filter(|_| keep) {
            self.entries.entry(group).or_default().insert(index, entry);
        }
        EntryMark { term: slot.term, crc, configuration }
    }

    fn push(&mut self, group: GroupId, batch: u64, event: Event) {
        self.histories.entry(group).or_default().push(Recorded { batch, event });
    }

    /// Records the events of `change` in the order in which the store applies them.
    fn add_change(&mut self, found: &Replayed<'_>, change: &Change<'_>) {
        let (group, batch) = (change.group, found.batch);
        let mut marks = Vec::with_capacity(change.slots.len());
        for (n, slot) in change.slots.iter().enumerate() {
            let (at, index) = (slot.offset as usize, change.first + n as u64);
            let bytes = &found.body[at..at + slot.shape.encoded_len()];
            marks.push(self.mark(bytes, group, index, *slot));
        }
        let append = (!marks.is_empty()).then_some(Event::Append { first: change.first, entries: marks });
        let events = [
            change.create.map(Event::Created),
            change.hard_state.map(Event::HardState),
            change.snapshot.as_deref().map(|meta| Event::Snapshot(Box::new(meta.clone()))),
            change.truncate_from.map(Event::Truncate),
            append,
            change.commit.map(Event::Commit),
            change.compact.as_deref().map(|meta| Event::Compact(Box::new(meta.clone()))),
            change.destroy.then_some(Event::Destroyed),
        ];
        for event in events.into_iter().flatten() {
            self.push(group, batch, event);
        }
    }

    /// Inserts each group's checkpointed state from sled into its history, after the last event that the
    /// state reflects.
    fn finish(mut self) -> BTreeMap<GroupId, GroupRecords> {
        let mut groups: BTreeMap<GroupId, GroupRecords> = BTreeMap::new();
        for (id, tombstone) in &self.tombstones {
            if self.metas.get(id).is_some_and(|meta| meta.as_of >= tombstone.as_of) {
                continue;
            }
            self.metas.remove(id);
            let history = self.histories.entry(*id).or_default();
            insert(history, tombstone.as_of, Event::Destroyed);
        }
        for (id, meta) in &self.metas {
            let history = self.histories.entry(*id).or_default();
            let base = base(meta, self.cold_marks.remove(id).unwrap_or_default(), history);
            insert(history, meta.as_of, Event::AsOf(Box::new(base)));
        }
        for (id, history) in self.histories {
            groups.entry(id).or_default().history = history;
        }
        for (id, entries) in self.entries {
            groups.entry(id).or_default().entries = entries.into_values().collect();
        }
        for (id, index) in self.lost.into_keys() {
            groups.entry(id).or_default().lost.push(index);
        }
        groups
    }
}

/// Inserts `event` after all events of batches up to and including `as_of`.
fn insert(history: &mut Vec<Recorded>, as_of: u64, event: Event) {
    let at = history.partition_point(|recorded| recorded.batch <= as_of);
    history.insert(at, Recorded { batch: as_of, event });
}

/// Builds the group state that the metadata in sled describes. Its entries come from sled or, if no
/// checkpoint has moved them yet, from the journal.
fn base(meta: &Meta, cold: Vec<(LogIndex, EntryMark)>, history: &[Recorded]) -> Base {
    // Allocating for this many entries is safe, because `Replay::load_cold` has checked the log's length
    // against the size of the store.
    let len = meta.last_index.0.saturating_sub(meta.snapshot.index.0) as usize;
    let mut entries = vec![None; len];
    let mut set = |index: LogIndex, mark: &EntryMark| {
        if let Some(at) = index.0.checked_sub(meta.snapshot.index.0 + 1)
            && let Some(entry) = entries.get_mut(at as usize)
        {
            *entry = Some(mark.clone());
        }
    };
    for (index, mark) in &cold {
        set(*index, mark);
    }
    for recorded in history.iter().take_while(|recorded| recorded.batch <= meta.as_of) {
        if let Event::Append { first, entries } = &recorded.event {
            for (n, mark) in entries.iter().enumerate() {
                set(*first + n as u64, mark);
            }
        }
    }
    Base {
        replica: meta.replica,
        hard_state: meta.hard_state,
        commit: meta.commit,
        snapshot: meta.snapshot.clone(),
        entries,
    }
}
