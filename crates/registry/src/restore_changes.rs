//! Applies a [`RestoreCommand`] to the registry, and reads its records.

use std::sync::Arc;

use pontoon_proto::v1::KeyspaceCertificate;
use prost::Message as _;

use super::commands::MetaReply;
use super::credentials::CertificateRecord;
use super::records::Registry;
use super::registry::check_group_name;
use super::restores::{Mirror, NamedId, RestoreCommand, Revoke, Standby, Step};

/// The most restores that are announced for keyspaces that do not exist yet.
const EXPECTED_MAX: usize = 1024;

impl Registry {
    /// The id of the data from which a keyspace was or is being restored; `None` for any other group.
    #[must_use]
    pub fn restore_source(&self, group: u64) -> Option<u64> {
        self.groups.restores.sources.get(&group).copied()
    }

    /// The cluster's state as a standby, if it is or was one.
    #[must_use]
    pub fn standby(&self) -> Option<&Standby> {
        self.groups.restores.standby.as_deref()
    }

    /// Whether a group is a standby's copy of a keyspace, and does not serve clients yet.
    #[must_use]
    pub fn is_standby_copy(&self, group: u64) -> bool {
        let (Some(standby), Some(record)) = (self.standby(), self.groups.get(&group)) else { return false };
        self.restore_source(group).is_some_and(|source| source & RestoreCommand::STANDBY_SOURCE != 0)
            && record.retired.is_none()
            && !standby.promoted.get(&record.name).is_some_and(|promoted| promoted.is_open)
    }

    /// The revoked certificates of deleted keyspaces, and those that are bound to a name whose keyspace does not list them. They
    /// still apply to a new keyspace with that name.
    #[must_use]
    pub fn orphaned_revocations(&self) -> Vec<KeyspaceCertificate> {
        let is_live = |group| self.groups.get(&group).is_some_and(|record| record.retired.is_none());
        let is_listed = |record: &CertificateRecord, name: &String| {
            let named = self.group_named(name).zip(record.key());
            named.is_some_and(|(keyspace, key)| self.credentials.get(keyspace.group, &key).is_some())
        };
        let revoked = self.credentials.certificates().filter(|it| {
            it.certificate.revoked
                && !(is_live(it.group) && it.certificate.bound_to.iter().all(|name| is_listed(it, name)))
        });
        revoked.map(|record| record.certificate.clone()).collect()
    }

    /// Applies an encoded [`RestoreCommand`]. Returns `None` if `command` is something else.
    pub(super) fn apply_restore_command(&mut self, command: &[u8]) -> Option<MetaReply> {
        let restores = &mut self.groups.restores;
        match RestoreCommand::decode(command).ok()?.step? {
            Step::Expect(NamedId { name, id }) => {
                if let Err(error) = check_group_name(&name) {
                    return Some(MetaReply::refused(error));
                }
                match (self.names.get(&name), id) {
                    (Some(group), 0) => restores.removed(*group),
                    (Some(group), _) => _ = restores.sources.insert(*group, id),
                    (None, 0) => _ = restores.expected.remove(&name),
                    (None, _) => {
                        // Only a command that was killed leaves an announcement behind.
                        if restores.expected.len() >= EXPECTED_MAX {
                            restores.expected.pop_first();
                        }
                        restores.expected.insert(name, id);
                    }
                }
            }
            Step::Revoke(Revoke { certificates, removed_access }) => {
                self.remember_removals(removed_access);
                let (version, before) = (self.version(), self.credentials.clone());
                let keys: Vec<_> =
                    certificates.iter().filter_map(|it| it.key_sha256[..].try_into().ok()).collect();
                self.credentials.revoke_everywhere(certificates, version);
                self.certificates_changed(&before, &keys);
            }
            Step::Follow(NamedId { name, id }) => {
                restores
                    .standby
                    .get_or_insert_with(|| Arc::new(Standby { history: name, id, ..Standby::default() }));
            }
            Step::Mirror(Mirror { operators }) => return Some(self.mirror_operators(&operators)),
            step => match &mut restores.standby {
                Some(standby) => Arc::make_mut(standby).apply(step),
                None => {
                    return Some(MetaReply::refused(
                        "this cluster is not a standby, or has not found the primary's backup yet; start its stores with \
                         --standby-of URL, and see `pontoon status`",
                    ));
                }
            },
        }
        Some(MetaReply::default())
    }
}

#[cfg(test)]
mod tests {
    use super::super::commands::{MetaCommand, meta_command};
    use super::super::records::{GroupKind, StoreRecord};
    use super::super::restores::Restores;
    use super::*;

    fn registry() -> Registry {
        Registry::bootstrap([StoreRecord { store: 1, ..StoreRecord::default() }])
    }

    fn apply(registry: &mut Registry, command: &RestoreCommand) {
        assert_eq!(registry.apply(&command.to_bytes()).error, "");
        assert_eq!(Registry::decode(&registry.encode_to_vec()).as_ref(), Ok(&*registry));
    }

    #[test]
    fn an_announced_restore_applies_to_the_next_keyspace_of_that_name_only() {
        let mut registry = registry();
        let change = |registry: &mut Registry, change| {
            registry.apply(&MetaCommand { change: Some(change) }.to_bytes())
        };
        let create = meta_command::CreateGroup {
            name: "a".into(),
            kind: GroupKind::Kv as i32,
            replicas: 0,
            wished: 0,
        };
        apply(&mut registry, &RestoreCommand::expect("a", 7));
        for expected in [Some(7), None] {
            let group = change(&mut registry, meta_command::Change::CreateGroup(create.clone())).group;
            assert_eq!(registry.restore_source(group), expected);
            let delete = meta_command::DeleteGroup { name: "a".into(), group };
            assert!(change(&mut registry, meta_command::Change::DeleteGroup(delete)).is_done());
            assert_eq!(registry.groups.restores, Restores::default());
        }
    }

    #[test]
    fn a_cancelled_request_promotes_nothing() {
        let mut registry = registry();
        let detach = |fence, is_lossless| RestoreCommand::detach([("a".to_owned(), fence, is_lossless)]);
        let promote = |force| RestoreCommand::promote(Vec::new(), force, 5);
        assert!(!registry.apply(&promote(false).to_bytes()).is_done());
        apply(&mut registry, &RestoreCommand::follow("h", 1));
        for command in [promote(false), RestoreCommand::cancel(), detach(5, true), promote(false)] {
            apply(&mut registry, &command);
        }
        // The primary's confirmation of the first fence says nothing about the writes after the cancellation.
        for command in [detach(5, true), detach(6, false)] {
            apply(&mut registry, &command);
        }
        assert!(registry.standby().expect("a standby").promoted.is_empty());
        for command in [promote(true), detach(6, false), RestoreCommand::cancel()] {
            apply(&mut registry, &command);
        }
        assert_eq!(registry.standby().expect("a standby").promoted["a"].fence, 6);
    }
}
