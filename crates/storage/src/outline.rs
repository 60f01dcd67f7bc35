//! Outlines: second copies of everything in the log except the data of commands ([`Options::repair`]).
//!
//! A replica must never forget a vote, a term, a member or the position of an entry, whereas it can fetch the effect of a
//! command from its peers. With an outline, damage to any one file therefore costs only commands. This follows Alagappan et
//! al., "Protocol-Aware Recovery for Consensus-Based Storage" (FAST 2018).
//!
//! Each journal segment has an outline (`journal/outline.rs`), and so has the cold tier (`cold/outline.rs`). No
//! acknowledgement waits for an outline, and one that cannot be written is deleted. Opening the store writes it again.
//!
//! An outline is a sequence of *frames*, each a length, a checksum and a payload. The first frame is a header.
//!
//! [`Options::repair`]: crate::Options::repair

use std::io;
use std::ops::Range;
use std::sync::Arc;

use crate::codec::{self, Decoder};
use crate::disk::{self, Disk, DiskFile};

/// The beginning of the names of all outlines.
pub(crate) const PREFIX: &str = "outline-";
const MAGIC: &[u8; 8] = b"PTNOUTL\0";
/// The format version. An outline of any other version counts as missing.
const FORMAT: u32 = 1;
/// A larger file counts as missing.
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

    pub(crate) fn iter(&self) -> impl DoubleEndedIterator<Item = &[u8]> {
        self.payloads.iter().map(|range| &self.bytes[range.clone()])
    }
}

/// An outline that is being appended to. After its first error, it deletes the file and ignores all writes, because an
/// outline that lags far behind would understate what the log had.
#[derive(Debug)]
pub(crate) struct Appender {
    disk: Arc<dyn Disk>,
    name: String,
    file: Option<Arc<dyn DiskFile>>,
    len: u64,
}

impl Appender {
    /// Creates the file with `header`, and does not sync it.
    pub(crate) fn create(disk: &Arc<dyn Disk>, name: String, header: &[u8]) -> Self {
        let mut appender = Self::of(disk, disk.create(&name), name);
        appender.append(header);
        appender
    }

    /// Continues an existing file.
    pub(crate) fn resume(disk: &Arc<dyn Disk>, name: String) -> Self {
        Self::of(disk, disk.open(&name), name)
    }

    /// Durably replaces the file with `contents`, and continues it.
    pub(crate) fn replace(disk: &Arc<dyn Disk>, name: String, contents: io::Result<Vec<u8>>) -> Self {
        let written = contents.and_then(|bytes| disk::replace_small(&**disk, &name, &bytes));
        Self::of(disk, written.and_then(|()| disk.open(&name)), name)
    }

    fn of(disk: &Arc<dyn Disk>, file: io::Result<Arc<dyn DiskFile>>, name: String) -> Self {
        let mut appender = Self { disk: Arc::clone(disk), name, file: None, len: 0 };
        match file.and_then(|file| Ok((file.len()?, file))) {
            Ok((len, file)) => (appender.len, appender.file) = (len, Some(file)),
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

    pub(crate) fn file(&self) -> Option<Arc<dyn DiskFile>> {
        self.file.clone()
    }

    pub(crate) fn len(&self) -> u64 {
        self.len
    }

    fn abandon(&mut self, error: &io::Error) {
        tracing::warn!(file = self.name, %error, "cannot write an outline: this part of the log has no second copy for now");
        (self.file, self.len) = (None, 0);
        remove(&*self.disk, &self.name);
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
