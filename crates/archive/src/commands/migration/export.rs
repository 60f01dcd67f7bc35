//! Mirrors a keyspace to an etcd.
//!
//! Each transaction of the keyspace becomes one transaction in the etcd, so revisions and versions match as long as no other
//! client writes there. An empty etcd gets the whole history, and one restored from a snapshot of the keyspace gets the later
//! changes. The etcd's revision is the only record of progress, so the command can be killed and run again at any time.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use bytes::Bytes;
use futures_util::future::LocalBoxFuture;
use pontoon_kv::EtcdError;
use pontoon_kv::internal::etcd_error;
use pontoon_proto::etcdserverpb::alarm_request::AlarmAction;
use pontoon_proto::etcdserverpb::auth_client::AuthClient;
use pontoon_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use pontoon_proto::etcdserverpb::kv_client::KvClient;
use pontoon_proto::etcdserverpb::lease_client::LeaseClient;
use pontoon_proto::etcdserverpb::request_op::Request;
use pontoon_proto::etcdserverpb::{
    AuthUserListRequest, Compare, DeleteRangeRequest, LeaseGrantRequest, LeaseKeepAliveRequest,
    LeaseRevokeRequest, LeaseTimeToLiveRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
};
use pontoon_proto::v1::Change;
use serde::Serialize;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Code;

use super::client::{Etcd, EtcdCluster};
use super::watch::{Compacted, Watch, position};
use crate::error::Error;
use crate::session::{Progress, Session};

/// The interval at which the etcd's leases are renewed and reconciled. etcd's minimum TTL is two seconds.
const LEASE_POLL_INTERVAL: Duration = Duration::from_millis(700);

/// The delay before another attempt to reach the keyspace or the etcd.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The timeout for the first changes from a new watch of the keyspace.
const FIRST_EVENT_TIMEOUT: Duration = Duration::from_secs(1);

/// The TTL with which a lease is granted in the target etcd if it has already ended in the keyspace, so that
/// its real TTL is unknown. Replaying the keyspace's later changes deletes its keys.
const ENDED_TTL_SECONDS: i64 = 60;

/// etcd's default for `--max-txn-ops`.
const TXN_OPS_DEFAULT: usize = 128;

/// The options of [`export`].
#[derive(Clone, Debug, Default)]
pub struct ExportOptions {
    /// `NAME:PASSWORD`, if the keyspace has authentication enabled.
    pub user: Option<String>,
    /// Exports even if the etcd lacks the keyspace's users or does not require a login.
    pub without_users: bool,
    /// Returns once the etcd has caught up.
    pub once: bool,
}

/// The result of [`export`].
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct ExportReport {
    /// The keyspace's name.
    pub keyspace: String,
    /// The revision that the etcd has reached.
    pub revision: i64,
}

/// The state of an export to an etcd.
struct Follower {
    keyspace: Etcd,
    etcd: Etcd,
    /// The etcd's revision.
    revision: i64,
    /// The leases that exist in the etcd, with their TTLs in seconds.
    leases: BTreeMap<i64, i64>,
    /// The time at which the export last renewed the leases in the etcd.
    renewed: Instant,
    progress: Progress,
    session: Session,
}

/// The etcd and the keyspace have diverged.
#[derive(Debug, thiserror::Error)]
#[error(
    "the etcd has other changes than the keyspace at revision {revision}: another client has written to it, or its leases \
     expired while no export was running; start a new etcd from `keyspace save --format etcd` and `etcdutl snapshot restore`, and try again"
)]
struct Diverged {
    revision: i64,
}

/// The etcd rejects a transaction because of its limits.
#[derive(Debug, thiserror::Error)]
#[error(
    "the etcd refuses the {changes} changes of revision {revision} ({reason}); start it with a higher --max-txn-ops or --max-request-bytes"
)]
struct TooLarge {
    changes: usize,
    revision: i64,
    reason: String,
}

/// Mirrors a keyspace to an etcd that no other client writes to. Without [`ExportOptions::once`], it runs until it fails.
///
/// # Errors
/// One side is unreachable at the start, the etcd has diverged or lacks the keyspace's users, or the keyspace has compacted
/// changes that the etcd needs.
pub fn export<'a>(
    session: &'a Session,
    name: &'a str,
    to: &'a EtcdCluster,
    options: &'a ExportOptions,
) -> LocalBoxFuture<'a, Result<ExportReport, Error>> {
    Box::pin(async move { Ok(mirror(session, name, to, options.clone(), false).await?) })
}

