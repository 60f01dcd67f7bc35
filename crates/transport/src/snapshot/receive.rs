//! Receives snapshots, and verifies each chunk before writing it. A large snapshot arrives in several gRPC calls, so the
//! partial data is kept between calls and after a failed call ([`Parked`]).

use std::sync::atomic::Ordering;
use std::sync::{Arc, PoisonError};
use std::time::Duration;

use pontoon_proto::peer::v1 as pb;
use pontoon_proto::peer::v1::snapshot_frame::Part;
use pontoon_raft_core::message::Message;
use pontoon_raft_core::types::{GroupId, StoreId, Term};
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;
use tonic::Streaming;

use crate::error::Refused;
use crate::inbound::handshake::{AcceptedStream, accept_hello, check_hello, reserve_handshake_slot};
use crate::inbound::receive_budget::MESSAGE_CHARGE_BYTES;
use crate::shared::Shared;
use crate::snapshot::resume::{Arrived, Incoming};
use crate::snapshot::staging::{Parked, Staging, WritePermit, Writer, WriterMessage, ended_early, failed};
use crate::snapshot_io::SNAPSHOT_CHUNK_BYTES_MAX;
use crate::status::Lane;
use crate::wire::{self, Endpoints, cut};

/// How long an incoming gRPC call waits for an earlier call of the same snapshot transfer to hand over the
/// partially received snapshot.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(1);

/// Handles one gRPC call of a snapshot transfer. Errors are returned in the response message, not as a gRPC
/// status.
pub(crate) async fn run(
    shared: &Arc<Shared>,
    mut frames: Streaming<pb::SnapshotFrame>,
) -> pb::SnapshotResult {
    let limit = shared.config.limits.snapshot_duration_max;
    let received = tokio::select! {
        biased;
        () = shared.stop.cancelled() => Err(failed("shutting down")),
        received = timeout(limit, receive(shared, &mut frames)) => {
            received.unwrap_or_else(|_| Err(failed(format!("took longer than {limit:?}"))))
        }
    };
    match received {
        Ok(()) => pb::SnapshotResult::default(),
        Err(refused) => {
            tracing::debug!(%refused, "snapshot not received");
            pb::SnapshotResult { busy: refused == Refused::Busy, refused: cut(refused.to_string()) }
        }
    }
}

async fn next(frames: &mut Streaming<pb::SnapshotFrame>, idle_limit: Duration) -> Result<Part, Refused> {
    let frame = timeout(idle_limit, frames.message())
        .await
        .map_err(|_| failed(format!("the sender was silent for {idle_limit:?}")))?
        .map_err(|status| failed(status.message()))?
        .ok_or_else(|| failed("the stream ended before its trailer"))?;
    frame.part.ok_or_else(|| failed("a frame of an unknown kind"))
}

