//! The cluster's problems and the state of each store.

use axum::extract::State;
use pontoon_common::diagnosis::{Explanation, Problem, Severity, TenantRates, Verdict, tenant_rates};
use pontoon_proto::v1::{self as api, HealthRequest};
use serde::Serialize;

use super::{ApiRequest, ApiResult, Json, Site, Sizes, id, state_of};
use crate::rpc;

const COSTS_MAX: usize = 8;

#[derive(Serialize)]
pub(super) struct Overview {
    /// The worst severity; `None` if there is no problem.
    severity: Option<Severity>,
    /// All problems, and then the same ones divided into the cluster's and the tenants'.
    problems: Vec<Problem>,
    cluster_problems: Vec<Problem>,
    tenant_problems: Vec<Problem>,
    troubled_keyspaces: usize,
    stores: Vec<StoreRow>,
    keyspaces: u64,
    without_leader: u64,
    /// The keyspaces that have no quorum, and those that lack a replica, as in `pontoon status`.
    unavailable: u64,
    under_replicated: u64,
    /// The most expensive tenants first.
    costs: Vec<TenantRates>,
    /// The restorable time of the continuous backup, in milliseconds since 1970; `None` if it is unknown.
    restorable_ms: Option<u64>,
}

#[derive(Serialize)]
struct StoreRow {
    id: String,
    name: String,
    address: String,
    client: String,
    state: &'static str,
    /// The store's `--zone`; empty if it has none.
    zone: String,
    draining: bool,
    leaders: u64,
    replicas: u64,
    /// The reason why the store does not respond.
    silent: Option<String>,
    #[serde(flatten)]
    report: Option<Report>,
}

/// A store's own health report.
#[derive(Serialize)]
struct Report {
    version: String,
    up_ms: u64,
    memory: u64,
    disk: Option<Disk>,
    sizes: Option<Sizes>,
    write_p99: u64,
    read_p99: u64,
    sync_p99: u64,
    /// The p99 wait of the requests that waited in the fair queue during the last minute.
    queue_p99: u64,
    /// The share of the last minute's runnable time that the store's threads waited for a CPU.
    cpu_wait: Option<f64>,
    restarts: u64,
    restart_reason: String,
    backups: Vec<Backup>,
}

/// The status of the continuous backup of the groups that a store leads.
#[derive(Serialize)]
struct Backup {
    place: String,
    behind_ms: u64,
    /// The reason why the backup is stalled; empty if it is not.
    trouble: String,
}

#[derive(Serialize)]
struct Disk {
    free: u64,
    total: u64,
}

fn report(reported: &api::StoreHealth) -> Report {
    let p99 = |what: &str| {
        reported.latencies.iter().find(|latency| latency.what == what).map_or(0, |latency| latency.p99_us)
    };
    // Show the first volume, because it holds the Raft log. A store whose log volume is full leads no group.
    let disk =
        reported.volumes.first().map(|volume| Disk { free: volume.free_bytes, total: volume.total_bytes });
    Report {
        version: reported.version.clone(),
        up_ms: reported.up_ms,
        memory: reported.resident_bytes,
        disk,
        sizes: reported.size.map(Sizes::from),
        write_p99: p99("write"),
        read_p99: p99("read"),
        sync_p99: p99("sync"),
        queue_p99: p99(Explanation::QUEUE_LATENCY),
        cpu_wait: reported
            .cpu
            .map(|cpu| cpu.waiting_us as f64 / (cpu.waiting_us + cpu.running_us).max(1) as f64),
        restarts: reported.restarts,
        restart_reason: reported.restart_reason.clone(),
        backups: reported
            .backups
            .iter()
            .map(|backup| Backup {
                place: backup.place.clone(),
                behind_ms: backup.behind_ms,
                trouble: backup.trouble.clone(),
            })
            .collect(),
    }
}

pub(super) async fn overview(State(site): State<Site>, req: ApiRequest) -> ApiResult<Overview> {
    let request = req.caller.admin(HealthRequest::default());
    let health = rpc::admin(site.service()).health(request).await?.into_inner();
    let verdict = Verdict::of(&health);
    let problems = verdict.all();
    let store = |store: &api::StoreSummary| {
        let reported = health.reports.iter().find(|reported| reported.store == store.store);
        let silent = health.silent.iter().find(|silent| silent.store == store.store);
        StoreRow {
            id: id(store.store),
            name: store.name.clone(),
            address: store.address.clone(),
            client: store.client.clone(),
            state: state_of(store),
            zone: store.zone.clone(),
            draining: store.draining,
            leaders: reported.map_or(store.leaders, |reported| reported.leaders),
            replicas: reported.map_or(store.replicas, |reported| reported.replicas),
            silent: silent.map(|silent| silent.reason.clone()),
            report: reported.map(report),
        }
    };
    let count = |of: fn(&api::Replication) -> &Option<api::GroupSample>| {
        health.replication.as_ref().and_then(|it| of(it).as_ref()).map_or(0, |sample| sample.count)
    };
    Ok(Json(Overview {
        severity: problems.iter().map(|problem| problem.severity).min(),
        stores: health.stores.iter().map(store).collect(),
        keyspaces: health.keyspaces,
        // The count of leaderless groups may include the cluster's metadata group, which is not a keyspace.
        without_leader: health.groups_without_leader.min(health.keyspaces),
        unavailable: count(|it| &it.unavailable),
        under_replicated: count(|it| &it.under_replicated),
        costs: tenant_rates(&health).into_iter().take(COSTS_MAX).collect(),
        restorable_ms: health.restorable_ms,
        problems,
        troubled_keyspaces: verdict.troubled_keyspaces().len(),
        cluster_problems: verdict.cluster,
        tenant_problems: verdict.tenants,
    }))
}
