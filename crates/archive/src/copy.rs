//! A copy of a keyspace that follows its original in another cluster. A standby and a move both use it.
//!
//! The copy is an unfinished restore, so it rejects clients until it is opened. It takes the original's full and incremental
//! backups (*pieces*). Each request states the number of requests before it, so only one writer at a time makes progress.

use anyhow::Context as _;
use pontoon_kv::archive::Replayer;
use pontoon_proto::v1::restore_client::RestoreClient;
use pontoon_proto::v1::{
    FollowRequest, GiveUpRequest, HashCopyRequest, LookResponse, NewKeyspace, OpenRequest, Replay,
    UnfinishedRestore,
};
use tonic::{Request, Response, Status};

use crate::restore::definition::Definer;
use crate::restore::keyspace::begin_copy;
use crate::session::{Channel, Session, Store, addressed_by_id};
use crate::snapshot::definition::KeyspaceSpec;

/// A request of at least this size is sent without waiting for further pieces.
const BATCH_BYTES: usize = 256 << 10;

/// The copy is not the one that the earlier pieces were applied to, so the caller must look the keyspace up again.
#[derive(Debug, thiserror::Error)]
#[error("its copy was replaced or deleted; loading it again")]
pub(crate) struct Replaced;

/// A keyspace with an unfinished restore.
pub(crate) struct KeyspaceCopy {
    pub(crate) store: Store,
    name: String,
    id: u64,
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

impl KeyspaceCopy {
    /// Returns `None` if the keyspace has no unfinished restore.
    pub(crate) fn new(store: Store, name: &str, found: &LookResponse) -> Option<Self> {
        Some(Self { store, name: name.to_owned(), id: found.id, restore: found.restore?, batch: None })
    }

    /// Finds a keyspace, and returns it as a copy if it takes pieces.
    pub(crate) async fn find(
        session: &Session,
        name: &str,
    ) -> anyhow::Result<(Option<LookResponse>, Option<Self>)> {
        let store = session.connect().await?;
        let found = store.look(name).await?;
        Ok((found, found.and_then(|found| Self::new(store, name, &found)).filter(Self::follows)))
    }

    /// Creates an empty copy. The registry records `source`, and the copy stores `attempt`.
    pub(crate) async fn create(
        session: &Session,
        definition: NewKeyspace,
        source: u64,
        attempt: u64,
    ) -> anyhow::Result<Self> {
        let name = definition.name.clone();
        begin_copy(&KeyspaceSpec::as_saved(&name, definition), source, attempt, session).await?;
        Self::find(session, &name).await?.1.context("its copy was deleted at once")
    }

    pub(crate) fn id(&self) -> u64 {
        self.id
    }

    pub(crate) fn attempt(&self) -> u64 {
        self.restore.attempt
    }

    /// Whether the copy takes pieces, and can be opened.
    pub(crate) fn follows(&self) -> bool {
        self.restore.follows && !self.restore.given_up
    }

    pub(crate) fn is_loaded(&self) -> bool {
        self.restore.pieces > 0
    }

    /// The revision of the last piece that is completely applied.
    pub(crate) fn revision(&self) -> i64 {
        self.restore.revision
    }

    /// The revision of the newest change that the copy has.
    pub(crate) fn reached(&self) -> i64 {
        self.restore.revision.max(self.restore.last.unwrap_or_default().revision)
    }

    /// Whether the copy has a state that the original once had: it is loaded, and no piece is half applied.
    pub(crate) fn is_consistent(&self) -> bool {
        self.is_loaded() && self.reached() == self.restore.revision
    }

    /// Gives the copy the original's definition. It stays closed if it is.
    pub(crate) async fn define(&self, definition: NewKeyspace) -> anyhow::Result<()> {
        Definer(&self.store).replace(&KeyspaceSpec::as_saved(&self.name, definition).definition).await
    }

    fn client(&self) -> RestoreClient<Channel> {
        RestoreClient::new(self.store.channel.clone())
    }

    fn request<T>(&self, message: T) -> anyhow::Result<Request<T>> {
        addressed_by_id(message, &self.name, self.id)
    }