async fn receive(shared: &Arc<Shared>, frames: &mut Streaming<pb::SnapshotFrame>) -> Result<(), Refused> {
    let idle_limit = shared.config.limits.snapshot_stall;
    let place = reserve_handshake_slot(shared);
    if place.is_none() {
        return Err(Refused::Busy);
    }
    let Part::Header(header) = next(frames, idle_limit).await? else {
        return Err(failed("the first frame is no header"));
    };
    drop(place);
    let hello = header.hello.ok_or_else(|| failed("a header without a hello"))?;
    check_hello(shared, &hello, &[Lane::Snapshot]).map_err(|(_, reason)| failed(reason))?;
    let from = StoreId(hello.store);
    let ends = Endpoints { from, to: shared.config.store };
    let (image, begins) = (header.image, header.offset);
    let is_small = image == 0;
    let call = CancellationToken::new();
    // Cancel this call's token on return, so that a later gRPC call of the same snapshot does not wait for
    // this one to hand over its data.
    let _over = call.clone().drop_guard();
    // If an earlier gRPC call for this snapshot is still open, take over its partial data first. Accepting
    // the handshake below closes that call, which would otherwise discard the data.
    let overtaken = image != 0 && overtake(shared, image, &call);
    let mut accepted_stream = accept_hello(shared, hello, &[Lane::Snapshot], is_small)
        .await
        .map_err(|(_, reason)| failed(reason))?;
    // A completed snapshot is delivered as a Raft message, so the application must first accept the sending
    // process.
    shared.admit(from, accepted_stream.claim).await.map_err(|rejection| failed(rejection.reason))?;
    let message = header.message.ok_or_else(|| failed("a header without a message"))?;
    let (group, message) = wire::install_snapshot(message, ends).map_err(|e| failed(e.to_string()))?;
    discard_superseded(shared, group, message.term);
    let mut parked = if is_small { None } else { take_parked(shared, from, group, image) };
    let idle_limit = Instant::now() + HANDOVER_TIMEOUT;
    while overtaken && parked.is_none() && Instant::now() < idle_limit {
        tokio::time::sleep(HANDOVER_TIMEOUT / 100).await;
        parked = take_parked(shared, from, group, image);
    }
    let staging = match parked {
        Some(staging) if staging.incoming.continues(begins) => staging,
        _ if begins > 0 => return Err(failed("what came before of this image is not here any more")),
        _ => {
            let permits = if is_small { &shared.small_snapshot_receives } else { &shared.snapshot_receive };
            let permit = WritePermit::acquire(permits, &shared.snapshot_groups, group).await?;
            begin(shared, from, image, group, message, permit)
        }
    };
    let result = stage(shared, &accepted_stream, frames, staging, &call).await;
    accepted_stream.ended = result.as_ref().err().map(ToString::to_string);
    result
}

/// Registers a gRPC call for the snapshot with the id `image`, and returns whether that cancelled an earlier
/// call for the same snapshot. This happens when the sender has abandoned a connection whose failure was not
/// detected here. The cancelled call leaves its partial data for the new one.
fn overtake(shared: &Shared, image: u64, call: &CancellationToken) -> bool {
    let mut under_way = shared.snapshot_call.lock().unwrap_or_else(PoisonError::into_inner);
    let earlier = under_way.replace((image, call.clone()));
    let Some((_, earlier)) = earlier.filter(|(of, earlier)| *of == image && !earlier.is_cancelled()) else {
        return false;
    };
    earlier.cancel();
    true
}

/// Takes the data kept from earlier calls of this snapshot transfer. Partial data of a different snapshot
/// from the same sender is discarded, because the sender has restarted the transfer.
fn take_parked(shared: &Shared, from: StoreId, group: GroupId, image: u64) -> Option<Staging> {
    let mut parked = shared.snapshot_parked.lock().unwrap_or_else(PoisonError::into_inner);
    let Parked(staging) = parked.take_if(|Parked(staging)| staging.from == from)?;
    (image != 0 && (staging.image, staging.group) == (image, group)).then_some(staging)
}

/// Discards the partial snapshot of a leader before `term`. That leader may have failed, and its data would block its
/// successor's snapshot until the stall timeout.
fn discard_superseded(shared: &Shared, group: GroupId, term: Term) {
    let mut parked = shared.snapshot_parked.lock().unwrap_or_else(PoisonError::into_inner);
    drop(parked.take_if(|Parked(staging)| staging.group == group && staging.message.term < term));
}

/// Keeps a partial snapshot for the sender's next call, until the stall timeout.
fn park(shared: &Arc<Shared>, staging: Staging) {
    let (image, offset) = (staging.image, staging.incoming.has().offset);
    let park = |parked: Option<Parked>| {
        *shared.snapshot_parked.lock().unwrap_or_else(PoisonError::into_inner) = parked;
    };
    park(Some(Parked(staging)));
    let (shared, idle_limit) = (Arc::clone(shared), shared.config.limits.snapshot_stall);
    tokio::spawn(async move {
        tokio::select! {
            biased;
            () = shared.stop.cancelled() => {}
            () = tokio::time::sleep(idle_limit) => {}
        }
        let mut parked = shared.snapshot_parked.lock().unwrap_or_else(PoisonError::into_inner);
        drop(
            parked
                .take_if(|Parked(staging)| (staging.image, staging.incoming.has().offset) == (image, offset)),
        );
    });
}

