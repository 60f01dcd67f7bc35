//! Creates a keyspace from a snapshot. Every restore, clone and import goes through this module.
//!
//! The command can be killed at any point and run again:
//!
//! | killed | state | the next run |
//! |---|---|---|
//! | before the first byte was sent | an empty keyspace that rejects all requests | fills it |
//! | later | a keyspace that rejects all requests | aborts the unfinished restore, deletes the keyspace, starts over |
//! | after the restore was aborted | the same | deletes the keyspace, starts over |
//!
//! The restore is announced to the registry before the keyspace is created, so no client gets in before the data is complete.
//! The keyspace `default` cannot be deleted; a restore of the same snapshot into it is resumed instead.
//!
//! A running restore is never aborted: the command observes an unfinished restore briefly, and aborts it only if it makes no
//! progress.
//!
//! The keyspace gets its definition before any data, so a closed keyspace is never readable by unauthorised clients.

use std::io::Write as _;
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail};
use pontoon_cluster::random_id;
use pontoon_kv::EtcdError;
use pontoon_kv::archive::Joined;
use pontoon_kv::keyspace::DEFAULT_KEYSPACE;
use pontoon_node::DriverStep;
use pontoon_node::meta::RestoreCommand;
use pontoon_platform::time::Instant;
use pontoon_proto::metadata::ALLOW_FEWER_STORES;
use pontoon_proto::v1::admin_client::AdminClient;
use pontoon_proto::v1::disaster_recovery_client::DisasterRecoveryClient;
use pontoon_proto::v1::keyspaces_client::KeyspacesClient;
use pontoon_proto::v1::restore_client::RestoreClient;
use pontoon_proto::v1::{
    CreateManyRequest, DeleteKeyspaceRequest, ExpectRestoreRequest, FillRequest, FillResponse, GiveUpRequest,
    KeyspaceOutcome, LookResponse, NewKeyspace, UnfinishedRestore,
};
use prost::Message as _;
use ring::digest::{Context, SHA256};
use serde::Serialize;
use tokio::sync::{Semaphore, mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tonic::metadata::MetadataValue;
use tonic::{Code, Request, Response, Status};

use super::definition::Definer;
use super::shards;
use crate::error::Error;
use crate::format::{Hex, SAFE_BUMP};
use crate::session::{Channel, Session, Store, addressed, addressed_by_id, is_denied};
use crate::snapshot::definition::{KeyspaceSpec, Overrides, describe};
use crate::snapshot::download::SnapshotStream;
use crate::snapshot::{Scratch, Source};

/// An unfinished restore counts as stalled after this time without progress. A chunk of half a megabyte takes far less, even
/// during an election.
const STALL_TIMEOUT: Duration = Duration::from_secs(3);

/// The number of attempts to claim the keyspace's name when concurrent commands interfere.
const ATTEMPTS: usize = 3;

/// The timeout for a new keyspace to elect a leader, and the polling interval.
const READY_TIMEOUT: Duration = Duration::from_secs(30);
const POLL: Duration = Duration::from_millis(50);

/// Limits the concurrent uploads and read-backs of this process, because a store accepts only a few at a time.
pub(super) static TRANSFERS: Semaphore = Semaphore::const_new(4);

/// Options that raise a restored keyspace's revision, so that clients that have seen later revisions than the
/// snapshot's do not see it go backwards. They match the flags of `etcdutl snapshot restore`.
#[derive(Clone, Copy, Debug, Default)]
pub struct RevisionBump {
    /// The amount to add to the snapshot's revision.
    pub bump_revision: u64,
    /// Marks all earlier revisions as compacted, so that watchers that resume from one of them list the keys again.
    pub mark_compacted: bool,
}

impl RevisionBump {
    /// The bump for a snapshot that may lack writes. Every client that has seen one of them is told to list the keys again.
    pub const SAFE: Self = Self { bump_revision: SAFE_BUMP, mark_compacted: true };

    /// Like [`Self::SAFE`], for a snapshot of this age. It allows for 100,000 writes a second since then, so a second restore
    /// of the same snapshot also passes the revisions that followed the first.
    pub(crate) fn safe_after(age_ms: u64) -> Self {
        Self { bump_revision: SAFE_BUMP + age_ms.min(1 << 40) * 100, ..Self::SAFE }
    }

    /// The raise of a keyspace that is taken back by force, `age_ms` after its fence. It passes the other cluster's own raise, and
    /// its writes since then.
    pub(crate) fn to_take_back(age_ms: u64) -> u64 {
        SAFE_BUMP + Self::safe_after(age_ms).bump_revision
    }
}

/// Hashes byte strings to an id that is not 0, and not one of a standby's copy.
pub(crate) fn fingerprint(parts: &[&[u8]]) -> u64 {
    let mut sum = Context::new(&SHA256);
    parts.iter().for_each(|part| sum.update(part));
    let id = sum.finish().as_ref().first_chunk().map_or(0, |bytes| u64::from_le_bytes(*bytes));
    (id & !RestoreCommand::STANDBY_SOURCE).max(1)
}

/// The parameters of one restore of a keyspace.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Attempt {
    /// The id of the data, which the registry records. A later run recognises its own work by it.
    pub(crate) source: u64,
    pub(crate) bump: RevisionBump,
    /// The id of an import or of a copy. The keyspace then serves no clients yet, and accepts further changes.
    pub(crate) follows_as: Option<u64>,
}

