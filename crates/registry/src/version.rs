//! The cluster version: the one gate for all formats and commands that an earlier release cannot read.
//!
//! Stores run a new release with the previous release's formats, so the upgrade can be rolled back. Finalizing it raises the
//! version for good. It also raises the registry's format, so the previous release refuses the data directories from then on.

use std::fmt;

use pontoon_proto::peer::features;

use super::commands::MetaReply;
use super::control::{ControlCommand, Step};
use super::records::{Registry, StoreRecord, StoreState};

/// The release whose formats and commands a cluster may use.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum ClusterVersion {
    /// The version of a registry without a finalization.
    V0_2 = 2,
    /// Release 0.3.
    V0_3 = 3,
    /// Release 0.4.
    V0_4 = 4,
    /// Release 0.5.
    V0_5 = 5,
}

impl ClusterVersion {
    /// The version of this build.
    pub const LATEST: Self = Self::V0_5;

    /// The version of the previous release. This build uses its formats and commands without asking, and raises an older
    /// version to it as soon as all stores support it.
    pub const OLDEST: Self = Self::V0_4;

    /// Returns the version with this minor number, if a command can finalize it.
    pub(super) fn finalized(minor: u32) -> Option<Self> {
        [Self::V0_3, Self::V0_4, Self::V0_5].into_iter().find(|version| *version as u32 == minor)
    }

    /// Returns the [feature bits](features) of a store that supports the version.
    #[must_use]
    pub fn features(self) -> u64 {
        match self {
            Self::V0_2 => features::RELEASE_0_2,
            Self::V0_3 => features::RELEASE_0_2 | features::VERSION_0_3,
            Self::V0_4 => features::RELEASE_0_2 | features::VERSION_0_3 | features::VERSION_0_4,
            Self::V0_5 => Self::V0_4.features() | features::VERSION_0_5,
        }
    }

    /// Returns whether a store with these feature bits supports the version.
    #[must_use]
    pub fn is_supported_by(self, features: u64) -> bool {
        features & self.features() == self.features()
    }
}

impl fmt::Display for ClusterVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "0.{}", *self as u32)
    }
}

impl Registry {
    /// Returns the cluster version.
    #[must_use]
    pub fn version(&self) -> ClusterVersion {
        ClusterVersion::finalized(self.groups.control.version).unwrap_or(ClusterVersion::V0_2)
    }

    /// Returns whether no store has ever run a release before 0.3.
    #[must_use]
    pub fn is_new(&self) -> bool {
        self.groups.control.is_new
    }

    /// Returns whether the stores have only ever run this release, so that there is no upgrade to roll back.
    #[must_use]
    pub fn has_only_run_this_release(&self) -> bool {
        self.groups.control.only_release == ClusterVersion::LATEST as u32
    }

    /// Records that a store runs a release with these feature bits.
    pub(super) fn record_release(&mut self, features: u64) {
        let control = &mut self.groups.control;
        control.is_new &= ClusterVersion::V0_3.is_supported_by(features);
        if !ClusterVersion::LATEST.is_supported_by(features) {
            control.only_release = 0;
        }
    }

    /// Returns a store that has not announced support for `version`.
    #[must_use]
    pub fn store_without(&self, version: ClusterVersion) -> Option<&StoreRecord> {
        let mut started = self.stores.values().filter(|store| store.state() != StoreState::Reserved);
        started.find(|store| !version.is_supported_by(store.features))
    }

    pub(super) fn finalize(&mut self, version: ClusterVersion) -> MetaReply {
        if version <= self.version() {
            return MetaReply::default();
        }
        // The proposer has checked this too, but a store may have joined or been rolled back since.
        if let Some(store) = self.store_without(version) {
            return MetaReply::refused(format!(
                "the store {} has not announced that it runs release {version}; upgrade it, and retry",
                store.name
            ));
        }
        if version >= ClusterVersion::V0_5 {
            self.groups.former_names.is_incomplete = !self.knows_all_former_names();
        }
        self.groups.control.version = version as u32;
        MetaReply::default()
    }
}

