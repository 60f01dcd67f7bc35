//! Writes a bbolt file sequentially.
//!
//! The meta pages come first, but hold the root page and the page count. A stream cannot seek back, so it takes two passes: one
//! to a sink, which computes the [`Layout`], and one to the real output.

use std::io::{self, Write};

use crate::page::{
    ELEMENT_BYTES, FLAG_BUCKET, HEADER_BYTES, KIND_BRANCH, KIND_FREE, KIND_LEAF, Meta, header,
};

/// etcd's page size on most machines.
const PAGE_BYTES: u32 = 4096;

/// The number of the freelist page, which follows the two meta pages.
const FREELIST_PAGE: u64 = 2;

/// The root page and the page count, which the meta pages need in advance.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Layout {
    root: u64,
    pages: u64,
}

impl Layout {
    /// The length of the whole file.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.pages * u64::from(PAGE_BYTES)
    }
}

/// A page that is being filled.
#[derive(Debug, Default)]
struct Node {
    /// The page's element table: one element for each entry of a leaf, or for each child of a branch.
    elements: Vec<Element>,
    /// The concatenated keys and values of the page's elements.
    payload: Vec<u8>,
}

#[derive(Clone, Copy, Debug)]
struct Element {
    key_bytes: u32,
    value_bytes: u32,
    /// In a branch page, the number of the child page; in a leaf page, the element's flags.
    child: u64,
}

impl Node {
    fn bytes(&self) -> usize {
        HEADER_BYTES + self.elements.len() * ELEMENT_BYTES + self.payload.len()
    }

    /// Moves the last child of a branch into a new node.
    fn split_off_last(&mut self) -> Option<Self> {
        let last = self.elements.pop()?;
        let payload = self.payload.split_off(self.payload.len() - last.key_bytes as usize);
        Some(Self { elements: vec![last], payload })
    }

    fn first_key(&self) -> Vec<u8> {
        let bytes = self.elements.first().map_or(0, |first| first.key_bytes as usize);
        self.payload[..bytes].to_vec()
    }
}

/// Writes buckets one after another, each in the order of its keys.
#[derive(Debug)]
pub struct DatabaseWriter<W> {
    out: W,
    layout: Option<Layout>,
    next_page: u64,
    /// The page that is being filled at each level of the current bucket's tree, leaf first.
    levels: Vec<Node>,
    bucket: Option<&'static str>,
    last_key: Vec<u8>,
    buckets: Vec<(&'static str, u64)>,
}

impl<W: Write> DatabaseWriter<W> {
    /// Starts a file. Without a layout the output is not a valid database, and serves only to get the layout from
    /// [`finish`](Self::finish).
    ///
    /// # Errors
    /// Writing to `out` fails.
    pub fn new(mut out: W, layout: Option<Layout>) -> io::Result<Self> {
        let Layout { root, pages } = layout.unwrap_or_default();
        for id in 0..FREELIST_PAGE {
            let meta = Meta { page_bytes: PAGE_BYTES, root, pages, transaction: id };
            out.write_all(&meta.encode(id, FREELIST_PAGE))?;
        }
        let mut free = header(FREELIST_PAGE, KIND_FREE, 0, 0).to_vec();
        free.resize(PAGE_BYTES as usize, 0);
        out.write_all(&free)?;
        Ok(Self {
            out,
            layout,
            next_page: FREELIST_PAGE + 1,
            levels: vec![Node::default()],
            bucket: None,
            last_key: Vec::new(),
            buckets: Vec::new(),
        })
    }

    /// Ends the previous bucket, and starts an empty one.
    ///
    /// # Errors
    /// Writing to `out` fails.
    pub fn begin(&mut self, bucket: &'static str) -> io::Result<()> {
        self.end_bucket()?;
        self.bucket = Some(bucket);
        Ok(())
    }

    /// Adds an entry to the current bucket.
    ///
    /// # Errors
    /// Writing to `out` fails, or the key is not greater than the previous one.
    pub fn put(&mut self, key: &[u8], value: &[u8]) -> io::Result<()> {
        if self.bucket.is_none() || key <= &self.last_key[..] {
            return Err(io::Error::new(
                io::ErrorKind::InvalidInput,
                "the keys of a bucket must be added in ascending order",
            ));
        }
        self.last_key.clear();
        self.last_key.extend_from_slice(key);
        self.add(0, key, value, 0)
    }

