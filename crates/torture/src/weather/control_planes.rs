//! The hosting workload: many tenants that behave like idle Kubernetes control planes, and one busy tenant.
//!
//! Pontoon serves them as keyspaces of one cluster. With `--etcd`, every tenant gets its own cluster of three members. An idle
//! control plane renews four leases a second by compare-and-put, holds 60 watches, lists 100 objects every 10 s, and compacts every
//! five minutes.

mod client;
mod hosting;
mod probe;

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::Context as _;
use clap::Args;
use pontoon_proto::etcdserverpb::compare::{CompareTarget, TargetUnion};
use pontoon_proto::etcdserverpb::request_op::Request as Op;
use pontoon_proto::etcdserverpb::response_op::Response as OpResponse;
use pontoon_proto::etcdserverpb::watch_request::RequestUnion;
use pontoon_proto::etcdserverpb::{
    CompactionRequest, CompactionResponse, Compare, RangeRequest, RangeResponse, RequestOp, TxnRequest,
    TxnResponse, WatchCreateRequest, WatchRequest, WatchResponse,
};
use prost::Message;
use tokio::task::JoinSet;
use tokio::time::{Instant, Interval, interval_at};

use super::super::args::ClusterArguments;
use super::super::cluster::Cluster;
use super::flood::{Flood, Kind, put};
use super::load::Figures;
use super::{MIB, Verdict};
use client::{Client, Responses};
use hosting::{Hosting, keyspace};

const LEASES: u32 = 4;
const LEASE_BYTES: usize = 500;
const RENEW_EVERY: Duration = Duration::from_secs(1);
const WATCHES: usize = 60;
const OBJECTS: usize = 100;
const OBJECT_BYTES: usize = 1024;
const LIST_EVERY: Duration = Duration::from_secs(10);
const COMPACT_EVERY: Duration = Duration::from_secs(300);
/// The multiples of this number have evenly spread fractional parts.
const GOLDEN_RATIO: f64 = 1.618_033_988_749_895;
/// A request without a response for this long has failed.
const TIMEOUT: Duration = Duration::from_secs(10);
/// The pause before each measurement.
const SETTLE: Duration = Duration::from_secs(3);
/// The further pause after each control plane was set up, in which the stores move its objects from the log to the state.
const SETTLE_PER_PLANE: Duration = Duration::from_millis(10);
/// The bound on the p99 of the renewals without the busy tenant.
const P99_MS_MAX: f64 = 50.0;
/// Control planes that are set up concurrently.
const SET_UP_AT_ONCE: usize = 32;
/// The unit of the CPU times in `/proc/PID/stat` on Linux.
const TICKS_PER_SECOND: f64 = 100.0;

/// The arguments of the control plane benchmark.
#[derive(Debug, Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    cluster: ClusterArguments,
    /// Numbers of idle control planes, a row for each [default: 500; with --etcd 10, since each takes three processes]
    #[arg(long, value_delimiter = ',', value_parser = clap::value_parser!(u32).range(1..))]
    planes: Vec<u32>,
    /// Length of each of the three measurements: the control planes alone, with the busy tenant, and that tenant alone.
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u64).range(1..))]
    seconds: u64,
    /// Also print the latencies of each window of this many seconds, which shows periodic work and stalls.
    #[arg(long, value_name = "SECONDS", value_parser = clap::value_parser!(u64).range(1..))]
    window: Option<u64>,
    /// Skip the measurements with the busy tenant. Use it for long runs, in which that tenant would fill its keyspace.
    #[arg(long, conflicts_with_all = ["flood", "clients"])]
    no_flood: bool,
    /// The busy tenant's load.
    #[arg(long, value_enum, default_value = "small-puts")]
    flood: Kind,
    /// The busy tenant's clients [default: 64; 8 for lists and watches]
    #[arg(long)]
    clients: Option<usize>,
    /// Use plaintext, no logins and no backup, instead of the production profile.
    #[arg(long)]
    open: bool,
    /// The tenants only renew their leases: four writes a second, no watches and no lists.
    #[arg(long)]
    only_renewals: bool,
}

const TXN: &str = "/etcdserverpb.KV/Txn";
const RANGE: &str = "/etcdserverpb.KV/Range";
const COMPACT: &str = "/etcdserverpb.KV/Compact";
const WATCH: &str = "/etcdserverpb.Watch/Watch";

/// The state that all control planes share with the benchmark.
#[derive(Default)]
struct Shared {
    /// The latencies of the renewals and the failures of all requests, since the last measurement began.
    figures: Mutex<Figures>,
    /// Whether the control planes skip their requests, so that the busy tenant runs alone.
    is_paused: AtomicBool,
}

