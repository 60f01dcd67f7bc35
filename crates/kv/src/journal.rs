//! The engine's journal, before the engine reads it.
//!
//! fjall expects to find what it wrote, up to a torn last batch. Two things break that:
//! - **A failed sync.** From then on the kernel takes the pages for written, and keeps them in memory. A new process would
//!   find them there and sync them without an error, and a later power cut would take away what the disk never had. So
//!   the journal leaves memory first: what is read is what the disk has.
//! - **A power cut.** What was not synced has reached the disk in any order: a batch may have a hole, and others may follow
//!   it. The journal is cut before the first one that is not whole. All tables come back there, and the rest is
//!   applied again from the log.
//!
//! Nothing that was synced may be missing. The journal is synced before a table goes to a file, so it shows: no file is
//! ahead of the last whole batch (`engine.rs` looks).

use std::fs::{self, File};
use std::io::{self, BufReader, ErrorKind, Read};
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use rustix::fs::{Advice, fadvise};
use xxhash_rust::xxh3::Xxh3;

use crate::writeback::newest_journal;

/// What a record of the journal begins with. A batch is a start, its items, and an end.
const START: u8 = 1;
const ITEM: u8 = 2;
const END: u8 = 3;
const CLEAR: u8 = 4;

/// What an end ends with.
const MAGIC: [u8; 4] = *b"FJL\x03";

const BUFFER_BYTES: usize = 64 << 10;

/// Makes the journal in `dir` what the engine expects. Returns the sequence number of the last batch in its newest file, if
/// there is one.
///
/// # Errors
/// The disk does not take the journal, or does not give it back.
pub(crate) fn prepare(dir: &Path) -> io::Result<Option<u64>> {
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        if path.extension().is_some_and(|extension| extension == "jnl") {
            leave_memory(&path).map_err(|e| {
                let what = format!("cannot sync the engine's journal {}: {e}", path.display());
                io::Error::new(e.kind(), what)
            })?;
        }
    }
    let Some(path) = newest_journal(dir) else { return Ok(None) };
    // Nothing is in it: one that is missing is no loss.
    let lock = File::options().write(true).create(true).truncate(false).open(dir.join("lock"))?;
    if lock.try_lock().is_err() {
        // Somebody writes to it. The engine will say so.
        return Ok(None);
    }
    let file = File::options().read(true).write(true).open(&path)?;
    let (end, last) = whole_batches(&file)?;
    let mut next = [0];
    // Zeros are room that was made in advance; the engine knows them.
    if file.read_at(&mut next, end)? == 1 && next != [0] {
        let bytes = file.metadata()?.len() - end;
        tracing::warn!(
            file = %path.display(), position = end, bytes,
            "cut off the end of the engine's journal, which was not whole; it is applied again from the log"
        );
        file.set_len(end)?;
        file.sync_all()?;
    }
    Ok(last)
}

fn leave_memory(path: &Path) -> io::Result<()> {
    let file = File::open(path)?;
    // Only what is written can leave.
    file.sync_all()?;
    Ok(fadvise(&file, 0, None, Advice::DontNeed)?)
}

/// Where the first batch begins that is not whole, and the sequence number of the one before.
fn whole_batches(file: &File) -> io::Result<(u64, Option<u64>)> {
    // It counts what is read: to ask the file would be a system call for each batch.
    let mut journal = BufReader::with_capacity(BUFFER_BYTES, file).take(u64::MAX);
    let (mut end, mut last) = (0, None);
    loop {
        match read_batch(&mut journal) {
            Ok(number) => (end, last) = (u64::MAX - journal.limit(), Some(number)),
            Err(e) if matches!(e.kind(), ErrorKind::InvalidData | ErrorKind::UnexpectedEof) => {
                return Ok((end, last));
            }
            Err(e) => return Err(e),
        }
    }
}

