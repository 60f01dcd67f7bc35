//! Engine directories written by earlier builds must open with all their data.

use std::fs;
use std::path::Path;

use pontoon_kv::{Engine, EngineOptions};
use pontoon_node::state_machine::StateMachine as _;
use pontoon_raft_core::types::GroupId;

/// The name of an empty subdirectory that the test must create, because git does not store empty directories.
const EMPTY: &str = "tables";

pub(crate) fn copy(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let to = to.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            copy(&entry.path(), &to);
        } else {
            fs::copy(entry.path(), to).unwrap();
        }
    }
}

/// The golden directories, each with the hash and the revision that the build which wrote it reported.
///
/// - `no-list` (`70a5cf5`) and `tables-1` have two puts of one key, in fjall's journal.
/// - `tables-1-flushed` (`8f7c5cc`) has table files too: overwrites, a lease, a compaction, a role and a
///   deleted keyspace.
/// - `tables-2` is that directory after its migration and one more put.
const GOLDEN: [(&str, u32, i64); 4] = [
    ("no-list", 2_954_526_732, 3),
    ("tables-1", 2_954_526_732, 3),
    ("tables-1-flushed", 2_794_195_873, 25),
    ("tables-2", 3_562_273_499, 26),
];

#[test]
fn directories_of_each_version_open_with_all_their_data() {
    for (version, hash, revision) in GOLDEN {
        let dir = tempfile::tempdir().unwrap();
        copy(&Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden").join(version), dir.path());
        for table in fs::read_dir(dir.path().join("keyspaces")).into_iter().flatten() {
            fs::create_dir_all(table.unwrap().path().join(EMPTY)).unwrap();
        }
        // The first start migrates, and the second reads the result.
        for _ in 0..2 {
            let engine = Engine::open(dir.path(), &EngineOptions::default()).unwrap();
            assert_eq!(engine.groups().unwrap(), [GroupId(1)], "{version}");
            let machine = engine.open_keyspace(GroupId(1)).unwrap();
            assert!(machine.applied().0 > 2, "{version}");
            let found = machine.keyspace().hash_kv(0).unwrap();
            assert_eq!((found.hash, found.current_revision), (hash, revision), "{version}");
            assert!(!dir.path().join("keyspaces").exists(), "{version}: the old files are gone");
        }
    }
}
