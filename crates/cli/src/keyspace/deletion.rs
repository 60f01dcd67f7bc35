//! `delete`, `undelete` and `list --deleted`, for keyspaces and logs.

use std::path::PathBuf;
use std::time::{Duration, UNIX_EPOCH};

use anyhow::bail;
use clap::Args;
use pontoon_archive::GroupKind;
use pontoon_common::{UsageError, keyspace_name};
use pontoon_proto::v1::admin_client::AdminClient;
use pontoon_proto::v1::keyspaces_client::KeyspacesClient;
use pontoon_proto::v1::logs_client::LogsClient;
use pontoon_proto::v1::{
    DeleteLogRequest, DescribeKeyspaceRequest, DescribeKeyspaceResponse, Keyspace, ListRetiredRequest,
    RetireRequest, RetireResponse, RetiredKeyspace, UndeleteRequest,
};
use serde::Serialize;
use tonic::{Code, Response};

use crate::Global;
use crate::client::pending::deleted_id;
use crate::connect::{Retry, ask, ask_any};
use crate::consent;
use crate::group::{GroupDescription, TypedId, typed_id};
use crate::keyspace::bulk;
use crate::output::{Hex, table, with_shards};
use crate::{purges, units};

/// The default grace period, during which a deleted keyspace can be undeleted.
const GRACE: Duration = Duration::from_secs(24 * 3600);

/// Flags of `delete`.
#[derive(Args, Debug)]
pub(crate) struct DeleteArgs {
    /// The keyspace's name
    #[arg(required_unless_present = "from")]
    name: Option<String>,
    /// The same name again, which skips the confirmation prompt
    #[arg(value_name = "NAME")]
    again: Option<String>,
    /// Skip the confirmation prompt
    #[arg(long)]
    yes: bool,
    /// Delete the keyspace only if it has this id, which protects a newer keyspace of the same name; skips the prompt
    #[arg(long, value_name = "ID", value_parser = typed_id)]
    id: Option<TypedId>,
    /// The period during which `undelete` works; 0 deletes it permanently [default: 24h]
    #[arg(long, value_name = "D", value_parser = units::grace)]
    grace: Option<Duration>,
    /// Delete the keyspaces listed in this file (names, CSV or JSON); `-` is standard input
    #[arg(long, value_name = "FILE", conflicts_with_all = ["name", "again", "id"])]
    from: Option<PathBuf>,
}

/// Flags of `undelete`.
#[derive(Args, Debug)]
pub(crate) struct UndeleteArgs {
    /// The deleted keyspace's name
    #[arg(required_unless_present = "from")]
    name: Option<String>,
    /// The keyspace's id, if several deleted keyspaces have this name
    #[arg(long, value_name = "ID", value_parser = typed_id)]
    id: Option<TypedId>,
    /// Undelete it under this name, for example because the old name is in use
    #[arg(long = "as", value_name = "NAME", value_parser = keyspace_name)]
    new_name: Option<String>,
    /// Undelete the keyspaces listed in this file (names, CSV or JSON); `-` is standard input
    #[arg(long, value_name = "FILE", conflicts_with_all = ["name", "id", "new_name"])]
    from: Option<PathBuf>,
}

#[derive(Serialize)]
struct Deleted {
    name: String,
    deleted: bool,
    id: Hex,
    /// The end of the grace period; `null` if the data is being removed.
    until: Option<String>,
    /// The shards that were deleted with the keyspace.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    shards: Vec<String>,
    /// After a permanent deletion, whether each store's files may still hold the data.
    #[serde(skip_serializing_if = "Option::is_none")]
    purges: Option<Vec<purges::Row>>,
}

fn time(ms: u64) -> String {
    humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_millis(ms)).to_string()
}

fn period(duration: Duration) -> String {
    let hours = duration.as_secs() / 3600;
    if duration == Duration::from_secs(hours * 3600) && hours <= 72 {
        return format!("{hours}h");
    }
    humantime::format_duration(duration).to_string()
}

