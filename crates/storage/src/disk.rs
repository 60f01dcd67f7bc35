//! The file system abstraction used by the journal and the metadata files: one flat directory. [`RealDisk`]
//! is backed by a real directory. [`memory::MemoryDisk`] simulates the loss of unsynced data and injects
//! faults.

use std::fmt;
use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

pub use pontoon_platform::fs::make_directory;

use crate::journal::blocks::BLOCK;

pub mod memory;
pub(crate) mod overlay;

/// A flat directory of files. File names contain no path separators.
pub trait Disk: Send + Sync + fmt::Debug {
    /// Opens an existing file.
    ///
    /// # Errors
    /// Fails if the file does not exist or cannot be opened.
    fn open(&self, name: &str) -> io::Result<Arc<dyn DiskFile>>;
    /// Creates an empty file, truncating any existing one.
    ///
    /// # Errors
    /// Returns any file system error.
    fn create(&self, name: &str) -> io::Result<Arc<dyn DiskFile>>;
    /// Renames a file, replacing another one of that name. Durable after the next [`sync_names`](Self::sync_names).
    ///
    /// # Errors
    /// Returns any file system error.
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;
    /// Removes a file.
    ///
    /// # Errors
    /// Returns any file system error.
    fn remove(&self, name: &str) -> io::Result<()>;
    /// Lists the file names in unspecified order.
    ///
    /// # Errors
    /// Returns any file system error.
    fn list(&self) -> io::Result<Vec<String>>;
    /// Syncs the directory, which makes file creations, renames and removals durable.
    ///
    /// # Errors
    /// If the sync fails, it is unknown which changes are durable.
    fn sync_names(&self) -> io::Result<()>;
    /// Returns the free space in bytes, or 0 if no more files can be created or the directory is not writable.
    ///
    /// # Errors
    /// Returns any file system error.
    fn free_bytes(&self) -> io::Result<u64>;
    /// Returns the directory's path, or a label for it, for use in messages.
    fn place(&self) -> String;
    /// Returns the real directory that backs this disk, if any. If there is one, data that is moved out of
    /// the journal goes to a sled database inside it; otherwise it goes to a plain file on this disk.
    fn directory(&self) -> Option<&Path> {
        None
    }
    /// Opens the subdirectory `name`, creating it if needed. Called only if [`directory`](Self::directory)
    /// returns `Some`.
    ///
    /// # Errors
    /// Returns any file system error, or `Unsupported` on a disk without directories.
    fn subdirectory(&self, name: &str) -> io::Result<Arc<dyn Disk>> {
        let _ = name;
        Err(io::ErrorKind::Unsupported.into())
    }
}

/// An open file. All I/O is positional, so readers and the writer can share one handle.
pub trait DiskFile: Send + Sync + fmt::Debug {
    /// Fills `out` with the bytes at `offset`.
    ///
    /// # Errors
    /// Fails if the file is too short or cannot be read.
    fn read_at(&self, offset: u64, out: &mut [u8]) -> io::Result<()>;
    /// Hints that this range will be read soon, so that the OS can prefetch it. Non-blocking and best effort.
    fn will_read(&self, offset: u64, len: u64) {
        let _ = (offset, len);
    }
    /// Writes a prefix of `bytes` at `offset` and returns its length, like `pwrite`.
    ///
    /// # Errors
    /// On error, no bytes are known to have been written.
    fn write_some_at(&self, offset: u64, bytes: &[u8]) -> io::Result<usize>;
    /// Writes all of `bytes` at `offset`, continuing after short writes.
    ///
    /// # Errors
    /// Fails if any write fails. A prefix of `bytes` may have been written.
    fn write_at(&self, mut offset: u64, mut bytes: &[u8]) -> io::Result<()> {
        while !bytes.is_empty() {
            match self.write_some_at(offset, bytes) {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(n) => {
                    offset += n as u64;
                    bytes = &bytes[n..];
                }
                Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
                Err(e) => return Err(e),
            }
        }
        Ok(())
    }
    /// Truncates the file, or extends it with zeros. Durable after the next [`sync`](Self::sync). The log store does not
    /// call this method; it is for state machines that keep their files on a [`Disk`].
    ///
    /// # Errors
    /// Returns any file system error, or `Unsupported` if the disk does not implement it.
    fn set_len(&self, len: u64) -> io::Result<()> {
        let _ = len;
        Err(io::ErrorKind::Unsupported.into())
    }
    /// Makes all written data durable, even against a power failure.
    ///
    /// # Errors
    /// If the sync fails, it is unknown which data is durable.
    fn sync(&self) -> io::Result<()>;
    /// Evicts the file from the page cache, so that later reads return the data that is really on disk. After
    /// a failed sync, the OS keeps the unwritten pages but marks them clean, so later syncs do not retry
    /// them. Call this before writing to the file.
    ///
    /// # Errors
    /// Returns any file system error.
    fn read_from_disk(&self) -> io::Result<()> {
        Ok(())
    }
    /// The file's length.
    ///
    /// # Errors
    /// Returns any file system error.
    fn len(&self) -> io::Result<u64>;
    /// Whether the file is empty.
    ///
    /// # Errors
    /// Returns any file system error.
    fn is_empty(&self) -> io::Result<bool> {
        Ok(self.len()? == 0)
    }
}

