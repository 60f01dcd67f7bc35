//! Database reads: an immutable snapshot of all tables, and iterators over it.

use std::ops::{Bound, RangeBounds};
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;

use super::batch::Operation;
use super::edit::Editor;
use super::holes::{END_OF_KEYS, Hole, Holes, KeyRange, half_open, key_after};
use super::page::{Address, Child, Link, Page, Totals};
use super::segments::{Caching, Pins, Segments, failed_page};
use super::table::Table;
use crate::error::StoreError;

pub(super) type Roots = [Child; Table::ALL.len()];

/// Returns the parts of a damaged page's key range in which the page may hold needed records, sorted and disjoint. It gets
/// an [unchecked](Snapshot::unchecked) snapshot without the page, and must return too much rather than too little.
pub type Layout = fn(&Snapshot, Table, &KeyRange) -> Vec<KeyRange>;

/// The database after one commit.
#[derive(Clone)]
pub(super) struct State {
    /// The number of the commit that produced this state, counted from the opening of the database.
    pub(super) commit: u64,
    pub(super) roots: Roots,
    pub(super) pins: Arc<Pins>,
    pub(super) segments: Arc<Segments>,
    pub(super) holes: Arc<Holes>,
    layout: Layout,
    /// Whether reads fail in holes, and go around damaged pages that hold none of their keys.
    is_checked: bool,
}

impl State {
    pub(super) fn new(
        roots: Roots,
        holes: Holes,
        pins: Arc<Pins>,
        segments: Segments,
        layout: Layout,
    ) -> Self {
        let (segments, holes) = (Arc::new(segments), Arc::new(holes));
        Self { commit: 0, roots, pins, segments, holes, layout, is_checked: true }
    }

    /// Returns a copy of this state that keeps other segment files from being deleted.
    pub(super) fn with_pins(&self, pins: Pins) -> Self {
        Self { pins: Arc::new(pins), ..self.clone() }
    }

    /// Returns the first key of a range that lies in a hole, with the error for reading it.
    fn hole_in(&self, table: Table, range: impl FnOnce() -> KeyRange) -> Option<(Vec<u8>, StoreError)> {
        if self.holes.is_empty() || !self.is_checked {
            return None;
        }
        let (key, address) = self.holes.first_in(table, &range())?;
        Some((key, self.segments.hole_error(address)))
    }

    fn check(&self, table: Table, range: impl FnOnce() -> KeyRange) -> Result<(), StoreError> {
        self.hole_in(table, range).map_or(Ok(()), |(_, error)| Err(error))
    }

    /// Applies an operation to the holes. Fails if it would change a key in one.
    pub(super) fn admit(&mut self, table: Table, operation: Operation<'_>) -> Result<(), StoreError> {
        match operation {
            Operation::Insert { key, .. } => self.check(table, || key.to_vec()..key_after(key)),
            Operation::Remove { first, last } => self.check(table, || first.to_vec()..key_after(last)),
            Operation::Forget { start, end } if !self.holes.is_empty() => {
                Arc::make_mut(&mut self.holes).forget(table, &(start.to_vec()..end.to_vec()));
                Ok(())
            }
            Operation::Forget { .. } | Operation::Relocate { .. } | Operation::Reseparate { .. } => Ok(()),
        }
    }

    /// Replaces the damaged page at `address` by `copy`, or else by a hole. Returns `false` if the page is not on the path
    /// to `key`. After an error the caller must discard the state.
    pub(super) fn take_out(
        &mut self,
        table: Table,
        key: &[u8],
        address: Address,
        copy: Option<Arc<Page>>,
        released: &mut Vec<Address>,
    ) -> Result<bool, StoreError> {
        let (mut child, mut range) = (self.roots[table as usize].clone(), Vec::new()..END_OF_KEYS.to_vec());
        while !child.is_at(address) {
            if child.is_stored_leaf() {
                return Ok(false);
            }
            let page = self.page(&child, Caching::Fill)?;
            if page.is_leaf() {
                return Ok(false);
            }
            let at = page.entries.floor(key);
            if at > 0 {
                range.start = page.entries.key(at).to_vec();
            }
            if at + 1 < page.children.len() {
                range.end = page.entries.key(at + 1).to_vec();
            }
            child = page.children[at].clone();
        }
        let is_lost = copy.is_none() && child.totals.records > 0;
        let mut editor = Editor { segments: &self.segments, table, released };
        editor.take_out(&mut self.roots[table as usize], key, address, copy)?;
        if is_lost {
            let mut hole = Hole { table, page: child, ranges: vec![range] };
            self.narrow(&mut hole);
            Arc::make_mut(&mut self.holes).0.push(hole);
        } else {
            released.push(address);
        }
        Ok(true)
    }

