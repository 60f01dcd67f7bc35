//! `pontoon keyspace`: lists and describes keyspaces. The other subcommands have their own modules.

pub(crate) mod access;
pub(crate) mod bulk;
pub(crate) mod certificates;
mod credentials;
pub(crate) mod definition;
pub(crate) mod deletion;
mod hosts;
pub(crate) mod limits;
mod list_file;
pub(crate) mod move_replica;
mod moves;
pub(crate) mod setting_flags;
pub(crate) mod settings;
pub(crate) mod shard;

use std::path::PathBuf;

use clap::Subcommand;
use pontoon_archive::{CloneOptions, GroupKind, clone_keyspace};
use pontoon_common::keyspace_name;
use pontoon_proto::v1::{DescribeKeyspaceRequest, ListKeyspacesRequest, UnfinishedRestore};
use serde::Serialize;

use self::limits::{LimitUsage, Limits};
use crate::Global;
use crate::backup::{KeyspaceRestoreArgs, RewindArgs, print_restored, restore_one, rewind, session};
use crate::connect::{Retry, Unanswered, ask};
use crate::erase::{EraseArgs, erase};
use crate::export::{self, ExportArgs};
use crate::group::GroupDescription;
use crate::health::Names;
use crate::import::{self, ImportArgs};
use crate::output::or_dash;
use crate::saved;
use crate::saved::definition::DefinitionArgs;
use crate::status::Size;

/// The subcommands of `keyspace`.
#[derive(Debug, Subcommand)]
pub(crate) enum KeyspaceCommand {
    /// Create a keyspace and wait until it accepts writes, or create many from a list
    Create(definition::CreateArgs),
    /// Change a keyspace's replica count, access, leader zone, automatic compaction, host name aliases, quota or limits
    Set(definition::SetArgs),
    /// Issue a client certificate for a keyspace, as files, a kubeadm configuration, API server flags or a Secret
    Credentials(Box<credentials::CredentialsArgs>),
    /// List and revoke the client certificates of keyspaces, or give a keyspace its own CA
    #[command(subcommand)]
    Certificates(certificates::CertificatesCommand),
    /// Write a hosts file for a DNS server, which leads each keyspace's name to the stores with its replicas
    Hosts(hosts::HostsArgs),
    /// List all keyspaces
    #[command(visible_alias = "ls")]
    List {
        /// List the deleted keyspaces that can be undeleted
        #[arg(long)]
        deleted: bool,
    },
    /// Show a keyspace's replicas, size and limits
    Describe {
        /// The keyspace's name
        #[arg(required_unless_present = "from")]
        name: Option<String>,
        /// Describe the keyspaces listed in this file (names, CSV or JSON); `-` is standard input
        #[arg(long, value_name = "FILE", conflicts_with = "name")]
        from: Option<PathBuf>,
    },
    /// Show keys, bytes and write rate by prefix, and the hottest keys
    Usage(crate::keys::usage::UsageArgs),
    /// Save a snapshot of a keyspace to a file, like `etcdctl snapshot save`
    Save {
        /// The keyspace's name
        #[arg(value_parser = keyspace_name)]
        name: String,
        /// The snapshot file, which must not exist
        #[arg(long, value_name = "FILE")]
        to: PathBuf,
        /// The snapshot's format
        #[arg(long, value_enum, default_value_t, value_name = "FORMAT")]
        format: saved::Format,
        /// Log in as this user if the keyspace has authentication enabled
        #[arg(long, value_name = "NAME:PASSWORD")]
        user: Option<String>,
    },
    /// Create a keyspace from a Pontoon or etcd snapshot, or from a backup; run it again after an interruption
    Restore(Box<KeyspaceRestoreArgs>),
    /// Copy a live keyspace, with its history, leases, users, definition and shards
    Clone {
        /// The keyspace to copy
        #[arg(value_parser = keyspace_name)]
        name: String,
        /// The copy's name
        #[arg(value_parser = keyspace_name)]
        new_name: String,
        /// Log in as this user where the keyspace has authentication enabled; an admin needs none
        #[arg(long, value_name = "NAME:PASSWORD")]
        user: Option<String>,
        /// Leave the keyspace's shards out
        #[arg(long)]
        without_shards: bool,
        #[command(flatten)]
        definition: DefinitionArgs,
    },
    /// Write an earlier state of a keyspace as new revisions, while its clients and watchers keep running
    Rewind(Box<RewindArgs>),
    /// Copy a running etcd into a new keyspace and follow it until the cut-over; can be resumed
    Import(Box<ImportArgs>),
    /// Mirror a keyspace to an etcd continuously, to allow a rollback
    Export(Box<ExportArgs>),
    /// Delete a keyspace and its shards; they can be undeleted during a grace period
    #[command(visible_alias = "rm")]
    Delete(deletion::DeleteArgs),
    /// Move a keyspace to another cluster while its clients write, or one of its replicas to another store
    Move(moves::MoveArgs),
    /// Recover a deleted keyspace during its grace period
    Undelete(deletion::UndeleteArgs),
    /// Destroy a deleted keyspace and its shards for good, also in the continuous backup and at a standby, and print a receipt
    Erase(EraseArgs),
}

