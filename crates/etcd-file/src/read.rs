//! Reads bbolt trees in key order.

use std::fs::File;
use std::os::unix::fs::FileExt as _;

use bytes::Bytes;

use crate::error::FileError;
use crate::page::{
    BUCKET_BYTES, BadMeta, ELEMENT_BYTES, FLAG_BUCKET, HEADER_BYTES, KIND_BRANCH, KIND_LEAF, Meta,
    PAGE_BYTES_MAX, PAGE_BYTES_MIN, VERSION, u16_at, u32_at, u64_at,
};

/// The size limit of a page with its overflow pages. A larger one is corrupt: it would hold a value larger
/// than any etcd request.
const SPAN_BYTES_MAX: u64 = 1 << 30;

/// The limit on a tree's depth. Even with two entries per page, a deeper tree would not fit in any file.
const DEPTH_MAX: usize = 48;

/// A bbolt file. Pages are read on demand, so the file must not change while it is open.
#[derive(Debug)]
pub struct Database {
    file: File,
    meta: Meta,
}

/// A raw key and its value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The raw key within its bucket.
    pub key: Bytes,
    /// The value.
    pub value: Bytes,
    /// Whether the value is a nested bucket.
    is_bucket: bool,
}

/// A bbolt bucket: one B+ tree of the file.
#[derive(Clone, Debug)]
pub struct Bucket<'a> {
    database: &'a Database,
    root: Root,
}

#[derive(Clone, Debug)]
enum Root {
    Page(u64),
    /// A small bucket is stored inline, in its parent's page.
    Inline(Bytes),
}

impl Database {
    /// Opens a file that has `length` bytes of pages.
    ///
    /// # Errors
    /// The file is not a bbolt database, or is truncated.
    pub fn open(file: File, length: u64) -> Result<Self, FileError> {
        if length == 0 {
            return Err(FileError::Empty);
        }
        let meta_at = |offset: u64| {
            let mut page = [0; 128];
            let available = length.saturating_sub(offset).min(page.len() as u64) as usize;
            file.read_exact_at(&mut page[..available], offset).map(|()| Meta::decode(&page[..available]))
        };
        let first = meta_at(0)?;
        // The second meta page starts one page into the file. If the first is invalid, the page size is
        // unknown, so try each size until a meta page at that offset states the same size.
        let second = match first {
            Ok(meta) => meta_at(meta.page_bytes.into())?,
            Err(_) => {
                let mut found = Err(BadMeta::Foreign);
                let mut size = PAGE_BYTES_MIN;
                while size <= PAGE_BYTES_MAX && found.is_err() && u64::from(size) < length {
                    found =
                        meta_at(size.into())?.and_then(|m| if m.page_bytes == size { Ok(m) } else { found });
                    size *= 2;
                }
                found
            }
        };
        let meta = match (first, second) {
            (Ok(a), Ok(b)) => {
                if b.transaction > a.transaction {
                    b
                } else {
                    a
                }
            }
            (Ok(meta), Err(_)) | (Err(_), Ok(meta)) => meta,
            (Err(BadMeta::Version(found)), _) => return Err(FileError::Newer { found, known: VERSION }),
            (Err(BadMeta::Damaged), _) => return Err(FileError::damaged(0, "both meta pages are invalid")),
            (Err(BadMeta::Foreign), _) => return Err(FileError::Foreign),
        };
        let expected = meta.pages.saturating_mul(meta.page_bytes.into());
        if length < expected {
            return Err(FileError::Cut { expected, found: length });
        }
        Ok(Self { file, meta })
    }

    /// The tree with the names of all buckets.
    #[must_use]
    pub fn buckets(&self) -> Bucket<'_> {
        Bucket { database: self, root: Root::Page(self.meta.root) }
    }

    /// The bucket of that name, if there is one.
    ///
    /// # Errors
    /// The file is damaged.
    pub fn bucket(&self, name: &str) -> Result<Option<Bucket<'_>>, FileError> {
        for entry in self.buckets().entries() {
            let entry = entry?;
            if entry.key == name.as_bytes() {
                return self.open_bucket(&entry).map(Some);
            }
        }
        Ok(None)
    }

    /// Opens the bucket for an entry of [`buckets`](Self::buckets).
    ///
    /// # Errors
    /// The entry is not a bucket.
    pub fn open_bucket(&self, entry: &Entry) -> Result<Bucket<'_>, FileError> {
        if !entry.is_bucket || entry.value.len() < BUCKET_BYTES {
            return Err(FileError::damaged(self.meta.root, "a bucket has no root"));
        }
        let root = match u64_at(&entry.value, 0) {
            0 => Root::Inline(entry.value.slice(BUCKET_BYTES..)),
            page => Root::Page(page),
        };
        Ok(Bucket { database: self, root })
    }

    fn page(&self, id: u64) -> Result<Page, FileError> {
        if id < 2 || id >= self.meta.pages {
            return Err(FileError::damaged(id, "there is no such page"));
        }
        let size = u64::from(self.meta.page_bytes);
        let mut bytes = vec![0; size as usize];
        self.file.read_exact_at(&mut bytes, id * size)?;
        if u64_at(&bytes, 0) != id {
            return Err(FileError::damaged(id, "its header has another page number"));
        }
        let span = u64::from(u32_at(&bytes, 12)) + 1;
        if span > 1 {
            if span * size > SPAN_BYTES_MAX || id + span > self.meta.pages {
                return Err(FileError::damaged(id, "it has too many overflow pages"));
            }
            bytes.resize((span * size) as usize, 0);
            self.file.read_exact_at(&mut bytes[size as usize..], (id + 1) * size)?;
        }
        Page::new(id, bytes.into())
    }
}