/// Reads a file up to `bytes_max`, with garbage for its unreadable blocks. Returns `None` if the file does not exist.
///
/// # Errors
/// Returns any other file system error.
pub(crate) fn read_small(disk: &dyn Disk, name: &str, bytes_max: u64) -> io::Result<Option<Vec<u8>>> {
    let file = match disk.open(name) {
        Ok(file) => file,
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(e) => return Err(e),
    };
    let mut bytes = vec![0; file.len()?.min(bytes_max) as usize];
    pontoon_platform::internal::disk::read_around_damage(&mut bytes, |at, out| file.read_at(at, out))?;
    Ok(Some(bytes))
}

/// Replaces a file atomically: a crash leaves either the old or the new contents.
///
/// # Errors
/// Returns any file system error. The old file may or may not have been replaced.
pub(crate) fn replace_small(disk: &dyn Disk, name: &str, bytes: &[u8]) -> io::Result<()> {
    let tmp = format!("{name}.tmp");
    let file = disk.create(&tmp)?;
    file.write_at(0, bytes)?;
    file.sync()?;
    disk.rename(&tmp, name)?;
    disk.sync_names()
}

/// A file system with fewer free inodes than this counts as full. The store constantly creates journal
/// segments, metadata files and database files, and failing to create a file is as bad as failing to write
/// one.
const FREE_INODES_MIN: u64 = 64;

/// Returns the free space of a file system in bytes, or 0 if it is nearly out of inodes.
fn usable_bytes(stat: &rustix::fs::StatVfs) -> u64 {
    // File systems without a fixed number of inodes report `f_files` as 0.
    let has_files = stat.f_files == 0 || stat.f_favail >= FREE_INODES_MIN;
    if has_files { stat.f_bavail.saturating_mul(stat.f_frsize) } else { 0 }
}

/// Delay before retrying an open that failed for lack of file descriptors.
const DESCRIPTOR_RETRY_DELAY: Duration = Duration::from_millis(20);
/// Minimum interval between warnings about the lack of file descriptors.
const DESCRIPTOR_WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// Calls `open`, retrying while the process or the system is out of file descriptors, which is usually
/// transient. Callers see a stalled disk, which they tolerate, whereas an error would be fatal to the store.
fn open_with_retry(open: impl Fn() -> io::Result<File>) -> io::Result<File> {
    let mut told: Option<Instant> = None;
    loop {
        let result = open();
        let errno = result.as_ref().err().and_then(rustix::io::Errno::from_io_error);
        if !matches!(errno, Some(rustix::io::Errno::MFILE | rustix::io::Errno::NFILE)) {
            return result;
        }
        if told.is_none_or(|told| told.elapsed() >= DESCRIPTOR_WARNING_INTERVAL) {
            tracing::warn!(
                "too many open files: the log waits until one is closed; raise the limit of this process (ulimit -n)"
            );
            told = Some(Instant::now());
        }
        std::thread::sleep(DESCRIPTOR_RETRY_DELAY);
    }
}

