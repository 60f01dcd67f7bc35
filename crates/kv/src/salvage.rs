//! Verifies the engine of a stopped store, and exports what is readable. Changes none of its files.

mod replay;
mod shapes;

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use bytes::{Bytes, BytesMut};
use pontoon_platform::fs::{self, File};
use pontoon_raft_core::types::{GroupId, LogIndex};

use crate::db::{self, Snapshot, Table};
use crate::engine::creation::DAMAGED;
use crate::engine::format;
use crate::engine::layout::{self, Lost, is_lost, keys_of};
use crate::error::StoreError;
use crate::log::internal::TrimPoint;
use crate::log::{LogEntry, decode_entry, salvage_snapshot};
use crate::mvcc::frames::{Header, TAG_CONTROL, TAG_LEASE, TAG_VERSION, put_end, put_frame};
use crate::mvcc::records::{Current, Revision, Version};
use crate::mvcc::slot::{self, SlotMeta, SlotState};
use crate::mvcc::{compaction, keys, writer};

/// The engine of a stopped store, as of its last checkpoint.
pub struct StoppedEngine {
    snapshot: Snapshot,
    /// The bytes of pages that were checked.
    pub checked_bytes: u64,
    /// The damage of the manifest, if it has no intact copy.
    pub manifest_error: Option<StoreError>,
    /// The damage that has cost no data: flipped bits, and one copy of the manifest.
    pub corrected: Vec<String>,
    lost_manifest: Option<PathBuf>,
    /// Whether the snapshot has records in its holes, which no checksum confirms (`btree/src/scavenge.rs`).
    is_scavenged: bool,
    _lock: Option<File>,
}

impl std::fmt::Debug for StoppedEngine {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("StoppedEngine").finish_non_exhaustive()
    }
}

/// One copy of a group's state in a [`StoppedEngine`].
#[derive(Clone, Debug)]
pub struct StoppedState {
    /// The number that tells this copy from all others in the engine.
    pub slot: u64,
    /// The group; `None` if the records that name it are lost.
    pub group: Option<GroupId>,
    /// The last log entry that the state includes; `None` if its metadata is lost.
    pub applied: Option<LogIndex>,
    /// Whether the store has set the state aside, to replace it.
    pub is_set_aside: bool,
    /// The files with damaged pages that may hold records of this state.
    pub damaged_files: Vec<PathBuf>,
    meta: Option<SlotMeta>,
}

impl StoppedState {
    /// The stand-in for a group that has a log, but no state.
    #[must_use]
    pub fn absent(group: GroupId) -> Self {
        Self {
            slot: 0,
            group: Some(group),
            applied: None,
            is_set_aside: false,
            damaged_files: Vec::new(),
            meta: None,
        }
    }
}

/// Adjacent keys whose values are lost.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LostKeys {
    /// The first key of the range.
    pub first: Vec<u8>,
    /// The last key of the range; `None` if the range extends to the end of the keyspace.
    pub last: Option<Vec<u8>>,
    /// The number of lost keys. `None` if the list of keys is damaged too: any key of the range may then be missing, be
    /// outdated, or have been deleted.
    pub count: Option<u64>,
}

/// The result of exporting a keyspace.
#[derive(Clone, Debug, Default)]
pub struct Salvaged {
    /// The revision of the exported keyspace.
    pub revision: i64,
    /// The keys that the export lacks.
    pub lost_keys: Vec<LostKeys>,
    /// The other kinds of data that the export may lack.
    pub lost_other: Vec<&'static str>,
}

impl StoppedEngine {
    /// Returns the directories in and below `kv` that hold an engine of the current format: `kv` itself, and its
    /// quarantine.
    #[must_use]
    pub fn find(kv: &Path) -> Vec<PathBuf> {
        let holds_one = |dir: &PathBuf| ["MANIFEST", "segments"].iter().any(|name| dir.join(name).exists());
        [kv.to_owned(), kv.join(DAMAGED)].into_iter().filter(holds_one).collect()
    }

    /// Opens the engine in `dir`, and checks all its pages.
    ///
    /// # Errors
    /// A store has the directory open, or a file cannot be opened.
    pub fn open(dir: &Path) -> Result<Self, StoreError> {
        let lock = if fs::exists(dir.join("lock"))? { format::lock_to_read(dir)? } else { None };
        // A store writes damaged markers again, but refuses those of a newer release.
        format::read(dir).map(drop).or_else(|error| if error.is_damage() { Ok(()) } else { Err(error) })?;
        let db::Stopped { snapshot, checked_bytes, manifest_error, corrected, lost_manifest, is_scavenged } =
            db::Stopped::read(dir, layout::needed, shapes::table_of)?;
        Ok(Self {
            snapshot: snapshot.unchecked(),
            checked_bytes,
            manifest_error,
            corrected,
            lost_manifest,
            is_scavenged,
            _lock: lock,
        })
    }

