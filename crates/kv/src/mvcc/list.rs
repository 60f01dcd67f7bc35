//! Encodes long lists while they are read, so that they can be sent while they are encoded.
//!
//! A large range mostly moves bytes from the engine to a connection. No protobuf structs are built for it: each record
//! is copied once, from the engine's page into the chunks that are sent.
//!
//! A gRPC message begins with its length. `current` has the length of each value, so the list's length is known once
//! its keys are, and its beginning is sent before its end is read.
//!
//! Records are stored in revision order, and responses are in key order. All records are fetched in storage order, with
//! one scan where most scanned records are needed, and buffered until their position in the response is reached.

use bytes::Bytes;
use pontoon_proto::etcdserverpb::RangeRequest;
use pontoon_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use prost::encoding::encoded_len_varint;

use crate::db::put_varint;
use crate::db::{Snapshot, Table};
use crate::error::{Fault, StoreError};
use crate::limits::low_priority::yield_cpu;
use crate::limits::responses::Meter;
use crate::mvcc::counts::Counts;
use crate::mvcc::keys;
use crate::mvcc::read_snapshot::ReadSnapshot;
use crate::mvcc::records::{Current, KeyRange, Revision, Version};
use crate::mvcc::view::{Committed, Found, Now, Past, View as _};

/// The size of a chunk of an encoded range response: a few HTTP/2 frames, so that sent data frees its memory
/// soon.
const CHUNK_BYTES: usize = 64 << 10;

/// A range read on the low-priority thread yields the CPU after this many keys or records.
const KEYS_PER_YIELD: i64 = 256;
const RECORDS_PER_YIELD: u32 = 64;

/// A list with fewer records is fetched by point lookups, which are then cheaper than starting a scan.
const SCAN_RECORDS_MIN: usize = 8;

/// Limits the unneeded records that a list's scan of the history skips. Each needed record earns
/// `SKIPS_PER_RECORD` skips, up to a balance of `SKIPS_MAX`. At a balance of zero, the remaining records are
/// fetched by point lookups, each of which costs about as much as ten skips.
const SKIPS_PER_RECORD: u32 = 4;
const SKIPS_MAX: u32 = 64;

/// A record below this size is copied if it must be buffered until its position in the response. A slice would
/// keep its whole database page in memory.
const HELD_BYTES_MIN: usize = 2 << 10;

/// The bytes charged to the response's memory budget for each listed key, before its record is read.
const WANTED_BYTES: usize = size_of::<Revision>() + size_of::<u32>() + size_of::<Bytes>();

/// The body of a `RangeResponse`, without its header. The keys have been found, but their values have not
/// been read yet.
pub(crate) struct List {
    snapshot: Snapshot,
    slot: u64,
    /// The revisions of the key versions that the response returns, in key order.
    wanted: Vec<Revision>,
    /// The encoded length of the field `kvs`. Unknown for reads at an earlier revision, and for keys written by earlier
    /// releases.
    pub(crate) kvs_len: Option<usize>,
    pub(crate) more: bool,
    pub(crate) count: i64,
    /// The keyspace's revision.
    pub(crate) revision: i64,
}

/// Receives the encoded field `kvs` of a `RangeResponse` in chunks, while the records are read.
pub(crate) trait Sink {
    /// Charges the bytes of records that have been read to the response's memory budget. They are held until
    /// they are part of a chunk.
    ///
    /// # Errors
    /// The memory budget is exhausted.
    fn charge(&mut self, bytes: usize) -> Result<(), Fault>;

    /// Receives the next chunk of the encoded response, which is not empty. Returns false to cancel the read.
    fn take(&mut self, piece: Bytes) -> bool;
}

/// Splits the encoded response into chunks, and passes them to the sink.
struct Chunks<'s> {
    last: Vec<u8>,
    sink: &'s mut dyn Sink,
    is_wanted: bool,
}

impl Chunks<'_> {
    fn put(&mut self, mut bytes: &[u8]) {
        while !bytes.is_empty() {
            let fits = bytes.len().min(CHUNK_BYTES - self.last.len());
            self.last.extend_from_slice(&bytes[..fits]);
            bytes = &bytes[fits..];
            if self.last.len() == CHUNK_BYTES {
                let next = Vec::with_capacity(CHUNK_BYTES);
                self.give(next);
            }
        }
    }

    fn give(&mut self, next: Vec<u8>) {
        let piece = std::mem::replace(&mut self.last, next);
        if !piece.is_empty() {
            self.is_wanted &= self.sink.take(piece.into());
        }
    }
}

