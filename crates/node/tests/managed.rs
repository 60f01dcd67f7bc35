//! Stores that manage their cluster.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use pontoon_node::raft_core::types::Payload;
use pontoon_node::storage::OpenError;
use pontoon_node::storage::disk::memory::MemoryDisk;
use pontoon_node::{ClusterError, GroupHandle, GroupId, RequestId, Store, StoreBuilder, StoreError, StoreId};

use crate::store::{Setup, Text, shutdown};
use crate::support::until;

pub(crate) fn address(setup: &Setup, id: u64) -> String {
    setup.members().nth(id as usize - 1).unwrap().1
}

/// Returns a builder for a managed store whose member list has the stores `known`.
pub(crate) fn builder(setup: &Setup, id: u64, known: &[u64]) -> StoreBuilder {
    let members = setup.members().filter(|(store, _)| known.contains(&store.0));
    let builder = setup.builder_with(id, &setup.dir(id), members).manage::<Text>();
    builder.configure(|node| {
        (node.propose_timeout, node.read_timeout) = (Duration::from_secs(15), Duration::from_secs(15));
    })
}

pub(crate) async fn start(builder: impl Fn() -> StoreBuilder) -> Result<Store, StoreError> {
    let is_unlocked = |started: &_| !matches!(started, Err(StoreError::Log(OpenError::Locked { .. })));
    until("the directory's lock", || async { Some(builder().start().await).filter(is_unlocked) }).await
}

pub(crate) async fn found(setup: &Setup, ids: &[u64]) -> Vec<Store> {
    let mut stores = Vec::new();
    for &id in ids {
        stores.push(start(|| builder(setup, id, ids)).await.unwrap());
    }
    stores
}

#[track_caller]
pub(crate) fn in_time<T>(work: impl Future<Output = T>) -> impl Future<Output = T> {
    let caller = std::panic::Location::caller();
    async move {
        let result = tokio::time::timeout(Duration::from_secs(90), work).await;
        result.unwrap_or_else(|_| panic!("the call at {caller} does not end"))
    }
}

fn directories(setup: &Setup, id: u64) -> usize {
    std::fs::read_dir(setup.dir(id).join("groups")).map_or(0, Iterator::count)
}

