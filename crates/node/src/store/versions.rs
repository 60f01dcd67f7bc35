//! The finalized version of each state type, which keeps a new command out of the logs until every store can apply it.
//!
//! The registry holds the versions, and each store announces those of its build there (`registry/src/state_types.rs`). The store that
//! receives a command from the application checks it (`handle.rs`), and a build that lacks a version does not open the groups of
//! that type (`replicas.rs`). A replica's copy of the registry can lag behind its group, so a command of a new version is also
//! preceded by a version entry in the group's log, at which such a build stops (`managed.rs`, `sessions.rs`).

use std::sync::Arc;

use bytes::Bytes;
use pontoon_platform::task::in_order;
use prost::Message as _;

use super::Store;
use super::error::ClusterError;
use super::handle::GroupHandle;
use super::managed::Managed;
use super::members::IDLE_INTERVAL;
use super::state_type::{check_version, describe_type, longest_prefix, supported_versions};
use crate::meta::internal::{Build, StateTypeCommand, Versions};
use crate::meta::meta_command::Change;
use crate::meta::{ClusterVersion, ControlCommand, META_GROUP, MetaReply, Registry, StoreRecord, StoreState};

/// Returns whether the cluster should get the latest cluster version without a call, because it has no upgrade to roll back.
fn is_new_and_unversioned(registry: &Registry) -> bool {
    registry.version() < ClusterVersion::LATEST && registry.has_only_run_this_release()
}

/// Gives a new cluster its cluster version, and announces this store's build once the cluster version allows it.
pub(super) async fn announce_build(managed: Arc<Managed>) {
    let (mut changes, own) = (managed.registry.clone(), managed.own_build());
    loop {
        let registry = Arc::clone(&changes.borrow_and_update());
        let is_announced = registry.build_of(own.store).is_some_and(|known| known.start >= own.start);
        let step = if is_new_and_unversioned(&registry)
            && registry.store_without(ClusterVersion::LATEST).is_none()
        {
            managed.current_versioned().await.map(drop)
        } else if registry.version() >= ClusterVersion::OLDEST
            && registry.stores.contains_key(&own.store)
            && !is_announced
        {
            managed.control(StateTypeCommand::announce(own.clone())).await
        } else {
            Ok(())
        };
        if step.is_err() {
            tokio::time::sleep(IDLE_INTERVAL / 10).await;
        } else if in_order(changes.changed()).await.is_err() {
            return;
        }
    }
}

impl Managed {
    fn own_build(&self) -> Build {
        let versions = supported_versions(&self.state_types);
        Build { store: self.node.store().0, start: self.node.identity().start, versions }
    }

    /// Returns the finalized version of the state type of the group `name`.
    ///
    /// # Errors
    /// This build cannot run the group.
    pub(super) fn finalized_version(&self, registry: &Registry, name: &str) -> Result<u32, ClusterError> {
        let ((prefix, state_type), finalized) = (self.state_type(name)?, registry.finalized_versions());
        if let Some((longer, _)) = longest_prefix(finalized, name).filter(|(it, _)| it.len() > prefix.len()) {
            return Err(ClusterError::refused(format!(
                "the group {name:?} has {}, which this build lacks; start a build that has it",
                describe_type(longer)
            )));
        }
        let version = finalized.get(prefix).copied().unwrap_or(0);
        check_version(version, state_type.version).map_err(ClusterError::refused).map(|()| version)
    }

    /// Proposes a command that the caller has checked against the registry. A refusal means that the registry has changed since,
    /// so the caller can retry.
    async fn control(&self, command: Bytes) -> Result<(), ClusterError> {
        let reply =
            self.node.propose(META_GROUP, command).await.map_err(|it| ClusterError::unavailable(&it))?;
        let reply = MetaReply::decode(reply).map_err(|error| ClusterError::unavailable(&error))?;
        if reply.is_done() { Ok(()) } else { Err(ClusterError::unavailable(&reply.error)) }
    }

