//! Segment files. They are preallocated with zeroes and get a new id each time they are recycled.

use std::fmt;
use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

use pontoon_platform::internal::disk::read_around_damage;

use crate::codec::{self, Decoder};
use crate::disk::{Disk, DiskFile};
use crate::journal::record::{HEAD_BYTES, Head};

/// Offset of the first record. The page before it holds the segment header.
pub(crate) const RECORDS_AT: u64 = 4096;
/// Format version of segments and records.
pub(crate) const FORMAT: u32 = 1;
const MAGIC: &[u8; 8] = b"PTNJRNL\0";
/// Size of the segment header: crc, magic, format, journal id, segment id, file size.
const HEADER_BYTES: usize = 4 + 8 + 4 + 8 + 8 + 8;
/// A new segment is zero-filled and synced in chunks of this size, so that journal syncs never queue behind
/// an entire segment of zeroes.
const FILL_BYTES: usize = 1 << 20;
/// Replaces `FILL_BYTES` while the fill is throttled. A journal sync may wait for one chunk, and clients notice the
/// milliseconds that a larger one takes.
const THROTTLED_FILL_BYTES: usize = 256 << 10;

/// Number of reads after which read-ahead starts. This many single-entry reads take about as long as reading
/// an entire segment of the default size.
const READ_AHEAD_AFTER_READS: u32 = 128;
/// Size of the range of a segment file that one read-ahead prefetches.
const WINDOW_BYTES: u64 = 256 << 10;

/// A segment in use. When a file is recycled, a new `Segment` with a new id replaces the old one.
pub(crate) struct Segment {
    /// The segment's position in the journal. Consecutive segments have consecutive ids.
    pub(crate) id: u32,
    pub(crate) name: String,
    pub(crate) file: Arc<dyn DiskFile>,
    /// The file's size.
    pub(crate) bytes: u64,
    /// Number of `read_at` calls so far.
    reads: AtomicU32,
    /// Bitmap of the read-ahead windows (256 KiB ranges of the file) that have been prefetched. In a segment
    /// with more than 64 windows, several windows share a bit.
    fetched: AtomicU64,
}

impl Segment {
    pub(crate) fn new(id: u32, name: String, file: Arc<dyn DiskFile>, bytes: u64) -> Self {
        Self { id, name, file, bytes, reads: AtomicU32::new(0), fetched: AtomicU64::new(0) }
    }

    /// Reads entries, with read-ahead once the segment has been read often. A lagging follower's entries are
    /// interleaved with those of all other groups, whose followers probably lag too. Prefetching the
    /// surrounding window therefore lets most reads hit the page cache.
    ///
    /// # Errors
    /// Returns any read error of the file.
    pub(crate) fn read_at(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        if self.reads.fetch_add(1, Ordering::Relaxed) >= READ_AHEAD_AFTER_READS {
            let window = offset / WINDOW_BYTES;
            let bit = 1 << (window % 64);
            if self.fetched.fetch_or(bit, Ordering::Relaxed) & bit == 0 {
                self.file.will_read(window * WINDOW_BYTES, WINDOW_BYTES);
            }
        }
        self.file.read_at(offset, out)
    }
}

impl fmt::Debug for Segment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} (segment {})", self.name, self.id)
    }
}

/// The header page of a segment file.
#[derive(Debug)]
pub(crate) enum Header {
    Good { journal: u64, id: u64, bytes: u64 },
    Newer(u32),
    Bad,
}

/// Validates a segment id read from disk, leaving headroom for later ids. With 16 MiB segments, exhausting
/// the ids would take 32 PiB of writes.
pub(crate) fn id(number: u64) -> Option<u32> {
    u32::try_from(number).ok().filter(|id| (1..=u32::MAX / 2).contains(id))
}

pub(crate) fn file_name(number: u64) -> String {
    format!("journal-{number:08x}.seg")
}

/// Parses the number in a segment's file name. Accepts only names that `file_name` produces.
pub(crate) fn file_number(name: &str) -> Option<u64> {
    let number = u64::from_str_radix(name.strip_prefix("journal-")?.strip_suffix(".seg")?, 16).ok()?;
    (number < u64::MAX && file_name(number) == name).then_some(number)
}

/// Lists the names of the segment files.
pub(crate) fn names(disk: &dyn Disk) -> io::Result<Vec<String>> {
    Ok(disk.list()?.into_iter().filter(|name| file_number(name).is_some()).collect())
}

/// The start of a segment file that may be damaged.
pub(crate) struct Start {
    pub(crate) header: Header,
    /// The header of the first record, if it is intact.
    pub(crate) first: Option<Head>,
}

impl Start {
    pub(crate) fn read(file: &dyn DiskFile) -> io::Result<Self> {
        let mut bytes = [0; RECORDS_AT as usize + HEAD_BYTES];
        if file.len()? < bytes.len() as u64 {
            return Ok(Self { header: Header::Bad, first: None });
        }
        read_around_damage(&mut bytes, |at, out| file.read_at(at, out))?;
        let header = parse_header(&bytes[..HEADER_BYTES]).unwrap_or(Header::Bad);
        Ok(Self { header, first: Head::decode(&bytes[RECORDS_AT as usize..]) })
    }
}

