//! The in-memory index: each group's state and the locations of its entries.

use std::collections::{HashSet, VecDeque};
use std::ops::Range;
use std::sync::Arc;

use pontoon_raft_core::types::{GroupId, HardState, LogIndex, ReplicaId, SnapshotMeta, Term};

use crate::batch::GroupState;
use crate::codec::{self, Change, Decoder, LenAndKind};

/// Value of a `dirty` field when a checkpoint has copied all of the item's changes from the journal to sled.
/// The item is a group, a deleted group's tombstone, or a small metadata value stored by `put_note`.
pub(crate) const CLEAN: u64 = u64::MAX;

/// The location of an entry, in 12 bytes. It is relative to the entry's write batch, so it is known before
/// the batch is written. The batch's position in the journal is looked up on each read; see
/// `State::location`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct EntryLocation {
    /// Low 32 bits of the batch's sequence number. That is unambiguous, because far fewer batches are live.
    batch: u32,
    /// Byte offset within the batch, or one of the sentinels `COLD` (moved to sled) and `NOWHERE` (not yet
    /// found by recovery).
    offset: u32,
    pub(crate) shape: LenAndKind,
}

/// Sentinel offset: a checkpoint has moved the entry from the journal to sled (the cold tier).
const COLD: u32 = u32::MAX;
/// Sentinel offset: recovery has not yet found the entry in the journal or in sled.
const NOWHERE: u32 = u32::MAX - 1;

impl EntryLocation {
    /// Placeholder location of a log entry that recovery has not yet found in the journal or in sled.
    pub(crate) const MISSING: Self = Self { batch: 0, offset: NOWHERE, shape: LenAndKind::MISSING };

    /// A location in the journal, at `offset` within `batch`. Batches are far below 4 GiB; see `BATCH_BYTES_MAX`.
    pub(crate) fn in_batch(batch: u64, offset: u32, shape: LenAndKind) -> Self {
        Self { batch: batch as u32, offset, shape }
    }

    pub(crate) fn cold(shape: LenAndKind) -> Self {
        Self { batch: 0, offset: COLD, shape }
    }

    pub(crate) fn is_cold(self) -> bool {
        self.offset == COLD
    }

    fn is_missing(self) -> bool {
        self.offset == NOWHERE
    }

    /// Returns the number of write batches between `batch` and the one that holds this entry. The entry's
    /// batch must not be older than `batch`.
    fn batches_after(self, batch: u64) -> u64 {
        u64::from(self.batch.wrapping_sub(batch as u32))
    }

    /// Returns the full batch number and the offset in the batch. `next` is the number of the next batch to
    /// be submitted.
    pub(crate) fn batch_and_offset(self, next: u64) -> (u64, usize) {
        let ago = (next as u32).wrapping_sub(self.batch);
        (next.wrapping_sub(u64::from(ago)), self.offset as usize)
    }
}

/// A range of truncated or compacted entries that still have to be deleted from sled.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ColdGarbage {
    pub(crate) group: GroupId,
    pub(crate) range: Range<u64>,
}

/// The in-memory state of one group and the locations of its log entries. An idle group stays small: its
/// configuration is kept encoded, and little is allocated besides the entry locations.
#[derive(Debug)]
pub(crate) struct GroupIndex {
    pub(crate) replica: ReplicaId,
    pub(crate) hard_state: HardState,
    pub(crate) commit: LogIndex,
    /// The snapshot that the log starts after: its index, its term, and the encoded `SnapshotMeta`.
    base_index: LogIndex,
    base_term: Term,
    base: Arc<[u8]>,
    /// The location of each entry, starting at index `base_index + 1`.
    places: VecDeque<EntryLocation>,
    /// The first index of each term. Terms with no entry after `base_index` are dropped.
    terms: Vec<(LogIndex, Term)>,
    /// The first write batch that changed this group and has not been checkpointed to sled, or `CLEAN` if
    /// there is none.
    pub(crate) dirty: u64,
    /// Whether the log was compacted since the last checkpoint, so that the metadata in sled still lists the
    /// removed entries.
    pub(crate) begins_later: bool,
}

fn encode_meta(meta: &SnapshotMeta) -> Arc<[u8]> {
    let mut out = Vec::with_capacity(128);
    codec::put_snapshot(&mut out, meta);
    out.into()
}

