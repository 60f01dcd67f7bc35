//! The engine's part in repairing damaged states. `pontoon_cluster` decides when each step is taken.
//!
//! A group's state is *damaged* if a hole (`btree/src/holes.rs`) may hold one of its records, or if a record does not decode. It
//! keeps serving all that is readable, until one of these repairs is possible:
//!
//! - **In place**, if the lost records can be derived from the others, fetched from peers, or are no longer needed (`mvcc/mend.rs`).
//! - **By replacement.** The closed replica's state is *set aside*. The replica reopens without a state, and gets one from
//!   its log or its leader. The old state is deleted once the new one is verified and durable, and is taken back if no
//!   replacement can be had.
//!
//! A state that is set aside has the state `Staging` and a marker record. Earlier releases delete it.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::{MutexGuard, PoisonError};
use std::time::Duration;

use pontoon_platform::sync::MutexGuard as PlatformMutexGuard;
use pontoon_platform::time::Instant;
use pontoon_proto::peer::v1::{VersionsReply, VersionsRequest};
use pontoon_raft_core::types::{GroupId, LogIndex};

use crate::db::{Batch, Database, KeyRange, Snapshot, Survey, Table};
use crate::engine::background::Clear;
use crate::engine::layout::{self, all_keys, is_lost, only};
use crate::engine::tables::Tables;
use crate::engine::{Engine, format, quarantine};
use crate::error::StoreError;
use crate::mvcc::compaction::{self, Removal};
use crate::mvcc::lost_versions::{self, LostVersions};
use crate::mvcc::read_snapshot::ReadSnapshot;
use crate::mvcc::records::HISTORY_KEY_BYTES;
use crate::mvcc::slot::{self, SlotMeta, SlotState};
use crate::mvcc::{keys, mend};

/// The repair of a state may use this much of the disk's reserve, so that small states are repaired on a full disk too.
const RESERVE_USE_BYTES_MAX: u64 = 4 << 20;

/// The most bytes of versions that a repair in place fetches. It holds them in memory, and writes them in one commit.
const FETCHED_BYTES_MAX: u64 = 32 << 20;

/// A damaged state on this store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DamagedState {
    /// The damaged files, or the record that does not decode.
    pub what: String,
    /// Whether the state is set aside, and the replica waits for its replacement.
    pub is_set_aside: bool,
}

/// The result of a complete pass of the scrub.
#[derive(Clone, Copy, Debug)]
pub struct ScrubPass {
    /// The time at which the pass ended.
    pub ended: Instant,
    /// The duration of the pass.
    pub took: Duration,
    /// The bytes that the pass has read.
    pub bytes: u64,
}

/// The position of a scrub in the engine.
#[derive(Debug, Default)]
pub struct ScrubCursor(Option<Survey>);

/// The damage that the engine has found, kept in memory.
#[derive(Debug, Default)]
pub(crate) struct Ledger {
    /// The result of the last [`Damage::review`].
    damaged: BTreeMap<GroupId, DamagedState>,
    /// Whether the last review found any hole, also one that belongs to no state in use.
    had_holes: bool,
    /// The slots that are set aside.
    pub(super) aside: BTreeMap<GroupId, u64>,
    /// The groups whose state machines fail repeatedly, for an unknown reason.
    failing: BTreeSet<GroupId>,
    /// The compacted revision and the holes with which a repair without peers has last failed.
    unmendable: BTreeMap<GroupId, (i64, Vec<(Table, KeyRange)>)>,
    /// The free space that was lacking when the replacement of a damaged state was last considered.
    lacking_bytes: BTreeMap<GroupId, u64>,
    last_scrub: Option<ScrubPass>,
}

/// Finds and repairs the damage of one engine. Unless stated otherwise, its methods block.
#[derive(Clone, Debug)]
pub struct Damage(Engine);

impl Engine {
    /// Returns the interface for finding and repairing damage.
    #[must_use]
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn damage(&self) -> Damage {
        Damage(self.clone())
    }
}

impl Damage {
    /// Writes the format markers of the closed engine in `dir` again, if they are damaged and its manifest is intact.
    /// Returns whether it did.
    ///
    /// # Errors
    /// An I/O error.
    pub fn restore_markers(dir: &Path) -> Result<bool, StoreError> {
        Ok(Database::is_in(dir) && !quarantine::may_be_unfinished(dir)? && format::restore_markers(dir)?)
    }