    /// Shrinks a hole to the ranges in which it may hold needed records.
    pub(super) fn narrow(&self, hole: &mut Hole) {
        if let (Some(first), Some(last)) = (hole.ranges.first(), hole.ranges.last()) {
            let unchecked = Snapshot(Arc::new(Self { is_checked: false, ..self.clone() }));
            hole.retain(&(self.layout)(&unchecked, hole.table, &(first.start.clone()..last.end.clone())));
        }
    }

    /// Handles a read of `keys` that has failed with `error`. If the cause is a damaged page, returns a private copy of this
    /// state with a hole in its place. The read succeeds there, unless the page may hold one of its records.
    fn without_damage(&self, table: Table, keys: &[&[u8]], error: StoreError) -> Result<Self, StoreError> {
        if let Some(address) = failed_page(&error).filter(|_| self.is_checked) {
            for key in keys {
                let mut state = self.clone();
                if state.take_out(table, key, address, None, &mut Vec::new())? {
                    return Ok(state);
                }
            }
        }
        Err(error)
    }

    /// Runs a read that searches for `keys`, and repeats it without each damaged page that it meets.
    fn read<T>(
        &self,
        table: Table,
        keys: &[&[u8]],
        read: &impl Fn(&Self) -> Result<T, StoreError>,
    ) -> Result<T, StoreError> {
        read(self).or_else(|error| self.without_damage(table, keys, error)?.read(table, keys, read))
    }

    pub(super) fn dirty_bytes(&self) -> u64 {
        self.roots.iter().map(|root| root.totals.dirty).sum()
    }

    pub(super) fn page(&self, child: &Child, caching: Caching) -> Result<Arc<Page>, StoreError> {
        match &child.link {
            Link::Dirty(page) => Ok(Arc::clone(page)),
            Link::Stored(address) => self.segments.page(*address, caching),
        }
    }

    /// Descends from `child` to a leaf, and returns the result of calling `visit` on it. `choose` picks the
    /// child of each branch.
    fn descend<T>(
        &self,
        child: &Child,
        choose: &mut impl FnMut(&Page) -> usize,
        visit: impl FnOnce(&Page, &Child) -> T,
    ) -> Result<T, StoreError> {
        let loaded;
        let page = match &child.link {
            Link::Dirty(page) => page,
            Link::Stored(address) => {
                loaded = self.segments.page(*address, Caching::Fill)?;
                &loaded
            }
        };
        if page.is_leaf() {
            return Ok(visit(page, child));
        }
        self.descend(&page.children[choose(page)], choose, visit)
    }

    /// The totals of all records before `key`, or up to and including it.
    fn before(&self, table: Table, key: &[u8], including: bool) -> Result<Totals, StoreError> {
        let mut totals = Totals::default();
        let mut choose = |page: &Page| {
            let at = page.entries.floor(key);
            page.children[..at].iter().for_each(|child| totals += child.totals);
            at
        };
        let in_leaf = self.descend(&self.roots[table as usize], &mut choose, |leaf, child| {
            let records = leaf.entries.search(key).map_or_else(|at| at, |at| at + usize::from(including));
            let len = |at| (leaf.entries.key(at).len() + leaf.entries.value(at).len()) as u64;
            let bytes = (0..records).map(len).sum::<u64>();
            let share = |all: u64| all * bytes / child.totals.bytes.max(1);
            let (stored, dirty) = (share(child.totals.stored), share(child.totals.dirty));
            Totals { records: records as u64, bytes, stored, dirty }
        })?;
        totals += in_leaf;
        Ok(totals)
    }

    fn totals<K: AsRef<[u8]>>(
        &self,
        table: Table,
        range: &impl RangeBounds<K>,
    ) -> Result<Totals, StoreError> {
        self.check(table, || half_open(range.start_bound(), range.end_bound()))?;
        let mut totals = match range.end_bound() {
            Bound::Included(key) => self.before(table, key.as_ref(), true)?,
            Bound::Excluded(key) => self.before(table, key.as_ref(), false)?,
            Bound::Unbounded => self.roots[table as usize].totals,
        };
        let before = match range.start_bound() {
            Bound::Included(key) => self.before(table, key.as_ref(), false)?,
            Bound::Excluded(key) => self.before(table, key.as_ref(), true)?,
            Bound::Unbounded => Totals::default(),
        };
        if before.records >= totals.records {
            return Ok(Totals::default());
        }
        totals -= before;
        Ok(totals)
    }

