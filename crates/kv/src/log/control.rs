//! A log's *control record*: its ownership state, the offset of its indexes, and the indexes that it has lost.
//!
//! An entry's index is the Raft index of its append plus the offset. A copy starts with an offset above all saved indexes, so
//! these stay valid. Where entries may be lost, the offset skips every index that they can have had.
//!
//! The record and its commands need the cluster version 0.5. A log without the record serves, and has the offset 0.

use bytes::Bytes;
use pontoon_proto::v1::{LoadLogRequest, LostIndexes, MoveState};
use pontoon_registry::internal::NameFloor;
use prost::Message;

use super::records::{Head, head_key};
use super::trim_command::{decode, encode};
use crate::db::{Snapshot, Table};
use crate::error::StoreError;
use crate::mvcc::slot::SlotMeta;
use crate::ownership::{Load, Ownership, Records};

/// The first byte of a [`ControlCommand`].
const COMMAND: u8 = 60;
/// The record's key among those that precede the entries.
pub(super) const CONTROL_KEY: u32 = 60;
/// The greatest offset. Keys store an index as an `i64`.
pub(super) const OFFSET_MAX: u64 = 1 << 62;
/// The most ranges of lost indexes that a log remembers. Each restore or recovery adds at most one.
pub(super) const LOST_RANGES_MAX: usize = 1024;

/// The progress of an unfinished load.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
struct Loading {
    #[prost(uint64, tag = "1")]
    requests: u64,
    #[prost(bool, tag = "2")]
    given_up: bool,
}

/// A log's control record.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Control {
    #[prost(uint64, tag = "1")]
    pub(super) offset: u64,
    /// The index of the last command that fenced, unfenced, raised or opened the log.
    #[prost(uint64, tag = "2")]
    pub(super) at: u64,
    #[prost(message, repeated, tag = "3")]
    pub(super) lost: Vec<LostIndexes>,
    #[prost(uint64, repeated, tag = "4")]
    fences: Vec<u64>,
    /// The id of the last raise that has one.
    #[prost(uint64, tag = "5")]
    pub(super) raised: u64,
    /// The id of the copy that is or was loaded.
    #[prost(fixed64, tag = "6")]
    source: u64,
    #[prost(message, optional, tag = "7")]
    loading: Option<Loading>,
}

/// The data of a backup's record of the kind `Control`.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct SavedControl {
    /// The lost indexes, in ascending order.
    #[prost(message, repeated, tag = "3")]
    pub lost: Vec<LostIndexes>,
}

impl Control {
    pub(super) fn read(reader: &Snapshot, slot: u64) -> Result<Self, StoreError> {
        let record = reader.get(Table::History, head_key(slot, CONTROL_KEY))?.unwrap_or_default();
        Self::decode(record)
            .map_err(|_| StoreError::damaged("history: a log's control record cannot be decoded"))
    }

    /// The load that this record begins with, for the copy `source`.
    pub(super) fn new_load(source: u64) -> Load {
        Load { attempt: source, revision: 1, ..Load::default() }
    }

    fn load(&self) -> Option<Load> {
        let Loading { requests, given_up } = self.loading?;
        Some(Load { pieces: requests, given_up, ..Self::new_load(self.source) })
    }

    pub(super) fn records(&self) -> Records {
        Records { load: self.load(), fences: self.fences.iter().copied().collect(), ..Records::default() }
    }

    pub(super) fn with_records(&self, Records { load, fences, .. }: Records) -> Self {
        Self {
            fences: fences.into_iter().collect(),
            source: load.map_or(self.source, |load| load.attempt),
            loading: load.map(|load| Loading { requests: load.pieces, given_up: load.given_up }),
            ..self.clone()
        }
    }

    /// `is_announced` says that the log is blank, and that the registry announces a load.
    pub(super) fn ownership(&self, is_announced: bool) -> Ownership {
        Ownership::new(self.load(), is_announced, !self.fences.is_empty(), MoveState::default())
    }

    /// Skips `by` indexes at the command with the index `index`. `last` is the index of the last entry.
    pub(super) fn skip(&mut self, by: u64, last: u64, index: u64) {
        let by = by.min(OFFSET_MAX - self.offset);
        (self.offset, self.at) = (self.offset + by, index + by);
        if by > 0 {
            self.lost.pop_if(|lost| lost.after == last);
            self.lost.push(LostIndexes { after: last, through: self.at });
            self.lost.drain(..self.lost.len().saturating_sub(LOST_RANGES_MAX));
        }
    }