impl Attempt {
    /// An attempt whose result no later run has to recognise.
    pub(crate) fn new(bump: RevisionBump, follows_as: Option<u64>) -> Self {
        Self { source: 1, bump, follows_as }
    }
}

/// The result of [`restore_keyspace`] and [`clone_keyspace`].
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct RestoredKeyspace {
    /// The new keyspace's name.
    pub keyspace: String,
    /// The restored keyspace's id, as 16 hex digits.
    pub id: String,
    /// The restored keyspace's revision.
    pub revision: i64,
    /// The length of the uploaded snapshot.
    pub bytes: u64,
    /// For an etcd snapshot, the hash that `etcdctl endpoint hashkv` reports on the source.
    pub etcd_hash: Option<u32>,
    /// Whether the keyspace is closed (private).
    pub closed: bool,
    /// Whether this was a dry run, which creates nothing. `id` is then empty.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub dry_run: bool,
    /// The names of the shards that were created with the keyspace.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub shards: Vec<String>,
}

/// The state of one attempt to restore a keyspace.
struct Restore<'a> {
    name: &'a str,
    wanted: &'a KeyspaceSpec,
    /// An id that distinguishes this restore from concurrent ones.
    attempt: u64,
    source: u64,
    bump: RevisionBump,
    goes_on: bool,
    store: Store,
    session: &'a Session,
}

/// Creates a keyspace from a snapshot. If `import` is set, it is the id of an import attempt: the keyspace
/// then serves no clients yet, and accepts the changes of the source etcd.
///
/// # Errors
/// The keyspace exists and has data, or a store rejects a call. A keyspace that this call filled only partly
/// is deleted.
pub async fn restore_keyspace(
    session: &Session,
    wanted: &KeyspaceSpec,
    from: Source,
    bump: RevisionBump,
    import: Option<u64>,
) -> Result<RestoredKeyspace, Error> {
    Ok(restore_from(wanted, from, Attempt::new(bump, import), session).await?)
}

/// Copies a live keyspace with its history, definition and shards. `user` is `NAME:PASSWORD`, for a caller that is not an admin.
///
/// # Errors
/// The original cannot be read, or as for [`restore_keyspace`].
pub async fn clone_keyspace(
    session: &Session,
    name: &str,
    new_name: &str,
    user: Option<&str>,
    overrides: &Overrides,
) -> Result<RestoredKeyspace, Error> {
    let original = shards::describe(session, name).await?.unwrap_or_default();
    let copies = original.shards.iter().map(|shard| shards::renamed(shard, new_name));
    let copies = copies.collect::<anyhow::Result<Vec<_>>>()?;
    if !copies.is_empty() {
        shards::check_unused(session, new_name).await?;
    }
    for (shard, copy) in original.shards.iter().zip(&copies) {
        let source = fingerprint(&[&original.id.to_le_bytes(), shard.as_bytes()]);
        let clone = async {
            let (_file, from) = download(session, shard, user).await?;
            let mut wanted = shards::overrides(overrides).apply(copy, from.definition());
            wanted.set_parent(new_name);
            restore_from(
                &wanted,
                from,
                Attempt { source, ..Attempt::new(RevisionBump::default(), None) },
                session,
            )
            .await
        };
        shards::copy_once(session, copy, source, clone).await?;
    }
    let cloned = clone_without_shards(session, name, new_name, user, overrides).await?;
    shards::check_recorded(session, new_name, &copies).await?;
    Ok(RestoredKeyspace { shards: copies, ..cloned })
}

