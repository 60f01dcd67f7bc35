//! Loads pieces from the bucket into a standby's copy of one keyspace.

use std::io::Write as _;
use std::os::unix::fs::FileExt as _;

use anyhow::bail;
use pontoon_proto::v1::LookResponse;
use pontoon_registry::RestoreCommand;

use super::state::{Cluster, Pending};
use crate::format::catalogue::SavedGroup;
use crate::format::envelope::Owner;
use crate::format::piece::{Kind, Piece};
use crate::loader::{KeyspaceCopy, Replaced};
use crate::reader::stored::Payload;
use crate::restore::keyspace::fingerprint;
use crate::snapshot::Scratch;
use crate::store::continuous::source::RECOVERED_TERMS;

const CHUNK_BYTES: u64 = 1 << 20;

/// Returns the copy of `group` to which `next` applies, and creates it if there is none. `applied` is the piece before.
pub(super) async fn claim(
    cluster: &Cluster<'_>,
    group: &SavedGroup,
    applied: Option<Piece>,
    next: Piece,
) -> anyhow::Result<KeyspaceCopy> {
    // A primary that recovers from a loss of quorum reuses revisions, so its keyspace needs a new copy.
    let (source, epoch) = (cluster.source(group.id), next.at.term / RECOVERED_TERMS);
    let attempt = fingerprint(&[&source.to_le_bytes(), &epoch.to_le_bytes()]);
    let (found, copy) = KeyspaceCopy::find(cluster.session, &group.name).await?;
    let is_foreign = |found: &LookResponse| {
        ![0, source, RestoreCommand::STANDBY_SOURCE].contains(&found.source)
            || (found.source != source && !found.empty)
    };
    if found.as_ref().is_some_and(is_foreign) {
        bail!("this cluster has another keyspace of that name; delete it");
    }
    let is_start = next.kind == Kind::Whole;
    match copy {
        Some(copy) if copy.attempt() == attempt => {
            let is_continued =
                applied.is_some_and(|piece| copy.is_loaded() && piece.revision <= copy.reached());
            return if is_start || is_continued { Ok(copy) } else { Err(Replaced.into()) };
        }
        _ if !is_start => return Err(Replaced.into()),
        Some(_) if group.name == pontoon_kv::keyspace::DEFAULT_KEYSPACE => {
            bail!(
                "the primary has recovered from a loss of quorum, and this keyspace cannot be replaced; rebuild the standby"
            );
        }
        Some(outdated) => outdated.give_up().await?,
        None => {}
    }
    KeyspaceCopy::create(cluster.session, group.definition(), source, attempt).await
}

/// Applies pieces of the primary's group `id`, except those that the copy is past. Calls `applied` with the last piece of
/// each batch, and the ownership state that it carries.
///
/// Small incremental pieces share one request, so that a standby which is behind catches up with fewer writes than the
/// primary makes.
pub(super) async fn apply(
    copy: &mut KeyspaceCopy,
    cluster: &Cluster<'_>,
    id: u64,
    pieces: &[Pending],
    mut applied: impl FnMut(Piece, Owner),
) -> anyhow::Result<()> {
    for (at, pending) in pieces.iter().enumerate() {
        let owner = read(copy, cluster, id, pending).await?;
        if !(copy.has_room() && pieces.get(at + 1).is_some_and(|next| next.piece.kind == Kind::Changes)) {
            copy.flush().await?;
            applied(pending.piece, owner);
        }
    }
    Ok(())
}

/// Passes a piece to the copy. Returns the ownership state that the piece carries.
async fn read(
    copy: &mut KeyspaceCopy,
    cluster: &Cluster<'_>,
    id: u64,
    pending: &Pending,
) -> anyhow::Result<Owner> {
    let piece = pending.piece;
    // A piece that ends at the copy's revision is applied again, because it may change only leases and users.
    if piece.revision < copy.revision() {
        return Ok(Owner::default());
    }
    let (header, mut payload) = pending.locations.open(&cluster.bucket, id, &piece).await?;
    let mut replayer =
        copy.begin_piece(piece.revision, piece.kind == Kind::Whole, piece.kind != Kind::Changes);
    if let Payload::Memory(bytes) = &mut payload {
        copy.feed(&mut replayer, &bytes.take().unwrap_or_default()).await?;
    } else {
        // An object's checksum is at its end, so download all of it before applying any.
        let mut file = Scratch::new()?;
        while let Some(bytes) = payload.next().await? {
            file.write_all(&bytes).map_err(Scratch::write_error)?;
        }
        let length = file.file().metadata()?.len();
        for offset in (0..length).step_by(CHUNK_BYTES as usize) {
            let mut chunk = vec![0; CHUNK_BYTES.min(length - offset) as usize];
            file.file().read_exact_at(&mut chunk, offset)?;
            copy.feed(&mut replayer, &chunk).await?;
        }
    }
    copy.end_piece(replayer).await?;
    Ok(header.unwrap_or_default().owner())
}
