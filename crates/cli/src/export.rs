//! `pontoon keyspace export`: mirrors a keyspace to an etcd. The logic is in `pontoon_archive`.

use clap::Args;
use pontoon_archive::{ExportOptions, ExportReport, cut_over_to_etcd};
use pontoon_common::keyspace_name;

use super::Global;
use super::backup::session;
use super::etcd::{Access, Member, member};

/// Arguments of `keyspace export`.
#[derive(Args, Debug)]
pub(crate) struct ExportArgs {
    /// The keyspace's name
    #[arg(value_parser = keyspace_name)]
    pub(super) name: String,

    /// Client URLs of the etcd's members; no other client may write to it
    #[arg(long, value_name = "URL,..", value_delimiter = ',', required = true, value_parser = member)]
    to: Vec<Member>,

    #[command(flatten)]
    access: Access,

    /// Log in to the keyspace as this user if it has authentication enabled
    #[arg(long, value_name = "NAME:PASSWORD")]
    user: Option<String>,

    /// Export even if the etcd lacks the keyspace's users or does not require a login
    #[arg(long)]
    without_users: bool,

    /// Exit once the etcd has caught up; the keyspace keeps accepting writes
    #[arg(long)]
    once: bool,

    /// Make the keyspace refuse puts once the etcd has caught up, and exit when the etcd has every write; `etcdctl alarm disarm`
    /// undoes that
    #[arg(long, conflicts_with = "once")]
    cut_over: bool,
}

/// Keeps an etcd up to date.
pub(super) async fn export(args: ExportArgs, global: &Global) -> anyhow::Result<()> {
    let ExportArgs { name, to, access, user, without_users, once, cut_over } = args;
    let (etcd, options) = (access.cluster(to, global.timeout)?, ExportOptions { user, without_users, once });
    let (report, state) = if cut_over {
        (cut_over_to_etcd(&session(global)?, &name, &etcd, &options).await?, "refuses puts")
    } else {
        (pontoon_archive::export(&session(global)?, &name, &etcd, &options).await?, "still accepts writes")
    };
    global.output.print(&report, |ExportReport { keyspace, revision, .. }| {
        format!(
            "the etcd has all of the keyspace {keyspace}, up to revision {revision}; the keyspace {state}"
        )
    })
}
