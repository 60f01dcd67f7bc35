//! Outlines: second copies of the log, without the data of the journal's commands ([`Options::repair`]).
//!
//! A replica must never forget a vote, a term, a member or the position of an entry, whereas it can fetch the effect of a
//! command from its peers. With an outline, damage to any one file therefore costs only commands. This follows Alagappan et
//! al., "Protocol-Aware Recovery for Consensus-Based Storage" (FAST 2018).
//!
//! Each journal segment has an outline (`journal/outline.rs`), and so has the cold tier (`cold/outline.rs`). No
//! acknowledgement waits for the sync of an outline. One that cannot be written is deleted, reported, and written again
//! later (`outline_retry.rs`).
//!
//! An outline is a sequence of *frames*, each a length, a checksum and a payload. The first frame is a header.
//!
//! [`Options::repair`]: crate::Options::repair

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use pontoon_platform::internal::disk::read_around_damage;

use crate::codec::{self, Decoder};
use crate::disk::{self, Disk, DiskFile};

/// The beginning of the names of all outlines.
pub(crate) const PREFIX: &str = "outline-";
const MAGIC: &[u8; 8] = b"PTNOUTL\0";
/// The format version. An outline of any other version counts as missing.
const FORMAT: u32 = 1;
/// The most bytes of a segment's outline that are read.
const FILE_BYTES_MAX: u64 = 4 << 30;

/// Appends a frame whose payload `fill` writes.
pub(crate) fn put_frame(out: &mut Vec<u8>, fill: impl FnOnce(&mut Vec<u8>)) {
    let at = out.len();
    out.extend_from_slice(&[0; 8]);
    fill(out);
    let (len, crc) = ((out.len() - at - 4) as u32, crc32c::crc32c(&out[at + 8..]));
    out[at..at + 4].copy_from_slice(&len.to_le_bytes());
    out[at + 4..at + 8].copy_from_slice(&crc.to_le_bytes());
}

/// Returns the payload of the frame at the decoder's position, if that frame is intact.
pub(crate) fn take_frame<'a>(decoder: &mut Decoder<'a>) -> Option<&'a [u8]> {
    codec::strip_checksum(decoder.bytes().ok()?).ok()
}

/// Returns the header of an outline of the store `journal`. The `fields` identify the outlined file.
pub(crate) fn header(journal: u64, fields: &[u64]) -> Vec<u8> {
    let mut out = Vec::new();
    put_frame(&mut out, |out| {
        out.extend_from_slice(MAGIC);
        codec::put_u32(out, FORMAT);
        [journal].iter().chain(fields).for_each(|field| codec::put_u64(out, *field));
    });
    out
}

/// The frames of an outline, up to the first one that is torn or damaged.
pub(crate) struct Frames<const FIELDS: usize> {
    pub(crate) fields: [u64; FIELDS],
    bytes: Vec<u8>,
    payloads: Vec<Range<usize>>,
    /// Whether the file ends with the last intact frame.
    pub(crate) is_intact: bool,
}

impl<const FIELDS: usize> Frames<FIELDS> {
    /// Returns `None` if the outline is missing or unreadable, or belongs to another store.
    pub(crate) fn read(disk: &dyn Disk, name: &str, journal: u64) -> Option<Self> {
        let bytes = disk::read_small(disk, name, FILE_BYTES_MAX).ok()??;
        let mut frames = Decoder::new(&bytes);
        let mut header = Decoder::new(take_frame(&mut frames)?);
        if header.take(8).ok()? != MAGIC || header.u32().ok()? != FORMAT || header.u64().ok()? != journal {
            return None;
        }
        let mut fields = [0; FIELDS];
        for field in &mut fields {
            *field = header.u64().ok()?;
        }
        let (mut payloads, mut end) = (Vec::new(), frames.pos());
        while let Some(payload) = take_frame(&mut frames) {
            end = frames.pos();
            payloads.push(end - payload.len()..end);
        }
        Some(Self { fields, is_intact: end == bytes.len(), bytes, payloads })
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &[u8]> {
        self.payloads.iter().map(|range| &self.bytes[range.clone()])
    }
}

/// Reads the frames of an outline that may not fit in memory.
pub(crate) struct FrameReader {
    file: Arc<dyn DiskFile>,
    at: u64,
    len: u64,
}

impl FrameReader {
    /// Returns `None` unless the outline exists and starts with `header`.
    pub(crate) fn open(disk: &dyn Disk, name: &str, header: &[u8]) -> Option<Self> {
        let file = disk.open(name).ok()?;
        let reader = Self { at: header.len() as u64, len: file.len().ok()?, file };
        (reader.read(0, header.len()).ok()?? == header).then_some(reader)
    }

    fn read(&self, start: u64, len: usize) -> io::Result<Option<Vec<u8>>> {
        if start + len as u64 > self.len {
            return Ok(None);
        }
        let mut bytes = vec![0; len];
        read_around_damage(&mut bytes, |at, out| self.file.read_at(start + at, out))?;
        Ok(Some(bytes))
    }

