//! Writes an earlier state of a live keyspace as new revisions, so that watchers stay correct.
//!
//! Keys with a lease, then or now, are left alone: they belong to sessions and locks, which a rewind must not revive or break.

use std::collections::BTreeMap;

use anyhow::{Context as _, bail};
use bytes::Bytes;
use pontoon_cluster::UsageError;
use pontoon_kv::archive::{LiveKeys, RevisionAt};
use pontoon_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use pontoon_proto::etcdserverpb::kv_client::KvClient;
use pontoon_proto::etcdserverpb::request_op::Request;
use pontoon_proto::etcdserverpb::{
    Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
};
use pontoon_proto::mvccpb::KeyValue;
use serde::Serialize;
use tonic::Code;

use crate::Until;
use crate::error::{Error, unusable};
use crate::format::Hex;
use crate::reader::location::BackupLocation;
use crate::reader::selection::{Query, select};
use crate::session::{Session, Store, addressed};
use crate::snapshot::download::SnapshotStream;

/// Keys per range request.
const PAGE_KEYS: i64 = 256;
/// The most keys and bytes in one transaction of a rewind, well below the stores' default limits.
const TXN_KEYS_MAX: usize = 64;
const TXN_BYTES_MAX: usize = 256 * 1024;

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
}

/// An etcd client of one keyspace.
struct Keyspace<'a> {
    store: Store,
    name: &'a str,
    token: Option<String>,
    /// The cluster id in the keyspace's response headers.
    cluster: u64,
}

impl<'a> Keyspace<'a> {
    /// Creates a client of the keyspace `name` at `store`, and logs in if `user` is set. Also returns the
    /// keyspace's current revision.
    async fn log_in(store: Store, name: &'a str, user: Option<&str>) -> anyhow::Result<(Self, i64)> {
        let token = match user {
            Some(user) => store.log_in(name, user).await?,
            None => None,
        };
        let keyspace = Self { store, name, token, cluster: 0 };
        let count = RangeRequest { key: "\0".into(), count_only: true, ..RangeRequest::default() };
        let counted = keyspace.store.in_time(keyspace.client().range(keyspace.request(count)?)).await;
        let header = counted.map_err(|status| keyspace.refusal(&status))?.header.unwrap_or_default();
        Ok((Self { cluster: header.cluster_id, ..keyspace }, header.revision))
    }

    fn client(&self) -> KvClient<crate::session::Channel> {
        KvClient::new(self.store.channel.clone()).max_decoding_message_size(usize::MAX)
    }

    fn request<T>(&self, message: T) -> anyhow::Result<tonic::Request<T>> {
        addressed(message, self.name, self.token.as_deref())
    }

    fn refusal(&self, status: &tonic::Status) -> anyhow::Error {
        if status.message().ends_with("etcdserver: permission denied") {
            let message = format!("{}; log in as a user with the role root", self.store.refusal(status));
            return Error::Rejected { code: status.code(), message }.into();
        }
        self.store.refusal(status)
    }
}

/// A put or deletion that rewinds one key. It is applied only if no client has changed the key since it was
/// read.
struct Edit {
    key: Bytes,
    /// The key's mod revision when it was read; 0 if the key did not exist.
    mod_revision: i64,
    /// `None` deletes the key.
    value: Option<Bytes>,
}

fn shown(key: &[u8]) -> String {
    key.escape_ascii().to_string()
}

/// Writes an earlier state of a live keyspace as new revisions. The rewind is incomplete if the report has conflicts.
///
/// # Errors
/// The old state is compacted or not in the backup, or a store rejects a call. Calling again continues a partial rewind.
pub async fn rewind(session: &Session, name: &str, options: &RewindOptions) -> Result<RewindReport, Error> {
    Ok(run(session, name, options).await?)
}

