//! Filters cluster-wide responses for keyspace owners. An owner sees its own keyspaces, and only as much about their stores as it
//! needs for troubleshooting.

use pontoon_proto::v1 as api;
use tonic::Status;

/// Reduces a store's summary to what any client can learn from etcd's `MemberList`.
pub(crate) fn store(store: api::StoreSummary) -> api::StoreSummary {
    api::StoreSummary { leaders: 0, replicas: 0, fenced: None, ..store }
}

/// Returns the error for a caller with the owner role, who may see only its own keyspaces, when it asks about
/// the whole cluster.
pub(crate) fn whole_cluster() -> Status {
    Status::permission_denied(
        "pontoon: an owner may check only its own keyspaces, with `pontoon explain NAME`; for the whole cluster this call needs a \
         viewer at least",
    )
}

/// Reduces a store's report to the fields that help to diagnose one keyspace on it.
fn report(report: api::StoreHealth, stores: &[u64], group_id: u64, tenant: Option<u64>) -> api::StoreHealth {
    let costs = report.costs.map(|mut costs| {
        costs.tenants.retain(|cost| Some(cost.tenant_id) == tenant);
        api::Costs { cpu_us: 0, ..costs }
    });
    let mut latencies = report.latencies;
    let own_queue = pontoon_common::diagnosis::Explanation::queue_latency_name(group_id);
    latencies.retain(|latency| ["sync", "apply", &own_queue].contains(&latency.what.as_str()));
    let mut traffic = report.traffic;
    traffic.retain(|traffic| traffic.keyspace_id == group_id);
    let mut clients = report.clients;
    clients.retain(|client| client.keyspace_id == group_id && !client.keyspace.is_empty());
    let mut round_trips_us = report.round_trips_us;
    round_trips_us.retain(|store, _| stores.contains(store));
    let mut unreached = report.unreached;
    unreached.retain(|store| stores.contains(store));
    api::StoreHealth {
        store: report.store,
        name: report.name,
        version: report.version,
        up_ms: report.up_ms,
        clock_ms: report.clock_ms,
        disk: report.disk,
        unreached,
        latencies,
        traffic,
        clients,
        round_trips_us,
        cpu: report.cpu,
        costs,
        ..Default::default()
    }
}

/// Filters a health response about one group for that group's owner: removes everything that does not concern
/// the group. `tenant` is the id of the account that the owner may see.
pub(crate) fn health(answer: api::HealthResponse, tenant: Option<u64>) -> api::HealthResponse {
    let group = answer.group.unwrap_or_default();
    let holds = |store: u64| group.stores.contains(&store);
    let reports =
        answer.reports.into_iter().map(|reported| report(reported, &group.stores, group.group_id, tenant));
    // A store without a replica has seen the requests that it has forwarded or refused.
    let reports = reports.filter(|it| holds(it.store) || !it.traffic.is_empty() || !it.clients.is_empty());
    api::HealthResponse {
        cluster: answer.cluster,
        store: answer.store,
        stores: answer.stores.into_iter().filter(|store| holds(store.store)).map(store).collect(),
        reports: reports.collect(),
        silent: answer.silent.into_iter().filter(|silent| holds(silent.store)).collect(),
        group: Some(group),
        ..Default::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_owner_sees_nothing_of_other_keyspaces() {
        let reported = |store| api::StoreHealth {
            store,
            name: format!("n{store}"),
            busiest: vec![api::GroupRate { group: "theirs".into(), ..Default::default() }],
            traffic: vec![api::KeyspaceTraffic {
                keyspace: "theirs".into(),
                keyspace_id: 8,
                ..Default::default()
            }],
            clients: vec![api::ClientRecord {
                keyspace: "theirs".into(),
                keyspace_id: 8,
                ..Default::default()
            }],
            costs: Some(api::Costs {
                tenants: vec![api::TenantCost {
                    tenant: "theirs".into(),
                    tenant_id: 8,
                    ..Default::default()
                }],
                ..Default::default()
            }),
            unreached: vec![2, 9],
            latencies: ["write", "sync"]
                .map(|what| api::Latency { what: what.into(), ..Default::default() })
                .into(),
            ..Default::default()
        };
        let summary = |store| api::StoreSummary { store, leaders: 70, replicas: 200, ..Default::default() };
        let whole = api::HealthResponse {
            stores: vec![summary(1), summary(2), summary(9)],
            reports: vec![reported(1), reported(9)],
            unwell: vec![api::GroupHealth { group: "theirs".into(), ..Default::default() }],
            keyspaces: 200,
            group: Some(api::GroupHealth { group: "own".into(), stores: vec![1, 2], ..Default::default() }),
            ..Default::default()
        };
        let heard = health(whole, Some(0));
        assert!(!format!("{heard:?}").contains("theirs"), "{heard:#?}");
        assert_eq!((heard.keyspaces, heard.stores.len(), heard.reports.len()), (0, 2, 1));
        assert_eq!((heard.stores[0].replicas, &heard.reports[0].unreached[..]), (0, &[2][..]));
        assert_eq!(heard.reports[0].latencies.len(), 1);
    }
}
