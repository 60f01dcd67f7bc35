//! Obtains the keyspace into which a load goes. A command can be killed at any point and run again:
//!
//! | killed | state | the next run |
//! |---|---|---|
//! | before the load began | a blank keyspace that rejects all requests | loads it |
//! | later | an incoming keyspace | continues if it has the same data; otherwise gives the load up, and deletes the keyspace |
//! | after the load was given up | the same | deletes the keyspace, and starts over |
//!
//! The load is announced to the registry before the keyspace is created, so no client gets in before the data is complete. The
//! keyspace gets its definition before any data, so a closed keyspace is never readable by unauthorised clients.
//!
//! A running load is never disturbed: the command observes it briefly, and takes over only if it makes no progress.

use std::time::Duration;

use anyhow::{Context as _, anyhow, bail};
use pontoon_kv::archive::Joined;
use pontoon_kv::internal::{Loader, Ownership, Stage};
use pontoon_kv::keyspace::DEFAULT_KEYSPACE;
use pontoon_node::internal::DriverStep;
use pontoon_platform::time::Instant;
use pontoon_proto::metadata::ALLOW_FEWER_STORES;
use pontoon_proto::v1::admin_client::AdminClient;
use pontoon_proto::v1::disaster_recovery_client::DisasterRecoveryClient;
use pontoon_proto::v1::keyspaces_client::KeyspacesClient;
use pontoon_proto::v1::restore_client::RestoreClient;
use pontoon_proto::v1::{
    CreateManyRequest, DeleteKeyspaceRequest, ExpectRestoreRequest, FillRequest, KeyspaceOutcome,
    LookResponse, NewKeyspace,
};
use pontoon_registry::RestoreCommand;
use prost::Message as _;
use tonic::metadata::MetadataValue;
use tonic::{Code, Request, Response};

use super::KeyspaceCopy;
use super::definition::Definer;
use crate::error::Error;
use crate::format::Hex;
use crate::restore::shards;
use crate::session::{Session, Store, addressed_by_id, is_denied, is_unavailable};
use crate::snapshot::definition::{KeyspaceSpec, describe, describe_possibly_stale};

/// An unfinished restore counts as stalled after this time without progress. A chunk of half a megabyte takes far less, even
/// during an election.
pub(crate) const STALL_TIMEOUT: Duration = Duration::from_secs(3);

/// The number of attempts to claim the keyspace's name when concurrent commands interfere.
const ATTEMPTS: usize = 3;

/// The timeout for a new keyspace to elect a leader, and the polling interval.
const READY_TIMEOUT: Duration = Duration::from_secs(30);
const POLL: Duration = Duration::from_millis(50);

/// One command's claim to a keyspace's name.
pub(crate) struct Claim<'a> {
    name: &'a str,
    wanted: &'a KeyspaceSpec,
    /// The id of the data, which the registry records. A later run recognises its own work by it.
    source: u64,
    /// The id that the keyspace stores until it is opened.
    attempt: u64,
    store: Store,
    session: &'a Session,
}

impl<'a> Claim<'a> {
    pub(crate) async fn new(
        session: &'a Session,
        wanted: &'a KeyspaceSpec,
        source: u64,
        attempt: u64,
    ) -> anyhow::Result<Self> {
        Ok(Self {
            name: &wanted.definition.name,
            wanted,
            source,
            attempt,
            store: session.connect().await?,
            session,
        })
    }

