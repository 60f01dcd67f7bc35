//! `keyspace delete --from` and `undelete --from`.
//!
//! A name can belong to one live keyspace and to several deleted ones. An entry with an id affects only the keyspace with that id.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

use anyhow::bail;
use futures_util::{StreamExt as _, stream};
use pontoon_common::UsageError;
use pontoon_proto::v1::admin_client::AdminClient;
use pontoon_proto::v1::keyspaces_client::KeyspacesClient;
use pontoon_proto::v1::{
    DescribeKeyspaceRequest, KeyspaceOutcome, ListKeyspacesRequest, ListRetiredRequest, RetireManyRequest,
    RetireRequest, UndeleteRequest,
};
use pontoon_registry::internal::parent_name;
use tokio::time::timeout;
use tonic::{Code, Response, Status};

use super::{BATCH, RESPONSE_TIMEOUT, Tally, send_all};
use crate::client::pending::{deleted_id, until_settled};
use crate::connect::{Retry, StoreChannel, ask, ask_any};
use crate::keyspace::list_file::{self, Entry};
use crate::output::Hex;
use crate::output::note;
use crate::purges;
use crate::{Global, consent};

/// The maximum number of concurrent calls for keyspaces that are selected by id, which the bulk streams do
/// not support.
const CALLS_IN_FLIGHT_MAX: usize = 32;

/// The ids of the live keyspace and of the deleted keyspaces that share one name.
#[derive(Clone, Debug, Default)]
struct Ids {
    live: Option<u64>,
    deleted: Vec<u64>,
}

/// The action for one entry of the `--from` list.
#[derive(Debug, PartialEq, Eq)]
enum Step {
    /// Delete or undelete the keyspace with this id.
    ById(u64),
    /// Delete the live keyspace of this name, if there is one.
    ByName,
    Unchanged,
    Refuse(String),
}

fn ambiguous() -> Step {
    Step::Refuse(
        "several keyspaces, live or deleted, have this name; add its id to the list (`pontoon keyspace list --deleted` shows \
         the ids)"
            .to_owned(),
    )
}

/// Chooses the action for one entry of `delete --from`. `purge` is `--grace 0`, which also removes keyspaces
/// that are already deleted.
fn deletion_step(id: Option<u64>, ids: &Ids, purge: bool) -> Step {
    match (id, ids.live, &ids.deleted[..]) {
        (Some(id), Some(live), _) if id == live => Step::ById(id),
        (Some(id), _, deleted) if deleted.contains(&id) && purge => Step::ById(id),
        (Some(id), _, deleted) if deleted.contains(&id) => Step::Unchanged,
        (Some(id), Some(live), _) => Step::Refuse(format!(
            "not deleted: the keyspace of this name has the id {}, not {}",
            Hex(live),
            Hex(id)
        )),
        (Some(_), None, _) => Step::Unchanged,
        (None, None, [only]) if purge => Step::ById(*only),
        // With `--grace 0` the data is removed for good, so reject a name that matches several live or
        // deleted keyspaces.
        (None, _, [_, ..]) if purge => ambiguous(),
        (None, ..) => Step::ByName,
    }
}

fn undeletion_step(id: Option<u64>, ids: &Ids) -> Step {
    match (id, ids.live, &ids.deleted[..]) {
        (Some(id), Some(live), _) if id == live => Step::Unchanged,
        (Some(id), _, deleted) if deleted.contains(&id) => Step::ById(id),
        (None, Some(_), []) => Step::Unchanged,
        (None, _, [only]) => Step::ById(*only),
        (None, _, [_, _, ..]) => ambiguous(),
        _ => Step::Refuse("there is no such deleted keyspace; its grace period may have ended".to_owned()),
    }
}

/// The entries of a `--from` list of keyspaces, grouped by the action that they need.
#[derive(Default)]
struct Plan {
    by_id: Vec<(String, u64)>,
    by_name: Vec<String>,
    /// The outcomes of the list entries that need no call to a store, because they are unchanged or refused.
    settled: Vec<KeyspaceOutcome>,
}

