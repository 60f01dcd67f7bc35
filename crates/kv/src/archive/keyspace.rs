//! Produces a keyspace's backup files ("pieces"), in the snapshot format of `mvcc/frames.rs`. Each holds the
//! key versions since the previous file, and either all leases and users or the changes to them.

use std::sync::Arc;
use std::vec::IntoIter;

use bytes::Bytes;
use pontoon_node::state_machine::SnapshotReader as _;
use pontoon_raft_core::types::Term;
use xxhash_rust::xxh3::Xxh3;

use super::{Moment, change_hash};
use crate::db::{Iter, Snapshot, Table};
use crate::engine::tables::Tables;
use crate::error::StoreError;
use crate::mvcc::compaction;
use crate::mvcc::control::{Control, auth_records};
use crate::mvcc::frames::{
    Header, Parser, Put, SnapshotEncoder, Source, TAG_CONTROL, TAG_LEASE, TAG_REMOVED, TAG_VERSION, bad,
};
use crate::mvcc::hash::current_versions;
use crate::mvcc::keys;
use crate::mvcc::read_snapshot::ReadSnapshot;
use crate::mvcc::records::{Revision, Version};
use crate::mvcc::slot::SlotMeta;
use crate::mvcc::state::Keyspace;
use crate::mvcc::writer::{lease_of_record, lease_record};
use crate::ownership::{Load, Loader, Ownership, Stage, is_consistent};

/// The position up to which a keyspace has been backed up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyspaceMark {
    /// The position in the Raft log.
    pub moment: Moment,
    /// The keyspace's revision at the end of the backup.
    pub revision: i64,
    /// A hash of the leases, users and roles at the end of the backup; `None` if it is unknown.
    pub others: Option<u64>,
}

/// A reader that produces one full or incremental backup file of a keyspace.
pub struct Shipment {
    /// The position in the keyspace's history at which this backup ends.
    pub mark: KeyspaceMark,
    /// The keyspace's compacted revision, or -1 if it was never compacted.
    pub compact_revision: i64,
    /// Whether this is a full backup, which needs no earlier backup file.
    pub is_whole: bool,
    /// Whether this backup has all leases and users. Otherwise it has only their changes since the previous
    /// backup.
    pub is_complete: bool,
    /// Whether this backup has any content to upload.
    pub is_needed: bool,
    reader: SnapshotEncoder<Records>,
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
    /// Returns the next bytes of the backup file, or `None` at the end.
    ///
    /// # Errors
    /// The engine fails.
    pub fn read(&mut self) -> std::io::Result<Option<Bytes>> {
        self.reader.read()
    }
}

/// The records of one backup file: key versions, then leases, users and roles.
struct Records {
    versions: Iter,
    /// In a saved keyspace: the whole lease table, which also attaches keys to leases.
    leases: Option<Iter>,
    others: IntoIter<Other>,
}

impl Source for Records {
    fn next(&mut self, put: &mut Put<'_>) -> Result<bool, StoreError> {
        if let Some(item) = self.versions.next() {
            let (key, value) = item?;
            put(TAG_VERSION, keys::after_slot(&key), &value);
        } else if let Some(item) = self.leases.as_mut().and_then(Iterator::next) {
            let (key, value) = item?;
            put(TAG_LEASE, keys::after_slot(&key), &value);
        } else {
            self.leases = None;
            let Some((tag, key, value)) = self.others.next() else { return Ok(false) };
            put(tag, &key, &value);
        }
        Ok(true)
    }
}

/// The record of a lease, user or role: its type tag, key and value.
type Other = (u8, Vec<u8>, Vec<u8>);

/// Reads the records of leases, users and roles, sorted. The records that attach keys to leases are omitted,
/// because each key version names its lease.
fn others(read_snapshot: &ReadSnapshot<'_>, control: &Control) -> Result<Vec<Other>, StoreError> {
    let ReadSnapshot { snapshot, slot, .. } = read_snapshot;
    let mut found = Vec::new();
    // Scan only the lease records. They share a first byte, and sort before the records that attach keys to
    // leases.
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
    found.sort_unstable();
    Ok(found)
}

/// The leases, users and roles of a keyspace snapshot ([`Cut`]). The next incremental backup is compared with
/// them, and stores only the difference. Cheap to clone.
#[derive(Clone, Debug)]
pub struct SideRecords(Arc<[Other]>);

impl SideRecords {
    /// Returns the removals and updates that turn `before` into these records. Both inputs are sorted.
    fn difference(&self, before: &Self) -> Vec<Other> {
        let removed = before.0.iter().filter(|record| self.value_of(record).is_none());
        let removed = removed.map(|(tag, key, _)| (TAG_REMOVED, key.clone(), vec![*tag]));
        let changed = self.0.iter().filter(|record| before.value_of(record) != Some(&record.2));
        removed.chain(changed.cloned()).collect()
    }

