//! `LOCK`: one process per data directory.

use std::fs::{File, OpenOptions, TryLockError};
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use crate::error::OpenError;

const FILE: &str = "LOCK";
/// Timeout for locking the data directory. A process that was just killed may still be closing its files.
const ACQUIRE_TIMEOUT: Duration = Duration::from_millis(500);

/// The directory lock, held while the store is open. The OS releases it when the process exits for any reason.
#[derive(Debug)]
pub(crate) struct Lock {
    _file: File,
}

impl Lock {
    /// Locks a directory for opening the store, creating the lock file if needed.
    pub(crate) fn acquire(dir: &Path) -> Result<Self, OpenError> {
        let path = dir.join(FILE);
        let file = OpenOptions::new().read(true).write(true).create(true).truncate(false).open(&path);
        Self::hold(file.map_err(OpenError::io("open", path.display().to_string()))?, dir)
    }

    /// Locks a directory for read-only access, without creating anything. Returns `None` if there is no lock
    /// file (in a copy, for example), since no process can have the store open then.
    pub(crate) fn acquire_existing(dir: &Path) -> Result<Option<Self>, OpenError> {
        let path = dir.join(FILE);
        match File::open(&path) {
            Ok(file) => Self::hold(file, dir).map(Some),
            Err(e) if e.kind() == std::io::ErrorKind::NotFound => Ok(None),
            Err(e) => Err(OpenError::io("open", path.display().to_string())(e)),
        }
    }

    fn hold(file: File, dir: &Path) -> Result<Self, OpenError> {
        let path = dir.join(FILE);
        let began = Instant::now();
        loop {
            match file.try_lock() {
                Ok(()) => return Ok(Self { _file: file }),
                Err(TryLockError::WouldBlock) if began.elapsed() < ACQUIRE_TIMEOUT => {
                    thread::sleep(Duration::from_millis(10));
                }
                Err(TryLockError::WouldBlock) => {
                    return Err(OpenError::Locked { dir: dir.display().to_string() });
                }
                Err(TryLockError::Error(e)) => {
                    return Err(OpenError::io("lock", path.display().to_string())(e));
                }
            }
        }
    }
}