    async fn in_time<T>(&self, call: impl Future<Output = Result<Response<T>, Status>>) -> anyhow::Result<T> {
        self.store.in_time(call).await.map_err(|status| self.store.refusal(&status))
    }

    async fn send(&mut self, replay: Replay) -> anyhow::Result<()> {
        let has_range = replay.retained_range.is_some();
        let replay = Some(Replay { pieces: self.restore.pieces, ..replay });
        let request = self.request(FollowRequest { replay, ..FollowRequest::default() })?;
        let response = self.in_time(self.client().follow(request)).await?;
        self.restore = response.restore.ok_or(Replaced)?;
        anyhow::ensure!(
            response.applied_range == has_range,
            "a store before release 0.4 cannot reload a copy of this size; upgrade the cluster, or delete the copy"
        );
        Ok(())
    }

    /// Begins a piece that ends at `revision`. `is_complete` says that it has all leases and users.
    pub(crate) fn begin_piece(&self, revision: i64, is_full: bool, is_complete: bool) -> Replayer {
        // A request must not have a version twice, and the batch has all versions of its revision.
        let first = self.reached().max(self.batch.as_ref().map_or(0, |batch| batch.revision + 1));
        let is_newer = revision > self.revision() && revision >= self.reached();
        Replayer::new(first, is_full && is_newer, is_complete)
    }

    /// Applies the next bytes of a piece.
    pub(crate) async fn feed(&mut self, piece: &mut Replayer, bytes: &[u8]) -> anyhow::Result<()> {
        for replay in piece.feed(bytes)? {
            self.flush().await?;
            self.send(replay).await?;
        }
        Ok(())
    }

    /// Adds the last request of a piece to the batch, which [`Self::flush`] sends. Only a piece without all leases and users may
    /// join a batch that is not empty.
    pub(crate) async fn end_piece(&mut self, piece: Replayer) -> anyhow::Result<()> {
        let last = piece.finish()?;
        if last.records.len() >= BATCH_BYTES {
            self.flush().await?;
        }
        self.batch = Some(match self.batch.take() {
            Some(batch) => followed_by(batch, &last),
            None => last,
        });
        Ok(())
    }

    /// Whether the batch should wait for another piece.
    pub(crate) fn has_room(&self) -> bool {
        self.batch.as_ref().is_some_and(|batch| batch.records.len() < BATCH_BYTES)
    }

    pub(crate) async fn flush(&mut self) -> anyhow::Result<()> {
        let Some(batch) = self.batch.take() else { return Ok(()) };
        self.send(batch).await
    }

    /// Hashes the copy. The call has no timeout, because it reads all keys.
    pub(crate) async fn hash(&self) -> anyhow::Result<u64> {
        let hashed = self.client().hash_copy(self.request(HashCopyRequest {})?).await;
        let hashed = hashed.map_err(|status| self.store.refusal(&status))?.into_inner();
        anyhow::ensure!(hashed.restore == Some(self.restore), "another command is changing the copy");
        Ok(hashed.hash)
    }

    /// Makes sure that the copy is never opened.
    pub(crate) async fn give_up(self) -> anyhow::Result<()> {
        if !self.restore.given_up {
            let request =
                self.request(GiveUpRequest { attempt: self.restore.attempt, pieces: self.restore.pieces })?;
            self.in_time(self.client().give_up(request)).await?;
        }
        Ok(())
    }

    /// Lets the copy serve clients. If it may lack writes, raises its revision by `bump`, and compacts all earlier ones.
    pub(crate) async fn open(mut self, bump: u64) -> anyhow::Result<()> {
        assert!(self.batch.is_none(), "a copy is opened with all its pieces");
        let revision = self.restore.revision.saturating_add_unsigned(bump);
        if bump > 0 || revision == 1 {
            // A compaction to 0 shows that a blank keyspace no longer awaits its restore.
            let compact_revision = if bump > 0 { revision } else { 0 };
            self.send(Replay { revision, compact_revision, ..Replay::default() }).await?;
        }
        let request = self.request(OpenRequest { pieces: self.restore.pieces })?;
        self.in_time(self.client().open(request)).await.map(drop)
    }
}
