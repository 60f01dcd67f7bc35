//! A partial partition: two stores cannot reach each other, and both reach the third.

use std::time::Duration;

use super::super::cluster::STORES;
use super::load::Plan;
use super::proxied_cluster::{ProxiedCluster, elections};
use super::{LoadArguments, Verdict};

/// The throughput bounds apply only once the partition has lasted this long.
const SETTLE: Duration = Duration::from_secs(10);

pub(crate) async fn run(arguments: &LoadArguments) -> anyhow::Result<bool> {
    let field =
        ProxiedCluster::start(&arguments.cluster, &["--flow-control", "all"], arguments.groups).await?;
    let leaders = field.settled().await?;
    let keyspaces = field.led_by(&leaders, &(0..STORES).collect::<Vec<_>>())?;
    // Clients use the store that reaches both sides of the partition.
    let addresses = vec![field.cluster.stores[STORES - 1].client.clone()];
    let mut plan = Plan { addresses, keyspaces, ..arguments.plan() };
    let mut load = arguments.begin(&mut plan).await?;
    let length = Duration::from_secs(arguments.seconds);
    let before = load.watch(length).await;
    println!("before: {before}");
    let at_first = field.leaders_at(STORES - 1).await?;
    field.set_partitioned(0, 1, true);
    let at_once = load.watch(SETTLE).await;
    println!("the first {} s of the partition: {at_once}", SETTLE.as_secs());
    let apart = load.watch(length).await;
    println!("apart: {apart}");
    let after = field.leaders_at(STORES - 1).await?;
    let terms = |name: &String| {
        let term = |leaders: &super::proxied_cluster::Leaders| leaders.get(name).map_or(0, |(_, term)| *term);
        term(&after) - term(&at_first)
    };
    let most = plan.keyspaces.iter().map(terms).max().unwrap_or(0);
    println!(
        "{} of {} groups had an election",
        elections(&at_first, &after, &plan.keyspaces),
        plan.keyspaces.len()
    );
    field.set_partitioned(0, 1, false);
    let healed = load.watch(length).await;
    println!("healed: {healed}");
    let mut verdict = Verdict::default();
    verdict.at_most("elections of one group", most as f64, 1.0);
    verdict.at_least(
        "throughput when partitioned, after 10 s / before",
        apart.per_second() / before.per_second(),
        0.95,
    );
    verdict.at_least("throughput healed / before", healed.per_second() / before.per_second(), 0.95);
    verdict.at_most("writes that failed after 10 s", (apart.failed + healed.failed) as f64, 0.0);
    load.end().await;
    Ok(verdict.holds())
}
