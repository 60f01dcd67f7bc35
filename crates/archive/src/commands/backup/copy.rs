//! Streams the full copy of one keyspace or log from a store into an object.

use anyhow::{Context as _, bail};
use bytes::Bytes;
use pontoon_bucket::Bucket;
use pontoon_kv::archive::{FullCopy, LOG_MAGIC, MOVE_FENCE, Moment};
use pontoon_kv::internal::Departure;
use pontoon_proto::v1::SaveLogRequest;
use pontoon_proto::v1::logs_client::LogsClient;
use prost::Message as _;
use tonic::Response;

use crate::format::envelope::{Header, PieceWriter};
use crate::format::keys;
use crate::format::timeline::Sample;
use crate::session::{Session, Store, is_denied};
use crate::snapshot::download::SnapshotStream;
use crate::snapshot::log_reader::LogReader;
use crate::{Kind, Piece, SavedGroup, now_ms};

/// Uploads one full copy of a group, framed by a header and a checksum.
pub(super) struct CopyWriter {
    piece: Piece,
    object: PieceWriter,
}

impl CopyWriter {
    /// Starts the upload of a full copy. The tuple holds its Raft position, its revision and its compaction
    /// revision. `at_ms` is an upper bound of its commit time.
    pub(super) async fn begin(
        bucket: &Bucket,
        group: u64,
        (at, revision, compact_revision): (Moment, i64, i64),
        at_ms: u64,
        expected_bytes: u64,
        fence: Option<u64>,
    ) -> anyhow::Result<Self> {
        let piece =
            Piece { at, revision, compact_revision, at_ms, after: Moment::default(), kind: Kind::Whole };
        let timeline = vec![Sample { from_ms: 0, at_ms: piece.at_ms, revision, index: at.index }];
        let key = if bucket.uses_data_keys() { Some(keys::obtain(bucket, group).await?.key) } else { None };
        let header = Header { timeline, fence, ..Header::default() };
        Ok(Self {
            piece,
            object: PieceWriter::new(bucket, &piece.copy(group), header, key.as_ref(), expected_bytes),
        })
    }

    pub(super) async fn write(&mut self, bytes: Bytes) -> anyhow::Result<()> {
        Ok(self.object.write(bytes).await?)
    }

    /// Completes the object, or aborts the upload if writing the payload has failed. Returns the full copy's
    /// metadata and its stored size.
    pub(super) async fn end(self, payload: anyhow::Result<()>) -> anyhow::Result<(Piece, u64)> {
        Ok((self.piece, self.object.end(payload).await?))
    }
}

/// Saves a full copy of a group. Returns the copy's metadata and the object's size.
pub(super) async fn save(
    bucket: &Bucket,
    group: &SavedGroup,
    user: Option<&str>,
    session: &Session,
) -> anyhow::Result<(Piece, u64)> {
    if group.is_log {
        save_log(bucket, group, session).await
    } else {
        save_keyspace(bucket, group, user, session).await
    }
}

async fn save_keyspace(
    bucket: &Bucket,
    group: &SavedGroup,
    user: Option<&str>,
    session: &Session,
) -> anyhow::Result<(Piece, u64)> {
    let (mut snapshot, mut copy) =
        (SnapshotStream::as_cluster(&group.name, user, session).await?, FullCopy::default());
    // The object's name contains the snapshot's Raft position, so first read the snapshot's header, which has
    // that position.
    let (position, first, expected_bytes) = loop {
        let (bytes, estimate) = snapshot.next().await?.context("the store sent an empty snapshot")?;
        let first = copy.feed(&bytes)?;
        if let Some(position) = copy.position() {
            break ((position.moment, position.revision, position.compact_revision), first, estimate);
        }
    };
    let fence = snapshot.departure().await.map(|departure| match departure {
        // Only a standby needs the fence's id, and it does not follow one-off backups.
        Departure::Standby => 1,
        Departure::Moving | Departure::Moved => MOVE_FENCE,
    });
    let mut writer = CopyWriter::begin(bucket, group.id, position, now_ms(), expected_bytes, fence).await?;
    let payload = async {
        writer.write(first).await?;
        while let Some((bytes, _)) = snapshot.next().await? {
            writer.write(copy.feed(&bytes)?).await?;
        }
        // The snapshot was requested by name. Check its id, because the keyspace may have been deleted and its name
        // reused meanwhile.
        if !snapshot.has_id(group.id).await? {
            bail!("the keyspace was deleted during the backup");
        }
        writer.write(copy.finish()?).await
    };
    let payload = payload.await;
    writer.end(payload).await
}

async fn save_log(bucket: &Bucket, group: &SavedGroup, session: &Session) -> anyhow::Result<(Piece, u64)> {
    let saved = session.with_failover(async |store| stream_log(bucket, group, &store).await).await?;
    match saved {
        Some(saved) => Ok(saved),
        None => page_log(bucket, group, session).await,
    }
}

/// Saves a log from one consistent copy, which no trim can interrupt. Returns `None` if a store is older than 0.4.
async fn stream_log(
    bucket: &Bucket,
    group: &SavedGroup,
    store: &Store,
) -> anyhow::Result<Option<(Piece, u64)>> {
    let mut client = LogsClient::new(store.channel.clone());
    let mut stream = match store.in_time(client.save_log(SaveLogRequest { name: group.name.clone() })).await {
        Err(status) if is_denied(&status) => return Ok(None),
        stream => stream.map_err(|status| store.refusal(&status))?,
    };
    let mut next = async || {
        let message = store.in_time(async { stream.message().await.map(Response::new) }).await;
        message.map_err(|status| store.refusal(&status))
    };
    let first = next().await?.context("the store sent an empty copy of the log")?;
    if first.id != group.id {
        bail!("the log was deleted during the backup");
    }
    // The API does not expose a log's Raft term, so record term 0. The term only orders the backups of a
    // group, and a one-off backup has just one.
    let trimmed_at = if first.trimmed_at == 0 { -1 } else { first.trimmed_at.cast_signed() };
    let position = (Moment { term: 0, index: first.position }, first.position.cast_signed(), trimmed_at);
    let mut writer = CopyWriter::begin(bucket, group.id, position, now_ms(), 0, first.fence).await?;
    let payload = async {
        writer.write(first.data).await?;
        while let Some(message) = next().await? {
            writer.write(message.data).await?;
        }
        Ok(())
    };
    let payload = payload.await;
    writer.end(payload).await.map(Some)
}

/// Saves a log of a cluster that cannot trim logs yet.
async fn page_log(bucket: &Bucket, group: &SavedGroup, session: &Session) -> anyhow::Result<(Piece, u64)> {
    let mut log = LogReader::open(&group.name, session).await?;
    if log.trimmed() > 0 {
        bail!("the log is trimmed, and the store has denied the call SaveLog; it needs the role operator");
    }
    let (last, mut index) = (log.last(), 0);
    let mut writer = CopyWriter::begin(
        bucket,
        group.id,
        (Moment { term: 0, index: last }, last.cast_signed(), -1),
        now_ms(),
        0,
        None,
    )
    .await?;
    let payload = async {
        writer.write(Bytes::from_static(LOG_MAGIC)).await?;
        while let Some(entry) = log.next().await? {
            index = entry.index;
            writer.write(entry.encode_length_delimited_to_vec().into()).await?;
        }
        if index != last {
            bail!("the log ends at entry {index} instead of {last}: it was deleted during the backup");
        }
        Ok(())
    };
    let payload = payload.await;
    writer.end(payload).await
}
