//! An in-memory disk that simulates power failures and injects faults.
//!
//! It can record a trace of every write, sync and rename. [`MemoryDisk::after_power_cut`] builds a disk state
//! that a power failure at any point of the trace could leave: all synced data, plus an arbitrary subset of
//! the unsynced sectors, regardless of write order.

use std::collections::{BTreeMap, HashMap};
use std::io;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};

use rand_xoshiro::SplitMix64;
use rand_xoshiro::rand_core::{Rng as _, SeedableRng as _};

use crate::disk::{Disk, DiskFile};

/// The unit of atomic writes, in bytes.
const SECTOR: usize = 512;

type FileId = u64;

/// One operation in the recorded trace of a simulated disk.
#[derive(Clone, Debug)]
enum Op {
    Create { name: String, file: FileId },
    Write { file: FileId, offset: u64, bytes: Vec<u8> },
    SetLen { file: FileId, len: u64 },
    Sync { file: FileId },
    FailedSync { file: FileId },
    Rename { from: String, to: String },
    Remove { name: String },
    SyncNames,
    Mark(u64),
}

#[derive(Clone, Debug, Default)]
struct Contents {
    names: BTreeMap<String, FileId>,
    files: HashMap<FileId, Vec<u8>>,
}

impl Contents {
    fn rename(&mut self, op: &Op) {
        match op {
            Op::Create { name, file } => {
                self.names.insert(name.clone(), *file);
            }
            Op::Rename { from, to } => {
                if let Some(file) = self.names.remove(from) {
                    self.names.insert(to.clone(), file);
                }
            }
            Op::Remove { name } => {
                self.names.remove(name);
            }
            _ => {}
        }
    }

    fn write(&mut self, file: FileId, offset: u64, bytes: &[u8]) {
        let own = self.files.entry(file).or_default();
        let end = offset as usize + bytes.len();
        if own.len() < end {
            own.resize(end, 0);
        }
        own[offset as usize..end].copy_from_slice(bytes);
    }

    fn set_len(&mut self, file: FileId, len: u64) {
        self.files.entry(file).or_default().resize(len as usize, 0);
    }
}

#[derive(Debug, Default)]
struct Faults {
    writes_until_failure: Option<u64>,
    syncs_until_failure: Option<u64>,
    capacity: Option<u64>,
    unsynced: Vec<String>,
    /// Syncs block for files whose names have this prefix.
    hung: Option<String>,
    /// Maximum bytes accepted per write call, to simulate short writes.
    write_bytes_max: Option<usize>,
}

/// Undo records for writes: each is an offset and the bytes that were overwritten there.
type UndoLog = Vec<(usize, Vec<u8>)>;

/// The writes to a file that are only in the simulated page cache.
#[derive(Debug, Default)]
struct InMemory {
    /// Writes that the next sync will make durable.
    dirty: UndoLog,
    /// Writes whose sync failed. They are marked clean but never reached the disk.
    lost: UndoLog,
}

#[derive(Debug, Default)]
struct Inner {
    start: Contents,
    now: Contents,
    record: Option<Vec<Op>>,
    next_file: FileId,
    faults: Faults,
    in_memory: HashMap<FileId, InMemory>,
}

#[derive(Debug, Default)]
struct Shared {
    inner: Mutex<Inner>,
    unhung: Condvar,
}

/// An in-memory directory. Clones share the same contents.
#[derive(Clone, Debug, Default)]
pub struct MemoryDisk {
    shared: Arc<Shared>,
}

/// A generator whose sequence depends only on its seed.
#[derive(Clone, Debug)]
struct Random(SplitMix64);

impl Random {
    fn next(&mut self) -> u64 {
        self.0.next_u64()
    }
    fn below(&mut self, n: u64) -> u64 {
        self.next() % n.max(1)
    }
}