impl ControlCommand {
    /// Finalizes the upgrade to [`ClusterVersion::LATEST`].
    #[must_use]
    pub fn finalize() -> Self {
        Self { step: Some(Step::Finalize(ClusterVersion::LATEST as u32)) }
    }

    /// Raises the cluster version to [`ClusterVersion::OLDEST`].
    #[must_use]
    pub fn finalize_oldest() -> Self {
        Self { step: Some(Step::Finalize(ClusterVersion::OLDEST as u32)) }
    }
}

#[cfg(test)]
mod tests {
    use super::super::commands::{MetaCommand, meta_command::Change};
    use super::*;

    const OLD: u64 = features::SUPPORTED & !features::VERSION_0_5;

    fn store(store: u64, features: u64) -> StoreRecord {
        let (name, peer_address) = (format!("n{store}"), format!("n{store}:1"));
        StoreRecord { store, name, peer_address, lineage: store, features, ..StoreRecord::default() }
    }

    fn apply(registry: &mut Registry, change: Change) {
        assert_eq!(registry.apply(&MetaCommand { change: Some(change) }.to_bytes()).error, "");
    }

    fn cluster(features: [u64; 3]) -> Registry {
        let mut registry = Registry::bootstrap((1..=3).map(|id| store(id, 0)));
        for (id, features) in (1..).zip(features) {
            apply(&mut registry, Change::AnnounceStore(store(id, features)));
        }
        registry
    }

    fn finalize(registry: &mut Registry) -> String {
        registry.apply(&ControlCommand::finalize().to_bytes()).error
    }

    #[test]
    fn the_version_rises_only_by_a_command_once_every_store_supports_it() {
        let mut registry = cluster([features::SUPPORTED, OLD, features::SUPPORTED]);
        assert!(finalize(&mut registry).contains("the store n2 has not announced"));
        apply(&mut registry, Change::AnnounceStore(store(2, features::SUPPORTED)));
        assert_eq!(registry.version(), ClusterVersion::V0_2);
        apply(&mut registry, Change::AddStore(store(4, 0)));
        assert!(finalize(&mut registry).contains("n4"), "the release of a joining store is unknown");
        apply(&mut registry, Change::AnnounceStore(store(4, features::SUPPORTED)));
        assert_eq!(finalize(&mut registry), "");
        assert_eq!(registry.version(), ClusterVersion::V0_5);
        apply(&mut registry, Change::AddStore(store(5, 0)));
        assert_eq!(finalize(&mut registry), "", "a retry succeeds");
        assert_eq!(Registry::decode(&registry.encode_to_vec()), Ok(registry));
    }

    #[test]
    fn the_finalization_of_the_previous_release_still_applies_and_never_lowers_the_version() {
        let previous = ControlCommand::finalize_oldest().to_bytes();
        let mut registry = cluster([OLD, features::SUPPORTED, OLD]);
        assert!(registry.apply(&previous).is_done());
        assert_eq!(registry.version(), ClusterVersion::V0_4);
        for id in [1, 3] {
            apply(&mut registry, Change::AnnounceStore(store(id, features::SUPPORTED)));
        }
        assert_eq!(finalize(&mut registry), "");
        assert!(registry.apply(&previous).is_done());
        assert_eq!(registry.version(), ClusterVersion::V0_5);
    }

    #[test]
    fn a_cluster_is_new_until_a_store_runs_an_earlier_release() {
        let after = |features| {
            let mut registry = cluster([features::SUPPORTED, features, features::SUPPORTED]);
            apply(&mut registry, Change::AnnounceStore(store(2, features::SUPPORTED)));
            let registry = Registry::decode(&registry.encode_to_vec()).expect("decodes");
            (registry.is_new(), registry.has_only_run_this_release())
        };
        assert_eq!(after(features::SUPPORTED), (true, true));
        assert_eq!(after(OLD), (true, false));
        assert_eq!(after(features::RELEASE_0_2), (false, false));
    }
}
