//! Export and import of groups.

use pontoon_node::{RequestId, StateType, StoreId};

use crate::managed::{builder, found, in_time};
use crate::state_types::Sum;
use crate::store::{Setup, shutdown};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_group_is_exported_and_imported_into_a_cluster_of_five() {
    let (source, target) = (Setup::new(1), Setup::new(5));
    let (file, request) = (source.root.path().join("a.export"), RequestId { client: 7, sequence: 1 });
    let store = found(&source, &[1]).await.remove(0);
    let group = in_time(store.create_group("a", 1)).await.unwrap();
    // Several chunks.
    let reply = group.propose_once(request, vec![b'x'; 600 << 10]).await.unwrap();
    group.finalize_upgrade().await.unwrap();
    assert_eq!(store.export_group("a", &file).await, group.applied_index().await);

    // The format is stable: the index 9, an empty session table, and the state.
    let (golden, body) =
        (source.root.path().join("golden"), b"PNEXPT01\x09\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0text");
    std::fs::write(&golden, [&body[..], &crc32c::crc32c(body).to_le_bytes()].concat()).unwrap();
    assert_eq!(store.import_group("b", 1, golden).await.unwrap().query("").await.unwrap(), "text");
    store.shutdown().await;

    let mut stores = Vec::new();
    for id in 1..=5 {
        let builder = builder(&target, id, &[1, 2, 3, 4, 5]);
        stores.push(builder.manage_groups("sum", StateType::in_memory::<Sum>()).start().await.unwrap());
    }
    let (content, damaged) = (std::fs::read(&file).unwrap(), source.root.path().join("damaged"));
    for (content, message) in
        [(&content[..1000], "checksum does not match"), (&content[1..], "not an export")]
    {
        std::fs::write(&damaged, content).unwrap();
        let error = in_time(stores[4].import_group("a", 3, &damaged)).await.unwrap_err().to_string();
        assert!(error.contains(message), "{error}");
    }
    let other_type = stores[4].import_group("sum", 3, &file).await.unwrap_err().to_string();
    assert!(other_type.contains("cannot decode"), "{other_type}");
    assert!(stores[4].groups().is_empty());

    let group = in_time(stores[4].import_group("a", 3, &file)).await.unwrap();
    assert!(group.stores().len() == 3 && group.stores().contains(&StoreId(5)));
    let again = stores[0].import_group("a", 3, &file).await.unwrap_err().to_string();
    assert!(again.contains("exists"), "{again}");
    let spare = stores.iter().find(|store| !group.stores().contains(&store.node().store())).unwrap();
    let elsewhere = spare.export_group("a", &damaged).await.unwrap_err().to_string();
    assert!(elsewhere.contains("export it on one of the stores"), "{elsewhere}");

    // The state survives the importing store.
    stores.pop().unwrap().shutdown().await;
    let group = in_time(stores[0].create_group("a", 3)).await.unwrap();
    assert_eq!(group.propose_once(request, "again").await.unwrap(), reply);
    assert_eq!(group.propose("y").await.unwrap(), ((600 << 10) + 1).to_string());
    shutdown(stores).await;
}
