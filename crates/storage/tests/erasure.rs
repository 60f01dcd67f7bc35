//! An erasure removes a destroyed group from every file and keeps all others, also across power failures.

use std::path::Path;
use std::time::{Duration, Instant};

use bytes::Bytes;
use pontoon_raft_core::types::{Entry, GroupId, Payload};
use pontoon_storage::disk::Disk as _;
use pontoon_storage::disk::memory::MemoryDisk;
use pontoon_storage::internal::ErasureStatus;
use pontoon_storage::{GroupWrite, LogStore, Options};

use crate::common::*;

const SECRET: &[u8] = b"a tenant's secret";
const ENTRIES: u64 = 150;

/// Writes group 1 with secrets and group 2 without, to the cold tier and to recycled segments. Then destroys group 1.
fn fill_and_destroy(store: &LogStore) {
    put(store, vec![create(1), create(2)]).unwrap();
    for index in 1..=ENTRIES {
        let secret =
            Entry { payload: Payload::Command(Bytes::from(SECRET.repeat(40))), ..entry(1, index, 1, 0) };
        let secrets = GroupWrite { entries: vec![secret], ..append(1, index, 0, 1, 0) };
        put(store, vec![secrets, append(2, index, 1, 1, 100)]).unwrap();
    }
    wait_until(|| store.stats().checkpoints >= 3);
    put(store, vec![GroupWrite { destroy: true, ..write(1) }]).unwrap();
}

fn wait_until(holds: impl Fn() -> bool) {
    let began = Instant::now();
    while !holds() {
        assert!(began.elapsed() < Duration::from_secs(60), "waited too long");
        std::thread::sleep(Duration::from_millis(5));
    }
}

fn begin(store: &LogStore) {
    store.begin_erasure(pontoon_platform::time::Instant::now() + Duration::from_secs(3600));
}

fn outcome(store: &LogStore) -> ErasureStatus {
    wait_until(|| store.erasure() != ErasureStatus::Running);
    store.erasure()
}

fn has_secret(bytes: &[u8]) -> bool {
    bytes.windows(SECRET.len()).any(|window| window == SECRET)
}

fn files_with_secret(disk: &MemoryDisk) -> Vec<String> {
    let names = disk.list().unwrap().into_iter();
    names.filter(|name| disk.read(name).is_some_and(|bytes| has_secret(&bytes))).collect()
}

fn assert_keeps_the_other_group(store: &LogStore, entries: u64) {
    assert_eq!(all_entries(store, 2), Vec::from_iter((1..=entries).map(|index| entry(2, index, 1, 100))));
    assert!(store.is_tombstoned(GroupId(1)));
}

#[test]
fn a_power_cut_during_an_erasure_loses_nothing_and_one_after_it_brings_nothing_back() {
    let (disk, mut options) = (MemoryDisk::recording(), repairing());
    // A routine rewrite of the cold tier would replace its outline while the test reads the files.
    options.cold_slack_bytes = 1 << 30;
    let (store, _) = open_memory(&disk, options).unwrap();
    fill_and_destroy(&store);
    let before = files_with_secret(&disk);
    for kind in ["journal-", "COLD", "outline-cold-"] {
        assert!(before.iter().any(|name| name.starts_with(kind)), "no {kind} in {before:?}");
    }
    let began = disk.recorded();
    begin(&store);
    assert_eq!(outcome(&store), ErasureStatus::Done);
    let ended = disk.recorded();
    for seed in 0..10 {
        assert_eq!(files_with_secret(&disk.after_power_cut(ended, seed).0), [""; 0]);
    }
    // The erasures mostly wait, so they run at the same time.
    let cuts = (began..ended).step_by(pontoon_testing::variant(3, 1)).map(|at| {
        let (cut, _) = disk.after_power_cut(at, at as u64);
        let (store, _) = open_memory(&cut, repairing()).unwrap();
        assert_eq!(store.erasure(), ErasureStatus::Stopped);
        begin(&store);
        (at, cut, store)
    });
    for (at, cut, store) in Vec::from_iter(cuts) {
        assert_eq!(outcome(&store), ErasureStatus::Done, "cut {at}");
        assert_eq!(files_with_secret(&cut), [""; 0], "cut {at}");
        drop(store);
        assert_keeps_the_other_group(&open_memory(&cut, repairing()).unwrap().0, ENTRIES);
    }
}

