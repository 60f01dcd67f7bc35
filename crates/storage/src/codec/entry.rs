//! Binary encoding of a log entry, and its position within a batch.

use bytes::{Buf, Bytes};
use pontoon_raft_core::types::{ENTRY_OVERHEAD_BYTES, Entry, EntryId, GroupId, LogIndex, Payload, Term};

use super::primitive::{DecodeError, Decoder, put_configuration, put_u64};

/// Size of an entry's header: crc u32, data length u32, term u64, id u128, kind u8.
pub(crate) const ENTRY_HEAD: usize = 33;
/// Exclusive limit on an entry's encoded size. The index stores the length in 30 bits.
pub(crate) const ENTRY_BYTES_MAX: usize = 1 << 30;
/// The error for an entry that [`make_placeholder`] has encoded.
pub(crate) const PLACEHOLDER: DecodeError = DecodeError("the entry was lost with a damaged file");

/// The kind of an entry's payload (no-op, command, configuration or election timer), which is stored in two
/// bits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Noop = 0,
    Command = 1,
    Configuration = 2,
    ElectionTimer = 3,
}

impl Kind {
    pub(crate) fn from_bits(bits: u8) -> Option<Self> {
        Some(match bits {
            0 => Self::Noop,
            1 => Self::Command,
            2 => Self::Configuration,
            3 => Self::ElectionTimer,
            _ => return None,
        })
    }
}

/// Length and kind of an encoded entry, in 32 bits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LenAndKind(u32);

impl LenAndKind {
    /// Placeholder for a log entry that recovery has not yet found in the journal or in sled.
    pub(crate) const MISSING: Self = Self((ENTRY_HEAD as u32) << 2);

    pub(crate) fn new(encoded_len: usize, kind: Kind) -> Self {
        debug_assert!(encoded_len < ENTRY_BYTES_MAX);
        Self((encoded_len as u32) << 2 | kind as u32)
    }

    pub(crate) fn encoded_len(self) -> usize {
        (self.0 >> 2) as usize
    }

    pub(crate) fn kind(self) -> Kind {
        Kind::from_bits((self.0 & 3) as u8).expect("two bits")
    }

    pub(crate) fn is_configuration(self) -> bool {
        self.0 & 3 == Kind::Configuration as u32
    }

    /// Returns the [`Entry::size_bytes`] of the entry without decoding it.
    pub(crate) fn size_bytes(self) -> u64 {
        let data = (self.encoded_len() - ENTRY_HEAD) as u64;
        ENTRY_OVERHEAD_BYTES
            + match self.0 & 3 {
                1 => data,
                // An encoded configuration starts with one flag byte and four two-byte counts. `size_bytes`
                // excludes those nine bytes and counts only the members, at 16 bytes each.
                2 => data - 9,
                _ => 0,
            }
    }
}

/// The term, offset, length and kind of an encoded entry within the buffer that contains it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Slot {
    pub(crate) term: Term,
    pub(crate) offset: u32,
    pub(crate) shape: LenAndKind,
}

/// Computes an entry's checksum. It also covers the group and the log index, so that a read from a stale
/// location can never return a different entry.
fn entry_crc(group: GroupId, index: LogIndex, after_crc: &[u8]) -> u32 {
    let mut place = [0; CRC_PREFIX_BYTES];
    put_crc_prefix(&mut place, group, index);
    crc32c::crc32c_append(crc32c::crc32c(&place), after_crc)
}

/// Size of the group id and log index that prefix the checksum's input.
const CRC_PREFIX_BYTES: usize = 16;

fn put_crc_prefix(out: &mut [u8; CRC_PREFIX_BYTES], group: GroupId, index: LogIndex) {
    out[..8].copy_from_slice(&group.0.to_le_bytes());
    out[8..].copy_from_slice(&index.0.to_le_bytes());
}

/// Appends an entry to `out`.
pub(crate) fn encode_entry(out: &mut Vec<u8>, group: GroupId, entry: &Entry) -> LenAndKind {
    let mut small = Vec::new();
    let (kind, data): (_, &[u8]) = match &entry.payload {
        Payload::Noop => (Kind::Noop, &[]),
        Payload::Command(data) => (Kind::Command, data),
        Payload::Configuration(c) => {
            put_configuration(&mut small, c);
            (Kind::Configuration, &small)
        }
        Payload::ElectionTimer { millis } => {
            put_u64(&mut small, *millis);
            (Kind::ElectionTimer, &small)
        }
    };
    // Hot path: build the entry header on the stack. It is preceded by the group and the index, which are
    // included in the checksum but not stored.
    let mut head = [0; CRC_PREFIX_BYTES + ENTRY_HEAD - 4];
    let (place, fields) = head.split_first_chunk_mut::<CRC_PREFIX_BYTES>().expect("it is longer");
    put_crc_prefix(place, group, entry.index);
    fields[..4].copy_from_slice(&(data.len() as u32).to_le_bytes());
    fields[4..12].copy_from_slice(&entry.term.0.to_le_bytes());
    fields[12..28].copy_from_slice(&entry.id.0.to_le_bytes());
    fields[28] = kind as u8;
    let crc = crc32c::crc32c_append(crc32c::crc32c(&head), data);
    out.extend_from_slice(&crc.to_le_bytes());
    out.extend_from_slice(&head[CRC_PREFIX_BYTES..]);
    out.extend_from_slice(data);
    LenAndKind::new(ENTRY_HEAD + data.len(), kind)
}

