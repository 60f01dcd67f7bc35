//! Copies a running etcd into a keyspace while its clients keep working.
//!
//! The command restores a snapshot, and then applies the changes of a watch with their original revisions. The keyspace serves
//! no clients until the cut-over. After a crash of either side, the operator runs the command again:
//!
//! | interrupted | state | next run |
//! |---|---|---|
//! | during the snapshot copy | an unfinished keyspace | as for any restore: deletes it and starts over |
//! | while following the etcd | an importing keyspace | resumes after the last applied change |
//! | after the cut-over | the finished keyspace | reports that it exists |

use std::collections::BTreeMap;
use std::io::Write as _;
use std::time::Duration;

use anyhow::{Context as _, bail};
use futures_util::future::BoxFuture;
use pontoon_cluster::random_id;
use pontoon_kv::archive::change_hash;
use pontoon_node::meta::kept_limits;
use pontoon_proto::etcdserverpb::SnapshotRequest;
use pontoon_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use pontoon_proto::v1::restore_client::RestoreClient;
use pontoon_proto::v1::{
    Change, FollowRequest, FollowedLease, LookResponse, OpenRequest, Place, UnfinishedRestore,
};
use prost::Message as _;
use serde::Serialize;
use tonic::Code;

use super::client::{Etcd, EtcdCluster, Unavailable};
use super::watch::{Compacted, History, place};
use crate::error::Error;
use crate::restore::keyspace::{RevisionBump, restore_keyspace};
use crate::session::{Session, Store, addressed};
use crate::snapshot::definition::{KeyspaceSpec, Overrides, describe};
use crate::snapshot::{Scratch, Source};
pub use cut_over::CutOverOptions;
use feed::Feed;
use tenant::Tenant;

mod cut_over;
mod feed;
mod tenant;

/// The largest batch of changes in one log entry.
const BATCH_BYTES: usize = 512 * 1024;

/// The interval at which the source's leases are polled.
const LEASE_POLL_INTERVAL: Duration = Duration::from_secs(5);

/// The wait before another attempt to reach either side.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The time limit for querying the leases' remaining TTLs, which prolongs the cut-over. Leases that were not queried in time
/// get their full TTL.
const TTL_QUERY_TIMEOUT: Duration = Duration::from_millis(400);

/// The top 16 bits of an attempt number whose next 24 bits identify the source's cluster. Older versions chose all bits at
/// random.
const ATTEMPT_MARK: u64 = 0xe7cd;

/// The options of [`import`].
#[derive(Clone, Debug, Default)]
pub struct ImportOptions {
    /// Imports one tenant of a shared etcd: the keys with this prefix, their leases, and the users with access to them.
    pub prefix: Option<String>,
    /// Omits users and roles, which disables authentication.
    pub without_users: bool,
    /// The new keyspace's definition.
    pub overrides: Overrides,
    /// The protection against lost writes.
    pub cut_over: CutOverOptions,
}

/// The result of [`import`].
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct ImportReport {
    /// The new keyspace's name.
    pub keyspace: String,
    /// Its id, as 16 hex digits.
    pub id: String,
    /// The revision at which it opened.
    pub revision: i64,
    /// The time from the last query of the source's revision until the keyspace was open.
    pub cut_over_ms: u64,
}

/// The state of an import that applies the etcd's live changes.
struct Follower<'a> {
    name: &'a str,
    session: &'a Session,
    etcd: Etcd,
    store: Store,
    feed: Feed,
    /// The changes up to this revision came with the snapshot.
    copied: i64,
    /// The position of the last applied change.
    last: Place,
    /// The revision of the source up to which changes were read.
    revision: i64,
    /// `None` if the whole etcd is imported.
    tenant: Option<Tenant>,
    /// The keyspace's revision is raised beyond the source's, so it takes no more changes.
    is_raised: bool,
    /// The number of log entries that the keyspace has applied. `Restore.Open` fails if another command has added some.
    pieces: u64,
    /// The TTL of each lease in the keyspace, in seconds.
    leases: BTreeMap<i64, i64>,
}

