//! Applies the source's changes and leases to the keyspace, from the snapshot until the cut-over.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::Context as _;
use futures_util::future::BoxFuture;
use pontoon_kv::keyspace::DEFAULT_KEYSPACE;
use pontoon_proto::v1::restore_client::RestoreClient;
use pontoon_proto::v1::{
    Change, FollowRequest, FollowedLease, GiveUpRequest, OpenRequest, Place, UnfinishedRestore,
};
use prost::Message as _;
use tonic::Code;

use super::attempt::Attempt;
use super::feed::Feed;
use super::tenant::{self, Tenant};
use super::{BATCH_BYTES, RETRY_DELAY};
use crate::migration::client::Etcd;
use crate::migration::watch::{Compacted, position};
use crate::session::{Session, Store, addressed};

/// The interval at which the source's leases are polled.
const LEASE_POLL_INTERVAL: Duration = Duration::from_secs(5);

/// The time limit for querying the remaining TTLs of the source etcd's leases. It is short because the
/// cut-over waits for the queries. Leases that were not queried in time get their full TTL.
const TTL_QUERY_TIMEOUT: Duration = Duration::from_millis(400);

/// The reason why the keyspace cannot catch up with the source through the watch, and needs a new snapshot.
#[derive(Debug, thiserror::Error)]
pub(super) enum Stale {
    #[error("the etcd has compacted changes that the keyspace lacks")]
    Compacted,
    /// The etcd's users or roles have changed since the snapshot, and a watch does not report such changes.
    #[error("the etcd's users or roles have changed since the snapshot")]
    Users,
    #[error("the import began without --without-users")]
    UnwantedUsers,
    /// The source etcd has new changes, but the keyspace can no longer apply them: an interrupted cut-over
    /// has already raised its revision above the source's ([`Follower::is_raised`]).
    #[error("the etcd has changed since an interrupted cut-over")]
    Raised,
}

/// The state of an import that applies the etcd's live changes.
pub(super) struct Follower<'a> {
    pub(super) name: &'a str,
    /// The keyspace's id.
    pub(super) id: u64,
    pub(super) session: &'a Session,
    pub(super) attempt: Attempt,
    pub(super) without_users: bool,
    pub(super) etcd: Etcd,
    pub(super) store: Store,
    pub(super) feed: Feed,
    /// The revision of the imported snapshot. Watch events up to it are dropped, because the keyspace already
    /// has them.
    pub(super) copied: i64,
    /// The position, in the source etcd's history, of the last change that the keyspace has applied.
    pub(super) last: Place,
    /// The revision of the source up to which changes were read.
    pub(super) revision: i64,
    /// The key prefix and the leases of an import with `--prefix`; `None` if the whole etcd is imported.
    pub(super) tenant: Option<Tenant>,
    /// Whether the cut-over of a `--prefix` import has raised the keyspace's revision above the source's. The
    /// keyspace then accepts no more changes.
    pub(super) is_raised: bool,
    /// The number of this import's Raft log entries that the keyspace has applied. The final `Restore.Open`
    /// call passes it, and fails if a concurrent import command has added entries.
    pub(super) pieces: u64,
    /// The TTL of each lease in the keyspace, in seconds.
    pub(super) leases: BTreeMap<i64, i64>,
}

impl Follower<'_> {
    fn record_progress(&mut self, restore: &UnfinishedRestore) {
        self.last = restore.last.unwrap_or_default();
        self.revision = self.revision.max(if self.is_raised { 0 } else { restore.revision });
        self.pieces = restore.pieces;
    }

    /// Ends the watch. Returns the connection to the source, and the request that aborts this import.
    pub(super) fn abandon(self) -> (Etcd, GiveUpRequest) {
        (self.etcd, GiveUpRequest { attempt: self.attempt.0, pieces: self.pieces })
    }

    /// Fails with [`Stale`] if the imported users and roles no longer match the etcd's, or if
    /// `--without-users` now excludes them.
    pub(super) async fn check_users(&self) -> anyhow::Result<()> {
        let why = if !self.attempt.records_users() {
            return Ok(());
        } else if self.without_users {
            Stale::UnwantedUsers
        } else if self.attempt.has_users(self.etcd.users_hash().await?) {
            return Ok(());
        } else {
            Stale::Users
        };
        // Other keyspaces are imported again from a new snapshot in this case. The keyspace `default` cannot
        // be replaced, and would never serve clients if the import failed, so only warn.
        if self.name == DEFAULT_KEYSPACE {
            self.session.note(&format!(
                "warning: {why}; the keyspace keeps those of the snapshot, so correct them with etcdctl"
            ));
            return Ok(());
        }
        Err(why.into())
    }

    /// Applies changes and new leases until `trigger` completes.
    pub(super) async fn follow_until(&mut self, trigger: &mut BoxFuture<'_, ()>) -> anyhow::Result<()> {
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
                    // A failure to copy the source's new leases is not fatal, because the next poll catches
                    // up.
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
    pub(super) async fn source_revision(&mut self) -> anyhow::Result<i64> {
        if let Ok(revision) = self.etcd.revision().await {
            return Ok(revision);
        }
        self.etcd.reconnect().await?;
        self.etcd.revision().await
    }

    /// Waits for the source's next changes, and returns those that the keyspace lacks, which may be none. Cancel safe.
    pub(super) async fn next_changes(&mut self) -> anyhow::Result<Vec<Change>> {
        let stale =
            |error: anyhow::Error| if error.is::<Compacted>() { Stale::Compacted.into() } else { error };
        let mut changes = self.feed.next().await.map_err(stale)?;
        self.revision = changes.last().map_or(0, |last| position(last).revision).max(self.revision);
        self.select(&mut changes);
        changes.retain(|change| {
            let Place { revision, number } = position(change);
            revision > self.copied
                && (self.is_raised || (revision, number) > (self.last.revision, self.last.number))
        });
        Ok(changes)
    }

    /// In an import with `--prefix`, drops the changes to keys outside the prefix.
    pub(super) fn select(&mut self, changes: &mut Vec<Change>) {
        if let Some(tenant) = &mut self.tenant {
            tenant.select(changes);
        }
    }

    /// Sends the source's changes to the keyspace, in Raft log entries of bounded size.
    pub(super) async fn apply(&mut self, changes: Vec<Change>) -> anyhow::Result<()> {
        if changes.is_empty() {
            return Ok(());
        }
        if self.is_raised {
            return Err(Stale::Raised.into());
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

    /// Sends the source's changes to the keyspace, and retries until a store has applied them. The keyspace
    /// ignores duplicates.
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

    /// Grants the source's new leases in the keyspace. With `all`, also revokes those that have ended in the
    /// source, and sets the remaining TTL of the others.
    pub(super) async fn sync_leases(&mut self, all: bool) -> anyhow::Result<()> {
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
    pub(super) async fn open(&mut self) -> anyhow::Result<i64> {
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
                    // The call may have opened the keyspace despite the error.
                    if self.store.look(self.name).await?.is_some_and(|found| found.restore.is_none()) {
                        return Ok(self.revision.max(self.last.revision));
                    }
                }
                Err(status) => return Err(self.store.refusal(&status)),
            }
        }
    }
}
