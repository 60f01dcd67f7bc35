//! Eight stores lead groups that a ninth store follows, and that store's disk hangs 90 % of the time. Its
//! received but unprocessed data must stay within its budget, with or without flow control, and each sender
//! must get a fair share.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

use super::super::cluster::Cluster;
use super::disk::Disk;
use super::load::{Figures, Load, Plan};
use super::proxied_cluster::ProxiedCluster;
use super::{LoadArguments, MIB, Verdict};

const SENDERS: usize = 8;
/// The store with the slow disk.
const SLOW: usize = SENDERS;
/// The duration of each disk hang: long enough for the senders to exceed the store's receive budget.
const HANG_DURATION: Duration = Duration::from_millis(4500);
const PAUSE_BETWEEN_HANGS: Duration = Duration::from_millis(500);
/// The interval at which the slow store's received but unprocessed bytes are sampled.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(50);
/// The maximum number of Raft groups in this test. Each has nine replicas, so more groups would overload a
/// single machine.
const GROUPS_MAX: u64 = 90;
/// The size of each value. Small values would not fill the slow store's budget for received data.
const VALUE_BYTES: usize = 64 << 10;
/// The store's receive budget in bytes: `TransportConfig::receive_bytes_max`.
const BUDGET_BYTES: f64 = 64.0 * MIB;

pub(crate) async fn run(arguments: &LoadArguments) -> anyhow::Result<bool> {
    let cluster = Cluster::prepare_of(&arguments.cluster, SENDERS + 1)?;
    let disk = Disk::under(&cluster, SLOW)?;
    let field =
        ProxiedCluster::start_prepared(cluster, &["--flow-control", "all"], arguments.groups.min(GROUPS_MAX))
            .await?;
    let leaders = field.settled().await?;
    let keyspaces = field.led_by(&leaders, &(0..SENDERS).collect::<Vec<_>>())?;
    let addresses = field.cluster.stores[..SENDERS].iter().map(|store| store.client.clone()).collect();
    let plan = Plan { addresses, keyspaces, value_bytes: VALUE_BYTES, ..arguments.plan() };
    println!("store {} follows {} groups of others, which are written to", SLOW + 1, plan.keyspaces.len());
    let mut load = Load::start(&plan).await?;
    let _ = load.watch(Duration::from_secs(arguments.warm_up)).await;
    let mut verdict = Verdict::default();
    for mode in ["all", "off"] {
        field.set_flow_control(mode).await?;
        let phase = phase(&field, &disk, &mut load, Duration::from_secs(arguments.seconds)).await?;
        println!("flow control {mode}: {}", phase.figures);
        let of: Vec<_> =
            phase.shares.iter().map(|(store, entries)| format!("{store:016x} {entries}")).collect();
        println!("entries that the slow store has applied, by the leader they came from: {}", of.join(", "));
        verdict.at_most(
            &format!("flow control {mode}: received and not processed, MiB"),
            phase.most_waiting as f64 / MIB,
            // The slow store may exceed its budget for received data by one message.
            (BUDGET_BYTES + VALUE_BYTES as f64) / MIB,
        );
        let least = phase.shares.values().copied().min().unwrap_or(0) as f64;
        let mean = phase.shares.values().sum::<u64>() as f64 / SENDERS as f64;
        verdict.at_least(&format!("flow control {mode}: smallest share / fair share"), least / mean, 0.5);
    }
    load.end().await;
    drop(field);
    drop(disk);
    Ok(verdict.holds())
}

/// The measurements of a period in which the slow store's disk hung repeatedly.
struct Phase {
    figures: Figures,
    /// The peak of the bytes that the slow store had received but not processed.
    most_waiting: u64,
    /// The number of entries that the slow store applied, keyed by the store that leads their group.
    shares: BTreeMap<u64, u64>,
}

async fn phase(
    field: &ProxiedCluster,
    disk: &Disk,
    load: &mut Load,
    length: Duration,
) -> anyhow::Result<Phase> {
    let applied = async || -> anyhow::Result<BTreeMap<u64, (Option<u64>, u64)>> {
        let groups = field.status(SLOW).await?.groups;
        Ok(groups.into_iter().map(|g| (g.group_id, (g.leader, g.applied.unwrap_or(0)))).collect())
    };
    let (before, start) = (applied().await?, Instant::now());
    let _ = load.take();
    let mut most_waiting = 0;
    while start.elapsed() < length {
        disk.freeze()?;
        let until = Instant::now() + HANG_DURATION;
        while Instant::now() < until {
            let waiting = field.memory_by_purpose(SLOW).await?.get("peer_received_waiting_bytes").copied();
            most_waiting = most_waiting.max(waiting.unwrap_or(u64::MAX));
            tokio::time::sleep(SAMPLE_INTERVAL).await;
        }
        disk.thaw()?;
        tokio::time::sleep(PAUSE_BETWEEN_HANGS).await;
    }
    let figures = load.take();
    let mut shares = BTreeMap::new();
    for (group, (leader, now)) in applied().await? {
        let then = before.get(&group).map_or(0, |(_, then)| *then);
        if let Some(leader) = leader.filter(|leader| *leader != field.id(SLOW)) {
            *shares.entry(leader).or_default() += now.saturating_sub(then);
        }
    }
    Ok(Phase { figures, most_waiting, shares })
}
