//! Stores that place their replicas themselves: member lists that differ, and replicas that are removed.

use std::time::Duration;

use pontoon_node::storage::OpenError;
use pontoon_node::{
    CommandError, GroupId, ReadError, Replica, ReplicaId, ReplicaProblem, Store, StoreError, StoreId,
};

use crate::store::{Setup, Text, shutdown};
use crate::support::until;

const GROUP: GroupId = GroupId(9);

/// Starts a store whose member list has the stores up to `last`, and makes all stores its peers.
async fn start(setup: &Setup, id: u64, last: usize, cluster: Option<u64>) -> Store {
    let store = until("the directory's lock", || async {
        let builder = setup.builder_with(id, &setup.dir(id), setup.members().take(last));
        let builder = builder.configure(|node| node.propose_timeout = Duration::from_secs(2));
        let started = if let Some(id) = cluster { builder.cluster_id(id) } else { builder }.start().await;
        Some(started).filter(|started| !matches!(started, Err(StoreError::Log(OpenError::Locked { .. }))))
    });
    let store = store.await.unwrap();
    setup.members().for_each(|(id, address)| store.node().transport().set_peer(id, address));
    store
}

/// Starts three stores, and then two more with the member lists that end at `lasts`. Every store has met all others.
async fn grown(setup: &Setup, lasts: [usize; 2]) -> Vec<Store> {
    let mut stores = Vec::new();
    for (id, last) in (1..).zip([3, 3, 3, lasts[0], lasts[1]]) {
        stores.push(start(setup, id, last, stores.first().filter(|_| id > 3).map(Store::cluster_id)).await);
    }
    for store in &stores {
        store.join::<Text>(GroupId(1)).await.unwrap();
    }
    stores
}

/// Cuts stores 1 and 2 off from the others, or heals that partition.
fn partition(setup: &Setup, stores: &[Store], is_cut: bool) {
    for store in stores.iter().map(Store::node) {
        for (peer, address) in setup.members().filter(|(peer, _)| (peer.0 <= 2) != (store.store().0 <= 2)) {
            if is_cut {
                store.transport().remove_peer(peer);
            } else {
                store.transport().set_peer(peer, address);
            }
        }
    }
}

/// Waits until the replica acknowledges an empty command.
async fn acknowledged(replica: &Replica<Text>) {
    until("a write", || async { replica.propose("").await.ok() }).await;
}

/// Waits until the replica rejects writes because of a conflict, and returns the message.
async fn conflict(replica: &Replica<Text>) -> String {
    let attempt = || async {
        match replica.propose("lost").await.expect_err("a second leader has acknowledged a write") {
            CommandError::Replica(problem) => Some(problem.to_string()),
            _ => None,
        }
    };
    until("a conflict", attempt).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replicas_with_different_initial_voters_refuse_each_other() {
    let setup = Setup::new(5);
    let stores = grown(&setup, [4, 5]).await;
    partition(&setup, &stores, true);
    let mut replicas = Vec::new();
    for store in &stores {
        replicas.push(store.replicate::<Text>(GROUP).await.unwrap());
    }
    acknowledged(&replicas[0]).await;
    let error = conflict(&replicas[3]).await;
    assert!(error.contains("[1, 2, 3, 4], but the one on store 3 with [1, 2, 3],"), "{error}");
    assert!(conflict(&replicas[4]).await.contains("created with the voters [1, 2, 3, 4, 5], but"));
    partition(&setup, &stores, false);
    acknowledged(&replicas[2]).await;
    assert_eq!(
        stores[0].watch().await.borrow().replicas[&GROUP].problem,
        None,
        "the strays are not its members"
    );
    shutdown(stores).await;
}

/// Each side has a quorum of its own list, so neither needs to hear from the other.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_changed_member_list_needs_all_members_and_can_be_corrected() {
    let setup = Setup::new(5);
    let mut stores = grown(&setup, [5, 5]).await;
    stores.remove(2).shutdown().await;
    stores.insert(2, start(&setup, 3, 5, None).await);
    partition(&setup, &stores, true);
    let mut replicas = Vec::new();
    for store in &stores {
        replicas.push(store.replicate::<Text>(GROUP).await.unwrap());
    }
    acknowledged(&replicas[0]).await;
    for replica in &replicas[2..] {
        assert!(!replica.propose("lost").await.unwrap_err().outcome_is_unknown());
    }
    partition(&setup, &stores, false);
    conflict(&replicas[2]).await;

    drop(replicas.remove(2));
    stores.remove(2).shutdown().await;
    stores.insert(2, start(&setup, 3, 3, None).await);
    let corrected = stores[2].replicate::<Text>(GROUP).await.unwrap();
    acknowledged(&corrected).await;
    assert_eq!(corrected.read(|text| text.0.clone()).await.unwrap(), b"");
    shutdown(stores).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stores_with_the_same_changed_member_list_create_a_group() {
    let setup = Setup::new(3);
    let mut stores = Vec::new();
    for id in 1..=3 {
        stores.push(start(&setup, id, 3, Some(77)).await);
    }
    let mut replicas = Vec::new();
    for store in &stores {
        replicas.push(store.replicate::<Text>(GROUP).await.unwrap());
    }
    acknowledged(&replicas[2]).await;
    stores.pop().unwrap().shutdown().await;
    acknowledged(&replicas[0]).await;
    shutdown(stores).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_removed_follower_and_a_removed_leader_are_notified() {
    let setup = Setup::new(3);
    let stores = setup.start_all().await;
    let mut replicas = Vec::new();
    for store in &stores {
        replicas.push(store.replicate::<Text>(GROUP).await.unwrap());
    }
    let leader = || until("a leader", || async { stores.iter().position(|store| store.node().leads(GROUP)) });
    for offset in [1, 0] {
        let at = (leader().await + offset) % 3;
        let (mut status, replica) =
            (stores[at].watch().await, ReplicaId { store: StoreId(at as u64 + 1), number: 1 });
        until("the removal", || async {
            stores[leader().await].node().remove_server(GROUP, replica).await.ok()
        })
        .await;
        let is_removed =
            status.wait_for(|status| status.replicas[&GROUP].problem == Some(ReplicaProblem::Removed));
        tokio::time::timeout(Duration::from_secs(60), is_removed).await.unwrap().unwrap();
        assert_eq!(replicas[at].propose("a").await, Err(CommandError::Replica(ReplicaProblem::Removed)));
        assert_eq!(replicas[at].read(|_| ()).await, Err(ReadError::NoReplica { group: GROUP }));
    }
    shutdown(stores).await;
}