impl Shared {
    fn figures(&self) -> MutexGuard<'_, Figures> {
        self.figures.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits for the next tick of `timer` outside a pause, and returns the time at which it was due.
    async fn tick(&self, timer: &mut Interval) -> Instant {
        loop {
            let due = timer.tick().await;
            if !self.is_paused.load(Ordering::Relaxed) {
                return due;
            }
        }
    }

    /// Returns the figures of the renewals in the next `length`, and those of the floor in `dir`. Prints them after each `window`.
    async fn sample(
        &self,
        dir: &Path,
        length: Duration,
        window: Option<Duration>,
    ) -> anyhow::Result<(Figures, Figures)> {
        let file = tempfile::tempfile_in(dir).context("creating a file to measure the floor")?;
        let (mut renewals, mut floors, mut done) = (Vec::new(), Vec::new(), Duration::ZERO);
        *self.figures() = Figures::default();
        while done < length {
            let (began, part) = (Instant::now(), window.unwrap_or(length).min(length.saturating_sub(done)));
            let cpu_before = client_cpu_seconds()?;
            let floor = probe::measure(&file, part).await.context("measuring the floor")?;
            let (seconds, figures) = (began.elapsed().as_secs_f64(), std::mem::take(&mut *self.figures()));
            let figures = Figures::of(vec![Figures { seconds, ..figures }]);
            done += part;
            if window.is_some() {
                let (at, floor) = (done.as_secs(), p99_ms(&floor));
                let clients = 100.0 * (client_cpu_seconds()? - cpu_before) / seconds;
                println!("{at:>5} s: floor p99 {floor:.1} ms; clients {clients:.0} % of a core; {figures}");
            }
            renewals.push(figures);
            floors.push(floor);
        }
        Ok((Figures::of(renewals), Figures::of(floors)))
    }

    /// Pauses the control planes, and returns the rate of the busy tenant over `length`.
    async fn rate_alone(&self, flood: &mut Flood, length: Duration) -> f64 {
        self.is_paused.store(true, Ordering::Relaxed);
        tokio::time::sleep(SETTLE).await;
        flood.take();
        tokio::time::sleep(length).await;
        self.is_paused.store(false, Ordering::Relaxed);
        flood.take().0
    }
}

/// The client that simulates one Kubernetes control plane.
#[derive(Clone)]
struct Plane {
    client: Client,
    /// This control plane's offset within the period of each recurring request, from 0 to 1, so that the
    /// control planes do not act in step.
    phase: f64,
    /// The same for compactions. They follow a list, so with `phase` a thirtieth of the control planes would compact within a
    /// third of a second.
    compaction_phase: f64,
    shared: Arc<Shared>,
}

fn op(request: Op) -> RequestOp {
    RequestOp { request: Some(request) }
}

/// Returns a request that lists the keys of the simulated Kubernetes resource type number `n`.
fn resource(n: usize) -> RangeRequest {
    let (key, end) = (format!("/registry/{n}/"), format!("/registry/{n}0"));
    RangeRequest { key: key.into(), range_end: end.into(), ..RangeRequest::default() }
}

