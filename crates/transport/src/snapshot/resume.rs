//! The bookkeeping for resuming a snapshot after a connection failure, on both sides. This module does no I/O.
//!
//! A snapshot is sent in *segments*, one gRPC call each. The response confirms that the segment is written,
//! and only then does the sender drop it. If a call fails, the receiver keeps its data for a while, and the
//! sender resends the segment with the same snapshot id. The receiver verifies and skips the chunks that it
//! already has. A failure therefore costs at most one segment, and the sender buffers at most one segment per
//! snapshot.

use bytes::Bytes;

/// Number of snapshot bytes sent per gRPC call. It is large enough to amortise one round trip, and small
/// enough to buffer in memory for a retry.
pub(crate) const SEGMENT_BYTES: u64 = 4 << 20;

/// A chunk of a snapshot.
#[derive(Clone, Debug)]
pub(crate) struct Chunk {
    pub(crate) data: Bytes,
    pub(crate) crc32c: u32,
}

/// A position in a snapshot.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Position {
    /// The number of bytes before this position.
    pub(crate) offset: u64,
    /// The CRC32C of the snapshot's bytes before this position.
    pub(crate) crc32c: u32,
}

impl Position {
    pub(crate) fn after(self, data: &[u8]) -> Self {
        Self { offset: self.offset + data.len() as u64, crc32c: crc32c::crc32c_append(self.crc32c, data) }
    }
}

/// The sender's progress in one snapshot transfer, with the chunks that it may have to resend.
#[derive(Debug, Default)]
pub(crate) struct Outgoing {
    /// The position up to which the receiver has acknowledged the snapshot.
    answered: Position,
    /// The chunks that were read from the snapshot but not yet acknowledged, oldest first.
    kept: Vec<Chunk>,
    kept_bytes: u64,
    /// Index in `kept` of the next chunk to send. The field `sent` is that chunk's position in the snapshot.
    next: usize,
    sent: Position,
}

impl Outgoing {
    /// Starts a gRPC call, rewinding to the first unacknowledged chunk. Returns the position at which the
    /// call starts.
    pub(crate) fn begin(&mut self) -> Position {
        (self.next, self.sent) = (0, self.answered);
        self.answered
    }

    /// Returns the next buffered chunk to send and its offset in the snapshot, and advances past it.
    pub(crate) fn next_kept(&mut self) -> Option<(u64, Chunk)> {
        let piece = self.kept.get(self.next)?.clone();
        self.next += 1;
        let offset = self.sent.offset;
        self.sent = self.sent.after(&piece.data);
        Some((offset, piece))
    }

    /// Returns whether a full segment (one call's worth of data) is buffered. No more is read from the
    /// snapshot until the receiver acknowledges it.
    pub(crate) fn is_full(&self) -> bool {
        self.kept_bytes >= SEGMENT_BYTES
    }

    /// Buffers a chunk that was read from the snapshot.
    pub(crate) fn read(&mut self, piece: Chunk) {
        self.kept_bytes += piece.data.len() as u64;
        self.kept.push(piece);
    }

    /// Returns the position up to which the current gRPC call has sent the snapshot.
    pub(crate) fn sent(&self) -> Position {
        self.sent
    }

    /// Records that the receiver has acknowledged everything sent.
    pub(crate) fn answered(&mut self) {
        self.answered = self.sent;
        self.kept.clear();
        self.kept_bytes = 0;
        self.next = 0;
    }
}

/// The receiver's decision for a chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Arrived {
    /// The chunk is next in sequence and must be written.
    New,
    /// The receiver already wrote this chunk during an earlier gRPC call of the transfer.
    Known,
    /// The chunk is out of sequence.
    Misplaced,
}

/// The receiver's progress in one snapshot transfer.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Incoming {
    has: Position,
}

impl Incoming {
    pub(crate) fn has(&self) -> Position {
        self.has
    }

    /// Returns whether the sender can resume the snapshot at `offset` without leaving a gap.
    pub(crate) fn continues(&self, offset: u64) -> bool {
        offset <= self.has.offset
    }

    /// Classifies a chunk whose checksum has been verified, and advances past it if it is new.
    pub(crate) fn piece(&mut self, offset: u64, data: &[u8]) -> Arrived {
        if offset == self.has.offset {
            self.has = self.has.after(data);
            Arrived::New
        } else if offset.checked_add(data.len() as u64).is_some_and(|end| end <= self.has.offset) {
            Arrived::Known
        } else {
            Arrived::Misplaced
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn piece(data: Vec<u8>) -> Chunk {
        Chunk { crc32c: crc32c::crc32c(&data), data: data.into() }
    }

    proptest! {
        // Use few cases, because multi-segment snapshots are slow in a debug build.
        #![proptest_config(ProptestConfig::with_cases(32))]

        /// Wherever calls fail, the receiver stages each byte once and in order, and the sender buffers at most one
        /// segment.
        #[test]
        fn every_byte_arrives_once(
            sizes in prop::collection::vec(0usize..1_500_000, 0..12),
            breaks in prop::collection::vec((0usize..8, any::<bool>()), 0..10),
        ) {
            let image: Vec<Chunk> =
                sizes.iter().enumerate().map(|(n, size)| piece(vec![n as u8; *size])).collect();
            let mut source = image.iter().cloned();
            let (mut outgoing, mut incoming, mut staged) = (Outgoing::default(), Incoming::default(), Vec::new());
            let mut breaks = breaks.into_iter();
            loop {
                // The simulated gRPC call fails after `pieces_max` chunks, or its response is lost.
                let (pieces_max, answer_lost) = breaks.next().unwrap_or((usize::MAX, false));
                prop_assert!(incoming.continues(outgoing.begin().offset));
                let (mut ended, mut broken) = (false, false);
                for n in 0.. {
                    if n == pieces_max {
                        broken = true;
                        break;
                    }
                    let (offset, next) = match outgoing.next_kept() {
                        Some(next) => next,
                        None if outgoing.is_full() => break,
                        None => match source.next() {
                            Some(read) => {
                                outgoing.read(read);
                                outgoing.next_kept().expect("it was read")
                            }
                            None => {
                                ended = true;
                                break;
                            }
                        },
                    };
                    match incoming.piece(offset, &next.data) {
                        Arrived::New => staged.extend_from_slice(&next.data),
                        Arrived::Known => {}
                        Arrived::Misplaced => prop_assert!(false, "misplaced at {offset}"),
                    }
                }
                prop_assert!(outgoing.kept_bytes < SEGMENT_BYTES + 1_500_000);
                if broken {
                    continue;
                }
                prop_assert_eq!(outgoing.sent(), incoming.has());
                if answer_lost {
                    continue;
                }
                if ended {
                    break;
                }
                outgoing.answered();
            }
            let whole: Vec<u8> = image.iter().flat_map(|piece| piece.data.iter().copied()).collect();
            prop_assert_eq!(incoming.has(), Position::default().after(&whole));
            prop_assert!(staged == whole);
        }
    }

    #[test]
    fn out_of_sequence_chunks_are_detected() {
        let mut incoming = Incoming::default();
        assert_eq!(incoming.piece(0, b"abcd"), Arrived::New);
        assert_eq!(incoming.piece(0, b"abcd"), Arrived::Known);
        assert_eq!(incoming.piece(2, b"cdef"), Arrived::Misplaced, "half of it is new");
        assert_eq!(incoming.piece(5, b"f"), Arrived::Misplaced, "a gap");
        assert_eq!(incoming.piece(u64::MAX, b"f"), Arrived::Misplaced);
        assert!(incoming.continues(4) && !incoming.continues(5));
    }
}
