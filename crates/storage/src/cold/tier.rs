//! The cold tier (the sled database) of an open store, with the digest of its contents. Each rewrite to
//! reclaim space creates a separate database, called a *generation*.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, PoisonError, RwLock};

use pontoon_platform::internal::disk::read_around_damage;
use pontoon_platform::sync::Mutex;

use crate::cold::closed::Closed;
use crate::cold::contents::Contents;
use crate::cold::fingerprint::{Fingerprint, Hasher, Open};
use crate::cold::plain::{self, PlainCold};
use crate::cold::sled::{self, SledCold};
use crate::cold::{self, Changes, Cold};
use crate::disk::Disk;

/// Directory name of the first sled database. Each rewrite creates a new database (a generation), whose name
/// has its number appended.
const SLED_DIR: &str = "cold";

/// The location of the sled databases, one per generation (rewrite). The `MARKER` file names the current one;
/// any other is either being written or left over.
#[derive(Clone, Debug)]
pub(crate) struct ColdLocation {
    disk: Arc<dyn Disk>,
    cache_bytes: u64,
}

impl ColdLocation {
    pub(crate) fn new(disk: Arc<dyn Disk>, cache_bytes: u64) -> Self {
        Self { disk, cache_bytes }
    }

    fn base(&self) -> &'static str {
        if self.disk.directory().is_some() { SLED_DIR } else { plain::FILE }
    }

    fn file_name(&self, generation: u64) -> String {
        match generation {
            0 => self.base().to_owned(),
            n => format!("{}-{n:08x}", self.base()),
        }
    }

    fn path(&self, generation: u64) -> Option<PathBuf> {
        Some(self.disk.directory()?.join(self.file_name(generation)))
    }

    /// Returns the name of the database with this generation number, for use in messages.
    pub(crate) fn name(&self, generation: u64) -> String {
        let name = self.file_name(generation);
        if self.disk.directory().is_some() { format!("{}/{name}", self.disk.place()) } else { name }
    }

    /// Returns whether the sled database with this generation number (its rewrite count) exists.
    pub(crate) fn has(&self, generation: u64) -> io::Result<bool> {
        match self.path(generation) {
            Some(dir) => Ok(dir.join("db").exists()),
            None => Ok(self.disk.list()?.contains(&self.file_name(generation))),
        }
    }

    /// Lists the generation numbers (rewrite counts) of the sled databases on disk, including incomplete
    /// ones.
    pub(crate) fn generations(&self) -> io::Result<Vec<u64>> {
        let names = match self.disk.directory() {
            Some(dir) => fs::read_dir(dir)?
                .map(|entry| Ok(entry?.file_name().into_string().unwrap_or_default()))
                .collect::<io::Result<Vec<_>>>()?,
            None => self.disk.list()?,
        };
        let number = |name: &String| {
            let rest = name.strip_prefix(self.base())?;
            let n =
                if rest.is_empty() { 0 } else { u64::from_str_radix(rest.strip_prefix('-')?, 16).ok()? };
            // Match only names that `file_name` produces: `cold-bad` could be an operator's copy and must be
            // left alone.
            (self.file_name(n) == *name).then_some(n)
        };
        Ok(names.iter().filter_map(number).collect())
    }

    /// Evicts the files of the database with this generation number from the page cache; see
    /// [`DiskFile::read_from_disk`]. The database must not be open.
    ///
    /// [`DiskFile::read_from_disk`]: crate::disk::DiskFile::read_from_disk
    pub(crate) fn read_from_disk(&self, generation: u64) -> io::Result<()> {
        if !self.has(generation)? {
            return Ok(());
        }
        let name = self.file_name(generation);
        if self.disk.directory().is_some() {
            sled::read_from_disk(&*self.disk.subdirectory(&name)?)
        } else {
            self.disk.open(&name)?.read_from_disk()
        }
    }

    /// Starts to compute the fingerprint of the database with this generation number, which must exist.
    pub(crate) fn hasher(&self, generation: u64, open: Open) -> io::Result<Hasher> {
        let name = self.file_name(generation);
        if self.disk.directory().is_none() {
            return Hasher::new(generation, &*self.disk, vec![name], open);
        }
        let files = self.disk.subdirectory(&name)?;
        Hasher::new(generation, &*files, files.list()?, open)
    }

    /// Opens the sled database with this generation number (its rewrite count), or creates an empty one.
    pub(crate) fn open(&self, generation: u64) -> io::Result<Arc<dyn Cold>> {
        match self.path(generation) {
            Some(dir) => {
                let cold = SledCold::open(&*self.disk, &self.file_name(generation), &dir, self.cache_bytes)?;
                Ok(Arc::new(cold))
            }
            None => Ok(Arc::new(PlainCold::open(&*self.disk, &self.file_name(generation))?)),
        }
    }

    /// Copies all sled databases into the directory `to`, with garbage for unreadable blocks.
    pub(crate) fn copy_to(&self, to: &Path) -> io::Result<()> {
        for generation in self.generations()? {
            if let Some(from) = self.path(generation).filter(|from| from.is_dir()) {
                read_files(&from, Some(&to.join(self.file_name(generation))))?;
            }
        }
        Ok(())
    }

    /// Returns whether a file of this sled database has an unreadable block. sled's errors do not distinguish that from a
    /// failed write.
    pub(crate) fn is_unreadable(&self, generation: u64) -> bool {
        self.path(generation).is_some_and(|dir| matches!(read_files(&dir, None), Ok(false)))
    }

    /// Removes the sled database with this generation number (its rewrite count). It must not be open.
    pub(crate) fn remove(&self, generation: u64) -> io::Result<()> {
        crate::outline::remove(&*self.disk, &cold::outline::file_name(generation));
        match self.path(generation) {
            Some(dir) => fs::remove_dir_all(dir)?,
            None => self.disk.remove(&self.file_name(generation))?,
        }
        self.disk.sync_names()
    }
}

