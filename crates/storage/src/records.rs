//! Read-only access to a stopped store, for inspection and checking. The data directory is never modified.
//!
//! A store holds more than its current state: the journal has the recent writes in order, and the cold tier
//! (the sled database) summarizes the earlier ones. This module combines both into a history per group, which
//! [`check`](crate::check) verifies.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use bytes::Bytes;
use pontoon_raft_core::types::{
    Configuration, Entry, GroupId, HardState, LogIndex, Payload, ReplicaId, SnapshotMeta, Term,
};

use crate::batch::GroupState;
use crate::codec::{self, Change};
use crate::cold::tier::ColdLocation;
use crate::cold::{self, Cold, Key, Meta, Tombstone};
use crate::config::Options;
use crate::disk::{Disk, RealDisk};
use crate::error::OpenError;
use crate::journal::segment;
use crate::metadata::header::Header;
use crate::metadata::lock::Lock;
use crate::metadata::marker;
use crate::recovery::replay::Replay;
use crate::recovery::scan::{self, Files, Replayed, ReplayedItem};
use crate::recovery::{self, TornTail};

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
    /// The complete log entries. Empty unless the caller listed this group in the `whole` argument of
    /// `StoreRecords::read`.
    pub entries: Vec<Entry>,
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

/// A digest of an entry, for comparing entries without their payloads.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EntryMark {
    /// The entry's term.
    pub term: Term,
    /// The checksum over the group, the index and everything in the entry.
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
        let place = || dir.display().to_string();
        let _lock = Lock::acquire_existing(dir)?;
        let disk = RealDisk::read_only(dir).map_err(OpenError::io("open directory", place()))?;
        let copies = tempfile::tempdir().map_err(OpenError::io("make a directory in", temp_place()))?;
        let records = Self::read_with(Arc::new(disk), copies.path(), whole);
        remove(copies);
        records
    }

    /// Like `read`, for a store on any [`Disk`]. The disk is not modified.
    ///
    /// # Errors
    /// As [`read`](Self::read).
    pub fn read_on(disk: Arc<dyn Disk>, whole: &[GroupId]) -> Result<Self, OpenError> {
        Self::read_with(disk, Path::new(""), whole)
    }

    fn read_with(disk: Arc<dyn Disk>, copies: &Path, whole: &[GroupId]) -> Result<Self, OpenError> {
        let header = Header::read(&*disk)?;
        let marker = recovery::read_marker(&*disk)?;
        let Some(marker) = marker else { return Err(no_marker(&*disk, header.is_some())) };
        let files = Files::read(&*disk, &marker)?;
        let place = ColdLocation::new(disk, Options::default().cold_cache_bytes);
        let name = place.name(marker.cold_generation);
        if !place.has(marker.cold_generation).map_err(OpenError::io("look for", &name))? {
            let rule = "MARKER says that this store has a cold tier";
            return Err(OpenError::MissingFile { file: name, rule });
        }
        let unusable = OpenError::cold(&name);
        let cold = place.open_copy(marker.cold_generation, copies).map_err(unusable)?;
        let mut replay = Replay::default();
        replay.load_cold(&*cold, &marker, &name, files.entries_max())?;
        let mut gathered = HistoryBuilder { whole, ..HistoryBuilder::default() };
        gathered.read_cold(&*cold).map_err(unusable)?;
        drop(cold);
        let mut refused = None;
        let scanned = scan::run(&files, &marker, |found| {
            let damaged = gathered.add(&found).err();
            // Remember the first error that would fail recovery, but keep reading the journal, so that the
            // offline checker can name the violated safety property.
            if refused.is_none() {
                refused = replay.apply(found).err().or(damaged);
            }
            Ok(())
        })?;
        let mut groups = gathered.finish();
        let outcome = match refused {
            Some(refused) => Err(refused),
            None => replay.finish(),
        };
        let refused = match outcome {
            Ok(outcome) => {
                for (id, index) in outcome.groups {
                    let group = groups.entry(id).or_default();
                    let (first, last) = (index.first_index(), index.last_index());
                    group.entries.retain(|entry| (first..=last).contains(&entry.index));
                    group.tombstone = None;
                    group.state = Some(index.state());
                }
                for (id, tomb) in outcome.tombs {
                    let group = groups.entry(id).or_default();
                    group.tombstone = group.state.is_none().then_some(tomb.replica);
                }
                None
            }
            Err(refused) => Some(refused),
        };
        Ok(Self {
            header,
            format: marker.format,
            groups,
            segments: scanned.live.len(),
            last_batch: scanned.next_batch - 1,
            torn_tail: scanned.torn,
            doubt: marker.doubt,
            refused,
        })
    }
}

fn temp_place() -> String {
    std::env::temp_dir().display().to_string()
}

