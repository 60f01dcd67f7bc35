//! Splits a keyspace's full or incremental backup into the requests that apply it to a standby's copy (`mvcc/replay.rs`).
//!
//! A request must fit into one Raft log entry, however large a revision or the keyspace is. The leases and users fit into the
//! last one, because a keyspace has a bounded number of leases.

use std::io;

use bytes::{Bytes, BytesMut};
use pontoon_proto::v1::{Replay, RetainedRange};

use crate::mvcc::frames::{Parser, TAG_VERSION, bad};
use crate::mvcc::keys;
use crate::mvcc::replay::REVISION_BYTES;

/// A request of this size ends before the next version, also within a revision.
const REQUEST_BYTES: usize = 512 << 10;
/// The most retained positions in one request. A Raft log entry has at most 16 MiB.
const RETAINED_BYTES_MAX: usize = (15 << 20) / REVISION_BYTES * REVISION_BYTES;

/// Turns the bytes of one backup file into [`Replay`] requests. The caller sets their field `pieces`.
#[derive(Debug)]
pub struct Replayer {
    parser: Parser,
    /// The revision that the copy has reached, perhaps only in part. Versions of earlier revisions are not sent.
    reached: i64,
    is_complete: bool,
    /// For a full backup, until it is read beyond `reached`: the positions of its versions up to there.
    collected: Option<Vec<u8>>,
    /// The positions that go with the next request.
    retained: Option<Bytes>,
    versions: BytesMut,
    /// The leases and users, which go with the last request.
    others: BytesMut,
    pub(super) request_bytes: usize,
    pub(super) retained_bytes_max: usize,
}

fn empty() -> Replay {
    Replay { compact_revision: -1, ..Replay::default() }
}

impl Replayer {
    /// Begins a file for a copy that has the changes up to the revision `reached`. `is_full` says that the file is a full
    /// backup, and `is_complete` that it has all leases and users.
    #[must_use]
    pub fn new(reached: i64, is_full: bool, is_complete: bool) -> Self {
        Self {
            parser: Parser::default(),
            reached,
            is_complete,
            collected: is_full.then(Vec::new),
            retained: None,
            versions: BytesMut::new(),
            others: BytesMut::new(),
            request_bytes: REQUEST_BYTES,
            retained_bytes_max: RETAINED_BYTES_MAX,
        }
    }

    fn request(&mut self) -> Replay {
        Replay { records: self.versions.split().freeze(), retained: self.retained.take(), ..empty() }
    }

    /// Ends the part of a full backup that the copy may have, and sends the positions of its versions.
    fn send_retained(&mut self, ready: &mut Vec<Replay>) {
        let Some(positions) = self.collected.take().map(Bytes::from) else { return };
        // The copy deletes its outdated keys at the end of the revision `reached`, and would then skip the rest of that revision.
        if !self.versions.is_empty() {
            ready.push(self.request());
        }
        if positions.len() <= self.request_bytes {
            // A small backup is then applied by one request, so the copy stays consistent.
            self.retained = Some(positions);
        } else if positions.len() <= self.retained_bytes_max {
            ready.push(Replay { retained: Some(positions), ..empty() });
        } else {
            let bound = |at: usize| match at {
                _ if at == 0 || at == positions.len() => Bytes::new(),
                _ => positions.slice(at..at + REVISION_BYTES),
            };
            ready.extend((0..positions.len()).step_by(self.retained_bytes_max).map(|start| {
                let end = positions.len().min(start + self.retained_bytes_max);
                let range = RetainedRange {
                    from: bound(start),
                    until: bound(end),
                    retained: positions.slice(start..end),
                };
                Replay { retained_range: Some(range), ..empty() }
            }));
        }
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
            if frame.tag != TAG_VERSION {
                self.others.extend_from_slice(&frame.bytes);
                continue;
            }
            let revision = keys::revision_of(frame.key()).map_err(bad)?.main;
            if revision > self.reached {
                self.send_retained(&mut ready);
            } else if let Some(collected) = &mut self.collected {
                collected.extend_from_slice(frame.key());
            }
            if revision >= self.reached {
                if self.versions.len() >= self.request_bytes {
                    ready.push(self.request());
                }
                self.versions.extend_from_slice(&frame.bytes);
            }
        }
        if self.parser.ended() {
            self.send_retained(&mut ready);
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
        self.versions.extend_from_slice(&self.others);
        Ok(Replay {
            revision: header.revision,
            compact_revision: header.compact_revision,
            all_leases_and_users: self.is_complete,
            ..self.request()
        })
    }
}
