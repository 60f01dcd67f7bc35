//! Scans the journal: finds the segment files and reads all records in order.

use std::collections::BTreeMap;
use std::sync::Arc;

use pontoon_raft_core::types::{GroupId, Term};

use crate::codec::{Change, Decoder, ENTRY_HEAD, Item};
use crate::disk::{Disk, DiskFile};
use crate::error::OpenError;
use crate::journal::record::{self, Found, HEAD_BYTES, Head};
use crate::journal::segment::{self, FORMAT, Header, RECORDS_AT, Segment};
use crate::metadata::marker::Marker;
use crate::recovery::TornTail;
use crate::state::LiveSegment;

/// Bytes read at a time when searching a segment file with an unreadable header for records. Must be a
/// multiple of eight.
const HEADERLESS_WINDOW_BYTES: usize = 1 << 20;

/// The segment files of a store.
#[derive(Debug)]
pub(crate) struct Files {
    by_id: BTreeMap<u32, Arc<Segment>>,
    /// Segment files with an unreadable header. Each is either corrupt, or an empty segment whose
    /// preallocation was interrupted.
    headerless: Vec<Arc<Segment>>,
    unfinished: Vec<String>,
    highest_number: u64,
}

impl Files {
    pub(crate) fn read(disk: &dyn Disk, marker: &Marker) -> Result<Self, OpenError> {
        let mut files = Self {
            by_id: BTreeMap::new(),
            headerless: Vec::new(),
            unfinished: Vec::new(),
            highest_number: 0,
        };
        for name in disk.list().map_err(OpenError::io("list", disk.place()))? {
            // Temporary metadata files have fixed names and get overwritten. Only temporary segments need cleanup.
            if name.strip_suffix(".tmp").is_some_and(|of| segment::file_number(of).is_some()) {
                files.unfinished.push(name);
                continue;
            }
            let Some(number) = segment::file_number(&name) else { continue };
            files.highest_number = files.highest_number.max(number);
            let file = disk.open(&name).map_err(OpenError::io("open", &name))?;
            let header = segment::read_header(&*file).map_err(OpenError::read(&name, 0))?;
            let len = file.len().map_err(OpenError::io("read", &name))?;
            files.add(name, file, header, len, marker)?;
        }
        Ok(files)
    }

    fn add(
        &mut self,
        name: String,
        file: Arc<dyn DiskFile>,
        header: Header,
        len: u64,
        marker: &Marker,
    ) -> Result<(), OpenError> {
        match header {
            Header::Newer(found) => return Err(OpenError::NewerFormat { file: name, found, known: FORMAT }),
            Header::Good { journal, .. } if journal != marker.journal => {
                return Err(OpenError::Foreign { file: name, found: journal, expected: marker.journal });
            }
            Header::Good { bytes, .. } if bytes != len => {
                let what = format!("the file has {len} bytes, its header says {bytes}");
                let evidence = "a segment is fully allocated before it gets its name".to_owned();
                return Err(OpenError::Damaged { file: name, offset: 0, what, evidence });
            }
            Header::Good { id, .. } => {
                let Some(id) = segment::id(id) else {
                    return Err(OpenError::Damaged {
                        file: name,
                        offset: 0,
                        what: format!("it says that it is segment {id}, which no segment can be"),
                        evidence: "the header's checksum is valid, so it was written with this content"
                            .to_owned(),
                    });
                };
                let segment = Arc::new(Segment::new(id, name, file, len));
                if let Some(other) = self.by_id.insert(id, Arc::clone(&segment)) {
                    return Err(OpenError::Damaged {
                        file: segment.name.clone(),
                        offset: 0,
                        what: format!("it says that it is segment {id}, as {} does", other.name),
                        evidence: "segment ids are unique".to_owned(),
                    });
                }
            }
            Header::Bad => self.headerless.push(Arc::new(Segment::new(0, name, file, len))),
        }
        Ok(())
    }

    pub(crate) fn next_number(&self) -> u64 {
        self.highest_number + 1
    }

