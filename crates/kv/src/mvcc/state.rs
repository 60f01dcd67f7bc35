//! The handle through which services read a keyspace while the apply worker changes it.

mod limits;
mod recent;

use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::sync::{Arc, LazyLock, Mutex, MutexGuard, PoisonError, RwLock};
use std::time::Duration;

use bytes::Bytes;
use pontoon_measure::works::Works;
use pontoon_platform::task::in_order;
use pontoon_platform::time::Instant;
use pontoon_proto::etcdserverpb::{
    AlarmMember, AlarmType, RangeRequest, RangeResponse, ResponseHeader, TxnRequest, TxnResponse,
};
use pontoon_raft_core::types::{GroupId, LogIndex, Term};
use tokio::sync::watch;

use crate::access::AccessGate;
use crate::engine::tables::Tables;
use crate::error::{EtcdError, Fault, StoreError};
use crate::idempotency_key::IdempotencyKey;
use crate::leases::Leases;
use crate::limits::responses::{KEY_OVERHEAD_BYTES, Meter, ResponsePools};
use crate::mvcc::compaction::{self, CompactionProgress};
use crate::mvcc::control::Control;
use crate::mvcc::counts::Counts;
use crate::mvcc::hash::Throttle;
use crate::mvcc::hub::Hub;
use crate::mvcc::list::{self, List, Sink};
use crate::mvcc::mark::Mark;
use crate::mvcc::observable::Observable;
use crate::mvcc::range::{self, Ranged};
use crate::mvcc::read_snapshot::ReadSnapshot;
use crate::mvcc::slot::{SlotMeta, SlotState};
use crate::mvcc::view::{Now, Past};
use crate::mvcc::writer::steps::StableView;
use crate::mvcc::{hash, once, txn, writer};

pub use limits::{LimitState, Limited, QuotaPermit, Tenant};
use recent::Recent;

/// One keyspace's state on this store. Reads see the locally applied state; reads and writes never block each other.
pub struct Keyspace {
    pub(crate) tables: Arc<Tables>,
    group: GroupId,
    pub(crate) physical: Arc<CompactionProgress>,
    view: Arc<StableView>,
    applied: AtomicU64,
    /// Reads fail until this entry is applied, because the state was lost and is still incomplete.
    withheld_until: AtomicU64,
    term: AtomicU64,
    /// The amount that is added to `term` in responses.
    term_base: AtomicU64,
    /// The serial number of the last floor of a reused name that is applied here.
    pub(crate) passed_floor: AtomicU64,
    /// The time at which this store last let the API servers' compactor write past the quota.
    pub(crate) compactor_admitted: Mutex<Option<Instant>>,
    /// The revision that this store has last backed up. It is negated if the keyspace was incoming then.
    pub(crate) backed_up: AtomicI64,
    /// The start of the deduplication window: idempotency keys with an earlier log position are rejected.
    floor: AtomicU64,
    /// The bytes of all versions ever written to the live state.
    written_bytes: AtomicU64,
    /// The ranges and read-only transactions that this store has served since it opened the keyspace.
    reads: AtomicU64,
    revision: Observable<i64>,
    /// The compacted revision.
    pub(crate) compaction: Observable<i64>,
    recent: Mutex<Recent>,
    leases: Mutex<Leases>,
    control: RwLock<Arc<Control>>,
    /// Counts the changes of users and roles, and of whether they apply.
    pub(crate) auth_changes: Observable<u64>,
    gate: AccessGate,
    /// Distributes new events to the watchers that are caught up. Created lazily, because most keyspaces have
    /// no watchers.
    pub(crate) hub: LazyLock<Box<Hub>>,
    /// The pending request, if any, to hash the state at a given log index for comparison with other
    /// replicas.
    pub(crate) mark: Mark,
    /// The cached key counts of paginated lists.
    counts: LazyLock<Box<Counts>>,
    ended: Observable<bool>,
    /// Whether another cluster has taken the keyspace over.
    pub(crate) fenced: Observable<bool>,
    /// The keyspace is soft-deleted: clients cannot reach it, and its state is frozen.
    is_frozen: AtomicBool,
    /// The revision after the last raise that this replica has applied since it was opened.
    pub(crate) raised_to: AtomicI64,
    pub(crate) allowance: LimitState,
    pub(crate) account: Arc<crate::accounts::Account>,
}