/// Like [`clone_keyspace`], for the keyspace alone.
///
/// # Errors
/// As for [`clone_keyspace`].
pub async fn clone_without_shards(
    session: &Session,
    name: &str,
    new_name: &str,
    user: Option<&str>,
    overrides: &Overrides,
) -> Result<RestoredKeyspace, Error> {
    let (_file, source) = download(session, name, user).await?;
    let wanted = overrides.apply(new_name, source.definition());
    restore_keyspace(session, &wanted, source, RevisionBump::default(), None).await
}

/// Saves a live keyspace to a temporary file, and opens that.
async fn download(session: &Session, name: &str, user: Option<&str>) -> anyhow::Result<(Scratch, Source)> {
    let mut file = Scratch::new()?;
    let download = SnapshotStream::as_cluster(name, user, session).await?;
    download.write(async |bytes, _| file.write_all(&bytes).with_context(Scratch::trouble)).await?;
    let source = Source::open(file.path(), true)?;
    Ok((file, source))
}

/// Applies the definition in `wanted` to an existing empty keyspace, or creates one that serves clients at once.
pub(crate) async fn create_empty(wanted: &KeyspaceSpec, session: &Session) -> anyhow::Result<()> {
    let attempt = Attempt { source: 0, ..Attempt::new(RevisionBump::default(), None) };
    Restore::new(wanted, attempt, 0, session).await?.claim().await.map(drop)
}

/// Creates a blank keyspace that takes pieces (`copy.rs`). Unlike a snapshot, pieces can be resumed after an interruption.
pub(crate) async fn begin_copy(
    wanted: &KeyspaceSpec,
    source: u64,
    attempt: u64,
    session: &Session,
) -> anyhow::Result<()> {
    let parameters = Attempt { source, ..Attempt::new(RevisionBump::default(), Some(attempt)) };
    let (restore, failures) = (Restore::new(wanted, parameters, attempt, session).await?, &session.failures);
    let (id, _) = failures.around_async(DriverStep::ClaimKeyspace, restore.claim()).await?;
    let data = Joined::new(Vec::new(), 1, -1).finish()?.into();
    let blank = tokio_stream::once(FillRequest { data, attempt, goes_on: true, ..FillRequest::default() });
    let mut client = restore.client();
    let filled = restore.store.in_time(client.fill(addressed_by_id(blank, restore.name, id)?));
    let filled = failures.around_async(DriverStep::FillKeyspace, filled).await;
    filled.map(drop).map_err(|status| restore.store.refusal(&status))
}

