//! Measures rebalancing: a fourth store joins and then the first is removed (`kick`), while all groups get
//! writes at a fixed rate. Reports the duration, the extra traffic, the impact on clients, and the lowest
//! number of live voters of any group. Run it on an idle machine.

use std::time::Duration;

use anyhow::bail;
use pontoon_proto::v1::admin_client::AdminClient;
use pontoon_proto::v1::{
    KickStoreRequest, ListKeyspacesRequest, ListMovesRequest, ListStoresRequest, Move, StoreSummary,
};
use tokio::time::Instant;
use tonic::transport::Channel;

use crate::args::GrowArguments;
use crate::cluster::{Cluster, STORES};
use crate::keyspaces::{admin, make_keyspaces};
use crate::load::{Figures, Load, Plan};
use crate::metrics::counter;
use crate::verdict::Verdict;

/// The polling interval for replica moves.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Rebalancing is complete once nothing has moved for this long.
const SETTLE_PERIOD: Duration = Duration::from_secs(3);
/// The bound on the clients' p99, as a multiple of the baseline.
const P99_RATIO_MAX: f64 = 2.0;
/// The number of keys per keyspace, written round-robin.
const KEYS: u64 = 1000;

pub(crate) async fn run(arguments: &GrowArguments) -> anyhow::Result<bool> {
    let mut cluster = Cluster::start(&arguments.cluster).await?;
    make_keyspaces(&cluster.stores[0].client_address(), arguments.groups, STORES).await?;
    let plan = Plan {
        // Clients avoid the store that is removed later, so that they need not fail over.
        addresses: cluster.clients().split_off(1),
        keyspaces: (0..arguments.groups).map(|n| format!("w{n}")).collect(),
        value_bytes: arguments.value_size,
        elastic: false,
        rate: Some(arguments.rate),
        keys: KEYS,
    };
    let mut load = Load::start(&plan).await?;
    let length = Duration::from_secs(arguments.seconds);
    let _ = load.watch(length).await;
    let stay: Vec<String> = cluster.clients().split_off(1);
    let mut scene = Observer { watched: admin(&stay[0]).await?, least: u64::MAX, calls: stay };

    let bytes = scene.bytes_on_links().await?;
    let before = load.watch(length).await;
    let per_second = (scene.bytes_on_links().await? - bytes) / before.seconds;
    println!("before: {before}; {:.1} MB/s on the links", per_second / 1e6);

    let timeout = Duration::from_secs(arguments.moves_max);
    let mut verdict = Verdict::default();
    let index = cluster.add_joining()?;
    cluster.spawn(index)?;
    cluster.wait_store(index).await?;
    scene.calls.push(cluster.stores[index].client_address());
    let joined = scene.measure("a fourth store joins", &mut load, per_second, timeout, STORES + 1).await?;
    verdict.at_most("p99 while it joins / before", ratio(&joined, &before), P99_RATIO_MAX);

    let calm = load.watch(length / 4).await;
    println!("between: {calm}");
    scene
        .watched
        .kick_store(KickStoreRequest { store: cluster.stores[0].name.clone(), detach: true })
        .await?;
    let kicked = scene.measure("the first store is kicked", &mut load, per_second, timeout, STORES).await?;
    verdict.at_most("p99 while it is kicked / before", ratio(&kicked, &before), P99_RATIO_MAX);
    verdict.at_least("live voters of each group", scene.least as f64, STORES as f64);
    verdict.at_most(
        "failed writes",
        (before.failed + joined.failed + calm.failed + kicked.failed) as f64,
        0.0,
    );
    load.end().await;
    Ok(verdict.holds())
}

fn ratio(now: &Figures, before: &Figures) -> f64 {
    now.quantile(0.99).as_secs_f64() / before.quantile(0.99).as_secs_f64().max(1e-6)
}

/// Observes the cluster while replicas move.
struct Observer {
    /// A client of a store that stays in the cluster.
    watched: AdminClient<Channel>,
    /// The lowest number of live voters that any group has had.
    least: u64,
    /// The client addresses of the stores that stay in the cluster.
    calls: Vec<String>,
}

impl Observer {
    /// Waits until no replica moves and the cluster has `stores` stores. Prints the time that took, the extra
    /// peer traffic and the clients' results.
    async fn measure(
        &mut self,
        what: &str,
        load: &mut Load,
        per_second: f64,
        timeout: Duration,
        stores: usize,
    ) -> anyhow::Result<Figures> {
        let _ = load.take();
        let (start, bytes) = (Instant::now(), self.bytes_on_links().await?);
        let (mut last, mut under_way, mut most) = (Instant::now(), 0, 0);
        let mut end = Instant::now();
        while last.elapsed() < SETTLE_PERIOD {
            if start.elapsed() > timeout {
                bail!("{what}: replicas still move after {timeout:?}");
            }
            let there = self.watched.list_stores(ListStoresRequest {}).await?.into_inner().stores;
            let moves = self.poll(&there).await?;
            if moves > 0 || there.len() != stores {
                last = Instant::now();
                end = last;
            }
            if moves != under_way {
                (under_way, most) = (moves, most.max(moves));
                last = Instant::now();
                end = last;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        let figures = load.take();
        let moved = self.bytes_on_links().await? - bytes - per_second * start.elapsed().as_secs_f64();
        println!(
            "{what}: {:.1} s, at most {most} replica moves at a time, {:.1} MB more on the links; {figures}",
            (end - start).as_secs_f64(),
            moved.max(0.0) / 1e6
        );
        Ok(figures)
    }

    /// Counts each group's live voters, and returns the number of moves in flight.
    async fn poll(&mut self, there: &[StoreSummary]) -> anyhow::Result<usize> {
        let is_dead = |store: &u64| there.iter().all(|s| s.store != *store || !s.alive);
        let before = self.moves().await?;
        let list = self.watched.list_keyspaces(ListKeyspacesRequest {}).await?.into_inner().keyspaces;
        let after = self.moves().await?;
        let of = |moves: &[Move], group: u64| -> Vec<u64> {
            moves.iter().filter(|m| m.group_id == group).map(|m| m.store).collect()
        };
        for keyspace in list.iter().filter(|k| k.name.starts_with('w')) {
            let moving = of(&after, keyspace.id);
            // Count a group's voters only if its pending replica moves were the same before and after the
            // keyspace listing. Otherwise the listing may be inconsistent.
            if of(&before, keyspace.id) == moving {
                let votes = |store: &&u64| !moving.contains(store) && !is_dead(store);
                self.least = self.least.min(keyspace.replicas.iter().filter(votes).count() as u64);
            }
        }
        Ok(after.len())
    }

    async fn moves(&mut self) -> anyhow::Result<Vec<Move>> {
        Ok(self.watched.list_moves(ListMovesRequest::default()).await?.into_inner().moves)
    }

    /// The total peer traffic so far of the stores that stay in the cluster, in bytes.
    async fn bytes_on_links(&self) -> anyhow::Result<f64> {
        let mut all = 0.0;
        for address in &self.calls {
            all += counter(address, "peer_bytes_total").await?;
        }
        Ok(all)
    }
}
