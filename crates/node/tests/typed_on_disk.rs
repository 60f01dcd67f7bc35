//! Typed commands, batches and unknown queries for a state machine with its own storage.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use futures_util::future::join_all;
use pontoon_node::{
    Bytes, ClusterError, Committed, LogIndex, MachineError, StateMachine, StateType, TypedCommands,
};
use serde::{Deserialize, Serialize};

use crate::managed::{builder, in_time};
use crate::store::Setup;
use crate::support::without_snapshots;

#[derive(Serialize, Deserialize)]
enum Query {
    Total,
    Median,
}

#[derive(Default)]
struct Sum {
    total: Arc<AtomicU64>,
    applied: LogIndex,
}

impl TypedCommands for Sum {
    type Command = u64;
    type Query = Query;
    type Reply = u64;

    const VERSION: u32 = 1;

    fn version_of(amount: &u64) -> u32 {
        if *amount == 0 { 2 } else { 1 }
    }
}

impl StateMachine for Sum {
    fn applied(&self) -> LogIndex {
        self.applied
    }
    fn apply(&mut self, batch: &[Committed]) -> Result<Vec<Bytes>, MachineError> {
        self.applied = batch.last().unwrap().index;
        Self::execute_all(batch, |amount| Ok(self.total.fetch_add(amount, Ordering::SeqCst) + amount))
    }
    fn sync(&mut self) -> Result<LogIndex, MachineError> {
        Ok(LogIndex::ZERO)
    }
    without_snapshots!();
}

#[tokio::test]
async fn a_state_on_disk_has_typed_and_batched_commands_and_unknown_queries() {
    let sums = StateType::typed_on_disk(|_, _, _| {
        let sum = Sum::default();
        let total = Arc::clone(&sum.total);
        Ok((sum, move |query| match query {
            Query::Total => Ok(total.load(Ordering::SeqCst)),
            Query::Median => Err(MachineError::unknown_query("this build has no median")),
        }))
    });
    let setup = Setup::new(1);
    let store = builder(&setup, 1, &[1]).manage_groups("", sums).start().await.unwrap();
    let sum = in_time(store.create_group("a", 1)).await.unwrap().typed::<Sum>();
    assert_eq!(sum.propose(1).await, Ok(1));

    let before = sum.group().applied_index().await.unwrap();
    let mut totals = Vec::from_iter(join_all((0..200).map(|_| sum.propose(1))).await.into_iter().flatten());
    totals.sort_unstable();
    assert_eq!(totals, Vec::from_iter(2..=201));
    let entries = sum.group().applied_index().await.unwrap().0 - before.0;
    assert!(entries < 50, "{entries} entries");
    assert_eq!((sum.query(Query::Total).await, sum.query_stale(Query::Total).await), (Ok(201), Ok(201)));

    assert_eq!(sum.propose(0).await, Err(ClusterError::VersionTooLow { required: 2, current: 1 }));
    assert!(matches!(sum.group().propose("not CBOR").await, Err(ClusterError::Refused { .. })));
    assert!(matches!(sum.group().query("not CBOR").await, Err(ClusterError::UnknownQuery { .. })));
    assert!(matches!(sum.query(Query::Median).await, Err(ClusterError::UnknownQuery { .. })));
    store.shutdown().await;
}
