//! The stores' data directories, as a tree of paths on the simulated drives.
//!
//! Each process mounts its store's drive at a path of its own, so a path identifies the process that uses it. A power cut
//! loses unsynced data and file names. A new directory is durable at once.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use pontoon_node::StoreId;
use pontoon_node::storage::disk::{Disk, DiskFile};
use pontoon_platform::fs::Space;
use pontoon_platform::simulation::{FileSystem, OpenFile};

use crate::disk::{Drive, LOG};
use crate::world::{Life, lock};

const ROOT: &str = "/simulated";
const EIO: i32 = 5;
const CAPACITY_BYTES: u64 = 16 << 30;

#[derive(Debug, Default)]
pub struct Files {
    mounts: Mutex<Vec<(StoreId, Arc<Drive>, Life)>>,
    /// The directories of each store, relative to its data directory.
    directories: Mutex<BTreeMap<StoreId, BTreeSet<PathBuf>>>,
    unreadable: Unreadable,
}

/// An offset in each of some files at which reads fail, until the file is replaced.
type Unreadable = Arc<Mutex<BTreeMap<(StoreId, PathBuf), u64>>>;

/// A path within a data directory.
struct Resolved {
    store: StoreId,
    drive: Arc<Drive>,
    life: Life,
    path: PathBuf,
}

impl Files {
    /// Returns the path at which a process sees its store's data directory.
    pub fn mount(&self, store: StoreId, drive: &Arc<Drive>, life: &Life) -> PathBuf {
        let initial = || ["", LOG, "meta", "kv"].map(PathBuf::from).into();
        lock(&self.directories).entry(store).or_insert_with(initial);
        let mut mounts = lock(&self.mounts);
        mounts.push((store, Arc::clone(drive), life.clone()));
        Path::new(ROOT).join((mounts.len() - 1).to_string())
    }

    /// Forgets a store's directories, after its drive was wiped.
    pub fn wipe(&self, store: StoreId) {
        lock(&self.directories).remove(&store);
        lock(&self.unreadable).retain(|(of, _), _| *of != store);
    }

    /// Makes the reads of one byte of a file fail. `path` is relative to the store's data directory.
    pub fn make_unreadable(&self, store: StoreId, path: &str, offset: u64) {
        lock(&self.unreadable).insert((store, path.into()), offset);
    }

    fn identify(&self, path: &Path) -> io::Result<(StoreId, PathBuf)> {
        self.resolve(path).map(|Resolved { store, path, .. }| (store, path))
    }

    fn wrap(&self, path: &Path, file: Arc<dyn DiskFile>) -> io::Result<Box<dyn OpenFile>> {
        Ok(Box::new(File { file, id: self.identify(path)?, unreadable: Arc::clone(&self.unreadable) }))
    }

    /// Moves a file or a directory to another directory. The simulated drive has no such operation, so this one copies, and
    /// is not atomic.
    fn move_elsewhere(&self, from: &Path, to: &Path) -> io::Result<()> {
        if self.is_dir(from) {
            self.create_dir(to)?;
            self.list(from)?
                .iter()
                .try_for_each(|name| self.move_elsewhere(&from.join(name), &to.join(name)))?;
            return self.remove(from);
        }
        let ((source, name), (target, new_name)) = (self.locate(from)?, self.locate(to)?);
        let (file, copy) = (source.open(name)?, target.create(new_name)?);
        let mut bytes = vec![0; usize::try_from(file.len()?).unwrap_or_default()];
        file.read_at(0, &mut bytes)?;
        copy.write_some_at(0, &bytes)?;
        self.remove(from)
    }

    fn resolve(&self, path: &Path) -> io::Result<Resolved> {
        let mut parts = path.strip_prefix(ROOT).map_err(|_| ErrorKind::NotFound)?.iter();
        let number: Option<usize> = parts.next().and_then(|number| number.to_str()?.parse().ok());
        let mount = number.and_then(|number| lock(&self.mounts).get(number).cloned());
        let (store, drive, life) = mount.ok_or(ErrorKind::NotFound)?;
        if !life.is_alive() {
            return Err(io::Error::other("the process has crashed"));
        }
        Ok(Resolved { store, drive, life, path: parts.collect() })
    }

