//! The storage quota of a log.
//!
//! The store that proposes a write checks the quota first, so that a full log takes no space in the Raft log. An append also
//! carries the quota, and the log checks it again in the order of all appends.

use std::sync::Arc;
use std::time::Duration;

use pontoon_kv::internal::log::{Trim, pin};
use pontoon_kv::log::{Append, LogState};
use pontoon_kv::outcome;
use pontoon_proto::FailureCause;
use pontoon_proto::v1::KeyspaceLimits;
use pontoon_registry::meta_command::{Change, LimitGroup};
use tonic::Status;

use super::BARRIER_TIMEOUT;
use crate::AdminService;
use crate::engine_read::blocking;

/// The longest time for which a write waits for the registry to record the own quota of a log above the default.
const RECORD_TIMEOUT: Duration = Duration::from_secs(1);

/// The error for a write that does not fit.
pub(super) fn over_quota(name: &str, used: u64, quota: u64) -> Status {
    let status = Status::resource_exhausted(format!(
        "the log is full: it has {used} bytes, and its quota is {quota}; trim it, or raise the quota: `pontoon log set {name} \
         --storage SIZE`"
    ));
    FailureCause::Quota.mark(outcome::mark(status, outcome::NOT_EXECUTED))
}

impl AdminService {
    fn own_quota(&self, log: &LogState) -> Option<u64> {
        self.store.registry.borrow().group(log.group())?.limits?.storage_bytes
    }

    /// Returns a log's own quota, or else the one that follows from the stores' default.
    pub(crate) fn log_quota(&self, log: &LogState) -> Option<u64> {
        self.own_quota(log).or_else(|| Some(log.default_quota(self.limits.quota_bytes?)))
    }

    /// Returns the quota for a write. Records that of a log above the default, so that it does not grow with the log.
    async fn fixed_quota(&self, log: &LogState) -> Option<u64> {
        let quota = self.log_quota(log);
        if quota != self.limits.quota_bytes && self.own_quota(log).is_none() {
            let record = async {
                if self.catch_up().await && self.own_quota(log).is_none() {
                    let change = KeyspaceLimits { storage_bytes: quota, ..KeyspaceLimits::default() };
                    if self
                        .change(Change::LimitGroup(LimitGroup { group: log.group().0, change }))
                        .await
                        .is_ok()
                    {
                        tracing::warn!(group = %log.group(), quota, "a log above the default quota got its own");
                    }
                }
            };
            // The next write tries again.
            let _ = tokio::time::timeout(RECORD_TIMEOUT, Box::pin(record)).await;
        }
        self.own_quota(log).or(quota)
    }

    /// Returns the log's quota, unless the append would exceed it. The retry of an appended entry always passes.
    pub(super) async fn check_append_quota(
        &self,
        name: &str,
        log: &Arc<LogState>,
        append: &Append,
    ) -> Result<Option<u64>, Status> {
        let Some(quota) = self.fixed_quota(log).await else { return Ok(None) };
        let fits = || log.used_bytes() + append.stored_bytes() <= quota;
        if fits() {
            return Ok(Some(quota));
        }
        // This replica may lag behind a trim, or behind an earlier attempt.
        let _ = tokio::time::timeout(BARRIER_TIMEOUT, self.store.node.read_barrier(log.group())).await;
        let (reader, id) = (Arc::clone(log), append.id);
        if fits() || blocking(move || pin(&reader)?.knows(id)).await? {
            return Ok(Some(quota));
        }
        Err(over_quota(name, log.used_bytes(), quota))
    }

    /// Refuses a snapshot with which the trimmed log would be above its quota, and larger than it is now.
    pub(super) async fn check_trim_quota(
        &self,
        name: &str,
        log: &Arc<LogState>,
        trim: &Trim,
    ) -> Result<(), Status> {
        let Some(chunk) = &trim.snapshot else { return Ok(()) };
        let Some(quota) = self.fixed_quota(log).await else { return Ok(()) };
        let (reader, through) = (Arc::clone(log), trim.through);
        let sizes =
            move || pin(&reader).and_then(|log| Ok((log.figures()?.bytes, log.bytes_after(through)?)));
        let (used, kept) = blocking(sizes).await?;
        let fits = kept + trim.offset + chunk.len() as u64 <= quota.max(used);
        if fits { Ok(()) } else { Err(over_quota(name, used, quota)) }
    }
}
