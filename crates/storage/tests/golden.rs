//! Compatibility tests: this version must read every entry of the data directories that earlier versions wrote.
//!
//! Each `tests/golden/<name>/` is a data directory plus a `contents.txt` that lists its expected contents.
//! For a new format version, keep the old directories and add one:
//! `PONTOON_GOLDEN=v2 cargo test -p pontoon-storage --test all golden -- --ignored`.

use crate::common;

use std::fmt::Write as _;
use std::path::{Path, PathBuf};

use common::*;
use pontoon_raft_core::types::*;
use pontoon_storage::disk::Disk;
use pontoon_storage::disk::memory::MemoryDisk;
use pontoon_storage::{GroupWrite, Header, LogStore, Options, Scrub};

/// sled's file grows in steps of this size. Its trailing zeroes are stripped in the repository.
const SLED_SEGMENT_BYTES: usize = 8 << 20;

fn golden() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden")
}

/// Writes every kind of data that a store holds, so that both the journal and sled contain some.
fn fill(store: &LogStore) {
    let header = Header {
        cluster: 0x1234,
        store: StoreId(1),
        name: "golden".to_owned(),
        peer_address: "127.0.0.1:1".to_owned(),
        client_address: "127.0.0.1:2".to_owned(),
    };
    store.initialize(header).unwrap();
    let joint = Configuration {
        voters: [replica(1), replica(2)].into(),
        outgoing_voters: [replica(1)].into(),
        learners: [replica(4)].into(),
        next_learners: [replica(5)].into(),
        auto_leave: true,
    };
    let kinds = [Payload::Noop, Payload::Configuration(joint), Payload::ElectionTimer { millis: 250 }];
    let kinds = (1..).zip(kinds).map(|(i, payload)| Entry {
        index: LogIndex(i),
        term: Term(2),
        id: EntryId(u128::from(i) << 64),
        payload,
    });
    let voted = HardState { term: Term(2), voted_for: Some(replica(3)) };
    put(store, vec![create(1), GroupWrite { entries: kinds.collect(), hard_state: Some(voted), ..write(1) }])
        .unwrap();
    put(store, vec![create(2), append(2, 1, 3, 1, 50), create(3), append(3, 1, 1, 1, 40_000)]).unwrap();
    put(store, vec![create(4), append(4, 1, 2, 1, 10)]).unwrap();
    put(store, vec![GroupWrite { destroy: true, ..write(4) }]).unwrap();
    store.put_note("early", b"in the cold tier").unwrap();
    put(store, vec![create(5)]).unwrap();
    for n in 0..12 {
        put(store, vec![append(5, n * 8 + 1, 8, 1, 500)]).unwrap();
        put(store, vec![GroupWrite { compact: Some(meta(n * 8 + 6, 1)), ..write(5) }]).unwrap();
    }
    while store.stats().checkpoint_entries < 7 {
        std::thread::sleep(std::time::Duration::from_millis(2));
    }
    // Extend the log of group 2. Its first entries have been moved to sled, and the new ones stay in the
    // journal.
    let commit = GroupWrite { commit: Some(LogIndex(4)), leads: Some(Term(3)), ..append(2, 4, 2, 3, 60) };
    put(store, vec![commit, create(6), append(6, 1, 1, 1, 0)]).unwrap();
    let cut = GroupWrite { truncate_from: Some(LogIndex(5)), ..append(2, 5, 1, 4, 30) };
    put(store, vec![cut]).unwrap();
    let replaced = GroupWrite { snapshot: Some(meta(70, 2)), hard_state: hard_state(2), ..write(6) };
    put(store, vec![replaced]).unwrap();
    store.put_note("late", b"in the journal").unwrap();
}

/// Renders everything that can be read from a store as text.
fn contents(store: &LogStore) -> String {
    let mut out = String::new();
    writeln!(out, "{:?}", store.header()).unwrap();
    for note in ["early", "late"] {
        writeln!(out, "note {note}: {:?}", store.note(note)).unwrap();
    }
    writeln!(out, "tombstone of 4: {:?}", store.tombstone(GroupId(4))).unwrap();
    for group in store.groups() {
        let state = format!("{:?}", store.group(group).unwrap()).replace(", last_command: None", "");
        writeln!(out, "group {group}: {state}").unwrap();
        for entry in all_entries(store, group.0) {
            let text = match &entry.payload {
                Payload::Command(data) => format!("{} bytes, crc {:08x}", data.len(), crc32c::crc32c(data)),
                other => format!("{other:?}"),
            };
            writeln!(out, "  {} term {} id {:x}: {text}", entry.index, entry.term, entry.id.0).unwrap();
        }
    }
    out
}

