//! `pontoon keyspace restore`: creates one keyspace from a snapshot file, an etcd data directory or a backup.

use clap::Args;
use pontoon_archive::snapshot::Source;
use pontoon_archive::{
    BackupLocation, KeyspaceRestoreOptions, RestoredKeyspace, Until, restore_keyspace_from_backup,
    restore_keyspace_from_file,
};
use pontoon_common::{UsageError, keyspace_name};

use super::mode::ModeArgs;
use super::place::{Access, Target, restore_point};
use super::session::{asking_session, session};
use crate::Global;
use crate::output::{note, with_shards};
use crate::saved::definition::DefinitionArgs;

/// Arguments of `keyspace restore`.
#[derive(Args, Debug)]
pub(crate) struct KeyspaceRestoreArgs {
    /// The new keyspace's name: 1 to 63 lower-case letters, digits or inner hyphens
    #[arg(value_parser = keyspace_name)]
    name: String,

    /// A file from `keyspace save` or `etcdctl snapshot save`, the data directory of a stopped etcd member, or the directory or
    /// URL of a backup [default: the cluster's continuous backup]
    #[arg(long, value_name = "PATH|URL")]
    from: Option<Target>,

    /// Omit etcd's users and roles, which disables authentication
    #[arg(long)]
    without_users: bool,

    /// Accept an etcd file without a checksum, such as a copy of member/snap/db
    #[arg(long)]
    skip_hash_check: bool,

    #[command(flatten)]
    mode: ModeArgs,

    #[command(flatten)]
    definition: DefinitionArgs,

    /// The keyspace's name in the backup [default: the new name]
    #[arg(long, value_name = "NAME", value_parser = keyspace_name)]
    saved_name: Option<String>,

    /// Take the backup's state at this revision or time: `2026-12-21 14:03:00` (UTC) or `10m ago` [default: the latest]
    #[arg(long, value_name = "TIME|REVISION", value_parser = restore_point)]
    at: Option<Until>,

    /// The history to use, if the backup has several; `backup list` shows them
    #[arg(long, value_name = "NAME")]
    history: Option<String>,

    #[command(flatten)]
    access: Access,
}

/// Restores a keyspace, and prints the result.
pub(crate) async fn restore_one(args: KeyspaceRestoreArgs, global: &Global) -> anyhow::Result<()> {
    let mode = args.mode.mode(false);
    if mode.bump.is_some_and(|bump| bump.bump_revision > 0 && !bump.mark_compacted) {
        note(
            "warning: without --mark-compacted, a watcher that has seen lost writes resumes without an error",
        );
    }
    let (name, overrides) = (&args.name, args.definition.overrides());
    let warn_about_users = || {
        if args.without_users {
            note(
                "warning: --without-users applies only to etcd's files; the keyspace keeps its users and roles",
            );
        }
    };
    let restored = match Target::or_own(args.from, global).await? {
        Target::Directory(path) if !BackupLocation::is_backup(&path) => {
            if args.saved_name.is_some()
                || args.at.is_some()
                || args.history.is_some()
                || !args.access.is_unset()
            {
                return Err(UsageError::new(format!(
                    "{} is not a backup; leave out --saved-name, --at, --history, --endpoint-url and --region",
                    path.display()
                ))
                .into());
            }
            let source = Source::open(&path, !args.without_users)?;
            if !args.skip_hash_check {
                source.require_checksum()?;
            }
            if matches!(source, Source::Saved { .. }) {
                warn_about_users();
            }
            restore_keyspace_from_file(&session(global)?, source, name, &overrides, mode).await?
        }
        backup => {
            warn_about_users();
            let (saved_name, at, history) = (args.saved_name, args.at.unwrap_or_default(), args.history);
            let options = KeyspaceRestoreOptions { saved_name, at, history, overrides };
            restore_keyspace_from_backup(
                &asking_session(global, args.mode.yes)?,
                &args.access.open(backup)?,
                name,
                &options,
                mode,
            )
            .await?
        }
    };
    print_restored(&restored, global)
}

/// Prints the result of a restore or a clone.
pub(crate) fn print_restored(restored: &RestoredKeyspace, global: &Global) -> anyhow::Result<()> {
    global.output.print(restored, |r| {
        let access = if r.closed { "closed" } else { "open" };
        let state = if r.dry_run { "would be".to_owned() } else { format!("with id {} is", r.id) };
        let shards = with_shards(&r.shards);
        let what = format!(
            "keyspace {} {state} restored{shards}, at revision {}, and {access}",
            r.keyspace, r.revision
        );
        match r.etcd_hash {
            Some(hash) => format!("{what}; etcd's hash of it is {hash}"),
            None => what,
        }
    })
}
