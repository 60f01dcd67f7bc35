//! The arguments and output of `pontoon backup`, `restore`, `standby`, `keyspace restore` and `keyspace rewind`.
//! `pontoon-archive` does the work.

use clap::Args;
use pontoon_archive::BackupOptions;
use pontoon_common::UsageError;

use super::Global;
use inspect::InspectCommand;
use place::{Access, Target};

mod erase;
mod export;
mod inspect;
mod keyspace;
mod mode;
mod place;
mod restore;
mod rewind;
mod session;
mod standby;
mod standby_losses;
mod standby_status;

pub(crate) use keyspace::{KeyspaceRestoreArgs, print_restored, restore_one};
pub(crate) use restore::{RestoreArgs, restore};
pub(crate) use rewind::{RewindArgs, rewind};
pub(crate) use session::{Endpoints, asking_session, session};
pub(crate) use standby::{StandbyCommand, standby};

/// Arguments of `backup`.
#[derive(Args, Debug)]
#[command(subcommand_negates_reqs = true, disable_help_subcommand = true)]
pub(crate) struct BackupArgs {
    #[command(subcommand)]
    command: Option<InspectCommand>,

    /// The destination: a directory, or s3://BUCKET/PREFIX (also gs://, az://); it must be new or empty, or hold an interrupted
    /// backup of this cluster
    #[arg(value_name = "DIR|URL", required = true)]
    to: Option<Target>,

    #[command(flatten)]
    access: Access,

    /// Upload to a bucket in plaintext if there is no --encryption-key
    #[arg(long)]
    unencrypted: bool,

    /// Log in as this user where a keyspace has authentication enabled; an admin needs none
    #[arg(long, value_name = "NAME:PASSWORD")]
    user: Option<String>,

    /// Skip these keyspaces and logs
    #[arg(long, value_name = "NAME,..", value_delimiter = ',')]
    exclude: Vec<String>,
}

/// Saves a cluster, or inspects a backup.
pub(super) async fn backup(args: BackupArgs, global: &Global) -> anyhow::Result<()> {
    let BackupArgs { command, to, access, unencrypted, user, exclude } = args;
    let to = match (command, to) {
        (Some(command), None) => return inspect::run(command, access, global).await,
        (None, Some(to)) => to,
        _ => {
            return Err(UsageError::new(
                "write `backup DIR|URL`, `backup list DIR|URL` or `backup verify DIR|URL`",
            )
            .into());
        }
    };
    if matches!(to, Target::Storage(_)) && !access.has_key() && !unencrypted {
        return Err(UsageError::new(
            "a backup to a bucket needs a key, because it holds all keys, values and password hashes; pass --encryption-key FILE \
             (`openssl rand -hex 32` makes a key), or upload plaintext with --unencrypted",
        )
        .into());
    }
    let to = access.open(to)?;
    let done = pontoon_archive::backup(&session(global)?, &to, &BackupOptions { user, exclude }).await?;
    global.output.print(&done, |d| {
        format!(
            "cluster {} is saved in {}: {} keyspaces, {} logs, {} bytes",
            d.cluster, d.directory, d.keyspaces, d.logs, d.bytes
        )
    })
}
