//! Tests the migration on fjall databases that are written here the way earlier releases wrote them.
//! `tests/golden.rs` uses directories from real releases.

use std::path::PathBuf;

use pontoon_node::state_machine::{Committed, StateMachine as _};
use pontoon_proto::etcdserverpb::PutRequest;
use pontoon_raft_core::types::{EntryId, GroupId, LogIndex, Term};

use super::*;
use crate::db::simulated_disk::Disk;
use crate::{Command, Engine, EngineOptions};

const LIMITS: db::Options = db::Options {
    cache_bytes: 1 << 20,
    write_buffer_bytes: 0,
    open_files_max: 10,
    layout: crate::engine::layout::needed,
};
const PUTS: u64 = 40;

/// Writes a fjall database with one batch per put. Returns it, and the keyspace's hash after each put.
fn old_directory(flush_meta: bool) -> (tempfile::TempDir, Vec<u32>) {
    let (source, dir) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let engine = Engine::open(source.path(), &EngineOptions::default()).unwrap();
    let mut machine = engine.open_keyspace(GroupId(1)).unwrap();
    let old = fjall::Database::builder(dir.path()).worker_threads(1).open().unwrap();
    let tables = Table::ALL.map(|table| old.keyspace(table.name(), Default::default).unwrap());
    let mut hashes = vec![machine.keyspace().hash().unwrap()];
    for n in 1..=PUTS {
        let before = engine.tables().snapshot();
        let value = (0..3_000).map(|i| (i * n % 251) as u8).collect::<Vec<_>>().into();
        let put = PutRequest { key: format!("key{}", n % 7).into(), value, ..Default::default() };
        let (index, command) = (LogIndex(n), Some(Command::encode_put(&put)));
        machine
            .apply(&[Committed { index, term: Term(1), id: EntryId::NONE, command, wants_reply: false }])
            .unwrap();
        hashes.push(machine.keyspace().hash().unwrap());
        let mut batch = old.batch();
        for (table, target) in Table::ALL.into_iter().zip(&tables) {
            for (key, value) in engine.tables().snapshot().prefix(table, []).map(Result::unwrap) {
                if n == 1 || before.get(table, &key).unwrap().as_ref() != Some(&value) {
                    batch.insert(target, &key[..], &value[..]);
                }
            }
        }
        batch.commit().unwrap();
    }
    if flush_meta {
        tables[0].rotate_memtable_and_wait().unwrap();
    }
    (dir, hashes)
}

fn open(dir: &Path) -> Result<(u64, u32), StoreError> {
    let machine = Engine::open(dir, &EngineOptions::default())?.open_keyspace(GroupId(1)).unwrap();
    Ok((machine.applied().0, machine.keyspace().hash().unwrap()))
}

/// The journal without its preallocated zeros.
fn journal(dir: &Path) -> (PathBuf, Vec<u8>) {
    let path = journal::files(dir).unwrap().pop().unwrap();
    let mut bytes = fs::read(&path).unwrap();
    bytes.truncate(bytes.iter().rposition(|byte| *byte != 0).unwrap() + 1);
    (path, bytes)
}

#[test]
fn a_migration_that_is_interrupted_at_any_stage_ends_with_all_data_and_no_old_files() {
    for stage in ["not begun", "copied", "committed", "half removed"] {
        let (dir, hashes) = old_directory(true);
        let dir = dir.path();
        if stage != "not begun" {
            migrate(dir, None, LIMITS).unwrap();
        }
        match stage {
            "copied" => fs::remove_file(dir.join("TABLES")).unwrap(),
            "half removed" => {
                fs::remove_file(journal(dir).0).unwrap();
                fs::remove_dir_all(dir.join("keyspaces/1")).unwrap();
            }
            _ => {}
        }
        for _ in 0..2 {
            assert_eq!(open(dir).unwrap(), (PUTS, hashes[PUTS as usize]), "{stage}");
            assert!(!dir.join("keyspaces").exists() && journal::files(dir).unwrap().is_empty(), "{stage}");
        }
    }
}

