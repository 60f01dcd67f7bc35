//! The bytes that the engine writes and keeps, and its recovery from a full disk.

use std::time::Duration;

use bytes::Bytes;
use pontoon_node::state_machine::StateMachine as _;
use pontoon_platform::thread;
use pontoon_proto::etcdserverpb::DeleteRangeRequest;
use pontoon_raft_core::types::GroupId;

use crate::db::Table;
use crate::db::simulated_disk::{Disk, block_on};
use crate::mvcc::test_store::{apply, compact, count, delete_from, mix, noise, open, open_with, put};
use crate::{Command, Engine, EngineOptions, KeyspaceMachine};

const MIB: u64 = 1 << 20;

fn versions(engine: &Engine) -> u64 {
    engine.tables().snapshot().totals::<&[u8]>(Table::History, ..).unwrap().records
}

fn settle() {
    thread::sleep(Duration::from_secs(20));
}

/// Writes `keys` values of 200 bytes, and then `rounds` times 100 random updates and a compaction, with a checkpoint
/// in every tenth round. Returns the bytes that the engine wrote for each update.
fn update(
    engine: &Engine,
    machine: &mut KeyspaceMachine,
    key: fn(u64) -> Bytes,
    keys: u64,
    rounds: u64,
) -> u64 {
    apply(machine, (0..keys).map(|n| put(key(n), noise(n, 200))));
    machine.sync().unwrap();
    let before = engine.disk_usage().written_bytes;
    for round in 0..rounds {
        let updates = (0..100).map(|n| keys + round * 100 + n);
        apply(machine, updates.map(|n| put(key(mix(n) % keys), noise(n, 200))));
        compact(machine);
        if round % 10 == 9 {
            machine.sync().unwrap();
        }
    }
    (engine.disk_usage().written_bytes - before) / (rounds * 100)
}

fn short_key(n: u64) -> Bytes {
    format!("key/{n:08}").into()
}

#[test]
fn random_updates_with_frequent_compactions_rewrite_few_pages() {
    Disk::run(|_| {
        let (engine, mut machine) = open_with(&EngineOptions::default());
        let written = update(&engine, &mut machine, short_key, 20_000, 90);
        eprintln!("{written} bytes per update");
        assert!(written < 16 * 200, "{written} bytes per update");
    });
}

#[test]
fn a_long_common_prefix_takes_little_space() {
    Disk::run(|disk| {
        let (engine, mut machine) = open();
        let key = |n| [noise(0, 1_000), short_key(mix(n))].concat().into();
        let written = update(&engine, &mut machine, key, 4_000, 10);
        block_on(machine.keyspace().reclaim()).unwrap();
        let used = disk.state().used_bytes() / 4_000;
        eprintln!("{written} bytes per update, {used} per key");
        assert!(written < 6 * 1_200 && used < 600, "{written} bytes per update, {used} per key");
    });
}

#[test]
fn a_deferred_removal_shows_in_no_size_or_hash_and_always_ends() {
    for end in ["timeout", "defragment", "snapshot", "restart", "full disk"] {
        Disk::run(move |disk| {
            let (mut engine, mut machine) = open();
            update(&engine, &mut machine, short_key, 6_000, 2);
            for n in 0..3 {
                let one = DeleteRangeRequest { key: short_key(n), ..DeleteRangeRequest::default() };
                apply(&mut machine, [Command::DeleteRange(one)]);
                compact(&mut machine);
            }
            assert_eq!(versions(&engine), 6_203, "the removal is not deferred");
            let observe = |engine: &Engine, machine: &KeyspaceMachine| {
                let (keyspace, usage) = (machine.keyspace(), engine.usage(GroupId(1)).unwrap().unwrap());
                (keyspace.hash().unwrap(), keyspace.size_bytes(), usage.logical_bytes)
            };
            let deferred = observe(&engine, &machine);
            match end {
                "defragment" => block_on(machine.keyspace().reclaim()).unwrap(),
                "snapshot" => block_on(machine.keyspace().physical.flush()),
                "full disk" => {
                    disk.state().capacity_bytes = 20 * MIB;
                    settle();
                }
                _ => {
                    if end == "restart" {
                        drop((machine, engine));
                        (engine, machine) = open();
                    }
                    thread::sleep(Duration::from_secs(70));
                }
            }
            // The deletion at the compacted revision stays.
            assert_eq!(versions(&engine), 5_998, "{end}");
            assert_eq!(observe(&engine, &machine), deferred, "{end}");
            assert_eq!(engine.disk_usage().logical_bytes, deferred.1 - 5_998 * 2, "{end}");
        });
    }
}

