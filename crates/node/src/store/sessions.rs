//! Applies a retried command once (client sessions, Raft thesis 6.3), for any state machine.
//!
//! A command ends with its [`RequestId`]. The session table has the latest sequence number and reply of each client, and
//! a command with an older or equal number is skipped. The table is part of the replicated state, but has a file of its
//! own, which cannot be written atomically with the wrapped state machine. The file is therefore never ahead of that
//! state. After a restart, the node replays the log from the file's index; entries that the state already includes only
//! update the table, and their replies are unknown.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::{Buf as _, BufMut as _, Bytes, TryGetError};
use pontoon_platform::hash::RandomState;
use pontoon_raft_core::types::{GroupId, LogIndex};

use super::snapshot_file::SnapshotFile;
use crate::state_machine::{
    Admitted, Committed, MachineError, SNAPSHOT_CHUNK_BYTES_MAX, SnapshotReader, SnapshotSink, StateMachine,
    SyncDone,
};

/// The number of clients that a group remembers. Beyond it, the least recently active quarter is evicted. Replicas
/// must agree on this value.
const SESSIONS_MAX: usize = 1 << 16;
/// The largest reply that is kept for a retry.
const REPLY_BYTES_MAX: usize = 4 << 10;
/// The last bytes of a command that has a request id.
const TAG: &[u8; 4] = b"PNS1";
const TRAILER_BYTES: usize = 16 + TAG.len();
/// The last byte of a reply to such a command.
const REPLIED: u8 = 0;
const REPLY_LOST: u8 = 1;
/// The encoded length of an unknown reply.
const NO_REPLY: u32 = u32::MAX;

/// Identifies a command across retries, for [`GroupHandle::propose_once`](crate::GroupHandle::propose_once).
///
/// A client has one command in flight per group, and gives each a higher sequence number than the last.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct RequestId {
    /// The client's unique id, for example a random number.
    pub client: u64,
    /// The command's number among those of the client.
    pub sequence: u64,
}

impl RequestId {
    /// Appends this id to a command.
    pub(super) fn attach(self, command: &[u8]) -> Bytes {
        [command, &self.client.to_le_bytes(), &self.sequence.to_le_bytes(), TAG].concat().into()
    }

    fn detach(command: &Bytes) -> Option<(Self, Bytes)> {
        let at = command.len().checked_sub(TRAILER_BYTES).filter(|_| command.ends_with(TAG))?;
        let mut trailer = &command[at..];
        Some((Self { client: trailer.get_u64_le(), sequence: trailer.get_u64_le() }, command.slice(..at)))
    }
}

/// Returns the state machine's reply to a command with a request id, or `None` if it is no longer known.
pub(super) fn open_reply(reply: &Bytes) -> Option<Bytes> {
    (reply.last() == Some(&REPLIED)).then(|| reply.slice(..reply.len() - 1))
}

#[derive(Debug)]
struct Session {
    sequence: u64,
    /// The entry that had this sequence number first.
    index: LogIndex,
    /// The reply, including its last byte; empty if it is unknown. The client's next command reuses the buffer.
    reply: Vec<u8>,
}

#[derive(Debug, Default)]
struct Table(HashMap<u64, Session, RandomState>);

impl Table {
    /// Records a command, and returns `false` if it is a duplicate.
    fn admit(&mut self, id: RequestId, index: LogIndex) -> bool {
        match self.0.entry(id.client) {
            Entry::Occupied(last) if id.sequence <= last.get().sequence => return false,
            Entry::Occupied(last) => {
                let last = last.into_mut();
                (last.sequence, last.index) = (id.sequence, index);
                last.reply.clear();
            }
            Entry::Vacant(new) => _ = new.insert(Session { sequence: id.sequence, index, reply: Vec::new() }),
        }
        if self.0.len() > SESSIONS_MAX {
            let mut indexes: Vec<_> = self.0.values().map(|session| session.index).collect();
            let (_, oldest_kept, _) = indexes.select_nth_unstable(SESSIONS_MAX / 4);
            self.0.retain(|_, session| session.index >= *oldest_kept);
        }
        true
    }

    /// Keeps the reply of a command that was just executed, if it is the client's latest.
    fn record(&mut self, id: RequestId, reply: &[u8]) {
        if let Some(session) = self.0.get_mut(&id.client)
            && session.sequence == id.sequence
            && reply.len() <= REPLY_BYTES_MAX
        {
            session.reply.reserve_exact(reply.len() + 1);
            session.reply.extend_from_slice(reply);
            session.reply.push(REPLIED);
        }
    }

    /// Returns the reply to a duplicate, including its last byte.
    fn recorded(&self, id: RequestId) -> Bytes {
        let session = self.0.get(&id.client).filter(|it| it.sequence == id.sequence && !it.reply.is_empty());
        Bytes::copy_from_slice(session.map_or(&[REPLY_LOST], |session| &session.reply))
    }

