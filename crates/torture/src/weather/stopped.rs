//! A follower is stopped under saturating writes. Prints, for each second, the slowest writes of the groups that it does
//! not lead.

use std::time::Duration;

use super::super::cluster::STORES;
use super::load::{Figures, Load, Plan};
use super::proxied_cluster::{ProxiedCluster, elections};
use super::{LoadArguments, Verdict};

/// The store that is stopped.
const STOPPED: usize = STORES - 1;
/// The seconds allowed for the other stores to elect new leaders for the stopped store's groups. These
/// seconds are reported separately.
const ELECTION_SECONDS: usize = 6;

pub(crate) async fn run(arguments: &LoadArguments) -> anyhow::Result<bool> {
    let flags = ["--flow-control", arguments.mode.as_str()];
    let mut field = ProxiedCluster::start(&arguments.cluster, &flags, arguments.groups).await?;
    let leaders = field.settled().await?;
    let healthy: Vec<usize> = (0..STOPPED).collect();
    let keyspaces = field.led_by(&leaders, &healthy)?;
    let addresses = healthy.iter().map(|store| field.cluster.stores[*store].client.clone()).collect();
    let plan = Plan { addresses, keyspaces, ..arguments.plan() };
    println!(
        "{} groups, {} of them led by healthy stores and written to, flow control {}",
        leaders.len(),
        plan.keyspaces.len(),
        arguments.mode
    );
    let mut load = Load::start(&plan).await?;
    let length = Duration::from_secs(arguments.seconds);
    let _ = load.watch(Duration::from_secs(arguments.warm_up)).await;
    let before = print_seconds("all answer", load.watch_seconds(length).await);
    let at_first = field.leaders().await?;
    field.cluster.stop(STOPPED)?;
    let mut seconds = load.watch_seconds(length).await;
    let after = field.leaders().await?;
    let settled = seconds.split_off(seconds.len().min(ELECTION_SECONDS));
    let _ = print_seconds("stopped, elections", seconds);
    let stopped = print_seconds("stopped", settled);
    field.cluster.resume(STOPPED)?;
    let back = print_seconds("it is back", load.watch_seconds(length).await);
    load.end().await;
    // Some of the written groups may have a new leader: the stopped store's groups were taken over, and
    // leaders are then rebalanced.
    let moved = elections(&at_first, &after, &plan.keyspaces);
    println!(
        "{moved} of the groups that are written to have another leader\nall healthy: {before}\nstopped: \
         {stopped}\nit is back: {back}"
    );
    let mut verdict = Verdict::default();
    verdict.at_least(
        "stopped: throughput / before",
        stopped.per_second() / before.per_second().max(1e-9),
        0.95,
    );
    verdict.at_most("stopped: p99 / before", stopped.ratio(0.99, &before), 1.5);
    verdict.at_most("stopped: p99.9 / before", stopped.ratio(0.999, &before), 2.0);
    Ok(verdict.holds())
}

/// Prints the results of each second's writes, and returns them merged.
fn print_seconds(what: &str, seconds: Vec<Figures>) -> Figures {
    for (n, second) in seconds.iter().enumerate() {
        let slow = second.latencies.iter().filter(|latency| **latency >= Duration::from_millis(500)).count();
        let tail = second.quantile(0.999).as_secs_f64() * 1e3;
        println!("{what}, {n:>3} s: {second}, p99.9 {tail:.1} ms, {slow} took half a second or more");
    }
    Figures::of(seconds)
}
