//! Converts a saved keyspace (a serialized snapshot) into a full backup file, so that a one-off backup has
//! the same format as a continuous one.

use std::io;

use bytes::{Bytes, BytesMut};

use super::Moment;
use crate::mvcc::control::is_restored;
use crate::mvcc::frames::{Parser, TAG_CONTROL, TAG_LEASE, TAG_VERSION, bad, put_end};
use crate::mvcc::writer::lease_of_record;

/// The position of a saved keyspace in its history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct SavedPosition {
    /// The last applied log entry.
    pub moment: Moment,
    /// The keyspace's revision.
    pub revision: i64,
    /// The compacted revision, or -1 if the keyspace was never compacted.
    pub compact_revision: i64,
}

/// A streaming filter that turns a saved keyspace into a full backup file. It keeps key versions, leases,
/// users and roles. It drops the records that a restore derives or ignores: the attachments of keys to
/// leases, idempotency records and alarms.
#[derive(Debug, Default)]
pub struct FullCopy {
    parser: Parser,
    position: Option<SavedPosition>,
    frames: u64,
    crc: u32,
}

impl FullCopy {
    /// Consumes the next bytes of the saved keyspace, and returns the next bytes of the backup file.
    ///
    /// # Errors
    /// The input is corrupt.
    pub fn feed(&mut self, bytes: &[u8]) -> io::Result<Bytes> {
        self.parser.feed(bytes);
        let mut out = BytesMut::new();
        if self.position.is_none()
            && let Some(header) = self.parser.header()?
        {
            header.put(&mut out);
            self.position = Some(SavedPosition {
                moment: Moment { term: header.term.0, index: header.applied.0 },
                revision: header.revision,
                compact_revision: header.compact_revision,
            });
        }
        while let Some(frame) = self.parser.next()? {
            let is_kept = match frame.tag {
                TAG_VERSION => true,
                TAG_LEASE => lease_of_record(frame.key(), frame.value()).is_some(),
                TAG_CONTROL => is_restored(frame.key()),
                _ => false,
            };
            if is_kept {
                out.extend_from_slice(&frame.bytes);
                self.frames += 1;
            }
        }
        self.crc = crc32c::crc32c_append(self.crc, &out);
        Ok(out.freeze())
    }

    /// The log position and revisions from the header of the saved keyspace. `None` until the header has been
    /// consumed.
    #[must_use]
    pub fn position(&self) -> Option<SavedPosition> {
        self.position
    }

    /// Returns the last bytes of the backup file.
    ///
    /// # Errors
    /// The input is truncated.
    pub fn finish(self) -> io::Result<Bytes> {
        if !self.parser.ended() {
            return Err(bad("its end is missing"));
        }
        let mut out = BytesMut::new();
        put_end(&mut out, self.frames, self.crc);
        Ok(out.freeze())
    }
}
