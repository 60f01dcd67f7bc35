//! Applies the source's changes and leases to the keyspace, from the snapshot until the cut-over.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use futures_util::future::BoxFuture;
use pontoon_kv::archive::Replayer;
use pontoon_kv::keyspace::DEFAULT_KEYSPACE;
use pontoon_proto::v1::{Change, FollowRequest, FollowedLease, Place};

use super::attempt::Attempt;
use super::feed::Feed;
use super::tenant::{self, Tenant};
use crate::commands::migration::client::Etcd;
use crate::commands::migration::watch::{Compacted, position};
use crate::loader::KeyspaceCopy;
use crate::session::Session;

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
    pub(super) session: &'a Session,
    pub(super) attempt: Attempt,
    pub(super) without_users: bool,
    /// Whether the caller has accepted that the keyspace's users are not the etcd's current ones.
    pub(super) keeps_stale_users: AtomicBool,
    pub(super) etcd: Etcd,
    pub(super) copy: KeyspaceCopy,
    pub(super) feed: Feed,
    /// The revision of the imported snapshot. Watch events up to it are dropped, because the keyspace already
    /// has them.
    pub(super) copied: i64,
    /// The revision of the source up to which changes were read.
    pub(super) revision: i64,
    /// The key prefix and the leases of an import with `--prefix`; `None` if the whole etcd is imported.
    pub(super) tenant: Option<Tenant>,
    /// Whether the cut-over of a `--prefix` import has raised the keyspace's revision above the source's. The
    /// keyspace then accepts no more changes.
    pub(super) is_raised: bool,
    /// The TTL of each lease in the keyspace, in seconds.
    pub(super) leases: BTreeMap<i64, i64>,
}

impl Follower<'_> {
    /// Ends the watch. Returns the connection to the source, and the keyspace.
    pub(super) fn abandon(self) -> (Etcd, KeyspaceCopy) {
        (self.etcd, self.copy)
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
        if self.name != DEFAULT_KEYSPACE {
            return Err(why.into());
        }
        // Other keyspaces are imported again from a new snapshot, but `default` cannot be replaced.
        if !self.keeps_stale_users.load(Relaxed) {
            let risk = format!(
                "{why}, and `default` would serve with the snapshot's users until you correct them with etcdctl"
            );
            self.session.note(&format!("warning: {risk}"));
            self.session.confirm(&risk)?;
            self.keeps_stale_users.store(true, Relaxed);
        }
        Ok(())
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
        let last = self.copy.last();
        changes.retain(|change| {
            let Place { revision, number } = position(change);
            revision > self.copied && (self.is_raised || (revision, number) > (last.revision, last.number))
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
        for replay in Replayer::of_changes(&changes) {
            self.copy.send(replay).await?;
        }
        self.revision = self.revision.max(self.copy.revision());
        Ok(())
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
            self.copy.follow(FollowRequest { leases, all_leases: all, ..FollowRequest::default() }).await?;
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
            for replay in Replayer::of_changes(&tenant::raise(self.revision)) {
                self.copy.send(replay).await?;
            }
        }
        Ok(self.copy.open(0).await?.revision)
    }
}