/// A `Disk` backed by a directory of the real file system.
#[derive(Debug)]
pub struct RealDisk {
    dir: PathBuf,
    /// An open handle to the directory, which `sync_names` syncs.
    handle: File,
    read_only: bool,
}

impl RealDisk {
    /// Opens the directory `dir`, creating it and any missing parents.
    ///
    /// # Errors
    /// Returns any file system error.
    pub fn new(dir: &Path) -> io::Result<Self> {
        make_directory(dir)?;
        Ok(Self { dir: dir.to_owned(), handle: File::open(dir)?, read_only: false })
    }

    /// Opens the directory `dir` read-only.
    ///
    /// # Errors
    /// Returns any file system error.
    pub(crate) fn read_only(dir: &Path) -> io::Result<Self> {
        Ok(Self { dir: dir.to_owned(), handle: File::open(dir)?, read_only: true })
    }

    /// Returns the path of a file that is about to be modified, or an error if the disk is read-only.
    fn to_change(&self, name: &str) -> io::Result<PathBuf> {
        if self.read_only { Err(io::ErrorKind::ReadOnlyFilesystem.into()) } else { Ok(self.dir.join(name)) }
    }
}

impl Disk for RealDisk {
    fn open(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        let path = self.dir.join(name);
        let file = open_with_retry(|| OpenOptions::new().read(true).write(!self.read_only).open(&path))?;
        Ok(Arc::new(RealFile { file, path, read_only: self.read_only, direct: OnceLock::new() }))
    }
    fn create(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        let path = self.to_change(name)?;
        let file = open_with_retry(|| {
            OpenOptions::new().read(true).write(true).create(true).truncate(true).open(&path)
        })?;
        Ok(Arc::new(RealFile { file, path, read_only: self.read_only, direct: OnceLock::new() }))
    }
    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        fs::rename(self.to_change(from)?, self.to_change(to)?)
    }
    fn remove(&self, name: &str) -> io::Result<()> {
        fs::remove_file(self.to_change(name)?)
    }
    fn list(&self) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in fs::read_dir(&self.dir)? {
            let entry = entry?;
            if let (true, Ok(name)) = (entry.file_type()?.is_file(), entry.file_name().into_string()) {
                names.push(name);
            }
        }
        Ok(names)
    }
    fn sync_names(&self) -> io::Result<()> {
        self.handle.sync_all()
    }
    fn free_bytes(&self) -> io::Result<u64> {
        use rustix::io::Errno;
        let may_write = rustix::fs::access(&self.dir, rustix::fs::Access::WRITE_OK);
        if matches!(may_write, Err(Errno::ACCESS | Errno::ROFS)) {
            return Ok(0);
        }
        Ok(usable_bytes(&rustix::fs::fstatvfs(&self.handle)?))
    }
    fn place(&self) -> String {
        self.dir.display().to_string()
    }
    fn directory(&self) -> Option<&Path> {
        Some(&self.dir)
    }
    fn subdirectory(&self, name: &str) -> io::Result<Arc<dyn Disk>> {
        Ok(Arc::new(Self::new(&self.to_change(name)?)?))
    }
}

#[derive(Debug)]
struct RealFile {
    file: File,
    /// The path at the time of opening. The file may have been renamed since.
    path: PathBuf,
    read_only: bool,
    /// A second handle to the file, opened with `O_DIRECT`. `None` if direct I/O is unavailable.
    direct: OnceLock<Option<File>>,
}

impl RealFile {
    /// Returns the handle for direct I/O of aligned blocks. Bypassing the page cache saves a copy, and the
    /// sync only has to flush the device cache. Reads still use the page cache, which the OS keeps coherent
    /// with direct writes.
    fn direct(&self) -> Option<&File> {
        let open = || {
            let file = open_with_retry(|| open_direct(&self.path)).ok()?;
            // After a rename the path may refer to a different file, so check that both handles have the same
            // inode.
            let same = rustix::fs::fstat(&file).ok()?;
            let own = rustix::fs::fstat(&self.file).ok()?;
            ((same.st_dev, same.st_ino) == (own.st_dev, own.st_ino)).then_some(file)
        };
        self.direct.get_or_init(open).as_ref()
    }

