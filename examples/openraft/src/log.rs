//! openraft's log storage on one group of a `LogStore`. Many groups can share the store, and so its syncs.
//!
//! | openraft | `pontoon-storage` |
//! |---|---|
//! | the entry at index `i`, from 0 | a command at index `i + 1`, in term 0, whose payload is the whole entry |
//! | `truncate_after`, `purge` | `GroupWrite::truncate_from`, `GroupWrite::compact` |
//! | the vote, the id of the last purged entry | notes, because openraft may change its vote within a term |

use std::fmt::Debug;
use std::io::{Error, Result};
use std::ops::{Bound, RangeBounds};

use openraft::storage::{IOFlushed, RaftLogStorage};
use openraft::type_config::alias::{EntryOf, LogIdOf, VoteOf};
use openraft::{LogState, RaftLogReader};
use pontoon_raft_core::{Entry, EntryId, GroupId, LogIndex, Payload, SnapshotMeta, StoreId, Term};
use pontoon_storage::{GroupState, GroupWrite, LogStore, StoreFailed};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::Types;

#[derive(Clone)]
pub struct Log {
    store: LogStore,
    group: GroupId,
}

fn position(index: u64) -> LogIndex {
    LogIndex(index.saturating_add(1))
}

impl Log {
    /// Opens a group's log, and creates it if it is new. Blocks on the disk.
    pub fn open(store: LogStore, group: GroupId) -> std::result::Result<Self, StoreFailed> {
        store
            .commit(GroupWrite { group, create: Some(StoreId(1).into()), ..GroupWrite::default() }.into())?;
        Ok(Self { store, group })
    }

    fn state(&self) -> GroupState {
        self.store.group(self.group).expect("`open` has created the group")
    }

    async fn write(&self, write: GroupWrite) -> Result<()> {
        let (done, durable) = tokio::sync::oneshot::channel();
        let batch = GroupWrite { group: self.group, ..write }.into();
        self.store.submit(batch, Box::new(move |result| drop(done.send(result))));
        durable.await.map_err(Error::other)?.map_err(Error::other)
    }

    fn note<T: DeserializeOwned>(&self, name: &str) -> Result<Option<T>> {
        let note = self.store.note(&format!("{name}/{}", self.group));
        note.map(|json| serde_json::from_slice(&json)).transpose().map_err(Error::other)
    }

    async fn put_note(&self, name: &str, value: impl Serialize) -> Result<()> {
        let (store, key) = (self.store.clone(), format!("{name}/{}", self.group));
        let json = serde_json::to_vec(&value).map_err(Error::other)?;
        let put = tokio::task::spawn_blocking(move || store.put_note(&key, &json));
        put.await.map_err(Error::other)?.map_err(Error::other)
    }
}

impl RaftLogReader<Types> for Log {
    async fn try_get_log_entries<R: RangeBounds<u64> + Clone + Debug + Send>(
        &mut self,
        range: R,
    ) -> Result<Vec<EntryOf<Types>>> {
        let start = match range.start_bound() {
            Bound::Included(index) => position(*index),
            Bound::Excluded(index) => position(index.saturating_add(1)),
            Bound::Unbounded => LogIndex::ZERO,
        };
        let end = match range.end_bound() {
            Bound::Included(index) => position(index.saturating_add(1)),
            Bound::Excluded(index) => position(*index),
            Bound::Unbounded => LogIndex(u64::MAX),
        };
        let GroupState { first_index, last_index, .. } = self.state();
        let (start, end) = (start.max(first_index), end.min(last_index.next()));
        let stored = self.store.entries(self.group, start..end.max(start), u64::MAX).map_err(Error::other)?;
        let decode = |entry: Entry| match entry.payload {
            Payload::Command(json) => Some(serde_json::from_slice(&json).map_err(Error::other)),
            _ => None,
        };
        stored.into_iter().filter_map(decode).collect()
    }

    async fn read_vote(&mut self) -> Result<Option<VoteOf<Types>>> {
        self.note("vote")
    }
}

impl RaftLogStorage<Types> for Log {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<Types>> {
        let last_purged_log_id = self.note("purged")?;
        let last = self.try_get_log_entries(self.state().last_index.prev().0..).await?.pop();
        Ok(LogState {
            last_purged_log_id,
            last_log_id: last.map(|entry| entry.log_id).max(last_purged_log_id),
        })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &VoteOf<Types>) -> Result<()> {
        self.put_note("vote", vote).await
    }

    /// Returns as soon as the entries are readable. The store's writer thread reports when they are durable.
    async fn append<I>(&mut self, appended: I, flushed: IOFlushed<Types>) -> Result<()>
    where
        I: IntoIterator<Item = EntryOf<Types>> + Send,
        I::IntoIter: Send,
    {
        let mut write = GroupWrite { group: self.group, ..GroupWrite::default() };
        let stored = |index, payload| Entry { index, term: Term::ZERO, id: EntryId::NONE, payload };
        let GroupState { first_index, last_index, .. } = self.state();
        let mut next = last_index.next();
        for entry in appended {
            let index = position(entry.log_id.index);
            if index < first_index {
                continue; // The entry is already purged.
            }
            if index < next {
                write.truncate_from = Some(index);
            }
            // The store allows no gaps. A running openraft leaves none, but its test suite does.
            write.entries.extend((next.0..index.0).map(|gap| stored(LogIndex(gap), Payload::Noop)));
            let json = serde_json::to_vec(&entry).map_err(Error::other)?;
            write.entries.push(stored(index, Payload::Command(json.into())));
            next = index.next();
        }
        self.store
            .submit(write.into(), Box::new(|result| flushed.io_completed(result.map_err(Error::other))));
        Ok(())
    }

    async fn truncate_after(&mut self, last: Option<LogIdOf<Types>>) -> Result<()> {
        let from = position(last.map_or(0, |last| last.index + 1)).max(self.state().first_index);
        self.write(GroupWrite { truncate_from: Some(from), ..GroupWrite::default() }).await
    }

    async fn purge(&mut self, through: LogIdOf<Types>) -> Result<()> {
        // The note comes first. After a crash in between, the log merely keeps some purged entries until the next purge.
        self.put_note("purged", through).await?;
        let compact = Some(SnapshotMeta { index: position(through.index), ..SnapshotMeta::default() });
        self.write(GroupWrite { compact, ..GroupWrite::default() }).await
    }
}