impl GroupIndex {
    pub(crate) fn new(replica: ReplicaId) -> Self {
        Self {
            replica,
            hard_state: HardState::default(),
            commit: LogIndex::ZERO,
            base_index: LogIndex::ZERO,
            base_term: Term::ZERO,
            base: encode_meta(&SnapshotMeta::default()),
            places: VecDeque::new(),
            terms: Vec::new(),
            dirty: CLEAN,
            begins_later: false,
        }
    }

    /// Builds the index of a group from recovered state.
    pub(crate) fn recovered(
        replica: ReplicaId,
        hard_state: HardState,
        commit: LogIndex,
        meta: &SnapshotMeta,
        entries: impl Iterator<Item = (EntryLocation, Term)>,
    ) -> Self {
        let mut group = Self { hard_state, commit, ..Self::new(replica) };
        group.base_index = meta.index;
        group.base_term = meta.term;
        group.base = encode_meta(meta);
        for (place, term) in entries {
            group.push_term(group.last_index().next(), term);
            group.push_place(place);
        }
        group
    }

    /// Returns a copy of this group's index without spare capacity. Many groups have identical snapshot
    /// metadata, so the copy shares one allocation of it with them, interned in `bases`.
    pub(crate) fn packed(&self, bases: &mut HashSet<Arc<[u8]>>) -> Self {
        let base = bases.get(&self.base).cloned().unwrap_or_else(|| {
            bases.insert(Arc::clone(&self.base));
            Arc::clone(&self.base)
        });
        Self { base, places: self.places.iter().copied().collect(), terms: self.terms.clone(), ..*self }
    }

    pub(crate) fn first_index(&self) -> LogIndex {
        self.base_index.next()
    }
    pub(crate) fn last_index(&self) -> LogIndex {
        self.base_index + self.places.len() as u64
    }
    pub(crate) fn last_term(&self) -> Term {
        self.terms.last().map_or(self.base_term, |(_, term)| *term)
    }
    pub(crate) fn place(&self, index: LogIndex) -> Option<EntryLocation> {
        let at = index.0.checked_sub(self.first_index().0)?;
        self.places.get(usize::try_from(at).ok()?).copied()
    }
    pub(crate) fn snapshot(&self) -> SnapshotMeta {
        Decoder::new(&self.base).snapshot().expect("encoded by this very struct")
    }
    pub(crate) fn state(&self) -> GroupState {
        GroupState {
            replica: self.replica,
            hard_state: self.hard_state,
            commit: self.commit,
            snapshot: self.snapshot(),
            first_index: self.first_index(),
            last_index: self.last_index(),
        }
    }
    pub(crate) fn term(&self, index: LogIndex) -> Option<Term> {
        if index == self.base_index {
            return Some(self.base_term);
        }
        if index < self.base_index || index > self.last_index() {
            return None;
        }
        let run = self.terms.partition_point(|(first, _)| *first <= index);
        Some(self.terms[run.checked_sub(1)?].1)
    }

    /// Returns the exclusive end of the longest prefix of `range` that fits in `bytes_max`, as
    /// `LogView::extent` does. An end beyond the log counts as the log's end.
    pub(crate) fn extent(&self, range: &Range<LogIndex>, bytes_max: u64) -> LogIndex {
        let (mut at, mut bytes) = (range.start, 0);
        while at < range.end
            && let Some(place) = self.place(at)
        {
            bytes += place.shape.size_bytes();
            if bytes > bytes_max && at > range.start {
                break;
            }
            at = at.next();
        }
        at
    }

    /// Returns the total `Entry::size_bytes` of the entries in `range` that are in the log.
    pub(crate) fn size_bytes(&self, range: &Range<LogIndex>) -> u64 {
        let at =
            |index: LogIndex| (index.0.saturating_sub(self.first_index().0) as usize).min(self.places.len());
        let (start, end) = (at(range.start), at(range.end));
        self.places.range(start..end.max(start)).map(|place| place.shape.size_bytes()).sum()
    }

    /// Returns the total encoded size of the entries in `range`. Stops counting once it reaches `enough`.
    pub(crate) fn encoded_bytes(&self, range: &Range<LogIndex>, enough: u64) -> u64 {
        let (mut at, mut bytes) = (range.start, 0);
        while at < range.end && bytes < enough {
            bytes += self.place(at).map_or(0, |place| place.shape.encoded_len() as u64);
            at = at.next();
        }
        bytes
    }