/// Reads a batch, and returns its sequence number. It may claim any length: nothing is kept.
fn read_batch(journal: &mut impl Read) -> io::Result<u64> {
    expect(take(journal)? == [START])?;
    let items = u32::from_le_bytes(take(journal)?);
    let number = u64::from_le_bytes(take(journal)?);
    let mut summed = Summed { journal, sum: Xxh3::new() };
    for _ in 0..items {
        let [tag] = take(&mut summed)?;
        expect(tag == ITEM || tag == CLEAR)?;
        if tag == ITEM {
            let [_kind, _compression] = take(&mut summed)?;
        }
        let _table: [u8; 8] = take(&mut summed)?;
        if tag == ITEM {
            let key = u16::from_le_bytes(take(&mut summed)?);
            let _decompressed: [u8; 4] = take(&mut summed)?;
            let value = u32::from_le_bytes(take(&mut summed)?);
            let bytes = u64::from(key) + u64::from(value);
            expect(io::copy(&mut summed.by_ref().take(bytes), &mut io::sink())? == bytes)?;
        }
    }
    let sum = summed.sum.digest();
    expect(take(journal)? == [END])?;
    expect(u64::from_le_bytes(take(journal)?) == sum)?;
    expect(take(journal)? == MAGIC)?;
    Ok(number)
}

fn take<const N: usize>(from: &mut impl Read) -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    from.read_exact(&mut bytes)?;
    Ok(bytes)
}

fn expect(holds: bool) -> io::Result<()> {
    if holds { Ok(()) } else { Err(ErrorKind::InvalidData.into()) }
}

/// Sums what is read.
struct Summed<'a, R> {
    journal: &'a mut R,
    sum: Xxh3,
}

impl<R: Read> Read for Summed<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.journal.read(buffer)?;
        self.sum.update(&buffer[..read]);
        Ok(read)
    }
}

#[cfg(test)]
mod tests {
    use std::io::IoSliceMut;
    use std::path::PathBuf;

    use fjall::AbstractTree as _;
    use pontoon_node::state_machine::{Committed, StateMachine as _};
    use pontoon_proto::etcdserverpb::PutRequest;
    use pontoon_raft_core::types::{EntryId, GroupId, LogIndex, Term};
    use rustix::io::{Errno, ReadWriteFlags, preadv2};

    use super::*;
    use crate::{Command, Engine, EngineOptions, KeyspaceMachine, StoreError};

    const PAGE: usize = 4096;

    fn open(dir: &Path) -> (Engine, KeyspaceMachine) {
        let engine = Engine::open(dir, &EngineOptions::default()).unwrap();
        let machine = engine.open_keyspace(GroupId(1)).unwrap();
        (engine, machine)
    }