/// Returns the XOR of an encoded entry's stored and computed checksums, which is 0 if it is intact.
fn entry_syndrome(bytes: &[u8], group: GroupId, index: LogIndex) -> Result<u32, DecodeError> {
    Ok(Decoder::new(bytes).u32()? ^ entry_crc(group, index, &bytes[4..]))
}

/// Verifies an encoded entry against its checksum, `group` and `index`, and returns the checksum.
pub(crate) fn checked_entry(bytes: &[u8], group: GroupId, index: LogIndex) -> Result<u32, DecodeError> {
    match entry_syndrome(bytes, group, index)? {
        0 => Decoder::new(bytes).u32(),
        u32::MAX => Err(PLACEHOLDER),
        _ => Err(DecodeError("the entry's checksum does not match")),
    }
}

/// Turns the remains of a damaged entry into a placeholder: an entry with the right length, term and kind, and
/// an inverted checksum.
pub(crate) fn make_placeholder(
    bytes: &mut Vec<u8>,
    group: GroupId,
    index: LogIndex,
    term: Term,
    shape: LenAndKind,
) {
    bytes.resize(shape.encoded_len(), 0);
    bytes[4..8].copy_from_slice(&((shape.encoded_len() - ENTRY_HEAD) as u32).to_le_bytes());
    bytes[8..16].copy_from_slice(&term.0.to_le_bytes());
    bytes[ENTRY_HEAD - 1] = shape.kind() as u8;
    let crc = !entry_crc(group, index, &bytes[4..]);
    bytes[..4].copy_from_slice(&crc.to_le_bytes());
}

/// Verifies and decodes `bytes`, which must hold exactly the entry of `group` at `index`.
pub(crate) fn decode_entry(bytes: Bytes, group: GroupId, index: LogIndex) -> Result<Entry, DecodeError> {
    checked_entry(&bytes, group, index)?;
    parse_entry(bytes, index)
}

/// Like `decode_entry`, but skips the checksum. For bytes that never left this process's memory.
pub(crate) fn parse_entry(mut bytes: Bytes, index: LogIndex) -> Result<Entry, DecodeError> {
    let mut d = Decoder::new(&bytes);
    d.take(4)?;
    let data_len = d.u32()? as usize;
    let term = Term(d.u64()?);
    let id = EntryId(u128::from_le_bytes(d.array()?));
    let kind = Kind::from_bits(d.u8()?).ok_or(DecodeError("the entry is of an unknown kind"))?;
    if data_len != d.left() {
        return Err(DecodeError("the entry's length does not match its stored size"));
    }
    let payload = match kind {
        Kind::Noop => Payload::Noop,
        Kind::Command => {
            bytes.advance(ENTRY_HEAD);
            return Ok(Entry { index, term, id, payload: Payload::Command(bytes) });
        }
        Kind::Configuration => Payload::Configuration(d.configuration()?),
        Kind::ElectionTimer => Payload::ElectionTimer { millis: d.u64()? },
    };
    if !d.is_empty() {
        return Err(DecodeError("the entry has bytes left over"));
    }
    Ok(Entry { index, term, id, payload })
}

/// Reads the term, length and kind of an encoded entry without decoding its payload.
pub(crate) fn entry_slot(bytes: &[u8]) -> Result<Slot, DecodeError> {
    if bytes.len() < ENTRY_HEAD || bytes.len() >= ENTRY_BYTES_MAX {
        return Err(DecodeError("the entry is too short or too long"));
    }
    let term = Term(u64::from_le_bytes(bytes[8..16].try_into().expect("eight bytes")));
    let kind = Kind::from_bits(bytes[32]).ok_or(DecodeError("the entry is of an unknown kind"))?;
    if kind == Kind::Configuration && bytes.len() < ENTRY_HEAD + 9 {
        return Err(DecodeError("a configuration entry is too short"));
    }
    Ok(Slot { term, offset: 0, shape: LenAndKind::new(bytes.len(), kind) })
}
