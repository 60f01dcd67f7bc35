//! Segment files, and the cache of the pages in them.
//!
//! A segment is a sequence of stored pages. One checkpoint writes it, and nothing changes it afterwards. A stored page
//! is one byte, [`PLAIN`] or [`LZ4`], followed by the page or by its length (4 bytes, little-endian) and an LZ4 block. Its
//! label (`label.rs`) precedes it.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Write as _};
use std::num::NonZeroU64;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use pontoon_platform::fs::{self, File};
use quick_cache::Weighter;
use quick_cache::sync::Cache;
use tokio::sync::Notify;

use super::label::{self, LABEL_BYTES, LABELED_BYTES_MIN};
use super::page::{Address, Page};
use super::table::Table;
use super::{direct, no_wait};
use crate::error::StoreError;

/// The subdirectory with the segment files.
pub(super) const DIRECTORY: &str = "segments";

pub(super) const PLAIN: u8 = 0;
pub(super) const LZ4: u8 = 1;

/// The unit in which a device loses data.
pub(super) const BLOCK_BYTES: usize = 4096;

/// A segment file is closed when it reaches this size. It is the unit in which space is returned to the file
/// system.
const SEGMENT_BYTES: u64 = 8 << 20;

/// A checkpoint writes its pages to disk in writes of this size. One large write at the end would delay the
/// syncs of the Raft log.
const WRITE_BYTES: usize = 256 << 10;

/// The space usage of one segment file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Usage {
    pub(super) len: u64,
    /// The bytes of the segment that the checkpoint still refers to. The rest is garbage.
    pub(super) live: u64,
}

impl Usage {
    pub(super) fn garbage(self) -> u64 {
        self.len - self.live
    }
}

/// Keeps a segment file from being deleted: it is deleted only after the last snapshot has dropped its pin.
#[derive(Debug, Default)]
pub(super) struct Pin;

/// The pins with which one database snapshot keeps its segment files from being deleted, by segment number.
pub(super) type Pins = BTreeMap<u64, Arc<Pin>>;

type ReadExactAt<'a> = dyn Fn(&File, &mut [u8], u64) -> io::Result<()> + 'a;

#[derive(Clone)]
struct ByMemory;

impl Weighter<(u64, u32), Arc<Page>> for ByMemory {
    fn weight(&self, _: &(u64, u32), page: &Arc<Page>) -> u64 {
        page.memory_bytes()
    }
}

/// Whether a page that is read from disk enters the cache.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Caching {
    Fill,
    /// Do not cache the page. Used for scans of values, which would evict everything else.
    Bypass,
}

/// The cause of an error that concerns a damaged page.
#[derive(Debug, thiserror::Error)]
#[error("{what}")]
struct PageError {
    what: String,
    /// The page, if it is still in its tree.
    attached: Option<Address>,
}

impl From<PageError> for StoreError {
    fn from(error: PageError) -> Self {
        io::Error::new(io::ErrorKind::InvalidData, error).into()
    }
}

/// Returns the page whose failed read caused `error`. `None` for the error of a hole.
pub(super) fn failed_page(error: &StoreError) -> Option<Address> {
    error.cause::<PageError>()?.attached
}

/// Whether `error` is about a damaged page, which the database has noted already.
pub fn is_page_error(error: &StoreError) -> bool {
    error.cause::<PageError>().is_some()
}

/// The segments that need a survey.
#[derive(Default)]
struct Suspects {
    failed: BTreeSet<u64>,
    /// The segments whose files are missing. Their pages may still be readable through an open descriptor.
    unlinked: BTreeSet<u64>,
}

/// Reads pages from the segment files of one database.
pub(super) struct Segments {
    dir: PathBuf,
    /// The page cache, keyed by segment and offset. Segment numbers are never reused.
    pages: Cache<(u64, u32), Arc<Page>, ByMemory>,
    files: Cache<u64, Arc<File>>,
    next_number: AtomicU64,
    suspects: Mutex<Suspects>,
    /// Notified when a segment becomes a suspect, and when a page is isolated.
    pub(super) damage_found: Notify,
    /// Bytes read from and written to segment files since the database was opened.
    pub(super) read_bytes: AtomicU64,
    pub(super) written_bytes: AtomicU64,
}

