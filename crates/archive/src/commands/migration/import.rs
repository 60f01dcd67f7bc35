//! Copies a running etcd into a keyspace while its clients keep working.
//!
//! The import restores a snapshot, and then applies the changes of a watch with their original revisions. The keyspace serves
//! no clients until the cut-over. After a crash of either side, the operator runs the command again:
//!
//! | interrupted | state | next run |
//! |---|---|---|
//! | during the snapshot copy | an unfinished keyspace | deletes it, and starts over with a new snapshot |
//! | while following the etcd | an importing keyspace | resumes after the last applied change |
//! | after the cut-over | the finished keyspace | reports that it exists |
//!
//! If the watch cannot bring the keyspace up to date ([`Stale`]), the import replaces the keyspace with a new snapshot. That
//! loses nothing, because the keyspace has never served a client.

use std::io::Write as _;
use std::time::Duration;

use anyhow::{Context as _, bail};
use futures_util::future::{BoxFuture, LocalBoxFuture};
use pontoon_common::random_id;
use pontoon_kv::archive::change_hash;
use pontoon_kv::internal::{Ownership, Stage};
use pontoon_kv::keyspace::DEFAULT_KEYSPACE;
use pontoon_proto::etcdserverpb::SnapshotRequest;
use pontoon_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use pontoon_proto::v1::{LookResponse, NewKeyspace, UnfinishedRestore};
use pontoon_registry::kept_limits;
use serde::Serialize;

use super::client::{Etcd, EtcdCluster};
use super::watch::{Compacted, Watch, position};
use crate::error::Error;
use crate::loader::{KeyspaceCopy, backed_up};
use crate::operators::{assign_owners, owner_names};
use crate::restore::keyspace::{RevisionBump, restore_keyspace};
use crate::session::{Session, Store, is_unavailable};
use crate::snapshot::definition::{KeyspaceSpec, Overrides, describe};
use crate::snapshot::{Scratch, Source};
use attempt::Attempt;
pub use cut_over::CutOverOptions;
use feed::Feed;
use follower::{Follower, Stale};
use tenant::Tenant;

mod attempt;
mod cut_over;
mod feed;
mod follower;
mod tenant;

/// The size of the batches in which buffered changes are read.
const BATCH_BYTES: usize = 512 * 1024;

/// The delay before another attempt to reach the etcd.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The maximum number of times that one import starts over with a new snapshot of the etcd.
const RESTARTS_MAX: usize = 3;

const UNFENCED: &str =
    "the etcd is not fenced, so it acknowledges writes after the cut-over that the keyspace never gets";

/// The options of [`import`].
#[derive(Clone, Debug, Default)]
pub struct ImportOptions {
    /// Imports one tenant of a shared etcd: the keys with this prefix, their leases, and the users with access to them.
    pub prefix: Option<String>,
    /// Omits users and roles, which disables authentication.
    pub without_users: bool,
    /// The new keyspace's definition.
    pub overrides: Overrides,
    /// The options that protect against lost writes during the cut-over from the etcd to the keyspace.
    pub cut_over: CutOverOptions,
}

/// The result of [`import`].
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct ImportReport {
    /// The new keyspace's name.
    pub keyspace: String,
    /// The new keyspace's id, as 16 hex digits.
    pub id: String,
    /// The revision at which the keyspace began to serve clients.
    pub revision: i64,
    /// The duration of the cut-over in milliseconds: from the last check that the source etcd had no new
    /// writes until the keyspace served clients.
    pub cut_over_ms: u64,
}

/// Copies an etcd into the keyspace `name`, follows its changes until `trigger` completes, and then cuts over. Without a
/// trigger it cuts over at once. A repeated call resumes an interrupted import.
///
/// # Errors
/// The keyspace exists or was imported from another etcd, one side is unreachable at the start, or the etcd gets writes during
/// or after the cut-over. A cut-over without a fence needs the consent of [`Session::on_loss`].
pub fn import<'a>(
    session: &'a Session,
    name: &'a str,
    from: &'a EtcdCluster,
    options: &'a ImportOptions,
    trigger: Option<BoxFuture<'a, ()>>,
) -> LocalBoxFuture<'a, Result<ImportReport, Error>> {
    Box::pin(async move { Ok(run(session, name, from, options, trigger).await?) })
}

