//! `pontoon keyspace import`: copies a running etcd into a keyspace. The logic is in `pontoon_archive`.

use std::time::Duration;

use clap::Args;
use clap::builder::NonEmptyStringValueParser;
use futures_util::FutureExt as _;
use pontoon_archive::{CutOverOptions, ImportOptions};
use pontoon_common::keyspace_name;
use tokio::sync::oneshot;

use super::backup::asking_session;
use super::etcd::{Access, Member, member};
use super::saved::definition::DefinitionArgs;
use super::{Global, units};

/// Arguments of `keyspace import`.
#[derive(Args, Debug)]
pub(crate) struct ImportArgs {
    /// The new keyspace's name: 1 to 63 lower-case letters, digits or inner hyphens
    #[arg(value_parser = keyspace_name)]
    name: String,

    /// Client URLs of the etcd's members
    #[arg(long, value_name = "URL,..", value_delimiter = ',', required = true, value_parser = member)]
    from: Vec<Member>,

    #[command(flatten)]
    access: Access,

    /// Import one tenant of a shared etcd: the keys with this prefix, their leases, and the users with access to them
    #[arg(long, value_name = "PREFIX", conflicts_with = "fence", value_parser = NonEmptyStringValueParser::new())]
    prefix: Option<String>,

    /// Omit users and roles, which disables authentication
    #[arg(long)]
    without_users: bool,

    /// Cut over without waiting for Enter
    #[arg(long)]
    cut_over: bool,

    #[command(flatten)]
    safety: CutOverArgs,

    #[command(flatten)]
    definition: DefinitionArgs,
}

/// Flags that protect against lost writes during the cut-over.
#[derive(Args, Clone, Copy, Debug)]
pub(crate) struct CutOverArgs {
    /// Make the etcd refuse puts from the cut-over on, by raising its NOSPACE alarm; `etcdctl alarm disarm` undoes that [default,
    /// except with --prefix]
    #[arg(long)]
    fence: bool,

    /// Let the etcd accept writes after the cut-over, which the keyspace never gets
    #[arg(long, conflicts_with = "fence")]
    no_fence: bool,

    /// Do not ask before a cut-over that leaves the etcd unfenced, with --no-fence or --prefix, or that opens `default` with outdated users
    #[arg(long)]
    yes: bool,

    /// Open the keyspace only after the etcd has had no write for this long [default: 1s, or 15s without a fence]
    #[arg(long, value_name = "D", value_parser = units::duration)]
    quiet_for: Option<Duration>,

    /// Watch the etcd for this long after the cut-over, and fail if it gets a write
    #[arg(long, value_name = "D", default_value = "10s", value_parser = units::duration)]
    watch_for: Duration,
}

/// Copies an etcd into a keyspace, and applies the etcd's later changes until the cut-over to the keyspace.
pub(super) async fn import(args: ImportArgs, global: &Global) -> anyhow::Result<()> {
    let ImportArgs { name, from, access, prefix, without_users, cut_over, safety, definition } = args;
    let CutOverArgs { fence, no_fence, yes, quiet_for, watch_for } = safety;
    let (etcd, trigger) = (access.cluster(from, global.timeout)?, (!cut_over).then(|| enter_key().boxed()));
    let cut_over = CutOverOptions { fence: fence || !no_fence, quiet_for, watch_for };
    let options = ImportOptions { prefix, without_users, overrides: definition.overrides(), cut_over };
    let report =
        pontoon_archive::import(&asking_session(global, yes)?, &name, &etcd, &options, trigger).await?;
    global.output.print(&report, |report| {
        format!(
            "keyspace {} with id {} takes over at revision {}, {} ms after the last check of the etcd",
            report.keyspace, report.id, report.revision, report.cut_over_ms
        )
    })
}

/// Completes when the user presses Enter. The end of standard input does not complete it.
async fn enter_key() {
    let (sender, pressed) = oneshot::channel();
    // Read on a plain thread, because a pending read on tokio's `stdin` would block the runtime's shutdown.
    std::thread::spawn(move || {
        if let Ok(1..) = std::io::stdin().read_line(&mut String::new()) {
            let _ = sender.send(());
        }
    });
    if pressed.await.is_err() {
        std::future::pending::<()>().await;
    }
}