    /// Writes the file's cached contents back and syncs them. Where the page cache cannot be evicted, this makes the
    /// disk agree with the cache instead.
    fn rewrite(&self) -> io::Result<()> {
        let (mut buffer, len) = (vec![0; REWRITE_CHUNK_BYTES], self.len()?);
        for offset in (0..len).step_by(REWRITE_CHUNK_BYTES) {
            let chunk = &mut buffer[..(len - offset).min(REWRITE_CHUNK_BYTES as u64) as usize];
            match self.file.read_exact_at(chunk, offset) {
                // Recovery finds the damage.
                Err(error) if pontoon_platform::internal::disk::is_unreadable(&error) => continue,
                read => read?,
            }
            self.file.write_all_at(chunk, offset)?;
        }
        self.file.sync_all()
    }
}

const REWRITE_CHUNK_BYTES: usize = 1 << 20;

/// Opens a file for direct writes, which only Linux supports.
#[cfg_attr(not(target_os = "linux"), expect(unused_variables, reason = "only Linux opens the file"))]
fn open_direct(path: &Path) -> io::Result<File> {
    #[cfg(target_os = "linux")]
    if pontoon_platform::uses_linux_calls() {
        use std::os::unix::fs::OpenOptionsExt as _;
        let flags = rustix::fs::OFlags::DIRECT.bits().cast_signed();
        return OpenOptions::new().write(true).custom_flags(flags).open(path);
    }
    Err(io::ErrorKind::Unsupported.into())
}

