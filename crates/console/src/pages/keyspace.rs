//! One keyspace: its health, replicas, limits, users and recent changes.

use std::collections::BTreeSet;

use axum::extract::State;
use pontoon_common::diagnosis;
use pontoon_common::diagnosis::{Evidence, Problem, Severity};
use pontoon_proto::v1::{self as api, MemberPhase, MemberStatus};
use pontoon_registry::AUDIT_NAME;
use serde::Serialize;
use tonic::Status;

use super::certificates::Certificate;
use super::keys::{self, Changes, Users};
use super::limits::{Class, Configured};
use super::settings::Settings;
use super::traffic::Activity;
use super::{ApiRequest, ApiResult, Json, Site, Sizes, id, name_of};
use crate::rpc::{self, Caller, Service};

#[derive(Serialize)]
pub(super) struct Keyspace {
    name: String,
    id: String,
    /// Whether the keyspace is closed (private); `None` if no store could describe it.
    closed: Option<bool>,
    /// Whether the keyspace is the audit log, which only the stores can change.
    managed: bool,
    /// `Down` if the keyspace accepts no writes; `None` if it is healthy.
    severity: Option<Severity>,
    /// The problems that affect the keyspace: first the cause of its unhealthy state, then the other problems
    /// of its stores.
    problems: Vec<Problem>,
    evidence: Evidence,
    /// The time for which its clients have been silent; `None` if they are active, or none is known.
    silent_ms: Option<u64>,
    leader: Option<String>,
    replicas_wanted: u32,
    replicas: Vec<Replica>,
    /// The index of the last entry in the keyspace's Raft log.
    last: u64,
    size: Option<u64>,
    sizes: Option<Sizes>,
    keys: Option<u64>,
    /// The number of the keyspace's requests that waited in the stores' fair queues during the last minute,
    /// and the highest p99 of that wait in microseconds.
    queued: (u64, u64),
    /// The highest write p99 among the stores with a replica, over all their keyspaces, in microseconds.
    write_p99: u64,
    activity: Activity,
    quota: u64,
    revision: Option<i64>,
    compacted: Option<i64>,
    timer_ms: Option<u64>,
    limits: Option<Limits>,
    /// The keyspace's settings; `None` if the registry (the cluster's metadata) could not be read.
    settings: Option<Settings>,
    /// The zones of the cluster's stores, sorted.
    zones: BTreeSet<String>,
    certificates: Vec<Certificate>,
    users: Users,
    recent: Changes,
}

/// The keyspace's limits, and its usage at the leader's store. `None` means no limit.
#[derive(Serialize)]
struct Limits {
    requests: Option<u64>,
    bytes: Option<u64>,
    list_bytes: Option<u64>,
    watches: (u64, Option<u64>),
    leases: (u64, Option<u64>),
    connections: Option<(u64, u64)>,
    class: Class,
    refused: u64,
    configured: Configured,
}

impl From<api::GetLimitsResponse> for Limits {
    fn from(reported: api::GetLimitsResponse) -> Self {
        let (limits, taken) = (reported.limits.unwrap_or_default(), reported.r#use.unwrap_or_default());
        Self {
            requests: limits.requests_per_second,
            bytes: limits.bytes_per_second,
            list_bytes: limits.list_bytes,
            watches: (taken.watches, limits.watches),
            leases: (taken.leases, limits.leases),
            connections: limits.connections.map(|most| (taken.connections, most)),
            class: limits.class().into(),
            configured: Configured(limits),
            refused: taken.refused,
        }
    }
}

#[derive(Serialize)]
struct Replica {
    store: String,
    name: String,
    role: &'static str,
    learner: bool,
    phase: &'static str,
    /// The leader's match index for the replica, or the replica's own commit index if there is no leader.
    at: Option<u64>,
    lag: Option<u64>,
    /// The time since the leader's last contact with the replica.
    silent_ms: Option<u64>,
    /// The reason why the replica's store does not respond.
    silent: Option<String>,
    failure: String,
    snapshot: bool,
}

fn phase(server: Option<&api::GroupServer>) -> &'static str {
    match server.map(api::GroupServer::phase) {
        Some(MemberPhase::CatchUp) => "catch-up",
        Some(MemberPhase::CaughtUp) => "caught-up",
        Some(MemberPhase::Committing) => "committing",
        Some(MemberPhase::Remove) => "remove",
        Some(MemberPhase::Stable | MemberPhase::Unspecified) | None => "stable",
    }
}