async fn run(
    session: &Session,
    name: &str,
    from: &EtcdCluster,
    options: &ImportOptions,
    mut trigger: Option<BoxFuture<'_, ()>>,
) -> anyhow::Result<ImportReport> {
    let fence = options.cut_over.fence && options.prefix.is_none();
    let confirm = || if fence { Ok(()) } else { session.confirm(UNFENCED) };
    if trigger.is_none() {
        confirm()?;
    }
    let mut etcd = Etcd::connect(from, session.timeout).await.context("the etcd")?;
    let prefix_hash = options.prefix.as_ref().map_or(0, |prefix| change_hash(prefix.as_bytes(), b"", false));
    let import = Import { session, name, options, source: etcd.pin_cluster().await? ^ prefix_hash };
    let mut follower = import.start(etcd).await?;
    let mut restarts = 0;
    let (revision, took) = loop {
        let finished = async {
            if let Some(trigger) = &mut trigger {
                follower.follow_until(trigger).await?;
                confirm()?;
            }
            trigger = None;
            follower.cut_over(CutOverOptions { fence, ..options.cut_over }).await
        };
        let why = match finished.await {
            Ok(opened) => break opened,
            Err(error) => error.downcast::<Stale>()?,
        };
        if name == DEFAULT_KEYSPACE {
            bail!(
                "{why}, and the keyspace {name} cannot be replaced with a new snapshot; import under another name"
            );
        }
        if restarts == RESTARTS_MAX {
            bail!("{why}, even after {RESTARTS_MAX} new snapshots; run the import again");
        }
        restarts += 1;
        session.note(&format!("{why}; starting over with a new snapshot"));
        let (mut etcd, stale) = follower.abandon();
        etcd.reconnect().await.context("the etcd")?;
        follower = import.copy(etcd, Some(stale)).await?;
    };
    let cut_over_ms = u64::try_from(took.as_millis()).unwrap_or(u64::MAX);
    // A repeated import could not resume this wait, because the keyspace is open.
    let waited = backed_up::wait_without_limit(session, name, revision).await;
    waited.with_context(|| {
        format!("the keyspace {name} is open; keep the etcd's data until the backup has it")
    })?;
    Ok(ImportReport {
        keyspace: name.to_owned(),
        id: format!("{:016x}", follower.copy.id()),
        revision,
        cut_over_ms,
    })
}

/// The arguments of one import.
struct Import<'a> {
    session: &'a Session,
    name: &'a str,
    options: &'a ImportOptions,
    /// Identifies the source: the etcd's cluster id, mixed with a hash of the imported key prefix.
    source: u64,
}

