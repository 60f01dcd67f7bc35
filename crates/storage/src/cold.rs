//! The cold tier: a small, durable, ordered map for data that is still needed when its journal (write-ahead
//! log) segment is recycled. There are two implementations: sled, and a plain log of batches on a [`Disk`]
//! for simulating power failures.

use std::collections::BTreeMap;
use std::fmt;
use std::io;

use pontoon_raft_core::types::{GroupId, HardState, LogIndex, ReplicaId, SnapshotMeta, Term};

use crate::codec::{self, DecodeError, Decoder};
use crate::index::GroupIndex;

mod closed;
pub(crate) mod contents;
pub(crate) mod fingerprint;
pub(crate) mod outline;
pub(crate) mod plain;
pub(crate) mod sled;
pub(crate) mod tier;

/// Maximum value size; larger entries are split into chunks. sled keeps up to 16 values in a leaf, and moves
/// a leaf larger than a quarter of its segment size to a blob file that it never syncs. 16 x 32 KiB is far
/// below that.
pub(crate) const VALUE_BYTES_MAX: usize = 32 << 10;

const TAG_META: u8 = b'm';
const TAG_ENTRY: u8 = b'e';
const TAG_TOMBSTONE: u8 = b't';
const TAG_NOTE: u8 = b'n';
const TAG_CHECKPOINT: u8 = b'c';
const TAG_JOURNAL: u8 = b'j';
const TAG_CONTENTS: u8 = b's';

/// An atomic write batch for the cold tier, the key-value store behind the journal.
#[derive(Debug, Default)]
pub(crate) struct Changes {
    /// The new value of each key; `None` removes the key.
    map: BTreeMap<Vec<u8>, Option<Vec<u8>>>,
    /// Total size of the keys and values in this batch.
    pub(crate) bytes: usize,
}

impl Changes {
    pub(crate) fn is_empty(&self) -> bool {
        self.map.is_empty()
    }
    /// Returns the number of keys that this batch sets or removes.
    pub(crate) fn len(&self) -> usize {
        self.map.len()
    }
    /// Returns whether this batch sets or removes `key`.
    pub(crate) fn contains(&self, key: &[u8]) -> bool {
        self.map.contains_key(key)
    }
    /// Sets `key`. The last put wins.
    pub(crate) fn put(&mut self, key: Vec<u8>, value: Vec<u8>) {
        self.bytes += key.len() + value.len();
        self.map.insert(key, Some(value));
    }
    /// Removes `key`. If this batch also puts `key`, before or after this call, the put wins, because a
    /// removal always refers to a value from an earlier batch.
    pub(crate) fn remove(&mut self, key: Vec<u8>) {
        self.bytes += key.len();
        self.map.entry(key).or_insert(None);
    }
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&[u8], Option<&[u8]>)> {
        self.map.iter().map(|(key, value)| (key.as_slice(), value.as_deref()))
    }
    pub(crate) fn into_map(self) -> BTreeMap<Vec<u8>, Option<Vec<u8>>> {
        self.map
    }
}

/// A callback that a scan of the database calls with each key and value.
pub(crate) type Visit<'a> = &'a mut dyn FnMut(&[u8], &[u8]) -> Result<(), DecodeError>;