impl Segments {
    pub(super) fn new(database: &Path, cache_bytes: u64, files_max: usize, next_number: u64) -> Self {
        let pages = usize::try_from(cache_bytes >> 14).unwrap_or(usize::MAX).clamp(64, 1 << 20);
        Self {
            dir: database.join(DIRECTORY),
            pages: Cache::with_weighter(pages, cache_bytes.max(1), ByMemory),
            files: Cache::new(files_max.max(4)),
            next_number: AtomicU64::new(next_number),
            suspects: Mutex::default(),
            damage_found: Notify::new(),
            read_bytes: AtomicU64::default(),
            written_bytes: AtomicU64::default(),
        }
    }

    pub(super) fn dir(&self) -> &Path {
        &self.dir
    }

    pub(super) fn path(&self, segment: u64) -> PathBuf {
        self.dir.join(format!("{segment:08}.seg"))
    }

    /// The number of the segment with this file name.
    pub(super) fn number(name: &std::ffi::OsStr) -> Option<u64> {
        name.to_str()?.strip_suffix(".seg")?.parse().ok()
    }

    /// The number that the next new segment gets.
    pub(super) fn next_number(&self) -> u64 {
        self.next_number.load(Ordering::Relaxed)
    }

    pub(super) fn cached_bytes(&self) -> u64 {
        self.pages.weight()
    }

    pub(super) fn resize_cache(&self, bytes: u64) {
        self.pages.set_capacity(bytes);
    }

    pub(super) fn page(&self, address: Address, caching: Caching) -> Result<Arc<Page>, StoreError> {
        let key = (address.segment, address.offset);
        if let Some(page) = self.pages.get(&key) {
            return Ok(page);
        }
        let page = self.load(address)?;
        if caching == Caching::Fill {
            self.pages.insert(key, Arc::clone(&page));
        }
        Ok(page)
    }

    /// Returns a page that a commit is about to modify, and evicts it from the page cache.
    pub(super) fn take(&self, address: Address) -> Result<Arc<Page>, StoreError> {
        self.evict(address).map_or_else(|| self.load(address), Ok)
    }

    pub(super) fn cached(&self, address: Address) -> Option<Arc<Page>> {
        self.pages.peek(&(address.segment, address.offset))
    }

    /// Reads a page that a tree refers to. If the page is damaged, its segment becomes a suspect.
    fn load(&self, address: Address) -> Result<Arc<Page>, StoreError> {
        match self.read(address) {
            Err(error) if error.is_damage() => {
                self.suspect(address.segment);
                self.read_corrected(address).ok_or(error)
            }
            read => read,
        }
    }

    fn suspects(&self) -> MutexGuard<'_, Suspects> {
        self.suspects.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn suspect(&self, segment: u64) {
        self.suspects().failed.insert(segment);
        self.damage_found.notify_one();
    }

    pub(super) fn has_suspects(&self) -> bool {
        !self.suspects().failed.is_empty()
    }

    pub(super) fn take_suspects(&self) -> BTreeSet<u64> {
        std::mem::take(&mut self.suspects().failed)
    }

    /// Returns suspects whose survey has failed, so that the next one includes them.
    pub(super) fn keep_suspects(&self, segments: &BTreeSet<u64>) {
        self.suspects().failed.extend(segments);
    }

    /// Makes a segment a suspect if its file is missing. Otherwise the next read opens the file again, in case it was
    /// replaced.
    pub(super) fn check_link(&self, segment: u64) {
        if fs::exists(self.path(segment)).is_ok_and(|exists| !exists) {
            self.suspects().unlinked.insert(segment);
            self.suspect(segment);
        } else {
            self.reopen(segment);
        }
    }

    pub(super) fn is_unlinked(&self, segment: u64) -> bool {
        self.suspects().unlinked.contains(&segment)
    }

    /// The error for a key in the hole of the page at `address`.
    pub(super) fn hole_error(&self, address: Address) -> StoreError {
        let path = self.path(address.segment);
        let what = format!("the page at offset {} of {} is damaged", address.offset, path.display());
        PageError { what, attached: None }.into()
    }