/// Writes the golden directories for the current format version.
#[test]
#[ignore = "only after a change of the format"]
fn write_this_version() {
    let version = std::env::var("PONTOON_GOLDEN").expect("PONTOON_GOLDEN names the format version");
    let save = |name: &str, file: &str, bytes: &[u8]| {
        let path = golden().join(format!("{version}-{name}")).join(file);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, bytes).unwrap();
    };
    let disk = MemoryDisk::new();
    let (store, _) = open_memory(&disk, small()).unwrap();
    fill(&store);
    save("memory", "contents.txt", contents(&store).as_bytes());
    store.close();
    for name in Disk::list(&disk).unwrap() {
        save("memory", &name, &disk.read(&name).unwrap());
    }

    let dir = tempfile::tempdir().unwrap();
    let (store, _) = LogStore::open(dir.path(), small()).unwrap();
    fill(&store);
    save("sled", "contents.txt", contents(&store).as_bytes());
    store.close();
    for file in files_below(dir.path()) {
        let name = file.strip_prefix(dir.path()).unwrap().to_str().unwrap();
        let mut bytes = std::fs::read(&file).unwrap();
        if name.ends_with("/db") {
            bytes.truncate(bytes.iter().rposition(|b| *b != 0).map_or(0, |at| at + 1));
        }
        if name != "LOCK" {
            save("sled", name, &bytes);
        }
    }
}

fn files_below(dir: &Path) -> Vec<PathBuf> {
    let paths = std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    paths.flat_map(|path| if path.is_dir() { files_below(&path) } else { vec![path] }).collect()
}

/// Returns the golden data directories whose names end with `kind`, each with its expected contents.
fn versions(kind: &str) -> Vec<(PathBuf, String)> {
    let mut found: Vec<_> = std::fs::read_dir(golden())
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .filter(|path| path.to_str().unwrap().ends_with(kind))
        .map(|path| (path.clone(), std::fs::read_to_string(path.join("contents.txt")).unwrap()))
        .collect();
    found.sort();
    found
}

#[test]
fn every_version_is_read_from_memory() {
    let versions = versions("-memory");
    assert!(!versions.is_empty());
    for (from, expected) in versions {
        let disk = MemoryDisk::new();
        for file in std::fs::read_dir(&from).unwrap() {
            let path = file.unwrap().path();
            let name = path.file_name().unwrap().to_str().unwrap();
            if name != "contents.txt" {
                disk.put(name, std::fs::read(&path).unwrap());
            }
        }
        for _ in 0..2 {
            let (store, report) = open_memory(&disk, small()).unwrap();
            assert!(!report.doubt && report.torn_tail.is_none(), "{report:?}");
            assert_eq!(contents(&store), expected, "{}", from.display());
            assert!(store.stats().disk_reads > 0, "some entries are cold");
        }
    }
}

/// Returns a store whose second entry was lost with a damaged segment, and is a placeholder in the cold tier.
fn with_a_placeholder(options: Options) -> MemoryDisk {
    const SEGMENT: &str = "journal-00000001.seg";
    let disk = MemoryDisk::new();
    let (store, _) = open_memory(&disk, options).unwrap();
    store.initialize(Header { cluster: 0x1234, ..Header::default() }).unwrap();
    put(&store, vec![create(1), append(1, 1, 3, 1, 1000)]).unwrap();
    // Move the journal's end to another block, because the writer restores the last block from its buffer.
    store.put_note("padding", &[0; 4096]).unwrap();
    let data = common::fill(1, 2, 1, 1000);
    disk.damage(SEGMENT, |bytes| {
        let at = bytes.windows(data.len()).position(|window| *window == data[..]).unwrap();
        bytes[at] ^= 3;
    });
    let mut scrub = Scrub::default();
    while store.scrub(&mut scrub, 1 << 20).is_some() {}
    until("the segment is deleted", || disk.read(SEGMENT).is_none());
    store.close();
    disk
}

/// `tests/golden/repaired-1` has the files of [`with_a_placeholder`]. `PONTOON_WRITE_GOLDEN` names a directory to write them to.
#[test]
fn a_placeholder_and_the_copy_of_the_header_are_read() {
    let mut options = small();
    options.repair = true;
    if let Some(to) = std::env::var_os("PONTOON_WRITE_GOLDEN").map(PathBuf::from) {
        let disk = with_a_placeholder(options.clone());
        std::fs::create_dir_all(&to).unwrap();
        for name in Disk::list(&disk).unwrap() {
            std::fs::write(to.join(&name), disk.read(&name).unwrap()).unwrap();
        }
    }
    for lost in ["HEADER", "HEADER.copy"] {
        let disk = MemoryDisk::new();
        for path in files_below(&golden().join("repaired-1")) {
            disk.put(path.file_name().unwrap().to_str().unwrap(), std::fs::read(&path).unwrap());
        }
        disk.remove(lost).unwrap();
        let (store, _) = open_memory(&disk, options.clone()).unwrap();
        assert_eq!(store.header().unwrap().cluster, 0x1234);
        assert_eq!(store.damaged_entries(), [(GroupId(1), LogIndex(2))]);
        assert_eq!(store.term(GroupId(1), LogIndex(2)), Some(Term(1)));
        assert_eq!(store.entries(GroupId(1), index_range(3, 4), u64::MAX).unwrap(), [entry(1, 3, 1, 1000)]);
    }
}