impl DiskFile for RealFile {
    fn read_at(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        self.file.read_exact_at(out, offset)
    }
    #[cfg(target_os = "linux")]
    fn will_read(&self, offset: u64, len: u64) {
        if pontoon_platform::uses_linux_calls() {
            // Ignore errors: without prefetching, the data is read on demand.
            let len = std::num::NonZeroU64::new(len);
            let _ = rustix::fs::fadvise(&self.file, offset, len, rustix::fs::Advice::WillNeed);
        }
    }
    fn write_some_at(&self, offset: u64, bytes: &[u8]) -> io::Result<usize> {
        let is_in_blocks = offset.is_multiple_of(BLOCK as u64)
            && bytes.len().is_multiple_of(BLOCK)
            && bytes.as_ptr().align_offset(BLOCK) == 0;
        if is_in_blocks && let Some(direct) = self.direct() {
            match direct.write_at(bytes, offset) {
                // Fall back to buffered I/O: some file systems accept `O_DIRECT` but do not implement it, and
                // some disks have larger blocks.
                Err(e) if e.kind() == io::ErrorKind::InvalidInput => {}
                outcome => return outcome,
            }
        }
        self.file.write_at(bytes, offset)
    }
    fn set_len(&self, len: u64) -> io::Result<()> {
        self.file.set_len(len)
    }
    fn sync(&self) -> io::Result<()> {
        // On macOS, std uses `F_FULLFSYNC` here and in `sync_all`, which also flushes the drive's cache.
        self.file.sync_data()
    }
    fn read_from_disk(&self) -> io::Result<()> {
        // Sync first, because only clean pages can be evicted.
        self.file.sync_all()?;
        #[cfg(target_os = "linux")]
        if pontoon_platform::uses_linux_calls() {
            return Ok(rustix::fs::fadvise(&self.file, 0, None, rustix::fs::Advice::DontNeed)?);
        }
        if self.read_only { Ok(()) } else { self.rewrite() }
    }
    fn len(&self) -> io::Result<u64> {
        Ok(self.file.metadata()?.len())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::journal::blocks::Blocks;

    /// Aligned writes use direct I/O and unaligned writes use the page cache. Readers see the latest write of
    /// either kind.
    #[test]
    fn direct_and_buffered_writes_are_coherent() {
        let dir = tempfile::tempdir().unwrap();
        let disk = RealDisk::new(dir.path()).unwrap();
        let file = disk.create("a").unwrap();
        file.write_at(0, &[1; 3 * BLOCK]).unwrap();
        let read = |at: usize, len: usize| {
            let mut out = vec![0; len];
            file.read_at(at as u64, &mut out).unwrap();
            out
        };
        assert_eq!(read(0, 3 * BLOCK), [1; 3 * BLOCK], "in the page cache now");
        let mut blocks = Blocks::default();
        for n in 2..20 {
            blocks.begin(BLOCK);
            blocks.push(&[n; BLOCK]);
            file.write_at(BLOCK as u64, blocks.whole().0).unwrap();
            assert_eq!(read(BLOCK - 1, 2), [if n == 2 { 1 } else { n - 1 }, n]);
            file.write_at(BLOCK as u64 - 1, &[n, n]).unwrap();
            assert_eq!(read(BLOCK - 1, BLOCK + 1), [n; BLOCK + 1]);
        }
        file.sync().unwrap();
        assert_eq!(read(2 * BLOCK, BLOCK), [1; BLOCK]);
    }

    /// `pontoon-e2e` checks that the read comes from the disk, which needs the kernel's I/O accounting.
    #[test]
    fn a_file_keeps_its_contents_when_its_cached_pages_are_dropped() {
        let dir = tempfile::tempdir().unwrap();
        let file = RealDisk::new(dir.path()).unwrap().create("a").unwrap();
        // An unaligned write goes through the page cache.
        file.write_at(0, &[7; BLOCK + 1]).unwrap();
        file.read_from_disk().unwrap();
        let mut contents = [0; BLOCK + 1];
        file.read_at(0, &mut contents).unwrap();
        assert_eq!(contents, [7; BLOCK + 1]);
    }

    #[test]
    fn make_directory_creates_parents_and_reports_a_conflicting_file() {
        let top = tempfile::tempdir().unwrap();
        let dir = top.path().join("a/b/c");
        make_directory(&dir).unwrap();
        assert!(dir.is_dir());
        make_directory(&dir).unwrap();
        fs::write(top.path().join("file"), "").unwrap();
        for path in ["file", "file/inner"] {
            assert!(make_directory(&top.path().join(path)).is_err(), "{path}");
        }
    }

    /// The direct I/O handle is opened by path. After a rename, it must not refer to another file with the
    /// old name.
    #[test]
    fn direct_writes_follow_a_renamed_file() {
        let dir = tempfile::tempdir().unwrap();
        let disk = RealDisk::new(dir.path()).unwrap();
        let file = disk.create("a").unwrap();
        disk.rename("a", "b").unwrap();
        let other = disk.create("a").unwrap();
        let mut blocks = Blocks::default();
        blocks.begin(BLOCK);
        blocks.push(&[7; BLOCK]);
        file.write_at(0, blocks.whole().0).unwrap();
        assert_eq!((file.len().unwrap(), other.len().unwrap()), (BLOCK as u64, 0));
        assert_eq!(fs::read(dir.path().join("b")).unwrap(), [7; BLOCK]);
    }

    #[test]
    fn a_disk_without_free_inodes_is_full() {
        let dir = tempfile::tempdir().unwrap();
        let mut stat = rustix::fs::statvfs(dir.path()).unwrap();
        (stat.f_bavail, stat.f_frsize, stat.f_files) = (1 << 20, 4096, 1 << 16);
        stat.f_favail = FREE_INODES_MIN;
        assert_eq!(usable_bytes(&stat), 4 << 30);
        stat.f_favail = FREE_INODES_MIN - 1;
        assert_eq!(usable_bytes(&stat), 0);
        stat.f_files = 0;
        assert_eq!(usable_bytes(&stat), 4 << 30, "it has as many as it likes");
    }

    /// During a temporary shortage of file descriptors, opening a file waits and then succeeds.
    #[test]
    fn a_file_is_opened_when_there_is_a_descriptor_again() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a");
        let tries = std::cell::Cell::new(0);
        let open = || {
            tries.set(tries.get() + 1);
            match tries.get() {
                1 => Err(rustix::io::Errno::MFILE.into()),
                2 => Err(rustix::io::Errno::NFILE.into()),
                _ => File::create(&path),
            }
        };
        open_with_retry(open).unwrap();
        assert_eq!(tries.get(), 3);
        let missing = open_with_retry(|| File::open(dir.path().join("b"))).unwrap_err();
        assert_eq!(missing.kind(), io::ErrorKind::NotFound);
    }
}
