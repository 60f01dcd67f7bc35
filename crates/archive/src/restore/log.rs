//! Restores a log from its file.

use std::path::Path;

use anyhow::bail;
use pontoon_proto::v1::{
    AppendLogRequest, CreateLogRequest, DescribeLogRequest, ListLogsRequest, ListStoresRequest,
    ReadLogRequest, StoreState,
};
use pontoon_raft_core::types::EntryId;

use crate::session::{Retry, Session};
use crate::snapshot::log_file::Entries;

/// The number of replicas to create a log with. On too few stores it gets the default, which grows to three as stores join.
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
pub(crate) async fn log(name: &str, path: &Path, replicas: u32, session: &Session) -> anyhow::Result<bool> {
    let listed =
        session.admin(Retry::Idempotent, async |client| client.list_logs(ListLogsRequest {}).await).await?;
    if listed.logs.iter().all(|log| log.name != name) {
        let replicas = possible_replicas(name, replicas, session).await?;
        let create = CreateLogRequest { name: name.to_owned(), replicas };
        session.admin(Retry::Never, async |client| client.create_log(create.clone()).await).await?;
    }
    let mut there = There::new(name, session).await?;
    let mut saved = Entries::open(path)?;
    let (mut last, mut appended) = (EntryId::NONE.0.to_be_bytes().to_vec(), false);
    let none = last.clone();
    while let Some(entry) = saved.next()? {
        match there.next().await? {
            Some((id, data)) if id == entry.id && data == entry.data => {}
            Some(_) => {
                bail!("it is there already, and has other entries than the saved one; delete it, or leave it")
            }
            None => {
                let append = AppendLogRequest {
                    name: name.to_owned(),
                    id: entry.id.clone(),
                    // The prerequisite keeps the entries in order, and keeps other writers' entries out.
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
    if there.next().await?.is_some() {
        bail!("it is there already, and has more entries than the saved one; delete it, or leave it");
    }
    Ok(!appended && last != none)
}

/// A paginated reader of the entries that a log had when the reader was created.
struct There<'a> {
    name: &'a str,
    session: &'a Session,
    page: std::vec::IntoIter<pontoon_proto::v1::LogEntry>,
    from: u64,
    last: u64,
}

impl<'a> There<'a> {
    async fn new(name: &'a str, session: &'a Session) -> anyhow::Result<Self> {
        let request = DescribeLogRequest { name: name.to_owned() };
        let described = session
            .admin(Retry::Idempotent, async |client| client.describe_log(request.clone()).await)
            .await?;
        Ok(Self { name, session, page: Vec::new().into_iter(), from: 1, last: described.last })
    }

    async fn next(&mut self) -> anyhow::Result<Option<(bytes::Bytes, bytes::Bytes)>> {
        loop {
            if let Some(entry) = self.page.next() {
                self.from = entry.index + 1;
                return Ok((entry.index <= self.last).then_some((entry.id, entry.data)));
            }
            if self.from > self.last {
                return Ok(None);
            }
            let request = ReadLogRequest { name: self.name.to_owned(), from: self.from, entries_max: 0 };
            let page = self
                .session
                .admin(Retry::Idempotent, async |client| client.read_log(request.clone()).await)
                .await?;
            if page.entries.is_empty() {
                return Ok(None);
            }
            self.page = page.entries.into_iter();
        }
    }
}
