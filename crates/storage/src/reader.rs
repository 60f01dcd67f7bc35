//! Reads entries from the cache, the journal or sled, without waiting for the writer thread.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use pontoon_raft_core::log_view::LogReadError;
use pontoon_raft_core::types::{Entry, EntryId, GroupId, LogIndex, Payload};

use crate::codec::{self, Kind};
use crate::cold;
use crate::journal::segment::Segment;
use crate::state::{Shared, State};
use crate::stats::Counters;

/// Maximum attempts per read. A read can fail because a concurrent checkpoint moved its entries.
const ATTEMPTS_MAX: usize = 8;
/// Adjacent entries are coalesced into one disk read of up to this many bytes.
const READ_BYTES_MAX: usize = 1 << 20;

/// The location to read an entry from.
enum Source {
    /// The encoded entry, from the in-memory cache of recent write batches.
    Memory(Bytes),
    /// In the journal: segment, offset and encoded length.
    Journal(Arc<Segment>, u64, usize),
    Cold,
}

fn check_range(state: &State, group: GroupId, range: &Range<LogIndex>) -> Result<(), LogReadError> {
    let Some(index) = state.groups.get(&group) else {
        return Err(LogReadError::Missing { index: range.start, last: LogIndex::ZERO });
    };
    if range.start < index.first_index() {
        return Err(LogReadError::Compacted { index: range.start, first: index.first_index() });
    }
    let last = index.last_index();
    if range.end.prev() > last {
        return Err(LogReadError::Missing { index: range.start.max(last.next()), last });
    }
    Ok(())
}

fn plan(
    state: &State,
    group: GroupId,
    range: &Range<LogIndex>,
    bytes_max: u64,
) -> Result<Vec<Source>, LogReadError> {
    if range.start >= range.end {
        return Ok(Vec::new());
    }
    check_range(state, group, range)?;
    let index = &state.groups[&group];
    let end = index.extent(range, bytes_max);
    let source = |at: LogIndex| {
        let place = index.place(at).expect("the range was checked");
        if place.is_cold() {
            return Ok(Source::Cold);
        }
        let len = place.shape.encoded_len();
        let (batch, offset) = place.batch_and_offset(state.next_batch);
        if let Some(bytes) = state.recent.get(batch) {
            return Ok(Source::Memory(bytes.slice(offset..offset + len)));
        }
        let (segment, batch_at) = state.location(batch).ok_or_else(|| LogReadError::Storage {
            index: at,
            reason: format!("the segment of batch {batch} is gone"),
        })?;
        Ok(Source::Journal(Arc::clone(segment), batch_at + offset as u64, len))
    };
    (range.start.0..end.0).map(|at| source(LogIndex(at))).collect()
}

/// Reads a range of a group's entries, from disk if necessary; see `LogStore::entries`.
pub(crate) fn entries(
    shared: &Shared,
    group: GroupId,
    range: Range<LogIndex>,
    bytes_max: u64,
) -> Result<Vec<Entry>, LogReadError> {
    read_with_retries(shared, group, range, bytes_max).inspect_err(|error| {
        if let LogReadError::Storage { index, reason } = error {
            let is_placeholder = reason == codec::PLACEHOLDER.0;
            shared.entry_damaged(&mut shared.lock(), group, *index, reason, is_placeholder);
        }
    })
}

/// Like [`entries`], but does not record damage.
pub(crate) fn read_with_retries(
    shared: &Shared,
    group: GroupId,
    range: Range<LogIndex>,
    bytes_max: u64,
) -> Result<Vec<Entry>, LogReadError> {
    let mut failure = None;
    for _ in 0..ATTEMPTS_MAX {
        let sources = plan(&shared.lock(), group, &range, bytes_max)?;
        if !are_in_memory(&sources) {
            Counters::add(&shared.counters.disk_reads, 1);
        }
        match read(shared, group, range.start, &sources) {
            Ok(entries) => return Ok(entries),
            Err(e) => failure = Some(e),
        }
    }
    Err(failure.expect("the loop ran"))
}

