//! A page (a node of a B+tree), and the references between pages.
//!
//! ```text
//! page    = height:u8 count { key_length value_length key value }* child*      one child per key if height > 0
//! child   = segment offset length crc32c records bytes stored
//! ```
//! All numbers but `height` are varints.

use std::ops::{AddAssign, SubAssign};
use std::sync::Arc;

use bytes::Bytes;

use super::entries::Entries;
use crate::varint::{put_varint, take_varint};

/// The location of a page on disk. The checksum is part of the reference, so a misplaced or stale page fails it too.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Address {
    pub(super) segment: u64,
    pub(super) offset: u32,
    pub(super) len: u32,
    pub(super) crc: u32,
}

/// Totals over a subtree or a range of keys.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Totals {
    /// The number of records.
    pub records: u64,
    /// The total length of the records' keys and values.
    pub bytes: u64,
    /// The bytes that the pages take in segment files.
    pub stored: u64,
    /// The bytes of memory that the dirty (not yet checkpointed) pages take.
    pub dirty: u64,
}

impl Totals {
    fn checked_add(self, other: Self) -> Option<Self> {
        Some(Self {
            records: self.records.checked_add(other.records)?,
            bytes: self.bytes.checked_add(other.bytes)?,
            stored: self.stored.checked_add(other.stored)?,
            dirty: self.dirty.checked_add(other.dirty)?,
        })
    }
}

impl AddAssign for Totals {
    fn add_assign(&mut self, other: Self) {
        self.records += other.records;
        self.bytes += other.bytes;
        self.stored += other.stored;
        self.dirty += other.dirty;
    }
}

impl SubAssign for Totals {
    fn sub_assign(&mut self, other: Self) {
        self.records -= other.records;
        self.bytes -= other.bytes;
        self.stored -= other.stored;
        self.dirty -= other.dirty;
    }
}

#[derive(Clone, Debug)]
pub(super) enum Link {
    /// A page in memory that has changed since the last checkpoint. All ancestors of a dirty page are dirty.
    Dirty(Arc<Page>),
    Stored(Address),
}

/// A reference to a subtree.
#[derive(Clone, Debug)]
pub(super) struct Child {
    pub(super) link: Link,
    pub(super) totals: Totals,
}

impl Child {
    pub(super) fn dirty(page: Page) -> Self {
        Self { totals: page.totals(), link: Link::Dirty(Arc::new(page)) }
    }

    /// Whether the page is on disk and has no children. The totals tell that without reading the page.
    pub(super) fn is_stored_leaf(&self) -> bool {
        matches!(self.link, Link::Stored(address) if self.totals.stored == u64::from(address.len))
    }

    pub(super) fn is_at(&self, address: Address) -> bool {
        matches!(self.link, Link::Stored(own) if own == address)
    }

    /// Whether both refer to the same page. A page that two references share never changes.
    pub(super) fn is_same(&self, other: &Self) -> bool {
        match (&self.link, &other.link) {
            (Link::Dirty(own), Link::Dirty(other)) => Arc::ptr_eq(own, other),
            (_, Link::Stored(address)) => self.is_at(*address),
            (Link::Stored(_), Link::Dirty(_)) => false,
        }
    }

    /// Encodes a reference to a child page: its disk address, and the totals of its subtree.
    pub(super) fn encode(address: Address, totals: Totals, out: &mut Vec<u8>) {
        let Address { segment, offset, len, crc } = address;
        for n in [segment, offset.into(), len.into(), crc.into(), totals.records, totals.bytes, totals.stored]
        {
            put_varint(out, n);
        }
    }

    pub(super) fn decode(input: &mut &[u8]) -> Option<Self> {
        let segment = take_varint(input)?;
        let mut short = || u32::try_from(take_varint(input)?).ok();
        let address = Address { segment, offset: short()?, len: short()?, crc: short()? };
        let mut long = || take_varint(input);
        let totals = Totals { records: long()?, bytes: long()?, stored: long()?, dirty: 0 };
        Some(Self { link: Link::Stored(address), totals })
    }
}

/// A leaf with records, or a branch with one key and one child per entry. The key of a child is the lower bound of its
/// subtree; the first one is ignored, and is written as empty.
#[derive(Clone, Debug, Default)]
pub(super) struct Page {
    /// The page's height in its B+tree; 0 for a leaf.
    pub(super) height: u8,
    pub(super) entries: Entries,
    pub(super) children: Vec<Child>,
    /// The sum of the children's totals.
    pub(super) below: Totals,
}