/// Reads a directory recursively, and copies it if `to` is given. Returns whether all blocks were readable.
fn read_files(from: &Path, to: Option<&Path>) -> io::Result<bool> {
    const CHUNK_BYTES: usize = 1 << 20;
    to.map_or(Ok(()), fs::create_dir_all)?;
    let (mut is_readable, zeros) = (true, vec![0; CHUNK_BYTES]);
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let (kind, to) = (entry.file_type()?, to.map(|to| to.join(entry.file_name())));
        if kind.is_dir() {
            is_readable &= read_files(&entry.path(), to.as_deref())?;
        } else if kind.is_file() {
            let (file, copy) = (File::open(entry.path())?, to.map(File::create).transpose()?);
            let len = file.metadata()?.len();
            for start in (0..len).step_by(CHUNK_BYTES) {
                let mut chunk = vec![0; (len - start).min(CHUNK_BYTES as u64) as usize];
                is_readable &= read_around_damage(&mut chunk, |at, out| file.read_exact_at(out, start + at))?;
                // sled's file is sparse, and its copy stays so.
                if let Some(copy) = copy.as_ref().filter(|_| !zeros.starts_with(&chunk)) {
                    copy.write_all_at(&chunk, start)?;
                }
            }
            copy.map_or(Ok(()), |copy| copy.set_len(len))?;
        }
    }
    Ok(is_readable)
}

/// The current sled database. Any thread may read it; only recovery and then the checkpoint thread write to
/// it.
#[derive(Debug)]
pub(crate) struct ColdTier {
    pub(crate) place: ColdLocation,
    current: RwLock<(u64, Arc<dyn Cold>)>,
    contents: Mutex<Contents>,
    /// The fingerprint that the last rewrite has left; `None` if the database was written to since.
    fingerprint: Mutex<Option<Fingerprint>>,
}

impl ColdTier {
    pub(crate) fn new(place: ColdLocation, generation: u64, cold: Arc<dyn Cold>, contents: Contents) -> Self {
        Self {
            place,
            current: RwLock::new((generation, cold)),
            contents: Mutex::new(contents),
            fingerprint: Mutex::new(None),
        }
    }

    /// Returns the current database. Hold it for one operation only: after a rewrite, the old database cannot
    /// be removed until its last reader releases it.
    pub(crate) fn current(&self) -> Arc<dyn Cold> {
        Arc::clone(&self.current.read().unwrap_or_else(PoisonError::into_inner).1)
    }

    pub(crate) fn generation(&self) -> u64 {
        self.current.read().unwrap_or_else(PoisonError::into_inner).0
    }

    /// Returns the digest of all keys and values in the current sled database.
    pub(crate) fn contents(&self) -> Contents {
        *self.contents.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn fingerprint(&self) -> Option<Fingerprint> {
        *self.fingerprint.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn set_fingerprint(&self, fingerprint: Option<Fingerprint>) {
        *self.fingerprint.lock().unwrap_or_else(PoisonError::into_inner) = fingerprint;
    }

    /// Applies `changes` to the sled database and updates the digest of its contents, in one atomic write.
    pub(crate) fn apply(&self, changes: Changes) -> io::Result<()> {
        self.set_fingerprint(None);
        let cold = self.current();
        let mut contents = self.contents.lock().unwrap_or_else(PoisonError::into_inner);
        let next = apply_to(&*cold, *contents, changes)?;
        *contents = next;
        Ok(())
    }

    /// Makes all applied changes durable.
    pub(crate) fn sync(&self) -> io::Result<()> {
        self.current().sync()
    }

    /// Closes the database, which has a lock of its own, once the operations in progress have ended. Later ones fail.
    pub(crate) fn close(&self) {
        self.current.write().unwrap_or_else(PoisonError::into_inner).1 = Arc::new(Closed);
    }

    /// Switches to a rewritten database, whose digest is `contents`, and returns the previous one.
    pub(crate) fn replace(
        &self,
        generation: u64,
        cold: Arc<dyn Cold>,
        contents: Contents,
    ) -> (u64, Arc<dyn Cold>) {
        let hasher = self.place.hasher(generation, |disk, name| disk.open(name));
        // Without a fingerprint, the next scrub rewrites the database again.
        self.set_fingerprint(hasher.and_then(|mut hasher| hasher.finish()).ok());
        *self.contents.lock().unwrap_or_else(PoisonError::into_inner) = contents;
        let mut current = self.current.write().unwrap_or_else(PoisonError::into_inner);
        std::mem::replace(&mut *current, (generation, cold))
    }
}

/// Classifies a failed read of the database as damage, which a rewrite repairs. After a failed write, sled
/// also fails reads, so a full disk keeps its kind.
pub(crate) fn unreadable(e: io::Error) -> io::Error {
    match e.kind() {
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => e,
        _ => io::Error::new(io::ErrorKind::InvalidData, e),
    }
}

/// Applies `changes` to a database whose digest is `contents`, and returns the new digest.
pub(crate) fn apply_to(cold: &dyn Cold, contents: Contents, mut changes: Changes) -> io::Result<Contents> {
    let mut next = contents;
    for (key, value) in changes.iter() {
        if let Some(old) = cold.get(key).map_err(unreadable)? {
            next.remove(key, &old);
        }
        if let Some(value) = value {
            next.add(key, value);
        }
    }
    changes.put(cold::contents_key(), next.encode());
    cold.apply(changes)?;
    Ok(next)
}
