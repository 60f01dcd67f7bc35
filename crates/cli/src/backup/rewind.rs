//! `pontoon keyspace rewind`.

use anyhow::bail;
use clap::Args;
use pontoon_archive::{RewindOptions, RewindReport, RewindScope, Until};
use pontoon_common::{UsageError, keyspace_name};

use super::place::{Access, Target, restore_point};
use super::session::session;
use crate::Global;

/// Arguments of `keyspace rewind`.
#[derive(Args, Debug)]
pub(crate) struct RewindArgs {
    /// The keyspace's name
    #[arg(value_parser = keyspace_name)]
    pub(crate) name: String,

    /// A revision, or a time: `2026-12-21 14:03:00` (UTC) or `10m ago`; a time needs --backup, or a keyspace that records authors
    #[arg(long = "at", value_name = "TIME|REVISION", value_parser = target)]
    to: (Until, bool),

    /// Rewind only the keys with this prefix; can be given several times
    #[arg(long, value_name = "PREFIX")]
    prefix: Vec<String>,

    /// Rewind only this Kubernetes namespace and all objects in it
    #[arg(long, value_name = "NAME")]
    kubernetes_namespace: Option<String>,

    /// List the changes and write nothing
    #[arg(long)]
    dry_run: bool,

    /// Take the old state from this backup instead of the keyspace's history; without a value, from the cluster's
    /// continuous backup
    #[arg(long, value_name = "DIR|URL")]
    #[expect(clippy::option_option, reason = "clap's type of a flag with an optional value")]
    backup: Option<Option<Target>>,

    /// The backup's history, if it has several or belongs to another cluster
    #[arg(long, value_name = "NAME", requires = "backup")]
    history: Option<String>,

    /// Log in as this user if the keyspace has authentication enabled
    #[arg(long, value_name = "NAME:PASSWORD")]
    user: Option<String>,

    #[command(flatten)]
    access: Access,
}

/// Parses the value of `--at`, and returns whether it is a relative time.
fn target(text: &str) -> Result<(Until, bool), String> {
    Ok((restore_point(text)?, text.trim_end().ends_with("ago")))
}

/// Rewinds a keyspace, and prints the result.
pub(crate) async fn rewind(args: RewindArgs, global: &Global) -> anyhow::Result<()> {
    let RewindArgs { name, to, prefix, kubernetes_namespace, dry_run, backup, history, user, access } = args;
    if backup.is_none() && !access.is_unset() {
        return Err(UsageError::new("--endpoint-url and --region need --backup").into());
    }
    let backup = match backup {
        Some(given) => Some(access.open(Target::or_own(given, global).await?)?),
        None => None,
    };
    let (to, is_relative) = to;
    let options = RewindOptions { to, dry_run, backup, history, user, ..RewindOptions::default() };
    let mut scope = RewindScope::default();
    (scope.prefixes, scope.kubernetes_namespace, scope.is_relative) =
        (prefix, kubernetes_namespace, is_relative);
    let rewound = pontoon_archive::rewind_scope(&session(global)?, &name, &options, &scope).await?;
    global.output.print(&rewound, text)?;
    if let [first, rest @ ..] = &rewound.conflicts[..] {
        bail!(
            "{first} and {} other keys were written during the rewind and keep their new values; run it again with --at {} to \
             rewind them too",
            rest.len(),
            rewound.to_revision
        );
    }
    Ok(())
}

fn text(report: &RewindReport) -> String {
    let RewindReport { keyspace, to_revision, put, deleted, leased, .. } = report;
    let counts = format!(
        "{} keys put, {} deleted, {} with a lease left alone",
        put.len(),
        deleted.len(),
        leased.len()
    );
    if !report.dry_run {
        let partly = if leased.is_empty() && report.conflicts.is_empty() { "" } else { " only partly" };
        return format!("keyspace {keyspace} is{partly} rewound to revision {to_revision}: {counts}");
    }
    let lists = [("put", put), ("delete", deleted), ("leave", leased)];
    let lines = lists.iter().flat_map(|(verb, keys)| keys.iter().map(move |key| format!("{verb} {key}\n")));
    format!(
        "{}keyspace {keyspace} would be rewound to revision {to_revision}: {counts}",
        lines.collect::<String>()
    )
}