    fn push_term(&mut self, index: LogIndex, term: Term) {
        if self.terms.last().is_none_or(|(_, last)| *last != term) {
            self.terms.push((index, term));
        }
    }

    fn push_place(&mut self, place: EntryLocation) {
        // Grow the list of entry locations by half: doubling could use twice the memory needed.
        if self.places.len() == self.places.capacity() && self.places.len() >= 64 {
            self.places.reserve_exact(self.places.len() / 2);
        }
        self.places.push_back(place);
    }

    /// Validates `change` against the log's invariants. The error describes the violated invariant.
    pub(crate) fn check(&self, change: &Change<'_>) -> Result<(), String> {
        if let Some(replica) = change.create
            && replica != self.replica
        {
            return Err(format!(
                "cannot create replica {replica}: the group is here as replica {}",
                self.replica
            ));
        }
        let metas = [change.snapshot.as_deref(), change.compact.as_deref()];
        if let Some(meta) = metas.into_iter().flatten().find(|meta| meta.index.0 > codec::INDEX_MAX) {
            return Err(format!("the log cannot begin after {}: that is too large for an index", meta.index));
        }
        let hard_state = change.hard_state.unwrap_or(self.hard_state);
        if hard_state.term < self.hard_state.term {
            return Err(format!(
                "the term would go down from {} to {}",
                self.hard_state.term, hard_state.term
            ));
        }
        if hard_state.term == self.hard_state.term
            && let Some(vote) = self.hard_state.voted_for
            && hard_state.voted_for != Some(vote)
        {
            return Err(format!("the vote of term {} for {vote} would be changed", hard_state.term));
        }
        let (mut last, mut last_term, mut committed) = (self.last_index(), self.last_term(), self.commit);
        if let Some(meta) = change.snapshot.as_deref() {
            (last, last_term) = (meta.index, meta.term);
            committed = LogIndex::ZERO;
        }
        if let Some(from) = change.truncate_from
            && from <= last
        {
            let begin = change.snapshot.as_deref().map_or(self.base_index, |meta| meta.index);
            if from <= begin {
                return Err(format!("cannot truncate the log at {from}: it begins after {begin}"));
            }
            if from <= committed {
                return Err(format!(
                    "cannot truncate the log at {from}: entries to {committed} are committed"
                ));
            }
            last = from.prev();
            last_term = self.term(last).unwrap_or(last_term);
        }
        if !change.slots.is_empty() {
            if change.first != last.next() {
                return Err(format!(
                    "the log has a gap: expected entry {}, found {}",
                    last.next(),
                    change.first
                ));
            }
            for slot in change.slots.iter() {
                if slot.term < last_term {
                    return Err(format!("entry terms go down from {last_term} to {}", slot.term));
                }
                last_term = slot.term;
            }
        }
        if last_term > hard_state.term {
            return Err(format!(
                "the log is of term {last_term}, the hard state only of {}",
                hard_state.term
            ));
        }
        if let Some(meta) = change.compact.as_deref()
            && meta.term > hard_state.term
        {
            return Err(format!(
                "the snapshot is of term {}, the hard state only of {}",
                meta.term, hard_state.term
            ));
        }
        Ok(())
    }

    /// Applies a change that passed [`check`](Self::check). `batch` is the number of its write batch. The
    /// change's entry offsets are relative to a buffer in which that batch starts at offset `batch_at`.
    pub(crate) fn apply(
        &mut self,
        change: &Change<'_>,
        batch: u64,
        batch_at: u32,
        garbage: &mut Vec<ColdGarbage>,
    ) {
        self.dirty = self.dirty.min(batch);
        if let Some(hard_state) = change.hard_state {
            self.hard_state = hard_state;
        }
        if let Some(meta) = change.snapshot.as_deref() {
            self.clear(change.group, garbage);
            self.commit = LogIndex::ZERO;
            self.set_base(meta);
        }
        if let Some(from) = change.truncate_from {
            self.truncate(change.group, from, garbage);
        }
        let mut index = self.last_index();
        for slot in change.slots.iter() {
            index = index.next();
            self.push_term(index, slot.term);
            self.push_place(EntryLocation::in_batch(batch, slot.offset - batch_at, slot.shape));
        }
        if let Some(commit) = change.commit {
            self.commit = self.commit.max(commit.min(self.last_index()));
        }
        if let Some(meta) = change.compact.as_deref() {
            self.compact(change.group, meta, garbage);
        }
    }

