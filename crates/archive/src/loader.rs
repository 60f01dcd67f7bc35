//! The loader, through which restores, clones, imports, standbys and moves fill a keyspace.
//!
//! The keyspace is *incoming*, and rejects clients, until it is opened. It takes its data as replays: requests of about 512 KiB
//! whose key versions keep their revisions. Its last version thus shows where an interrupted load continues. Each request states
//! the number of requests before it, so only one writer at a time makes progress.
//!
//! | file | job |
//! |---|---|
//! | `loader/claim.rs` | creates the keyspace, or takes over the one that an interrupted command has left |
//! | `loader/definition.rs` | applies and compares definitions |
//! | `loader/backed_up.rs` | waits until the cluster's continuous backup has the keyspace |

use std::time::Duration;

use anyhow::Context as _;
use pontoon_kv::archive::Replayer;
use pontoon_kv::internal::{Stage, is_consistent};
use pontoon_node::internal::DriverStep;
use pontoon_platform::time::Instant;
use pontoon_proto::v1::restore_client::RestoreClient;
use pontoon_proto::v1::{
    FollowRequest, GiveUpRequest, HashCopyRequest, LookResponse, NewKeyspace, OpenRequest, OpenResponse,
    Place, Replay, UnfinishedRestore,
};
use tokio::sync::mpsc;
use tonic::{Code, Request, Response, Status};

use crate::session::{Channel, Progress, Session, Store, addressed_by_id, is_transient, within};
use crate::snapshot::Source;
use crate::snapshot::definition::KeyspaceSpec;
use claim::Claim;
use definition::Definer;

pub(crate) mod backed_up;
pub(crate) mod claim;
pub(crate) mod definition;

const RETRY_DELAY: Duration = Duration::from_millis(500);
/// A request of at least this size is sent without waiting for further pieces.
const BATCH_BYTES: usize = 256 << 10;

/// The copy is not the one that the earlier pieces were applied to, so the caller must look the keyspace up again.
#[derive(Debug, thiserror::Error)]
#[error("its copy was replaced or deleted; loading it again")]
pub(crate) struct Replaced;

/// An incoming keyspace whose load has begun.
pub(crate) struct KeyspaceCopy {
    pub(crate) store: Store,
    name: String,
    id: u64,
    restore: UnfinishedRestore,
    /// The request that completes the pieces which were read so far, if it is not sent yet.
    batch: Option<Replay>,
    /// The time for which a request is repeated.
    patience: Duration,
    /// Whether the data continues the history of the name's former keyspace.
    continues_history: bool,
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
        term: first.term.max(next.term),
        ..first
    }
}

impl KeyspaceCopy {
    /// Returns `None` if the keyspace has no unfinished restore.
    pub(crate) fn new(store: Store, name: &str, found: &LookResponse) -> Option<Self> {
        Some(Self {
            store,
            name: name.to_owned(),
            id: found.id,
            restore: found.restore?,
            batch: None,
            patience: Duration::ZERO,
            continues_history: false,
        })
    }

    /// Repeats each request through elections and the loss of stores, for up to `patience`.
    ///
    /// This is only for data that every concurrent command would send too. A standby or a move must read its source again instead,
    /// because its leases and users may be older than those that another writer has sent meanwhile.
    pub(crate) fn retrying_for(self, patience: Duration) -> Self {
        Self { patience, ..self }
    }

    /// Vouches that the data has every write of the name's former keyspace, so that the copy keeps its revisions and history.
    pub(crate) fn continuing_history(self, continues_history: bool) -> Self {
        Self { continues_history, ..self }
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
        let wanted = KeyspaceSpec::as_saved(&definition.name.clone(), definition);
        let claim = Claim::new(session, &wanted, source, attempt).await?;
        let (id, _) =
            session.failures.around_async(DriverStep::ClaimKeyspace, Box::pin(claim.obtain())).await?;
        session.failures.around_async(DriverStep::FillKeyspace, Box::pin(claim.begin(id, 1))).await
    }

    pub(crate) fn id(&self) -> u64 {
        self.id
    }

    pub(crate) fn attempt(&self) -> u64 {
        self.restore.attempt
    }

    /// Whether the copy takes pieces, and can be opened.
    pub(crate) fn follows(&self) -> bool {
        Stage::of(&self.restore) == Stage::Following
    }

    pub(crate) fn is_loaded(&self) -> bool {
        self.restore.pieces > 0
    }

    /// The revision of the last piece that is completely applied.
    pub(crate) fn revision(&self) -> i64 {
        self.restore.revision
    }

    /// The position of the newest change that the copy has.
    pub(crate) fn last(&self) -> Place {
        self.restore.last.unwrap_or_default()
    }

    /// The revision of the newest change that the copy has.
    pub(crate) fn reached(&self) -> i64 {
        self.restore.revision.max(self.last().revision)
    }

    /// Whether the copy has a state that the original once had: it is loaded, and no piece is half applied.
    pub(crate) fn is_consistent(&self) -> bool {
        is_consistent(&self.restore)
    }

    /// Gives the copy the original's definition. It stays closed if it is.
    pub(crate) async fn define(&self, definition: NewKeyspace) -> anyhow::Result<()> {
        Definer(&self.store).replace(&KeyspaceSpec::as_saved(&self.name, definition).definition).await
    }

    fn client(&self) -> RestoreClient<Channel> {
        RestoreClient::new(self.store.channel.clone())
    }

