//! Changes that are committed atomically.

use std::ops::Range;

use bytes::Bytes;

use super::table::Table;

#[derive(Clone, Copy, Debug)]
pub(super) enum Operation<'a> {
    Insert {
        key: &'a [u8],
        value: &'a [u8],
        /// A buffer with exactly the key and the value, which a leaf may share instead of copying it.
        record: Option<&'a Bytes>,
    },
    /// Removes the keys from `first` to `last`, both included.
    Remove { first: &'a [u8], last: &'a [u8] },
    /// Marks the page at `height` on the path to `key` dirty, so that the next checkpoint moves it to a new segment.
    Relocate { key: &'a [u8], height: u8 },
    /// Replaces the separator `key` of a branch page by one that is cut from the records next to it.
    Reseparate { key: &'a [u8] },
    /// Ends the holes from `start` up to, and not including, `end`.
    Forget { start: &'a [u8], end: &'a [u8] },
}

#[derive(Clone, Debug)]
enum Kind {
    Insert,
    /// An insert that has a buffer of its own instead of arguments.
    Record {
        record: Bytes,
        key_len: usize,
    },
    Remove,
    RemoveRange,
    Relocate(u8),
    Reseparate,
    Forget,
}

/// A list of changes, applied in order.
#[derive(Debug, Default)]
pub struct Batch {
    /// Each change has its table, its kind and the lengths of its two arguments, which are stored
    /// consecutively in `arguments`.
    changes: Vec<(Table, Kind, usize, usize)>,
    arguments: Vec<u8>,
    /// The total length of the buffers in [`Kind::Record`].
    record_bytes: usize,
}

impl Batch {
    /// Sets the value of a key.
    pub fn insert(&mut self, table: Table, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) {
        self.push(table, Kind::Insert, key.as_ref(), value.as_ref());
    }

    /// Like [`insert`](Self::insert), for a value that may be large and is the concatenation of `parts`. A large one is
    /// copied only once. Returns the value, which shares that copy.
    pub fn insert_parts(&mut self, table: Table, key: &[u8], parts: [&[u8]; 2]) -> Bytes {
        let record = Bytes::from([key, parts[0], parts[1]].concat());
        let value = record.slice(key.len()..);
        self.push(table, Kind::Record { record, key_len: key.len() }, &[], &[]);
        value
    }

    /// Removes a key.
    pub fn remove(&mut self, table: Table, key: impl AsRef<[u8]>) {
        self.push(table, Kind::Remove, key.as_ref(), &[]);
    }

    /// Removes the keys from `first` to `last`, both included. Leaves in between are dropped without being read.
    pub fn remove_range(&mut self, table: Table, first: &[u8], last: &[u8]) {
        if first <= last {
            self.push(table, Kind::RemoveRange, first, last);
        }
    }

    /// Declares that the records which damaged pages hold in `range` are not needed. Their keys count as absent from then
    /// on, and may be changed again.
    pub fn forget(&mut self, table: Table, range: &Range<Vec<u8>>) {
        self.push(table, Kind::Forget, &range.start, &range.end);
    }

    pub(super) fn relocate(&mut self, table: Table, key: &[u8], height: u8) {
        self.push(table, Kind::Relocate(height), key, &[]);
    }

    pub(super) fn reseparate(&mut self, table: Table, key: &[u8]) {
        self.push(table, Kind::Reseparate, key, &[]);
    }

    fn push(&mut self, table: Table, kind: Kind, first: &[u8], second: &[u8]) {
        if let Kind::Record { record, .. } = &kind {
            self.record_bytes += record.len();
        }
        self.changes.push((table, kind, first.len(), second.len()));
        self.arguments.extend_from_slice(first);
        self.arguments.extend_from_slice(second);
    }

    /// Adds the changes of `other` after those of this batch.
    pub fn append(&mut self, other: Self) {
        if self.is_empty() {
            *self = other;
        } else {
            self.changes.extend(other.changes);
            self.arguments.extend(other.arguments);
            self.record_bytes += other.record_bytes;
        }
    }

    /// The number of changes.
    pub fn len(&self) -> usize {
        self.changes.len()
    }

    /// Returns a copy of the changes at the positions `range`.
    pub fn part(&self, range: Range<usize>) -> Self {
        let mut part = Self::default();
        for (table, kind, first, second) in self.changes().take(range.end).skip(range.start) {
            part.push(table, kind.clone(), first, second);
        }
        part
    }

    /// Moves the changes of `tables` into a new batch. Both batches keep their order.
    pub fn take_tables(&mut self, tables: &[Table]) -> Self {
        let (all, mut taken) = (std::mem::take(self), Self::default());
        for (table, kind, first, second) in all.changes() {
            let target = if tables.contains(&table) { &mut taken } else { &mut *self };
            target.push(table, kind.clone(), first, second);
        }
        taken
    }

    /// Returns whether the batch changes nothing.
    pub fn is_empty(&self) -> bool {
        self.changes.is_empty()
    }

    /// The length of all keys and values.
    pub fn bytes(&self) -> usize {
        self.arguments.len() + self.record_bytes
    }

    /// Returns each change with its two arguments.
    fn changes(&self) -> impl Iterator<Item = (Table, &Kind, &[u8], &[u8])> {
        let mut rest = &self.arguments[..];
        self.changes.iter().map(move |(table, kind, first, second)| {
            let (arguments, tail) = rest.split_at(first + second);
            let (first, second) = arguments.split_at(*first);
            rest = tail;
            (*table, kind, first, second)
        })
    }

    pub(super) fn operations(&self) -> impl Iterator<Item = (Table, Operation<'_>)> {
        self.changes().map(|(table, kind, key, second)| {
            let operation = match kind {
                Kind::Insert => Operation::Insert { key, value: second, record: None },
                Kind::Record { record, key_len } => {
                    let (key, value) = record.split_at(*key_len);
                    Operation::Insert { key, value, record: Some(record) }
                }
                Kind::Remove => Operation::Remove { first: key, last: key },
                Kind::RemoveRange => Operation::Remove { first: key, last: second },
                Kind::Relocate(height) => Operation::Relocate { key, height: *height },
                Kind::Reseparate => Operation::Reseparate { key },
                Kind::Forget => Operation::Forget { start: key, end: second },
            };
            (table, operation)
        })
    }
}