    /// Returns `None` at the end of the file, and at a frame that is torn or damaged.
    pub(crate) fn next_payload(&mut self) -> io::Result<Option<Vec<u8>>> {
        let len = self.read(self.at, 4)?.and_then(|bytes| Decoder::new(&bytes).u32().ok());
        let Some(len) = len else { return Ok(None) };
        let Some(frame) = self.read(self.at + 4, len as usize)? else { return Ok(None) };
        let Ok(payload) = codec::strip_checksum(&frame) else { return Ok(None) };
        self.at += 4 + u64::from(len);
        Ok(Some(payload.to_vec()))
    }

    pub(crate) fn is_at_end(&self) -> bool {
        self.at == self.len
    }
}

/// The outlines of an open store.
#[derive(Debug)]
pub(crate) struct Outlines {
    pub(crate) disk: Arc<dyn Disk>,
    pub(crate) journal: u64,
    /// The outlines that could not be written, each with the error.
    failures: Mutex<BTreeMap<String, String>>,
}

impl Outlines {
    pub(crate) fn new(disk: Arc<dyn Disk>, journal: u64) -> Arc<Self> {
        Arc::new(Self { disk, journal, failures: Mutex::default() })
    }

    fn failures(&self) -> MutexGuard<'_, BTreeMap<String, String>> {
        self.failures.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn has_failures(&self) -> bool {
        !self.failures().is_empty()
    }

    pub(crate) fn failure(&self, name: &str) -> Option<String> {
        self.failures().get(name).cloned()
    }

    /// Records a failed write and deletes the outline, because one that lags far behind would understate what the log had.
    pub(crate) fn abandon(&self, name: &str, error: &io::Error) {
        remove(&*self.disk, name);
        if self.failures().insert(name.to_owned(), error.to_string()).is_none() {
            tracing::warn!(file = name, %error, "cannot write an outline: this part of the log has no second copy for now");
        }
    }

    /// Forgets the failure of an outline that was written again, or is no longer needed.
    pub(crate) fn settle(&self, name: &str) {
        self.failures().remove(name);
    }
}

/// An open outline with its name.
pub(crate) type NamedFile = (String, Arc<dyn DiskFile>);

/// A function that appends bytes to a file.
pub(crate) type Sink<'a> = &'a mut dyn FnMut(&[u8]) -> io::Result<()>;

/// An outline that is being appended to. After its first error, it abandons the file and ignores all writes.
#[derive(Debug)]
pub(crate) struct Appender {
    outlines: Arc<Outlines>,
    name: String,
    file: Option<Arc<dyn DiskFile>>,
    len: u64,
}

impl Appender {
    /// Creates the file with `header`, and does not sync it.
    pub(crate) fn create(outlines: &Arc<Outlines>, name: String, header: &[u8]) -> Self {
        let mut appender = Self::of(outlines, outlines.disk.create(&name), name);
        appender.append(header);
        appender
    }

    /// Continues an existing file.
    pub(crate) fn resume(outlines: &Arc<Outlines>, name: String) -> Self {
        Self::of(outlines, outlines.disk.open(&name), name)
    }

    /// Durably replaces the file with the bytes that `fill` writes, and continues it.
    pub(crate) fn replace(
        outlines: &Arc<Outlines>,
        name: String,
        fill: impl FnOnce(Sink<'_>) -> io::Result<()>,
    ) -> Self {
        let (disk, tmp, mut len) = (&*outlines.disk, format!("{name}.tmp"), 0);
        let written = disk.create(&tmp).and_then(|file| {
            fill(&mut |bytes| file.write_at(len, bytes).map(|()| len += bytes.len() as u64))?;
            file.sync()?;
            disk.rename(&tmp, &name)?;
            disk.sync_names()?;
            disk.open(&name)
        });
        if written.is_err() {
            remove(disk, &tmp);
        }
        Self::of(outlines, written, name)
    }

    fn of(outlines: &Arc<Outlines>, file: io::Result<Arc<dyn DiskFile>>, name: String) -> Self {
        let mut appender = Self { outlines: Arc::clone(outlines), name, file: None, len: 0 };
        match file.and_then(|file| Ok((file.len()?, file))) {
            Ok((len, file)) => {
                outlines.settle(&appender.name);
                (appender.len, appender.file) = (len, Some(file));
            }
            Err(error) => appender.abandon(&error),
        }
        appender
    }

    pub(crate) fn append(&mut self, bytes: &[u8]) {
        match self.file.as_ref().map(|file| file.write_at(self.len, bytes)) {
            Some(Ok(())) => self.len += bytes.len() as u64,
            Some(Err(error)) => self.abandon(&error),
            None => {}
        }
    }

    pub(crate) fn sync(&mut self) {
        if let Some(Err(error)) = self.file.as_ref().map(|file| file.sync()) {
            self.abandon(&error);
        }
    }

    /// Returns the name and the file, so that another thread can sync it.
    pub(crate) fn file(&self) -> Option<NamedFile> {
        Some((self.name.clone(), self.file.clone()?))
    }

    pub(crate) fn len(&self) -> u64 {
        self.len
    }

    fn abandon(&mut self, error: &io::Error) {
        (self.file, self.len) = (None, 0);
        self.outlines.abandon(&self.name, error);
    }
}

/// Deletes an outline, which may be missing. Opening the store deletes any that remains.
pub(crate) fn remove(disk: &dyn Disk, name: &str) {
    if let Err(error) = disk.remove(name)
        && error.kind() != io::ErrorKind::NotFound
    {
        tracing::warn!(file = name, %error, "cannot remove an outline");
    }
}
