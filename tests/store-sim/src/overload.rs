//! Overloads three stores through their gateways. The bandwidth of their logs gives them a capacity, which the run measures first.
//!
//! - A quiet tenant is served at a fraction of a busy tenant's latency.
//! - Two busy tenants use most of the capacity, and the one with a quarter of the other's clients keeps a fair part of it.
//! - The stores count as busy under the overload, and no longer after it.
//! - A compaction finishes under overload, and a store that was down catches up under load.
//! - After a burst, a stall of all disks or a crash, the stores work off the backlog, although all clients time out and retry.

mod load;

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use pontoon_node::GroupId;
use pontoon_node::flow_control::background;
use pontoon_node_sim::machines::{Exit, Machines as _};
use pontoon_registry::GroupKind;
use pontoon_registry::meta_command::{Change, CreateGroup};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use self::load::{Load, Sample};
use crate::cluster::Cluster;
use crate::liveness::RECOVERY_TIMEOUT;
use crate::operator::{Operator, REPLICAS};

/// About 1,150 puts a second.
const LOG_BYTES_PER_MS: u64 = 600;
const GREEDY_CLIENTS: usize = 720;
const MODEST_CLIENTS: usize = GREEDY_CLIENTS / 4;
const QUIET_PUTS_PER_SECOND: u64 = 10;
const WARM_UP: Duration = Duration::from_secs(2);
const MEASURED_SECONDS: u64 = 2;
/// When the stores' windows change, the waiting clients move to another store, which adds up to [`GREEDY_CLIENTS`] puts to one
/// tenant's count. The shares are measured over many times as many puts.
const SHARES_SECONDS: u64 = 6;
/// An overload leaves a backlog of about this many seconds of the capacity, which is several timeouts.
const BACKLOG_SECONDS: u64 = 2;
/// The steady load takes half of the capacity, so a perfect store needs twice [`BACKLOG_SECONDS`].
const RECOVERY_MAX: Duration = Duration::from_secs(8 * BACKLOG_SECONDS);
const LOAD_SAMPLES: u32 = 40;
const LOAD_SIGNAL: &str = "the load signal follows the load";

pub(crate) async fn check(cluster: &Arc<Cluster>, operator: &Operator) -> anyhow::Result<()> {
    let mut loads = Vec::new();
    for (name, timeout_seconds) in [("greedy", 10), ("modest", 10), ("quiet", 10), ("steady", 1)] {
        let create = CreateGroup {
            name: name.to_owned(),
            kind: GroupKind::Kv as i32,
            replicas: 0,
            wished: REPLICAS as u32,
        };
        let load = Load::new(
            cluster,
            name,
            GroupId(operator.change(Change::CreateGroup(create)).await.group),
            Duration::from_secs(timeout_seconds),
        );
        timeout(RECOVERY_TIMEOUT, Arc::clone(&load).put()).await.context("the gateway serves no put")?;
        loads.push(load);
    }
    let [greedy, modest, quiet, steady] = &loads[..] else { unreachable!("there are four names") };
    cluster.stores().into_iter().for_each(|store| cluster.drive(store).limit_log(Some(LOG_BYTES_PER_MS)));

    let clients = greedy.closed_loop(MODEST_CLIENTS / 3);
    let [alone] = measure([greedy], WARM_UP / 4, MEASURED_SECONDS).await;
    let capacity = alone.total() / MEASURED_SECONDS;
    ensure!(capacity > 0, "a busy tenant is not served");
    drop(clients);
    check_shares(cluster, capacity, [greedy, modest, quiet]).await;
    check_recovery(cluster, capacity, steady, quiet).await;
    let is_over = holds_within(RECOVERY_MAX, || busy_stores(cluster) == 0).await;
    require(
        cluster,
        LOAD_SIGNAL,
        is_over,
        format!("{} stores are busy without clients", busy_stores(cluster)),
    );
    Ok(())
}

fn busy_stores(cluster: &Cluster) -> usize {
    let loads =
        cluster.serving().into_iter().map(|(_, services)| services.store.node.log().background().load());
    loads.filter(|load| *load == background::Load::Busy).count()
}

/// Samples the load signal during a warm-up and [`MEASURED_SECONDS`]. Returns the number of busy stores in each sample.
async fn sample_busy_stores(cluster: &Cluster) -> Vec<usize> {
    let mut busy = Vec::new();
    for _ in 0..LOAD_SAMPLES {
        sleep((WARM_UP + Duration::from_secs(MEASURED_SECONDS)) / LOAD_SAMPLES).await;
        busy.push(busy_stores(cluster));
    }
    busy
}

async fn measure<const N: usize>(loads: [&Arc<Load>; N], warm_up: Duration, seconds: u64) -> [Sample; N] {
    sleep(warm_up).await;
    loads.iter().for_each(|load| drop(load.take_sample()));
    sleep(Duration::from_secs(seconds)).await;
    loads.map(|load| load.take_sample())
}

