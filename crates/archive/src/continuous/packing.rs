//! Reads the groups that are due, and packs their pieces into one batch. Large pieces are set aside for streaming.

use bytes::Bytes;
use pontoon_bucket::{Bucket, Upload};
use pontoon_raft_core::types::GroupId;

use crate::continuous::shipping::{PayloadReader, Position, ShipError, Snapshot, Source, engine};
use crate::format::batch::{self, Builder};
use crate::format::envelope::{Checksum, Header};
use crate::format::piece::{Kind, Piece};
use crate::format::timeline::Sample;

/// A larger piece is streamed into an object of its own.
pub(crate) const PIECE_BYTES_MAX: usize = 4 << 20;
/// At this size a batch is full, and the next one follows without waiting for the interval.
const BATCH_BYTES_MAX: usize = 16 << 20;
/// From this size on a batch takes no optional full copies, so that they do not delay changes.
const OPTIONAL_BYTES_MAX: usize = 4 << 20;
/// The largest full copy in a cold batch. It bounds the number of cold segments, which every store reads at its start.
const COLD_PIECE_BYTES_MAX: u64 = 256 << 10;

/// The reason for a full copy in addition to the changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Rebase {
    /// Restores would read too many pieces.
    Cost,
    /// The chain keeps old segments from being pruned.
    Age,
}

/// A tenure of this store as the leader of a group. Results of earlier tenures are ignored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Tenure {
    pub(crate) group: GroupId,
    pub(crate) number: u64,
}

/// A group that is due.
#[derive(Debug)]
pub(crate) struct Task {
    pub(crate) tenure: Tenure,
    pub(crate) term: u64,
    pub(crate) source: Source,
    pub(crate) since: Option<Position>,
    pub(crate) rebase: Option<Rebase>,
    pub(crate) header: Header,
}

/// Describes a piece while it is uploaded.
#[derive(Debug)]
pub(crate) struct Receipt {
    pub(crate) tenure: Tenure,
    pub(crate) piece: Piece,
    pub(crate) bytes: u64,
    /// The position from which the next piece continues; `None` for an additional full copy.
    pub(crate) position: Option<Position>,
}

/// A batch with the receipts of its pieces.
#[derive(Debug, Default)]
pub(crate) struct Parcel {
    pub(crate) batch: Builder,
    pub(crate) receipts: Vec<Receipt>,
}

/// A piece that is too large for a shared batch.
#[derive(Debug)]
pub(crate) struct Large {
    pub(crate) receipt: Receipt,
    header: Header,
    /// The part of the payload that was read already.
    start: Vec<u8>,
    rest: PayloadReader,
    expected_bytes: u64,
}

/// The uploads of large pieces that may still be started. Full copies have their own, as they can take long.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Slots {
    pub(crate) wholes: usize,
    pub(crate) changes: usize,
}

impl Slots {
    pub(crate) fn of(&mut self, kind: Kind) -> &mut usize {
        if kind == Kind::Whole { &mut self.wholes } else { &mut self.changes }
    }
}

/// Why a task has no piece that continues its chain.
#[derive(Debug)]
pub(crate) enum Skipped {
    /// It has no new entries, or the batch is full.
    Nothing,
    /// A large piece of this kind needs a slot.
    NoSlot(Kind),
    Failed(ShipError),
}

/// The result of [`pack`].
#[derive(Debug, Default)]
pub(crate) struct Packed {
    pub(crate) hot: Parcel,
    pub(crate) cold: Parcel,
    pub(crate) large: Vec<Large>,
    pub(crate) skipped: Vec<(Tenure, Skipped)>,
    /// Groups had to be left for the next batch.
    pub(crate) is_full: bool,
    slots: Slots,
}

/// Reads the groups in order. It blocks. The tasks have the samples up to `observed_ms`.
pub(crate) fn pack(tasks: Vec<Task>, slots: Slots, observed_ms: u64) -> Packed {
    let mut packed = Packed { slots, ..Packed::default() };
    for task in tasks {
        let tenure = task.tenure;
        packed.is_full |= packed.hot.batch.len() >= BATCH_BYTES_MAX;
        let added = if packed.is_full { Err(Skipped::Nothing) } else { packed.add(task, observed_ms) };
        packed.skipped.extend(added.err().map(|why| (tenure, why)));
    }
    packed
}

