//! The cold tier, which holds data that outlives its journal segment, implemented with sled. This module
//! works around these pitfalls of sled:
//!
//! - `flush` does not fsync on Linux. After each flush, this module syncs the database file through its own
//!   handle.
//! - sled reuses a record's space as soon as its replacement is *written*. If the disk reorders writes, a
//!   power failure could lose both. Space is reused only after a full sled segment has been written past the
//!   replacement, so this module syncs the file several times per sled segment, not only at the end of a
//!   checkpoint.
//! - sled never syncs its `conf` file or its directory. This module does so on every open.
//! - Only sled's flusher thread collects garbage, so `flush_every_ms` stays enabled.
//! - If the process is killed while sled writes its internal snapshot, sled treats the partial file as
//!   corrupt and refuses to open. This module removes such files first.
//! - sled panics on corruption. Panics are caught and returned as errors.
//! - sled's file lock can briefly outlive a dropped handle. sled reports that only as text, so this module
//!   waits for the lock itself, for up to ten seconds.
//! - A bit flip near the end of the file silently drops the last writes. `marker` detects that, and
//!   `contents` detects other losses.
//! - sled never syncs its blob files. Values are small enough (`VALUE_BYTES_MAX`) that it creates none; if it
//!   did, this module would sync them.
//! - The database file never shrinks; see `rewrite`.
//! - This module uses one tree, and neither `flush_async` nor transactions.

use std::fs::{File, TryLockError};
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::thread;
use std::time::{Duration, Instant};

use crate::cold::{Changes, Cold, Visit};
use crate::disk::{Disk, DiskFile};

/// sled's segment size. It is part of the on-disk format, because sled refuses to open a database with a
/// different one. sled moves a B-tree leaf larger than a quarter of this size to a blob file, which it never
/// syncs. A leaf holds at most 16 values of 32 KiB, so it never gets that large.
const SEGMENT_BYTES: usize = 8 << 20;
/// Interval of sled's flusher thread. Only that thread collects garbage, for up to half of each interval. It
/// also syncs the file on every run, even without writes. At sled's default interval, those syncs would be a
/// third of an idle store's work.
const FLUSH_EVERY_MS: u64 = 2000;
/// The file is synced after this many bytes of keys and values. sled's measured write amplification is up to
/// six, so the unsynced data stays below one sled segment.
const UNSYNCED_BYTES_MAX: usize = 512 << 10;
/// The directory in which sled stores data that is too large for a segment.
const BLOBS: &str = "blobs";
/// Timeout for the background threads of a dropped sled instance to release the file lock.
const LOCK_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub(crate) struct SledCold {
    db: sled::Db,
    /// The database directory, for syncing.
    files: Arc<dyn Disk>,
    /// The database file, for syncing.
    file: Arc<dyn DiskFile>,
    /// Bytes of keys and values written to sled since its file was last synced.
    unsynced: AtomicUsize,
}

/// Makes a call to sled, and classifies its failure. An error of the file system keeps its kind. All other errors, and
/// panics, mean that sled cannot use its files, and become `InvalidData` ([`is_damage`](crate::error::is_damage)).
fn guarded<T>(f: impl FnOnce() -> Result<T, sled::Error>) -> io::Result<T> {
    match catch_unwind(AssertUnwindSafe(f)) {
        Ok(Ok(value)) => Ok(value),
        Ok(Err(sled::Error::Io(e))) => Err(e),
        Ok(Err(e)) => Err(io::Error::new(io::ErrorKind::InvalidData, e.to_string())),
        Err(panic) => {
            let words = panic
                .downcast_ref::<String>()
                .map(String::as_str)
                .or_else(|| panic.downcast_ref::<&str>().copied())
                .unwrap_or("no reason given");
            Err(io::Error::new(io::ErrorKind::InvalidData, format!("sled panicked: {words}")))
        }
    }
}

