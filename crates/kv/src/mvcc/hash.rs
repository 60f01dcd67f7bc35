//! The hashes with which stores compare their states.
//!
//! The hash of a set of versions is the sum of their hashes. Versions that are compacted but not yet removed are
//! subtracted, so the result does not depend on the progress of the background removal.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use pontoon_platform::thread;
use pontoon_platform::time::Instant;
use pontoon_storage::background::{BackgroundBudget, Priority};

use crate::db::Table;
use crate::error::StoreError;
use crate::mvcc::compaction;
use crate::mvcc::keys;
use crate::mvcc::once;
use crate::mvcc::read_snapshot::ReadSnapshot;
use crate::mvcc::records::{Current, Revision, Version};

/// Divides hashing into steps of the store's background budget.
pub(crate) struct Throttle<'a> {
    /// The budget, and a flag that cancels the hashing. `None` if a client waits for the hash.
    background: Option<(&'a BackgroundBudget, &'a AtomicBool)>,
    began: Instant,
    steps: u32,
}

/// The number of records that are hashed between two reads of the clock.
const STEPS_PER_CLOCK_READ: u32 = 64;
/// The time for which throttled hashing works between two sleeps.
const WORK_SLICE: Duration = Duration::from_millis(1);

impl<'a> Throttle<'a> {
    /// Returns a throttle that never sleeps.
    pub(crate) fn quick() -> Self {
        Self { background: None, began: Instant::now(), steps: 0 }
    }

    pub(crate) fn slow(budget: &'a BackgroundBudget, given_up: &'a AtomicBool) -> Self {
        Self { background: Some((budget, given_up)), ..Self::quick() }
    }

    /// Counts one hashed record, and sleeps if the current slice of work is used up.
    ///
    /// # Errors
    /// The work was cancelled.
    pub(crate) fn step(&mut self) -> Result<(), StoreError> {
        let Some((budget, given_up)) = self.background else { return Ok(()) };
        self.steps += 1;
        if self.steps < STEPS_PER_CLOCK_READ {
            return Ok(());
        }
        self.steps = 0;
        if given_up.load(Ordering::Relaxed) {
            return Err(StoreError::damaged("the hash was cancelled"));
        }
        let worked = self.began.elapsed();
        if worked >= WORK_SLICE {
            thread::sleep(budget.charge(Priority::Comparison, worked));
            self.began = Instant::now();
        }
        Ok(())
    }
}

const SEED: u64 = 0x9e37_79b9_7f4a_7c15;

/// One round of multiply and fold (as in wyhash): every bit of the input reaches every bit of the result.
fn mix(a: u64, b: u64) -> u64 {
    let wide = u128::from(a ^ SEED) * u128::from(b ^ 0xd1b5_4a32_d192_ed03);
    (wide as u64) ^ ((wide >> 64) as u64)
}

/// A 64-bit hash that stays the same across versions and machines.
fn hash_bytes(mut state: u64, bytes: &[u8]) -> u64 {
    let (chunks, rest) = bytes.as_chunks::<8>();
    for chunk in chunks {
        state = mix(state, u64::from_le_bytes(*chunk));
    }
    let mut last = [0; 8];
    last[..rest.len()].copy_from_slice(rest);
    mix(mix(state, u64::from_le_bytes(last)), bytes.len() as u64)
}

fn version_hash(r: Revision, record: &[u8]) -> u64 {
    hash_bytes(mix(r.main.cast_unsigned(), u64::from(r.sub)), record)
}

/// Folds a 64-bit hash into the 32 bits that etcd's API returns.
pub(crate) fn fold(hash: u64) -> u32 {
    (hash ^ (hash >> 32)) as u32
}

