//! The hosting workload: many idle Kubernetes control planes, as [`crate::profile`] models them, and one busy tenant.
//!
//! Pontoon serves them as keyspaces of one cluster. With `--etcd`, every tenant gets its own cluster of three members. Half of the
//! tenants of a secure cluster use etcd's authentication.

pub(super) mod fleet;
pub(super) mod hosting;
mod probe;
mod restart;
pub(super) mod usage;

use std::path::Path;
use std::time::Duration;

use anyhow::Context as _;
use clap::Args;
use tokio::time::sleep;

use super::MIB;
use super::flood::{Flood, Kind};
use crate::args::ClusterArguments;
use crate::load::Figures;
use crate::profile::Profile;
use crate::verdict::Verdict;
use fleet::{Command, Fleet};
use hosting::{Hosting, Security, keyspace};
use restart::Restart;
use usage::{Usage, disk_bytes};

/// The pause before each measurement.
const SETTLE: Duration = Duration::from_secs(3);
/// The further pause for each control plane, in which the stores move its objects from the log to the state.
const SETTLE_PER_PLANE: Duration = Duration::from_millis(40);
/// The bound on the p99 of the renewals without the busy tenant.
const P99_MS_MAX: f64 = 50.0;

/// The arguments of the control plane benchmark.
#[derive(Debug, Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    cluster: ClusterArguments,
    /// Numbers of idle control planes, a row for each [default: 250; with --etcd 10, since each takes three processes]
    #[arg(long, value_delimiter = ',', value_parser = clap::value_parser!(u32).range(1..))]
    planes: Vec<u32>,
    /// The servers of a cluster. A keyspace has three replicas, so further stores forward its calls.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(3..=9))]
    stores: u8,
    /// Give each control plane one endpoint that leads to any store, instead of one for each store.
    #[arg(long)]
    shared_endpoint: bool,
    /// Custom resources of each control plane.
    #[arg(long, default_value_t = 0)]
    crds: usize,
    /// Nodes of each control plane. Each renews a lease every 10 s.
    #[arg(long, default_value_t = 0)]
    nodes: usize,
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
    /// At the end, restart stores in each of these ways.
    #[arg(long, value_enum, value_delimiter = ',', conflicts_with = "etcd")]
    restart: Vec<Restart>,
    /// The servers' certificates, or none.
    #[arg(long, value_enum, default_value = "ecdsa")]
    security: Security,
}

/// The rows of the two tables.
#[derive(Default)]
struct Rows {
    costs: Vec<String>,
    restarts: Vec<String>,
}

impl Arguments {
    /// Returns the figures of the renewals in the next measurement. Prints them with those of the floor in `dir`.
    async fn sample(&self, title: &str, fleet: &mut Fleet, dir: &Path) -> anyhow::Result<Figures> {
        let file = tempfile::tempfile_in(dir).context("creating a file to measure the floor")?;
        let (mut renewals, mut floors, mut done) = (Vec::new(), Vec::new(), 0);
        fleet.take().await?;
        while done < self.seconds {
            let part = self.window.unwrap_or(self.seconds).min(self.seconds - done);
            let floor =
                probe::measure(&file, Duration::from_secs(part)).await.context("measuring the floor")?;
            let figures = fleet.take().await?;
            done += part;
            if self.window.is_some() {
                println!("{done:>5} s: floor p99 {:.1} ms; {figures}", floor.p99_ms());
            }
            renewals.push(figures);
            floors.push(floor);
        }
        let renewals = Figures::of(renewals);
        println!("{title}: {renewals}\n    floor: {}", Figures::of(floors));
        Ok(renewals)
    }

    /// Pauses the control planes, and returns the rate of the busy tenant.
    async fn rate_alone(&self, fleet: &mut Fleet, flood: &mut Flood) -> anyhow::Result<f64> {
        fleet.tell(Command::Pause).await?;
        sleep(SETTLE).await;
        flood.take();
        sleep(Duration::from_secs(self.seconds) / 2).await;
        fleet.tell(Command::Continue).await?;
        Ok(flood.take().0)
    }

    /// Adds the busy tenant `tenant`. Returns its cells of the table, and the control planes' failed calls.
    async fn measure_flood(
        &self,
        hosting: &Hosting,
        fleet: &mut Fleet,
        tenant: u32,
    ) -> anyhow::Result<(String, u64)> {
        let clients = self.clients.unwrap_or_else(|| self.flood.clients());
        let (addresses, tls) = (hosting.addresses(tenant), hosting.tls(tenant)?);
        let mut flood = Flood::start_as(self.flood, clients, &addresses, &keyspace(tenant), tls).await?;
        // The busy tenant runs alone both before and after, because its rate changes as its data grows.
        let alone_before = self.rate_alone(fleet, &mut flood).await?;
        sleep(SETTLE).await;
        flood.take();
        let busy = self.sample("with the busy tenant", fleet, hosting.clusters[0].dir()).await?;
        let (rate, rejected) = flood.take();
        let alone_after = self.rate_alone(fleet, &mut flood).await?;
        println!(
            "the busy tenant: {rejected} failed requests; alone {alone_before:.0}/s before, {alone_after:.0}/s after"
        );
        flood.end().await;
        let kept = 100.0 * rate / f64::midpoint(alone_before, alone_after);
        Ok((format!(" {:.1} ms | {rate:.0}/s | {kept:.0} % |", busy.p99_ms()), busy.failed))
    }

