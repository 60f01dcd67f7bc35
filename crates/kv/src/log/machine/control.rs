//! Applies the commands that change a log's control record: fences, raises, and the steps of a load. `ownership.rs` decides
//! which changes of the ownership state are allowed, as it does for keyspaces.

use bytes::Bytes;
use pontoon_proto::v1::LoadLogRequest;
use pontoon_proto::v1::load_log_request::Step as LoadStep;
use pontoon_raft_core::types::{EntryId, LogIndex};
use prost::Message as _;

use super::LogMachine;
use crate::archive::log::{LogRecord, LogRecordKind};
use crate::db::{Batch, Table};
use crate::log::control::{CONTROL_KEY, Control, LOST_RANGES_MAX, OFFSET_MAX, Raise, SavedControl, Step};
use crate::log::records::{Blob, head_key, id_key, last_of, remembered_key};
use crate::log::trim_command::{SNAPSHOT_BYTES_MAX, TrimOutcome};
use crate::ownership::{Event, Load, Ownership, next};

fn id_of(record: &LogRecord) -> Option<EntryId> {
    let id = EntryId(u128::from_be_bytes(record.id[..].try_into().ok()?));
    (id != EntryId::NONE).then_some(id)
}

impl LogMachine {
    /// Applies the command with the index `index`.
    pub(super) fn change_control(&mut self, step: Step, index: LogIndex, writes: &mut Batch) -> TrimOutcome {
        let control = match step {
            Step::Fence(id) => self.after(Event::Fence { id, is_set: true }),
            Step::Unfence(id) => self.after(Event::Fence { id, is_set: false }),
            // An unfinished load has had no readers, and skips indexes when it is opened.
            Step::Raise(Raise { id, by }) => {
                if self.control.loading().is_none() && (id == 0 || id > self.control.raised) {
                    let mut control = Control::clone(&self.control);
                    control.raised = id.max(control.raised);
                    control.skip(by, last_of(&self.meta).0, index.0);
                    self.put_control(control, writes);
                }
                return TrimOutcome::Done;
            }
            Step::PassFloor(offset) => {
                if self.control.ownership(false) == Ownership::Serving && offset > self.control.offset {
                    let mut control = Control::clone(&self.control);
                    control.skip(offset - control.offset, last_of(&self.meta).0, index.0);
                    self.put_control(control, writes);
                }
                return TrimOutcome::Done;
            }
            Step::Load(request) => return self.load(request, index, writes),
        };
        if let Some(mut control) = control.filter(|control| *control != self.control) {
            control.at = index.0;
            self.put_control(control, writes);
        }
        TrimOutcome::Done
    }

    /// Returns the control record after an event, or `None` if the ownership state does not allow that event.
    fn after(&self, event: Event) -> Option<Control> {
        next(&self.control.records(), event).ok().map(|records| self.control.with_records(records))
    }

    fn load(&mut self, request: LoadLogRequest, index: LogIndex, writes: &mut Batch) -> TrimOutcome {
        let LoadLogRequest { source, requests: pieces, step, .. } = request;
        let (is_own, load) = (source == self.control.source(), self.control.records().load);
        let last = last_of(&self.meta).0;
        let control = match step {
            _ if source == 0 => return TrimOutcome::Invalid,
            Some(LoadStep::GiveUp(_)) => self.after(Event::GiveUp { attempt: source, pieces }),
            // A repeated request has taken effect.
            _ if is_own && load.is_none() => return TrimOutcome::Done,
            Some(LoadStep::Begin(_)) if is_own => return TrimOutcome::Done,
            Some(LoadStep::Records(_)) if is_own && load.is_some_and(|load| pieces < load.pieces) => {
                return TrimOutcome::Done;
            }
            _ if self.control.fence().is_some() => return TrimOutcome::NotServed,
            Some(LoadStep::Begin(position)) if position <= OFFSET_MAX => {
                let is_blank = last == 0 && self.control.source() == 0;
                self.after(Event::Begin { load: Control::new_load(source), is_blank }).map(|mut control| {
                    control.offset = control.offset.max(position);
                    control.lost.clear();
                    control
                })
            }
            Some(LoadStep::Begin(_)) | None => return TrimOutcome::Invalid,
            _ if !is_own => None,
            Some(LoadStep::Records(records)) => {
                let advanced = load.filter(|load| load.pieces == pieces);
                let advanced = advanced.map(|load| Event::Advance(Load { pieces: pieces + 1, ..load }));
                let Some(mut control) = advanced.and_then(|event| self.after(event)) else {
                    return TrimOutcome::Occupied;
                };
                let Some(records) = self.decode_records(records) else { return TrimOutcome::Invalid };
                records.iter().for_each(|record| self.load_record(record, &mut control, writes));
                Some(control)
            }
            Some(LoadStep::Open(skip)) => self.after(Event::Open { pieces }).map(|mut control| {
                control.skip(skip, last, index.0);
                control
            }),
        };
        let Some(control) = control else { return TrimOutcome::Occupied };
        self.put_control(control, writes);
        TrimOutcome::Done
    }