    /// The same numbers for the same seed (splitmix64).
    fn random(state: &mut u64) -> usize {
        *state = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (*state ^ (*state >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (mixed ^ (mixed >> 31)) as usize
    }

    /// Small and large values, of which the journal can make some shorter.
    fn put(machine: &mut KeyspaceMachine, index: u64) {
        let mut state = index;
        let len = [50, 3_000, 10_000, 60_000][random(&mut state) % 4];
        let bits = [0, 0xff, 0xff][random(&mut state) % 3];
        let value: Vec<u8> = (0..len).map(|_| random(&mut state) as u8 & bits).collect();
        let put = PutRequest {
            key: index.to_be_bytes().to_vec().into(),
            value: value.into(),
            ..Default::default()
        };
        let (command, id) = (Some(Command::encode_put(&put)), EntryId(u128::from(index)));
        let (index, term) = (LogIndex(index), Term(1));
        machine.apply(&[Committed { index, term, id, command, wants_reply: false }]).unwrap();
    }

    /// The journal without the room that was made in advance.
    fn written(dir: &Path) -> (PathBuf, Vec<u8>) {
        let path = newest_journal(dir).unwrap();
        let mut bytes = fs::read(&path).unwrap();
        bytes.truncate(bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1));
        (path, bytes)
    }

    #[test]
    fn every_byte_that_the_engine_writes_is_understood() {
        let dir = tempfile::tempdir().unwrap();
        let (engine, mut machine) = open(dir.path());
        (1..=20).for_each(|index| put(&mut machine, index));
        engine.tables().lease.clear().unwrap();
        (21..=40).for_each(|index| put(&mut machine, index));
        let next = engine.tables().db.seqno();
        drop((machine, engine));
        let (path, bytes) = written(dir.path());
        let (end, last) = whole_batches(&File::open(path).unwrap()).unwrap();
        assert_eq!(end, bytes.len() as u64, "fjall has changed its journal");
        assert_eq!(last, Some(next - 1));
    }

    /// (A batch with a hole kept the engine from starting.)
    #[test]
    fn what_a_power_cut_leaves_of_what_was_not_synced_comes_back_at_one_batch() {
        const SYNCED: u64 = 20;
        const ALL: u64 = 60;
        let dir = tempfile::tempdir().unwrap();
        let (engine, mut machine) = open(dir.path());
        let mut hashes = vec![machine.keyspace().hash().unwrap()];
        let mut apply = |machine: &mut KeyspaceMachine, index| {
            put(machine, index);
            hashes.push(machine.keyspace().hash().unwrap());
        };
        (1..=SYNCED).for_each(|index| apply(&mut machine, index));
        engine.tables().persist().unwrap();
        let synced = written(dir.path()).1.len();
        (SYNCED + 1..=ALL).for_each(|index| apply(&mut machine, index));
        drop((machine, engine));
        let (path, whole) = written(dir.path());
        for seed in 0..50 {
            let mut state = seed;
            let mut torn = whole.clone();
            for _ in 0..=random(&mut state) % 4 {
                let at = synced + random(&mut state) % (whole.len() - synced);
                let page = at / PAGE * PAGE;
                torn[page.max(synced)..(page + PAGE).min(whole.len())].fill(0);
            }
            fs::write(&path, torn).unwrap();
            let (_engine, mut machine) = open(dir.path());
            let applied = machine.applied().0;
            assert!((SYNCED..ALL).contains(&applied), "seed {seed}: {applied}");
            assert_eq!(machine.keyspace().hash().unwrap(), hashes[applied as usize], "seed {seed}");
            // And it goes on from there.
            put(&mut machine, applied + 1);
            assert_eq!(machine.keyspace().hash().unwrap(), hashes[applied as usize + 1], "seed {seed}");
        }
    }

    #[test]
    fn a_disk_that_lost_what_was_synced_is_noticed() {
        let dir = tempfile::tempdir().unwrap();
        let (engine, mut machine) = open(dir.path());
        (1..=2).for_each(|index| put(&mut machine, index));
        // Now one table has both in a file, and the others are in the journal alone.
        engine.tables().meta.rotate_memtable_and_wait().unwrap();
        assert!(engine.tables().meta.tree.get_highest_persisted_seqno().is_some());
        drop((machine, engine));
        drop(open(dir.path()));
        let (path, mut bytes) = written(dir.path());
        *bytes.last_mut().unwrap() = 0;
        fs::write(path, bytes).unwrap();
        let refusal = Engine::open(dir.path(), &EngineOptions::default()).unwrap_err();
        assert!(matches!(refusal, StoreError::Damaged { .. }), "{refusal}");
    }

    /// (What a failed sync had left in memory alone was taken for written after a restart.)
    #[test]
    fn the_journal_is_read_from_the_disk() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("0.jnl");
        fs::write(&path, [7; PAGE]).unwrap();
        let file = File::open(&path).unwrap();
        let from_memory = || preadv2(&file, &mut [IoSliceMut::new(&mut [0])], 0, ReadWriteFlags::NOWAIT);
        // Not every file system can tell.
        if from_memory() == Ok(1) {
            leave_memory(&path).unwrap();
            assert_eq!(from_memory(), Err(Errno::AGAIN));
        }
    }
}
