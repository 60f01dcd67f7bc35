//! `pontoon backup erase`. It needs no cluster.

use clap::Args;
use pontoon_archive::erase_from_backup;
use pontoon_common::now_ms;
use pontoon_proto::v1::ErasureReceipt;

use super::place::{Access, Target};
use crate::erase::{Receipt, unambiguous};
use crate::group::{TypedId, typed_id};
use crate::{Global, consent};

/// Arguments of `backup erase`.
#[derive(Args, Debug)]
pub(crate) struct EraseArgs {
    /// The backup: a directory, or s3://BUCKET/PREFIX (also gs://, az://)
    #[arg(value_name = "DIR|URL")]
    from: Target,

    /// The log, or the keyspace that is erased with its shards
    name: String,

    /// Its id in this backup, as `backup list --output json` shows it
    #[arg(long, value_name = "ID", value_parser = typed_id)]
    id: TypedId,

    /// The history to change, if the backup has several; `backup list` shows them
    #[arg(long, value_name = "NAME")]
    history: Option<String>,

    /// Erase it from a continuous backup in which it is not deleted, without a prompt
    #[arg(long)]
    yes: bool,

    #[command(flatten)]
    access: Access,
}

pub(super) async fn run(args: EraseArgs, access: Access, global: &Global) -> anyhow::Result<()> {
    let EraseArgs { from, name, id, history, yes, access: own } = args;
    let (from, id, requested_ms) = (own.or(access).open(from)?, unambiguous(id)?, now_ms());
    let confirm = |risk: &str| consent::require(yes, risk, "nothing is erased");
    let erased = erase_from_backup(&from, history.as_deref(), (&name, id), confirm).await?;
    let receipt = ErasureReceipt {
        cluster: 0,
        name,
        id,
        is_log: erased.tenant.group.is_log,
        shards: erased.tenant.shards,
        is_identified: true,
        requested_ms,
        checked_ms: now_ms(),
        complete: erased.is_complete,
        places: erased.places,
    };
    Receipt::from(receipt).print(global)
}
