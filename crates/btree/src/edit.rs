//! Copy-on-write changes of one B+tree.
//!
//! A page that a snapshot shares is copied before it changes, once per batch. A stored page that changes or disappears
//! is reported in [`Editor::released`] exactly once. Segment files are deleted by that count.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

use super::batch::Operation;
use super::page::{Address, Child, Link, Page};
use super::segments::{Caching, Segments};
use super::table::Table;
use crate::error::StoreError;

/// A branch page is split when it has more children than this. It is also split when its keys exceed
/// [`BRANCH_KEY_BYTES_MAX`] and it has four or more children.
const CHILDREN_MAX: usize = 64;
const BRANCH_KEY_BYTES_MAX: usize = 8 << 10;

/// A branch with fewer children is merged with a sibling, if both fit into one.
const CHILDREN_MIN: usize = CHILDREN_MAX / 8;

/// New values are appended to a leaf that is already on disk only if it is below this size; otherwise they
/// start a new leaf. Without this limit, a store with thousands of active keyspaces would rewrite the last leaf
/// of each at every checkpoint.
const STORED_APPEND_BYTES_MAX: usize = 1 << 10;

/// The new right siblings of a page that was split, in order, each with its lower bound.
type Siblings = Vec<(Vec<u8>, Child)>;

pub(super) struct Editor<'a> {
    pub(super) segments: &'a Segments,
    pub(super) table: Table,
    /// The stored pages that the tree no longer refers to.
    pub(super) released: &'a mut Vec<Address>,
}

