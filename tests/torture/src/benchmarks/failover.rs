//! Measures write unavailability after the leader is killed.
//!
//! Probes alternate between the two survivors on a fixed schedule, whether or not earlier ones have completed. A closed
//! loop would omit the very period that is to be measured.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::Context as _;

use crate::args::FailoverArguments;
use crate::client::Connection;
use crate::cluster::{Cluster, STORES};
use crate::leader::leader;
use crate::random::SplitMix64;

/// A failover attempt fails if no write succeeds within this time.
const GAP_MAX: Duration = Duration::from_secs(30);

/// Kills the leader repeatedly, and returns whether writes always resumed within two election timeouts.
pub(crate) async fn run(arguments: &FailoverArguments) -> anyhow::Result<bool> {
    let mut cluster = Cluster::start(&arguments.cluster).await?;
    let limit = cluster.election_timeout() * 2;
    println!(
        "{}: {} tries, election timeout {:?}, one probe every {} ms",
        cluster.software(),
        arguments.tries,
        cluster.election_timeout(),
        arguments.probe_every_ms
    );
    println!(" try  killed  first write by a survivor  writes by both");
    let every = Duration::from_millis(arguments.probe_every_ms.max(1));
    let mut random = SplitMix64::new(u64::from(std::process::id()), 0);
    let (mut firsts, mut boths) = (Vec::new(), Vec::new());
    for number in 1..=arguments.tries {
        cluster.all_up().await?;
        // Wait a random time, so that the kills hit different points of the heartbeat interval.
        tokio::time::sleep(cluster.election_timeout() + random.millis(0, 500)).await;
        let leader = leader(&cluster).await?;
        let name = cluster.stores[leader].name.clone();
        let (first, both) = attempt(&mut cluster, leader, every).await?;
        println!("{number:>4}  {name:>6}  {:>22.0} ms  {:>11.0} ms", millis(first), millis(both));
        firsts.push(first);
        boths.push(both);
    }
    for (what, gaps) in [("first write by a survivor", &mut firsts), ("writes by both survivors", &mut boths)]
    {
        gaps.sort_unstable();
        let middle = gaps.get(gaps.len() / 2).copied().unwrap_or_default();
        let longest = gaps.last().copied().unwrap_or_default();
        println!("{what}: median {:.0} ms, max {:.0} ms", millis(middle), millis(longest));
    }
    let late = boths.iter().filter(|&&gap| gap > limit).count();
    println!("{} of {} within two election timeouts ({limit:?})", boths.len() - late, boths.len());
    if late > 0 {
        cluster.keep();
        println!("data directories and logs: {}", cluster.dir().display());
    }
    Ok(late == 0)
}

fn millis(duration: Duration) -> f64 {
    duration.as_secs_f64() * 1e3
}

/// Kills the leader while probing. Returns the times until the first survivor, and until both, acknowledged a write.
async fn attempt(
    cluster: &mut Cluster,
    leader: usize,
    every: Duration,
) -> anyhow::Result<(Duration, Duration)> {
    let mut survivors = Vec::new();
    for index in (0..STORES).filter(|&index| index != leader) {
        let connection =
            Connection::open(&cluster.stores[index].client_address(), Duration::from_secs(2)).await;
        survivors.push(connection.map_err(|error| anyhow::anyhow!("{}", error.text()))?);
    }
    let origin = Instant::now();
    let killed = Arc::new(AtomicBool::new(false));
    // The time in microseconds at which each survivor first acknowledged a write sent after the kill; `u64::MAX` until
    // then.
    let acknowledged: Arc<Vec<AtomicU64>> =
        Arc::new(survivors.iter().map(|_| AtomicU64::new(u64::MAX)).collect());
    let probes = {
        let (killed, acknowledged) = (Arc::clone(&killed), Arc::clone(&acknowledged));
        tokio::spawn(async move {
            let mut timer = tokio::time::interval(every);
            let mut in_flight = tokio::task::JoinSet::new();
            for number in 0..u64::MAX {
                timer.tick().await;
                while in_flight.try_join_next().is_some() {}
                let after_kill = killed.load(Ordering::SeqCst);
                let which = usize::try_from(number % 2).expect("0 or 1");
                let mut connection = survivors[which].clone();
                let acknowledged = Arc::clone(&acknowledged);
                in_flight.spawn(async move {
                    let key = format!("probe/{which}").into_bytes();
                    let value = number.to_string().into_bytes();
                    match connection.put(None, key, value).await {
                        Ok(_) if after_kill => {
                            let at = u64::try_from(origin.elapsed().as_micros()).unwrap_or(u64::MAX - 1);
                            acknowledged[which].fetch_min(at, Ordering::SeqCst);
                        }
                        Ok(_) | Err(_) => {}
                    }
                });
            }
        })
    };
    tokio::time::sleep(Duration::from_millis(300)).await;
    let kill_at = origin.elapsed();
    let kill = cluster.kill(leader).await;
    killed.store(true, Ordering::SeqCst);
    let until = Instant::now() + GAP_MAX;
    let read = |index: usize| acknowledged[index].load(Ordering::SeqCst);
    while Instant::now() < until && (read(0) == u64::MAX || read(1) == u64::MAX) {
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
    probes.abort();
    kill?;
    let gap = |index: usize| {
        let at = Some(read(index)).filter(|&at| at != u64::MAX)?;
        Some(Duration::from_micros(at).saturating_sub(kill_at))
    };
    let context = || format!("no write was served within {GAP_MAX:?} after the leader was killed");
    let (one, two) = (gap(0).with_context(context), gap(1).with_context(context));
    if one.is_err() || two.is_err() {
        cluster.keep();
        eprintln!("logs: {}", cluster.dir().display());
    }
    let (one, two) = (one?, two?);
    Ok((one.min(two), one.max(two)))
}