/// Waits until no other instance of sled has locked the database in `dir`.
fn wait_for_lock(dir: &Path) -> io::Result<()> {
    // sled creates a missing file, and reports any other error.
    let Ok(file) = File::open(dir.join("db")) else { return Ok(()) };
    let began = Instant::now();
    loop {
        match file.try_lock() {
            Ok(()) => return file.unlock(),
            Err(TryLockError::WouldBlock) if began.elapsed() < LOCK_TIMEOUT => {
                thread::sleep(Duration::from_millis(10));
            }
            Err(error) => return Err(error.into()),
        }
    }
}

/// Removes partial snapshots that sled was writing when the process died. No data is lost: sled renames a
/// snapshot only once it is complete and synced, and removes the previous one after that.
fn remove_unfinished(dir: &Path) -> io::Result<()> {
    let files = match std::fs::read_dir(dir) {
        Ok(files) => files,
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(e) => return Err(e),
    };
    for file in files {
        let path = file?.path();
        let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
        if name.starts_with("snap.") && name.ends_with(".generating") {
            tracing::info!(file = %path.display(), "removed an unfinished snapshot of sled");
            std::fs::remove_file(&path)?;
        }
    }
    Ok(())
}

/// Evicts the database in the directory `files` from the page cache, so that later reads come from the disk.
pub(crate) fn read_from_disk(files: &dyn Disk) -> io::Result<()> {
    for name in files.list()? {
        files.open(&name)?.read_from_disk()?;
    }
    if files.directory().is_some_and(|dir| dir.join(BLOBS).is_dir()) {
        let blobs = files.subdirectory(BLOBS)?;
        for name in blobs.list()? {
            blobs.open(&name)?.read_from_disk()?;
        }
    }
    Ok(())
}

impl SledCold {
    /// Opens or creates the database in `dir`, which is the subdirectory `name` of `disk`.
    pub(crate) fn open(disk: &dyn Disk, name: &str, dir: &Path, cache_bytes: u64) -> io::Result<Self> {
        let config = sled::Config::new()
            .path(dir)
            .cache_capacity(cache_bytes)
            .segment_size(SEGMENT_BYTES)
            .flush_every_ms(Some(FLUSH_EVERY_MS));
        wait_for_lock(dir)?;
        remove_unfinished(dir)?;
        let db = guarded(|| config.open())?;
        let files = disk.subdirectory(name)?;
        let file = files.open("db")?;
        let cold = Self { db, files, file, unsynced: AtomicUsize::new(0) };
        cold.sync()?;
        cold.files.open("conf")?.sync()?;
        cold.files.sync_names()?;
        disk.sync_names()?;
        Ok(cold)
    }
}

impl Cold for SledCold {
    fn apply(&self, changes: Changes) -> io::Result<()> {
        let bytes = changes.bytes;
        let mut batch = sled::Batch::default();
        for (key, value) in changes.into_map() {
            match value {
                Some(value) => batch.insert(key, value),
                None => batch.remove(key),
            }
        }
        guarded(|| self.db.apply_batch(batch))?;
        if self.unsynced.fetch_add(bytes, Relaxed) + bytes > UNSYNCED_BYTES_MAX {
            self.sync()
        } else {
            Ok(())
        }
    }

    fn sync(&self) -> io::Result<()> {
        guarded(|| self.db.flush())?;
        self.file.sync()?;
        self.unsynced.store(0, Relaxed);
        self.sync_blobs()
    }

    fn get(&self, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        Ok(guarded(|| self.db.get(key))?.map(|value| value.to_vec()))
    }

    fn keys(&self, from: &[u8], to: &[u8], max: usize) -> io::Result<Vec<Vec<u8>>> {
        guarded(|| self.db.range(from..to).keys().take(max).map(|key| key.map(|k| k.to_vec())).collect())
    }

    fn scan(&self, visit: Visit<'_>) -> io::Result<()> {
        let mut iter = self.db.iter();
        while let Some((key, value)) = guarded(|| iter.next().transpose())? {
            visit(&key, &value).map_err(|e| io::Error::new(io::ErrorKind::InvalidData, e.to_string()))?;
        }
        Ok(())
    }

    fn disk_bytes(&self) -> io::Result<u64> {
        self.file.len()
    }
}

