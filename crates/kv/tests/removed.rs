//! Reads that are still in flight when their replica is removed, by a move or by the deletion of the keyspace.

use pontoon_kv::{Engine, EngineOptions};
use pontoon_proto::etcdserverpb::RangeRequest;
use pontoon_raft_core::types::{GroupId, LogIndex};

const GROUP: GroupId = GroupId(3);

/// A false report of damage would be costly: a store discards a damaged engine, and with it the state of
/// every keyspace.
#[test]
fn a_read_of_a_removed_keyspace_does_not_mark_the_engine_as_damaged() {
    let dir = tempfile::tempdir().unwrap();
    let engine = Engine::open(dir.path(), &EngineOptions::default()).unwrap();
    let keyspace = engine.open_keyspace(GROUP).unwrap().keyspace();
    let read = || keyspace.range(&RangeRequest { key: "k".into(), ..RangeRequest::default() });
    engine.destroy_keyspace(GROUP).unwrap();

    let error = read().unwrap_err().to_string();
    assert!(!engine.is_suspect(), "{error}");
    assert!(error.contains("has removed its replica"), "{error}");

    let _new = engine.open_keyspace(GROUP).unwrap();
    assert!(read().is_err(), "the read must not see the empty state of a new replica");
}

#[test]
fn a_read_of_a_removed_log_is_not_damage() {
    let dir = tempfile::tempdir().unwrap();
    let engine = Engine::open(dir.path(), &EngineOptions::default()).unwrap();
    let log = engine.open_log(GROUP).unwrap().state();
    engine.destroy_keyspace(GROUP).unwrap();
    assert!(log.read(LogIndex(1), 1, 1).is_err_and(|error| !error.is_damage()));
}
