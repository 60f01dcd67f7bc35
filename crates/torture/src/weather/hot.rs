//! One hot group gets ten times the writes of each other group, with large values. Flow control must throttle
//! it, so that the other groups keep their throughput and latency, and no message is dropped.

use super::super::cluster::STORES;
use super::interference::Interference;
use super::load::Plan;
use super::proxied_cluster::ProxiedCluster;
use super::{LoadArguments, Verdict};

/// The hot group's value size, as a multiple of the other groups'.
const HOT_VALUES: usize = 16;
/// The hot group's write rate, as a multiple of each other group's.
const HOT_WRITES: f64 = 10.0;
/// The number of measurement rounds. The p99 of a single round of a few seconds is too noisy to check against
/// the bound, so the test checks the median of many rounds.
const ROUNDS: u32 = 60;

pub(crate) async fn run(arguments: &LoadArguments) -> anyhow::Result<bool> {
    let field =
        ProxiedCluster::start(&arguments.cluster, &["--flow-control", "all"], arguments.groups).await?;
    let leaders = field.settled().await?;
    let all = field.led_by(&leaders, &(0..STORES).collect::<Vec<_>>())?;
    let (hot, others) = all.split_first().expect("the list is not empty");
    let mut plan = Plan { addresses: field.cluster.clients(), keyspaces: others.into(), ..arguments.plan() };
    let offered = arguments.offered(&plan).await?;
    plan.rate = Some(offered);
    let dropped = dropped(&field).await?;
    let flood = Plan {
        keyspaces: [hot.clone()].into(),
        value_bytes: arguments.value_size * HOT_VALUES,
        rate: Some(HOT_WRITES * offered / others.len().max(1) as f64),
        ..plan.clone()
    };
    let them = Interference::measure(arguments, &plan, &flood, ROUNDS).await?;
    let mut verdict = Verdict::default();
    verdict.at_least("throughput of the others / alone", them.throughput, 0.95);
    verdict.at_most("p99 of the others / alone", them.p99, 1.2);
    verdict.at_most("writes of the others that failed", (them.alone.failed + them.beside.failed) as f64, 0.0);
    verdict.at_most("messages dropped", self::dropped(&field).await? - dropped, 0.0);
    Ok(verdict.holds())
}

/// The total number of peer messages that the stores have dropped.
async fn dropped(field: &ProxiedCluster) -> anyhow::Result<f64> {
    let mut all = 0.0;
    for store in 0..STORES {
        all += field.counter(store, "peer_dropped_messages_total").await?;
    }
    Ok(all)
}
