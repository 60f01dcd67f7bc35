//! A cluster without faults at half its maximum throughput: prints the longest waits, and the threads that were busy
//! during them.

use std::time::Duration;

use super::super::cluster::STORES;
use super::LoadArguments;
use super::busy::Busy;
use super::load::{Figures, Plan};
use super::proxied_cluster::ProxiedCluster;

/// The interval at which write latencies and the threads' CPU use are sampled.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(100);
/// A sampling interval is printed if one of its writes took longer than this.
const SLOW_WRITE: Duration = Duration::from_millis(50);
/// The number of the stores' busiest threads that are printed for an interval with a slow write.
const THREADS_PRINTED: usize = 6;

pub(crate) async fn run(arguments: &LoadArguments) -> anyhow::Result<bool> {
    let flags = ["--flow-control", arguments.mode.as_str()];
    let field = ProxiedCluster::start(&arguments.cluster, &flags, arguments.groups).await?;
    let leaders = field.settled().await?;
    let keyspaces = field.led_by(&leaders, &(0..STORES).collect::<Vec<_>>())?;
    let mut plan = Plan { addresses: field.cluster.clients(), keyspaces, ..arguments.plan() };
    let mut load = arguments.begin(&mut plan).await?;
    let (mut parts, first) = (Vec::new(), Busy::of(&field)?);
    let mut busy = first.clone();
    for step in 0..arguments.seconds * 10 {
        let part = load.watch(SAMPLE_INTERVAL).await;
        let now = Busy::of(&field)?;
        if part.quantile(1.0) > SLOW_WRITE {
            println!(
                "{:>5.1} s: {part}; busy for ms: {}",
                step as f64 / 10.0,
                now.since(&busy, 1, THREADS_PRINTED)
            );
        }
        busy = now;
        parts.push(part);
    }
    load.end().await;
    println!("total: {}", Figures::of(parts));
    println!("{}", busy.describe(&first, arguments.seconds as f64));
    Ok(true)
}
