//! An erasure removes every state that a destroyed group has had from the engine's files.

use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use pontoon_kv::{Command, Engine, EngineOptions, KeyspaceMachine};
use pontoon_node::state_machine::{Committed, StateMachine as _};
use pontoon_platform::time::Instant;
use pontoon_proto::etcdserverpb::PutRequest;
use pontoon_raft_core::types::{EntryId, GroupId, LogIndex, Term};

/// It has no repetition, so compression leaves its first occurrence in a page as it is.
const SECRET: &[u8] = b"qwertzuiopasdfghjklyxcvbnm";
const TENANT: GroupId = GroupId(2);

fn open(dir: &Path) -> Engine {
    Engine::open(dir, &EngineOptions::default()).unwrap()
}

fn with_value(engine: &Engine, group: GroupId, value: impl Into<Bytes>) -> KeyspaceMachine {
    let put = Command::Put(PutRequest { key: "k".into(), value: value.into(), ..PutRequest::default() });
    let (index, term, command) = (LogIndex(1), Term(1), Some(put.encode()));
    let mut machine = engine.open_keyspace(group).unwrap();
    machine.apply(&[Committed { index, term, id: EntryId::NONE, command, wants_reply: false }]).unwrap();
    machine
}

/// Writes another group that is large enough to keep a file from being cleaned for its space.
fn add_neighbour(engine: &Engine) {
    let noise: Vec<_> =
        (0..100_000u64).flat_map(|n| xxhash_rust::xxh3::xxh3_64(&n.to_le_bytes()).to_le_bytes()).collect();
    drop(with_value(engine, GroupId(1), noise));
}

fn has_secret(dir: &Path) -> bool {
    let mut files = std::fs::read_dir(dir.join("segments")).unwrap();
    files.any(|file| {
        std::fs::read(file.unwrap().path()).is_ok_and(|it| it.windows(SECRET.len()).any(|it| it == SECRET))
    })
}

async fn erase(engine: &Engine, group: GroupId) {
    engine.erase([group].into(), Instant::now() + Duration::from_secs(3600)).await.unwrap();
}

#[tokio::test]
async fn a_state_that_was_cleared_before_a_restart_is_erased_although_there_are_new_ones() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path());
    add_neighbour(&engine);
    drop(with_value(&engine, TENANT, SECRET));
    engine.checkpoint().unwrap();
    engine.destroy_keyspace(TENANT).unwrap();
    // The background thread clears the slot within milliseconds.
    tokio::time::sleep(Duration::from_millis(500)).await;
    drop(engine);
    let engine = open(dir.path());
    let _newer = with_value(&engine, GroupId(3), "other");
    assert!(has_secret(dir.path()));
    erase(&engine, TENANT).await;
    assert!(!has_secret(dir.path()));
}

#[tokio::test]
async fn snapshots_and_a_state_that_is_set_aside_are_erased_and_a_reception_ends() {
    let (source, dir) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let mut leader = with_value(&open(source.path()), TENANT, SECRET);
    let engine = open(dir.path());
    add_neighbour(&engine);
    drop(with_value(&engine, TENANT, SECRET));
    engine.damage().set_aside(TENANT).unwrap();
    let mut follower = engine.open_keyspace(TENANT).unwrap();
    let mut receive = || {
        let (mut reader, mut sink) = (leader.snapshot().unwrap(), follower.stage(LogIndex(1)).unwrap());
        while let Some(chunk) = reader.read().unwrap() {
            sink.write(chunk).unwrap();
        }
        sink
    };
    receive().finish().unwrap();
    let unfinished = receive();
    drop(follower);
    assert!(has_secret(dir.path()));
    engine.destroy_keyspace(TENANT).unwrap();
    erase(&engine, TENANT).await;
    assert!(unfinished.finish().is_err());
    engine.checkpoint().unwrap();
    assert!(!has_secret(dir.path()));
}