impl Plan {
    async fn new(
        entries: Vec<Entry>,
        step: impl Fn(Option<u64>, &Ids) -> Step,
        global: &Global,
    ) -> anyhow::Result<Self> {
        let (known, unknown) = (ids_by_name(global).await?, Ids::default());
        let mut plan = Self::default();
        for Entry { name, id, .. } in entries {
            match step(id, known.get(&name).unwrap_or(&unknown)) {
                Step::ById(id) => plan.by_id.push((name, id)),
                Step::ByName => plan.by_name.push(name),
                Step::Unchanged => {
                    plan.settled.push(KeyspaceOutcome { name, id: 0, unchanged: true, error: String::new() });
                }
                Step::Refuse(error) => {
                    plan.settled.push(KeyspaceOutcome { name, id: 0, unchanged: false, error });
                }
            }
        }
        Ok(plan)
    }

    /// Plans again the deletions by id that an earlier command has left pending. `ids` has the list's names with their ids.
    async fn repeat_unfinished(
        &mut self,
        ids: &BTreeSet<(String, u64)>,
        global: &Global,
    ) -> anyhow::Result<()> {
        let channel = &ask_any(global, Retry::Always, async |channel| Ok(Response::new(channel))).await?;
        let check = async |outcome: KeyspaceOutcome| {
            let asked = timeout(RESPONSE_TIMEOUT, unfinished_deletion(channel.clone(), outcome.name.clone()));
            let id = if outcome.unchanged { asked.await? } else { None };
            anyhow::Ok((id.filter(|id| ids.contains(&(outcome.name.clone(), *id))), outcome))
        };
        let mut checked =
            stream::iter(std::mem::take(&mut self.settled)).map(check).buffered(CALLS_IN_FLIGHT_MAX);
        while let Some(result) = checked.next().await {
            match result? {
                (Some(id), outcome) => self.by_id.push((outcome.name, id)),
                (None, outcome) => self.settled.push(outcome),
            }
        }
        Ok(())
    }
}

/// Asks a store for the [`deleted_id`] of a keyspace.
async fn unfinished_deletion(channel: StoreChannel, name: String) -> Option<u64> {
    deleted_id(&AdminClient::new(channel).describe_keyspace(DescribeKeyspaceRequest { name }).await.err()?)
}

async fn ids_by_name(global: &Global) -> anyhow::Result<BTreeMap<String, Ids>> {
    let live =
        ask(global, Retry::Always, async |client| client.list_keyspaces(ListKeyspacesRequest {}).await)
            .await?;
    let deleted = ask_any(global, Retry::Always, async |channel| {
        KeyspacesClient::new(channel)
            .max_decoding_message_size(usize::MAX)
            .list_retired(ListRetiredRequest {})
            .await
    })
    .await?;
    let mut known = BTreeMap::<_, Ids>::new();
    for keyspace in live.keyspaces {
        known.entry(keyspace.name).or_default().live = Some(keyspace.id);
    }
    for keyspace in deleted.keyspaces {
        known.entry(keyspace.name).or_default().deleted.push(keyspace.id);
    }
    Ok(known)
}

/// Makes one call per keyspace, concurrently over one connection.
async fn call_each(
    keyspaces: Vec<(String, u64)>,
    tally: &mut Tally,
    global: &Global,
    call: impl AsyncFn(KeyspacesClient<StoreChannel>, String, u64) -> Result<(), Status>,
) -> anyhow::Result<()> {
    let channel = ask_any(global, Retry::Always, async |channel| Ok(Response::new(channel))).await?;
    let (client, call) = (&KeyspacesClient::new(channel), &call);
    let calls = stream::iter(keyspaces).map(|(name, id)| async move {
        let response = until_settled(global, async || {
            let timed_out = |_| Err(Status::unavailable(format!("no response within {RESPONSE_TIMEOUT:?}")));
            timeout(RESPONSE_TIMEOUT, call(client.clone(), name.clone(), id)).await.unwrap_or_else(timed_out)
        });
        let response = response.await.unwrap_or_else(|pending| Err(Status::unavailable(pending.to_string())));
        (name, id, response)
    });
    let mut responses = calls.buffered(CALLS_IN_FLIGHT_MAX);
    while let Some((name, id, response)) = responses.next().await {
        let error = match response {
            Ok(()) => String::new(),
            Err(status) => match status.code() {
                Code::FailedPrecondition | Code::AlreadyExists | Code::NotFound | Code::Aborted => {
                    status.message().to_owned()
                }
                // Abort on any other error, because the remaining calls would fail in the same way.
                _ => bail!("{name}: {}; run the command again to resume", status.message()),
            },
        };
        tally.add(vec![KeyspaceOutcome { name, id, unchanged: false, error }]);
    }
    Ok(())
}