/// Lets the etcd catch up, fences the keyspace, and returns once the etcd has every write. The fence is the keyspace's NOSPACE
/// alarm: it blocks puts and new leases until `etcdctl alarm disarm`, also if the call fails. A repeated call continues.
///
/// # Errors
/// As for [`export`].
pub fn cut_over_to_etcd<'a>(
    session: &'a Session,
    name: &'a str,
    to: &'a EtcdCluster,
    options: &'a ExportOptions,
) -> LocalBoxFuture<'a, Result<ExportReport, Error>> {
    Box::pin(async move { Ok(mirror(session, name, to, options.clone(), true).await?) })
}

async fn mirror(
    session: &Session,
    name: &str,
    to: &EtcdCluster,
    options: ExportOptions,
    cuts_over: bool,
) -> anyhow::Result<ExportReport> {
    let ExportOptions { user, without_users, once } = options;
    let (once, mut needs_fence) = (once || cuts_over, cuts_over);
    let etcd = Etcd::connect(to, session.timeout).await.context("the etcd")?;
    // A user without the role root may not list the alarms.
    if etcd.is_fenced().await.unwrap_or(false) {
        bail!(
            "the etcd refuses puts, because an import has fenced it or it is full; stop its clients, and run `etcdctl alarm disarm` there"
        );
    }
    let keyspace = Etcd::keyspace(name, user, session).await?;
    if !without_users {
        check_users(&keyspace, &etcd).await?;
    }
    let progress = session.begin("export", name, &etcd.address());
    let mut follower = Follower {
        keyspace,
        etcd,
        revision: 0,
        leases: BTreeMap::new(),
        renewed: Instant::now(),
        progress,
        session: session.clone(),
    };
    let mut last_error = String::new();
    let revision = loop {
        let exported = async {
            if needs_fence {
                follower.run(true).await?;
                follower.fence().await?;
                needs_fence = false;
            }
            follower.run(once).await
        };
        match exported.await {
            Ok(revision) => break revision,
            Err(error) if error.is::<Diverged>() || (once && error.is::<TooLarge>()) => return Err(error),
            Err(error) if error.is::<Compacted>() => {
                return Err(error.context(
                    "the etcd is too far behind; start a new one from `keyspace save --format etcd` and `etcdutl snapshot restore`",
                ));
            }
            Err(error) => {
                let message = format!("{error:#}; trying again");
                if last_error != message {
                    session.note(&message);
                    last_error = message;
                }
                tokio::time::sleep(RETRY_DELAY).await;
                // Ignore reconnect errors: the next attempt reports them.
                let _ = follower.keyspace.reconnect().await;
                let _ = follower.etcd.reconnect().await;
            }
        }
    };
    Ok(ExportReport { keyspace: name.to_owned(), revision })
}

/// Fails if the target etcd lacks some of the keyspace's users, or requires no login although the keyspace
/// does. An export copies no users, so that etcd could expose the data to more clients.
async fn check_users(keyspace: &Etcd, etcd: &Etcd) -> anyhow::Result<()> {
    let users = async |of: &Etcd| {
        let mut client = AuthClient::new(of.channel());
        anyhow::Ok(of.call(client.user_list(of.request(AuthUserListRequest {})?)).await?.users)
    };
    let mut missing = users(keyspace).await?;
    if missing.is_empty() {
        return Ok(());
    }
    let present = users(etcd).await?;
    missing.retain(|user| !present.contains(user));
    let why = if !missing.is_empty() {
        format!("lacks the keyspace's users {}", missing.join(", "))
    } else if keyspace.is_auth_enabled().await? && !etcd.is_auth_enabled().await? {
        "does not require a login, and the keyspace does".to_owned()
    } else {
        return Ok(());
    };
    bail!(
        "the etcd {why}; an export copies no users, so start the etcd from `keyspace save --format etcd`, which has them, or pass \
         --without-users"
    )
}