/// Copies an etcd into the keyspace `name`, follows its changes until `trigger` completes, and then cuts over. Without a
/// trigger it cuts over at once. A repeated call resumes an interrupted import.
///
/// # Errors
/// The keyspace exists or was imported from another etcd, one side is unreachable at the start, or the etcd gets writes during
/// or after the cut-over.
pub async fn import(
    session: &Session,
    name: &str,
    from: &EtcdCluster,
    options: &ImportOptions,
    trigger: Option<BoxFuture<'_, ()>>,
) -> Result<ImportReport, Error> {
    Ok(run(session, name, from, options, trigger).await?)
}

async fn run(
    session: &Session,
    name: &str,
    from: &EtcdCluster,
    options: &ImportOptions,
    mut trigger: Option<BoxFuture<'_, ()>>,
) -> anyhow::Result<ImportReport> {
    let ImportOptions { prefix, without_users, overrides, cut_over } = options.clone();
    let wanted = overrides.apply(name, None);
    let mut etcd = Etcd::connect(from, session.timeout).await.context("the etcd")?;
    // The hash of the prefix tells imports from the same cluster apart.
    let source_id = etcd.pin_cluster().await?
        ^ prefix.as_ref().map_or(0, |prefix| change_hash(prefix.as_bytes(), b"", false));
    let scan = async |etcd: &Etcd, must_exist| match &prefix {
        Some(prefix) => Tenant::scan(etcd, prefix, must_exist).await.map(Some),
        None => Ok(None),
    };
    let store = session.connect().await?;
    let (mut found, mut early) = (store.look(name).await?, None);
    match &found {
        Some(found) if found.restore.is_none() && !found.empty => {
            bail!("the keyspace {name} exists already; choose another name, or delete it first")
        }
        Some(found) if is_followed(found) => {
            check_source(&etcd, source_id, found, name).await?;
            check_definition(&store, &wanted).await?;
        }
        _ => {
            // The watch begins before the snapshot, so that the etcd may compact during the copy.
            let before = etcd.revision().await?;
            let feed = Feed::start(&etcd, before + 1, session)?;
            let tenant = scan(&etcd, true).await?;
            let snapshot = snapshot(&mut etcd, session).await.context("the snapshot of the etcd")?;
            let (path, part) = (snapshot.path().to_owned(), prefix.clone().unwrap_or_default().into());
            let source =
                tokio::task::spawn_blocking(move || Source::open_prefix(&path, !without_users, part))
                    .await??;
            let copied = source.revision();
            session.note(&format!("filling the keyspace {name} with revision {copied}"));
            let attempt = (source_mark(source_id) << 24) | (random_id()? & 0xff_ffff);
            restore_keyspace(session, &wanted, source, RevisionBump::default(), Some(attempt)).await?;
            early = (copied >= before).then_some((feed, copied, tenant));
            found = store.look(name).await?;
        }
    }
    let Some(found) = found.filter(is_followed) else {
        bail!("the keyspace {name} was deleted by another command, or its import was aborted");
    };
    let (id, restore, raised_from) =
        (found.id, found.restore.unwrap_or_default(), tenant::raised_from(&found));
    let (last, pieces) = (restore.last.unwrap_or_default(), restore.pieces);
    let (revision, is_raised) = (raised_from.unwrap_or(restore.revision), raised_from.is_some());
    let (feed, copied, tenant) = match early {
        Some(early) => early,
        // From the last revision again: its transaction may be incomplete in the keyspace.
        None => (Feed::start(&etcd, revision, session)?, raised_from.unwrap_or(0), scan(&etcd, false).await?),
    };
    let leases = BTreeMap::new();
    let mut follower = Follower {
        name,
        session,
        etcd,
        store,
        feed,
        copied,
        last,
        revision,
        tenant,
        is_raised,
        pieces,
        leases,
    };
    if let Some(trigger) = &mut trigger {
        follower.follow_until(trigger).await?;
    }
    let (revision, took) = follower.cut_over(cut_over).await?;
    let cut_over_ms = u64::try_from(took.as_millis()).unwrap_or(u64::MAX);
    Ok(ImportReport { keyspace: name.to_owned(), id: format!("{id:016x}"), revision, cut_over_ms })
}

