//! Obtains the data keys of the groups that are due for an upload. A group waits until the bucket has stored its key.

use std::collections::BTreeMap;

use futures_util::{StreamExt as _, stream};
use pontoon_bucket::{Bucket, BucketError, DIRECTORY_OWNER, Key};
use pontoon_platform::time::Instant;
use pontoon_raft_core::types::GroupId;

use super::Uploader;
use crate::format::keys::{self, Obtained};
use crate::store::continuous::source::Source;

/// The most keys that one job obtains. The first groups are uploaded while the others still wait.
const KEYS_PER_JOB: usize = 256;
const CONCURRENT_KEYS: usize = 32;

/// The result of one job.
pub(super) type Fetched = Vec<(GroupId, Result<Obtained, BucketError>)>;

#[derive(Debug, Default)]
pub(super) struct DataKeys {
    pub(super) by_group: BTreeMap<GroupId, Key>,
    /// The start time of the job that is in flight.
    pub(super) fetching_since: Option<Instant>,
}

async fn fetch(bucket: Bucket, groups: Vec<GroupId>) -> Fetched {
    if let Err(error) = keys::begin(&bucket).await {
        return groups.into_iter().map(|group| (group, Err(error.clone()))).collect();
    }
    let obtain = |group: GroupId| {
        let bucket = bucket.clone();
        async move { (group, keys::obtain(&bucket, group.0).await) }
    };
    stream::iter(groups).map(obtain).buffer_unordered(CONCURRENT_KEYS).collect().await
}

impl Uploader<'_> {
    /// Removes the groups from `due` that lack their key, and starts to obtain it.
    pub(super) fn await_keys(&mut self, due: &mut Vec<(Instant, GroupId, Source)>) {
        if due.is_empty() || !self.archivist.needs_data_keys(&self.bucket) {
            return;
        }
        let waiting = due.extract_if(.., |(_, id, _)| !self.keys.by_group.contains_key(id));
        let mut groups: Vec<_> = waiting.map(|(_, id, _)| id).collect();
        groups.truncate(KEYS_PER_JOB);
        if !groups.is_empty() && self.keys.fetching_since.is_none() {
            self.keys.fetching_since = Some(Instant::now());
            let bucket = self.bucket.clone();
            self.jobs.spawn(async move { super::Done::Keys(fetch(bucket, groups).await) });
        }
    }

    pub(super) fn finish_keys(&mut self, fetched: Fetched) {
        (self.keys.fetching_since, self.next_tick) = (None, Instant::now());
        let mut new_error = None;
        for (id, result) in fetched {
            let group = self.groups.get_mut(&id);
            match result {
                Ok(Obtained { key, is_new }) => {
                    self.keys.by_group.insert(id, key);
                    // The group's earlier pieces have the previous format, or a key that is lost.
                    if let Some(group) = group.filter(|_| is_new)
                        && let Some(progress) = group.progress.as_mut().filter(|progress| !progress.is_new)
                    {
                        progress.expire();
                        group.is_aged = true;
                    }
                }
                Err(error) => {
                    if group.is_some_and(|group| group.fail(&error.clone().into())) {
                        new_error = Some(error);
                    }
                }
            }
        }
        if let Some(error) = new_error {
            tracing::warn!("cannot obtain a data key of the backup: {error}");
        }
    }

    /// Removes the keys of permanently deleted groups from memory.
    pub(super) fn forget_deleted_keys(&mut self) {
        let registry = self.archivist.store.registry.borrow();
        self.keys.by_group.retain(|id, _| registry.groups.contains_key(&id.0));
        self.bucket
            .retain_data_keys(|owner| owner == DIRECTORY_OWNER || registry.groups.contains_key(&owner));
    }
}
