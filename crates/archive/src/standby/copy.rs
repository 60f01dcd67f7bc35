//! Creates, updates and opens a standby's copy of one keyspace.

use std::io::Write as _;
use std::os::unix::fs::FileExt as _;

use anyhow::{Context as _, bail};
use pontoon_kv::archive::{Joined, Replayer};
use pontoon_node::meta::RestoreCommand;
use pontoon_proto::v1::restore_client::RestoreClient;
use pontoon_proto::v1::{FollowRequest, GiveUpRequest, LookResponse, OpenRequest, Replay, UnfinishedRestore};

use super::state::{Cluster, Pending};
use crate::continuous::source::RECOVERED_TERMS;
use crate::format::catalogue::SavedGroup;
use crate::format::piece::{Kind, Piece};
use crate::reader::stored::Payload;
use crate::restore::definition::Definer;
use crate::restore::keyspace::{Attempt, RevisionBump, fingerprint, restore_from};
use crate::session::{Store, addressed};
use crate::snapshot::definition::KeyspaceSpec;
use crate::snapshot::{Scratch, Source};

const CHUNK_BYTES: u64 = 1 << 20;
/// A request of at least this size is sent without waiting for further pieces.
const BATCH_BYTES: usize = 256 << 10;

/// The copy is not the one that the earlier pieces were applied to, so the follower must look the keyspace up again.
#[derive(Debug, thiserror::Error)]
#[error("its copy was replaced or deleted; loading it again")]
pub(super) struct Replaced;

/// A keyspace that follows the primary.
pub(super) struct StandbyCopy<'a> {
    store: Store,
    name: &'a str,
    restore: UnfinishedRestore,
    /// The request that completes the pieces which were read so far, if it is not sent yet.
    batch: Option<Replay>,
}

/// Returns one request with the effect of `first`, and then of the incremental piece `next`.
fn followed_by(first: Replay, next: &Replay) -> Replay {
    // The conversions keep the buffer and its capacity, so a batch is not copied for each piece.
    let mut records = Vec::from(first.records);
    records.extend_from_slice(&next.records);
    Replay {
        records: records.into(),
        revision: first.revision.max(next.revision),
        compact_revision: first.compact_revision.max(next.compact_revision),
        ..first
    }
}

impl<'a> StandbyCopy<'a> {
    /// Finds a keyspace, and returns it as a copy if it follows a source.
    pub(super) async fn find(
        cluster: &Cluster<'_>,
        name: &'a str,
    ) -> anyhow::Result<(Option<LookResponse>, Option<Self>)> {
        let store = cluster.session.connect().await?;
        let found = store.look(name).await?;
        let restore =
            found.and_then(|found| found.restore).filter(|restore| restore.follows && !restore.given_up);
        Ok((found, restore.map(|restore| Self { store, name, restore, batch: None })))
    }

