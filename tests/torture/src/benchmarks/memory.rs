//! Measures the memory of every store while a follower is stopped and while it catches up. The load runs throughout.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use tokio::task::JoinSet;

use crate::args::MemoryArguments;
use crate::client::Connection;
use crate::cluster::{Cluster, STORES};
use crate::leader::leader;

const SAMPLE_INTERVAL: Duration = Duration::from_millis(100);
const PRINT_INTERVAL: Duration = Duration::from_secs(5);
/// The baseline phase lasts as long as the later phase with the stopped follower, but at most this long.
const BASELINE_MAX: Duration = Duration::from_secs(30);
/// Sampling continues for this long after the catch-up, while the follower flushes and deletes its old state.
const SETTLE: Duration = Duration::from_secs(10);
/// The follower has caught up when it has the revision that the leader had this long ago.
const LAG_MAX: Duration = Duration::from_millis(500);

/// The benchmark's targets: the most that a store's memory may grow over its baseline peak, and the lowest
/// throughput during the catch-up relative to the baseline.
const GROWTH_MIB_MAX: f64 = 64.0;
const THROUGHPUT_RATIO_MIN: f64 = 0.8;

/// The measurements of one phase of the benchmark, such as the baseline or the catch-up.
struct Phase {
    /// The highest RssAnon of each store.
    peak_mib: [f64; STORES],
    puts_per_second: f64,
}

/// Runs the benchmark and prints its figures. Returns whether the follower caught up and, for Pontoon, the targets were met.
pub(crate) async fn run(arguments: &MemoryArguments) -> anyhow::Result<bool> {
    let mut cluster = Cluster::start(&arguments.cluster).await?;
    tokio::time::sleep(cluster.election_timeout()).await;
    let leader = leader(&cluster).await?;
    let stopped = (leader + 1) % STORES;
    println!(
        "{}: {} clients, values of {} bytes on {} keys; {} leads, {} is stopped for {} s",
        cluster.software(),
        arguments.clients,
        arguments.value_size,
        arguments.keys,
        cluster.stores[leader].name,
        cluster.stores[stopped].name,
        arguments.seconds
    );
    println!("MiB: VmRSS (RssAnon of it)");
    let role = |index: usize| match index {
        _ if index == leader => "leader",
        _ if index == stopped => "stopped",
        _ => "follower",
    };
    let names: Vec<_> =
        (0..STORES).map(|index| format!("{} {}", cluster.stores[index].name, role(index))).collect();
    println!(
        "{:>22}{}{:>14}",
        "",
        names.iter().map(|name| format!("{name:>18}")).collect::<String>(),
        "puts/s"
    );
    line(&cluster, "before the load", None)?;

    let puts = Arc::new(AtomicU64::new(0));
    let load = load(&cluster, arguments, stopped, &puts);
    let length = Duration::from_secs(arguments.seconds);
    measure(&cluster, "warm-up", &puts, |time| time.as_secs() >= arguments.warm_up).await?;
    let baseline = measure(&cluster, "baseline", &puts, |time| time >= length.min(BASELINE_MAX)).await?;
    cluster.stop(stopped)?;
    let outage = measure(&cluster, "stopped", &puts, |time| time >= length).await?;
    cluster.resume(stopped)?;

    let (start, limit) = (Instant::now(), Duration::from_secs(arguments.catch_up_seconds));
    let probe =
        tokio::spawn(until_caught_up([leader, stopped].map(|index| cluster.stores[index].client_address())));
    let catch_up =
        measure(&cluster, "catching up", &puts, |time| probe.is_finished() || time >= limit).await?;
    let (caught_up, took) = (probe.is_finished(), start.elapsed());
    probe.abort();
    let settled = measure(&cluster, "afterwards", &puts, |time| time >= SETTLE).await?;
    drop(load);

    if caught_up {
        println!("caught up {:.1} s after SIGCONT", took.as_secs_f64());
    } else {
        println!("NOT caught up within {limit:?}");
        cluster.keep();
        println!("data directories and logs: {}", cluster.dir().display());
    }
    let mut is_met = true;
    let mut verdict = |holds: bool| {
        is_met &= holds;
        if holds { "met" } else { "MISSED" }
    };
    for (index, name) in names.iter().enumerate() {
        let [before, during_stop] = [&baseline, &outage].map(|phase| phase.peak_mib[index]);
        let afterwards = catch_up.peak_mib[index].max(settled.peak_mib[index]);
        let growth = during_stop.max(afterwards) - before;
        println!(
            "{name}: peak RssAnon {before:.0} MiB at baseline, {during_stop:.0} during the stop, {afterwards:.0} after it; \
             growth {growth:.0} MiB (at most {GROWTH_MIB_MAX}: {})",
            verdict(growth <= GROWTH_MIB_MAX)
        );
    }
    let ratio = catch_up.puts_per_second / baseline.puts_per_second;
    println!(
        "puts/s: {:.0} at baseline, {:.0} during the stop, {:.0} during the catch-up; ratio {ratio:.2} (at least {THROUGHPUT_RATIO_MIN}: {})",
        baseline.puts_per_second,
        outage.puts_per_second,
        catch_up.puts_per_second,
        verdict(ratio >= THROUGHPUT_RATIO_MIN)
    );
    Ok(caught_up && (is_met || arguments.cluster.etcd.is_some()))
}

