//! The hosting workload: many tenants that behave like idle Kubernetes control planes, and one busy tenant.
//!
//! Pontoon serves them as keyspaces of one cluster. With `--etcd`, every tenant gets its own cluster of three members. An idle
//! control plane renews four leases a second by compare-and-put, holds 60 watches, lists 100 objects every 10 s, and compacts every
//! five minutes.

use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use anyhow::Context as _;
use clap::Args;
use pontoon_proto::etcdserverpb::compare::{CompareTarget, TargetUnion};
use pontoon_proto::etcdserverpb::kv_client::KvClient;
use pontoon_proto::etcdserverpb::request_op::Request as Op;
use pontoon_proto::etcdserverpb::watch_client::WatchClient;
use pontoon_proto::etcdserverpb::watch_request::RequestUnion;
use pontoon_proto::etcdserverpb::{
    CompactionRequest, Compare, RangeRequest, RequestOp, TxnRequest, WatchCreateRequest, WatchRequest,
    WatchResponse,
};
use tokio::task::JoinSet;
use tokio::time::{Instant, interval_at};
use tokio_stream::StreamExt as _;
use tonic::transport::Channel;
use tonic::{Status, Streaming};

use super::super::args::ClusterArguments;
use super::super::cluster::Cluster;
use super::flood::{Flood, Kind, addressed, connect, put};
use super::load::Figures;
use super::proxied_cluster::make_keyspaces;
use super::{MIB, Verdict};

const LEASES: u32 = 4;
const LEASE_BYTES: usize = 500;
const RENEW_EVERY: Duration = Duration::from_secs(1);
const WATCHES: usize = 60;
const OBJECTS: usize = 100;
const OBJECT_BYTES: usize = 1024;
const LIST_EVERY: Duration = Duration::from_secs(10);
const COMPACT_EVERY: Duration = Duration::from_secs(300);
/// A request without a response for this long has failed.
const TIMEOUT: Duration = Duration::from_secs(10);
/// The pause before each measurement.
const SETTLE: Duration = Duration::from_secs(3);
/// The bound on the p99 of the renewals while the busy tenant runs.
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
    /// Length of each of the two measurements: without and with the busy tenant.
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u64).range(1..))]
    seconds: u64,
    /// The busy tenant's load.
    #[arg(long, value_enum, default_value = "small-puts")]
    flood: Kind,
    /// The busy tenant's clients [default: 64; 8 for lists and watches]
    #[arg(long)]
    clients: Option<usize>,
}

/// The latencies of the renewals and the failures of all requests, since the last measurement began.
type Shared = Arc<Mutex<Figures>>;