fn is_followed(found: &LookResponse) -> bool {
    found.restore.is_some_and(|restore| restore.follows && !restore.given_up)
}

/// The top 40 bits of the attempt numbers of imports from a cluster.
fn source_mark(cluster: u64) -> u64 {
    (ATTEMPT_MARK << 24) | ((cluster ^ (cluster >> 24) ^ (cluster >> 48)) & 0xff_ffff)
}

/// Refuses to continue an import from another etcd. Cluster ids alone do not suffice: etcd derives them from its flags.
async fn check_source(etcd: &Etcd, cluster: u64, found: &LookResponse, name: &str) -> anyhow::Result<()> {
    let (restore, raised_from) = (found.restore.unwrap_or_default(), tenant::raised_from(found));
    let is_same = (restore.attempt >> 48 != ATTEMPT_MARK || restore.attempt >> 24 == source_mark(cluster))
        && etcd.revision().await? >= raised_from.unwrap_or(restore.revision)
        && (raised_from.is_some() || has_last_change(etcd, &restore, found.last_change_hash).await?);
    if !is_same {
        bail!(
            "the keyspace {name} was imported from another etcd than {}, or with another --prefix; repeat the first command, or delete the keyspace",
            etcd.address()
        );
    }
    Ok(())
}

/// Whether the etcd's history has the keyspace's last change. Also `true` if that is compacted or unknown.
async fn has_last_change(etcd: &Etcd, restore: &UnfinishedRestore, hash: u64) -> anyhow::Result<bool> {
    let revision = restore.last.unwrap_or_default().revision;
    if hash == 0 {
        return Ok(true);
    }
    let mut changes = match etcd.in_time(History::open(etcd, revision).await?.next()).await {
        Ok(Ok(changes)) => changes,
        Ok(Err(error)) if !error.is::<Compacted>() => return Err(error),
        // A compaction to that very revision removes its deletions, and then nothing arrives.
        _ => return Ok(true),
    };
    changes.retain(|change| place(change).revision == revision);
    Ok(changes.is_empty() || changes.iter().any(|c| change_hash(&c.key, &c.value, c.deleted) == hash))
}

/// Refuses `--closed` and limits that differ from those of the existing keyspace: a resumed import would ignore them.
async fn check_definition(store: &Store, wanted: &KeyspaceSpec) -> anyhow::Result<()> {
    let KeyspaceSpec { definition, .. } = wanted;
    if !definition.closed && definition.limits.is_none() {
        return Ok(());
    }
    let name = &definition.name;
    let described = describe(store, &[name]).await.map_err(|status| store.refusal(&status))?;
    let (_, current) = described.into_iter().next().unwrap_or_default();
    if definition.closed && !current.closed {
        bail!("the import began without --closed; run `pontoon keyspace close {name}`, then this again");
    }
    if definition.limits.is_some_and(|limits| kept_limits(&limits) != current.limits) {
        bail!(
            "the import began with other limits; change them with `pontoon keyspace limit {name}`, or leave them out here"
        );
    }
    Ok(())
}

/// Downloads a snapshot. Fails over to the next member if one hangs or breaks the stream.
async fn snapshot(etcd: &mut Etcd, session: &Session) -> anyhow::Result<Scratch> {
    for _ in 1..etcd.server_count() {
        match download(etcd, session).await {
            Err(error) if error.is::<Unavailable>() => {
                session.note(&format!("{error}; trying the next member"))
            }
            done => return done,
        }
        etcd.reconnect().await?;
    }
    download(etcd, session).await
}

