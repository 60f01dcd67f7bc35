//! `pontoon bench`: a load generator for the etcd API that reports throughput and latency.
//!
//! It uses only the etcd API, except to create keyspaces for `--keyspaces`, so the same command can measure etcd. It
//! often shares a machine with the servers, so it keeps its own overhead low: it builds keys and values once, uses one
//! thread by default, and keeps one histogram per thread and request kind.

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use anyhow::bail;
use clap::{Args, Subcommand};
use hdrhistogram::Histogram;
use pontoon_common::one_line;
use serde::Serialize;

use dataset::Dataset;
use load::Outcome;
use pontoon_cli::tools::{Global, note, table};
use pontoon_cli::units;

mod cleanup;
mod dataset;
mod json;
mod lane;
mod load;
mod preload;
mod sink;
mod stock;
mod watch;
mod wire;

/// Default percentage of reads in `mixed`.
const READS_DEFAULT: u8 = 50;

/// Upper bound of the latency histograms, in microseconds; above any reasonable `--timeout`.
const LATENCY_US_MAX: u64 = 600_000_000;

/// The benchmark to run.
#[derive(Debug, Subcommand)]
pub enum BenchCommand {
    /// Request-response workloads
    #[command(flatten)]
    Requests(RequestCommand),
    /// Write at a constant rate, first without watchers and then with many, and measure event delivery
    Watch(watch::WatchArgs),
    /// Run a no-op server, to measure the load generator's own limit on this machine
    Sink(sink::SinkArgs),
}

/// The request-response workloads.
#[derive(Debug, Subcommand)]
#[expect(missing_docs, reason = "the fields are groups of flags, and these have their help")]
pub enum RequestCommand {
    /// Write random keys
    Put(BenchArgs),
    /// Update existing random keys in transactions, as Kubernetes renews its node leases
    Renew(BenchArgs),
    /// Read random keys, writing them first if they do not exist
    Get {
        #[command(flatten)]
        reads: ReadArgs,
        #[command(flatten)]
        common: BenchArgs,
    },
    /// List all keys repeatedly; each full list counts as one request
    List {
        #[command(flatten)]
        pages: ListArgs,
        #[command(flatten)]
        reads: ReadArgs,
        #[command(flatten)]
        common: BenchArgs,
    },
    /// Read and write random keys
    Mixed {
        /// Percentage of requests that are reads
        #[arg(long, value_name = "PERCENT", default_value_t = READS_DEFAULT,
              value_parser = clap::value_parser!(u8).range(0..=100))]
        reads: u8,
        #[command(flatten)]
        read_args: ReadArgs,
        #[command(flatten)]
        common: BenchArgs,
    },
}

/// Flags of workloads that read.
#[derive(Args, Clone, Debug)]
pub struct ReadArgs {
    /// Use serializable reads, which may be stale, instead of linearizable ones
    #[arg(long)]
    serializable: bool,
}

/// Flags of workloads that list.
#[derive(Args, Clone, Debug)]
pub struct ListArgs {
    /// Keys per page [default: all keys in one response]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    page_size: Option<u32>,
}

/// Flags of all workloads.
#[derive(Args, Clone, Debug)]
pub struct BenchArgs {
    /// Concurrent clients, each with one request in flight
    #[arg(long, value_name = "C", default_value_t = 64)]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=100_000))]
    clients: u32,

    /// Connections shared by the clients, spread round-robin over the endpoints [default: one per endpoint]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=100_000))]
    connections: Option<u32>,

    /// Use the JSON gateway over HTTP/1.1 instead of gRPC, with one connection per client
    #[arg(long, conflicts_with = "connections")]
    json: bool,

    /// Use tonic's gRPC client with its defaults, as applications do, instead of a lighter one
    #[arg(long, conflicts_with = "json")]
    stock_client: bool,

    /// Size of each value; a single value is incompressible
    #[arg(long, value_name = "SIZE", default_value = "256", value_parser = value_size)]
    value_size: usize,

    /// How long to measure, after the warm-up
    #[arg(long, value_name = "D", default_value = "10s", value_parser = units::positive_duration)]
    duration: Duration,

    /// How long to run the load before measuring
    #[arg(long, value_name = "D", default_value = "1s", value_parser = units::duration)]
    warm_up: Duration,

    /// Number of distinct keys, over all keyspaces
    #[arg(long, value_name = "N", default_value_t = 10_000)]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=10_000_000))]
    keys: u32,

