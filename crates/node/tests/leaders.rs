//! The placement of leaders in a managed cluster.

use std::time::{Duration, Instant};

use pontoon_node::Store;
use pontoon_node::internal::store_health;

use crate::managed::{builder, found, in_time, start};
use crate::store::{Setup, shutdown};
use crate::support::{TIMEOUT, until};

/// The longest time for which a busy machine may make the stores look unhealthy.
const DISTURBANCE_MAX: Duration = Duration::from_mins(10);

/// Returns whether any store sees a fault because of which the policy suspends the balance.
fn is_disturbed(stores: &[Store]) -> bool {
    let pairs = stores.iter().flat_map(|store| stores.iter().map(move |other| (store.node(), other.node())));
    let mut health = pairs.map(|(node, other)| store_health(node, other.store()));
    health.any(|it| it.has_late_probes || it.has_slow_disk || it.is_unsteady)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restarted_store_gets_its_share_of_the_leaders_back() {
    let (setup, ids) = (Setup::new(3), [1, 2, 3]);
    let (mut stores, mut groups) = (found(&setup, &ids).await, Vec::new());
    for number in 0..64 {
        groups.push(in_time(stores[0].create_group(&format!("g{number}"), 3)).await.unwrap().id());
    }
    let led = |store: &Store| groups.iter().filter(|group| store.node().leads(**group)).count();
    until("all leaders", || async { (stores.iter().map(led).sum::<usize>() == 64).then_some(()) }).await;
    stores.pop().unwrap().shutdown().await;
    until("new leaders", || async { (stores.iter().map(led).sum::<usize>() == 64).then_some(()) }).await;

    stores.push(start(|| builder(&setup, 3, &ids)).await.unwrap());
    let (began, mut calm_since) = (Instant::now(), Instant::now());
    loop {
        let mut counts: Vec<_> = stores.iter().map(led).collect();
        counts.sort_unstable();
        // The balance tolerates a difference of eight, and also counts the registry's group.
        if counts.iter().sum::<usize>() == 64 && counts[2] - counts[0] <= 9 {
            break;
        }
        if is_disturbed(&stores) {
            calm_since = Instant::now();
        }
        assert!(calm_since.elapsed() < TIMEOUT, "the healthy stores lead {counts:?}");
        assert!(began.elapsed() < DISTURBANCE_MAX, "the stores stay unhealthy, and lead {counts:?}");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    shutdown(stores).await;
}