/// Creates a keyspace from a snapshot.
pub(crate) async fn restore_from(
    wanted: &KeyspaceSpec,
    from: Source,
    attempt: Attempt,
    session: &Session,
) -> anyhow::Result<RestoredKeyspace> {
    let (saved, etcd_hash) = (from.revision(), from.etcd_hash());
    let id = match attempt.follows_as {
        Some(id) => id,
        None if wanted.definition.name == DEFAULT_KEYSPACE => content_id(&from)?,
        None => random_id()?,
    };
    let restore = Restore::new(wanted, attempt, id, session).await?;
    let (name, failures) = (restore.name, &session.failures);
    let (id, closed) = failures.around_async(DriverStep::ClaimKeyspace, restore.claim()).await?;
    let filled = async {
        match restore.fill(from).await? {
            Ok(filled) => Ok(filled),
            Err(status) => Err(restore.roll_back(&status).await),
        }
    };
    let filled: FillResponse = failures.around_async(DriverStep::FillKeyspace, filled).await?;
    if attempt.bump.bump_revision > 0 && filled.revision == saved {
        bail!(
            "the store is too old for --bump-revision: keyspace {name} with id {} is restored at revision {}; \
             delete it, and try again when all stores are upgraded",
            Hex(id),
            filled.revision
        );
    }
    if (1..filled.size_bytes).contains(&filled.quota_bytes) {
        let [size, quota] =
            [filled.size_bytes, filled.quota_bytes].map(|bytes| bytes as f64 / f64::from(1 << 20));
        session.note(&format!(
            "warning: keyspace {name} holds {size:.1} MiB with its history, and its quota is {quota:.1} MiB, so it may reject \
             writes; raise the quota with `pontoon keyspace limit {name} --storage SIZE`"
        ));
    }
    Ok(RestoredKeyspace {
        keyspace: name.to_owned(),
        id: Hex(id).to_string(),
        revision: filled.revision,
        bytes: filled.bytes,
        etcd_hash,
        closed,
        dry_run: false,
        shards: Vec::new(),
    })
}

/// Returns an id that only snapshots with the same bytes share.
fn content_id(from: &Source) -> anyhow::Result<u64> {
    let mut sum = Context::new(&SHA256);
    from.read(&mut |bytes| {
        sum.update(&bytes);
        true
    })?;
    Ok(fingerprint(&[sum.finish().as_ref()]))
}

impl<'a> Restore<'a> {
    async fn new(
        wanted: &'a KeyspaceSpec,
        attempt: Attempt,
        id: u64,
        session: &'a Session,
    ) -> anyhow::Result<Self> {
        let (Attempt { source, bump, follows_as }, store) = (attempt, session.connect().await?);
        let (name, goes_on) = (wanted.definition.name.as_str(), follows_as.is_some());
        Ok(Self { name, wanted, attempt: id, source, bump, goes_on, store, session })
    }

    /// Records `source` for the keyspace, which from then on rejects clients until it is restored.
    async fn announce(&self, source: u64) -> anyhow::Result<()> {
        let request = ExpectRestoreRequest { name: self.name.to_owned(), source };
        let mut client = DisasterRecoveryClient::new(self.store.channel.clone());
        match self.store.in_time(client.expect_restore(request)).await {
            Ok(_) => Ok(()),
            Err(status) if matches!(status.code(), Code::Unimplemented | Code::FailedPrecondition) => {
                if source != 0 {
                    self.session.note(&format!(
                        "warning: not all stores are upgraded, so a client that writes to {} too early stops its restore",
                        self.name
                    ));
                }
                Ok(())
            }
            // The calls that follow fail too, with a message that names the role that they need.
            Err(status) if is_denied(&status) => Ok(()),
            Err(status) => Err(self.store.refusal(&status)),
        }
    }

    fn admin(&self) -> AdminClient<Channel> {
        AdminClient::new(self.store.channel.clone())
    }

    fn client(&self) -> RestoreClient<Channel> {
        RestoreClient::new(self.store.channel.clone())
    }