    /// The id of the newest fence of a standby.
    #[must_use]
    pub fn fence(&self) -> Option<u64> {
        self.fences.last().copied()
    }

    /// The id of the copy that is or was loaded; 0 if no load has begun.
    #[must_use]
    pub fn source(&self) -> u64 {
        self.source
    }

    /// The number of requests that an unfinished load has applied, and whether it was given up.
    #[must_use]
    pub fn loading(&self) -> Option<(u64, bool)> {
        self.loading.map(|loading| (loading.requests, loading.given_up))
    }

    /// The indexes at which entries may have been lost, in ascending order.
    #[must_use]
    pub fn lost(&self) -> &[LostIndexes] {
        &self.lost
    }

    /// Returns the range of lost indexes that contains `index`.
    #[must_use]
    pub fn lost_at(&self, index: u64) -> Option<LostIndexes> {
        self.lost.iter().copied().find(|lost| lost.after < index && index <= lost.through)
    }

    /// Returns the commands, in order, after which `wanted` is the log's only fence.
    #[must_use]
    pub fn fence_commands(&self, wanted: Option<u64>) -> Vec<Bytes> {
        let missing = wanted.filter(|id| !self.fences.contains(id)).map(Step::Fence);
        let outdated = self.fences.iter().copied().filter(|id| Some(*id) != wanted).map(Step::Unfence);
        missing.into_iter().chain(outdated).map(Step::command).collect()
    }

    /// Returns the command that skips `by` indexes, unless the log has applied a raise with at least this id.
    #[must_use]
    pub fn raise_command(&self, id: u64, by: u64) -> Option<Bytes> {
        (id > self.raised).then(|| Step::Raise(Raise { id, by }).command())
    }

    /// Returns the command that skips the indexes of earlier logs with this log's name, unless the next index is above them.
    #[must_use]
    pub fn floor_command(&self, floor: NameFloor) -> Option<Bytes> {
        let is_passed = self.offset >= floor.revision.unsigned_abs().min(OFFSET_MAX)
            || floor.next_revision() == 0
            || (floor.is_guess && self.source != 0);
        (!is_passed).then(|| Step::PassFloor(floor.next_revision().unsigned_abs()).command())
    }
}

/// Returns the bytes that count against a log's quota: those of its entries with their ids, and of its snapshot.
pub(super) fn used_bytes(meta: &SlotMeta, head: &Head, control: &Control) -> u64 {
    let metadata = (head.encoded_len() + control.encoded_len()) as u64;
    meta.written_bytes.saturating_sub(metadata + head.upload.map_or(0, |upload| upload.bytes))
}

/// Returns the command that skips `by` indexes after a recovery from quorum loss.
#[must_use]
pub fn recovery_raise(by: u64) -> Bytes {
    Step::Raise(Raise { id: 0, by }).command()
}

/// Returns the command for a step of a load. Its reply is a `TrimReply`.
#[must_use]
pub fn load_command(request: LoadLogRequest) -> Bytes {
    Step::Load(LoadLogRequest { name: String::new(), id: 0, ..request }).command()
}

#[derive(Clone, PartialEq, Message)]
struct ControlCommand {
    #[prost(oneof = "Step", tags = "1, 2, 3, 4, 5")]
    step: Option<Step>,
}

/// A change of the control record.
#[derive(Clone, PartialEq, prost::Oneof)]
pub(super) enum Step {
    #[prost(uint64, tag = "1")]
    Fence(u64),
    #[prost(uint64, tag = "2")]
    Unfence(u64),
    #[prost(message, tag = "3")]
    Raise(Raise),
    #[prost(message, tag = "4")]
    Load(LoadLogRequest),
    /// Raises the offset to this value, unless it is there already.
    #[prost(uint64, tag = "5")]
    PassFloor(u64),
}

#[derive(Clone, Copy, PartialEq, Message)]
pub(super) struct Raise {
    /// A raise with an id other than 0 is applied once.
    #[prost(uint64, tag = "1")]
    pub(super) id: u64,
    #[prost(uint64, tag = "2")]
    pub(super) by: u64,
}

impl Step {
    fn command(self) -> Bytes {
        encode(COMMAND, &ControlCommand { step: Some(self) })
    }

    pub(super) fn of(command: &Bytes) -> Option<Self> {
        decode::<ControlCommand>(COMMAND, command)?.step
    }

    /// Whether `command` must be applied on a full disk too. A fence that waited for space would block a switchover.
    pub(super) fn is_urgent(command: &Bytes) -> bool {
        Self::of(command).is_some_and(|step| !matches!(step, Self::Load(_)))
    }
}
