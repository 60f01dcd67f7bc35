//! A store restarts with a large backlog in many groups.

use std::time::Duration;

use super::super::cluster::STORES;
use super::busy::Busy;
use super::catch_up;
use super::load::{Figures, Load, Plan};
use super::proxied_cluster::ProxiedCluster;
use super::{LoadArguments, MIB, Verdict};

/// The store that is down.
const AWAY: usize = STORES - 1;
/// The value size of the unthrottled writes that build the backlog.
const FILL_BYTES: usize = 16 << 10;

pub(crate) async fn run(arguments: &LoadArguments) -> anyhow::Result<bool> {
    let mut field =
        ProxiedCluster::start(&arguments.cluster, &["--flow-control", "all"], arguments.groups).await?;
    let leaders = field.settled().await?;
    let here: Vec<usize> = (0..AWAY).collect();
    let keyspaces = field.led_by(&leaders, &here)?;
    let addresses: Vec<_> = here.iter().map(|store| field.cluster.stores[*store].client.clone()).collect();
    let mut plan = Plan { addresses: addresses.clone(), keyspaces, ..arguments.plan() };
    println!("{} groups, {} of them led by stores that stay", leaders.len(), plan.keyspaces.len());
    let offered = arguments.offered(&plan).await?;
    let length = Duration::from_secs(arguments.seconds);
    plan.rate = Some(offered);
    let mut load = Load::start(&plan).await?;
    let _ = load.watch(Duration::from_secs(arguments.warm_up)).await;
    let before = load.watch(length).await;
    println!("with all stores up: {before}");
    load.end().await;
    field.cluster.kill(AWAY).await?;

    // Wait until the stopped store's groups have new leaders, so that the backlog covers all groups.
    let leaders = field.settled().await?;
    let all = field.led_by(&leaders, &here)?;
    let fill =
        Plan { addresses, keyspaces: all.clone(), value_bytes: FILL_BYTES, rate: None, ..plan.clone() };
    let mut filling = Load::start(&fill).await?;
    let mut written = 0.0;
    while written < arguments.backlog_mib as f64 * MIB {
        let figures = filling.watch(Duration::from_secs(1)).await;
        written += figures.latencies.len() as f64 * FILL_BYTES as f64;
    }
    filling.end().await;
    println!("{:.0} MiB were written to {} groups while the store is down", written / MIB, all.len());

    plan.keyspaces = all;
    let mut load = Load::start(&plan).await?;
    let _ = load.watch(Duration::from_secs(arguments.warm_up)).await;
    let busy = Busy::of(&field)?;
    let away = load.watch(length).await;
    println!("while the store is down: {away}");
    println!("{}", Busy::of(&field)?.describe(&busy, away.seconds));
    field.cluster.spawn(AWAY)?;
    let busy = Busy::of(&field)?;
    let (seconds, took) = catch_up::watch(&mut load, &field, AWAY, 8 * length).await?;
    let expected = before.per_second().max(away.per_second()).min(offered);
    let mut rates: Vec<f64> = seconds.iter().map(|second| second.per_second() / expected).collect();
    rates.sort_by(f64::total_cmp);
    let after = Figures::of(seconds);
    println!("while it catches up, for {took:.0} s: {after}");
    println!("{}", Busy::of(&field)?.describe(&busy, after.seconds));
    let mut verdict = Verdict::default();
    verdict.at_most("seconds until it has caught up", took, (8 * length).as_secs_f64());
    verdict.at_least("throughput in 95 % of the seconds / before", rates[rates.len() / 20], 0.9);
    verdict.at_least("throughput in the worst second / before", rates[0], 0.7);
    verdict.at_most("p99 / before", after.ratio(0.99, &before), 1.5);
    verdict.at_most("p99 / while the store was down", after.ratio(0.99, &away), 1.5);
    load.end().await;
    Ok(verdict.holds())
}
