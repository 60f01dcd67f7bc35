//! The Kubernetes controller of Pontoon's `Keyspace` resource, and the chart's scale-down hook and maintenance pod.
//!
//! | file | contents |
//! |---|---|
//! | `resource.rs`, `units.rs` | the resource's types; sizes and durations |
//! | `naming.rs`, `tenancy.rs` | keyspace names, which record the owning namespace; the keyspaces that a namespace may use |
//! | `shards.rs` | further keyspaces of a resource, for `--etcd-servers-overrides` |
//! | `controller.rs` | the watch, scheduling and back-off |
//! | `reconcile.rs` | one pass over one resource; the finalizer |
//! | `settings.rs` | the difference between a spec and a keyspace |
//! | `certificates.rs`, `credentials.rs`, `layout.rs` | the renewal schedule; issuing; each platform's Secrets |
//! | `source.rs`, `jobs.rs` | clones, restores and imports, which run `pontoon` as a child process |
//! | `cluster.rs`, `objects.rs` | calls to Pontoon; Kubernetes objects that a resource owns |
//! | `routing.rs` | leads each keyspace's Service to its replicas |
//! | `scale_down.rs` | removes stores before their pods go |
//! | `maintain.rs`, `rollout.rs`, `store_certificates.rs` | the maintenance pod: replaces outdated pods; issues the chart's certificates |
//! | `rollout_report.rs` | the pod whose readiness shows that a rollout is complete |
//! | `permits.rs`, `evictions.rs` | asks the cluster whether a pod may stop; the webhook that makes evictions ask |

mod certificates;
mod cluster;
mod config;
mod controller;
mod credentials;
mod evictions;
mod failure;
mod health;
mod jobs;
mod layout;
mod maintain;
mod naming;
mod objects;
mod pass;
mod permits;
mod reconcile;
mod resource;
mod rollout;
mod rollout_report;
mod routing;
mod scale_down;
mod settings;
mod shards;
mod source;
mod store_certificates;
mod tenancy;
mod units;

use std::process::ExitCode;

use anyhow::Context as _;
use clap::Parser;

#[derive(Parser)]
#[command(version, about)]
enum Command {
    /// Reconcile Keyspace resources until SIGTERM
    Run(Box<config::Config>),
    /// Remove surplus stores from the cluster one at a time, and delete their volume claims
    ScaleDown(scale_down::Args),
    /// Replace outdated store pods one at a time, guard their evictions, and keep the chart's certificates current, until SIGTERM
    Maintain(maintain::Args),
    /// Keep port 8080 open only while no store pod is outdated, for a readiness probe, until SIGTERM
    ReportRollout(rollout_report::Args),
}

async fn run(command: Command) -> anyhow::Result<()> {
    let kube = kube::Client::try_default().await.context("cannot configure the Kubernetes client")?;
    match command {
        Command::Run(config) => controller::run(kube, *config).await,
        Command::ScaleDown(args) => scale_down::run(kube, args).await,
        Command::Maintain(args) => maintain::run(kube, args).await,
        Command::ReportRollout(args) => rollout_report::run(kube, args).await,
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> ExitCode {
    let command = Command::parse();
    tracing_subscriber::fmt().with_writer(std::io::stderr).with_target(false).init();
    match run(command).await {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            tracing::error!("{error:#}");
            ExitCode::FAILURE
        }
    }
}