/// The client that simulates one Kubernetes control plane.
#[derive(Clone)]
struct Plane {
    kv: KvClient<Channel>,
    keyspace: Arc<str>,
    /// This control plane's offset within the period of each recurring request, from 0 to 1, so that the
    /// control planes do not act in step.
    phase: f64,
    figures: Shared,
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
    async fn set_up(&mut self, channel: Channel) -> anyhow::Result<Streaming<WatchResponse>> {
        let objects = (0..OBJECTS).map(|n| op(Op::RequestPut(put(format!("/registry/1/{n}"), OBJECT_BYTES))));
        let txn = TxnRequest { success: objects.collect(), ..TxnRequest::default() };
        self.kv.txn(addressed(txn, &self.keyspace)).await?;
        let creates = (0..WATCHES).map(resource).map(|RangeRequest { key, range_end, .. }| {
            let create =
                WatchCreateRequest { key, range_end, prev_kv: true, ..WatchCreateRequest::default() };
            WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }
        });
        let creates = tokio_stream::iter(creates.collect::<Vec<_>>()).chain(tokio_stream::pending());
        let mut events =
            WatchClient::new(channel).watch(addressed(creates, &self.keyspace)).await?.into_inner();
        for _ in 0..WATCHES {
            let created = events.message().await?.context("the watch stream ended")?;
            anyhow::ensure!(!created.canceled, "a watch was rejected: {}", created.cancel_reason);
        }
        Ok(events)
    }

    fn fail(&self, why: String) {
        let mut figures = self.figures.lock().unwrap_or_else(PoisonError::into_inner);
        figures.failed += 1;
        *figures.reasons.entry(why).or_default() += 1;
    }

    /// Runs one request, and records its failure.
    async fn checked<T>(&self, call: impl Future<Output = Result<tonic::Response<T>, Status>>) -> Option<T> {
        match tokio::time::timeout(TIMEOUT, call).await {
            Ok(Ok(response)) => return Some(response.into_inner()),
            Ok(Err(status)) => self.fail(format!("{:?}: {}", status.code(), status.message())),
            Err(_) => self.fail(format!("no response within {TIMEOUT:?}")),
        }
        None
    }

    /// Renews one lease for ever. Latency counts from the time at which a renewal was due.
    async fn renew(self, lease: u32) {
        let offset = RENEW_EVERY.mul_f64((f64::from(lease) + self.phase) / f64::from(LEASES));
        let mut timer = interval_at(Instant::now() + offset, RENEW_EVERY);
        let (key, mut kv, mut revision) = (format!("/registry/0/{lease}"), self.kv.clone(), 0);
        loop {
            let due = timer.tick().await;
            let unchanged = Compare {
                key: key.clone().into(),
                target: CompareTarget::Mod.into(),
                target_union: Some(TargetUnion::ModRevision(revision)),
                ..Compare::default()
            };
            let write = || vec![op(Op::RequestPut(put(key.clone(), LEASE_BYTES)))];
            // Write the key whether or not the revision comparison succeeds. It fails only if the previous
            // response was lost, and writing in that case too brings `revision` up to date again.
            let txn = TxnRequest { compare: vec![unchanged], success: write(), failure: write() };
            if let Some(response) = self.checked(kv.txn(addressed(txn, &self.keyspace))).await {
                revision = response.header.map_or(0, |header| header.revision);
                self.figures.lock().unwrap_or_else(PoisonError::into_inner).latencies.push(due.elapsed());
            }
        }
    }

    /// Periodically lists the control plane's objects and compacts its keyspace. Runs forever.
    async fn maintain(self) {
        let mut lists = interval_at(Instant::now() + LIST_EVERY.mul_f64(self.phase), LIST_EVERY);
        let (mut kv, mut compact_at) = (self.kv.clone(), Instant::now() + COMPACT_EVERY.mul_f64(self.phase));
        loop {
            let due = lists.tick().await;
            let listed = self.checked(kv.range(addressed(resource(1), &self.keyspace))).await;
            if let Some(header) = listed.and_then(|listed| listed.header).filter(|_| due >= compact_at) {
                compact_at += COMPACT_EVERY;
                // Compact all but the latest few revisions, which the watches may not have seen yet.
                let revision = (header.revision - i64::from(4 * LEASES)).max(1);
                let compact = CompactionRequest { revision, physical: false };
                self.checked(kv.compact(addressed(compact, &self.keyspace))).await;
            }
        }
    }

    async fn watch(self, mut events: Streaming<WatchResponse>) {
        while events.message().await.is_ok_and(|response| response.is_some_and(|r| !r.canceled)) {}
        self.fail("a watch ended".to_owned());
    }
}

/// The resources that all server processes have used.
#[derive(Clone, Copy, Default)]
struct Usage {
    cpu_seconds: f64,
    memory_bytes: f64,
    written_bytes: f64,
}

impl Usage {
    fn of(clusters: &[Cluster]) -> anyhow::Result<Self> {
        let mut usage = Self::default();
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
                // utime and stime are the 12th and 13th fields after the command name.
                let stat = read("stat")?;
                for ticks in stat.rsplit(')').next().unwrap_or_default().split_whitespace().skip(11).take(2) {
                    usage.cpu_seconds += ticks.parse::<f64>()? / TICKS_PER_SECOND;
                }
                usage.memory_bytes += field("status", "RssAnon:")? * 1024.0;
                usage.written_bytes += field("io", "write_bytes:")?;
            }
        }
        Ok(usage)
    }
}

/// Returns the disk space allocated below `path`. Files that vanish during the scan count as empty.
fn disk_bytes(path: &Path) -> u64 {
    use std::os::unix::fs::MetadataExt as _;
    let children = std::fs::read_dir(path).into_iter().flatten().flatten();
    let own = std::fs::symlink_metadata(path).map_or(0, |metadata| metadata.blocks() * 512);
    own + children.map(|child| disk_bytes(&child.path())).sum::<u64>()
}

impl Arguments {
    /// Starts the servers for `planes` idle tenants and the busy one. Tenant `n` uses cluster `n` modulo their number.
    async fn start(&self, planes: u32) -> anyhow::Result<Vec<Cluster>> {
        let mut clusters = Vec::new();
        for n in 0..if self.cluster.etcd.is_some() { planes + 1 } else { 1 } {
            let arguments = ClusterArguments {
                pontoon: self.cluster.pontoon.clone(),
                etcd: self.cluster.etcd.clone(),
                dir: self.cluster.dir.as_ref().map(|dir| dir.join(format!("{planes}-{n}"))),
                store_flag: self.cluster.store_flag.clone(),
                ..self.cluster
            };
            clusters.push(Cluster::start(&arguments).await?);
        }
        if self.cluster.etcd.is_none() {
            make_keyspaces(&clusters[0].clients()[0], u64::from(planes) + 1, 3).await?;
        }
        Ok(clusters)
    }

