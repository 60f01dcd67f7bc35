//! A file's contents, in copy-on-write pages.

use std::sync::{Arc, LazyLock};

pub(super) const PAGE_BYTES: usize = 4096;
/// The unit that a disk writes atomically.
const SECTOR_BYTES: usize = 512;

pub(super) type Page = Arc<[u8; PAGE_BYTES]>;

/// The shared zero page. Preallocated journal segments consist of it.
static ZEROS: LazyLock<Page> = LazyLock::new(|| Arc::new([0; PAGE_BYTES]));

/// The pages that a write has changed, with their numbers.
pub(super) type Pages = Vec<(usize, Page)>;

/// A file's bytes.
#[derive(Clone, Debug, Default)]
pub(super) struct Content {
    pub(super) bytes: u64,
    /// A missing page is a hole, and reads as zeros.
    pages: Vec<Option<Page>>,
}

fn index(offset: u64) -> usize {
    usize::try_from(offset).expect("a test's files fit into memory")
}

impl Content {
    pub(super) fn page(&self, number: usize) -> Page {
        self.pages.get(number).cloned().flatten().unwrap_or_else(|| Arc::clone(&ZEROS))
    }

    pub(super) fn set_page(&mut self, number: usize, page: Page) {
        if number >= self.pages.len() {
            self.pages.resize(number + 1, None);
        }
        self.pages[number] = Some(page);
    }

    pub(super) fn read(&self, offset: u64, bytes: u32) -> Vec<u8> {
        let end = index(self.bytes.min(offset.saturating_add(bytes.into())));
        let mut at = index(offset);
        let mut read = Vec::with_capacity(end.saturating_sub(at));
        while at < end {
            let within = at % PAGE_BYTES;
            let count = (PAGE_BYTES - within).min(end - at);
            read.extend_from_slice(&self.page(at / PAGE_BYTES)[within..within + count]);
            at += count;
        }
        read
    }

    /// Writes `data` at `offset` in the file, and returns the pages that were touched.
    pub(super) fn write(&mut self, offset: u64, data: &[u8]) -> Pages {
        let mut pages = Pages::new();
        let (mut at, mut rest) = (index(offset), data);
        while !rest.is_empty() {
            let (number, within) = (at / PAGE_BYTES, at % PAGE_BYTES);
            let count = (PAGE_BYTES - within).min(rest.len());
            let mut page = *self.page(number);
            page[within..within + count].copy_from_slice(&rest[..count]);
            let page = if page == **ZEROS { Arc::clone(&ZEROS) } else { Arc::new(page) };
            self.set_page(number, Arc::clone(&page));
            pages.push((number, page));
            (at, rest) = (at + count, &rest[count..]);
        }
        self.bytes = self.bytes.max(offset + data.len() as u64);
        pages
    }

    /// Sets the size. Truncated bytes read as zeros if the file grows again.
    pub(super) fn resize(&mut self, bytes: u64) {
        let (whole, within) = (index(bytes) / PAGE_BYTES, index(bytes) % PAGE_BYTES);
        if within > 0 && self.pages.get(whole).is_some_and(Option::is_some) {
            let mut page = *self.page(whole);
            page[within..].fill(0);
            self.set_page(whole, Arc::new(page));
        }
        self.pages.truncate(whole + usize::from(within > 0));
        self.bytes = bytes;
    }

    /// Simulates a torn write: copies only those sectors of `page` for which `survives` returns true.
    pub(super) fn tear(&mut self, number: usize, page: &Page, mut survives: impl FnMut() -> bool) {
        let mut torn = *self.page(number);
        for at in (0..PAGE_BYTES).step_by(SECTOR_BYTES) {
            if survives() {
                torn[at..at + SECTOR_BYTES].copy_from_slice(&page[at..at + SECTOR_BYTES]);
            }
        }
        self.set_page(number, Arc::new(torn));
    }
}
