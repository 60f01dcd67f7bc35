//! A sorted map with copy-on-write pages. A clone costs one pointer per page, and a later change copies one page. This makes it
//! cheap to publish a registry of 100,000 groups after every change, and to diff two versions of it.

use std::borrow::Borrow;
use std::cmp::Ordering;
use std::sync::Arc;

/// The most entries in a page: small enough to copy for one change, large enough to keep the page count low.
const PAGE_MAX: usize = 128;

type Page<K, V> = Arc<Vec<(K, V)>>;

/// A sorted map that keeps its entries in copy-on-write pages. No page is empty.
#[derive(Clone, Debug)]
pub struct Pages<K, V> {
    pages: Vec<Page<K, V>>,
    len: usize,
}

impl<K, V> Default for Pages<K, V> {
    fn default() -> Self {
        Self { pages: Vec::new(), len: 0 }
    }
}

impl<K: PartialEq, V: PartialEq> PartialEq for Pages<K, V> {
    fn eq(&self, other: &Self) -> bool {
        let same_pages = || {
            self.pages.len() == other.pages.len()
                && self.pages.iter().zip(&other.pages).all(|(a, b)| Arc::ptr_eq(a, b))
        };
        // Compare the entries if the pages differ: page boundaries depend on the order of past changes, so
        // they do not affect equality.
        self.len == other.len && (same_pages() || self.entries().eq(other.entries()))
    }
}

impl<K: Eq, V: Eq> Eq for Pages<K, V> {}

impl<K, V> Pages<K, V> {
    fn entries(&self) -> impl DoubleEndedIterator<Item = &(K, V)> {
        self.pages.iter().flat_map(|page| page.iter())
    }

    /// Returns the number of entries.
    #[must_use]
    pub fn len(&self) -> usize {
        self.len
    }

    /// Returns whether the map is empty.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// All entries in the order of their keys.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = (&K, &V)> {
        self.entries().map(|(key, value)| (key, value))
    }

    /// The keys, sorted.
    pub fn keys(&self) -> impl DoubleEndedIterator<Item = &K> {
        self.entries().map(|(key, _)| key)
    }

    /// The values in the order of their keys.
    pub fn values(&self) -> impl DoubleEndedIterator<Item = &V> {
        self.entries().map(|(_, value)| value)
    }
}

impl<K: Ord + Clone, V: Clone> Pages<K, V> {
    /// Returns the index of the only page that can contain `key`.
    fn page_of<Q: Ord + ?Sized>(&self, key: &Q) -> usize
    where
        K: Borrow<Q>,
    {
        let begins_before =
            |page: &Page<K, V>| page.first().is_some_and(|(first, _)| key.cmp(first.borrow()).is_ge());
        self.pages.partition_point(begins_before).saturating_sub(1)
    }

    fn place_in<Q: Ord + ?Sized>(page: &[(K, V)], key: &Q) -> Result<usize, usize>
    where
        K: Borrow<Q>,
    {
        page.binary_search_by(|(other, _)| key.cmp(other.borrow()).reverse())
    }

    /// The value of a key.
    pub fn get<Q: Ord + ?Sized>(&self, key: &Q) -> Option<&V>
    where
        K: Borrow<Q>,
    {
        let page = self.pages.get(self.page_of(key))?;
        Self::place_in(page, key).ok().and_then(|at| page.get(at)).map(|(_, value)| value)
    }

    /// Returns whether the map contains `key`.
    pub fn contains_key<Q: Ord + ?Sized>(&self, key: &Q) -> bool
    where
        K: Borrow<Q>,
    {
        self.get(key).is_some()
    }

    /// Iterates over the entries with keys at or after `key`.
    pub fn range_from<'a, Q: Ord + ?Sized>(&'a self, key: &'a Q) -> impl Iterator<Item = (&'a K, &'a V)>
    where
        K: Borrow<Q>,
    {
        let later = self.pages.get(self.page_of(key)..).unwrap_or_default();
        let entries = later.iter().flat_map(|page| page.iter());
        entries.skip_while(move |(other, _)| key.cmp(other.borrow()).is_gt()).map(|(key, value)| (key, value))
    }

    /// Inserts a value and returns the previous one.
    pub fn insert(&mut self, key: K, value: V) -> Option<V> {
        let at = self.page_of(&key);
        let is_last = at + 1 >= self.pages.len();
        let Some(page) = self.pages.get_mut(at) else {
            self.pages.push(Arc::new(vec![(key, value)]));
            self.len += 1;
            return None;
        };
        let page = Arc::make_mut(page);
        let place = match Self::place_in(page, &key) {
            Ok(place) => return Some(std::mem::replace(&mut page[place].1, value)),
            Err(place) => place,
        };
        self.len += 1;
        page.insert(place, (key, value));
        if page.len() > PAGE_MAX {
            // Keys are often inserted in ascending order. In that case, split so that the first page stays
            // full.
            let appends = is_last && place + 1 == page.len();
            let rest = page.split_off(if appends { PAGE_MAX } else { PAGE_MAX / 2 });
            self.pages.insert(at + 1, Arc::new(rest));
        }
        None
    }

    /// Removes an entry and returns its value.
    pub fn remove<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<V>
    where
        K: Borrow<Q>,
    {
        let at = self.page_of(key);
        let page = self.pages.get_mut(at)?;
        let place = Self::place_in(page, key).ok()?;
        let page = Arc::make_mut(page);
        let (_, value) = page.remove(place);
        self.len -= 1;
        if page.is_empty() {
            self.pages.remove(at);
        } else if page.len() < PAGE_MAX / 4 {
            self.join(at);
        }
        Some(value)
    }