impl Editor<'_> {
    /// Applies one operation. After an error the tree is inconsistent, and the caller must discard it.
    pub(super) fn apply(&mut self, root: &mut Child, operation: Operation<'_>) -> Result<(), StoreError> {
        match operation {
            Operation::Insert { key, value, record } => {
                let siblings = self.insert(root, key, value, record)?;
                if !siblings.is_empty() {
                    let mut top = Page { height: self.page(root)?.height + 1, ..Page::default() };
                    adopt(&mut top, 0, vec![(Vec::new(), root.clone())]);
                    adopt(&mut top, 1, siblings);
                    *root = Child::dirty(top);
                }
            }
            Operation::Remove { first, last } => {
                self.remove(root, first, last)?;
                shorten(root);
            }
            Operation::Relocate { key, height } => self.relocate(root, key, height)?,
            Operation::Reseparate { key } => self.reseparate(root, key)?,
            Operation::Forget { .. } => {}
        }
        Ok(())
    }

    /// Takes the page at `address`, which is on the path to `key`, out of the tree without reading or releasing it. `copy`
    /// takes its place. Without a copy, the tree loses the page's records.
    pub(super) fn take_out(
        &mut self,
        root: &mut Child,
        key: &[u8],
        address: Address,
        copy: Option<Arc<Page>>,
    ) -> Result<(), StoreError> {
        self.replace(root, key, address, copy)?;
        shorten(root);
        Ok(())
    }

    fn replace(
        &mut self,
        child: &mut Child,
        key: &[u8],
        address: Address,
        copy: Option<Arc<Page>>,
    ) -> Result<(), StoreError> {
        if child.is_at(address) {
            self.segments.evict(address);
            *child = Child::dirty(Arc::unwrap_or_clone(copy.unwrap_or_default()));
            return Ok(());
        }
        self.change(child, |editor, page| {
            let at = page.entries.floor(key);
            in_child(page, at, |child| editor.replace(child, key, address, copy))?;
            if page.children[at].totals.records == 0 {
                detach(page, at..at + 1);
            }
            Ok(())
        })
    }

    fn page(&self, child: &Child) -> Result<Arc<Page>, StoreError> {
        match &child.link {
            Link::Dirty(page) => Ok(Arc::clone(page)),
            Link::Stored(address) => self.segments.page(*address, Caching::Bypass),
        }
    }

    /// Makes the page of `child` dirty and unshared, runs `change` on it, and updates the totals of `child`.
    fn change<T>(
        &mut self,
        child: &mut Child,
        change: impl FnOnce(&mut Self, &mut Page) -> Result<T, StoreError>,
    ) -> Result<T, StoreError> {
        if let Link::Stored(address) = child.link {
            child.link = Link::Dirty(self.segments.take(address)?);
            self.released.push(address);
        }
        let Link::Dirty(page) = &mut child.link else { unreachable!("the page was just loaded") };
        let page = Arc::make_mut(page);
        let result = change(self, page)?;
        child.totals = page.totals();
        Ok(result)
    }

    fn insert(
        &mut self,
        child: &mut Child,
        key: &[u8],
        value: &[u8],
        record: Option<&Bytes>,
    ) -> Result<Siblings, StoreError> {
        self.change(child, |editor, page| {
            if page.is_leaf() {
                return Ok(editor.insert_into_leaf(page, key, value, record));
            }
            let at = page.entries.floor(key);
            let appended = if page.height == 1 {
                editor.leaf_after(&page.children[at], key, value, record)?
            } else {
                None
            };
            let siblings = match appended {
                Some(leaf) => vec![leaf],
                None => in_child(page, at, |child| editor.insert(child, key, value, record))?,
            };
            adopt(page, at + 1, siblings);
            let count = page.children.len();
            let is_full = count > CHILDREN_MAX || (count >= 4 && page.entries.exceeds(BRANCH_KEY_BYTES_MAX));
            Ok(if is_full { vec![split(page, count / 2)] } else { Vec::new() })
        })
    }

    /// Fast path for ascending keys: if `key` follows all keys of a full leaf, returns a new leaf with the record, and
    /// leaves the full one untouched.
    fn leaf_after(
        &self,
        child: &Child,
        key: &[u8],
        value: &[u8],
        record: Option<&Bytes>,
    ) -> Result<Option<(Vec<u8>, Child)>, StoreError> {
        let is_full = match child.link {
            Link::Stored(_) if self.table.holds_values() => {
                child.totals.bytes as usize >= STORED_APPEND_BYTES_MAX
            }
            _ => false,
        };
        if !is_full && child.totals.bytes as usize + key.len() + value.len() <= self.table.leaf_bytes_max() {
            return Ok(None);
        }
        let full = self.page(child)?;
        if !self.table.holds_values() && !full.entries.exceeds(self.table.leaf_bytes_max() / 8 * 7) {
            return Ok(None);
        }
        let last = full.entries.key(full.entries.len() - 1);
        Ok((last < key).then(|| {
            let record = record.cloned().unwrap_or_else(|| [key, value].concat().into());
            let mut leaf = Page::default();
            leaf.entries.insert_record(0, &record, key.len());
            (separator(last, key), Child::dirty(leaf))
        }))
    }

    fn insert_into_leaf(
        &self,
        leaf: &mut Page,
        key: &[u8],
        value: &[u8],
        record: Option<&Bytes>,
    ) -> Siblings {
        // Values are nearly always appended. One comparison then saves the cache misses of a binary search.
        let end = leaf.entries.len();
        let is_append = self.table.holds_values() && end > 0 && leaf.entries.key(end - 1) < key;
        let found = if is_append { Err(end) } else { leaf.entries.search(key) };
        match (found, record) {
            (Ok(at), _) => leaf.entries.replace(at, key, value),
            (Err(at), Some(record)) => leaf.entries.insert_record(at, record, key.len()),
            (Err(at), None) => leaf.entries.insert(at, key, value),
        }
        let is_full =
            |leaf: &Page| leaf.entries.bytes() > self.table.leaf_bytes_max() && leaf.entries.len() > 1;
        let mut siblings = Vec::new();
        if self.table.holds_values() {
            // Any records after the new one belong to other keyspaces. Split a full leaf right after the new
            // record, so that this keyspace appends to a leaf of its own from now on.
            let (Ok(at) | Err(at)) = found;
            for cut in [at + 1, at] {
                if is_full(leaf) && (1..leaf.entries.len()).contains(&cut) {
                    siblings.insert(0, split(leaf, cut));
                }
            }
        } else if is_full(leaf) && leaf.entries.exceeds(self.table.leaf_bytes_max()) {
            let middle = leaf.entries.middle();
            siblings.push(split(leaf, middle));
        }
        siblings
    }

    fn remove(&mut self, child: &mut Child, first: &[u8], last: &[u8]) -> Result<(), StoreError> {
        self.change(child, |editor, page| {
            if page.is_leaf() {
                let (Ok(from) | Err(from)) = page.entries.search(first);
                page.entries.remove(from..page.entries.search(last).map_or_else(|at| at, |at| at + 1));
                return Ok(());
            }
            let from = page.entries.floor(first);
            let to = if first == last { from } else { page.entries.floor(last) };
            if to > from {
                in_child(page, to, |child| editor.remove(child, first, last))?;
                for child in detach(page, from + 1..to) {
                    editor.release(&child, page.height - 1)?;
                }
                if page.children[from + 1].totals.records == 0 {
                    detach(page, from + 1..from + 2);
                }
            }
            in_child(page, from, |child| editor.remove(child, first, last))?;
            editor.rebalance(page, from)
        })
    }

    /// Records all on-disk pages of a dropped subtree as garbage in `released`. Reads the subtree's branch
    /// pages, but not its leaves.
    fn release(&mut self, child: &Child, height: u8) -> Result<(), StoreError> {
        if height > 0 {
            self.page(child)?.children.iter().try_for_each(|child| self.release(child, height - 1))?;
        }
        if let Link::Stored(address) = child.link {
            self.segments.evict(address);
            self.released.push(address);
        }
        Ok(())
    }

    /// Drops the child at `at`, which has shrunk, if it is empty; merges it with a sibling if both are small.
    fn rebalance(&mut self, branch: &mut Page, at: usize) -> Result<(), StoreError> {
        if branch.children[at].totals.records == 0 {
            detach(branch, at..at + 1);
            return Ok(());
        }
        if branch.height > 1 && self.page(&branch.children[at])?.children.len() >= CHILDREN_MIN {
            return Ok(());
        }
        for right in [at, at + 1] {
            if (1..branch.children.len()).contains(&right) && self.fit_together(branch, right)? {
                return self.merge(branch, right);
            }
        }
        Ok(())
    }

    fn fit_together(&self, branch: &Page, right: usize) -> Result<bool, StoreError> {
        let (left, right) = (&branch.children[right - 1], &branch.children[right]);
        if branch.height == 1 {
            return Ok(left.totals.bytes + right.totals.bytes <= self.table.leaf_bytes_max() as u64 / 2);
        }
        let (left, right) = (self.page(left)?, self.page(right)?);
        Ok(left.children.len() + right.children.len() <= CHILDREN_MAX / 4 * 3
            && left.entries.bytes() + right.entries.bytes() <= BRANCH_KEY_BYTES_MAX)
    }

    /// Moves the entries of the child at `right` into its left sibling.
    fn merge(&mut self, branch: &mut Page, right: usize) -> Result<(), StoreError> {
        let bound = branch.entries.shared_key(right);
        let source = self.page(&branch.children[right])?;
        if let Link::Stored(address) = branch.children[right].link {
            self.segments.evict(address);
            self.released.push(address);
        }
        detach(branch, right..right + 1);
        in_child(branch, right - 1, |child| {
            self.change(child, |_, target| {
                debug_assert_eq!(target.height, source.height, "siblings have the same height");
                for at in 0..source.entries.len() {
                    // A branch page's first key is not kept up to date, so use the lower bound that its parent stores.
                    let key = if at == 0 && !source.is_leaf() { &bound } else { source.entries.key(at) };
                    target.entries.insert(target.entries.len(), key, source.entries.value(at));
                }
                target.children.extend_from_slice(&source.children);
                target.below += source.below;
                Ok(())
            })
        })
    }

    fn relocate(&mut self, child: &mut Child, key: &[u8], height: u8) -> Result<(), StoreError> {
        self.change(child, |editor, page| {
            if page.height <= height {
                return Ok(());
            }
            let at = page.entries.floor(key);
            in_child(page, at, |child| editor.relocate(child, key, height))
        })
    }

    fn reseparate(&mut self, child: &mut Child, key: &[u8]) -> Result<(), StoreError> {
        self.change(child, |editor, page| {
            if page.is_leaf() {
                return Ok(());
            }
            let at = page.entries.floor(key);
            if at == 0 || page.entries.key(at) != key {
                return in_child(page, at, |child| editor.reseparate(child, key));
            }
            let left = editor.outer_key(&page.children[at - 1], |len| len - 1)?;
            let right = editor.outer_key(&page.children[at], |_| 0)?;
            page.entries.remove(at..at + 1);
            page.entries.insert(at, &separator(&left, &right), &[]);
            Ok(())
        })
    }

    /// Returns the first or the last key below a branch's child, which is never empty. `pick` maps the length of a page to
    /// the position to follow.
    fn outer_key(&self, child: &Child, pick: fn(usize) -> usize) -> Result<Bytes, StoreError> {
        let page = self.page(child)?;
        let at = pick(page.entries.len());
        if page.is_leaf() {
            Ok(page.entries.shared_key(at))
        } else {
            self.outer_key(&page.children[at], pick)
        }
    }
}

