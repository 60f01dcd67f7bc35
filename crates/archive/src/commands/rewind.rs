//! Writes an earlier state of a live keyspace as new revisions, so that watchers stay correct.
//!
//! An operator's rewind is one revision, so that no client sees a part of it (`rewind/edits.rs`).
//!
//! Keys with a lease, then or now, are left alone: they belong to sessions and locks, which a rewind must not revive or break.

use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use bytes::Bytes;
use futures_util::future::LocalBoxFuture;
use pontoon_common::UsageError;
use pontoon_kv::EtcdError;
use pontoon_kv::archive::{LiveKeys, RevisionAt, SavedVersions};
use pontoon_kv::internal::etcd_error;
use pontoon_proto::etcdserverpb::RangeRequest;
use pontoon_proto::mvccpb::KeyValue;
use serde::Serialize;
use tonic::Code;

use crate::error::{Error, unusable};
use crate::format::Hex;
use crate::reader::location::BackupLocation;
use crate::reader::selection::{Query, Selection, check_not_future, select};
use crate::session::Session;
use crate::snapshot::Scratch;
use crate::snapshot::download::SnapshotStream;
use crate::{Until, format_time};
use client::Keyspace;
use edits::Edit;
use old_state::OldState;
use scope::RewindScope;

mod client;
mod edits;
mod old_state;
pub(crate) mod scope;

/// The keys of the first range request, and the most of any. A range request has no limit in bytes, so the size of a page's
/// values decides the limit of the next one.
const FIRST_PAGE_KEYS: i64 = 16;
const PAGE_KEYS_MAX: i64 = 256;
const PAGE_BYTES: usize = 8 << 20;
/// The time for which a rewind waits for the backup to reach the requested time, and the polling interval.
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(5);
const UPLOAD_POLL: Duration = Duration::from_millis(500);

/// The options of [`rewind`].
#[derive(Clone, Debug, Default)]
pub struct RewindOptions {
    /// The revision or time whose state is written. Without [`Self::backup`], a time works only if the
    /// keyspace records the author and time of each write.
    pub to: Until,
    /// Rewinds only the keys with this prefix.
    pub prefix: Option<String>,
    /// Reports the changes and writes nothing.
    pub dry_run: bool,
    /// Takes the old state from this backup instead of the keyspace's history.
    pub backup: Option<BackupLocation>,
    /// The name of the history (one cluster's backup) to read from [`Self::backup`]. Required if there are
    /// several, or if it belongs to another cluster.
    pub history: Option<String>,
    /// `NAME:PASSWORD`, if the keyspace has authentication enabled.
    pub user: Option<String>,
    /// Fails unless the keyspace in the backup has the live keyspace's cluster id and group id. Without this
    /// option, giving [`Self::history`] skips that check.
    pub same_keyspace: bool,
    /// Set this to the `from_revision` that a dry run reported, to make exactly the changes that it listed.
    /// Keys that clients have written since are skipped and reported as conflicts.
    pub from_revision: Option<i64>,
    /// Fails before any write if the old state or the current one takes more memory than this.
    pub memory_bytes_max: Option<u64>,
}

/// The result of [`rewind`]. Keys are ASCII, with other bytes escaped.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct RewindReport {
    /// The keyspace's name.
    pub keyspace: String,
    /// Whether this was a dry run, which writes nothing.
    pub dry_run: bool,
    /// The earlier revision whose state the rewind writes.
    pub to_revision: i64,
    /// The revision before the rewind. Rewinding to it undoes this one.
    pub from_revision: i64,
    /// Keys that got their old values.
    pub put: Vec<String>,
    /// Keys that the rewind deletes, because they did not exist at the old revision.
    pub deleted: Vec<String>,
    /// Keys that differ from their old state, but were skipped because they have a lease in the old state or
    /// the current one.
    pub leased: Vec<String>,
    /// Keys that were skipped because a client changed them during the rewind.
    pub conflicts: Vec<String>,
    /// The number of revisions that the rewind writes. With more than one, clients can see a part of the rewind.
    pub steps: usize,
}

fn shown(key: &[u8]) -> String {
    key.escape_ascii().to_string()
}

/// Writes an earlier state of a live keyspace as new revisions. The rewind is incomplete if the report has conflicts.
///
/// # Errors
/// The old state is compacted or not in the backup, or a store rejects a call. Calling again with the same
/// [`RewindOptions::to`] continues a partial rewind.
pub fn rewind<'a>(
    session: &'a Session,
    name: &'a str,
    options: &'a RewindOptions,
) -> LocalBoxFuture<'a, Result<RewindReport, Error>> {
    Box::pin(async move { rewind_scope(session, name, options, &RewindScope::default()).await })
}