/// Whether the response to a request can be encoded as a streamed list: it must ask for a range with values,
/// in key order, and without filters.
pub(crate) fn is_streamable(r: &RangeRequest) -> bool {
    let by_key = r.sort_target == i32::from(SortTarget::Key)
        && (r.sort_order == i32::from(SortOrder::None) || r.sort_order == i32::from(SortOrder::Ascend));
    let bounds = [r.min_mod_revision, r.max_mod_revision, r.min_create_revision, r.max_create_revision];
    by_key && bounds == [0; 4] && !r.range_end.is_empty() && !r.keys_only && !r.count_only
}

/// Finds the key versions that a range request returns. The request must be one that this module can serve
/// ([`is_streamable`]). `past` is the validated revision to read at, or `None` for the current one.
///
/// # Errors
/// The response exceeds the memory budget, or the engine fails.
pub(crate) fn find(
    read_snapshot: ReadSnapshot<'_>,
    past: Option<i64>,
    r: &RangeRequest,
    counts: &Counts,
    meter: &mut Meter,
) -> Result<List, Fault> {
    let (committed, at) = (read_snapshot.committed(), past.unwrap_or(read_snapshot.meta.revision));
    let limit = usize::try_from(r.limit).ok().filter(|&limit| limit > 0);
    let range = KeyRange::new(&r.key, &r.range_end);
    let known = match (limit, past) {
        (None, _) => None,
        (Some(_), None) => Now(committed).quick_count(range)?,
        (Some(_), Some(_)) => counts.take(read_snapshot.slot, at, &r.key, &r.range_end),
    };

    let mut wanted = Vec::new();
    let (mut count, mut next_page, mut full) = (0, None, Ok(()));
    let mut kvs_len = Some(0);
    let visit = &mut |key: &[u8], found: Found| {
        count += 1;
        if count % KEYS_PER_YIELD == 0 {
            yield_cpu();
        }
        if limit.is_some_and(|limit| wanted.len() == limit) {
            return Ok(known.is_none());
        }
        full = meter.add(WANTED_BYTES);
        wanted.push(found.revision);
        let len = found.current.and_then(|current| element_len(key, &current));
        kvs_len = kvs_len.zip(len).map(|(sum, len)| sum + len);
        if limit == Some(wanted.len()) {
            next_page = Some([key, &[0]].concat());
        }
        Ok(full.is_ok())
    };
    match past {
        None => Now(committed).walk(range, visit)?,
        Some(revision) => Past { committed, revision }.walk(range, visit)?,
    }
    full?;
    let count = known.unwrap_or(count);
    let shown = i64::try_from(wanted.len()).unwrap_or(i64::MAX);
    let more = count > shown;
    if let Some(key) = next_page.filter(|_| more) {
        counts.put(read_snapshot.slot, at, key.into(), r.range_end.clone(), count - shown);
    }
    let ReadSnapshot { snapshot, slot, meta, .. } = read_snapshot;
    Ok(List { snapshot, slot, wanted, kvs_len, more, count, revision: meta.revision })
}

impl List {
    /// The number of keys that the response returns.
    pub(crate) fn keys(&self) -> usize {
        self.wanted.len()
    }

    /// Reads the list's records, and passes them to `sink` encoded as the field `kvs`.
    ///
    /// # Errors
    /// The records exceed the memory budget, or the engine fails. The sink's last element is complete even then.
    pub(crate) fn read(&self, sink: &mut dyn Sink) -> Result<(), Fault> {
        let wanted = &self.wanted;
        let mut order: Vec<u32> = (0..u32::try_from(wanted.len()).unwrap_or(u32::MAX)).collect();
        if !wanted.is_sorted() {
            order.sort_unstable_by_key(|&place| wanted[place as usize]);
        }
        let first = Vec::with_capacity(self.kvs_len.unwrap_or(0).min(CHUNK_BYTES));
        let mut pieces = Chunks { last: first, sink, is_wanted: true };
        let mut head = Vec::new();
        // Records that were fetched ahead of their position in the response, indexed by that position.
        let mut waiting: Vec<Bytes> = Vec::new();
        let mut turn = 0;
        let committed = Committed { snapshot: &self.snapshot, slot: self.slot };
        let mut read = 0;
        let fetched = fetch(committed, wanted, &order, &mut |place, record| {
            read += 1;
            if read % RECORDS_PER_YIELD == 0 {
                yield_cpu();
            }
            pieces.sink.charge(record.len())?;
            if place != turn {
                if waiting.is_empty() {
                    waiting.resize(wanted.len(), Bytes::new());
                }
                waiting[place] =
                    if record.len() < HELD_BYTES_MIN { Bytes::copy_from_slice(&record) } else { record };
                return Ok(true);
            }
            put_kv(&mut pieces, &mut head, wanted[turn], &record)?;
            turn += 1;
            while let Some(record) = waiting.get_mut(turn).filter(|record| !record.is_empty()) {
                put_kv(&mut pieces, &mut head, wanted[turn], &std::mem::take(record))?;
                turn += 1;
            }
            Ok(pieces.is_wanted)
        });
        pieces.give(Vec::new());
        fetched
    }
}

