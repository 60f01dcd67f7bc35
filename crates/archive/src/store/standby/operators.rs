//! Gives a standby the operators and tokens of its primary. The registry merges them with the standby's own.

use std::collections::HashMap;

use pontoon_registry::{ClusterVersion, OperatorRecord, OperatorRole, Operators, Registry, RestoreCommand};

use super::logs;
use super::state::Cluster;
use crate::format::catalogue::Catalogue;

/// Returns the command that applies the changes of the primary's operators; `None` if there are none.
/// `with_logs` says that the catalogue's logs are restored, so that their owners get them.
pub(super) fn changes(
    cluster: &Cluster<'_>,
    catalogue: &Catalogue,
    with_logs: bool,
) -> Option<RestoreCommand> {
    let registry = cluster.registry();
    let mut operators = catalogue.operators.clone()?;
    if cluster.node.require(&registry, ClusterVersion::V0_5).is_err() {
        operators.removed.clear();
    }
    if operators.by_name.values().any(|record| !record.owns.is_empty()) {
        let copies = registry.groups.keys().filter_map(|id| Some((registry.restore_source(*id)?, *id)));
        let copies: HashMap<_, _> = copies.collect();
        let own_log = |id: u64| {
            let saved = catalogue.groups.iter().find(|group| with_logs && group.is_log && group.id == id)?;
            registry
                .group_named(&saved.name)
                .filter(|own| logs::is_promoted(&registry, &own.name))
                .map(|own| own.group)
        };
        for record in operators.by_name.values_mut() {
            let own_id = |id: &u64| copies.get(&cluster.source(*id)).copied().or_else(|| own_log(*id));
            record.owns = record.owns.iter().filter_map(own_id).collect();
        }
    }
    keep_owners_of_served_groups(&registry, &mut operators);
    for record in operators.by_name.values_mut() {
        record.owns.sort_unstable();
        record.owns.dedup();
    }
    (!registry.mirrors(&operators)).then(|| RestoreCommand::mirror(operators))
}

/// Lets owners keep the groups that this cluster serves. The primary may remove a tenant's owner once the tenant has left.
fn keep_owners_of_served_groups(registry: &Registry, primary: &mut Operators) {
    let is_served = |id: &u64| {
        registry.groups.get(id).is_some_and(|it| it.retired.is_none()) && !registry.is_standby_copy(*id)
    };
    for own in registry.operators.by_name.values() {
        let owns: Vec<_> = own.owns.iter().copied().filter(is_served).collect();
        match primary.by_name.get_mut(&own.name) {
            Some(record) if record.role() == OperatorRole::Owner => record.owns.extend(owns),
            None if !owns.is_empty() => {
                primary.by_name.insert(own.name.clone(), OperatorRecord { owns, ..own.clone() });
                let tokens = registry.operators.tokens.iter().filter(|(_, token)| token.operator == own.name);
                primary.tokens.extend(tokens.map(|(id, token)| (*id, token.clone())));
            }
            _ => {}
        }
    }
}