/// Like [`rewind`], for the keys of `scope` and those with [`RewindOptions::prefix`].
///
/// # Errors
/// As for [`rewind`].
pub fn rewind_scope<'a>(
    session: &'a Session,
    name: &'a str,
    options: &'a RewindOptions,
    scope: &'a RewindScope,
) -> LocalBoxFuture<'a, Result<RewindReport, Error>> {
    Box::pin(async move {
        let mut scope = scope.clone();
        scope.prefixes.extend(options.prefix.clone());
        Ok(run(session, name, options, &scope).await?)
    })
}

async fn run(
    session: &Session,
    name: &str,
    args: &RewindOptions,
    scope: &RewindScope,
) -> anyhow::Result<RewindReport> {
    check_not_future(args.to)?;
    let user = args.user.as_deref();
    let (keyspace, revision) =
        session.with_failover(async |store| Keyspace::log_in(store, name, user).await).await?;
    let (to_revision, mut old) = old_state(args, scope, &keyspace, revision).await?;
    // Log in again, because the auth token may have expired during the download. Reuse the connection, because a second
    // one could exceed the keyspace's connection limit.
    let (mut keyspace, current_revision) = Keyspace::log_in(keyspace.store.clone(), name, user).await?;
    keyspace.rewrite.prefixes.clone_from(&scope.prefixes);
    keyspace.rewrite.kubernetes_namespace = scope.kubernetes_namespace.clone().unwrap_or_default();
    let from_revision = args.from_revision.unwrap_or(current_revision);
    let (mut edits, leased) = compare(&keyspace, args, scope, from_revision, &mut old).await?;
    let parts = edits::split(&edits, &keyspace);
    let steps = if keyspace.rewinds.is_some() { parts.len().min(1) } else { parts.len() };
    if steps > 1 {
        let why = if keyspace.is_operator {
            "it changes more than 8 MiB, and the cluster's upgrade is not finalized"
        } else {
            "only an operator can write it as one"
        };
        session.note(&format!("warning: clients see this rewind in {steps} steps, because {why}"));
    }
    let mut skipped = Vec::new();
    if !args.dry_run && !edits.is_empty() {
        if scope.is_relative {
            check_relative(&keyspace, &edits, to_revision)?;
        }
        let deletions = edits.iter().filter(|edit| edit.value.is_none()).count();
        session.note(&format!(
            "rewinding keyspace {name} of cluster {} to revision {to_revision}: changing {} keys, of which {deletions} are deleted; \
             `--at {to_revision}` repeats that, and `--at {from_revision}` undoes it",
            Hex(keyspace.cluster),
            edits.len()
        ));
        let written = match keyspace.rewinds {
            Some(_) => edits::stage_and_publish(&mut keyspace, &parts, &mut old, to_revision).await,
            None => edits::transact(&keyspace, &parts, &mut old).await,
        };
        skipped = written
            .with_context(|| format!("the rewind is incomplete; run it again with --at {to_revision}"))?;
    }
    let conflicts: Vec<_> =
        skipped.iter().filter_map(|at| Some(edits.get(*at as usize)?.key.clone())).collect();
    edits.retain(|edit| conflicts.binary_search(&edit.key).is_err());
    let keys = |is_put| {
        edits.iter().filter(|edit| edit.value.is_some() == is_put).map(|edit| shown(&edit.key)).collect()
    };
    Ok(RewindReport {
        keyspace: name.to_owned(),
        dry_run: args.dry_run,
        to_revision,
        from_revision,
        put: keys(true),
        deleted: keys(false),
        leased,
        conflicts: conflicts.iter().map(|key| shown(key)).collect(),
        steps,
    })
}

