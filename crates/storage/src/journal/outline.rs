//! The outline of a journal segment: its records without the data of their commands.
//!
//! ```text
//! header = segment id, number in the segment's file name, size of the file     each u64
//! frame  = first batch u64, batches u32, body length u32, part*                one for each record
//! part   = length u32, bytes of the body, length u32 of the command's data that follows them
//! ```
//! A record is outlined after its sync, so the journal is never rightly shorter than its outline. It is outlined before its
//! acknowledgement, so the outline of a killed process has every acknowledged record.

use std::io;
use std::mem;
use std::sync::Arc;

use crate::codec::{self, Decoder, ENTRY_HEAD, Item, Kind};
use crate::disk::Disk;
use crate::journal::record::{self, Found, HEAD_BYTES};
use crate::journal::segment::{self, RECORDS_AT, Segment};
use crate::outline::{self, Appender, Frames, NamedFile, Outlines};

/// The capacity that the buffer of frames keeps between group commits.
const BUFFER_BYTES_MAX: usize = 256 << 10;

pub(crate) fn file_name(segment: u32) -> String {
    format!("{}{segment:08x}", outline::PREFIX)
}

/// Returns the sorted ids of the segments from `start` on that have an outline.
pub(crate) fn list(disk: &dyn Disk, start: u32) -> io::Result<Vec<u32>> {
    let id = |name: &String| {
        let id = u32::from_str_radix(name.strip_prefix(outline::PREFIX)?, 16).ok()?;
        (id >= start && file_name(id) == *name).then_some(id)
    };
    let mut ids: Vec<_> = disk.list()?.iter().filter_map(id).collect();
    ids.sort_unstable();
    Ok(ids)
}

fn header(journal: u64, segment: &Segment) -> Vec<u8> {
    let number = segment::file_number(&segment.name).expect("a segment is opened by such a name");
    outline::header(journal, &[segment.id.into(), number, segment.bytes])
}

/// Appends the frame of a record whose body consists of `chunks`, each with whole items. Returns whether the record holds a
/// term, a vote or a configuration.
fn put_record<'a>(out: &mut Vec<u8>, first_batch: u64, chunks: impl Iterator<Item = &'a [u8]>) -> bool {
    let mut is_critical = false;
    outline::put_frame(out, |out| {
        codec::put_u64(out, first_batch);
        let counts_at = out.len();
        codec::put_u64(out, 0);
        let (mut batches, mut body_len) = (0u32, 0u32);
        for chunk in chunks {
            let (mut items, mut copied) = (Decoder::new(chunk), 0);
            while let Ok(item) = items.item() {
                batches += u32::from(matches!(item, Item::Batch));
                let Item::Group(change) = item else { continue };
                is_critical |= change.hard_state.is_some();
                for slot in change.slots.iter() {
                    is_critical |= slot.shape.is_configuration();
                    if slot.shape.kind() == Kind::Command {
                        let data_at = slot.offset as usize + ENTRY_HEAD;
                        codec::put_bytes(out, &chunk[copied..data_at]);
                        copied = slot.offset as usize + slot.shape.encoded_len();
                        codec::put_u32(out, (copied - data_at) as u32);
                    }
                }
            }
            if copied < chunk.len() {
                codec::put_bytes(out, &chunk[copied..]);
                codec::put_u32(out, 0);
            }
            body_len += chunk.len() as u32;
        }
        out[counts_at..counts_at + 4].copy_from_slice(&batches.to_le_bytes());
        out[counts_at + 4..counts_at + 8].copy_from_slice(&body_len.to_le_bytes());
    });
    is_critical
}

/// The outline of one record.
pub(crate) struct Record<'a> {
    /// The record's offset in its segment.
    pub(crate) at: usize,
    pub(crate) first_batch: u64,
    pub(crate) last_batch: u64,
    pub(crate) body_len: u32,
    parts: &'a [u8],
}

impl Record<'_> {
    /// Returns the offset of the next record.
    pub(crate) fn end(&self) -> usize {
        self.at + record::stride(self.body_len as usize)
    }

    /// Writes everything but the data of commands into the record's `body`. Returns `None` if the parts do not fill it.
    pub(crate) fn restore(&self, mut body: &mut [u8]) -> Option<()> {
        let mut parts = Decoder::new(self.parts);
        while !parts.is_empty() {
            let (kept, data_len) = (parts.bytes().ok()?, parts.u32().ok()? as usize);
            let (part, rest) = body.split_at_mut_checked(kept.len() + data_len)?;
            part[..kept.len()].copy_from_slice(kept);
            body = rest;
        }
        body.is_empty().then_some(())
    }
}

/// The outline of one segment, as read from its file.
pub(crate) struct Outline(Frames<3>);

