//! Directories of the engine as earlier builds wrote them open whole.

use std::fs;
use std::path::Path;

use pontoon_kv::{Engine, EngineOptions};
use pontoon_node::state_machine::StateMachine as _;
use pontoon_raft_core::types::GroupId;

/// Directories without files are made anew: git keeps none.
const EMPTY: &str = "tables";

fn copy(from: &Path, to: &Path) {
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

/// `no-list` is of the first release, `tables-1` has the list `TABLES`. Both were left by a store on which `a` had been put twice.
#[test]
fn directories_of_each_version_open_with_all_they_had() {
    for version in ["no-list", "tables-1"] {
        let dir = tempfile::tempdir().unwrap();
        copy(&Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden").join(version), dir.path());
        for table in fs::read_dir(dir.path().join("keyspaces")).unwrap() {
            fs::create_dir_all(table.unwrap().path().join(EMPTY)).unwrap();
        }
        let engine = Engine::open(dir.path(), &EngineOptions::default()).unwrap();
        let machine = engine.open_keyspace(GroupId(1)).unwrap();
        assert!(machine.applied().0 > 2, "{version}");
        let hash = machine.keyspace().hash_kv(0).unwrap();
        assert_eq!((hash.hash, hash.current_revision), (2_954_526_732, 3), "{version}");
        assert!(!dir.path().join("keyspaces").exists(), "{version}: the old files are gone");
    }
}
