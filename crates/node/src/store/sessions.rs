//! Applies a retried command once (client sessions, Raft thesis 6.3), for any state machine.
//!
//! A command ends with its [`RequestId`]. The session table has the latest sequence number and reply of each client, and
//! a command with an older or equal number is skipped. The table is part of the replicated state, but has a file of its
//! own, which cannot be written atomically with the wrapped state machine. The file is therefore never ahead of that
//! state. After a restart, the node replays the log from the file's index; entries that the state already includes only
//! update the table, and their replies are unknown.
//!
//! The table is bounded, so a retry can outlive the session of its first attempt. Each command therefore comes with an
//! index that precedes all its attempts, and the replicas reject it if sessions from after that index may have been evicted.
//! Only a table with a version records that horizon, so a version entry precedes the first such command. A caller's own retries
//! have no such index, so the table also keeps a filter of the clients that it has evicted.

mod evicted;
mod table;

use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, PoisonError};

use bytes::Bytes;
use pontoon_platform::sync::{Mutex, MutexGuard};
use pontoon_raft_core::types::{GroupId, LogIndex};

pub(super) use self::table::Summary;
use self::table::Table;
use super::entry::{Entry, Items, RequestId, expired_reply, put_reply};
use super::snapshot_file::SnapshotFile;
use super::state_type::check_version;
use crate::state_machine::{
    Admitted, Committed, MachineError, SNAPSHOT_CHUNK_BYTES_MAX, SnapshotReader, SnapshotSink, StateMachine,
    SyncDone,
};
use crate::unknown_command::UnknownCommand;

/// The default of the largest reply to one command that is kept for a retry.
pub(super) const REPLY_BYTES_DEFAULT: usize = 4 << 10;

pub(super) type SharedSummary = Arc<Mutex<Summary>>;

/// The table's file, and a newer table that waits until the wrapped state is durable up to its index.
struct Durable {
    file: SnapshotFile,
    index: LogIndex,
    pending: Option<(LogIndex, Vec<u8>)>,
}

impl Durable {
    /// Writes the pending table if the wrapped state, durable up to `synced`, includes it. Returns the file's index.
    fn advance(&mut self, synced: LogIndex) -> Result<LogIndex, MachineError> {
        if let Some((index, table)) = self.pending.take_if(|(index, _)| *index <= synced) {
            self.file.write(index, &table).map_err(|error| self.file.error("write", error))?;
            self.index = index;
        }
        Ok(self.index)
    }
}

fn lock(durable: &Mutex<Durable>) -> MutexGuard<'_, Durable> {
    durable.lock().unwrap_or_else(PoisonError::into_inner)
}

fn load(file: &SnapshotFile, supported: u32) -> Result<Option<(LogIndex, Table)>, MachineError> {
    let decode = |(index, bytes): (LogIndex, Bytes)| Ok((index, Table::decode(&bytes)?));
    let found = file.read().and_then(|found| found.map(decode).transpose());
    let found = found.map_err(|error| file.error("read", error))?;
    check_version(found.as_ref().and_then(|(_, table)| table.summary.version).unwrap_or(0), supported)
        .map_err(MachineError::new)?;
    Ok(found)
}

/// The way in which an entry's reply is produced.
enum Outcome {
    /// The wrapped state machine's reply is passed on.
    Plain,
    /// The replies are recorded in the client's session.
    Executed {
        id: RequestId,
        is_batch: bool,
    },
    /// The reply comes from the client's session.
    Skipped(RequestId),
    Expired,
    /// The command's guard does not hold. The reply is this code.
    Rejected(u8),
}

/// Gets each batch that the application's state machine of a group has applied, with the replies and the state machine. A
/// simulation checks the replicas with it. Commands that share a log entry have the same index.
pub type Observer = Arc<dyn Fn(GroupId, &[Committed], &[Bytes], &mut dyn StateMachine) + Send + Sync>;

