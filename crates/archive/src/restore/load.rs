//! Loads and reads back one keyspace, and decides whether an existing one counts as restored.
//!
//! The registry records the data from which a keyspace was loaded, until the whole restore has finished. A repeated run thus
//! recognises the keyspaces of an interrupted one, although clients have written to them since. Any other keyspace counts as
//! restored only if it has the saved keys and users now.

use anyhow::{Context as _, bail};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use pontoon_kv::archive::{Contents, ContentsHasher};
use pontoon_kv::internal::Ownership;
use pontoon_kv::keyspace::DEFAULT_KEYSPACE;
use pontoon_proto::v1::disaster_recovery_client::DisasterRecoveryClient;
use pontoon_proto::v1::{ExpectRestoreRequest, LookResponse};

use super::keyspace::{Attempt, RestoredKeyspace, TRANSFERS, create_empty, fingerprint, restore_from};
use super::shards;
use crate::format::SAFE_BUMP;
use crate::session::{Retry, Session};
use crate::snapshot::Source;
use crate::snapshot::definition::KeyspaceSpec;
use crate::snapshot::download::SnapshotStream;

/// The number of keyspaces whose records are changed concurrently.
const CONCURRENT_CHANGES: usize = 32;

/// The result of the restore of one keyspace.
pub(super) enum Outcome {
    Loaded(RestoredKeyspace),
    /// The saved keyspace was blank, so there was nothing to load.
    Created,
    /// The keyspace has the saved keys and users already.
    Equal,
    /// An interrupted run has loaded the keyspace.
    LoadedEarlier,
    /// The saved `default` was blank, and the cluster's has data.
    DefaultInUse,
}

/// The load of one keyspace.
#[derive(Clone, Copy)]
pub(super) struct Load<'a> {
    pub(super) wanted: &'a KeyspaceSpec,
    pub(super) attempt: Attempt,
    /// `NAME:PASSWORD`, for reading a keyspace that has authentication enabled.
    pub(super) user: Option<&'a str>,
    pub(super) dry_run: bool,
    pub(super) session: &'a Session,
}

impl Load<'_> {
    /// Loads `data` into a new or blank keyspace.
    pub(super) async fn create(self, data: Source) -> anyhow::Result<Outcome> {
        let saved = data.contents()?;
        self.load(data, &saved).await
    }

    /// Like [`Self::create`], unless the keyspace exists and counts as restored.
    pub(super) async fn reach(mut self, data: Source) -> anyhow::Result<Outcome> {
        let (name, revision, saved) = (&self.wanted.definition.name, data.revision(), data.contents()?);
        let [keys, users] = [saved.keys, saved.users].map(|hash| hash.unwrap_or(0).to_le_bytes());
        self.attempt.source = fingerprint(&[&keys, &users, &revision.to_le_bytes()]);
        let bump = self.attempt.bump.bump_revision;
        // A blank `default` has had no clients, and stays free for another restore.
        let is_unused = saved.is_blank && (name == DEFAULT_KEYSPACE || bump == 0);
        let found = self.session.connect().await?.look(name).await?;
        let found = found.filter(|found| !Ownership::of(found).is_incoming());
        if let Some(found) = &found {
            if found.source == self.attempt.source
                && found.revision >= revision.saturating_add_unsigned(bump.min(SAFE_BUMP))
            {
                return Ok(Outcome::LoadedEarlier);
            } else if is_unused && !found.empty && name == DEFAULT_KEYSPACE {
                return Ok(Outcome::DefaultInUse);
            } else if self.has_saved_state(found, &saved).await? {
                return Ok(Outcome::Equal);
            }
        }
        if !is_unused {
            return self.load(data, &saved).await;
        }
        if !self.dry_run {
            create_empty(self.wanted, self.session).await?;
        }
        Ok(if found.is_none() { Outcome::Created } else { Outcome::Equal })
    }

    async fn load(self, data: Source, saved: &Contents) -> anyhow::Result<Outcome> {
        let Self { wanted, attempt, dry_run, session, .. } = self;
        let name = &wanted.definition.name;
        if dry_run {
            shards::check_unused(session, name).await?;
            return Ok(Outcome::Loaded(RestoredKeyspace {
                keyspace: name.clone(),
                id: String::new(),
                revision: data.revision().saturating_add_unsigned(attempt.bump.bump_revision),
                bytes: data.length(),
                etcd_hash: data.etcd_hash(),
                closed: wanted.definition.closed,
                dry_run,
                shards: Vec::new(),
            }));
        }
        let restored = Box::pin(restore_from(wanted, data, attempt, session)).await?;
        match self.contents(restored.revision).await {
            // `keys` is `None` if the keyspace's clients have already compacted that revision.
            Ok(loaded) if loaded.keys.zip(saved.keys).is_some_and(|(loaded, saved)| loaded != saved) => {
                bail!(
                    "{name} differs from its source at revision {}; delete it, and report this as a bug",
                    restored.revision
                )
            }
            Ok(_) => {}
            Err(error) => session
                .note(&format!("keyspace {name} is loaded, and was not read back for comparison: {error:#}")),
        }
        Ok(Outcome::Loaded(restored))
    }

    /// Returns `true` if the serving keyspace has the saved keys and users, and `false` if it is blank.
    ///
    /// # Errors
    /// It has other data.
    async fn has_saved_state(self, found: &LookResponse, saved: &Contents) -> anyhow::Result<bool> {
        let existing =
            self.contents(found.revision).await.context("it exists already, and cannot be compared")?;
        // Authentication that was enabled since stays enabled.
        let has_users = saved.users.is_none() || existing.users == saved.users;
        if existing.is_blank || (existing.keys.is_some() && existing.keys == saved.keys && has_users) {
            return Ok(!existing.is_blank);
        }
        bail!(differs(&self.wanted.definition.name))
    }

    /// Downloads a snapshot of the live keyspace, and returns hashes of its keys at `revision` and of its users.
    async fn contents(self, revision: i64) -> anyhow::Result<Contents> {
        let _permit = TRANSFERS.acquire().await?;
        let mut download =
            SnapshotStream::as_cluster(&self.wanted.definition.name, self.user, self.session).await?;
        let mut hasher = ContentsHasher::new(revision);
        while let Some((bytes, _)) = download.next().await? {
            hasher.feed(&bytes)?;
        }
        Ok(hasher.finish()?)
    }
}

/// The error message for an existing keyspace with other data than the backup has.
pub(super) fn differs(name: &str) -> String {
    format!(
        "it exists already, and its keys or users differ from the saved ones; a restore overwrites nothing, so run `pontoon \
         keyspace rewind {name} --backup DIR|URL --at TIME|REVISION`, delete the keyspace first, or restore it with --keyspace \
         and --as"
    )
}

/// Records that the restore of these keyspaces and logs has finished, so that a later one does not take them for its own work.
pub(super) async fn finish(names: impl Iterator<Item = &str>, session: &Session) -> anyhow::Result<()> {
    let change = async |name: &str| {
        let request = ExpectRestoreRequest { name: name.to_owned(), source: Attempt::NO_SOURCE };
        let call = async |channel| DisasterRecoveryClient::new(channel).expect_restore(request.clone()).await;
        session.call(Retry::Idempotent, call).await.map(drop)
    };
    let changes = stream::iter(names).map(change).buffer_unordered(CONCURRENT_CHANGES);
    changes.try_collect::<()>().await.context("the end of the restore cannot be recorded; run it again")
}