impl MemoryDisk {
    /// Creates an empty disk that does not record its operations.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Creates an empty disk that records a trace of its operations.
    #[must_use]
    pub fn recording() -> Self {
        let disk = Self::default();
        disk.lock().record = Some(Vec::new());
        disk
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.shared.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Starts a new trace of disk operations, for simulating power failures. The current contents count as
    /// durable.
    pub fn record(&self) {
        let mut inner = self.lock();
        inner.start = inner.now.clone();
        inner.record = Some(Vec::new());
    }

    /// Adds the marker `n` to the trace, to record an external event such as an acknowledgement.
    pub fn mark(&self, n: u64) {
        self.lock().note(|| Op::Mark(n));
    }

    /// Returns the number of disk operations recorded so far.
    #[must_use]
    pub fn recorded(&self) -> usize {
        self.lock().record.as_ref().map_or(0, Vec::len)
    }

    /// Simulates a power failure after the first `at` operations of the trace. Returns the resulting disk and
    /// the largest marker among those operations. `seed` decides which unsynced sectors and directory changes
    /// survive.
    #[must_use]
    pub fn after_power_cut(&self, at: usize, seed: u64) -> (Self, Option<u64>) {
        let inner = self.lock();
        let record = inner.record.as_deref().unwrap_or_default();
        let mut random = Random(SplitMix64::seed_from_u64(seed));
        let mut durable = inner.start.clone();
        let mut unsynced: BTreeMap<FileId, Vec<&Op>> = BTreeMap::new();
        let mut unsynced_names: Vec<&Op> = Vec::new();
        let mut mark = None;
        for op in &record[..at.min(record.len())] {
            match op {
                Op::Write { file, .. } | Op::SetLen { file, .. } => {
                    unsynced.entry(*file).or_default().push(op);
                }
                Op::Sync { file } => {
                    for op in unsynced.remove(file).unwrap_or_default() {
                        match op {
                            Op::Write { offset, bytes, .. } => durable.write(*file, *offset, bytes),
                            Op::SetLen { len, .. } => durable.set_len(*file, *len),
                            _ => {}
                        }
                    }
                }
                // A failed sync drops the dirty data, as on Linux: no later sync writes it.
                Op::FailedSync { file } => drop(unsynced.remove(file)),
                Op::Create { .. } | Op::Rename { .. } | Op::Remove { .. } => unsynced_names.push(op),
                Op::SyncNames => unsynced_names.drain(..).for_each(|op| durable.rename(op)),
                Op::Mark(n) => mark = mark.max(Some(*n)),
            }
        }
        // File systems preserve the order of directory changes, but any subset of data sectors may have
        // reached the disk.
        let names = random.below(unsynced_names.len() as u64 + 1) as usize;
        unsynced_names[..names].iter().for_each(|op| durable.rename(op));
        let chance = random.below(5);
        for (file, writes) in unsynced {
            for op in writes {
                if let Op::SetLen { len, .. } = op
                    && random.below(4) < chance
                {
                    durable.set_len(file, *len);
                }
                let Op::Write { offset, bytes, .. } = op else { continue };
                let mut from = 0;
                while from < bytes.len() {
                    let at = *offset as usize + from;
                    let to = (from + SECTOR - at % SECTOR).min(bytes.len());
                    if random.below(4) < chance {
                        durable.write(file, at as u64, &bytes[from..to]);
                    }
                    from = to;
                }
            }
        }
        (Self::with(durable, inner.next_file), mark)
    }

    /// Returns a copy of the current contents, without trace or faults. Unsynced data is durable in the copy.
    #[must_use]
    pub fn copy(&self) -> Self {
        let inner = self.lock();
        Self::with(inner.now.clone(), inner.next_file)
    }

    fn with(contents: Contents, next_file: FileId) -> Self {
        let inner = Inner { start: contents.clone(), now: contents, next_file, ..Inner::default() };
        Self { shared: Arc::new(Shared { inner: Mutex::new(inner), unhung: Condvar::new() }) }
    }

    /// Returns the contents of a file.
    #[must_use]
    pub fn read(&self, name: &str) -> Option<Vec<u8>> {
        let inner = self.lock();
        inner.now.names.get(name).and_then(|file| inner.now.files.get(file)).cloned()
    }

    /// Adds a durable file, as if it had existed before the trace started.
    pub fn put(&self, name: &str, bytes: Vec<u8>) {
        let mut inner = self.lock();
        inner.next_file += 1;
        let file = inner.next_file;
        let inner = &mut *inner;
        for contents in [&mut inner.start, &mut inner.now] {
            contents.names.insert(name.to_owned(), file);
            contents.files.insert(file, bytes.clone());
        }
    }

    /// Corrupts a file by applying `change` to its bytes. The change is not recorded in the trace.
    pub fn damage(&self, name: &str, change: impl FnOnce(&mut Vec<u8>)) {
        let mut inner = self.lock();
        if let Some(file) = inner.now.names.get(name).copied() {
            change(inner.now.files.entry(file).or_default());
        }
    }

    /// Lets `n` more writes succeed. Every later write stores half of its bytes and fails.
    pub fn fail_writes_after(&self, n: u64) {
        self.lock().faults.writes_until_failure = Some(n);
    }

    /// Lets `n` more syncs succeed and fails all later ones. As on Linux, the data of a failed sync stays
    /// readable in the page cache and is marked clean; only [`DiskFile::read_from_disk`] reveals that the
    /// disk lacks it.
    pub fn fail_syncs_after(&self, n: u64) {
        self.lock().faults.syncs_until_failure = Some(n);
    }

    /// Simulates short writes: each write call accepts at most `bytes`, and the caller must write the rest.
    pub fn set_write_bytes_max(&self, bytes: Option<usize>) {
        self.lock().faults.write_bytes_max = bytes;
    }

    /// Limits the total size of all files to `bytes`.
    pub fn set_capacity(&self, bytes: Option<u64>) {
        self.lock().faults.capacity = bytes;
    }

    /// Makes syncs of files whose names start with `prefix` succeed without effect. Simulates a disk that
    /// ignores flushes, or a missing sync in the program.
    pub fn ignore_syncs_of(&self, prefix: &str) {
        self.lock().faults.unsynced.push(prefix.to_owned());
    }

    /// Blocks all file syncs while `hung` is set.
    pub fn hang(&self, hung: bool) {
        self.hang_syncs_of(hung.then_some(""));
    }

    /// Blocks syncs of files whose names start with `prefix`. `None` unblocks them.
    pub fn hang_syncs_of(&self, prefix: Option<&str>) {
        self.lock().faults.hung = prefix.map(str::to_owned);
        self.shared.unhung.notify_all();
    }
}

impl Inner {
    fn note(&mut self, op: impl FnOnce() -> Op) {
        if let Some(record) = &mut self.record {
            record.push(op());
        }
    }