fn confirm(entries: &[Entry], purge: bool) -> anyhow::Result<()> {
    let total = entries.len();
    if !consent::can_ask() {
        bail!(UsageError::new(format!(
            "deleting {total} keyspaces needs confirmation, and there is no terminal; in scripts give --yes"
        )));
    }
    let [first, last] =
        [entries.first(), entries.last()].map(|entry| entry.map_or("", |entry| entry.name.as_str()));
    let data = if purge { " They cannot be undeleted, and the stores remove their data." } else { "" };
    let question = format!(
        "{total} keyspaces are about to be deleted, from {first} to {last}. They and their shards stop serving clients.{data}\nType their \
         number to delete them:"
    );
    consent::have_typed(&question, &total.to_string(), "nothing is deleted")
}

/// Deletes the keyspaces of a list.
pub(crate) async fn delete(
    from: &Path,
    is_confirmed: bool,
    grace: Option<Duration>,
    global: &Global,
) -> anyhow::Result<()> {
    let entries = list_file::read(from)?;
    let (total, purge) = (entries.len(), grace == Some(Duration::ZERO));
    if !is_confirmed {
        confirm(&entries, purge)?;
    }
    let ids: BTreeSet<_> = entries.iter().filter_map(|entry| Some((entry.name.clone(), entry.id?))).collect();
    let mut plan = Plan::new(entries, |id, ids| deletion_step(id, ids, purge), global).await?;
    plan.repeat_unfinished(&ids, global).await?;
    let mut tally = Tally::new(total);
    tally.add(plan.settled);
    let grace_ms = grace.map(|grace| u64::try_from(grace.as_millis()).unwrap_or(u64::MAX));
    let requests =
        plan.by_name.chunks(BATCH).map(|batch| RetireManyRequest { names: batch.to_vec(), grace_ms });
    let requests: Vec<_> = requests.collect();
    let call = async |channel, requests| KeyspacesClient::new(channel).retire_many(requests).await;
    send_all(global, &requests, call, |response| tally.add(response.outcomes)).await?;
    let retire = async |mut client: KeyspacesClient<StoreChannel>, name, id| {
        client.retire(RetireRequest { name, id, grace_ms }).await.map(drop)
    };
    // A parent takes its shards along. If they are listed too, a purge must reach them first.
    let listed: BTreeSet<_> = plan.by_id.iter().map(|(name, _)| name.clone()).collect();
    let (shards, others): (Vec<_>, Vec<_>) = plan
        .by_id
        .into_iter()
        .partition(|(name, _)| purge && parent_name(name).is_some_and(|parent| listed.contains(parent)));
    for keyspaces in [shards, others] {
        call_each(keyspaces, &mut tally, global, &retire).await?;
    }
    tally.finish(global, ["deleted", "already gone"])?;
    if purge {
        purges::describe(purges::list(global, &[]).await.ok().as_deref()).lines().for_each(note);
    }
    Ok(())
}

/// Undeletes the keyspaces of a list.
pub(crate) async fn undelete(from: &Path, global: &Global) -> anyhow::Result<()> {
    let entries = list_file::read(from)?;
    let total = entries.len();
    let plan = Plan::new(entries, undeletion_step, global).await?;
    let mut tally = Tally::new(total);
    tally.add(plan.settled);
    call_each(plan.by_id, &mut tally, global, async |mut client, name, id| {
        client.undelete(UndeleteRequest { name, id, new_name: String::new() }).await.map(drop)
    })
    .await?;
    tally.finish(global, ["undeleted", "not deleted"])
}
