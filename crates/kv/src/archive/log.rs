//! Produces the backup files of a plain replicated log, in the format of `pontoon backup`: a sequence of
//! entries.

use std::sync::Arc;

use bytes::{BufMut as _, Bytes, BytesMut};
use pontoon_proto::v1::LogEntry;
use pontoon_raft_core::types::LogIndex;
use prost::Message as _;

use crate::error::StoreError;
use crate::log::LogState;

/// The first bytes of a log's backup file. Length-delimited `pontoon.v1.LogEntry` messages follow.
pub const LOG_MAGIC: &[u8; 5] = b"PNLG\x01";

/// The number of bytes of log entries that one read adds to a backup file.
const CHUNK_BYTES: usize = 256 * 1024;

/// A reader of a range of log entries, in the backup format.
#[derive(Debug)]
pub struct LogShipment<'a> {
    log: &'a LogState,
    next: LogIndex,
    /// The index of the last entry in the range.
    pub last: LogIndex,
    begun: bool,
}

impl LogState {
    /// Selects the entries after `since`, up to the current last entry.
    #[must_use]
    pub fn shipment(&self, since: LogIndex) -> LogShipment<'_> {
        LogShipment { log: self, next: LogIndex(since.0 + 1), last: *self.last().borrow(), begun: false }
    }
}

/// A [`LogShipment`] that keeps its log alive, so that it can move to another task.
#[derive(Debug)]
pub struct OwnedLogShipment {
    log: Arc<LogState>,
    next: LogIndex,
    last: LogIndex,
    begun: bool,
}

impl OwnedLogShipment {
    /// Creates a reader that encodes a log's entries after `since`, up to and including `last`, as a backup
    /// file.
    #[must_use]
    pub fn new(log: Arc<LogState>, since: LogIndex, last: LogIndex) -> Self {
        Self { log, next: LogIndex(since.0 + 1), last, begun: false }
    }

    /// Returns the next bytes of the log's backup file, or `None` at the end.
    ///
    /// # Errors
    /// The engine fails.
    pub fn read(&mut self) -> Result<Option<Bytes>, StoreError> {
        let mut shipment =
            LogShipment { log: &self.log, next: self.next, last: self.last, begun: self.begun };
        let bytes = shipment.read();
        (self.next, self.begun) = (shipment.next, shipment.begun);
        bytes
    }
}

impl LogShipment<'_> {
    /// Returns the next bytes of the log's backup file, or `None` at the end.
    ///
    /// # Errors
    /// The engine fails.
    pub fn read(&mut self) -> Result<Option<Bytes>, StoreError> {
        let mut bytes = BytesMut::new();
        if !self.begun {
            self.begun = true;
            bytes.put_slice(LOG_MAGIC);
        }
        if self.next <= self.last {
            let mut entries = self.log.read(self.next, usize::MAX, CHUNK_BYTES)?;
            entries.retain(|entry| entry.index <= self.last);
            self.next = entries.last().map_or(self.last, |entry| entry.index);
            self.next.0 += 1;
            for entry in entries {
                let id = Bytes::copy_from_slice(&entry.id.0.to_be_bytes());
                let entry = LogEntry { index: entry.index.0, id, data: entry.data };
                bytes.put_slice(&entry.encode_length_delimited_to_vec());
            }
        }
        Ok(Some(bytes.freeze()).filter(|bytes| !bytes.is_empty()))
    }
}