    fn encode(&self) -> Vec<u8> {
        let (mut out, mut sessions) = (Vec::new(), Vec::from_iter(&self.0));
        sessions.sort_unstable_by_key(|(client, _)| **client);
        for (client, session) in sessions {
            out.put_u64_le(*client);
            out.put_u64_le(session.sequence);
            out.put_u64_le(session.index.0);
            out.put_u32_le(if session.reply.is_empty() { NO_REPLY } else { session.reply.len() as u32 });
            out.put_slice(&session.reply);
        }
        out
    }

    fn decode(mut bytes: &[u8]) -> Result<Self, TryGetError> {
        let mut table = Self::default();
        while !bytes.is_empty() {
            let (client, sequence) = (bytes.try_get_u64_le()?, bytes.try_get_u64_le()?);
            let (index, len) = (LogIndex(bytes.try_get_u64_le()?), bytes.try_get_u32_le()?);
            let mut reply =
                vec![0; if len == NO_REPLY { 0 } else { (len as usize).min(REPLY_BYTES_MAX + 1) }];
            bytes.try_copy_to_slice(&mut reply)?;
            table.0.insert(client, Session { sequence, index, reply });
        }
        Ok(table)
    }
}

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

fn load(file: &SnapshotFile) -> Result<Option<(LogIndex, Table)>, MachineError> {
    let decode = |(index, bytes): (LogIndex, Bytes)| Ok((index, Table::decode(&bytes)?));
    file.read().and_then(|found| found.map(decode).transpose()).map_err(|error| file.error("read", error))
}

/// A state machine that skips duplicates of commands.
pub(super) struct Deduplicated {
    inner: Box<dyn StateMachine>,
    applied: LogIndex,
    table: Table,
    durable: Arc<Mutex<Durable>>,
    staged: SnapshotFile,
}

impl Deduplicated {
    /// Wraps `inner`, and keeps the table's files in `dir`.
    pub(super) fn open(
        dir: &Path,
        group: GroupId,
        inner: Box<dyn StateMachine>,
    ) -> Result<Self, MachineError> {
        let file = SnapshotFile::new(dir.to_owned(), group, "sessions");
        // A table that is ahead belongs to a state that was lost. The node then replays the log or fetches a snapshot.
        let (applied, table) =
            load(&file)?.filter(|(index, _)| *index <= inner.applied()).unwrap_or_default();
        let durable = Arc::new(Mutex::new(Durable { file, index: applied, pending: None }));
        Ok(Self {
            inner,
            applied,
            table,
            durable,
            staged: SnapshotFile::new(dir.to_owned(), group, "sessions-staged"),
        })
    }

    fn prepare_sync(&self) {
        lock(&self.durable).pending.get_or_insert_with(|| (self.applied, self.table.encode()));
    }
}

impl StateMachine for Deduplicated {
    fn applied(&self) -> LogIndex {
        self.applied
    }

