//! The write side of a keyspace: collects a batch of changes and commits it atomically with the applied
//! index.

pub(crate) mod steps;

use std::sync::Arc;

use bytes::Bytes;
use pontoon_platform::time::Instant;
use pontoon_proto::mvccpb::KeyValue;
use pontoon_raft_core::types::LogIndex;

use self::steps::StableView;
use crate::accounts::Applied;
use crate::db::{Batch, Iter, Snapshot, Table};
use crate::engine::durable_index::DurableIndex;
use crate::engine::group_commit::Ticket;
use crate::engine::tables::Tables;
use crate::error::{Fault, StoreError};
use crate::idempotency_key::IdempotencyKey;
use crate::limits::responses::{Meter, Reply};
use crate::mvcc::control::{Control, Write, staged_key};
use crate::mvcc::keys;
use crate::mvcc::once::{Deduplicator, Verdict};
use crate::mvcc::overlay::{Overlay, Working};
use crate::mvcc::records::{self, Current, HISTORY_KEY_BYTES, Revision, Version, is_milestone};
use crate::mvcc::slot::{self, SlotMeta};
use crate::mvcc::view::Committed;

pub(crate) struct Writer {
    tables: Arc<Tables>,
    pub(crate) slot: u64,
    /// The metadata after the last finished command. It is committed with the batch.
    pub(crate) meta: SlotMeta,
    /// The write batch in progress. It is allocated per batch, so that idle keyspaces hold no write buffers.
    pending: Option<Box<Pending>>,
    pub(crate) once: Deduplicator,
    /// The alarms, users and roles, including the changes of the current command.
    pub(crate) control: Arc<Control>,
    /// Whether the alarms, users or roles in `control` have changed since they were last published to
    /// readers.
    control_changed: bool,
    /// The number of leases, including the changes of the current command.
    lease_count: u64,
    /// The write batch, shared with other keyspaces, that holds this writer's latest changes.
    shared_batch: Option<Ticket>,
    /// The number of changes that the current command has made.
    changes: u32,
    /// The encoded identity and time of the current command, stored in each version that it writes. Empty if
    /// none is recorded.
    pub(crate) author: Bytes,
    /// Whether a client waits for the reply. If not, data that only the reply needs is not read.
    pub(crate) wants_reply: bool,
    /// The memory accounting of the current command's reply.
    pub(crate) reply: Reply,
    /// Whether to commit the write batch right after the current command. Set if later commands need its
    /// effects but read only committed state.
    pub(crate) commit_soon: bool,
    /// The deadlines of leases imported by a restore. They are not replicated state: a leader that lacks them gives
    /// each lease its full TTL.
    pub(crate) lease_deadlines: Vec<(i64, Instant)>,
    /// The number of the database commit that includes all changes of this keyspace so far.
    pub(crate) last_commit: u64,
    durable: DurableIndex,
    /// The state that the keyspace's readers see.
    pub(crate) view: Arc<StableView>,
    /// Whether the database holds a part of the current command (`steps.rs`).
    is_stepping: bool,
    /// The work that the keyspace's account has not been billed for yet.
    pub(crate) unbilled: Applied,
    /// The committed versions that the watchers have not been told of yet.
    pub(crate) unannounced: Vec<(Revision, Bytes)>,
}

/// The changes of a keyspace that have been applied, but not committed to the database yet.
#[derive(Default)]
struct Pending {
    overlay: Overlay,
    batch: Batch,
    /// A read snapshot of the committed state, taken when a command of the batch first reads a range of keys.
    snapshot: Option<Snapshot>,
    /// The number of the changes that count towards a step (`steps.rs`), and the length of their keys and values.
    step_keys: usize,
    step_bytes: usize,
    /// Scratch buffers for encoding keys and records.
    key: Vec<u8>,
    record: Vec<u8>,
}

/// The most leases of a keyspace. Each takes a few hundred bytes of memory. All replicas must use the same value.
pub(crate) const LEASES_MAX: u64 = 256 * 1024;

/// A command yields the CPU after this many changes. The kernel alone would preempt it only every few milliseconds.
const CHANGES_PER_YIELD: u32 = 16;