    /// Spread the requests over keyspaces bench-0 to bench-(K-1), creating them if necessary; with 0, requests name no
    /// keyspace
    #[arg(long, value_name = "K", default_value_t = 0)]
    #[arg(value_parser = clap::value_parser!(u32).range(0..=100_000))]
    keyspaces: u32,

    /// Start this many requests per second (open loop), and measure latency from each scheduled start [default: each
    /// client sends its next request when the previous one completes]
    #[arg(long, value_name = "R", value_parser = rate)]
    rate: Option<f64>,

    /// Load generator threads; use more than one only if the generator is the bottleneck
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=64))]
    threads: u32,

    /// Seed for the random choice of keys
    #[arg(long, value_name = "N", default_value_t = 1)]
    seed: u64,

    /// Keep the created keys and keyspaces for the next run [default: delete them; existing data is kept]
    #[arg(long)]
    keep: bool,
}

fn value_size(text: &str) -> Result<usize, String> {
    const MAX: u64 = 1 << 20;
    match units::size(text)? {
        size if size <= MAX => usize::try_from(size).map_err(|error| error.to_string()),
        _ => {
            Err("a value may have at most 1MiB, so that its request stays below etcd's limit of 1.5 MiB"
                .into())
        }
    }
}

fn rate(text: &str) -> Result<f64, String> {
    match text.parse::<f64>() {
        Ok(rate) if rate.is_finite() && rate >= 0.1 => Ok(rate),
        _ => Err("a rate is a number of requests per second, at least 0.1".into()),
    }
}

/// The full description of a workload.
#[derive(Clone, Debug)]
struct Load {
    op: &'static str,
    /// The percentage of reads, 0 to 100.
    reads_percent: u8,
    serializable: bool,
    /// If set, reads list all keys instead of getting one.
    list: Option<ListArgs>,
    /// Whether writes are transactions instead of puts.
    renews: bool,
    connections: u32,
    args: BenchArgs,
}

impl Load {
    fn new(command: RequestCommand, endpoints: usize) -> Self {
        let mut list = None;
        let (op, reads_percent, serializable, args) = match command {
            RequestCommand::Put(args) => ("put", 0, false, args),
            RequestCommand::Renew(args) => ("renew", 0, false, args),
            RequestCommand::Get { reads, common } => ("get", 100, reads.serializable, common),
            RequestCommand::List { pages, reads, common } => {
                list = Some(pages);
                ("list", 100, reads.serializable, common)
            }
            RequestCommand::Mixed { reads, read_args, common } => {
                ("mixed", reads, read_args.serializable, common)
            }
        };
        let endpoints = u32::try_from(endpoints).unwrap_or(u32::MAX);
        // Open no more connections than there are clients; the others would be idle.
        let connections = if args.json { args.clients } else { args.connections.unwrap_or(endpoints) };
        let connections = connections.min(args.clients);
        Self { op, reads_percent, serializable, list, renews: op == "renew", connections, args }
    }

    /// Returns whether the keys must exist before the run.
    fn wants_keys(&self) -> bool {
        self.reads_percent > 0 || self.renews
    }
}

/// The reported statistics of one request kind.
#[derive(Serialize)]
struct Figures {
    requests: u64,
    ops_per_s: f64,
    mean_us: f64,
    p50_us: u64,
    p99_us: u64,
    p999_us: u64,
    max_us: u64,
}

impl Figures {
    fn new(completed: u64, latency_us: &Histogram<u64>, duration: Duration) -> Self {
        Self {
            requests: completed,
            ops_per_s: (completed as f64 / duration.as_secs_f64() * 10.0).round() / 10.0,
            mean_us: (latency_us.mean() * 10.0).round() / 10.0,
            p50_us: latency_us.value_at_quantile(0.5),
            p99_us: latency_us.value_at_quantile(0.99),
            p999_us: latency_us.value_at_quantile(0.999),
            max_us: latency_us.max(),
        }
    }
}

#[derive(Serialize)]
struct Report {
    op: &'static str,
    endpoints: Vec<String>,
    clients: u32,
    connections: u32,
    keyspaces: u32,
    keys: u32,
    value_size: usize,
    duration_s: f64,
    rate: Option<f64>,
    errors: u64,
    /// Error counts by message.
    error_kinds: BTreeMap<String, u64>,
    #[serde(flatten)]
    all: Figures,
    #[serde(skip_serializing_if = "Option::is_none")]
    get: Option<Figures>,
    #[serde(skip_serializing_if = "Option::is_none")]
    put: Option<Figures>,
}