    /// Returns the applied index of each group that has a state.
    ///
    /// # Errors
    /// The engine fails.
    pub fn applied_indexes(&self) -> Result<BTreeMap<GroupId, LogIndex>, StoreError> {
        layout::applied_indexes(&self.tables().snapshot())
    }

    fn tables(&self) -> &Tables {
        self.0.tables()
    }

    fn ledger(&self) -> MutexGuard<'_, Ledger> {
        self.0.0.ledger.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Excludes the other changes of a group's pointer that this module makes.
    fn exclusive(&self) -> PlatformMutexGuard<'_, ()> {
        self.0.0.repairing.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits until a reader has met damage. Does not block.
    pub async fn until_found(&self) {
        self.tables().db.until_damage().await;
    }

    /// The number of damaged pages, files and records that were found since the engine was opened. Does not block.
    #[must_use]
    pub fn found(&self) -> u64 {
        self.tables().db.health().damage_found()
    }

    /// The damaged states, as of the last [`review`](Self::review). Does not block.
    #[must_use]
    pub fn states(&self) -> BTreeMap<GroupId, DamagedState> {
        self.ledger().damaged.clone()
    }

    /// One entry of [`states`](Self::states). Does not block.
    #[must_use]
    pub fn state(&self, group: GroupId) -> Option<DamagedState> {
        self.ledger().damaged.get(&group).cloned()
    }

    /// Whether any damage is left, any state is set aside, or a repair awaits its [`review`](Self::review). Does not block.
    #[must_use]
    pub fn remains(&self) -> bool {
        let ledger = self.ledger();
        !(ledger.aside.is_empty() && ledger.damaged.is_empty() && self.tables().undecodable().is_empty())
            || ledger.had_holes
            || self.tables().snapshot().has_holes()
    }

    /// Describes the damage of the state that a group uses; `None` if none is known. May read a page.
    #[must_use]
    pub fn of(&self, group: GroupId) -> Option<String> {
        if let Some(what) = self.tables().undecodable().get(&group) {
            return Some(what.clone());
        }
        let snapshot = self.tables().snapshot();
        if !snapshot.has_holes() {
            return None;
        }
        let files = match pointer(&snapshot, group) {
            Ok(slot) => layout::damaged_files(&snapshot, slot?),
            Err(error) => return error.is_damage().then(|| error.to_string()),
        };
        let names: Vec<_> = files.iter().take(3).map(|file| file.display().to_string()).collect();
        let more = if files.len() > names.len() { " and further files" } else { "" };
        (!names.is_empty()).then(|| format!("damaged pages in {}{more}", names.join(", ")))
    }

    /// Isolates the damaged pages that readers have met, and ends the holes whose pages are readable again. Then finds the
    /// damaged states among those of `groups`. It writes a checkpoint before a repaired state leaves that list, and after the
    /// last hole has ended, because a crash would otherwise bring back damage that was reported as repaired.
    ///
    /// # Errors
    /// The engine fails, or its disk has no space for the checkpoint. A repaired state then leaves the list too, because it
    /// needs no further repair, and the engine retries the checkpoint.
    pub fn review(&self, groups: impl FnOnce() -> Vec<GroupId>) -> Result<(), StoreError> {
        let db = &self.tables().db;
        db.isolate_suspects()?;
        if !self.remains() {
            return Ok(());
        }
        db.review_holes()?;
        if self.rebuild_metadata()? {
            // The other tables' holes can now release the unused slots, in which replacements are created.
            db.review_holes()?;
        }
        let in_use = groups().into_iter().filter_map(|group| Some((group, self.of(group)?)));
        let mut damaged: BTreeMap<_, _> =
            in_use.map(|(group, what)| (group, DamagedState { what, is_set_aside: false })).collect();
        let ledger = self.ledger();
        for group in ledger.aside.keys() {
            let what = ledger.damaged.get(group).map_or("damaged pages", |before| &before.what).to_owned();
            damaged.entry(*group).or_insert(DamagedState { what, is_set_aside: true });
        }
        let repaired: Vec<_> =
            ledger.damaged.keys().copied().filter(|group| !damaged.contains_key(group)).collect();
        let has_holes = self.tables().snapshot().has_holes();
        let has_repaired = !repaired.is_empty() || (ledger.had_holes && !has_holes);
        drop(ledger);
        let persisted = if has_repaired { db.persist() } else { Ok(()) };
        let mut ledger = self.ledger();
        ledger.unmendable.retain(|group, _| damaged.contains_key(group));
        ledger.lacking_bytes.retain(|group, _| damaged.contains_key(group));
        (ledger.damaged, ledger.had_holes) = (damaged, has_holes);
        drop(ledger);
        for keyspace in repaired.into_iter().filter_map(|group| self.0.keyspace(group)) {
            self.0.submit(Removal::resume(&keyspace.physical));
        }
        persisted
    }

