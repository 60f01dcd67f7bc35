//! Measures regular writes while elastic (low-priority) writes saturate the cluster.

use super::super::cluster::STORES;
use super::interference::Interference;
use super::load::Plan;
use super::proxied_cluster::ProxiedCluster;
use super::{LoadArguments, Verdict};

/// The number of measurement rounds. It is small, because the rate limit of low-priority writes takes seconds
/// to converge in each round.
const ROUNDS: u32 = 5;

pub(crate) async fn run(arguments: &LoadArguments) -> anyhow::Result<bool> {
    let field =
        ProxiedCluster::start(&arguments.cluster, &["--flow-control", "all"], arguments.groups).await?;
    let leaders = field.settled().await?;
    let keyspaces = field.led_by(&leaders, &(0..STORES).collect::<Vec<_>>())?;
    let mut plan = Plan { addresses: field.cluster.clients(), keyspaces, ..arguments.plan() };
    plan.rate = Some(arguments.offered(&plan).await?);
    let flood = Plan { elastic: true, rate: None, ..plan.clone() };
    let regular = Interference::measure(arguments, &plan, &flood, ROUNDS).await?;
    let mut verdict = Verdict::default();
    verdict.at_least("throughput of regular work / alone", regular.throughput, 0.95);
    verdict.at_most("p99 of regular work / alone", regular.p99, 1.5);
    Ok(verdict.holds())
}