impl Outline {
    pub(crate) fn read(disk: &dyn Disk, journal: u64, segment: u32) -> Option<Self> {
        let frames = Frames::read(disk, &file_name(segment), journal)?;
        let [id, _, bytes] = frames.fields;
        let is_plausible = (RECORDS_AT + HEAD_BYTES as u64..=u32::MAX.into()).contains(&bytes);
        (id == u64::from(segment) && is_plausible).then_some(Self(frames))
    }

    pub(crate) fn segment_name(&self) -> String {
        segment::file_name(self.0.fields[1])
    }

    pub(crate) fn segment_bytes(&self) -> u64 {
        self.0.fields[2]
    }

    /// Whether the file has no torn or damaged frame, after which further records may have followed.
    pub(crate) fn is_intact(&self) -> bool {
        self.0.is_intact
    }

    pub(crate) fn records(&self) -> impl Iterator<Item = Record<'_>> {
        let mut at = RECORDS_AT as usize;
        self.0.iter().map_while(move |frame| {
            let mut fields = Decoder::new(frame);
            let (first_batch, batches) = (fields.index().ok()?.0, fields.u32().ok()?);
            let last_batch = first_batch + u64::from(batches.checked_sub(1)?);
            let body_len = fields.u32().ok()?;
            let record = Record { at, first_batch, last_batch, body_len, parts: &frame[fields.pos()..] };
            at = record.end();
            ((at + HEAD_BYTES) as u64 <= self.segment_bytes()).then_some(record)
        })
    }
}

/// Returns the last batch that any outline has, or 0.
pub(crate) fn last_batch(disk: &dyn Disk, journal: u64, start: u32) -> u64 {
    let last = |id| Some(Outline::read(disk, journal, id)?.records().last()?.last_batch);
    list(disk, start).unwrap_or_default().into_iter().rev().find_map(last).unwrap_or(0)
}

/// Returns the outline of a segment that recovery has verified, and writes it first unless it has exactly the segment's
/// records. `last_batch_at` is the offset of the segment's last batch, or 0.
pub(crate) fn complete(outlines: &Arc<Outlines>, segment: &Segment, last_batch_at: u64) -> Appender {
    let is_complete = Outline::read(&*outlines.disk, outlines.journal, segment.id).is_some_and(|outline| {
        let last = outline.records().last().map_or(0..1, |last| last.at as u64..last.end() as u64);
        outline.is_intact() && outline.segment_name() == segment.name && last.contains(&last_batch_at)
    });
    if is_complete {
        Appender::resume(outlines, file_name(segment.id))
    } else {
        rewrite(outlines, segment, last_batch_at)
    }
}

/// Writes the outline of a segment from its records, which must be intact up to the offset `last_batch_at`.
pub(crate) fn rewrite(outlines: &Arc<Outlines>, segment: &Segment, last_batch_at: u64) -> Appender {
    Appender::replace(outlines, file_name(segment.id), |write| {
        let mut bytes = vec![0; segment.bytes as usize];
        segment.file.read_at(0, &mut bytes)?;
        let (mut out, mut at) = (header(outlines.journal, segment), RECORDS_AT as usize);
        while let Found::Record(head) = record::parse_at(&bytes, at, segment.id.into()) {
            let body = &bytes[at + HEAD_BYTES..][..head.body_len as usize];
            put_record(&mut out, head.first_batch, [body].into_iter());
            at += head.stride();
        }
        if at as u64 <= last_batch_at {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "its segment is damaged"));
        }
        write(&out)
    })
}

/// Outlines the records of the segment that is being written.
#[derive(Debug)]
pub(crate) struct Writer {
    appender: Appender,
    buffer: Vec<u8>,
}

impl Writer {
    pub(crate) fn new(appender: Appender) -> Self {
        Self { appender, buffer: Vec::new() }
    }

    /// Writes the outline of a durable record that consists of `batches`. Returns the file if it should be synced soon,
    /// because the record has a term, a vote or a configuration.
    pub(crate) fn append<'a>(
        &mut self,
        first_batch: u64,
        batches: impl Iterator<Item = &'a [u8]>,
    ) -> Option<NamedFile> {
        let is_critical = put_record(&mut self.buffer, first_batch, batches);
        self.appender.append(&self.buffer);
        self.buffer.clear();
        self.buffer.shrink_to(BUFFER_BYTES_MAX);
        is_critical.then(|| self.appender.file()).flatten()
    }

    /// Starts the outline of the next segment. Returns the file of the previous one, which should be synced soon.
    pub(crate) fn switch_to(&mut self, outlines: &Arc<Outlines>, segment: &Segment) -> Option<NamedFile> {
        let next = Appender::create(outlines, file_name(segment.id), &header(outlines.journal, segment));
        mem::replace(&mut self.appender, next).file()
    }

    pub(crate) fn sync(&mut self) {
        self.appender.sync();
    }
}
