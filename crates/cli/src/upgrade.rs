//! `pontoon upgrade finalize`.

use clap::Subcommand;
use pontoon_proto::v1::FinalizeUpgradeRequest;
use pontoon_proto::v1::store_maintenance_client::StoreMaintenanceClient;
use serde::Serialize;

use crate::Global;
use crate::client::completion::{WAIT_DEFAULT, until_done};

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
    let response = until_done(global, WAIT_DEFAULT, FinalizeUpgradeRequest {}, async |channel, request| {
        StoreMaintenanceClient::new(channel).finalize_upgrade(request).await
    });
    let finalized = Finalized { cluster_version: response.await?.cluster_version };
    global.output.print(&finalized, |it| format!("the cluster version is {}", it.cluster_version))
}
