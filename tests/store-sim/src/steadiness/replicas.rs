//! The faults after which a store responds, but one of its replicas cannot serve or should not lead.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use futures_util::FutureExt as _;
use futures_util::future::try_join_all;
use pontoon_harness::fleet::Calls;
use pontoon_harness::put_request;
use pontoon_node::StoreId;
use pontoon_node_sim::machines::{Exit, Machines as _};
use pontoon_node_sim::world::lock;
use pontoon_proto::etcdserverpb::kv_server::Kv as _;
use tokio::time::{Instant, sleep, sleep_until};

use super::{BRIEF_OUTAGE, BUSY_KEYSPACES, FAULT_DURATION, OUTAGE_MAX, Run, is_brief, keyspace};
use crate::liveness::eventually;
use crate::operator::REPLICAS;
use crate::quorum_loss::{confirm, until_finished};
use crate::tenant::Tenant;

/// The writes that a store misses, and the speed of its links when it returns. It is behind for longer than a fault lasts.
const MISSED_PUTS: usize = 400;
const MISSED_VALUE_BYTES: usize = 8 << 10;
const SLOW_BYTES_PER_MS: u64 = 200;
/// The number of keyspaces and the duration with which the balance would give a lossy store leaderships.
const BALANCED_KEYSPACES: usize = 90;
const LOSS_DURATION: Duration = Duration::from_secs(60);