    /// Checks the relations between the log's indexes and terms, in a debug build.
    pub(crate) fn assert_consistent(&self) {
        let (first, last) = (self.first_index(), self.last_index());
        debug_assert!(self.commit <= last, "the commit index {} is after the last entry {last}", self.commit);
        debug_assert!(
            self.last_term() <= self.hard_state.term,
            "the log is of a later term than the replica"
        );
        debug_assert_eq!(self.terms.is_empty(), self.places.is_empty(), "exactly the entries have terms");
        debug_assert!(
            self.terms.first().is_none_or(|(index, _)| *index == first),
            "the first entry has a term"
        );
        debug_assert!(
            self.terms.last().is_none_or(|(index, _)| *index <= last),
            "a term starts after the log"
        );
        debug_assert!(self.terms.last_chunk().is_none_or(|[a, b]| a.0 < b.0 && a.1 < b.1), "terms increase");
    }

    fn set_base(&mut self, meta: &SnapshotMeta) {
        self.base_index = meta.index;
        self.base_term = meta.term;
        self.base = encode_meta(meta);
        self.begins_later = true;
        self.commit = self.commit.max(meta.index);
    }

    /// Drops all of the group's log entries, and adds those that must be deleted from sled to `garbage`.
    pub(crate) fn clear(&mut self, group: GroupId, garbage: &mut Vec<ColdGarbage>) {
        self.note_garbage(group, self.first_index()..self.last_index().next(), garbage);
        self.places = VecDeque::new();
        self.terms = Vec::new();
    }

    fn truncate(&mut self, group: GroupId, from: LogIndex, garbage: &mut Vec<ColdGarbage>) {
        let from = from.max(self.first_index());
        let end = self.last_index().next();
        if from >= end {
            return;
        }
        self.note_garbage(group, from..end, garbage);
        self.places.truncate((from.0 - self.first_index().0) as usize);
        while self.terms.last().is_some_and(|(first, _)| *first >= from) {
            self.terms.pop();
        }
    }

    fn compact(&mut self, group: GroupId, meta: &SnapshotMeta, garbage: &mut Vec<ColdGarbage>) {
        if meta.index <= self.base_index {
            return;
        }
        if meta.index > self.last_index() {
            self.clear(group, garbage);
            self.set_base(meta);
            return;
        }
        self.note_garbage(group, self.first_index()..meta.index.next(), garbage);
        self.places.drain(..(meta.index.0 - self.base_index.0) as usize);
        // Log compaction leaves the capacity of the list of entry locations unchanged. Shrink it if less than
        // half is in use.
        if self.places.capacity() > 64 && self.places.len() < self.places.capacity() / 2 {
            self.places.shrink_to(self.places.len() + self.places.len() / 4);
        }
        self.set_base(meta);
        let run = self.terms.partition_point(|(first, _)| *first <= meta.index.next());
        self.terms.drain(..run.saturating_sub(1));
        if let Some((first, _)) = self.terms.first_mut() {
            *first = (*first).max(meta.index.next());
        }
        if self.places.is_empty() {
            self.terms = Vec::new();
        }
    }

    /// Returns the number of entries that checkpoints have moved from the journal to sled. They always form a
    /// prefix of the log.
    pub(crate) fn cold_len(&self) -> u64 {
        self.places.partition_point(|p| p.is_cold()) as u64
    }

    fn note_garbage(&self, group: GroupId, dropped: Range<LogIndex>, garbage: &mut Vec<ColdGarbage>) {
        let cold_end = self.first_index().0 + self.cold_len();
        let range = dropped.start.0..dropped.end.0.min(cold_end);
        if range.start < range.end {
            garbage.push(ColdGarbage { group, range });
        }
    }

    /// Returns the log indexes of this group's entries that were written by the write batches numbered
    /// `batches`. These must be the oldest batches in which the group still has entries in the journal.
    pub(crate) fn entries_of(&self, batches: &Range<u64>) -> Range<LogIndex> {
        let many = batches.end - batches.start;
        let start = self.cold_len();
        let end =
            self.places.partition_point(|p| p.is_cold() || p.batches_after(batches.start) < many) as u64;
        self.first_index() + start..self.first_index() + end
    }

