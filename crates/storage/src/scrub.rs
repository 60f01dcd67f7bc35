//! The scrub: finds damage that no reader has met yet, while the in-memory index can still repair it.
//!
//! A pass opens each file by name and evicts it from the page cache, so it sees what the next start would
//! see. sled has no call that verifies its files, and its cache hides them. The pass therefore ends with a
//! rewrite of the cold tier, which verifies each entry and replaces all of sled's files. It skips the rewrite if the
//! files still match the fingerprint of the previous one.

use std::io;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, PoisonError};
use std::time::Duration;

use crate::cold::fingerprint::{Fingerprint, Hasher};
use crate::damage::{Finding, Part};
use crate::disk::{self, Disk, DiskFile};
use crate::journal::record::{HEAD_BYTES, Head};
use crate::journal::segment::{self, RECORDS_AT, Segment};
use crate::metadata::{header, marker};
use crate::state::Shared;

/// Bounds on the bytes that one step reads from a file.
const STEP_BYTES_MIN: u64 = 4 << 10;
const STEP_BYTES_MAX: u64 = 1 << 20;
/// Maximum time for which one step waits for the rewrite of the cold tier.
const REWRITE_WAIT: Duration = Duration::from_millis(100);
/// The size limit of a metadata file.
const FILE_BYTES_MAX: u64 = 16 << 10;

/// The position of a scrub in a log store; see [`LogStore::scrub`](crate::LogStore::scrub). The default is
/// the start of a pass.
#[derive(Debug, Default)]
pub struct Scrub(Phase);

#[derive(Debug, Default)]
enum Phase {
    #[default]
    Metadata,
    /// The ids of the segments that remain, newest first, and the segment in progress.
    Journal(Vec<u32>, Option<SegmentScan>),
    /// Compares the files of the cold tier with their expected fingerprint.
    Compare(Hasher, Fingerprint),
    /// Waits for the rewrite. Holds the value of the `checkpoint_bytes` counter at the last step.
    Cold(u64),
}

/// Runs one step. Returns the bytes read, or `None` at the end of a pass.
pub(crate) fn step(shared: &Shared, scrub: &mut Scrub, bytes_max: u64) -> Option<u64> {
    match &mut scrub.0 {
        Phase::Metadata => {
            let bytes = metadata(shared);
            let state = shared.lock();
            let ids = state.segments.keys().copied().chain(state.spares.iter().map(|spare| spare.id));
            scrub.0 = Phase::Journal(ids.rev().collect(), None);
            Some(bytes)
        }
        Phase::Journal(ids, scan) => {
            let Some(&id) = ids.last() else {
                scrub.0 = begin_comparison(shared).unwrap_or_else(|| request_rewrite(shared));
                return Some(0);
            };
            let read = segment_step(shared, id, scan, bytes_max);
            if scan.is_none() {
                ids.pop();
            }
            Some(read)
        }
        Phase::Compare(hasher, expected) => {
            match hasher.step(bytes_max.clamp(STEP_BYTES_MIN, STEP_BYTES_MAX)) {
                Ok(Some(bytes)) => return Some(bytes),
                Ok(None) if hasher.finish().is_ok_and(|found| found == *expected) => {
                    scrub.0 = Phase::Metadata;
                    return None;
                }
                // A difference need not be damage, because sled also rearranges its files by itself.
                _ => scrub.0 = request_rewrite(shared),
            }
            Some(0)
        }
        Phase::Cold(before) => {
            let began = shared.micros();
            let mut state = shared.lock();
            while state.wants_rewrite && state.takes_writes() {
                let waited = Duration::from_micros(shared.micros() - began);
                if waited >= REWRITE_WAIT {
                    let now = shared.counters.checkpoint_bytes.load(Relaxed);
                    return Some(now - std::mem::replace(before, now));
                }
                state = shared.progress.wait_for(state, REWRITE_WAIT - waited).0;
            }
            scrub.0 = Phase::Metadata;
            None
        }
    }
}

fn open_uncached(disk: &dyn Disk, name: &str) -> io::Result<Arc<dyn DiskFile>> {
    let file = disk.open(name)?;
    // The portable way to evict a real file writes all of it again, which would undo concurrent writes.
    if disk.directory().is_none() || (cfg!(target_os = "linux") && pontoon_platform::uses_linux_calls()) {
        file.read_from_disk()?;
    }
    Ok(file)
}

/// Compares the metadata files with their contents in memory. Returns the bytes read.
fn metadata(shared: &Shared) -> u64 {
    let disk = &*shared.disk;
    let check = |part, name: &str, expected: &[u8]| {
        let what = match open_uncached(disk, name).and_then(|_| disk::read_small(disk, name, FILE_BYTES_MAX))
        {
            Ok(found) if found.as_deref() == Some(expected) => return expected.len() as u64,
            Ok(_) => "it differs from what was written".to_owned(),
            Err(e) => e.to_string(),
        };
        shared.part_damaged(&mut shared.lock(), part, Finding { file: name.to_owned(), what });
        0
    };
    let mut bytes = shared.marker.inspect(|marker| check(Part::Marker, marker::FILE, &marker.encode()));
    let _not_replaced = shared.header_writes.lock().unwrap_or_else(PoisonError::into_inner);
    let header = shared.lock().header.clone();
    if let Some(header) = header {
        for name in header::files(shared.options.repair) {
            bytes += check(Part::Header, name, &header.encode());
        }
    }
    bytes
}

