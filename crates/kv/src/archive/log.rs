//! Produces the backup files of a plain replicated log.
//!
//! ```text
//! "PNLG" version=1 { entry }*
//! "PNLG" version=2 trim { trimmed id }* { snapshot chunk }* { entry }*
//! "PNLG" version=3 [ trim { trimmed id }* { snapshot chunk }* ] { entry }* control
//! ```
//! Each record is a length-delimited [`LogRecord`]. A file has the lowest version that can hold its records.

use std::fmt;

use bytes::Bytes;
use pontoon_raft_core::types::LogIndex;
use prost::Message as _;

use crate::error::StoreError;
use crate::log::LogEntry;
use crate::log::internal::{PinnedLog, SavedControl};

/// The first bytes of a log's backup file. Length-delimited `pontoon.v1.LogEntry` messages follow.
pub const LOG_MAGIC: &[u8; 5] = b"PNLG\x01";
/// The first bytes of a backup file that contains a trim.
const TRIMMED_LOG_MAGIC: &[u8; 5] = b"PNLG\x02";
/// The first bytes of a backup file that may contain records of any kind.
pub const CONTROLLED_LOG_MAGIC: &[u8; 5] = b"PNLG\x03";

/// Returns whether `start` begins a log's backup file of a known version.
#[must_use]
pub fn has_log_magic(start: &[u8]) -> bool {
    [LOG_MAGIC, TRIMMED_LOG_MAGIC, CONTROLLED_LOG_MAGIC].iter().any(|magic| start.starts_with(*magic))
}

/// The number of bytes after which one read of a backup file ends.
const CHUNK_BYTES: usize = 256 * 1024;

/// The kind of a [`LogRecord`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, prost::Enumeration)]
#[repr(i32)]
pub enum LogRecordKind {
    /// An entry, encoded like `pontoon.v1.LogEntry`.
    Entry = 0,
    /// A trim, with its own index and the id of the last trimmed entry.
    Trim = 1,
    /// A trimmed entry whose id is remembered. The data is its fingerprint.
    TrimmedId = 2,
    /// A chunk of the user's snapshot, with the index of its trim.
    Chunk = 3,
    /// The last fence, raise or opening of the log, with its index. The data is a [`SavedControl`].
    Control = 4,
}

/// One record of a log's backup file.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct LogRecord {
    /// An index; see the kind.
    #[prost(uint64, tag = "1")]
    pub index: u64,
    /// An entry's id.
    #[prost(bytes = "bytes", tag = "2")]
    pub id: Bytes,
    /// The payload.
    #[prost(bytes = "bytes", tag = "3")]
    pub data: Bytes,
    /// The kind.
    #[prost(enumeration = "LogRecordKind", tag = "4")]
    pub kind: i32,
    /// In a trim: the index of the last trimmed entry.
    #[prost(uint64, tag = "5")]
    pub through: u64,
    /// In a trim: the size of the snapshot, if there is one.
    #[prost(uint64, optional, tag = "6")]
    pub snapshot_bytes: Option<u64>,
    /// In a trim that is being loaded: the index up to which the ids are forgotten.
    #[prost(uint64, tag = "7")]
    pub forgotten: u64,
}

impl LogRecord {
    fn of(kind: LogRecordKind, LogEntry { index, id, data }: LogEntry) -> Self {
        let id = Bytes::copy_from_slice(&id.0.to_be_bytes());
        Self { index: index.0, id, data, kind: kind as i32, ..Self::default() }
    }
}

type Records = Box<dyn Iterator<Item = Result<LogRecord, StoreError>> + Send + Sync>;

/// A reader of a log's backup file.
pub struct LogExport {
    /// The first bytes of the file, until they are read.
    magic: &'static [u8],
    records: Records,
}

impl fmt::Debug for LogExport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LogExport").finish_non_exhaustive()
    }
}

impl LogExport {
    /// Selects the changes after the index `after`, which is 0 for a full copy.
    #[must_use]
    pub fn new(log: &PinnedLog, after: u64) -> Self {
        let (trim, chunks) = (log.trim(), log.clone());
        let control = (log.control_changed_at() > after).then(|| LogRecord {
            index: log.control_changed_at(),
            data: SavedControl { lost: log.control().lost().to_vec() }.encode_to_vec().into(),
            kind: LogRecordKind::Control as i32,
            ..LogRecord::default()
        });
        let magic = control.as_ref().map(|_| CONTROLLED_LOG_MAGIC);
        let entries = log.entries(LogIndex(after).next());
        let entries =
            entries.map(|entry| Ok(LogRecord::of(LogRecordKind::Entry, entry?))).chain(control.map(Ok));
        if trim.at <= after {
            return Self { magic: magic.unwrap_or(LOG_MAGIC), records: Box::new(entries) };
        }
        let point = LogEntry { index: LogIndex(trim.at), id: trim.id, data: Bytes::new() };
        let (through, snapshot_bytes) = (trim.through, trim.snapshot_bytes);
        let point = LogRecord { through, snapshot_bytes, ..LogRecord::of(LogRecordKind::Trim, point) };
        let ids = log.remembered(after).map(|id| Ok(LogRecord::of(LogRecordKind::TrimmedId, id?)));
        let chunk = LogRecord { index: trim.at, kind: LogRecordKind::Chunk as i32, ..LogRecord::default() };
        let chunks = (0..u32::MAX).map_while(move |number| chunks.chunk(number).transpose());
        let chunks = chunks.map(move |data| Ok(LogRecord { data: data?, ..chunk.clone() }));
        let records = std::iter::once(Ok(point)).chain(ids).chain(chunks).chain(entries);
        Self { magic: magic.unwrap_or(TRIMMED_LOG_MAGIC), records: Box::new(records) }
    }

    /// Returns the next bytes of the file, or `None` at the end.
    ///
    /// # Errors
    /// The engine fails.
    pub fn read(&mut self) -> Result<Option<Bytes>, StoreError> {
        let mut bytes = std::mem::take(&mut self.magic).to_vec();
        while bytes.len() < CHUNK_BYTES
            && let Some(record) = self.records.next()
        {
            record?.encode_length_delimited(&mut bytes).expect("a Vec grows");
        }
        Ok((!bytes.is_empty()).then(|| bytes.into()))
    }
}