impl<'a> Import<'a> {
    /// Resumes the keyspace's import, or begins one.
    async fn start(&self, etcd: Etcd) -> anyhow::Result<Follower<'a>> {
        let (name, store) = (self.name, self.session.connect().await?);
        match store.look(name).await? {
            Some(found) if found.restore.is_none() && !found.empty => {
                bail!("the keyspace {name} exists already; choose another name, or delete it first")
            }
            Some(found) if is_following(&found) && found.source > 1 => {
                bail!(
                    "the keyspace {name} is a copy from another cluster; choose another name, or delete it first"
                )
            }
            Some(found) if is_following(&found) && found.restore.is_some_and(|load| load.pieces > 0) => {
                self.check_source(&etcd, &found).await?;
                check_definition(&store, &self.options.overrides.apply(name, None)).await?;
                self.resume(etcd, store, &found).await
            }
            _ => self.copy(etcd, None).await,
        }
    }

    /// Resumes an interrupted import by watching the etcd from the last change that the keyspace has.
    async fn resume(&self, etcd: Etcd, store: Store, found: &LookResponse) -> anyhow::Result<Follower<'a>> {
        let feed = Feed::start(&etcd, source_revision(found), self.session)?;
        let tenant = self.scan_tenant(&etcd, false).await?;
        Ok(self.follower(etcd, store, found, feed, tenant))
    }

    /// Fills the keyspace with a snapshot of the source etcd. When an import starts over, `stale` is its
    /// previous attempt, which is aborted only after the new snapshot is verified.
    async fn copy(&self, mut etcd: Etcd, stale: Option<KeyspaceCopy>) -> anyhow::Result<Follower<'a>> {
        let Self { session, name, options, source } = *self;
        // Start the watch before the snapshot, so that no change is lost if the etcd compacts during the
        // copy.
        let watched_from = etcd.revision().await?;
        let feed = Feed::start(&etcd, watched_from, session)?;
        let tenant = self.scan_tenant(&etcd, stale.is_none()).await?;
        let users = if options.without_users { None } else { Some(etcd.users_hash().await?) };
        let file = snapshot(&mut etcd, session).await.context("the snapshot of the etcd")?;
        let (path, prefix) = (file.path().to_owned(), options.prefix.clone().unwrap_or_default().into());
        let snapshot =
            tokio::task::spawn_blocking(move || Source::open_prefix(&path, users.is_some(), prefix))
                .await??;
        let (owners, kept) = match stale {
            Some(stale) => {
                (owner_names(&session.connect().await?, name).await?, Some(self.abort(stale).await?))
            }
            None => (Vec::new(), None),
        };
        // A load that has received nothing can be taken over under its own id. The keyspace `default` cannot be replaced.
        let begun = session.connect().await?.look(name).await?.and_then(|found| found.restore);
        let random = match begun {
            Some(load) if load.pieces == 0 => load.attempt,
            _ => random_id()?,
        };
        let (copied, Attempt(attempt)) = (snapshot.revision(), Attempt::new(source, users, random));
        session.note(&format!("filling the keyspace {name} with revision {copied}"));
        let wanted = options.overrides.apply(name, kept);
        restore_keyspace(session, &wanted, snapshot, RevisionBump::default(), Some(attempt)).await?;
        let store = session.connect().await?;
        let Some(found) = store.look(name).await?.filter(is_following) else {
            bail!("the keyspace {name} was deleted by another command, or its import was aborted");
        };
        assign_owners(&store, name, &owners).await.map_err(|status| store.refusal(&status)).with_context(
            || {
                format!(
                    "assign the keyspace {name} to its owners {} again, then repeat the import",
                    owners.join(", ")
                )
            },
        )?;
        // After a failover, the snapshot may come from an etcd member that lagged, and so end before the
        // watch starts. Restart the watch from the snapshot then.
        if copied < watched_from {
            return self.resume(etcd, store, &found).await;
        }
        let mut follower = self.follower(etcd, store, &found, feed, tenant);
        follower.copied = copied;
        Ok(follower)
    }

    /// Aborts the keyspace's unfinished import, so that the next restore deletes and recreates the keyspace.
    /// That restore keeps the old keyspace's settings but not its replica count, so this returns a definition
    /// with that count.
    async fn abort(&self, stale: KeyspaceCopy) -> anyhow::Result<NewKeyspace> {
        let replicas = current_definition(&self.session.connect().await?, self.name).await?.replicas;
        stale.give_up().await?;
        Ok(NewKeyspace { replicas, ..NewKeyspace::default() })
    }

    async fn scan_tenant(&self, etcd: &Etcd, must_exist: bool) -> anyhow::Result<Option<Tenant>> {
        match &self.options.prefix {
            Some(prefix) => Tenant::scan(etcd, prefix, must_exist).await.map(Some),
            None => Ok(None),
        }
    }

    fn follower(
        &self,
        etcd: Etcd,
        store: Store,
        found: &LookResponse,
        feed: Feed,
        tenant: Option<Tenant>,
    ) -> Follower<'a> {
        let copy = KeyspaceCopy::new(store, self.name, found).expect("the keyspace follows the etcd");
        let raised_from = tenant::raised_from(found);
        Follower {
            name: self.name,
            session: self.session,
            attempt: Attempt(copy.attempt()),
            without_users: self.options.without_users,
            keeps_stale_users: Default::default(),
            etcd,
            copy: copy.retrying_for(Duration::MAX),
            feed,
            copied: raised_from.unwrap_or(0),
            revision: source_revision(found),
            tenant,
            is_raised: raised_from.is_some(),
            leases: Default::default(),
        }
    }

    /// Refuses to resume an import if `etcd` is not the etcd that it began with. Two etcd clusters with the
    /// same flags have the same cluster id, so this also compares the revision and the last imported change.
    async fn check_source(&self, etcd: &Etcd, found: &LookResponse) -> anyhow::Result<()> {
        let (restore, is_raised) = (found.restore.unwrap_or_default(), tenant::raised_from(found).is_some());
        let is_same = Attempt(restore.attempt).has_source(self.source)
            && etcd.revision().await? >= source_revision(found)
            && (is_raised || has_last_change(etcd, &restore, found.last_change_hash).await?);
        if !is_same {
            bail!(
                "the keyspace {} was imported from another etcd than {}, or with another --prefix; repeat the first command, or \
                 delete the keyspace",
                self.name,
                etcd.address()
            );
        }
        Ok(())
    }
}