/// Returns whether each of two busy tenants got at least a third of their puts.
///
/// Each store divides its own window, and the stores' windows differ. Clients that call the stores in turn pile up at the store with
/// the smallest one, so the shares there are those of the cluster. That no longer holds if this store rejects the greedy tenant's
/// excess for lack of request slots, because the retries then use the other stores. The bound then applies to that store alone.
fn is_fair(cluster: &Cluster, greedy: &Sample, modest: &Sample) -> bool {
    let has_a_third = |(a, b): (u64, u64)| a + b > 0 && 3 * a.min(b) >= a + b;
    let puts = |sample: &Sample, store| sample.puts.get(&store).copied().unwrap_or(0);
    let by_store = cluster.stores().into_iter().map(|store| (puts(greedy, store), puts(modest, store)));
    has_a_third((greedy.total(), modest.total()))
        || (greedy.failures > 0 && by_store.min_by_key(|(a, b)| a + b).is_some_and(has_a_third))
}

fn require(cluster: &Cluster, property: &'static str, holds: bool, detail: String) {
    cluster.world().event(property, format_args!("{detail}"));
    if !holds {
        cluster.world().violate(property, detail);
    }
}

async fn check_shares(cluster: &Cluster, capacity: u64, loads @ [greedy, modest, quiet]: [&Arc<Load>; 3]) {
    let _clients = (
        greedy.closed_loop(GREEDY_CLIENTS),
        modest.closed_loop(MODEST_CLIENTS),
        quiet.open_loop(QUIET_PUTS_PER_SECOND),
    );
    let ([of_greedy, of_modest, of_quiet], busy) =
        tokio::join!(measure(loads, WARM_UP, SHARES_SECONDS), sample_busy_stores(cluster));
    let p90 = of_quiet.p90();
    // Little's law gives the latency behind all requests of the busy tenants.
    let in_fifo = Duration::from_secs((GREEDY_CLIENTS + MODEST_CLIENTS) as u64) / capacity as u32;
    require(
        cluster,
        "a quiet tenant is served",
        p90 < in_fifo / 2,
        format!("p90 {p90:?}, and {in_fifo:?} in a FIFO queue"),
    );
    let rate = (of_greedy.total() + of_modest.total()) / SHARES_SECONDS;
    require(
        cluster,
        "a busy tenant keeps its share",
        is_fair(cluster, &of_greedy, &of_modest) && 10 * rate >= 7 * capacity,
        format!(
            "{rate} of {capacity} puts/s; puts by store {:?} and {:?}; {} failed attempts of the greedy tenant",
            of_greedy.puts, of_modest.puts, of_greedy.failures
        ),
    );
    // The clients can pile up at one store, which briefly empties the queue of another. The store where they wait is always busy.
    let all_busy = busy.iter().filter(|stores| **stores == cluster.stores().len()).count();
    require(
        cluster,
        LOAD_SIGNAL,
        !busy.contains(&0) && 10 * all_busy >= 9 * busy.len(),
        format!("the busy stores in each sample under overload: {busy:?}"),
    );
    require(
        cluster,
        "background work finishes",
        modest.compact(RECOVERY_MAX).await,
        "a compaction".to_owned(),
    );
}

#[derive(Clone, Copy, Debug)]
enum Trigger {
    Burst,
    Stall,
    /// A burst while a store is down.
    Crash,
}

async fn check_recovery(cluster: &Cluster, capacity: u64, steady: &Arc<Load>, quiet: &Arc<Load>) {
    let world = cluster.world();
    let neighbour = world.chance(500).then(|| quiet.open_loop(QUIET_PUTS_PER_SECOND));
    let _steady = steady.open_loop(capacity / 2);
    sleep(WARM_UP).await;
    let trigger = world.pick([Trigger::Burst, Trigger::Stall, Trigger::Crash]).expect("there are triggers");
    let outage = Duration::from_secs(2 * BACKLOG_SECONDS);
    let burst = || (0..capacity * BACKLOG_SECONDS).map(|_| Arc::clone(steady).put()).collect::<JoinSet<_>>();
    let _burst = match trigger {
        Trigger::Burst => burst(),
        Trigger::Stall => {
            cluster.stores().into_iter().for_each(|store| cluster.drive(store).stall(outage));
            sleep(outage).await;
            JoinSet::new()
        }
        Trigger::Crash => {
            let (store, burst) = (world.pick(cluster.stores()).expect("there are stores"), burst());
            cluster.end(store, Exit::Process);
            sleep(outage).await;
            cluster.start(store);
            burst
        }
    };
    let (ended, small) = (Instant::now(), capacity / 10);
    let has_recovered = holds_within(RECOVERY_MAX, || steady.backlog() as u64 <= small).await;
    let (backlog, is_alone) = (steady.backlog(), neighbour.is_none());
    let detail = format!("{backlog} puts wait {:?} after a {trigger:?}; alone: {is_alone}", ended.elapsed());
    require(cluster, "an overload ends by itself", has_recovered, detail);

    let have_caught_up = || {
        let applied =
            |store| Some(cluster.process(store)?.services()?.store.node.progress(steady.group)?.1.0);
        let applied: Vec<_> = cluster.stores().into_iter().map(|store| applied(store).unwrap_or(0)).collect();
        applied.iter().all(|own| applied.iter().all(|other| own.abs_diff(*other) <= small))
    };
    let have_caught_up = holds_within(RECOVERY_MAX, have_caught_up).await;
    require(
        cluster,
        "background work finishes",
        have_caught_up,
        format!("the catch-up, after {:?}", ended.elapsed()),
    );
}

async fn holds_within(limit: Duration, holds: impl Fn() -> bool) -> bool {
    let poll = async {
        loop {
            sleep(Duration::from_millis(250)).await;
            if holds() {
                break;
            }
        }
    };
    timeout(limit, poll).await.is_ok()
}
