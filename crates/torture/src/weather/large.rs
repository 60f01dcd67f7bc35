//! Sixteen clients write values of 1 MiB over slow links, while others write small values to the same keyspace. The log is
//! ordered, so small writes must overtake large ones before they are appended, to avoid head-of-line blocking.

use std::time::Duration;

use super::flood::{Flood, Kind};
use super::load::{Load, Plan};
use super::proxied_cluster::ProxiedCluster;
use super::{LoadArguments, Verdict};

/// The bandwidth of each link, in bytes per second.
const LINK_BYTES_PER_SECOND: u64 = 10_000_000;
/// The rate of small writes per second.
const SMALL_WRITES_PER_SECOND: f64 = 50.0;
/// The latency bound of a small write.
const SMALL_LATENCY_MAX: Duration = Duration::from_millis(300);

pub(crate) async fn run(arguments: &LoadArguments) -> anyhow::Result<bool> {
    let field = ProxiedCluster::start(&arguments.cluster, &[], 1).await?;
    let plan =
        Plan { addresses: field.cluster.clients(), keyspaces: ["w0".to_owned()].into(), ..arguments.plan() };
    for wire in &field.wires {
        wire.set_rate(LINK_BYTES_PER_SECOND);
    }
    let mut load = Load::start(&Plan { rate: Some(SMALL_WRITES_PER_SECOND), ..plan.clone() }).await?;
    let _ = load.watch(Duration::from_secs(1)).await;
    let length = Duration::from_secs(arguments.seconds);
    println!("small writes alone: {}", load.watch(length / 4).await);
    let mut flood = Flood::start(Kind::Large, &plan.addresses, "w0").await?;
    let _ = load.watch(Duration::from_secs(2)).await;
    let _ = flood.take();
    let small = load.watch(length).await;
    let (large, refused) = flood.take();
    println!("{large:.1} large writes per second; small writes: {small}");
    if let Some(why) = flood.why() {
        println!("the first rejected large write got {why}");
    }
    flood.end().await;
    load.end().await;
    let mut verdict = Verdict::default();
    verdict.at_most(
        "p99 of the small writes, ms",
        small.quantile(0.99).as_secs_f64() * 1e3,
        SMALL_LATENCY_MAX.as_millis() as f64,
    );
    verdict.at_most("writes that failed", (small.failed + refused) as f64, 0.0);
    verdict.at_least(
        "large writes / link capacity",
        large * f64::from(1 << 20) / LINK_BYTES_PER_SECOND as f64,
        0.7,
    );
    Ok(verdict.holds())
}
