//! Both followers of one store's groups have less bandwidth than the offered load needs. Commits must proceed
//! at the followers' rate, and flow control must hold back the excess before it enters the log, so that
//! memory does not grow.

use std::time::Duration;

use super::super::cluster::STORES;
use super::load::{Figures, Load, Plan};
use super::memory::Memory;
use super::proxied_cluster::ProxiedCluster;
use super::proxy::UNLIMITED;
use super::{LoadArguments, MIB, Verdict};

/// The store that leads the groups that are written to.
const LEADER: usize = 0;
/// The offered load, as a multiple of the followers' capacity.
const OVERLOAD_FACTOR: f64 = 4.0;

pub(crate) async fn run(arguments: &LoadArguments) -> anyhow::Result<bool> {
    let field =
        ProxiedCluster::start(&arguments.cluster, &["--flow-control", "all"], arguments.groups).await?;
    let leaders = field.settled().await?;
    let keyspaces = field.led_by(&leaders, &[LEADER])?;
    let addresses = vec![field.cluster.stores[LEADER].client.clone()];
    let mut plan = Plan { addresses, keyspaces, ..arguments.plan() };
    println!("{} groups, {} of them led by store 1 and written to", leaders.len(), plan.keyspaces.len());
    let most = arguments.offered(&plan).await? / arguments.share;
    // `rate` is the writes per second that the followers' links will carry. It is chosen so that this machine
    // can still generate `OVERLOAD_FACTOR` times as many.
    let (rate, length) = (most / OVERLOAD_FACTOR / 1.2, Duration::from_secs(arguments.seconds));
    plan.rate = Some(rate);
    let mut load = Load::start(&plan).await?;
    let _ = load.watch(Duration::from_secs(arguments.warm_up)).await;
    let slow: Vec<usize> = (0..STORES).filter(|store| *store != LEADER).collect();
    let carried = |store: usize| field.wires[store].carried() as f64;
    let at_first: Vec<f64> = slow.iter().map(|store| carried(*store)).collect();
    let calm = load.watch(length).await;
    load.end().await;
    println!("baseline without slow links, at the slow followers' capacity: {calm}");
    // Compute the bytes that one write takes on a link, to convert the followers' write rate into a bandwidth
    // limit.
    let bytes: f64 = slow.iter().zip(&at_first).map(|(store, first)| carried(*store) - first).sum();
    let each = bytes / slow.len() as f64 / calm.latencies.len().max(1) as f64;
    for store in &slow {
        field.wires[*store].set_rate((rate * each) as u64);
    }
    println!(
        "each follower gets {:.2} MiB/s, {each:.0} bytes a write; {OVERLOAD_FACTOR} times that is offered",
        rate * each / MIB
    );
    plan.rate = Some(rate * OVERLOAD_FACTOR);
    let mut load = Load::start(&plan).await?;
    let _ = load.watch(Duration::from_secs(arguments.warm_up)).await;
    let mut memory = Memory::of(&field, &[LEADER]).await?;
    let mut parts = Vec::new();
    for _ in 0..10 {
        parts.push(load.watch(length / 10).await);
        memory.look(&field).await?;
    }
    let slowed = Figures::of(parts);
    println!("slow: {slowed}");
    println!("{memory}");
    let mut verdict = Verdict::default();
    verdict.at_least("commits / the followers' capacity", slowed.per_second() / rate, 0.85);
    verdict.at_most("commits / the followers' capacity", slowed.per_second() / rate, 1.15);
    verdict.at_least("fairness among groups (Jain)", slowed.fairness(), 0.9);
    verdict.at_most("leader memory growth, MiB", memory.growth() / MIB, 32.0);
    load.end().await;
    for store in slow {
        field.wires[store].set_rate(UNLIMITED);
    }
    Ok(verdict.holds())
}
