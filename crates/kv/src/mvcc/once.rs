//! Deduplicates idempotent writes: stores each one's response under its idempotency key, so that a retry gets
//! the response and is not executed again.
//!
//! This is replicated state like the keys. Only commands change it, in the same engine batch. It is part of
//! snapshots and hashes, and equal on all replicas after the same entry.
//!
//! Records are kept by *generation*. New records go to the current generation. When that is full it becomes
//! the previous one, and the one before is dropped. So at least the last [`GENERATION_WRITES_MAX`] writes (or
//! [`GENERATION_BYTES_MAX`] of them) are kept, and at most twice as many. The *floor* is the log entry at
//! which the previous generation began. Each idempotency key contains a log position from before its first
//! attempt. A key whose position is below the floor may belong to a dropped record, and is rejected.
//!
//! | key in the table `once` | value |
//! |---|---|
//! | slot | [`Window`] |
//! | slot, generation, idempotency key | the response; empty if it was larger than [`RESPONSE_BYTES_MAX`] |
//!
//! Records of dropped generations are removed in the background. No reader uses them.

use std::collections::BTreeMap;
use std::ops::{Bound, Range};

use bytes::Bytes;
use pontoon_raft_core::types::LogIndex;

use crate::db::{Batch, Iter, Snapshot, Table};
use crate::engine::background::{Job, remove_first};
use crate::engine::tables::Tables;
use crate::error::{EtcdError, StoreError};
use crate::idempotency_key::{IdempotencyKey, WRITE_ID_BYTES};
use crate::mvcc::keys;

/// The maximum number of writes in one generation of deduplication records. At 20,000 writes/s, more than one
/// keyspace accepts, that covers the last 6 s, which exceeds a client's default timeout. All replicas must
/// use the same value, so changing it needs a new kind of command.
const GENERATION_WRITES_MAX: u64 = 128 * 1024;

/// The maximum bytes of keys and responses in one generation of deduplication records; this limit applies
/// when responses are large. All replicas must use the same value.
const GENERATION_BYTES_MAX: u64 = 16 << 20;

/// The largest response that is stored for the retries of an idempotent write. A typical response has ten
/// bytes; larger ones carry the previous values of keys. All replicas must use the same limit.
const RESPONSE_BYTES_MAX: usize = 4096;

/// A write batch is committed early once it holds this many bytes of stored responses.
const ADDED_BYTES_MAX: usize = 4 << 20;

/// The length of a deduplication record's database key without the keyspace's prefix: the generation number and
/// the idempotency key.
const SUFFIX_BYTES: usize = 8 + WRITE_ID_BYTES;
const FORMAT: u8 = 1;
const WINDOW_BYTES: usize = 1 + 5 * 8;

/// The deduplication window: the extent of the two retained generations of records that store the responses
/// of idempotent writes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Window {
    /// The number of the current generation of deduplication records.
    generation: u64,
    /// The log entry at which the current generation of deduplication records began.
    began: LogIndex,
    /// The log entry at which the previous generation of deduplication records began. All idempotent writes
    /// executed since then have records.
    floor: LogIndex,
    /// The number of deduplication records in the current generation.
    writes: u64,
    /// The size of the deduplication records in the current generation.
    bytes: u64,
}

impl Window {
    fn encode(&self) -> [u8; WINDOW_BYTES] {
        let mut out = [FORMAT; WINDOW_BYTES];
        let fields = [self.generation, self.began.0, self.floor.0, self.writes, self.bytes];
        for (place, field) in out[1..].as_chunks_mut().0.iter_mut().zip(fields) {
            *place = field.to_le_bytes();
        }
        out
    }

    fn decode(bytes: &[u8]) -> Result<Self, StoreError> {
        let damaged = || StoreError::damaged("once: the window has a wrong length or version");
        let (&FORMAT, fields) = bytes.split_first().ok_or_else(damaged)? else { return Err(damaged()) };
        let (fields, []) = fields.as_chunks::<8>() else { return Err(damaged()) };
        let &[generation, began, floor, writes, bytes] = fields else { return Err(damaged()) };
        Ok(Self {
            generation: u64::from_le_bytes(generation),
            began: LogIndex(u64::from_le_bytes(began)),
            floor: LogIndex(u64::from_le_bytes(floor)),
            writes: u64::from_le_bytes(writes),
            bytes: u64::from_le_bytes(bytes),
        })
    }

    /// The oldest generation of deduplication records that is retained.
    fn oldest(&self) -> u64 {
        self.generation.saturating_sub(1)
    }
}

