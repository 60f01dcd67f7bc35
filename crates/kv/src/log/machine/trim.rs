//! Trims a log. One commit changes the head, which alone decides what readers see. A *sweep* then deletes the trimmed
//! entries and the forgotten ids in steps. It ends before the next command is applied, also after a crash, so no command
//! depends on its progress.

use bytes::Bytes;
use pontoon_raft_core::types::{EntryId, LogIndex};
use prost::Message as _;

use super::LogMachine;
use crate::db::{Batch, Snapshot, Table};
use crate::error::StoreError;
use crate::log::records::{
    Blob, Head, entry_keys, fingerprint, head_key, id_key, last_id, last_of, remembered_key, remembered_keys,
    split_record, split_remembered,
};
use crate::log::trim_command::{REMEMBERED_IDS, Remember, Trim, TrimOutcome, TrimReply};
use crate::mvcc::{keys, slot};

/// The most records, and about the most bytes of entries, that one commit of a sweep deletes.
const STEP_RECORDS_MAX: usize = 1024;
const STEP_BYTES_MAX: u64 = 8 << 20;
/// After a sweep that frees this many bytes, the engine returns the space to the file system at once. Its routine cleaning
/// covers smaller ones.
const RECLAIM_BYTES_MIN: u64 = 4 << 20;

/// A command's outcome, and the number of entries that it removed.
type Effect = (TrimOutcome, u64);

fn nth_key(reader: &Snapshot, table: Table, from: &[u8], skip: u64) -> Result<Bytes, StoreError> {
    let missing = || StoreError::damaged(format!("{}: a log has fewer records than counted", table.name()));
    reader.nth_key(table, from, skip)?.ok_or_else(missing)
}

impl LogMachine {
    pub(super) fn trim_reply(&self, (outcome, removed): Effect) -> Bytes {
        let reply = TrimReply {
            outcome: outcome as i32,
            trimmed: self.head.through,
            trimmed_id: Bytes::copy_from_slice(&self.head.id().0.to_be_bytes()),
            removed,
            snapshot_bytes: self.head.snapshot.map(|snapshot| snapshot.bytes),
            last: last_of(&self.meta).0,
        };
        reply.encode_to_vec().into()
    }