impl Run<'_> {
    /// Returns the stores with the voters of a keyspace.
    fn voters(&self, number: usize) -> anyhow::Result<Vec<StoreId>> {
        let registry = self.cluster.serving().first().context("no store serves")?.1.registry();
        let group = registry.group(self.groups[number]).context("a keyspace is missing")?;
        Ok(group.voters().map(|voter| StoreId(voter.store)).collect())
    }

    /// Cuts one store off from the other replicas of a keyspace, and from no other store.
    pub(super) async fn cut_replica_off(&mut self) -> anyhow::Result<()> {
        let (cluster, world) = (self.cluster, self.cluster.world());
        let number = world.pick(0..BUSY_KEYSPACES).context("there are keyspaces")?;
        let store = self.victim_of(number)?;
        // Some of these connections are forwarded to the victim.
        for at in cluster.stores() {
            self.add_client(at, number).await?;
        }
        sleep(world.millis(0, 2_000)).await;
        let (began, event) = (Instant::now(), format!("store {store} is partly cut off"));
        world.event("fault", format_args!("{event}"));
        self.degrade(store, self.voters(number)?, |link| link.blocked = true);
        sleep(FAULT_DURATION).await;
        self.require(BRIEF_OUTAGE, &event, |calls| is_brief(calls, began)).await;
        cluster.network().heal();
        self.require_no_error("the end of a partial partition").await
    }

    /// Stops a store, and starts it again after many writes, with links on which it catches up slowly.
    pub(super) async fn return_far_behind(&mut self) -> anyhow::Result<()> {
        let (cluster, world) = (self.cluster, self.cluster.world());
        let number = world.pick(0..BUSY_KEYSPACES).context("there are keyspaces")?;
        let (store, group) = (self.victim_of(number)?, self.groups[number]);
        let (began, event) = (Instant::now(), format!("store {store} returns far behind"));
        world.event("fault", format_args!("{event}"));
        self.balancer.exclude(Some(store));
        self.fleet.remove(store.0 as usize);
        cluster.end(store, Exit::Process);
        sleep(OUTAGE_MAX).await;
        let tenant = Tenant::new(cluster.clone(), keyspace(number), group);
        let at = tenant.connect_to_leader().await;
        let put = || at.services.etcd.put(at.request(put_request("missed", vec![7; MISSED_VALUE_BYTES])));
        try_join_all((0..MISSED_PUTS).map(|_| put())).await?;
        self.require(BRIEF_OUTAGE, &event, |calls| is_brief(calls, began)).await;

        let missed = at.services.store.node.progress(group).context("the leader has a replica")?.1;
        self.degrade(store, self.voters(number)?, |link| link.bytes_per_ms = SLOW_BYTES_PER_MS);
        cluster.start(store);
        let services =
            || cluster.process(store).and_then(|it| it.services()).context("the store does not serve");
        let returned = eventually(|| async { services() }.boxed()).await?;
        let began = Instant::now();
        for _ in 0..2 {
            self.add_client(store, number).await?;
        }
        let (joined, applied) =
            (began.elapsed(), || returned.store.node.progress(group).map(|(_, applied)| applied));
        sleep_until(began + 2 * OUTAGE_MAX).await;
        ensure!(joined > OUTAGE_MAX || applied() < Some(missed), "{event}, but has caught up too soon");
        let is_unnoticed =
            |calls: &Calls| joined <= OUTAGE_MAX && calls.failed.is_empty() && is_brief(calls, began);
        let event = format!("{event}, and serves new clients after {joined:.2?}");
        self.require("a replica that is behind gets no calls", &event, is_unnoticed).await;
        cluster.network().heal();
        self.balancer.exclude(None);
        self.require_no_error("the catch-up").await
    }

    /// Loses one store of a keyspace with two replicas, and recovers that keyspace while the clients of the others go on.
    pub(super) async fn lose_quorum(&mut self) -> anyhow::Result<()> {
        let cluster = self.cluster;
        let number = self.create(2).await;
        self.require_no_error("a new keyspace").await?;
        let store = self.victim_of(number)?;
        let (began, event) = (Instant::now(), format!("store {store} is lost"));
        cluster.world().event("fault", format_args!("{event}"));
        self.balancer.exclude(Some(store));
        self.fleet.remove(store.0 as usize);
        lock(&cluster.site.leaving).insert(store);
        lock(&cluster.site.stores).remove(&store);
        cluster.end(store, Exit::PowerCut);
        let lost = [store].into();
        ensure!(eventually(|| confirm(cluster, &lost).boxed()).await?, "no keyspace needs a recovery");
        until_finished(cluster).await?;
        for at in cluster.stores() {
            self.add_client(at, number).await?;
        }
        self.lost = Some(store);
        self.settle().await?;
        self.require(BRIEF_OUTAGE, &event, |calls| is_brief(calls, began)).await;
        Ok(())
    }

    /// Restarts a store, so that it leads nothing, and lets it lose a third of its packets.
    pub(super) async fn lose_packets(&mut self) -> anyhow::Result<()> {
        let (cluster, world) = (self.cluster, self.cluster.world());
        while self.groups.len() < BALANCED_KEYSPACES {
            self.create(3).await;
        }
        self.settle().await?;
        // A keyspace with two replicas would have no leader until the store returns, and could then elect it.
        let voters =
            (0..self.groups.len()).map(|number| self.voters(number)).collect::<anyhow::Result<Vec<_>>>()?;
        let mut store = self.victim()?;
        while voters.iter().any(|voters| voters.len() < REPLICAS && voters.contains(&store)) {
            store = self.victim()?;
        }
        world.event("fault", format_args!("store {store} loses packets"));
        cluster.end(store, Exit::Process);
        sleep(FAULT_DURATION).await;
        let before = self.terms();
        self.degrade(store, cluster.stores(), |link| link.loss_permille = 333);
        cluster.start(store);
        let (until, mut led) = (Instant::now() + LOSS_DURATION, 0);
        while Instant::now() < until {
            sleep(Duration::from_millis(100)).await;
            let services = cluster.process(store).and_then(|it| it.services());
            led = services.map_or(0, |it| it.store.node.groups_led()).max(led);
        }
        let elections: Vec<_> =
            self.terms().iter().zip(&before).map(|(after, before)| after - before).collect();
        let (most, all) = (elections.iter().max().copied().unwrap_or(0), elections.iter().sum::<u64>());
        let detail = format!("store {store} has led {led} groups; {all} elections, and {most} in one group");
        if led > 0 || most > 1 {
            world.violate("a lossy store causes few elections", detail.clone());
        }
        world.event("terms checked", format_args!("{detail}"));
        cluster.network().heal();
        self.settle().await
    }
}