    /// Records that a checkpoint moved the entry at `index` to sled. Does nothing and returns `false` if the
    /// entry is no longer at `place`, because it was truncated or compacted meanwhile.
    pub(crate) fn moved_to_cold(&mut self, index: LogIndex, place: EntryLocation) -> bool {
        let at = index.0.checked_sub(self.base_index.0 + 1);
        match at.and_then(|at| self.places.get_mut(at as usize)) {
            Some(own) if *own == place => {
                debug_assert!(!place.is_cold(), "an entry moves to sled once");
                *own = EntryLocation::cold(place.shape);
                true
            }
            _ => false,
        }
    }

    /// Releases spare capacity if all entries have been moved to sled, which means that the group is idle.
    pub(crate) fn shrink(&mut self) {
        if self.cold_len() == self.places.len() as u64 {
            self.places.shrink_to_fit();
            self.terms.shrink_to_fit();
        }
    }

    /// Returns the group's heap usage in addition to `size_of::<Self>()`, excluding cached entries.
    pub(crate) fn heap_bytes(&self) -> usize {
        self.base.len()
            + self.places.capacity() * size_of::<EntryLocation>()
            + self.terms.capacity() * size_of::<(LogIndex, Term)>()
    }

    /// Returns the index of the first log entry that recovery found neither in the journal nor in sled.
    pub(crate) fn first_missing(&self) -> Option<LogIndex> {
        let at = self.places.iter().position(|p| p.is_missing())?;
        Some(self.first_index() + at as u64)
    }
}

#[cfg(test)]
mod tests {
    use pontoon_raft_core::types::{Configuration, StoreId};

    use super::*;

    /// An `EntryLocation` stores only the low 32 bits of its batch number, which wrap around.
    #[test]
    fn batch_numbers_survive_32_bit_wraparound() {
        let start = (1 << 32) - 2;
        let hot = (0..5).map(|n| EntryLocation::in_batch(start + n, 10 * n as u32, LenAndKind::MISSING));
        let places =
            [EntryLocation::cold(LenAndKind::MISSING)].into_iter().chain(hot).map(|place| (place, Term(1)));
        let meta = SnapshotMeta { index: LogIndex(6), ..SnapshotMeta::default() };
        let group =
            GroupIndex::recovered(ReplicaId::default(), HardState::default(), LogIndex(6), &meta, places);
        let entries = |batches: Range<u64>| {
            let range = group.entries_of(&batches);
            (range.start.0, range.end.0)
        };
        assert_eq!(entries(start..start + 1), (8, 9), "7 is in sled");
        assert_eq!(entries(start..start + 3), (8, 11));
        assert_eq!(entries(start..start + 9), (8, 13));
        for n in 0..5 {
            let place = group.place(LogIndex(8 + n)).unwrap();
            assert_eq!(place.batch_and_offset(start + 5), (start + n, 10 * n as usize));
            assert_eq!(place.batch_and_offset(start + 1_000_000), (start + n, 10 * n as usize));
        }
    }

    /// 10,000 idle groups must not cost more than a few megabytes.
    #[test]
    fn an_idle_group_is_small() {
        assert_eq!(size_of::<EntryLocation>(), 12);
        let replica = |n| ReplicaId { store: StoreId(n), number: 1 };
        let configuration = Configuration::of_voters([replica(1), replica(2), replica(3)]);
        let meta = SnapshotMeta { configuration, ..SnapshotMeta::default() };
        let entries = (0..3).map(|_| (EntryLocation::cold(LenAndKind::MISSING), Term(1)));
        let group = GroupIndex::recovered(replica(1), HardState::default(), LogIndex(3), &meta, entries);
        // Compute one group's share of the hash map of groups. The map has up to 16 buckets per 7 groups, and
        // each bucket holds an id, a pointer and a control byte.
        let table = (size_of::<(GroupId, Box<GroupIndex>)>() + 1) * 16 / 7;
        let bytes = table + size_of::<GroupIndex>() + group.heap_bytes();
        assert!(bytes <= 500, "{bytes} bytes");
    }
}
