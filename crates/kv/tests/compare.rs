//! Tests the hashes with which replicas compare their states as of one log entry.

use std::sync::Arc;
use std::time::Duration;

use pontoon_kv::{Command, Engine, EngineOptions, Keyspace, KeyspaceMachine, StateHash};
use pontoon_node::state_machine::{Committed, StateMachine as _};
use pontoon_proto::etcdserverpb::{CompactionRequest, DeleteRangeRequest, LeaseGrantRequest, PutRequest};
use pontoon_raft_core::types::{EntryId, GroupId, LogIndex, Term};

const GROUP: GroupId = GroupId(3);
/// A timeout that is longer than any test takes.
const TIMEOUT: Duration = Duration::from_secs(600);

fn command(n: u64) -> Command {
    let key = || format!("key/{}", n * 7 % 50).into_bytes().into();
    match n % 10 {
        0 => Command::LeaseGrant(LeaseGrantRequest { ttl: 600, id: n as i64 }),
        1 if n > 10 => Command::Put(PutRequest { key: key(), lease: n as i64 - 1, ..PutRequest::default() }),
        2 => Command::DeleteRange(DeleteRangeRequest { key: key(), ..DeleteRangeRequest::default() }),
        3 if n > 100 => Command::Compact(CompactionRequest { revision: n as i64 / 2, physical: false }),
        _ => {
            Command::Put(PutRequest { key: key(), value: vec![n as u8; 100].into(), ..PutRequest::default() })
        }
    }
}

fn open() -> (tempfile::TempDir, Engine, KeyspaceMachine) {
    let dir = tempfile::tempdir().unwrap();
    let options = EngineOptions { background_step_records: 3, ..EngineOptions::default() };
    let engine = Engine::open(dir.path(), &options).unwrap();
    let machine = engine.open_keyspace(GROUP).unwrap();
    (dir, engine, machine)
}

/// Applies the entries up to and including `last`, in batches of `together`.
fn apply(machine: &mut KeyspaceMachine, last: u64, together: usize) {
    let entries: Vec<_> = (machine.applied().0 + 1..=last)
        .map(|index| Committed {
            index: LogIndex(index),
            term: Term(1),
            id: EntryId(u128::from(index)),
            command: Some(command(index).encode()),
            wants_reply: false,
        })
        .collect();
    for batch in entries.chunks(together) {
        machine.apply(batch).unwrap();
    }
}

async fn hash_at(keyspace: &Arc<Keyspace>, index: u64) -> StateHash {
    keyspace.hash_at(LogIndex(index), TIMEOUT).await.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_state_is_hashed_as_of_the_entry_that_was_named() {
    let (_dir, _engine, mut machine) = open();
    apply(&mut machine, 137, 1);
    let expected = hash_at(&machine.keyspace(), 137).await;
    assert!(matches!(expected, StateHash::At(_)));
    apply(&mut machine, 138, 1);
    assert_eq!(hash_at(&machine.keyspace(), 137).await, StateHash::Passed);
    assert_ne!(hash_at(&machine.keyspace(), 138).await, expected);
    let behind = machine.keyspace().hash_at(LogIndex(139), Duration::ZERO).await.unwrap();
    assert_eq!(behind, StateHash::Behind);

    // A second replica is asked for the hash before it has reached the entry, and then applies that entry in
    // the middle of a batch.
    let (_dir, _engine, mut machine) = open();
    apply(&mut machine, 100, 9);
    let keyspace = machine.keyspace();
    let mut asked = std::pin::pin!(hash_at(&keyspace, 137));
    tokio::select! {
        biased;
        early = &mut asked => panic!("{early:?} before the entry is applied"),
        () = std::future::ready(()) => {}
    }
    apply(&mut machine, 400, 300);
    assert_eq!(asked.await, expected);
}

/// The hashes also match after a snapshot transfer, and however far the removal of compacted versions has
/// progressed.
#[tokio::test(flavor = "multi_thread")]
async fn replicas_have_the_same_hash_however_they_came_to_their_state() {
    let (_dir, _engine, mut one) = open();
    apply(&mut one, 777, 50);
    let (_dir, _engine, mut other) = open();
    apply(&mut one, 800, 50);
    let mut sink = other.stage(one.applied()).unwrap();
    let mut image = one.snapshot().unwrap();
    while let Some(chunk) = image.read().unwrap() {
        sink.write(chunk).unwrap();
    }
    sink.finish().unwrap();
    other.activate(one.applied()).unwrap();
    for last in [800, 801, 900, 1500] {
        apply(&mut one, last, 1);
        apply(&mut other, last, 70);
        assert_eq!(hash_at(&one.keyspace(), last).await, hash_at(&other.keyspace(), last).await, "{last}");
    }
    let revision = one.keyspace().revision();
    one.keyspace().compacted(revision / 4).await;
    assert_eq!(hash_at(&one.keyspace(), 1500).await, hash_at(&other.keyspace(), 1500).await);
}
