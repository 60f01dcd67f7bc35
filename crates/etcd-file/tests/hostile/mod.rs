//! Corrupts the files of a real etcd as the input says, and reads them. `fuzz/` and `fuzz.rs` share this file.

use std::fs;

use pontoon_etcd_file::{Database, EtcdFile, FileError};
use ring::digest::{SHA256, digest};

const DATABASES: [&[u8]; 3] = [
    include_bytes!("../files/etcd-3.4.23.snapshot"),
    include_bytes!("../files/etcd-3.5.30.snapshot"),
    include_bytes!("../files/killed.db"),
];
const WAL: &[u8] = include_bytes!("../files/killed.wal");
const PAGE_BYTES: usize = 4096;

/// The number of input bytes that describe one edit.
pub(crate) const EDIT_BYTES: usize = 8;

/// The first byte selects a database, and whether it is a snapshot or has a WAL. The rest is a list of edits. Returns
/// whether the result was read without an error.
///
/// # Panics
/// The reader panics, or contradicts itself.
pub(crate) fn exercise(data: &[u8]) -> bool {
    let [choice, edits @ ..] = data else { return false };
    let database = DATABASES[usize::from(choice / 4) % DATABASES.len()];
    let mut database = database[..database.len() / PAGE_BYTES * PAGE_BYTES].to_vec();
    let mut wal = if choice % 4 == 0 { WAL.to_vec() } else { Vec::new() };
    for edit in edits.as_chunks::<EDIT_BYTES>().0 {
        apply(edit, if wal.is_empty() || edit[0] < 64 { &mut database } else { &mut wal });
    }
    // Repair the checksums, or they would reject the file before the parser sees the edits.
    for meta in database.as_chunks_mut::<PAGE_BYTES>().0.iter_mut().take(2) {
        let fnv = |sum: u64, byte: &u8| (sum ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3);
        let sum = meta[16..72].iter().fold(0xcbf2_9ce4_8422_2325, fnv);
        meta[72..80].copy_from_slice(&sum.to_le_bytes());
    }
    if choice % 4 == 1 {
        let sum = digest(&SHA256, &database);
        database.extend_from_slice(sum.as_ref());
    }
    let dir = tempfile::tempdir().expect("a directory");
    for (name, bytes) in [("snap/db", database), ("wal/0000000000000000-0000000000000000.wal", wal)] {
        let path = dir.path().join("member").join(name);
        fs::create_dir_all(path.parent().expect("a directory")).expect("created");
        fs::write(path, bytes).expect("written");
    }
    let Ok(file) = EtcdFile::open(dir.path()) else { return false };
    // Run every reader, even if an earlier one fails.
    let results = [
        read_trees(file.database()),
        read_changes(&file),
        file.leases().and_then(|mut leases| leases.try_for_each(|lease| lease.map(drop))),
        file.auth().map(drop),
        file.hash_kv().map(drop),
    ];
    results.iter().all(Result::is_ok)
}

/// Overwrites a number, or truncates the file. It favours page headers and element tables.
fn apply(&[page, kind, low, high, class, a, b, c]: &[u8; EDIT_BYTES], file: &mut Vec<u8>) {
    if file.is_empty() {
        return;
    }
    let reach = [24, 128, PAGE_BYTES, PAGE_BYTES][usize::from(kind % 4)];
    let width = 1 << (kind / 4 % 4);
    let offset = usize::from(u16::from_le_bytes([low, high])) % reach / width * width;
    let at = (usize::from(page) % file.len().div_ceil(PAGE_BYTES) * PAGE_BYTES + offset) % file.len();
    let value = match class % 4 {
        0 => u64::from(a % 16),
        1 => 1 << (a % 64),
        2 => u64::MAX >> (a % 64),
        _ => u64::from_le_bytes([a, b, c, 0, 0, 0, 0, 0]),
    };
    if kind >= 248 {
        file.truncate(at);
    } else {
        file[at..].iter_mut().zip(&value.to_le_bytes()[..width]).for_each(|(old, new)| *old = *new);
    }
}

fn read_trees(database: &Database) -> Result<(), FileError> {
    for entry in database.buckets().entries() {
        let bucket = database.open_bucket(&entry?)?;
        let (last, entries) = (bucket.last(), bucket.entries().collect::<Result<Vec<_>, _>>()?);
        assert!(entries.is_sorted_by(|a, b| a.key < b.key));
        assert_eq!(last.expect("the tree is readable").as_ref(), entries.last());
        if let Some(entry) = entries.get(entries.len() / 2) {
            assert_eq!(bucket.get(&entry.key).expect("the tree is readable").as_ref(), Some(&entry.value));
        }
    }
    Ok(())
}

fn read_changes(file: &EtcdFile) -> Result<(), FileError> {
    let changes = file.changes()?.collect::<Result<Vec<_>, _>>()?;
    assert!(changes.is_sorted_by_key(|change| change.revision));
    assert!(changes.iter().all(|change| change.revision.main <= file.revision()));
    assert!((-1..=file.revision()).contains(&file.compact_revision()));
    Ok(())
}
