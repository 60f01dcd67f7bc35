//! Work in progress: stores that join or leave, replica moves, snapshots, backups and restores. Owners see only their keyspaces' work.

use std::cmp::Reverse;

use axum::extract::State;
use axum::http::StatusCode;
use futures_util::future::join_all;
use pontoon_common::WorkKind;
use pontoon_proto::v1::{self as api, MemberPhase, StoreState, StoreSummary};
use serde::Serialize;

use super::{ApiRequest, ApiResult, Json, Site, id, name_of, state_of};
use crate::error::ApiError;
use crate::rpc::{self, Caller};

/// The most replica moves that the page lists.
const MOVES_MAX: usize = 200;
/// The most replica moves whose progress is fetched.
const FOLLOWED_MAX: usize = 20;

#[derive(Default, Serialize)]
pub(super) struct Moves {
    works: Vec<Work>,
    stores: Vec<ChangingStore>,
    moves: Vec<Move>,
    total: usize,
    snapshots: Vec<Snapshot>,
    restores: Vec<Restore>,
    leftovers: u64,
}

/// A long-running task on one keyspace or on all.
#[derive(Serialize)]
struct Work {
    kind: String,
    /// The keyspace that the task works on; empty if it works on all keyspaces.
    keyspace: String,
    place: String,
    /// The store that runs the task, or to which the CLI command that runs it reports its progress.
    store: String,
    done: u64,
    total: u64,
    unit: String,
    for_ms: u64,
    behind_ms: u64,
    trouble: String,
}

#[derive(Serialize)]
struct ChangingStore {
    id: String,
    name: String,
    state: &'static str,
    replicas: u64,
}

#[derive(Serialize)]
struct Move {
    group: String,
    group_id: String,
    /// Whether the group is a keyspace, and so has a console page to link to.
    keyspace: bool,
    store: String,
    name: String,
    leaves: bool,
    /// The number of log entries that the new replica has, out of the leader's total (`of`). Both are `None`
    /// if the group has no leader.
    have: Option<u64>,
    of: Option<u64>,
}

#[derive(Serialize)]
struct Snapshot {
    from: String,
    to: String,
    groups: u64,
    entries: u64,
}

#[derive(Serialize)]
struct Restore {
    name: String,
    pieces: u64,
    revision: i64,
    given_up: bool,
    /// Whether this is an import that has finished its initial copy, and is now applying the source etcd's
    /// changes.
    follows: bool,
}

impl Work {
    fn at(store: &StoreSummary, work: api::Work) -> Self {
        Self {
            kind: work.kind,
            keyspace: work.keyspace,
            place: work.place,
            store: store.name.clone(),
            done: work.done,
            total: work.total,
            unit: work.unit,
            for_ms: work.for_ms,
            behind_ms: work.behind_ms,
            trouble: work.trouble,
        }
    }
}

/// Returns a store's long-running tasks, including those of CLI commands that report their progress to it.
/// The list is empty if the store does not respond, or is too old to support the `Ongoing` call.
async fn works_at(site: &Site, caller: &Caller, store: &StoreSummary) -> Vec<Work> {
    let Ok(service) = site.connect(caller, store).await else { return Vec::new() };
    let request = caller.admin(api::OngoingRequest {});
    let reported = rpc::with_timeout(async { rpc::console(&service).ongoing(request).await }).await;
    let works = reported.map(|response| response.into_inner().works).unwrap_or_default();
    works.into_iter().map(|work| Work::at(store, work)).collect()
}

async fn works(site: &Site, caller: &Caller) -> Result<Vec<Work>, ApiError> {
    let mut stores = site.stores(caller).await?;
    stores.retain(|store| store.alive);
    let reported = join_all(stores.iter().map(|store| works_at(site, caller, store))).await;
    let mut works: Vec<_> = reported.into_iter().flatten().collect();
    // Cluster-wide tasks first, then the longest-running.
    works.sort_by_key(|work| (!work.keyspace.is_empty(), Reverse(work.for_ms)));
    works.truncate(MOVES_MAX);
    Ok(works)
}