/// Like [`entries`], but returns each damaged command or no-op without its id and data.
pub(crate) fn outline(
    shared: &Shared,
    group: GroupId,
    range: Range<LogIndex>,
    bytes_max: u64,
) -> Result<Vec<Entry>, LogReadError> {
    match entries(shared, group, range.clone(), bytes_max) {
        Err(LogReadError::Storage { .. }) => {}
        outcome => return outcome,
    }
    let end = shared.lock().groups.get(&group).map_or(range.end, |g| g.extent(&range, bytes_max));
    let mut outline = Vec::new();
    for index in (range.start.0..end.0).map(LogIndex) {
        match entries(shared, group, index..index.next(), bytes_max) {
            Ok(entry) => outline.extend(entry),
            Err(error) => {
                let known = shared.lock().groups.get(&group).and_then(|g| g.place(index).zip(g.term(index)));
                let (place, term) = known
                    .filter(|(place, _)| matches!(place.shape.kind(), Kind::Command | Kind::Noop))
                    .ok_or(error)?;
                let is_command = matches!(place.shape.kind(), Kind::Command);
                let payload = if is_command { Payload::Command(Bytes::new()) } else { Payload::Noop };
                outline.push(Entry { index, term, id: EntryId::NONE, payload });
            }
        }
    }
    Ok(outline)
}

/// Reads a range of a group's entries only if all are cached; see `LogStore::cached_entries`.
pub(crate) fn cached_entries(
    shared: &Shared,
    group: GroupId,
    range: Range<LogIndex>,
    bytes_max: u64,
) -> Result<Option<Vec<Entry>>, LogReadError> {
    let sources = plan(&shared.lock(), group, &range, bytes_max)?;
    are_in_memory(&sources).then(|| read(shared, group, range.start, &sources)).transpose()
}

fn are_in_memory(sources: &[Source]) -> bool {
    sources.iter().all(|source| matches!(source, Source::Memory(_)))
}

fn read(
    shared: &Shared,
    group: GroupId,
    first: LogIndex,
    sources: &[Source],
) -> Result<Vec<Entry>, LogReadError> {
    let mut entries = Vec::with_capacity(sources.len());
    while let Some(source) = sources.get(entries.len()) {
        let index = first + entries.len() as u64;
        let fail = |reason: String| LogReadError::Storage { index, reason };
        match source {
            Source::Memory(bytes) => {
                entries.push(codec::parse_entry(bytes.clone(), index).map_err(|e| fail(e.to_string()))?);
            }
            Source::Cold => {
                let bytes = cold::get_entry(&*shared.cold.current(), group, index)
                    .map_err(|e| fail(e.to_string()))?
                    .ok_or_else(|| fail("it is not in the cold tier".to_owned()))?;
                let entry = codec::decode_entry(bytes.into(), group, index);
                entries.push(entry.map_err(|e| fail(e.to_string()))?);
            }
            Source::Journal(segment, at, _) => {
                let lens = run(&sources[entries.len()..], segment, *at);
                let mut bytes = vec![0; lens.iter().sum()];
                segment
                    .read_at(*at, &mut bytes)
                    .map_err(|e| fail(format!("{}, offset {at}: {e}", segment.name)))?;
                let mut bytes = Bytes::from(bytes);
                for len in lens {
                    let index = first + entries.len() as u64;
                    let entry = codec::decode_entry(bytes.split_to(len), group, index);
                    entries.push(entry.map_err(|e| LogReadError::Storage {
                        index,
                        reason: format!("{}, read at offset {at}: {e}", segment.name),
                    })?);
                }
            }
        }
    }
    Ok(entries)
}

/// Returns the lengths of the adjacent entries, starting at offset `at` of `segment`, that one disk read can
/// fetch.
fn run(sources: &[Source], segment: &Arc<Segment>, mut at: u64) -> Vec<usize> {
    let (mut lens, mut bytes) = (Vec::new(), 0);
    for source in sources {
        let Source::Journal(other, begin, len) = source else { break };
        if !Arc::ptr_eq(other, segment) || *begin != at || (bytes + len > READ_BYTES_MAX && bytes > 0) {
            break;
        }
        lens.push(*len);
        bytes += len;
        at += *len as u64;
    }
    lens
}
