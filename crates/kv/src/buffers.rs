//! When the write buffers of the engine's tables go to files.
//!
//! fjall would do it by itself: each write to a table whose buffer is full asks the one worker thread for it, through a channel of a
//! thousand places. While the worker is busy for a moment the channel fills, and the worker, which wants to leave itself a note there,
//! waits for ever; buffers and journal grow without end from then on. So its own limits are out of reach, and this looks at the
//! buffers from time to time, and asks once for each.
//!
//! All replicas of a keyspace write the same. If their stores emptied their buffers at the same time, nobody would be left who answers
//! without delay; so each empties them at a size of its own, which is drawn anew each time.
//!
//! On a disk that is nearly full they stay where they are: a file that cannot be written, or merged with others, is the end of the
//! engine. The log takes no new commands then, so what is gathered meanwhile is bounded.

use std::hash::{BuildHasher as _, RandomState};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use fjall::{AbstractTree as _, Database, Keyspace};

/// A buffer of so many times its limit makes writers wait: they are quicker than the worker.
const FULL: u64 = 4;

/// Buffers are emptied at a part of their limit that is not less than this, in percent.
const PERCENT_MIN: u64 = 50;

/// All buffers are emptied for the journal's sake at most so often.
const ALL_EVERY: Duration = Duration::from_secs(5);

/// What a buffer may keep while nothing is written, in bytes. Less would be many small files.
const REST_BYTES: u64 = 256 << 10;

/// No record has it: keys begin with the length of a number.
const NO_KEY: [u8; 1] = [0xff];

/// The room that writing the buffers to files and merging those may take for a while, in bytes, beside what the log keeps in reserve.
const ROOM_BYTES: u64 = 160 << 20;

/// A table, and its buffer.
struct Buffer {
    table: Keyspace,
    /// In bytes.
    limit: u64,
    /// It is emptied at this size.
    until: u64,
}

impl Buffer {
    fn new(table: Keyspace, limit: u64) -> Self {
        Self { table, limit, until: drawn(limit) }
    }
}

/// A size for the next time.
fn drawn(limit: u64) -> u64 {
    let random = RandomState::new().hash_one(limit);
    limit / 100 * (PERCENT_MIN + random % (101 - PERCENT_MIN))
}

/// The tables and their buffers.
pub(crate) struct Buffers {
    db: Database,
    /// Where its files are.
    dir: PathBuf,
    /// See [`ROOM_BYTES`].
    room_bytes: u64,
    tables: Vec<Buffer>,
    /// What the engine's journal may take on disk, in bytes.
    journal_bytes: u64,
    all_at: Option<Instant>,
}

impl Buffers {
    pub(crate) fn new(db: Database, dir: PathBuf, tables: Vec<(Keyspace, u64)>, journal_bytes: u64) -> Self {
        let tables = tables.into_iter().map(|(table, limit)| Buffer::new(table, limit)).collect();
        Self { db, dir, room_bytes: ROOM_BYTES, tables, journal_bytes, all_at: None }
    }

    /// Whether the disk has room for more files. One that does not say so is tried.
    fn has_room(&self) -> bool {
        rustix::fs::statvfs(&self.dir)
            .map_or(true, |disk| disk.f_bavail.saturating_mul(disk.f_frsize) >= self.room_bytes)
    }

    /// Asks for what is full to be written to files. Returns whether writers should wait.
    pub(crate) fn look(&mut self) -> bool {
        let (mut full, mut has_room) = (false, None);
        for n in 0..self.tables.len() {
            let Buffer { table, limit, until } = &self.tables[n];
            let bytes = table.tree.active_memtable().size();
            full |= bytes >= FULL * limit && table.tree.sealed_memtable_count() > 0;
            if bytes >= *until && *has_room.get_or_insert_with(|| self.has_room()) && empty(table) {
                self.tables[n].until = drawn(*limit);
            }
        }
        full
    }

    /// Nothing is written for a while: large buffers give their memory back.
    pub(crate) fn rest(&self) {
        if self.has_room() {
            self.empty_from(REST_BYTES);
            if !self.goes_to_files() && self.kept_bytes() >= REST_BYTES {
                self.let_go();
            }
        }
    }

    /// Of buffers that are in files, and still in memory.
    fn kept_bytes(&self) -> u64 {
        let kept = |Buffer { table, .. }: &Buffer| {
            table.tree.version_memtable_size_sum().saturating_sub(table.tree.active_memtable().size())
        };
        self.tables.iter().map(kept).sum()
    }

    /// The engine drops such buffers only when it empties the next one, of any table. So it is given one that changes nothing.
    fn let_go(&self) {
        if let Some(Buffer { table, .. }) = self.tables.last()
            && table.remove(NO_KEY).is_ok()
        {
            empty(table);
        }
    }

    /// Asks for the buffers that hold so many bytes to be written to files.
    fn empty_from(&self, bytes_min: u64) {
        let tables = self.tables.iter().map(|buffer| &buffer.table);
        for table in tables.filter(|table| table.tree.active_memtable().size() >= bytes_min) {
            empty(table);
        }
    }

    /// Whether the engine may be writing files.
    pub(crate) fn goes_to_files(&self) -> bool {
        let sealed = |buffer: &Buffer| buffer.table.tree.sealed_memtable_count() > 0;
        self.db.active_compactions() > 0 || self.tables.iter().any(sealed)
    }

