//! The connections of one store to its peers, the state of its flow control, and the latency between all stores.

use std::collections::BTreeMap;

use axum::extract::State;
use axum::http::StatusCode;
use futures_util::future::join_all;
use pontoon_proto::v1::{self as api, ConnectionDirection, ConnectionLane};
use serde::Serialize;

use super::{ApiRequest, ApiResult, Json, Site, id};
use crate::error::ApiError;
use crate::rpc::{self, Caller};

#[derive(Serialize)]
pub(super) struct Links {
    /// The store whose peer connections are listed.
    store: String,
    stores: Vec<Name>,
    peers: Vec<Peer>,
    flow: Option<Flow>,
}

#[derive(Serialize)]
struct Name {
    id: String,
    name: String,
}

#[derive(Serialize)]
struct Peer {
    store: String,
    name: String,
    /// The connections (one per lane, or class of traffic) that this store dialled, and those that its peer
    /// dialled.
    to: Lanes,
    from: Lanes,
    disconnections: u64,
    queued_bytes: u64,
    in_flight_bytes: u64,
    disk_waits_ms: u64,
    pools: Option<Pools>,
}

#[derive(Default, Serialize)]
struct Lanes {
    control: Option<Lane>,
    log: Option<Lane>,
    snapshot: Option<Lane>,
}

#[derive(Serialize)]
struct Lane {
    connected: bool,
    since_ms: u64,
    queued_bytes: u64,
    waits_for: Option<String>,
    last_error: Option<String>,
}

#[derive(Serialize)]
struct Flow {
    mode: String,
    regular_limit_bytes: u64,
    elastic_limit_bytes: u64,
    elastic_bytes_per_second: u64,
}

#[derive(Serialize)]
struct Pools {
    send_regular_bytes: i64,
    send_elastic_bytes: i64,
    forced_bytes: u64,
    waiting_groups: u64,
    waiting_queues: u64,
}

impl Lanes {
    fn of<'a>(connections: impl Iterator<Item = &'a api::Connection>) -> Self {
        let mut lanes = Self::default();
        for one in connections {
            let lane = match one.lane() {
                ConnectionLane::Control => &mut lanes.control,
                ConnectionLane::Log => &mut lanes.log,
                ConnectionLane::Snapshot => &mut lanes.snapshot,
                ConnectionLane::Unspecified => continue,
            };
            *lane = Some(Lane {
                connected: one.connected,
                since_ms: one.since_ms,
                queued_bytes: one.queued_bytes,
                waits_for: one.waits_for.clone(),
                last_error: one.last_error.clone().filter(|_| !one.connected),
            });
        }
        lanes
    }
}

fn peer(store: &api::StoreSummary, status: &api::ClusterStatus) -> Peer {
    let all = || status.connections.iter().filter(|one| one.store == store.store);
    let opened = |by: ConnectionDirection| Lanes::of(all().filter(move |one| one.direction() == by));
    let pools = status.flow.iter().flat_map(|flow| &flow.stores).find(|pools| pools.store == store.store);
    Peer {
        store: id(store.store),
        name: store.name.clone(),
        to: opened(ConnectionDirection::Out),
        from: opened(ConnectionDirection::In),
        disconnections: all().map(|one| one.disconnections).sum(),
        queued_bytes: all().map(|one| one.queued_bytes).sum(),
        in_flight_bytes: all().map(|one| one.in_flight_bytes).sum(),
        disk_waits_ms: all().map(|one| one.disk_waits_ms).max().unwrap_or(0),
        pools: pools.map(|pools| Pools {
            send_regular_bytes: pools.send_regular_bytes,
            send_elastic_bytes: pools.send_elastic_bytes,
            forced_bytes: pools.forced_bytes,
            waiting_groups: pools.waiting_groups_regular + pools.waiting_groups_elastic,
            waiting_queues: pools.waiting_queues,
        }),
    }
}

async fn status_of(
    site: &Site,
    caller: &Caller,
    store: &api::StoreSummary,
) -> Result<api::ClusterStatus, ApiError> {
    let service = site.connect(caller, store).await?;
    let request = caller.admin(api::StatusRequest::default());
    match rpc::with_timeout(async { rpc::admin(&service).status(request).await }).await?.into_inner().view {
        Some(api::status_response::View::Cluster(status)) => Ok(status),
        _ => Err(ApiError::new(StatusCode::BAD_GATEWAY, "the store's response has no cluster status")),
    }
}

/// One row of the latency matrix: the links that a store has dialled.
#[derive(Serialize)]
pub(super) struct LatencyRow {
    id: String,
    name: String,
    zone: String,
    /// The links by the peer's id; `None` if this store did not respond.
    links: Option<BTreeMap<String, Latency>>,
}

#[derive(Serialize)]
struct Latency {
    connected: bool,
    round_trip_us: Option<u64>,
}

pub(super) async fn latencies(State(site): State<Site>, req: ApiRequest) -> ApiResult<Vec<LatencyRow>> {
    let mut stores = site.stores(&req.caller).await?;
    stores.retain(|store| store.state() != api::StoreState::Left);
    stores.sort_by(|a, b| (&a.zone, &a.name).cmp(&(&b.zone, &b.name)));
    let mut statuses = join_all(stores.iter().map(|store| status_of(&site, &req.caller, store))).await;
    // Every store refuses a caller who may not see the cluster's status. That caller must not see the stores' names either.
    if statuses.iter().all(Result::is_err)
        && let Some(Err(error)) = statuses.pop()
    {
        return Err(error);
    }
    let links = |status: api::ClusterStatus| {
        let dialled = status.connections.iter().filter(|one| {
            (one.direction(), one.lane()) == (ConnectionDirection::Out, ConnectionLane::Control)
        });
        dialled
            .map(|one| {
                (id(one.store), Latency { connected: one.connected, round_trip_us: one.round_trip_us })
            })
            .collect()
    };
    let rows = stores.into_iter().zip(statuses).map(|(store, status)| LatencyRow {
        id: id(store.store),
        name: store.name,
        zone: store.zone,
        links: status.ok().map(links),
    });
    Ok(Json(rows.collect()))
}

pub(super) async fn links(State(site): State<Site>, req: ApiRequest) -> ApiResult<Links> {
    let own = site.console.0.parts.store;
    let wanted = req.query.store("store")?.unwrap_or(own);
    let stores = site.stores(&req.caller).await?;
    let Some(source) = stores.iter().find(|store| store.store == wanted) else {
        return Err(ApiError::new(StatusCode::NOT_FOUND, "there is no such store in this cluster"));
    };
    let status = status_of(&site, &req.caller, source).await?;
    let flow = status.flow.as_ref().map(|flow| Flow {
        mode: flow.mode.clone(),
        regular_limit_bytes: flow.regular_limit_bytes,
        elastic_limit_bytes: flow.elastic_limit_bytes,
        elastic_bytes_per_second: flow.elastic_bytes_per_second,
    });
    Ok(Json(Links {
        store: id(wanted),
        peers: status
            .stores
            .iter()
            .filter(|store| store.store != wanted)
            .map(|store| peer(store, &status))
            .collect(),
        stores: stores.into_iter().map(|store| Name { id: id(store.store), name: store.name }).collect(),
        flow,
    }))
}