impl Plane {
    /// Writes the control plane's Kubernetes objects and creates its watches. Each resource type has a
    /// numbered key prefix: 0 for the leases, and 1 for the objects.
    async fn set_up(&self) -> anyhow::Result<Responses> {
        let objects = (0..OBJECTS).map(|n| op(Op::RequestPut(put(format!("/registry/1/{n}"), OBJECT_BYTES))));
        let txn = TxnRequest { success: objects.collect(), ..TxnRequest::default() };
        self.client.call::<TxnResponse>(TXN, &txn).await?;
        let creates = (0..WATCHES).map(resource).map(|RangeRequest { key, range_end, .. }| {
            let create =
                WatchCreateRequest { key, range_end, prev_kv: true, ..WatchCreateRequest::default() };
            WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }
        });
        let mut events = self.client.open(WATCH, &creates.collect::<Vec<_>>()).await?;
        for _ in 0..WATCHES {
            let created: WatchResponse = events.next().await?.context("the watch stream ended")?;
            anyhow::ensure!(!created.canceled, "a watch was rejected: {}", created.cancel_reason);
        }
        Ok(events)
    }

    fn fail(&self, why: String) {
        let mut figures = self.shared.figures();
        figures.failed += 1;
        *figures.reasons.entry(why).or_default() += 1;
    }

    /// Runs one request, and records its failure.
    async fn checked<T: Message + Default>(&self, path: &'static str, request: &impl Message) -> Option<T> {
        match tokio::time::timeout(TIMEOUT, self.client.call(path, request)).await {
            Ok(Ok(response)) => return Some(response),
            Ok(Err(status)) => self.fail(format!("{:?}: {}", status.code(), status.message())),
            Err(_) => self.fail(format!("no response within {TIMEOUT:?}")),
        }
        None
    }

    /// Renews one lease for ever. Latency counts from the time at which a renewal was due.
    async fn renew(self, lease: u32, start: Instant) {
        let offset = RENEW_EVERY.mul_f64((f64::from(lease) + self.phase) / f64::from(LEASES));
        let mut timer = interval_at(start + offset, RENEW_EVERY);
        let (key, mut revision) = (format!("/registry/0/{lease}"), 0);
        loop {
            let due = self.shared.tick(&mut timer).await;
            let unchanged = Compare {
                key: key.clone().into(),
                target: CompareTarget::Mod.into(),
                target_union: Some(TargetUnion::ModRevision(revision)),
                ..Compare::default()
            };
            let get = RangeRequest { key: key.clone().into(), ..RangeRequest::default() };
            let txn = TxnRequest {
                compare: vec![unchanged],
                success: vec![op(Op::RequestPut(put(key.clone(), LEASE_BYTES)))],
                failure: vec![op(Op::RequestRange(get))],
            };
            let Some(response) = self.checked::<TxnResponse>(TXN, &txn).await else { continue };
            // The comparison fails only if the previous response was lost.
            if let Some(OpResponse::ResponseRange(current)) =
                response.responses.first().and_then(|first| first.response.as_ref())
            {
                revision = current.kvs.first().map_or(0, |lease| lease.mod_revision);
                continue;
            }
            revision = response.header.map_or(0, |header| header.revision);
            self.shared.figures().latencies.push(due.elapsed());
        }
    }

    /// Periodically lists the control plane's objects and compacts its keyspace. Runs forever.
    async fn maintain(self, start: Instant) {
        let mut lists = interval_at(start + LIST_EVERY.mul_f64(self.phase), LIST_EVERY);
        let mut compact_at = start + COMPACT_EVERY.mul_f64(self.compaction_phase);
        loop {
            let due = self.shared.tick(&mut lists).await;
            let listed = self.checked::<RangeResponse>(RANGE, &resource(1)).await;
            if let Some(header) = listed.and_then(|listed| listed.header).filter(|_| due >= compact_at) {
                compact_at += COMPACT_EVERY;
                // Compact all but the latest few revisions, which the watches may not have seen yet.
                let revision = (header.revision - i64::from(4 * LEASES)).max(1);
                let compact = CompactionRequest { revision, physical: false };
                self.checked::<CompactionResponse>(COMPACT, &compact).await;
            }
        }
    }

    async fn watch(self, mut events: Responses) {
        while events.next::<WatchResponse>().await.is_ok_and(|response| response.is_some_and(|r| !r.canceled))
        {
        }
        self.fail("a watch ended".to_owned());
    }
}

/// The resources that all server processes have used.
#[derive(Clone, Copy, Default)]
struct Usage {
    cpu_seconds: f64,
    /// The CPU time of this process, which runs the clients.
    client_cpu_seconds: f64,
    /// The time for which the machine's cores were idle, and for which a hypervisor withheld them (steal time).
    idle_seconds: f64,
    stolen_seconds: f64,
    memory_bytes: f64,
    written_bytes: f64,
}

impl Usage {
    fn of(clusters: &[Cluster]) -> anyhow::Result<Self> {
        let client_cpu_seconds = client_cpu_seconds()?;
        let (idle_seconds, stolen_seconds) = unused_seconds(&std::fs::read_to_string("/proc/stat")?)?;
        let mut usage = Self { client_cpu_seconds, idle_seconds, stolen_seconds, ..Self::default() };
        for cluster in clusters {
            for store in 0..cluster.stores.len() {
                let pid = cluster.pid(store).context("a store has ended")?;
                let read = |file: &str| std::fs::read_to_string(format!("/proc/{pid}/{file}"));
                let field = |file: &str, name: &str| -> anyhow::Result<f64> {
                    let text = read(file)?;
                    let value =
                        text.lines().find_map(|line| line.strip_prefix(name)?.split_whitespace().next());
                    Ok(value.with_context(|| format!("no {name} in /proc/{pid}/{file}"))?.parse()?)
                };
                usage.cpu_seconds += cpu_seconds(&read("stat")?)?;
                usage.memory_bytes += field("status", "RssAnon:")? * 1024.0;
                usage.written_bytes += field("io", "write_bytes:")?;
            }
        }
        Ok(usage)
    }
}

