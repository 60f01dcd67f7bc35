//! The encoding of values in the engine. `mvcc/keys.rs` encodes the keys.
//!
//! | table | key | value |
//! |---|---|---|
//! | `current` | slot, key | [`Current`]: the live version; deleted keys are absent |
//! | `history` | slot, main, sub | [`Version`]: one change of one key, deletions included |
//! | `index`   | slot, escaped key, main, sub | empty: a deletion, or a version that [`is_milestone`] |
//!
//! A put writes two records, and every sixteenth overwrite of a key a third. Each version points to the one that it
//! superseded. A read at the current revision never touches `index`. A read at an earlier revision starts from the
//! first milestone after it, or else from the current version, and follows at most sixteen pointers back. Compaction
//! scans `history` by revision, so its cost depends on the writes since the last compaction, not on the keyspace's
//! size.

use bytes::Bytes;

use crate::db::{put_varint, take_varint};
use crate::error::StoreError;

/// The position of one change: the keyspace's revision, and the index within its transaction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Revision {
    pub(crate) main: i64,
    pub(crate) sub: u32,
}

/// The maximum length of a client's key. Escaping a key for the table `index` at most doubles its length, so
/// the result still fits the 64 KiB limit on database keys in older releases.
pub(crate) const KEY_BYTES_MAX: usize = 32 * 1024 - 64;

/// The bytes that are added to a keyspace's size for the database key of each version. The real length varies
/// between stores with the key prefix; a constant keeps the size equal on all of them.
pub(crate) const HISTORY_KEY_BYTES: usize = 16;

/// The bytes with which a version counts towards its keyspace's size.
pub(crate) fn size(record: &[u8]) -> u64 {
    (record.len() + HISTORY_KEY_BYTES) as u64
}

/// Whether the `version`-th version of a key gets a record in `index`, from which historical reads can start.
/// A shorter interval speeds up those reads, but more overwrites pay for the extra record. Deletions always
/// get one.
pub(crate) fn is_milestone(version: i64) -> bool {
    version % 16 == 0
}

fn take_i64(input: &mut &[u8]) -> Option<i64> {
    take_varint(input).map(u64::cast_signed)
}

/// A key's record in `current`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Current {
    pub(crate) revision: Revision,
    pub(crate) create: i64,
    pub(crate) version: i64,
    pub(crate) lease: i64,
    /// The length of the value, which lets a list compute its size before reading values. Earlier releases do not write
    /// it, and ignore bytes after the lease.
    pub(crate) value_len: Option<u32>,
}

impl Current {
    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        put_varint(out, self.revision.main.cast_unsigned());
        put_varint(out, u64::from(self.revision.sub));
        // Store the difference from the create revision, which has a shorter encoding than the revision
        // itself.
        put_varint(out, self.revision.main.wrapping_sub(self.create).cast_unsigned());
        put_varint(out, self.version.cast_unsigned());
        put_varint(out, self.lease.cast_unsigned());
        if let Some(len) = self.value_len {
            put_varint(out, u64::from(len));
        }
    }

    pub(crate) fn decode(mut input: &[u8]) -> Result<Self, StoreError> {
        let mut fields = || {
            let main = take_i64(&mut input)?;
            let sub = u32::try_from(take_varint(&mut input)?).ok()?;
            let create = main.wrapping_sub(take_i64(&mut input)?);
            let version = take_i64(&mut input)?;
            let lease = take_i64(&mut input)?;
            let value_len =
                if input.is_empty() { None } else { Some(u32::try_from(take_varint(&mut input)?).ok()?) };
            Some(Self { revision: Revision { main, sub }, create, version, lease, value_len })
        };
        fields().ok_or_else(|| StoreError::damaged("current: a record is truncated"))
    }
}

const FLAG_DELETION: u8 = 1;
const FLAG_SUPERSEDES: u8 = 2;
/// Marks a version that records who wrote it.
const FLAG_AUTHOR: u8 = 4;

/// One change of one key, as stored in `history`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Version<'a> {
    /// The key was deleted; `create`, `version`, `lease` and `value` are empty.
    pub(crate) deletion: bool,
    pub(crate) create: i64,
    pub(crate) version: i64,
    pub(crate) lease: i64,
    /// The version that this one superseded; `None` if the key did not exist.
    pub(crate) superseded: Option<Revision>,
    /// The encoded identity and time of the write (`author.rs`). Empty if none was recorded, in which case it
    /// takes no space.
    pub(crate) author: &'a [u8],
    pub(crate) key: &'a [u8],
    pub(crate) value: &'a [u8],
}

