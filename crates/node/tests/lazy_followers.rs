//! Followers without readers apply entries late, and catch up when they are needed.

use std::sync::{Arc, PoisonError};
use std::time::{Duration, Instant};

use bytes::Bytes;
use pontoon_node::Node;
use pontoon_node::state_machine::Demand;
use pontoon_raft_core::types::GroupId;

use crate::support::{self, Applied, Cluster, until};

const LAZY: GroupId = GroupId(9);

struct Setup {
    cluster: Cluster,
    replicas: Vec<(Applied, Arc<Demand>)>,
    leader: usize,
    follower: usize,
}

impl Setup {
    async fn start() -> Self {
        // The tests assume that the leader stays.
        let cluster = Cluster::start_with(3, |config| config.election_timer_ms = 3_000).await;
        let mut replicas = Vec::new();
        for store in &cluster.stores {
            replicas.push(support::open_lazy(&store.node, LAZY).await);
        }
        let leads = || async { cluster.stores.iter().position(|store| store.node.leads(LAZY)) };
        let leader = until("a leader", leads).await;
        Self { cluster, replicas, leader, follower: (leader + 1) % 3 }
    }

    fn node(&self, at: usize) -> &Node {
        &self.cluster.stores[at].node
    }

    fn applied(&self, at: usize) -> usize {
        self.replicas[at].0.lock().unwrap_or_else(PoisonError::into_inner).len()
    }

    async fn write(&self) {
        self.node(self.leader).propose(LAZY, Bytes::from_static(b"x")).await.expect("all stores are up");
    }

    /// Writes until the follower holds back several entries that it knows to be committed, and has not been told of the
    /// last commit.
    async fn write_until_lazy(&self) {
        until("a lazy follower", || async {
            self.write().await;
            tokio::time::sleep(Duration::from_millis(10)).await;
            let status = self.node(self.follower).group_status(LAZY).await?;
            let (commit, last) = (status.core.commit_index, status.core.last_index);
            let holds = self.replicas[self.follower].1.may_lag() && commit.0 >= status.applied.0 + 5;
            (holds && commit.next() == last).then_some(())
        })
        .await;
    }

    /// Asserts that the lazy follower catches up. An attempt that takes `timeout` proves nothing, and is repeated.
    async fn assert_catches_up(&self, timeout: Duration) {
        until("a catch-up within its timeout", || async {
            self.write_until_lazy().await;
            let began = Instant::now();
            self.node(self.follower).catch_up(LAZY).await;
            (began.elapsed() < timeout).then_some(())
        })
        .await;
        assert_eq!(self.applied(self.follower), self.applied(self.leader));
        assert!(!self.replicas[self.follower].1.may_lag());
    }

    async fn until_applied(&self) {
        let is_equal = || async { (self.applied(self.follower) == self.applied(self.leader)).then_some(()) };
        until("the follower has applied everything", is_equal).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn held_entries_are_applied_without_another_request() {
    let setup = Setup::start().await;
    setup.write_until_lazy().await;
    setup.until_applied().await;
    setup.cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_at_a_lazy_follower_see_every_acknowledged_write() {
    let setup = Setup::start().await;
    let follower = setup.node(setup.follower);

    setup.write_until_lazy().await;
    follower.read_barrier(LAZY).await.expect("all stores are up");
    assert_eq!(setup.applied(setup.follower), setup.applied(setup.leader));

    setup.write_until_lazy().await;
    let written = setup.applied(setup.leader);
    follower.propose(LAZY, Bytes::from_static(b"y")).await.expect("all stores are up");
    assert_eq!(setup.applied(setup.follower), written + 1);

    setup.assert_catches_up(Duration::from_millis(100)).await;
    setup.cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lazy_follower_catches_up_with_a_distant_leader() {
    const ROUND_TRIP: Duration = Duration::from_millis(200);
    let setup = Setup::start().await;
    let (leader, links) = (setup.cluster.stores[setup.leader].id, setup.node(setup.follower).transport());
    links.set_peer(leader, support::delayed(setup.cluster.address(setup.leader), ROUND_TRIP).await);
    until("a slow link", || async { links.round_trip(leader).filter(|time| *time >= ROUND_TRIP) }).await;
    setup.assert_catches_up(3 * ROUND_TRIP).await;
    setup.cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lazy_follower_without_a_quorum_applies_what_it_knows_to_be_committed() {
    let mut setup = Setup::start().await;
    setup.write_until_lazy().await;
    setup.cluster.kill(setup.leader).await;
    setup.cluster.kill((setup.leader + 2) % 3).await;
    let follower = setup.node(setup.follower);
    follower.catch_up(LAZY).await;
    until("the held entries", || async {
        follower.progress(LAZY).filter(|(commit, applied)| commit == applied)
    })
    .await;
    follower.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lazy_follower_that_takes_over_has_every_acknowledged_write() {
    let mut setup = Setup::start().await;
    setup.write_until_lazy().await;
    let written = setup.applied(setup.leader);
    setup.cluster.kill(setup.leader).await;
    until("another leader", || async { setup.node(setup.follower).read_barrier(LAZY).await.ok() }).await;
    assert_eq!(setup.applied(setup.follower), written);
    setup.cluster.stop().await;
}

/// Held entries follow the discarded state, so they must not be applied to the empty one.
#[tokio::test(flavor = "multi_thread")]
async fn a_lazy_follower_can_lose_its_state() {
    let setup = Setup::start().await;
    setup.write_until_lazy().await;
    let follower = setup.node(setup.follower);
    follower.replace_state(LAZY, "a test").await.expect("there are others");
    until("the state is back", || async { follower.lost_states().is_empty().then_some(()) }).await;
    setup.write().await;
    setup.until_applied().await;
    setup.cluster.stop().await;
}