fn record_key(slot: u64, generation: u64, id: IdempotencyKey) -> Vec<u8> {
    let mut key = generation_key(slot, generation);
    key.extend_from_slice(&id.to_bytes());
    key
}

/// The database key prefix of one generation of deduplication records.
fn generation_key(slot: u64, generation: u64) -> Vec<u8> {
    let mut key = Vec::with_capacity(9 + SUFFIX_BYTES);
    key.extend_from_slice(&keys::slot_prefix(slot));
    key.extend_from_slice(&generation.to_be_bytes());
    key
}

/// The decision on a write with an idempotency key.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// The write is new. The caller must execute it, and call [`Deduplicator::remember`].
    New,
    /// The write was executed before, with this response.
    Done(Bytes),
    /// The write is rejected: its outcome is unknown, or it was executed and its response was not stored.
    Refused(EtcdError),
}

/// Looks up and adds deduplication records while commands are applied. Owned by a
/// [`Writer`](crate::mvcc::writer::Writer).
pub(crate) struct Deduplicator {
    slot: u64,
    window: Window,
    /// The responses that the current write batch stores, by idempotency key.
    added: BTreeMap<IdempotencyKey, Bytes>,
    /// Whether the current write batch changes the deduplication window or adds records to it.
    changed: bool,
    /// The bytes of the responses in `added`.
    added_bytes: usize,
    /// The generations of deduplication records that have left the window, and can be removed.
    forgotten: Option<Range<u64>>,
}

impl Deduplicator {
    pub(crate) fn open(tables: &Tables, slot: u64) -> Result<Self, StoreError> {
        let window = window(&tables.snapshot(), slot)?;
        // Remove the expired generations of deduplication records again, because a restart may have
        // interrupted their removal.
        let forgotten = (window.oldest() > 0).then_some(0..window.oldest());
        Ok(Self { slot, window, added: BTreeMap::new(), changed: false, added_bytes: 0, forgotten })
    }

    /// The earliest log position that an idempotency key may contain. Older keys are outside the
    /// deduplication window.
    pub(crate) fn floor(&self) -> LogIndex {
        self.window.floor
    }

    /// Decides whether the idempotent write in the entry at `index` is new, a duplicate, or rejected.
    pub(crate) fn check_duplicate(
        &self,
        tables: &Tables,
        id: IdempotencyKey,
        index: LogIndex,
    ) -> Result<Verdict, StoreError> {
        if let Err(e) = check_position(id, self.window.floor) {
            return Ok(Verdict::Refused(e));
        }
        if id.position >= index {
            // The key contains a log position that is not applied yet, which no client can have learned.
            // Accepting it would create a key that never leaves the deduplication window.
            return Ok(Verdict::Refused(EtcdError::WriteIdAhead));
        }
        let found = |answer: &[u8]| match answer {
            [] => Verdict::Refused(EtcdError::AnswerNotKept),
            answer => Verdict::Done(Bytes::copy_from_slice(answer)),
        };
        if let Some(answer) = self.added.get(&id) {
            return Ok(found(answer));
        }
        let lookup = |generation| tables.get(Table::Once, record_key(self.slot, generation, id));
        if let Some(answer) = lookup(self.window.generation)? {
            return Ok(found(&answer));
        }
        // Search the previous generation of records only if the idempotency key's log position precedes the
        // current generation. A write is always executed after the position in its key.
        if id.position < self.window.began
            && let Some(answer) = lookup(self.window.oldest())?
        {
            return Ok(found(&answer));
        }
        Ok(Verdict::New)
    }

    /// Stores the response of the write executed at `index` under its idempotency key, for retries.
    pub(crate) fn remember(
        &mut self,
        batch: &mut Batch,
        id: IdempotencyKey,
        index: LogIndex,
        answer: &Bytes,
    ) {
        let w = &mut self.window;
        if w.writes >= GENERATION_WRITES_MAX || w.bytes >= GENERATION_BYTES_MAX {
            *w = Window { generation: w.generation + 1, began: index, floor: w.began, writes: 0, bytes: 0 };
            let just_now = w.oldest().saturating_sub(1);
            let before = self.forgotten.as_ref().map_or(just_now, |before| before.start);
            self.forgotten = (w.oldest() > 0).then_some(before..w.oldest());
        }
        let kept = if answer.len() <= RESPONSE_BYTES_MAX { answer.clone() } else { Bytes::new() };
        w.writes += 1;
        w.bytes += (SUFFIX_BYTES + kept.len()) as u64;
        batch.insert(Table::Once, record_key(self.slot, w.generation, id), &kept[..]);
        self.added_bytes += kept.len();
        self.added.insert(id, kept);
        self.changed = true;
    }

