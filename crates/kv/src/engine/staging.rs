//! Receives a snapshot from another store, and writes it under a fresh key prefix (slot). `mvcc/frames.rs`
//! describes the format.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use pontoon_node::state_machine::{SNAPSHOT_CHUNK_BYTES_MAX, SnapshotSink};
use pontoon_platform::sync::Mutex;
use pontoon_raft_core::types::LogIndex;

use crate::db::{Batch, Table};
use crate::engine::Engine;
use crate::engine::background::Clear;
use crate::engine::slots;
use crate::error::StoreError;
use crate::mvcc::frames::{Header, Parser, Records, Staged, bad};
use crate::mvcc::slot::{self, SlotMeta, SlotState};

/// Cancels the reception of a snapshot when a newer one replaces it, or when its group is destroyed.
#[derive(Clone, Default)]
pub(crate) struct StagingFlag(Arc<Reception>);

#[derive(Default)]
struct Reception {
    is_cancelled: AtomicBool,
    /// Held from a check of the flag until the end of the commit that it allows.
    committing: Mutex<()>,
}

impl StagingFlag {
    pub(crate) fn cancel(&self) {
        self.0.is_cancelled.store(true, Ordering::Release);
    }

    /// Cancels the reception, and waits until it can commit nothing more.
    pub(super) fn stop(&self) {
        self.cancel();
        drop(self.0.committing.lock());
    }

    fn check(&self) -> io::Result<()> {
        if self.0.is_cancelled.load(Ordering::Acquire) {
            return Err(io::Error::other(
                "a newer snapshot has replaced this one, or the replica is destroyed",
            ));
        }
        Ok(())
    }
}

/// Receives a Raft snapshot from another store, and writes it to the engine.
pub(crate) struct SnapshotReceiver<R> {
    engine: Engine,
    /// The applied index that the received snapshot must have.
    index: LogIndex,
    staged: Staged,
    batch_bytes: usize,
    records: R,
    flag: StagingFlag,
    parser: Parser,
    have_header: bool,
    finished: bool,
}

impl<R: Records> SnapshotReceiver<R> {
    /// Begins to receive the snapshot at `index` for the group whose live state is `live`. Cancels the reception in
    /// `staging`, if any.
    pub(crate) fn begin(
        engine: &Engine,
        live: &SlotMeta,
        staging: &mut Option<StagingFlag>,
        index: LogIndex,
    ) -> Result<Self, StoreError> {
        let flag = StagingFlag::default();
        if let Some(earlier) = staging.replace(flag.clone()) {
            earlier.cancel();
        }
        slots::discard_overtaken(engine, live.group, live.applied)?;
        let tables = engine.tables();
        let slot = engine.take_slot();
        let mut meta = SlotMeta::new(live.group, SlotState::Staging);
        meta.applied = index;
        tables.put_slot(slot, &meta)?;
        engine.note_image(live.group, slot);
        engine.receptions().insert((live.group, slot), flag.clone());
        let staged = Staged { slot, meta, batch: Batch::default() };
        Ok(Self {
            engine: engine.clone(),
            index,
            staged,
            batch_bytes: 0,
            records: R::default(),
            flag,
            parser: Parser::default(),
            have_header: false,
            finished: false,
        })
    }

    fn header(&mut self, header: &Header) -> io::Result<()> {
        if header.applied != self.index {
            return Err(bad(format_args!("as of entry {}, expected {}", header.applied, self.index)));
        }
        self.staged.meta.term = header.term;
        self.have_header = true;
        self.records.begin(&mut self.staged, header)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.records.flush(&mut self.staged);
        self.batch_bytes = 0;
        let batch = std::mem::take(&mut self.staged.batch);
        let _committing = self.flag.0.committing.lock();
        self.flag.check()?;
        self.engine.tables().db.load(&batch).map(drop).map_err(io::Error::other)
    }
}

impl<R: Records> SnapshotSink for SnapshotReceiver<R> {
    fn write(&mut self, chunk: Bytes) -> io::Result<()> {
        self.flag.check()?;
        if self.parser.ended() {
            return Err(bad("it has trailing data"));
        }
        self.parser.feed(&chunk);
        if !self.have_header {
            let Some(header) = self.parser.header()? else { return Ok(()) };
            self.header(&header)?;
        }
        while let Some(frame) = self.parser.next()? {
            self.records.add(&mut self.staged, &frame)?;
            self.batch_bytes += frame.bytes.len();
            if self.batch_bytes >= SNAPSHOT_CHUNK_BYTES_MAX {
                self.flush()?;
            }
        }
        if self.parser.ended() && !self.parser.rest().is_empty() {
            return Err(bad("it has trailing data"));
        }
        Ok(())
    }

    fn finish(mut self: Box<Self>) -> io::Result<()> {
        if !self.parser.ended() {
            return Err(bad("its end is missing"));
        }
        self.flag.check()?;
        self.records.end(&mut self.staged)?;
        let Staged { slot, meta, batch } = &mut self.staged;
        meta.state = SlotState::Staged;
        batch.insert(Table::Meta, slot::meta_key(*slot), meta.encode());
        self.flush()?;
        self.engine.tables().db.persist().map_err(io::Error::other)?;
        self.finished = true;
        Ok(())
    }
}

impl<R> Drop for SnapshotReceiver<R> {
    fn drop(&mut self) {
        self.engine.receptions().remove(&(self.staged.meta.group, self.staged.slot));
        if !self.finished {
            self.engine.submit(Clear::new(self.staged.slot));
        }
    }
}
