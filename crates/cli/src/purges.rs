//! `pontoon store purges`, and what the commands that delete a group permanently say about its bytes.

use anyhow::bail;
use pontoon_common::diagnosis::listed;
use pontoon_node::internal::purge::PURGE_TIME_MAX;
use pontoon_proto::v1::purges_client::PurgesClient;
use pontoon_proto::v1::store_purges::State;
use pontoon_proto::v1::{ListPurgesRequest, StorePurges};
use serde::Serialize;

use crate::Global;
use crate::connect::{Retry, ask_any};
use crate::output::{Hex, or_dash, table};

/// Asks every store which of `groups` may be in its files. No groups mean all that are permanently deleted.
///
/// # Errors
/// No endpoint responds, or the one that does runs release 0.4.
pub(crate) async fn list(global: &Global, groups: &[u64]) -> anyhow::Result<Vec<StorePurges>> {
    let answer = ask_any(global, Retry::Always, async |channel| {
        let request = ListPurgesRequest { groups: groups.to_vec() };
        PurgesClient::new(channel).max_decoding_message_size(usize::MAX).list_purges(request).await
    });
    Ok(answer.await?.stores)
}

/// One store's answer in a command's output.
#[derive(Serialize)]
pub(crate) struct Row {
    store: String,
    state: &'static str,
    /// The ids of the groups.
    pending: Vec<Hex>,
    reason: Option<String>,
}

impl From<StorePurges> for Row {
    fn from(purges: StorePurges) -> Self {
        let state = match purges.state() {
            State::Unanswered => "unanswered",
            State::Pending => "pending",
            State::Clean => "clean",
        };
        let StorePurges { name, pending, reason, .. } = purges;
        let (pending, reason) =
            (pending.into_iter().map(Hex).collect(), Some(reason).filter(|it| !it.is_empty()));
        Self { store: name, state, pending, reason }
    }
}

/// Says which stores may still have the bytes of deleted groups. `stores` is `None` if they could not be asked.
pub(crate) fn describe(stores: Option<&[StorePurges]>) -> String {
    let Some(stores) = stores else {
        return "the stores' files may still hold the data; `pontoon store purges` shows what is pending"
            .to_owned();
    };
    let left = || stores.iter().filter(|store| store.state() != State::Clean);
    if left().next().is_none() {
        return "no store's files hold the data any more".to_owned();
    }
    let working: Vec<_> = left().filter(|it| it.reason.is_empty()).map(|it| it.name.clone()).collect();
    let minutes = PURGE_TIME_MAX.as_secs() / 60;
    let working = (!working.is_empty()).then(|| {
        format!(
            "the data is still in the files of {}, and is removed within {minutes} minutes",
            listed(&working)
        )
    });
    let delayed = left().filter(|it| !it.reason.is_empty());
    let delayed =
        delayed.map(|it| format!("the files of {} may still hold the data: {}", it.name, it.reason));
    let advice = "`pontoon store purges` shows what is pending".to_owned();
    working.into_iter().chain(delayed).chain([advice]).collect::<Vec<_>>().join("\n")
}

#[derive(Serialize)]
struct Purges {
    stores: Vec<Row>,
}

/// Prints what is pending on each store, and fails unless all are clean.
pub(crate) async fn show(global: &Global) -> anyhow::Result<()> {
    let stores = list(global, &[]).await?;
    let left: Vec<_> =
        stores.iter().filter(|it| it.state() != State::Clean).map(|it| it.name.clone()).collect();
    global.output.print(&Purges { stores: stores.into_iter().map(Row::from).collect() }, |purges| {
        let cells = |row: &Row| {
            let groups = Some(row.pending.len()).filter(|count| *count > 0);
            [row.store.clone(), row.state.to_owned(), or_dash(groups), or_dash(row.reason.as_ref())]
        };
        table(&["store", "state", "groups", "reason"], purges.stores.iter().map(cells))
    })?;
    if !left.is_empty() {
        bail!("the files of {} may still hold deleted data", listed(&left));
    }
    Ok(())
}
