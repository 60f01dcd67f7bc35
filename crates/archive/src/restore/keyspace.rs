//! Creates a keyspace from a snapshot. Every restore, clone and import goes through this module.
//!
//! The command can be killed at any point and run again:
//!
//! | killed | state | the next run |
//! |---|---|---|
//! | before the first byte was sent | an empty keyspace | fills it, unless a client has written to it |
//! | later | a keyspace that rejects all requests | aborts the unfinished restore, deletes the keyspace, starts over |
//! | after the restore was aborted | the same | deletes the keyspace, starts over |
//!
//! A running restore is never aborted: the command observes an unfinished restore briefly, and aborts it only if it makes no
//! progress.
//!
//! The keyspace gets its definition before any data, so a closed keyspace is never readable by unauthorised clients.

use std::io::Write as _;
use std::time::{Duration, Instant};

use anyhow::{Context as _, anyhow, bail};
use pontoon_cluster::random_id;
use pontoon_node::DriverStep;
use pontoon_proto::metadata::ALLOW_FEWER_STORES;
use pontoon_proto::v1::admin_client::AdminClient;
use pontoon_proto::v1::credentials_client::CredentialsClient;
use pontoon_proto::v1::keyspaces_client::KeyspacesClient;
use pontoon_proto::v1::limits_client::LimitsClient;
use pontoon_proto::v1::operators_client::OperatorsClient;
use pontoon_proto::v1::placement_client::PlacementClient;
use pontoon_proto::v1::restore_client::RestoreClient;
use pontoon_proto::v1::{
    AddCertificatesRequest, CloseKeyspaceRequest, CreateManyRequest, DeleteKeyspaceRequest, FillRequest,
    FillResponse, GiveUpRequest, KeyspaceOutcome, KeyspaceSettings, LookResponse, NewKeyspace,
    SetKeyspaceRequest, SetLimitsRequest, UnfinishedRestore,
};
use prost::Message as _;
use serde::Serialize;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::metadata::MetadataValue;
use tonic::{Request, Response, Status};

use crate::error::Error;
use crate::format::Hex;
use crate::session::{Channel, Session, Store, addressed};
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

/// Options that raise a restored keyspace's revision, so that clients that have seen later revisions than the
/// snapshot's do not see it go backwards. They match the flags of `etcdutl snapshot restore`.
#[derive(Clone, Copy, Debug, Default)]
pub struct RevisionBump {
    /// The amount to add to the snapshot's revision.
    pub bump_revision: u64,
    /// Marks all earlier revisions as compacted, so that watchers that resume from one of them list the keys again.
    pub mark_compacted: bool,
}

/// Whether the store applied the requested revision bump.
fn is_bumped(saved: i64, restored: i64, bump: RevisionBump) -> bool {
    i64::try_from(bump.bump_revision).is_ok_and(|by| saved.checked_add(by) == Some(restored))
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
}

/// The state of one attempt to restore a keyspace.
struct Restore<'a> {
    name: &'a str,
    wanted: &'a KeyspaceSpec,
    /// An id that distinguishes this restore from concurrent ones.
    attempt: u64,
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
    Ok(restore_from(wanted, from, bump, import, session).await?)
}

/// Copies a live keyspace with its history and definition. `user` is `NAME:PASSWORD`, for a caller that is not an admin.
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
    let mut file = Scratch::new()?;
    let download = SnapshotStream::as_cluster(name, user, session).await?;
    download.write(async |bytes, _| file.write_all(&bytes).with_context(Scratch::trouble)).await?;
    let source = Source::open(file.path(), true)?;
    let mut wanted = overrides.apply(new_name, source.definition());
    // Drop the valid client certificates, so that the original's clients get no access to the copy. Keep the
    // revocations.
    wanted.definition.certificates.retain(|certificate| certificate.revoked);
    restore_keyspace(session, &wanted, source, RevisionBump::default(), None).await
}

/// Creates a keyspace without data, or applies the definition in `wanted` to an existing empty keyspace.
pub(crate) async fn create_empty(wanted: &KeyspaceSpec, session: &Session) -> anyhow::Result<()> {
    Restore::new(wanted, RevisionBump::default(), None, session).await?.claim().await.map(drop)
}

