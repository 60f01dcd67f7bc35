//! The records of the table `meta`: a slot's metadata, its compaction cursor, and each group's pointer to its live
//! slot.
//!
//! A slot is the key prefix of one generation of a group's state. Each record has one writer. The apply worker writes
//! the slot's metadata in the same batch as its data, and the background thread writes the cursor in the same batch as
//! its removals.

use pontoon_raft_core::types::{GroupId, LogIndex, Term};

use crate::db::{Snapshot, Table};
use crate::error::StoreError;
use crate::mvcc::keys;
use crate::mvcc::records::Revision;

/// First byte of the keys of [`SlotMeta`] records.
pub(crate) const META_PREFIX: u8 = b's';
const CURSOR_PREFIX: u8 = b'c';
/// First byte of the keys of the groups' pointers.
pub(crate) const GROUP_PREFIX: u8 = b'g';
const ASIDE_PREFIX: u8 = b'k';
const FORMAT: u8 = 1;

/// The key of a big-endian number that is above all cleared slots. It keeps a restart from using their numbers again, which
/// would hide their garbage from an erasure. Earlier releases ignore it.
pub(crate) const NEXT_SLOT_KEY: &[u8] = b"n";

/// The lifecycle state of a slot, the key prefix under which one copy of a group's state is stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SlotState {
    /// The slot holds the group's current state.
    Live,
    /// A received snapshot is being written to the slot. It is garbage after a restart, unless it is a damaged
    /// state that was set aside.
    Staging,
    /// The slot durably holds a complete snapshot, which waits to be activated.
    Staged,
    /// The slot's copy of the group's state is obsolete: it is no longer read, and its records are being
    /// deleted.
    Dead,
}

/// The metadata of one copy of a group's state (a slot).
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SlotMeta {
    pub(crate) state: SlotState,
    pub(crate) group: GroupId,
    /// The last log entry that the state includes.
    pub(crate) applied: LogIndex,
    /// The term of the last log entry that the state includes.
    pub(crate) term: Term,
    /// The keyspace's revision; 1 when it is new.
    pub(crate) revision: i64,
    /// The logically compacted revision, or -1 if there was no compaction.
    pub(crate) compact_revision: i64,
    /// The bytes of all versions ever written to this state. Subtracting [`Cursor::freed_bytes`] gives its
    /// current size.
    pub(crate) written_bytes: u64,
}

const META_LEN: usize = 1 + 1 + 6 * 8;

impl SlotMeta {
    pub(crate) fn new(group: GroupId, state: SlotState) -> Self {
        Self {
            state,
            group,
            applied: LogIndex::ZERO,
            term: Term::ZERO,
            revision: 1,
            compact_revision: -1,
            written_bytes: 0,
        }
    }

    pub(crate) fn encode(&self) -> [u8; META_LEN] {
        let mut out = [0; META_LEN];
        out[0] = FORMAT;
        out[1] = match self.state {
            SlotState::Live => 1,
            SlotState::Staging => 2,
            SlotState::Staged => 3,
            SlotState::Dead => 4,
        };
        let fields = [
            self.group.0,
            self.applied.0,
            self.term.0,
            self.revision.cast_unsigned(),
            self.compact_revision.cast_unsigned(),
            self.written_bytes,
        ];
        for (place, field) in out[2..].as_chunks_mut().0.iter_mut().zip(fields) {
            *place = field.to_le_bytes();
        }
        out
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, StoreError> {
        let damaged = || StoreError::damaged("meta: a slot's record has a wrong length, version or state");
        if bytes.len() != META_LEN || bytes[0] != FORMAT {
            return Err(damaged());
        }
        let state = match bytes[1] {
            1 => SlotState::Live,
            2 => SlotState::Staging,
            3 => SlotState::Staged,
            4 => SlotState::Dead,
            _ => return Err(damaged()),
        };
        let field = |n: usize| {
            let mut le = [0; 8];
            le.copy_from_slice(&bytes[2 + 8 * n..10 + 8 * n]);
            u64::from_le_bytes(le)
        };
        Ok(Self {
            state,
            group: GroupId(field(0)),
            applied: LogIndex(field(1)),
            term: Term(field(2)),
            revision: field(3).cast_signed(),
            compact_revision: field(4).cast_signed(),
            written_bytes: field(5),
        })
    }
}

/// The position up to which the removal of compacted versions has scanned the history.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Cursor {
    pub(crate) revision: Revision,
    /// The bytes of the compacted versions that have been removed so far.
    pub(crate) freed_bytes: u64,
}

