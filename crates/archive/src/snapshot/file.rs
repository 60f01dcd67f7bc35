//! Reads and verifies a snapshot file in Pontoon's format: the keyspace's state, padded to whole blocks, and its SHA-256.

use std::fs::File;
use std::io::{ErrorKind, Read as _};
use std::path::Path;

use anyhow::{Context as _, bail};
use ring::digest::{Context, SHA256, SHA256_OUTPUT_LEN};

/// The first bytes of a snapshot.
pub(crate) const MAGIC: [u8; 4] = *pontoon_kv::SNAPSHOT_MAGIC;

/// A snapshot's length, excluding the checksum, is a multiple of this size.
pub(crate) const BLOCK_BYTES: u64 = pontoon_kv::SNAPSHOT_BLOCK_BYTES;

/// A snapshot's revision is within this many leading bytes.
pub(crate) const HEAD_BYTES: usize = 64;

/// The chunk size for reading and uploading a file.
pub(crate) const CHUNK_BYTES: usize = 256 * 1024;

/// Reads until the buffer is full or the file ends, and returns the number of bytes read.
pub(crate) fn read_up_to(file: &mut impl std::io::Read, buffer: &mut [u8]) -> std::io::Result<usize> {
    let mut filled = 0;
    while filled < buffer.len() {
        match file.read(&mut buffer[filled..]) {
            Ok(0) => break,
            Ok(n) => filled += n,
            Err(e) if e.kind() == ErrorKind::Interrupted => {}
            Err(e) => return Err(e),
        }
    }
    Ok(filled)
}

/// Verifies a snapshot file, and returns its length excluding the checksum.
pub(crate) fn check(path: &Path) -> anyhow::Result<u64> {
    let shown = path.display();
    let mut file = File::open(path).with_context(|| format!("cannot open {shown}"))?;
    let length = file.metadata().with_context(|| format!("cannot read the size of {shown}"))?.len();
    let sum_bytes = SHA256_OUTPUT_LEN as u64;
    let body = length.saturating_sub(sum_bytes);
    if length < sum_bytes + BLOCK_BYTES || !body.is_multiple_of(BLOCK_BYTES) {
        bail!(
            "{shown} has {length} bytes, which is not the length of a snapshot; it is truncated, so use another copy"
        );
    }
    let mut sum = Context::new(&SHA256);
    let mut buffer = vec![0; CHUNK_BYTES];
    let mut left = body;
    while left > 0 {
        let wanted = buffer.len().min(usize::try_from(left).unwrap_or(usize::MAX));
        let got =
            read_up_to(&mut file, &mut buffer[..wanted]).with_context(|| format!("cannot read {shown}"))?;
        if got == 0 {
            bail!("{shown} became shorter while it was read; try again");
        }
        if left == body && !buffer.starts_with(&MAGIC) {
            bail!("{shown} is not a Pontoon snapshot");
        }
        sum.update(&buffer[..got]);
        left -= got as u64;
    }
    let mut expected = [0; SHA256_OUTPUT_LEN];
    file.read_exact(&mut expected).with_context(|| format!("cannot read {shown}"))?;
    if sum.finish().as_ref() != expected {
        bail!("{shown} is damaged: its checksum is wrong; nothing was restored, use another copy");
    }
    Ok(body)
}

/// Reads the revision of a verified snapshot file.
pub(crate) fn revision(path: &Path) -> anyhow::Result<i64> {
    let mut head = [0; HEAD_BYTES];
    let mut file = File::open(path).with_context(|| format!("cannot open {}", path.display()))?;
    let read = read_up_to(&mut file, &mut head).with_context(|| format!("cannot read {}", path.display()))?;
    pontoon_kv::saved_revision(&head[..read])
        .with_context(|| format!("{} has no valid snapshot header", path.display()))
}