    /// Obtains an empty keyspace to restore into: creates it, reuses an existing empty one, or replaces the
    /// one that an interrupted restore left. Returns its id, and whether it is closed (private).
    async fn claim(&self) -> anyhow::Result<(u64, bool)> {
        let (name, mut definition) = (self.name, self.wanted.definition.clone());
        for _ in 0..ATTEMPTS {
            // Never change the record of a keyspace that has data.
            let before = self.store.look(name).await?;
            if before
                .is_none_or(|found| found.empty && found.restore.is_none() && found.source != self.source)
            {
                self.announce(self.source).await?;
            }
            let outcome = self.create(&definition).await;
            let is_refused = match &outcome {
                Ok(outcome) => outcome.id == 0,
                Err(error) => matches!(error.downcast_ref(), Some(Error::Rejected { .. })),
            };
            if before.is_none() && is_refused {
                // The refusal is the error to report.
                let _ = self.announce(0).await;
            }
            let outcome = outcome?;
            if outcome.error.is_empty() && !outcome.unchanged {
                self.wait_until_it_serves(outcome.id).await?;
                return Ok((outcome.id, definition.closed));
            }
            if outcome.id == 0 {
                let hint = if definition.closed { "; --open restores a closed keyspace as open" } else { "" };
                bail!("the keyspace {name} cannot be created: {}{hint}", outcome.error);
            }
            let taken = || anyhow!("{name:?} exists already (id {}); choose another name", Hex(outcome.id));
            let found = self.store.look(name).await?.ok_or_else(taken)?;
            if found.restore.is_none() && !found.empty {
                return Err(taken());
            }
            // An operator may have created this empty keyspace in advance, with access rules and limits. The
            // restored keyspace must not be more accessible.
            let described =
                describe(&self.store, &[name]).await.map_err(|status| self.store.refusal(&status))?;
            let (_, existing) = described.into_iter().next().unwrap_or_default();
            definition.closed |= existing.closed;
            let records_authors = definition.limits.and_then(|limits| limits.record_authors);
            definition.limits = existing.limits.or(definition.limits);
            if let Some(limits) = &mut definition.limits {
                limits.record_authors = limits.record_authors.or(records_authors);
            }
            if let Some(prepared) = existing.settings.clone() {
                // Protobuf decoding merges into the message: the existing keyspace's settings override the
                // saved ones, and the aliases of both are kept.
                definition.settings.get_or_insert_default().merge(&prepared.encode_to_vec()[..])?;
            }
            definition.certificates.extend(existing.certificates.iter().cloned());
            let Some(unfinished) = found.restore else {
                Definer(&self.store).extend(&definition, &existing).await?;
                return Ok((found.id, definition.closed));
            };
            if unfinished.follows && !unfinished.given_up {
                bail!(
                    "the keyspace {} is being imported from an etcd, or is a copy from another cluster; continue with `pontoon keyspace \
                     import`, `pontoon keyspace move` or `pontoon standby promote`, or delete it first",
                    self.name
                );
            }
            if name == DEFAULT_KEYSPACE && !unfinished.given_up {
                anyhow::ensure!(
                    unfinished.attempt == self.attempt,
                    "the keyspace {name} holds a part of another snapshot, and cannot be deleted; restore that snapshot or \
                     restore point again, or choose another name"
                );
                return Ok((found.id, definition.closed));
            }
            if !unfinished.given_up {
                tokio::time::sleep(STALL_TIMEOUT).await;
                if self.look().await?.restore != Some(unfinished) {
                    bail!(
                        "another command is restoring the keyspace {}; wait until it finishes, or stop it and try \
                         again",
                        self.name
                    );
                }
                self.give_up(&unfinished).await?;
            }
            self.delete(found.id).await?;
            self.wait_until_gone(found.id).await;
        }
        bail!("other commands keep creating the keyspace {}; stop them and try again", self.name)
    }

    async fn create(&self, definition: &NewKeyspace) -> anyhow::Result<KeyspaceOutcome> {
        let mut request =
            Request::new(tokio_stream::once(CreateManyRequest { keyspaces: vec![definition.clone()] }));
        if self.wanted.allow_fewer_stores {
            request.metadata_mut().insert(ALLOW_FEWER_STORES, MetadataValue::from_static("true"));
        }
        let created = async {
            let mut responses = KeyspacesClient::new(self.store.channel.clone()).create_many(request).await?;
            responses.get_mut().message().await.map(Response::new)
        };
        let response = self.store.in_time(created).await.map_err(|status| self.store.refusal(&status))?;
        response
            .and_then(|mut response| response.outcomes.pop())
            .context("the store ended its response early")
    }

    /// Waits until the store resolves the keyspace's name to `id`. It may still resolve the name to a deleted
    /// keyspace for a while.
    async fn wait_until_it_serves(&self, id: u64) -> anyhow::Result<()> {
        let begun = Instant::now();
        loop {
            match self.look().await {
                Ok(found) if found.id == id => return Ok(()),
                Ok(_) if begun.elapsed() > READY_TIMEOUT => {
                    bail!("another keyspace {} has replaced the new one", self.name)
                }
                Err(error) if begun.elapsed() > READY_TIMEOUT => return Err(error),
                _ => tokio::time::sleep(POLL).await,
            }
        }
    }