const CURSOR_LEN: usize = 1 + 8 + 4 + 8;

impl Cursor {
    pub(crate) fn encode(&self) -> [u8; CURSOR_LEN] {
        let mut out = [0; CURSOR_LEN];
        out[0] = FORMAT;
        out[1..9].copy_from_slice(&self.revision.main.to_le_bytes());
        out[9..13].copy_from_slice(&self.revision.sub.to_le_bytes());
        out[13..].copy_from_slice(&self.freed_bytes.to_le_bytes());
        out
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, StoreError> {
        let fields = || {
            let (&format, rest) = bytes.split_first()?;
            let (main, rest) = rest.split_first_chunk()?;
            let (sub, rest) = rest.split_first_chunk()?;
            let freed: &[u8; 8] = rest.try_into().ok()?;
            (format == FORMAT).then_some(Self {
                revision: Revision { main: i64::from_le_bytes(*main), sub: u32::from_le_bytes(*sub) },
                freed_bytes: u64::from_le_bytes(*freed),
            })
        };
        fields().ok_or_else(|| StoreError::damaged("meta: a compaction cursor has a wrong length or version"))
    }
}

fn key(prefix: u8, slot: u64) -> [u8; 9] {
    let mut key = [prefix; 9];
    key[1..].copy_from_slice(&slot.to_be_bytes());
    key
}

/// Whether `key` has the form of a key of the table `meta`.
pub(crate) fn is_meta_table_key(key: &[u8]) -> bool {
    key == NEXT_SLOT_KEY
        || (key.len() == 9 && [META_PREFIX, CURSOR_PREFIX, GROUP_PREFIX, ASIDE_PREFIX].contains(&key[0]))
}

/// Reads the record at [`NEXT_SLOT_KEY`]; 0 if there is none, or if it is lost.
pub(crate) fn next_slot(snapshot: &Snapshot) -> Result<u64, StoreError> {
    let record = snapshot.unchecked().get(Table::Meta, NEXT_SLOT_KEY)?;
    Ok(record.and_then(|bytes| bytes[..].try_into().ok()).map_or(0, u64::from_be_bytes))
}

pub(crate) fn meta_key(slot: u64) -> [u8; 9] {
    key(META_PREFIX, slot)
}

pub(crate) fn cursor_key(slot: u64) -> [u8; 9] {
    key(CURSOR_PREFIX, slot)
}

/// The key of the empty record that marks a slot as set aside (`engine/damage.rs`).
pub(crate) fn aside_key(slot: u64) -> [u8; 9] {
    key(ASIDE_PREFIX, slot)
}

/// The key of the record in the table `control` that marks a command as partly written (`writer/steps.rs`).
pub(crate) fn unfinished_key(slot: u64) -> Vec<u8> {
    [&keys::slot_prefix(slot)[..], b"p"].concat()
}

/// Whether the state with the key prefix `slot` includes a part of a command.
pub(crate) fn is_unfinished(snapshot: &Snapshot, slot: u64) -> Result<bool, StoreError> {
    Ok(snapshot.get(Table::Control, unfinished_key(slot))?.is_some())
}

/// The key of the record that says which slot (key prefix) holds a group's live state.
pub(crate) fn group_key(group: GroupId) -> [u8; 9] {
    key(GROUP_PREFIX, group.0)
}

/// Decodes the slot number from the record at [`group_key`].
pub(crate) fn decode_group(bytes: &[u8]) -> Result<u64, StoreError> {
    let slot = bytes.try_into().ok().map(u64::from_be_bytes);
    slot.ok_or_else(|| StoreError::damaged("meta: a group's record has a wrong length"))
}

pub(crate) fn slot_of_meta_key(key: &[u8]) -> Result<u64, StoreError> {
    let slot = key.get(1..).and_then(|rest| rest.try_into().ok()).map(u64::from_be_bytes);
    slot.ok_or_else(|| StoreError::damaged("meta: a key of a wrong length"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_round_trip() {
        let mut meta = SlotMeta::new(GroupId(7), SlotState::Staged);
        meta.applied = LogIndex(9);
        meta.written_bytes = u64::MAX;
        assert_eq!(SlotMeta::decode(&meta.encode()).unwrap(), meta);
        assert!(SlotMeta::decode(&meta.encode()[1..]).is_err());
        let cursor = Cursor { revision: Revision { main: 5, sub: 6 }, freed_bytes: 7 };
        assert_eq!(Cursor::decode(&cursor.encode()).unwrap(), cursor);
        assert_eq!(slot_of_meta_key(&meta_key(258)).unwrap(), 258);
    }
}
