//! Reads the accounts of this store's keyspaces and logs by tenant, for the health reports and the metrics.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use pontoon_cluster::KeyspaceDirectory;
use pontoon_kv::Engine;
use pontoon_kv::internal::{Item, Usage};
use pontoon_proto::v1::{Costs, TenantCost};
use pontoon_raft_core::types::GroupId;
use pontoon_registry::internal::Tenants;
use pontoon_registry::{GroupRecord, Registry};

/// The most tenants in a health report.
const REPORTED_MAX: usize = 50;

/// The source of a store's costs.
pub(crate) struct Reader<'a> {
    engine: &'a Engine,
    directory: &'a KeyspaceDirectory,
    registry: &'a Registry,
    dormant_sizes: BTreeMap<GroupId, u64>,
}

impl<'a> Reader<'a> {
    pub(crate) fn new(engine: &'a Engine, directory: &'a KeyspaceDirectory, registry: &'a Registry) -> Self {
        Self { engine, directory, registry, dormant_sizes: engine.dormant_sizes().into_iter().collect() }
    }

    fn stored_bytes(&self, group: GroupId) -> u64 {
        let open = self.engine.keyspace(group).map(|keyspace| keyspace.size_bytes());
        let open = open.or_else(|| self.directory.open_log(group).map(|log| log.used_bytes()));
        open.or_else(|| self.dormant_sizes.get(&group).copied()).unwrap_or(0)
    }

    /// Describes a tenant, whose keyspaces have the usage that `usage_of` returns.
    fn cost(&self, tenant: &GroupRecord, usage_of: impl Fn(GroupId) -> Option<Usage>) -> TenantCost {
        let groups = Tenants(self.registry).shards(tenant).into_iter().chain([tenant]);
        let (mut usage, mut connections, mut stored_bytes) = (Usage::default(), 0, 0);
        for group in groups.map(GroupRecord::id) {
            usage.add(&usage_of(group).unwrap_or_default());
            connections += self.engine.accounts().find(group).map_or(0, |account| account.connections());
            stored_bytes += self.stored_bytes(group);
        }
        TenantCost {
            tenant: tenant.name.clone(),
            tenant_id: tenant.group,
            cpu_us: usage.cpu.as_micros() as u64,
            calls: usage.of(Item::Call),
            received_bytes: usage.of(Item::ReceivedByte),
            sent_bytes: usage.of(Item::SentByte),
            replicated_bytes: usage.of(Item::ReplicatedByte),
            watch_events: usage.of(Item::WatchEvent),
            connections,
            stored_bytes,
        }
    }

    fn tenant_of(&self, group: GroupId) -> Option<&'a GroupRecord> {
        let record = self.registry.groups.get(&group.0)?;
        Some(Tenants(self.registry).parent(record).unwrap_or(record))
    }

    /// Returns the totals since the store started, of each tenant that has cost it anything.
    pub(crate) fn totals(&self) -> Vec<TenantCost> {
        let total = |group| Some(self.engine.accounts().find(group)?.total());
        let tenants = self.registry.groups.values().filter(|it| Tenants(self.registry).parent(it).is_none());
        tenants.map(|tenant| self.cost(tenant, total)).filter(|it| it.cpu_us + it.stored_bytes > 0).collect()
    }
}

/// Returns the recent costs of the most expensive tenants, and of the tenant of the group `named`.
#[must_use]
pub fn recent_costs(
    engine: &Engine,
    directory: &KeyspaceDirectory,
    registry: &Registry,
    named: Option<GroupId>,
) -> Costs {
    let (reader, recent) = (Reader::new(engine, directory, registry), engine.accounts().recent());
    let mut usages = BTreeMap::<_, Usage>::new();
    recent.usages.iter().for_each(|(group, usage)| usages.entry(*group).or_default().add(usage));
    let mut tenants = BTreeMap::new();
    for (tenant, usage) in usages.iter().filter_map(|(group, usage)| Some((reader.tenant_of(*group)?, usage)))
    {
        tenants.entry(tenant.group).or_insert((tenant, 0)).1 += usage.cpu.as_nanos();
    }
    let mut tenants: Vec<_> = tenants.into_values().collect();
    tenants.sort_by_key(|(_, cpu)| Reverse(*cpu));
    let named = named.and_then(|group| reader.tenant_of(group));
    let others = tenants
        .into_iter()
        .map(|(tenant, _)| tenant)
        .filter(|it| named.is_none_or(|named| named.group != it.group));
    let cost = |tenant| reader.cost(tenant, |group| usages.get(&group).copied());
    Costs {
        window_ms: recent.length.as_millis() as u64,
        cpu_us: recent.cpu.as_micros() as u64,
        tenants: others.take(REPORTED_MAX).chain(named).map(cost).collect(),
    }
}