/// Hashes the key versions up to a revision, which must not be compacted.
pub(crate) fn versions(
    read_snapshot: &ReadSnapshot<'_>,
    upto: i64,
    throttle: &mut Throttle<'_>,
) -> Result<u64, StoreError> {
    let slot = read_snapshot.slot;
    let mut hash = 0u64;
    let from = Revision { main: 0, sub: 0 };
    for item in read_snapshot.snapshot.range(Table::History, compaction::between(slot, from, upto)) {
        let (key, record) = item?;
        hash = hash.wrapping_add(version_hash(keys::revision_of(&key)?, &record));
        throttle.step()?;
    }
    let cursor = compaction::cursor(&read_snapshot.snapshot, slot)?.revision;
    if let Some(given_up) = compaction::left(slot, cursor, read_snapshot.meta.compact_revision) {
        for item in read_snapshot.snapshot.range(Table::History, given_up) {
            let (key, record) = item?;
            let version = Version::decode(&record)?;
            if let Some(old) = version.superseded
                && let Some(record) =
                    read_snapshot.snapshot.get(Table::History, keys::history_key(slot, old))?
            {
                hash = hash.wrapping_sub(version_hash(old, &record));
            }
            if version.deletion {
                hash = hash.wrapping_sub(version_hash(keys::revision_of(&key)?, &record));
            }
            throttle.step()?;
        }
    }
    Ok(hash)
}

/// Hashes the current version of each key, without the fields that depend on the history that the keyspace has kept.
pub(crate) fn current_versions(read_snapshot: &ReadSnapshot<'_>) -> Result<u64, StoreError> {
    let ReadSnapshot { snapshot, slot, .. } = read_snapshot;
    let (mut hash, mut encoded) = (0u64, Vec::new());
    for item in snapshot.prefix(Table::Current, keys::slot_prefix(*slot)) {
        let revision = Current::decode(&item?.1)?.revision;
        encoded.clear();
        if let Some(record) = snapshot.get(Table::History, keys::history_key(*slot, revision))? {
            Version { superseded: None, author: &[], ..Version::decode(&record)? }.encode(&mut encoded);
        }
        hash = hash.wrapping_add(version_hash(revision, &encoded));
    }
    Ok(mix(hash, read_snapshot.meta.revision.cast_unsigned()))
}

/// Hashes a keyspace's whole state.
pub(crate) fn everything(read_snapshot: &ReadSnapshot<'_>) -> Result<u64, StoreError> {
    let mut hash = versions(read_snapshot, read_snapshot.meta.revision, &mut Throttle::quick())?;
    hash = mix(hash, read_snapshot.meta.revision.cast_unsigned());
    hash = mix(hash, read_snapshot.meta.compact_revision.cast_unsigned());
    for item in read_snapshot.snapshot.prefix(Table::Lease, keys::slot_prefix(read_snapshot.slot)) {
        let (key, value) = item?;
        hash = hash_bytes(hash_bytes(hash, keys::after_slot(&key)), &value);
    }
    for record in once::remembered(&read_snapshot.snapshot, read_snapshot.slot)? {
        let (key, value) = record?;
        hash = hash_bytes(hash_bytes(hash, &key), &value);
    }
    for item in read_snapshot.snapshot.prefix(Table::Control, keys::slot_prefix(read_snapshot.slot)) {
        let (key, value) = item?;
        hash = hash_bytes(hash_bytes(hash, keys::after_slot(&key)), &value);
    }
    Ok(hash)
}

/// The version of the hash with which replicas are compared.
pub const VERSION: u32 = 2;

