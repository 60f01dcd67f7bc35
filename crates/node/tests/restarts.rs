//! A managed store that stops, and restarts without a quorum.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use pontoon_node::{ClusterError, StoreBuilder};

use crate::managed::{builder, found, in_time, start};
use crate::store::{Setup, shutdown};

const IDS: [u64; 3] = [1, 2, 3];
const SHORT: Duration = Duration::from_millis(50);

/// Returns a builder for a store whose requests give up after four times [`SHORT`].
fn impatient(setup: &Setup, id: u64) -> StoreBuilder {
    builder(setup, id, &IDS).configure(|node| (node.propose_timeout, node.read_timeout) = (SHORT, SHORT))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_store_without_a_quorum_finds_its_groups_and_answers_stale_queries() {
    let setup = Setup::new(3);
    let stores = found(&setup, &IDS).await;
    let group = in_time(stores[0].create_group("a", 3)).await.unwrap();
    // A store records that an entry is committed when it writes a later one.
    stores[0].create_group("later", 3).await.unwrap();
    for command in ["kept", ""] {
        group.propose(command).await.unwrap();
    }
    shutdown(stores).await;

    let mut stores = vec![start(|| impatient(&setup, 1)).await.unwrap()];
    let group = in_time(stores[0].create_group("a", 3)).await.unwrap();
    let patient = group.with_timeout(Duration::from_secs(80));
    crate::support::until("the replayed state", || async {
        patient.query_stale("").await.ok().filter(|it| it == "kept")
    })
    .await;
    assert!(matches!(group.query("").await, Err(ClusterError::Unavailable { .. })));

    let mut write = pin!(patient.propose("!"));
    tokio::time::timeout(SHORT * 12, &mut write).await.expect_err("the command outlasts the default retries");
    stores.push(start(|| builder(&setup, 2, &IDS)).await.unwrap());
    assert_eq!(write.await.unwrap(), "5");
    shutdown(stores).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restarted_store_waits_for_a_group_that_its_registry_lacks() {
    let setup = Setup::new(3);
    let mut stores = found(&setup, &IDS).await;
    for store in &stores {
        in_time(store.settled()).await.unwrap();
    }
    stores.remove(0).shutdown().await;
    let id = in_time(stores[0].create_group("a", 3)).await.unwrap().id();
    shutdown(stores).await;

    let first = start(|| impatient(&setup, 1)).await.unwrap();
    let mut found = pin!(first.create_group("a", 3));
    tokio::time::timeout(SHORT * 12, &mut found).await.expect_err("the call outlasts the default retries");
    let second = start(|| builder(&setup, 2, &IDS)).await.unwrap();
    assert_eq!(in_time(found).await.unwrap().id(), id);
    tokio::join!(first.shutdown(), second.shutdown());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_call_ends_at_its_timeout() {
    let setup = Setup::new(2);
    let mut stores = found(&setup, &[1, 2]).await;
    let group = in_time(stores[0].create_group("a", 2)).await.unwrap().with_timeout(SHORT);
    stores.pop().unwrap().shutdown().await;
    let timed_out = |outcome_is_unknown| ClusterError::Unavailable {
        reason: "no reply within 50ms".to_owned(),
        outcome_is_unknown,
    };
    assert_eq!(group.propose("x").await, Err(timed_out(true)));
    assert_eq!(group.query("").await, Err(timed_out(false)));
    shutdown(stores).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_shared_store_shuts_down_and_unlocks_its_directory_while_handles_remain() {
    let setup = Setup::new(1);
    let store = Arc::new(builder(&setup, 1, &[1]).start().await.unwrap());
    let group = in_time(store.create_group("a", 1)).await.unwrap();
    group.propose("kept").await.unwrap();
    let other = tokio::spawn(Arc::clone(&store).shutdown());
    store.shutdown().await;
    assert!(group.propose("x").await.is_err() && in_time(store.create_group("b", 1)).await.is_err());

    let again = builder(&setup, 1, &[1]).start().await.unwrap();
    assert_eq!(in_time(again.group("a")).await.unwrap().query("").await.unwrap(), "kept");
    other.await.unwrap();
    again.shutdown().await;
}