    /// Ends the parts of holes in the table `meta` whose records can be derived, or never existed. Returns whether the
    /// table had a hole.
    pub(super) fn rebuild_metadata(&self) -> Result<bool, StoreError> {
        if self.tables().snapshot().holes(Table::Meta, &all_keys()).is_empty() {
            return Ok(false);
        }
        let _exclusive = self.exclusive();
        let (unused, snapshot) = (self.0.next_slot(), self.tables().snapshot());
        let mut batch = Batch::default();
        for key in [slot::meta_key, slot::cursor_key, slot::aside_key].map(|key| key(unused)) {
            let range = key.to_vec()..vec![key[0] + 1];
            if !snapshot.holes(Table::Meta, &range).is_empty() {
                batch.forget(Table::Meta, &range);
            }
        }
        for (slot, meta) in layout::slots(&snapshot)? {
            let (pointer, cursor) = (slot::group_key(meta.group), slot::cursor_key(slot));
            if meta.state == SlotState::Live && is_lost(&snapshot, &pointer) {
                overwrite(&mut batch, &pointer, Some(&slot.to_be_bytes()));
            }
            if meta.state != SlotState::Staging && meta.compact_revision <= 0 && is_lost(&snapshot, &cursor) {
                overwrite(&mut batch, &cursor, None);
            }
        }
        if !batch.is_empty() {
            self.tables().db.commit(&batch)?;
        }
        Ok(true)
    }

    /// Lists the versions that a keyspace has lost, so that the caller can fetch them. Returns `None` if they are too many for a
    /// repair in place, or if other records are lost too.
    ///
    /// # Errors
    /// The engine fails.
    pub fn lost_versions(&self, group: GroupId) -> Result<Option<LostVersions>, StoreError> {
        let state = ReadSnapshot::of_group(self.0.tables(), self.tables().snapshot(), group);
        let Some(ReadSnapshot { snapshot, slot, meta, .. }) = readable(state)? else { return Ok(None) };
        let bytes_max = self.spare_bytes().min(FETCHED_BYTES_MAX);
        if mend::holes_of(&snapshot, slot).iter().any(|(table, _)| *table != Table::History)
            || lost_versions::is_restoring(&snapshot, slot)?
        {
            return Ok(None);
        }
        let kept = meta.written_bytes.saturating_sub(compaction::cursor(&snapshot, slot)?.freed_bytes);
        let (records, bytes) = layout::history_size(&snapshot.unchecked(), slot)?;
        let fits = kept <= bytes + records * HISTORY_KEY_BYTES as u64 + bytes_max;
        fits.then(|| LostVersions::of(&snapshot, slot, &meta, bytes_max)).transpose()
    }

    /// Reads the versions that a peer has lost, as far as this store has them intact.
    ///
    /// # Errors
    /// The group has no readable state here, or the engine fails.
    pub fn read_versions(&self, request: &VersionsRequest) -> Result<VersionsReply, StoreError> {
        let (tables, group) = (self.0.tables(), GroupId(request.group));
        let read =
            || lost_versions::read(&ReadSnapshot::of_group(tables, tables.snapshot(), group)?, request);
        // The read may be the first to meet a damaged page. The second one ends before it.
        read().or_else(|_| tables.db.isolate_suspects().and_then(|()| read()))
    }

    /// Tries to repair a keyspace from its own records, while it keeps serving. Returns whether it is intact now.
    ///
    /// # Errors
    /// The engine fails.
    pub fn mend_keyspace(&self, group: GroupId) -> Result<bool, StoreError> {
        self.mend_with(group, None)
    }

