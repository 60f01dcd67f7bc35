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