    fn nth_key(&self, table: Table, from: &[u8], skip: u64) -> Result<Option<Bytes>, StoreError> {
        let root = &self.roots[table as usize];
        let rank = std::cell::Cell::new(self.before(table, from, false)?.records + skip);
        let mut key = None;
        if rank.get() < root.totals.records {
            let mut choose = |page: &Page| {
                let passed = page.children.iter().take_while(|child| {
                    rank.get().checked_sub(child.totals.records).map(|left| rank.set(left)).is_some()
                });
                passed.count()
            };
            key = Some(
                self.descend(root, &mut choose, |leaf, _| leaf.entries.shared_key(rank.get() as usize))?,
            );
        }
        self.check(table, || from.to_vec()..key.as_deref().unwrap_or(END_OF_KEYS).to_vec())?;
        Ok(key)
    }

    #[cfg(feature = "testing")]
    fn verify(&self, child: &Child) -> Result<(), StoreError> {
        let page = match &child.link {
            Link::Dirty(page) => Arc::clone(page),
            Link::Stored(address) => self.segments.read(*address)?,
        };
        page.children.iter().try_for_each(|child| self.verify(child))
    }
}

/// The unit in which a position within a table is measured, for sampling.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Measure {
    /// The position is measured in records.
    Records,
    /// The position is measured in bytes of keys and values.
    Bytes,
}

impl Measure {
    /// Returns the size of `totals` in this unit.
    pub fn of(self, totals: Totals) -> u64 {
        match self {
            Self::Records => totals.records,
            Self::Bytes => totals.bytes,
        }
    }
}

/// A consistent view of all tables. Cheap to take and to clone. While it lives, its segment files are not deleted.
#[derive(Clone)]
pub struct Snapshot(pub(super) Arc<State>);

impl std::fmt::Debug for Snapshot {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Snapshot").field("commit", &self.0.commit).finish_non_exhaustive()
    }
}

impl Snapshot {
    /// Returns the value of a key. The result keeps its whole page in memory.
    pub fn get(&self, table: Table, key: impl AsRef<[u8]>) -> Result<Option<Bytes>, StoreError> {
        let key = key.as_ref();
        self.0.read(table, &[key], &|state| {
            state.check(table, || key.to_vec()..key_after(key))?;
            state.descend(&state.roots[table as usize], &mut |page| page.entries.floor(key), |leaf, _| {
                leaf.entries.search(key).ok().map(|at| leaf.entries.shared_value(at))
            })
        })
    }

    /// Returns a view in which the records of holes are absent, and any read of a damaged page fails. Only code that
    /// handles damage may use it.
    pub fn unchecked(&self) -> Self {
        Self(Arc::new(State { is_checked: false, ..State::clone(&self.0) }))
    }

    /// Returns an [unchecked](Self::unchecked) view of this snapshot that reports the holes of `original`, its source.
    pub fn with_holes_of(&self, original: &Self) -> Self {
        Self(Arc::new(State {
            is_checked: false,
            holes: Arc::clone(&original.0.holes),
            ..State::clone(&self.0)
        }))
    }

    /// Returns whether damage has made some keys unreadable.
    pub fn has_holes(&self) -> bool {
        !self.0.holes.is_empty()
    }

    /// Returns the parts of `range` that lie in holes, each with the file of its page. They may overlap.
    pub fn holes(&self, table: Table, range: &KeyRange) -> Vec<(KeyRange, PathBuf)> {
        let holes = self.0.holes.0.iter().filter(|hole| hole.table == table);
        let file = |hole: &Hole| self.0.segments.path(hole.address().segment);
        holes.flat_map(|hole| hole.within(range).map(move |range| (range, file(hole)))).collect()
    }

    /// The bytes that the pages of all holes take on disk, with the pages below them.
    pub fn hole_bytes(&self) -> u64 {
        self.0.holes.0.iter().map(|hole| hole.page.totals.stored).sum()
    }

    /// A number that is greater in every database that continues this one's next checkpoint.
    pub fn generation(&self) -> u64 {
        self.0.segments.next_number()
    }

    /// Iterates over the records in a range of keys.
    pub fn range<K: AsRef<[u8]>>(&self, table: Table, range: impl RangeBounds<K>) -> Iter {
        let own = |bound: Bound<&K>| bound.map(|key| key.as_ref().to_vec());
        let (start, end) = (Some(own(range.start_bound())), own(range.end_bound()));
        Iter { state: Arc::clone(&self.0), table, start, end, path: Vec::new(), stop: 0, hole: None }
    }

