//! Tests with files from real etcds, and with generated and corrupted files.
//!
//! `files/` has a defragmented snapshot of each version, after these requests: forty puts of seven keys, one of 9,000 bytes, two
//! keys on a lease and a lease without keys, deletions alone and in a transaction, a compaction to revision 30, and two users
//! with a role. `killed.db` and `killed.wal` come from an etcd 3.4.23 that was killed after its last response.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use pontoon_etcd_file::{Database, DatabaseWriter, EtcdFile, FileError, Layout, schema};
use proptest::prelude::*;
use ring::digest::{SHA256, digest};

fn of_etcd(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/files").join(name)
}

/// A file with these bytes, and the directory that it is in.
fn file(bytes: &[u8]) -> (tempfile::TempDir, PathBuf) {
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().join("file");
    fs::write(&path, bytes).expect("written");
    (dir, path)
}

fn refused(bytes: &[u8]) -> FileError {
    EtcdFile::open(&file(bytes).1).expect_err("refused")
}

/// Reads all records, and returns their number.
fn read_all(file: &EtcdFile) -> Result<usize, FileError> {
    let mut records = 0;
    for change in file.changes()? {
        records += change.map(|_| 1)?;
    }
    for lease in file.leases()? {
        records += lease.map(|_| 1)?;
    }
    let auth = file.auth()?;
    file.hash_kv()?;
    Ok(records + auth.users.len() + auth.roles.len())
}

#[test]
fn snapshots_of_real_versions_are_read() {
    // The hashes that `etcdctl endpoint hashkv` reported.
    for (name, hash) in [("etcd-3.4.23.snapshot", 1_474_311_519), ("etcd-3.5.30.snapshot", 2_568_311_964)] {
        let file = EtcdFile::open(&of_etcd(name)).expect(name);
        assert_eq!((file.revision(), file.compact_revision()), (49, 30), "{name}");
        assert_eq!(file.hash_kv().expect(name), hash, "{name}");
        let mut keys = BTreeMap::new();
        let mut deletions = 0;
        for change in file.changes().expect(name) {
            let change = change.expect(name);
            let key = String::from_utf8_lossy(&change.kv.key).into_owned();
            if change.deleted {
                deletions += 1;
                keys.remove(&key);
            } else {
                assert_eq!(change.kv.mod_revision, change.revision.main);
                keys.insert(key, change.kv);
            }
        }
        // The history has four deletions: two from one range deletion, and one from each of two earlier transactions.
        assert_eq!(deletions, 4, "{name}");
        let names: Vec<_> = keys.keys().map(String::as_str).collect();
        let config = ["0", "1", "2", "3", "5", "6"].map(|n| format!("app/config/{n}"));
        let mut expected: Vec<_> = config.iter().map(String::as_str).collect();
        expected.extend(["big", "last", "session/a", "session/b"]);
        assert_eq!(names, expected, "{name}");
        assert_eq!((keys["big"].value.len(), &keys["last"].value[..]), (9000, &b"two\nlines"[..]));
        assert_eq!((keys["app/config/3"].version, keys["app/config/3"].create_revision), (1, 47));
        let leases: Vec<_> = file.leases().expect(name).map(|lease| lease.expect(name)).collect();
        let mut ttls: Vec<_> = leases.iter().map(|lease| lease.ttl).collect();
        ttls.sort_unstable();
        assert_eq!(ttls, [3600, 7200], "{name}");
        assert!(leases.iter().any(|lease| lease.id == keys["session/a"].lease), "{name}");
        let auth = file.auth().expect(name);
        assert!(!auth.enabled && auth.revision > 1, "{name}");
        assert_eq!(
            auth.users.iter().map(|user| &user.name[..]).collect::<Vec<_>>(),
            [&b"alice"[..], b"root"]
        );
        assert_eq!(auth.roles[0].key_permission[0].key, "app/", "{name}");
    }
}