/// Hashes the state that all replicas share after the same entry: that of [`everything`], plus the table `current`.
///
/// Two things are left out because they differ between releases: the stored responses of idempotent writes, and the
/// value lengths in `current`. Any change to this hash needs a new [`VERSION`].
pub(crate) fn in_common(
    read_snapshot: &ReadSnapshot<'_>,
    throttle: &mut Throttle<'_>,
) -> Result<u64, StoreError> {
    let slot = keys::slot_prefix(read_snapshot.slot);
    let mut hash = versions(read_snapshot, read_snapshot.meta.revision, throttle)?;
    hash = mix(hash, read_snapshot.meta.revision.cast_unsigned());
    hash = mix(hash, read_snapshot.meta.compact_revision.cast_unsigned());
    let mut record = Vec::new();
    for item in read_snapshot.snapshot.prefix(Table::Current, slot) {
        let (key, value) = item?;
        record.clear();
        Current { value_len: None, ..Current::decode(&value)? }.encode(&mut record);
        hash = hash_bytes(hash_bytes(hash, keys::after_slot(&key)), &record);
        throttle.step()?;
    }
    hash = mix(hash, 1);
    for table in [Table::Lease, Table::Control] {
        for item in read_snapshot.snapshot.prefix(table, slot) {
            let (key, value) = item?;
            hash = hash_bytes(hash_bytes(hash, keys::after_slot(&key)), &value);
            throttle.step()?;
        }
        hash = mix(hash, 1);
    }
    for record in once::remembered(&read_snapshot.snapshot, read_snapshot.slot)? {
        hash = hash_bytes(hash, &record?.0);
        throttle.step()?;
    }
    Ok(hash)
}

#[cfg(test)]
mod tests {
    use pontoon_node::state_machine::{Committed, StateMachine as _};
    use pontoon_proto::etcdserverpb::PutRequest;
    use pontoon_raft_core::types::{EntryId, GroupId, LogIndex, Term};

    use super::*;
    use crate::command::Command;
    use crate::engine::Engine;
    use crate::engine::tables::EngineOptions;

    /// Older releases do not store value lengths. If the hash covered them, replicas would seem to differ
    /// after a rolling upgrade, and the keyspace would stop accepting writes.
    #[test]
    fn a_missing_value_length_does_not_change_the_hash() {
        let dir = tempfile::tempdir().unwrap();
        let engine = Engine::open(dir.path(), &EngineOptions::default()).unwrap();
        let mut machine = engine.open_keyspace(GroupId(3)).unwrap();
        let put = PutRequest { key: "k".into(), value: "value".into(), ..PutRequest::default() };
        let command = Some(Command::Put(put).encode());
        let (index, id) = (LogIndex(1), EntryId(1));
        machine.apply(&[Committed { index, term: Term(1), id, command, wants_reply: false }]).unwrap();
        let keyspace = machine.keyspace();
        let hash = || in_common(&keyspace.read_snapshot().unwrap(), &mut Throttle::quick()).unwrap();
        let before = hash();
        let tables = engine.tables();
        let (slot, _) = tables.live_slot(GroupId(3)).unwrap().unwrap();
        let mut key = Vec::new();
        keys::current_key(&mut key, slot, b"k");
        let newest = Current::decode(&tables.get(Table::Current, &key).unwrap().unwrap()).unwrap();
        assert_eq!(newest.value_len, Some(5));
        let note = |current: Current| {
            let mut record = Vec::new();
            current.encode(&mut record);
            let mut batch = crate::db::Batch::default();
            batch.insert(Table::Current, &key, &record);
            tables.db.commit(&batch).unwrap();
        };
        note(Current { value_len: None, ..newest });
        assert_eq!(hash(), before);
        note(Current { version: 2, ..newest });
        assert_ne!(hash(), before);
    }

    #[test]
    fn the_hash_detects_small_differences() {
        let r = Revision { main: 1, sub: 0 };
        let mut seen = std::collections::HashSet::new();
        for bytes in [&b""[..], &[0], &[0, 0], &[0; 8], &[0; 9], b"abcdefgh", b"abcdefghi", b"abcdefgi"] {
            assert!(seen.insert(fold(version_hash(r, bytes))));
            assert!(seen.insert(fold(version_hash(Revision { main: 1, sub: 1 }, bytes))));
        }
    }

    #[test]
    fn the_hash_never_changes() {
        // Stores of different releases compare this hash. If the test fails, increment `VERSION`.
        assert_eq!(version_hash(Revision { main: 2, sub: 1 }, b"pontoon keyspace"), PINNED);
    }

    const PINNED: u64 = 17_224_957_199_991_762_059;
}