/// Compares the old state with the keyspace at `revision`. Returns the edits, sorted by key, and the keys that differ but have a
/// lease.
async fn compare(
    keyspace: &Keyspace<'_>,
    args: &RewindOptions,
    scope: &RewindScope,
    revision: i64,
    old: &mut OldState,
) -> anyhow::Result<(Vec<Edit>, Vec<String>)> {
    let (mut edits, mut leased) = (Vec::new(), Vec::new());
    let mut add = |edit: Edit, lease: i64| match lease != 0 || edit.value.is_some_and(|then| then.lease != 0)
    {
        true => leased.push(shown(&edit.key)),
        false => edits.push(edit),
    };
    let add_if_changed = |now: KeyValue| {
        let value = old.keys.remove(&now.key);
        if !value.map_or(Ok(false), |then| old.is_unchanged(then, &now))? {
            add(
                Edit { key: Bytes::copy_from_slice(&now.key), mod_revision: now.mod_revision, value },
                now.lease,
            );
        }
        Ok(())
    };
    scan(keyspace, args, scope, revision, add_if_changed).await?;
    for (key, then) in std::mem::take(&mut old.keys) {
        add(Edit { key, mod_revision: 0, value: Some(then) }, 0);
    }
    edits.sort_unstable_by(|a, b| a.key.cmp(&b.key));
    Ok((edits, leased))
}

/// Refuses a rewind to a relative time if it may undo an earlier run of the same command. The time is later in each run, and
/// can then fall after the damage that the first run has repaired.
fn check_relative(keyspace: &Keyspace<'_>, edits: &[Edit], to_revision: i64) -> Result<(), UsageError> {
    let why = match &keyspace.rewinds {
        Some(known) if to_revision < known.last_revision && to_revision != known.last_to_revision => {
            format!("that would undo the last rewind, which `--at {}` repeats", known.last_to_revision)
        }
        // The keyspace has no record of rewinds that were written as transactions.
        None if edits.iter().any(|edit| edit.mod_revision != 0) => {
            "that would overwrite or delete keys, which an earlier run may have recovered".to_owned()
        }
        _ => return Ok(()),
    };
    Err(UsageError::new(format!(
        "a relative time is later in each run, and is now revision {to_revision}; {why}; nothing was changed; check it with \
         --dry-run, and give the revision with --at"
    )))
}

/// Returns the revision to rewind to, and its keys. `current_revision` is the live keyspace's.
async fn old_state(
    args: &RewindOptions,
    scope: &RewindScope,
    keyspace: &Keyspace<'_>,
    current_revision: i64,
) -> anyhow::Result<(i64, OldState)> {
    let mut old = OldState::new(args.memory_bytes_max);
    let Some(location) = &args.backup else {
        let revision = match args.to {
            Until::Revision(revision) => revision,
            Until::Time(ms) => revision_at(ms, keyspace, args.user.as_deref()).await?,
            Until::Now => return Err(UsageError::new("name the revision or time to rewind to").into()),
        };
        scan(keyspace, args, scope, revision, |pair| old.set(&pair.key, Some(&pair))).await?;
        return Ok((revision, old));
    };
    let backup = select_complete(args, location, keyspace, current_revision).await?;
    let (group, data) = &backup.groups[0];
    let (revision, _) = data.position();
    if let Some(last) = data.uncertain_until() {
        let why = format!(
            "at that time the keyspace had a revision from {revision} to {last}; give one of them with --at"
        );
        return Err(unusable(location, &why));
    }
    let versions = SavedVersions::new(
        |key: &[u8], pair: Option<KeyValue>| {
            if scope.covers(key) { old.set(key, pair.as_ref()) } else { Ok(()) }
        },
    );
    data.copy_to(group, versions).await?.finish()?;
    Ok((revision, old))
}

/// Selects the restore point, and makes sure that the backup has every write before it. A backup that ends earlier looks like
/// that of an idle keyspace, and a rewind to its last state would delete keys that existed at the requested time.
async fn select_complete(
    args: &RewindOptions,
    location: &BackupLocation,
    keyspace: &Keyspace<'_>,
    current_revision: i64,
) -> anyhow::Result<Selection> {
    let (name, session, begun) = (keyspace.name, keyspace.store.session(), Instant::now());
    let (history, own) = (args.history.as_deref(), session.lineages().await?);
    let query = Query {
        may_name_log: false,
        with_shards: false,
        until: args.to,
        history,
        keyspace: Some(name),
        own: &own,
        prefers_own: true,
        is_standby: false,
    };
    loop {
        let backup = select(&location.bucket(), query).await?;
        let (group, data) = &backup.groups[0];
        // A keyspace that only shares the name may be another tenant's. A rebuilt cluster can have the same cluster id.
        let is_same_cluster = match backup.is_one_off || own.is_empty() {
            true => backup.cluster == Hex(keyspace.cluster).to_string(),
            false => backup.is_own,
        };
        let is_same =
            is_same_cluster && keyspace.store.look(name).await?.is_some_and(|found| found.id == group.id);
        if !is_same && (args.history.is_none() || args.same_keyspace) {
            let fix = match backup.history.as_ref().filter(|_| !args.same_keyspace) {
                Some(history) => format!("to take its keys anyway, add --history {history}"),
                None => "restore it under another name instead".to_owned(),
            };
            let why = format!(
                "the keyspace {name} in the backup is a different one, of another cluster or deleted since; {fix}"
            );
            return Err(unusable(location, &why));
        }
        let (revision, _) = data.position();
        if !data.ends_before(args.to) || (is_same && revision >= current_revision) {
            backup.warnings.iter().for_each(|warning| session.note(warning));
            return Ok(backup);
        }
        if backup.is_one_off || !is_same || begun.elapsed() > UPLOAD_TIMEOUT {
            let why = format!(
                "the backup of {name} ends at {}, with revision {revision}, and may lack writes from before the requested time; \
                 nothing was changed; give that revision with --at to accept their loss, or a later one without --backup",
                format_time(data.at_ms())
            );
            return Err(unusable(location, &why));
        }
        tokio::time::sleep(UPLOAD_POLL).await;
    }
}