#[test]
fn unapplied_writes_of_a_killed_member_are_detected() {
    let dir = tempfile::tempdir().expect("a directory");
    let member = dir.path().join("member");
    for (name, from) in
        [("snap/db", "killed.db"), ("wal/0000000000000000-0000000000000000.wal", "killed.wal")]
    {
        let to = member.join(name);
        fs::create_dir_all(to.parent().expect("a directory")).expect("made");
        fs::copy(of_etcd(from), to).expect("copied");
    }
    match EtcdFile::open(dir.path()) {
        // The WAL ends with two commands that the database lacks. Only the put counts as a change, because
        // the other is a transaction whose executed branch is empty.
        Err(FileError::Behind { changes: 1 }) => {}
        other => panic!("{other:?}"),
    }
    // Opening the database file directly skips the WAL check.
    assert!(read_all(&EtcdFile::open(&member.join("snap/db")).expect("a database")).expect("whole") > 0);
    assert!(matches!(EtcdFile::open(&member), Err(FileError::NoMember)));
}

/// The data directory of a member with this database and this log.
fn member(database: &[u8], wal: &[u8]) -> tempfile::TempDir {
    let dir = tempfile::tempdir().expect("a directory");
    for (name, bytes) in [("snap/db", database), ("wal/0000000000000000-0000000000000000.wal", wal)] {
        let path = dir.path().join("member").join(name);
        fs::create_dir_all(path.parent().expect("a directory")).expect("made");
        fs::write(path, bytes).expect("written");
    }
    dir
}

/// etcd acknowledges a write before it syncs the commit index that covers it, so entries above the WAL's
/// commit index count too.
#[test]
fn a_write_beyond_the_commit_index_of_the_log_is_detected() {
    let record = |kind: u8, data: &[u8]| {
        let record = [&[0x08, kind, 0x1a, data.len() as u8], data].concat();
        [&(record.len() as u64).to_le_bytes()[..], &record].concat()
    };
    // Build two WAL records: a hard state with the commit index 1, and the entry 16,384 with a put of the key
    // `k`.
    let state = record(3, &[0x18, 1]);
    let put = record(2, &[0x18, 0x80, 0x80, 0x01, 0x22, 5, 0x22, 3, 0x0a, 1, b'k']);
    let database = fs::read(of_etcd("killed.db")).expect("a database");
    assert!(EtcdFile::open(member(&database, &state).path()).is_ok());
    let opened = EtcdFile::open(member(&database, &[state, put].concat()).path());
    assert!(matches!(opened, Err(FileError::Behind { changes: 1 })), "{opened:?}");
}

#[test]
fn files_of_other_formats_are_rejected() {
    let whole = fs::read(of_etcd("etcd-3.5.30.snapshot")).expect("a snapshot");
    assert!(matches!(refused(b""), FileError::Empty));
    assert!(matches!(refused(b"short"), FileError::Foreign));
    assert!(matches!(refused(&[7; 100_000]), FileError::Foreign));
    for missing in [1, 31, 100] {
        let error = refused(&whole[..whole.len() - missing]);
        assert!(matches!(error, FileError::Cut { .. }), "{missing}: {error}");
    }
    assert!(matches!(refused(&whole[..8192]), FileError::Cut { .. }));
    let mut damaged = whole.clone();
    damaged[20_000] ^= 1;
    assert!(matches!(refused(&damaged), FileError::Checksum));
    let mut newer = whole;
    for page in [0, 4096] {
        newer[page + 20] = 3;
    }
    assert!(matches!(refused(&newer), FileError::Newer { found: 3, known: 2 }));
    let missing = EtcdFile::open(Path::new("/no/such/file")).expect_err("refused");
    assert!(matches!(missing, FileError::Io(_)));
}

#[test]
fn one_root_is_enough() {
    let mut bytes = fs::read(of_etcd("etcd-3.5.30.snapshot")).expect("a snapshot");
    bytes.truncate(bytes.len() - 32);
    for page in [0, 4096] {
        let mut torn = bytes.clone();
        torn[page + 60] ^= 1;
        // Only check that the file is readable: the intact meta page may be the older one, which describes less data.
        assert!(read_all(&EtcdFile::open(&file(&torn).1).expect("one is left")).is_ok());
    }
}

type Entries = BTreeMap<Vec<u8>, Vec<u8>>;

