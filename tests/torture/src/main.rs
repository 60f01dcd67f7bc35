//! Tests of real store processes under load and faults. Without a subcommand, three stores get load over the etcd API,
//! `kill -9` and SIGSTOP, and then every check runs.
//!
//! | module | contents |
//! |---|---|
//! | `args` | the arguments of each test |
//! | `cluster` | starts, kills, stops and resumes the stores: Pontoon's, or etcd's for comparison |
//! | `client` | a connection to one store; the classification of errors |
//! | `profile`, `kubernetes` | a model of kube-apiserver's etcd clients; the real programs |
//! | `workload` | clients that write unique values and record the results |
//! | `faults`, `scarce` | the seeded schedule of faults; resource exhaustion |
//! | `verify`, `record` | the final checks; the history as a file |
//! | `run` | the default test |
//! | `soak` | the soak test: all features together, with tenants, an operator and faults; the test of diagnosis; the drills of disaster recovery and of hand-overs |
//! | `power` | power cuts, on simulated disks that keep only synced data |
//! | `containers`, `engine` | stores in containers: partitioned, paused, killed, replaced, added and removed |
//! | `rolling`, `upgrade` | rolling restarts; two builds in one cluster |
//! | `leases` | short leases under leader failures |
//! | `benchmarks` | measurements: failover, rebalancing, memory, scale, tenants and zones |
//! | `load`, `verdict` | an open-loop write load; bounds on measurements |
//! | `proxied_cluster` | a cluster whose links a test can block |
//! | `keyspaces`, `leader` | creates keyspaces; finds the leader |
//! | `metrics`, `random` | a store's metrics and readiness; the seeded generator |
#![allow(clippy::print_stdout, reason = "a command line program reports on standard output")]

mod args;
mod benchmarks;
mod client;
mod cluster;
mod containers;
mod engine;
mod faults;
mod keyspaces;
mod kubernetes;
mod leader;
mod leases;
mod load;
mod metrics;
mod power;
mod profile;
mod proxied_cluster;
mod random;
mod record;
mod rolling;
mod run;
mod scarce;
mod soak;
mod upgrade;
mod verdict;
mod verify;
mod workload;

use std::process::ExitCode;

use clap::{Parser, Subcommand};

use args::{
    CheckArguments, ChildArguments, ContainerArguments, FailoverArguments, GrowArguments, LeasesArguments,
    MemoryArguments, PowerArguments, RollingArguments, RunArguments, ScaleArguments, UpgradeArguments,
};
use benchmarks::tenants::{self, TenantsArguments};
use benchmarks::zones::{self, ZonesArguments};
use benchmarks::{failover, grow, memory, scale};
use cluster::become_child;
use soak::{DiagnosisArguments, DistancesArguments, DrillArguments, HandoverArguments, SoakArguments};

// The benchmarks' clients share the machine with the servers, so they should take little CPU time.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Tests a cluster on this machine under load and faults, and checks the results that its clients got.
#[derive(Debug, Parser)]
#[command(version, args_conflicts_with_subcommands = true)]
struct Arguments {
    #[command(subcommand)]
    command: Option<Command>,
    #[command(flatten)]
    run: RunArguments,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Kills the leader again and again and measures how long no write is served.
    Failover(FailoverArguments),
    /// Stops a follower under load and shows the stores' resident memory.
    Memory(MemoryArguments),
    /// A rolling upgrade between two builds under a checked load, including the downgrade of one store.
    Upgrade(UpgradeArguments),
    /// Rolling restarts under load, each as soon as the previous store is ready. No request may fail.
    Rolling(RollingArguments),
    /// Short leases while their leader is killed, stopped and partitioned. No renewed lease may expire.
    Leases(LeasesArguments),
    /// Many groups while a fourth store joins and the first is kicked; measures the impact on clients.
    Grow(GrowArguments),
    /// The cost of thousands of keyspaces, and their recovery time after kills. Prints a table.
    Scale(ScaleArguments),
    /// Six stores in three zones under load: the time to recover from the loss of a zone or a store.
    Zones(ZonesArguments),
    /// Benchmarks of many tenants on shared stores: their cost, and their impact on each other.
    #[command(alias = "weather")]
    Tenants(TenantsArguments),
    /// Power cuts: each store is on a disk that keeps only what was synced.
    Power(PowerArguments),
    /// Stores in containers on their own network: partitioned, paused, killed, replaced, added and removed under load.
    Containers(ContainerArguments),
    /// Soak test: five secure stores with tenants, an operator, backups and faults. Writes an HTML report.
    Soak(SoakArguments),
    /// Injects causes of failed requests into a secure cluster, and checks that `explain` and `status` name them.
    Diagnosis(DiagnosisArguments),
    /// Five secure stores at three sites: the placement of leaders, latencies, renewals and forwarding. Prints tables.
    Distances(DistancesArguments),
    /// Disaster recovery under load: a switchover, a forced promotion and a restore. Prints a table.
    Drill(DrillArguments),
    /// A switchover, a move and back, and a rewind, under load and with a real kube-apiserver from the PATH. Prints a table.
    Handover(HandoverArguments),
    /// Compares the counts of the modelled control plane with those of a real one. Needs the Kubernetes programs on the PATH.
    Calibrate(profile::calibration::Arguments),
    /// Checks a history file again.
    Check(CheckArguments),
    /// Executes the given program, which then dies with the parent process.
    #[command(hide = true)]
    Child(ChildArguments),
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    if let Some(Command::Child(child)) = arguments.command {
        let error = become_child(&child);
        eprintln!("pontoon-torture: cannot start {}: {error}", child.program.display());
        return ExitCode::from(2);
    }
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build();
    let outcome = runtime.map_err(anyhow::Error::from).and_then(|runtime| {
        let outcome = runtime.block_on(torture(arguments));
        // Do not wait for the remaining tasks: abandoned probe requests must not delay the exit.
        runtime.shutdown_background();
        outcome
    });
    match outcome {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("pontoon-torture: {error:#}");
            ExitCode::from(2)
        }
    }
}

