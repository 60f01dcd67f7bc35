//! A managed store whose directory was wiped, or whose registry is stale.

use std::time::Duration;

use pontoon_node::storage::OpenError;
use pontoon_node::transport::{LinkErrorKind, LinkStatus};
use pontoon_node::{Store, StoreBuilder, StoreError, StoreId};

use crate::store::{Setup, Text, shutdown};
use crate::support::until;

/// A founding delay that outlasts the test, so that the outcome does not depend on the machine's speed.
const LONG: Duration = Duration::from_secs(600);

fn builder(setup: &Setup, id: u64, known: &[u64]) -> StoreBuilder {
    let members = setup.members().filter(|(store, _)| known.contains(&store.0));
    setup.builder_with(id, &setup.dir(id), members).manage::<Text>()
}

async fn start(builder: impl Fn() -> StoreBuilder) -> Store {
    let is_unlocked = |started: &_| !matches!(started, Err(StoreError::Log(OpenError::Locked { .. })));
    until("the directory's lock", || async { Some(builder().start().await).filter(is_unlocked) })
        .await
        .unwrap()
}

async fn in_time<T>(work: impl Future<Output = T>) -> T {
    tokio::time::timeout(Duration::from_secs(90), work).await.expect("the call does not end")
}

async fn join(setup: &Setup, member: &Store, id: u64) -> Store {
    member.add_store(StoreId(id), &setup.members().nth(id as usize - 1).unwrap().1).await.unwrap();
    let store = start(|| builder(setup, id, &[member.node().store().0, id]).join()).await;
    in_time(member.settled()).await.unwrap();
    store
}

fn wipe(setup: &Setup, id: u64) {
    std::fs::rename(setup.dir(id), tempfile::tempdir_in(&setup.root).unwrap().keep().join("old")).unwrap();
}

/// Returns why the store is fenced, and checks that it acknowledges no write.
async fn fenced(store: Store) -> String {
    let StoreError::Fenced { reason } = in_time(store.failed()).await else { panic!("it is not fenced") };
    until("a failing write", || async { store.create_group("second", 1).await.err() }).await;
    store.shutdown().await;
    reason
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wiped_store_that_knows_only_itself_founds_no_cluster() {
    let setup = Setup::new(3);
    let first = start(|| builder(&setup, 1, &[1])).await;
    let (second, third) = (join(&setup, &first, 2).await, join(&setup, &first, 3).await);
    let cluster = first.cluster_id();
    // The founder derives the cluster's id again. Store 2 derives another, unless it is given one.
    for (id, store, ids) in [(1, first, &[None][..]), (2, second, &[None, Some(cluster)])] {
        store.shutdown().await;
        for cluster_id in ids {
            wipe(&setup, id);
            let wiped = start(|| {
                let builder = builder(&setup, id, &[id]).founding_delay(LONG);
                if let Some(cluster) = cluster_id { builder.cluster_id(*cluster) } else { builder }
            })
            .await;
            let node = wiped.node().clone();
            let reason = fenced(wiped).await;
            // Either it learns of the cluster from the call, or it calls back first and is refused.
            let reasons = ["belongs to one that already exists", "is not the one that the store ran on"];
            assert!(reasons.iter().any(|known| reason.contains(known)), "{reason}");
            assert_eq!(node.log().groups(), []);
        }
    }
    third.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_second_history_stops_when_the_first_returns_and_can_start_again_without_it() {
    let setup = Setup::new(2);
    let first = start(|| builder(&setup, 1, &[1])).await;
    let second = join(&setup, &first, 2).await;
    shutdown(vec![second, first]).await;
    wipe(&setup, 1);
    let wiped = start(|| builder(&setup, 1, &[1])).await;
    in_time(wiped.create_group("a", 1)).await.unwrap().propose("kept").await.unwrap();

    let second = start(|| builder(&setup, 2, &[2])).await;
    let reason = fenced(wiped).await;
    assert!(reason.contains("has a history of its own"), "{reason}");
    fenced(start(|| builder(&setup, 1, &[1]).founding_delay(LONG)).await).await;

    second.shutdown().await;
    let alone = start(|| builder(&setup, 1, &[1])).await;
    assert_eq!(in_time(alone.group("a")).await.unwrap().query("").await.unwrap(), "kept");
    alone.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_store_that_missed_a_replacement_serves_with_the_new_store() {
    let setup = Setup::new(4);
    let founder = async |id| start(|| builder(&setup, id, &[1, 2, 3])).await;
    let (first, second, third) = (founder(1).await, founder(2).await, founder(3).await);
    in_time(third.create_group("a", 3)).await.unwrap().propose("a").await.unwrap();
    third.shutdown().await;
    let fourth = join(&setup, &second, 4).await;
    // While store 3 is down, store 1 may go only once its replica is elsewhere.
    let refused = in_time(second.remove_store(StoreId(1))).await.unwrap_err().to_string();
    assert!(refused.contains("only 1 of 2 voters"), "{refused}");
    in_time(second.move_group("a", StoreId(1), StoreId(4))).await.unwrap();
    in_time(second.remove_store(StoreId(1))).await.unwrap();
    in_time(fourth.settled()).await.unwrap();
    shutdown(vec![first, second]).await;

    let third = start(|| builder(&setup, 3, &[3])).await;
    assert_eq!(in_time(third.group("a")).await.unwrap().propose("b").await.unwrap(), "2");
    assert!(third.stores().into_iter().eq(setup.members().skip(1)));
    shutdown(vec![third, fourth]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_with_a_leader_neither_accepts_nor_obeys_a_leftover_store() {
    let setup = Setup::new(3);
    let first = start(|| builder(&setup, 1, &[1])).await;
    shutdown(vec![join(&setup, &first, 2).await, first]).await;
    wipe(&setup, 1);
    let rebuilt = start(|| builder(&setup, 1, &[1])).await;
    let third = join(&setup, &rebuilt, 3).await;

    let leftover = start(|| builder(&setup, 2, &[2])).await;
    let is_rejected =
        |link: &LinkStatus| link.attempts >= 2 && link.last_error_kind == Some(LinkErrorKind::Rejected);
    until("two rejections", || async {
        leftover.node().transport().links().iter().any(is_rejected).then_some(())
    })
    .await;
    assert_eq!(in_time(rebuilt.create_group("a", 2)).await.unwrap().propose("x").await.unwrap(), "1");
    assert!(leftover.node().transport().links().iter().all(|link| !link.connected));
    shutdown(vec![leftover, rebuilt, third]).await;
}
