//! `pontoon keyspace delete`, `undelete` and `list --deleted`.

use std::path::PathBuf;
use std::time::{Duration, UNIX_EPOCH};

use anyhow::bail;
use clap::Args;
use pontoon_cluster::{UsageError, keyspace_name};
use pontoon_proto::v1::admin_client::AdminClient;
use pontoon_proto::v1::keyspaces_client::KeyspacesClient;
use pontoon_proto::v1::{
    DeleteKeyspaceRequest, DescribeKeyspaceRequest, DescribeKeyspaceResponse, ListRetiredRequest,
    RetireRequest, RetireResponse, RetiredKeyspace, UndeleteRequest,
};
use serde::Serialize;
use tonic::Code;

use super::Global;
use super::connect::{Repeat, ask, ask_any};
use super::consent;
use super::many;
use super::output::{Hex, table};
use super::placed::{Placed, TypedId, typed_id};
use crate::units;

/// How long a deleted keyspace can be brought back if nobody says how long.
const GRACE: Duration = Duration::from_secs(24 * 3600);

/// Flags of `delete`.
#[derive(Args, Debug)]
pub(crate) struct DeleteArgs {
    /// Its name
    #[arg(required_unless_present = "from")]
    name: Option<String>,
    /// Its name once more, for scripts: then nobody is asked
    #[arg(value_name = "NAME")]
    again: Option<String>,
    /// Ask nobody; for scripts
    #[arg(long)]
    yes: bool,
    /// Its id, as `describe` shows it: no newer keyspace of the same name is deleted by mistake, and nobody is asked
    #[arg(long, value_name = "ID", value_parser = typed_id)]
    id: Option<TypedId>,
    /// How long `undelete` can bring it back; 0s: its data is removed at once [default: 24h]
    #[arg(long, value_name = "D", value_parser = units::grace)]
    grace: Option<Duration>,
    /// Delete those that a file names, a name on each line; `-` is the standard input. May be run again
    #[arg(long, value_name = "FILE", conflicts_with_all = ["name", "again", "id"])]
    from: Option<PathBuf>,
}

/// Flags of `undelete`.
#[derive(Args, Debug)]
pub(crate) struct UndeleteArgs {
    /// The name that it had
    name: String,
    /// Its id, where several deleted ones had this name
    #[arg(long, value_name = "ID", value_parser = typed_id)]
    id: Option<TypedId>,
    /// Another name, where a new keyspace has the old one
    #[arg(long = "as", value_name = "NAME", value_parser = keyspace_name)]
    new_name: Option<String>,
}

#[derive(Serialize)]
struct Deleted {
    name: String,
    deleted: bool,
    id: Hex,
    /// Until when it can be brought back; `null`: its data is being removed.
    until: Option<String>,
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

/// What is about to happen, for who has to agree.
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
        "Its data is removed at once, for ever.".to_owned()
    } else {
        format!(
            "For {} `pontoon keyspace undelete {name}` can bring it back, then its data is gone.",
            period(grace)
        )
    };
    format!(
        "The keyspace {name} (id {}) is about to be deleted. Nobody is served from it any more.{has}\n{then}\nType its name to \
         delete it:",
        Hex(keyspace.id)
    )
}

/// Deletes a keyspace, if it is certain that this one is meant.
pub(crate) async fn delete(args: DeleteArgs, global: &Global) -> anyhow::Result<()> {
    let DeleteArgs { name, again, yes, id, grace, from } = args;
    if let Some(from) = from {
        return many::delete(&from, yes, grace, global).await;
    }
    let name = name.unwrap_or_default();
    if let Some(again) = again.as_ref().filter(|again| **again != name) {
        bail!(UsageError::new(format!(
            "{name:?} and {again:?} are two names: nothing is deleted; give one name twice"
        )));
    }
    let is_certain = yes || again.is_some() || id.is_some();
    if !is_certain && !consent::can_ask() {
        bail!(UsageError::new(format!(
            "nobody is there to be asked whether to delete {name:?}; in scripts give the name twice, or --yes, or the \
             keyspace's --id"
        )));
    }
    // Who gives an id, as scripts have always had to, need not know that there is a grace.
    let told = grace.or_else(|| id.is_none().then_some(GRACE));
    let id = match id.and_then(TypedId::certain) {
        Some(id) => id,
        None => {
            let request = DescribeKeyspaceRequest { name: name.clone() };
            let found =
                ask(global, Repeat::Harmless, async |client| client.describe_keyspace(request.clone()).await)
                    .await?;
            if !is_certain {
                consent::have_typed(
                    &question(&name, &found, told.unwrap_or(GRACE)),
                    &name,
                    "nothing is deleted",
                )?;
            }
            let present = found.keyspace.unwrap_or_default().id;
            id.map_or(present, |id| id.given(Some(present)))
        }
    };
    let answer = retire(&name, id, told, global).await?;
    let deleted = Deleted { name, deleted: true, id: Hex(id), until: answer.until_ms.map(time) };
    global.output.print(&deleted, |d| match &d.until {
        Some(until) => format!(
            "keyspace {} is deleted; until {until} `pontoon keyspace undelete {}` can bring it back",
            d.name, d.name
        ),
        None => format!("keyspace {} is deleted with all its data", d.name),
    })
}

async fn retire(
    name: &str,
    id: u64,
    grace: Option<Duration>,
    global: &Global,
) -> anyhow::Result<RetireResponse> {
    let grace_ms = grace.map(|grace| u64::try_from(grace.as_millis()).unwrap_or(u64::MAX));
    ask_any(global, Repeat::MightDoItTwice, async |channel| {
        let request = RetireRequest { name: name.to_owned(), id, grace_ms };
        let answer = KeyspacesClient::new(channel.clone()).retire(request).await;
        let is_older = answer.as_ref().is_err_and(|status| status.code() == Code::Unimplemented);
        if !is_older || grace_ms.is_some_and(|grace| grace > 0) {
            return answer;
        }
        // Such a store keeps nothing that is deleted.
        let request = DeleteKeyspaceRequest { name: name.to_owned(), id };
        let answer = AdminClient::new(channel).delete_keyspace(request).await;
        answer.map(|answer| answer.map(|_| RetireResponse { until_ms: None }))
    })
    .await
}

/// Brings a deleted keyspace back.
pub(crate) async fn undelete(args: UndeleteArgs, global: &Global) -> anyhow::Result<()> {
    let UndeleteArgs { name, id, new_name } = args;
    let request = UndeleteRequest {
        name,
        id: id.map_or(0, |id| id.given(None)),
        new_name: new_name.unwrap_or_default(),
    };
    let answer = ask_any(global, Repeat::MightDoItTwice, async |channel| {
        KeyspacesClient::new(channel).undelete(request.clone()).await
    })
    .await?;
    Placed::from(answer.keyspace.unwrap_or_default()).print_ready("keyspace", global)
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

/// Shows what can be brought back.
pub(crate) async fn list(global: &Global) -> anyhow::Result<()> {
    let answer = ask_any(global, Repeat::Harmless, async |channel| {
        KeyspacesClient::new(channel).list_retired(ListRetiredRequest {}).await
    })
    .await?;
    let retired = Retired { deleted: answer.keyspaces.into_iter().map(RetiredRow::from).collect() };
    global.output.print(&retired, |retired| {
        let row =
            |row: &RetiredRow| [row.name.clone(), row.id.to_string(), row.at.clone(), row.until.clone()];
        table(&["name", "id", "deleted", "can come back until"], retired.deleted.iter().map(row))
    })
}