impl SledCold {
    fn sync_blobs(&self) -> io::Result<()> {
        let dir = self.files.directory().map(|dir| dir.join(BLOBS));
        let any = dir.is_some_and(|dir| std::fs::read_dir(dir).is_ok_and(|mut files| files.next().is_some()));
        if !any {
            return Ok(());
        }
        let blobs = self.files.subdirectory(BLOBS)?;
        for name in blobs.list()? {
            blobs.open(&name)?.sync()?;
        }
        blobs.sync_names()?;
        self.files.sync_names()
    }
}

#[cfg(test)]
mod tests {
    use rustix::io::Errno;

    use super::*;
    use crate::OpenError;
    use crate::disk::RealDisk;

    /// sled records the segment size at creation, which makes it part of the data directory's format.
    #[test]
    fn the_segment_size_is_recorded_and_another_one_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let disk = RealDisk::new(dir.path()).unwrap();
        let cold = dir.path().join("cold");
        drop(SledCold::open(&disk, "cold", &cold, 1 << 20).unwrap());
        let conf = std::fs::read(cold.join("conf")).unwrap();
        let conf = String::from_utf8_lossy(&conf);
        assert!(conf.contains(&format!("segment_size: {SEGMENT_BYTES}")), "{conf}");
        let other = sled::Config::new().path(&cold).segment_size(SEGMENT_BYTES / 2);
        wait_for_lock(&cold).unwrap();
        let refused = guarded(|| other.open()).map(drop).unwrap_err();
        assert!(refused.to_string().contains("io buffer size"), "{refused}");
        drop(SledCold::open(&disk, "cold", &cold, 1 << 20).unwrap());
    }

    /// A kill while sled writes its internal snapshot must not prevent the store from starting again. The
    /// end-to-end test that kills a store's first start repeatedly hits this case only once in dozens of
    /// runs.
    #[test]
    fn an_unfinished_sled_snapshot_is_not_corruption() {
        let dir = tempfile::tempdir().unwrap();
        let disk = RealDisk::new(dir.path()).unwrap();
        let path = dir.path().join("cold");
        for unfinished in [&b""[..], b"half of it, and more than the twelve bytes of its end"] {
            let cold = SledCold::open(&disk, "cold", &path, 1 << 20).unwrap();
            let mut changes = Changes::default();
            changes.put(b"key".to_vec(), b"value".to_vec());
            cold.apply(changes).unwrap();
            cold.sync().unwrap();
            drop(cold);
            // Plant an unfinished sled snapshot. Its name sorts last, so sled would try to load it.
            std::fs::write(path.join("snap.FFFFFFFFFFFFFFFF.generating"), unfinished).unwrap();
            let cold = SledCold::open(&disk, "cold", &path, 1 << 20).unwrap();
            assert_eq!(cold.get(b"key").unwrap().as_deref(), Some(&b"value"[..]));
        }
    }

    #[test]
    fn only_corruption_counts_as_damage() {
        let classified = |error: sled::Error| {
            // sled clones the first error for all later callers, which loses its OS error code.
            [error.clone(), error]
                .map(|error| OpenError::cold("cold")(guarded::<()>(|| Err(error)).unwrap_err()))
        };
        for errno in [Errno::IO, Errno::NOSPC, Errno::ROFS, Errno::MFILE] {
            let errors = classified(sled::Error::Io(errno.into()));
            assert!(matches!(errors, [OpenError::Io { .. }, OpenError::Io { .. }]), "{errors:?}");
        }
        for error in [
            sled::Error::Corruption { at: None, bt: () },
            sled::Error::Io(io::ErrorKind::UnexpectedEof.into()),
        ] {
            assert!(matches!(classified(error), [OpenError::Cold { .. }, OpenError::Cold { .. }]));
        }
    }

    #[test]
    fn a_panic_becomes_an_error_with_its_message() {
        let told = guarded::<()>(|| panic!("a page is gone")).unwrap_err().to_string();
        assert_eq!(told, "sled panicked: a page is gone");
    }
}