#[derive(Serialize)]
struct Keyspaces {
    keyspaces: Vec<GroupDescription>,
}

#[derive(Serialize)]
struct Description {
    #[serde(flatten)]
    keyspace: GroupDescription,
    revision: i64,
    compact_revision: i64,
    keys: Option<u64>,
    db_size_bytes: u64,
    #[serde(flatten)]
    size: Option<Size>,
    applied: u64,
    /// The keyspace's unfinished restore or import, if there is one.
    restore: Option<UnfinishedRow>,
    limits: Limits,
    /// The keyspace's usage of its limits, on the store that responded.
    r#use: Option<LimitUsage>,
    certificates: Vec<certificates::Row>,
}

#[derive(Serialize)]
struct UnfinishedRow {
    pieces: u64,
    revision: i64,
    given_up: bool,
    /// Whether the keyspace takes the changes of a running etcd, or of its original in another cluster.
    follows: bool,
}

impl From<UnfinishedRestore> for UnfinishedRow {
    fn from(unfinished: UnfinishedRestore) -> Self {
        let UnfinishedRestore { pieces, revision, given_up, follows, .. } = unfinished;
        Self { pieces, revision, given_up, follows }
    }
}

impl std::fmt::Display for UnfinishedRow {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        if self.given_up {
            return f.write_str("aborted; run `keyspace restore` again, or delete the keyspace");
        }
        if self.follows {
            return f.write_str(
                "follows an etcd or another cluster; `keyspace import`, `keyspace move` or `standby promote` finishes it",
            );
        }
        write!(
            f,
            "not finished, {} chunks received; clients are rejected until it finishes; if it has stopped, run \
             `keyspace restore` again",
            self.pieces
        )
    }
}

/// Returns the name that a subcommand addresses, and the reason why it refuses a log of that name.
fn refusal_for_logs(command: &KeyspaceCommand) -> Option<(String, &'static str)> {
    let (name, why) = match command {
        KeyspaceCommand::Save { name, .. } => {
            (name, "a snapshot file holds keys; `pontoon backup` saves logs")
        }
        KeyspaceCommand::Clone { name, .. } => (name, "copy it with `pontoon log clone`"),
        KeyspaceCommand::Rewind(args) => (
            &args.name,
            "its readers may have seen the entries that a rewind would remove; restore an earlier state with `pontoon restore \
             URL --keyspace NAME --at TIME`",
        ),
        KeyspaceCommand::Export(args) => (&args.name, "etcd has no logs"),
        _ => return None,
    };
    Some((name.clone(), why))
}

/// Runs a subcommand.
pub(crate) async fn run(command: KeyspaceCommand, global: &Global) -> anyhow::Result<()> {
    let refusal = refusal_for_logs(&command);
    let result = Box::pin(run_on_keyspace(command, global)).await;
    if let Some((name, why)) =
        refusal.filter(|_| result.as_ref().is_err_and(|error| !error.is::<Unanswered>()))
        && crate::log::description::described(&name, global).await.is_ok()
    {
        anyhow::bail!("{name:?} is a log, and this command is for keyspaces: {why}");
    }
    result
}

