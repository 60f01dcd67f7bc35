//! The rounds of the power cut test, and their checks.

use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use anyhow::Context as _;

use super::disk::{Cut, Rules};
use super::mount::{Mount, fuse_unavailable};
use crate::args::{ClusterArguments, PowerArguments};
use crate::cluster::{Cluster, STORES};
use crate::faults::FaultLog;
use crate::random::SplitMix64;
use crate::run::phase;
use crate::workload::{Load, Plan};

/// The parameters of one round of the power cut test.
#[derive(Clone, Copy, Debug)]
struct Round {
    rules: Rules,
    cut: Cut,
    /// Whether all stores lose power, or only one.
    all: bool,
    seed: u64,
}

/// Runs all requested rounds of the power cut test, and returns whether all passed.
pub(crate) async fn run(arguments: &PowerArguments) -> anyhow::Result<bool> {
    if let Some(why) = fuse_unavailable() {
        pontoon_testing::skip(&format!("a FUSE mount ({why})"));
        return Ok(true);
    }
    let seed = match arguments.seed {
        Some(seed) => seed,
        None => SystemTime::now().duration_since(SystemTime::UNIX_EPOCH)?.as_secs(),
    };
    let mut failed = Vec::new();
    let mut played = 0;
    for tried in 0..arguments.tries {
        for (rules, cut) in
            arguments.rules.iter().flat_map(|rules| arguments.cuts.iter().map(move |cut| (rules, cut)))
        {
            for all in [false, true].into_iter().filter(|all| arguments.who.is_meant(*all)) {
                let round = Round { rules: *rules, cut: *cut, all, seed: seed + u64::from(tried) };
                played += 1;
                println!("\n==== {round:?}");
                let held = play(arguments, round).await;
                if !matches!(held, Ok(true)) {
                    if let Err(error) = &held {
                        println!("ABORTED: {error:#}");
                    }
                    failed.push(round);
                }
            }
        }
    }
    println!("\n{played} rounds, {} failed", failed.len());
    for round in &failed {
        println!("  {round:?}");
    }
    println!(
        "{}; to repeat these rounds: --seed {seed}",
        if failed.is_empty() { "PASSED" } else { "FAILED" }
    );
    Ok(failed.is_empty())
}

async fn play(arguments: &PowerArguments, round: Round) -> anyhow::Result<bool> {
    let of_cluster = ClusterArguments { dir: None, ..arguments.cluster.clone() };
    let mut cluster = Cluster::prepare(&of_cluster)?;
    let mut disks = Vec::new();
    for store in 0..STORES {
        let disk = cluster.dir().join(format!("disk-{}", cluster.stores[store].name));
        std::fs::create_dir(&disk)?;
        disks.push(Mount::new(&disk, round.rules).with_context(|| format!("mounting {}", disk.display()))?);
        // Use a subdirectory of the mount point, so that the test also covers the store's creation of its
        // data directory.
        cluster.stores[store].data_dir = disk.join("data");
    }
    let outcome = cuts(arguments, round, &mut cluster, &disks).await;
    if !matches!(outcome, Ok(true)) {
        cluster.keep();
        for store in 0..STORES {
            // The simulated disks are in memory and vanish with this process, so copy the stores' data out
            // for inspection.
            let from = cluster.data_dir(store);
            let to = cluster.dir().join(format!("{}.data", cluster.stores[store].name));
            // Best effort: files that cannot be read are skipped.
            let _ = tokio::process::Command::new("cp").arg("-r").args([from, to]).status().await;
        }
        println!("data directories and logs: {}", cluster.dir().display());
    }
    // The processes must exit before their disks are unmounted.
    let running: Vec<usize> = (0..STORES).filter(|store| cluster.pid(*store).is_some()).collect();
    cluster.kill_all(&running).await?;
    drop(disks);
    outcome
}

async fn cuts(
    arguments: &PowerArguments,
    round: Round,
    cluster: &mut Cluster,
    disks: &[Mount],
) -> anyhow::Result<bool> {
    cluster.launch().await?;
    let mut random = SplitMix64::new(round.seed, u64::MAX);
    let origin = Instant::now();
    let plan = Arc::new(Plan {
        addresses: cluster.clients(),
        keyspaces: vec![None],
        clients: arguments.clients,
        keys: 40,
        value_size: arguments.value_size,
        timeout: Duration::from_secs(3),
        pace: None,
        origin,
        seed: round.seed,
    });
    let mut records = Vec::new();
    for number in 0..arguments.cuts_per_round {
        let load = Load::start(&plan, number);
        let mut log = FaultLog::default();
        tokio::time::sleep(Duration::from_millis(arguments.load_ms) + random.millis(0, 1_000)).await;
        let one = [random.below(STORES)];
        let victims: &[usize] = if round.all { &[0, 1, 2] } else { &one };
        for store in victims {
            disks[*store].freeze();
        }
        log.note(origin, &format!("the power of {victims:?} is cut"));
        for store in victims {
            // Kill the process before failing its disk requests, so that it never sees the I/O errors that
            // unblock it.
            cluster.signal_kill(*store)?;
            disks[*store].fail();
        }
        cluster.kill_all(victims).await?;
        log.kills += u32::try_from(victims.len())?;
        for store in victims {
            let taken = disks[*store].cut(round.cut, &mut random);
            println!(
                "  {}: {} changes were not synced, {} of them directory entries; {} survived",
                cluster.stores[*store].name, taken.waiting, taken.names, taken.survived
            );
        }
        tokio::time::sleep(random.millis(0, 500)).await;
        for store in victims {
            cluster.spawn(*store)?;
        }
        cluster.wait_serving().await?;
        tokio::time::sleep(Duration::from_millis(arguments.load_ms / 2)).await;
        let title = format!("cut {} of {}", number + 1, arguments.cuts_per_round);
        if !phase(cluster, &plan, load.finish().await?, log, &mut records, &title).await? {
            return Ok(false);
        }
    }
    Ok(true)
}
