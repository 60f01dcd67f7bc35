//! `pontoon upgrade finalize`.

use clap::Subcommand;
use pontoon_proto::v1::FinalizeUpgradeRequest;
use pontoon_proto::v1::store_maintenance_client::StoreMaintenanceClient;
use serde::Serialize;

use crate::Global;
use crate::connect::{Retry, ask_any};

/// The subcommands of `upgrade`.
#[derive(Debug, Subcommand)]
pub(crate) enum UpgradeCommand {
    /// Turn on the formats and features of the release that all stores run; the upgrade cannot be rolled back afterwards
    Finalize,
}

/// Runs a subcommand.
pub(crate) async fn run(UpgradeCommand::Finalize: UpgradeCommand, global: &Global) -> anyhow::Result<()> {
    #[derive(Serialize)]
    struct Finalized {
        cluster_version: String,
    }
    let response = ask_any(global, Retry::Always, async |channel| {
        StoreMaintenanceClient::new(channel).finalize_upgrade(FinalizeUpgradeRequest {}).await
    });
    let finalized = Finalized { cluster_version: response.await?.cluster_version };
    global.output.print(&finalized, |it| format!("the cluster version is {}", it.cluster_version))
}