const LEASE: u8 = 0;
const ATTACHED: u8 = 1;

/// Returns whether a record of the lease table is valid. `suffix` is its key without the keyspace's prefix.
pub(crate) fn is_lease_record(suffix: &[u8], value: &[u8]) -> bool {
    match suffix.split_first() {
        Some((&LEASE, id)) => id.len() == 8 && value.len() == 8,
        Some((&ATTACHED, key)) => (9..=8 + records::KEY_BYTES_MAX).contains(&key.len()) && value.is_empty(),
        _ => false,
    }
}

/// Returns the key, without the keyspace's prefix, and the value of a lease's record.
pub(crate) fn lease_record(id: i64, ttl_seconds: i64) -> ([u8; 9], [u8; 8]) {
    let mut suffix = [LEASE; 9];
    suffix[1..].copy_from_slice(&id.to_be_bytes());
    (suffix, ttl_seconds.to_be_bytes())
}

/// Decodes a lease's id and TTL in seconds. Returns `None` for any other record.
pub(crate) fn lease_of_record(suffix: &[u8], value: &[u8]) -> Option<(i64, i64)> {
    let id = suffix.strip_prefix(&[LEASE])?.try_into().ok()?;
    Some((i64::from_be_bytes(id), i64::from_be_bytes(value.try_into().ok()?)))
}

/// The database key, without the keyspace's prefix, of the record that attaches a key to a lease.
pub(crate) fn attached_record(id: i64, key: &[u8]) -> Vec<u8> {
    let mut suffix = Vec::with_capacity(9 + key.len());
    suffix.push(ATTACHED);
    suffix.extend_from_slice(&id.to_be_bytes());
    suffix.extend_from_slice(key);
    suffix
}

/// Returns the keys attached to a lease, in order. `slot` is the keyspace's key prefix.
pub(crate) fn attached(
    snapshot: &Snapshot,
    slot: u64,
    id: i64,
) -> impl Iterator<Item = Result<Bytes, StoreError>> + use<> {
    let prefix = keys::lease_key(slot, ATTACHED, id);
    let found = snapshot.prefix(Table::Lease, prefix);
    found.map(move |item| Ok(Bytes::copy_from_slice(&item?.0[prefix.len()..])))
}

impl Writer {
    pub(crate) fn open(
        tables: Arc<Tables>,
        slot: u64,
        meta: SlotMeta,
        view: Arc<StableView>,
    ) -> Result<Self, StoreError> {
        steps::roll_back(&tables, slot, meta.revision)?;
        view.pin(None);
        let control = Control::open(&tables.snapshot(), slot)?;
        let reply = Reply::new(tables.answers.of(meta.group));
        let mut writer = Self {
            once: Deduplicator::open(&tables, slot)?,
            control,
            control_changed: true,
            lease_count: 0,
            last_commit: tables.db.last_commit(),
            durable: DurableIndex::default(),
            tables,
            slot,
            meta,
            pending: None,
            shared_batch: None,
            changes: 0,
            author: Bytes::new(),
            wants_reply: false,
            reply,
            commit_soon: false,
            lease_deadlines: Vec::new(),
            view,
            is_stepping: false,
            unbilled: Applied::default(),
            unannounced: Vec::new(),
        };
        writer.lease_count = writer.leases()?.len() as u64;
        Ok(writer)
    }

    /// The keyspace's revision, including the changes of the current command.
    pub(crate) fn revision(&self) -> i64 {
        self.meta.revision + i64::from(self.changes > 0)
    }

    /// Ends the current command: advances the keyspace's revision if the command changed a key, and resets the
    /// per-command state.
    pub(crate) fn end_of_command(&mut self) {
        self.meta.revision = self.revision();
        self.changes = 0;
        self.author = Bytes::new();
    }

    /// Runs `gather` to read data for the current command's reply. Returns `None` if the data exceeds the
    /// memory budget for responses; the rest of the reply is then skipped too.
    pub(crate) fn replying<T>(
        &mut self,
        gather: impl FnOnce(&mut Self, &mut Meter) -> Result<T, Fault>,
    ) -> Result<Option<T>, Fault> {
        let mut meter = self.reply.take_meter();
        let gathered = gather(self, &mut meter);
        match gathered {
            Ok(gathered) => {
                self.reply.meter = meter;
                Ok(Some(gathered))
            }
            Err(Fault::Answer(_)) => {
                self.reply.leave_out();
                self.wants_reply = false;
                Ok(None)
            }
            Err(fault) => Err(fault),
        }
    }