/// An ordered map on disk that holds the data checkpointed from the journal (the cold tier).
pub(crate) trait Cold: Send + Sync + fmt::Debug {
    /// Applies `changes` atomically: after a crash, either all or none are present.
    fn apply(&self, changes: Changes) -> io::Result<()>;
    /// Makes all applied changes durable, even against a power failure.
    fn sync(&self) -> io::Result<()>;
    fn get(&self, key: &[u8]) -> io::Result<Option<Vec<u8>>>;
    /// Returns the first `max` keys in `from..to`.
    fn keys(&self, from: &[u8], to: &[u8], max: usize) -> io::Result<Vec<Vec<u8>>>;
    /// Visits all keys in order.
    fn scan(&self, visit: Visit<'_>) -> io::Result<()>;
    /// Returns the database's size on disk, in bytes.
    fn disk_bytes(&self) -> io::Result<u64>;
}

// ---- keys ----

fn group_key(tag: u8, group: GroupId) -> Vec<u8> {
    let mut key = Vec::with_capacity(21);
    key.push(tag);
    key.extend_from_slice(&group.0.to_be_bytes());
    key
}
pub(crate) fn meta_key(group: GroupId) -> Vec<u8> {
    group_key(TAG_META, group)
}
pub(crate) fn tombstone_key(group: GroupId) -> Vec<u8> {
    group_key(TAG_TOMBSTONE, group)
}
/// Returns the key of one chunk of an entry; large entries are stored in several chunks, numbered by `piece`.
/// Chunk 0 has no suffix and later chunks append their number, so the chunks of an entry are adjacent and
/// sorted.
pub(crate) fn entry_key(group: GroupId, index: LogIndex, piece: u32) -> Vec<u8> {
    let mut key = group_key(TAG_ENTRY, group);
    key.extend_from_slice(&index.0.to_be_bytes());
    if piece > 0 {
        key.extend_from_slice(&piece.to_be_bytes());
    }
    key
}
pub(crate) fn note_key(key: &str) -> Vec<u8> {
    let mut out = vec![TAG_NOTE];
    out.extend_from_slice(key.as_bytes());
    out
}
pub(crate) fn checkpoint_key() -> Vec<u8> {
    vec![TAG_CHECKPOINT]
}
pub(crate) fn journal_key() -> Vec<u8> {
    vec![TAG_JOURNAL]
}

pub(crate) fn contents_key() -> Vec<u8> {
    vec![TAG_CONTENTS]
}

/// A decoded key of the checkpoint database (the cold tier), which says what its value holds.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Key {
    Meta(GroupId),
    Tombstone(GroupId),
    Entry(GroupId, LogIndex, u32),
    Note(String),
    Checkpoint,
    Journal,
    Contents,
}

pub(crate) fn parse_key(key: &[u8]) -> Result<Key, DecodeError> {
    const UNKNOWN: DecodeError = DecodeError("a key is of an unknown kind");
    let number = |at: usize| {
        let bytes = key.get(at..at + 8).ok_or(UNKNOWN)?;
        Ok(u64::from_be_bytes(bytes.try_into().expect("eight bytes")))
    };
    match (key.first().copied(), key.len()) {
        (Some(TAG_META), 9) => Ok(Key::Meta(GroupId(number(1)?))),
        (Some(TAG_TOMBSTONE), 9) => Ok(Key::Tombstone(GroupId(number(1)?))),
        (Some(TAG_ENTRY), 17 | 21) => {
            let piece = key.get(17..21).map_or(0, |b| u32::from_be_bytes(b.try_into().expect("four bytes")));
            match number(9)? {
                index if index <= codec::INDEX_MAX => {
                    Ok(Key::Entry(GroupId(number(1)?), LogIndex(index), piece))
                }
                _ => Err(DecodeError("an index is too large")),
            }
        }
        (Some(TAG_NOTE), _) => match std::str::from_utf8(&key[1..]) {
            Ok(text) => Ok(Key::Note(text.to_owned())),
            Err(_) => Err(DecodeError("a note's key is not UTF-8")),
        },
        (Some(TAG_CHECKPOINT), 1) => Ok(Key::Checkpoint),
        (Some(TAG_JOURNAL), 1) => Ok(Key::Journal),
        (Some(TAG_CONTENTS), 1) => Ok(Key::Contents),
        _ => Err(UNKNOWN),
    }
}

// ---- values ----

/// A group's metadata (replica, hard state and log bounds) as of one write batch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Meta {
    /// The number of the last write batch that this metadata reflects.
    pub(crate) as_of: u64,
    pub(crate) replica: ReplicaId,
    pub(crate) hard_state: HardState,
    pub(crate) commit: LogIndex,
    pub(crate) snapshot: SnapshotMeta,
    pub(crate) last_index: LogIndex,
    pub(crate) last_term: Term,
}