    /// Like [`current`](Self::current), and first gives a new cluster its cluster version if the release of every store is known.
    pub(super) async fn current_versioned(&self) -> Result<Arc<Registry>, ClusterError> {
        let (registry, alive) = (self.current().await?, self.observed().alive);
        if !is_new_and_unversioned(&registry) {
            return Ok(registry);
        }
        let features = ClusterVersion::LATEST.features();
        let is_unannounced =
            |store: &&StoreRecord| store.features == 0 && store.state() != StoreState::Reserved;
        for store in registry.stores.values().filter(is_unannounced) {
            if alive.contains(&store.store) {
                return Err(unannounced(store));
            }
            if self.node.all_know(&registry, features).is_err() {
                return Ok(registry);
            }
            // A founder has stopped before its first announcement, but its handshake has shown its release.
            self.change(Change::AnnounceStore(StoreRecord { features, ..store.clone() })).await?;
        }
        if self.registry().store_without(ClusterVersion::LATEST).is_none() {
            self.control(ControlCommand::finalize().to_bytes()).await?;
        }
        Ok(self.registry())
    }

    /// Returns the build of a store that is up. The announcement of an earlier process does not count, because the store may
    /// have been rolled back.
    fn running_build<'a>(
        &self,
        registry: &'a Registry,
        store: &StoreRecord,
    ) -> Result<&'a Build, ClusterError> {
        let start = match store.id() == self.node.store() {
            true => self.node.identity().start,
            false => self.node.lineages().start_of(store.id()).max(store.start),
        };
        registry.build_of(store.store).filter(|build| build.start >= start).ok_or_else(|| unannounced(store))
    }

    /// Checks that the stores that are up give a new group the same state type as this one. For the first group of that type,
    /// finalizes the highest version that the stores support.
    pub(super) async fn prepare_state_type(
        &self,
        registry: &Registry,
        name: &str,
    ) -> Result<(), ClusterError> {
        self.node.require(registry, ClusterVersion::OLDEST).map_err(|it| ClusterError::unavailable(&it))?;
        self.finalized_version(registry, name)?;
        let ((prefix, state_type), alive) = (self.state_type(name)?, self.observed().alive);
        let (is_first, mut lowest) =
            (!registry.finalized_versions().contains_key(prefix), state_type.version);
        for store in registry.hosting_stores() {
            let is_up = alive.contains(&store.store);
            let build = match is_up && is_first {
                true => Some(self.running_build(registry, store)?),
                false => registry.build_of(store.store),
            };
            match build.map(|build| longest_prefix(&build.versions, name)) {
                Some(Some((theirs, version))) if theirs == prefix => lowest = lowest.min(*version),
                Some(_) if is_up => {
                    return Err(ClusterError::refused(format!(
                        "store {} gives the group {name:?} another state type; start it with this build",
                        store.store
                    )));
                }
                _ => {}
            }
        }
        if !is_first {
            return Ok(());
        }
        // Groups from before the cluster version 0.4 may have run an earlier build, to which the stores can still roll back.
        let has_type = |name: &str| self.state_type(name).is_ok_and(|(its, _)| its == prefix);
        let version = if registry.groups.values().any(|group| has_type(&group.name)) { 0 } else { lowest };
        self.control(StateTypeCommand::finalize([(prefix.to_owned(), version)].into())).await
    }

    /// Makes one attempt to finalize the cluster version and these versions.
    async fn finalize(&self, versions: &Versions) -> Result<(), ClusterError> {
        let (registry, alive) = (self.current_versioned().await?, self.observed().alive);
        let is_finalized = |(prefix, version)| registry.finalized_versions().get(prefix) >= Some(version);
        if registry.version() == ClusterVersion::LATEST && versions.iter().all(is_finalized) {
            return Ok(());
        }
        if let Some(down) = registry.hosting_stores().find(|store| !alive.contains(&store.store)) {
            return Err(ClusterError::unavailable(&format!(
                "store {} is down, and may run an earlier build; start it or remove it",
                down.store
            )));
        }
        if registry.version() < ClusterVersion::LATEST {
            self.node.all_know(&registry, ClusterVersion::LATEST.features()).map_err(|lacking| {
                ClusterError::refused(format!(
                    "this needs Pontoon {} on all stores: {lacking}",
                    ClusterVersion::LATEST
                ))
            })?;
            self.control(ControlCommand::finalize().to_bytes()).await?;
        }
        for store in registry.hosting_stores() {
            let build = self.running_build(&registry, store)?;
            for (prefix, version) in versions {
                let problem = match build.versions.get(prefix) {
                    Some(supported) if supported >= version => continue,
                    Some(supported) => format!("it supports only version {supported}"),
                    None => "it lacks that type".to_owned(),
                };
                return Err(ClusterError::refused(format!(
                    "store {} cannot run {} at version {version}: {problem}; start it with this build",
                    store.store,
                    describe_type(prefix)
                )));
            }
        }
        self.control(StateTypeCommand::finalize(versions.clone())).await
    }
}

