//! The finalized versions of state types.

use std::time::Duration;

use pontoon_node::{ClusterError, MemoryState, StateType, Store, StoreBuilder, StoreError, StoreId};
use pontoon_registry::ClusterVersion;

use crate::golden::stored_version;
use crate::managed::{address, builder, in_time, start};
use crate::store::{Setup, shutdown};
use crate::support::until;

/// Counts commands. A command's first byte is its version, and `apply` takes any of them.
#[derive(Default)]
struct Count<const VERSION: u32>(u8);

impl<const VERSION: u32> MemoryState for Count<VERSION> {
    const VERSION: u32 = VERSION;

    fn check_command(command: &[u8]) -> Result<u32, Box<dyn std::error::Error + Send + Sync>> {
        Ok(command[0].into())
    }
    fn apply(&mut self, _: &[u8]) -> Vec<u8> {
        self.0 += 1;
        vec![self.0]
    }
    fn query(&self, _: &[u8]) -> Vec<u8> {
        vec![self.0]
    }
    fn snapshot(&self) -> Vec<u8> {
        vec![self.0]
    }
    fn restore(snapshot: &[u8]) -> Result<Self, Box<dyn std::error::Error + Send + Sync>> {
        Ok(Self(snapshot[0]))
    }
}

/// Returns a builder with two state types of this version.
fn build<const VERSION: u32>(setup: &Setup, id: u64, known: &[u64]) -> StoreBuilder {
    let builder = builder(setup, id, known).manage::<Count<VERSION>>();
    builder.manage_groups("other-", StateType::in_memory::<Count<VERSION>>())
}

/// Restarts the store `id` of `stores`, which is sorted by id.
async fn restart(stores: &mut Vec<Store>, id: u64, builder: impl Fn() -> StoreBuilder) {
    stores.remove(id as usize - 1).shutdown().await;
    stores.insert(id as usize - 1, start(builder).await.unwrap());
}