/// Whether the keyspace has a complete snapshot or nothing at all, and accepts the source's changes.
fn is_following(found: &LookResponse) -> bool {
    Ownership::of(found) == Ownership::Incoming(Stage::Following)
}

/// Returns the revision of the source etcd up to which an unfinished import has applied changes.
fn source_revision(found: &LookResponse) -> i64 {
    tenant::raised_from(found).unwrap_or_else(|| found.restore.unwrap_or_default().revision)
}

async fn current_definition(store: &Store, name: &str) -> anyhow::Result<NewKeyspace> {
    let described = describe(store, &[name]).await.map_err(|status| store.refusal(&status))?;
    Ok(described.into_iter().next().unwrap_or_default().1)
}

/// Whether the source etcd's history contains the last change that the keyspace imported, whose hash is
/// `hash`. Also `true` if that cannot be checked, because the revision is compacted or the hash is unknown.
async fn has_last_change(etcd: &Etcd, restore: &UnfinishedRestore, hash: u64) -> anyhow::Result<bool> {
    let revision = restore.last.unwrap_or_default().revision;
    if hash == 0 {
        return Ok(true);
    }
    let mut changes = match etcd.in_time(Watch::open(etcd, revision).await?.next()).await {
        Ok(Ok(changes)) => changes,
        Ok(Err(error)) if !error.is::<Compacted>() => return Err(error),
        // The watch timed out or the revision is compacted, so assume that this is the right etcd. A timeout
        // is normal if the revision had only deletions and the etcd was compacted to exactly it.
        _ => return Ok(true),
    };
    changes.retain(|change| position(change).revision == revision);
    Ok(changes.is_empty() || changes.iter().any(|c| change_hash(&c.key, &c.value, c.deleted) == hash))
}

/// Refuses `--closed` and limits that differ from those of the existing keyspace: a resumed import would ignore them.
async fn check_definition(store: &Store, wanted: &KeyspaceSpec) -> anyhow::Result<()> {
    let KeyspaceSpec { definition, .. } = wanted;
    if !definition.closed && definition.limits.is_none() {
        return Ok(());
    }
    let name = &definition.name;
    let current = current_definition(store, name).await?;
    if definition.closed && !current.closed {
        bail!(
            "the import began without --closed; run `pontoon keyspace set {name} --closed`, then this again"
        );
    }
    if definition.limits.is_some_and(|limits| kept_limits(&limits) != current.limits) {
        bail!(
            "the import began with other limits; change them with `pontoon keyspace set {name}`, or leave them out here"
        );
    }
    Ok(())
}

/// Downloads a snapshot. Fails over to the next member if one hangs or breaks the stream.
async fn snapshot(etcd: &mut Etcd, session: &Session) -> anyhow::Result<Scratch> {
    for _ in 1..etcd.server_count() {
        match download(etcd, session).await {
            Err(error) if is_unavailable(&error) => {
                session.note(&format!("{error}; trying the next member"));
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
    let mut chunks = etcd.call(client.snapshot(etcd.request(SnapshotRequest {})?)).await?;
    while let Some(chunk) = etcd.in_time(chunks.message()).await?.map_err(|status| etcd.refusal(&status))? {
        file.write_all(&chunk.blob).with_context(Scratch::trouble)?;
    }
    Ok(file)
}