async fn run(session: &Session, name: &str, args: &RewindOptions) -> anyhow::Result<RewindReport> {
    let (prefix, user) = (args.prefix.as_deref().unwrap_or_default().as_bytes(), args.user.as_deref());
    let (keyspace, _) =
        session.with_failover(async |store| Keyspace::log_in(store, name, user).await).await?;
    let (to_revision, mut old) = old_state(args, prefix, &keyspace).await?;
    // Log in again, because the auth token may have expired during the download. Reuse the connection, because a second
    // one could exceed the keyspace's connection limit.
    let (keyspace, current_revision) = Keyspace::log_in(keyspace.store, name, user).await?;
    let from_revision = args.from_revision.unwrap_or(current_revision);
    let (mut edits, mut leased) = (Vec::new(), Vec::new());
    let mut compare = |then: Option<KeyValue>, now: Option<KeyValue>| {
        let sides = || then.iter().chain(&now);
        let [a, b] = [&then, &now].map(|pair| pair.as_ref().map(|pair| (&pair.value, pair.lease)));
        let Some(key) = sides().next().map(|pair| Bytes::copy_from_slice(&pair.key)).filter(|_| a != b)
        else {
            return;
        };
        if sides().any(|pair| pair.lease != 0) {
            leased.push(shown(&key));
        } else {
            edits.push(Edit {
                key,
                mod_revision: now.map_or(0, |now| now.mod_revision),
                value: then.map(|then| then.value),
            });
        }
    };
    scan(&keyspace, args, from_revision, |now| compare(old.remove(&now.key), Some(now))).await?;
    old.into_values().for_each(|then| compare(Some(then), None));
    edits.sort_unstable_by(|a, b| a.key.cmp(&b.key));
    let conflicts = if args.dry_run {
        Vec::new()
    } else {
        session.note(&format!("changing {} keys; `--to {from_revision}` undoes that", edits.len()));
        apply(&keyspace, &edits).await.context("the rewind is incomplete; run it again to continue")?
    };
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
    })
}

