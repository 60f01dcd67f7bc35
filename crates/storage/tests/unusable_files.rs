//! Blocks that the disk cannot read, and outlines that it cannot write.

use std::sync::Arc;
use std::{fs, io};

use pontoon_storage::LogStore;
use pontoon_storage::disk::memory::MemoryDisk;
use pontoon_storage::disk::{Disk, DiskFile};

use crate::common::*;
use crate::repair_at_open::{check, fill_and_close, killed, stopped};

/// A disk on which each read of one block fails with `EIO`, even after a write.
#[derive(Debug)]
struct BadBlock {
    disk: MemoryDisk,
    name: String,
    offset: u64,
}

#[derive(Debug)]
struct File(Arc<dyn DiskFile>, u64);

impl Disk for BadBlock {
    fn open(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        let file = self.disk.open(name)?;
        Ok(if name == self.name { Arc::new(File(file, self.offset)) } else { file })
    }
    fn create(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        self.disk.create(name)
    }
    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.disk.rename(from, to)
    }
    fn remove(&self, name: &str) -> io::Result<()> {
        self.disk.remove(name)
    }
    fn list(&self) -> io::Result<Vec<String>> {
        self.disk.list()
    }
    fn sync_names(&self) -> io::Result<()> {
        self.disk.sync_names()
    }
    fn free_bytes(&self) -> io::Result<u64> {
        self.disk.free_bytes()
    }
    fn place(&self) -> String {
        self.disk.place()
    }
}

impl DiskFile for File {
    fn read_at(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        if offset < self.1 + 4096 && self.1 < offset + out.len() as u64 {
            return Err(rustix::io::Errno::IO.into());
        }
        self.0.read_at(offset, out)
    }
    fn write_some_at(&self, offset: u64, bytes: &[u8]) -> io::Result<usize> {
        self.0.write_some_at(offset, bytes)
    }
    fn sync(&self) -> io::Result<()> {
        self.0.sync()
    }
    fn len(&self) -> io::Result<u64> {
        self.0.len()
    }
}

#[test]
fn an_unreadable_block_of_any_file_costs_only_commands() {
    for (disk, model) in [stopped(3, 120), killed(4, 120)] {
        for name in disk.list().unwrap() {
            for offset in (0..disk.read(&name).unwrap().len() as u64).step_by(4096) {
                let disk = Arc::new(BadBlock { disk: disk.copy(), name: name.clone(), offset });
                let opened = LogStore::open_on(disk, repairing());
                check(&opened.unwrap_or_else(|e| panic!("{name}, offset {offset}: {e}")).0, &model);
            }
        }
    }
}

#[test]
fn an_outline_that_cannot_be_written_is_reported_until_a_retry_succeeds() {
    let dir = memory_dir();
    let mut options = repairing();
    options.cold_slack_bytes = 1 << 30;
    let model = fill_and_close(LogStore::open(dir.path(), options.clone()).unwrap().0, 2, 100);
    let paths = |prefix: &str| -> Vec<_> {
        let files = fs::read_dir(dir.path()).unwrap().map(Result::unwrap);
        files
            .filter(|file| file.file_name().to_str().unwrap().starts_with(prefix))
            .map(|it| it.path())
            .collect()
    };
    let outlines = paths("outline-");
    for path in &outlines {
        fs::remove_file(path).unwrap();
        fs::create_dir(path).unwrap();
    }
    let (store, _) = LogStore::open(dir.path(), options.clone()).unwrap();
    // The cold tier's outline gets another name, so its retry succeeds at once.
    let reported = store.damage().into_iter().filter(|it| it.what.contains("cannot be written")).count();
    assert!(reported >= outlines.len() - 1, "{:?}", store.damage());
    outlines.iter().for_each(|path| fs::remove_dir(path).unwrap());
    until("the retry", || store.damage().is_empty());
    store.close();
    paths("journal-").iter().for_each(|path| fs::remove_file(path).unwrap());
    paths("cold").iter().for_each(|path| fs::remove_dir_all(path).unwrap());
    check(&LogStore::open(dir.path(), options).unwrap().0, &model);
}