/// Returns the CPU time of this process, which runs the clients. Their work is constant, so it shows the machine's speed.
fn client_cpu_seconds() -> anyhow::Result<f64> {
    cpu_seconds(&std::fs::read_to_string("/proc/self/stat")?)
}

/// Returns the CPU time of a process, given its `/proc/PID/stat`.
fn cpu_seconds(stat: &str) -> anyhow::Result<f64> {
    // utime and stime are the 12th and 13th fields after the command name.
    let times = stat.rsplit(')').next().unwrap_or_default().split_whitespace().skip(11).take(2);
    Ok(times.map(str::parse::<f64>).sum::<Result<f64, _>>()? / TICKS_PER_SECOND)
}

/// Returns the machine's idle time and steal time, given `/proc/stat`.
fn unused_seconds(stat: &str) -> anyhow::Result<(f64, f64)> {
    let ticks = stat.split_whitespace().skip(1).take(8).map(str::parse).collect::<Result<Vec<f64>, _>>()?;
    let [_user, _nice, _system, idle, iowait, _irq, _softirq, steal] = ticks[..] else {
        anyhow::bail!("/proc/stat has too few fields");
    };
    Ok(((idle + iowait) / TICKS_PER_SECOND, steal / TICKS_PER_SECOND))
}

/// Returns the disk space allocated below `path`. Files that vanish during the scan count as empty.
fn disk_bytes(path: &Path) -> u64 {
    use std::os::unix::fs::MetadataExt as _;
    let children = std::fs::read_dir(path).into_iter().flatten().flatten();
    let own = std::fs::symlink_metadata(path).map_or(0, |metadata| metadata.blocks() * 512);
    own + children.map(|child| disk_bytes(&child.path())).sum::<u64>()
}

impl Arguments {
    /// Connects the control planes `0..planes`, and starts their requests.
    async fn start(
        &self,
        hosting: &Hosting,
        planes: u32,
        shared: &Arc<Shared>,
    ) -> anyhow::Result<JoinSet<()>> {
        let (mut setting_up, mut ready) = (JoinSet::new(), Vec::new());
        for n in 0..planes {
            let addresses = hosting.addresses(n);
            let address = &addresses[n as usize % addresses.len()];
            let client = Client::connect(address, hosting.tls(n), &keyspace(n)).await?;
            let (phase, compaction_phase) =
                (f64::from(n) / f64::from(planes), (f64::from(n) * GOLDEN_RATIO).fract());
            let plane = Plane { client, phase, compaction_phase, shared: Arc::clone(shared) };
            let only_renewals = self.only_renewals;
            setting_up.spawn(async move {
                let events = if only_renewals { None } else { Some(plane.set_up().await?) };
                anyhow::Ok((plane, events))
            });
            if setting_up.len() >= SET_UP_AT_ONCE {
                ready.extend(setting_up.join_next().await.transpose()?);
            }
        }
        ready.extend(setting_up.join_all().await);
        // All phases count from one instant. Otherwise the time that the tasks take to start would shift the last phases
        // onto the first, and double the rate for a part of each period.
        let (mut tasks, start) = (JoinSet::new(), Instant::now());
        for set_up in ready {
            let (plane, events) = set_up.context("setting up a control plane")?;
            for lease in 0..LEASES {
                tasks.spawn(plane.clone().renew(lease, start));
            }
            if let Some(events) = events {
                tasks.spawn(plane.clone().maintain(start));
                tasks.spawn(plane.watch(events));
            }
        }
        Ok(tasks)
    }