/// Builds transaction guards that hold only while the target etcd lacks `change`. They prevent a duplicate
/// write if a hung member executes the transaction after the export has retried it at another member.
fn not_applied(change: &Change) -> Vec<Compare> {
    let condition = |target: CompareTarget, result: CompareResult, value| Compare {
        key: change.key.clone(),
        target: target.into(),
        result: result.into(),
        target_union: Some(value),
        ..Compare::default()
    };
    let mut conditions = vec![condition(
        CompareTarget::Mod,
        CompareResult::Less,
        TargetUnion::ModRevision(position(change).revision),
    )];
    if change.deleted || change.version > 1 {
        conditions.push(condition(CompareTarget::Version, CompareResult::Greater, TargetUnion::Version(0)));
    }
    conditions
}

impl Follower {
    /// Copies the keyspace's changes to the target etcd, starting at that etcd's current revision. With
    /// `once`, returns the revision when the etcd has caught up. Otherwise runs until an error occurs.
    async fn run(&mut self, once: bool) -> anyhow::Result<i64> {
        self.revision = self.etcd.revision().await?;
        let target = self.keyspace.revision().await?;
        if self.revision > target {
            return Err(Diverged { revision: self.revision }.into());
        }
        self.leases = self.etcd.leases(&BTreeMap::new()).await?;
        self.renew().await?;
        self.session.note(&format!("the etcd is at revision {}, the keyspace at {target}", self.revision));
        // Watch the keyspace from the last revision that the target etcd already has, to check that both made
        // the same changes in it. The wait has a timeout, because that revision yields no event if it only
        // had deletions and was compacted.
        let mut watch = Watch::open(&self.keyspace, self.revision.max(2)).await?;
        if let Ok(changes) = tokio::time::timeout(FIRST_EVENT_TIMEOUT, watch.next()).await {
            self.replay_all(&changes?).await?;
        }
        let mut renewals = tokio::time::interval(LEASE_POLL_INTERVAL);
        loop {
            if once && self.revision >= target {
                self.renew().await?;
                self.compare_counts().await?;
                return Ok(self.revision);
            }
            tokio::select! {
                changes = watch.next() => self.replay_all(&changes?).await?,
                _ = renewals.tick() => self.renew().await?,
            }
            self.report_progress(target);
        }
    }

    async fn fence(&self) -> anyhow::Result<()> {
        let member = self.keyspace.header().await?.member_id;
        self.keyspace.alarm(AlarmAction::Activate, member).await.context("cannot fence the keyspace")?;
        self.session.note("the keyspace is fenced: it refuses puts until `etcdctl alarm disarm`");
        Ok(())
    }

    /// Reports how many of the keyspace's revisions have been exported. `target` is the keyspace's revision
    /// when this run started.
    fn report_progress(&self, target: i64) {
        let [done, total] = [self.revision, target.max(self.revision)].map(i64::unsigned_abs);
        self.progress.at(done, total, "revisions");
    }

    async fn replay_all(&mut self, changes: &[Change]) -> anyhow::Result<()> {
        for transaction in changes.chunk_by(|a, b| position(a).revision == position(b).revision) {
            self.replay(transaction).await?;
            // Renew the etcd's leases between transactions: replaying one batch of a long backlog can take
            // longer than the TTL of a short lease.
            if self.renewed.elapsed() > LEASE_POLL_INTERVAL {
                self.keep_alive().await?;
            }
        }
        Ok(())
    }

    async fn replay(&mut self, transaction: &[Change]) -> anyhow::Result<()> {
        let Some(revision) = transaction.first().map(|change| position(change).revision) else {
            return Ok(());
        };
        if revision <= self.revision {
            return self.compare(transaction).await;
        }
        for change in transaction {
            if change.lease != 0 && !self.leases.contains_key(&change.lease) {
                self.grant(change.lease).await?;
            }
        }
        let success = self.operations(transaction).await?;
        if success.len() > TXN_OPS_DEFAULT
            && let Some(lease) = self.revoked_lease(transaction).await?
        {
            self.revoke(lease).await?;
            self.revision = self.etcd.revision().await?;
        } else {
            let request = self.etcd.request(TxnRequest {
                compare: not_applied(&transaction[0]),
                success,
                failure: Vec::new(),
            })?;
            let response = self.etcd.in_time(KvClient::new(self.etcd.channel()).txn(request)).await?;
            let response = response.map_err(|status| match etcd_error(&status) {
                Some(EtcdError::TooManyOps | EtcdError::RequestTooLarge) => {
                    TooLarge { changes: transaction.len(), revision, reason: status.message().to_owned() }
                        .into()
                }
                _ => self.etcd.refusal(&status),
            })?;
            let response = response.into_inner();
            self.revision = response.header.unwrap_or_default().revision;
            if !response.succeeded && self.revision >= revision {
                // The target etcd may have executed an earlier try of this transaction. Fail, so that the
                // export restarts and compares that revision on both sides.
                bail!("the etcd already has revision {revision}");
            }
        }
        if self.revision == revision { Ok(()) } else { Err(Diverged { revision: self.revision }.into()) }
    }