    fn change_names(&mut self, op: Op) {
        self.now.rename(&op);
        self.note(|| op);
    }

    /// Saves the bytes that a write is about to overwrite, so that the write can be undone if its sync fails.
    fn cover(&mut self, file: FileId, offset: usize, len: usize) {
        let bytes = self.now.files.get(&file).map_or(&[][..], Vec::as_slice);
        let mut covered = bytes.get(offset..(offset + len).min(bytes.len())).unwrap_or_default().to_vec();
        covered.resize(len, 0);
        let in_memory = self.in_memory.entry(file).or_default();
        // Data that a failed sync dropped becomes dirty when it is written again, so the next sync persists
        // it.
        in_memory.lost.retain(|(at, bytes)| *at < offset || at + bytes.len() > offset + len);
        in_memory.dirty.push((offset, covered));
    }

    fn used(&self) -> u64 {
        self.now.names.values().filter_map(|f| self.now.files.get(f)).map(|bytes| bytes.len() as u64).sum()
    }
}

fn failure() -> io::Error {
    io::Error::other("injected I/O error")
}

/// Decrements `count`. Returns `true` on every call made after it has reached zero.
fn is_due(count: &mut Option<u64>) -> bool {
    match count {
        None => false,
        Some(0) => true,
        Some(n) => {
            *n -= 1;
            false
        }
    }
}

impl Disk for MemoryDisk {
    fn open(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        match self.lock().now.names.get(name) {
            Some(file) => Ok(Arc::new(MemoryFile { disk: self.clone(), file: *file, name: name.to_owned() })),
            None => Err(io::Error::new(io::ErrorKind::NotFound, format!("no file {name}"))),
        }
    }

    fn create(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        let mut inner = self.lock();
        inner.next_file += 1;
        let file = inner.next_file;
        inner.now.files.insert(file, Vec::new());
        inner.change_names(Op::Create { name: name.to_owned(), file });
        Ok(Arc::new(MemoryFile { disk: self.clone(), file, name: name.to_owned() }))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.lock().change_names(Op::Rename { from: from.to_owned(), to: to.to_owned() });
        Ok(())
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.lock().change_names(Op::Remove { name: name.to_owned() });
        Ok(())
    }

    fn list(&self) -> io::Result<Vec<String>> {
        Ok(self.lock().now.names.keys().cloned().collect())
    }