/// A state machine that skips duplicates of commands.
pub(super) struct Deduplicated {
    group: GroupId,
    pub(super) observer: Option<Observer>,
    /// The largest reply to one command that is kept for a retry. Replicas need not agree on it.
    pub(super) reply_bytes_max: usize,
    /// Whether `inner` may report a batch as long-running.
    pub(super) may_run_long: bool,
    /// Counts the times that the state was discarded, before each.
    pub(super) discards: Arc<AtomicU64>,
    inner: Box<dyn StateMachine>,
    applied: LogIndex,
    table: Table,
    durable: Arc<Mutex<Durable>>,
    staged: SnapshotFile,
    /// The highest version of the group that `inner` supports.
    supported: u32,
    published: SharedSummary,
}

impl Deduplicated {
    /// Wraps `inner`, which supports versions up to `supported`, and keeps the table's files in `dir`.
    pub(super) fn open(
        dir: &Path,
        group: GroupId,
        inner: Box<dyn StateMachine>,
        supported: u32,
    ) -> Result<Self, MachineError> {
        let file = SnapshotFile::new(dir.to_owned(), group, "sessions");
        // A table that is ahead belongs to a state that was lost. The node then replays the log or fetches a snapshot.
        let (applied, table) =
            load(&file, supported)?.filter(|(index, _)| *index <= inner.applied()).unwrap_or_default();
        let durable = Arc::new(Mutex::new(Durable { file, index: applied, pending: None }));
        Ok(Self {
            group,
            observer: None,
            reply_bytes_max: REPLY_BYTES_DEFAULT,
            may_run_long: true,
            discards: Arc::default(),
            inner,
            applied,
            supported,
            published: Arc::new(Mutex::new(table.summary)),
            table,
            durable,
            staged: SnapshotFile::new(dir.to_owned(), group, "sessions-staged"),
        })
    }

    /// Returns the summary of the table, which is up to date whenever the node sees a new applied index.
    pub(super) fn summary(&self) -> SharedSummary {
        Arc::clone(&self.published)
    }

    fn publish_summary(&self) {
        *self.published.lock().unwrap_or_else(PoisonError::into_inner) = self.table.summary;
    }

    fn prepare_sync(&self) {
        lock(&self.durable).pending.get_or_insert_with(|| (self.applied, self.table.encode()));
    }

    fn raise_version(&mut self, version: u32) -> Result<(), MachineError> {
        check_version(version, self.supported).map_err(MachineError::new)?;
        if self.table.summary.version < Some(version) {
            self.table.derive_horizon();
            self.table.summary.version = Some(version);
        }
        Ok(())
    }