    fn directory(&self, path: &Path) -> io::Result<Arc<dyn Disk>> {
        let Resolved { store, drive, life, path } = self.resolve(path)?;
        if !lock(&self.directories)[&store].contains(&path) {
            return Err(ErrorKind::NotFound.into());
        }
        Ok(drive.open(&path.to_string_lossy(), &life))
    }

    /// Returns the directory that contains a file, and the file's name.
    fn locate<'a>(&self, path: &'a Path) -> io::Result<(Arc<dyn Disk>, &'a str)> {
        let name = path.file_name().and_then(|name| name.to_str());
        let (parent, name) = path.parent().zip(name).ok_or(ErrorKind::InvalidInput)?;
        Ok((self.directory(parent)?, name))
    }
}

impl FileSystem for Files {
    fn open(&self, path: &Path) -> io::Result<Box<dyn OpenFile>> {
        if let Ok(directory) = self.directory(path) {
            return Ok(Box::new(Directory(directory)));
        }
        let (directory, name) = self.locate(path)?;
        self.wrap(path, directory.open(name)?)
    }

    fn create(&self, path: &Path) -> io::Result<Box<dyn OpenFile>> {
        let (directory, name) = self.locate(path)?;
        lock(&self.unreadable).remove(&self.identify(path)?);
        self.wrap(path, directory.create(name)?)
    }

    fn create_dir(&self, path: &Path) -> io::Result<()> {
        let Resolved { store, path, .. } = self.resolve(path)?;
        let is_new = lock(&self.directories).entry(store).or_default().insert(path);
        if is_new { Ok(()) } else { Err(ErrorKind::AlreadyExists.into()) }
    }

    fn is_dir(&self, path: &Path) -> bool {
        self.directory(path).is_ok()
    }

    fn list(&self, path: &Path) -> io::Result<Vec<String>> {
        let mut names = self.directory(path)?.list()?;
        let Resolved { store, path, .. } = self.resolve(path)?;
        let directories = lock(&self.directories);
        let children = directories[&store].iter().filter(|child| child.parent() == Some(&path));
        names.extend(children.filter_map(|child| Some(child.file_name()?.to_str()?.to_owned())));
        Ok(names)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        if from.parent() != to.parent() {
            return self.move_elsewhere(from, to);
        }
        lock(&self.unreadable).remove(&self.identify(to)?);
        let (directory, name) = self.locate(from)?;
        directory.open(name)?;
        directory.rename(name, self.locate(to)?.1)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        if self.is_dir(path) {
            if !self.list(path)?.is_empty() {
                return Err(ErrorKind::DirectoryNotEmpty.into());
            }
            let Resolved { store, path, .. } = self.resolve(path)?;
            lock(&self.directories).entry(store).or_default().remove(&path);
            return Ok(());
        }
        let (directory, name) = self.locate(path)?;
        directory.open(name)?;
        directory.remove(name)
    }

    fn space(&self, path: &Path) -> io::Result<Space> {
        let free_bytes = self.directory(path)?.free_bytes()?.min(CAPACITY_BYTES);
        Ok(Space { free_bytes, capacity_bytes: CAPACITY_BYTES })
    }
}

#[derive(Debug)]
struct File {
    file: Arc<dyn DiskFile>,
    id: (StoreId, PathBuf),
    unreadable: Unreadable,
}

impl OpenFile for File {
    fn read_exact_at(&self, out: &mut [u8], offset: u64) -> io::Result<()> {
        if lock(&self.unreadable)
            .get(&self.id)
            .is_some_and(|at| (offset..offset + out.len() as u64).contains(at))
        {
            return Err(io::Error::from_raw_os_error(EIO));
        }
        self.file.read_at(offset, out)
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<usize> {
        self.file.write_some_at(offset, bytes)
    }

    fn sync(&self) -> io::Result<()> {
        self.file.sync()
    }

    fn size(&self) -> io::Result<u64> {
        self.file.len()
    }
}

#[derive(Debug)]
struct Directory(Arc<dyn Disk>);

impl OpenFile for Directory {
    fn read_exact_at(&self, _: &mut [u8], _: u64) -> io::Result<()> {
        Err(ErrorKind::IsADirectory.into())
    }

    fn write_at(&self, _: &[u8], _: u64) -> io::Result<usize> {
        Err(ErrorKind::IsADirectory.into())
    }

    fn sync(&self) -> io::Result<()> {
        self.0.sync_names()
    }

    fn size(&self) -> io::Result<u64> {
        Ok(0)
    }
}
