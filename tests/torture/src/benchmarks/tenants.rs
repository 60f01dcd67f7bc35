//! Benchmarks of many tenants on shared stores. Each prints its figures with their bounds, and exits with 1 if a bound is missed.
//! Run them on an idle machine.

mod control_planes;
mod flood;
mod large;
mod neighbours;
mod probes;

use clap::{Args, Subcommand};

const MIB: f64 = (1 << 20) as f64;

/// The benchmark to run.
#[derive(Debug, Args)]
pub(crate) struct TenantsArguments {
    #[command(subcommand)]
    test: Test,
}

#[derive(Debug, Subcommand)]
enum Test {
    /// Busy and quiet tenants: the throughput that the busy ones keep, and the p99 of the quiet ones.
    Neighbours(neighbours::NeighbourArguments),
    /// Many idle Kubernetes control planes and one busy tenant: CPU, memory, disk and p99.
    ControlPlanes(control_planes::Arguments),
    /// One large control plane beside etcd: the p99 of renewals, the start of a real kube-apiserver, and memory.
    LargeControlPlane(large::Arguments),
    /// Runs the API servers that standard input describes.
    #[command(hide = true)]
    ApiServers,
}

/// The median; NaN if there are no values.
fn median(all: impl Iterator<Item = f64>) -> f64 {
    let mut all: Vec<f64> = all.collect();
    all.sort_by(f64::total_cmp);
    let middle = all.len() / 2;
    match all.len() {
        0 => f64::NAN,
        n if n.is_multiple_of(2) => (all[middle - 1] + all[middle]) / 2.0,
        _ => all[middle],
    }
}

/// Runs a benchmark, and returns whether all bounds hold.
///
/// # Errors
/// The stores could not be started or driven, so there is no result.
pub(crate) async fn run(arguments: &TenantsArguments) -> anyhow::Result<bool> {
    match &arguments.test {
        Test::Neighbours(arguments) => neighbours::run(arguments).await,
        Test::ControlPlanes(arguments) => control_planes::run(arguments).await,
        Test::LargeControlPlane(arguments) => large::run(arguments).await,
        Test::ApiServers => control_planes::fleet::work().await,
    }
}