    /// Merges the page at `at` with the next one if together they fill at most half a page.
    fn join(&mut self, at: usize) {
        let (Some(page), Some(next)) = (self.pages.get(at), self.pages.get(at + 1)) else { return };
        if page.len() + next.len() <= PAGE_MAX / 2 {
            let next = self.pages.remove(at + 1);
            Arc::make_mut(&mut self.pages[at]).extend(next.iter().cloned());
        }
    }

    /// Returns the differences from `older` as (key, old value, new value), sorted by key. Shared pages are skipped.
    pub fn changes_since<'a>(
        &'a self,
        older: &'a Self,
        is_same: impl Fn(&V, &V) -> bool,
    ) -> Vec<(&'a K, Option<&'a V>, Option<&'a V>)> {
        let (mut now, mut before) = (Cursor::default(), Cursor::default());
        let mut changes = Vec::new();
        loop {
            if let (Some(a), Some(b)) = (now.begins(&self.pages), before.begins(&older.pages))
                && Arc::ptr_eq(a, b)
            {
                now.skip_page();
                before.skip_page();
                continue;
            }
            let (a, b) = (now.entry(&self.pages), before.entry(&older.pages));
            let order = match (a, b) {
                (None, None) => return changes,
                (Some(_), None) => Ordering::Less,
                (None, Some(_)) => Ordering::Greater,
                (Some((a, _)), Some((b, _))) => a.cmp(b),
            };
            let (a, b) = (a.filter(|_| order.is_le()), b.filter(|_| order.is_ge()));
            if let Some((key, _)) = a.or(b) {
                let (value, old) = (a.map(|(_, value)| value), b.map(|(_, value)| value));
                let same = matches!((value, old), (Some(value), Some(old)) if is_same(value, old));
                if !same {
                    changes.push((key, old, value));
                }
            }
            if a.is_some() {
                now.step(&self.pages);
            }
            if b.is_some() {
                before.step(&older.pages);
            }
        }
    }
}

/// A cursor into a map.
#[derive(Clone, Copy, Default)]
struct Cursor {
    page: usize,
    at: usize,
}

impl Cursor {
    /// Returns the current page if the cursor is at its first entry.
    fn begins<'a, K, V>(&self, pages: &'a [Page<K, V>]) -> Option<&'a Page<K, V>> {
        pages.get(self.page).filter(|_| self.at == 0)
    }

    fn entry<'a, K, V>(&self, pages: &'a [Page<K, V>]) -> Option<&'a (K, V)> {
        pages.get(self.page)?.get(self.at)
    }

    fn step<K, V>(&mut self, pages: &[Page<K, V>]) {
        self.at += 1;
        if pages.get(self.page).is_some_and(|page| self.at >= page.len()) {
            self.skip_page();
        }
    }

    fn skip_page(&mut self) {
        *self = Self { page: self.page + 1, at: 0 };
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn it_behaves_as_a_map_and_diffs_against_any_clone() {
        let mut random = pontoon_testing::Random(7);
        for range in [50, 1_000, 100_000] {
            let (mut pages, mut map) = (Pages::default(), BTreeMap::new());
            let mut copies = Vec::new();
            for round in 0..6_000 {
                let (key, value) = (random.below::<u64>(range), random.below::<u64>(3));
                // The map grows first, then shrinks until it is nearly empty.
                let inserts_of_ten = if round < 3_000 { 8 } else { 2 };
                if random.below::<u64>(10) < inserts_of_ten {
                    assert_eq!(pages.insert(key, value), map.insert(key, value));
                } else {
                    let key = map.range(key..).next().map_or(key, |(key, _)| *key);
                    assert_eq!(pages.remove(&key), map.remove(&key));
                }
                assert_eq!((pages.len(), pages.get(&key)), (map.len(), map.get(&key)));
                if round % 500 == 0 {
                    copies.push((pages.clone(), map.clone()));
                }
            }
            assert!(pages.iter().eq(map.iter()));
            assert!(pages.pages.iter().all(|page| !page.is_empty() && page.len() <= PAGE_MAX));
            assert!(pages.range_from(&(range / 2)).eq(map.range(range / 2..)));
            for (old_pages, old) in &copies {
                assert!(old_pages.iter().eq(old.iter()), "a copy stays as it was");
                let keys: std::collections::BTreeSet<_> = old.keys().chain(map.keys()).collect();
                let expected: Vec<_> = keys
                    .into_iter()
                    .map(|key| (key, old.get(key), map.get(key)))
                    .filter(|(_, before, now)| before != now)
                    .collect();
                assert_eq!(pages.changes_since(old_pages, |a, b| a == b), expected);
            }
        }
    }

    #[test]
    fn keys_in_order_fill_their_pages() {
        let mut pages = Pages::default();
        for key in 0..10 * PAGE_MAX as u64 {
            pages.insert(key, ());
        }
        assert_eq!(pages.pages.len(), 10);
        let copy = pages.clone();
        pages.insert(5, ());
        let shared = pages.pages.iter().zip(&copy.pages).filter(|(a, b)| Arc::ptr_eq(a, b)).count();
        assert_eq!(shared, 9, "one page was copied");
    }
}
