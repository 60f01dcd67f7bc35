//! The commands that create a keyspace under an unused name: from a backup, from a file, or as a clone.

use futures_util::future::LocalBoxFuture;
use pontoon_common::UsageError;

use super::access::RemovedAccess;
use super::keyspace::{RestoredKeyspace, RevisionBump, fingerprint};
use super::tenant::{Member, Origin, TenantCopy};
use super::{RestoreMode, check_omissions, select_for, shards};
use crate::Until;
use crate::error::Error;
use crate::format::SAFE_BUMP;
use crate::reader::location::BackupLocation;
use crate::reader::selection::Query;
use crate::session::Session;
use crate::snapshot::Source;
use crate::snapshot::definition::Overrides;

/// The options of [`restore_keyspace_from_backup`].
#[derive(Clone, Debug, Default)]
pub struct KeyspaceRestoreOptions {
    /// The keyspace's name in the backup, if that differs from the new name.
    pub saved_name: Option<String>,
    /// The point to restore to.
    pub at: Until,
    /// The history (one cluster's continuous backup, or one one-off backup) to use, if the location has
    /// several.
    pub history: Option<String>,
    /// Changes to the saved definition.
    pub overrides: Overrides,
}

/// Creates the keyspace `name` from one keyspace of a backup, with its shards. Unlike [`crate::restore`], it can change the
/// definition.
///
/// # Errors
/// The backup is damaged or lacks the keyspace at that point, or as for [`crate::restore_keyspace`].
pub fn restore_keyspace_from_backup<'a>(
    session: &'a Session,
    from: &'a BackupLocation,
    name: &'a str,
    options: &'a KeyspaceRestoreOptions,
    mode: RestoreMode,
) -> LocalBoxFuture<'a, Result<RestoredKeyspace, Error>> {
    Box::pin(async move {
        let keyspace = Some(options.saved_name.as_deref().unwrap_or(name));
        let (history, with_shards) = (options.history.as_deref(), !mode.without_shards);
        let query = Query { until: options.at, history, keyspace, with_shards, ..Query::default() };
        let mut backup = select_for(session, from, query).await?;
        let omitted = backup.empty.iter().map(|shard| (shard, "the backup has nothing of it at that point"));
        if let Some((shard, why)) =
            backup.failed.iter().map(|(shard, why)| (&shard.name, why.as_str())).chain(omitted).next()
        {
            let why = format!(
                "the shard {shard} cannot be restored: {why}; --without-shards leaves the shards out"
            );
            return Err(Error::Usage(UsageError::new(why)));
        }
        check_omissions(&mut backup, options.at, (keyspace, Some(name)), mode.dry_run, session).await?;
        if options.overrides.closed.is_none() {
            RemovedAccess::read(session).await?.keep_all_closed(&mut backup);
        }
        if let Some(last) = backup.groups[0].1.uncertain_until() {
            session.note(&format!(
                "warning: later revisions up to {last} may also precede --at; choose one with --at REVISION"
            ));
        }
        let (parent, shards) = Member::of_backup(&backup, name)?;
        let copy =
            TenantCopy { revoked: &backup.revoked, ..TenantCopy::new(session, mode, options.overrides) };
        Ok(copy.create(parent, shards).await?)
    })
}

/// Creates the keyspace `name` from a saved file or an etcd's database. Under an unused name the latter keeps its revisions by
/// default, as with `etcdutl snapshot restore`.
///
/// # Errors
/// As for [`crate::restore_keyspace`].
pub fn restore_keyspace_from_file<'a>(
    session: &'a Session,
    from: Source,
    name: &'a str,
    overrides: &'a Overrides,
    mode: RestoreMode,
) -> LocalBoxFuture<'a, Result<RestoredKeyspace, Error>> {
    Box::pin(async move {
        let (Source::Saved { path, .. } | Source::Etcd { path, .. }) = &from;
        let (is_etcd, saved_revision) = (from.etcd_hash().is_some(), from.revision());
        let may_lack_writes = is_etcd && mode.bump.is_none() && !path.is_dir();
        let age = std::fs::metadata(path)
            .and_then(|file| file.modified())
            .ok()
            .and_then(|time| time.elapsed().ok());
        let age_ms = age.map_or(0, |age| age.as_millis() as u64);
        let replacing = if is_etcd { RevisionBump::default() } else { RevisionBump::safe_after(age_ms) };
        let mut saved = from.definition().unwrap_or_default();
        if overrides.closed.is_none() {
            let saved_name = if saved.name.is_empty() { name } else { &saved.name };
            RemovedAccess::read(session).await?.keep_closed(saved_name, &mut saved.closed);
        }
        let member = Member::parent(name, Origin::File(Box::new((from, saved, replacing))));
        let restored = TenantCopy::new(session, mode, *overrides).create(member, Vec::new()).await?;
        if may_lack_writes && restored.revision == saved_revision {
            session.note(&format!(
            "the keyspace continues at the snapshot's revision; if the etcd took later writes, its watchers miss events \
             unless you restore with --bump-revision {SAFE_BUMP} --mark-compacted"
        ));
        }
        Ok(restored)
    })
}

/// The options of [`clone_keyspace`].
#[derive(Clone, Debug, Default)]
pub struct CloneOptions {
    /// `NAME:PASSWORD`, for a caller that is not an admin.
    pub user: Option<String>,
    /// Changes to the original's definition.
    pub overrides: Overrides,
    /// Copies the keyspace alone.
    pub without_shards: bool,
}

/// Copies a live keyspace with its history, definition and shards.
///
/// # Errors
/// The original cannot be read, or as for [`crate::restore_keyspace`].
pub fn clone_keyspace<'a>(
    session: &'a Session,
    name: &'a str,
    new_name: &'a str,
    options: &'a CloneOptions,
) -> LocalBoxFuture<'a, Result<RestoredKeyspace, Error>> {
    Box::pin(async move {
        let mut original = None;
        if !options.without_shards {
            original = shards::describe(session, name).await?;
            Box::pin(shards::note_unrecorded(session, name, "cloned")).await?;
        }
        let (original, mut members) = (original.unwrap_or_default(), Vec::new());
        for shard in &original.shards {
            let source = fingerprint(&[&original.id.to_le_bytes(), shard.as_bytes()]);
            members.push(Member {
                name: shards::renamed(shard, new_name)?,
                origin: Origin::Live(shard),
                source,
            });
        }
        let copy = TenantCopy {
            user: options.user.as_deref(),
            ..TenantCopy::new(session, RestoreMode::default(), options.overrides)
        };
        Ok(copy.create(Member::parent(new_name, Origin::Live(name)), members).await?)
    })
}
