//! The outline of a journal segment: its records without the data of their commands.
//!
//! ```text
//! header = segment id, number in the segment's file name, size of the file     each u64
//! frame  = first batch u64, batches u32, body length u32, part*                one for each record
//! part   = length u32, bytes of the body, length u32 of the command's data that follows them
//! ```
//! A record is outlined after its sync, so the journal is never rightly shorter than its outline.

use std::io;
use std::mem;
use std::sync::Arc;

use crate::codec::{self, Decoder, ENTRY_HEAD, Item, Kind};
use crate::disk::{Disk, DiskFile};
use crate::journal::record::{self, Found, HEAD_BYTES};
use crate::journal::segment::{self, RECORDS_AT, Segment};
use crate::outline::{self, Appender, Frames};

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

/// Returns the first and the last batch of the newest record that any outline has.
pub(crate) fn last_record(disk: &dyn Disk, journal: u64, start: u32) -> Option<(u64, u64)> {
    list(disk, start).ok()?.into_iter().rev().find_map(|id| {
        Outline::read(disk, journal, id)?.records().last().map(|last| (last.first_batch, last.last_batch))
    })
}

/// Returns the outline of a segment that recovery has verified, and writes it first unless it has exactly the segment's
/// records. `last_batch_at` is the offset of the segment's last batch, or 0.
pub(crate) fn complete(
    disk: &Arc<dyn Disk>,
    journal: u64,
    segment: &Segment,
    last_batch_at: u64,
) -> Appender {
    let is_complete = Outline::read(&**disk, journal, segment.id).is_some_and(|outline| {
        let last = outline.records().last().map_or(0..1, |last| last.at as u64..last.end() as u64);
        outline.is_intact() && outline.segment_name() == segment.name && last.contains(&last_batch_at)
    });
    if is_complete {
        return Appender::resume(disk, file_name(segment.id));
    }
    let mut bytes = vec![0; segment.bytes as usize];
    let contents = segment.file.read_at(0, &mut bytes).map(|()| {
        let (mut out, mut at) = (header(journal, segment), RECORDS_AT as usize);
        while let Found::Record(head) = record::parse_at(&bytes, at, segment.id.into()) {
            let body = &bytes[at + HEAD_BYTES..][..head.body_len as usize];
            put_record(&mut out, head.first_batch, [body].into_iter());
            at += head.stride();
        }
        out
    });
    Appender::replace(disk, file_name(segment.id), contents)
}

/// Outlines the records of the segment that is being written.
#[derive(Debug)]
pub(crate) struct Writer {
    appender: Appender,
    /// The frames that are not in the file yet.
    buffer: Vec<u8>,
    /// Whether `buffer` has a term, a vote or a configuration.
    is_critical: bool,
}

impl Writer {
    pub(crate) fn new(appender: Appender) -> Self {
        Self { appender, buffer: Vec::new(), is_critical: false }
    }

    /// Buffers the outline of a durable record that consists of `batches`.
    pub(crate) fn push<'a>(&mut self, first_batch: u64, batches: impl Iterator<Item = &'a [u8]>) {
        self.is_critical |= put_record(&mut self.buffer, first_batch, batches);
    }

    /// Writes the buffered frames, which then outlive the process. Returns the file if it should be synced soon.
    pub(crate) fn flush(&mut self) -> Option<Arc<dyn DiskFile>> {
        self.appender.append(&self.buffer);
        self.buffer.clear();
        self.buffer.shrink_to(BUFFER_BYTES_MAX);
        mem::take(&mut self.is_critical).then(|| self.appender.file()).flatten()
    }

    /// Starts the outline of the next segment. Returns the file of the previous one, which should be synced soon.
    pub(crate) fn switch_to(
        &mut self,
        disk: &Arc<dyn Disk>,
        journal: u64,
        segment: &Segment,
    ) -> Option<Arc<dyn DiskFile>> {
        self.flush();
        let next = Appender::create(disk, file_name(segment.id), &header(journal, segment));
        mem::replace(&mut self.appender, next).file()
    }

    pub(crate) fn sync(&mut self) {
        self.flush();
        self.appender.sync();
    }
}