fn failure(reported: &api::ReplicaHealth) -> String {
    match reported.status() {
        _ if !reported.failure.is_empty() => reported.failure.clone(),
        _ if reported.without_state => {
            "its state was lost and is being fetched from another store".to_owned()
        }
        MemberStatus::Failed => "it has failed; the log of its store says why".to_owned(),
        MemberStatus::InDoubt => {
            "it may have lost the tail of its log, and does not count towards a quorum until it has caught up"
                .to_owned()
        }
        _ => String::new(),
    }
}

/// Builds the table rows of a keyspace's replicas from the reports of their stores and of the leader. Also
/// returns the highest known log index.
fn replicas(
    health: &api::HealthResponse,
    group: &api::GroupHealth,
    status: Option<&api::GroupStatus>,
) -> (Vec<Replica>, u64) {
    let leader = group.replicas.iter().find(|replica| Some(replica.store) == group.leader);
    let last = leader.map(|leader| leader.last).filter(|last| *last > 0);
    let last = last.or_else(|| group.replicas.iter().map(|replica| replica.commit).max()).unwrap_or(0);
    let replica = |store: &u64| {
        let reported = group.replicas.iter().find(|replica| replica.store == *store);
        let seen =
            leader.and_then(|leader| leader.followers.iter().find(|follower| follower.store == *store));
        let server = status.and_then(|status| status.servers.iter().find(|server| server.store == *store));
        let leads = group.leader == Some(*store);
        let at = match seen {
            _ if leads => Some(last),
            Some(seen) => Some(seen.match_index),
            None => reported.map(|reported| reported.commit),
        };
        Replica {
            store: id(*store),
            name: name_of(&health.stores, *store),
            role: if leads { "leader" } else { "follower" },
            learner: seen.is_some_and(|seen| seen.learner),
            phase: phase(server),
            at,
            lag: at.map(|at| last.saturating_sub(at)),
            silent_ms: seen.and_then(|seen| seen.silent_ms),
            silent: health
                .silent
                .iter()
                .find(|silent| silent.store == *store)
                .map(|silent| silent.reason.clone()),
            failure: reported.map(failure).unwrap_or_default(),
            snapshot: seen.is_some_and(|seen| seen.snapshot),
        }
    };
    let mut replicas: Vec<_> = group.stores.iter().map(replica).collect();
    replicas.sort_by(|a, b| a.name.cmp(&b.name));
    (replicas, last)
}

/// A keyspace's description, Raft status and limits, from a store with a replica, preferably the leader.
struct Details {
    described: api::DescribeKeyspaceResponse,
    status: Option<api::GroupStatus>,
    limits: Option<Limits>,
}

async fn details(service: &Service, caller: &Caller, name: &str) -> Result<Details, Status> {
    let mut client = rpc::admin(service);
    let described =
        client.describe_keyspace(caller.admin(api::DescribeKeyspaceRequest { name: name.to_owned() }));
    let described = described.await?.into_inner();
    let status = client.status(caller.admin(api::StatusRequest { group: name.to_owned() })).await;
    let status = status.ok().and_then(|status| match status.into_inner().view {
        Some(api::status_response::View::Group(group)) => Some(group),
        _ => None,
    });
    let request = caller.admin(api::GetLimitsRequest { name: name.to_owned() });
    let limits = rpc::limits(service).get_limits(request).await;
    Ok(Details { described, status, limits: limits.ok().map(|limits| limits.into_inner().into()) })
}

fn queued(health: &api::HealthResponse, group_id: u64) -> (u64, u64) {
    let name = diagnosis::Explanation::queue_latency_name(group_id);
    let waits = health.reports.iter().flat_map(|report| &report.latencies).filter(|wait| wait.what == name);
    waits.fold((0, 0), |(count, p99), wait| (count + wait.window_count, wait.p99_us.max(p99)))
}

