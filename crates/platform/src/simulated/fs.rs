//! Files. Each item has the name, the behaviour and the errors of its counterpart in [`std::fs`].

use std::ffi::OsString;
use std::fs::TryLockError;
use std::io::{self, ErrorKind, Read, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use super::context;
use super::file_system::{FileSystem, OpenFile};
use crate::os;
pub use crate::os::Space;

/// Calls `simulated` in a simulation, and `real` elsewhere.
fn either<T>(
    real: impl FnOnce() -> io::Result<T>,
    simulated: impl FnOnce(&dyn FileSystem) -> io::Result<T>,
) -> io::Result<T> {
    match context::environment() {
        Some(environment) => simulated(environment.file_system().ok_or(ErrorKind::Unsupported)?),
        None => real(),
    }
}

/// Like [`std::fs::File`].
#[derive(Debug)]
pub struct File(Handle);

#[derive(Debug)]
enum Handle {
    Real(std::fs::File),
    Simulated { file: Box<dyn OpenFile>, position: u64 },
}

impl From<std::fs::File> for File {
    fn from(file: std::fs::File) -> Self {
        Self(Handle::Real(file))
    }
}

impl File {
    fn simulated(file: Box<dyn OpenFile>) -> Self {
        Self(Handle::Simulated { file, position: 0 })
    }

    /// Like [`std::fs::File::open`].
    pub fn open(path: impl AsRef<Path>) -> io::Result<Self> {
        let path = path.as_ref();
        either(|| std::fs::File::open(path).map(Self::from), |fs| fs.open(path).map(Self::simulated))
    }

    /// Like [`std::fs::File::create`].
    pub fn create(path: impl AsRef<Path>) -> io::Result<Self> {
        let path = path.as_ref();
        either(|| std::fs::File::create(path).map(Self::from), |fs| fs.create(path).map(Self::simulated))
    }

    /// Like [`std::fs::File::create_new`].
    pub fn create_new(path: impl AsRef<Path>) -> io::Result<Self> {
        let path = path.as_ref();
        either(
            || std::fs::File::create_new(path).map(Self::from),
            |_| if exists(path)? { Err(ErrorKind::AlreadyExists.into()) } else { Self::create(path) },
        )
    }

    /// Like [`std::fs::File::sync_all`].
    pub fn sync_all(&self) -> io::Result<()> {
        match &self.0 {
            Handle::Real(file) => file.sync_all(),
            Handle::Simulated { file, .. } => file.sync(),
        }
    }

    /// Like [`std::fs::File::sync_data`].
    pub fn sync_data(&self) -> io::Result<()> {
        as_real(self).map_or_else(|| self.sync_all(), std::fs::File::sync_data)
    }

    /// Like [`std::fs::File::try_lock`]. A simulated lock is always free.
    pub fn try_lock(&self) -> Result<(), TryLockError> {
        as_real(self).map_or(Ok(()), std::fs::File::try_lock)
    }
}

impl FileExt for File {
    fn read_at(&self, out: &mut [u8], offset: u64) -> io::Result<usize> {
        match &self.0 {
            Handle::Real(file) => file.read_at(out, offset),
            Handle::Simulated { file, .. } => read_some(&**file, out, offset),
        }
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<usize> {
        match &self.0 {
            Handle::Real(file) => file.write_at(bytes, offset),
            Handle::Simulated { file, .. } => file.write_at(bytes, offset),
        }
    }
}

fn read_some(file: &dyn OpenFile, out: &mut [u8], offset: u64) -> io::Result<usize> {
    let len = file.size()?.saturating_sub(offset).min(out.len() as u64) as usize;
    if len > 0 {
        file.read_exact_at(&mut out[..len], offset)?;
    }
    Ok(len)
}

impl Read for File {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        match &mut self.0 {
            Handle::Real(file) => file.read(out),
            Handle::Simulated { file, position } => {
                read_some(&**file, out, *position).inspect(|len| *position += *len as u64)
            }
        }
    }
}

impl Write for File {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match &mut self.0 {
            Handle::Real(file) => file.write(bytes),
            Handle::Simulated { file, position } => {
                file.write_at(bytes, *position).inspect(|len| *position += *len as u64)
            }
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Returns the operating system's file, for system calls that a simulated file does not support.
#[must_use]
pub const fn as_real(file: &File) -> Option<&std::fs::File> {
    match &file.0 {
        Handle::Real(file) => Some(file),
        Handle::Simulated { .. } => None,
    }
}

/// Opens a file for writing without truncating it, and creates it if it is missing.
pub fn open_or_create(path: &Path) -> io::Result<File> {
    either(
        || os::open_or_create(path).map(File::from),
        |_| if exists(path)? { File::open(path) } else { File::create(path) },
    )
}

/// Returns the size of the file system that contains `path`.
pub fn space(path: &Path) -> io::Result<Space> {
    either(|| os::space(path), |fs| fs.space(path))
}

/// Like [`std::fs::exists`].
pub fn exists(path: impl AsRef<Path>) -> io::Result<bool> {
    either(
        || std::fs::exists(&path),
        |fs| match fs.open(path.as_ref()) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
            opened => opened.map(|_| true),
        },
    )
}

/// Like [`std::fs::read`].
pub fn read(path: impl AsRef<Path>) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    File::open(path)?.read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// Like [`std::fs::rename`].
pub fn rename(from: impl AsRef<Path>, to: impl AsRef<Path>) -> io::Result<()> {
    either(|| std::fs::rename(&from, &to), |fs| fs.rename(from.as_ref(), to.as_ref()))
}

/// Like [`std::fs::create_dir`].
pub fn create_dir(path: impl AsRef<Path>) -> io::Result<()> {
    either(|| std::fs::create_dir(&path), |fs| fs.create_dir(path.as_ref()))
}

/// Creates a directory durably, unless it exists. Outside a simulation it also creates missing ancestors.
pub fn make_directory(dir: &Path) -> io::Result<()> {
    either(|| os::make_directory(dir), |fs| if exists(dir)? { Ok(()) } else { fs.create_dir(dir) })
}

/// Evicts a file from the page cache, so that the next read comes from the disk. A simulation has no such cache.
pub fn evict(path: &Path) -> io::Result<()> {
    either(|| os::evict(path), |_| Ok(()))
}

/// Like [`std::fs::remove_file`].
pub fn remove_file(path: impl AsRef<Path>) -> io::Result<()> {
    either(|| std::fs::remove_file(&path), |fs| fs.remove(path.as_ref()))
}

/// Like [`std::fs::remove_dir_all`].
pub fn remove_dir_all(path: impl AsRef<Path>) -> io::Result<()> {
    fn remove_all(fs: &dyn FileSystem, path: &Path) -> io::Result<()> {
        if fs.is_dir(path) {
            fs.list(path)?.iter().try_for_each(|name| remove_all(fs, &path.join(name)))?;
        }
        fs.remove(path)
    }
    either(|| std::fs::remove_dir_all(&path), |fs| remove_all(fs, path.as_ref()))
}

/// Like [`std::fs::Metadata`].
#[derive(Clone, Copy, Debug)]
pub struct Metadata {
    len: u64,
    is_dir: bool,
}

#[expect(clippy::len_without_is_empty, reason = "std has no such method")]
impl Metadata {
    /// Returns the length in bytes.
    #[must_use]
    pub fn len(&self) -> u64 {
        self.len
    }

    /// Returns whether the file is a directory.
    #[must_use]
    pub fn is_dir(&self) -> bool {
        self.is_dir
    }
}

/// Like [`std::fs::metadata`].
pub fn metadata(path: impl AsRef<Path>) -> io::Result<Metadata> {
    let path = path.as_ref();
    either(
        || std::fs::metadata(path).map(|real| Metadata { len: real.len(), is_dir: real.is_dir() }),
        |fs| Ok(Metadata { len: fs.open(path)?.size()?, is_dir: fs.is_dir(path) }),
    )
}

/// Like [`std::fs::FileType`].
#[derive(Clone, Copy, Debug)]
pub struct FileType {
    is_dir: bool,
}

impl FileType {
    /// Returns whether the file is a directory.
    #[must_use]
    pub fn is_dir(&self) -> bool {
        self.is_dir
    }
}

/// Like [`std::fs::DirEntry`].
#[derive(Debug)]
pub struct DirEntry(PathBuf);

impl DirEntry {
    /// Returns the directory's path joined with the entry's name.
    #[must_use]
    pub fn path(&self) -> PathBuf {
        self.0.clone()
    }

    /// Returns the entry's name.
    #[must_use]
    pub fn file_name(&self) -> OsString {
        self.0.file_name().unwrap_or_default().to_owned()
    }

    /// Returns the entry's type, without following a symbolic link.
    pub fn file_type(&self) -> io::Result<FileType> {
        let is_dir =
            either(|| Ok(std::fs::symlink_metadata(&self.0)?.is_dir()), |fs| Ok(fs.is_dir(&self.0)))?;
        Ok(FileType { is_dir })
    }
}

/// Like [`std::fs::read_dir`].
pub fn read_dir(path: impl AsRef<Path>) -> io::Result<std::vec::IntoIter<io::Result<DirEntry>>> {
    let path = path.as_ref();
    let entries: Vec<_> = either(
        || Ok(std::fs::read_dir(path)?.map(|entry| Ok(DirEntry(entry?.path()))).collect()),
        |fs| Ok(fs.list(path)?.iter().map(|name| Ok(DirEntry(path.join(name)))).collect()),
    )?;
    Ok(entries.into_iter())
}