    /// Checks that the target etcd, which already has this transaction's revision, made the same changes in
    /// it as the keyspace. Checks only the first keys of a large transaction.
    async fn compare(&self, transaction: &[Change]) -> anyhow::Result<()> {
        // Compare only each key's last change in the transaction, because a read cannot see earlier ones. The cut-over
        // of `import --prefix`, for example, puts and deletes one key in a single transaction.
        let last_changes: BTreeMap<_, _> = transaction.iter().map(|change| (&change.key, change)).collect();
        for change in last_changes.into_values().take(TXN_OPS_DEFAULT) {
            let revision = position(change).revision;
            let request = RangeRequest { key: change.key.clone(), revision, ..RangeRequest::default() };
            let mut client = KvClient::new(self.etcd.channel()).max_decoding_message_size(usize::MAX);
            let found = match self.etcd.in_time(client.range(self.etcd.request(request)?)).await? {
                Ok(response) => response.into_inner().kvs.pop().unwrap_or_default(),
                // The etcd has compacted this revision, so the change cannot be compared.
                Err(status) if status.code() == Code::OutOfRange => continue,
                Err(status) => return Err(self.etcd.refusal(&status)),
            };
            // A read of a deleted key returns nothing, so compare against default values: revision 0, version
            // 0 and no value.
            let mod_revision = if change.deleted { 0 } else { revision };
            if (found.mod_revision, found.version, &found.value)
                != (mod_revision, change.version, &change.value)
            {
                return Err(Diverged { revision }.into());
            }
        }
        Ok(())
    }

    /// Checks that both sides have as many keys at the etcd's revision. Equal revisions alone prove little, because a run may have
    /// no change to compare.
    async fn compare_counts(&self) -> anyhow::Result<()> {
        let (all, revision) = (Bytes::from_static(b"\0"), self.revision);
        let range = RangeRequest {
            key: all.clone(),
            range_end: all,
            revision,
            count_only: true,
            ..RangeRequest::default()
        };
        let count = async |of: &Etcd| {
            anyhow::Ok(of.call(KvClient::new(of.channel()).range(of.request(range.clone())?)).await?.count)
        };
        if count(&self.etcd).await? == count(&self.keyspace).await? {
            Ok(())
        } else {
            Err(Diverged { revision }.into())
        }
    }

    /// Builds the etcd operations that reproduce a transaction's changes.
    async fn operations(&self, transaction: &[Change]) -> anyhow::Result<Vec<RequestOp>> {
        let one = |request| RequestOp { request: Some(request) };
        // Try to express a run of deletions as one range deletion, because it may have more keys than etcd
        // allows operations in a transaction.
        if let [first, .., last] = transaction
            && transaction.iter().all(|change| change.deleted)
            && transaction.is_sorted_by(|a, b| a.key < b.key)
        {
            let range_end = [&last.key[..], b"\0"].concat().into();
            let range = RangeRequest {
                key: first.key.clone(),
                range_end,
                count_only: true,
                ..RangeRequest::default()
            };
            let mut client = KvClient::new(self.etcd.channel());
            let found = self.etcd.call(client.range(self.etcd.request(range.clone())?)).await?;
            if found.count == i64::try_from(transaction.len())? {
                let delete = DeleteRangeRequest {
                    key: range.key,
                    range_end: range.range_end,
                    ..DeleteRangeRequest::default()
                };
                return Ok(vec![one(Request::RequestDeleteRange(delete))]);
            }
        }
        let operation = |change: &Change| {
            let key = change.key.clone();
            one(if change.deleted {
                Request::RequestDeleteRange(DeleteRangeRequest { key, ..DeleteRangeRequest::default() })
            } else {
                let (value, lease) = (change.value.clone(), change.lease);
                Request::RequestPut(PutRequest { key, value, lease, ..PutRequest::default() })
            })
        };
        Ok(transaction.iter().map(operation).collect())
    }