/// Removes the root while it is a branch with fewer than two children.
fn shorten(root: &mut Child) {
    while let Link::Dirty(page) = &root.link
        && !page.is_leaf()
        && page.children.len() <= 1
    {
        *root = page.children.first().cloned().unwrap_or_else(|| Child::dirty(Page::default()));
    }
}

/// Runs `change` on one child of a branch, and keeps the totals of the branch up to date.
pub(super) fn in_child<T>(branch: &mut Page, at: usize, change: impl FnOnce(&mut Child) -> T) -> T {
    let child = &mut branch.children[at];
    branch.below -= child.totals;
    let result = change(child);
    branch.below += child.totals;
    result
}

pub(super) fn adopt(branch: &mut Page, at: usize, children: Siblings) {
    for (at, (bound, child)) in (at..).zip(children) {
        branch.entries.insert(at, &bound, &[]);
        branch.below += child.totals;
        branch.children.insert(at, child);
    }
}

pub(super) fn detach(branch: &mut Page, range: Range<usize>) -> Vec<Child> {
    branch.entries.remove(range.clone());
    let children: Vec<_> = branch.children.drain(range).collect();
    children.iter().for_each(|child| branch.below -= child.totals);
    children
}

/// Moves the entries from `at` on into a new right sibling.
fn split(page: &mut Page, at: usize) -> (Vec<u8>, Child) {
    let mut right = Page { height: page.height, entries: page.entries.split_off(at), ..Page::default() };
    let bound = if page.is_leaf() {
        separator(page.entries.key(at - 1), right.entries.key(0))
    } else {
        right.children = page.children.split_off(at);
        right.recount();
        page.below -= right.below;
        right.entries.key(0).to_vec()
    };
    (bound, Child::dirty(right))
}

/// Returns the shortest prefix of `right` that is greater than `left`.
fn separator(left: &[u8], right: &[u8]) -> Vec<u8> {
    debug_assert!(left < right);
    let common = left.iter().zip(right).take_while(|(a, b)| a == b).count();
    right[..=common].to_vec()
}