    /// Adds the updated bounds of the deduplication window to the batch, just before it is committed.
    pub(crate) fn finish(&mut self, batch: &mut Batch) {
        if std::mem::take(&mut self.changed) {
            batch.insert(Table::Once, &keys::slot_prefix(self.slot)[..], self.window.encode());
        }
    }

    /// Forgets the in-memory copies of the responses that a write batch stored, after it is committed.
    pub(crate) fn committed(&mut self) {
        self.added = BTreeMap::new();
        self.added_bytes = 0;
    }

    /// Whether the write batch holds so many bytes of stored responses that it should be committed early. Small
    /// commands can have large responses.
    pub(crate) fn is_large(&self) -> bool {
        self.added_bytes > ADDED_BYTES_MAX
    }

    /// Returns the background job that removes expired generations of deduplication records, if there are
    /// any.
    pub(crate) fn take_expired(&mut self) -> Option<ExpiredRecords> {
        self.forgotten.take().map(|generations| ExpiredRecords::new(self.slot, generations))
    }
}

/// Checks that an idempotency key is inside the deduplication window: all writes executed after its log
/// position still have records.
pub(crate) fn check_position(id: IdempotencyKey, floor: LogIndex) -> Result<(), EtcdError> {
    if id.position < floor { Err(EtcdError::WriteIdExpired) } else { Ok(()) }
}

fn window(reader: &Snapshot, slot: u64) -> Result<Window, StoreError> {
    let record = reader.get(Table::Once, keys::slot_prefix(slot))?;
    Ok(record.map(|bytes| Window::decode(&bytes)).transpose()?.unwrap_or_default())
}

/// Iterates over all retained deduplication records, in the same order on every store, for snapshots and
/// hashes.
pub(crate) struct RetainedRecords {
    window: Option<Window>,
    records: Iter,
}

pub(crate) fn remembered(reader: &Snapshot, slot: u64) -> Result<RetainedRecords, StoreError> {
    let window = window(reader, slot)?;
    let from = Bound::Included(generation_key(slot, window.oldest()));
    // No generation of deduplication records has the number `u64::MAX`, so this bound includes all of them.
    let end = Bound::Excluded(generation_key(slot, u64::MAX));
    let records = reader.range(Table::Once, (from, end));
    Ok(RetainedRecords { window: (window != Window::default()).then_some(window), records })
}

impl Iterator for RetainedRecords {
    /// Each item is a record's key without the keyspace's prefix, and its value.
    type Item = Result<(Bytes, Bytes), StoreError>;

    fn next(&mut self) -> Option<Self::Item> {
        if let Some(window) = self.window.take() {
            return Some(Ok((Bytes::new(), Bytes::copy_from_slice(&window.encode()))));
        }
        let record = self.records.next()?;
        Some(record.map(|(key, value)| {
            (Bytes::copy_from_slice(keys::after_slot(&key)), Bytes::copy_from_slice(&value))
        }))
    }
}

/// Writes a deduplication record from a received snapshot under the key prefix `slot`.
pub(crate) fn restore(batch: &mut Batch, slot: u64, suffix: &[u8], value: &[u8]) -> Result<(), StoreError> {
    match suffix.len() {
        0 => drop(Window::decode(value)?),
        len if len == SUFFIX_BYTES && value.len() <= RESPONSE_BYTES_MAX => {}
        _ => return Err(StoreError::damaged("once: a record of a snapshot has a wrong length")),
    }
    let mut key = keys::slot_prefix(slot).to_vec();
    key.extend_from_slice(suffix);
    batch.insert(Table::Once, key, value);
    Ok(())
}

/// A background job that removes the deduplication records that have left the window.
#[derive(Debug)]
pub(crate) struct ExpiredRecords {
    from: Vec<u8>,
    /// The exclusive end of the database keys to remove.
    end: Vec<u8>,
}

impl ExpiredRecords {
    fn new(slot: u64, generations: Range<u64>) -> Self {
        Self { from: generation_key(slot, generations.start), end: generation_key(slot, generations.end) }
    }
}

impl Job for ExpiredRecords {
    fn step(&mut self, tables: &Tables, records_max: usize) -> Result<bool, StoreError> {
        remove_first(tables, Table::Once, &self.from, &self.end, records_max)
    }
}
