//! The placement of leaders in a managed cluster.

use crate::managed::{builder, found, in_time, start};
use crate::store::{Setup, shutdown};
use crate::support::until;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restarted_store_gets_its_share_of_the_leaders_back() {
    let (setup, ids) = (Setup::new(3), [1, 2, 3]);
    let (mut stores, mut groups) = (found(&setup, &ids).await, Vec::new());
    for number in 0..64 {
        groups.push(in_time(stores[0].create_group(&format!("g{number}"), 3)).await.unwrap().id());
    }
    let led = |store: &pontoon_node::Store| groups.iter().filter(|group| store.node().leads(**group)).count();
    until("all leaders", || async { (stores.iter().map(led).sum::<usize>() == 64).then_some(()) }).await;
    stores.pop().unwrap().shutdown().await;
    until("new leaders", || async { (stores.iter().map(led).sum::<usize>() == 64).then_some(()) }).await;

    stores.push(start(|| builder(&setup, 3, &ids)).await.unwrap());
    // The balance tolerates a difference of eight, and each count may include the registry's group.
    until("the balance", || async {
        stores.iter().all(|store| (15..=25).contains(&led(store))).then_some(())
    })
    .await;
    shutdown(stores).await;
}
