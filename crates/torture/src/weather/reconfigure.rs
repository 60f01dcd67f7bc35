//! A slow follower builds up a large send queue. Leaderships then move between the other two stores, and the
//! slow store is removed and replaced. No write may wait long for it, and all flow control tokens that were
//! held for it must be released.

use std::time::Duration;

use pontoon_proto::v1::{FlowPools, KickStoreRequest, ListStoresRequest, TransferLeadershipRequest};
use tokio::time::Instant;

use super::load::{Figures, Plan};
use super::proxied_cluster::{ProxiedCluster, admin};
use super::{LoadArguments, MIB, Verdict};

/// The store that gives up its leaderships.
const FROM: usize = 0;
/// The store that takes over the leaderships of `FROM`.
const TO: usize = 1;
/// The slow store, which is removed.
const SLOW: usize = 2;
/// The time limit for moving the removed store's replicas, as a multiple of the phase duration.
const MOVES_MAX: u32 = 10;
/// The bound on a write's latency, in seconds.
const STALL_MAX: f64 = 1.0;

pub(crate) async fn run(arguments: &LoadArguments) -> anyhow::Result<bool> {
    let mut field =
        ProxiedCluster::start(&arguments.cluster, &["--flow-control", "all"], arguments.groups).await?;
    let leaders = field.settled().await?;
    let keyspaces = field.led_by(&leaders, &[FROM, TO])?;
    let addresses = [FROM, TO].map(|store| field.cluster.stores[store].client.clone()).to_vec();
    let mut plan = Plan { addresses, keyspaces, ..arguments.plan() };
    let mut load = arguments.begin(&mut plan).await?;
    let length = Duration::from_secs(arguments.seconds);
    let (before, needed) = field.needs(SLOW, &mut load, length).await;
    println!(
        "{} groups; before: {before}; the follower needs {:.2} MiB/s",
        plan.keyspaces.len(),
        needed / MIB
    );
    field.wires[SLOW].set_rate((needed / 10.0) as u64);
    let slow = load.watch(length).await;
    let waiting: u64 = pools(&field).await?.iter().map(|pools| pools.waiting_queues).sum();
    println!("it gets a tenth of that: {slow}; {waiting} queues wait for its tokens");
    let mut verdict = Verdict::default();

    let led = field.led_by(&field.leaders().await?, &[FROM])?;
    let mut client = admin(&field.cluster.stores[FROM].client).await?;
    let (start, mut moved) = (Instant::now(), 0);
    for group in led.iter() {
        let store = field.cluster.stores[TO].name.clone();
        let request = TransferLeadershipRequest { group: group.clone(), store };
        moved += usize::from(client.transfer_leadership(request).await.is_ok());
    }
    println!("{moved} of {} leaderships moved within {:.1} s", led.len(), start.elapsed().as_secs_f64());
    let transfers = load.take();
    println!("meanwhile: {transfers}");
    verdict.at_least("leaderships that moved", moved as f64 / led.len() as f64, 0.95);
    stall(&mut verdict, "leaderships move", &transfers);

    let index = field.cluster.add_joining()?;
    field.cluster.spawn(index)?;
    field.cluster.wait_store(index).await?;
    let kicked = field.cluster.stores[SLOW].name.clone();
    let start = Instant::now();
    // Retry the removal: it can fail if the slow store itself leads the group that holds the cluster's metadata.
    while let Err(status) = client.kick_store(KickStoreRequest { store: kicked.clone() }).await {
        println!("not kicked yet: {}", status.message());
        anyhow::ensure!(start.elapsed() < length, "the slow store cannot be kicked");
    }
    while client.list_stores(ListStoresRequest {}).await?.into_inner().stores.iter().any(|s| s.name == kicked)
    {
        anyhow::ensure!(start.elapsed() < MOVES_MAX * length, "the kicked store still has replicas");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    println!("a new store has replaced it after {:.1} s", start.elapsed().as_secs_f64());
    let gone = Instant::now();
    while held(&field).await? > 0 && gone.elapsed() < length {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    verdict.at_most("seconds until nothing is held for it", gone.elapsed().as_secs_f64(), 1.0);
    let replaced = load.take();
    println!("meanwhile: {replaced}");
    stall(&mut verdict, "a member is replaced", &replaced);
    let mut unaccounted = 0;
    for store in [FROM, TO] {
        unaccounted += field.status(store).await?.flow.unwrap_or_default().unaccounted_bytes;
    }
    verdict.at_most("unaccounted bytes", unaccounted as f64, 0.0);
    load.end().await;
    Ok(verdict.holds())
}

fn stall(verdict: &mut Verdict, what: &str, figures: &Figures) {
    verdict.at_most(&format!("{what}: the longest write, s"), figures.quantile(1.0).as_secs_f64(), STALL_MAX);
    verdict.at_most(&format!("{what}: failed writes"), figures.failed as f64, 0.0);
}

/// Returns the flow control token pools that the remaining stores keep for the slow store.
async fn pools(field: &ProxiedCluster) -> anyhow::Result<Vec<FlowPools>> {
    let mut all = Vec::new();
    for store in [FROM, TO] {
        all.extend(field.status(store).await?.flow.unwrap_or_default().stores);
    }
    all.retain(|pools| pools.store == field.id(SLOW));
    Ok(all)
}

/// The bytes of flow control tokens that are outstanding for the slow store, plus the number of queues and
/// groups that still wait for tokens. Zero means that everything was released.
async fn held(field: &ProxiedCluster) -> anyhow::Result<i64> {
    let limits = field.status(FROM).await?.flow.unwrap_or_default();
    let of = |limit: u64, left: i64| limit as i64 - left;
    let held = |pools: &FlowPools| {
        of(limits.regular_limit_bytes, pools.send_regular_bytes)
            + of(limits.elastic_limit_bytes, pools.send_elastic_bytes)
            + (pools.forced_bytes + pools.waiting_queues) as i64
            + (pools.waiting_groups_regular + pools.waiting_groups_elastic) as i64
    };
    Ok(pools(field).await?.iter().map(held).sum())
}
