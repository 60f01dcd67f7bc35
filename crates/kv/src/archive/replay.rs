//! Splits a saved keyspace, a backup or an etcd's changes into the requests that load an incoming keyspace (`mvcc/replay.rs`).
//!
//! A request must fit into one Raft log entry, however large a revision or the keyspace is. The leases and users fit into the
//! last one, because a keyspace has a bounded number of leases.

use std::io;

use bytes::{Bytes, BytesMut};
use pontoon_proto::v1::{Change, Place, Replay, RetainedRange};

use crate::mvcc::control::is_restored;
use crate::mvcc::frames::{
    Frame, Parser, TAG_CONTROL, TAG_LEASE, TAG_ONCE, TAG_VERSION, bad, check_version, put_frame,
};
use crate::mvcc::keys;
use crate::mvcc::records::{Revision, Version};
use crate::mvcc::replay::REVISION_BYTES;
use crate::mvcc::writer::lease_of_record;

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
    is_saved: bool,
    /// The position of the last version that was read.
    last: Revision,
    /// Whether a request must still end with a version that has an author. The keyspace marks its authors as loaded only then.
    awaits_author: bool,
    /// For a full backup, until it is read beyond `reached`: the positions of its versions up to there.
    collected: Option<Vec<u8>>,
    /// The positions that go with the next request.
    retained: Option<Bytes>,
    versions: BytesMut,
    /// The leases and users, which go with the last request.
    others: BytesMut,
    pub(crate) request_bytes: usize,
    pub(super) retained_bytes_max: usize,
}

fn empty() -> Replay {
    Replay { compact_revision: -1, ..Replay::default() }
}

/// Whether a saved keyspace's record is one that a load derives or drops: an attachment of a key to a lease, an idempotency
/// record, or an alarm.
fn is_dropped(frame: &Frame) -> bool {
    match frame.tag {
        TAG_LEASE => lease_of_record(frame.key(), frame.value()).is_none(),
        TAG_CONTROL => !is_restored(frame.key()),
        tag => tag == TAG_ONCE,
    }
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
            is_saved: false,
            last: Revision::default(),
            awaits_author: false,
            collected: is_full.then(Vec::new),
            retained: None,
            versions: BytesMut::new(),
            others: BytesMut::new(),
            request_bytes: REQUEST_BYTES,
            retained_bytes_max: RETAINED_BYTES_MAX,
        }
    }

    /// Begins a saved keyspace, for a keyspace that has the same file's versions before the revision `reached`.
    #[must_use]
    pub fn of_saved(reached: i64) -> Self {
        Self { is_saved: true, awaits_author: true, ..Self::new(reached, false, true) }
    }

    /// Returns the requests that apply an etcd's changes, which are sorted by position.
    #[must_use]
    pub fn of_changes(changes: &[Change]) -> Vec<Replay> {
        let (mut ready, mut records, mut record) = (Vec::new(), BytesMut::new(), Vec::new());
        for (at, change) in changes.iter().enumerate() {
            let Place { revision, number } = change.place.unwrap_or_default();
            let version = Version {
                deletion: change.deleted,
                create: change.create_revision,
                version: change.version,
                lease: change.lease,
                superseded: None,
                author: &[],
                key: &change.key,
                value: &change.value,
            };
            record.clear();
            version.encode(&mut record);
            put_frame(
                &mut records,
                TAG_VERSION,
                &keys::revision_suffix(Revision { main: revision, sub: number }),
                &record,
            );
            if changes.get(at + 1).is_none_or(|next| records.len() + next.value.len() > REQUEST_BYTES) {
                ready.push(Replay { records: records.split().freeze(), revision, ..empty() });
            }
        }
        ready
    }

    fn request(&mut self) -> Replay {
        let (records, retained) = (self.versions.split().freeze(), self.retained.take());
        Replay { records, retained, is_saved: self.is_saved, ..empty() }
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
                if !is_dropped(&frame) {
                    self.others.extend_from_slice(&frame.bytes);
                }
                continue;
            }
            let has_author =
                !check_version(frame.key(), frame.value(), &mut self.last, i64::MAX / 2)?.author.is_empty();
            let revision = self.last.main;
            if revision > self.reached {
                self.send_retained(&mut ready);
            } else if let Some(collected) = &mut self.collected {
                collected.extend_from_slice(frame.key());
            }
            if revision >= self.reached {
                if !self.versions.is_empty() && self.versions.len() + frame.bytes.len() > self.request_bytes {
                    ready.push(self.request());
                }
                self.versions.extend_from_slice(&frame.bytes);
                if has_author && std::mem::take(&mut self.awaits_author) {
                    ready.push(self.request());
                }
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
            term: header.term.0,
            ..self.request()
        })
    }
}