    /// Returns an upper bound on the number of entries in all segments.
    pub(crate) fn entries_max(&self) -> u64 {
        self.by_id.values().map(|segment| segment.bytes / ENTRY_HEAD as u64).sum()
    }

    pub(crate) fn unfinished(&self) -> &[String] {
        &self.unfinished
    }
}

/// The result of scanning the journal.
#[derive(Debug)]
pub(crate) struct Scanned {
    pub(crate) live: BTreeMap<u32, LiveSegment>,
    /// The segment in which writing resumes, at `offset`.
    pub(crate) active: Arc<Segment>,
    pub(crate) offset: u64,
    pub(crate) next_batch: u64,
    pub(crate) torn: Option<TornTail>,
    pub(crate) spares: Vec<Arc<Segment>>,
    pub(crate) retired: Vec<Arc<Segment>>,
}

/// One journal item and its location.
#[derive(Debug)]
pub(crate) struct Replayed<'a> {
    pub(crate) batch: u64,
    /// Offset of the batch in the record's body.
    pub(crate) batch_at: u32,
    pub(crate) file: &'a str,
    /// The record's body. Entry offsets are relative to its start.
    pub(crate) body: &'a [u8],
    pub(crate) item: ReplayedItem,
}

#[derive(Debug)]
#[expect(
    clippy::large_enum_variant,
    reason = "a value lives for one call, and the large variant is the common one"
)]
pub(crate) enum ReplayedItem {
    Group(Change<'static>),
    Note(String, bytes::Bytes),
    Leads(GroupId, Term),
}

/// The offset at which a segment's valid records end, and the reason if an invalid record follows.
struct End {
    offset: usize,
    bad: Option<&'static str>,
}

/// Reads the journal and passes each item to `apply`.
pub(crate) fn run(
    files: &Files,
    marker: &Marker,
    mut apply: impl FnMut(Replayed<'_>),
) -> Result<Scanned, OpenError> {
    check_headerless(files, marker)?;
    let mut segment = files.by_id.get(&marker.start_segment).ok_or_else(|| OpenError::MissingFile {
        file: format!("journal segment {}", marker.start_segment),
        rule: "MARKER says that the journal begins there",
    })?;
    let mut next_batch = marker.start_batch;
    let mut live = BTreeMap::new();
    let mut bytes = Vec::new();
    let end = loop {
        read_whole(segment, &mut bytes)?;
        let mut found = LiveSegment::new(Arc::clone(segment), next_batch);
        let end = scan_segment(&mut found, &bytes, &mut next_batch, &mut apply)?;
        live.insert(segment.id, found);
        if let Some((at, head)) = record::find_after(&bytes, end.offset, u64::from(segment.id)) {
            return Err(OpenError::Damaged {
                file: segment.name.clone(),
                offset: end.offset as u64,
                what: end.bad.unwrap_or("the record is gone").to_owned(),
                evidence: format!(
                    "an intact later record (batch {}) begins at offset {at}",
                    head.first_batch
                ),
            });
        }
        let Some(next) = files.by_id.get(&(segment.id + 1)) else { break end };
        match first_record(next)? {
            Found::Record(head) if head.first_batch == next_batch => segment = next,
            Found::Record(head) => return Err(gap(segment, &end, next_batch, &head, next)),
            Found::End => break end,
            Found::Bad(_) if end.bad.is_none() => segment = next,
            Found::Bad(what) => {
                return Err(OpenError::Damaged {
                    file: next.name.clone(),
                    offset: RECORDS_AT,
                    what: what.to_owned(),
                    evidence: format!(
                        "{} ends with a bad record too, and only one can be torn",
                        segment.name
                    ),
                });
            }
        }
    };
    if next_batch <= marker.reached {
        return Err(OpenError::ShorterThanMarker { found: next_batch - 1, reached: marker.reached });
    }
    let torn = end.bad.map(|reason| TornTail {
        file: segment.name.clone(),
        offset: end.offset as u64,
        batch: next_batch,
        reason: reason.to_owned(),
    });
    if let Some(torn) = torn.as_ref().filter(|_| marker.clean) {
        return Err(OpenError::Damaged {
            file: torn.file.clone(),
            offset: torn.offset,
            what: torn.reason.clone(),
            evidence: format!("the store was shut down cleanly after batch {}", marker.reached),
        });
    }
    let UnusedSegments { spares, retired } = others(files, marker, segment, next_batch)?;
    Ok(Scanned {
        live,
        active: Arc::clone(segment),
        offset: end.offset as u64,
        next_batch,
        torn,
        spares,
        retired,
    })
}

fn gap(segment: &Segment, end: &End, expected: u64, head: &Head, next: &Segment) -> OpenError {
    match end.bad {
        Some(what) => OpenError::Damaged {
            file: segment.name.clone(),
            offset: end.offset as u64,
            what: what.to_owned(),
            evidence: format!("a later record (batch {}) is in {}", head.first_batch, next.name),
        },
        None => OpenError::SequenceGap {
            file: next.name.clone(),
            offset: RECORDS_AT,
            expected,
            found: head.first_batch,
        },
    }
}

fn read_whole(segment: &Segment, bytes: &mut Vec<u8>) -> Result<(), OpenError> {
    if bytes.len() != segment.bytes as usize {
        // Unlike `resize`, this takes zeroed memory from the allocator, and is fast in a debug build too.
        *bytes = vec![0; segment.bytes as usize];
    }
    segment.file.read_at(0, bytes).map_err(OpenError::read(&segment.name, 0))
}

/// Parses a segment's first record without reading the rest of the file.
fn first_record(segment: &Segment) -> Result<Found, OpenError> {
    let mut head_bytes = [0; HEAD_BYTES];
    segment.file.read_at(RECORDS_AT, &mut head_bytes).map_err(OpenError::read(&segment.name, RECORDS_AT))?;
    let room = (segment.bytes - RECORDS_AT) as usize;
    let len = match Head::decode(&head_bytes) {
        Some(head) => head.stride().min(room),
        None => HEAD_BYTES,
    };
    let mut bytes = vec![0; len];
    segment.file.read_at(RECORDS_AT, &mut bytes).map_err(OpenError::read(&segment.name, RECORDS_AT))?;
    Ok(record::parse_at(&bytes, 0, u64::from(segment.id)))
}

fn scan_segment(
    live: &mut LiveSegment,
    bytes: &[u8],
    next_batch: &mut u64,
    apply: &mut impl FnMut(Replayed<'_>),
) -> Result<End, OpenError> {
    let segment = Arc::clone(&live.segment);
    let mut offset = RECORDS_AT as usize;
    loop {
        match record::parse_at(bytes, offset, u64::from(segment.id)) {
            Found::End => return Ok(End { offset, bad: None }),
            Found::Bad(what) => return Ok(End { offset, bad: Some(what) }),
            Found::Record(head) => {
                if head.first_batch != *next_batch {
                    return Err(OpenError::SequenceGap {
                        file: segment.name.clone(),
                        offset: offset as u64,
                        expected: *next_batch,
                        found: head.first_batch,
                    });
                }
                let body_at = offset + HEAD_BYTES;
                let body = &bytes[body_at..body_at + head.body_len as usize];
                replay_record(live, body, body_at as u32, next_batch, apply)?;
                offset += head.stride();
            }
        }
    }
}

fn replay_record(
    live: &mut LiveSegment,
    body: &[u8],
    body_at: u32,
    next_batch: &mut u64,
    apply: &mut impl FnMut(Replayed<'_>),
) -> Result<(), OpenError> {
    let first = *next_batch;
    let segment = Arc::clone(&live.segment);
    let damaged = |what: &str| OpenError::Damaged {
        file: segment.name.clone(),
        offset: u64::from(body_at) - HEAD_BYTES as u64,
        what: what.to_owned(),
        evidence: "the record's checksum is valid, so it was written with this content".to_owned(),
    };
    let mut d = Decoder::new(body);
    let mut batch_at = 0;
    while !d.is_empty() {
        let item_at = d.pos() as u32;
        let item = match d.item().map_err(|e| damaged(&e.to_string()))? {
            Item::Batch => {
                *next_batch += 1;
                batch_at = item_at;
                live.push_batch(body_at + item_at);
                continue;
            }
            Item::Group(change) => ReplayedItem::Group(change),
            Item::Note { key, value } => ReplayedItem::Note(key, value),
            Item::Leads { group, term } => ReplayedItem::Leads(group, term),
        };
        if *next_batch == first {
            return Err(damaged("a change precedes the first batch"));
        }
        let batch = *next_batch - 1;
        apply(Replayed { batch, batch_at, file: &segment.name, body, item });
    }
    if *next_batch == first { Err(damaged("the record holds no batch")) } else { Ok(()) }
}

/// Fails if a segment file with an unreadable header holds a record that recovery needs.
fn check_headerless(files: &Files, marker: &Marker) -> Result<(), OpenError> {
    // A segment file with an unreadable header can have any size, so read it in windows. They overlap,
    // because a record header may span a boundary.
    let mut window = vec![0; HEADERLESS_WINDOW_BYTES];
    for segment in &files.headerless {
        let mut at = 0;
        while at < segment.bytes {
            let len = (segment.bytes - at).min(window.len() as u64) as usize;
            let bytes = &mut window[..len];
            segment.file.read_at(at, bytes).map_err(OpenError::read(&segment.name, at))?;
            for (offset, head) in heads(bytes) {
                if head.segment >= u64::from(marker.start_segment)
                    && !files.by_id.contains_key(&u32::try_from(head.segment).unwrap_or(u32::MAX))
                {
                    let offset = at + offset as u64;
                    return Err(OpenError::Damaged {
                        file: segment.name.clone(),
                        offset: 0,
                        what: "the segment's header is unreadable".to_owned(),
                        evidence: format!("it holds records of segment {}, at offset {offset}", head.segment),
                    });
                }
            }
            at += (window.len() - HEAD_BYTES) as u64;
        }
    }
    Ok(())
}

/// Returns everything in `bytes` that decodes as a record header, with its offset.
fn heads(bytes: &[u8]) -> impl Iterator<Item = (usize, Head)> {
    (0..bytes.len()).step_by(8).filter_map(|at| Some((at, Head::decode(&bytes[at..])?)))
}

/// Journal segments without live data: preallocated spares, and old segments that can be recycled.
struct UnusedSegments {
    spares: Vec<Arc<Segment>>,
    retired: Vec<Arc<Segment>>,
}

/// Classifies the segments without live data: old ones that can be recycled, and spares that were
/// preallocated for future writes. Spares must be empty, and their ids must directly follow that of the
/// segment being written.
fn others(
    files: &Files,
    marker: &Marker,
    active: &Segment,
    next_batch: u64,
) -> Result<UnusedSegments, OpenError> {
    let mut spares: Vec<Arc<Segment>> = Vec::new();
    let mut retired = files.headerless.clone();
    retired.extend(files.by_id.range(..marker.start_segment).map(|(_, s)| Arc::clone(s)));
    for (id, segment) in files.by_id.range(active.id + 1..) {
        match first_record(segment)? {
            Found::End => {}
            Found::Record(head) => {
                return Err(OpenError::SequenceGap {
                    file: segment.name.clone(),
                    offset: RECORDS_AT,
                    expected: next_batch,
                    found: head.first_batch,
                });
            }
            Found::Bad(what) => {
                return Err(OpenError::Damaged {
                    file: segment.name.clone(),
                    offset: RECORDS_AT,
                    what: what.to_owned(),
                    evidence: "the segment before it has no record yet".to_owned(),
                });
            }
        }
        let expected = active.id + 1 + spares.len() as u32;
        if *id != expected {
            return Err(OpenError::MissingFile {
                file: format!("journal segment {expected}"),
                rule: "a later segment exists, and segment ids have no gaps",
            });
        }
        spares.push(Arc::clone(segment));
    }
    Ok(UnusedSegments { spares, retired })
}