    /// Iterates over the records whose keys begin with `prefix`.
    pub fn prefix(&self, table: Table, prefix: impl AsRef<[u8]>) -> Iter {
        self.range(table, prefix_range(prefix.as_ref()))
    }

    /// Returns the record count and the sizes of a key range, in logarithmic time. The count and the bytes of
    /// keys and values are exact. Page sizes are estimates: a page that lies partly in the range adds a
    /// proportional share.
    pub fn totals<K: AsRef<[u8]>>(
        &self,
        table: Table,
        range: impl RangeBounds<K>,
    ) -> Result<Totals, StoreError> {
        fn key<K: AsRef<[u8]>>(bound: Bound<&K>) -> &[u8] {
            match bound {
                Bound::Included(key) | Bound::Excluded(key) => key.as_ref(),
                Bound::Unbounded => &[],
            }
        }
        self.0.read(table, &[key(range.end_bound()), key(range.start_bound())], &|state| {
            state.totals(table, &range)
        })
    }

    /// Returns the size of the pages, on disk or in memory, that hold one keyspace's records. `slot_prefix`
    /// is their key prefix.
    pub fn page_bytes(&self, slot_prefix: &[u8]) -> Result<u64, StoreError> {
        let mut bytes = 0;
        for table in Table::BY_SLOT {
            let totals = self.totals(table, prefix_range(slot_prefix))?;
            // Cap the estimate for dirty pages at the size of their records, because they take more memory
            // than disk space.
            bytes += totals.stored + totals.dirty.min(totals.bytes);
        }
        Ok(bytes)
    }

    /// Returns the key that is `skip` records after the first key at or after `from`, in logarithmic time.
    pub fn nth_key(&self, table: Table, from: &[u8], skip: u64) -> Result<Option<Bytes>, StoreError> {
        self.0.read(table, &[from], &|state| state.nth_key(table, from, skip))
    }

    /// Returns the record at an offset from the beginning of a table, in logarithmic time. Used for sampling,
    /// which does not read the same leaf again, so the leaf is not added to the page cache.
    pub fn record_at(
        &self,
        table: Table,
        measure: Measure,
        mut offset: u64,
    ) -> Result<Option<(Bytes, Bytes)>, StoreError> {
        let mut is_within = |size: u64| offset.checked_sub(size).map(|left| offset = left).is_none();
        let mut page = self.0.page(&self.0.roots[table as usize], Caching::Fill)?;
        while !page.is_leaf() {
            let Some(child) = page.children.iter().find(|child| is_within(measure.of(child.totals))) else {
                return Ok(None);
            };
            page = self.0.page(child, if page.height == 1 { Caching::Bypass } else { Caching::Fill })?;
        }
        let entries = &page.entries;
        let found = (0..entries.len()).find(|at| {
            let bytes = (entries.key(*at).len() + entries.value(*at).len()) as u64;
            is_within(measure.of(Totals { records: 1, bytes, ..Totals::default() }))
        });
        Ok(found.map(|at| (entries.shared_key(at), entries.shared_value(at))))
    }

    /// Reads every page of the snapshot from disk, and verifies its checksum.
    #[cfg(feature = "testing")]
    pub fn verify(&self) -> Result<(), StoreError> {
        self.0.roots.iter().try_for_each(|root| self.0.verify(root))
    }
}

/// The range of the keys that begin with `prefix`.
pub fn prefix_range(prefix: &[u8]) -> (Bound<Vec<u8>>, Bound<Vec<u8>>) {
    let end = prefix.iter().rposition(|byte| *byte != 0xff).map_or(Bound::Unbounded, |at| {
        let mut end = prefix[..=at].to_vec();
        end[at] += 1;
        Bound::Excluded(end)
    });
    (Bound::Included(prefix.to_vec()), end)
}

/// A key and its value, borrowed from an iterator.
pub type Record<'a> = (&'a [u8], &'a [u8]);

/// The records of a range in key order. Ends after an error.
pub struct Iter {
    state: Arc<State>,
    table: Table,
    /// The start of the range. The first call of `next` takes it and seeks to it.
    start: Option<Bound<Vec<u8>>>,
    end: Bound<Vec<u8>>,
    /// The pages from the root to the current leaf, each with the position of its next entry.
    path: Vec<(Arc<Page>, usize)>,
    /// The position in the current leaf at which the range or the leaf ends.
    stop: usize,
    /// The error to return at `end`, which has been moved to the beginning of a hole.
    hole: Option<StoreError>,
}

