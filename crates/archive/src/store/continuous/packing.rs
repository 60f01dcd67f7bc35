//! Reads the groups that are due for an upload, and packs their pieces (full or incremental backups) into one
//! batch object. Large pieces are set aside to be streamed.

use bytes::Bytes;
use pontoon_bucket::{Bucket, Key};
use pontoon_platform::task::spawn_blocking;
use pontoon_raft_core::types::GroupId;

use crate::format::batch::{self, Builder};
use crate::format::envelope::{Header, Owner, PieceWriter};
use crate::format::piece::{Kind, Piece};
use crate::format::timeline::Sample;
use crate::store::continuous::source::{PayloadReader, Position, Snapshot, Source, UploadError, engine};

/// A full or incremental backup of one group that is larger than this is streamed into an object of its own.
pub(crate) const PIECE_BYTES_MAX: usize = 4 << 20;
/// At this size a batch is full, and the next one follows without waiting for the interval.
const BATCH_BYTES_MAX: usize = 16 << 20;
/// Once a batch has this size, it takes no more full copies that only serve to shorten a restore or to allow
/// pruning. They would delay the upload of the groups' changes.
const OPTIONAL_BYTES_MAX: usize = 4 << 20;
/// The largest full copy that may share a batch of only full copies; a larger one gets its own object. Every
/// store reads the indexes of all such batches when it starts, and this limit keeps them few.
const COLD_PIECE_BYTES_MAX: u64 = 256 << 10;

/// The reason for uploading a full copy of a group in addition to its incremental backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Rebase {
    /// A restore would read too many incremental backups.
    Cost,
    /// Restoring the group's latest state needs old batches in the bucket, which keeps them from being
    /// pruned.
    Age,
}

/// One uninterrupted period in which this store leads a group. Upload results from earlier periods are ignored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Leadership {
    pub(crate) group: GroupId,
    pub(crate) number: u64,
}

/// The input for reading one group's next full or incremental backup from its local replica.
#[derive(Debug)]
pub(crate) struct Task {
    pub(crate) leadership: Leadership,
    pub(crate) term: u64,
    pub(crate) source: Source,
    pub(crate) since: Option<Position>,
    pub(crate) rebase: Option<Rebase>,
    pub(crate) header: Header,
    /// The key that seals the group's pieces.
    pub(crate) key: Option<Key>,
    /// Any change that the header's timeline lacks was committed after this time.
    pub(crate) observed_ms: u64,
}

/// The metadata of a piece (a full or incremental backup) that is being uploaded. It updates the group's
/// progress when the upload succeeds.
#[derive(Debug)]
pub(crate) struct Receipt {
    pub(crate) leadership: Leadership,
    pub(crate) piece: Piece,
    pub(crate) bytes: u64,
    pub(crate) is_sealed: bool,
    /// The position from which the group's next incremental backup continues. `None` for an extra full copy,
    /// which is uploaded alongside the incremental backups and does not change where they continue.
    pub(crate) position: Option<Position>,
}

/// An encoded batch, with the metadata of each group's backup in it.
#[derive(Debug, Default)]
pub(crate) struct PackedBatch {
    pub(crate) batch: Builder,
    pub(crate) receipts: Vec<Receipt>,
}

/// A full or incremental backup that is too large to share a batch with other groups, and is streamed into an
/// object of its own.
#[derive(Debug)]
pub(crate) struct Large {
    pub(crate) receipt: Receipt,
    header: Header,
    key: Option<Key>,
    /// The start of the backup's payload, which was already read from the replica.
    start: Vec<u8>,
    rest: PayloadReader,
    expected_bytes: u64,
}

/// The free slots for concurrent uploads of backups that are too large for a shared batch. Full copies have
/// separate slots, because they can take long.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Slots {
    pub(crate) full_copies: usize,
    pub(crate) changes: usize,
}

impl Slots {
    pub(crate) fn of(&mut self, kind: Kind) -> &mut usize {
        if kind == Kind::Whole { &mut self.full_copies } else { &mut self.changes }
    }
}

/// The reason why no new backup of a group was read for upload.
#[derive(Debug)]
pub(crate) enum Skipped {
    /// The group has no changes since its last backup, or it must wait for the next batch because this one is
    /// full.
    Nothing,
    /// The group's next backup is too large for the batch, and no upload slot of this kind is free.
    NoSlot(Kind),
    Failed(UploadError),
}

/// The result of [`pack`].
#[derive(Debug, Default)]
pub(crate) struct Packed {
    pub(crate) hot: PackedBatch,
    pub(crate) cold: PackedBatch,
    pub(crate) large: Vec<Large>,
    pub(crate) skipped: Vec<(Leadership, Skipped)>,
    /// Whether the batch filled up, so that some groups had to be left for the next one.
    pub(crate) is_full: bool,
    slots: Slots,
}

/// Reads the next backup of each group in `tasks`, in order, and packs them into batches, with blocking I/O.
pub(crate) fn pack(bucket: &Bucket, tasks: Vec<Task>, slots: Slots) -> Packed {
    let mut packed = Packed { slots, ..Packed::default() };
    for task in tasks {
        let leadership = task.leadership;
        packed.is_full |= packed.hot.batch.len() >= BATCH_BYTES_MAX;
        let added = if packed.is_full { Err(Skipped::Nothing) } else { packed.add(bucket, task) };
        packed.skipped.extend(added.err().map(|why| (leadership, why)));
    }
    packed
}