/// Runs the requested test, and returns whether all checks passed.
///
/// # Errors
/// The cluster could not be started or driven, so there is no result.
async fn torture(arguments: Arguments) -> anyhow::Result<bool> {
    let work = async {
        match arguments.command {
            None => run::run(&arguments.run).await,
            Some(Command::Failover(failover)) => failover::run(&failover).await,
            Some(Command::Memory(memory)) => memory::run(&memory).await,
            Some(Command::Containers(containers)) => containers::run(&containers).await,
            Some(Command::Upgrade(upgrade)) => upgrade::run(&upgrade).await,
            Some(Command::Rolling(rolling)) => rolling::run(&rolling).await,
            Some(Command::Leases(leases)) => leases::run(&leases).await,
            Some(Command::Grow(grow)) => grow::run(&grow).await,
            Some(Command::Scale(scale)) => scale::run(&scale).await,
            Some(Command::Zones(zones)) => zones::run(&zones).await,
            Some(Command::Power(power)) => power::run(&power).await,
            Some(Command::Soak(soak)) => soak::run(&soak).await,
            Some(Command::Diagnosis(diagnosis)) => soak::diagnosis(&diagnosis).await,
            Some(Command::Distances(distances)) => soak::distances(&distances).await,
            Some(Command::Drill(drill)) => soak::drill(&drill).await,
            Some(Command::Handover(handover)) => soak::handover(&handover).await,
            Some(Command::Calibrate(calibrate)) => profile::calibration::run(&calibrate).await,
            Some(Command::Check(check)) => record::check_file(&check.file),
            Some(Command::Tenants(tenants)) => tenants::run(&tenants).await,
            Some(Command::Child(_)) => anyhow::bail!("a child is not run from here"),
        }
    };
    // Dropping `work` kills the stores and unmounts their disks.
    let mut terminate = tokio::signal::unix::signal(tokio::signal::unix::SignalKind::terminate())?;
    tokio::select! {
        _ = terminate.recv() => anyhow::bail!("terminated"),
        outcome = work => outcome,
        signal = tokio::signal::ctrl_c() => {
            signal?;
            anyhow::bail!("interrupted");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Only a release runs the script, because it compiles the server twice.
    #[test]
    fn the_training_commands_of_a_release_are_valid() {
        let lines = || include_str!("../../../deploy/optimized-binary").lines().map(str::trim);
        let floods = lines().find_map(|line| line.strip_prefix("for flood in ")?.strip_suffix("; do"));
        let commands: Vec<_> = lines().filter_map(|line| line.strip_prefix("train ")).collect();
        assert!(!commands.is_empty());
        for flood in floods.expect("a loop over the floods").split(' ') {
            for command in &commands {
                let line = format!("pontoon-torture {} --pontoon P", command.replace("$flood", flood));
                assert_eq!(Arguments::try_parse_from(line.split(' ')).err().map(|e| e.to_string()), None);
            }
        }
    }
}