    pub(super) fn evict(&self, address: Address) -> Option<Arc<Page>> {
        self.pages.remove(&(address.segment, address.offset)).map(|(_, page)| page)
    }

    /// Reads and verifies a page, without the page cache of the database.
    pub(super) fn read(&self, address: Address) -> Result<Arc<Page>, StoreError> {
        self.read_with(address, &no_wait::read_exact_at)
    }

    /// Like [`read`](Self::read), but also bypasses the kernel's cache, where the file system allows that.
    pub(super) fn read_from_device(&self, address: Address) -> Result<Arc<Page>, StoreError> {
        self.read_with(address, &|file, buffer, offset| {
            let direct = fs::as_real(file)
                .and_then(|_| direct::read_exact_at(&self.path(address.segment), buffer, offset));
            direct.unwrap_or_else(|| no_wait::read_exact_at(file, buffer, offset))
        })
    }

    /// Reads a damaged page, if its damage is one flipped bit.
    pub(super) fn read_corrected(&self, address: Address) -> Option<Arc<Page>> {
        no_wait::check_may_wait().ok()?;
        let (path, start) = (self.path(address.segment), address.offset.saturating_sub(LABEL_BYTES as u32));
        // The file's length bounds the allocation.
        fs::metadata(&path).ok().filter(|file| file.len() >= u64::from(address.len))?;
        let before = (address.offset - start) as usize;
        let mut bytes = vec![0; before + address.len as usize];
        no_wait::read_exact_at(&File::open(path).ok()?, &mut bytes, start.into()).ok()?;
        let stored = bytes.split_off(before);
        decode(label::corrected(&bytes, stored, address.crc)?, address)
    }

    fn read_with(&self, address: Address, read_exact_at: &ReadExactAt<'_>) -> Result<Arc<Page>, StoreError> {
        let Address { segment, offset, len, .. } = address;
        let open =
            || self.files.get_or_insert_with(&segment, || File::open(self.path(segment)).map(Arc::new));
        let file =
            self.files.get(&segment).map_or_else(|| no_wait::check_may_wait().and_then(|()| open()), Ok);
        // Only a page with a huge value is larger than a segment, so check such a length before allocating it.
        let is_past_end = || fs::metadata(self.path(segment)).is_ok_and(|file| file.len() < u64::from(len));
        if u64::from(len) > SEGMENT_BYTES {
            no_wait::check_may_wait()?;
            if is_past_end() {
                return Err(StoreError::at(&self.path(segment), &io::ErrorKind::UnexpectedEof.into()));
            }
        }
        let mut stored = vec![0; len as usize];
        let damaged = |how: &dyn std::fmt::Display| {
            let what =
                format!("the page at offset {offset} of {} is damaged: {how}", self.path(segment).display());
            StoreError::from(PageError { what, attached: Some(address) })
        };
        if let Err(cause) = file.and_then(|file| read_exact_at(&file, &mut stored, offset.into())) {
            let error = StoreError::at(&self.path(segment), &cause);
            return Err(if error.is_damage() { damaged(&cause) } else { error });
        }
        self.read_bytes.fetch_add(len.into(), Ordering::Relaxed);
        decode(stored, address).ok_or_else(|| damaged(&"it fails its checksum"))
    }

    /// Closes a segment's file, so that the next read sees a file that has replaced it.
    pub(super) fn reopen(&self, segment: u64) {
        self.files.remove(&segment);
    }