    /// Like [`Self::mend_keyspace`], and also uses the versions that were `fetched` from peers.
    ///
    /// # Errors
    /// The engine fails.
    pub fn mend_with(&self, group: GroupId, fetched: Option<LostVersions>) -> Result<bool, StoreError> {
        let tables = self.tables();
        let Ok(Some((slot, meta))) = tables.live_slot(group) else { return Ok(false) };
        let attempt = (meta.compact_revision, mend::holes_of(&tables.snapshot(), slot));
        let is_repetition = fetched.is_none() && self.ledger().unmendable.get(&group) == Some(&attempt);
        if is_repetition || tables.undecodable().contains_key(&group) {
            return Ok(false);
        }
        let Some(mended) = mend::mend(&tables.db, slot, fetched)? else {
            self.ledger().unmendable.insert(group, attempt);
            return Ok(false);
        };
        if let Some((keyspace, freed_bytes)) = self.0.keyspace(group).zip(mended.freed_bytes) {
            keyspace.physical.note_freed(slot, freed_bytes);
        }
        Ok(self.of(group).is_none())
    }

    /// Asks for the replacement of a state whose state machine keeps failing, unless the last cause was a damaged page, which has
    /// its own repair, or an unknown command. Does not block.
    pub fn report_failing(&self, group: GroupId) {
        if !self.tables().spared_from_replacement().remove(&group) {
            self.ledger().failing.insert(group);
        }
    }

    /// Returns and clears the groups of [`report_failing`](Self::report_failing). Does not block.
    #[must_use]
    pub fn take_failing(&self) -> BTreeSet<GroupId> {
        std::mem::take(&mut self.ledger().failing)
    }

    /// Returns whether a second copy of a group's state fits on the disk, in addition to the replacements in progress. It
    /// must leave the reserve free, or the store would reject the writes of all keyspaces.
    #[must_use]
    pub fn replacement_fits(&self, group: GroupId) -> bool {
        let (snapshot, usage) = (self.tables().snapshot().unchecked(), self.0.disk_usage());
        // A page that cannot be read here becomes a hole, which the next call counts.
        let size = |slot| snapshot.page_bytes(&keys::slot_prefix(slot)).unwrap_or(0);
        let slot = pointer(&snapshot, group).ok().flatten();
        let needed = slot.map_or(0, |slot| size(slot) + lost_bytes(&snapshot, slot));
        let others = self.ledger().aside.clone().into_iter().filter(|(other, _)| *other != group);
        let promised: u64 = others.map(|(_, slot)| size(slot)).sum();
        let spare = self.spare_bytes();
        let lacking =
            if needed > spare { (needed + usage.reserve_bytes).saturating_sub(usage.free_bytes) } else { 0 };
        self.ledger().lacking_bytes.insert(group, lacking);
        needed + promised <= spare
    }

    /// The disk space that repairs may use.
    fn spare_bytes(&self) -> u64 {
        let usage = self.0.disk_usage();
        usage.free_bytes.saturating_sub(usage.reserve_bytes).max(RESERVE_USE_BYTES_MAX)
    }

    /// The free space that the last [`replacement_fits`](Self::replacement_fits) found lacking for this state alone. Does not
    /// block.
    #[must_use]
    pub fn lacking_bytes(&self, group: GroupId) -> u64 {
        self.ledger().lacking_bytes.get(&group).copied().unwrap_or(0)
    }

    /// Sets a group's state aside, so that the group has none. Its state machine must be closed.
    ///
    /// # Errors
    /// The engine fails.
    pub fn set_aside(&self, group: GroupId) -> Result<(), StoreError> {
        let _exclusive = self.exclusive();
        let (snapshot, mut batch) = (self.tables().snapshot(), Batch::default());
        let (mut aside, mut dead) = (self.aside(&snapshot, group)?, None);
        // If the metadata is lost, the records stay without an owner until `finish_all`.
        if let Some((slot, meta)) = readable(self.tables().live_slot(group))?.flatten() {
            // A replacement that was damaged while it caught up must not displace the state that it was to replace.
            if aside.as_ref().is_some_and(|(_, earlier)| earlier.applied > meta.applied) {
                dead = Some(slot);
            } else {
                overwrite(&mut batch, &slot::aside_key(slot), Some(&[]));
                let staging = SlotMeta { state: SlotState::Staging, ..meta.clone() };
                batch.insert(Table::Meta, slot::meta_key(slot), staging.encode());
                dead = aside.replace((slot, meta)).map(|(earlier, _)| earlier);
            }
        }
        overwrite(&mut batch, &slot::group_key(group), None);
        self.commit_and_clear(batch, dead)?;
        self.0.dormant().remove(&group);
        if let Some((slot, _)) = &aside {
            self.0.0.images.lock().unwrap_or_else(PoisonError::into_inner).remove(&(group, *slot));
        }
        self.tables().undecodable().remove(&group);
        self.ledger().aside.extend(aside.map(|(slot, _)| (group, slot)));
        Ok(())
    }

