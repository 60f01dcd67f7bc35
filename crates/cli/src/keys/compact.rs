//! `pontoon compact`: discards a keyspace's history.

use std::process::ExitCode;

use clap::Args;
use pontoon_kv::EtcdError;
use pontoon_kv::internal::etcd_error;
use pontoon_proto::etcdserverpb::{CompactionRequest, RangeRequest};
use serde::Serialize;
use tonic::Response;

use super::call::KeyspaceClient;
use super::{KeyspaceArgs, code};
use crate::{Global, consent};

/// Arguments of `compact`.
#[derive(Args, Debug)]
pub(crate) struct CompactArgs {
    /// Keep the history from this revision on [default: the current revision]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(i64).range(1..))]
    revision: Option<i64>,
    /// Skip the confirmation prompt; required without a terminal
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    target: KeyspaceArgs,
}

#[derive(Serialize)]
struct Compacted {
    compact_revision: i64,
}

/// Compacts a keyspace, and waits until the called replica has removed the old versions.
pub(crate) async fn run(args: CompactArgs, global: &Global) -> anyhow::Result<ExitCode> {
    Ok(code(compact(args, global).await.map(|()| 0)))
}

async fn compact(CompactArgs { revision, yes, target }: CompactArgs, global: &Global) -> anyhow::Result<()> {
    let caller = KeyspaceClient::new(&target, global)?;
    let revision = match revision {
        Some(revision) => revision,
        None => {
            let count = RangeRequest { key: "\0".into(), count_only: true, ..RangeRequest::default() };
            let counted = caller.read(count, async |mut client, request| client.range(request).await).await?;
            counted.header.unwrap_or_default().revision
        }
    };
    let risk =
        format!("the history before revision {revision} is discarded, so only a backup can rewind to it");
    consent::require(yes, &risk, "nothing was compacted")?;
    let request = CompactionRequest { revision, physical: true };
    let compacted = caller.write(request, async |mut client, request| match client.compact(request).await {
        // That history is gone already.
        Err(status) if etcd_error(&status) == Some(EtcdError::Compacted) => Ok(Response::new(())),
        result => result.map(|response| response.map(drop)),
    });
    compacted.await?;
    global
        .output
        .print(&Compacted { compact_revision: revision }, |_| format!("compacted to revision {revision}"))
}
