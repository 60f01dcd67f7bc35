//! Commands that are applied only to the state that their caller has read.

use futures_util::future::join_all;
use pontoon_node::{ClusterError, CommandError, GroupId, LogIndex};

use crate::managed::{found, in_time};
use crate::store::{Setup, Text, shutdown};
use crate::support::until;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_leader_appends_one_of_several_commands_with_the_same_prerequisite() {
    let (setup, mut replicas) = (Setup::new(3), Vec::new());
    let stores = setup.start_all().await;
    for store in &stores {
        replicas.push(store.replicate::<Text>(GroupId(1)).await.unwrap());
    }
    for replica in &replicas {
        let read_at = replica.applied_index().await.unwrap();
        assert!(replica.propose_if(read_at, "x").await.is_ok());
        assert_eq!(replica.propose_if(read_at, "x").await, Err(CommandError::BadPrerequisite));
    }
    let read_at = replicas[0].applied_index().await.unwrap();
    let results =
        join_all(replicas.iter().cycle().take(9).map(|replica| replica.propose_if(read_at, "y"))).await;
    assert_eq!(
        results.iter().filter(|it| **it == Err(CommandError::BadPrerequisite)).count(),
        8,
        "{results:?}"
    );
    assert_eq!(replicas[0].read(|text| text.0.clone()).await.unwrap(), b"xxxy");
    assert_eq!(replicas[0].read_stale(|text| text.0.len()).await, Some(4));
    shutdown(stores).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stale_prerequisite_is_refused_after_a_compaction_and_a_restart() {
    let (setup, group) = (Setup::new(1), GroupId(1));
    let builder = setup.builder_in(1, &setup.dir(1)).configure(|node| node.compact_after_entries = 1);
    let store = builder.start().await.unwrap();
    let replica = store.replicate::<Text>(group).await.unwrap();
    let before = replica.applied_index().await.unwrap();
    replica.propose(vec![b'x'; 2 << 20]).await.unwrap();
    let after = replica.applied_index().await.unwrap();
    // An idle group does not compact its log, and this entry is no command.
    let snapshot = || async {
        let _ = store.node().try_change_election_timer(group, 1001).await;
        Some(store.node().log().group(group)?.snapshot).filter(|it| it.index >= after)
    };
    assert_eq!(until("the compaction", snapshot).await.last_command, None, "release 0.4 can read the log");
    store.shutdown().await;

    let store = setup.start(1).await;
    let replica = store.replicate::<Text>(group).await.unwrap();
    for stale in [LogIndex::ZERO, before] {
        assert_eq!(replica.propose_if(stale, "x").await, Err(CommandError::BadPrerequisite));
    }
    assert!(replica.propose_if(replica.applied_index().await.unwrap(), "x").await.is_ok());
    store.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_updates_of_a_managed_group_each_see_the_state_that_they_change() {
    let setup = Setup::new(3);
    let stores = found(&setup, &[1, 2, 3]).await;
    let first = in_time(stores[0].create_group("a", 2)).await.unwrap();
    let read_at = first.applied_index().await.unwrap();
    first.compare_replicas().await.unwrap();
    first.propose_if(read_at, [0]).await.expect("the store's own entries do not count");

    // Each command is the length of the text that it extends.
    let extend = async |store: &pontoon_node::Store| {
        let (group, mut applied) = (store.group("a").await.unwrap(), 0);
        while applied < 5 {
            let read_at = group.applied_index().await.unwrap();
            let length = group.query("").await.unwrap().len() as u8;
            match group.propose_if(read_at, [length]).await {
                Ok(_) => applied += 1,
                Err(error) => assert_eq!(error, ClusterError::BadPrerequisite),
            }
        }
    };
    in_time(join_all(stores.iter().map(extend))).await;
    assert_eq!(first.query("").await.unwrap(), Vec::from_iter(0..16));
    shutdown(stores).await;
}
