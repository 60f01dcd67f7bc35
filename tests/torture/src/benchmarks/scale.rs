//! Measures the cost of thousands of keyspaces, and prints a table with a column for each count. Each count gets three new
//! stores. Run it on an idle machine.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context as _, bail};
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::args::ScaleArguments;
use crate::client::Connection;
use crate::cluster::{Cluster, STORES};
use crate::keyspaces::make_all;
use crate::metrics::is_ready;

/// The number of concurrent requests while the test writes once to every keyspace.
const CONCURRENT_WRITES: usize = 64;
/// Clients that saturate one keyspace.
const SATURATING_CLIENTS: usize = 64;
/// The number of rounds that measure the quiet keyspace's p99 while another keyspace is saturated. The median
/// is reported, because a single disk stall can determine one round's p99.
const SATURATION_ROUNDS: usize = 5;
/// The interval between writes to the quiet keyspace.
const QUIET_EVERY: Duration = Duration::from_millis(20);
/// The pause before a write is retried.
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// The timeout after which a request is retried.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// The shortest wait before idle CPU use is measured.
const IDLE_WAIT_MIN: Duration = Duration::from_secs(10);
/// The longest wait before idle CPU use is measured, if the stores stay busy.
const IDLE_WAIT_MAX: Duration = Duration::from_secs(120);
/// The sampling interval of CPU use.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);

/// The rows of the result table. Each has one value for every keyspace count that was tested.
#[derive(Debug, Default)]
struct Table {
    rows: Vec<(&'static str, Vec<String>)>,
}

impl Table {
    fn set(&mut self, row: &'static str, figure: String) {
        println!("  {row}: {figure}");
        match self.rows.iter_mut().find(|(name, _)| *name == row) {
            Some((_, figures)) => figures.push(figure),
            None => self.rows.push((row, vec![figure])),
        }
    }

