//! A rolling restart: each store is stopped gracefully as soon as the previous one is ready. No request may fail. A client
//! whose store is down fails over to the next one, as etcd's clients do.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::bail;

use super::args::RollingArguments;
use super::cluster::Cluster;
use super::faults::FaultLog;
use super::keyspaces::make_all;
use super::load::percentile;
use super::metrics::is_ready;
use super::run::phase;
use super::workload::{Load, Plan};

/// The time under load before the first restart.
const WARM_UP: Duration = Duration::from_secs(5);
/// The time limit for a store to become ready.
const READY_MAX: Duration = Duration::from_secs(60);

/// Runs the test. Returns whether no request failed and all checks passed.
pub(crate) async fn run(arguments: &RollingArguments) -> anyhow::Result<bool> {
    let stores = usize::from(arguments.stores);
    let mut cluster = Cluster::prepare_of(&arguments.cluster, stores)?;
    if cluster.is_pontoon() {
        for (index, store) in cluster.stores.iter_mut().enumerate() {
            store.flags.push(format!("--zone=zone-{}", index % 3));
        }
    }
    cluster.launch().await?;
    let created = arguments.keyspaces - 1;
    if created > 0 {
        // Wait until the stores have reported their zones, or the new replicas would have to move.
        tokio::time::sleep(Duration::from_secs(2)).await;
        make_all(&cluster.stores[0].client_address(), created).await?;
    }
    let origin = Instant::now();
    let plan = Arc::new(Plan {
        addresses: cluster.clients(),
        keyspaces: [None].into_iter().chain((0..created).map(|number| Some(format!("w{number}")))).collect(),
        clients: arguments.clients.max(1),
        keys: 40,
        value_size: 64,
        timeout: Duration::from_secs(10),
        pace: Some(Duration::from_secs_f64(
            f64::from(arguments.clients.max(1)) / f64::from(arguments.rate.max(1)),
        )),
        origin,
        seed: arguments.seed,
    });
    let load = Load::start(&plan, 0);
    let mut log = FaultLog::default();
    tokio::time::sleep(WARM_UP).await;
    let first_stop = plan.now();
    for index in (0..arguments.rounds).flat_map(|_| 0..stores) {
        log.note(origin, &format!("{} is restarted", cluster.stores[index].name));
        let began = Instant::now();
        cluster.terminate(index).await?;
        let ended = began.elapsed();
        cluster.spawn(index)?;
        ready(&mut cluster, index).await?;
        println!(
            "{:6.1} s  {} ended in {:.2} s and was ready {:.2} s later",
            origin.elapsed().as_secs_f64(),
            cluster.stores[index].name,
            ended.as_secs_f64(),
            (began.elapsed() - ended).as_secs_f64()
        );
    }
    let last_ready = plan.now();
    tokio::time::sleep(Duration::from_secs(2)).await;
    let mut records = Vec::new();
    let results = load.finish().await?;
    let failed = results.unknown + results.refused + results.lost_reads;
    let (answered, longest) = (results.acknowledged, results.longest_wait);
    let mut latencies: Vec<_> = (results.records.iter().map(|record| &record.operation))
        .filter(|operation| (first_stop..last_ready).contains(&operation.call))
        .filter_map(|operation| {
            Some(Duration::from_nanos(operation.completion.as_ref()?.at - operation.call))
        })
        .collect();
    latencies.sort_unstable();
    let [p50, p99] = [50, 99].map(|percent| percentile(&latencies, percent));
    let held = phase(&mut cluster, &plan, results, log, &mut records, "a rolling restart").await?;
    println!(
        "\n| restarts | keyspaces | duration | failed requests | p50 | p99 | longest wait |\n|{}",
        "--:|".repeat(7)
    );
    println!(
        "| {} | {} | {:.1?} | {failed} of {} | {p50:.1?} | {p99:.1?} | {longest:.0?} |\n",
        arguments.rounds as usize * stores,
        arguments.keyspaces,
        Duration::from_nanos(last_ready - first_stop),
        answered + failed,
    );
    let passed = held && failed == 0;
    println!("{}", if passed { "PASSED" } else { "FAILED" });
    if !passed {
        cluster.keep();
        println!("data directories and logs: {}", cluster.dir().display());
    }
    Ok(passed)
}

async fn ready(cluster: &mut Cluster, index: usize) -> anyhow::Result<()> {
    let until = Instant::now() + READY_MAX;
    while !is_ready(&cluster.stores[index].client_address()).await {
        if Instant::now() > until || cluster.deaths().iter().any(|(dead, _)| *dead == index) {
            cluster.keep();
            bail!("{} is not ready; {}", cluster.stores[index].name, cluster.tail(index));
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    Ok(())
}