/// Removes the temporary copy of the sled database, with retries: sled's threads may hold its files briefly
/// after its handle is dropped.
fn remove(copies: tempfile::TempDir) {
    const ATTEMPTS_MAX: u32 = 100;
    let path = copies.path().to_owned();
    for _ in 0..ATTEMPTS_MAX {
        if std::fs::remove_dir_all(&path).is_ok() {
            return;
        }
        thread::sleep(Duration::from_millis(10));
    }
    tracing::warn!(path = %path.display(), "cannot remove a temporary directory");
}

/// Returns the error for a missing `MARKER` file: either the directory never held a store, or the store is
/// damaged.
fn no_marker(disk: &dyn Disk, has_header: bool) -> OpenError {
    let missing = |rule| OpenError::MissingFile { file: marker::FILE.to_owned(), rule };
    if has_header {
        return missing("there is a HEADER, so this was a working store");
    }
    match disk.list() {
        Ok(names) if names.iter().any(|name| segment::file_number(name).is_some()) => {
            missing("there are journal segments")
        }
        Ok(_) => OpenError::NoStore { dir: disk.place() },
        Err(e) => OpenError::io("list", disk.place())(e),
    }
}

/// Collects each group's history of events while the sled database and the journal are read.
#[derive(Default)]
struct HistoryBuilder<'a> {
    whole: &'a [GroupId],
    histories: BTreeMap<GroupId, Vec<Recorded>>,
    entries: BTreeMap<GroupId, BTreeMap<LogIndex, Entry>>,
    metas: BTreeMap<GroupId, Meta>,
    tombstones: BTreeMap<GroupId, Tombstone>,
    cold_marks: BTreeMap<GroupId, Vec<(LogIndex, EntryMark)>>,
}

impl HistoryBuilder<'_> {
    /// Loads the sled database, which has already been verified. Skips unreadable entries: they are either
    /// obsolete or reported as missing later.
    fn read_cold(&mut self, cold: &dyn Cold) -> io::Result<()> {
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
            let bytes = Bytes::from(bytes);
            if let Ok(mark) = self.mark(&bytes, group, index) {
                self.cold_marks.entry(group).or_default().push((index, mark));
            }
        }
        Ok(())
    }

    /// Returns the entry's digest. Also keeps the entry itself if the caller asked for the complete log of
    /// its group.
    fn mark(
        &mut self,
        bytes: &[u8],
        group: GroupId,
        index: LogIndex,
    ) -> Result<EntryMark, codec::DecodeError> {
        let crc = codec::checked_entry(bytes, group, index)?;
        let slot = codec::entry_slot(bytes)?;
        let mut configuration = None;
        let keep = self.whole.contains(&group);
        if keep || slot.shape.is_configuration() {
            let entry = codec::decode_entry(Bytes::copy_from_slice(bytes), group, index)?;
            if let Payload::Configuration(c) = &entry.payload {
                configuration = Some(Arc::new(c.clone()));
            }
            if keep {
                self.entries.entry(group).or_default().insert(index, entry);
            }
        }
        Ok(EntryMark { term: slot.term, crc, configuration })
    }

    fn add(&mut self, found: &Replayed<'_>) -> Result<(), OpenError> {
        let batch = found.batch;
        match &found.item {
            ReplayedItem::Note(..) => Ok(()),
            ReplayedItem::Leads(group, term) => {
                self.push(*group, batch, Event::Leads(*term));
                Ok(())
            }
            ReplayedItem::Group(change) => self.add_change(found, change),
        }
    }

    fn push(&mut self, group: GroupId, batch: u64, event: Event) {
        self.histories.entry(group).or_default().push(Recorded { batch, event });
    }

    /// Records the events of `change` in the order in which the store applies them.
    fn add_change(&mut self, found: &Replayed<'_>, change: &Change<'_>) -> Result<(), OpenError> {
        let (group, batch) = (change.group, found.batch);
        let mut damaged = Ok(());
        let mut marks = Vec::with_capacity(change.slots.len());
        for (n, slot) in change.slots.iter().enumerate() {
            let (at, index) = (slot.offset as usize, change.first + n as u64);
            let bytes = &found.body[at..at + slot.shape.encoded_len()];
            let mark = self.mark(bytes, group, index).unwrap_or_else(|e| {
                damaged = Err(OpenError::Damaged {
                    file: found.file.to_owned(),
                    offset: u64::from(found.body_at) + at as u64,
                    what: format!("group {group}, entry {index}: {e}"),
                    evidence: "the record's checksum is valid, so it was written with this content"
                        .to_owned(),
                });
                EntryMark { term: slot.term, crc: 0, configuration: None }
            });
            marks.push(mark);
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
        damaged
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
