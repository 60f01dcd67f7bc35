//! `pontoon restore`.

use clap::Args;
use pontoon_archive::{Reached, RestoreOptions, RestoreReport, Until};
use pontoon_common::keyspace_name;

use super::mode::ModeArgs;
use super::place::{Access, Target, restore_point};
use super::session::asking_session;
use crate::Global;
use crate::output::note;

/// Arguments of `restore`.
#[derive(Args, Debug)]
pub(crate) struct RestoreArgs {
    /// The backup: a directory, or s3://BUCKET/PREFIX (also gs://, az://) [default: the cluster's continuous backup]
    #[arg(value_name = "DIR|URL")]
    from: Option<Target>,

    /// Restore only this keyspace and its shards
    #[arg(long, value_name = "NAME", value_parser = keyspace_name)]
    keyspace: Option<String>,

    /// The restored keyspace's name [default: the one it had]
    #[arg(long = "as", value_name = "NAME", value_parser = keyspace_name, requires = "keyspace")]
    rename: Option<String>,

    /// Do not restore the operators
    #[arg(long, conflicts_with = "keyspace")]
    without_operators: bool,

    /// Restore the keyspaces as open, even if they were closed or the cluster has an admin
    #[arg(long)]
    open: bool,

    /// Log in as this user to compare a keyspace that has authentication enabled; an admin needs none
    #[arg(long, value_name = "NAME:PASSWORD")]
    user: Option<String>,

    #[command(flatten)]
    access: Access,

    /// Restore to this time, `2026-12-21 14:03:00` (UTC) or `10m ago`, or with --keyspace to a revision [default: the latest]
    #[arg(long, value_name = "TIME|REVISION", value_parser = restore_point)]
    at: Option<Until>,

    /// The history to use, if the backup has several; `backup list` shows them
    #[arg(long, value_name = "NAME")]
    history: Option<String>,

    #[command(flatten)]
    mode: ModeArgs,
}

/// Restores a backup into the cluster, and prints the result.
pub(crate) async fn restore(args: RestoreArgs, global: &Global) -> anyhow::Result<()> {
    let RestoreArgs { from, keyspace, rename, without_operators, open, user, access, at, history, mode } =
        args;
    let (from, at) = (access.open(Target::or_own(from, global).await?)?, at.unwrap_or_default());
    let options = RestoreOptions { keyspace, rename, at, history, without_operators, open, user };
    let done = pontoon_archive::restore(&asking_session(global, mode.yes)?, &from, &options, mode.mode(true))
        .await?;
    report(&done, global)?;
    for group in &done.failed {
        note(&format!("{} {} is not restored: {}", group.kind.noun(), group.name, group.error));
    }
    let failed = done.failed.len();
    anyhow::ensure!(
        failed == 0,
        "not everything is restored: see the {failed} exceptions above; run it again to retry them"
    );
    Ok(())
}

fn report(done: &RestoreReport, global: &Global) -> anyhow::Result<()> {
    if !done.empty.is_empty() {
        note(&format!(
            "warning: not restored, because the backup has nothing of them at that point (they were new, or being imported, or \
             their objects were deleted): {}",
            done.empty.join(", ")
        ));
    }
    for Reached { name, revision, uncertain_until, .. } in &done.groups {
        if let Some(last) = uncertain_until {
            note(&format!(
                "warning: {name} is restored at revision {revision}; later revisions up to {last} may also precede --at, as the \
                 backup lacks their exact commit times; choose one with --keyspace and --at REVISION"
            ));
        }
    }
    global.output.print(done, |d| {
        let line = |g: &Reached| {
            if g.keeps_later_writes {
                return format!(
                    "{} {} is left as it is, with any writes after the saved revision {}\n",
                    g.kind.noun(),
                    g.name,
                    g.revision
                );
            }
            let verb = if d.dry_run && !g.kept { "would be" } else { "is" };
            let bumped = g
                .bumped_revision
                .map(|revision| format!(", and continues at {revision}"))
                .unwrap_or_default();
            format!(
                "{} {} {verb} at revision {}, as of {}{bumped}\n",
                g.kind.noun(),
                g.name,
                g.revision,
                g.time
            )
        };
        let lines: String = d.groups.iter().map(line).collect();
        let is_whole = d.failed.is_empty() && d.empty.is_empty() && d.moved.is_empty();
        let verb = if d.dry_run { "would be" } else { "is" };
        let partly = if is_whole { "" } else { " only partly" };
        format!(
            "{lines}the backup of cluster {} {verb}{partly} restored: {} keyspaces, {} logs",
            d.cluster_saved, d.keyspaces, d.logs
        )
    })
}