/// Reads the history record of each revision in `wanted`, and passes it to `give` with its index in `wanted`,
/// until `give` returns false. `order` has those indexes in revision order.
fn fetch(
    committed: Committed<'_>,
    wanted: &[Revision],
    order: &[u32],
    give: &mut dyn FnMut(usize, Bytes) -> Result<bool, Fault>,
) -> Result<(), Fault> {
    let mut order = order.iter().map(|&place| place as usize).peekable();
    if let (true, Some(&first)) = (wanted.len() >= SCAN_RECORDS_MIN, order.peek()) {
        let [from, to] = [wanted[first], Revision { main: i64::MAX, sub: u32::MAX }]
            .map(|revision| keys::history_key(committed.slot, revision));
        let mut may_pass = SKIPS_MAX;
        let mut records = committed.snapshot.range(Table::History, from..to);
        while let Some(&place) = order.peek() {
            let Some(item) = records.next() else { break };
            let (key, record) = item?;
            let revision = keys::revision_of(&key)?;
            if revision == wanted[place] {
                if !give(place, record)? {
                    return Ok(());
                }
                order.next();
                may_pass = (may_pass + SKIPS_PER_RECORD).min(SKIPS_MAX);
            } else if revision > wanted[place] || may_pass == 0 {
                // End the history scan early, and fetch the remaining records by point lookups below. If a
                // record is missing, its lookup returns the error.
                break;
            } else {
                may_pass -= 1;
            }
        }
    }
    for place in order {
        if !give(place, committed.record(wanted[place])?)? {
            break;
        }
    }
    Ok(())
}

/// The encoded length of a `KeyValue`. `numbers` are its integer fields.
fn kv_len(key: usize, value: usize, numbers: [i64; 4]) -> usize {
    let bytes_len = |len: usize| if len == 0 { 0 } else { 1 + encoded_len_varint(len as u64) + len };
    let number_len = |n: i64| if n == 0 { 0 } else { 1 + encoded_len_varint(n.cast_unsigned()) };
    bytes_len(key) + bytes_len(value) + numbers.into_iter().map(number_len).sum::<usize>()
}

/// The encoded length of a key's element in `RangeResponse.kvs`, if it is known without reading the value.
fn element_len(key: &[u8], current: &Current) -> Option<usize> {
    let Current { revision, create, version, lease, value_len } = *current;
    let len = kv_len(key.len(), value_len? as usize, [create, revision.main, version, lease]);
    Some(1 + encoded_len_varint(len as u64) + len)
}

/// Encodes a key version's record as one element of `RangeResponse.kvs`.
fn put_kv(
    pieces: &mut Chunks<'_>,
    head: &mut Vec<u8>,
    revision: Revision,
    record: &[u8],
) -> Result<(), StoreError> {
    /// A protobuf field tag: the field number, and the wire type varint or length-delimited.
    const fn tag(field: u8, has_length: bool) -> u8 {
        (field << 3) | if has_length { 2 } else { 0 }
    }
    let v = Version::decode(record)?;
    let len = kv_len(v.key.len(), v.value.len(), [v.create, revision.main, v.version, v.lease]);
    let put_number = |out: &mut Vec<u8>, field: u8, n: i64| {
        if n != 0 {
            out.push(tag(field, false));
            put_varint(out, n.cast_unsigned());
        }
    };
    head.clear();
    head.push(tag(2, true));
    put_varint(head, len as u64);
    if !v.key.is_empty() {
        head.push(tag(1, true));
        put_varint(head, v.key.len() as u64);
        head.extend_from_slice(v.key);
    }
    for (field, n) in [(2, v.create), (3, revision.main), (4, v.version)] {
        put_number(head, field, n);
    }
    if !v.value.is_empty() {
        head.push(tag(5, true));
        put_varint(head, v.value.len() as u64);
    }
    pieces.put(head);
    pieces.put(v.value);
    head.clear();
    put_number(head, 6, v.lease);
    pieces.put(head);
    Ok(())
}

#[cfg(test)]
mod tests;