    /// Waits until the store no longer resolves the keyspace's name to the deleted keyspace `id`.
    async fn wait_until_gone(&self, id: u64) {
        let begun = Instant::now();
        while begun.elapsed() < READY_TIMEOUT
            && !self.store.look(self.name).await.is_ok_and(|it| it.is_none_or(|it| it.id != id))
        {
            tokio::time::sleep(POLL).await;
        }
    }

    async fn look(&self) -> anyhow::Result<LookResponse> {
        self.store.look(self.name).await?.with_context(|| format!("there is no keyspace {}", self.name))
    }

    async fn give_up(&self, unfinished: &UnfinishedRestore) -> anyhow::Result<()> {
        let request = GiveUpRequest { attempt: unfinished.attempt, pieces: unfinished.pieces };
        let mut client = self.client();
        let given_up = self.store.in_time(client.give_up(addressed(request, self.name, None)?));
        let given_up = self.session.failures.around_async(DriverStep::GiveUpRestore, given_up).await;
        given_up.map(drop).map_err(|status| self.store.refusal(&status))
    }

    /// Deletes the keyspace by id, which spares a keyspace of the same name that was created concurrently.
    async fn delete(&self, id: u64) -> anyhow::Result<()> {
        let request = DeleteKeyspaceRequest { name: self.name.to_owned(), id };
        let mut admin = self.admin();
        let deleted = self.store.in_time(admin.delete_keyspace(request));
        let deleted = self.session.failures.around_async(DriverStep::DeleteUnfinished, deleted).await;
        deleted.map(drop).map_err(|status| self.store.refusal(&status))
    }

    /// Deletes the partly restored keyspace after a failure, if its unfinished restore belongs to this
    /// attempt. Returns the error to report.
    async fn roll_back(&self, why: &Status) -> anyhow::Error {
        let is_not_empty = why.message() == EtcdError::NotEmpty.message();
        let (why, name) = (self.store.refusal(why), self.name);
        if name == DEFAULT_KEYSPACE && self.look().await.is_ok_and(|found| found.restore.is_some()) {
            return anyhow!("{why}; run the same command again to continue");
        }
        let rolled_back = async {
            let found = self.look().await?;
            if found.restore.is_none() && !found.awaits_restore && is_not_empty {
                self.announce(0).await?;
            }
            let Some(unfinished) = found.restore.filter(|r| r.attempt == self.attempt) else {
                return anyhow::Ok(false);
            };
            self.give_up(&unfinished).await?;
            self.delete(found.id).await?;
            Ok(true)
        };
        match rolled_back.await {
            Ok(true) => anyhow!("{why}; the new keyspace {name} was deleted again"),
            Ok(false) => anyhow!("{why}; this restore wrote nothing to the keyspace {name}"),
            Err(error) => anyhow!("{why}; the unfinished keyspace {name} could not be deleted: {error}"),
        }
    }

    /// Uploads the snapshot. The outer error is local; the inner one comes from the store.
    async fn fill(&self, from: Source) -> anyhow::Result<Result<FillResponse, Status>> {
        let _permit = TRANSFERS.acquire().await?;
        let (pieces, stream) = mpsc::channel(2);
        let (attempt, bump, goes_on) = (self.attempt, self.bump, self.goes_on);
        let task = self.session.begin(if goes_on { "import" } else { "restore" }, self.name, "");
        let reading = tokio::task::spawn_blocking(move || {
            let mut sent = 0;
            from.read(&mut |data| {
                sent += data.len() as u64;
                task.at(sent, from.length(), "bytes");
                let part = FillRequest {
                    data,
                    attempt,
                    bump_revision: bump.bump_revision,
                    mark_compacted: bump.mark_compacted,
                    goes_on,
                };
                // The send fails if the store stops reading the snapshot. The store's response then gives the
                // reason.
                pieces.blocking_send(part).is_ok()
            })
        });
        let request: Request<_> = addressed(ReceiverStream::new(stream), self.name, None)?;
        let response = self.client().fill(request).await;
        reading.await??;
        Ok(response.map(Response::into_inner))
    }
}