    fn sync_names(&self) -> io::Result<()> {
        let mut inner = self.lock();
        if is_due(&mut inner.faults.syncs_until_failure) {
            return Err(failure());
        }
        inner.note(|| Op::SyncNames);
        Ok(())
    }

    fn free_bytes(&self) -> io::Result<u64> {
        let inner = self.lock();
        Ok(inner.faults.capacity.map_or(u64::MAX / 4, |capacity| capacity.saturating_sub(inner.used())))
    }

    fn place(&self) -> String {
        "memory".to_owned()
    }
}

#[derive(Debug)]
struct MemoryFile {
    disk: MemoryDisk,
    file: FileId,
    name: String,
}

impl DiskFile for MemoryFile {
    fn read_at(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        let inner = self.disk.lock();
        let bytes = inner.now.files.get(&self.file).map_or(&[][..], Vec::as_slice);
        let part = bytes.get(offset as usize..).and_then(|rest| rest.get(..out.len()));
        out.copy_from_slice(part.ok_or_else(|| io::Error::from(io::ErrorKind::UnexpectedEof))?);
        Ok(())
    }

    fn write_some_at(&self, offset: u64, bytes: &[u8]) -> io::Result<usize> {
        let mut inner = self.disk.lock();
        let bytes = &bytes[..bytes.len().min(inner.faults.write_bytes_max.unwrap_or(usize::MAX))];
        let failed = is_due(&mut inner.faults.writes_until_failure);
        let bytes = if failed { &bytes[..bytes.len() / 2] } else { bytes };
        let len = inner.now.files.get(&self.file).map_or(0, Vec::len) as u64;
        let growth = (offset + bytes.len() as u64).saturating_sub(len);
        if inner.faults.capacity.is_some_and(|capacity| inner.used() + growth > capacity) && growth > 0 {
            return Err(io::Error::new(io::ErrorKind::StorageFull, "injected: no space left"));
        }
        inner.cover(self.file, offset as usize, bytes.len());
        inner.now.write(self.file, offset, bytes);
        inner.note(|| Op::Write { file: self.file, offset, bytes: bytes.to_vec() });
        if failed { Err(failure()) } else { Ok(bytes.len()) }
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        let mut inner = self.disk.lock();
        let growth = len.saturating_sub(inner.now.files.get(&self.file).map_or(0, Vec::len) as u64);
        if inner.faults.capacity.is_some_and(|capacity| inner.used() + growth > capacity) && growth > 0 {
            return Err(io::Error::new(io::ErrorKind::StorageFull, "injected: no space left"));
        }
        let InMemory { dirty, lost } = inner.in_memory.entry(self.file).or_default();
        for undo in [dirty, lost] {
            undo.retain_mut(|(offset, covered)| {
                covered.truncate((len as usize).saturating_sub(*offset));
                !covered.is_empty()
            });
        }
        inner.now.set_len(self.file, len);
        inner.note(|| Op::SetLen { file: self.file, len });
        Ok(())
    }

    fn sync(&self) -> io::Result<()> {
        let mut inner = self.disk.lock();
        while inner.faults.hung.as_ref().is_some_and(|prefix| self.name.starts_with(prefix)) {
            inner = self.disk.shared.unhung.wait(inner).unwrap_or_else(PoisonError::into_inner);
        }
        let in_memory = inner.in_memory.entry(self.file).or_default();
        let mut dirty = std::mem::take(&mut in_memory.dirty);
        if is_due(&mut inner.faults.syncs_until_failure) {
            inner.in_memory.entry(self.file).or_default().lost.append(&mut dirty);
            inner.note(|| Op::FailedSync { file: self.file });
            return Err(failure());
        }
        if !inner.faults.unsynced.iter().any(|prefix| self.name.starts_with(prefix)) {
            inner.note(|| Op::Sync { file: self.file });
        }
        Ok(())
    }

    fn read_from_disk(&self) -> io::Result<()> {
        self.sync()?;
        let mut inner = self.disk.lock();
        let lost = inner.in_memory.remove(&self.file).unwrap_or_default().lost;
        let bytes = inner.now.files.entry(self.file).or_default();
        for (offset, covered) in lost.into_iter().rev() {
            bytes[offset..offset + covered.len()].copy_from_slice(&covered);
        }
        Ok(())
    }

    fn len(&self) -> io::Result<u64> {
        Ok(self.disk.lock().now.files.get(&self.file).map_or(0, Vec::len) as u64)
    }
}
