//! `pontoon keyspace move`: finds out what `--to` names, and moves a keyspace to another cluster.

use std::path::Path;

use clap::Args;
use pontoon_archive::{MoveOptions, MoveReport, MoveStage, cancel_move, move_keyspace};
use pontoon_common::UsageError;
use pontoon_proto::v1::ListStoresRequest;

use super::move_replica;
use crate::Global;
use crate::backup::{asking_session, session};
use crate::connect::{Retry, ask, endpoint};
use crate::output::with_shards;

/// Flags of `move`.
#[derive(Args, Debug)]
pub(crate) struct MoveArgs {
    /// The keyspace's name
    name: String,
    /// Another cluster: its configuration file for commands, or its client addresses. Or a store of this cluster: its name, its
    /// peer address or the first digits of its id
    #[arg(long, value_name = "CLUSTER|STORE")]
    to: String,
    /// The store that gives up its replica [default: the store with the most replicas among those that hold the keyspace]
    #[arg(long, value_name = "STORE", default_value = "", hide_default_value = true)]
    from: String,
    /// Load and verify the copy in the other cluster, and do not hand the keyspace over yet
    #[arg(long, conflicts_with = "cancel")]
    copy_only: bool,
    /// Delete the copy in the other cluster, and serve the keyspace here again
    #[arg(long)]
    cancel: bool,
    /// Cancel although the other cluster is lost; the writes that it took are lost, and watchers list again
    #[arg(long, requires = "cancel")]
    force: bool,
    /// Accept the losses of --force; required without a terminal
    #[arg(long, requires = "force")]
    yes: bool,
}

/// Returns the flags that reach the cluster which `to` names; `None` if it names a store.
async fn other_cluster(to: &str, global: &Global) -> anyhow::Result<Option<Global>> {
    let is_file = !to.contains("://") && (to.contains('/') || Path::new(to).is_file());
    let is_address = to.contains(':') && (to.starts_with("unix:") || !is_file);
    if !is_file && !is_address {
        return Ok(None);
    }
    let stores = ask(global, Retry::Always, async |client| client.list_stores(ListStoresRequest {}).await)
        .await?
        .stores;
    if stores.iter().any(|store| store.name == to || store.address == to) {
        return Ok(None);
    }
    if !is_address {
        return Ok(Some(Global { timeout: global.timeout, ..Global::from_file(Path::new(to))? }));
    }
    if to.contains("https://") && global.cacert.is_none() {
        return Err(UsageError::new(format!("--to has {}", crate::connect::HTTPS_WITHOUT_CA)).into());
    }
    let endpoints: Result<_, _> = to.split(',').map(endpoint).collect();
    let endpoints = endpoints.map_err(|why| UsageError::new(format!("--to: {why}")))?;
    // The token is a secret of this cluster.
    Ok(Some(Global { endpoints, token: None, token_file: None, ..global.clone() }))
}

fn describe(report: &MoveReport) -> String {
    let MoveReport { keyspace, revision, .. } = report;
    let shards: Vec<_> = report.shards.iter().map(|shard| shard.keyspace.clone()).collect();
    let keyspace = format!("{keyspace}{}", with_shards(&shards));
    match (report.stage, report.pause_ms) {
        (MoveStage::Copied, _) => {
            format!(
                "keyspace {keyspace} is copied up to revision {revision}; run this without --copy-only to hand it over"
            )
        }
        (MoveStage::Moved, pause_ms) => format!(
            "keyspace {keyspace} has moved at revision {revision}{}\npoint its clients at the other cluster, and then delete it here",
            pause_ms.map(|ms| format!(", after a pause of {ms} ms")).unwrap_or_default()
        ),
        _ => format!("no move of keyspace {keyspace} is left; this cluster has it at revision {revision}"),
    }
}

pub(crate) async fn run(args: MoveArgs, global: &Global) -> anyhow::Result<()> {
    let MoveArgs { name, to, from, copy_only, cancel, force, yes } = args;
    let Some(target) = other_cluster(&to, global).await? else {
        if copy_only || cancel {
            let why = format!(
                "--copy-only and --cancel are for a move to another cluster, and {to:?} is neither a file nor an address"
            );
            return Err(UsageError::new(why).into());
        }
        return move_replica::run(name, to, from, global).await;
    };
    if !from.is_empty() {
        return Err(UsageError::new(
            "--from is for a move between stores; --endpoints names the keyspace's cluster",
        )
        .into());
    }
    if crate::log::description::described(&name, global).await.is_ok() {
        anyhow::bail!(
            "{name:?} is a log, and only a standby can fence a log for another cluster; promote one, or stop the log's writers \
             and use `pontoon backup` and `pontoon restore`"
        );
    }
    let (from, to, mut options) = (asking_session(global, yes)?, session(&target)?, MoveOptions::default());
    options.copy_only = copy_only;
    let report = if cancel {
        cancel_move(&from, &to, &name, force).await
    } else {
        move_keyspace(&from, &to, &name, options).await
    };
    global.output.print(&report?, describe)
}
