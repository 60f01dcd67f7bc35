//! The handle through which a log is read while the apply worker appends to it.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use pontoon_raft_core::types::{GroupId, LogIndex};
use tokio::sync::watch;

use super::control::{Control, used_bytes};
use super::pinned::{LogFigures, PinnedLog};
use super::records::{Head, LogEntry, last_of};
use super::snapshot_records::LogSource;
use crate::access::AccessGate;
use crate::accounts::Account;
use crate::engine::Engine;
use crate::error::StoreError;
use crate::mvcc::frames::SnapshotEncoder;
use crate::mvcc::read_snapshot::ReadSnapshot;
use crate::mvcc::slot::SlotMeta;
use crate::mvcc::state::{LimitState, Tenant};
use crate::ownership::Ownership;

/// A log that is found above the default quota gets twice its size, rounded up to a multiple of this.
const OWN_QUOTA_UNIT_BYTES: u64 = 2 << 20;

/// One log's state on this store. Reads see the locally applied entries; reads and appends never block each other.
pub struct LogState {
    engine: Engine,
    group: GroupId,
    /// The last applied index of the group's Raft log.
    applied: AtomicU64,
    /// Reads fail until this entry is applied, because the state was lost and is still incomplete.
    withheld_until: AtomicU64,
    /// Publishes the index of the log's last entry.
    last: watch::Sender<LogIndex>,
    /// The index of the last command that changed the log.
    position: AtomicU64,
    /// The bytes that count against the quota.
    used_bytes: AtomicU64,
    control: watch::Sender<Control>,
    allowance: LimitState,
    account: Arc<Account>,
    ended: watch::Sender<bool>,
    gate: AccessGate,
}

/// Returns a consistent view of a log's current state.
///
/// # Errors
/// The engine fails, or the replica has lost its state.
pub fn pin(log: &LogState) -> Result<PinnedLog, StoreError> {
    PinnedLog::new(log.read_snapshot()?)
}

/// Returns the index of the last command that changed a log.
#[must_use]
pub fn position(log: &LogState) -> u64 {
    log.position.load(Ordering::Acquire)
}

impl fmt::Debug for LogState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LogState").field("group", &self.group).finish_non_exhaustive()
    }
}

impl Tenant for LogState {
    fn group(&self) -> GroupId {
        self.group
    }

    fn noun(&self) -> &'static str {
        "log"
    }

    fn allowance(&self) -> &LimitState {
        &self.allowance
    }

    fn account(&self) -> &Arc<Account> {
        &self.account
    }

    fn note_delay(&self) {
        self.engine.tables().db.background().note_delay();
    }
}

impl LogState {
    pub(super) fn new(engine: Engine, group: GroupId) -> Arc<Self> {
        Arc::new(Self {
            account: engine.accounts().of(group),
            engine,
            group,
            applied: AtomicU64::new(0),
            withheld_until: AtomicU64::new(0),
            last: watch::Sender::new(LogIndex::ZERO),
            position: AtomicU64::new(0),
            used_bytes: AtomicU64::new(0),
            control: watch::Sender::default(),
            allowance: LimitState::default(),
            ended: watch::Sender::new(false),
            gate: AccessGate::new(group),
        })
    }

    /// Shows a committed state to other tasks.
    pub(super) fn publish(&self, meta: &SlotMeta, head: &Head, control: &Control) {
        let last = last_of(meta);
        if *self.control.borrow() != *control {
            self.control.send_replace(control.clone());
        }
        self.applied(meta.applied);
        self.used_bytes.store(used_bytes(meta, head, control), Ordering::Release);
        self.position.store(last.0.max(head.at).max(control.at), Ordering::Release);
        self.last.send_if_modified(|known| std::mem::replace(known, last) != last);
    }

    /// Records the last applied index of the group's Raft log, which is 0 after this replica's state was
    /// discarded.
    pub(super) fn applied(&self, index: LogIndex) {
        self.applied.store(index.0, Ordering::Release);
    }

