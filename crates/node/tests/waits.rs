//! Management calls that cannot complete, and mistakes in their arguments.

use std::time::Duration;

use pontoon_node::{ClusterError, NodeConfig, StoreId};

use crate::managed::{address, builder, in_time, start};
use crate::store::{Setup, shutdown};
use crate::support::until;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_store_that_is_down_blocks_neither_moves_nor_its_removal() {
    let (setup, mut stores) = (Setup::new(3), Vec::new());
    for id in 1..=3 {
        let builder = || builder(&setup, id, &[1, 2, 3]);
        let builder = || builder().configure(|node| node.propose_timeout = Duration::from_secs(4));
        stores.push(start(builder).await.unwrap());
    }
    let mut groups = Vec::new();
    for (name, store) in [("a", 1), ("b", 2), ("c", 3)] {
        in_time(stores[0].settled()).await.unwrap();
        groups.push(stores[0].create_group(name, 1).await.unwrap());
        assert_eq!(groups.last().unwrap().stores(), [StoreId(store)]);
    }
    // Store 3 cannot open a replica of "a", so the move is still in progress when the store stops.
    let (third, a) = (stores.pop().unwrap(), groups[0].id());
    groups[2].propose("only here").await.unwrap();
    std::fs::write(setup.dir(3).join(format!("groups/{a}-2")), "").unwrap();
    let stop = async {
        third.failed().await;
        third.shutdown().await;
    };
    let (moved, ()) = tokio::join!(in_time(stores[0].move_group("a", StoreId(1), StoreId(3))), stop);
    let moved = moved.unwrap_err().to_string();
    assert!(moved.contains("store 3 is down"), "{moved}");
    in_time(stores[0].move_group("a", StoreId(1), StoreId(2))).await.unwrap();

    let refused = in_time(stores[0].remove_store(StoreId(3))).await.unwrap_err();
    assert!(matches!(refused, ClusterError::Refused { .. }), "{refused:?}");
    assert!(refused.to_string().contains("the group \"c\" has no quorum"), "{refused}");
    stores[0].delete_group("c").await.unwrap();
    in_time(stores[0].remove_store(StoreId(3))).await.unwrap();
    shutdown(stores).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_removal_that_loses_its_quorum_ends_with_the_reason() {
    let (setup, mut stores) = (Setup::new(2), Vec::new());
    for id in 1..=2 {
        let builder =
            builder(&setup, id, &[1, 2]).configure(|node| node.propose_timeout = Duration::from_secs(1));
        stores.push(builder.start().await.unwrap());
    }
    let mut groups = Vec::new();
    for name in ["a", "b"] {
        groups.push(until("a group", || async { stores[0].create_group(name, 1).await.ok() }).await);
    }
    // Store 1 cannot open a replica of "b", so the removal is still in progress when store 2 stops.
    assert_eq!(groups[1].stores(), [StoreId(2)]);
    until("the directory", || async {
        std::fs::write(setup.dir(1).join(format!("groups/{}-2", groups[1].id())), "").ok()
    })
    .await;
    let second = stores.pop().unwrap();
    let stop = async {
        stores[0].failed().await;
        second.shutdown().await;
    };
    let (removed, ()) = tokio::join!(in_time(stores[0].remove_store(StoreId(2))), in_time(stop));
    let error = removed.unwrap_err().to_string();
    assert!(error.contains("no progress for 4s") && error.contains("the stores [2] are down"), "{error}");
    shutdown(stores).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn mistakes_are_errors_that_can_be_corrected() {
    let setup = Setup::new(3);
    type Mistake = fn(&mut NodeConfig);
    let mistakes: [(Mistake, &str); 4] = [
        (|node| node.election_timer_ms = 10, "election_timer_ms"),
        (|node| node.propose_timeout = Duration::ZERO, "propose_timeout"),
        (|node| node.propose_timeout = Duration::MAX, "propose_timeout"),
        (|node| node.proposals_max = 0, "proposals_max"),
    ];
    for (mistake, field) in mistakes {
        let error = builder(&setup, 1, &[1]).configure(mistake).start().await.unwrap_err();
        assert!(error.to_string().contains(field), "{error}");
    }
    assert!(!setup.dir(1).exists());

    let alone =
        builder(&setup, 3, &[2, 3]).management_timeout(Duration::from_millis(100)).start().await.unwrap();
    let error = in_time(alone.create_group("a", 1)).await.unwrap_err().to_string();
    assert!(error.contains("the stores [2] have not accepted this one"), "{error}");
    alone.shutdown().await;

    let setup = Setup::new(3);
    let store = builder(&setup, 1, &[1]).start().await.unwrap();
    in_time(store.create_group("a", 1)).await.unwrap();
    let errors = [
        (store.create_group("a", 3).await.map(drop), "exists with a replica count of 1"),
        (store.move_group("a", StoreId(9), StoreId(1)).await, "store 9 is not in the cluster"),
        (store.move_group("a", StoreId(0), StoreId(1)).await, "store 0 is not in the cluster"),
    ];
    for (result, message) in errors {
        let error = result.unwrap_err().to_string();
        assert!(error.contains(message), "{error}");
    }

    store.add_store(StoreId(2), &address(&setup, 3)).await.unwrap();
    store.add_store(StoreId(2), &address(&setup, 2)).await.unwrap();
    let second = start(|| builder(&setup, 2, &[1, 2]).join()).await.unwrap();
    until("the join", || async { store.watch().await.borrow().peers.get(&StoreId(2))?.then_some(()) }).await;
    shutdown(vec![store, second]).await;
}
