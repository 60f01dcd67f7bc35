//! The flow-control classes of a managed group's commands.

use futures_util::future::try_join_all;
use pontoon_node::{Class, with_class};

use crate::managed::{found, in_time};
use crate::store::{Setup, shutdown};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_command_keeps_its_class_on_the_way_to_a_replica() {
    let setup = Setup::new(2);
    let stores = found(&setup, &[1, 2]).await;
    let host = in_time(stores[0].create_group("a", 1)).await.unwrap().stores()[0].0 as usize - 1;
    let remote = stores[1 - host].group("a").await.unwrap();
    remote.propose("first").await.unwrap();
    // The node's latency totals count only regular commands.
    let regular = || stores[host].node().write_latency_totals().0;
    let before = regular();
    with_class(Class::Elastic, remote.propose("bulk")).await.unwrap();
    remote.propose("regular").await.unwrap();
    assert_eq!(regular(), before + 1);
    shutdown(stores).await;
}

#[tokio::test]
async fn a_regular_command_overtakes_a_bulk_load() {
    let setup = Setup::new(1);
    let stores = found(&setup, &[1]).await;
    let (group, row) = (in_time(stores[0].create_group("a", 1)).await.unwrap(), vec![0; 100 << 10]);
    group.propose("").await.unwrap();
    // All rows are submitted first. A reply is the number of bytes that the group has applied.
    let load = with_class(Class::Elastic, try_join_all((0..30).map(|_| group.propose(&row))));
    let (_, reply) = in_time(futures_util::future::try_join(load, group.propose(""))).await.unwrap();
    let bytes_ahead: usize = str::from_utf8(&reply).unwrap().parse().unwrap();
    assert!(bytes_ahead <= 512 << 10, "{bytes_ahead}");
    shutdown(stores).await;
}