    fn apply(&mut self, batch: &[Committed]) -> Result<Vec<Bytes>, MachineError> {
        let included = self.inner.applied();
        let (mut ids, mut entries) = (Vec::with_capacity(batch.len()), Vec::with_capacity(batch.len()));
        for entry in batch {
            let (id, command) = match entry.command.as_ref().and_then(RequestId::detach) {
                Some((id, command)) => (Some(id), self.table.admit(id, entry.index).then_some(command)),
                None => (None, entry.command.clone()),
            };
            ids.push(id);
            if entry.index > included {
                // Every replica keeps the reply, because the retry may reach any of them.
                entries.push(Committed { command, wants_reply: true, ..*entry });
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
        let executed =
            entries.iter().zip(replies).map(|(entry, reply)| entry.command.is_some().then_some(reply));
        let executed = std::iter::repeat_n(None, batch.len() - entries.len()).chain(executed);
        let reply = |((id, executed), entry): ((Option<RequestId>, Option<Bytes>), &Committed)| match (
            id, executed,
        ) {
            (None, executed) => executed.unwrap_or_default(),
            (Some(id), None) => self.table.recorded(id),
            (Some(id), Some(reply)) => {
                self.table.record(id, &reply);
                if entry.wants_reply { [&reply[..], &[REPLIED]].concat().into() } else { Bytes::new() }
            }
        };
        let replies = ids.into_iter().zip(executed).zip(batch).map(reply).collect();
        self.applied = batch.last().map_or(self.applied, |entry| entry.index);
        Ok(replies)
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
        let Some((_, table)) = load(&self.staged)?.filter(|(staged, _)| *staged == index) else {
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
        Ok(())
    }

    fn give_up(&mut self) -> Result<(), MachineError> {
        self.inner.give_up()?;
        let mut durable = lock(&self.durable);
        durable.file.remove().map_err(|error| durable.file.error("delete", error))?;
        (durable.index, durable.pending) = (LogIndex::ZERO, None);
        (self.applied, self.table) = (LogIndex::ZERO, Table::default());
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
mod tests {
    use pontoon_raft_core::types::{EntryId, Term};

    use super::*;
    use crate::store::memory::{MemoryMachine, MemoryState};

    #[derive(Default)]
    struct Count(u8);

    impl MemoryState for Count {
        fn apply(&mut self, _: &[u8]) -> Vec<u8> {
            self.0 += 1;
            vec![self.0]
        }
        fn snapshot(&self) -> Vec<u8> {
            vec![self.0]
        }
        fn restore(snapshot: &[u8]) -> Result<Self, Box<dyn std::error::Error + Send + Sync>> {
            Ok(Self(snapshot[0]))
        }
    }

    fn open(dir: &Path) -> Deduplicated {
        let inner = MemoryMachine::<Count>::open(dir.to_owned(), GroupId(2)).unwrap();
        Deduplicated::open(dir, GroupId(2), Box::new(inner)).unwrap()
    }

    /// Applies one batch of commands, given as (client, sequence), and returns the counts that they reply.
    fn apply(machine: &mut Deduplicated, ids: &[(u64, u64)]) -> Vec<Option<u8>> {
        let entry = |(index, &(client, sequence))| Committed {
            index: LogIndex(index),
            term: Term(1),
            id: EntryId::NONE,
            command: Some(RequestId { client, sequence }.attach(b"add")),
            wants_reply: true,
        };
        let batch: Vec<_> = (machine.applied().0 + 1..).zip(ids).map(entry).collect();
        machine.apply(&batch).unwrap().iter().map(|reply| open_reply(reply).map(|reply| reply[0])).collect()
    }

    #[test]
    fn a_duplicate_is_skipped_after_a_restart_and_a_snapshot() {
        let (here, there) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let mut machine = open(here.path());
        assert_eq!(apply(&mut machine, &[(7, 1), (7, 1), (8, 1)]), [Some(1), Some(1), Some(2)]);
        assert_eq!(apply(&mut machine, &[(7, 2), (7, 1)]), [Some(3), None]);
        assert_eq!(machine.sync().unwrap(), LogIndex(5));
        let mut machine = open(here.path());
        assert_eq!(apply(&mut machine, &[(7, 2)]), [Some(3)]);

        let mut other = open(there.path());
        let (mut reader, mut sink) = (machine.snapshot().unwrap(), other.stage(LogIndex(6)).unwrap());
        while let Some(chunk) = reader.read().unwrap() {
            chunk.chunks(5).for_each(|part| sink.write(Bytes::copy_from_slice(part)).unwrap());
        }
        sink.finish().unwrap();
        other.activate(LogIndex(6)).unwrap();
        assert_eq!(apply(&mut open(there.path()), &[(8, 1), (7, 3)]), [Some(2), Some(4)]);
    }

    #[test]
    fn a_replica_without_a_waiting_caller_keeps_the_reply_for_a_retry() {
        let dir = tempfile::tempdir().unwrap();
        let mut machine = open(dir.path());
        let command = Some(RequestId { client: 7, sequence: 1 }.attach(b"add"));
        let entry =
            Committed { index: LogIndex(1), term: Term(1), id: EntryId::NONE, command, wants_reply: false };
        machine.apply(&[entry]).unwrap();
        assert_eq!(apply(&mut machine, &[(7, 1)]), [Some(1)]);
    }

    #[test]
    fn a_state_that_is_ahead_of_the_table_applies_nothing_twice() {
        let dir = tempfile::tempdir().unwrap();
        let mut machine = open(dir.path());
        apply(&mut machine, &[(7, 1), (8, 1)]);
        machine.inner.sync().unwrap();
        let mut machine = open(dir.path());
        assert_eq!(machine.applied(), LogIndex::ZERO);
        assert!(machine.snapshot().unwrap().read().is_err(), "the state is not that of the applied index");
        assert_eq!(apply(&mut machine, &[(7, 1), (8, 1), (7, 1), (7, 2)]), [None, None, None, Some(3)]);
    }

    #[test]
    fn the_least_recently_active_clients_are_evicted() {
        let mut table = Table::default();
        let id = |client| RequestId { client, sequence: 1 };
        (0..=SESSIONS_MAX as u64).for_each(|n| assert!(table.admit(id(n), LogIndex(n))));
        assert_eq!(table.0.keys().min(), Some(&(SESSIONS_MAX as u64 / 4)));
        assert!(!table.admit(id(SESSIONS_MAX as u64), LogIndex(u64::MAX)));
    }
}