impl fmt::Debug for Keyspace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Keyspace").field("group", &self.group).finish_non_exhaustive()
    }
}

impl Keyspace {
    pub(crate) fn new(
        tables: Arc<Tables>,
        slot: u64,
        meta: &SlotMeta,
        floor: LogIndex,
        freed_bytes: u64,
        view: Arc<StableView>,
    ) -> Self {
        Self {
            view,
            account: tables.accounts.of(meta.group),
            tables,
            group: meta.group,
            physical: Arc::new(CompactionProgress::new(slot, meta.compact_revision, freed_bytes)),
            applied: AtomicU64::new(meta.applied.0),
            withheld_until: AtomicU64::new(0),
            term: AtomicU64::new(meta.term.0),
            term_base: AtomicU64::new(0),
            passed_floor: AtomicU64::new(0),
            compactor_admitted: Mutex::default(),
            backed_up: Default::default(),
            floor: AtomicU64::new(floor.0),
            written_bytes: AtomicU64::new(meta.written_bytes),
            reads: AtomicU64::new(0),
            revision: Observable::new(meta.revision),
            compaction: Observable::new(meta.compact_revision),
            recent: Mutex::new(Recent::new(meta.revision, Instant::now())),
            leases: Mutex::default(),
            control: RwLock::new(Control::none()),
            auth_changes: Observable::new(0),
            gate: AccessGate::new(meta.group),
            hub: LazyLock::new(Box::default),
            mark: Mark::default(),
            counts: LazyLock::new(Box::default),
            ended: Observable::new(false),
            fenced: Observable::new(false),
            is_frozen: AtomicBool::new(false),
            raised_to: AtomicI64::new(0),
            allowance: LimitState::default(),
        }
    }

    /// Makes a new applied state visible to readers. Called by the apply worker after a commit.
    pub(crate) fn publish(&self, meta: &SlotMeta, floor: LogIndex, control: Option<Arc<Control>>) {
        let passed_floor = control.as_ref().map(|control| control.passed_floor());
        if let Some(control) = control {
            self.term_base.store(control.term_base(), Ordering::Release);
            self.fenced.update(|_| control.fences().next().is_some());
            self.gate.raise(control.access_revision());
            let auth_state = |control: &Control| (control.auth.is_enabled(), control.auth.revision());
            let has_changed_auth = auth_state(&control) != auth_state(&self.control());
            *self.control.write().unwrap_or_else(PoisonError::into_inner) = control;
            self.auth_changes.update(|count| count + u64::from(has_changed_auth));
        }
        self.written_bytes.store(meta.written_bytes, Ordering::Release);
        self.floor.store(floor.0, Ordering::Release);
        self.applied.store(meta.applied.0, Ordering::Release);
        self.pass_mark(meta.applied);
        self.term.store(meta.term.0, Ordering::Release);
        self.recent().record(meta.revision, Instant::now());
        self.revision.update(|_| meta.revision);
        self.compaction.update(|_| meta.compact_revision);
        // This comes last, because a call that sees it relies on the raised revision.
        if let Some(serial) = passed_floor {
            self.passed_floor.store(serial, Ordering::Release);
        }
    }

    fn recent(&self) -> MutexGuard<'_, Recent> {
        self.recent.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns a recent revision, and the time since this replica was at it. Write rates are computed over that window.
    pub(crate) fn recent_window(&self) -> (i64, Duration) {
        self.recent().window(Instant::now())
    }

    /// Restarts the window for write rates after a snapshot or a restore, whose versions are not recent
    /// writes.
    pub(crate) fn reset_recent(&self, revision: i64) {
        *self.recent() = Recent::new(revision, Instant::now());
    }

    /// Signals that this replica is closed and will apply nothing more.
    pub(crate) fn end(&self) {
        self.ended.update(|_| true);
    }

    /// Completes once this replica is closed. Every call that waits for the replica's state must also wait for this.
    pub(crate) fn ended(&self) -> impl Future<Output = ()> + Send + use<> {
        let mut ended = self.ended.subscribe();
        async move { drop(in_order(ended.wait_for(|ended| *ended)).await) }
    }