    /// Returns the group's state that is set aside, if its metadata is readable.
    fn aside(&self, snapshot: &Snapshot, group: GroupId) -> Result<Option<(u64, SlotMeta)>, StoreError> {
        let Some(slot) = self.ledger().aside.get(&group).copied() else { return Ok(None) };
        Ok(readable(compaction::meta_in(snapshot, slot))?.flatten().map(|meta| (slot, meta)))
    }

    /// Returns the applied index of a state that is set aside, if the group's present state is behind it.
    ///
    /// # Errors
    /// The engine fails.
    pub fn awaited_index(&self, group: GroupId) -> Result<Option<LogIndex>, StoreError> {
        let Some((_, aside)) = self.aside(&self.tables().snapshot(), group)? else { return Ok(None) };
        let live = readable(self.tables().live_slot(group))?.flatten();
        Ok(Some(aside.applied).filter(|applied| live.is_none_or(|(_, live)| live.applied < *applied)))
    }

    /// Makes the state that was set aside the group's state again. Its state machine must be closed.
    ///
    /// # Errors
    /// The engine fails.
    pub fn take_back(&self, group: GroupId) -> Result<(), StoreError> {
        let _exclusive = self.exclusive();
        let Some((slot, meta)) = self.aside(&self.tables().snapshot(), group)? else { return Ok(()) };
        let replaced = readable(self.tables().live_slot(group))?.flatten().map(|(slot, _)| slot);
        let mut batch = Batch::default();
        batch.insert(Table::Meta, slot::meta_key(slot), SlotMeta { state: SlotState::Live, ..meta }.encode());
        overwrite(&mut batch, &slot::aside_key(slot), None);
        overwrite(&mut batch, &slot::group_key(group), Some(&slot.to_be_bytes()));
        self.commit_and_clear(batch, replaced)?;
        self.ledger().aside.remove(&group);
        Ok(())
    }

    /// Deletes the state that is set aside, if its replacement has caught up, is durable, and reads back intact. Returns
    /// whether it did.
    ///
    /// # Errors
    /// The engine fails.
    pub fn finish(&self, group: GroupId) -> Result<bool, StoreError> {
        let tables = self.tables();
        let Some((live, _)) = readable(tables.live_slot(group))?.flatten() else { return Ok(false) };
        if self.awaited_index(group)?.is_some() {
            return Ok(false);
        }
        tables.db.persist()?;
        tables.db.survey_all(Survey::of_ranges(layout::records_of(live)))?;
        let _exclusive = self.exclusive();
        if self.of(group).is_some() || tables.live_slot(group)?.is_none_or(|(slot, _)| slot != live) {
            return Ok(false);
        }
        self.delete_aside(group).map(|()| true)
    }

    pub(super) fn delete_aside(&self, group: GroupId) -> Result<(), StoreError> {
        let Some(slot) = self.ledger().aside.get(&group).copied() else { return Ok(()) };
        self.commit_and_clear(Batch::default(), [slot])?;
        self.ledger().aside.remove(&group);
        Ok(())
    }