/// Creates a keyspace from a snapshot. If `import` is set, it is the id of an import attempt: the keyspace
/// then serves no clients yet, and accepts the changes of the source etcd.
pub(crate) async fn restore_from(
    wanted: &KeyspaceSpec,
    from: Source,
    bump: RevisionBump,
    import: Option<u64>,
    session: &Session,
) -> anyhow::Result<RestoredKeyspace> {
    let (saved, etcd_hash) = (from.revision(), from.etcd_hash());
    let restore = Restore::new(wanted, bump, import, session).await?;
    let (name, failures) = (restore.name, &session.failures);
    let (id, closed) = failures.around_async(DriverStep::ClaimKeyspace, restore.claim()).await?;
    let filled = async {
        match restore.fill(from).await? {
            Ok(filled) => Ok(filled),
            Err(status) => Err(restore.roll_back(&status).await),
        }
    };
    let filled: FillResponse = failures.around_async(DriverStep::FillKeyspace, filled).await?;
    if !is_bumped(saved, filled.revision, bump) {
        bail!(
            "the store is too old for --bump-revision: keyspace {name} with id {} is restored at revision {}; \
             delete it, and try again when all stores are upgraded",
            Hex(id),
            filled.revision
        );
    }
    Ok(RestoredKeyspace {
        keyspace: name.to_owned(),
        id: Hex(id).to_string(),
        revision: filled.revision,
        bytes: filled.bytes,
        etcd_hash,
        closed,
    })
}

impl<'a> Restore<'a> {
    async fn new(
        wanted: &'a KeyspaceSpec,
        bump: RevisionBump,
        import: Option<u64>,
        session: &'a Session,
    ) -> anyhow::Result<Self> {
        let (store, attempt) = (session.connect().await?, import.map_or_else(random_id, Ok)?);
        Ok(Self {
            name: &wanted.definition.name,
            wanted,
            attempt,
            bump,
            goes_on: import.is_some(),
            store,
            session,
        })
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
            let outcome = self.create(&definition).await?;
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
                self.define(&definition, &existing).await?;
                return Ok((found.id, definition.closed));
            };
            if unfinished.follows && !unfinished.given_up {
                bail!(
                    "the keyspace {} is being imported from an etcd; continue with `pontoon keyspace import`, or delete it first",
                    self.name
                );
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

    /// Applies a definition to an existing empty keyspace, including its limits and whether it is closed
    /// (private).
    async fn define(&self, definition: &NewKeyspace, existing: &NewKeyspace) -> anyhow::Result<()> {
        // Destructure without `..`, so that a new field of the definition fails to compile until it is
        // applied too. The replica count is fixed at creation.
        let NewKeyspace { name, replicas: _, limits, closed, settings, certificates } = definition.clone();
        let channel = || self.store.channel.clone();
        if certificates.iter().any(|certificate| !existing.certificates.contains(certificate)) {
            let request = AddCertificatesRequest { name: name.clone(), certificates, from_backup: true };
            let added = self.store.in_time(CredentialsClient::new(channel()).add_certificates(request)).await;
            added.map_err(|status| self.store.refusal(&status))?;
        }
        if closed && !existing.closed {
            let request = CloseKeyspaceRequest { name: name.clone(), open: false };
            let closed = self.store.in_time(OperatorsClient::new(channel()).close_keyspace(request)).await;
            closed
                .map_err(|status| self.store.refusal(&status))
                .context("the keyspace must be closed, or restored with --open")?;
        }
        if let Some(settings) = settings {
            self.apply_settings(settings, &existing.settings.clone().unwrap_or_default()).await?;
        }
        if limits != existing.limits {
            let request = SetLimitsRequest { name, change: limits };
            let limited = self.store.in_time(LimitsClient::new(channel()).set_limits(request)).await;
            limited.map_err(|status| self.store.refusal(&status))?;
        }
        Ok(())
    }

    /// Adds the settings that an existing keyspace lacks. An unknown zone, or an alias that another keyspace has, only causes a
    /// warning.
    async fn apply_settings(
        &self,
        saved: KeyspaceSettings,
        existing: &KeyspaceSettings,
    ) -> anyhow::Result<()> {
        let KeyspaceSettings { leader_zone, aliases, auto_compaction } = saved;
        let empty = SetKeyspaceRequest { name: self.name.to_owned(), ..SetKeyspaceRequest::default() };
        let mut requests = Vec::new();
        if existing.auto_compaction.is_none() && auto_compaction.is_some() {
            requests.push(SetKeyspaceRequest { auto_compaction, ..empty.clone() });
        }
        if leader_zone != existing.leader_zone {
            requests.push(SetKeyspaceRequest { leader_zone: Some(leader_zone), ..empty.clone() });
        }
        let missing = aliases.into_iter().filter(|alias| !existing.aliases.contains(alias));
        requests
            .extend(missing.map(|alias| SetKeyspaceRequest { add_aliases: vec![alias], ..empty.clone() }));
        for request in requests {
            match self
                .store
                .in_time(PlacementClient::new(self.store.channel.clone()).set_keyspace(request))
                .await
            {
                Ok(_) => {}
                Err(status) if status.code() == tonic::Code::InvalidArgument => {
                    self.session.note(&format!(
                        "a setting of {} is not restored: {}",
                        self.name,
                        status.message()
                    ));
                }
                Err(status) => return Err(self.store.refusal(&status)),
            }
        }
        Ok(())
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
        let (why, name) = (self.store.refusal(why), self.name);
        let rolled_back = async {
            let found = self.look().await?;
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
