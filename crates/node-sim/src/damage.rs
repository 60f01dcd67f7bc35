//! Corrupts the last record of a log, which its store may have acknowledged.

use std::sync::Arc;

use pontoon_node::LogStore;
use pontoon_node::storage::Options;
use pontoon_node::storage::disk::Disk as _;
use pontoon_node::storage::disk::memory::MemoryDisk;

/// The layout of a journal record's header; see `journal/record.rs` in `pontoon-storage`.
const RECORD_MAGIC: &[u8] = b"PTJ1";
const RECORD_ALIGNMENT: usize = 8;
const FIRST_BATCH_OFFSET: usize = 8;
const BODY_OFFSET: usize = 32;

/// A byte of a log's directory whose corruption destroys the last record.
pub(crate) struct Damage {
    file: String,
    offset: usize,
}

impl Damage {
    /// Locates the last record, and tries the damage on a copy of the log. Blocks.
    ///
    /// Returns `None` unless recovery takes the damage for a torn write. If other files prove that the record was
    /// durable, the log refuses to open, and only an operator can replace the store.
    pub(crate) fn of_last_record(log: &MemoryDisk, options: &Options) -> Option<Self> {
        let records = log.list().ok()?.into_iter().filter_map(|file| {
            let (batch, offset) = last_record(&log.read(&file)?)?;
            Some((batch, Self { file, offset: offset + BODY_OFFSET }))
        });
        let (_, damage) = records.max_by_key(|(batch, _)| *batch)?;
        let copy = log.copy();
        damage.apply(&copy);
        let (opened, recovery) = LogStore::open_on(Arc::new(copy), options.clone()).ok()?;
        opened.close();
        recovery.torn_tail.map(|_| damage)
    }

    /// Flips the byte durably. The log must have no unsynced writes.
    pub(crate) fn apply(&self, log: &MemoryDisk) {
        log.damage(&self.file, |bytes| bytes[self.offset] ^= 0xff);
        log.record();
    }
}

/// Returns the first batch and the offset of the newest record in a file.
fn last_record(file: &[u8]) -> Option<(u64, usize)> {
    let offsets = (0..file.len().saturating_sub(BODY_OFFSET)).step_by(RECORD_ALIGNMENT);
    let headers = offsets.filter(|offset| file[*offset..].starts_with(RECORD_MAGIC));
    let batch = |offset: usize| file[offset + FIRST_BATCH_OFFSET..].first_chunk().copied();
    headers.filter_map(|offset| Some((u64::from_le_bytes(batch(offset)?), offset))).max()
}
