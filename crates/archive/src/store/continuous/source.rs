//! Reads one group's pieces (its full and incremental backups), and tracks the progress of its backup.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use pontoon_bucket::BucketError;
use pontoon_kv::Keyspace;
use pontoon_kv::archive::{Cut, KeyspaceMark, Moment, Shipment, SideRecords};
use pontoon_kv::internal::log::{LogExport, PinnedLog, pin, position};
use pontoon_kv::internal::{Ownership, Stage};
use pontoon_kv::log::LogState;
use pontoon_raft_core::types::GroupId;
use pontoon_registry::Registry;

use crate::format::envelope::Owner;
use crate::format::piece::{Kind, Piece};
use crate::format::timeline::Sample;
use crate::now_ms;
use crate::store::continuous::bucket_view::BucketView;

/// The overhead of fetching one incremental backup during a restore, as an equivalent number of bytes. It is
/// added to the backup's size to estimate when a new full copy pays off.
const PIECE_COST_BYTES: u64 = 4096;
/// The size of a group's incremental backups triggers a new full copy only once restoring them costs more
/// than a number of bytes from this range, however small the group is. The number differs by group. Otherwise all groups that
/// write at the same rate, such as idle control planes, would be copied in the same seconds.
const FULL_COPY_COST_BYTES_MIN: Range<u64> = 3 << 20..5 << 20;
/// A recovery from quorum loss raises a group's Raft term by this amount. If the term is this far ahead of
/// the group's last backup, that backup may hold entries that the recovery lost, so the next one must be a
/// full copy.
pub(crate) const RECOVERED_TERMS: u64 = 1_000_000;

/// The local replica of a group.
#[derive(Clone, Debug)]
pub(crate) enum Source {
    Keyspace(Arc<Keyspace>),
    Log(Arc<LogState>),
}

/// The failure to upload a group.
#[derive(Clone, Debug, thiserror::Error)]
pub(crate) enum UploadError {
    #[error(transparent)]
    Bucket(#[from] BucketError),
    #[error("the state cannot be read: {0}")]
    Engine(String),
    /// The replica cannot be read yet. This is transient: it happens after an election, or at the start of a
    /// restore into the keyspace.
    #[error("this replica is behind the backup")]
    Behind,
}

pub(crate) fn engine(error: impl std::fmt::Display) -> UploadError {
    UploadError::Engine(error.to_string())
}

impl Source {
    pub(crate) fn group(&self) -> GroupId {
        match self {
            Self::Keyspace(keyspace) => keyspace.group(),
            Self::Log(log) => log.group(),
        }
    }

    /// The ownership state, by the locally applied state.
    pub(crate) fn ownership(&self, registry: &Registry) -> Ownership {
        let is_announced = || registry.restore_source(self.group().0).is_some();
        match self {
            Self::Keyspace(keyspace) => keyspace.ownership(is_announced),
            Self::Log(log) => log.ownership(is_announced),
        }
    }

    /// Whether a load has begun, and is not opened.
    pub(crate) fn is_loading(&self) -> bool {
        match self {
            Self::Keyspace(keyspace) => keyspace.unfinished_restore().is_some(),
            Self::Log(log) => log.control().borrow().loading().is_some(),
        }
    }

    /// The id of the newest fence of a standby.
    pub(crate) fn standby_fence(&self) -> Option<u64> {
        match self {
            Self::Keyspace(keyspace) => keyspace.standby_fence(),
            Self::Log(log) => log.control().borrow().fence(),
        }
    }

    /// Returns the commands, in order, after which `wanted` is the only fence of a standby.
    pub(crate) fn fence_commands(&self, wanted: Option<u64>) -> Vec<Bytes> {
        match self {
            Self::Keyspace(keyspace) => keyspace.fence_commands(wanted),
            Self::Log(log) => log.control().borrow().fence_commands(wanted),
        }
    }

    /// Returns the command that skips `by` revisions or indexes, unless a raise with at least this id is applied.
    pub(crate) fn raise_command(&self, id: u64, by: u64) -> Option<Bytes> {
        match self {
            Self::Keyspace(keyspace) => keyspace.raise_command(id, by),
            Self::Log(log) => log.control().borrow().raise_command(id, by),
        }
    }

    /// Returns the Raft position (term and index) that the replica has applied. A group of the kind log
    /// reports only the index of its last change, so `term`, the group's current term, is used for it.
    pub(crate) fn moment(&self, term: u64) -> Moment {
        match self {
            Self::Keyspace(keyspace) => keyspace.moment(),
            Self::Log(log) => Moment { term, index: position(log) },
        }
    }