impl<'a> Bucket<'a> {
    /// All entries, in the order of their keys.
    #[must_use]
    pub fn entries(&self) -> Entries<'a> {
        Entries { database: self.database, pending: Some(self.root.clone()), levels: Vec::new(), last: None }
    }

    /// The value of a key.
    ///
    /// # Errors
    /// The file is damaged.
    pub fn get(&self, key: &[u8]) -> Result<Option<Bytes>, FileError> {
        for entry in self.entries() {
            let entry = entry?;
            if entry.key >= key {
                return Ok((entry.key == key).then_some(entry.value));
            }
        }
        Ok(None)
    }

    /// The entry with the highest key.
    ///
    /// # Errors
    /// The file is damaged.
    pub fn last(&self) -> Result<Option<Entry>, FileError> {
        let mut page = self.root.page(self.database)?;
        for _ in 0..DEPTH_MAX {
            let Some(last) = page.count.checked_sub(1) else { return Ok(None) };
            if page.is_leaf {
                return page.entry(last).map(Some);
            }
            page = self.database.page(page.child(last))?;
        }
        Err(FileError::damaged(page.id, "the tree is too deep"))
    }
}

impl Root {
    fn page(&self, database: &Database) -> Result<Page, FileError> {
        match self {
            Self::Page(id) => database.page(*id),
            Self::Inline(bytes) => Page::new(0, bytes.clone()),
        }
    }
}

/// A page in memory, including its overflow pages.
#[derive(Debug)]
struct Page {
    id: u64,
    bytes: Bytes,
    is_leaf: bool,
    count: usize,
}

impl Page {
    fn new(id: u64, bytes: Bytes) -> Result<Self, FileError> {
        let kind = u16_at(&bytes, 8);
        let count = usize::from(u16_at(&bytes, 10));
        if kind != KIND_LEAF && kind != KIND_BRANCH {
            return Err(FileError::damaged(id, "it is neither a leaf nor a branch"));
        }
        if HEADER_BYTES + count * ELEMENT_BYTES > bytes.len() {
            return Err(FileError::damaged(id, "its entry count exceeds its size"));
        }
        let is_leaf = kind == KIND_LEAF;
        if count == 0 && !is_leaf {
            return Err(FileError::damaged(id, "it has no children"));
        }
        Ok(Self { id, bytes, is_leaf, count })
    }

    fn child(&self, n: usize) -> u64 {
        u64_at(&self.bytes, HEADER_BYTES + n * ELEMENT_BYTES + 8)
    }

    fn entry(&self, n: usize) -> Result<Entry, FileError> {
        let element = HEADER_BYTES + n * ELEMENT_BYTES;
        let field = |n: usize| u32_at(&self.bytes, element + 4 * n);
        let key_at = element + field(1) as usize;
        let value_at = key_at + field(2) as usize;
        let end = value_at + field(3) as usize;
        if end > self.bytes.len() {
            return Err(FileError::damaged(self.id, "an entry extends past its end"));
        }
        let (key, value) = (self.bytes.slice(key_at..value_at), self.bytes.slice(value_at..end));
        Ok(Entry { key, value, is_bucket: field(0) & FLAG_BUCKET != 0 })
    }
}

/// An iterator over a bucket's entries.
#[derive(Debug)]
pub struct Entries<'a> {
    database: &'a Database,
    /// The subtree that the iteration descends into next.
    pending: Option<Root>,
    /// The path from the root: each page, with the index of its next element.
    levels: Vec<(Page, usize)>,
    last: Option<Bytes>,
}

impl Entries<'_> {
    fn advance(&mut self) -> Result<Option<Entry>, FileError> {
        loop {
            if let Some(root) = self.pending.take() {
                let page = root.page(self.database)?;
                if self.levels.len() >= DEPTH_MAX {
                    return Err(FileError::damaged(page.id, "the tree is too deep"));
                }
                if page.count == 0 && !self.levels.is_empty() {
                    return Err(FileError::damaged(page.id, "it is empty"));
                }
                self.levels.push((page, 0));
            }
            let Some((page, next)) = self.levels.last_mut() else { return Ok(None) };
            if *next == page.count {
                self.levels.pop();
                continue;
            }
            *next += 1;
            if !page.is_leaf {
                self.pending = Some(Root::Page(page.child(*next - 1)));
                continue;
            }
            let entry = page.entry(*next - 1)?;
            // Keys must ascend. This check also ends the iteration if corrupt pages form a cycle.
            if self.last.as_ref().is_some_and(|last| *last >= entry.key) {
                return Err(FileError::damaged(page.id, "its keys are not in order"));
            }
            self.last = Some(entry.key.clone());
            return Ok(Some(entry));
        }
    }
}

impl Iterator for Entries<'_> {
    type Item = Result<Entry, FileError>;

    fn next(&mut self) -> Option<Self::Item> {
        let next = self.advance();
        if next.is_err() {
            // End the iteration, because nothing after a corrupt page can be trusted.
            self.levels.clear();
            self.pending = None;
        }
        next.transpose()
    }
}