#[test]
fn a_journal_with_a_hole_from_a_power_cut_is_migrated_up_to_the_last_intact_batch() {
    for tenths in [2, 5, 9] {
        let (dir, hashes) = old_directory(false);
        let (path, mut bytes) = journal(dir.path());
        let hole = bytes.len() * tenths / 10;
        bytes[hole..hole + 4096].fill(0);
        fs::write(path, bytes).unwrap();
        let (applied, hash) = open(dir.path()).unwrap();
        assert!((1..PUTS).contains(&applied), "{applied}");
        assert_eq!(hash, hashes[applied as usize]);
    }
}

#[test]
fn a_journal_that_lost_synced_writes_is_damage() {
    let (dir, _) = old_directory(true);
    let (path, mut bytes) = journal(dir.path());
    *bytes.last_mut().unwrap() = 0;
    fs::write(path, bytes).unwrap();
    assert!(matches!(open(dir.path()), Err(StoreError::Damaged { .. })));
}

#[test]
fn a_missing_file_is_damage_and_not_an_empty_table() {
    for name in ["version", "0.jnl", "keyspaces", "keyspaces/0", "keyspaces/3"] {
        let (dir, _) = old_directory(false);
        let path = dir.path().join(name);
        fs::remove_dir_all(&path).or_else(|_| fs::remove_file(&path)).unwrap();
        assert!(open(dir.path()).is_err_and(|error| error.is_damage()), "{name}");
    }
}

/// `TABLES.new` is a link to `/dev/full`, so that the last write of the migration fails as on a full disk.
#[cfg(target_os = "linux")]
#[test]
fn a_migration_that_runs_out_of_space_leaves_no_copy() {
    let (dir, hashes) = old_directory(true);
    let dir = dir.path();
    std::os::unix::fs::symlink("/dev/full", dir.join("TABLES.new")).unwrap();
    let error = open(dir).unwrap_err();
    assert!(!error.is_damage() && error.to_string().contains("the old files are intact"), "{error}");
    for name in ["segments", "MANIFEST", "BALLAST", "TABLES"] {
        assert!(!dir.join(name).exists(), "{name}");
    }
    fs::remove_file(dir.join("TABLES.new")).unwrap();
    assert_eq!(open(dir).unwrap(), (PUTS, hashes[PUTS as usize]));
}

/// fjall reads the real directory, and the copy goes to a simulated disk.
#[test]
fn a_migration_checks_the_free_space_before_it_writes() {
    for (capacity_mib, fits) in [(4, false), (5, true)] {
        let (dir, _) = old_directory(true);
        Disk::run(move |disk| {
            disk.state().capacity_bytes = capacity_mib << 20;
            pontoon_platform::fs::create_dir(dir.path()).unwrap();
            let error = migrate(dir.path(), None, LIMITS).err().map(|error| error.to_string());
            assert_eq!((error.is_none(), disk.state().used_bytes() > 0), (fits, fits), "{error:?}");
            assert!(error.is_none_or(|error| error.contains("4 MiB are free, and 5 MiB are needed")));
        });
    }
}

#[test]
fn no_converted_error_prints_the_name_of_a_library() {
    use std::error::Error;
    let full = || fjall::LsmError::Io(ErrorKind::StorageFull.into());
    let (storage, convert) = (fjall::Error::Storage, converted);
    for error in [
        fjall::Error::Locked,
        fjall::Error::Unrecoverable,
        storage(full()),
        storage(fjall::LsmError::InvalidTrailer),
    ]
    .map(convert)
    {
        for cause in std::iter::successors(Some(&error as &dyn Error), |error| (*error).source()) {
            let text = cause.to_string();
            assert!(!text.contains("Fjall") && !text.contains("LsmTree"), "{text}");
        }
    }
    assert!(convert(storage(full())).source().is_some_and(|source| source.is::<io::Error>()));
}