    /// Begins the load of the claimed keyspace `id` at `revision`, unless an earlier run has.
    pub(crate) async fn begin(&self, id: u64, revision: i64) -> anyhow::Result<KeyspaceCopy> {
        let is_begun =
            |found: LookResponse| found.restore.is_some_and(|it| it.attempt == self.attempt && it.pieces > 0);
        if !is_begun(self.look().await?) {
            let (data, attempt) = (Joined::new(Vec::new(), revision, -1).finish()?.into(), self.attempt);
            let blank =
                tokio_stream::once(FillRequest { data, attempt, goes_on: true, ..FillRequest::default() });
            let mut client = RestoreClient::new(self.store.channel.clone());
            self.store.call(client.fill(addressed_by_id(blank, self.name, id)?)).await?;
        }
        let found = Some(self.look().await?).filter(|found| found.id == id);
        let copy = found.and_then(|found| KeyspaceCopy::new(self.store.clone(), self.name, &found));
        copy.filter(|copy| copy.attempt() == self.attempt)
            .context("another command has replaced the new keyspace")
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

    /// Creates the keyspace, reuses an existing empty one, or takes over or replaces the one that an interrupted load has left.
    /// Returns its id, and whether it is closed (private).
    pub(crate) async fn obtain(&self) -> anyhow::Result<(u64, bool)> {
        let (name, mut definition) = (self.name, self.wanted.definition.clone());
        for _ in 0..ATTEMPTS {
            let before = self.store.look(name).await?;
            // A standby repeats the primary's changes, which the primary has checked.
            if self.source & RestoreCommand::STANDBY_SOURCE == 0
                && before.is_none_or(|found| found.empty && !Ownership::of(&found).is_incoming())
            {
                Box::pin(shards::check_parent(&self.store, &self.wanted.definition)).await?;
            }
            // Never change the record of a keyspace that has data.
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
                if self.wanted.opens {
                    Definer(&self.store).set_open(name, true).await?;
                }
                // A cluster with an admin closes every new keyspace.
                let described = describe_possibly_stale(&self.store, &[name]).await;
                let is_closed = described.is_ok_and(|it| it.get_ref().iter().any(|(_, it)| it.closed));
                return Ok((outcome.id, definition.closed || is_closed));
            }
            if outcome.id == 0 {
                let hint = if definition.closed { "; --open restores a closed keyspace as open" } else { "" };
                bail!("the keyspace {name} cannot be created: {}{hint}", outcome.error);
            }
            let taken = || anyhow!("{name:?} exists already (id {}); choose another name", Hex(outcome.id));
            let found = self.store.look(name).await?.ok_or_else(taken)?;
            if shards::is_used(&found) {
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
            if found.restore.is_none() || self.takes_over(&found, existing.replicas).await? {
                Definer(&self.store).extend(&definition, &existing).await?;
                return Ok((found.id, definition.closed));
            }
            self.discard(&found).await?;
            self.wait_until_gone(found.id).await;
        }
        bail!("other commands keep creating the keyspace {}; stop them and try again", self.name)
    }

    /// Returns whether this command continues the load that `found` has, instead of replacing it.
    ///
    /// # Errors
    /// The load must be left alone.
    async fn takes_over(&self, found: &LookResponse, replicas: u32) -> anyhow::Result<bool> {
        let (name, load) = (self.name, found.restore.unwrap_or_default());
        let loader = Loader::of(load.attempt);
        match Stage::of(&load) {
            Stage::Abandoned => return Ok(false),
            Stage::Following if loader != Loader::Import || load.pieces > 0 => bail!(
                "the keyspace {name} is being imported from an etcd, or is a copy from another cluster; continue with `pontoon \
                 keyspace import`, `pontoon keyspace move` or `pontoon standby promote`, or delete it first"
            ),
            _ => {}
        }
        // Only the attempt id of a restore identifies its data.
        let has_same_data = load.attempt == self.attempt && (loader == Loader::Restore || load.pieces == 0);
        if name == DEFAULT_KEYSPACE {
            anyhow::ensure!(
                has_same_data,
                "the keyspace {name} holds a part of another snapshot, and cannot be deleted; restore that snapshot or restore \
                 point again, with the release that began it, or choose another name"
            );
            return Ok(true);
        }
        tokio::time::sleep(STALL_TIMEOUT).await;
        if self.look().await?.restore != Some(load) {
            bail!(
                "another command is restoring the keyspace {name}; wait until it finishes, or stop it and try again"
            );
        }
        Ok(has_same_data
            && loader == Loader::Restore
            && [0, replicas].contains(&self.wanted.definition.replicas))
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
        let response = self.store.call(created).await?;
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

    /// Gives a load up, and deletes its keyspace by id, which spares a keyspace of the same name that was created concurrently.
    async fn discard(&self, found: &LookResponse) -> anyhow::Result<()> {
        let (store, failures) = (&self.store, &self.session.failures);
        let copy =
            KeyspaceCopy::new(store.clone(), self.name, found).context("the keyspace has been opened")?;
        failures.around_async(DriverStep::GiveUpRestore, copy.give_up()).await?;
        let (mut admin, name) = (AdminClient::new(store.channel.clone()), self.name.to_owned());
        let deleted = store.call(admin.delete_keyspace(DeleteKeyspaceRequest { name, id: found.id }));
        failures.around_async(DriverStep::DeleteUnfinished, deleted).await.map(drop)
    }

    /// Deletes the partly loaded keyspace after a failure that a second run would meet again. Returns the error to report.
    pub(crate) async fn roll_back(&self, why: anyhow::Error) -> anyhow::Error {
        let name = self.name;
        if is_unavailable(&why)
            || (name == DEFAULT_KEYSPACE && self.look().await.is_ok_and(|it| it.restore.is_some()))
        {
            return anyhow!("{why:#}; run the same command again to continue");
        }
        let rolled_back = async {
            let found = self.look().await?;
            // A client has written to the keyspace before the load could begin.
            if Ownership::of(&found) == Ownership::Serving && why.is::<Error>() {
                self.announce(0).await?;
            }
            let is_own = found.restore.is_some_and(|load| load.attempt == self.attempt);
            if is_own {
                self.discard(&found).await?;
            }
            anyhow::Ok(is_own)
        };
        match rolled_back.await {
            Ok(true) => anyhow!("{why:#}; the new keyspace {name} was deleted again"),
            Ok(false) => anyhow!("{why:#}; this restore wrote nothing to the keyspace {name}"),
            Err(error) => anyhow!("{why:#}; the unfinished keyspace {name} could not be deleted: {error}"),
        }
    }
}