/// The text of the confirmation prompt.
fn question(name: &str, found: &DescribeKeyspaceResponse, grace: Duration) -> String {
    let keyspace = found.keyspace.clone().unwrap_or_default();
    let has = match found.revision {
        0 => String::new(),
        revision => format!(
            " It is at revision {revision} and has {}.",
            units::bytes(found.size.map_or(found.db_size_bytes, |size| size.logical_bytes))
        ),
    };
    let then = if grace.is_zero() {
        "It cannot be undeleted, and the stores remove its data.".to_owned()
    } else {
        format!(
            "For {} `pontoon keyspace undelete {name}` can bring it back, then its data is gone.",
            period(grace)
        )
    };
    format!(
        "The keyspace {name} (id {}) is about to be deleted{}. It stops serving clients.{has}\n{then}\nType its name to \
         delete it:",
        Hex(keyspace.id),
        with_shards(&keyspace.shards)
    )
}

/// Deletes a keyspace after confirmation.
pub(crate) async fn delete(args: DeleteArgs, global: &Global) -> anyhow::Result<()> {
    let DeleteArgs { name, again, yes, id, grace, from } = args;
    // `--from` may come from the environment or a configuration file, where it must not override a name on the command line.
    if let Some(from) = from.filter(|_| name.is_none()) {
        return bulk::delete(&from, yes, grace, global).await;
    }
    let name = name.unwrap_or_default();
    if let Some(again) = again.as_ref().filter(|again| **again != name) {
        bail!(UsageError::new(format!(
            "{name:?} and {again:?} differ: nothing is deleted; give the same name twice"
        )));
    }
    let is_certain = yes || again.is_some() || id.is_some();
    if !is_certain && !consent::can_ask() {
        bail!(UsageError::new(format!(
            "deleting {name:?} needs confirmation, and there is no terminal; in scripts give the name twice, or --yes, or the \
             keyspace's --id"
        )));
    }
    // With --id, send no grace period unless one was given, and let the store apply its default. The command
    // then also works on a cluster that is too old to support grace periods.
    let requested_grace = grace.or_else(|| id.is_none().then_some(GRACE));
    let id = match id.and_then(TypedId::certain) {
        Some(id) => id,
        None => {
            let request = DescribeKeyspaceRequest { name: name.clone() };
            let found = ask(global, Retry::Always, async |client| {
                client.describe_keyspace(request.clone()).await.or_else(|status| {
                    let keyspace =
                        Some(Keyspace { id: deleted_id(&status).ok_or(status)?, ..Keyspace::default() });
                    Ok(Response::new(DescribeKeyspaceResponse { keyspace, ..Default::default() }))
                })
            })
            .await?;
            if !is_certain {
                consent::have_typed(
                    &question(&name, &found, requested_grace.unwrap_or(GRACE)),
                    &name,
                    "nothing is deleted",
                )?;
            }
            let present = found.keyspace.unwrap_or_default().id;
            id.map_or(present, |id| id.given(Some(present)))
        }
    };
    retire(GroupKind::Keyspace, name, id, requested_grace, global).await
}

