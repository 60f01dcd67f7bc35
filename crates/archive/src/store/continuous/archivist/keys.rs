//! Decides with which key a store uploads, if at all.
//!
//! The registry records the backup's current key and the retired ones. Until it has a record, which needs the cluster version
//! 0.5, the key of the cluster's newest encrypted history counts as current.

use std::sync::Arc;

use pontoon_bucket::{Bucket, BucketError};
use pontoon_cluster::change_control;
use pontoon_registry::internal::BackupKeys;
use pontoon_registry::{ClusterVersion, ControlCommand, Registry};

use super::{Archivist, RETRY_DELAY};
use crate::format::catalogue::Catalogue;
use crate::format::{history, keys};

/// The exceptions that the operator has made from the rule that a store uploads only with the backup's current key.
#[derive(Clone, Debug, Default)]
pub struct KeyPolicy {
    /// A store without a key may upload, unless the backup is encrypted.
    pub allows_unencrypted: bool,
    /// The id of a key that the store may replace although it does not have that key.
    pub abandoned: Option<String>,
}

/// The reason why a store must not upload.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Refusal {
    #[error("the store has no key; set --encryption-key FILE, or --unencrypted")]
    NoKey,
    #[error(
        "the backup is encrypted with the key {0}, which the store does not have; give --encryption-key a file with that key, \
         or if it is lost, begin a new history with --abandon-key {0}"
    )]
    Missing(String),
    #[error("the store's key {0} is retired; give it the --encryption-key file of the other stores")]
    Retired(String),
}