    /// Measures with `planes` idle control planes. Returns the row for the result table, and the figures of
    /// the lease renewals while the busy tenant ran.
    async fn measure(&self, planes: u32) -> anyhow::Result<(String, Figures)> {
        let clusters = self.start(planes).await?;
        let addresses = |tenant: u32| clusters[tenant as usize % clusters.len()].clients();
        let (figures, mut setting_up, mut ready) = (Shared::default(), JoinSet::new(), Vec::new());
        for n in 0..planes {
            let addresses = addresses(n);
            let channel = connect(&addresses[n as usize % addresses.len()]).await?;
            let (keyspace, phase) = (format!("w{n}").into(), f64::from(n) / f64::from(planes));
            let mut plane =
                Plane { kv: KvClient::new(channel.clone()), keyspace, phase, figures: figures.clone() };
            setting_up.spawn(async move { plane.set_up(channel).await.map(|events| (plane, events)) });
            if setting_up.len() >= SET_UP_AT_ONCE {
                ready.extend(setting_up.join_next().await.transpose()?);
            }
        }
        let mut tasks = JoinSet::new();
        for set_up in ready.into_iter().chain(setting_up.join_all().await) {
            let (plane, events) = set_up.context("setting up a control plane")?;
            for lease in 0..LEASES {
                tasks.spawn(plane.clone().renew(lease));
            }
            tasks.spawn(plane.clone().maintain());
            tasks.spawn(plane.watch(events));
        }
        let take = || {
            Figures::of(vec![std::mem::take(&mut *figures.lock().unwrap_or_else(PoisonError::into_inner))])
        };
        let sample = async || {
            take();
            let (before, began) = (Usage::of(&clusters)?, Instant::now());
            tokio::time::sleep(Duration::from_secs(self.seconds)).await;
            let seconds = began.elapsed().as_secs_f64();
            anyhow::Ok((Figures { seconds, ..take() }, before, Usage::of(&clusters)?))
        };

        tokio::time::sleep(SETTLE).await;
        let (idle, before, after) = sample().await?;
        let disk: u64 = clusters.iter().map(|cluster| disk_bytes(cluster.dir())).sum();
        println!("{planes} control planes, idle: {idle}");
        let clients = self.clients.unwrap_or_else(|| self.flood.clients());
        let mut flood =
            Flood::start_with(self.flood, clients, &addresses(planes), &format!("w{planes}")).await?;
        tokio::time::sleep(SETTLE).await;
        flood.take();
        let (busy, _, loaded) = sample().await?;
        let (rate, rejected) = flood.take();
        println!("{planes} control planes, with the busy tenant ({rejected} of its requests failed): {busy}");
        flood.end().await;
        tasks.shutdown().await;
        let row = format!(
            "| {planes} | {:.0} % | {:.0} MiB | {:.0} MiB | {:.1} MiB/s | {:.1} ms | {:.1} ms | {:.0} MiB | {rate:.0}/s |",
            100.0 * (after.cpu_seconds - before.cpu_seconds) / idle.seconds,
            after.memory_bytes / MIB,
            disk as f64 / MIB,
            (after.written_bytes - before.written_bytes) / MIB / idle.seconds,
            p99_ms(&idle),
            p99_ms(&busy),
            loaded.memory_bytes / MIB,
        );
        Ok((row, Figures { failed: idle.failed + busy.failed, ..busy }))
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
        let (row, busy) =
            arguments.measure(planes).await.with_context(|| format!("with {planes} control planes"))?;
        verdict.at_most("p99 of the renewals with the busy tenant, ms", p99_ms(&busy), P99_MS_MAX);
        verdict.at_most("failed requests of the control planes", busy.failed as f64, 0.0);
        if p99_ms(&busy) <= P99_MS_MAX && busy.failed == 0 {
            largest = largest.max(Some(planes));
        }
        rows.push(row);
    }
    println!(
        "\nCPU (of one core), anonymous memory and disk are sums over all server processes.\n\n| control planes | idle CPU \
         | idle memory | disk space | idle disk writes | idle p99 | p99 with the busy tenant | memory with it | busy tenant |\n|{}\n{}\n",
        "---|".repeat(9),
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