    /// Deletes the records whose metadata was lost. Call it only while every replica of the store has an intact state.
    ///
    /// # Errors
    /// The engine fails.
    pub fn finish_all(&self) -> Result<(), StoreError> {
        let tables = self.tables();
        if tables.snapshot().holes(Table::Meta, &all_keys()).is_empty() {
            return Ok(());
        }
        let found = self.found();
        tables.db.persist()?;
        tables.db.survey_all(Survey::of_tables(&Table::ALL))?;
        let _exclusive = self.exclusive();
        let (snapshot, mut batch) = (tables.snapshot(), Batch::default());
        if self.found() > found {
            return Ok(());
        }
        snapshot
            .holes(Table::Meta, &all_keys())
            .iter()
            .for_each(|(range, _)| batch.forget(Table::Meta, range));
        for record in snapshot.unchecked().prefix(Table::Meta, [slot::GROUP_PREFIX]) {
            let (key, value) = record?;
            if is_lost(&snapshot, &slot::meta_key(slot::decode_group(&value)?)) {
                batch.remove(Table::Meta, key);
            }
        }
        self.commit_and_clear(batch, layout::ownerless_slots(&snapshot)?)
    }

    /// Commits `batch`, marks the slots `dead` in the same commit, and deletes their records in the background.
    fn commit_and_clear(
        &self,
        mut batch: Batch,
        dead: impl IntoIterator<Item = u64>,
    ) -> Result<(), StoreError> {
        let dead: Vec<_> = dead.into_iter().collect();
        for slot in &dead {
            let meta = SlotMeta::new(GroupId::default(), SlotState::Dead);
            overwrite(&mut batch, &slot::meta_key(*slot), Some(&meta.encode()));
            overwrite(&mut batch, &slot::aside_key(*slot), None);
        }
        self.tables().db.commit(&batch)?;
        dead.into_iter().for_each(|slot| self.0.submit(Clear::new(slot)));
        Ok(())
    }

    /// Reads about `bytes_max` more bytes of the engine's live data from disk, and handles the damage in them. Returns the
    /// bytes read, or `None` when the pass is complete.
    ///
    /// # Errors
    /// The engine fails, or a file cannot be opened.
    pub fn scrub(&self, cursor: &mut ScrubCursor, bytes_max: u64) -> Result<Option<u64>, StoreError> {
        let Tables { db, dir, .. } = self.tables();
        match &mut cursor.0 {
            Some(survey) if survey.is_done() => Ok(None),
            Some(survey) => db.survey(survey, bytes_max).map(Some),
            None => {
                if format::restore_markers(dir)? {
                    db.health().count_damage();
                }
                db.check_files()?;
                cursor.0 = Some(Survey::of_tables(&Table::ALL));
                Ok(Some(0))
            }
        }
    }

    /// Makes all states durable.
    ///
    /// # Errors
    /// The engine fails, or its disk is full.
    pub fn persist(&self) -> Result<(), StoreError> {
        self.tables().db.persist()
    }

    /// Records a complete pass of the scrub. Does not block.
    pub fn note_scrub(&self, pass: ScrubPass) {
        self.ledger().last_scrub = Some(pass);
    }

    /// The last pass that was [recorded](Self::note_scrub). Does not block.
    #[must_use]
    pub fn last_scrub(&self) -> Option<ScrubPass> {
        self.ledger().last_scrub
    }
}

/// Returns the slot that a group's pointer names.
fn pointer(snapshot: &Snapshot, group: GroupId) -> Result<Option<u64>, StoreError> {
    snapshot.get(Table::Meta, slot::group_key(group))?.map(|record| slot::decode_group(&record)).transpose()
}

/// Estimates the size on disk of a slot's records in holes. A hole may span many slots, so the slot's own size bounds it.
fn lost_bytes(snapshot: &Snapshot, slot: u64) -> u64 {
    let written = compaction::meta_in(snapshot, slot).ok().flatten().map_or(0, |meta| meta.written_bytes);
    let freed = compaction::cursor(snapshot, slot).map_or(0, |cursor| cursor.freed_bytes);
    snapshot.hole_bytes().min(written.saturating_sub(freed))
}

/// Turns the error of a damaged record into `None`.
fn readable<T>(read: Result<T, StoreError>) -> Result<Option<T>, StoreError> {
    match read {
        Err(error) if error.is_damage() => Ok(None),
        read => read.map(Some),
    }
}

/// Writes or removes a record of the table `meta`, even if it is in a hole.
fn overwrite(batch: &mut Batch, key: &[u8], value: Option<&[u8]>) {
    batch.forget(Table::Meta, &only(key));
    match value {
        Some(value) => batch.insert(Table::Meta, key, value),
        None => batch.remove(Table::Meta, key),
    }
}

#[cfg(test)]
mod tests {
    use pontoon_node::state_machine::StateMachine as _;
    use pontoon_platform::thread;