    /// Returns the copy of `group` to which `next` applies, and creates it if there is none. `applied` is the piece before.
    pub(super) async fn claim(
        cluster: &Cluster<'_>,
        group: &'a SavedGroup,
        applied: Option<Piece>,
        next: Piece,
    ) -> anyhow::Result<Self> {
        // A primary that recovers from a loss of quorum reuses revisions, so its keyspace needs a new copy.
        let (source, epoch) = (cluster.source(group.id), next.at.term / RECOVERED_TERMS);
        let attempt = fingerprint(&[&source.to_le_bytes(), &epoch.to_le_bytes()]);
        let (found, copy) = Self::find(cluster, &group.name).await?;
        let is_foreign = |found: &LookResponse| {
            ![0, source, RestoreCommand::STANDBY_SOURCE].contains(&found.source)
                || (found.source != source && !found.empty)
        };
        if found.as_ref().is_some_and(is_foreign) {
            bail!("this cluster has another keyspace of that name; delete it");
        }
        let is_start = next.kind == Kind::Whole;
        match copy {
            Some(copy) if copy.restore.attempt == attempt => {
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
            Some(outdated) => {
                let request =
                    GiveUpRequest { attempt: outdated.restore.attempt, pieces: outdated.restore.pieces };
                let aborted = outdated.client().give_up(addressed(request, &group.name, None)?).await;
                aborted.map_err(|status| outdated.store.refusal(&status))?;
            }
            None => {}
        }
        // Restore a blank snapshot. The data then arrives as pieces, so that an interrupted load is resumed.
        let blank = Joined::new(Scratch::new()?, 1, -1).finish()?;
        let (path, length) = (blank.path().to_owned(), blank.file().metadata()?.len());
        let wanted = KeyspaceSpec::as_saved(&group.name, group.definition());
        let attempt = Attempt { source, follows_as: Some(attempt), bump: RevisionBump::default() };
        restore_from(
            &wanted,
            Source::Saved { path, length, revision: 1, definition: None },
            attempt,
            cluster.session,
        )
        .await?;
        Self::find(cluster, &group.name).await?.1.context("its copy was deleted at once")
    }

    fn client(&self) -> RestoreClient<crate::session::Channel> {
        RestoreClient::new(self.store.channel.clone())
    }

    fn is_loaded(&self) -> bool {
        self.restore.pieces > 0
    }

    /// The revision of the newest change that the copy has.
    fn reached(&self) -> i64 {
        self.restore.revision.max(self.restore.last.unwrap_or_default().revision)
    }

    /// Whether the copy has a state that the primary once had: it is loaded, and no piece is half applied.
    pub(super) fn is_consistent(&self) -> bool {
        self.is_loaded() && self.reached() == self.restore.revision
    }

    /// Gives the copy the primary's definition.
    pub(super) async fn define(&self, group: &SavedGroup) -> anyhow::Result<()> {
        Definer(&self.store).replace(&KeyspaceSpec::as_saved(self.name, group.definition()).definition).await
    }

    async fn send(&mut self, replay: Replay) -> anyhow::Result<()> {
        let replay = Some(Replay { pieces: self.restore.pieces, ..replay });
        let request = addressed(FollowRequest { replay, ..FollowRequest::default() }, self.name, None)?;
        let followed = self.store.in_time(self.client().follow(request)).await;
        self.restore = followed.map_err(|status| self.store.refusal(&status))?.restore.ok_or(Replaced)?;
        Ok(())
    }

    /// Applies pieces of the primary's group `id`, except those that the copy is past. Calls `applied` with the last piece of
    /// each batch, and the fence that it carries.
    ///
    /// Small incremental pieces share one request, so that a standby which is behind catches up with fewer writes than the
    /// primary makes.
    pub(super) async fn apply(
        &mut self,
        cluster: &Cluster<'_>,
        id: u64,
        pieces: &[Pending],
        mut applied: impl FnMut(Piece, Option<u64>),
    ) -> anyhow::Result<()> {
        for (at, pending) in pieces.iter().enumerate() {
            let fence = self.read(cluster, id, pending).await?;
            let has_room = self.batch.as_ref().is_some_and(|batch| batch.records.len() < BATCH_BYTES);
            if !(has_room && pieces.get(at + 1).is_some_and(|next| next.piece.kind == Kind::Changes)) {
                self.flush().await?;
                applied(pending.piece, fence);
            }
        }
        Ok(())
    }

    async fn flush(&mut self) -> anyhow::Result<()> {
        let Some(batch) = self.batch.take() else { return Ok(()) };
        self.send(batch).await
    }

    /// Sends the requests of a piece, but adds the last one to the batch. Returns the fence that the piece carries.
    async fn read(
        &mut self,
        cluster: &Cluster<'_>,
        id: u64,
        pending: &Pending,
    ) -> anyhow::Result<Option<u64>> {
        let piece = pending.piece;
        // A piece that ends at the copy's revision is applied again, because it may change only leases and users.
        if piece.revision < self.restore.revision {
            return Ok(None);
        }
        let (header, mut payload) = pending.locations.open(&cluster.bucket, id, &piece).await?;
        let replaces_keys = piece.kind == Kind::Whole && piece.revision > self.reached();
        // A request must not have a version twice, and the batch has all versions of its revision.
        let first = self.reached().max(self.batch.as_ref().map_or(0, |batch| batch.revision + 1));
        let mut replayer = Replayer::new(first, replaces_keys, piece.kind != Kind::Changes);
        if let Payload::Memory(bytes) = &mut payload {
            self.feed(&mut replayer, &bytes.take().unwrap_or_default()).await?;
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
                self.feed(&mut replayer, &chunk).await?;
            }
        }
        let last = replayer.finish()?;
        if last.records.len() >= BATCH_BYTES {
            self.flush().await?;
        }
        self.batch = Some(match self.batch.take() {
            Some(batch) => followed_by(batch, &last),
            None => last,
        });
        Ok(header.and_then(|header| header.fence))
    }

    async fn feed(&mut self, replayer: &mut Replayer, bytes: &[u8]) -> anyhow::Result<()> {
        for replay in replayer.feed(bytes)? {
            self.flush().await?;
            self.send(replay).await?;
        }
        Ok(())
    }

    /// Lets the copy serve clients. If it may lack writes, raises its revision by `bump`, and compacts all earlier ones.
    pub(super) async fn open(mut self, bump: u64) -> anyhow::Result<()> {
        let revision = self.restore.revision.saturating_add_unsigned(bump);
        if bump > 0 || revision == 1 {
            // A compaction to 0 shows that a blank keyspace no longer awaits its restore.
            let compact_revision = if bump > 0 { revision } else { 0 };
            self.send(Replay { revision, compact_revision, ..Replay::default() }).await?;
        }
        let request = addressed(OpenRequest { pieces: self.restore.pieces }, self.name, None)?;
        self.store
            .in_time(self.client().open(request))
            .await
            .map(drop)
            .map_err(|status| self.store.refusal(&status))
    }
}
