//! Turns the file of a saved log into the requests of a load.

use std::collections::VecDeque;
use std::path::Path;

use anyhow::ensure;
use bytes::Bytes;
use pontoon_kv::internal::log::{LogRecord, LogRecordKind, REMEMBERED_IDS, SavedControl, fingerprint};
use prost::Message as _;
use ring::digest::{Context, SHA256};

use crate::restore::keyspace;
use crate::snapshot::log_file::Records;

/// The size of a request, unless it has a single record.
const REQUEST_BYTES_MAX: usize = 512 << 10;

/// A saved log. Its file may also have entries and snapshots that a later trim has replaced.
pub(super) struct SavedLog<'a> {
    path: &'a Path,
    trim: Option<LogRecord>,
    /// The ids of the most recently trimmed entries.
    ids: VecDeque<LogRecord>,
    control: SavedControl,
    /// The greatest index in the records.
    pub(super) position: u64,
}

fn records(path: &Path) -> anyhow::Result<impl Iterator<Item = anyhow::Result<LogRecord>> + use<>> {
    let mut file = Records::open(path)?;
    Ok(std::iter::from_fn(move || file.next().transpose()))
}

impl<'a> SavedLog<'a> {
    pub(super) fn read(path: &'a Path) -> anyhow::Result<Self> {
        let (mut trim, mut control, mut last, mut chunk_bytes) = (None, SavedControl::default(), 0, 0);
        for record in records(path)? {
            let record = record?;
            match record.kind() {
                LogRecordKind::Entry => last = record.index.max(last),
                LogRecordKind::Trim => {
                    (last, chunk_bytes, trim) = (record.through.max(last), 0, Some(record));
                }
                LogRecordKind::Chunk => chunk_bytes += record.data.len() as u64,
                LogRecordKind::Control => control = SavedControl::decode(record.data)?,
                LogRecordKind::TrimmedId => {}
            }
        }
        control.lost.retain(|lost| lost.after <= last);
        let changes =
            control.lost.iter().map(|lost| lost.through).chain(trim.as_ref().map(|trim| trim.index));
        let (position, mut ids) = (changes.fold(last, u64::max), VecDeque::new());
        if let Some(trim) = &mut trim {
            let bytes = trim.snapshot_bytes.unwrap_or(0);
            ensure!(
                chunk_bytes == bytes,
                "the saved snapshot has {chunk_bytes} bytes instead of {bytes}; the backup is damaged"
            );
            ids = Self::trimmed_ids(path, trim.through)?;
            trim.forgotten =
                ids.front().filter(|_| ids.len() == REMEMBERED_IDS).map_or(0, |oldest| oldest.index - 1);
        }
        Ok(Self { path, trim, ids, control, position })
    }

    fn trimmed_ids(path: &Path, through: u64) -> anyhow::Result<VecDeque<LogRecord>> {
        let mut ids = VecDeque::new();
        for record in records(path)? {
            let record = record?;
            ids.push_back(match record.kind() {
                LogRecordKind::Entry if record.index <= through => LogRecord {
                    kind: LogRecordKind::TrimmedId.into(),
                    data: Bytes::copy_from_slice(&fingerprint(&record.data)),
                    ..record
                },
                LogRecordKind::TrimmedId => record,
                _ => continue,
            });
            if ids.len() > REMEMBERED_IDS {
                ids.pop_front();
            }
        }
        Ok(ids)
    }

    /// The id of the last trimmed entry.
    pub(super) fn trimmed_id(&self) -> Option<&Bytes> {
        self.trim.as_ref().map(|trim| &trim.id)
    }

    /// Returns the chunks of the snapshot, and the entries that are not trimmed.
    pub(super) fn contents(&self) -> anyhow::Result<impl Iterator<Item = anyhow::Result<LogRecord>> + use<>> {
        let (at, through) = self.trim.as_ref().map_or((0, 0), |trim| (trim.index, trim.through));
        let is_current = move |record: &LogRecord| match record.kind() {
            LogRecordKind::Chunk => record.index == at,
            LogRecordKind::Entry => record.index > through,
            _ => false,
        };
        Ok(records(self.path)?.filter(move |record| record.as_ref().map_or(true, is_current)))
    }

    /// Returns the records of each request. They depend only on the log's state, so another run can continue the load.
    pub(super) fn requests(&self) -> anyhow::Result<impl Iterator<Item = anyhow::Result<Bytes>>> {
        let (kind, data) = (LogRecordKind::Control.into(), self.control.encode_to_vec().into());
        let control = LogRecord { kind, data, ..LogRecord::default() };
        let head = self.trim.iter().chain(&self.ids).cloned().map(Ok);
        let mut records = head.chain(self.contents()?).chain([Ok(control)]).peekable();
        Ok(std::iter::from_fn(move || {
            let mut request = Vec::new();
            while let Some(record) = records.next_if(|next| {
                request.is_empty()
                    || next.as_ref().is_ok_and(|it| request.len() + it.encoded_len() <= REQUEST_BYTES_MAX)
            }) {
                match record {
                    Ok(record) => request.extend(record.encode_length_delimited_to_vec()),
                    Err(error) => return Some(Err(error)),
                }
            }
            (!request.is_empty()).then(|| Ok(request.into()))
        }))
    }

    /// Returns the id of the data. A later run recognises its own work by it.
    pub(super) fn source(&self) -> anyhow::Result<u64> {
        let mut sum = Context::new(&SHA256);
        for request in self.requests()? {
            sum.update(&request?);
        }
        Ok(keyspace::fingerprint(&[sum.finish().as_ref()]))
    }
}
