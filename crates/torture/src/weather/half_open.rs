//! Half-open links, which fail without an error. Three faults hit, one after another, the store that leads the most groups
//! at the time: its outgoing messages are lost, its incoming messages are lost, and its peers stop reading.

use std::time::Duration;

use tokio::time::Instant;

use super::super::cluster::STORES;
use super::load::{Figures, Load, Plan};
use super::proxied_cluster::{Leaders, ProxiedCluster};
use super::{LoadArguments, MIB, Verdict};

/// The time limit for detecting a dead link, in seconds: an election timeout plus one second until the link
/// is probed, the same again until the probe times out, and half a second of polling.
const DETECTION_SECONDS_MAX: f64 = 4.5;
/// The interval at which the stores are polled for dropped peer connections.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The bound on a write's wait while other stores take over the faulty store's leaderships, in seconds.
const FAILOVER_SECONDS_MAX: f64 = 5.0;
/// The default limit of queued and in-flight bytes on one connection to a peer.
const LANE_BYTES_MAX: f64 = (8 << 20) as f64;

#[derive(Clone, Copy)]
enum LinkFault {
    Dumb,
    Deaf,
    /// The peers stop reading. Unlike with lost messages, the sender sees its socket buffers fill.
    Unread,
}

impl LinkFault {
    fn set(self, field: &ProxiedCluster, store: usize, ill: bool) {
        for other in (0..STORES).filter(|other| *other != store) {
            match self {
                Self::Dumb => field.set_lost(store, other, ill),
                Self::Deaf => field.set_lost(other, store, ill),
                Self::Unread => field.set_unread(store, other, ill),
            }
        }
    }
}

pub(crate) async fn run(arguments: &LoadArguments) -> anyhow::Result<bool> {
    let field =
        ProxiedCluster::start(&arguments.cluster, &["--flow-control", "all"], arguments.groups).await?;
    let leaders = field.settled().await?;
    let mut verdict = Verdict::default();
    let length = Duration::from_secs(arguments.seconds);
    let keyspaces = field.led_by(&leaders, &(0..STORES).collect::<Vec<_>>())?;
    let mut plan = Plan { addresses: field.cluster.clients(), keyspaces, ..arguments.plan() };
    plan.rate = Some(arguments.offered(&plan).await?);
    for (what, ill) in [
        ("outgoing messages lost", LinkFault::Dumb),
        ("incoming messages lost", LinkFault::Deaf),
        ("peers stop reading", LinkFault::Unread),
    ] {
        let at_first = field.settled().await?;
        let led = |store: &usize| field.led_by(&at_first, &[*store]).map_or(0, |led| led.len());
        let store = (0..STORES).max_by_key(led).unwrap_or(0);
        // Connect the clients only to the healthy stores. Clients of the faulty store would measure its
        // outage, and not the effect on the rest of the cluster.
        let others: Vec<_> = (0..STORES).filter(|other| *other != store).collect();
        plan.addresses = others.iter().map(|other| field.cluster.stores[*other].client.clone()).collect();
        let mut load = Load::start(&plan).await?;
        let _ = load.watch(Duration::from_secs(arguments.warm_up)).await;
        let before = load.watch(length).await;
        println!("before: {before}");
        let seen = watch(&field, &mut load, length, ill, store).await?;
        let after = field.leaders_at(others[0]).await?;
        let again = field.elections_until(&after, &at_first, &twice(&at_first, &after)).await?;
        ill.set(&field, store, false);
        let led = led(&store);
        println!("{what} (it led {led} of {} groups): {}", plan.keyspaces.len(), seen.figures);
        if let Some(found) = seen.found {
            println!("its links were found dead after {:.2} s", found.as_secs_f64());
        }
        let found = seen.found.map_or(f64::INFINITY, |found| found.as_secs_f64());
        verdict.at_most(
            &format!("{what}: seconds until a link was found dead"),
            found,
            DETECTION_SECONDS_MAX,
        );
        let worst = seen.figures.quantile(1.0).as_secs_f64();
        verdict.at_most(&format!("{what}: the longest wait of a write, s"), worst, FAILOVER_SECONDS_MAX);
        verdict.at_most(&format!("{what}: groups with more than one election"), again as f64, 0.0);
        verdict.at_most(
            &format!("{what}: queued on one connection, MiB"),
            seen.held as f64 / MIB,
            LANE_BYTES_MAX / MIB,
        );
        let healed = load.watch(length).await;
        println!("healed: {healed}");
        verdict.at_least(
            &format!("{what}: throughput healed / before"),
            healed.per_second() / before.per_second(),
            0.95,
        );
        load.end().await;
    }
    Ok(verdict.holds())
}

/// The keyspaces whose term advanced by more than one.
fn twice(before: &Leaders, after: &Leaders) -> Vec<String> {
    let twice = |(name, (_, term)): &(&String, &(Option<u64>, u64))| {
        after.get(*name).is_some_and(|(_, now)| *now > *term + 1)
    };
    before.iter().filter(twice).map(|(name, _)| name.clone()).collect()
}

struct Seen {
    figures: Figures,
    /// The time from the start of the fault until any store first dropped a peer connection.
    found: Option<Duration>,
    /// The peak of queued and in-flight bytes on any connection to a peer.
    held: u64,
}

async fn watch(
    field: &ProxiedCluster,
    load: &mut Load,
    length: Duration,
    ill: LinkFault,
    store: usize,
) -> anyhow::Result<Seen> {
    let mut losses = Vec::new();
    for store in 0..STORES {
        losses.push(lost(field, store).await?.0);
    }
    let (mut found, mut held) = (None, 0);
    let _ = load.take();
    let start = Instant::now();
    ill.set(field, store, true);
    while start.elapsed() < length {
        for (store, before) in losses.iter().enumerate() {
            let (lost, holds) = lost(field, store).await?;
            held = held.max(holds);
            if lost > *before && found.is_none() {
                found = Some(start.elapsed());
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(Seen { figures: load.take(), found, held })
}

/// Returns the number of peer connections that a store has lost, and the most bytes that one of its
/// connections has queued or in flight.
async fn lost(field: &ProxiedCluster, store: usize) -> anyhow::Result<(u64, u64)> {
    let connections = field.status(store).await?.connections;
    let held = connections.iter().map(|link| link.queued_bytes + link.in_flight_bytes).max();
    Ok((connections.iter().map(|link| link.disconnections).sum(), held.unwrap_or(0)))
}