/// Returns the progress of a replica move: the new replica's match index, and the leader's last index.
async fn progress(
    site: &Site,
    caller: &Caller,
    status: &api::ClusterStatus,
    one: &api::Move,
) -> Option<(u64, u64)> {
    if one.phase() == MemberPhase::Remove {
        return None;
    }
    let group = status.groups.iter().find(|group| group.group_id == one.group_id)?;
    let leader = status.stores.iter().find(|store| Some(store.store) == group.leader)?;
    let mut client = rpc::admin(&site.connect(caller, leader).await.ok()?);
    let request = caller.admin(api::StatusRequest { group: group.group.clone() });
    let response = rpc::with_timeout(client.status(request)).await.ok()?.into_inner();
    let Some(api::status_response::View::Group(led)) = response.view else { return None };
    let server = led.servers.iter().find(|server| server.store == one.store)?;
    Some((server.match_index?, led.log_last))
}

pub(super) async fn moves(State(site): State<Site>, req: ApiRequest) -> ApiResult<Moves> {
    let caller = &req.caller;
    let (works, cluster) = tokio::join!(works(&site, caller), cluster(&site, caller));
    let works = works?;
    let mut moves = match cluster {
        // A keyspace owner may not see the cluster's replica moves.
        Err(error) if error.code == StatusCode::FORBIDDEN => Moves::default(),
        cluster => cluster?,
    };
    // Omit an unfinished restore if its CLI command reports its own progress, which is more detailed.
    let is_reported =
        |name: &str| works.iter().any(|work| work.keyspace == name && !WorkKind::Save.matches(&work.kind));
    moves.restores.retain(|restore| !is_reported(&restore.name));
    Ok(Json(Moves { works, ..moves }))
}

/// Fetches the cluster-wide part of the page of replica moves: everything except the long-running tasks, such
/// as backups.
async fn cluster(site: &Site, caller: &Caller) -> Result<Moves, ApiError> {
    let mut client = rpc::admin(site.service());
    let moving = client.list_moves(caller.admin(api::ListMovesRequest::default())).await?.into_inner().moves;
    let health = client.health(caller.admin(api::HealthRequest::default())).await?.into_inner();
    let response = client.status(caller.admin(api::StatusRequest::default())).await?.into_inner();
    let status = match response.view {
        Some(api::status_response::View::Cluster(status)) => status,
        _ => api::ClusterStatus::default(),
    };
    let shown = &moving[..moving.len().min(MOVES_MAX)];
    let followed = shown.iter().take(FOLLOWED_MAX).map(|one| progress(site, caller, &status, one));
    let followed = join_all(followed).await;
    let is_keyspace = |id: u64| {
        status.groups.iter().any(|group| group.group_id == id && group.kind() == api::GroupKind::Kv)
    };
    let one = |(at, one): (usize, &api::Move)| {
        let far = followed.get(at).copied().flatten();
        Move {
            group: one.group.clone(),
            group_id: id(one.group_id),
            keyspace: is_keyspace(one.group_id),
            store: id(one.store),
            name: one.name.clone(),
            leaves: one.phase() == MemberPhase::Remove,
            have: far.map(|(have, _)| have),
            of: far.map(|(_, of)| of),
        }
    };
    let comes_or_goes = |store: &&StoreSummary| {
        matches!(store.state(), StoreState::Joining | StoreState::Leaving | StoreState::Kicked)
    };
    let stores = status.stores.iter().filter(comes_or_goes).map(|store| ChangingStore {
        id: id(store.store),
        name: store.name.clone(),
        state: state_of(store),
        replicas: store.replicas,
    });
    let known = &health.stores;
    let snapshots = health.reports.iter().flat_map(|from| {
        from.lags.iter().filter(|lag| lag.snapshots > 0).map(move |lag| Snapshot {
            from: from.name.clone(),
            to: name_of(known, lag.store),
            groups: lag.snapshots,
            entries: lag.entries,
        })
    });
    let restores = health.unwell.iter().filter_map(|group| {
        let restore = group.replicas.iter().find_map(|replica| replica.restore.as_ref())?;
        Some(Restore {
            name: group.group.clone(),
            pieces: restore.pieces,
            revision: restore.revision,
            given_up: restore.given_up,
            follows: restore.follows,
        })
    });
    Ok(Moves {
        works: Vec::new(),
        stores: stores.collect(),
        moves: shown.iter().enumerate().map(one).collect(),
        total: moving.len(),
        snapshots: snapshots.collect(),
        restores: restores.collect(),
        leftovers: status.leftovers.unwrap_or(0),
    })
}
