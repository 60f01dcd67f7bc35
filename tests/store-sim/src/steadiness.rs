//! Seven stores behind a load balancer, whose clients hold watches, leases and locks. Half of the clients never resume a stream.
//!
//! | event | the clients of the other stores see |
//! |---|---|
//! | a scale-out, a drain, the rebalancing after it, a graceful restart | no error |
//! | a store is killed, silent or isolated, or its disk hangs | errors for at most 3 s, and no call that takes longer |
//! | a store is cut off from a keyspace's other replicas only, or returns far behind | the same |
//! | a store is lost, and a keyspace that has lost its quorum is recovered | the same |
//! | a store loses a third of its packets | at most one election in each group, which that store does not win |
//! | all syncs take 1.5 s, and the leaders try to hand over | no error, and no election |
//!
//! No stream of theirs ever ends, no event is more than 3 s late, and no lease of 10 s is lost. A store that is isolated, or whose
//! disk hangs, sends its own clients away. One that is partly cut off or behind forwards their calls.

mod balancer;
mod replicas;

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, anyhow, ensure};
use futures_util::FutureExt as _;
use pontoon_harness::fleet::{Calls, Fleet};
use pontoon_node::{GroupId, StoreId};
use pontoon_node_sim::machines::{Exit, Machines as _};
use pontoon_node_sim::network::Link;
use pontoon_registry::meta_command::{Change, CreateGroup, DrainStore};
use pontoon_registry::{GroupKind, META_GROUP};
use tokio::time::{Instant, sleep, timeout};

use self::balancer::Balancer;
use crate::cluster::Cluster;
use crate::liveness::{RECOVERY_TIMEOUT, eventually};
use crate::operator::{Operator, REPLICAS};
use crate::placement;
use crate::procedures::{is_drained, is_ready};

/// The keyspaces with clients. As many others stay idle.
const BUSY_KEYSPACES: usize = 2;
const OUTAGE_MAX: Duration = Duration::from_secs(3);
const BRIEF_OUTAGE: &str = "one store's failure causes errors for at most 3 s";
/// A fault outlasts a lease.
const FAULT_DURATION: Duration = Duration::from_secs(12);
const STALLED_SYNC: Duration = Duration::from_millis(1500);
const STALL_DURATION: Duration = Duration::from_secs(15);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    Killed,
    Silent,
    Isolated,
    HangingDisk,
    PartlyCutOff,
    FarBehind,
}

struct Run<'a> {
    cluster: &'a Arc<Cluster>,
    operator: &'a mut Operator,
    balancer: Arc<Balancer>,
    fleet: Fleet,
    groups: Vec<GroupId>,
    /// The store that a recovery has removed.
    lost: Option<StoreId>,
}

pub(crate) async fn check(cluster: &Arc<Cluster>, operator: &mut Operator) -> anyhow::Result<()> {
    let (balancer, fleet) = (Balancer::new(Arc::clone(cluster)), Fleet::default());
    let mut run = Run { cluster, operator, balancer, fleet, groups: Vec::new(), lost: None };
    for _ in 0..2 * BUSY_KEYSPACES {
        run.create(REPLICAS as u32).await;
    }
    run.settle().await?;
    for store in cluster.stores() {
        run.add_clients(store).await?;
    }
    run.routine_events().await?;
    let mut faults = vec![
        Fault::Killed,
        Fault::Silent,
        Fault::Isolated,
        Fault::HangingDisk,
        Fault::PartlyCutOff,
        Fault::FarBehind,
    ];
    while let Some(at) = cluster.world().pick(0..faults.len()) {
        match faults.swap_remove(at) {
            Fault::PartlyCutOff => run.cut_replica_off().await?,
            Fault::FarBehind => run.return_far_behind().await?,
            fault => run.fail_store(fault).await?,
        }
    }
    run.stall_all_disks().await?;
    run.lose_quorum().await?;
    std::mem::take(&mut run.fleet).finish().await.map_err(anyhow::Error::msg)?;
    run.lose_packets().await
}

/// Returns whether a fault that began at this time has disturbed the calls only briefly.
fn is_brief(calls: &Calls, began: Instant) -> bool {
    calls.slowest.max(calls.longest_silence) <= OUTAGE_MAX
        && calls.failed.iter().all(|call| call.ended <= began + OUTAGE_MAX)
}

