//! Finds the pages below a lost branch or manifest by parsing the segment files, for the salvage of a stopped store.
//!
//! The files also hold garbage, so the result is a best effort, and the holes remain to say so:
//!
//! - A page's label tells its table, and whether it is intact. Without a label, the shape of a leaf's records tells its table.
//! - A page is written after every page that it replaces. Subtrees are therefore taken from the newest to the oldest, unless
//!   their keys overlap those of one already taken.
//! - A garbage leaf is taken too if all its keys were deleted, or if the leaf that replaced it is lost.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;

use bytes::Bytes;
use pontoon_platform::fs;

use super::holes::key_after;
use super::label::{self, LABEL_BYTES};
use super::page::{Address, Child, Link, Page, Totals};
use super::segments::{Caching, LZ4, PLAIN, Segments, read_around_damage};
use super::snapshot::State;
use super::table::Table;
use crate::error::StoreError;

/// Returns the table that can hold all these records of a leaf.
pub type Classify = fn(&[(&[u8], &[u8])]) -> Option<Table>;

/// A segment's number, and an offset in it. Later pages have greater positions.
type Position = (u64, u32);

/// A page whose subtree is complete.
struct Found {
    table: Table,
    height: u8,
    reference: Child,
    children: Vec<Position>,
    /// The subtree's first and last key.
    first: Vec<u8>,
    last: Vec<u8>,
}

/// Adds the records that can be found for the holes of `state` to its trees. The changed trees can only be read. With
/// `are_roots_intact`, only the references to the roots are lost.
pub(super) fn scavenge(
    state: &mut State,
    classify: Classify,
    are_roots_intact: bool,
) -> Result<(), StoreError> {
    let pages = scan(state, classify)?;
    for table in Table::ALL {
        // By first key: the leaves of the new tree, and the last key of each subtree that was taken.
        let (mut leaves, mut taken) = (BTreeMap::new(), BTreeMap::new());
        if !state.holes.0.iter().any(|hole| hole.table == table) {
            continue;
        }
        let mut intact = vec![state.roots[table as usize].clone()];
        while let Some(child) = intact.pop() {
            let page = state.page(&child, Caching::Bypass)?;
            intact.extend(page.children.iter().cloned());
            if let Some(last) = page.entries.len().checked_sub(1).filter(|_| page.is_leaf()) {
                taken.insert(page.entries.key(0).to_vec(), page.entries.key(last).to_vec());
                leaves.insert(page.entries.key(0).to_vec(), child);
            }
        }
        let candidates = || pages.values().rev().filter(|page| page.table == table);
        let height_max = candidates().map(|page| page.height).max();
        // A checkpoint that was interrupted before its root leaves several pages of the greatest height in one segment.
        let mut highest =
            pages.iter().rev().filter(|(_, it)| it.table == table && Some(it.height) == height_max);
        let [newest, previous] = [(); 2].map(|()| highest.next().map(|((segment, _), _)| segment));
        let newest_is_root = are_roots_intact
            && newest != previous
            && candidates().next().map(|page| page.height) == height_max;
        for page in candidates().take(if newest_is_root { 1 } else { usize::MAX }) {
            let overlaps =
                taken.range(..=page.last.clone()).next_back().is_some_and(|(_, last)| *last >= page.first);
            if overlaps || state.holes.first_in(table, &(page.first.clone()..key_after(&page.last))).is_none()
            {
                continue;
            }
            taken.insert(page.first.clone(), page.last.clone());
            let mut below = vec![page];
            while let Some(page) = below.pop() {
                below.extend(page.children.iter().filter_map(|child| pages.get(child)));
                leaves.extend((page.height == 0).then(|| (page.first.clone(), page.reference.clone())));
            }
        }
        let mut root = Page { height: u8::from(!leaves.is_empty()), ..Page::default() };
        for (first, leaf) in leaves {
            root.entries.insert(root.children.len(), &first, &[]);
            root.children.push(leaf);
        }
        root.recount();
        state.roots[table as usize] = Child::dirty(root);
    }
    Ok(())
}