fn write_p99(health: &api::HealthResponse, stores: &[u64]) -> u64 {
    let reports = health.reports.iter().filter(|report| stores.contains(&report.store));
    let writes = reports.flat_map(|report| &report.latencies).filter(|latency| latency.what == "write");
    writes.map(|latency| latency.p99_us).max().unwrap_or(0)
}

pub(super) async fn keyspace(State(site): State<Site>, req: ApiRequest) -> ApiResult<Keyspace> {
    let (caller, name) = (&req.caller, req.query.text("keyspace"));
    let request = api::HealthRequest { group: name.to_owned(), ..Default::default() };
    let mut health = rpc::admin(site.service()).health(caller.admin(request)).await?.into_inner();
    let (explained, hints) = (diagnosis::explain(&health), diagnosis::hints(&health));
    let evidence = Evidence::of(&health);
    let group = health.group.take().unwrap_or_default();
    // Query the leader's store, or without a leader any store that reported a replica.
    let knows = group.leader.or_else(|| group.replicas.first().map(|replica| replica.store));
    let source = health.stores.iter().find(|store| Some(store.store) == knows);
    let service = match source {
        Some(store) => site.connect(caller, store).await?,
        None => site.service().clone(),
    };
    let definition = site.describe(caller, name).await.ok();
    let (details, (users, recent)) = tokio::join!(
        rpc::with_timeout(details(&service, caller, name)),
        keys::users_and_changes(&site, &req, name)
    );
    // If the remote store failed, ask this one: its registry has the keyspace's definition even without a replica.
    let details = match details {
        Err(_) => rpc::with_timeout(self::details(site.service(), caller, name)).await,
        details => details,
    };
    let (described, status, limits) = match details {
        Ok(Details { described, status, limits }) => (Some(described), status, limits),
        Err(_) => (None, None, None),
    };
    let (replicas, last) = replicas(&health, &group, status.as_ref());
    let holds =
        group.replicas.iter().find(|r| Some(r.store) == group.leader).or_else(|| group.replicas.first());
    let closed =
        described.as_ref().and_then(|described| described.keyspace.as_ref()).map(|keyspace| keyspace.closed);
    Ok(Json(Keyspace {
        closed,
        managed: name == AUDIT_NAME && closed == Some(true),
        write_p99: write_p99(&health, &group.stores),
        activity: Activity::of(&health, group.group_id),
        name: group.group.clone(),
        id: id(group.group_id),
        severity: explained.as_ref().and_then(|explained| explained.state),
        problems: explained
            .map(|e| e.cause.into_iter().chain(hints).chain(e.also).collect())
            .unwrap_or_default(),
        silent_ms: evidence.silent_ms(),
        evidence,
        leader: group.leader.map(|leader| name_of(&health.stores, leader)),
        replicas_wanted: described
            .as_ref()
            .and_then(|d| d.keyspace.as_ref())
            .map_or(0, |k| k.replicas_wanted),
        replicas,
        last,
        size: holds.map(|replica| replica.size_bytes),
        sizes: described.as_ref().and_then(|described| described.size).map(Sizes::from),
        keys: described.as_ref().and_then(|described| described.keys),
        queued: queued(&health, group.group_id),
        quota: holds.map_or(0, |replica| replica.quota_bytes),
        revision: described.as_ref().map(|described| described.revision).filter(|revision| *revision > 0),
        compacted: described.as_ref().map(|described| described.compact_revision),
        timer_ms: status.map(|status| status.election_timer_ms),
        limits,
        zones: health.stores.iter().map(|store| store.zone.clone()).filter(|zone| !zone.is_empty()).collect(),
        certificates: definition
            .iter()
            .flat_map(|found| &found.certificates)
            .map(Certificate::from)
            .collect(),
        settings: definition.and_then(|found| found.keyspace).map(Settings::from),
        users,
        recent,
    }))
}
