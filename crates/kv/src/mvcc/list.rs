//! Long lists, encoded while they are read, and sent while they are encoded.
//!
//! Of a range of many keys nearly all is bytes that are moved from the engine to a connection. So they become no messages
//! on the way: each record is copied once, from the engine's block to the pieces that are sent.
//!
//! A message of gRPC begins with its length. `current` tells how long each value is, so the length of a list is known when its
//! keys are, and its beginning is on its way before the end is read.
//!
//! Records lie in the order of their revisions, and answers are in the order of keys. So all records are fetched in their
//! own order, by one walk where most of what it passes is wanted, and wait for their turn.

use bytes::Bytes;
use pontoon_proto::etcdserverpb::RangeRequest;
use pontoon_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use prost::encoding::encoded_len_varint;

use crate::answers::Meter;
use crate::db::{Snapshot, Table};
use crate::error::{Fault, StoreError};
use crate::low_priority::make_way;
use crate::mvcc::counts::Counts;
use crate::mvcc::keys;
use crate::mvcc::picture::Picture;
use crate::mvcc::records::{Current, KeyRange, Revision, Version};
use crate::mvcc::view::{Committed, Found, Now, Past, View as _};
use crate::varint::put_varint;

/// Some frames of HTTP/2: little enough that what is sent gives its memory back soon.
const PIECE_BYTES: usize = 64 << 10;

/// After so many of them a read of low priority makes way.
const KEYS_AT_A_TIME: i64 = 256;
const RECORDS_AT_A_TIME: u32 = 64;

/// For fewer records a walk is not worth its beginning.
const WALK_MIN: usize = 8;

/// A walk may pass so many records in vain for each that is wanted, and save up for so many. Then the rest is looked up one by
/// one, which costs about as much as passing ten.
const PASSED_EACH: u32 = 4;
const PASSED_MAX: u32 = 64;

/// A shorter record is copied when it has to wait, so that it does not keep a whole page in memory.
const HELD_BYTES_MIN: usize = 2 << 10;

/// What a key takes while its record is not read.
const WANTED_BYTES: usize = size_of::<Revision>() + size_of::<u32>() + size_of::<Bytes>();

/// The body of a `RangeResponse`, without its header. Its records are not read yet.
pub(crate) struct List {
    snapshot: Snapshot,
    slot: u64,
    /// The versions that it shows, in the order of their keys.
    wanted: Vec<Revision>,
    /// How long the field `kvs` is. Not known where the past is shown, or what stores of earlier versions wrote.
    pub(crate) kvs_len: Option<usize>,
    pub(crate) more: bool,
    pub(crate) count: i64,
    /// The keyspace's.
    pub(crate) revision: i64,
}

/// Takes the field `kvs` of a list while it is read.
pub(crate) trait Sink {
    /// So many bytes more were read; they are held until they are part of a piece.
    ///
    /// # Errors
    /// There is no memory for them.
    fn charge(&mut self, bytes: usize) -> Result<(), Fault>;

    /// The next piece, which is not empty. False if nobody wants the rest.
    fn take(&mut self, piece: Bytes) -> bool;
}

/// Makes pieces of bytes.
struct Pieces<'s> {
    last: Vec<u8>,
    sink: &'s mut dyn Sink,
    is_wanted: bool,
}

