//! A disk that shows the files of another one, and keeps all changes to itself.

use std::collections::BTreeSet;
use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use crate::disk::{Disk, DiskFile};

/// A union of two disks. Files of `lower` can be read, replaced and removed, but not written or renamed. Subdirectories are
/// those of `upper`.
#[derive(Debug)]
pub(crate) struct Overlay {
    lower: Arc<dyn Disk>,
    upper: Arc<dyn Disk>,
    /// The names that no longer refer to a file of `lower`.
    hidden: Mutex<BTreeSet<String>>,
}

impl Overlay {
    pub(crate) fn new(lower: Arc<dyn Disk>, upper: Arc<dyn Disk>) -> Self {
        Self { lower, upper, hidden: Mutex::default() }
    }

    fn hidden(&self) -> MutexGuard<'_, BTreeSet<String>> {
        self.hidden.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns whether the name referred to `lower` until now.
    fn hide(&self, name: &str) -> bool {
        self.hidden().insert(name.to_owned())
    }
}

impl Disk for Overlay {
    fn open(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        let is_hidden = self.hidden().contains(name);
        if is_hidden { self.upper.open(name) } else { Ok(Arc::new(ReadOnly(self.lower.open(name)?))) }
    }
    fn create(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        self.hide(name);
        self.upper.create(name)
    }
    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.upper.open(from)?;
        self.hide(to);
        self.upper.rename(from, to)
    }
    fn remove(&self, name: &str) -> io::Result<()> {
        if self.hide(name) { Ok(()) } else { self.upper.remove(name) }
    }
    fn list(&self) -> io::Result<Vec<String>> {
        let mut names = self.lower.list()?;
        names.retain(|name| !self.hidden().contains(name));
        names.extend(self.upper.list()?);
        Ok(names)
    }
    fn sync_names(&self) -> io::Result<()> {
        Ok(())
    }
    fn free_bytes(&self) -> io::Result<u64> {
        self.upper.free_bytes()
    }
    fn place(&self) -> String {
        self.lower.place()
    }
    fn directory(&self) -> Option<&Path> {
        self.upper.directory()
    }
    fn subdirectory(&self, name: &str) -> io::Result<Arc<dyn Disk>> {
        self.upper.subdirectory(name)
    }
}

#[derive(Debug)]
struct ReadOnly(Arc<dyn DiskFile>);

impl DiskFile for ReadOnly {
    fn read_at(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        self.0.read_at(offset, out)
    }
    fn write_some_at(&self, _: u64, _: &[u8]) -> io::Result<usize> {
        Err(io::ErrorKind::ReadOnlyFilesystem.into())
    }
    fn sync(&self) -> io::Result<()> {
        Ok(())
    }
    fn len(&self) -> io::Result<u64> {
        self.0.len()
    }
}
