//! An engine on a [simulated disk](crate::db::simulated_disk), for tests of its use of space and of crashes.

use std::path::Path;
use std::sync::LazyLock;

use bytes::Bytes;
use pontoon_node::state_machine::{Committed, StateMachine as _};
use pontoon_proto::etcdserverpb::{CompactionRequest, DeleteRangeRequest, PutRequest, RangeRequest};
use pontoon_raft_core::types::{EntryId, GroupId, LogIndex, Term};

use crate::db::simulated_disk::block_on;
use crate::{Command, Engine, EngineOptions, Keyspace, KeyspaceMachine};

/// Opens an engine with the smallest write buffer, and its first keyspace.
pub(crate) fn open() -> (Engine, KeyspaceMachine) {
    open_with(&EngineOptions { write_buffer_bytes: 1 << 20, ..EngineOptions::default() })
}

pub(crate) fn open_with(options: &EngineOptions) -> (Engine, KeyspaceMachine) {
    let engine = Engine::open(Path::new("/kv"), options).unwrap();
    let machine = engine.open_keyspace(GroupId(1)).unwrap();
    (engine, machine)
}

pub(crate) fn entries(
    machine: &KeyspaceMachine,
    commands: impl IntoIterator<Item = Command>,
) -> Vec<Committed> {
    let entry = |(index, command): (u64, Command)| Committed {
        index: LogIndex(index),
        term: Term(1),
        id: EntryId::NONE,
        command: Some(command.encode()),
        wants_reply: false,
    };
    (machine.applied().0 + 1..).zip(commands).map(entry).collect()
}

pub(crate) fn apply(machine: &mut KeyspaceMachine, commands: impl IntoIterator<Item = Command>) {
    entries(machine, commands).chunks(200).for_each(|batch| drop(machine.apply(batch).unwrap()));
}

/// Compacts to the current revision, and waits as for a physical compaction.
pub(crate) fn compact(machine: &mut KeyspaceMachine) {
    let revision = machine.keyspace().revision();
    apply(machine, [Command::Compact(CompactionRequest { revision, physical: true })]);
    block_on(machine.keyspace().compacted(revision));
}

/// A pseudo-random number that depends only on `n`.
pub(crate) fn mix(n: u64) -> u64 {
    xxhash_rust::xxh3::xxh3_64(&n.to_le_bytes())
}

/// Incompressible bytes that depend only on `seed`. `len` must be from 8 to 100,000.
pub(crate) fn noise(seed: u64, len: usize) -> Bytes {
    static POOL: LazyLock<Vec<u8>> =
        LazyLock::new(|| (0..1 << 17).flat_map(|n| mix(n).to_le_bytes()).collect());
    let from = (mix(seed) % 900_000) as usize;
    [&mix(seed).to_le_bytes(), &POOL[from..from + len - 8]].concat().into()
}

pub(crate) fn put(key: impl Into<Bytes>, value: impl Into<Bytes>) -> Command {
    Command::Put(PutRequest { key: key.into(), value: value.into(), ..PutRequest::default() })
}

/// Deletes `from` and all later keys.
pub(crate) fn delete_from(from: &'static [u8]) -> DeleteRangeRequest {
    DeleteRangeRequest { key: from.into(), range_end: "\0".into(), prev_kv: false }
}

/// The number of keys at a revision; 0 is the current one.
pub(crate) fn count(keyspace: &Keyspace, revision: i64) -> i64 {
    let all = RangeRequest { key: "\0".into(), range_end: "\0".into(), ..RangeRequest::default() };
    keyspace.range(&RangeRequest { count_only: true, revision, ..all }).unwrap().count
}