fn keyspace(number: usize) -> String {
    format!("steady-{number}")
}

impl Run<'_> {
    /// Creates the next keyspace, and returns its number.
    async fn create(&mut self, wished: u32) -> usize {
        let (name, kind) = (keyspace(self.groups.len()), GroupKind::Kv as i32);
        let create = CreateGroup { name, kind, replicas: 0, wished };
        self.groups.push(GroupId(self.operator.change(Change::CreateGroup(create)).await.group));
        self.groups.len() - 1
    }

    /// Waits until all stores are ready, and no replica moves.
    async fn settle(&self) -> anyhow::Result<()> {
        let (cluster, mut expected) = (&**self.cluster, self.operator.expected());
        expected.keyspaces.extend(&self.groups);
        expected.removed.extend(self.lost);
        for store in cluster.stores() {
            eventually(|| is_ready(cluster, store).boxed()).await?;
        }
        eventually(|| placement::check(cluster, &expected).boxed()).await
    }

    /// Connects a client that resumes its streams, and one that does not.
    async fn add_clients(&mut self, store: StoreId) -> anyhow::Result<()> {
        for _ in 0..2 {
            let number = self.cluster.world().pick(0..BUSY_KEYSPACES).context("there are keyspaces")?;
            self.add_client(store, number).await?;
        }
        Ok(())
    }

    async fn add_client(&mut self, store: StoreId, number: usize) -> anyhow::Result<()> {
        let channel = self.balancer.channel(store);
        self.fleet.add(store.0 as usize, channel, &keyspace(number)).await.map_err(anyhow::Error::msg)
    }

    /// Returns the leader of a busy keyspace, or another store with a replica of it.
    fn victim(&self) -> anyhow::Result<StoreId> {
        self.victim_of(self.cluster.world().pick(0..BUSY_KEYSPACES).context("there are keyspaces")?)
    }

    fn victim_of(&self, number: usize) -> anyhow::Result<StoreId> {
        let (world, serving, group) = (self.cluster.world(), self.cluster.serving(), self.groups[number]);
        let leads = world.chance(500);
        let fits = serving.iter().filter(|(_, it)| {
            it.store.node.leadership(group).is_some() && it.store.node.leads(group) == leads
        });
        Ok(world.pick(fits).context("a keyspace has no leader")?.0.store)
    }

    async fn require(&self, property: &'static str, event: &str, holds: impl FnOnce(&Calls) -> bool) {
        let world = self.cluster.world();
        match self.fleet.check().await {
            Ok(calls) if holds(&calls) => world.event("clients checked", format_args!("{event}: {calls}")),
            Ok(calls) => world.violate(property, format!("{event}: {calls}")),
            Err(error) => {
                world.violate("streams and leases outlast other stores' events", format!("{event}: {error}"));
            }
        }
    }

    async fn require_no_error(&self, event: &str) -> anyhow::Result<()> {
        self.settle().await?;
        self.require("a routine event causes no error", event, |calls| calls.failed.is_empty()).await;
        Ok(())
    }

    async fn routine_events(&mut self) -> anyhow::Result<()> {
        let cluster = &**self.cluster;
        let added = self.operator.add_store(None);
        self.require_no_error("a scale-out").await?;
        self.add_clients(added).await?;

        let store = self.victim()?;
        for (undo, event) in [(false, "a drain"), (true, "the rebalancing")] {
            let reply = self.operator.change(Change::DrainStore(DrainStore { store: store.0, undo })).await;
            ensure!(reply.is_done(), "the drain is refused: {}", reply.error);
            if !undo {
                eventually(|| async { is_drained(cluster, store) }.boxed()).await?;
            }
            self.require_no_error(event).await?;
        }

        let store = self.victim()?;
        cluster.world().event("graceful restart", format_args!("store {store}"));
        let process = cluster.process(store).context("the store runs")?;
        self.balancer.exclude(Some(store));
        process.services().and_then(|it| it.gateway).context("the store serves")?.drain().await;
        process.stop();
        timeout(RECOVERY_TIMEOUT, process.stopped()).await.context("a shutdown does not end")?;
        cluster.end(store, Exit::Process);
        self.fleet.until_moved(store.0 as usize).await.map_err(anyhow::Error::msg)?;
        self.fleet.remove(store.0 as usize);
        cluster.start(store);
        self.require_no_error("a graceful restart").await?;
        self.balancer.exclude(None);
        self.add_clients(store).await
    }

    async fn fail_store(&mut self, fault: Fault) -> anyhow::Result<()> {
        let (cluster, store) = (&**self.cluster, self.victim()?);
        // The fault begins at any point of the clients' and the probes' intervals.
        sleep(cluster.world().millis(0, 2_000)).await;
        let (began, event) = (Instant::now(), format!("store {store} is {fault:?}"));
        cluster.world().event("fault", format_args!("{event}"));
        self.balancer.exclude(Some(store));
        match fault {
            Fault::Killed => cluster.end(store, Exit::Process),
            Fault::Silent => cluster.end(store, Exit::PowerCut),
            Fault::Isolated => self.degrade(store, cluster.stores(), |link| link.blocked = true),
            Fault::HangingDisk => cluster.drive(store).stall(RECOVERY_TIMEOUT),
            Fault::PartlyCutOff | Fault::FarBehind => unreachable!("these faults concern a replica"),
        }
        if matches!(fault, Fault::Isolated | Fault::HangingDisk) {
            // A call that was already at the store may still succeed.
            sleep(OUTAGE_MAX).await;
            let moved = timeout(FAULT_DURATION, self.fleet.until_moved(store.0 as usize)).await;
            moved.ok().and_then(Result::ok).ok_or_else(|| anyhow!("{event}, and keeps its clients"))?;
        }
        self.fleet.remove(store.0 as usize);
        tokio::time::sleep_until(began + FAULT_DURATION).await;
        cluster.network().heal();
        cluster.drive(store).stall(Duration::ZERO);
        cluster.start(store);
        self.settle().await?;
        self.require(BRIEF_OUTAGE, &event, |calls| is_brief(calls, began)).await;
        self.balancer.exclude(None);
        self.add_clients(store).await
    }

    /// Changes the links between `store` and `peers`, in both directions.
    fn degrade(&self, store: StoreId, peers: impl IntoIterator<Item = StoreId>, change: fn(&mut Link)) {
        for peer in peers {
            self.cluster.network().degrade(store, peer, change);
            self.cluster.network().degrade(peer, store, change);
        }
    }

    /// Returns the highest term of the registry and of each keyspace.
    fn terms(&self) -> Vec<u64> {
        let serving = self.cluster.serving();
        let term =
            |group| serving.iter().filter_map(|(_, it)| it.store.node.leadership(group)).map(|it| it.0).max();
        self.groups.iter().chain([&META_GROUP]).filter_map(|group| term(*group)).collect()
    }

    async fn stall_all_disks(&self) -> anyhow::Result<()> {
        let (cluster, event) = (&**self.cluster, "all disks stall");
        self.require_no_error("the calm before the stall").await?;
        cluster.world().event("fault", format_args!("{event}"));
        let delay =
            |delay| cluster.stores().into_iter().for_each(|store| cluster.drive(store).delay_syncs(delay));
        let before = self.terms();
        delay(STALLED_SYNC);
        // By then each store has completed a stalled sync.
        let attempt_at = 3 * STALLED_SYNC + cluster.world().millis(0, 6_000);
        sleep(attempt_at).await;
        for (_, services) in cluster.serving() {
            for group in self.groups.iter().filter(|group| services.store.node.leads(**group)) {
                // The terms show whether a transfer has led to an election.
                let _ = services.store.node.try_transfer_leadership(*group, None).await;
            }
        }
        sleep(STALL_DURATION.saturating_sub(attempt_at)).await;
        let after = self.terms();
        delay(Duration::ZERO);
        let property = "a stall of all disks causes no error and no election";
        self.require(property, event, |calls| calls.failed.is_empty()).await;
        if before != after {
            cluster.world().violate(property, format!("the terms {before:?} became {after:?}"));
        }
        Ok(())
    }
}