    /// Freezes a soft-deleted keyspace so that it can be undeleted unchanged: no lease expires and nothing is
    /// compacted.
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn set_frozen(&self, frozen: bool) {
        self.is_frozen.store(frozen, Ordering::Relaxed);
    }

    pub(crate) fn is_frozen(&self) -> bool {
        self.is_frozen.load(Ordering::Relaxed)
    }

    pub(crate) fn withhold(&self, until: LogIndex) {
        self.withheld_until.store(until.0, Ordering::Release);
    }

    /// Resets the applied index to 0 when this replica discards its state. The revision that readers see is not
    /// reset, because the state that is fetched next has a newer one.
    pub(crate) fn forget_applied(&self) {
        self.applied.store(0, Ordering::Release);
    }

    /// Whether the state was lost and has not been fetched again yet. Reads on this store fail in that case.
    #[must_use]
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn is_withheld(&self) -> bool {
        self.applied.load(Ordering::Acquire) < self.withheld_until.load(Ordering::Acquire)
    }

    /// The Raft group that replicates this keyspace.
    #[must_use]
    pub fn group(&self) -> GroupId {
        self.group
    }

    /// This replica's view of the keyspace's access barriers.
    #[must_use]
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn gate(&self) -> &AccessGate {
        &self.gate
    }

    /// The store's list of long-running operations, such as backups.
    pub(crate) fn works(&self) -> &Works {
        &self.tables.works
    }

    /// The last revision that is applied here.
    #[must_use]
    pub fn revision(&self) -> i64 {
        self.revision.get()
    }

    /// Returns a receiver of the latest applied revision.
    #[must_use]
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn subscribe(&self) -> watch::Receiver<i64> {
        self.revision.subscribe()
    }

    /// The last log entry that is applied here.
    #[must_use]
    pub fn applied(&self) -> LogIndex {
        LogIndex(self.applied.load(Ordering::Acquire))
    }

    /// The term of the last applied entry.
    #[must_use]
    pub fn term(&self) -> Term {
        Term(self.term.load(Ordering::Acquire))
    }

    /// Returns the value that clients see in place of a Raft term. It exceeds those that the keyspace's earlier owners reported.
    pub(crate) fn reported_term(&self, term: Term) -> u64 {
        self.term_base.load(Ordering::Acquire).saturating_add(term.0)
    }

    /// Locks the lessor. Hold the lock only briefly.
    pub(crate) fn leases(&self) -> MutexGuard<'_, Leases> {
        self.leases.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Alarms, users and roles as applied here.
    pub(crate) fn control(&self) -> Arc<Control> {
        Arc::clone(&self.control.read().unwrap_or_else(PoisonError::into_inner))
    }

    /// Whether the keyspace rejects puts because it has the NOSPACE alarm.
    #[must_use]
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn is_out_of_space(&self) -> bool {
        self.control().has_alarm(AlarmType::Nospace)
    }

    /// Whether the quota raised the NOSPACE alarm, which then clears automatically. Otherwise a client raised
    /// it.
    #[must_use]
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn is_over_quota(&self) -> bool {
        self.control().is_over_quota()
    }

    /// The alarms that are raised.
    #[must_use]
    pub fn alarms(&self) -> Vec<AlarmMember> {
        self.control().alarms(AlarmType::None.into())
    }

    /// The keys attached to a lease, in order.
    pub(crate) fn keys_of_lease(&self, id: i64, meter: &mut Meter) -> Result<Vec<Bytes>, Fault> {
        let read_snapshot = self.read_snapshot()?;
        let mut keys = Vec::new();
        for key in writer::attached(&read_snapshot.snapshot, read_snapshot.slot, id) {
            let key = key?;
            meter.add(key.len() + KEY_OVERHEAD_BYTES)?;
            keys.push(key);
        }
        Ok(keys)
    }

    /// Rejects an expired idempotency key before it costs a log entry.
    pub(crate) fn check_idempotency_key(&self, id: IdempotencyKey) -> Result<(), EtcdError> {
        once::check_position(id, LogIndex(self.floor.load(Ordering::Acquire)))
    }

