//! A large cluster loses a store, and then a zone.
//!
//! The store's replicas are rebuilt after `--rebuild-after`. A zone is too much for that, so the operator kicks its stores.
//!
//! # Properties
//! - Every keyspace gets a new leader, and then its full redundancy again.
//! - No survivor takes more than half of a single store's leaderships, or of its replicas.
//!
//! The times and the loads of the busiest survivor are reported among the counts of events.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use futures_util::{StreamExt as _, stream};
use pontoon_node::StoreId;
use pontoon_node::internal::mover::is_busy;
use pontoon_node_sim::machines::{Exit, Machines as _};
use pontoon_node_sim::world::lock;
use pontoon_registry::meta_command::{Change, CreateGroup};
use pontoon_registry::{ClusterVersion, GroupKind, Registry};
use tokio::time::{Instant, sleep};

use crate::cluster::Cluster;
use crate::operator::{Operator, REPLICAS};
use crate::site::ZONES;

const CREATIONS_IN_FLIGHT: usize = 64;
const POLL_INTERVAL: Duration = Duration::from_millis(250);
const STEP_TIMEOUT: Duration = Duration::from_secs(1800);
/// The time after which idle groups have quiesced.
const IDLE: Duration = Duration::from_secs(15);

/// The names of the figures of one loss.
struct Figures {
    replicas_lost: &'static str,
    leaders_lost: &'static str,
    elected_ms: &'static str,
    redundant_ms: &'static str,
    most_leaders_gained: &'static str,
    most_replicas_gained: &'static str,
}

macro_rules! figures {
    ($loss:literal) => {
        Figures {
            replicas_lost: concat!($loss, ": replicas lost"),
            leaders_lost: concat!($loss, ": leaders lost"),
            elected_ms: concat!($loss, ": ms until all have a leader"),
            redundant_ms: concat!($loss, ": ms until full redundancy"),
            most_leaders_gained: concat!($loss, ": most leaders gained by a survivor"),
            most_replicas_gained: concat!($loss, ": most replicas gained by a survivor"),
        }
    };
}

fn registry(cluster: &Cluster) -> anyhow::Result<Arc<Registry>> {
    Ok(cluster.serving().first().context("no store serves")?.1.registry())
}

/// The number of groups that each running store leads.
fn leaders(cluster: &Cluster) -> BTreeMap<StoreId, usize> {
    cluster
        .serving()
        .iter()
        .map(|(process, services)| (process.store, services.store.node.groups_led()))
        .collect()
}

async fn until(cluster: &Cluster, what: &str, holds: impl Fn(&Registry) -> bool) -> anyhow::Result<()> {
    let deadline = Instant::now() + STEP_TIMEOUT;
    while !registry(cluster).is_ok_and(|registry| holds(&registry)) {
        ensure!(Instant::now() < deadline, "timed out waiting until {what}");
        sleep(POLL_INTERVAL).await;
    }
    cluster.world().event("reached", format_args!("{what}"));
    Ok(())
}

async fn until_all_have_leaders(cluster: &Cluster) -> anyhow::Result<()> {
    let have_leaders = |registry: &Registry| leaders(cluster).values().sum::<usize>() > registry.groups.len();
    until(cluster, "every group has a leader", have_leaders).await
}

/// Waits until no replica moves any more.
async fn until_idle(cluster: &Cluster) -> anyhow::Result<()> {
    loop {
        until(cluster, "no replica moves", |registry| !is_busy(registry)).await?;
        let before = registry(cluster)?;
        sleep(IDLE).await;
        if registry(cluster)?.groups.changes_since(&before.groups).is_empty() {
            return until_all_have_leaders(cluster).await;
        }
    }
}

async fn create_keyspaces(cluster: &Cluster, operator: &Operator, count: usize) -> anyhow::Result<()> {
    let stores = cluster.stores().len();
    let is_set_up = |registry: &Registry| {
        registry.version() == ClusterVersion::LATEST && registry.sites.stores.len() == stores
    };
    until(cluster, "all stores have reported their zones", is_set_up).await?;
    let create = |n| {
        let (name, kind) = (format!("idle-{n}"), GroupKind::Kv as i32);
        operator.change(Change::CreateGroup(CreateGroup { name, kind, replicas: 0, wished: REPLICAS as u32 }))
    };
    let mut replies = stream::iter(0..count).map(create).buffer_unordered(CREATIONS_IN_FLIGHT);
    while let Some(reply) = replies.next().await {
        // The name exists if an earlier attempt has succeeded.
        ensure!(reply.is_done() || reply.exists, "a creation is refused: {}", reply.error);
    }
    Ok(())
}

/// Destroys the `lost` stores, and waits for full redundancy. Returns whether one survivor took most of their leaders or replicas.
async fn lose(
    cluster: &Cluster,
    operator: &mut Operator,
    lost: &[StoreId],
    figures: Figures,
) -> anyhow::Result<bool> {
    let (before, led, began) = (registry(cluster)?, leaders(cluster), Instant::now());
    let record = |name, value: usize| cluster.world().record(name, value as u64);
    for store in lost {
        lock(&cluster.site.stores).remove(store);
        cluster.end(*store, Exit::PowerCut);
    }
    until_all_have_leaders(cluster).await?;
    record(figures.elected_ms, began.elapsed().as_millis() as usize);
    let leaders_gained = leaders(cluster).iter().map(|(store, now)| now.saturating_sub(led[store])).max();

    if lost.len() > 1 {
        for store in lost {
            operator.remove_store(*store, true).await;
        }
    }
    let alive = cluster.stores().iter().map(|store| store.0).collect();
    let is_redundant = |registry: &Registry| {
        registry.replication(&alive).under_replicated.is_some_and(|groups| groups.count == 0)
    };
    until(cluster, "every group has its full redundancy", is_redundant).await?;
    record(figures.redundant_ms, began.elapsed().as_millis() as usize);
    let now = registry(cluster)?;
    let gain = |store: &u64| now.replicas_on(*store).saturating_sub(before.replicas_on(*store));
    let (leaders_gained, replicas_gained) =
        (leaders_gained.unwrap_or_default(), alive.iter().map(gain).max().unwrap_or_default());
    let leaders_lost = lost.iter().map(|store| led[store]).sum();
    let replicas_lost = lost.iter().map(|store| before.replicas_on(store.0)).sum();
    record(figures.leaders_lost, leaders_lost);
    record(figures.most_leaders_gained, leaders_gained);
    record(figures.replicas_lost, replicas_lost);
    record(figures.most_replicas_gained, replicas_gained);
    Ok(2 * leaders_gained > leaders_lost || 2 * replicas_gained > replicas_lost)
}

pub(crate) async fn check(
    cluster: &Cluster,
    operator: &mut Operator,
    keyspaces: usize,
) -> anyhow::Result<()> {
    create_keyspaces(cluster, operator, keyspaces).await?;
    until_idle(cluster).await?;
    let store = cluster.world().pick(cluster.stores()).context("no store runs")?;
    if lose(cluster, operator, &[store], figures!("store")).await? {
        bail!("one survivor has taken most of the leaders or replicas of store {store}");
    }
    operator.remove_store(store, true).await;
    until_idle(cluster).await?;

    let zone = cluster.world().pick(ZONES).context("there is no zone")?;
    let mut stores = cluster.stores();
    stores.retain(|store| cluster.site.zone(*store) == zone);
    lose(cluster, operator, &stores, figures!("zone")).await.map(drop)
}