    /// Whether the replica has applied entries after `moment`.
    pub(crate) fn has_moved(&self, moment: Moment) -> bool {
        match self {
            Self::Keyspace(keyspace) => keyspace.moment() != moment,
            Self::Log(log) => position(log) != moment.index,
        }
    }

    /// The keyspace's revision, or the index of the log's last change.
    pub(crate) fn revision(&self) -> i64 {
        match self {
            Self::Keyspace(keyspace) => keyspace.revision(),
            Self::Log(log) => position(log).cast_signed(),
        }
    }

    /// The approximate length of a full copy.
    pub(crate) fn size_bytes(&self) -> u64 {
        match self {
            Self::Keyspace(keyspace) => keyspace.size_bytes(),
            Self::Log(log) => log.figures().map_or(0, |figures| figures.bytes),
        }
    }

    /// Whether the replica can be backed up: its state is available, and it is not half loaded.
    pub(crate) fn is_readable(&self) -> bool {
        match self {
            Self::Keyspace(keyspace) => !keyspace.is_withheld() && keyspace.can_be_backed_up(),
            Self::Log(log) => !log.is_withheld() && !self.is_loading(),
        }
    }

    /// Whether the replica is an incoming group that the backup leaves out. Only the copy of a move is backed up, so that the
    /// backup has the keyspace when its source stops serving it.
    pub(crate) fn is_left_out(&self, registry: &Registry) -> bool {
        let Self::Keyspace(keyspace) = self else { return self.ownership(registry).is_incoming() };
        let source = || registry.restore_source(keyspace.group().0);
        match keyspace.ownership(|| source().is_some()) {
            Ownership::Incoming(Stage::Following) => {
                // The source 1 is that of an import, whose caller may have chosen any attempt id.
                !keyspace.can_be_backed_up() || source() <= Some(1)
            }
            ownership => ownership.is_incoming(),
        }
    }

    /// Takes a read snapshot of the replica for an upload. `term` is the term in which this store leads the
    /// group.
    pub(crate) fn snapshot(&self, term: u64) -> Result<Snapshot, UploadError> {
        let (state, mark, side) = match self {
            Self::Keyspace(keyspace) => {
                let cut = keyspace
                    .cut_for_backup()
                    .map_err(|error| if self.is_readable() { engine(error) } else { UploadError::Behind })?;
                let (mark, side) = (cut.mark(), Some(cut.side_records()));
                (State::Keyspace(cut), mark, side)
            }
            Self::Log(log) => {
                let log = pin(log)
                    .map_err(|error| if self.is_readable() { engine(error) } else { UploadError::Behind })?;
                if log.control().loading().is_some() {
                    return Err(UploadError::Behind);
                }
                let moment = Moment { term, index: log.position() };
                let mark = KeyspaceMark { moment, revision: moment.index.cast_signed(), others: None };
                (State::Log(log), mark, None)
            }
        };
        // Upload only once an entry of this leader's term is applied, so that only one store uploads backups
        // that end in a given term. Pruning relies on that: another store's full copy then never ends in the
        // middle of one of this store's incremental backups.
        if mark.moment.term != term {
            return Err(UploadError::Behind);
        }
        let may_be_incoming = matches!(&state, State::Keyspace(cut) if cut.ownership().is_incoming());
        Ok(Snapshot { state, position: Position { mark, side, may_be_incoming }, at_ms: now_ms() })
    }
}

/// The position in a group at which one backup ends, and from which the next incremental backup continues.
#[derive(Clone, Debug)]
pub(crate) struct Position {
    pub(crate) mark: KeyspaceMark,
    /// The keyspace's leases and users at the end of the last backup, so that the next one can store only
    /// their changes. If `None`, the next one stores them all, and so can also follow a backup that it
    /// overlaps.
    side: Option<SideRecords>,
    /// Whether the keyspace was the copy of a move then, or this store cannot tell.
    pub(crate) may_be_incoming: bool,
}

enum State {
    Keyspace(Cut),
    Log(PinnedLog),
}

/// A read snapshot of a group.
pub(crate) struct Snapshot {
    state: State,
    pub(crate) position: Position,
    pub(crate) at_ms: u64,
}

/// Reads the payload of a full or incremental backup from the local replica, with blocking I/O.
#[derive(Debug)]
pub(crate) enum PayloadReader {
    Keyspace(Box<Shipment>),
    Log(LogExport),
}

impl PayloadReader {
    pub(crate) fn read(&mut self) -> Result<Option<Bytes>, UploadError> {
        match self {
            Self::Keyspace(shipment) => shipment.read().map_err(engine),
            Self::Log(shipment) => shipment.read().map_err(engine),
        }
    }
}

impl Snapshot {
    /// The group's ownership state as of this snapshot.
    pub(crate) fn owner(&self) -> Owner {
        match &self.state {
            State::Keyspace(cut) => Owner { fence: cut.fence(), is_incoming: cut.ownership().is_incoming() },
            State::Log(log) => Owner { fence: log.control().fence(), is_incoming: false },
        }
    }

