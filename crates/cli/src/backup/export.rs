//! `pontoon backup export`. It needs no cluster.

use std::path::PathBuf;

use clap::Args;
use pontoon_archive::{BackupExportOptions, Until, export_backup};
use pontoon_common::keyspace_name;

use super::place::{Access, Target, restore_point};
use crate::Global;

/// Arguments of `backup export`.
#[derive(Args, Debug)]
pub(crate) struct ExportArgs {
    /// The backup: a directory, or s3://BUCKET/PREFIX (also gs://, az://) [default: the cluster's continuous backup]
    #[arg(value_name = "DIR|URL")]
    from: Option<Target>,

    /// The log, or the keyspace that is exported with its shards
    #[arg(long, value_name = "NAME", value_parser = keyspace_name)]
    keyspace: String,

    /// The destination, which must be new or empty, or hold an interrupted export
    #[arg(long, value_name = "DIR|URL")]
    to: Target,

    /// Encrypt the export with the key in this file, which must not be a key of the backup
    #[arg(long, value_name = "FILE")]
    to_key: PathBuf,

    /// Export the state at this time, `2026-12-21 14:03:00` (UTC) or `10m ago`, or at this revision [default: the latest]
    #[arg(long, value_name = "TIME|REVISION", value_parser = restore_point)]
    at: Option<Until>,

    /// The history to use, if the backup has several; `backup list` shows them
    #[arg(long, value_name = "NAME")]
    history: Option<String>,

    #[command(flatten)]
    access: Access,
}

pub(super) async fn run(args: ExportArgs, access: Access, global: &Global) -> anyhow::Result<()> {
    let ExportArgs { from, keyspace, to, to_key, at, history, access: own } = args;
    let (from, to) = own.or(access).open_pair(Target::or_own(from, global).await?, to, &to_key)?;
    let report =
        export_backup(&from, &to, &BackupExportOptions { keyspace, at: at.unwrap_or_default(), history })
            .await?;
    global.output.print(&report, |report| {
        let groups =
            report.groups.iter().map(|it| format!("{} {} as of {}", it.kind.noun(), it.name, it.time));
        format!(
            "{} has {}; only the key {} opens it",
            report.directory,
            groups.collect::<Vec<_>>().join(", "),
            report.key
        )
    })
}
