//! A conformance suite for implementations of [`Disk`], the backend of the log store.
//!
//! ```
//! use std::sync::Arc;
//!
//! use pontoon_storage::disk::memory::MemoryDisk;
//!
//! pontoon_storage::conformance::check_disk(Arc::new(MemoryDisk::new()))?;
//! # Ok::<(), Box<dyn std::error::Error + Send + Sync>>(())
//! ```

use std::error::Error;
use std::io::ErrorKind;
use std::sync::Arc;

use bytes::Bytes;
use pontoon_raft_core::types::{
    Entry, EntryId, GroupId, HardState, LogIndex, Payload, ReplicaId, StoreId, Term,
};

use crate::batch::{Batch, GroupWrite};
use crate::config::Options;
use crate::disk::{Disk, DiskFile};
use crate::log_store::LogStore;

type Outcome<T = ()> = Result<T, Box<dyn Error + Send + Sync>>;

/// The number of entries that the suite appends at each opening. They fill several segments.
const ENTRIES: u64 = 64;

/// Checks an empty disk against the contract of [`Disk`] and [`DiskFile`], and then runs a log store on it through
/// appends, truncations and reopening. It cannot check that a sync survives a power failure.
///
/// # Errors
/// Returns the first rule that the disk violates, or the disk's own error.
pub fn check_disk(disk: Arc<dyn Disk>) -> Result<(), Box<dyn Error + Send + Sync>> {
    require(disk.list()?.is_empty(), "the suite needs an empty disk")?;
    check_files(&*disk)?;
    check_names(&*disk)?;
    check_log(disk)
}

fn require(holds: bool, rule: &str) -> Outcome {
    if holds { Ok(()) } else { Err(rule.into()) }
}

fn contents(file: &dyn DiskFile) -> Outcome<Vec<u8>> {
    let mut bytes = vec![0; usize::try_from(file.len()?)?];
    file.read_at(0, &mut bytes)?;
    Ok(bytes)
}

fn check_files(disk: &dyn Disk) -> Outcome {
    let is_missing = disk.open("a").is_err_and(|error| error.kind() == ErrorKind::NotFound);
    require(is_missing, "`open` must fail with `NotFound` for a missing file")?;
    let file = disk.create("a")?;
    file.write_at(2, b"cd")?;
    require(contents(&*file)? == b"\0\0cd", "a write past the end must fill the gap with zeros")?;
    file.write_at(1, b"BC")?;
    require(contents(&*disk.open("a")?)? == b"\0BCd", "every handle must see a write before it is synced")?;
    require(file.read_at(3, &mut [0; 2]).is_err(), "a read past the end must fail")?;
    file.sync()?;
    file.read_from_disk()?;
    require(contents(&*file)? == b"\0BCd", "`read_from_disk` must keep synced data")?;
    match file.set_len(2).and_then(|()| file.set_len(3)) {
        Err(error) if error.kind() == ErrorKind::Unsupported => {}
        resized => {
            resized?;
            require(contents(&*file)? == b"\0B\0", "`set_len` must truncate, and extend with zeros")?;
        }
    }
    require(disk.create("a")?.is_empty()?, "`create` must truncate an existing file")?;
    Ok(disk.remove("a")?)
}

fn check_names(disk: &dyn Disk) -> Outcome {
    let file = disk.create("new")?;
    disk.create("old")?.write_at(0, b"old")?;
    disk.rename("new", "old")?;
    disk.sync_names()?;
    file.write_at(0, b"n")?;
    require(disk.list()? == ["old"], "`rename` must replace the target and remove the source")?;
    require(contents(&*disk.open("old")?)? == b"n", "an open handle must follow its file through a rename")?;
    disk.remove("old")?;
    require(disk.list()?.is_empty(), "`list` must omit a removed file")?;
    require(disk.free_bytes()? > 0, "`free_bytes` must be positive on an empty disk")
}

fn check_log(disk: Arc<dyn Disk>) -> Outcome {
    let options = Options {
        segment_bytes: 16 << 10,
        live_segments_max: 2,
        space_reserve_bytes: 0,
        ..Options::default()
    };
    let (group, mut expected) = (GroupId(1), Vec::<Entry>::new());
    for term in (1..=3).map(Term) {
        let (log, _) = LogStore::open_on(Arc::clone(&disk), options.clone())?;
        let mut found = Vec::new();
        while found.len() < expected.len() {
            let rest = LogIndex(found.len() as u64 + 1)..LogIndex(expected.len() as u64 + 1);
            found.extend(log.entries(group, rest, u64::MAX)?);
        }
        require(found == expected, "a reopened log must have every committed entry")?;
        expected.truncate(expected.len() / 2);
        for _ in 0..ENTRIES {
            let index = LogIndex(expected.len() as u64 + 1);
            let payload = Payload::Command(Bytes::from(vec![index.0 as u8; 1000]));
            expected.push(Entry { index, term, id: EntryId::NONE, payload });
            let write = GroupWrite {
                group,
                create: Some(ReplicaId { store: StoreId(1), number: 1 }),
                hard_state: Some(HardState { term, voted_for: None }),
                truncate_from: Some(index),
                entries: expected.last().cloned().into_iter().collect(),
                ..GroupWrite::default()
            };
            log.commit(Batch { groups: vec![write] })?;
        }
        log.close();
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::RealDisk;
    use crate::disk::memory::MemoryDisk;

    #[test]
    fn a_real_directory_conforms() {
        let dir = tempfile::tempdir().unwrap();
        check_disk(Arc::new(RealDisk::new(dir.path()).unwrap())).unwrap();
    }

    #[test]
    fn a_truncation_is_durable_only_after_a_sync() {
        let disk = MemoryDisk::recording();
        let file = disk.create("a").unwrap();
        file.write_at(0, b"abcd").and_then(|()| file.sync()).and_then(|()| disk.sync_names()).unwrap();
        file.set_len(1).unwrap();
        let outcomes = || {
            let after_cut = |seed| disk.after_power_cut(disk.recorded(), seed).0.read("a").unwrap();
            (0..20).map(after_cut).collect::<std::collections::BTreeSet<_>>()
        };
        assert_eq!(outcomes(), [b"a".to_vec(), b"abcd".to_vec()].into());
        file.sync().unwrap();
        assert_eq!(outcomes(), [b"a".to_vec()].into());
    }
}
