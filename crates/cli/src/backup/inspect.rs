//! The subcommands of `pontoon backup`. None needs a cluster.

use anyhow::bail;
use clap::{Args, Subcommand};
use pontoon_archive::{BackupListing, ListedGroup, ListedRange, list_backup, rekey_backup, verify_backup};

use super::erase::{self, EraseArgs};
use super::export::{self, ExportArgs};
use super::place::{Access, Target};
use crate::Global;
use crate::output::{note, table};

/// The subcommands of `backup`.
#[derive(Debug, Subcommand)]
pub(crate) enum InspectCommand {
    /// Show the revisions and times to which each keyspace and log can be restored
    List(InspectArgs),
    /// Read every object of a backup and check it; exits with 1 if one is damaged or missing
    Verify(InspectArgs),
    /// Wrap the data keys with the first key of --encryption-key, so that the file's other keys can be destroyed
    Rekey {
        #[command(flatten)]
        args: InspectArgs,
        /// Count what has another key, and change nothing
        #[arg(long)]
        dry_run: bool,
    },
    /// Copy one tenant into a backup of its own, under a key that opens nothing else
    Export(Box<ExportArgs>),
    /// Destroy one tenant in a one-off backup, or in the history of a cluster that no longer runs
    Erase(Box<EraseArgs>),
}

/// Arguments of `backup list` and `backup verify`.
#[derive(Args, Debug)]
pub(crate) struct InspectArgs {
    /// The backup: a directory, or s3://BUCKET/PREFIX (also gs://, az://) [default: the cluster's continuous backup]
    #[arg(value_name = "DIR|URL")]
    from: Option<Target>,

    /// Only this history [default: all; for rekey, the only one]
    #[arg(long, value_name = "NAME")]
    history: Option<String>,

    #[command(flatten)]
    access: Access,
}

pub(super) async fn run(command: InspectCommand, access: Access, global: &Global) -> anyhow::Result<()> {
    let (args, verifies) = match command {
        InspectCommand::List(args) => (args, false),
        InspectCommand::Verify(args) => (args, true),
        InspectCommand::Export(args) => return export::run(*args, access, global).await,
        InspectCommand::Erase(args) => return erase::run(*args, access, global).await,
        InspectCommand::Rekey { args, dry_run } => {
            let from = args.access.or(access).open(Target::or_own(args.from, global).await?)?;
            return global.output.print(
                &rekey_backup(&from, args.history.as_deref(), dry_run).await?,
                |it| {
                    let verb = if dry_run { "would be" } else { "are" };
                    format!(
                        "{} data keys and {} objects of the previous format in history {} {verb} encrypted again, with the key {}",
                        it.data_keys, it.objects, it.history, it.key
                    )
                },
            );
        }
    };
    let (from, history) =
        (args.access.or(access).open(Target::or_own(args.from, global).await?)?, args.history.as_deref());
    let listing =
        if verifies { verify_backup(&from, history).await? } else { list_backup(&from, history).await? };
    listing.problems.iter().for_each(|problem| note(problem));
    global.output.print(&listing, if verifies { summary } else { tables })?;
    if verifies && !listing.problems.is_empty() {
        bail!("{}: the backup is not intact; see the lines above", from.shown());
    }
    Ok(())
}

fn summary(listing: &BackupListing) -> String {
    let (objects, bytes) = listing.groups.iter().fold((0, 0), |(n, b), row| (n + row.objects, b + row.bytes));
    let (groups, problems) = (listing.groups.len(), listing.problems.len());
    format!("checked {objects} pieces ({bytes} bytes) of {groups} keyspaces and logs; problems: {problems}")
}

fn tables(listing: &BackupListing) -> String {
    let header =
        ["kind", "name", "access", "from revision>", "from time", "to revision>", "to time", "bytes>"];
    let history = |rows: &[ListedGroup]| {
        let title = rows[0].history.as_ref().map(|name| format!("history {name}\n")).unwrap_or_default();
        title + &table(&header, rows.iter().flat_map(lines))
    };
    listing.groups.chunk_by(|a, b| a.history == b.history).map(history).collect::<Vec<_>>().join("\n\n")
}

/// Returns one table row for each contiguous range of restore points of a keyspace or log.
fn lines(row: &ListedGroup) -> Vec<Vec<String>> {
    let name = if row.deleted { format!("{} (deleted)", row.name) } else { row.name.clone() };
    let start = [row.kind.noun().to_owned(), name, if row.closed { "closed" } else { "open" }.to_owned()];
    let line = |range: [String; 4]| [&start[..], &range, &[row.bytes.to_string()]].concat();
    let cells = |r: &ListedRange| {
        [r.first_revision.to_string(), r.first_time.clone(), r.last_revision.to_string(), r.last_time.clone()]
    };
    if row.ranges.is_empty() {
        return vec![line(["-"; 4].map(str::to_owned))];
    }
    row.ranges.iter().map(cells).map(line).collect()
}