/// Starts writing a new incoming snapshot to disk.
fn begin(
    shared: &Shared,
    from: StoreId,
    image: u64,
    group: GroupId,
    message: Message,
    permit: WritePermit,
) -> Staging {
    let (inbound, meta) = (Arc::clone(&shared.inbound), message.clone());
    let sink = move || inbound.snapshot_begin(from, group, meta);
    let writer = Writer::begin(sink, permit, shared.config.limits.snapshot_stall);
    Staging { image, from, group, message, incoming: Incoming::default(), writer }
}

async fn stage(
    shared: &Arc<Shared>,
    accepted_stream: &AcceptedStream,
    frames: &mut Streaming<pb::SnapshotFrame>,
    mut staging: Staging,
    call: &CancellationToken,
) -> Result<(), Refused> {
    let idle_limit = shared.config.limits.snapshot_stall;
    loop {
        let part = tokio::select! {
            biased;
            // The sink failed or rejected the snapshot, so stop reading.
            result = &mut staging.writer.written => return Err(ended_early(result)),
            () = call.cancelled() => Err(failed("its sender has begun another call")),
            // The stream's `stop` token is cancelled when the peer is removed, and also when a newer
            // connection replaces this one.
            () = accepted_stream.stop.cancelled() => Err(failed("closed here: no longer a peer")),
            part = next(frames, idle_limit) => part,
        };
        let part = match part {
            Ok(part) => part,
            Err(broken) => {
                if staging.image != 0 {
                    park(shared, staging);
                }
                return Err(broken);
            }
        };
        match part {
            Part::Chunk(chunk) => {
                let crc = crc32c::crc32c(&chunk.data);
                if crc != chunk.crc32c {
                    return Err(failed(format!(
                        "the chunk at offset {} is corrupt: its checksum differs",
                        chunk.offset
                    )));
                }
                let expected = staging.incoming.has().offset;
                let bytes = chunk.data.len();
                let arrived = staging.incoming.piece(chunk.offset, &chunk.data);
                if arrived == Arrived::Misplaced || bytes > SNAPSHOT_CHUNK_BYTES_MAX {
                    return Err(failed(format!(
                        "expected at most {SNAPSHOT_CHUNK_BYTES_MAX} bytes at offset {expected}, found {bytes} at {}",
                        chunk.offset
                    )));
                }
                accepted_stream.counters.frames.fetch_add(1, Ordering::Relaxed);
                accepted_stream.counters.bytes.fetch_add(bytes as u64, Ordering::Relaxed);
                if arrived == Arrived::New {
                    staging.writer.give(WriterMessage::Chunk(chunk.data)).await?;
                }
            }
            Part::Trailer(trailer) => {
                check_end(&staging.incoming, &trailer)?;
                break;
            }
            Part::Pause(trailer) => {
                check_end(&staging.incoming, &trailer)?;
                if staging.image == 0 {
                    return Err(failed("a pause in an image without a name"));
                }
                park(shared, staging);
                return Ok(());
            }
            Part::Header(_) => return Err(failed("a second header")),
        }
    }
    let Staging { group, message, from, writer, .. } = staging;
    tokio::select! {
        biased;
        () = accepted_stream.stop.cancelled() => return Err(failed("closed here: no longer a peer")),
        result = writer.finish(shared.config.limits.snapshot_duration_max) => result?,
    }
    let permit = shared.budget.take(&accepted_stream.share, MESSAGE_CHARGE_BYTES, None);
    shared.inbound.receive(from, vec![(group, message)], permit);
    Ok(())
}

fn check_end(incoming: &Incoming, trailer: &pb::SnapshotTrailer) -> Result<(), Refused> {
    let has = incoming.has();
    if (trailer.bytes, trailer.crc32c) == (has.offset, has.crc32c) {
        return Ok(());
    }
    Err(failed(format!(
        "the trailer speaks of {} bytes and {} came, or the checksum differs",
        trailer.bytes, has.offset
    )))
}