    fn request<T>(&self, message: T) -> Result<Request<T>, Status> {
        addressed_by_id(message, &self.name, self.id)
    }

    /// Makes a call, and repeats it if [`Self::retrying_for`] allows that. Returns `None` if the keyspace turns out to be opened.
    async fn call<T>(
        &mut self,
        call: impl AsyncFn(&Self) -> Result<Response<T>, Status>,
    ) -> anyhow::Result<Option<T>> {
        let (session, begun) = (self.store.session().clone(), Instant::now());
        let mut timeout = session.timeout;
        loop {
            let status = match within(timeout, call(self)).await {
                Ok(response) => return Ok(Some(response.into_inner())),
                Err(status) => status,
            };
            // A request whose outcome was unknown may have been applied, so that this one has a stale count.
            let (error, may_be_stale) =
                (self.store.refusal(&status), status.code() == Code::FailedPrecondition);
            if !(is_transient(&status) || may_be_stale) || begun.elapsed() >= self.patience {
                return Err(error);
            }
            tokio::time::sleep(RETRY_DELAY).await;
            // The request may be slow only because it is large.
            timeout = timeout.saturating_add(session.timeout).min(session.timeout.saturating_mul(6));
            let look = async |store: Store| Ok((store.look(&self.name).await?, store));
            let Ok((found, store)) = session.with_failover(look).await else { continue };
            let Some(found) = found.filter(|found| found.id == self.id && !found.fenced) else {
                return Err(error);
            };
            let Some(load) = found.restore else { return Ok(None) };
            if load.given_up || (may_be_stale && load.pieces == self.restore.pieces) {
                return Err(error);
            }
            (self.store, self.restore) = (store, load);
        }
    }

    /// Sends a request that follows the ones before it.
    pub(crate) async fn follow(&mut self, request: FollowRequest) -> anyhow::Result<()> {
        let has_range = request.replay.as_ref().is_some_and(|replay| replay.retained_range.is_some());
        let follow = async |copy: &Self| {
            let replay =
                request.replay.clone().map(|replay| Replay { pieces: copy.restore.pieces, ..replay });
            let request = FollowRequest { replay, after: copy.restore.last, ..request.clone() };
            copy.client().follow(copy.request(request)?).await
        };
        let response = self.call(follow).await?.context("another command has opened the keyspace")?;
        self.restore = response.restore.ok_or(Replaced)?;
        anyhow::ensure!(
            response.applied_range == has_range,
            "a store before release 0.4 cannot reload a copy of this size; upgrade the cluster, or delete the copy"
        );
        Ok(())
    }

    pub(crate) async fn send(&mut self, replay: Replay) -> anyhow::Result<()> {
        self.follow(FollowRequest { replay: Some(replay), ..FollowRequest::default() }).await
    }

    /// Loads the part of a snapshot that the copy lacks. Returns the snapshot's length.
    pub(crate) async fn load(&mut self, from: Source, progress: Progress) -> anyhow::Result<u64> {
        let (length, mut read, mut piece) = (from.length(), 0, Replayer::of_saved(self.last().revision));
        if self.is_loaded() {
            let (name, revision) = (&self.name, self.last().revision);
            self.store
                .session()
                .note(&format!("continuing the interrupted restore of {name} at revision {revision}"));
        }
        let (sender, mut chunks) = mpsc::channel(2);
        let reading =
            tokio::task::spawn_blocking(move || from.read(&mut |chunk| sender.blocking_send(chunk).is_ok()));
        while let Some(chunk) = chunks.recv().await {
            self.feed(&mut piece, &chunk).await?;
            read += chunk.len() as u64;
            progress.at(read, length, "bytes");
        }
        reading.await??;
        self.send(piece.finish()?).await.map(|()| read)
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
    pub(crate) async fn give_up(mut self) -> anyhow::Result<()> {
        let UnfinishedRestore { attempt, pieces, given_up, .. } = self.restore;
        if !given_up {
            let give_up = async |copy: &Self| {
                copy.client().give_up(copy.request(GiveUpRequest { attempt, pieces })?).await
            };
            self.call(give_up).await?.context("another command has opened the keyspace")?;
        }
        Ok(())
    }

    /// Raises the copy's revision to `revision`, and compacts all earlier ones if `compacts` is set.
    pub(crate) async fn raise(&mut self, revision: i64, compacts: bool) -> anyhow::Result<()> {
        self.send(Replay {
            revision,
            compact_revision: if compacts { revision } else { -1 },
            ..Replay::default()
        })
        .await
    }

    /// Lets the copy serve clients. If it may lack writes, raises its revision by `bump`, and compacts all earlier ones.
    pub(crate) async fn open(&mut self, bump: u64) -> anyhow::Result<OpenResponse> {
        assert!(self.batch.is_none(), "a copy is opened with all its pieces");
        if bump > 0 {
            self.raise(self.restore.revision.saturating_add_unsigned(bump), true).await?;
        } else if self.restore.revision == 1 {
            // A compaction to 0 shows that a blank keyspace no longer awaits its load. A store of release 0.3 does not add it.
            self.send(Replay { compact_revision: 0, ..Replay::default() }).await?;
        }
        let UnfinishedRestore { pieces, revision, .. } = self.restore;
        let request = OpenRequest { pieces, continues_history: self.continues_history };
        let open = async |copy: &Self| copy.client().open(copy.request(request)?).await;
        Ok(self.call(open).await?.unwrap_or_else(|| OpenResponse { revision, ..OpenResponse::default() }))
    }
}