/// Finds the revision that the keyspace had at a time. It searches the write times that `--record-authors`
/// stores with each uncompacted key version.
async fn revision_at(time_ms: u64, keyspace: &Keyspace<'_>, user: Option<&str>) -> anyhow::Result<i64> {
    let mut snapshot = SnapshotStream::as_cluster(keyspace.name, user, keyspace.store.session()).await?;
    let mut search = RevisionAt::new(time_ms);
    while let Some((bytes, _)) = snapshot.next().await? {
        search.feed(&bytes)?;
    }
    let why = "the keyspace's history has no write times for that point: they are kept with `keyspace set --record-authors`, \
               until a compaction; add --backup DIR|URL, or give a revision";
    search.finish()?.ok_or_else(|| UsageError::new(why).into())
}

/// Reads the keys of `scope` at a revision, in pages.
async fn scan(
    keyspace: &Keyspace<'_>,
    args: &RewindOptions,
    scope: &RewindScope,
    revision: i64,
    mut take: impl FnMut(KeyValue) -> std::io::Result<()>,
) -> anyhow::Result<()> {
    let mut bytes = 0;
    for prefix in scope.ranges().into_iter().map(str::as_bytes) {
        // The range ends at the prefix with its last byte incremented. That cannot overflow, because UTF-8 never
        // contains the byte 255.
        let (key, range_end): (Bytes, Bytes) = match prefix.split_last() {
            Some((last, rest)) => (prefix.to_vec().into(), [rest, &[last + 1]].concat().into()),
            None => ("\0".into(), "\0".into()),
        };
        let mut range =
            RangeRequest { key, range_end, revision, limit: FIRST_PAGE_KEYS, ..RangeRequest::default() };
        loop {
            let mut page = match keyspace.range(&range).await {
                Ok(page) => page,
                Err(status) if etcd_error(&status) == Some(EtcdError::Compacted) => {
                    bail!("revision {revision} is compacted; take it from a backup with --backup DIR|URL")
                }
                // The page exceeds a limit on the size of responses, or the store has reset the stream for lack of memory.
                Err(status)
                    if matches!(status.code(), Code::ResourceExhausted | Code::Internal)
                        && range.limit > 1 =>
                {
                    range.limit /= 2;
                    continue;
                }
                Err(status) => return Err(keyspace.refusal(&status)),
            };
            let next = page.kvs.last().filter(|_| page.more).map(|last| [&last.key[..], b"\0"].concat());
            let largest = page.kvs.iter().map(|pair| pair.key.len() + pair.value.len()).max().unwrap_or(0);
            let fitting = i64::try_from(PAGE_BYTES / largest.max(1)).unwrap_or(i64::MAX);
            range.limit = fitting.clamp(1, PAGE_KEYS_MAX.min(2 * range.limit));
            page.kvs.retain(|pair| scope.covers(&pair.key));
            bytes += page.kvs.iter().map(LiveKeys::footprint).sum::<u64>();
            if let Some(bytes_max) = args.memory_bytes_max.filter(|bytes_max| bytes > *bytes_max) {
                return Err(LiveKeys::too_large(bytes_max).into());
            }
            page.kvs.into_iter().try_for_each(&mut take).map_err(Scratch::write_error)?;
            let Some(next) = next else { break };
            range.key = next.into();
        }
    }
    Ok(())
}