    /// Decodes the records of one request. Returns `None` unless all of them continue the log's current state.
    fn decode_records(&self, mut bytes: Bytes) -> Option<Vec<LogRecord>> {
        let (mut last, mut through) = (last_of(&self.meta).0, self.head.through);
        let (mut snapshot_bytes, mut records) = (self.head.snapshot.map(|blob| blob.bytes), Vec::new());
        while !bytes.is_empty() {
            let record = LogRecord::decode_length_delimited(&mut bytes).ok()?;
            let (index, has_id) = (record.index, id_of(&record).is_some());
            let is_valid = match LogRecordKind::try_from(record.kind).ok()? {
                LogRecordKind::Trim => {
                    let is_first = std::mem::replace(&mut last, record.through) == 0;
                    (through, snapshot_bytes) = (record.through, record.snapshot_bytes.map(|_| 0));
                    is_first && has_id && record.forgotten < through && through <= index
                }
                LogRecordKind::TrimmedId => {
                    has_id && (1..=through).contains(&index) && record.data.len() == 8
                }
                LogRecordKind::Chunk => {
                    snapshot_bytes = snapshot_bytes.map(|bytes| bytes + record.data.len() as u64);
                    snapshot_bytes.is_some_and(|bytes| bytes <= SNAPSHOT_BYTES_MAX)
                }
                LogRecordKind::Entry => has_id && std::mem::replace(&mut last, index) < index,
                LogRecordKind::Control => {
                    let lost = SavedControl::decode(record.data.clone()).ok()?.lost;
                    lost.len() <= LOST_RANGES_MAX
                        && lost.iter().all(|it| it.after <= last && it.through <= self.control.offset)
                }
            };
            if !is_valid || index > self.control.offset {
                return None;
            }
            records.push(record);
        }
        Some(records)
    }

    /// Writes a record that [`Self::decode_records`] has accepted.
    fn load_record(&mut self, record: &LogRecord, control: &mut Control, writes: &mut Batch) {
        let (index, id, mut head) = (LogIndex(record.index), id_of(record).unwrap_or_default(), self.head);
        match record.kind() {
            LogRecordKind::Trim => {
                head.set_through(LogIndex(record.through), id);
                (head.at, head.forgotten) = (record.index, record.forgotten);
                head.snapshot =
                    record.snapshot_bytes.map(|_| Blob { through: head.through, ..Blob::default() });
                (self.last, self.meta.revision) = (id, record.through.cast_signed());
                self.put_head(head, writes);
            }
            LogRecordKind::TrimmedId => {
                writes.insert(Table::Index, id_key(self.slot, id), record.index.to_be_bytes());
                writes.insert(Table::Index, remembered_key(self.slot, index, id), &record.data[..]);
            }
            LogRecordKind::Chunk => {
                if let Some(snapshot) = &mut head.snapshot {
                    self.add_chunk(snapshot, &record.data, writes);
                }
                self.put_head(head, writes);
            }
            LogRecordKind::Entry => self.put_entry(index, id, &record.data, writes),
            LogRecordKind::Control => {
                control.lost = SavedControl::decode(record.data.clone()).unwrap_or_default().lost;
            }
        }
    }

    fn put_control(&mut self, control: Control, writes: &mut Batch) {
        let record = control.encode_to_vec();
        // The record's bytes end the size of zero by which an empty log is recognized.
        self.meta.revision = last_of(&self.meta).0.cast_signed();
        self.meta.written_bytes =
            self.meta.written_bytes + record.len() as u64 - self.control.encoded_len() as u64;
        writes.insert(Table::History, head_key(self.slot, CONTROL_KEY), record);
        self.control = control;
    }
}