/// Parses all segments that the checkpoint can refer to. Searches byte by byte for the page that follows damage.
fn scan(state: &State, classify: Classify) -> Result<BTreeMap<Position, Found>, StoreError> {
    let (files, mut numbers, mut pages) = (&state.segments, BTreeSet::new(), BTreeMap::new());
    match fs::read_dir(files.dir()) {
        Err(error) if error.kind() == ErrorKind::NotFound => {}
        entries => {
            for entry in entries? {
                numbers.extend(Segments::number(&entry?.file_name()).filter(|n| *n < files.next_number()));
            }
        }
    }
    let damaged: BTreeSet<_> =
        state.holes.0.iter().map(|hole| (hole.address().segment, hole.address().offset)).collect();
    for segment in numbers {
        let (file, mut at) = (read_around_damage(&files.path(segment))?, 0);
        while at < file.len() {
            let (before, table) = (at, label::table_in(&file[at..]));
            at += if table.is_some() { LABEL_BYTES } else { 0 };
            let position = (segment, at as u32);
            let is_damaged = damaged.contains(&position);
            let parsed = parse(&file, at).and_then(|(page, end)| {
                let (offset, len) = (position.1, (end - at) as u32);
                let address = || Address { segment, offset, len, crc: crc32c::crc32c(&file[at..end]) };
                let fails_label =
                    table.is_some_and(|it| label::label(it, &file[at..end]) != file[before..at]);
                if fails_label && page.is_leaf() {
                    return None;
                }
                let classify = |records: &[(&[u8], &[u8])]| table.or_else(|| classify(records));
                Some((describe(&page, address, is_damaged || fails_label, classify, &mut pages)?, end))
            });
            at = parsed.as_ref().map_or(at + 1, |(_, end)| *end);
            // A damaged branch is still of use if the checksums of all its children match.
            pages.extend(
                parsed.filter(|(page, _)| page.height > 0 || !is_damaged).map(|(page, _)| (position, page)),
            );
        }
    }
    Ok(pages)
}

/// Returns `None` unless `page` is a leaf of some table, or a branch whose children are all in `pages`. Removes a child that
/// fails the branch's checksum from `pages`, unless the branch itself `is_damaged`.
fn describe(
    page: &Page,
    address: impl Fn() -> Address,
    is_damaged: bool,
    classify: impl Fn(&[(&[u8], &[u8])]) -> Option<Table>,
    pages: &mut BTreeMap<Position, Found>,
) -> Option<Found> {
    let (mut children, mut is_complete) = (Vec::new(), true);
    for child in &page.children {
        let Link::Stored(Address { segment, offset, len, .. }) = child.link else { return None };
        let found = pages.get(&(segment, offset)).map(|found| &found.reference);
        if found.is_none_or(|found| !found.is_same(child)) {
            is_complete = false;
            // Arbitrary bytes can parse as a branch, but they hardly name a page together with its length.
            if !is_damaged
                && found.is_some_and(|found| matches!(found.link, Link::Stored(own) if own.len == len))
            {
                pages.remove(&(segment, offset));
            }
        }
        children.push((segment, offset));
    }
    let (table, first, last) = if page.is_leaf() {
        let records: Vec<_> =
            (0..page.entries.len()).map(|at| (page.entries.key(at), page.entries.value(at))).collect();
        let (first, last) = (records.first()?.0, records.last()?.0);
        (records.is_sorted_by(|a, b| a.0 < b.0).then(|| classify(&records))??, first, last)
    } else {
        let (first, last) =
            (pages.get(children.first().filter(|_| is_complete)?)?, pages.get(children.last()?)?);
        (first.table, &first.first[..], &last.last[..])
    };
    let address = address();
    let totals = Totals { stored: page.below.stored + u64::from(address.len), dirty: 0, ..page.totals() };
    let reference = Child { link: Link::Stored(address), totals };
    Some(Found {
        table,
        height: page.height,
        reference,
        children,
        first: first.to_vec(),
        last: last.to_vec(),
    })
}

/// Decodes the stored page that begins at `start`, and returns it with the position of its end.
pub(super) fn parse(file: &Bytes, start: usize) -> Option<(Page, usize)> {
    match *file.get(start)? {
        PLAIN => Page::decode_at(file, start + 1),
        LZ4 => {
            let (len, block) = file[start + 1..].split_first_chunk()?;
            let end = start + 1 + len.len() + lz4_block_len(block, u32::from_le_bytes(*len) as usize)?;
            Some((Page::decompress(&file[start + 1..end])?, end))
        }
        _ => None,
    }
}

/// Returns the length of the LZ4 block at the start of `bytes` that yields `left` bytes.
///
/// A block is a series of sequences: a token with two lengths, literals, and a match with its offset. The last has no match.
fn lz4_block_len(bytes: &[u8], mut left: usize) -> Option<usize> {
    fn length(nibble: u8, input: &mut &[u8]) -> Option<usize> {
        let (mut length, mut continues) = (usize::from(nibble), nibble == 15);
        while continues {
            let byte = *input.split_off_first()?;
            (length, continues) = (length + usize::from(byte), byte == 255);
        }
        Some(length)
    }
    let (mut input, total) = (bytes, left);
    loop {
        let token = *input.split_off_first()?;
        let literals = length(token >> 4, &mut input)?;
        input.split_off(..literals)?;
        left = left.checked_sub(literals)?;
        if left == 0 {
            return Some(bytes.len() - input.len());
        }
        // Checking the offset ends the search early in bytes that are no block.
        let offset = usize::from(u16::from_le_bytes(input.split_off(..2)?.try_into().ok()?));
        let matched = length(token & 15, &mut input)? + 4;
        left = left.checked_sub(matched).filter(|_| (1..=total - left).contains(&offset))?;
    }
}
