//! Counts the elements of a frame before it is decoded.
//!
//! An empty message takes two bytes on the wire and a hundred in memory, so decoding before counting would allow memory
//! amplification. This scan allocates nothing.

use super::varint;
use crate::error::WireError;

/// Maximum Raft messages, proposals and replies in one frame. This crate sends at most a quarter as many.
pub(crate) const ITEMS_MAX: usize = 16_384;
/// Maximum number of integers in all coalesced heartbeats and the outages of one frame: eight fields per heartbeat.
pub(crate) const COLUMNS_MAX: usize = 8 * ITEMS_MAX;
/// Maximum log entries in one frame. This crate stays below it: it counts at least 48 bytes per entry against
/// a frame limit of 1 MiB.
pub(crate) const ENTRIES_MAX: usize = 65_536;

// Field numbers of peer.proto.
pub(super) const FRAME_MESSAGES: u64 = 3;
const FRAME_PROPOSALS: u64 = 4;
const FRAME_REPLIES: u64 = 5;
const FRAME_ADMITTED: u64 = 7;
const FRAME_BEATS: u64 = 8;
const FRAME_PIECES: u64 = 10;
const FRAME_STATES_WANTED: u64 = 13;
const FRAME_REPLICA_CHECKS: u64 = 15;
const FRAME_UNOBSERVED_GROUPS: u64 = 16;
const FRAME_DECLINED_TRANSFERS: u64 = 17;
const FRAME_OUTAGES: u64 = 22;
const BEATS_GROUPS: u64 = 2;
pub(super) const MESSAGE_APPEND: u32 = 9;
pub(super) const APPEND_ENTRIES: u32 = 4;

/// A field's value.
pub(super) enum Value<'a> {
    Scalar,
    Bytes(&'a [u8]),
}

impl Value<'_> {
    /// Returns the number of integers in one occurrence of a repeated field, packed or not.
    fn numbers(&self) -> usize {
        match self {
            Self::Scalar => 1,
            // Each varint ends with a byte whose continuation bit is clear.
            Self::Bytes(packed) => packed.iter().filter(|byte| **byte & 0x80 == 0).count(),
        }
    }
}

/// Walks over the fields of a message.
pub(super) struct Fields<'a> {
    rest: &'a [u8],
}

fn malformed(reason: &str) -> WireError {
    WireError::Malformed { reason: reason.to_owned() }
}

impl<'a> Fields<'a> {
    pub(super) fn new(encoded: &'a [u8]) -> Self {
        Self { rest: encoded }
    }

    /// Returns the number of unread bytes.
    pub(super) fn left(&self) -> usize {
        self.rest.len()
    }

    #[inline]
    fn varint(&mut self) -> Result<u64, WireError> {
        varint::take(&mut self.rest).ok_or_else(|| malformed("a varint is truncated or exceeds 64 bits"))
    }

    fn skip(&mut self, n: u64) -> Result<&'a [u8], WireError> {
        let n = usize::try_from(n).ok().filter(|n| *n <= self.rest.len());
        let (head, rest) =
            self.rest.split_at(n.ok_or_else(|| malformed("a field is longer than its enclosing message"))?);
        self.rest = rest;
        Ok(head)
    }

    /// The number and the value of the next field.
    pub(super) fn next(&mut self) -> Result<Option<(u64, Value<'a>)>, WireError> {
        if self.rest.is_empty() {
            return Ok(None);
        }
        let key = self.varint()?;
        let value = match key & 7 {
            0 => self.varint().map(|_| Value::Scalar)?,
            1 => self.skip(8).map(|_| Value::Scalar)?,
            2 => {
                let len = self.varint()?;
                Value::Bytes(self.skip(len)?)
            }
            5 => self.skip(4).map(|_| Value::Scalar)?,
            // Proto2 groups, which proto3 does not have.
            _ => return Err(malformed("a wire type that proto3 does not use")),
        };
        Ok(Some((key >> 3, value)))
    }
}

/// Checks the element counts of an encoded `LaneFrame` against their limits, except those inside its Raft
/// messages (see [`message`]). Returns the number of Raft messages.
pub(super) fn frame(encoded: &[u8]) -> Result<usize, WireError> {
    let (mut messages, mut items, mut columns) = (0, 0, 0);
    let mut fields = Fields::new(encoded);
    while let Some((number, value)) = fields.next()? {
        match (number, value) {
            (FRAME_MESSAGES, Value::Bytes(_)) => {
                items += 1;
                messages += 1;
            }
            (FRAME_BEATS, Value::Bytes(beats)) => {
                items += 1 + self::beats(beats, &mut columns)?;
            }
            // A report consists of lists of integers too.
            (FRAME_OUTAGES, Value::Bytes(lists)) => _ = beats(lists, &mut columns)?,
            (FRAME_PROPOSALS | FRAME_REPLIES | FRAME_ADMITTED | FRAME_PIECES, _)
            | (FRAME_STATES_WANTED | FRAME_REPLICA_CHECKS, _) => items += 1,
            (FRAME_UNOBSERVED_GROUPS | FRAME_DECLINED_TRANSFERS, groups) => items += groups.numbers(),
            _ => {}
        }
        if items > ITEMS_MAX {
            return Err(WireError::TooMany { what: "messages", max: ITEMS_MAX });
        }
    }
    Ok(messages)
}

/// Returns the number of coalesced heartbeats, and adds the number of integers in their per-field lists to
/// `columns`.
fn beats(encoded: &[u8], columns: &mut usize) -> Result<usize, WireError> {
    let mut fields = Fields::new(encoded);
    let mut beats = 0;
    while let Some((number, value)) = fields.next()? {
        let numbers = value.numbers();
        *columns += numbers;
        if *columns > COLUMNS_MAX {
            return Err(WireError::TooMany { what: "numbers in columns", max: COLUMNS_MAX });
        }
        if number == BEATS_GROUPS {
            beats += numbers;
        }
    }
    Ok(beats)
}

/// Checks the element counts of a reassembled `RaftMessage` against their limits.
pub(super) fn whole_message(encoded: &[u8]) -> Result<(), WireError> {
    message(encoded, &mut 0)
}

/// Checks the element counts of an encoded `RaftMessage` against their limits, and adds its number of log
/// entries to `entries`.
pub(super) fn message(encoded: &[u8], entries: &mut usize) -> Result<(), WireError> {
    let mut fields = Fields::new(encoded);
    while let Some((number, value)) = fields.next()? {
        let Value::Bytes(append) = value else { continue };
        if number != u64::from(MESSAGE_APPEND) {
            continue;
        }
        let mut fields = Fields::new(append);
        while let Some((number, _)) = fields.next()? {
            if number == u64::from(APPEND_ENTRIES) {
                *entries += 1;
                if *entries > ENTRIES_MAX {
                    return Err(WireError::TooMany { what: "entries", max: ENTRIES_MAX });
                }
            }
        }
    }
    Ok(())
}