/// Returns `None` if the cold tier has no fingerprint, or its files cannot be opened.
fn begin_comparison(shared: &Shared) -> Option<Phase> {
    // A concurrent rewrite does not remove a database that is in use.
    let _in_use = shared.cold.current();
    let (place, expected) = (&shared.cold.place, shared.cold.fingerprint()?);
    place.has(expected.generation).ok().filter(|exists| *exists)?;
    Some(Phase::Compare(place.hasher(expected.generation, open_uncached).ok()?, expected))
}

fn request_rewrite(shared: &Shared) -> Phase {
    let waiting = Phase::Cold(shared.counters.checkpoint_bytes.load(Relaxed));
    let (place, generation) = (&shared.cold.place, shared.cold.generation());
    let is_missing = matches!(place.has(generation), Ok(false)) && shared.cold.generation() == generation;
    let mut state = shared.lock();
    if is_missing {
        let finding = Finding { file: place.name(generation), what: "it is missing".to_owned() };
        shared.part_damaged(&mut state, Part::Cold, finding);
    }
    state.wants_rewrite = true;
    shared.checkpoint_work.notify();
    waiting
}

/// Reads the next part of segment `id`, and returns its size. Leaves `scan` empty when the segment is done.
fn segment_step(shared: &Shared, id: u32, scan: &mut Option<SegmentScan>, bytes_max: u64) -> u64 {
    let earlier = scan.take();
    let (segment, last_batch_at) = {
        let state = shared.lock();
        let Some(segment) = state.segment(id) else { return 0 };
        (Arc::clone(segment), state.segments.get(&id).map(|live| live.last_batch_at()))
    };
    let outcome = match earlier {
        Some(mut earlier) => earlier.read(&segment, bytes_max).map(|bytes| (earlier, bytes)),
        None => SegmentScan::begin(shared, &segment, last_batch_at).map(|scan| (scan, RECORDS_AT)),
    };
    match outcome {
        Ok((next, bytes)) => {
            *scan = Some(next).filter(|next| next.offset < segment.bytes);
            bytes
        }
        Err(e) => {
            let mut state = shared.lock();
            // The segment may have been freed, and its file deleted, during the read.
            if state.segment(id).is_some_and(|now| Arc::ptr_eq(now, &segment)) {
                let finding = Finding { file: segment.name.clone(), what: e.to_string() };
                shared.part_damaged(&mut state, Part::Segment(id), finding);
            }
            0
        }
    }
}

/// Verifies the records of one segment incrementally, because a record can be much larger than a step.
#[derive(Debug)]
struct SegmentScan {
    file: Arc<dyn DiskFile>,
    offset: u64,
    /// The offset of the last batch that was durable when the scan began. Later bytes are read, because
    /// recovery reads them too, but are not verified.
    last_batch_at: u64,
    body: Option<Body>,
}

/// The body of a record that is partly read.
#[derive(Debug)]
struct Body {
    record_at: u64,
    left: usize,
    crc: u32,
    expected_crc: u32,
}

fn invalid(what: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what)
}

impl SegmentScan {
    /// Verifies the file's size and header. A spare has no `last_batch_at`, and nothing else to verify.
    fn begin(shared: &Shared, segment: &Segment, last_batch_at: Option<u64>) -> io::Result<Self> {
        let file = open_uncached(&*shared.disk, &segment.name)?;
        let len = file.len()?;
        if len != segment.bytes {
            return Err(invalid(format!("the file has {len} bytes instead of {}", segment.bytes)));
        }
        match segment::read_header(&*file)? {
            segment::Header::Good { journal, id, .. }
                if (journal, id) == (shared.journal, u64::from(segment.id)) => {}
            _ => return Err(invalid("the segment's header is unreadable".to_owned())),
        }
        let offset = if last_batch_at.is_some() { RECORDS_AT } else { len };
        Ok(Self { file, offset, last_batch_at: last_batch_at.unwrap_or(0), body: None })
    }

    fn read(&mut self, segment: &Segment, bytes_max: u64) -> io::Result<u64> {
        let start = self.offset;
        let len = bytes_max.clamp(STEP_BYTES_MIN, STEP_BYTES_MAX).min(segment.bytes - start);
        let mut window = vec![0; len as usize];
        self.file.read_at(start, &mut window)?;
        loop {
            let rest = window.get((self.offset - start) as usize..).unwrap_or_default();
            if let Some(body) = &mut self.body {
                let part = &rest[..body.left.min(rest.len())];
                body.crc = crc32c::crc32c_append(body.crc, part);
                body.left -= part.len();
                self.offset += part.len() as u64;
                if body.left > 0 {
                    return Ok(len);
                }
                if body.crc != body.expected_crc {
                    let at = body.record_at;
                    return Err(invalid(format!("the record at offset {at} does not match its checksum")));
                }
                self.body = None;
                self.offset = self.offset.next_multiple_of(8);
            } else if self.offset > self.last_batch_at {
                self.offset = self.offset.max(start + len);
                return Ok(len);
            } else if rest.len() < HEAD_BYTES {
                return Ok(len);
            } else {
                let record_at = self.offset;
                let head =
                    Head::decode(rest).filter(|head| head.segment == u64::from(segment.id)).ok_or_else(
                        || invalid(format!("the record's header at offset {record_at} is unreadable")),
                    )?;
                self.body = Some(Body {
                    record_at,
                    left: head.body_len as usize,
                    crc: 0,
                    expected_crc: head.body_crc,
                });
                self.offset += HEAD_BYTES as u64;
            }
        }
    }
}
