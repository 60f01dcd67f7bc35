//! The seeded schedule of kills, stops and resource exhaustion.

use std::time::{Duration, Instant};

use anyhow::Context as _;

use super::args::Fault;
use super::cluster::{Cluster, STORES};
use super::random::SplitMix64;
use super::scarce::ResourceFaults;

/// The faults that were injected.
#[derive(Debug, Default)]
pub(crate) struct FaultLog {
    pub(crate) kills: u32,
    pub(crate) stops: u32,
    /// The number of resource exhaustion faults.
    pub(crate) losses: u32,
    /// One line per event, printed in the summary of a failed run. Times are in seconds since the start of
    /// the clients' history.
    pub(crate) lines: Vec<String>,
    /// Stores that exited without being killed.
    pub(crate) deaths: Vec<String>,
}

impl FaultLog {
    pub(crate) fn note(&mut self, origin: Instant, what: &str) {
        self.lines.push(format!("{:9.3} s  {what}", origin.elapsed().as_secs_f64()));
    }
}

/// Injects a fault into a random store at intervals of `every`, until `length` has passed.
pub(crate) async fn inject(
    cluster: &mut Cluster,
    mut scarcity: Option<&mut ResourceFaults>,
    faults: &[Fault],
    every: Duration,
    length: Duration,
    random: &mut SplitMix64,
    origin: Instant,
) -> anyhow::Result<FaultLog> {
    let mut log = FaultLog::default();
    let faults: Vec<Fault> = faults.iter().copied().filter(|&fault| fault != Fault::None).collect();
    let start = Instant::now();
    let mut due = every;
    while !faults.is_empty() && due < length {
        // Make all random choices for this fault up front, independently of timing, so that the seed alone
        // determines the schedule.
        let index = random.below(STORES);
        let fault = faults[random.below(faults.len())];
        let kill_pause = random.millis(700, 1_300);
        let stop_pause = random.millis(1_000, 2_000).min(every.mul_f64(0.95));
        tokio::time::sleep_until((start + due).into()).await;
        for (dead, status) in cluster.deaths() {
            let text = format!(
                "{} exited unexpectedly: {status}; {}",
                cluster.stores[dead].name,
                cluster.tail(dead)
            );
            log.note(origin, &text);
            log.deaths.push(text);
            cluster.spawn(dead)?;
        }
        let name = cluster.stores[index].name.clone();
        match fault {
            Fault::Kill => {
                log.note(origin, &format!("kill -9 {name}"));
                log.kills += 1;
                cluster.kill(index).await?;
                tokio::time::sleep(kill_pause).await;
                log.note(origin, &format!("start {name}"));
                cluster.spawn(index)?;
            }
            Fault::Stop => {
                log.note(origin, &format!("SIGSTOP {name}"));
                log.stops += 1;
                cluster.stop(index)?;
                tokio::time::sleep(stop_pause).await;
                log.note(origin, &format!("SIGCONT {name}"));
                cluster.resume(index)?;
            }
            Fault::None => {}
            loss => {
                let scarcity =
                    scarcity.as_deref_mut().context("the stores are not prepared for resource exhaustion")?;
                // The fault gets a clone of the random generator, so that its own choices do not shift the
                // schedule.
                let what = scarcity.begin(cluster, index, loss, random.clone()).await?;
                log.note(origin, &what);
                log.losses += 1;
                tokio::time::sleep(stop_pause).await;
                scarcity.end(cluster).await?;
                log.note(origin, "over");
            }
        }
        due += every;
    }
    tokio::time::sleep_until((start + length).into()).await;
    Ok(log)
}