    /// Returns the lease, if any, whose keys in the target etcd are exactly those that this transaction
    /// deletes. Revoking it replays a transaction that exceeds etcd's limit on operations: Kubernetes
    /// attaches up to 1,000 events to one lease.
    async fn revoked_lease(&self, transaction: &[Change]) -> anyhow::Result<Option<i64>> {
        if !transaction.iter().all(|change| change.deleted) {
            return Ok(None);
        }
        let first =
            RangeRequest { key: transaction[0].key.clone(), keys_only: true, ..RangeRequest::default() };
        let found =
            self.etcd.call(KvClient::new(self.etcd.channel()).range(self.etcd.request(first)?)).await?;
        let id = found.kvs.first().map_or(0, |kv| kv.lease);
        let request = self.etcd.request(LeaseTimeToLiveRequest { id, keys: true })?;
        let mut client = LeaseClient::new(self.etcd.channel()).max_decoding_message_size(usize::MAX);
        let mut keys = self.etcd.call(client.lease_time_to_live(request)).await?.keys;
        keys.sort_unstable();
        Ok(keys.iter().eq(transaction.iter().map(|change| &change.key)).then_some(id))
    }

    async fn revoke(&mut self, id: i64) -> anyhow::Result<()> {
        let request = self.etcd.request(LeaseRevokeRequest { id })?;
        match self.etcd.in_time(LeaseClient::new(self.etcd.channel()).lease_revoke(request)).await? {
            Ok(_) => {}
            Err(status) if status.code() == Code::NotFound => {}
            Err(status) => return Err(self.etcd.refusal(&status)),
        }
        self.leases.remove(&id);
        Ok(())
    }

    async fn grant(&mut self, id: i64) -> anyhow::Result<()> {
        let ttl =
            self.keyspace.lease_ttl(id).await?.1.map_or(ENDED_TTL_SECONDS, |lease_ttl| lease_ttl.ttl_seconds);
        let request = self.etcd.request(LeaseGrantRequest { id, ttl })?;
        match self.etcd.in_time(LeaseClient::new(self.etcd.channel()).lease_grant(request)).await? {
            Ok(_) => {}
            Err(status) if etcd_error(&status) == Some(EtcdError::LeaseExists) => {}
            Err(status) => return Err(self.etcd.refusal(&status)),
        }
        self.leases.insert(id, ttl);
        Ok(())
    }

    /// Renews all leases at the etcd.
    async fn keep_alive(&mut self) -> anyhow::Result<()> {
        let renewals: Vec<_> = self.leases.keys().map(|&id| LeaseKeepAliveRequest { id }).collect();
        if !renewals.is_empty() {
            let (requests, stream) = tokio::sync::mpsc::channel(renewals.len());
            let expected = renewals.len();
            for renewal in renewals {
                requests.send(renewal).await?;
            }
            let mut client = LeaseClient::new(self.etcd.channel());
            let call = client.lease_keep_alive(self.etcd.request(ReceiverStream::new(stream))?);
            let mut responses = self.etcd.call(call).await?;
            for _ in 0..expected {
                self.etcd.in_time(responses.message()).await??;
            }
        }
        self.renewed = Instant::now();
        Ok(())
    }

    /// Mirrors the keyspace's leases to the target etcd: grants new ones, renews all, and revokes those that
    /// have ended. Revocation waits until the etcd has caught up. Any earlier, it would delete the lease's
    /// keys in an extra revision that the keyspace does not have.
    async fn renew(&mut self) -> anyhow::Result<()> {
        let alive = self.keyspace.leases(&self.leases).await?;
        for id in alive.keys().filter(|id| !self.leases.contains_key(id)).copied().collect::<Vec<_>>() {
            self.grant(id).await?;
            if self.renewed.elapsed() > LEASE_POLL_INTERVAL {
                self.keep_alive().await?;
            }
        }
        self.keep_alive().await?;
        if self.keyspace.revision().await? > self.revision {
            return Ok(());
        }
        for id in self.leases.keys().filter(|id| !alive.contains_key(id)).copied().collect::<Vec<_>>() {
            self.revoke(id).await?;
        }
        if self.etcd.revision().await? != self.revision {
            return Err(Diverged { revision: self.revision }.into());
        }
        Ok(())
    }
}