    /// Whether the list of states is damaged, so that [`states`](Self::states) may lack some.
    #[must_use]
    pub fn may_lack_states(&self) -> bool {
        !self.snapshot.holes(Table::Meta, &layout::all_keys()).is_empty()
    }

    /// Returns the applied index of each group whose state a store would find. It finds none without the manifest.
    ///
    /// # Errors
    /// A file cannot be read.
    pub fn applied_indexes(&self) -> Result<BTreeMap<GroupId, LogIndex>, StoreError> {
        if self.lost_manifest.is_some() {
            Ok(BTreeMap::new())
        } else {
            layout::applied_indexes(&self.snapshot)
        }
    }

    /// Returns the files with damaged pages whose records may still be needed.
    #[must_use]
    pub fn damaged_files(&self) -> BTreeSet<PathBuf> {
        let holes = Table::ALL.into_iter().flat_map(|table| self.snapshot.holes(table, &layout::all_keys()));
        holes.map(|(_, file)| self.lost_manifest.clone().unwrap_or(file)).collect()
    }

    /// Returns the states that are in use or set aside, and those whose metadata is lost.
    ///
    /// # Errors
    /// A file cannot be read.
    pub fn states(&self) -> Result<Vec<StoppedState>, StoreError> {
        let snapshot = &self.snapshot;
        let state = |slot, group, meta: Option<SlotMeta>| StoppedState {
            slot,
            group,
            applied: meta.as_ref().map(|meta| meta.applied),
            is_set_aside: meta.as_ref().is_some_and(|meta| meta.state != SlotState::Live),
            damaged_files: self
                .lost_manifest
                .clone()
                .map_or_else(|| layout::damaged_files(snapshot, slot), |file| vec![file]),
            meta,
        };
        let (mut states, mut unknown) = (Vec::new(), BTreeMap::new());
        for (slot, meta) in layout::slots(snapshot)? {
            if meta.state == SlotState::Live || snapshot.get(Table::Meta, slot::aside_key(slot))?.is_some() {
                states.push(state(slot, Some(meta.group), Some(meta)));
            }
        }
        unknown.extend(layout::ownerless_slots(snapshot)?.into_iter().map(|slot| (slot, None)));
        for record in snapshot.prefix(Table::Meta, [slot::GROUP_PREFIX]) {
            let (key, value) = record?;
            let slot = slot::decode_group(&value)?;
            if is_lost(snapshot, &slot::meta_key(slot)) && compaction::meta_in(snapshot, slot)?.is_none() {
                unknown.insert(slot, Some(GroupId(slot::slot_of_meta_key(&key)?)));
            }
        }
        states.extend(unknown.into_iter().map(|(slot, group)| state(slot, group, None)));
        Ok(states)
    }

