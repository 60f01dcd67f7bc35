//! Tells whether a host name may be meant for another keyspace than `default`.

use super::group_record::{GroupKind, GroupRecord};
use super::records::Registry;
use super::{AUDIT_NAME, DEFAULT_GROUP};

impl Registry {
    /// Returns whether a host name may be meant for another keyspace than `default`: its first label is that of a keyspace's name
    /// or alias, or it was such a name. `host` is in its [canonical form](super::canonical_host).
    #[must_use]
    pub fn is_tenant_host(&self, host: &str) -> bool {
        let label = host.split('.').next().unwrap_or_default();
        let is_tenant = |group: &GroupRecord| group.kind() == GroupKind::Kv && group.id() != DEFAULT_GROUP;
        self.group_named(label).into_iter().chain(self.groups.aliased(label)).any(is_tenant)
            || self.groups.aliases_under(&format!("{label}.")).any(|(_, group)| is_tenant(group))
            || self.groups.retired_from(label, |name| name == label).into_iter().any(is_tenant)
            || self.groups.former_names.covers(host)
    }

    /// Returns whether `default` is the only keyspace that serves clients. A standby may be about to get others.
    #[must_use]
    pub fn has_only_default(&self) -> bool {
        let is_tenant = |group: &GroupRecord| {
            group.kind() == GroupKind::Kv
                && group.retired.is_none()
                && group.id() != DEFAULT_GROUP
                && group.name != AUDIT_NAME
        };
        self.standby().is_none_or(|standby| standby.is_complete) && !self.groups.values().any(is_tenant)
    }

    /// Returns whether [`Self::is_tenant_host`] knows the name of every keyspace that the cluster has had.
    #[must_use]
    pub fn knows_all_former_names(&self) -> bool {
        if self.groups.records_former_names() {
            return !self.groups.former_names.is_incomplete;
        }
        self.groups.len() as u64 + DEFAULT_GROUP.0 >= self.next_group
    }
}

#[cfg(test)]
mod tests {
    use pontoon_proto::peer::features;

    use pontoon_proto::v1::SetKeyspaceRequest;

    use super::super::commands::meta_command::{Change, ConfigureGroup, CreateGroup, DeleteGroup};
    use super::super::{ControlCommand, MetaCommand, StoreRecord};
    use super::*;

    fn apply(registry: &mut Registry, change: Change) -> u64 {
        let reply = registry.apply(&MetaCommand { change: Some(change) }.to_bytes());
        assert_eq!(reply.error, "");
        reply.group
    }

    fn create_and_purge(registry: &mut Registry, name: &str, alias: &str) {
        let create = CreateGroup { name: name.into(), kind: GroupKind::Kv as i32, replicas: 0, wished: 1 };
        let group = apply(registry, Change::CreateGroup(create));
        let change = SetKeyspaceRequest { add_aliases: vec![alias.into()], ..Default::default() };
        apply(registry, Change::ConfigureGroup(ConfigureGroup { group, change, restores: false }));
        apply(registry, Change::DeleteGroup(DeleteGroup { name: name.into(), group }));
    }

    fn cluster() -> Registry {
        Registry::bootstrap([StoreRecord {
            store: 1,
            features: features::SUPPORTED,
            ..StoreRecord::default()
        }])
    }

    fn finalized(mut registry: Registry) -> Registry {
        assert_eq!(registry.apply(&ControlCommand::finalize().to_bytes()).error, "");
        registry
    }

    #[test]
    fn the_names_of_a_purged_keyspace_survive_a_checkpoint() {
        let mut registry = finalized(cluster());
        create_and_purge(&mut registry, "shop", "etcd.shop.svc");
        let registry = Registry::decode(&registry.encode_to_vec()).expect("decodes");
        for host in ["shop", "shop.db.example", "etcd", "etcd.shop.svc", "etcd.shop.svc.cluster.local"] {
            assert!(registry.is_tenant_host(host), "{host}");
        }
        for host in ["shops", "etcd.other.svc", "default", "db.shop"] {
            assert!(!registry.is_tenant_host(host), "{host}");
        }
        assert!(registry.has_only_default() && registry.knows_all_former_names());
    }

    #[test]
    fn nothing_is_recorded_before_the_cluster_version_allows_it() {
        let mut registry = cluster();
        assert!(registry.knows_all_former_names());
        create_and_purge(&mut registry, "shop", "etcd.shop.svc");
        assert_eq!(registry.groups.former_names.to_stored(), None);
        assert!(!registry.knows_all_former_names() && !finalized(registry).knows_all_former_names());
    }
}