async fn download(etcd: &Etcd, session: &Session) -> anyhow::Result<Scratch> {
    session.note(&format!("taking a snapshot of {}", etcd.address()));
    let mut file = Scratch::new()?;
    let mut client = MaintenanceClient::new(etcd.channel()).max_decoding_message_size(usize::MAX);
    let mut chunks = etcd.answer(client.snapshot(etcd.request(SnapshotRequest {})?)).await?;
    while let Some(chunk) = etcd.in_time(chunks.message()).await?.map_err(|status| etcd.refusal(&status))? {
        file.write_all(&chunk.blob).with_context(Scratch::trouble)?;
    }
    Ok(file)
}

impl Follower<'_> {
    fn record_progress(&mut self, restore: &UnfinishedRestore) {
        self.last = restore.last.unwrap_or_default();
        self.revision = self.revision.max(if self.is_raised { 0 } else { restore.revision });
        self.pieces = restore.pieces;
    }

    async fn follow_until(&mut self, trigger: &mut BoxFuture<'_, ()>) -> anyhow::Result<()> {
        self.session.note(&format!(
            "the keyspace {} follows from revision {}; stop the etcd's clients, then press Enter to cut over, or run this again \
             with --cut-over",
            self.name, self.revision
        ));
        let mut leases = tokio::time::interval(LEASE_POLL_INTERVAL);
        leases.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                changes = self.next_changes() => self.apply(changes?).await?,
                _ = leases.tick() => {
                    // After an error, the next poll catches up.
                    if let Err(error) = self.sync_leases(false).await {
                        tracing::debug!(%error, "the leases are polled later");
                        let _ = self.etcd.reconnect().await;
                    }
                }
                () = &mut *trigger => return Ok(()),
            }
        }
    }

    /// Returns the source's revision. Logs in again or fails over once if needed.
    async fn source_revision(&mut self) -> anyhow::Result<i64> {
        if let Ok(revision) = self.etcd.revision().await {
            return Ok(revision);
        }
        self.etcd.reconnect().await?;
        self.etcd.revision().await
    }

    /// Waits for the source's next changes, and returns those that the keyspace lacks, which may be none. Cancel safe.
    async fn next_changes(&mut self) -> anyhow::Result<Vec<Change>> {
        let mut changes = self.feed.next().await.map_err(|error| {
            if !error.is::<Compacted>() {
                return error;
            }
            error.context(format!("the keyspace {} cannot go on; delete it, and import it again", self.name))
        })?;
        self.revision = changes.last().map_or(0, |last| place(last).revision).max(self.revision);
        self.select(&mut changes);
        changes.retain(|change| {
            let Place { revision, number } = place(change);
            revision > self.copied
                && (self.is_raised || (revision, number) > (self.last.revision, self.last.number))
        });
        Ok(changes)
    }

    /// Drops the changes of other tenants.
    fn select(&mut self, changes: &mut Vec<Change>) {
        if let Some(tenant) = &mut self.tenant {
            tenant.select(changes);
        }
    }

    /// Sends changes in log entries of bounded size.
    async fn apply(&mut self, changes: Vec<Change>) -> anyhow::Result<()> {
        if changes.is_empty() {
            return Ok(());
        }
        if self.is_raised {
            bail!(
                "the etcd has changed since the interrupted cut-over of the keyspace {}; delete it, and import it again",
                self.name
            );
        }
        let mut part = Vec::new();
        let mut bytes = 0;
        for change in changes {
            let more = change.encoded_len();
            if !part.is_empty() && bytes + more > BATCH_BYTES {
                self.send(FollowRequest { changes: std::mem::take(&mut part), ..FollowRequest::default() })
                    .await?;
                bytes = 0;
            }
            bytes += more;
            part.push(change);
        }
        self.send(FollowRequest { changes: part, ..FollowRequest::default() }).await
    }

    /// Sends changes, and retries until a store has applied them. Duplicates are ignored.
    async fn send(&mut self, mut request: FollowRequest) -> anyhow::Result<()> {
        request.after = Some(self.last);
        loop {
            let mut client = RestoreClient::new(self.store.channel.clone());
            let call = client.follow(addressed(request.clone(), self.name, None)?);
            match tokio::time::timeout(self.session.timeout, call).await {
                Ok(Ok(response)) => {
                    let restore = response.into_inner().restore;
                    let restore = restore.with_context(|| {
                        format!("the keyspace {} was opened by another command", self.name)
                    })?;
                    self.record_progress(&restore);
                    return Ok(());
                }
                Ok(Err(status))
                    if !matches!(
                        status.code(),
                        Code::Unavailable | Code::DeadlineExceeded | Code::Unknown
                    ) =>
                {
                    return Err(self.store.refusal(&status));
                }
                _ => self.reconnect_store().await,
            }
        }
    }

    async fn reconnect_store(&mut self) {
        loop {
            tokio::time::sleep(RETRY_DELAY).await;
            match self.session.connect().await {
                Ok(store) => {
                    self.store = store;
                    return;
                }
                Err(error) => self.session.note(&format!("{error:#}; trying again")),
            }
        }
    }

    /// Grants the new leases. With `all`, also revokes those that have ended, and sets the remaining TTL of the others.
    async fn sync_leases(&mut self, all: bool) -> anyhow::Result<()> {
        let is_wanted = |id| self.tenant.as_ref().is_none_or(|tenant| tenant.has_lease(id));
        let mut found = self.etcd.leases_where(&self.leases, is_wanted).await?;
        let mut lease_ttls = BTreeMap::new();
        if all {
            lease_ttls = self.etcd.lease_ttls(found.keys().copied().collect(), TTL_QUERY_TIMEOUT).await?;
            found.retain(|id, _| lease_ttls.get(id) != Some(&None));
        }
        let is_new = |id: &i64| !self.leases.contains_key(id);
        let wanted = found.iter().filter(|(id, _)| all || is_new(id));
        let leases: Vec<_> = wanted
            .map(|(&id, &ttl_seconds)| {
                let lease_ttl = lease_ttls.get(&id).copied().flatten();
                FollowedLease {
                    id,
                    ttl_seconds,
                    left_seconds: lease_ttl.map_or(0, |lease_ttl| lease_ttl.left_seconds),
                }
            })
            .collect();
        if all || !leases.is_empty() {
            self.send(FollowRequest { leases, all_leases: all, ..FollowRequest::default() }).await?;
        }
        if let Some(tenant) = &mut self.tenant {
            tenant.drop_ended(&self.leases, &found);
        }
        self.leases = found;
        Ok(())
    }

    /// Opens the keyspace to clients, and returns its revision.
    async fn open(&mut self) -> anyhow::Result<i64> {
        if self.tenant.is_some() && !std::mem::replace(&mut self.is_raised, true) {
            self.send(FollowRequest { changes: tenant::raise(self.revision), ..FollowRequest::default() })
                .await?;
        }
        loop {
            let request = addressed(OpenRequest { pieces: self.pieces }, self.name, None)?;
            match RestoreClient::new(self.store.channel.clone()).open(request).await {
                Ok(opened) => return Ok(opened.into_inner().revision),
                Err(status) if status.code() == Code::Unavailable => {
                    self.reconnect_store().await;
                    // The call may have succeeded despite the error.
                    if self.store.look(self.name).await?.is_some_and(|found| found.restore.is_none()) {
                        return Ok(self.revision.max(self.last.revision));
                    }
                }
                Err(status) => return Err(self.store.refusal(&status)),
            }
        }
    }
}