    pub(crate) fn read_snapshot(&self) -> Result<ReadSnapshot<'_>, StoreError> {
        if self.is_withheld() {
            return Err(StoreError::withheld());
        }
        self.unguarded_read_snapshot()
    }

    /// Takes a read snapshot even while client reads are rejected because this replica lost its state and is
    /// still catching up. Raft snapshots use this: an outdated state is still a valid snapshot as of its
    /// applied index.
    pub(crate) fn unguarded_read_snapshot(&self) -> Result<ReadSnapshot<'_>, StoreError> {
        let tables = &self.tables;
        let snapshot = self.view.snapshot(tables);
        let slot = self.physical.slot.load(Ordering::Acquire);
        if let Some(meta) = compaction::meta_in(&snapshot, slot)?.filter(|m| m.state == SlotState::Live) {
            return Ok(ReadSnapshot { tables, snapshot, slot, meta });
        }
        // If this replica was closed, its state may have been deleted since, which is not damage. Do not look
        // the state up by group id, because that could find the state of a later replica.
        if self.ended.get() {
            return Err(StoreError::removed());
        }
        // A received snapshot replaced the state between reading the slot number and taking the read
        // snapshot. Look up the live slot in the read snapshot itself.
        ReadSnapshot::of_group(tables, snapshot, self.group)
    }

    /// Executes a range request on the locally applied state. Only `revision` is set in the response's header.
    ///
    /// # Errors
    /// The revision is compacted or in the future, the response exceeds the memory budget, or the engine fails.
    pub fn range(&self, r: &RangeRequest) -> Result<RangeResponse, ReadFailure> {
        self.read_range(r, &mut self.answers().meter()).map_err(ReadFailure)
    }

    /// This keyspace's share of the store's memory budget for large responses.
    pub(crate) fn answers(&self) -> ResponsePools {
        self.tables.answers.of(self.group)
    }

    /// Reports the keyspace as damaged if `result` says so. A read may be the first to find damage.
    fn noted<T>(&self, result: Result<T, Fault>) -> Result<T, Fault> {
        if let Err(Fault::Store(error)) = &result {
            self.tables.report(self.group, error);
        }
        result
    }

    /// Like `noted`, and counts the read if it succeeded. An attempt that has to wait for the disk or for memory fails and is
    /// repeated, and must not count twice.
    fn counted<T>(&self, result: Result<T, Fault>) -> Result<T, Fault> {
        self.reads.fetch_add(u64::from(result.is_ok()), Ordering::Relaxed);
        self.tables.db.background().note_request();
        self.noted(result)
    }

    pub(crate) fn read_range(&self, r: &RangeRequest, meter: &mut Meter) -> Result<RangeResponse, Fault> {
        self.counted(self.read_range_from_snapshot(r, meter))
    }

    fn read_range_from_snapshot(&self, r: &RangeRequest, meter: &mut Meter) -> Result<RangeResponse, Fault> {
        let read_snapshot = self.read_snapshot()?;
        let committed = read_snapshot.committed();
        let Ranged { kvs, more, count } = match validate_revision(&read_snapshot.meta, r.revision)? {
            None => range::evaluate(&Now(committed), r, meter)?,
            Some(revision) => range::evaluate(&Past { committed, revision }, r, meter)?,
        };
        let header = Some(ResponseHeader { revision: read_snapshot.meta.revision, ..Default::default() });
        Ok(RangeResponse { header, kvs, more, count })
    }

    /// Finds the key versions that a range request returns, without reading their values. The request must be
    /// [eligible](list::is_streamable) for streaming.
    pub(crate) fn find_list(&self, r: &RangeRequest, meter: &mut Meter) -> Result<List, Fault> {
        let mut found = || {
            let read_snapshot = self.read_snapshot()?;
            let past = validate_revision(&read_snapshot.meta, r.revision)?;
            list::find(read_snapshot, past, r, &self.counts, meter)
        };
        self.counted(found())
    }

    /// Reads the records of a list that `find_list` returned.
    pub(crate) fn read_list(&self, list: &List, sink: &mut dyn Sink) -> Result<(), Fault> {
        self.noted(list.read(sink))
    }

    /// Executes a transaction that only reads.
    pub(crate) fn read_only_txn(&self, r: &TxnRequest, meter: &mut Meter) -> Result<TxnResponse, Fault> {
        self.counted(
            self.read_snapshot()
                .map_err(Fault::from)
                .and_then(|read_snapshot| txn::read_only(&read_snapshot, r, meter)),
        )
    }

    /// Returns the number of ranges and read-only transactions that this store has served since it opened the keyspace.
    #[must_use]
    pub fn reads(&self) -> u64 {
        self.reads.load(Ordering::Relaxed)
    }

    /// The compacted revision, or -1 if the keyspace was never compacted.
    ///
    /// # Errors
    /// The engine fails.
    pub fn compact_revision(&self) -> Result<i64, StoreError> {
        Ok(self.read_snapshot()?.meta.compact_revision)
    }

    /// Waits until the versions discarded by a compaction to `revision` no longer count towards this replica's size. If they
    /// are few and scattered, the engine removes them later; [`reclaim`](Self::reclaim) waits for that too.
    pub async fn compacted(&self, revision: i64) {
        self.physical.wait(revision).await;
    }

    pub(crate) fn tables(&self) -> &Tables {
        &self.tables
    }

    /// The bytes of all retained key versions of this keyspace, before compression.
    #[must_use]
    pub fn size_bytes(&self) -> u64 {
        self.written_bytes.load(Ordering::Acquire).saturating_sub(self.physical.freed_bytes())
    }

    /// A hash over the versions up to a revision (0: the newest), equal on all stores at the same revision and
    /// compaction.
    ///
    /// # Errors
    /// The revision is compacted or in the future, or the engine fails.
    pub fn hash_kv(&self, revision: i64) -> Result<KvHash, ReadFailure> {
        let hashed = || {
            let read_snapshot = self.read_snapshot()?;
            let revision = if revision == 0 { read_snapshot.meta.revision } else { revision };
            if revision > read_snapshot.meta.revision {
                return Err(EtcdError::FutureRevision.into());
            }
            if revision < read_snapshot.meta.compact_revision {
                return Err(EtcdError::Compacted.into());
            }
            let hash = hash::versions(&read_snapshot, revision, &mut Throttle::quick())?;
            Ok(KvHash {
                hash: hash::fold(hash),
                revision,
                compact_revision: read_snapshot.meta.compact_revision,
                current_revision: read_snapshot.meta.revision,
            })
        };
        self.noted(hashed()).map_err(ReadFailure)
    }

    /// Hashes the whole state: versions, revisions, leases, idempotency records and control records.
    ///
    /// # Errors
    /// The engine fails.
    pub fn hash(&self) -> Result<u32, StoreError> {
        hash::everything(&self.read_snapshot()?).map(hash::fold)
    }
}