#[test]
fn a_crash_during_a_large_removal_changes_no_hash() {
    Disk::run(|disk| {
        let (engine, mut machine) = open();
        let command = |n| match (mix(n) % 10, short_key(mix(n + 1) % 1_000)) {
            (0, key) => Command::DeleteRange(DeleteRangeRequest { key, ..DeleteRangeRequest::default() }),
            (_, key) => put(key, noise(n, 3_000)),
        };
        apply(&mut machine, (0..6_000).map(command).chain([put("last", "v")]));
        let (keyspace, revision) = (machine.keyspace(), machine.keyspace().revision());
        apply(&mut machine, [Command::AutoCompact { revision }]);
        machine.sync().unwrap();
        let (hash, mut images) = (keyspace.hash().unwrap(), Vec::new());
        while keyspace.physical.done() < revision {
            if images.len() < 20 {
                images.push(disk.state().after_power_cut(false));
            }
            thread::sleep(Duration::from_millis(10));
        }
        let size = keyspace.size_bytes();
        assert_eq!(versions(&engine) as i64, count(&keyspace, 0));
        drop((machine, keyspace, engine));
        assert!(images.len() > 3, "{} samples", images.len());
        for part in 1..4 {
            disk.state().restore(images[images.len() * part / 4].clone());
            let (engine, machine) = open();
            let keyspace = machine.keyspace();
            assert_eq!(keyspace.hash().unwrap(), hash);
            block_on(keyspace.reclaim()).unwrap();
            assert_eq!((keyspace.size_bytes(), versions(&engine) as i64), (size, count(&keyspace, 0)));
        }
    });
}

#[test]
fn deleting_a_small_keyspace_rewrites_little() {
    Disk::run(|disk| {
        let (engine, mut large) = open();
        let mut small = engine.open_keyspace(GroupId(2)).unwrap();
        apply(&mut large, (0..1_500).map(|n| put(short_key(n), noise(n, 20_000))));
        apply(&mut small, (0..200).map(|n| put(short_key(n), noise(n, 1_000))));
        // Leave a tenth of each file as garbage, which is within the routine bound.
        apply(&mut large, (0..150).map(|n| put(short_key(n * 10), "v")));
        compact(&mut large);
        settle();
        let (before, used) = (engine.disk_usage().written_bytes, disk.state().used_bytes());
        drop(small);
        engine.destroy_keyspace(GroupId(2)).unwrap();
        settle();
        let written = engine.disk_usage().written_bytes - before;
        assert!(written < 6 * MIB, "{written} bytes written");
        assert!(disk.state().used_bytes() < used - 200_000);
    });
}

/// Long incompressible keys with short values are the worst case: their deletions take as much space as they do.
fn long_keys(numbers: std::ops::Range<u64>) -> impl Iterator<Item = Command> {
    numbers.map(|n| put(noise(n, 2_000), "v"))
}

#[test]
fn the_reserve_leaves_space_to_delete_all_keys() {
    Disk::run(|disk| {
        disk.state().capacity_bytes = 150 * MIB;
        let (engine, mut machine) = open();
        for n in (0..).map(|n| n * 200).take_while(|_| !engine.tables().db.is_low_on_space()) {
            apply(&mut machine, long_keys(n..n + 200));
        }
        apply(&mut machine, [Command::DeleteRange(delete_from(b"\0"))]);
        compact(&mut machine);
        settle();
        assert!(!engine.tables().db.is_low_on_space(), "{:?}", engine.disk_usage());
        assert_eq!(disk.state().overflows, 0);
    });
}

#[test]
fn a_deletion_that_does_not_fit_on_the_disk_is_freed_by_its_compaction() {
    Disk::run(|disk| {
        let (engine, mut machine) = open();
        apply(&mut machine, long_keys(0..3_000));
        machine.sync().unwrap();
        let used = disk.state().used_bytes();
        disk.state().capacity_bytes = used + 3 * MIB;
        apply(&mut machine, [Command::DeleteRange(delete_from(b"\0"))]);
        assert!(machine.sync().is_err());
        compact(&mut machine);
        let keyspace = machine.keyspace();
        block_on(keyspace.reclaim()).unwrap();
        assert!(disk.state().used_bytes() < MIB && versions(&engine) == 0);
        let revision = keyspace.revision();
        assert!(keyspace.events(revision, 1, false).unwrap().compact_revision > revision);
    });
}

#[test]
fn a_full_disk_frees_scattered_versions_in_small_checkpoints() {
    Disk::run(|disk| {
        let (engine, mut machine) = open();
        apply(&mut machine, (0..10_000).map(|n| put(noise(n, 8), noise(n, 2_000))));
        block_on(machine.keyspace().reclaim()).unwrap();
        let used = disk.state().used_bytes();
        disk.state().capacity_bytes = used + 3 * MIB;
        settle();
        apply(&mut machine, [Command::DeleteRange(delete_from(b"\x80"))]);
        compact(&mut machine);
        settle();
        assert!(disk.state().used_bytes() < used / 10 * 6, "{:?}", engine.disk_usage());
        assert_eq!(disk.state().overflows, 0);
    });
}