    fn value_of(&self, (tag, key, _): &Other) -> Option<&Vec<u8>> {
        let found = self.0.binary_search_by(|record| (&record.0, &record.1).cmp(&(tag, key)));
        found.ok().map(|n| &self.0[n].2)
    }
}

/// A read snapshot of a keyspace, from which backups, saved files and the data of moves are produced. An incremental and a full backup of the
/// same snapshot end at the same log position.
pub struct Cut {
    tables: Arc<Tables>,
    snapshot: Snapshot,
    slot: u64,
    meta: SlotMeta,
    header: Header,
    mark: KeyspaceMark,
    side: SideRecords,
    fence: Option<u64>,
    ownership: Ownership,
    /// Whether the snapshot is a state that clients of the keyspace could see, here or at the source of a move.
    is_complete: bool,
}

impl std::fmt::Debug for Cut {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Cut").field("mark", &self.mark).finish_non_exhaustive()
    }
}

impl Cut {
    /// The log position and revision of the snapshot.
    #[must_use]
    pub fn mark(&self) -> KeyspaceMark {
        self.mark
    }

    /// The leases, users and roles of the snapshot.
    #[must_use]
    pub fn side_records(&self) -> SideRecords {
        self.side.clone()
    }

    /// The id of the fence that stops the keyspace as of the snapshot. No write follows while that fence stands.
    ///
    /// For the copy of a move it is the move's id, so that no standby of an earlier release promotes the copy.
    #[must_use]
    pub fn fence(&self) -> Option<u64> {
        self.fence
    }

    /// The ownership state as of the snapshot. It does not include the registry's announcement of a load.
    #[must_use]
    pub fn ownership(&self) -> Ownership {
        self.ownership
    }

    /// The compacted revision, or -1.
    #[must_use]
    pub fn compact_revision(&self) -> i64 {
        self.header.compact_revision
    }

    /// Returns the body of a saved keyspace. It is a full backup plus the attachments of keys to leases, which `Restore.Fill`
    /// does not derive.
    pub(crate) fn image(&self) -> Shipment {
        let leases = self.snapshot.prefix(Table::Lease, keys::slot_prefix(self.slot));
        let users = self.side.0.iter().filter(|(tag, ..)| *tag != TAG_LEASE).cloned().collect();
        self.shipment(None, true, Some(leases), users)
    }

    /// Hashes the revision, the current keys, the leases and the users. An equal copy has the same hash.
    ///
    /// # Errors
    /// The engine fails.
    pub fn hash(self) -> Result<u64, StoreError> {
        let Self { tables, snapshot, slot, meta, side, .. } = self;
        Ok(current_versions(&ReadSnapshot { tables: &tables, snapshot, slot, meta })? ^ hash(&side.0))
    }

    /// Returns a full backup of the snapshot.
    #[must_use]
    pub fn full(&self) -> Shipment {
        self.shipment(None, true, None, self.side.0.to_vec())
    }

    /// Returns an incremental backup with the changes since the position `mark`, or `None` if a compaction has
    /// removed some of them. `side` holds the leases, users and roles as of `mark`. With it, the backup has
    /// only the changes to those; without it, the backup has all of them.
    #[must_use]
    pub fn since(&self, mark: &KeyspaceMark, side: Option<&SideRecords>) -> Option<Shipment> {
        if !self.retains(mark) {
            return None;
        }
        let others = match side {
            Some(_) if mark.others == self.mark.others => Vec::new(),
            Some(before) => self.side.difference(before),
            None => self.side.0.to_vec(),
        };
        Some(self.shipment(Some(mark.revision), side.is_none(), None, others))
    }

    /// Whether the snapshot still has every key version after the position `mark`. A compaction beyond that
    /// position may have removed a deletion.
    fn retains(&self, mark: &KeyspaceMark) -> bool {
        (self.header.cursor.main..=self.header.revision).contains(&mark.revision)
    }

    fn shipment(
        &self,
        after: Option<i64>,
        is_complete: bool,
        leases: Option<Iter>,
        others: Vec<Other>,
    ) -> Shipment {
        let first = Revision { main: after.map_or(0, |revision| revision + 1), sub: 0 };
        let last = Revision { main: i64::MAX, sub: u32::MAX };
        let (first, last) = (keys::history_key(self.slot, first), keys::history_key(self.slot, last));
        let versions = self.snapshot.range(Table::History, &first[..]..=&last[..]);
        Shipment {
            mark: self.mark,
            compact_revision: self.header.compact_revision,
            is_whole: after.is_none(),
            is_complete,
            is_needed: is_complete || !others.is_empty() || after < Some(self.mark.revision),
            reader: SnapshotEncoder::new(
                &self.tables,
                &self.header,
                Records { versions, leases, others: others.into_iter() },
            ),
        }
    }