impl Meta {
    pub(crate) fn of(group: &GroupIndex, as_of: u64) -> Self {
        Self {
            as_of,
            replica: group.replica,
            hard_state: group.hard_state,
            commit: group.commit,
            snapshot: group.snapshot(),
            last_index: group.last_index(),
            last_term: group.last_term(),
        }
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(192);
        codec::put_u64(&mut out, self.as_of);
        codec::put_replica(&mut out, self.replica);
        codec::put_hard_state(&mut out, self.hard_state);
        codec::put_u64(&mut out, self.commit.0);
        codec::put_u64(&mut out, self.last_index.0);
        codec::put_u64(&mut out, self.last_term.0);
        codec::put_snapshot(&mut out, &self.snapshot);
        codec::with_checksum(&out)
    }

    pub(crate) fn decode(value: &[u8]) -> Result<Self, DecodeError> {
        let mut d = Decoder::new(codec::strip_checksum(value)?);
        Ok(Self {
            as_of: d.u64()?,
            replica: d.replica()?,
            hard_state: d.hard_state()?,
            commit: d.index()?,
            last_index: d.index()?,
            last_term: Term(d.u64()?),
            snapshot: d.snapshot()?,
        })
    }
}

/// The stored record of a group whose local replica was destroyed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Tombstone {
    pub(crate) as_of: u64,
    pub(crate) replica: ReplicaId,
}

impl Tombstone {
    pub(crate) fn encode(self) -> Vec<u8> {
        let mut out = Vec::with_capacity(24);
        codec::put_u64(&mut out, self.as_of);
        codec::put_replica(&mut out, self.replica);
        codec::with_checksum(&out)
    }
    pub(crate) fn decode(value: &[u8]) -> Result<Self, DecodeError> {
        let mut d = Decoder::new(codec::strip_checksum(value)?);
        Ok(Self { as_of: d.u64()?, replica: d.replica()? })
    }
}

pub(crate) fn encode_number(n: u64) -> Vec<u8> {
    codec::with_checksum(&n.to_le_bytes())
}
pub(crate) fn decode_number(value: &[u8]) -> Result<u64, DecodeError> {
    Decoder::new(codec::strip_checksum(value)?).u64()
}

/// Adds an encoded entry to `changes`, split into chunks if it is large. The first chunk starts with the
/// total length.
pub(crate) fn put_entry(changes: &mut Changes, group: GroupId, index: LogIndex, bytes: &[u8]) {
    let first = bytes.len().min(VALUE_BYTES_MAX);
    let mut value = Vec::with_capacity(4 + first);
    codec::put_u32(&mut value, bytes.len() as u32);
    value.extend_from_slice(&bytes[..first]);
    changes.put(entry_key(group, index, 0), value);
    for (piece, part) in bytes[first..].chunks(VALUE_BYTES_MAX).enumerate() {
        changes.put(entry_key(group, index, piece as u32 + 1), part.to_vec());
    }
}

/// Returns the number of chunks (database values) in which a log entry of this encoded length is stored.
pub(crate) fn pieces(encoded_len: usize) -> u32 {
    encoded_len.div_ceil(VALUE_BYTES_MAX).max(1) as u32
}

/// Reads and reassembles an encoded entry. Returns `None` if it is absent, and an error if it is incomplete.
pub(crate) fn get_entry(cold: &dyn Cold, group: GroupId, index: LogIndex) -> io::Result<Option<Vec<u8>>> {
    let Some(first) = cold.get(&entry_key(group, index, 0))? else {
        return Ok(None);
    };
    let bad = || io::Error::new(io::ErrorKind::InvalidData, "an entry in the cold tier is incomplete");
    let mut d = Decoder::new(&first);
    let len = d.u32().map_err(|_| bad())? as usize;
    let mut bytes = first[4..].to_vec();
    for piece in 1..pieces(len) {
        let Some(part) = cold.get(&entry_key(group, index, piece))? else {
            return Err(bad());
        };
        bytes.extend_from_slice(&part);
    }
    if bytes.len() == len { Ok(Some(bytes)) } else { Err(bad()) }
}