impl Packed {
    fn add(&mut self, bucket: &Bucket, mut task: Task) -> Result<(), Skipped> {
        let snapshot = task.source.snapshot(task.term).map_err(Skipped::Failed)?;
        Owner { fence: task.header.fence, is_incoming: task.header.is_incoming } = snapshot.owner();
        task.header.is_sealed = task.key.is_some();
        let has_moved = task.since.as_ref().map_or(Ok(true), |since| snapshot.is_after(since));
        let (has_moved, mark) = (has_moved.map_err(Skipped::Failed)?, snapshot.position.mark);
        if task.header.timeline.last().is_none_or(|sample| sample.index < mark.moment.index) {
            let (from_ms, at_ms) = (if has_moved { task.observed_ms } else { 0 }, snapshot.at_ms);
            task.header.timeline.push(Sample {
                from_ms,
                at_ms,
                revision: mark.revision,
                index: mark.moment.index,
            });
        }
        if !has_moved {
            self.add_rebase(bucket, &task, &snapshot);
            return Err(Skipped::Nothing);
        }
        if let Some(since) = &task.since {
            snapshot.drop_trimmed_points(since, &mut task.header.timeline);
        }
        let changes = task.since.as_ref().and_then(|since| snapshot.changes(since));
        let is_incremental = changes.is_some();
        let piece = changes.unwrap_or_else(|| snapshot.full_copy());
        self.add_piece(bucket, &task, piece, Some(snapshot.position.clone()), false)?;
        if is_incremental {
            self.add_rebase(bucket, &task, &snapshot);
        }
        Ok(())
    }

    /// Adds a full copy of the group to a batch, in addition to its incremental backup, if `task.rebase`
    /// requests one. If there is no room, the copy is left for the group's next upload.
    fn add_rebase(&mut self, bucket: &Bucket, task: &Task, snapshot: &Snapshot) {
        let Some(rebase) = task.rebase else { return };
        let is_cold = rebase == Rebase::Age;
        if (if is_cold { &self.cold } else { &self.hot }).batch.len() < OPTIONAL_BYTES_MAX
            && let Err(Skipped::Failed(error)) =
                self.add_piece(bucket, task, snapshot.full_copy(), None, is_cold)
        {
            tracing::warn!(group = %task.leadership.group, "cannot make a full copy for the backup: {error}");
        }
    }

    fn add_piece(
        &mut self,
        bucket: &Bucket,
        task: &Task,
        (piece, mut rest): (Piece, PayloadReader),
        position: Option<Position>,
        is_cold: bool,
    ) -> Result<(), Skipped> {
        let expected_bytes = if piece.kind == Kind::Whole { task.source.size_bytes() } else { 0 };
        let is_small = expected_bytes <= if is_cold { COLD_PIECE_BYTES_MAX } else { PIECE_BYTES_MAX as u64 };
        let (mut receipt, mut start) = (
            Receipt {
                leadership: task.leadership,
                piece,
                bytes: 0,
                is_sealed: task.header.is_sealed,
                position,
            },
            Vec::new(),
        );
        while is_small && start.len() <= PIECE_BYTES_MAX {
            let Some(bytes) = rest.read().map_err(Skipped::Failed)? else {
                let parcel = if is_cold { &mut self.cold } else { &mut self.hot };
                let sealed = task.key.as_ref().map(|key| bucket.part_encoder(key).finish(&start));
                let payload = sealed.as_deref().unwrap_or(&start);
                parcel.batch.add(task.leadership.group.0, piece, &task.header, payload);
                receipt.bytes = payload.len() as u64;
                parcel.receipts.push(receipt);
                return Ok(());
            };
            start.extend_from_slice(&bytes);
        }
        let slots = self.slots.of(piece.kind);
        *slots = slots.checked_sub(1).ok_or(Skipped::NoSlot(piece.kind))?;
        self.large.push(Large {
            receipt,
            header: task.header.clone(),
            key: task.key.clone(),
            start,
            rest,
            expected_bytes,
        });
        Ok(())
    }
}

impl Large {
    /// Streams this backup into the object `name`. An incremental backup is written as a batch with one
    /// entry, and a full copy as a plain object.
    pub(crate) async fn upload(self, bucket: &Bucket, name: &str) -> (Receipt, Result<(), UploadError>) {
        let Self { mut receipt, mut header, key, start, rest, expected_bytes } = self;
        if receipt.piece.kind != Kind::Whole {
            header = batch::streamed(receipt.leadership.group.0, receipt.piece, &header);
        }
        let mut writer = PieceWriter::new(bucket, name, header, key.as_ref(), expected_bytes);
        let written = stream(&mut writer, start, rest).await;
        let result = writer.end(written).await.map(|bytes| receipt.bytes = bytes);
        (receipt, result)
    }
}

async fn stream(
    writer: &mut PieceWriter,
    start: Vec<u8>,
    mut rest: PayloadReader,
) -> Result<(), UploadError> {
    let mut next = Some(Bytes::from(start));
    while let Some(bytes) = next {
        writer.write(bytes).await?;
        let reading = spawn_blocking(move || rest.read().map(|next| (next, rest)));
        (next, rest) = reading.await.map_err(engine)??;
    }
    Ok(())
}