    use super::*;
    use crate::db::simulated_disk::Disk;
    use crate::mvcc::test_store::{apply, delete_from, noise, open, put};
    use crate::{Command, KeyspaceMachine};

    /// Scrubs all data, and returns whether the state of group 1 is damaged.
    fn is_damaged(engine: &Engine) -> bool {
        let (damage, mut cursor) = (engine.damage(), ScrubCursor::default());
        while damage.scrub(&mut cursor, u64::MAX).unwrap().is_some() {}
        damage.review(|| vec![GroupId(1)]).unwrap();
        damage.state(GroupId(1)).is_some()
    }

    /// Writes the key `lost`, flips the bits of `mask` in its value on disk, and opens the engine again.
    fn open_with_flipped_bits(disk: &Disk, mask: u8) -> (Engine, KeyspaceMachine) {
        let ((engine, mut machine), value) = (open(), noise(1, 20_000));
        apply(&mut machine, [put("lost", value.clone())]);
        machine.sync().unwrap();
        drop((machine, engine));
        let mut image = disk.state().after_power_cut(true);
        for file in image.values_mut() {
            if let Some(at) = file.windows(32).position(|bytes| bytes == &value[10_000..][..32]) {
                file[at] ^= mask;
            }
        }
        disk.state().restore(image);
        open()
    }

    /// Cuts the power, and returns whether a scrub then finds a damaged state or a page to correct.
    fn has_damage_after_power_cut(disk: &Disk, running: (Engine, KeyspaceMachine)) -> bool {
        let image = disk.state().after_power_cut(false);
        drop(running);
        disk.state().restore(image);
        let (engine, _machine) = open();
        is_damaged(&engine) || engine.damage().found() > 0
    }

    #[test]
    fn a_state_that_is_reported_as_repaired_is_intact_after_a_power_cut() {
        Disk::run(|disk| {
            let (engine, mut machine) = open_with_flipped_bits(&disk, 0b11);
            assert!(is_damaged(&engine));
            let deletion = Command::DeleteRange(delete_from(b"lost"));
            apply(&mut machine, [deletion, put("other", "v"), Command::AutoCompact { revision: 4 }]);
            machine.sync().unwrap();
            assert!(engine.damage().mend_keyspace(GroupId(1)).unwrap());
            assert!(!is_damaged(&engine));
            assert!(!has_damage_after_power_cut(&disk, (engine, machine)));
        });
    }

    #[test]
    fn a_corrected_page_does_not_wait_for_a_routine_checkpoint() {
        Disk::run(|disk| {
            let (engine, machine) = open_with_flipped_bits(&disk, 0b1);
            assert!(!is_damaged(&engine));
            assert_eq!(engine.damage().found(), 1);
            thread::sleep(Duration::from_millis(10));
            assert!(!has_damage_after_power_cut(&disk, (engine, machine)));
        });
    }

    #[test]
    fn replacements_start_only_as_far_as_they_leave_the_reserve_free() {
        Disk::run(|disk| {
            let (engine, first) = open();
            for mut machine in [first, engine.open_keyspace(GroupId(2)).unwrap()] {
                apply(&mut machine, (0..60).map(|n| put(format!("k{n}"), noise(n, 100_000))));
                machine.sync().unwrap();
            }
            drop(engine.open_keyspace(GroupId(3)).unwrap());
            let damage = engine.damage();
            let leave_spare = |bytes: u64| {
                let used = disk.state().used_bytes();
                disk.state().capacity_bytes = used + engine.disk_usage().reserve_bytes + bytes;
                // A checkpoint measures the free space.
                engine.tables().db.commit(&Batch::default()).unwrap();
                damage.persist().unwrap();
            };
            let verdict = |group| {
                (damage.replacement_fits(GroupId(group)), damage.lacking_bytes(GroupId(group)) / 1_000_000)
            };
            leave_spare(900_000);
            assert_eq!([verdict(1), verdict(3)], [(false, 5), (true, 0)]);
            leave_spare(9_000_000);
            assert_eq!([verdict(1), verdict(2)], [(true, 0), (true, 0)]);
            damage.set_aside(GroupId(1)).unwrap();
            assert_eq!(verdict(2), (false, 0), "it waits for the first repair");
        });
    }
}
