//! The cut-over: makes sure that no client writes to the source any more, opens the keyspace, and watches for late writes.
//!
//! Keys that the source deletes because their lease has ended do not count as client writes: leases expire there once the clients have left.

use std::time::Duration;

use anyhow::{Context as _, bail};
use pontoon_proto::etcdserverpb::RangeRequest;
use pontoon_proto::etcdserverpb::alarm_request::AlarmAction;
use pontoon_proto::etcdserverpb::kv_client::KvClient;
use pontoon_proto::v1::Change;
use tokio::time::{Instant, timeout_at};

use super::follower::Follower;
use crate::commands::migration::watch::position;

/// The default time for which the etcd must get no writes before the cut-over. It is longer than the 10 s
/// interval at which kubelets renew their leases.
const QUIET_DEFAULT: Duration = Duration::from_secs(15);
/// The default time for which the source etcd must get no writes before a cut-over with a fence. The wait
/// is still needed because the fence blocks only puts, not deletions.
const QUIET_FENCED: Duration = Duration::from_secs(1);
/// The cut-over fails if the source still gets a write this long after the cut-over began.
const WRITERS_STOP_WITHIN: Duration = Duration::from_secs(10);

/// The options that keep writes from being lost when an import switches from the source etcd to the keyspace
/// (the cut-over).
#[derive(Clone, Copy, Debug)]
pub struct CutOverOptions {
    /// Makes the etcd refuse puts from the cut-over on, by raising its NOSPACE alarm. It is the default. An import of a
    /// prefix ignores it, because it would stop all tenants of the etcd.
    pub fence: bool,
    /// The time for which the source etcd must get no writes before the keyspace starts serving clients.
    /// `None` means 15 s, or 1 s if `fence` is set.
    pub quiet_for: Option<Duration>,
    /// How long the import keeps watching the source etcd after the keyspace starts serving clients. A write
    /// to the etcd in that time fails the import, because the keyspace lacks it.
    pub watch_for: Duration,
}

impl Default for CutOverOptions {
    fn default() -> Self {
        Self { fence: true, quiet_for: None, watch_for: Duration::from_secs(10) }
    }
}

fn deadline_after(duration: Duration) -> Instant {
    // Cap the duration, so that the addition cannot overflow. The cap is still practically infinite.
    Instant::now() + duration.min(Duration::from_secs(1 << 30))
}

/// Names the key and revision of a change, for messages.
fn describe(change: &Change) -> String {
    format!(
        "key \"{}\" at revision {}",
        change.key[..change.key.len().min(200)].escape_ascii(),
        position(change).revision
    )
}