    /// Applies the command with the index `index`. The engine must have all earlier writes.
    pub(super) fn trim(
        &mut self,
        trim: &Trim,
        index: LogIndex,
        writes: &mut Batch,
    ) -> Result<Effect, StoreError> {
        use TrimOutcome::{Done, Interrupted, NoSuchEntry, TooLate};
        // The caller's state includes lost entries, so it must not replace those that are left.
        if trim.through > self.head.through && self.control.lost_at(trim.through).is_some() {
            return Ok((TrimOutcome::Lost, 0));
        }
        if trim.through > last_of(&self.meta).0 {
            return Ok((NoSuchEntry, 0));
        }
        let (reader, mut head) = (self.engine.tables().snapshot(), self.head);
        if trim.through < head.through {
            return Ok((if trim.snapshot.is_some() { TooLate } else { Done }, 0));
        }
        let range = entry_keys(self.slot, head.through, trim.through);
        let removed = reader.totals(Table::History, range.clone())?.records;
        // Indexes have gaps, so the last removed entry may precede the requested index.
        let through = match removed.checked_sub(1) {
            Some(skip) => keys::revision_of(&nth_key(&reader, Table::History, range.start(), skip)?)?
                .main
                .cast_unsigned(),
            None => head.through,
        };
        let snapshot = match &trim.snapshot {
            None if removed == 0 => return Ok((Done, 0)),
            None => None,
            Some(_) if through == 0 => return Ok((NoSuchEntry, 0)),
            Some(chunk) => {
                let is_own =
                    |blob: &Blob| trim.upload != 0 && (blob.upload, blob.through) == (trim.upload, through);
                let is_repeated = |blob: &Blob| trim.more && trim.offset + chunk.len() as u64 <= blob.bytes;
                let mut upload = match head.upload.filter(is_own) {
                    _ if head.snapshot.as_ref().is_some_and(is_own) => return Ok((Done, 0)),
                    Some(upload) if is_repeated(&upload) => return Ok((Done, 0)),
                    Some(upload) if trim.offset == upload.bytes => upload,
                    None if trim.offset == 0 => {
                        self.delete_blob(head.upload, writes);
                        let area = head.snapshot.is_some_and(|snapshot| !snapshot.area);
                        Blob { upload: trim.upload, through, area, ..Blob::default() }
                    }
                    _ => return Ok((Interrupted, 0)),
                };
                self.add_chunk(&mut upload, chunk, writes);
                head.upload = trim.more.then_some(upload);
                if trim.more {
                    self.put_head(head, writes);
                    return Ok((Done, 0));
                }
                // A snapshot is never replaced at the same entry, so all readers get the same one.
                if let Some(stored) = head.snapshot.filter(|_| removed == 0) {
                    self.delete_blob(Some(upload), writes);
                    let is_same = (stored.bytes, stored.crc) == (upload.bytes, upload.crc);
                    if is_same {
                        // A retry of this upload's last chunk must succeed too.
                        head.snapshot = Some(Blob { upload: upload.upload, ..stored });
                    }
                    self.put_head(head, writes);
                    return Ok((if is_same { Done } else { TooLate }, 0));
                }
                Some(upload)
            }
        };
        self.delete_blob(std::mem::replace(&mut head.snapshot, snapshot), writes);
        self.delete_blob(head.upload.take_if(|upload| upload.through < through), writes);
        head.forgotten = self.forgotten_after(&reader, removed)?;
        head.set_through(LogIndex(through), last_id(&reader, self.slot, LogIndex(through))?);
        head.at = index.0;
        self.put_head(head, writes);
        Ok((Done, removed))
    }

    /// Records restored ids as those of trimmed entries at `index`. The engine must have all earlier writes.
    pub(super) fn remember(
        &mut self,
        remember: &Remember,
        index: LogIndex,
        writes: &mut Batch,
    ) -> Result<Effect, StoreError> {
        let (reader, mut head) = (self.engine.tables().snapshot(), self.head);
        let last = remember.records().last().map_or(EntryId::NONE, |(id, _)| id);
        if reader.get(Table::Index, id_key(self.slot, last))?.is_some() {
            return Ok((TrimOutcome::Done, 0));
        }
        if remember.prerequisite != self.last.0.to_be_bytes()[..] || last_of(&self.meta).0 != head.through {
            return Ok((TrimOutcome::Occupied, 0));
        }
        let mut added = 0;
        for (id, fingerprint) in remember.records() {
            if reader.get(Table::Index, id_key(self.slot, id))?.is_none() {
                writes.insert(Table::Index, id_key(self.slot, id), index.0.to_be_bytes());
                writes.insert(Table::Index, remembered_key(self.slot, index, id), fingerprint);
                added += 1;
            }
        }
        self.delete_blob(head.snapshot.take(), writes);
        self.delete_blob(head.upload.take(), writes);
        head.forgotten = self.forgotten_after(&reader, added)?;
        head.set_through(index, last);
        head.at = index.0;
        (self.last, self.meta.revision) = (last, index.0.cast_signed());
        self.put_head(head, writes);
        Ok((TrimOutcome::Done, added))
    }

    /// Returns the index up to which ids can be forgotten once `added` more entries are trimmed.
    fn forgotten_after(&self, reader: &Snapshot, added: u64) -> Result<u64, StoreError> {
        let Head { forgotten, through, .. } = self.head;
        let range = remembered_keys(self.slot, forgotten, through);
        let remembered = reader.totals(Table::Index, range.clone())?.records;
        let excess = (remembered + added).saturating_sub(REMEMBERED_IDS as u64);
        let oldest_kept = if excess == 0 {
            return Ok(forgotten);
        } else if excess < remembered {
            split_remembered(&nth_key(reader, Table::Index, &range.start, excess)?)?.0.0
        } else {
            let entries = entry_keys(self.slot, through, u64::MAX);
            let key = nth_key(reader, Table::History, entries.start(), excess - remembered)?;
            keys::revision_of(&key)?.main.cast_unsigned()
        };
        Ok(oldest_kept - 1)
    }