    fn print(&self, keyspaces: &[u64]) {
        let heads: Vec<String> = keyspaces.iter().map(u64::to_string).collect();
        println!("\n| | {} |\n|---|{}", heads.join(" | "), "---|".repeat(heads.len()));
        for (row, figures) in &self.rows {
            println!("| {row} | {} |", figures.join(" | "));
        }
    }
}

pub(crate) async fn run(arguments: &ScaleArguments) -> anyhow::Result<bool> {
    let mut table = Table::default();
    for (n, keyspaces) in arguments.keyspaces.iter().enumerate() {
        println!("{keyspaces} keyspaces");
        let done = measure(arguments, *keyspaces, &mut table).await;
        if let Err(error) = done {
            // Print the results so far before failing.
            table.print(&arguments.keyspaces[..=n]);
            return Err(error.context(format!("with {keyspaces} keyspaces")));
        }
    }
    table.print(&arguments.keyspaces);
    Ok(true)
}

async fn measure(arguments: &ScaleArguments, keyspaces: u64, table: &mut Table) -> anyhow::Result<()> {
    let patience = Duration::from_secs(arguments.patience);
    let mut cluster = Cluster::start(&arguments.cluster).await?;
    let clients = cluster.clients();

    let start = Instant::now();
    // Creating a keyspace that already exists succeeds, so the request can be retried.
    while let Err(error) = make_all(&clients[0], keyspaces).await {
        if start.elapsed() > patience {
            return Err(error.context(format!("the keyspaces were not created within {patience:?}")));
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
    table.set(
        "keyspaces created per second",
        format!("{:.0}", keyspaces as f64 / start.elapsed().as_secs_f64()),
    );
    write_all(&clients, keyspaces, patience).await?;
    let idle = idle(&cluster, &[0, 1, 2]).await?;
    table.set("memory of a store, MiB", format!("{:.0}", memory(&cluster)?));
    table.set("idle, all stores up, % of a core", format!("{idle:.2}"));

    let length = Duration::from_secs(arguments.seconds);
    let mut rounds = Vec::new();
    for _ in 0..SATURATION_ROUNDS {
        let alone = quiet_p99(&clients[1], length).await?;
        let flood = flood(&clients[0]);
        // Warm up first: a store's fair queue limits a busy tenant only once it has seen requests of a second
        // tenant.
        quiet_p99(&clients[1], length / 4).await?;
        let beside = quiet_p99(&clients[1], length).await?;
        drop(flood);
        tokio::time::sleep(length / 4).await;
        let (alone, beside) = (alone.as_secs_f64() * 1e3, beside.as_secs_f64() * 1e3);
        println!("    a round: {alone:.1} ms alone, {beside:.1} ms under load");
        rounds.push((beside / alone.max(1e-3), alone, beside));
    }
    rounds.sort_by(|a, b| a.0.total_cmp(&b.0));
    let (ratio, alone, beside) = rounds[SATURATION_ROUNDS / 2];
    table.set(
        "p99 of a quiet keyspace alone / with 64 clients in another one",
        format!("{alone:.1} / {beside:.1} ms: {ratio:.1} times"),
    );

    cluster.kill(STORES - 1).await?;
    let [first, longest, all] = write_all(&clients[..STORES - 1], keyspaces, patience).await?;
    table.set(
        "one store killed: first write / longest wait / one to every keyspace",
        seconds(&[first, longest, all]),
    );
    let idle_without = self::idle(&cluster, &[0, 1]).await?;
    table.set("idle, one store down, % of a core", format!("{idle_without:.2}"));
    cluster.spawn(STORES - 1)?;
    let back = all_ready(&clients, patience).await?;
    table.set("that store restarted: ready", seconds(&[back]));
    let _ = self::idle(&cluster, &[0, 1, 2]).await?;

    cluster.kill_all(&[0, 1, 2]).await?;
    let start = Instant::now();
    (0..STORES).try_for_each(|store| cluster.spawn(store))?;
    let (ready, written) =
        tokio::join!(all_ready(&clients, patience), write_all(&clients, keyspaces, patience));
    let [first, _, all] = written?;
    table.set(
        "all killed and started: ready / first write / one to every keyspace",
        seconds(&[ready?, first, all]),
    );

    cluster.kill_all(&[0, 1, 2]).await?;
    (0..STORES).try_for_each(|store| cluster.spawn(store))?;
    all_ready(&clients, patience).await?;
    let _ = self::idle(&cluster, &[0, 1, 2]).await?;
    table.set("memory of a store that was only started, MiB", format!("{:.0}", memory(&cluster)?));
    println!(
        "  {keyspaces} keyspaces took {:.0} s since the last start of all",
        start.elapsed().as_secs_f64()
    );
    Ok(())
}

fn seconds(times: &[Duration]) -> String {
    let times: Vec<String> = times.iter().map(|time| format!("{:.1}", time.as_secs_f64())).collect();
    format!("{} s", times.join(" / "))
}

/// Writes once to each keyspace. Returns the time of the first success, the latency of the slowest write, and the total
/// time.
async fn write_all(
    addresses: &[String],
    keyspaces: u64,
    patience: Duration,
) -> anyhow::Result<[Duration; 3]> {
    let (start, next) = (Instant::now(), Arc::new(AtomicU64::new(0)));
    let first = Arc::new(AtomicU64::new(u64::MAX));
    let mut tasks = JoinSet::new();
    for worker in 0..CONCURRENT_WRITES {
        let (next, first, addresses) = (Arc::clone(&next), Arc::clone(&first), addresses.to_vec());
        tasks.spawn(async move {
            let (mut turn, mut connection) = (worker, None);
            let mut longest = Duration::ZERO;
            loop {
                let n = next.fetch_add(1, Ordering::Relaxed);
                if n >= keyspaces {
                    return longest;
                }
                let asked = Instant::now();
                while !put(&mut connection, &addresses[turn % addresses.len()], n).await {
                    // Retry at another store.
                    (turn, connection) = (turn + 1, None);
                    tokio::time::sleep(RETRY_DELAY).await;
                }
                longest = longest.max(asked.elapsed());
                let took = u64::try_from(start.elapsed().as_micros()).unwrap_or(u64::MAX);
                first.fetch_min(took, Ordering::Relaxed);
            }
        });
    }
    let Ok(waits) = tokio::time::timeout(patience, tasks.join_all()).await else {
        bail!("not every keyspace took a write within {patience:?}");
    };
    let longest = waits.into_iter().max().unwrap_or_default();
    Ok([Duration::from_micros(first.load(Ordering::Relaxed)), longest, start.elapsed()])
}

async fn put(connection: &mut Option<Connection>, address: &str, keyspace: u64) -> bool {
    if connection.is_none() {
        *connection = Connection::open(address, REQUEST_TIMEOUT).await.ok();
    }
    let Some(open) = connection else { return false };
    open.put(Some(&format!("w{keyspace}")), b"scale".to_vec(), b"x".to_vec()).await.is_ok()
}

/// Waits until every store is ready, and returns the time that took.
async fn all_ready(addresses: &[String], patience: Duration) -> anyhow::Result<Duration> {
    let start = Instant::now();
    for address in addresses {
        while !is_ready(address).await {
            if start.elapsed() > patience {
                bail!("{address} is not ready after {patience:?}");
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
    Ok(start.elapsed())
}

/// The p99 of periodic writes to a quiet keyspace.
async fn quiet_p99(address: &str, length: Duration) -> anyhow::Result<Duration> {
    let failed = |error: crate::client::CallError| anyhow::anyhow!("the quiet keyspace: {}", error.text());
    let connection = Connection::open(address, REQUEST_TIMEOUT).await.map_err(failed)?;
    let (start, mut timer) = (Instant::now(), tokio::time::interval(QUIET_EVERY));
    let mut writes = JoinSet::new();
    while start.elapsed() < length {
        // Open loop: send on schedule, whether or not the previous write has completed.
        let due = timer.tick().await;
        let mut connection = connection.clone();
        writes.spawn(async move {
            // A failed write counts with its time until the failure.
            let _ = connection.put(Some("w1"), b"quiet".to_vec(), b"x".to_vec()).await;
            due.elapsed()
        });
    }
    let mut latencies = Vec::new();
    while let Some(written) = writes.join_next().await {
        latencies.push(written?);
    }
    latencies.sort_unstable();
    latencies.get(latencies.len() * 99 / 100).copied().context("no writes to the quiet keyspace")
}

/// Starts closed-loop clients that saturate one keyspace. Dropping the returned set stops them.
fn flood(address: &str) -> JoinSet<()> {
    let mut clients = JoinSet::new();
    let number = Arc::new(AtomicUsize::new(0));
    for _ in 0..SATURATING_CLIENTS {
        let (address, number) = (address.to_owned(), Arc::clone(&number));
        clients.spawn(async move {
            let mut connection = None;
            loop {
                let Some(open) = &mut connection else {
                    connection = Connection::open(&address, REQUEST_TIMEOUT).await.ok();
                    tokio::time::sleep(RETRY_DELAY * u32::from(connection.is_none())).await;
                    continue;
                };
                let key = format!("f/{}", number.fetch_add(1, Ordering::Relaxed) % 1000).into_bytes();
                if open.put(Some("w0"), key, vec![b'x'; 256]).await.is_err() {
                    tokio::time::sleep(RETRY_DELAY).await;
                }
            }
        });
    }
    clients
}

/// Waits until the stores are idle, and returns the busiest one's CPU use, in per cent of a core.
async fn idle(cluster: &Cluster, stores: &[usize]) -> anyhow::Result<f64> {
    tokio::time::sleep(IDLE_WAIT_MIN).await;
    let (start, mut before) = (Instant::now(), f64::MAX);
    loop {
        let earlier = stores.iter().map(|store| ran(cluster, *store)).collect::<anyhow::Result<Vec<_>>>()?;
        let look = Instant::now();
        tokio::time::sleep(SAMPLE_INTERVAL).await;
        let length = look.elapsed().as_nanos() as f64;
        let mut most = 0.0_f64;
        for (store, earlier) in stores.iter().zip(&earlier) {
            let now = ran(cluster, *store)?;
            // Threads that have exited in the meantime are not counted.
            let ran: u64 = now
                .iter()
                .map(|(thread, ran)| ran - earlier.get(thread).copied().unwrap_or(0).min(*ran))
                .sum();
            most = most.max(ran as f64 / length * 100.0);
        }
        if most > before * 0.8 || start.elapsed() > IDLE_WAIT_MAX {
            return Ok(most.min(before));
        }
        before = most;
    }
}

/// The CPU time of each thread of a store, in nanoseconds.
fn ran(cluster: &Cluster, store: usize) -> anyhow::Result<HashMap<String, u64>> {
    let pid = cluster.pid(store).context("the store has a process")?;
    let mut threads = HashMap::new();
    for thread in std::fs::read_dir(format!("/proc/{pid}/task"))? {
        let thread = thread?;
        let Ok(times) = std::fs::read_to_string(thread.path().join("schedstat")) else { continue };
        let ran = times.split_whitespace().next().and_then(|ran| ran.parse().ok());
        threads
            .insert(thread.file_name().to_string_lossy().into_owned(), ran.context("a time in schedstat")?);
    }
    Ok(threads)
}

/// Returns the highest anonymous memory use (`RssAnon`) among the stores, in MiB.
fn memory(cluster: &Cluster) -> anyhow::Result<f64> {
    let mut most = 0.0_f64;
    for store in 0..STORES {
        let pid = cluster.pid(store).context("every store has a process")?;
        let status = std::fs::read_to_string(format!("/proc/{pid}/status"))?;
        let line = status.lines().find_map(|line| line.strip_prefix("RssAnon:"));
        let kib = line.and_then(|line| line.split_whitespace().next()?.parse::<f64>().ok());
        most = most.max(kib.context("RssAnon in /proc")? / 1024.0);
    }
    Ok(most)
}