impl Packed {
    fn add(&mut self, mut task: Task, observed_ms: u64) -> Result<(), Skipped> {
        let snapshot = task.source.snapshot(task.term).map_err(Skipped::Failed)?;
        let has_moved = task.since.as_ref().map_or(Ok(true), |since| snapshot.is_after(since));
        let (has_moved, mark) = (has_moved.map_err(Skipped::Failed)?, snapshot.position.mark);
        if task.header.timeline.last().is_none_or(|sample| sample.index < mark.moment.index) {
            let (from_ms, at_ms) = (if has_moved { observed_ms } else { 0 }, snapshot.at_ms);
            task.header.timeline.push(Sample {
                from_ms,
                at_ms,
                revision: mark.revision,
                index: mark.moment.index,
            });
        }
        if !has_moved {
            self.add_rebase(&task, &snapshot);
            return Err(Skipped::Nothing);
        }
        let changes = task.since.as_ref().and_then(|since| snapshot.changes(since));
        let is_incremental = changes.is_some();
        let piece = changes.unwrap_or_else(|| snapshot.whole());
        self.add_piece(&task, piece, Some(snapshot.position.clone()), false)?;
        if is_incremental {
            self.add_rebase(&task, &snapshot);
        }
        Ok(())
    }

    /// Adds the full copy that the task asks for, if it fits. The next task of the group asks again otherwise.
    fn add_rebase(&mut self, task: &Task, snapshot: &Snapshot) {
        let Some(rebase) = task.rebase else { return };
        let is_cold = rebase == Rebase::Age;
        if (if is_cold { &self.cold } else { &self.hot }).batch.len() < OPTIONAL_BYTES_MAX
            && let Err(Skipped::Failed(error)) = self.add_piece(task, snapshot.whole(), None, is_cold)
        {
            tracing::warn!(group = %task.tenure.group, "cannot make a full copy for the backup: {error}");
        }
    }

    fn add_piece(
        &mut self,
        task: &Task,
        (piece, mut rest): (Piece, PayloadReader),
        position: Option<Position>,
        is_cold: bool,
    ) -> Result<(), Skipped> {
        let expected_bytes = if piece.kind == Kind::Whole { task.source.size_bytes() } else { 0 };
        let is_small = expected_bytes <= if is_cold { COLD_PIECE_BYTES_MAX } else { PIECE_BYTES_MAX as u64 };
        let (mut receipt, mut start) =
            (Receipt { tenure: task.tenure, piece, bytes: 0, position }, Vec::new());
        while is_small && start.len() <= PIECE_BYTES_MAX {
            let Some(bytes) = rest.read().map_err(Skipped::Failed)? else {
                let parcel = if is_cold { &mut self.cold } else { &mut self.hot };
                parcel.batch.add(task.tenure.group.0, piece, &task.header, &start);
                receipt.bytes = start.len() as u64;
                parcel.receipts.push(receipt);
                return Ok(());
            };
            start.extend_from_slice(&bytes);
        }
        let slots = self.slots.of(piece.kind);
        *slots = slots.checked_sub(1).ok_or(Skipped::NoSlot(piece.kind))?;
        self.large.push(Large { receipt, header: task.header.clone(), start, rest, expected_bytes });
        Ok(())
    }
}

impl Large {
    /// Streams the piece into the object `name`: a batch of its own, or for a full copy a plain piece.
    pub(crate) async fn upload(self, bucket: &Bucket, name: &str) -> (Receipt, Result<(), ShipError>) {
        let Self { mut receipt, mut header, start, rest, expected_bytes } = self;
        if receipt.piece.kind != Kind::Whole {
            header = batch::streamed(receipt.tenure.group.0, receipt.piece, &header);
        }
        let mut upload = bucket.upload(name, expected_bytes);
        let result = match stream(&mut upload, name, &header, start, rest).await {
            Ok(()) => upload.finish().await.map_err(ShipError::from),
            Err(error) => {
                upload.abort().await;
                Err(error)
            }
        };
        let result = result.map(|bytes| receipt.bytes = bytes);
        (receipt, result)
    }
}

async fn stream(
    upload: &mut Upload,
    name: &str,
    header: &Header,
    start: Vec<u8>,
    mut rest: PayloadReader,
) -> Result<(), ShipError> {
    let (mut sum, envelope) = Checksum::begin(name, header);
    upload.write(envelope).await?;
    let mut next = Some(Bytes::from(start));
    while let Some(bytes) = next {
        sum.add(&bytes);
        upload.write(bytes).await?;
        let reading = tokio::task::spawn_blocking(move || rest.read().map(|next| (next, rest)));
        (next, rest) = reading.await.map_err(engine)??;
    }
    Ok(upload.write(sum.finish()).await?)
}