impl Pieces<'_> {
    fn put(&mut self, mut bytes: &[u8]) {
        while !bytes.is_empty() {
            let fits = bytes.len().min(PIECE_BYTES - self.last.len());
            self.last.extend_from_slice(&bytes[..fits]);
            bytes = &bytes[fits..];
            if self.last.len() == PIECE_BYTES {
                let next = Vec::with_capacity(PIECE_BYTES);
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

/// Whether a request asks for a list as this module makes them: with values, in the order of keys, and without filters.
pub(crate) fn suits(r: &RangeRequest) -> bool {
    let by_key = r.sort_target == i32::from(SortTarget::Key)
        && (r.sort_order == i32::from(SortOrder::None) || r.sort_order == i32::from(SortOrder::Ascend));
    let bounds = [r.min_mod_revision, r.max_mod_revision, r.min_create_revision, r.max_create_revision];
    by_key && bounds == [0; 4] && !r.range_end.is_empty() && !r.keys_only && !r.count_only
}

/// Finds what a request that [`suits`] asks for. Its revision has been judged: `past`, if it is not the newest.
///
/// # Errors
/// There is no memory for the answer, or the engine fails.
pub(crate) fn find(
    picture: Picture<'_>,
    past: Option<i64>,
    r: &RangeRequest,
    counts: &Counts,
    meter: &mut Meter,
) -> Result<List, Fault> {
    let (committed, at) = (picture.committed(), past.unwrap_or(picture.meta.revision));
    let limit = usize::try_from(r.limit).ok().filter(|&limit| limit > 0);
    let range = KeyRange::new(&r.key, &r.range_end);
    let known = match (limit, past) {
        (None, _) => None,
        (Some(_), None) => Now(committed).quick_count(range)?,
        (Some(_), Some(_)) => counts.take(picture.slot, at, &r.key, &r.range_end),
    };

    let mut wanted = Vec::new();
    let (mut count, mut next_page, mut full) = (0, None, Ok(()));
    let mut kvs_len = Some(0);
    let visit = &mut |key: &[u8], found: Found| {
        count += 1;
        if count % KEYS_AT_A_TIME == 0 {
            make_way();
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
        counts.put(picture.slot, at, key.into(), r.range_end.clone(), count - shown);
    }
    let Picture { snapshot, slot, meta, .. } = picture;
    Ok(List { snapshot, slot, wanted, kvs_len, more, count, revision: meta.revision })
}

impl List {
    /// Reads the records, and encodes them as `kvs`.
    ///
    /// # Errors
    /// There is no memory for them, or the engine fails.
    pub(crate) fn read(&self, sink: &mut dyn Sink) -> Result<(), Fault> {
        let wanted = &self.wanted;
        let mut order: Vec<u32> = (0..u32::try_from(wanted.len()).unwrap_or(u32::MAX)).collect();
        if !wanted.is_sorted() {
            order.sort_unstable_by_key(|&place| wanted[place as usize]);
        }
        let first = Vec::with_capacity(self.kvs_len.unwrap_or(0).min(PIECE_BYTES));
        let mut pieces = Pieces { last: first, sink, is_wanted: true };
        let mut head = Vec::new();
        // Records whose turn has not come, by place.
        let mut waiting: Vec<Bytes> = Vec::new();
        let mut turn = 0;
        let committed = Committed { snapshot: &self.snapshot, slot: self.slot };
        let mut read = 0;
        fetch(committed, wanted, &order, &mut |place, record| {
            read += 1;
            if read % RECORDS_AT_A_TIME == 0 {
                make_way();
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
                put_kv(&mut pieces, &mut head, wanted[turn], &std::mem::replace(record, Bytes::new()))?;
                turn += 1;
            }
            Ok(pieces.is_wanted)
        })?;
        pieces.give(Vec::new());
        Ok(())
    }
}

/// Gives each record with its place among the wanted ones, until it hears false; `order` has the places in the order of
/// revisions.
fn fetch(
    committed: Committed<'_>,
    wanted: &[Revision],
    order: &[u32],
    give: &mut dyn FnMut(usize, Bytes) -> Result<bool, Fault>,
) -> Result<(), Fault> {
    let mut order = order.iter().map(|&place| place as usize).peekable();
    if let (true, Some(&first)) = (wanted.len() >= WALK_MIN, order.peek()) {
        let [from, to] = [wanted[first], Revision { main: i64::MAX, sub: u32::MAX }]
            .map(|revision| keys::history_key(committed.slot, revision));
        let mut may_pass = PASSED_MAX;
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
                may_pass = (may_pass + PASSED_EACH).min(PASSED_MAX);
            } else if revision > wanted[place] || may_pass == 0 {
                // (One that is not there is missed below.)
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

/// How long a key with its value is, of which `numbers` are all others of its fields.
fn kv_len(key: usize, value: usize, numbers: [i64; 4]) -> usize {
    let bytes_len = |len: usize| if len == 0 { 0 } else { 1 + encoded_len_varint(len as u64) + len };
    let number_len = |n: i64| if n == 0 { 0 } else { 1 + encoded_len_varint(n.cast_unsigned()) };
    bytes_len(key) + bytes_len(value) + numbers.into_iter().map(number_len).sum::<usize>()
}

/// How long an element of `kvs` is, if it is known without the value.
fn element_len(key: &[u8], current: &Current) -> Option<usize> {
    let Current { revision, create, version, lease, value_len } = *current;
    let len = kv_len(key.len(), value_len? as usize, [create, revision.main, version, lease]);
    Some(1 + encoded_len_varint(len as u64) + len)
}

/// Appends a record as one element of `kvs`.
fn put_kv(
    pieces: &mut Pieces<'_>,
    head: &mut Vec<u8>,
    revision: Revision,
    record: &[u8],
) -> Result<(), StoreError> {
    /// What stands before a field: its number, and whether a number or bytes follow.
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
#[path = "list_test.rs"]
mod tests;
