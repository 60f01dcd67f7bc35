//! Restores a log from its file.

use std::path::Path;

use anyhow::bail;
use pontoon_proto::v1::{AppendLogRequest, CreateLogRequest, ListLogsRequest, ListStoresRequest, StoreState};
use pontoon_raft_core::types::EntryId;

use crate::session::{Retry, Session};
use crate::snapshot::log_file::Entries;
use crate::snapshot::log_reader::LogReader;

/// Returns the replica count to request for a restored log: `wanted` if the cluster has that many stores.
/// Otherwise 0, which selects the default: up to three replicas, added as stores join.
async fn possible_replicas(name: &str, wanted: u32, session: &Session) -> anyhow::Result<u32> {
    let stores = session
        .admin(Retry::Idempotent, async |client| client.list_stores(ListStoresRequest {}).await)
        .await?;
    let members = stores.stores.iter().filter(|store| store.state() == StoreState::Member).count();
    if wanted as usize <= members {
        return Ok(wanted);
    }
    if wanted != 3 {
        session.note(&format!(
            "log {name} had {wanted} replicas and the cluster has {members} stores; it gets up to three"
        ));
    }
    Ok(0)
}

/// Restores a log. Returns whether an earlier run had already done so.
pub(crate) async fn restore_log(
    name: &str,
    path: &Path,
    replicas: u32,
    session: &Session,
) -> anyhow::Result<bool> {
    let listed =
        session.admin(Retry::Idempotent, async |client| client.list_logs(ListLogsRequest {}).await).await?;
    if listed.logs.iter().all(|log| log.name != name) {
        let replicas = possible_replicas(name, replicas, session).await?;
        let create = CreateLogRequest { name: name.to_owned(), replicas };
        session.admin(Retry::Never, async |client| client.create_log(create.clone()).await).await?;
    }
    let mut existing = LogReader::open(name, session).await?;
    let mut saved = Entries::open(path)?;
    let (mut last, mut appended) = (EntryId::NONE.0.to_be_bytes().to_vec(), false);
    let none = last.clone();
    while let Some(entry) = saved.next()? {
        match existing.next().await? {
            Some(found) if found.id == entry.id && found.data == entry.data => {}
            Some(_) => {
                bail!(
                    "it exists already, and its entries differ from the saved ones; delete it to restore it"
                )
            }
            None => {
                let append = AppendLogRequest {
                    name: name.to_owned(),
                    id: entry.id.clone(),
                    // Append only if the previous entry is still the log's last. That keeps the entries in
                    // order, and keeps other writers' entries out.
                    prerequisite: Some(last.clone().into()),
                    data: entry.data.clone(),
                };
                session
                    .admin(Retry::Idempotent, async |client| client.append_log(append.clone()).await)
                    .await?;
                appended = true;
            }
        }
        last = entry.id.to_vec();
    }
    if existing.next().await?.is_some() {
        bail!("it exists already, and has more entries than the saved one; delete it to restore it");
    }
    Ok(!appended && last != none)
}