pub(crate) fn encode_header(journal: u64, id: u32, bytes: u64) -> Vec<u8> {
    let mut inside = Vec::with_capacity(HEADER_BYTES);
    inside.extend_from_slice(MAGIC);
    codec::put_u32(&mut inside, FORMAT);
    codec::put_u64(&mut inside, journal);
    codec::put_u64(&mut inside, u64::from(id));
    codec::put_u64(&mut inside, bytes);
    codec::with_checksum(&inside)
}

pub(crate) fn read_header(file: &dyn DiskFile) -> io::Result<Header> {
    if file.len()? < RECORDS_AT + HEAD_BYTES as u64 {
        return Ok(Header::Bad);
    }
    let mut bytes = [0; HEADER_BYTES];
    file.read_at(0, &mut bytes)?;
    Ok(parse_header(&bytes).unwrap_or(Header::Bad))
}

fn parse_header(bytes: &[u8]) -> Result<Header, codec::DecodeError> {
    let mut d = Decoder::new(codec::strip_checksum(bytes)?);
    if d.take(8)? != MAGIC {
        return Ok(Header::Bad);
    }
    let format = d.u32()?;
    if format > FORMAT {
        return Ok(Header::Newer(format));
    }
    Ok(Header::Good { journal: d.u64()?, id: d.u64()?, bytes: d.u64()? })
}

/// Creates a zero-filled file as segment `id`, calling `rest` after each chunk so that the caller can
/// throttle the writes. `rest` returns whether it did. The file gets its final name only once it is complete.
///
/// # Errors
/// Returns any file system error, most likely a full disk. No incomplete file is left under `name`.
pub(crate) fn make(
    disk: &dyn Disk,
    name: &str,
    journal: u64,
    id: u32,
    bytes: u64,
    rest: &dyn Fn() -> bool,
) -> io::Result<Segment> {
    tracing::debug!(name, id, bytes, "creating a segment");
    let tmp = format!("{name}.tmp");
    let filled = (|| {
        let file = disk.create(&tmp)?;
        let zeroes = vec![0; FILL_BYTES.min(bytes as usize)];
        let (mut at, mut chunk_bytes) = (0, FILL_BYTES);
        while at < bytes {
            let n = (bytes - at).min(chunk_bytes as u64);
            file.write_at(at, &zeroes[..n as usize])?;
            file.sync()?;
            at += n;
            chunk_bytes = if rest() { THROTTLED_FILL_BYTES } else { FILL_BYTES };
        }
        file.write_at(0, &encode_header(journal, id, bytes))?;
        file.sync()?;
        Ok(file)
    })();
    let file = match filled {
        Ok(file) => file,
        Err(e) => {
            let _ = disk.remove(&tmp); // frees the space; the next open removes the file if this fails
            return Err(e);
        }
    };
    disk.rename(&tmp, name)?;
    disk.sync_names()?;
    // Reopen the new segment under its final name, because `RealFile::direct` opens the file by path for
    // direct I/O.
    drop(file);
    Ok(Segment::new(id, name.to_owned(), disk.open(name)?, bytes))
}

/// Durably overwrites a range of a file with zeroes.
///
/// # Errors
/// Returns any file system error.
pub(crate) fn zero(file: &dyn DiskFile, range: Range<u64>) -> io::Result<()> {
    let zeroes = vec![0; FILL_BYTES];
    for at in range.clone().step_by(FILL_BYTES) {
        file.write_at(at, &zeroes[..(range.end - at).min(FILL_BYTES as u64) as usize])?;
    }
    file.sync()
}

/// Returns whether the segment's file still has its name and its size.
pub(crate) fn is_in_place(disk: &dyn Disk, segment: &Segment) -> bool {
    disk.open(&segment.name).and_then(|file| file.len()).is_ok_and(|len| len == segment.bytes)
}

/// Durably deletes a segment's file, which may be missing already.
///
/// # Errors
/// Returns any file system error.
pub(crate) fn remove(disk: &dyn Disk, segment: &Segment) -> io::Result<()> {
    match disk.remove(&segment.name) {
        Err(e) if e.kind() != io::ErrorKind::NotFound => Err(e),
        _ => disk.sync_names(),
    }
}

/// Recycles the file of a segment that is no longer needed as segment `id`.
///
/// # Errors
/// Returns any file system error.
pub(crate) fn reuse(old: &Segment, journal: u64, id: u32) -> io::Result<Segment> {
    // Write and sync the end marker first. Otherwise, under the new header, the first record from the file's
    // previous use would look like a torn write.
    old.file.write_at(RECORDS_AT, &[0; HEAD_BYTES])?;
    old.file.sync()?;
    tracing::debug!(name = old.name, id, "recycling a segment");
    old.file.write_at(0, &encode_header(journal, id, old.bytes))?;
    old.file.sync()?;
    Ok(Segment::new(id, old.name.clone(), Arc::clone(&old.file), old.bytes))
}