    /// Writes a keyspace in the format of a saved keyspace. If versions are lost, the result has only the current version
    /// of each key, and lacks the keys whose current version is lost.
    ///
    /// # Errors
    /// A file cannot be read, `out` fails, or the state is not that of a keyspace.
    pub fn export_keyspace(&self, state: &StoppedState, out: &mut dyn Write) -> Result<Salvaged, StoreError> {
        let (snapshot, slot) = (&self.snapshot, state.slot);
        let is_damaged = |table| !Lost::of(snapshot, table, slot).0.is_empty();
        let mut salvaged = Salvaged::default();
        let newest = self.newest_revision(slot)?;
        salvaged.revision = state.meta.as_ref().map_or(newest, |meta| meta.revision.max(newest));
        let mut header =
            Header { revision: salvaged.revision, compact_revision: salvaged.revision, ..Header::default() };
        if let Some(meta) = state.meta.as_ref().filter(|_| !is_damaged(Table::History)) {
            (header.applied, header.term) = (meta.applied, meta.term);
            (header.compact_revision, header.cursor) =
                (meta.compact_revision, compaction::cursor(snapshot, slot)?.revision);
        }
        let current = if is_damaged(Table::History) {
            Some(self.current_versions(state, &mut salvaged)?)
        } else {
            None
        };
        let kinds = [
            (Table::History, "past revisions"),
            (Table::Lease, "leases"),
            (Table::Control, "users and roles"),
        ];
        salvaged
            .lost_other
            .extend(kinds.into_iter().filter(|(table, _)| is_damaged(*table)).map(|(_, kind)| kind));
        salvaged.lost_other.extend(self.unverified(state));

        let mut file = Frames::begin(&header, out)?;
        let mut leased = BTreeSet::new();
        for record in snapshot.range(Table::History, keys_of(slot)) {
            let (key, value) = record?;
            let (revision, version) = (keys::revision_of(&key)?, Version::decode(&value)?);
            if current.as_ref().is_none_or(|current| current.contains(&revision)) {
                file.put(TAG_VERSION, keys::after_slot(&key), &value)?;
                if version.lease != 0 {
                    leased.insert(writer::attached_record(version.lease, version.key));
                }
            }
        }
        for record in snapshot.range(Table::Lease, keys_of(slot)) {
            let (key, value) = record?;
            let key = keys::after_slot(&key);
            if writer::lease_of_record(key, &value).is_some() || leased.contains(key) {
                file.put(TAG_LEASE, key, &value)?;
            }
        }
        for record in snapshot.range(Table::Control, keys_of(slot)) {
            let (key, value) = record?;
            if key == slot::unfinished_key(slot) {
                salvaged.lost_other.push("the last command, a large deletion that a crash has interrupted");
            } else {
                file.put(TAG_CONTROL, keys::after_slot(&key), &value)?;
            }
        }
        file.end()?;
        Ok(salvaged)
    }