impl<'a> Version<'a> {
    /// The record for `current` if this is the key's newest version; `None` for a deletion.
    pub(crate) fn current(&self, revision: Revision) -> Option<Current> {
        let Self { create, version, lease, .. } = *self;
        let value_len = u32::try_from(self.value.len()).ok();
        (!self.deletion).then_some(Current { revision, create, version, lease, value_len })
    }

    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        let mut flags = 0;
        if self.deletion {
            flags |= FLAG_DELETION;
        }
        if self.superseded.is_some() {
            flags |= FLAG_SUPERSEDES;
        }
        if !self.author.is_empty() {
            flags |= FLAG_AUTHOR;
        }
        out.push(flags);
        put_varint(out, self.create.cast_unsigned());
        put_varint(out, self.version.cast_unsigned());
        put_varint(out, self.lease.cast_unsigned());
        if let Some(r) = self.superseded {
            put_varint(out, r.main.cast_unsigned());
            put_varint(out, u64::from(r.sub));
        }
        if !self.author.is_empty() {
            put_varint(out, self.author.len() as u64);
            out.extend_from_slice(self.author);
        }
        put_varint(out, self.key.len() as u64);
        out.extend_from_slice(self.key);
        out.extend_from_slice(self.value);
    }

    pub(crate) fn decode(record: &'a [u8]) -> Result<Self, StoreError> {
        let mut input = record;
        let mut fields = || {
            let (&flags, rest) = input.split_first()?;
            input = rest;
            let create = take_i64(&mut input)?;
            let version = take_i64(&mut input)?;
            let lease = take_i64(&mut input)?;
            let superseded = if flags & FLAG_SUPERSEDES != 0 {
                let main = take_i64(&mut input)?;
                Some(Revision { main, sub: u32::try_from(take_varint(&mut input)?).ok()? })
            } else {
                None
            };
            let mut author = &[][..];
            if flags & FLAG_AUTHOR != 0 {
                let len = usize::try_from(take_varint(&mut input)?).ok().filter(|len| *len > 0)?;
                (author, input) = input.split_at_checked(len)?;
            }
            let key_len = usize::try_from(take_varint(&mut input)?).ok()?;
            let (key, value) = input.split_at_checked(key_len)?;
            (flags & !(FLAG_DELETION | FLAG_SUPERSEDES | FLAG_AUTHOR) == 0).then_some(Self {
                deletion: flags & FLAG_DELETION != 0,
                create,
                version,
                lease,
                superseded,
                author,
                key,
                value,
            })
        };
        fields().ok_or_else(|| StoreError::damaged("history: a record is truncated"))
    }
}

/// Converts a record of the table `history` to a `KeyValue`. Copies the bytes, because the record may be a
/// slice that keeps a whole database page in memory.
pub(crate) fn key_value(
    revision: Revision,
    record: &[u8],
    with_value: bool,
) -> Result<pontoon_proto::mvccpb::KeyValue, StoreError> {
    let v = Version::decode(record)?;
    let tail = record.len() - v.key.len() - v.value.len();
    let end = if with_value { record.len() } else { tail + v.key.len() };
    let bytes = Bytes::copy_from_slice(&record[tail..end]);
    let key = bytes.slice(..v.key.len());
    let value = bytes.slice(v.key.len()..);
    Ok(pontoon_proto::mvccpb::KeyValue {
        key,
        create_revision: v.create,
        mod_revision: revision.main,
        version: v.version,
        value,
        lease: v.lease,
    })
}

/// The keys that a request refers to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum KeyRange<'a> {
    /// One key.
    One(&'a [u8]),
    /// From the first key up to and excluding the second.
    Between(&'a [u8], &'a [u8]),
    /// From this key to the end.
    From(&'a [u8]),
}

impl<'a> KeyRange<'a> {
    /// Interprets `key` and `range_end` as etcd does.
    pub(crate) fn new(key: &'a [u8], range_end: &'a [u8]) -> Self {
        match range_end {
            [] => Self::One(key),
            [0] => Self::From(key),
            end => Self::Between(key, end),
        }
    }

    pub(crate) fn start(&self) -> &'a [u8] {
        match self {
            Self::One(k) | Self::Between(k, _) | Self::From(k) => k,
        }
    }

    pub(crate) fn contains(&self, key: &[u8]) -> bool {
        match self {
            Self::One(k) => *k == key,
            Self::Between(from, end) => *from <= key && key < *end,
            Self::From(from) => *from <= key,
        }
    }

    /// Whether the range can contain no key.
    pub(crate) fn is_empty(&self) -> bool {
        matches!(self, Self::Between(from, end) if from >= end)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn small_key() -> impl Strategy<Value = Vec<u8>> {
        prop::collection::vec(prop_oneof![Just(0u8), Just(1), Just(2), Just(254), Just(255)], 1..6)
    }

    proptest! {
        #[test]
        fn varints_round_trip(n: u64) {
            let mut out = Vec::new();
            put_varint(&mut out, n);
            let mut input = &out[..];
            prop_assert_eq!(take_varint(&mut input), Some(n));
            prop_assert!(input.is_empty());
        }

        #[test]
        fn records_round_trip(key in small_key(), value: Vec<u8>, main in 1i64.., sub: u32, lease: i64, again: bool) {
            let revision = Revision { main, sub };
            let value_len = again.then_some(value.len() as u32);
            let current = Current { revision, create: main / 2, version: 3, lease, value_len };
            let mut out = Vec::new();
            current.encode(&mut out);
            prop_assert_eq!(Current::decode(&out).unwrap(), current);
            out.clear();
            let superseded = again.then_some(Revision { main, sub });
            let author = &key[1..];
            let v = Version { deletion: false, create: 5, version: 6, lease, superseded, author, key: &key, value: &value };
            v.encode(&mut out);
            let kv = key_value(Revision { main, sub }, &out, true).unwrap();
            prop_assert_eq!((&kv.key[..], &kv.value[..], kv.lease), (&key[..], &value[..], lease));
            prop_assert_eq!(Version::decode(&out).unwrap().superseded, superseded);
            prop_assert_eq!(Version::decode(&out).unwrap().author, author);
            for cut in 0..out.len() - value.len() {
                prop_assert!(Version::decode(&out[..cut]).is_err());
            }
        }

        #[test]
        fn damaged_records_do_not_panic(bytes: Vec<u8>) {
            let _ = Version::decode(&bytes);
            let _ = Current::decode(&bytes);
        }
    }
}