    /// A consistent view of the committed state. [`Writer::working`] includes the uncommitted changes.
    pub(crate) fn committed(&mut self) -> Committed<'_> {
        self.working().committed
    }

    /// A view of the newest state, including the batch's changes so far.
    pub(crate) fn working(&mut self) -> Working<'_> {
        let Pending { snapshot, overlay, .. } = &mut **self.pending.get_or_insert_default();
        let snapshot = snapshot.get_or_insert_with(|| self.tables.snapshot());
        let committed = Committed { snapshot, slot: self.slot };
        Working { committed, overlay }
    }

    /// Looks up a key's current version with one point lookup. The key must be within the length limit.
    pub(crate) fn find(&self, key: &Bytes) -> Result<Option<Current>, StoreError> {
        if let Some(current) = self.pending.as_ref().and_then(|pending| pending.overlay.keys.get(key)) {
            return Ok(*current);
        }
        let mut stored = Vec::with_capacity(9 + key.len());
        keys::current_key(&mut stored, self.slot, key);
        let record = self.tables.get(Table::Current, stored)?;
        record.map(|r| Current::decode(&r)).transpose()
    }

    fn record_of(&self, revision: Revision) -> Result<Bytes, StoreError> {
        if let Some(record) = self.pending.as_ref().and_then(|pending| pending.overlay.record(revision)) {
            return Ok(record.clone());
        }
        self.tables.get(Table::History, keys::history_key(self.slot, revision))?.ok_or_else(|| {
            StoreError::damaged(format!("history: revision {}.{} is missing", revision.main, revision.sub))
        })
    }

    /// Reads the key version at `revision`, which must exist.
    pub(crate) fn key_value(&self, revision: Revision) -> Result<KeyValue, StoreError> {
        records::key_value(revision, &self.record_of(revision)?, true)
    }

    fn next_revision(&mut self) -> Revision {
        let revision = Revision { main: self.meta.revision + 1, sub: self.changes };
        self.changes += 1;
        if self.changes.is_multiple_of(CHANGES_PER_YIELD) && !self.is_stepping {
            std::thread::yield_now();
        }
        revision
    }

    /// Writes a version, with the author of the current command.
    fn add_history(&mut self, revision: Revision, version: &Version<'_>) {
        let mut head = std::mem::take(&mut self.pending.get_or_insert_default().record);
        head.clear();
        // A record ends with its value.
        Version { author: &self.author, value: &[], ..*version }.encode(&mut head);
        self.add_record(revision, version, [&head, version.value]);
        self.pending.get_or_insert_default().record = head;
    }

    /// Writes a version whose encoding is the concatenation of `parts`.
    fn add_record(&mut self, revision: Revision, version: &Version<'_>, parts: [&[u8]; 2]) {
        let Pending { overlay, batch, key, .. } = &mut **self.pending.get_or_insert_default();
        let record =
            batch.insert_parts(Table::History, keys::history_key(self.slot, revision).as_ref(), parts);
        self.meta.written_bytes += (record.len() + HISTORY_KEY_BYTES) as u64;
        overlay.add_record(revision, record);
        if version.deletion || is_milestone(version.version) {
            keys::index_key(key, self.slot, version.key, revision);
            batch.insert(Table::Index, &key[..], &b""[..]);
        }
    }

    /// Writes a key. `old` is the result of [`Writer::find`] for it.
    pub(crate) fn put(&mut self, key: &Bytes, value: &[u8], lease: i64, old: Option<Current>) {
        let revision = self.next_revision();
        debug_assert!(old.is_none_or(|old| old.revision < revision), "a version precedes its successor");
        let (create, version) = old.map_or((revision.main, 1), |old| (old.create, old.version + 1));
        let superseded = old.map(|old| old.revision);
        let written =
            Version { deletion: false, create, version, lease, superseded, author: &[], key, value };
        self.add_history(revision, &written);
        self.unbilled.changed_keys += 1;
        self.unbilled.created_keys += i64::from(old.is_none());
        let old_lease = old.map_or(0, |old| old.lease);
        if old_lease != lease {
            self.attach(old_lease, key, false);
            self.attach(lease, key, true);
        }
        self.pending.get_or_insert_default().overlay.keys.insert(key.clone(), written.current(revision));
    }

    /// Deletes a live key.
    pub(crate) fn delete(&mut self, key: &Bytes, old: Current) {
        self.add_deletion(key, old);
        self.pending.get_or_insert_default().overlay.keys.insert(key.clone(), None);
    }

    /// Records the deletion of a live key. The caller removes the key from the table `current`.
    fn add_deletion(&mut self, key: &Bytes, old: Current) {
        let revision = self.next_revision();
        self.unbilled.changed_keys += 1;
        self.unbilled.deleted_keys += 1;
        self.unbilled.deleted_at.get_or_insert(revision.main);
        debug_assert!(old.revision < revision, "a version precedes its deletion");
        let superseded = Some(old.revision);
        self.add_history(
            revision,
            &Version {
                deletion: true,
                create: 0,
                version: 0,
                lease: 0,
                superseded,
                author: &[],
                key,
                value: &[],
            },
        );
        self.attach(old.lease, key, false);
        let pending = self.pending.get_or_insert_default();
        pending.step_keys += 1;
        pending.step_bytes += key.len();
    }

    fn attach(&mut self, lease: i64, key: &Bytes, attached: bool) {
        if lease != 0 {
            self.pending.get_or_insert_default().overlay.attachments.insert((lease, key.clone()), attached);
        }
    }

    /// Whether a lease exists. Reading only committed state is correct, because each grant or revocation is
    /// committed before the next command runs.
    pub(crate) fn lease_exists(&self, id: i64) -> Result<bool, StoreError> {
        Ok(self.tables.get(Table::Lease, keys::lease_key(self.slot, LEASE, id))?.is_some())
    }

    /// The number of the keyspace's leases, including uncommitted grants and revocations.
    pub(crate) fn lease_count(&self) -> u64 {
        self.lease_count
    }

    pub(crate) fn grant(&mut self, id: i64, ttl_seconds: i64) {
        self.lease_count += 1;
        let key = keys::lease_key(self.slot, LEASE, id);
        self.pending.get_or_insert_default().batch.insert(Table::Lease, &key[..], ttl_seconds.to_be_bytes());
    }

    pub(crate) fn revoke(&mut self, id: i64) {
        self.lease_count = self.lease_count.saturating_sub(1);
        let key = keys::lease_key(self.slot, LEASE, id);
        self.pending.get_or_insert_default().batch.remove(Table::Lease, &key[..]);
    }

    /// Returns all committed leases with their TTL in seconds.
    pub(crate) fn leases(&self) -> Result<Vec<(i64, i64)>, StoreError> {
        let mut prefix = keys::slot_prefix(self.slot).to_vec();
        prefix.push(LEASE);
        let decode = |key: &[u8], value: &[u8]| {
            let id = i64::from_be_bytes(key.get(prefix.len()..)?.try_into().ok()?);
            Some((id, i64::from_be_bytes(value.try_into().ok()?)))
        };
        let leases = self.tables.snapshot().prefix(Table::Lease, &prefix).map(|item| {
            let (key, value) = item?;
            decode(&key, &value).ok_or_else(|| StoreError::damaged("lease: a record has a wrong length"))
        });
        leases.collect()
    }

    /// Returns the keys attached to a lease, including the batch's changes so far.
    pub(crate) fn attached_now(
        &mut self,
        id: i64,
    ) -> Result<impl Iterator<Item = Result<Bytes, StoreError>> + use<>, StoreError> {
        if self.pending.as_ref().is_some_and(|pending| !pending.overlay.attachments.is_empty()) {
            self.commit()?;
        }
        Ok(attached(&self.tables.snapshot(), self.slot, id))
    }

    /// Gives mutable access to the in-memory alarms, users and roles. Pass each change to
    /// [`write_control`](Self::write_control) too.
    pub(crate) fn control_mut(&mut self) -> &mut Control {
        Arc::make_mut(&mut self.control)
    }

    /// Adds changed alarm, user, role or restore records to the batch.
    pub(crate) fn write_control(&mut self, writes: Vec<Write>) {
        for (suffix, value) in writes {
            let mut key = keys::slot_prefix(self.slot).to_vec();
            key.extend_from_slice(&suffix);
            let batch = &mut self.pending.get_or_insert_default().batch;
            match value {
                Some(value) => batch.insert(Table::Control, key, value),
                None => batch.remove(Table::Control, key),
            }
            self.control_changed = true;
        }
    }

    /// Returns the alarms, users, roles and restore progress to publish to readers, if they have changed.
    pub(crate) fn take_changed_control(&mut self) -> Option<Arc<Control>> {
        std::mem::take(&mut self.control_changed).then(|| Arc::clone(&self.control))
    }

    /// Stores a chunk of a rewind.
    pub(crate) fn add_staged(&mut self, number: u64, chunk: &[u8]) {
        self.pending.get_or_insert_default().batch.insert(
            Table::Control,
            staged_key(self.slot, number),
            chunk,
        );
    }

    /// Returns the chunks of a rewind, in order. Each was committed by the command that stored it.
    pub(crate) fn staged(&self) -> Iter {
        self.tables
            .snapshot()
            .range(Table::Control, staged_key(self.slot, 0)..=staged_key(self.slot, u64::MAX))
    }

    pub(crate) fn remove_staged(&mut self) {
        let (first, last) = (staged_key(self.slot, 0), staged_key(self.slot, u64::MAX));
        self.pending.get_or_insert_default().batch.remove_range(Table::Control, &first, &last);
    }

    /// Copies a version from a saved keyspace. It must be newer than all existing versions.
    pub(crate) fn restore_version(&mut self, revision: Revision, version: &Version<'_>, record: &[u8]) {
        self.add_record(revision, version, [record, &[]]);
        let key = Bytes::copy_from_slice(version.key);
        self.pending.get_or_insert_default().overlay.keys.insert(key, version.current(revision));
    }

    /// Writes a change that was replicated from another keyspace. It must be newer than all existing versions.
    /// `version.superseded` is kept only if the key does not exist, and then names a version that the source has compacted.
    pub(crate) fn follow(
        &mut self,
        revision: Revision,
        key: &Bytes,
        mut version: Version<'_>,
    ) -> Result<(), StoreError> {
        let old = self.find(key)?;
        version.superseded = old.map(|old| old.revision).or(version.superseded);
        self.add_history(revision, &version);
        let old_lease = old.map_or(0, |old| old.lease);
        if old_lease != version.lease {
            self.attach(old_lease, key, false);
            self.attach(version.lease, key, true);
        }
        self.pending.get_or_insert_default().overlay.keys.insert(key.clone(), version.current(revision));
        Ok(())
    }

    /// Copies a record of the lease table from a saved keyspace.
    pub(crate) fn restore_lease(&mut self, suffix: &[u8], value: &[u8]) {
        self.lease_count += u64::from(suffix.first() == Some(&LEASE));
        let mut key = keys::slot_prefix(self.slot).to_vec();
        key.extend_from_slice(suffix);
        self.pending.get_or_insert_default().batch.insert(Table::Lease, key, value);
    }

    /// Copies a record of users, roles or authentication settings from a saved keyspace.
    pub(crate) fn restore_control(&mut self, suffix: &[u8], value: &[u8]) -> Result<(), StoreError> {
        self.control_mut().load(suffix, value)?;
        self.write_control(vec![(suffix.to_vec(), Some(value.to_vec()))]);
        Ok(())
    }

    /// Decides whether a write with an idempotency key is new, a duplicate, or rejected.
    pub(crate) fn check_duplicate(&self, id: IdempotencyKey, index: LogIndex) -> Result<Verdict, StoreError> {
        self.once.check_duplicate(&self.tables, id, index)
    }

    /// Stores the response of an executed write under its idempotency key.
    pub(crate) fn remember(&mut self, id: IdempotencyKey, index: LogIndex, answer: &Bytes) {
        self.once.remember(&mut self.pending.get_or_insert_default().batch, id, index, answer);
    }

    /// Atomically makes all changes so far visible to readers, together with the applied index.
    pub(crate) fn commit(&mut self) -> Result<(), StoreError> {
        let changes = self.take_changes();
        self.last_commit = self.tables.db.commit(&changes)?;
        self.written();
        Ok(())
    }

    /// Starts a group commit: adds this keyspace's changes to the write batch that it shares with other
    /// keyspaces. The next call must be [`settle`](Self::settle).
    pub(crate) fn join_shared_batch(&mut self) {
        let changes = self.take_changes();
        debug_assert!(self.shared_batch.is_none(), "the previous batch was not settled");
        self.shared_batch = Some(self.tables.group_commit.join_shared_batch(changes));
    }

    /// The second half of a shared commit: waits until the batch that [`join_shared_batch`](Self::join_shared_batch) joined is
    /// committed.
    pub(crate) fn settle(&mut self) -> Result<(), StoreError> {
        if let Some(ticket) = self.shared_batch.take() {
            self.last_commit = ticket.settle(|changes| self.tables.db.commit(changes))?;
        }
        self.written();
        Ok(())
    }

    /// Tries to commit the shared batch without blocking. Returns whether [`settle`](Self::settle) will return at once.
    pub(crate) fn try_settle(&self) -> bool {
        let try_commit = |changes: &Batch| self.tables.db.try_commit(changes);
        self.shared_batch.as_ref().is_none_or(|ticket| ticket.try_settle(try_commit))
    }

    /// Discards the uncommitted changes of keys. `meta` is the metadata of the last commit.
    pub(crate) fn discard(&mut self, meta: SlotMeta) {
        self.end_of_command();
        (self.meta, self.pending, self.unbilled) = (meta, None, Applied::default());
    }

    /// Records the commit that ended a batch, for [`durable_index`](Self::durable_index).
    pub(crate) fn record_commit(&mut self) {
        debug_assert!(self.changes == 0 && !self.is_stepping, "a batch ends between two commands");
        self.tables.db.background().note_request();
        self.durable.record(self.last_commit, self.meta.applied, self.tables.db.durable_commit());
    }

    /// Returns an applied index that a checkpoint includes. Call it between batches.
    pub(crate) fn durable_index(&self) -> LogIndex {
        self.durable.get(self.last_commit, self.meta.applied, self.tables.db.durable_commit())
    }

    fn add_overlay_to_batch(&mut self) {
        let Pending { overlay, batch, key: stored, record, .. } = &mut **self.pending.get_or_insert_default();
        for (key, current) in &overlay.keys {
            keys::current_key(stored, self.slot, key);
            match current {
                Some(current) => {
                    record.clear();
                    current.encode(record);
                    batch.insert(Table::Current, &stored[..], &record[..]);
                }
                None => batch.remove(Table::Current, &stored[..]),
            }
        }
        for ((lease, key), attached) in &overlay.attachments {
            stored.clear();
            stored.extend_from_slice(&keys::lease_key(self.slot, ATTACHED, *lease));
            stored.extend_from_slice(key);
            if *attached {
                batch.insert(Table::Lease, &stored[..], &b""[..]);
            } else {
                batch.remove(Table::Lease, &stored[..]);
            }
        }
    }

    fn take_changes(&mut self) -> Batch {
        self.add_overlay_to_batch();
        let batch = &mut self.pending.get_or_insert_default().batch;
        if self.is_stepping {
            batch.remove(Table::Control, slot::unfinished_key(self.slot));
        }
        self.once.finish(batch);
        batch.insert(Table::Meta, slot::meta_key(self.slot), self.meta.encode());
        std::mem::take(batch)
    }

    fn written(&mut self) {
        if std::mem::take(&mut self.is_stepping) {
            self.view.pin(None);
        }
        self.once.committed();
        match self.pending.take() {
            Some(pending) if self.unannounced.is_empty() => self.unannounced = pending.overlay.records,
            Some(pending) => self.unannounced.extend(pending.overlay.records),
            None => {}
        }
    }
}
