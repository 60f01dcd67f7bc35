//! Checks that the copy of a migration fits on the disk, before any of it is written.

use std::io::{self, ErrorKind};
use std::path::Path;

use super::Source;
use crate::error::StoreError;

/// The free space that must remain after the copy, for the manifest and the garbage of checkpoints.
const MARGIN_BYTES: u64 = 4 << 20;

/// With this many times the size of the old files free, the copy is not estimated, which would read all records.
const AMPLE_FACTOR: u64 = 4;

/// The bytes that a record takes in addition to its key and value: two lengths, and its share of the branch pages.
const RECORD_OVERHEAD_BYTES: usize = 4;

/// Fails with `StorageFull` if the copy of `source` would not fit. `old_bytes` is the size of fjall's files. It includes
/// garbage and preallocated journals, so it cannot serve as the estimate.
pub(super) fn check(dir: &Path, source: &Source, old_bytes: u64) -> Result<(), StoreError> {
    let Some(disk) = pontoon_platform::fs::space(dir).ok().filter(|disk| disk.capacity_bytes > 0) else {
        return Ok(());
    };
    if disk.free_bytes >= old_bytes.saturating_mul(AMPLE_FACTOR).saturating_add(MARGIN_BYTES) {
        return Ok(());
    }
    let needed = estimate(source)? + MARGIN_BYTES;
    if disk.free_bytes >= needed {
        return Ok(());
    }
    let (free_mib, needed_mib) = (disk.free_bytes >> 20, needed.div_ceil(1 << 20));
    let what =
        format!("no space in {}: {free_mib} MiB are free, and {needed_mib} MiB are needed", dir.display());
    Err(io::Error::new(ErrorKind::StorageFull, what).into())
}

/// Returns the size of the copy, by compressing the records in chunks of the size of a leaf.
fn estimate(source: &Source) -> Result<u64, StoreError> {
    let (mut bytes, mut leaf) = (0, Vec::new());
    source.for_each(|table, key, value| {
        leaf.extend_from_slice(key);
        leaf.extend_from_slice(value);
        bytes += RECORD_OVERHEAD_BYTES;
        if leaf.len() >= table.leaf_bytes_max() {
            let compressed = lz4_flex::block::compress(&leaf).len();
            bytes += if compressed <= leaf.len() / 4 * 3 { compressed } else { leaf.len() };
            leaf.clear();
        }
        Ok(())
    })?;
    Ok((bytes + leaf.len()) as u64)
}