#[test]
fn an_erasure_ends_while_another_group_writes() {
    let disk = MemoryDisk::new();
    let (store, _) = open_memory(&disk, repairing()).unwrap();
    fill_and_destroy(&store);
    begin(&store);
    let last = std::cell::Cell::new(ENTRIES);
    wait_until(|| {
        last.set(last.get() + 1);
        put(&store, vec![append(2, last.get(), 1, 1, 100)]).unwrap();
        store.erasure() == ErasureStatus::Done
    });
    assert_eq!(files_with_secret(&disk), [""; 0]);
    assert_keeps_the_other_group(&store, last.get());
}

#[test]
fn segments_that_are_kept_for_a_follower_go_once_the_erasure_is_urgent() {
    let (disk, mut options) = (MemoryDisk::new(), repairing());
    options.kept_segments_max = 100;
    let (store, _) = open_memory(&disk, options).unwrap();
    let secret = Entry { payload: Payload::Command(SECRET.into()), ..entry(1, 1, 1, 0) };
    put(&store, vec![create(1), create(2), GroupWrite { entries: vec![secret], ..append(1, 1, 0, 1, 0) }])
        .unwrap();
    (1..=600).for_each(|index| put(&store, vec![append(2, index, 1, 1, 100)]).unwrap());
    put(&store, vec![GroupWrite { destroy: true, ..write(1) }]).unwrap();
    assert_eq!(store.stats().checkpoints, 0);
    store.begin_erasure(pontoon_platform::time::Instant::now());
    assert_eq!(outcome(&store), ErasureStatus::Done);
    assert_eq!(files_with_secret(&disk), [""; 0]);
    assert_keeps_the_other_group(&store, 600);
}

#[test]
fn an_erasure_does_not_take_the_last_free_space() {
    let (disk, mut options) = (MemoryDisk::new(), repairing());
    // A routine rewrite of the cold tier would free space at any time.
    options.cold_slack_bytes = 1 << 30;
    let (store, _) = open_memory(&disk, options).unwrap();
    fill_and_destroy(&store);
    wait_until(|| store.stats().live_segments == 3 && store.stats().spare_segments == 1);
    let used: usize = disk.list().unwrap().iter().filter_map(|name| Some(disk.read(name)?.len())).sum();
    disk.set_capacity(Some(used as u64 + (20 << 10)));
    begin(&store);
    assert_eq!(outcome(&store), ErasureStatus::Stopped);
    put(&store, vec![append(2, ENTRIES + 1, 1, 1, 100)]).unwrap();
    disk.set_capacity(None);
    begin(&store);
    assert_eq!(outcome(&store), ErasureStatus::Done);
    assert_eq!(files_with_secret(&disk), [""; 0]);
}

fn count_with_secret(dir: &Path) -> usize {
    let count = |path: &Path| match path.is_dir() {
        true => count_with_secret(path),
        false => usize::from(std::fs::read(path).is_ok_and(|bytes| has_secret(&bytes))),
    };
    std::fs::read_dir(dir).unwrap().map(|entry| count(&entry.unwrap().path())).sum()
}

#[test]
fn an_erasure_reaches_sled_and_the_copy_that_an_interrupted_dry_run_has_left() {
    let (dir, mut options): (_, Options) = (tempfile::tempdir().unwrap(), repairing());
    options.cold_slack_bytes = 1 << 30;
    let (store, _) = LogStore::open(dir.path(), options.clone()).unwrap();
    fill_and_destroy(&store);
    drop(store);
    assert!(count_with_secret(&dir.path().join("cold")) > 0);
    copy_dir(&dir.path().join("cold"), &dir.path().join("dry-run/cold"));
    let (store, _) = LogStore::open(dir.path(), options).unwrap();
    begin(&store);
    assert_eq!(outcome(&store), ErasureStatus::Done);
    assert_eq!(count_with_secret(dir.path()), 0);
    assert_keeps_the_other_group(&store, ENTRIES);
}