impl Page {
    pub(super) fn is_leaf(&self) -> bool {
        self.height == 0
    }

    pub(super) fn memory_bytes(&self) -> u64 {
        (size_of::<Self>() + self.entries.heap_bytes() + self.children.capacity() * size_of::<Child>()) as u64
    }

    /// The totals of this subtree while this page is dirty.
    pub(super) fn totals(&self) -> Totals {
        let mut totals = self.below;
        totals.dirty += self.memory_bytes();
        if self.is_leaf() {
            (totals.records, totals.bytes) = (self.entries.len() as u64, self.entries.bytes() as u64);
        }
        totals
    }

    /// Recomputes `below`, the sum of the child pages' totals.
    pub(super) fn recount(&mut self) {
        self.below = Totals::default();
        for child in &self.children {
            self.below += child.totals;
        }
    }

    /// Checks the order of the keys, and the totals that the page and its parent keep for it, in a debug build.
    pub(super) fn assert_consistent(&self, in_parent: Totals) {
        let counts = |totals: Totals| (totals.records, totals.bytes);
        let first = 1 + usize::from(!self.is_leaf());
        debug_assert!((first..self.entries.len()).all(|at| self.entries.key(at - 1) < self.entries.key(at)));
        debug_assert_eq!(self.children.len(), if self.is_leaf() { 0 } else { self.entries.len() });
        debug_assert_eq!(counts(self.totals()), counts(in_parent));
        debug_assert_eq!(
            self.below.records,
            self.children.iter().map(|child| child.totals.records).sum::<u64>()
        );
        debug_assert_eq!(
            self.below.stored,
            self.children.iter().map(|child| child.totals.stored).sum::<u64>()
        );
    }

    /// Encodes the page without its child references. The checkpoint appends those, because only it knows
    /// their addresses.
    pub(super) fn encode_entries(&self, out: &mut Vec<u8>) {
        out.push(self.height);
        // The ignored first key of a branch may be that of a deleted record, and no lookup of that key leads to it.
        if self.is_leaf() { self.entries.encode(out) } else { self.entries.encode_without_first_record(out) }
    }

    /// Whether all children were written before this page, which is stored at `address`. A checkpoint writes them in that
    /// order, so a page that passes is not part of a cycle.
    pub(super) fn follows_its_children(&self, address: Address) -> bool {
        self.children.iter().all(|child| match child.link {
            Link::Stored(child) => (child.segment, child.offset) < (address.segment, address.offset),
            Link::Dirty(_) => false,
        })
    }

    /// Decodes a page from its length (4 bytes, little-endian) and an LZ4 block.
    pub(super) fn decompress(stored: &[u8]) -> Option<Self> {
        let (len, block) = stored.split_first_chunk()?;
        let len = u32::from_le_bytes(*len) as usize;
        // One byte of an LZ4 block yields at most 255, which bounds the allocation.
        let page = (len / 255 <= block.len()).then(|| lz4_flex::block::decompress(block, len).ok())??;
        Self::decode(&Bytes::from(page), 0)
    }

    /// Decodes the page that begins at `start` and ends with `buffer`.
    pub(super) fn decode(buffer: &Bytes, start: usize) -> Option<Self> {
        Self::decode_at(buffer, start).filter(|(_, end)| *end == buffer.len()).map(|(page, _)| page)
    }

    /// Decodes the page that begins at `start`, and returns it with the position of its end.
    pub(super) fn decode_at(buffer: &Bytes, start: usize) -> Option<(Self, usize)> {
        let (&height, mut rest) = buffer.get(start..)?.split_first()?;
        let entries = Entries::decode(buffer, &mut rest)?;
        let mut page = Self { height, entries, ..Self::default() };
        if !page.is_leaf() {
            page.children.reserve_exact(page.entries.len());
            for _ in 0..page.entries.len() {
                let child = Child::decode(&mut rest)?;
                page.below = page.below.checked_add(child.totals)?;
                page.children.push(child);
            }
        }
        (page.is_leaf() == page.children.is_empty()).then_some((page, buffer.len() - rest.len()))
    }
}
