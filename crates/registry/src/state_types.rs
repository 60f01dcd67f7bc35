//! The versions of an application's state types, in a cluster of managed `Store`s. A state type is identified by the
//! prefix of its groups' names. The records and commands need the cluster version 0.4.

use bytes::Bytes;
use prost::Message as _;

use super::commands::MetaReply;
use super::control::{Build, Versions};
use super::records::{Registry, StoreRecord, StoreState};

/// A command that announces a build, or finalizes versions. It is safe to retry.
#[derive(Clone, PartialEq, prost::Message)]
pub struct StateTypeCommand {
    /// The tags continue those of [`MetaCommand`](super::MetaCommand), which shares the log.
    #[prost(message, optional, tag = "160")]
    announce: Option<Build>,
    #[prost(btree_map = "string, uint32", tag = "161")]
    finalize: Versions,
}

impl StateTypeCommand {
    /// Encodes the announcement of a build.
    pub fn announce(build: Build) -> Bytes {
        Self { announce: Some(build), ..Self::default() }.encode_to_vec().into()
    }

    /// Encodes the command that raises the finalized versions. It needs at least one.
    pub fn finalize(versions: Versions) -> Bytes {
        assert!(!versions.is_empty(), "an empty command would stop the registry");
        Self { finalize: versions, ..Self::default() }.encode_to_vec().into()
    }
}

impl Registry {
    /// Returns the finalized version of each state type that has one.
    pub fn finalized_versions(&self) -> &Versions {
        static NONE: Versions = Versions::new();
        self.groups.control.state_types.as_ref().map_or(&NONE, |types| &types.finalized)
    }

    /// Returns the build that the store has last announced.
    pub fn build_of(&self, store: u64) -> Option<&Build> {
        self.groups.control.state_types.as_ref()?.builds.get(&store)
    }

    /// Returns the stores that run replicas, or may get some.
    pub fn hosting_stores(&self) -> impl Iterator<Item = &StoreRecord> {
        self.stores
            .values()
            .filter(|store| !matches!(store.state(), StoreState::Reserved | StoreState::Kicked))
    }

    /// Returns `None` if the bytes are not a [`StateTypeCommand`].
    pub(super) fn apply_state_type_command(&mut self, command: &[u8]) -> Option<MetaReply> {
        match StateTypeCommand::decode(command).ok()? {
            StateTypeCommand { announce: Some(build), .. } => Some(self.announce_build(build)),
            StateTypeCommand { finalize, .. } => {
                (!finalize.is_empty()).then(|| self.finalize_versions(finalize))
            }
        }
    }

    fn announce_build(&mut self, build: Build) -> MetaReply {
        let builds = &mut self.groups.control.state_types.get_or_insert_default().builds;
        // A delayed announcement must not replace that of a later process.
        if builds.get(&build.store).is_none_or(|known| known.start <= build.start) {
            builds.insert(build.store, build);
        }
        builds.retain(|store, _| self.stores.contains_key(store));
        MetaReply::default()
    }

    fn finalize_versions(&mut self, versions: Versions) -> MetaReply {
        // The proposer has checked this too, but a store may have been rolled back since.
        for build in self.hosting_stores().filter_map(|store| self.build_of(store.store)) {
            let is_lower = |(prefix, supported): &(&String, &u32)| {
                versions.get(*prefix).is_some_and(|it| it > *supported)
            };
            if let Some((_, supported)) = build.versions.iter().find(is_lower) {
                return MetaReply::refused(format!(
                    "store {} supports only version {supported}; start it with this build",
                    build.store
                ));
            }
        }
        let finalized = &mut self.groups.control.state_types.get_or_insert_default().finalized;
        for (prefix, version) in versions {
            let current = finalized.entry(prefix).or_default();
            *current = version.max(*current);
        }
        MetaReply::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_version_rises_only_if_no_store_has_announced_a_lower_one() {
        let mut registry =
            Registry::bootstrap_empty((1..=2).map(|store| StoreRecord { store, ..StoreRecord::default() }));
        let versions = |version| Versions::from([(String::new(), version)]);
        let announce = |store, start, version| {
            StateTypeCommand::announce(Build { store, start, versions: versions(version) })
        };
        let finalize = |version| StateTypeCommand::finalize(versions(version));
        for command in
            [announce(1, 1, 2), announce(2, 2, 1), announce(2, 1, 2), announce(9, 1, 0), finalize(0)]
        {
            assert_eq!(registry.apply(&command).error, "");
        }
        assert_eq!(registry.finalized_versions(), &versions(0));
        assert_eq!(registry.build_of(9), None, "not a member");
        assert!(registry.apply(&finalize(2)).error.starts_with("store 2 supports only version 1"));
        for command in [announce(2, 3, 2), finalize(2), finalize(1)] {
            assert_eq!(registry.apply(&command).error, "");
        }
        assert_eq!(registry.finalized_versions(), &versions(2));
        assert_eq!(Registry::decode(&registry.encode_to_vec()), Ok(registry));
    }

    #[test]
    fn the_commands_have_a_stable_format() {
        let versions = Versions::from([("a".to_owned(), 3)]);
        assert_eq!(StateTypeCommand::finalize(versions.clone()), &b"\x8a\x0a\x05\x0a\x01a\x10\x03"[..]);
        assert_eq!(
            StateTypeCommand::announce(Build { store: 1, start: 2, versions }),
            &b"\x82\x0a\x12\x09\x01\0\0\0\0\0\0\0\x10\x02\x1a\x05\x0a\x01a\x10\x03"[..]
        );
    }
}