/// The reason why a store does not upload yet.
#[derive(Debug, thiserror::Error)]
pub(super) enum NotAdmitted {
    #[error(transparent)]
    Refused(#[from] Refusal),
    #[error(transparent)]
    Bucket(#[from] BucketError),
    #[error("cannot record the backup's key in the registry: {0}")]
    NotRecorded(String),
}

impl KeyPolicy {
    /// Returns a client of `bucket` that encrypts with the key that the store must use. If that is not `keys.current`, the
    /// store replaces the current key.
    fn choose(&self, bucket: &Bucket, keys: &BackupKeys) -> Result<Bucket, Refusal> {
        let (first, with_current) = (bucket.key_id(), bucket.encrypting_with(&keys.current));
        let may_replace = keys.current.is_empty()
            || with_current.is_some()
            || self.abandoned.as_ref() == Some(&keys.current);
        match first {
            // During a rotation, a store whose file has not been reordered yet has the new key on a later line.
            Some(first) if keys.retired.contains(&first) => with_current.ok_or(Refusal::Retired(first)),
            _ if !may_replace => Err(Refusal::Missing(keys.current.clone())),
            None if !self.allows_unencrypted => Err(Refusal::NoKey),
            None => Ok(bucket.clone()),
            // The key file may change at any time, and its next first key is not admitted yet.
            Some(first) => bucket.encrypting_with(&first).ok_or(Refusal::Missing(first)),
        }
    }
}

/// Stores this store's data keys again after a history has lost its oldest objects, as to a lifecycle rule. The remaining objects
/// need those keys.
pub(super) async fn rescue_data_keys(history: &Bucket) {
    let rescue = || async {
        if history.uses_data_keys() && !Catalogue::times(history).await?.is_empty() {
            keys::repair(history).await?;
        }
        Ok::<_, BucketError>(())
    };
    while let Err(error) = rescue().await {
        tracing::warn!("cannot check the backup's data keys: {error}");
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

impl Archivist {
    /// Whether uploads to `bucket` must be sealed with data keys.
    pub(super) fn needs_data_keys(&self, bucket: &Bucket) -> bool {
        self.store.registry.borrow().version() >= ClusterVersion::V0_5 && bucket.key_id().is_some()
    }

    /// Returns the client with which this store may upload, after it has recorded that client's key. Unless `registry` is current, it
    /// may not know the key of the newest history yet, which this store must have too.
    pub(super) async fn admit(&self, registry: &Registry, is_current: bool) -> Result<Bucket, NotAdmitted> {
        let mut newest = None;
        if !is_current || registry.backup_keys().is_none() {
            let own = self.store.node.identity().lineage;
            newest = history::newest_key(&self.bucket, self.store.header.cluster, registry, own).await?;
        }
        let is_missing = |key: &String| {
            self.bucket.encrypting_with(key).is_none() && self.keys.abandoned.as_ref() != Some(key)
        };
        if let Some(key) = newest.take_if(|key| !is_current && is_missing(key)) {
            return Err(Refusal::Missing(key).into());
        }
        let unrecorded = || BackupKeys { current: newest.unwrap_or_default(), retired: Vec::new() };
        let keys = registry.backup_keys().cloned().unwrap_or_else(unrecorded);
        let bucket = self.keys.choose(&self.bucket, &keys)?;
        let key = bucket.key_id().unwrap_or_default();
        let is_news = key != keys.current || (registry.backup_keys().is_none() && !key.is_empty());
        if is_news && self.store.node.require(registry, ClusterVersion::V0_5).is_ok() {
            let reply =
                change_control(&self.store.node, &ControlCommand::change_backup_key(&keys.current, &key))
                    .await;
            let reply = reply.map_err(|error| NotAdmitted::NotRecorded(error.to_string()))?;
            if !reply.is_done() {
                return Err(NotAdmitted::NotRecorded(reply.error));
            }
        }
        Ok(bucket)
    }

    /// Completes when the store may no longer upload to `bucket` with its key, which was admitted for `registry`. Records
    /// that key once the upgrade is finalized.
    pub(super) async fn until_key_changes(
        &self,
        bucket: &Bucket,
        registry: Arc<Registry>,
        key_ids: Vec<String>,
    ) {
        let inputs =
            |registry: &Registry, key_ids| (registry.version(), registry.backup_keys().cloned(), key_ids);
        let mut decided = inputs(&registry, key_ids);
        drop(registry);
        loop {
            tokio::time::sleep(RETRY_DELAY).await;
            let registry = self.store.registry();
            let current = inputs(&registry, self.bucket.key_ids());
            if current == decided {
                continue;
            }
            let is_unchanged = async {
                let (root, own) = (self.admit(&registry, true).await?, self.store.node.identity().lineage);
                if root.key_id() != bucket.key_id() {
                    return Ok(false);
                }
                // A history is found only with its key, which may have been removed from the file.
                let found = history::attach(&root, self.store.header.cluster, &registry, own, false).await?;
                Ok(found.is_some_and(|it| it.place() == bucket.place()))
            };
            match is_unchanged.await {
                Ok(true) => decided = current,
                Ok(false) | Err(NotAdmitted::Refused(_)) => return,
                Err(NotAdmitted::Bucket(_) | NotAdmitted::NotRecorded(_)) => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::keys::tests::bucket;

    #[test]
    fn a_store_uploads_only_with_the_current_key_or_its_successor() {
        let id = |key: &str| bucket(key).key_id().unwrap_or_default();
        let policy = |allows_unencrypted, abandoned: &str| KeyPolicy {
            allows_unencrypted,
            abandoned: bucket(abandoned).key_id(),
        };
        // The key `a` is retired.
        for (current, file, policy, expected) in [
            ("", "", policy(false, ""), Err(Refusal::NoKey)),
            ("", "", policy(true, ""), Ok("")),
            ("", "b", policy(true, ""), Ok("b")),
            ("b", "b", policy(false, ""), Ok("b")),
            ("b", "bc", policy(false, ""), Ok("b")),
            ("b", "cb", policy(false, ""), Ok("c")),
            ("b", "ab", policy(false, ""), Ok("b")),
            ("b", "a", policy(false, ""), Err(Refusal::Retired(id("a")))),
            ("b", "a", policy(false, "b"), Err(Refusal::Retired(id("a")))),
            ("b", "", policy(true, ""), Err(Refusal::Missing(id("b")))),
            ("b", "c", policy(false, "a"), Err(Refusal::Missing(id("b")))),
            ("b", "c", policy(false, "b"), Ok("c")),
            ("b", "", policy(false, "b"), Err(Refusal::NoKey)),
            ("b", "", policy(true, "b"), Ok("")),
        ] {
            let keys = BackupKeys { current: id(current), retired: vec![id("a")] };
            let chosen = policy.choose(&bucket(file), &keys).map(|it| it.key_id().unwrap_or_default());
            assert_eq!(chosen, expected.map(id), "{current:?} {file:?} {policy:?}");
        }
    }
}