    pub(super) fn withhold(&self, until: LogIndex) {
        self.withheld_until.store(until.0, Ordering::Release);
    }

    /// Whether the state was lost and has not been fetched again yet. Reads on this store fail in that case.
    #[must_use]
    pub fn is_withheld(&self) -> bool {
        self.applied.load(Ordering::Acquire) < self.withheld_until.load(Ordering::Acquire)
    }

    pub(super) fn end(&self) {
        self.ended.send_replace(true);
    }

    /// The Raft group that replicates this log.
    #[must_use]
    pub fn group(&self) -> GroupId {
        self.group
    }

    /// This replica's view of the log's access barriers.
    #[must_use]
    pub fn gate(&self) -> &AccessGate {
        &self.gate
    }

    /// Returns a receiver of the index of the last entry on this store.
    #[must_use]
    pub fn last(&self) -> watch::Receiver<LogIndex> {
        self.last.subscribe()
    }

    /// Returns a receiver of the control record on this store.
    #[must_use]
    pub fn control(&self) -> watch::Receiver<Control> {
        self.control.subscribe()
    }

    /// The ownership state, by the locally applied state. `is_announced` tells whether the registry records a source for the log.
    #[must_use]
    pub fn ownership(&self, is_announced: impl FnOnce() -> bool) -> Ownership {
        // This check comes first: a load that begins in between is then seen below.
        let is_announced = *self.last.borrow() == LogIndex::ZERO && is_announced();
        let control = self.control.borrow();
        control.ownership(is_announced && control.source() == 0)
    }

    /// The bytes that count against the log's quota: those of its entries with their ids, and of its snapshot.
    #[must_use]
    pub fn used_bytes(&self) -> u64 {
        self.used_bytes.load(Ordering::Acquire)
    }

    /// Returns the quota of a log that has none of its own. No write takes a log above the stores' `default`, so a log that is above
    /// it is older than that quota, and must keep working.
    #[must_use]
    pub fn default_quota(&self, default: u64) -> u64 {
        let used = self.used_bytes();
        if used > default { used.saturating_mul(2).next_multiple_of(OWN_QUOTA_UNIT_BYTES) } else { default }
    }

    /// Returns a receiver that changes when this replica is closed.
    #[must_use]
    pub fn ended(&self) -> watch::Receiver<bool> {
        self.ended.subscribe()
    }

    fn read_snapshot(&self) -> Result<ReadSnapshot<'_>, StoreError> {
        if self.is_withheld() {
            return Err(StoreError::withheld());
        }
        self.unguarded_read_snapshot()
    }

    fn unguarded_read_snapshot(&self) -> Result<ReadSnapshot<'_>, StoreError> {
        let tables = self.engine.tables();
        // If the replica was closed, report missing state as a removal and not as damage: a replica is closed
        // before it is destroyed.
        ReadSnapshot::of_group(tables, tables.snapshot(), self.group)
            .map_err(|error| if *self.ended.borrow() { StoreError::removed() } else { error })
    }

    /// Takes a snapshot of the log even while client reads are blocked because the state was lost.
    pub(super) fn unguarded_image(&self) -> Result<SnapshotEncoder<LogSource>, StoreError> {
        Ok(LogSource::image(&self.unguarded_read_snapshot()?))
    }

    /// Reads entries in order from the index `from`, within `entries_max` and `bytes_max`. Returns at least one if any
    /// exists. Trimmed entries are skipped.
    ///
    /// # Errors
    /// The engine fails.
    pub fn read(
        &self,
        from: LogIndex,
        entries_max: usize,
        bytes_max: usize,
    ) -> Result<Vec<LogEntry>, StoreError> {
        pin(self)?.read(from, entries_max, bytes_max)
    }

    /// Returns a summary of the log.
    ///
    /// # Errors
    /// The engine fails.
    pub fn figures(&self) -> Result<LogFigures, StoreError> {
        pin(self)?.figures()
    }
}
