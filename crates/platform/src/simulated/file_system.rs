//! The interface of a simulated file system.

use std::fmt::Debug;
use std::io;
use std::path::Path;

use crate::os::Space;

/// The files and directories of a simulation. Each method fails like the system call that it stands for.
pub trait FileSystem {
    /// Opens an existing file or directory.
    fn open(&self, path: &Path) -> io::Result<Box<dyn OpenFile>>;

    /// Creates an empty file, replacing any file of that name.
    fn create(&self, path: &Path) -> io::Result<Box<dyn OpenFile>>;

    /// Creates a directory.
    fn create_dir(&self, path: &Path) -> io::Result<()>;

    /// Returns whether `path` is a directory.
    fn is_dir(&self, path: &Path) -> bool;

    /// Returns the names of a directory's files and subdirectories.
    fn list(&self, path: &Path) -> io::Result<Vec<String>>;

    /// Renames a file.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;

    /// Removes a file or an empty directory.
    fn remove(&self, path: &Path) -> io::Result<()>;

    /// Returns the size of the file system that contains the directory `path`.
    fn space(&self, path: &Path) -> io::Result<Space>;
}

/// An open file or directory of a [`FileSystem`].
pub trait OpenFile: Send + Sync + Debug {
    /// Fills `out` from `offset`.
    fn read_exact_at(&self, out: &mut [u8], offset: u64) -> io::Result<()>;

    /// Writes a prefix of `bytes` at `offset`, and returns its length.
    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<usize>;

    /// Makes a file's contents, or a directory's names, durable.
    fn sync(&self) -> io::Result<()>;

    /// Returns the length in bytes.
    fn size(&self) -> io::Result<u64>;
}