impl Follower<'_> {
    /// Waits until writes to the source etcd have stopped, and lets the keyspace serve clients. Returns the
    /// keyspace's revision, and the time from the last check for new writes until it served clients.
    pub(super) async fn cut_over(&mut self, options: CutOverOptions) -> anyhow::Result<(i64, Duration)> {
        // Catch up before the fence makes the etcd refuse puts, so that writers are blocked only briefly.
        let revision = self.source_revision().await?;
        while self.revision < revision {
            let changes = self.next_changes().await?;
            self.apply(changes).await?;
        }
        self.source_revision().await?;
        self.check_users().await?;
        if self.attempt.records_users() && self.etcd.hides_password_changes().await? {
            self.session.note(
                "warning: etcd 3.4 hides password changes, and the keyspace gets the passwords of the import's snapshot; repeat \
                 any later change there with `etcdctl user passwd`",
            );
        }
        self.sync_leases(false).await?;
        let fence = if options.fence { Some(self.etcd.header().await?.member_id) } else { None };
        if let Some(member) = fence {
            self.etcd.alarm(AlarmAction::Activate, member).await.context("cannot fence the etcd")?;
            self.session.note("the etcd is fenced: it refuses puts until `etcdctl alarm disarm`");
        }
        let quiet = options.quiet_for.unwrap_or(if options.fence { QUIET_FENCED } else { QUIET_DEFAULT });
        let checked = match (self.wait_until_quiet(quiet).await, fence) {
            (Err(error), Some(member)) => {
                match self.etcd.alarm(AlarmAction::Deactivate, member).await {
                    Ok(()) => self.session.note("the fence is removed"),
                    Err(error) => {
                        self.session
                            .note(&format!("the etcd stays fenced ({error:#}); run `etcdctl alarm disarm`"));
                    }
                }
                return Err(error);
            }
            (checked, _) => checked?,
        };
        // Do not lift the fence if opening the keyspace fails. The keyspace may serve clients despite the
        // error, so the source etcd must keep refusing puts.
        let revision = self.open().await.inspect_err(|_| {
            if options.fence {
                self.session.note("the etcd stays fenced; run the import again, or `etcdctl alarm disarm`");
            }
        })?;
        let took = checked.elapsed();
        self.session.note(&format!(
            "the keyspace {} is open at revision {revision}; watching the etcd for late writes for {:?}",
            self.name, options.watch_for
        ));
        self.fail_on_late_write(options.watch_for).await?;
        Ok((revision, took))
    }

    /// Applies the source etcd's changes until it has had no client write for `quiet` and the keyspace has
    /// caught up. Returns the time at which the last check of the source began.
    async fn wait_until_quiet(&mut self, quiet: Duration) -> anyhow::Result<Instant> {
        self.session.note(&format!("waiting until the etcd has had no write for {quiet:?}"));
        let (deadline, mut quiet_at) = (deadline_after(WRITERS_STOP_WITHIN), deadline_after(quiet));
        loop {
            let changes = if Instant::now() < quiet_at {
                let Ok(changes) = timeout_at(quiet_at, self.next_changes()).await else { continue };
                changes?
            } else {
                let began = Instant::now();
                let mut changes = self.missing_changes().await?;
                if changes.is_empty() {
                    self.check_users().await?;
                    self.sync_leases(true).await?;
                    changes = self.missing_changes().await?;
                }
                if changes.is_empty() {
                    return Ok(began);
                }
                changes
            };
            let write = self.client_write(&changes).await;
            self.apply(changes).await?;
            match write {
                Some(write) if Instant::now() > deadline => bail!(
                    "the etcd still gets writes ({write}), which would be lost; stop its clients, and run this \
                     again: the keyspace {} stays unopened until then",
                    self.name
                ),
                Some(_) => quiet_at = deadline_after(quiet),
                None => {}
            }
        }
    }

    /// Reads up to the source's current revision, and returns the first changes that the keyspace lacks, if there are any.
    async fn missing_changes(&mut self) -> anyhow::Result<Vec<Change>> {
        let (revision, mut changes) = (self.source_revision().await?, Vec::new());
        while changes.is_empty() && self.revision < revision {
            changes = self.next_changes().await?;
        }
        Ok(changes)
    }

    async fn fail_on_late_write(&mut self, watched: Duration) -> anyhow::Result<()> {
        let (mut ends, mut seen, mut last) = (deadline_after(watched), self.revision, None);
        loop {
            match (timeout_at(ends, self.feed.next()).await, last) {
                (Ok(changes), _) => {
                    let mut changes = changes
                        .context("the keyspace is open, but the etcd cannot be checked for late writes")?;
                    changes.retain(|change| position(change).revision > self.revision);
                    seen = changes.last().map_or(seen, |change| position(change).revision);
                    self.select(&mut changes);
                    if let Some(write) = self.client_write(&changes).await {
                        bail!(
                            "the etcd got a write after the cut-over ({write}), which the open keyspace {} lacks; stop the etcd's \
                             clients, and list what is missing with `etcdctl watch --prefix '{}' --rev {}`",
                            self.name,
                            self.tenant.as_ref().map_or("", |tenant| &tenant.prefix),
                            self.revision + 1
                        );
                    }
                }
                (Err(_elapsed), None) => {
                    // The watch may lag, so keep reading up to the source's current revision. If the source does not
                    // respond, assume that it was shut down and gets no more writes.
                    last = Some(self.source_revision().await.unwrap_or_else(|error| {
                        self.session.note(&format!(
                            "warning: cannot check the etcd for late writes any more: {error:#}"
                        ));
                        seen
                    }));
                    ends = deadline_after(self.etcd.timeout());
                }
                (Err(_elapsed), Some(last)) => bail!(
                    "the etcd has reached revision {last} after the cut-over, and the open keyspace {} is at {}",
                    self.name,
                    self.revision
                ),
            }
            if last.is_some_and(|last| seen >= last) {
                return Ok(());
            }
        }
    }

    /// Returns the key and revision of a change in `changes` that a client made, or `None` if all are
    /// deletions by lease expiry. A deletion whose cause cannot be determined counts as a client's.
    async fn client_write(&self, changes: &[Change]) -> Option<String> {
        if let Some(put) = changes.iter().find(|change| !change.deleted) {
            return Some(describe(put));
        }
        for transaction in changes.chunk_by(|a, b| position(a).revision == position(b).revision) {
            if !self.is_lease_end(&transaction[0]).await.unwrap_or(false) {
                return Some(describe(&transaction[0]));
            }
        }
        None
    }

    /// Whether a deleted key was attached to a lease that has ended.
    async fn is_lease_end(&self, deletion: &Change) -> anyhow::Result<bool> {
        let (key, revision) = (deletion.key.clone(), position(deletion).revision - 1);
        let before = self.etcd.request(RangeRequest { key, revision, ..RangeRequest::default() })?;
        let mut client = KvClient::new(self.etcd.channel()).max_decoding_message_size(usize::MAX);
        let lease = self.etcd.call(client.range(before)).await?.kvs.first().map_or(0, |kv| kv.lease);
        Ok(lease != 0 && self.etcd.lease_ttl(lease).await?.1.is_none())
    }
}