/// Deletes a keyspace or a log without asking, and prints the result.
pub(crate) async fn retire(
    kind: GroupKind,
    name: String,
    id: u64,
    grace: Option<Duration>,
    global: &Global,
) -> anyhow::Result<()> {
    let grace_ms = grace.map(|grace| u64::try_from(grace.as_millis()).unwrap_or(u64::MAX));
    let retired = ask_any(global, Retry::IfNotConnected, async |channel| {
        let request = RetireRequest { name: name.clone(), id, grace_ms };
        if kind == GroupKind::Keyspace {
            return KeyspacesClient::new(channel).retire(request).await;
        }
        match LogsClient::new(channel.clone()).retire_log(request).await {
            // Release 0.4 deletes a log at once.
            Err(status)
                if status.code() == Code::Unimplemented && grace.is_none_or(|grace| grace.is_zero()) =>
            {
                let request = DeleteLogRequest { name: name.clone(), id };
                Ok(AdminClient::new(channel).delete_log(request).await?.map(|_| RetireResponse::default()))
            }
            retired => retired,
        }
    });
    let RetireResponse { until_ms, shards } = retired.await?;
    let (noun, also) = (kind.noun(), with_shards(&shards));
    // The response does not have the shards' ids, so ask about all deleted groups then.
    let groups = if shards.is_empty() { vec![id] } else { Vec::new() };
    let stores = if until_ms.is_none() { purges::list(global, &groups).await.ok() } else { None };
    let pending = purges::describe(stores.as_deref());
    let purges = stores.map(|stores| stores.into_iter().map(purges::Row::from).collect());
    let deleted = Deleted { name, deleted: true, id: Hex(id), until: until_ms.map(time), shards, purges };
    global.output.print(&deleted, |d| match &d.until {
        Some(until) => format!(
            "{noun} {} is deleted{also}; until {until} `pontoon {noun} undelete {}` can bring it back",
            d.name, d.name
        ),
        None => format!("{noun} {}{also} is permanently deleted\n{pending}", d.name),
    })
}

/// Undeletes a keyspace.
pub(crate) async fn undelete(args: UndeleteArgs, global: &Global) -> anyhow::Result<()> {
    let UndeleteArgs { name, id, new_name, from } = args;
    if let Some(from) = from.filter(|_| name.is_none()) {
        return bulk::undelete(&from, global).await;
    }
    undelete_one(GroupKind::Keyspace, name.unwrap_or_default(), id, new_name, global).await
}

/// Undeletes a keyspace or a log.
pub(crate) async fn undelete_one(
    kind: GroupKind,
    name: String,
    id: Option<TypedId>,
    new_name: Option<String>,
    global: &Global,
) -> anyhow::Result<()> {
    let request = UndeleteRequest {
        name,
        id: id.map_or(0, |id| id.given(None)),
        new_name: new_name.unwrap_or_default(),
    };
    let answer = ask_any(global, Retry::IfNotConnected, async |channel| match kind {
        GroupKind::Keyspace => KeyspacesClient::new(channel).undelete(request.clone()).await,
        GroupKind::Log => LogsClient::new(channel).undelete_log(request.clone()).await,
    })
    .await?;
    GroupDescription::from(answer.keyspace.unwrap_or_default()).print_ready(kind.noun(), global)
}

#[derive(Serialize)]
struct Retired {
    deleted: Vec<RetiredRow>,
}

#[derive(Serialize)]
struct RetiredRow {
    name: String,
    id: Hex,
    at: String,
    until: String,
}

impl From<RetiredKeyspace> for RetiredRow {
    fn from(retired: RetiredKeyspace) -> Self {
        let RetiredKeyspace { name, id, at_ms, until_ms } = retired;
        Self { name, id: Hex(id), at: time(at_ms), until: time(until_ms) }
    }
}

/// Lists the keyspaces or the logs that can be undeleted.
pub(crate) async fn list(kind: GroupKind, global: &Global) -> anyhow::Result<()> {
    let answer = ask_any(global, Retry::Always, async |channel| match kind {
        GroupKind::Keyspace => KeyspacesClient::new(channel).list_retired(ListRetiredRequest {}).await,
        GroupKind::Log => LogsClient::new(channel).list_retired_logs(ListRetiredRequest {}).await,
    })
    .await?;
    let retired = Retired { deleted: answer.keyspaces.into_iter().map(RetiredRow::from).collect() };
    global.output.print(&retired, |retired| {
        let row =
            |row: &RetiredRow| [row.name.clone(), row.id.to_string(), row.at.clone(), row.until.clone()];
        table(&["name", "id", "deleted", "recoverable until"], retired.deleted.iter().map(row))
    })
}