/// `tests/golden/outline-1` has only the metadata files and the outlines of a store. `PONTOON_WRITE_GOLDEN_OUTLINES` names a
/// directory to write them to.
#[test]
fn votes_and_positions_are_restored_from_outlines() {
    let mut options = small();
    options.repair = true;
    let vote = HardState { term: Term(2), voted_for: Some(replica(3)) };
    if let Some(to) = std::env::var_os("PONTOON_WRITE_GOLDEN_OUTLINES").map(PathBuf::from) {
        let disk = MemoryDisk::new();
        let (store, _) = open_memory(&disk, options.clone()).unwrap();
        put(&store, vec![create(1), GroupWrite { hard_state: Some(vote), ..write(1) }, create(2)]).unwrap();
        for index in 1..=100 {
            put(&store, vec![append(2, index, 1, 1, 1000)]).unwrap();
        }
        until_stats(&store, |stats| stats.checkpoints > 0);
        store.close();
        std::fs::create_dir_all(&to).unwrap();
        for name in Disk::list(&disk).unwrap().iter().filter(|name| name.starts_with(['M', 'o'])) {
            std::fs::write(to.join(name), disk.read(name).unwrap()).unwrap();
        }
    }
    let disk = MemoryDisk::new();
    for path in files_below(&golden().join("outline-1")) {
        disk.put(path.file_name().unwrap().to_str().unwrap(), std::fs::read(&path).unwrap());
    }
    let (store, report) = open_memory(&disk, options).unwrap();
    assert!(!report.doubt);
    assert_eq!(store.group(GroupId(1)).unwrap().hard_state, vote);
    assert_eq!(store.group(GroupId(2)).unwrap().last_index, LogIndex(100));
    assert_eq!(store.damaged_entries().len(), 100);
}

/// `tests/golden/outline-1-full` has only the `MARKER` and the outlines of a store. `PONTOON_WRITE_GOLDEN_FULL_OUTLINE` names a
/// directory to write them to.
#[test]
fn commands_are_restored_from_the_outline_of_the_cold_tier() {
    let entries = [entry(1, 1, 1, 100), entry(1, 2, 1, 40_000)];
    if let Some(to) = std::env::var_os("PONTOON_WRITE_GOLDEN_FULL_OUTLINE").map(PathBuf::from) {
        let disk = MemoryDisk::new();
        let (store, _) = open_memory(&disk, repairing()).unwrap();
        let write = GroupWrite { hard_state: hard_state(1), entries: entries.to_vec(), ..write(1) };
        put(&store, vec![create(1), write]).unwrap();
        while store.stats().checkpoint_entries < 2 {
            store.put_note("padding", &[0; 4096]).unwrap();
        }
        store.close();
        std::fs::create_dir_all(&to).unwrap();
        for name in Disk::list(&disk).unwrap().iter().filter(|name| name.starts_with(['M', 'o'])) {
            std::fs::write(to.join(name), disk.read(name).unwrap()).unwrap();
        }
    }
    let disk = MemoryDisk::new();
    for path in files_below(&golden().join("outline-1-full")) {
        disk.put(path.file_name().unwrap().to_str().unwrap(), std::fs::read(&path).unwrap());
    }
    assert_eq!(all_entries(&open_memory(&disk, repairing()).unwrap().0, 1), entries);
}

#[test]
fn every_version_is_read_with_sled() {
    let versions = versions("-sled");
    assert!(!versions.is_empty());
    for (from, expected) in versions {
        let dir = tempfile::tempdir().unwrap();
        copy_dir(&from, dir.path());
        for db in files_below(dir.path()).iter().filter(|path| path.ends_with("db")) {
            let file = std::fs::File::options().write(true).open(db).unwrap();
            let len = (file.metadata().unwrap().len() as usize).next_multiple_of(SLED_SEGMENT_BYTES);
            file.set_len(len as u64).unwrap();
        }
        for _ in 0..2 {
            let (store, report) = LogStore::open(dir.path(), small()).unwrap();
            assert!(!report.doubt && report.torn_tail.is_none(), "{report:?}");
            assert_eq!(contents(&store), expected, "{}", from.display());
        }
    }
}