/// Returns a bbolt file with these buckets. It takes two passes, as for an output that cannot seek: the first
/// computes the file's layout, and the second writes the file.
fn written(buckets: &[(&'static str, Entries)]) -> Vec<u8> {
    let write = |layout: Option<Layout>| {
        let mut writer = DatabaseWriter::new(Vec::new(), layout).expect("memory");
        for (name, entries) in buckets {
            writer.begin(name).expect("memory");
            for (key, value) in entries {
                writer.put(key, value).expect("memory");
            }
        }
        writer.finish().expect("memory")
    };
    let (_, layout) = write(None);
    let (bytes, _) = write(Some(layout));
    assert_eq!(bytes.len() as u64, layout.bytes());
    bytes
}

/// Returns the number of children of each branch page of a bbolt file.
fn branch_sizes(bytes: &[u8]) -> Vec<u16> {
    let (mut sizes, mut at) = (Vec::new(), 0);
    while at < bytes.len() {
        let field = |offset: usize| u16::from_le_bytes([bytes[at + offset], bytes[at + offset + 1]]);
        if field(8) == 1 {
            sizes.push(field(10));
        }
        at += 4096 * (1 + usize::from(field(12)));
    }
    sizes
}

/// etcd panics when it compacts keys below a branch page that has a single child, so the writer must never
/// produce such a page.
#[test]
fn no_branch_page_has_a_single_child() {
    // Each entry fills a leaf page. A branch page holds 123 keys of 17 bytes (the length of an encoded
    // revision), but very few of the longer keys, which therefore produce deep trees.
    for (key_bytes, leaves_max) in [(17, 260), (1000, 100), (3000, 40)] {
        for leaves in 1..=leaves_max {
            let key = |n: u32| [&n.to_be_bytes()[..], &vec![0; key_bytes - 4]].concat();
            let entries: Entries = (0..leaves).map(|n| (key(n), vec![7; 2100])).collect();
            let sizes = branch_sizes(&written(&[(schema::KEY, entries)]));
            assert_eq!(sizes.is_empty(), leaves == 1);
            assert!(
                sizes.iter().all(|children| *children > 1),
                "{leaves} leaves, keys of {key_bytes}: {sizes:?}"
            );
        }
    }
}

fn entries() -> impl Strategy<Value = Entries> {
    let bytes = |max| prop::collection::vec(any::<u8>(), 1..max);
    prop_oneof![
        prop::collection::btree_map(bytes(4), bytes(30), 0..1500),
        prop::collection::btree_map(bytes(900), bytes(9000), 0..40),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 24, ..ProptestConfig::default() })]

    #[test]
    fn what_is_written_is_read(first in entries(), second in entries()) {
        let buckets = [(schema::META, first), (schema::KEY, second)];
        let bytes = written(&buckets);
        let (_dir, path) = file(&bytes);
        let database = Database::open(fs::File::open(path)?, bytes.len() as u64).unwrap();
        for (name, entries) in &buckets {
            let bucket = database.bucket(name).unwrap().unwrap();
            let read = bucket.entries().map(|e| e.map(|e| (e.key.to_vec(), e.value.to_vec())));
            prop_assert_eq!(&read.collect::<Result<BTreeMap<_, _>, _>>().unwrap(), entries);
            let last = bucket.last().unwrap().map(|e| e.key.to_vec());
            prop_assert_eq!(last.as_ref(), entries.keys().next_back());
        }
        prop_assert!(database.bucket("none").unwrap().is_none());
    }

    /// Arbitrary corruption must cause an error or no harm, never a panic, because a checksum does not prove
    /// that a file is well-formed.
    #[test]
    fn damage_is_reported_or_harmless(changes in prop::collection::vec((0usize..45_056, any::<u8>()), 1..6), end: prop::sample::Index) {
        let mut bytes = fs::read(of_etcd("etcd-3.4.23.snapshot"))?;
        bytes.truncate(45_056);
        for (at, byte) in changes {
            bytes[at] = byte;
        }
        if end.index(4) == 0 {
            bytes.truncate(end.index(88) * 512);
        }
        let sum = digest(&SHA256, &bytes);
        bytes.extend_from_slice(sum.as_ref());
        let (_dir, path) = file(&bytes);
        if let Ok(file) = EtcdFile::open(&path) {
            let _ = read_all(&file);
        }
    }
}