impl std::fmt::Debug for Iter {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Iter").finish_non_exhaustive()
    }
}

impl Iter {
    /// Like `next`, but borrows the record, which saves reference counting in long scans.
    pub fn next_ref(&mut self) -> Result<Option<Record<'_>>, StoreError> {
        Ok(self.advance()?.map(|(leaf, at)| (leaf.entries.key(at), leaf.entries.value(at))))
    }

    fn advance(&mut self) -> Result<Option<(&Page, usize)>, StoreError> {
        while self.path.last().is_none_or(|(_, at)| *at >= self.stop) {
            let entered = self.next_leaf();
            if !matches!(entered, Ok(true)) {
                self.path.clear();
                let hole = self.hole.take();
                return entered.and_then(|_| hole.map_or(Ok(None), Err));
            }
        }
        Ok(self.path.last_mut().map(|(leaf, at)| {
            *at += 1;
            (&**leaf, *at - 1)
        }))
    }

    /// Moves to the next leaf. Returns false at the end of the range.
    fn next_leaf(&mut self) -> Result<bool, StoreError> {
        if let Some(start) = self.start.take() {
            return self.seek(&start);
        }
        if self.path.pop().is_none_or(|(leaf, _)| self.stop < leaf.entries.len()) {
            return Ok(false);
        }
        while let Some((branch, at)) = self.path.pop() {
            if at < branch.children.len() {
                if matches!(&self.end, Bound::Included(end) | Bound::Excluded(end) if branch.entries.key(at) > &end[..])
                {
                    break;
                }
                let entered =
                    self.child(Arc::clone(&branch), at).and_then(|page| self.enter(page, &Bound::Unbounded));
                let Err(error) = entered else { return Ok(true) };
                let bound = branch.entries.key(at);
                self.state = Arc::new(self.state.without_damage(self.table, &[bound], error)?);
                return self.seek(&Bound::Included(bound.to_vec()));
            }
        }
        Ok(false)
    }

    /// Moves to the leaf that holds `start`, and ends the range before its first hole.
    fn seek(&mut self, start: &Bound<Vec<u8>>) -> Result<bool, StoreError> {
        loop {
            self.path.clear();
            if let Some((key, error)) =
                self.state.hole_in(self.table, || half_open(start.as_ref(), self.end.as_ref()))
            {
                (self.end, self.hole) = (Bound::Excluded(key), Some(error));
            }
            let root = self.state.page(&self.state.roots[self.table as usize], Caching::Fill);
            let Err(error) = root.and_then(|root| self.enter(root, start)) else { return Ok(true) };
            let key = match start {
                Bound::Included(key) | Bound::Excluded(key) => &key[..],
                Bound::Unbounded => &[],
            };
            self.state = Arc::new(self.state.without_damage(self.table, &[key], error)?);
        }
    }

    /// Pushes `branch` onto the path and loads one of its children.
    fn child(&mut self, branch: Arc<Page>, at: usize) -> Result<Arc<Page>, StoreError> {
        let caching =
            if branch.height == 1 && self.table.holds_values() { Caching::Bypass } else { Caching::Fill };
        let page = self.state.page(&branch.children[at], caching);
        self.path.push((branch, at + 1));
        page
    }

    /// Descends from `page` to the leaf that holds `start`.
    fn enter(&mut self, mut page: Arc<Page>, start: &Bound<Vec<u8>>) -> Result<(), StoreError> {
        while !page.is_leaf() {
            let at = match start {
                Bound::Included(key) | Bound::Excluded(key) => page.entries.floor(key),
                Bound::Unbounded => 0,
            };
            page = self.child(page, at)?;
        }
        let position = |key: &[u8], past: bool| {
            page.entries.search(key).map_or_else(|at| at, |at| at + usize::from(past))
        };
        self.stop = match &self.end {
            Bound::Included(key) => position(key, true),
            Bound::Excluded(key) => position(key, false),
            Bound::Unbounded => page.entries.len(),
        };
        let at = match start {
            Bound::Included(key) => position(key, false),
            Bound::Excluded(key) => position(key, true),
            Bound::Unbounded => 0,
        };
        self.path.push((page, at));
        Ok(())
    }
}

impl Iterator for Iter {
    /// A record's key and value. Both keep the whole B+tree page that holds them in memory.
    type Item = Result<(Bytes, Bytes), StoreError>;

    fn next(&mut self) -> Option<Self::Item> {
        let found = self.advance().transpose()?;
        Some(found.map(|(leaf, at)| (leaf.entries.shared_key(at), leaf.entries.shared_value(at))))
    }
}
