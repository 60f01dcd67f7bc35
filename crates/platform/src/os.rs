//! System calls for which std has no single function.

use std::fs::File;
use std::io::{self, Read as _};
use std::path::Path;

/// The size of a file system.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Space {
    /// The bytes that an unprivileged process may still write.
    pub free_bytes: u64,
    /// The total size; 0 if the file system does not report one.
    pub capacity_bytes: u64,
}

/// Returns the size of the file system that contains `path`.
///
/// # Errors
/// The system call fails.
pub fn space(path: &Path) -> io::Result<Space> {
    let stat = rustix::fs::statvfs(path)?;
    Ok(Space {
        free_bytes: stat.f_bavail.saturating_mul(stat.f_frsize),
        capacity_bytes: stat.f_blocks.saturating_mul(stat.f_frsize),
    })
}

/// Opens a file for writing without truncating it, and creates it if it is missing.
///
/// # Errors
/// The system call fails.
pub fn open_or_create(path: &Path) -> io::Result<File> {
    File::options().write(true).create(true).truncate(false).open(path)
}

/// Returns cryptographically secure random bytes. `N` must be at most 256.
///
/// # Errors
/// The system's random number generator fails.
pub fn random_bytes<const N: usize>() -> io::Result<[u8; N]> {
    // Only a longer request can be filled partly.
    const { assert!(N <= 256) };
    let mut bytes = [0; N];
    #[cfg(target_os = "linux")]
    if crate::uses_linux_calls() {
        rustix::rand::getrandom(&mut bytes[..], rustix::rand::GetRandomFlags::empty())?;
        return Ok(bytes);
    }
    File::open("/dev/urandom")?.read_exact(&mut bytes)?;
    Ok(bytes)
}

/// Creates `dir` and any missing ancestors durably. POSIX guarantees that a directory entry survives a power
/// failure only once its parent is synced, so this syncs every parent. It does so even if `dir` exists,
/// because the process that created it may have died before the sync.
///
/// # Errors
/// Returns any file system error.
pub fn make_directory(dir: &Path) -> io::Result<()> {
    let path = std::path::absolute(dir)?;
    let above: Vec<_> = path.ancestors().collect();
    for pair in above.windows(2).rev() {
        let [inner, outer] = pair else { continue };
        let is_new = !inner.is_dir();
        if is_new && let Err(e) = std::fs::create_dir(inner) {
            // Ignore the error if the directory was created concurrently.
            if !inner.is_dir() {
                return Err(e);
            }
        }
        match File::open(outer).and_then(|outer| outer.sync_all()) {
            // Ignore the error if the directory already existed: its parent may be unreadable, or on a file
            // system that cannot sync directories.
            Err(_) if !is_new => {}
            // A parent that is writable but not readable cannot be opened for syncing, so sync all file systems
            // instead.
            Err(e) if e.kind() == io::ErrorKind::PermissionDenied => rustix::fs::sync(),
            outcome => outcome?,
        }
    }
    Ok(())
}

/// Evicts a file from the page cache, so that the next read comes from the disk. Only Linux can do that; other systems
/// merely sync the file.
///
/// # Errors
/// The file cannot be opened or synced.
pub fn evict(path: &Path) -> io::Result<()> {
    let file = File::open(path)?;
    // Only clean pages can be evicted.
    file.sync_all()?;
    #[cfg(target_os = "linux")]
    if crate::uses_linux_calls() {
        rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed)?;
    }
    Ok(())
}

/// Adds `nice` to the calling thread's nice value. The thread keeps its priority if that is not permitted, and on systems
/// other than Linux, whose priorities apply to the whole process.
pub fn lower_priority(nice: i32) {
    if crate::uses_linux_calls() {
        let _ = rustix::process::nice(nice);
    }
}