    pub(super) fn add_chunk(&mut self, blob: &mut Blob, chunk: &[u8], writes: &mut Batch) {
        if !chunk.is_empty() {
            writes.insert(Table::History, blob.key(self.slot, blob.chunks), chunk);
            blob.chunks += 1;
            blob.bytes += chunk.len() as u64;
            blob.crc = crc32c::crc32c_append(blob.crc, chunk);
            self.meta.written_bytes += chunk.len() as u64;
        }
    }

    fn delete_blob(&mut self, blob: Option<Blob>, writes: &mut Batch) {
        if let Some(blob) = blob.filter(|blob| blob.chunks > 0) {
            writes.remove_range(
                Table::History,
                &blob.key(self.slot, 0),
                &blob.key(self.slot, blob.chunks - 1),
            );
            self.meta.written_bytes -= blob.bytes;
        }
    }

    pub(super) fn put_head(&mut self, head: Head, writes: &mut Batch) {
        let record = head.encode_to_vec();
        self.meta.written_bytes =
            self.meta.written_bytes + record.len() as u64 - self.head.encoded_len() as u64;
        writes.insert(Table::History, head_key(self.slot, 0), record);
        self.is_swept &= head.through == self.head.through;
        self.head = head;
    }

    /// Deletes what the head has trimmed or forgotten, if anything is left.
    pub(super) fn sweep(&mut self) -> Result<(), StoreError> {
        let (before, mut is_first_step) = (self.meta.written_bytes, true);
        while !self.is_swept {
            let mut step = self.sweep_step()?;
            self.is_swept = step.is_empty();
            if !self.is_swept {
                let db = &self.engine.tables().db;
                step.insert(Table::Meta, slot::meta_key(self.slot), self.meta.encode());
                // A long sweep is throttled like other bulk work. A small trim does not wait for that work.
                self.last_commit = if is_first_step { db.commit(&step)? } else { db.commit_step(&step)? };
                is_first_step = false;
            }
        }
        let (freed, db) = (before - self.meta.written_bytes, &self.engine.tables().db);
        if freed >= RECLAIM_BYTES_MIN || (freed > 0 && db.is_low_on_space()) {
            db.reclaim_bytes(freed);
        }
        Ok(())
    }

    fn sweep_step(&mut self) -> Result<Batch, StoreError> {
        let (reader, slot, mut step) = (self.engine.tables().snapshot(), self.slot, Batch::default());
        let Head { forgotten, through, .. } = self.head;
        for record in reader.range(Table::Index, remembered_keys(slot, 0, forgotten)).take(STEP_RECORDS_MAX) {
            let (key, _) = record?;
            step.remove(Table::Index, id_key(slot, split_remembered(&key)?.1));
            step.remove(Table::Index, key);
        }
        let (trimmed, mut freed, mut last) = (entry_keys(slot, 0, through), 0, None);
        for record in reader.range(Table::History, trimmed.clone()).take(STEP_RECORDS_MAX) {
            let (key, record) = record?;
            let (index, (id, data)) = (keys::revision_of(&key)?.main.cast_unsigned(), split_record(&record)?);
            if index <= forgotten {
                step.remove(Table::Index, id_key(slot, id));
            } else {
                step.insert(Table::Index, remembered_key(slot, LogIndex(index), id), fingerprint(data));
            }
            (freed, last) = (freed + record.len() as u64, Some(key));
            if freed >= STEP_BYTES_MAX {
                break;
            }
        }
        if let Some(last) = last {
            step.remove_range(Table::History, trimmed.start(), &last);
            self.meta.written_bytes -= freed;
        }
        Ok(step)
    }
}