    /// Passes the commands that are neither duplicates nor expired to the wrapped state machine.
    fn apply_commands(&mut self, batch: &[Committed]) -> Result<Vec<Bytes>, MachineError> {
        let included = self.inner.applied();
        let (mut outcomes, mut entries) = (Vec::with_capacity(batch.len()), Vec::with_capacity(batch.len()));
        for entry in batch {
            let (first, is_new) = (entries.len(), entry.index > included);
            // Every replica keeps the reply, because the retry may reach any of them.
            let unwrapped = |command| Committed { command, wants_reply: true, ..*entry };
            let outcome = match Entry::of(entry) {
                Entry::Command { since: Some(since), .. } if since < self.table.summary.horizon => {
                    Outcome::Expired
                }
                Entry::Command { id, guard, command, is_batch, .. } => match self.table.check(id, guard) {
                    Err(code) => Outcome::Rejected(code),
                    Ok(()) if self.table.admit(id, entry.index) && is_new => {
                        match is_batch {
                            true => entries.extend(Items(command).map(unwrapped)),
                            false => entries.push(unwrapped(Some(command))),
                        }
                        Outcome::Executed { id, is_batch }
                    }
                    Ok(()) => Outcome::Skipped(id),
                },
                // Only a group with a version gets new kinds of entries.
                Entry::Plain(Some(command))
                    if self.table.summary.version.is_some() && Entry::has_reserved_tag(&command) =>
                {
                    return Err(MachineError::with_source(
                        format!("group {}", self.group),
                        UnknownCommand(entry.index),
                    ));
                }
                Entry::Plain(command @ Some(_)) if is_new => {
                    entries.push(unwrapped(command));
                    Outcome::Plain
                }
                Entry::Plain(_) | Entry::Version(_) | Entry::Hash => Outcome::Plain,
            };
            outcomes.push((outcome, first..entries.len()));
            // An entry without a command still advances the applied index.
            if is_new && entries.len() == first {
                entries.push(unwrapped(None));
            }
        }
        let replies = if entries.is_empty() { Vec::new() } else { self.inner.apply(&entries)? };
        if replies.len() != entries.len() {
            return Err(MachineError::new(format!(
                "`apply` returned {} replies for {} entries",
                replies.len(),
                entries.len()
            )));
        }
        if let Some(observer) = &self.observer {
            observer(self.group, &entries, &replies, &mut *self.inner);
        }
        let replies = outcomes.into_iter().zip(batch).map(|((outcome, commands), entry)| match outcome {
            Outcome::Plain => replies[commands].first().cloned().unwrap_or_default(),
            Outcome::Expired => expired_reply(entry.index),
            Outcome::Rejected(code) => vec![code].into(),
            Outcome::Skipped(id) => self.table.recorded(id),
            Outcome::Executed { id, is_batch } => {
                let (replies, mut reply) = (&replies[commands], Vec::new());
                self.table.record(id, replies, is_batch, self.reply_bytes_max);
                if entry.wants_reply {
                    put_reply(&mut reply, replies, is_batch, usize::MAX);
                }
                reply.into()
            }
        });
        let replies = replies.collect();
        self.applied = batch.last().map_or(self.applied, |entry| entry.index);
        Ok(replies)
    }
}

impl StateMachine for Deduplicated {
    fn applied(&self) -> LogIndex {
        self.applied
    }

    fn apply(&mut self, batch: &[Committed]) -> Result<Vec<Bytes>, MachineError> {
        let mut replies = Vec::new();
        // The store's own entries need the state as of their index, so each ends a batch.
        for part in batch.split_inclusive(Entry::is_control) {
            replies.append(&mut self.apply_commands(part)?);
            match part.last().map(Entry::of) {
                Some(Entry::Version(version)) => self.raise_version(version)?,
                Some(Entry::Hash) if self.inner.applied() == self.applied => {
                    self.table.summary.hash = (self.applied, self.inner.state_hash()?);
                }
                _ => {}
            }
        }
        self.publish_summary();
        Ok(replies)
    }

    fn is_long_running(&self, batch: &[Committed]) -> bool {
        let unwrapped = |entry: &Committed| {
            let bare = Committed { command: None, ..*entry };
            Entry::of(entry).into_commands().into_iter().map(move |command| Committed { command, ..bare })
        };
        batch.iter().any(Entry::is_control)
            || (self.may_run_long
                && self.inner.is_long_running(&Vec::from_iter(batch.iter().flat_map(unwrapped))))
    }

    fn has_slow_snapshots(&self) -> bool {
        true
    }

    fn is_sync_premature(&self) -> bool {
        self.inner.is_sync_premature()
    }

    fn sync(&mut self) -> Result<LogIndex, MachineError> {
        self.prepare_sync();
        let synced = self.inner.sync()?;
        lock(&self.durable).advance(synced)
    }

    fn start_sync(&mut self, done: SyncDone) {
        self.prepare_sync();
        let durable = Arc::clone(&self.durable);
        self.inner.start_sync(Box::new(move |synced| {
            done(synced.and_then(|synced| lock(&durable).advance(synced)));
        }));
    }

    fn admitted_on_full_disk(&self) -> Admitted {
        self.inner.admitted_on_full_disk()
    }