    /// Measures with `planes` idle control planes. Returns the row for the result table, and the figures of
    /// the lease renewals without the busy tenant, with the failures of the whole run.
    async fn measure(&self, planes: u32) -> anyhow::Result<(String, Figures)> {
        let hosting = Hosting::start(&self.cluster, planes + 1, self.open).await?;
        let shared = Arc::default();
        let mut tasks = self.start(&hosting, planes, &shared).await?;
        let (dir, length) = (hosting.clusters[0].dir(), Duration::from_secs(self.seconds));
        let window = self.window.map(Duration::from_secs);

        tokio::time::sleep(SETTLE + SETTLE_PER_PLANE * planes).await;
        let before = Usage::of(&hosting.clusters)?;
        let (idle, floor) = shared.sample(dir, length, window).await?;
        let after = Usage::of(&hosting.clusters)?;
        let disk: u64 = hosting.clusters.iter().map(|cluster| disk_bytes(cluster.dir())).sum();
        println!("{planes} control planes, idle: {idle}\n    floor: {floor}");
        let each_us = |seconds: f64| 1e6 * seconds / idle.latencies.len() as f64;
        println!(
            "CPU time per renewal: {:.0} µs in the servers, {:.0} µs in the clients, {:.0} µs idle, {:.0} µs stolen",
            each_us(after.cpu_seconds - before.cpu_seconds),
            each_us(after.client_cpu_seconds - before.client_cpu_seconds),
            each_us(after.idle_seconds - before.idle_seconds),
            each_us(after.stolen_seconds - before.stolen_seconds),
        );

        let row = format!(
            "| {planes} | {:.0} % | {:.0} MiB | {:.0} MiB | {:.1} kB | {:.1} ms |",
            100.0 * (after.cpu_seconds - before.cpu_seconds) / idle.seconds,
            after.memory_bytes / MIB,
            disk as f64 / MIB,
            (after.written_bytes - before.written_bytes) / 1e3 / idle.latencies.len() as f64,
            p99_ms(&idle),
        );
        if self.no_flood {
            tasks.shutdown().await;
            hosting.stop().await?;
            return Ok((format!("{row} | | |"), idle));
        }

        let clients = self.clients.unwrap_or_else(|| self.flood.clients());
        let (addresses, tls) = (hosting.addresses(planes), hosting.tls(planes));
        let mut flood = Flood::start_as(self.flood, clients, &addresses, &keyspace(planes), tls).await?;
        // The busy tenant runs alone both before and after, because its rate changes as its data grows.
        let alone_before = shared.rate_alone(&mut flood, length / 2).await;
        tokio::time::sleep(SETTLE).await;
        flood.take();
        let (busy, floor) = shared.sample(dir, length, window).await?;
        let (rate, rejected) = flood.take();
        println!("{planes} control planes, with the busy tenant ({rejected} of its requests failed): {busy}");
        println!("    floor: {floor}");
        let alone_after = shared.rate_alone(&mut flood, length / 2).await;
        println!("the busy tenant alone: {alone_before:.0}/s before, {alone_after:.0}/s after");
        let rate_alone = f64::midpoint(alone_before, alone_after);
        tasks.shutdown().await;
        flood.end().await;
        hosting.stop().await?;

        let row =
            format!("{row} {:.1} ms | {rate:.0}/s | {:.0} % |", p99_ms(&busy), 100.0 * rate / rate_alone);
        Ok((row, Figures { failed: idle.failed + busy.failed, ..idle }))
    }
}

fn p99_ms(figures: &Figures) -> f64 {
    figures.quantile(0.99).as_secs_f64() * 1e3
}

/// Runs the benchmark, and returns whether all bounds hold.
///
/// # Errors
/// The servers could not be started or driven.
pub(crate) async fn run(arguments: &Arguments) -> anyhow::Result<bool> {
    let default = [if arguments.cluster.etcd.is_some() { 10 } else { 500 }];
    let counts = if arguments.planes.is_empty() { &default[..] } else { &arguments.planes[..] };
    let (mut rows, mut verdict, mut largest) = (Vec::new(), Verdict::default(), None);
    for &planes in counts {
        let (row, idle) =
            arguments.measure(planes).await.with_context(|| format!("with {planes} control planes"))?;
        verdict.at_most("p99 of the renewals, ms", p99_ms(&idle), P99_MS_MAX);
        verdict.at_most("failed requests of the control planes", idle.failed as f64, 0.0);
        if p99_ms(&idle) <= P99_MS_MAX && idle.failed == 0 {
            largest = largest.max(Some(planes));
        }
        rows.push(row);
    }
    println!(
        "\nCPU (of one core), anonymous memory and disk are sums over all server processes.\n\n| tenants | CPU \
         | memory | disk space | written per renewal | p99 | p99 beside the busy tenant | its rate | it keeps |\n|{}\n{}\n",
        "--:|".repeat(9),
        rows.join("\n")
    );
    match largest {
        Some(planes) => {
            println!("the largest count tried that keeps the p99 under {P99_MS_MAX} ms: {planes}");
        }
        None => println!("no count tried keeps the p99 under {P99_MS_MAX} ms"),
    }
    Ok(verdict.holds())
}
