//! The engine's part in the store's load signal.

use pontoon_kv::{Engine, EngineOptions};
use pontoon_proto::etcdserverpb::RangeRequest;
use pontoon_raft_core::types::GroupId;
use pontoon_storage::background::{BackgroundBudget, Load};

#[test]
fn a_store_that_serves_only_reads_is_not_idle() {
    let (dir, budget) = (tempfile::tempdir().unwrap(), BackgroundBudget::default());
    let engine = Engine::open(dir.path(), &EngineOptions::default()).unwrap();
    let machine = engine.open_keyspace(GroupId(1)).unwrap();
    engine.share_background(budget.clone());
    assert_eq!(budget.load(), Load::Idle);
    machine.keyspace().range(&RangeRequest { key: "k".into(), ..RangeRequest::default() }).unwrap();
    assert_eq!(budget.load(), Load::Normal);
}