    /// Returns an incremental backup since the position `since` if possible, and otherwise a full one. The
    /// incremental backup has all leases and users if any of them has changed, and otherwise none.
    fn since_or_full(&self, since: Option<&KeyspaceMark>) -> Shipment {
        let changes =
            |mark: &KeyspaceMark| self.since(mark, (mark.others == self.mark.others).then_some(&self.side));
        since.and_then(changes).unwrap_or_else(|| self.full())
    }
}

/// Whether a load is the copy of a move, with a state that its original once had.
fn is_copy_of_move(load: Load) -> bool {
    let load = load.into();
    Stage::of(&load) == Stage::Following && Loader::of(load.attempt) == Loader::Move && is_consistent(&load)
}

fn hash(others: &[Other]) -> u64 {
    let mut hash = Xxh3::new();
    for (tag, key, value) in others {
        // Length prefixes keep two different lists from hashing the same bytes.
        hash.update(&[*tag]);
        for part in [key, value] {
            hash.update(&(part.len() as u64).to_le_bytes());
            hash.update(part);
        }
    }
    hash.digest()
}

impl Keyspace {
    /// The position of the last entry that this replica has applied.
    #[must_use]
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn moment(&self) -> Moment {
        Moment { term: self.term().0, index: self.applied().0 }
    }

    /// Returns an incremental backup with the changes after the position `since`. Returns a full backup if
    /// `since` is `None`, or if compaction has removed some of those changes.
    ///
    /// # Errors
    /// The engine fails, this replica lost its state and has not fetched it again yet, or a restore into the
    /// keyspace is unfinished.
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn shipment(&self, since: Option<&KeyspaceMark>) -> Result<Shipment, StoreError> {
        Ok(self.cut()?.since_or_full(since))
    }

    /// Takes a read snapshot from which backups can be produced.
    ///
    /// # Errors
    /// As for [`Self::shipment`].
    pub fn cut(&self) -> Result<Cut, StoreError> {
        // The revision of a half-loaded keyspace may be ahead of its key versions.
        Some(self.unchecked_cut()?)
            .filter(|cut| !cut.ownership.is_incoming())
            .ok_or_else(StoreError::withheld)
    }

    /// Like [`Self::cut`]. It also accepts the copy of a move, whenever that has a state of its original.
    ///
    /// # Errors
    /// As for [`Self::cut`].
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn cut_for_backup(&self) -> Result<Cut, StoreError> {
        Some(self.unchecked_cut()?).filter(|cut| cut.is_complete).ok_or_else(StoreError::withheld)
    }

    /// Whether [`Self::cut_for_backup`] accepts the keyspace's current state.
    #[must_use]
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn can_be_backed_up(&self) -> bool {
        self.control().restore().is_none_or(is_copy_of_move)
    }

    /// Returns a hash of the key and value ([`change_hash`]) of the keyspace's last change. Returns 0 if
    /// there is no change, or if the last one is not at `revision`.
    pub(crate) fn last_change_hash(&self, revision: i64) -> std::io::Result<u64> {
        let before = KeyspaceMark { moment: Moment::default(), revision: revision - 1, others: None };
        let mut shipment = self.unchecked_cut().map_err(std::io::Error::other)?.since_or_full(Some(&before));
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

    /// Takes a read snapshot in any ownership state.
    pub(crate) fn unchecked_cut(&self) -> Result<Cut, StoreError> {
        let read_snapshot = self.read_snapshot()?;
        let control = Control::open(&read_snapshot.snapshot, read_snapshot.slot)?;
        let others = others(&read_snapshot, &control)?;
        let ReadSnapshot { tables, snapshot, slot, meta } = read_snapshot;
        let header = Header {
            applied: meta.applied,
            // A loader passes this on to the next owner, which reports greater terms.
            term: Term(control.term_base().saturating_add(meta.term.0)),
            revision: meta.revision,
            compact_revision: meta.compact_revision,
            cursor: compaction::cursor(&snapshot, slot)?.revision,
        };
        let mark = KeyspaceMark {
            moment: Moment { term: meta.term.0, index: meta.applied.0 },
            revision: meta.revision,
            others: Some(hash(&others)),
        };
        let side = SideRecords(others.into());
        Ok(Cut {
            tables: Arc::clone(tables),
            snapshot,
            slot,
            meta,
            header,
            mark,
            side,
            fence: control.restore().map(|load| load.attempt).or_else(|| control.fences().next_back()),
            ownership: control.ownership(false),
            is_complete: control.restore().is_none_or(is_copy_of_move),
        })
    }
}