async fn run_on_keyspace(command: KeyspaceCommand, global: &Global) -> anyhow::Result<()> {
    match command {
        KeyspaceCommand::Create(args) => definition::run_create(args, global).await,
        KeyspaceCommand::Set(args) => {
            let name = args.name.clone();
            match definition::run_set(args, global).await? {
                true => crate::log::description::describe(name, global).await,
                false => describe(name, global).await,
            }
        }
        KeyspaceCommand::Credentials(args) => credentials::run(*args, global).await,
        KeyspaceCommand::Certificates(command) => certificates::run(command, global).await,
        KeyspaceCommand::Hosts(args) => hosts::run(args, global).await,
        KeyspaceCommand::List { deleted: false } => list(global).await,
        KeyspaceCommand::List { deleted: true } => deletion::list(GroupKind::Keyspace, global).await,
        KeyspaceCommand::Describe { name: None, from: Some(from) } => bulk::describe(&from, global).await,
        KeyspaceCommand::Describe { name, .. } => describe(name.unwrap_or_default(), global).await,
        KeyspaceCommand::Save { name, to, format, user } => {
            saved::save(&name, &to, format, user.as_deref(), global).await?;
            shard::note_left_out(&name, "saved", global).await;
            Ok(())
        }
        KeyspaceCommand::Restore(args) => restore_one(*args, global).await,
        KeyspaceCommand::Clone { name, new_name, user, without_shards, definition } => {
            let options = CloneOptions { user, overrides: definition.overrides(), without_shards };
            let cloned = clone_keyspace(&session(global)?, &name, &new_name, &options).await?;
            print_restored(&cloned, global)
        }
        KeyspaceCommand::Usage(args) => crate::keys::usage::run(args, global).await,
        KeyspaceCommand::Rewind(args) => {
            let name = args.name.clone();
            rewind(*args, global).await?;
            shard::note_left_out(&name, "rewound", global).await;
            Ok(())
        }
        KeyspaceCommand::Import(args) => import::import(*args, global).await,
        KeyspaceCommand::Export(args) => {
            shard::note_left_out(&args.name, "exported", global).await;
            export::export(*args, global).await
        }
        KeyspaceCommand::Delete(args) => deletion::delete(args, global).await,
        KeyspaceCommand::Move(args) => moves::run(args, global).await,
        KeyspaceCommand::Undelete(args) => deletion::undelete(args, global).await,
        KeyspaceCommand::Erase(args) => erase(GroupKind::Keyspace, args, global).await,
    }
}

async fn list(global: &Global) -> anyhow::Result<()> {
    let answer =
        ask(global, Retry::Always, async |client| client.list_keyspaces(ListKeyspacesRequest {}).await)
            .await?;
    let answer = Keyspaces { keyspaces: answer.keyspaces.into_iter().map(GroupDescription::from).collect() };
    let names = Names::ask(global).await;
    global.output.print(&answer, |answer| GroupDescription::keyspace_list(&answer.keyspaces, &names))
}

async fn describe(name: String, global: &Global) -> anyhow::Result<()> {
    let limits = limits::of(&name, global).await?;
    let certificates = certificates::of(&name, global).await?;
    let request = DescribeKeyspaceRequest { name };
    let answer =
        ask(global, Retry::Always, async |client| client.describe_keyspace(request.clone()).await).await?;
    let description = Description {
        keyspace: answer.keyspace.unwrap_or_default().into(),
        revision: answer.revision,
        compact_revision: answer.compact_revision,
        keys: answer.keys,
        db_size_bytes: answer.db_size_bytes,
        size: answer.size.map(Size::from),
        applied: answer.applied,
        restore: answer.restore.map(UnfinishedRow::from),
        limits: limits.limits.unwrap_or_default().into(),
        r#use: limits.r#use.map(LimitUsage::from),
        certificates,
    };
    let names = Names::ask(global).await;
    global.output.print(&description, |d| {
        let rows = [
            ("revision", d.revision.to_string()),
            ("compacted up to", or_dash(Some(d.compact_revision).filter(|revision| *revision > 0))),
            ("keys", or_dash(d.keys)),
            ("logical bytes", or_dash(d.size.map(|size| size.logical_bytes))),
            ("bytes on disk", d.db_size_bytes.to_string()),
            ("reclaimable bytes", or_dash(d.size.map(|size| size.reclaimable_bytes))),
            ("applied", d.applied.to_string()),
        ];
        let restore = d.restore.as_ref().map(|restore| ("restore", restore.to_string()));
        let limits = d.limits.rows(d.r#use.as_ref());
        let certificates = d.certificates.iter().map(certificates::Row::described);
        d.keyspace.describe(&names, rows.into_iter().chain(restore).chain(limits).chain(certificates))
    })
}