    /// Asks for everything to be written to files if the journal has grown too long: it is kept for what is in the buffers.
    pub(crate) fn look_at_journal(&mut self) {
        let is_long = self.db.journal_disk_space().is_ok_and(|bytes| bytes >= self.journal_bytes);
        if is_long && self.all_at.is_none_or(|at| at.elapsed() >= ALL_EVERY) && self.has_room() {
            self.all_at = Some(Instant::now());
            self.empty_from(1);
        }
    }
}

/// One at a time: what is sealed between the worker's sync of the journal and its writing would reach a file before the journal has
/// it, and the tables would not come back at one point.
/// Returns whether it is on its way.
fn empty(table: &Keyspace) -> bool {
    if table.tree.sealed_memtable_count() > 0 {
        return false;
    }
    // Writes meet the error too, and stop the replica.
    let begun = table.rotate_memtable();
    begun
        .inspect_err(|error| tracing::warn!(%error, "cannot empty a write buffer of the key-value engine"))
        .is_ok()
}

#[cfg(test)]
mod tests {
    use pontoon_node::state_machine::{Committed, StateMachine as _};
    use pontoon_proto::etcdserverpb::PutRequest;
    use pontoon_raft_core::types::{EntryId, GroupId, LogIndex, Term};

    use super::*;
    use crate::{Command, Engine, EngineOptions};

    #[test]
    fn stores_empty_their_buffers_at_different_sizes() {
        let sizes: std::collections::BTreeSet<_> = (0..20).map(|_| drawn(1 << 20)).collect();
        assert!(sizes.len() > 5, "{sizes:?}");
        assert!(sizes.iter().all(|size| (500_000..=1 << 20).contains(size)), "{sizes:?}");
    }

    #[test]
    fn a_disk_without_room_gets_no_new_files() {
        let dir = tempfile::tempdir().unwrap();
        let db = Database::builder(dir.path()).open().unwrap();
        let table = db.keyspace("a", Default::default).unwrap();
        table.insert("a", "b").unwrap();
        let mut buffers = Buffers::new(db, dir.path().to_owned(), vec![(table.clone(), 1)], 1);
        buffers.room_bytes = u64::MAX;
        assert!(!buffers.look());
        buffers.look_at_journal();
        assert_eq!((table.tree.active_memtable().is_empty(), table.tree.sealed_memtable_count()), (false, 0));
        buffers.room_bytes = 0;
        buffers.look();
        assert!(table.tree.active_memtable().is_empty(), "it is on its way to a file");
    }

    #[test]
    fn large_buffers_give_their_memory_back_when_nothing_is_written() {
        let dir = tempfile::tempdir().unwrap();
        let db = Database::builder(dir.path()).open().unwrap();
        let tables = ["large", "small"].map(|name| db.keyspace(name, Default::default).unwrap());
        tables[0].insert("a", vec![7; REST_BYTES as usize]).unwrap();
        tables[1].insert("a", "b").unwrap();
        let limits = tables.iter().map(|table| (table.clone(), u64::MAX)).collect();
        let mut buffers = Buffers::new(db, dir.path().to_owned(), limits, u64::MAX);
        buffers.room_bytes = 0;
        buffers.rest();
        assert_eq!(tables.each_ref().map(|table| table.tree.active_memtable().is_empty()), [true, false]);
        while buffers.goes_to_files() {
            std::thread::yield_now();
        }
        assert!(buffers.kept_bytes() >= REST_BYTES, "the engine has learnt to drop them by itself");
        // It may be merging again, and then nothing is done.
        let began = Instant::now();
        while buffers.kept_bytes() >= REST_BYTES {
            assert!(began.elapsed() < Duration::from_secs(60), "they stay in memory");
            buffers.rest();
        }
        assert_eq!(tables.map(|table| table.len().unwrap()), [1, 1]);
    }

    /// (Writers filled the channel of the engine's only worker while it was busy, and it waited for room there for ever: nothing was
    /// written to files any more, and memory grew with every write.)
    #[test]
    fn buffers_and_journal_stay_short_however_much_is_written() {
        let dir = tempfile::tempdir().unwrap();
        let options = EngineOptions {
            write_buffer_bytes: 4 << 20,
            journal_bytes: 64 << 20,
            ..EngineOptions::default()
        };
        let engine = Engine::open(dir.path(), &options).unwrap();
        let mut machine = engine.open_keyspace(GroupId(1)).unwrap();
        let (mut most, mut journal) = (0, 0);
        // 320 MB, as fast as they are taken.
        for index in 1..=20_000 {
            let put = PutRequest {
                key: format!("key{}", index % 5_000).into_bytes().into(),
                value: vec![7; 16 << 10].into(),
                ..PutRequest::default()
            };
            let command = Some(Command::encode_put(&put));
            let (index, term, id) = (LogIndex(index), Term(1), EntryId(u128::from(index)));
            machine.apply(&[Committed { index, term, id, command, wants_reply: false }]).unwrap();
            let db = &engine.tables().db;
            most = most.max(db.write_buffer_size());
            if index.0 % 100 == 0 {
                journal = journal.max(db.journal_disk_space().unwrap());
            }
        }
        assert!(most < 128 << 20, "{most} bytes in buffers");
        assert!(journal < 256 << 20, "{journal} bytes in the engine's journal");
    }
}
