//! The replica count of a managed group.

use std::os::unix::fs::PermissionsExt as _;

use pontoon_node::{ClusterError, StoreId};

use crate::managed::{builder, found, in_time, start};
use crate::store::{Setup, shutdown};
use crate::support::until;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_group_grows_and_shrinks_and_is_still_found_with_its_first_count() {
    let setup = Setup::new(3);
    let stores = found(&setup, &[1, 2, 3]).await;
    let group = in_time(stores[0].create_group("a", 1)).await.unwrap();
    for (replicas, text) in [(3, "x"), (2, "xx")] {
        group.propose("x").await.unwrap();
        in_time(stores[0].set_replicas("a", replicas)).await.unwrap();
        assert_eq!(group.stores().len(), replicas as usize);
        for store in group.stores() {
            let store = &stores[store.0 as usize - 1];
            assert_eq!(store.create_group("a", 1).await.unwrap().query("").await.unwrap(), text);
            let status = store.node().group_status(group.id()).await.unwrap();
            assert_eq!(status.core.configuration.voters.len(), replicas as usize);
        }
    }
    for replicas in [0, 4] {
        let refused = stores[1].set_replicas("a", replicas).await.unwrap_err();
        assert!(
            matches!(&refused, ClusterError::Refused { reason } if reason.contains("1 to 3")),
            "{refused}"
        );
    }
    assert!(matches!(stores[1].set_replicas("b", 1).await, Err(ClusterError::NoSuchGroup { .. })));
    shutdown(stores).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_import_while_a_store_is_down_gets_all_its_replicas() {
    let (setup, ids) = (Setup::new(3), [1, 2, 3]);
    let (mut stores, file) = (found(&setup, &ids).await, setup.root.path().join("a.export"));
    in_time(stores[0].create_group("a", 3)).await.unwrap().propose("kept").await.unwrap();
    stores[0].export_group("a", &file).await.unwrap();
    for private in [&file, &setup.dir(1)] {
        assert_eq!(std::fs::metadata(private).unwrap().permissions().mode() & 0o077, 0, "{private:?}");
    }
    stores.pop().unwrap().shutdown().await;
    in_time(stores[0].watch().await.wait_for(|status| !status.peers[&StoreId(3)])).await.unwrap();

    let group = in_time(stores[0].import_group("b", 3, &file)).await.unwrap();
    assert_eq!(group.stores(), ids.map(StoreId));
    stores.push(start(|| builder(&setup, 3, &ids)).await.unwrap());
    until("the third replica", || async { stores[2].node().read_barrier(group.id()).await.ok() }).await;
    stores.remove(0).shutdown().await;
    assert_eq!(in_time(stores[1].group("b")).await.unwrap().query("").await.unwrap(), "kept");
    shutdown(stores).await;
}