impl Report {
    fn new(load: &Load, global: &Global, outcome: &Outcome) -> anyhow::Result<Self> {
        let duration = load.args.duration;
        let mut latency_us = outcome.gets.latency_us.clone();
        latency_us.add(&outcome.puts.latency_us)?;
        let part = |side: &load::KindStats| {
            (load.op == "mixed").then(|| Figures::new(side.completed, &side.latency_us, duration))
        };
        Ok(Self {
            op: load.op,
            endpoints: global.endpoints.iter().map(ToString::to_string).collect(),
            clients: load.args.clients,
            connections: load.connections,
            keyspaces: load.args.keyspaces,
            keys: load.args.keys,
            value_size: load.args.value_size,
            duration_s: duration.as_secs_f64(),
            rate: load.args.rate,
            errors: outcome.errors.values().sum(),
            error_kinds: outcome.errors.clone(),
            all: Figures::new(outcome.gets.completed + outcome.puts.completed, &latency_us, duration),
            get: part(&outcome.gets),
            put: part(&outcome.puts),
        })
    }

    fn table(&self) -> String {
        let row = |op: &str, figures: &Figures, errors: String| {
            [
                op.to_owned(),
                self.clients.to_string(),
                self.connections.to_string(),
                figures.requests.to_string(),
                errors,
                match figures.ops_per_s {
                    few if few < 1000.0 => format!("{few:.1}"),
                    many => format!("{many:.0}"),
                },
                millis(figures.p50_us),
                millis(figures.p99_us),
                millis(figures.p999_us),
                millis(figures.max_us),
            ]
        };
        let mut rows = vec![row(self.op, &self.all, self.errors.to_string())];
        rows.extend(self.get.as_ref().map(|figures| row("  get", figures, "-".into())));
        rows.extend(self.put.as_ref().map(|figures| row("  put", figures, "-".into())));
        table(
            &[
                "load",
                "clients>",
                "conns>",
                "requests>",
                "errors>",
                "ops/s>",
                "p50>",
                "p99>",
                "p99.9>",
                "max>",
            ],
            rows,
        )
    }
}

/// Formats a latency in milliseconds with three significant digits, or with all its integer digits if there
/// are more.
fn millis(us: u64) -> String {
    if us >= 10_000_000 {
        return format!("{:.1}s", us as f64 / 1_000_000.0);
    }
    let places = match us {
        0..10_000 => 2,
        10_000..100_000 => 1,
        _ => 0,
    };
    format!("{:.places$}ms", us as f64 / 1000.0)
}

/// Runs a benchmark and prints its report.
pub fn run(command: BenchCommand, global: &Global) -> anyhow::Result<ExitCode> {
    let load = match command {
        BenchCommand::Requests(command) => Load::new(command, global.endpoints.len()),
        BenchCommand::Watch(args) => return watch::run(&args, global),
        BenchCommand::Sink(args) => return sink::run(&args),
    };
    let dataset = Arc::new(Dataset::new(&load)?);
    let leftovers = preload::run(&load, &dataset, global)?;
    let outcome = load::run(&load, &dataset, global);
    // Clean up even after a failed run. A cleanup error must not hide the run's result.
    if let Err(error) = leftovers.remove(&dataset, global) {
        note(&format!("cannot delete all of the benchmark's data: {}", one_line(&error)));
    }
    let outcome = outcome?;
    let report = Report::new(&load, global, &outcome)?;
    for (error, count) in &report.error_kinds {
        note(&format!("{count} times: {error}"));
    }
    if report.all.requests == 0 {
        bail!(
            "no request succeeded within {:?}; see any errors above, and check --endpoints",
            load.args.duration
        );
    }
    global.output.print(&report, Report::table)?;
    Ok(ExitCode::SUCCESS)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_table_fits_a_small_terminal() {
        let figures = |requests| Figures {
            requests,
            ops_per_s: requests as f64 / 60.0,
            mean_us: 12_000.0,
            p50_us: 9_990,
            p99_us: 99_900,
            p999_us: 999_900,
            max_us: 99_990_000,
        };
        let report = Report {
            op: "mixed",
            endpoints: Vec::new(),
            clients: 10_000,
            connections: 1000,
            keyspaces: 1,
            keys: 1,
            value_size: 1,
            duration_s: 60.0,
            rate: None,
            errors: 99_999,
            error_kinds: BTreeMap::new(),
            all: figures(12_345_678),
            get: Some(figures(10_345_678)),
            put: Some(figures(2_000_000)),
        };
        let table = report.table();
        assert!(table.lines().all(|line| line.len() <= 80), "{table}");
        assert!(table.contains("9.99ms  99.9ms  1000ms  100.0s"), "{table}");
        assert!(table.contains("205761"), "{table}");
    }
}