fn unannounced(store: &StoreRecord) -> ClusterError {
    ClusterError::unavailable(&format!("store {} has not announced its build yet", store.store))
}

impl Store {
    /// Ends a rolling upgrade: raises the version of each state type to this build's [`VERSION`](crate::MemoryState::VERSION).
    /// All groups, including later ones, then accept the commands of that version, and earlier builds refuse to run them. The
    /// call also ends the compatibility with earlier releases of Pontoon. It works on any store, and is safe to repeat.
    ///
    /// A new cluster does not need it, because a state type starts with the version of the stores' build.
    ///
    /// # Errors
    /// A store is down or runs an earlier build. Every store counts, because replicas move.
    pub async fn finalize_upgrade(&self) -> Result<(), ClusterError> {
        let managed = self.ready().await?;
        let versions = supported_versions(&managed.state_types);
        managed.retry(|| managed.finalize(&versions)).await
    }
}

impl GroupHandle {
    /// Returns the highest version of commands that the group accepts: the [finalized](Store::finalize_upgrade) version of its
    /// state type, or a higher one that the group has from Pontoon 0.3.
    ///
    /// # Errors
    /// The group was deleted, this build cannot run it, or all retries have failed.
    pub async fn version(&self) -> Result<u32, ClusterError> {
        self.version_reaching(u32::MAX).await
    }

    /// Like [`version`](Self::version), but returns the first lower bound that reaches `wanted`. It thus needs a quorum of the
    /// registry only for a command that is too new, or has just been finalized.
    pub(super) async fn version_reaching(&self, wanted: u32) -> Result<u32, ClusterError> {
        let managed = self.managed();
        let mut version = managed.finalized_version(&managed.registry(), self.name())?;
        if version < wanted {
            version = version.max(self.inspect().await?.version.unwrap_or(0));
        }
        if version < wanted {
            let registry = managed.retry(|| managed.current()).await?;
            version = version.max(managed.finalized_version(&registry, self.name())?);
        }
        Ok(version)
    }

    /// Like [`Store::finalize_upgrade`], for the state type of this group alone, and returns the group's version. Does nothing
    /// if the group has this build's version already.
    ///
    /// # Errors
    /// A store is down or runs an earlier build.
    #[deprecated(note = "call `Store::finalize_upgrade` once for the whole cluster")]
    pub async fn finalize_upgrade(&self) -> Result<u32, ClusterError> {
        let managed = self.managed();
        let (prefix, state_type) = managed.state_type(self.name())?;
        let (versions, current) =
            (Versions::from([(prefix.to_owned(), state_type.version)]), self.version().await?);
        if current >= state_type.version {
            return Ok(current);
        }
        managed.retry(|| managed.finalize(&versions)).await?;
        self.version().await
    }
}