/// Returns the revision to rewind to, and its keys.
async fn old_state(
    args: &RewindOptions,
    prefix: &[u8],
    keyspace: &Keyspace<'_>,
) -> anyhow::Result<(i64, BTreeMap<Bytes, KeyValue>)> {
    let Some(location) = &args.backup else {
        let revision = match args.to {
            Until::Revision(revision) => revision,
            Until::Time(ms) => revision_at(ms, keyspace, args.user.as_deref()).await?,
            Until::Now => return Err(UsageError::new("name the revision or time to rewind to").into()),
        };
        let mut keys = BTreeMap::new();
        scan(keyspace, args, revision, |pair| _ = keys.insert(pair.key.clone(), pair)).await?;
        return Ok((revision, keys));
    };
    let (name, session) = (keyspace.name, keyspace.store.session());
    let query = Query { until: args.to, history: args.history.as_deref(), keyspace: Some(name) };
    let backup = select(&location.bucket(), query).await?;
    backup.warnings.iter().for_each(|warning| session.note(warning));
    let (group, data) = &backup.groups[0];
    if (args.history.is_none() || args.same_keyspace)
        && !is_same_keyspace(keyspace, &backup.cluster, group.id).await?
    {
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
    if let Some(last) = data.uncertain_until() {
        let why = format!(
            "at that time the keyspace had a revision from {revision} to {last}; give one of them with --to"
        );
        return Err(unusable(location, &why));
    }
    let keys = LiveKeys::new(prefix).limited_to(args.memory_bytes_max.unwrap_or(u64::MAX));
    Ok((revision, data.copy_to(group, keys).await?.finish()?))
}

/// Whether the live keyspace has these cluster and group ids. A keyspace that only shares its name may be another tenant's.
async fn is_same_keyspace(keyspace: &Keyspace<'_>, cluster: &str, group: u64) -> anyhow::Result<bool> {
    if keyspace.store.look(keyspace.name).await?.is_none_or(|found| found.id != group) {
        return Ok(false);
    }
    Ok(Hex(keyspace.cluster).to_string() == cluster)
}

/// Finds the revision that the keyspace had at a time. It searches the write times that `--record-authors`
/// stores with each uncompacted key version.
async fn revision_at(time_ms: u64, keyspace: &Keyspace<'_>, user: Option<&str>) -> anyhow::Result<i64> {
    let mut snapshot = SnapshotStream::as_cluster(keyspace.name, user, keyspace.store.session()).await?;
    let mut search = RevisionAt::new(time_ms);
    while let Some((bytes, _)) = snapshot.next().await? {
        search.feed(&bytes)?;
    }
    let why = "the keyspace's history has no write times for that point: they are kept with `keyspace limit --record-authors`, \
               until a compaction; add --backup DIR|URL, or give a revision";
    search.finish()?.ok_or_else(|| UsageError::new(why).into())
}

/// Reads the keys with the options' prefix at a revision, in pages.
async fn scan(
    keyspace: &Keyspace<'_>,
    args: &RewindOptions,
    revision: i64,
    mut take: impl FnMut(KeyValue),
) -> anyhow::Result<()> {
    let (prefix, mut bytes) = (args.prefix.as_deref().unwrap_or_default().as_bytes(), 0);
    // The range ends at the prefix with its last byte incremented. That cannot overflow, because UTF-8 never
    // contains the byte 255.
    let (mut key, range_end): (Bytes, Bytes) = match prefix.split_last() {
        Some((last, rest)) => (prefix.to_vec().into(), [rest, &[last + 1]].concat().into()),
        None => ("\0".into(), "\0".into()),
    };
    let mut client = keyspace.client();
    loop {
        let range = RangeRequest {
            key,
            range_end: range_end.clone(),
            revision,
            limit: PAGE_KEYS,
            ..Default::default()
        };
        let page = match keyspace.store.in_time(client.range(keyspace.request(range)?)).await {
            Ok(page) => page,
            Err(status) if status.code() == Code::OutOfRange && status.message().contains("compacted") => {
                bail!("revision {revision} is compacted; take it from a backup with --backup DIR|URL")
            }
            Err(status) => return Err(keyspace.refusal(&status)),
        };
        bytes += page.kvs.iter().map(LiveKeys::footprint).sum::<u64>();
        if let Some(bytes_max) = args.memory_bytes_max.filter(|bytes_max| bytes > *bytes_max) {
            return Err(LiveKeys::too_large(bytes_max).into());
        }
        let next = page.kvs.last().filter(|_| page.more).map(|last| [&last.key[..], b"\0"].concat());
        page.kvs.into_iter().for_each(&mut take);
        let Some(next) = next else { return Ok(()) };
        key = next.into();
    }
}

/// Writes sorted edits in transactions. Returns the keys that a client has changed meanwhile, sorted.
async fn apply(keyspace: &Keyspace<'_>, mut edits: &[Edit]) -> anyhow::Result<Vec<Bytes>> {
    let mut conflicts = Vec::new();
    while !edits.is_empty() {
        let mut bytes = 0;
        let fits = |edit: &&Edit| {
            bytes += 2 * edit.key.len() + edit.value.as_ref().map_or(0, Bytes::len);
            bytes <= TXN_BYTES_MAX
        };
        let batch;
        (batch, edits) = edits.split_at(edits.iter().take(TXN_KEYS_MAX).take_while(fits).count().max(1));
        if commit(keyspace, batch).await? {
            continue;
        }
        for single in batch.chunks(1) {
            if !commit(keyspace, single).await? {
                conflicts.push(single[0].key.clone());
            }
        }
    }
    Ok(conflicts)
}

/// Writes edits atomically. Returns `false` if one of the keys has changed.
async fn commit(keyspace: &Keyspace<'_>, edits: &[Edit]) -> anyhow::Result<bool> {
    let is_unchanged = |edit: &Edit| Compare {
        key: edit.key.clone(),
        result: CompareResult::Equal.into(),
        target: CompareTarget::Mod.into(),
        target_union: Some(TargetUnion::ModRevision(edit.mod_revision)),
        ..Compare::default()
    };
    let write = |edit: &Edit| {
        let key = edit.key.clone();
        let request = match edit.value.clone() {
            Some(value) => Request::RequestPut(PutRequest { key, value, ..PutRequest::default() }),
            None => Request::RequestDeleteRange(DeleteRangeRequest { key, ..DeleteRangeRequest::default() }),
        };
        RequestOp { request: Some(request) }
    };
    let (compare, success) = (edits.iter().map(is_unchanged).collect(), edits.iter().map(write).collect());
    let request = keyspace.request(TxnRequest { compare, success, failure: Vec::new() })?;
    let response = keyspace.store.in_time(keyspace.client().txn(request)).await;
    Ok(response.map_err(|status| keyspace.refusal(&status))?.succeeded)
}