    /// Whether the snapshot has applied Raft entries after `since`, the position at which the group's last
    /// backup ends.
    pub(crate) fn is_after(&self, since: &Position) -> Result<bool, UploadError> {
        let (now, then) = (self.position.mark.moment, since.mark.moment);
        match self.state {
            _ if now < then || now.index < then.index => Err(UploadError::Behind),
            State::Keyspace(_) => Ok(now > then),
            State::Log(_) => Ok(now.index > then.index),
        }
    }

    pub(crate) fn full_copy(&self) -> (Piece, PayloadReader) {
        match &self.state {
            State::Keyspace(cut) => self.of_keyspace(cut.full(), Moment::default()),
            State::Log(log) => self.of_log(log, Kind::Whole, Moment::default()),
        }
    }

    /// Returns an incremental backup of the changes after the position `since`. Returns `None` if the
    /// keyspace has been compacted past that position, so that a full copy is needed.
    pub(crate) fn changes(&self, since: &Position) -> Option<(Piece, PayloadReader)> {
        let after = since.mark.moment;
        Some(match &self.state {
            // A copy that was reloaded has deleted keys at a revision that is backed up already, and is compacted beyond it.
            State::Keyspace(cut) if since.may_be_incoming && cut.compact_revision() > since.mark.revision => {
                return None;
            }
            State::Keyspace(cut) => self.of_keyspace(cut.since(&since.mark, since.side.as_ref())?, after),
            State::Log(log) => self.of_log(log, Kind::Complete, after),
        })
    }

    fn of_keyspace(&self, shipment: Shipment, after: Moment) -> (Piece, PayloadReader) {
        let kind = match (shipment.is_whole, shipment.is_complete) {
            (true, _) => Kind::Whole,
            (false, true) => Kind::Complete,
            (false, false) => Kind::Changes,
        };
        (self.piece(kind, after, shipment.compact_revision), PayloadReader::Keyspace(Box::new(shipment)))
    }

    fn of_log(&self, log: &PinnedLog, kind: Kind, after: Moment) -> (Piece, PayloadReader) {
        let trimmed_at = Some(log.trim().at).filter(|at| *at > after.index).map_or(-1, u64::cast_signed);
        (self.piece(kind, after, trimmed_at), PayloadReader::Log(LogExport::new(log, after.index)))
    }

    /// Removes the restore points that the incremental backup after `since` cannot provide: those before a log's trim, if
    /// that trim has removed entries that were not uploaded yet.
    pub(crate) fn drop_trimmed_points(&self, since: &Position, timeline: &mut Vec<Sample>) {
        let State::Log(log) = &self.state else { return };
        let (trim, uploaded) = (log.trim(), since.mark.moment.index);
        let lost = timeline.partition_point(|sample| sample.index <= uploaded)
            ..timeline.partition_point(|sample| sample.index < trim.at);
        if trim.through > uploaded && !lost.is_empty() && lost.end < timeline.len() {
            timeline[lost.end].from_ms = timeline[lost.start].from_ms;
            timeline.drain(lost);
        }
    }

    fn piece(&self, kind: Kind, after: Moment, compact_revision: i64) -> Piece {
        let KeyspaceMark { moment, revision, .. } = self.position.mark;
        Piece { at: moment, revision, compact_revision, at_ms: self.at_ms, after, kind }
    }
}

/// The progress of a group's backup.
#[derive(Clone, Debug, Default)]
pub(crate) struct Progress {
    /// The position at which the group's last backup ends; `None` if the next one must be a full copy.
    pub(crate) last: Option<Position>,
    /// Whether the bucket has no backup of the group yet.
    pub(crate) is_new: bool,
    /// The time of the oldest data that a restore of the group's latest state reads from batches of
    /// incremental changes; `None` if it reads none. When that data gets too old, the group gets a new full
    /// copy.
    pub(crate) hot_since_ms: Option<u64>,
    /// The position and the length of the last full copy.
    full_copy: (Moment, u64),
    /// The estimated cost, in bytes, of restoring the group's incremental backups since its last full copy.
    cost_bytes: u64,
}

impl Progress {
    /// Derives a group's backup progress from the cached summary of the bucket, which may be outdated. If the
    /// group's backups have a gap, the next one is a full copy.
    pub(crate) fn find(bucket_view: &BucketView, group: u64, term: u64) -> Self {
        let Some(tail) = bucket_view.groups.get(&group) else {
            return Self { is_new: !bucket_view.legacy.contains(&group), ..Self::default() };
        };
        let tip = tail.tip().filter(|tip| term < tip.at.term.saturating_add(RECOVERED_TERMS));
        let Some((tip, full_copy)) = tip.zip(tail.full_copy) else { return Self::default() };
        let mark = KeyspaceMark { moment: tip.at, revision: tip.revision, others: None };
        let costs = tail
            .changes
            .iter()
            .map(|span| span.pieces.saturating_mul(PIECE_COST_BYTES).saturating_add(span.bytes));
        Self {
            last: Some(Position { mark, side: None, may_be_incoming: false }),
            is_new: false,
            hot_since_ms: tail.hot_since_ms(),
            full_copy: (full_copy.last.at, full_copy.bytes),
            cost_bytes: costs.fold(0, u64::saturating_add),
        }
    }

