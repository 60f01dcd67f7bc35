//! Repairs fjall's journal before fjall reads it.
//!
//! fjall expects to find what it wrote, up to a torn last batch. Two things break that:
//! - **A failed sync.** The kernel marks the pages clean and keeps them cached, so a new process would read data that
//!   the disk never got. The journal is therefore evicted from the page cache first.
//! - **A power cut.** Unsynced writes reach the disk in any order, so a batch with a hole may be followed by intact ones.
//!   The journal is truncated before the first damaged batch. The rest is applied again from the Raft log.

use std::fs::{self, File};
use std::io::{self, BufReader, ErrorKind, Read};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use xxhash_rust::xxh3::Xxh3;

/// The tag that begins a journal record. A batch is a start, its items, and an end.
const START: u8 = 1;
const ITEM: u8 = 2;
const END: u8 = 3;
const CLEAR: u8 = 4;

/// The trailer of an end record.
const MAGIC: [u8; 4] = *b"FJL\x03";

const BUFFER_BYTES: usize = 64 << 10;

/// Returns fjall's journal files in `dir`, oldest first.
pub(super) fn files(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let mut numbered = Vec::new();
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let number =
            entry.file_name().to_str().and_then(|name| name.strip_suffix(".jnl")?.parse::<u64>().ok());
        numbered.extend(number.map(|number| (number, entry.path())));
    }
    numbered.sort();
    Ok(numbered.into_iter().map(|(_, path)| path).collect())
}

/// Repairs the journal in `dir`. Returns the sequence number of the last batch in its newest file, if there is one.
///
/// # Errors
/// The journal cannot be read, written or synced.
pub(super) fn prepare(dir: &Path) -> io::Result<Option<u64>> {
    let mut journals = files(dir)?;
    for path in &journals {
        pontoon_platform::fs::evict(path).map_err(|e| {
            io::Error::new(e.kind(), format!("cannot sync the engine's journal {}: {e}", path.display()))
        })?;
    }
    let Some(path) = journals.pop() else { return Ok(None) };
    // Create fjall's lock file if it is missing. It holds no data, so its absence is not damage.
    let lock = File::options().write(true).create(true).truncate(false).open(dir.join("lock"))?;
    if lock.try_lock().is_err() {
        // Another process has the database open. Skip the repair; fjall reports the error when it opens the database.
        return Ok(None);
    }
    let file = File::options().read(true).write(true).open(&path)?;
    let (end, last) = whole_batches(&file)?;
    let mut next = [0];
    // Only non-zero bytes after the last complete batch are a torn write. Zeros are preallocated space, which
    // fjall skips.
    if file.read_at(&mut next, end)? == 1 && next != [0] {
        let bytes = file.metadata()?.len() - end;
        tracing::warn!(
            file = %path.display(), position = end, bytes,
            "truncated the incomplete end of the engine's journal; it is applied again from the Raft log"
        );
        file.set_len(end)?;
        file.sync_all()?;
    }
    Ok(last)
}

/// Returns the offset of the first incomplete write batch in a journal file, and the sequence number of the
/// batch before it.
fn whole_batches(file: &File) -> io::Result<(u64, Option<u64>)> {
    // `take` counts the bytes read, which saves a system call per batch to get the offset.
    let mut journal = BufReader::with_capacity(BUFFER_BYTES, file).take(u64::MAX);
    let (mut end, mut last) = (0, None);
    loop {
        match read_batch(&mut journal) {
            Ok(number) => (end, last) = (u64::MAX - journal.limit(), Some(number)),
            Err(e) if matches!(e.kind(), ErrorKind::InvalidData | ErrorKind::UnexpectedEof) => {
                return Ok((end, last));
            }
            Err(e) => return Err(e),
        }
    }
}

/// Reads a batch and returns its sequence number. The data is not buffered, so a corrupt length cannot exhaust memory.
fn read_batch(journal: &mut impl Read) -> io::Result<u64> {
    expect(take(journal)? == [START])?;
    let items = u32::from_le_bytes(take(journal)?);
    let number = u64::from_le_bytes(take(journal)?);
    let mut summed = ChecksumReader { journal, sum: Xxh3::new() };
    for _ in 0..items {
        let [tag] = take(&mut summed)?;
        expect(tag == ITEM || tag == CLEAR)?;
        if tag == ITEM {
            let [_kind, _compression] = take(&mut summed)?;
        }
        let _table: [u8; 8] = take(&mut summed)?;
        if tag == ITEM {
            let key = u16::from_le_bytes(take(&mut summed)?);
            let _decompressed: [u8; 4] = take(&mut summed)?;
            let value = u32::from_le_bytes(take(&mut summed)?);
            let bytes = u64::from(key) + u64::from(value);
            expect(io::copy(&mut summed.by_ref().take(bytes), &mut io::sink())? == bytes)?;
        }
    }
    let sum = summed.sum.digest();
    expect(take(journal)? == [END])?;
    expect(u64::from_le_bytes(take(journal)?) == sum)?;
    expect(take(journal)? == MAGIC)?;
    Ok(number)
}

fn take<const N: usize>(from: &mut impl Read) -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    from.read_exact(&mut bytes)?;
    Ok(bytes)
}

fn expect(holds: bool) -> io::Result<()> {
    if holds { Ok(()) } else { Err(ErrorKind::InvalidData.into()) }
}

/// A reader that computes a checksum of the bytes it reads.
struct ChecksumReader<'a, R> {
    journal: &'a mut R,
    sum: Xxh3,
}

impl<R: Read> Read for ChecksumReader<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.journal.read(buffer)?;
        self.sum.update(&buffer[..read]);
        Ok(read)
    }
}
