//! One follower gets a tenth of the bandwidth that it needs, and is then stopped. Clients of the other stores must be
//! unaffected.

use std::time::Duration;

use super::super::cluster::STORES;
use super::catch_up;
use super::load::{Figures, Load, Plan};
use super::memory::Memory;
use super::proxied_cluster::ProxiedCluster;
use super::proxy::UNLIMITED;
use super::{LoadArguments, MIB, Verdict};

/// The store with too little bandwidth.
const SLOW: usize = STORES - 1;
/// The time limit for the follower's catch-up, as a multiple of the time for which its link was slow.
const CATCH_UP_MAX: u32 = 6;

pub(crate) async fn run(arguments: &LoadArguments) -> anyhow::Result<bool> {
    let mut field =
        ProxiedCluster::start(&arguments.cluster, &["--flow-control", "all"], arguments.groups).await?;
    let leaders = field.settled().await?;
    let healthy: Vec<usize> = (0..SLOW).collect();
    let keyspaces = field.led_by(&leaders, &healthy)?;
    let addresses = healthy.iter().map(|store| field.cluster.stores[*store].client.clone()).collect();
    let mut plan = Plan { addresses, keyspaces, ..arguments.plan() };
    println!(
        "{} groups, {} of them led by healthy stores and written to",
        leaders.len(),
        plan.keyspaces.len()
    );
    let offered = arguments.offered(&plan).await?;
    plan.rate = Some(offered);
    let mut load = Load::start(&plan).await?;
    let length = Duration::from_secs(arguments.seconds);
    // Warm the caches first, so that they do not count as memory growth.
    let _ = load.watch(Duration::from_secs(arguments.warm_up)).await;

    // Measure a baseline before and after the faults, because the machine's speed may drift.
    let at_first = field.leaders().await?;
    let carried = field.wires[SLOW].carried();
    let mut control = Memory::of(&field, &healthy).await?;
    let before = watch(&mut load, &field, length, &mut control).await?;
    let needed = (field.wires[SLOW].carried() - carried) as f64 / before.seconds;
    println!("all healthy: {before}; the follower needs {:.2} MiB/s", needed / MIB);
    println!("{control}");

    let mut verdict = Verdict::default();
    let mut memory = Memory::of(&field, &healthy).await?;
    field.wires[SLOW].set_rate((needed / 10.0) as u64);
    let slow = watch(&mut load, &field, length, &mut memory).await?;
    println!("a tenth of the rate: {slow}");
    field.cluster.stop(SLOW)?;
    let stopped = watch(&mut load, &field, length, &mut memory).await?;
    println!("stopped: {stopped}");
    println!("{memory}");
    verdict.at_most("elections", field.elections(&at_first, &plan.keyspaces).await? as f64, 0.0);
    verdict.at_most("leader memory growth, MiB", memory.growth() / MIB, 32.0);
    verdict.at_most(
        "the same beyond that of the control, MiB",
        (memory.growth() - control.growth()) / MIB,
        32.0,
    );

    field.wires[SLOW].set_rate(UNLIMITED);
    field.cluster.resume(SLOW)?;
    let (parts, took) = catch_up::watch(&mut load, &field, SLOW, CATCH_UP_MAX * length).await?;
    let catching_up = Figures::of(parts);
    println!("it catches up: {catching_up}");
    verdict.at_most("seconds until it has caught up", took, (CATCH_UP_MAX * length).as_secs_f64());
    let after = watch(&mut load, &field, length, &mut control).await?;
    println!("all healthy again: {after}");
    load.end().await;
    let calm = Figures::of(vec![before, after]);
    // Cap the baseline throughput at the offered rate, which it can exceed when responses from the warm-up arrive late.
    let expected = calm.per_second().min(offered);
    for (what, now) in [("a tenth of the rate", slow), ("stopped", stopped), ("it catches up", catching_up)] {
        verdict.at_least(&format!("{what}: throughput / healthy"), now.per_second() / expected, 0.95);
        verdict.at_most(&format!("{what}: p99 / healthy"), now.ratio(0.99, &calm), 1.5);
    }
    Ok(verdict.holds())
}

async fn watch(
    load: &mut Load,
    field: &ProxiedCluster,
    length: Duration,
    memory: &mut Memory,
) -> anyhow::Result<Figures> {
    let mut parts = Vec::new();
    for _ in 0..10 {
        parts.push(load.watch(length / 10).await);
        memory.look(field).await?;
    }
    Ok(Figures::of(parts))
}