/// Appends one byte after another until `stop` is set, and returns their number. Each must be applied exactly once.
async fn write(group: GroupHandle, stop: Arc<AtomicBool>) -> usize {
    let mut written = 0;
    while !stop.load(Ordering::Relaxed) {
        written += 1;
        assert_eq!(group.propose("x").await.unwrap(), written.to_string());
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    written
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_grows_shrinks_and_restarts_under_writes() {
    let setup = Setup::new(5);
    let mut stores = found(&setup, &[1, 2, 3]).await;
    let (names, stop, mut writers) =
        (["a", "b", "c", "d", "e"], Arc::new(AtomicBool::new(false)), Vec::new());
    for name in names {
        let group = in_time(stores[2].create_group(name, 3)).await.unwrap();
        writers.push(tokio::spawn(write(group, Arc::clone(&stop))));
    }
    for id in [4, 5] {
        stores[1].add_store(StoreId(id), &address(&setup, id)).await.unwrap();
        stores.push(start(|| builder(&setup, id, &[1, id]).join()).await.unwrap());
    }
    in_time(stores[0].settled()).await.unwrap();
    until("balanced stores without leftovers", || async {
        (1..=5).all(|id| directories(&setup, id) == 3).then_some(())
    })
    .await;

    in_time(stores[0].remove_store(StoreId(1))).await.unwrap();
    assert!(matches!(in_time(stores[0].failed()).await, StoreError::Removed));
    stores.remove(0).shutdown().await;
    stores.remove(0).shutdown().await;
    in_time(stores[2].remove_store(StoreId(2))).await.unwrap();
    stop.store(true, Ordering::Relaxed);
    let mut lengths = Vec::new();
    for writer in writers {
        lengths.push(writer.await.unwrap());
    }
    shutdown(stores).await;

    // Each store knows only itself, and takes its peers from its directory.
    let mut stores = Vec::new();
    for id in 3..=5 {
        stores.push(start(|| builder(&setup, id, &[id])).await.unwrap());
    }
    for (name, length) in names.into_iter().zip(lengths) {
        let group = in_time(stores[1].group(name)).await.unwrap();
        assert_eq!(group.query("").await.unwrap().len(), length);
        assert_eq!(group.stores(), [3, 4, 5].map(StoreId));
    }
    assert!(stores[1].stores().into_iter().eq(setup.members().skip(2)));
    shutdown(stores).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_group_moves_back_and_forth_without_a_fourth_voter_and_is_deleted() {
    let setup = Setup::new(4);
    let stores = found(&setup, &[1, 2, 3, 4]).await;
    let id = in_time(stores[0].create_group("a", 3)).await.unwrap().id();
    in_time(stores[3].settled()).await.unwrap();
    let group = stores[3].create_group("a", 3).await.unwrap();
    assert_eq!(group.id(), id);
    let placed = group.stores();
    let (spare, from) = ((1..=4).map(StoreId).find(|store| !placed.contains(store)).unwrap(), placed[0]);
    let remote = stores[spare.0 as usize - 1].group("a").await.unwrap();
    let request = RequestId { client: 7, sequence: 1 };
    assert_eq!(remote.propose_once(request, "once").await.unwrap(), "4");
    for (from, to) in [(from, spare), (spare, from)] {
        in_time(stores[3].move_group("a", from, to)).await.unwrap();
        assert!(group.stores().contains(&to) && !group.stores().contains(&from));
        let on_target = stores[to.0 as usize - 1].group("a").await.unwrap();
        assert_eq!(on_target.propose_once(request, "once").await.unwrap(), "4", "the first reply");
        assert_eq!(remote.query("").await.unwrap(), "once");
    }
    let log = stores[from.0 as usize - 1].node().log();
    let state = log.group(id).unwrap();
    let entries = log.entries(id, state.first_index..state.last_index.next(), u64::MAX).unwrap();
    let configurations: Vec<_> = entries
        .into_iter()
        .filter_map(|entry| if let Payload::Configuration(it) = entry.payload { Some(it) } else { None })
        .collect();
    assert_eq!(configurations.iter().filter(|it| it.is_joint()).count(), 2);
    assert!(configurations.iter().all(|it| it.voters.len() == 3), "{configurations:?}");
    let refused = stores[0].move_group("a", from, placed[1]).await.unwrap_err();
    assert!(refused.to_string().contains("has a replica of the group already"), "{refused}");

    stores[1].delete_group("a").await.unwrap();
    until("the deletion", || async { (1..=4).all(|id| directories(&setup, id) == 0).then_some(()) }).await;
    assert!(stores.iter().all(|store| store.node().log().replica(id).is_none()));
    assert_eq!(remote.propose("x").await, Err(ClusterError::NoSuchGroup { name: "a".to_owned() }));
    assert_eq!(stores[2].create_group("a", 1).await.unwrap().query("").await.unwrap(), "");
    shutdown(stores).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_deleted_group_leaves_the_files_of_the_log() {
    const SECRET: &str = "a tenant's secret";
    let setup = Setup::new(1);
    let has_secret = || {
        let files = std::fs::read_dir(setup.dir(1).join("log")).unwrap().map(|file| file.unwrap().path());
        files
            .filter_map(|file| std::fs::read(file).ok())
            .any(|it| String::from_utf8_lossy(&it).contains(SECRET))
    };
    let store = found(&setup, &[1]).await.remove(0);
    let (deleted, kept) =
        (store.create_group("a", 1).await.unwrap(), store.create_group("b", 1).await.unwrap());
    deleted.propose(SECRET).await.unwrap();
    kept.propose("kept").await.unwrap();
    assert!(has_secret());
    store.delete_group("a").await.unwrap();
    assert_eq!(store.pending_purges().await.unwrap(), [deleted.id()]);
    until("the purge", || async { store.pending_purges().await.unwrap().is_empty().then_some(()) }).await;
    assert!(!has_secret());
    assert_eq!(kept.query("").await.unwrap(), "kept");
    store.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lost_store_and_a_running_one_are_replaced() {
    let mut setup = Setup::new(5);
    let mut stores = found(&setup, &[1, 2, 3]).await;
    let group = in_time(stores[0].create_group("a", 3)).await.unwrap();
    // Large enough for a snapshot.
    group.propose(vec![b'x'; 600 << 10]).await.unwrap();
    in_time(stores[2].settled()).await.unwrap();
    stores.pop().unwrap().shutdown().await;
    let mut status = stores[0].watch().await;
    in_time(status.wait_for(|status| !status.peers[&StoreId(3)])).await.unwrap();
    stores[0].create_group("b", 3).await.unwrap().propose("while one is down").await.unwrap();

    // Store 4 takes over the address of store 3.
    setup.sockets.swap(2, 3);
    stores[0].replace_store(StoreId(3), StoreId(4), &address(&setup, 4)).await.unwrap();
    stores.push(start(|| builder(&setup, 4, &[1, 4]).join()).await.unwrap());
    in_time(stores[0].settled()).await.unwrap();
    assert_eq!(group.stores(), [1, 2, 4].map(StoreId));

    stores[2].replace_store(StoreId(2), StoreId(5), &address(&setup, 5)).await.unwrap();
    assert_eq!(stores[2].stores().len(), 4, "the old store stays until the new one has joined");
    stores.push(start(|| builder(&setup, 5, &[4, 5]).join()).await.unwrap());
    assert!(matches!(in_time(stores[1].failed()).await, StoreError::Removed));
    in_time(stores[0].settled()).await.unwrap();
    assert_eq!(group.stores(), [1, 4, 5].map(StoreId));
    assert_eq!(stores[3].group("a").await.unwrap().query("").await.unwrap().len(), 600 << 10);

    stores.pop().unwrap().shutdown().await;
    std::fs::rename(setup.dir(5), setup.dir(55)).unwrap();
    let wiped = builder(&setup, 5, &[1, 5]).join().start().await.unwrap_err();
    assert!(wiped.to_string().contains("another data directory has had the id 5"), "{wiped}");
    shutdown(stores).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn misuse_of_a_managed_store_is_refused() {
    let setup = Setup::new(2);
    let store = found(&setup, &[1]).await.remove(0);
    assert!(matches!(store.replicate::<Text>(GroupId(2)).await, Err(StoreError::Management { .. })));
    let errors = [
        (store.create_group("Not a label", 1).await.map(drop), "cannot be used"),
        (store.create_group("a", 0).await.map(drop), "at least one replica"),
        (store.delete_group("a").await, "there is no group \"a\""),
        (store.add_store(StoreId(1), "127.0.0.1:1").await, "has been used before"),
        (store.add_store(StoreId(2), "127.0.0.1").await, "host:port"),
        (store.add_store(StoreId(2), "store.invalid:1").await, "not a loopback address"),
        (store.remove_store(StoreId(9)).await, "store 9 is not in the cluster"),
        (store.remove_store(StoreId(1)).await, "is the last one"),
    ];
    for (result, message) in errors {
        let error = result.unwrap_err().to_string();
        assert!(error.contains(message), "{error}");
    }
    store.shutdown().await;
    let unmanaged = setup.start_in(1, &setup.dir(1)).await;
    assert!(matches!(unmanaged, Err(StoreError::Management { .. })), "{unmanaged:?}");

    let store = setup.start(2).await;
    assert_eq!(store.create_group("a", 1).await.unwrap_err(), ClusterError::NotManaged);
    store.shutdown().await;
    let managed = start(|| builder(&setup, 2, &[2])).await;
    assert!(matches!(managed, Err(StoreError::Management { .. })), "{managed:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_log_can_be_kept_in_memory() {
    let (setup, disk) = (Setup::new(1), Arc::new(MemoryDisk::new()));
    for expected in ["1", "2"] {
        let store = builder(&setup, 1, &[1]).log_disk(disk.clone()).start().await.unwrap();
        assert_eq!(store.create_group("a", 1).await.unwrap().propose("x").await.unwrap(), expected);
        store.shutdown().await;
    }
    assert!(!setup.dir(1).join("log").exists());
}

#[cfg(all(feature = "serde", feature = "prometheus"))]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn typed_requests_are_counted_in_the_metrics() {
    use pontoon_node::prometheus_client::encoding::text::encode;
    use pontoon_node::prometheus_client::registry::Registry;
    use pontoon_node::{MemoryState, TypedState};

    #[derive(Default, serde::Serialize, serde::Deserialize)]
    struct Grid(std::collections::BTreeMap<(u8, u8), f64>);

    impl TypedState for Grid {
        type Command = ((u8, u8), f64);
        type Query = (u8, u8);
        type Reply = Option<f64>;

        fn execute(&mut self, (cell, value): Self::Command) -> Option<f64> {
            self.0.insert(cell, value)
        }
        fn read(&self, cell: (u8, u8)) -> Option<f64> {
            self.0.get(&cell).copied()
        }
    }

    let setup = Setup::new(1);
    let store = builder(&setup, 1, &[1]).manage::<Grid>().start().await.unwrap();
    let grid = store.create_group("grid", 1).await.unwrap().typed::<Grid>();
    assert_eq!(grid.propose(((1, 2), f64::INFINITY)).await, Ok(None));
    let refused = store.group("grid").await.unwrap().propose("not CBOR").await.unwrap_err();
    assert!(refused.to_string().contains("cannot decode the command"), "{refused}");
    assert_eq!(grid.query((1, 2)).await, Ok(Some(f64::INFINITY)));
    let restored = Grid::restore(&Grid([((1, 2), 0.5)].into()).snapshot()).unwrap();
    assert_eq!(restored.read((1, 2)), Some(0.5));

    let (mut registry, mut text) = (Registry::default(), String::new());
    store.register_metrics(&mut registry);
    encode(&mut text, &registry).unwrap();
    assert!(
        text.contains("\npontoon_groups_led 2\n") && text.contains("\npontoon_store_failed 0\n"),
        "{text}"
    );
    assert!(
        text.contains("pontoon_proposal_seconds_bucket{le=\"+Inf\"}")
            && !text.contains("proposal_seconds_count 0"),
        "{text}"
    );
    store.shutdown().await;
}