    /// Ends the file, and returns the writer and the layout.
    ///
    /// # Errors
    /// Writing to `out` fails, or the file does not match the layout that was given.
    pub fn finish(mut self) -> io::Result<(W, Layout)> {
        self.end_bucket()?;
        let mut buckets = std::mem::take(&mut self.buckets);
        buckets.sort_unstable();
        for (name, root) in buckets {
            let mut value = [0; 16];
            value[..8].copy_from_slice(&root.to_le_bytes());
            self.add(0, name.as_bytes(), &value, FLAG_BUCKET.into())?;
        }
        let root = self.end_tree()?;
        let layout = Layout { root, pages: self.next_page };
        if self.layout.is_some_and(|expected| expected != layout) {
            return Err(io::Error::new(
                io::ErrorKind::InvalidData,
                "the state has changed while it was written",
            ));
        }
        self.out.flush()?;
        Ok((self.out, layout))
    }

    fn end_bucket(&mut self) -> io::Result<()> {
        if let Some(name) = self.bucket.take() {
            let root = self.end_tree()?;
            self.buckets.push((name, root));
            self.last_key.clear();
        }
        Ok(())
    }

    /// Appends an element to the open page of a tree level. If that page is full, first writes it and links it into its parent.
    fn add(&mut self, level: usize, key: &[u8], value: &[u8], child: u64) -> io::Result<()> {
        let too_large = |_| io::Error::new(io::ErrorKind::InvalidInput, "a key or a value is too large");
        let key_bytes = u32::try_from(key.len()).map_err(too_large)?;
        let value_bytes = u32::try_from(value.len()).map_err(too_large)?;
        let more = ELEMENT_BYTES + key.len() + value.len();
        let node = &self.levels[level];
        // bbolt panics when it rebalances below a branch page with one child, so every branch needs two. A
        // branch is therefore split only once it has three children. It keeps at least two, and its last
        // child starts the next page together with the child that is being added.
        let elements_min = if level == 0 { 1 } else { 3 };
        if node.elements.len() >= elements_min && node.bytes() + more > PAGE_BYTES as usize {
            let first = node.first_key();
            let next = if level == 0 { None } else { self.levels[level].split_off_last() };
            let page = self.write(level)?;
            if let Some(next) = next {
                self.levels[level] = next;
            }
            if self.levels.len() == level + 1 {
                self.levels.push(Node::default());
            }
            self.add(level + 1, &first, &[], page)?;
        }
        let node = &mut self.levels[level];
        node.elements.push(Element { key_bytes, value_bytes, child });
        node.payload.extend_from_slice(key);
        node.payload.extend_from_slice(value);
        Ok(())
    }

    /// Writes a tree's remaining pages, and returns its root.
    fn end_tree(&mut self) -> io::Result<u64> {
        let mut level = 0;
        while level + 1 < self.levels.len() {
            let first = self.levels[level].first_key();
            let page = self.write(level)?;
            self.add(level + 1, &first, &[], page)?;
            level += 1;
        }
        let root = self.write(level)?;
        self.levels.truncate(1);
        Ok(root)
    }

    /// Writes the open page of a tree level and empties it. Returns the page number.
    fn write(&mut self, level: usize) -> io::Result<u64> {
        let node = &mut self.levels[level];
        let span = node.bytes().div_ceil(PAGE_BYTES as usize);
        let too_large = |_| io::Error::new(io::ErrorKind::InvalidInput, "a value is too large");
        let overflow = u32::try_from(span - 1).map_err(too_large)?;
        let count = u16::try_from(node.elements.len()).map_err(too_large)?;
        let id = self.next_page;
        let mut page = Vec::with_capacity(span * PAGE_BYTES as usize);
        page.extend_from_slice(&header(
            id,
            if level == 0 { KIND_LEAF } else { KIND_BRANCH },
            count,
            overflow,
        ));
        let mut payload = 0;
        for (n, element) in node.elements.iter().enumerate() {
            let offset = ((node.elements.len() - n) * ELEMENT_BYTES + payload) as u32;
            if level == 0 {
                page.extend_from_slice(&(element.child as u32).to_le_bytes());
                page.extend_from_slice(&offset.to_le_bytes());
                page.extend_from_slice(&element.key_bytes.to_le_bytes());
                page.extend_from_slice(&element.value_bytes.to_le_bytes());
            } else {
                page.extend_from_slice(&offset.to_le_bytes());
                page.extend_from_slice(&element.key_bytes.to_le_bytes());
                page.extend_from_slice(&element.child.to_le_bytes());
            }
            payload += (element.key_bytes + element.value_bytes) as usize;
        }
        page.extend_from_slice(&node.payload);
        page.resize(span * PAGE_BYTES as usize, 0);
        self.out.write_all(&page)?;
        node.elements.clear();
        node.payload.clear();
        self.next_page += span as u64;
        Ok(id)
    }
}