async fn propose(store: &Store, name: &str, version: u8) -> Result<u8, ClusterError> {
    Ok(in_time(store.create_group(name, 3)).await?.propose([version]).await?[0])
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_group_has_the_version_of_its_cluster_while_a_store_is_down() {
    let (setup, ids, mut stores) = (Setup::new(6), [1, 2, 3, 4, 5], Vec::new());
    for id in ids {
        stores.push(start(|| build::<1>(&setup, id, &ids)).await.unwrap());
    }
    in_time(stores[0].settled()).await.unwrap();
    stores.pop().unwrap().shutdown().await;
    in_time(stores[0].watch().await.wait_for(|status| !status.peers[&StoreId(5)])).await.unwrap();
    for name in ["a", "other-a"] {
        for (count, store) in (1..).zip(&stores) {
            assert_eq!(propose(store, name, 1).await, Ok(count));
        }
    }
    assert_eq!(stores[1].finalize_upgrade().await, Ok(()), "nothing is left to finalize");

    stores[0].add_store(StoreId(6), &address(&setup, 6)).await.unwrap();
    let refused = start(|| build::<0>(&setup, 6, &[1, 6]).join()).await.unwrap_err().to_string();
    assert!(refused.contains("has version 1, and this build supports only 0"), "{refused}");
    stores.push(start(|| build::<2>(&setup, 6, &[1, 6]).join()).await.unwrap());
    assert_eq!(
        propose(&stores[4], "a", 2).await,
        Err(ClusterError::VersionTooLow { required: 2, current: 1 })
    );
    shutdown(stores).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_call_finalizes_all_groups_once_every_store_runs_the_new_build() {
    let (setup, ids, mut stores) = (Setup::new(3), [1, 2, 3], Vec::new());
    let too_low = Err(ClusterError::VersionTooLow { required: 1, current: 0 });
    // A cluster that begins with different builds has the lowest version.
    stores.push(start(|| build::<1>(&setup, 1, &ids)).await.unwrap());
    stores.push(start(|| build::<1>(&setup, 2, &ids)).await.unwrap());
    stores.push(start(|| build::<0>(&setup, 3, &ids)).await.unwrap());
    for name in ["a", "other-a"] {
        assert_eq!(propose(&stores[0], name, 1).await, too_low);
    }
    let refused = stores[0].finalize_upgrade().await.unwrap_err();
    assert!(matches!(&refused, ClusterError::Refused { reason } if reason.contains("store 3")), "{refused}");

    // The upgrade alone finalizes nothing, and an announcement from before a rollback does not count.
    restart(&mut stores, 3, || build::<1>(&setup, 3, &ids)).await;
    assert_eq!(propose(&stores[2], "b", 1).await, too_low);
    stores.pop().unwrap().shutdown().await;
    in_time(stores[0].watch().await.wait_for(|status| !status.peers[&StoreId(3)])).await.unwrap();
    assert!(tokio::time::timeout(Duration::from_secs(1), stores[0].finalize_upgrade()).await.is_err());
    stores.push(start(|| build::<0>(&setup, 3, &ids)).await.unwrap());
    let refused = stores[0].finalize_upgrade().await;
    assert!(matches!(refused, Err(ClusterError::Refused { .. })), "{refused:?}");

    restart(&mut stores, 3, || build::<1>(&setup, 3, &ids)).await;
    stores[2].finalize_upgrade().await.unwrap();
    for name in ["a", "other-a", "c"] {
        assert_eq!(propose(&stores[1], name, 1).await, Ok(1));
    }
    assert_eq!(stores[0].group("b").await.unwrap().version().await, Ok(1));

    restart(&mut stores, 1, || build::<0>(&setup, 1, &ids)).await;
    let failed = in_time(stores[0].failed()).await;
    assert!(matches!(failed, StoreError::ReplicaFailed { .. }), "{failed:?}");
    assert!(failed.to_string().contains("this build supports only 0"), "{failed}");
    restart(&mut stores, 1, || build::<1>(&setup, 1, &ids)).await;
    assert_eq!(propose(&stores[0], "a", 1).await, Ok(2));
    shutdown(stores).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_build_that_missed_the_finalization_stops_when_it_catches_up() {
    let (setup, ids, mut stores) = (Setup::new(3), [1, 2, 3], Vec::new());
    for id in ids {
        stores.push(start(|| builder(&setup, id, &ids).manage::<Count<0>>()).await.unwrap());
    }
    assert_eq!(propose(&stores[2], "a", 0).await, Ok(1));
    for id in 1..=2 {
        restart(&mut stores, id, || build::<0>(&setup, id, &ids)).await;
    }
    let too_early = propose(&stores[1], "other-a", 0).await.unwrap_err().to_string();
    assert!(too_early.contains("another state type"), "{too_early}");

    // Store 3 lacks the new type, and must not open its group with the default one.
    stores.pop().unwrap().shutdown().await;
    in_time(stores[0].watch().await.wait_for(|status| !status.peers[&StoreId(3)])).await.unwrap();
    assert_eq!(propose(&stores[0], "other-a", 0).await, Ok(1));
    stores.push(start(|| builder(&setup, 3, &ids).manage::<Count<0>>()).await.unwrap());
    let failed = in_time(stores[2].failed()).await.to_string();
    assert!(failed.contains("the prefix \"other-\", which this build lacks"), "{failed}");
    shutdown(stores).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_export_has_the_finalized_version_and_an_import_needs_it() {
    let (source, target) = (Setup::new(1), Setup::new(1));
    let (file, store) =
        (source.root.path().join("export"), start(|| build::<1>(&source, 1, &[1])).await.unwrap());
    assert_eq!(propose(&store, "a", 0).await, Ok(1));
    store.export_group("a", &file).await.unwrap();
    store.shutdown().await;

    let mut stores = vec![start(|| build::<0>(&target, 1, &[1])).await.unwrap()];
    let refused = in_time(stores[0].import_group("a", 3, &file)).await.unwrap_err().to_string();
    assert!(refused.contains("this build supports only 0"), "{refused}");
    restart(&mut stores, 1, || build::<1>(&target, 1, &[1])).await;
    let refused = in_time(stores[0].import_group("a", 3, &file)).await.unwrap_err().to_string();
    assert!(refused.contains("call `Store::finalize_upgrade` first"), "{refused}");
    stores[0].finalize_upgrade().await.unwrap();
    stores[0].import_group("a", 3, &file).await.unwrap();
    assert_eq!(propose(&stores[0], "a", 1).await, Ok(2));
    shutdown(stores).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[expect(deprecated, reason = "the call of release 0.3 keeps working")]
async fn the_deprecated_call_finalizes_the_state_type_of_its_group() {
    let setup = Setup::new(1);
    let mut stores = vec![start(|| build::<0>(&setup, 1, &[1])).await.unwrap()];
    for name in ["a", "b", "other-a"] {
        assert_eq!(propose(&stores[0], name, 0).await, Ok(1));
    }
    restart(&mut stores, 1, || build::<1>(&setup, 1, &[1])).await;
    assert_eq!(in_time(stores[0].group("a")).await.unwrap().finalize_upgrade().await, Ok(1));
    assert_eq!(propose(&stores[0], "b", 1).await, Ok(2));
    assert!(matches!(propose(&stores[0], "other-a", 1).await, Err(ClusterError::VersionTooLow { .. })));
    shutdown(stores).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_cluster_gets_the_latest_cluster_version_by_itself() {
    let setup = Setup::new(1);
    let store = start(|| build::<0>(&setup, 1, &[1])).await.unwrap();
    until("the cluster version", || async {
        (stored_version(&setup.dir(1)) == ClusterVersion::LATEST).then_some(())
    })
    .await;
    store.shutdown().await;
}