    pub(super) fn delete(&self, segment: u64) -> io::Result<()> {
        self.files.remove(&segment);
        self.suspects().unlinked.remove(&segment);
        match fs::remove_file(self.path(segment)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }
}

/// Verifies and decodes the stored page at `address`.
fn decode(stored: Vec<u8>, address: Address) -> Option<Arc<Page>> {
    let page = match stored.first() {
        _ if crc32c::crc32c(&stored) != address.crc => None,
        Some(&PLAIN) => Page::decode(&Bytes::from(stored), 1),
        Some(&LZ4) => Page::decompress(&stored[1..]),
        _ => None,
    };
    page.filter(|page| page.follows_its_children(address)).map(Arc::new)
}

/// Reads a file, with garbage for the blocks that the device cannot read.
pub(super) fn read_around_damage(path: &Path) -> Result<Bytes, StoreError> {
    let at_path = |error| StoreError::at(path, &error);
    let file = File::open(path).map_err(at_path)?;
    let mut bytes = vec![0; fs::metadata(path).map_err(at_path)?.len() as usize];
    let read_at = |offset, out: &mut [u8]| no_wait::read_exact_at(&file, out, offset);
    pontoon_platform::internal::disk::read_around_damage(&mut bytes, read_at).map_err(at_path)?;
    Ok(bytes.into())
}

/// Writes the new segments of one checkpoint.
pub(super) struct SegmentWriter<'a> {
    segments: &'a Segments,
    open: Option<File>,
    /// The number and usage of each segment file that the checkpoint has created so far. Only the last one
    /// may still be open.
    pub(super) created: Vec<(u64, Usage)>,
    /// The bytes appended to the open segment that have not been written to its file yet.
    buffer: Vec<u8>,
    compressed: Vec<u8>,
}

impl<'a> SegmentWriter<'a> {
    pub(super) fn new(segments: &'a Segments) -> Self {
        Self { segments, open: None, created: Vec::new(), buffer: Vec::new(), compressed: Vec::new() }
    }

    /// Appends an encoded page of `table`. Stores it compressed if that saves a quarter.
    pub(super) fn append(&mut self, page: &[u8], table: Table) -> io::Result<Address> {
        if self.open.is_none() {
            let segment = self.segments.next_number.fetch_add(1, Ordering::Relaxed);
            self.created.push((segment, Usage { len: 0, live: 0 }));
            self.open = Some(File::create_new(self.segments.path(segment))?);
        }
        let start = self.buffer.len();
        self.buffer.extend_from_slice(&[0; LABEL_BYTES]);
        if let Some(len) = self.compress(page) {
            self.buffer.push(LZ4);
            self.buffer.extend_from_slice(&(page.len() as u32).to_le_bytes());
            self.buffer.extend_from_slice(&self.compressed[..len]);
        } else {
            self.buffer.push(PLAIN);
            self.buffer.extend_from_slice(page);
        }
        let (before, stored) = self.buffer[start..].split_at_mut(LABEL_BYTES);
        let (len, crc) = (stored.len() as u32, crc32c::crc32c(stored));
        if stored.len() >= LABELED_BYTES_MIN {
            before.copy_from_slice(&label::label(table, stored));
        } else {
            self.buffer.drain(start..start + LABEL_BYTES);
        }
        let (segment, usage) = self.created.last_mut().expect("a segment is open");
        usage.len += (self.buffer.len() - start) as u64;
        usage.live += u64::from(len);
        let address = Address { segment: *segment, offset: (usage.len - u64::from(len)) as u32, len, crc };
        if usage.len >= SEGMENT_BYTES {
            self.close()?;
        } else if self.buffer.len() >= WRITE_BYTES {
            self.flush()?;
        }
        Ok(address)
    }

    fn compress(&mut self, page: &[u8]) -> Option<usize> {
        let room = lz4_flex::block::get_maximum_output_size(page.len());
        if self.compressed.len() < room {
            self.compressed.resize(room, 0);
        }
        lz4_flex::block::compress_into(page, &mut self.compressed)
            .ok()
            .filter(|len| *len <= page.len() / 4 * 3)
    }

    fn flush(&mut self) -> io::Result<()> {
        if let (Some(file), Some((_, usage))) = (&mut self.open, self.created.last()) {
            file.write_all(&self.buffer)?;
            let len = self.buffer.len() as u64;
            if let Some((file, len)) = fs::as_real(file).zip(NonZeroU64::new(len)) {
                pontoon_platform::internal::start_writeback(file, usage.len - len.get(), len);
            }
            self.segments.written_bytes.fetch_add(len, Ordering::Relaxed);
            self.buffer.clear();
        }
        Ok(())
    }

    /// Syncs and closes the open segment file. The next appended page starts a new one.
    pub(super) fn close(&mut self) -> io::Result<()> {
        self.flush()?;
        self.open.take().map_or(Ok(()), |file| file.sync_data())
    }
}