    pub(crate) fn moment(&self) -> Option<Moment> {
        self.last.as_ref().map(|last| last.mark.moment)
    }

    /// Whether the incremental pieces outweigh the last full copy, and a new one of `size_bytes` would at least halve the cost of a
    /// restore. It does not while a group only grows.
    pub(crate) fn wants_full_copy(&self, group: u64, size_bytes: impl FnOnce() -> u64) -> bool {
        let Range { start, end } = FULL_COPY_COST_BYTES_MIN;
        // Fibonacci hashing spreads consecutive ids evenly.
        let offset = (u128::from(group.wrapping_mul(0x9e37_79b9_7f4a_7c15)) * u128::from(end - start)) >> 64;
        self.cost_bytes > self.full_copy.1.max(start + offset as u64)
            && self.cost_bytes.saturating_add(self.full_copy.1) / 2 >= size_bytes()
    }

    /// Updates the group's progress after a successful upload of `piece`, a full or incremental backup.
    /// `is_hot` is `true` if it went into a batch that can hold incremental backups, and not only full
    /// copies.
    pub(crate) fn record(&mut self, piece: &Piece, bytes: u64, is_hot: bool) {
        if piece.kind == Kind::Whole && piece.at >= self.full_copy.0 {
            (self.full_copy, self.cost_bytes, self.is_new) = ((piece.at, bytes), 0, false);
            let has_later_pieces = self.moment().is_some_and(|last| last > piece.at);
            self.hot_since_ms = (is_hot || has_later_pieces).then_some(piece.at_ms);
        } else if piece.at > self.full_copy.0 {
            self.cost_bytes = self.cost_bytes.saturating_add(bytes + PIECE_COST_BYTES);
            self.hot_since_ms.get_or_insert(piece.at_ms);
        }
    }

    /// Makes the group due for a full copy, as if its last one had grown too old.
    pub(crate) fn expire(&mut self) {
        self.hot_since_ms = Some(0);
    }

    /// Records a failed upload, which the bucket may have stored nevertheless. The next incremental backup
    /// then includes all leases and users, so that a restore can apply it with or without the failed one.
    pub(crate) fn record_failure(&mut self) {
        if let Some(last) = &mut self.last {
            last.side = None;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn groups_that_write_at_the_same_rate_get_their_full_copies_at_different_times() {
        const UPLOAD_COST_BYTES: u64 = PIECE_COST_BYTES + 2048;
        let wants = |uploads: u64, group| {
            Progress { cost_bytes: uploads * UPLOAD_COST_BYTES, ..Progress::default() }
                .wants_full_copy(group, || 1 << 20)
        };
        let due = |uploads| (1..=1000).filter(|group| wants(uploads, *group)).count();
        assert_eq!((due(500), due(860)), (0, 1000));
        assert!((500..860).all(|uploads| due(uploads + 1) - due(uploads) <= 6));
    }

    #[test]
    fn a_large_group_gets_a_full_copy_when_its_changes_outweigh_the_last_one() {
        let full_copy = (Moment::default(), 100 << 20);
        let wants = |cost_bytes| {
            Progress { full_copy, cost_bytes, ..Progress::default() }.wants_full_copy(7, || 100 << 20)
        };
        assert_eq!([100 << 20, (100 << 20) + 1].map(wants), [false, true]);
    }

    #[test]
    fn a_group_that_only_grows_gets_no_full_copy_until_it_is_compacted() {
        let progress =
            Progress { full_copy: (Moment::default(), 1000), cost_bytes: 1 << 30, ..Progress::default() };
        assert!(!progress.wants_full_copy(7, || 1 << 30));
        assert!(progress.wants_full_copy(7, || 1 << 29));
    }
}