    /// Measures with `planes` idle control planes.
    async fn measure(&self, planes: u32, rows: &mut Rows, verdict: &mut Verdict) -> anyhow::Result<()> {
        let stores = usize::from(self.stores);
        let mut hosting =
            Hosting::start(&self.cluster, stores, planes + u32::from(!self.no_flood), self.security).await?;
        let endpoints = if self.shared_endpoint { 1 } else { stores };
        let profile = Profile { endpoints, crds: self.crds, nodes: self.nodes, skips_compaction: false };
        let tenants: Vec<_> = (0..planes).map(|n| hosting.tenant(n, profile, n % 2 == 1)).collect();
        let mut fleet = Fleet::start(&tenants).await?;
        sleep(SETTLE + SETTLE_PER_PLANE * planes).await;

        // With etcd, the busy tenant has a cluster of its own, which does not count.
        let clusters = &hosting.clusters[..hosting.clusters.len().min(planes as usize)];
        let servers: Vec<_> =
            clusters.iter().flat_map(|cluster| (0..stores).filter_map(|store| cluster.pid(store))).collect();
        let (before, clients_before) = (Usage::of(&servers)?, Usage::of(&fleet.pids())?);
        let idle =
            self.sample(&format!("{planes} idle control planes"), &mut fleet, clusters[0].dir()).await?;
        let (after, clients_after) = (Usage::of(&servers)?, Usage::of(&fleet.pids())?);
        let percent = |from: Usage, to: Usage| 100.0 * (to.cpu_seconds - from.cpu_seconds) / idle.seconds;
        println!("the clients take {:.0} % of a core", percent(clients_before, clients_after));
        let costs = format!(
            "| {planes} | {} | {:.0} % | {:.0} MiB | {:.0} MiB | {:.1} kB | {:.1} ms",
            fleet.connections,
            percent(before, after),
            after.anonymous_bytes / MIB,
            clusters.iter().map(|cluster| disk_bytes(cluster.dir())).sum::<u64>() as f64 / MIB,
            (after.written_bytes - before.written_bytes) / 1e3 / idle.latencies.len() as f64,
            idle.p99_ms(),
        );
        println!("{costs} |");
        let (busy, failed) = if self.no_flood {
            (String::new(), 0)
        } else {
            self.measure_flood(&hosting, &mut fleet, planes).await?
        };
        rows.costs.push(format!("{costs} |{busy}"));
        verdict.at_most("p99 of the renewals, ms", idle.p99_ms(), P99_MS_MAX);
        verdict.at_most("failed calls of the control planes", (idle.failed + failed) as f64, 0.0);

        for restart in &self.restart {
            sleep(SETTLE).await;
            rows.restarts.push(restart.measure(&mut hosting, &mut fleet, &tenants, verdict).await?);
        }
        drop(fleet);
        hosting.stop().await
    }
}

/// Runs the benchmark, and returns whether all bounds hold.
///
/// # Errors
/// The servers could not be started or driven.
pub(crate) async fn run(arguments: &Arguments) -> anyhow::Result<bool> {
    let default = [if arguments.cluster.etcd.is_some() { 10 } else { 250 }];
    let counts = if arguments.planes.is_empty() { &default[..] } else { &arguments.planes[..] };
    let (mut rows, mut verdict) = (Rows::default(), Verdict::default());
    for &planes in counts {
        arguments
            .measure(planes, &mut rows, &mut verdict)
            .await
            .with_context(|| format!("with {planes} control planes"))?;
    }
    let (busy_titles, columns) = if arguments.no_flood {
        ("", 7)
    } else {
        (" p99 beside the busy tenant | its rate | it keeps |", 10)
    };
    println!(
        "\nCPU (of one core), anonymous memory and disk are sums over all server processes.\n\n| tenants | connections | CPU \
         | memory | disk space | written per renewal | p99 |{busy_titles}\n|{}\n{}",
        "--:|".repeat(columns),
        rows.costs.join("\n")
    );
    if !rows.restarts.is_empty() {
        println!("\n{}\n{}", restart::HEADER, rows.restarts.join("\n"));
    }
    Ok(verdict.holds())
}