/// The error of a read.
#[derive(Debug)]
pub struct ReadFailure(pub(crate) Fault);

impl ReadFailure {
    /// Returns the request's error, or `None` if the store caused the failure.
    #[must_use]
    pub fn refusal(&self) -> Option<EtcdError> {
        match &self.0 {
            Fault::Request(e) => Some(*e),
            Fault::Answer(_) | Fault::Store(_) => None,
        }
    }
}

impl fmt::Display for ReadFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            Fault::Request(e) => f.write_str(e.message()),
            Fault::Answer(fault) => f.write_str(fault.status().message()),
            Fault::Store(e) => e.fmt(f),
        }
    }
}

impl std::error::Error for ReadFailure {}

/// The result of [`Keyspace::hash_kv`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KvHash {
    /// The hash of the keyspace's key versions up to `revision`.
    pub hash: u32,
    /// The last revision that the hash covers.
    pub revision: i64,
    /// The compacted revision at the time of hashing.
    pub compact_revision: i64,
    /// The keyspace's revision at the time of hashing.
    pub current_revision: i64,
}

/// Validates the revision of a read. Returns `None` if it is the current one.
pub(crate) fn validate_revision(meta: &SlotMeta, revision: i64) -> Result<Option<i64>, EtcdError> {
    if revision <= 0 {
        return Ok(None);
    }
    if revision > meta.revision {
        return Err(EtcdError::FutureRevision);
    }
    if revision < meta.compact_revision {
        return Err(EtcdError::Compacted);
    }
    Ok((revision != meta.revision).then_some(revision))
}
