//! Finds the revision that a keyspace had at a given time. It uses the write time that is stored with each
//! key version if the keyspace records the authors of writes.

use std::io;

use crate::mvcc::frames::{Parser, TAG_VERSION, bad};
use crate::mvcc::records::Version;
use crate::mvcc::{author, keys};

/// Scans a saved keyspace for the last revision that was written at or before a time.
#[derive(Debug)]
pub struct RevisionAt {
    time_ms: u64,
    parser: Parser,
    /// The last revision found so far that was written at or before `time_ms`. It starts at 1, the revision of
    /// an empty keyspace.
    revision: i64,
    /// The first version after `revision`, if there is one: its revision, and whether it has a write time.
    next: Option<(i64, bool)>,
}

impl RevisionAt {
    /// Starts a search for the keyspace's revision at `time_ms`, in milliseconds since 1970.
    #[must_use]
    pub fn new(time_ms: u64) -> Self {
        Self { time_ms, parser: Parser::default(), revision: 1, next: None }
    }

    /// Consumes the next bytes of the saved keyspace.
    ///
    /// # Errors
    /// The bytes are corrupt.
    pub fn feed(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.parser.feed(bytes);
        self.parser.header()?;
        while let Some(frame) = self.parser.next()? {
            if frame.tag != TAG_VERSION {
                continue;
            }
            let revision = keys::revision_of(frame.key()).map_err(bad)?.main;
            // The first write after `time_ms` ends the search, even if a later revision has an earlier time.
            // Write times come from the clocks of several stores, so they may be out of order.
            if self.next.is_some_and(|(_, has_time)| has_time) {
                continue;
            }
            let author = author::decode(Version::decode(frame.value()).map_err(bad)?.author);
            if author.as_ref().is_some_and(|author| author.time_ms <= self.time_ms) {
                (self.revision, self.next) = (revision, None);
            } else if self.next.is_none() {
                self.next = Some((revision, author.is_some()));
            }
        }
        Ok(())
    }

    /// Returns the revision, or `None` if the history does not determine it: the next write has no recorded
    /// time, or was compacted away.
    ///
    /// # Errors
    /// The saved keyspace is truncated.
    pub fn finish(mut self) -> io::Result<Option<i64>> {
        let header = self.parser.header()?.filter(|_| self.parser.ended());
        let header = header.ok_or_else(|| bad("its end is missing"))?;
        let is_certain = match self.next {
            Some(next) => next == (self.revision + 1, true),
            None => self.revision == header.revision,
        };
        Ok(is_certain.then_some(self.revision))
    }
}
