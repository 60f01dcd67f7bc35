//! A keyspace in pieces. A piece has the container of `mvcc/frames.rs`: the versions since the one before, and all leases and users if
//! they are not what they were.

use std::vec::IntoIter;

use bytes::Bytes;
use pontoon_node::state_machine::SnapshotReader as _;
use xxhash_rust::xxh3::Xxh3;

use super::{Moment, change_hash};
use crate::db::{Iter, Table};
use crate::error::StoreError;
use crate::mvcc::compaction;
use crate::mvcc::control::{Control, auth_records};
use crate::mvcc::frames::{
    Header, ImageReader, Parser, Put, Source, TAG_CONTROL, TAG_LEASE, TAG_VERSION, bad,
};
use crate::mvcc::keys;
use crate::mvcc::picture::Picture;
use crate::mvcc::records::{Revision, Version};
use crate::mvcc::state::Keyspace;
use crate::mvcc::writer::{lease_of_record, lease_record};

/// How far a keyspace was shipped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyspaceMark {
    /// The moment.
    pub moment: Moment,
    /// The revision then.
    pub revision: i64,
    /// A hash over leases and users then; `None`: nobody knows.
    pub others: Option<u64>,
}

/// A piece of a keyspace, to be read once.
pub struct Shipment {
    /// How far the keyspace is shipped with it.
    pub mark: KeyspaceMark,
    /// The revision that it was compacted to; -1 if it never was.
    pub compact_revision: i64,
    /// It needs no other piece.
    pub is_whole: bool,
    /// It has all leases and users. Otherwise they are those of the mark that it began from.
    pub is_complete: bool,
    /// There is something in it.
    pub is_needed: bool,
    reader: ImageReader<Records>,
}

impl std::fmt::Debug for Shipment {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Shipment")
            .field("mark", &self.mark)
            .field("is_whole", &self.is_whole)
            .finish_non_exhaustive()
    }
}

impl Shipment {
    /// The next bytes; `None` at the end.
    ///
    /// # Errors
    /// The engine fails.
    pub fn read(&mut self) -> std::io::Result<Option<Bytes>> {
        self.reader.read()
    }
}

/// The records of a piece.
struct Records {
    versions: Iter,
    others: IntoIter<Other>,
}

impl Source for Records {
    fn next(&mut self, put: &mut Put<'_>) -> Result<bool, StoreError> {
        if let Some(item) = self.versions.next() {
            let (key, value) = item?;
            put(TAG_VERSION, keys::after_slot(&key), &value);
        } else if let Some((tag, key, value)) = self.others.next() {
            put(tag, &key, &value);
        } else {
            return Ok(false);
        }
        Ok(true)
    }
}

/// A tag, a key and a value.
type Other = (u8, Vec<u8>, Vec<u8>);

/// Leases, users and roles, in order. Which keys belong to a lease follows from the versions.
fn others(picture: &Picture<'_>, control: &Control) -> Result<Vec<Other>, StoreError> {
    let Picture { snapshot, slot, .. } = picture;
    let mut found = Vec::new();
    // Records of leases begin alike, before those of their keys.
    let (any, _) = lease_record(0, 0);
    let prefix = [&keys::slot_prefix(*slot)[..], &any[..1]].concat();
    for item in snapshot.prefix(Table::Lease, prefix) {
        let (key, value) = item?;
        let suffix = keys::after_slot(&key);
        if lease_of_record(suffix, &value).is_some() {
            found.push((TAG_LEASE, suffix.to_vec(), value.to_vec()));
        }
    }
    found.extend(auth_records(&control.auth).into_iter().map(|(key, value)| (TAG_CONTROL, key, value)));
    Ok(found)
}

fn hash(others: &[Other]) -> u64 {
    let mut hash = Xxh3::new();
    for (tag, key, value) in others {
        // With their lengths, so that no two lists look alike.
        hash.update(&[*tag]);
        for part in [key, value] {
            hash.update(&(part.len() as u64).to_le_bytes());
            hash.update(part);
        }
    }
    hash.digest()
}

impl Keyspace {
    /// The moment up to which entries are applied here.
    #[must_use]
    pub fn moment(&self) -> Moment {
        Moment { term: self.term().0, index: self.applied().0 }
    }

    /// What has changed since a mark; all there is without one, or where the past was compacted too far meanwhile.
    ///
    /// # Errors
    /// The engine fails, the state was lost and is not back yet, or a restore into the keyspace is unfinished.
    pub fn shipment(&self, since: Option<&KeyspaceMark>) -> Result<Shipment, StoreError> {
        let (shipment, is_restoring) = self.read_since(since)?;
        // A restore sets the final revision first. A piece cut now would claim versions that are not there yet.
        if is_restoring { Err(StoreError::withheld()) } else { Ok(shipment) }
    }

    /// Returns the [`change_hash`] of the last change, which belongs to `revision`; 0 if there is no such change.
    pub(crate) fn last_change_hash(&self, revision: i64) -> std::io::Result<u64> {
        let before = KeyspaceMark { moment: Moment::default(), revision: revision - 1, others: None };
        let (mut shipment, _) = self.read_since(Some(&before)).map_err(std::io::Error::other)?;
        let (mut parser, mut hash) = (Parser::default(), 0);
        while let Some(bytes) = shipment.read()? {
            parser.feed(&bytes);
            parser.header()?;
            while let Some(frame) = parser.next()? {
                if frame.tag != TAG_VERSION {
                    return Ok(hash);
                }
                let version = Version::decode(frame.value()).map_err(bad)?;
                let is_meant = keys::revision_of(frame.key()).map_err(bad)?.main == revision;
                hash = if is_meant { change_hash(version.key, version.value, version.deletion) } else { 0 };
            }
        }
        Ok(hash)
    }

    /// Returns the changes since a mark, and whether a restore is unfinished in the same snapshot.
    fn read_since(&self, since: Option<&KeyspaceMark>) -> Result<(Shipment, bool), StoreError> {
        let picture = self.picture()?;
        let (meta, slot) = (&picture.meta, picture.slot);
        let control = Control::open(&picture.snapshot, slot)?;
        let cursor = compaction::cursor(&picture.snapshot, slot)?.revision;
        // What compactions have removed had happened before the mark, or a deletion may be missing.
        let since = since.filter(|mark| cursor.main <= mark.revision && mark.revision <= meta.revision);
        let others = others(&picture, &control)?;
        let sum = hash(&others);
        let is_complete = since.is_none_or(|mark| mark.others != Some(sum));
        let header = Header {
            applied: meta.applied,
            term: meta.term,
            revision: meta.revision,
            compact_revision: meta.compact_revision,
            cursor,
        };
        let first = Revision { main: since.map_or(0, |mark| mark.revision + 1), sub: 0 };
        let last = Revision { main: i64::MAX, sub: u32::MAX };
        let (first, last) = (keys::history_key(slot, first), keys::history_key(slot, last));
        let versions = picture.snapshot.range(Table::History, &first[..]..=&last[..]);
        let records = Records { versions, others: if is_complete { others } else { Vec::new() }.into_iter() };
        let shipment = Shipment {
            mark: KeyspaceMark {
                moment: Moment { term: meta.term.0, index: meta.applied.0 },
                revision: meta.revision,
                others: Some(sum),
            },
            compact_revision: meta.compact_revision,
            is_whole: since.is_none(),
            is_complete,
            is_needed: is_complete || since.is_none_or(|mark| mark.revision < meta.revision),
            reader: ImageReader::new(picture.tables, &header, records),
        };
        Ok((shipment, control.restore().is_some()))
    }
}
