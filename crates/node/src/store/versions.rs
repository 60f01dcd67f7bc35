//! The version of a group, which keeps new commands out of its log until every store can apply them.
//!
//! The version is part of the group's replicated state (`sessions.rs`), and only grows. The store that receives a command
//! from the application checks it (`handle.rs`). A build that lacks the version stops at the entry or the snapshot that
//! sets it.

use pontoon_raft_core::types::StoreId;
use prost::Message as _;

use super::entry::version_entry;
use super::error::ClusterError;
use super::handle::GroupHandle;
use super::managed::Managed;
use super::wire::{Call, Request, Support};
use crate::meta::StoreState;

impl Managed {
    /// Checks that each of the stores gives the group `name` the same state type as this one, with at least `version`.
    pub(super) async fn check_support(
        &self,
        name: &str,
        stores: impl IntoIterator<Item = u64>,
        version: u32,
    ) -> Result<(), ClusterError> {
        let (prefix, _) = self.state_type(name)?;
        for store in stores {
            let request = Request::new(Call::Support(name.to_owned()));
            let problem = match self.send(StoreId(store), request).await.map(Support::decode) {
                Ok(Ok(theirs)) if theirs.prefix != prefix => {
                    "it gives the group another state type".to_owned()
                }
                Ok(Ok(theirs)) if theirs.version < version => {
                    format!("it supports only version {}", theirs.version)
                }
                Ok(Ok(_)) => continue,
                Ok(Err(error)) => error.to_string(),
                Err(ClusterError::Unavailable { reason, .. }) => {
                    return Err(ClusterError::unavailable(&format!(
                        "store {store} must confirm its build; start it or remove it: {reason}"
                    )));
                }
                Err(error) => error.to_string(),
            };
            return Err(ClusterError::refused(format!(
                "store {store} cannot run the group {name:?} at version {version}: {problem}; start it with this build"
            )));
        }
        Ok(())
    }
}

impl GroupHandle {
    /// Returns the group's version, which is 0 until [`finalize_upgrade`](Self::finalize_upgrade) raises it.
    ///
    /// # Errors
    /// The group was deleted, or all retries have failed.
    pub async fn version(&self) -> Result<u32, ClusterError> {
        Ok(self.inspect().await?.version.unwrap_or(0))
    }

    /// Raises the group's version to this build's [`VERSION`](crate::MemoryState::VERSION), and returns the group's
    /// version. The group accepts the commands of that version from then on, and earlier builds refuse to run it. Call
    /// it after a rolling upgrade, when a rollback is no longer needed, and after creating a group. It is safe to repeat.
    ///
    /// The first call, even with version 0, also ends the group's compatibility with Pontoon 0.2.0, and enables
    /// [`compare_replicas`](Self::compare_replicas).
    ///
    /// # Errors
    /// A store of the cluster is down or runs an earlier build. Every store counts, because replicas move.
    pub async fn finalize_upgrade(&self) -> Result<u32, ClusterError> {
        let (managed, version) = (self.managed(), self.state_type()?.version);
        if let Some(current) = self.inspect().await?.version.filter(|current| *current >= version) {
            return Ok(current);
        }
        let check = || async {
            let registry = managed.current().await?;
            let may_host = |state| !matches!(state, StoreState::Reserved | StoreState::Kicked);
            let stores = registry.stores.values().filter(|store| may_host(store.state()));
            managed.check_support(self.name(), Vec::from_iter(stores.map(|store| store.store)), version).await
        };
        managed.retry(check).await?;
        self.request(Call::Propose(version_entry(version))).await?;
        self.version().await
    }
}