    /// Describes the doubt about an export of `state` that may have records whose checksums are lost.
    #[must_use]
    pub fn unverified(&self, state: &StoppedState) -> Option<&'static str> {
        let is_exported = |table| ![Table::Current, Table::Index, Table::Once].contains(&table);
        let is_damaged =
            |(table, range)| is_exported(table) && !self.snapshot.holes(table, &range).is_empty();
        (self.is_scavenged && layout::records_of(state.slot).any(is_damaged)).then_some(
            "any record, because some pages were found by a search, and may be outdated or damaged",
        )
    }

    fn newest_revision(&self, slot: u64) -> Result<i64, StoreError> {
        let (mut newest, mut versions) = (1, self.snapshot.range(Table::History, keys_of(slot)));
        while let Some((key, _)) = versions.next_ref()? {
            newest = keys::revision_of(key)?.main;
        }
        Ok(newest)
    }

    /// Returns the readable current versions of a keyspace with a damaged history, and lists the lost keys.
    fn current_versions(
        &self,
        state: &StoppedState,
        salvaged: &mut Salvaged,
    ) -> Result<BTreeSet<Revision>, StoreError> {
        let (snapshot, slot) = (&self.snapshot, state.slot);
        let [versions, currents] =
            [Table::History, Table::Current].map(|table| Lost::of(snapshot, table, slot));
        let (mut readable, mut follows_loss) = (BTreeSet::new(), false);
        let mut records = snapshot.range(Table::Current, keys_of(slot));
        while let Some((key, record)) = records.next_ref()? {
            let is_confirmed = !currents.contains(key);
            let (key, revision) = (keys::after_slot(key).to_vec(), Current::decode(record)?.revision);
            let position = keys::history_key(slot, revision);
            let is_version_of_key =
                |record: Bytes| Version::decode(&record).is_ok_and(|version| version.key == key);
            let is_lost = versions.contains(&position)
                && !snapshot.get(Table::History, position)?.is_some_and(is_version_of_key);
            match salvaged.lost_keys.last_mut() {
                _ if !is_lost => readable.extend(is_confirmed.then_some(revision)),
                Some(range) if follows_loss => {
                    (range.last, range.count) = (Some(key), range.count.map(|n| n + 1));
                }
                _ => {
                    salvaged.lost_keys.push(LostKeys { first: key.clone(), last: Some(key), count: Some(1) });
                }
            }
            follows_loss = is_lost;
        }
        let (mut latest, mut key) = (BTreeMap::new(), Vec::new());
        let mut records = snapshot.range(Table::History, keys_of(slot));
        while let Some((position, record)) = records.next_ref()? {
            let version = Version::decode(record)?;
            keys::current_key(&mut key, slot, version.key);
            if currents.contains(&key) {
                // A scavenged version may be garbage whose deletion a compaction has removed.
                let revision = keys::revision_of(position)?;
                let is_compacted =
                    state.meta.as_ref().is_some_and(|meta| revision.main <= meta.compact_revision);
                let is_garbage = is_compacted
                    && versions.contains(position)
                    && snapshot.get(Table::Current, &key)?.is_none();
                latest.insert(key.clone(), (!version.deletion && !is_garbage).then_some(revision));
            }
        }
        readable.extend(latest.into_values().flatten());
        let prefix = keys::slot_prefix(slot);
        let user_key = |bound: &[u8]| bound.strip_prefix(&prefix[..]).map(<[u8]>::to_vec);
        for range in &currents.0 {
            let first = user_key(&range.start).unwrap_or_default();
            salvaged.lost_keys.push(LostKeys { first, last: user_key(&range.end), count: None });
        }
        salvaged.lost_keys.sort_by(|a, b| a.first.cmp(&b.first));
        Ok(readable)
    }

    /// Passes the readable start of a trimmed log's snapshot to `chunk`, in chunks with their offsets. Returns whether that was
    /// all of it.
    ///
    /// # Errors
    /// A file cannot be read, or `chunk` fails.
    pub fn export_log_snapshot(
        &self,
        state: &StoppedState,
        chunk: &mut impl FnMut(TrimPoint, u64, &[u8]) -> io::Result<()>,
    ) -> Result<bool, StoreError> {
        let mut bytes = 0;
        let trim = salvage_snapshot(&self.snapshot, state.slot, |trim, offset, data: &[u8]| {
            bytes += data.len() as u64;
            chunk(trim, offset, data)
        })?;
        Ok(trim.snapshot_bytes.unwrap_or(0) == bytes)
    }

    /// Passes each readable entry of a log to `entry`. Returns the ranges of
    /// indexes, both ends included, in which entries may be lost.
    ///
    /// # Errors
    /// A file cannot be read, or `entry` fails.
    pub fn export_log(
        &self,
        state: &StoppedState,
        entry: &mut dyn FnMut(LogEntry) -> io::Result<()>,
    ) -> Result<Vec<(u64, u64)>, StoreError> {
        let lost = Lost::of(&self.snapshot, Table::History, state.slot);
        let trimmed = salvage_snapshot(&self.snapshot, state.slot, |_, _, _: &[u8]| Ok(()))?.through;
        let (mut gaps, mut next, mut previous) = (Vec::new(), trimmed + 1, Bytes::new());
        let has_hole = |after: &[u8], before: &[u8]| {
            lost.0.iter().any(|it| &it.end[..] > after && &it.start[..] < before)
        };
        for record in self.snapshot.range(Table::History, keys_of(state.slot)) {
            let (key, value) = record?;
            if keys::revision_of(&key)?.main.cast_unsigned() <= trimmed {
                continue;
            }
            let found = decode_entry(&key, &value)?;
            if found.index.0 > next && has_hole(&previous, &key) {
                gaps.push((next, found.index.0 - 1));
            }
            (next, previous) = (found.index.0 + 1, key);
            entry(found)?;
        }
        let last = state.meta.as_ref().map_or(u64::MAX, |meta| meta.revision.cast_unsigned());
        if last >= next && has_hole(&previous, db::END_OF_KEYS) {
            gaps.push((next, last));
        }
        Ok(gaps)
    }
}

/// Writes a stream in the format of `mvcc/frames.rs`.
struct Frames<'a> {
    out: &'a mut dyn Write,
    buffer: BytesMut,
    frames: u64,
    crc: u32,
}

impl<'a> Frames<'a> {
    fn begin(header: &Header, out: &'a mut dyn Write) -> io::Result<Self> {
        let mut file = Self { out, buffer: BytesMut::new(), frames: 0, crc: 0 };
        header.put(&mut file.buffer);
        file.flush().map(|()| file)
    }

    fn put(&mut self, tag: u8, key: &[u8], value: &[u8]) -> io::Result<()> {
        put_frame(&mut self.buffer, tag, key, value);
        self.frames += 1;
        self.flush()
    }

    fn flush(&mut self) -> io::Result<()> {
        self.crc = crc32c::crc32c_append(self.crc, &self.buffer);
        self.out.write_all(&self.buffer)?;
        self.buffer.clear();
        Ok(())
    }

    fn end(mut self) -> io::Result<()> {
        put_end(&mut self.buffer, self.frames, self.crc);
        self.out.write_all(&self.buffer)
    }
}