    fn snapshot(&mut self) -> Result<Box<dyn SnapshotReader>, MachineError> {
        if self.inner.applied() != self.applied {
            return Ok(Box::new(Outgoing { head: Bytes::new(), rest: None }));
        }
        let table = self.table.encode();
        let head = [&(table.len() as u64).to_le_bytes()[..], &table].concat().into();
        Ok(Box::new(Outgoing { head, rest: Some(self.inner.snapshot()?) }))
    }

    fn stage(&mut self, index: LogIndex) -> Result<Box<dyn SnapshotSink>, MachineError> {
        Ok(Box::new(Incoming {
            file: self.staged.clone(),
            index,
            head: Vec::new(),
            rest: self.inner.stage(index)?,
        }))
    }

    fn activate(&mut self, index: LogIndex) -> Result<(), MachineError> {
        let Some((_, table)) = load(&self.staged, self.supported)?.filter(|(staged, _)| *staged == index)
        else {
            return Err(MachineError::new(format!("no snapshot at index {index} is staged")));
        };
        // The store may have crashed between the two writes.
        if self.inner.applied() != index {
            self.inner.activate(index)?;
        }
        let mut durable = lock(&self.durable);
        durable.pending = Some((index, table.encode()));
        durable.advance(index)?;
        (self.applied, self.table) = (index, table);
        self.publish_summary();
        Ok(())
    }

    fn give_up(&mut self) -> Result<(), MachineError> {
        self.discards.fetch_add(1, Ordering::SeqCst);
        self.inner.give_up()?;
        let mut durable = lock(&self.durable);
        durable.file.remove().map_err(|error| durable.file.error("delete", error))?;
        (durable.index, durable.pending) = (LogIndex::ZERO, None);
        (self.applied, self.table) = (LogIndex::ZERO, Table::default());
        self.publish_summary();
        Ok(())
    }

    fn withhold(&mut self, index: LogIndex) {
        self.inner.withhold(index);
    }
}

/// A snapshot: the table's length, the table, and the wrapped state.
struct Outgoing {
    head: Bytes,
    /// `None` while the table lags behind the state. The transfer then fails, and the leader repeats it.
    rest: Option<Box<dyn SnapshotReader>>,
}

impl SnapshotReader for Outgoing {
    fn read(&mut self) -> io::Result<Option<Bytes>> {
        if !self.head.is_empty() {
            return Ok(Some(self.head.split_to(self.head.len().min(SNAPSHOT_CHUNK_BYTES_MAX))));
        }
        self.rest.as_mut().ok_or_else(|| io::Error::other("the replica is still replaying its log"))?.read()
    }

    fn size_hint(&self) -> Option<u64> {
        Some(self.rest.as_ref()?.size_hint()?.saturating_add(self.head.len() as u64))
    }
}

struct Incoming {
    file: SnapshotFile,
    index: LogIndex,
    head: Vec<u8>,
    rest: Box<dyn SnapshotSink>,
}

impl Incoming {
    /// Returns the number of bytes that the table's length, or else the table, still lacks.
    fn lacking(&self) -> usize {
        let table = self.head.first_chunk().map_or(0, |len| u64::from_le_bytes(*len));
        usize::try_from(table).unwrap_or(usize::MAX).saturating_add(size_of::<u64>()) - self.head.len()
    }
}

impl SnapshotSink for Incoming {
    fn write(&mut self, mut chunk: Bytes) -> io::Result<()> {
        while self.lacking() > 0 && !chunk.is_empty() {
            let part = chunk.split_to(chunk.len().min(self.lacking()));
            self.head.extend_from_slice(&part);
        }
        if chunk.is_empty() { Ok(()) } else { self.rest.write(chunk) }
    }

    fn finish(self: Box<Self>) -> io::Result<()> {
        if self.lacking() > 0 {
            return Err(io::Error::other("the snapshot ends inside its session table"));
        }
        self.file.write(self.index, &self.head[size_of::<u64>()..])?;
        self.rest.finish()
    }
}

#[cfg(test)]
mod tests;
