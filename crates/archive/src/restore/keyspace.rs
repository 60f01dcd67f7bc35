//! Creates a keyspace from a snapshot, through the loader. Every restore, clone and import goes through this module.

use std::time::Duration;

use pontoon_common::UsageError;
use pontoon_kv::internal::Loader;
use pontoon_node::internal::DriverStep;
use pontoon_proto::v1::OpenResponse;
use pontoon_registry::RestoreCommand;
use ring::digest::{Context, SHA256};
use serde::Serialize;
use tokio::sync::Semaphore;

use super::shards;
use crate::error::Error;
use crate::format::{Hex, SAFE_BUMP};
use crate::loader::claim::Claim;
use crate::session::Session;
use crate::snapshot::Source;
use crate::snapshot::definition::KeyspaceSpec;

/// The time for which a request of a restore is repeated through elections and the loss of stores.
const OUTAGE_MAX: Duration = Duration::from_secs(30);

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

    /// Returns a bump that also passes `lead` revisions, which the backup shows after the snapshot's.
    pub(crate) fn passing(self, lead: i64) -> Self {
        Self { bump_revision: self.bump_revision.max(SAFE_BUMP + lead.max(0).unsigned_abs()), ..self }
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
    /// The id of an import. The keyspace then serves no clients yet, and accepts further changes.
    pub(crate) follows_as: Option<u64>,
    /// Whether the user has asked to keep the revisions, even if an earlier keyspace has used the name.
    pub(crate) continues_history: bool,
}

impl Attempt {
    /// The source of a keyspace that no later run has to recognise.
    pub(crate) const NO_SOURCE: u64 = 1;

    /// An attempt whose result no later run has to recognise.
    pub(crate) fn new(bump: RevisionBump, follows_as: Option<u64>) -> Self {
        Self { source: Self::NO_SOURCE, bump, follows_as, continues_history: false }
    }
}

/// The result of [`restore_keyspace`] and [`crate::clone_keyspace`].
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

/// Creates a keyspace from a snapshot. If `import` is set, it is the id of an import attempt: the keyspace
/// then serves no clients yet, and accepts the changes of the source etcd.
///
/// # Errors
/// The keyspace exists and has data, or a store rejects a call: a keyspace that this call filled only partly is then deleted.
/// The cluster is unavailable: the same call then continues the restore.
pub async fn restore_keyspace(
    session: &Session,
    wanted: &KeyspaceSpec,
    from: Source,
    bump: RevisionBump,
    import: Option<u64>,
) -> Result<RestoredKeyspace, Error> {
    Box::pin(shards::check_names(session, &wanted.definition, &[])).await?;
    Ok(restore_from(wanted, from, Attempt::new(bump, import), session).await?)
}

/// Applies the definition in `wanted` to an existing empty keyspace, or creates one that serves clients at once.
pub(crate) async fn create_empty(wanted: &KeyspaceSpec, session: &Session) -> anyhow::Result<()> {
    Claim::new(session, wanted, 0, 0).await?.obtain().await.map(drop)
}

/// Creates a keyspace from a snapshot. It continues where an interrupted restore of the same snapshot has stopped.
pub(crate) async fn restore_from(
    wanted: &KeyspaceSpec,
    from: Source,
    attempt: Attempt,
    session: &Session,
) -> anyhow::Result<RestoredKeyspace> {
    let (Attempt { source, bump, follows_as, continues_history }, name) = (attempt, &wanted.definition.name);
    let (saved, etcd_hash) = (from.revision(), from.etcd_hash());
    let revision =
        saved.checked_add_unsigned(bump.bump_revision).filter(|revision| *revision <= i64::MAX / 2);
    let revision = revision.ok_or_else(|| UsageError::new("the revision would overflow; bump it by less"))?;
    let attempt = match follows_as {
        Some(id) => id,
        None => Loader::RESTORE_MARK << 48 | content_id(&from)? >> 16,
    };
    let claim = Claim::new(session, wanted, source, attempt).await?;
    let (id, closed) =
        session.failures.around_async(DriverStep::ClaimKeyspace, Box::pin(claim.obtain())).await?;
    let load = async {
        let _permit = TRANSFERS.acquire().await?;
        // An import begins at revision 1, so that its revision shows whether the snapshot is complete.
        let (kind, first) = if follows_as.is_some() { ("import", 1) } else { ("restore", saved) };
        let mut copy =
            claim.begin(id, first).await?.retrying_for(OUTAGE_MAX).continuing_history(continues_history);
        let bytes = copy.load(from, session.begin(kind, name, "")).await?;
        if revision > saved || bump.mark_compacted {
            copy.raise(revision, bump.mark_compacted).await?;
        }
        let unopened = OpenResponse { revision: copy.revision(), ..OpenResponse::default() };
        anyhow::Ok((bytes, if follows_as.is_some() { unopened } else { copy.open(0).await? }))
    };
    let (bytes, opened) = match session.failures.around_async(DriverStep::FillKeyspace, Box::pin(load)).await
    {
        Ok(loaded) => loaded,
        Err(error) => return Err(claim.roll_back(error).await),
    };
    if opened.revision > revision {
        session.note(&format!(
            "an earlier keyspace has used the name {name} or one of its aliases, so {name} continues at revision {} without its \
             history, and watchers list again",
            opened.revision
        ));
    }
    if (1..opened.size_bytes).contains(&opened.quota_bytes) {
        let [size, quota] =
            [opened.size_bytes, opened.quota_bytes].map(|bytes| bytes as f64 / f64::from(1 << 20));
        session.note(&format!(
            "warning: keyspace {name} holds {size:.1} MiB with its history, and its quota is {quota:.1} MiB, so it may reject \
             writes; raise the quota with `pontoon keyspace set {name} --storage SIZE`"
        ));
    }
    Ok(RestoredKeyspace {
        keyspace: name.clone(),
        id: Hex(id).to_string(),
        revision: opened.revision,
        bytes,
        etcd_hash,
        closed,
        dry_run: false,
        shards: Vec::new(),
    })
}

/// Returns an id that only snapshots with the same key versions share.
fn content_id(from: &Source) -> anyhow::Result<u64> {
    // Each conversion of an etcd's database has another secret for tokens.
    if let Source::Etcd { hash, prefix, file, .. } = from {
        return Ok(fingerprint(&[&hash.to_le_bytes(), &file.revision().to_le_bytes(), prefix]));
    }
    let mut sum = Context::new(&SHA256);
    from.read(&mut |bytes| {
        sum.update(&bytes);
        true
    })?;
    Ok(fingerprint(&[sum.finish().as_ref()]))
}