async fn revision(address: &str) -> Option<i64> {
    Connection::open(address, Duration::from_secs(5)).await.ok()?.revision(None).await.ok()
}

/// Returns when the follower lags by at most [`LAG_MAX`].
async fn until_caught_up([leader, follower]: [String; 2]) {
    loop {
        let goal = revision(&leader).await;
        tokio::time::sleep(LAG_MAX).await;
        if goal.is_some() && revision(&follower).await >= goal {
            return;
        }
    }
}

/// Samples the memory of all stores until `is_over` returns true for the elapsed time, and prints a line
/// every [`PRINT_INTERVAL`].
async fn measure(
    cluster: &Cluster,
    name: &str,
    puts: &AtomicU64,
    is_over: impl Fn(Duration) -> bool,
) -> anyhow::Result<Phase> {
    let now = || (Instant::now(), puts.load(Ordering::Relaxed));
    let rate_since = |(time, count): (Instant, u64)| (now().1 - count) as f64 / time.elapsed().as_secs_f64();
    let (start, mut printed, mut peak_mib) = (now(), now(), [0.0_f64; STORES]);
    loop {
        tokio::time::sleep(SAMPLE_INTERVAL).await;
        for (index, peak) in peak_mib.iter_mut().enumerate() {
            *peak = peak.max(mib(cluster, index, "RssAnon:")?);
        }
        let elapsed = start.0.elapsed();
        let ends = is_over(elapsed);
        if ends || printed.0.elapsed() >= PRINT_INTERVAL {
            line(cluster, &format!("{:.0} s {name}", elapsed.as_secs_f64()), Some(rate_since(printed)))?;
            printed = now();
        }
        if ends {
            return Ok(Phase { peak_mib, puts_per_second: rate_since(start) });
        }
    }
}

/// A line of a store's `/proc/PID/status`, in MiB.
fn mib(cluster: &Cluster, index: usize, name: &str) -> anyhow::Result<f64> {
    let pid = cluster.pid(index).context("every store has a process")?;
    let status = std::fs::read_to_string(format!("/proc/{pid}/status"))
        .with_context(|| format!("{} exited unexpectedly", cluster.stores[index].name))?;
    let line = status.lines().find_map(|line| line.strip_prefix(name));
    let kib = line.and_then(|line| line.split_whitespace().next()?.parse::<f64>().ok());
    Ok(kib.unwrap_or(0.0) / 1024.0)
}

fn line(cluster: &Cluster, label: &str, rate: Option<f64>) -> anyhow::Result<()> {
    let mut text = format!("{label:>22}");
    for index in 0..STORES {
        let (all, anonymous) = (mib(cluster, index, "VmRSS:")?, mib(cluster, index, "RssAnon:")?);
        text.push_str(&format!("{:>18}", format!("{all:.0} ({anonymous:.0})")));
    }
    if let Some(rate) = rate {
        text.push_str(&format!("{rate:>14.0}"));
    }
    println!("{text}");
    Ok(())
}

/// Starts the clients of the stores that stay up, and periodic compaction. Dropping the returned set ends
/// them.
fn load(
    cluster: &Cluster,
    arguments: &MemoryArguments,
    stopped: usize,
    done: &Arc<AtomicU64>,
) -> JoinSet<()> {
    let up: Vec<String> = (0..STORES)
        .filter(|&index| index != stopped)
        .map(|index| cluster.stores[index].client_address())
        .collect();
    let mut tasks = JoinSet::new();
    for client in 0..arguments.clients {
        let address = up[client as usize % up.len()].clone();
        let done = Arc::clone(done);
        let (keys, clients) = (arguments.keys.max(1), arguments.clients.max(1));
        let value = vec![b'x'; arguments.value_size];
        let mut ticks = arguments.rate.map(|rate| {
            let each = Duration::from_secs_f64(f64::from(clients) / rate.max(0.001));
            tokio::time::interval(each)
        });
        tasks.spawn(async move {
            let mut connection = None;
            let mut number = client;
            let failed = AtomicBool::new(false);
            loop {
                let Some(open) = &mut connection else {
                    connection = Connection::open(&address, Duration::from_secs(5)).await.ok();
                    tokio::time::sleep(Duration::from_millis(u64::from(connection.is_none()) * 50)).await;
                    continue;
                };
                if let Some(ticks) = &mut ticks {
                    ticks.tick().await;
                }
                number = number.wrapping_add(clients);
                let key = format!("m/{:06}", number % keys).into_bytes();
                match open.put(None, key, value.clone()).await {
                    Ok(_) => {
                        done.fetch_add(1, Ordering::Relaxed);
                    }
                    Err(error) => {
                        if !failed.swap(true, Ordering::Relaxed) && client == 0 {
                            println!("  a client's first error: {}", error.text());
                        }
                        tokio::time::sleep(Duration::from_millis(20)).await;
                    }
                }
            }
        });
    }
    if arguments.compact_every > 0 {
        let every = Duration::from_secs(arguments.compact_every);
        let address = up[0].clone();
        tasks.spawn(async move {
            loop {
                tokio::time::sleep(every).await;
                let Ok(mut connection) = Connection::open(&address, Duration::from_secs(5)).await else {
                    continue;
                };
                if let Ok(revision) = connection.revision(None).await {
                    let _ = connection.compact(None, revision).await;
                }
            }
        });
    }
    tasks
}
