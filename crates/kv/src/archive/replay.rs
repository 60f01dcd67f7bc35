//! Splits a keyspace's full or incremental backup into the requests that apply it to a standby's copy (`mvcc/replay.rs`).

use std::io;

use bytes::BytesMut;
use pontoon_proto::v1::Replay;

use crate::mvcc::frames::{Parser, TAG_VERSION, bad};
use crate::mvcc::keys;

/// A request of this size ends at the next boundary between two revisions.
const REQUEST_BYTES: usize = 512 << 10;
/// A request of this size ends within a revision.
const REQUEST_BYTES_MAX: usize = 16 << 20;

/// Turns the bytes of one backup file into [`Replay`] requests. The caller sets their field `pieces`.
#[derive(Debug)]
pub struct Replayer {
    parser: Parser,
    /// The revision that the copy has reached. Versions of earlier revisions are not sent.
    reached: i64,
    is_complete: bool,
    /// For a full backup, until the first request: the positions of its versions up to `reached`.
    retained: Option<Vec<u8>>,
    records: BytesMut,
    last: i64,
}

impl Replayer {
    /// Begins a file for a copy that has the changes up to the revision `reached`. `is_full` says that the file is a full
    /// backup, and `is_complete` that it has all leases and users.
    #[must_use]
    pub fn new(reached: i64, is_full: bool, is_complete: bool) -> Self {
        let retained = is_full.then(Vec::new);
        Self { parser: Parser::default(), reached, is_complete, retained, records: BytesMut::new(), last: 0 }
    }

    fn request(&mut self) -> Replay {
        let (records, retained) = (self.records.split().freeze(), self.retained.take().map(Into::into));
        Replay { records, retained, compact_revision: -1, ..Replay::default() }
    }

    /// Consumes the next bytes of the file, and returns the requests that are ready.
    ///
    /// # Errors
    /// The bytes are corrupt.
    pub fn feed(&mut self, bytes: &[u8]) -> io::Result<Vec<Replay>> {
        let mut ready = Vec::new();
        self.parser.feed(bytes);
        self.parser.header()?;
        while let Some(frame) = self.parser.next()? {
            if frame.tag == TAG_VERSION {
                let revision = keys::revision_of(frame.key()).map_err(bad)?.main;
                let bytes_max = if revision > self.last { REQUEST_BYTES } else { REQUEST_BYTES_MAX };
                // The first request of a full backup must list all retained versions.
                if self.records.len() >= bytes_max && revision > self.reached {
                    ready.push(self.request());
                }
                if let Some(retained) = self.retained.as_mut().filter(|_| revision <= self.reached) {
                    retained.extend_from_slice(frame.key());
                }
                self.last = revision;
                if revision < self.reached {
                    continue;
                }
            }
            self.records.extend_from_slice(&frame.bytes);
        }
        Ok(ready)
    }

    /// Returns the last request, which has the leases and users.
    ///
    /// # Errors
    /// The file is truncated.
    pub fn finish(mut self) -> io::Result<Replay> {
        let header = self.parser.header()?.filter(|_| self.parser.ended());
        let header = header.ok_or_else(|| bad("its end is missing"))?;
        Ok(Replay {
            revision: header.revision,
            compact_revision: header.compact_revision,
            all_leases_and_users: self.is_complete,
            ..self.request()
        })
    }
}
