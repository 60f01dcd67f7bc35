//! The table of all keyspaces, a page at a time.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use axum::extract::State;
use futures_util::future::join_all;
use pontoon_common::diagnosis::Verdict;
use pontoon_proto::v1::{
    FiguresRequest, FiguresResponse, HealthRequest, Keyspace, KeyspaceCondition, ListKeyspacesRequest,
    StoreState, StoreSummary,
};
use serde::Serialize;
use tonic::{Code, Status};

use super::{ApiRequest, ApiResult, Json, Site, name_of};
use crate::error::ApiError;
use crate::rpc::{self, Caller};
use crate::table::{self, Filter, Row, SortColumn, Table};

/// The maximum number of keyspaces on one page of the table.
const ROWS_MAX: usize = 500;
/// The most keyspaces of an owner whose failed requests show in the table.
const OWNED_DIAGNOSED_MAX: usize = 20;

#[derive(Serialize)]
pub(super) struct Page {
    total: usize,
    matched: usize,
    offset: usize,
    limit: usize,
    rows: Vec<KeyspaceRow>,
    /// The stores that sent no report, so that the statistics of their keyspaces are missing.
    silent: Vec<String>,
}

#[derive(Serialize)]
pub(super) struct KeyspaceRow {
    name: String,
    id: String,
    shard_of: Option<String>,
    state: &'static str,
    closed: bool,
    leader: Option<String>,
    size: Option<u64>,
    quota: u64,
    rate: Option<f64>,
    replicas: Vec<Replica>,
}

#[derive(Serialize)]
struct Replica {
    name: String,
    standing: &'static str,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Availability {
    Available,
    /// The keyspace has a quorum, but a replica is down, or it has fewer replicas than its target although
    /// the cluster has enough stores.
    UnderReplicated,
    /// The keyspace has no leader, or no quorum.
    Unavailable,
}

pub(super) fn availability(row: &Row, stores: &[StoreSummary]) -> Availability {
    let up = row.replicas.iter().filter(|id| is_up(stores, **id)).count();
    let members = stores.iter().filter(|store| store.state() == StoreState::Member).count();
    let possible = members.min(row.replicas_wanted as usize);
    if row.condition == KeyspaceCondition::Leaderless || 2 * up <= row.replicas.len() {
        Availability::Unavailable
    } else if up < row.replicas.len().max(possible) {
        Availability::UnderReplicated
    } else {
        Availability::Available
    }
}

/// A keyspace's state for the page, and its severity; 0 is healthy.
fn state(row: &Row, stores: &[StoreSummary]) -> (&'static str, u8) {
    let availability = availability(row, stores);
    match row.condition {
        _ if availability == Availability::Unavailable => ("leaderless", 7),
        KeyspaceCondition::Leaderless => ("leaderless", 7),
        KeyspaceCondition::Full => ("full", 6),
        KeyspaceCondition::Corrupt => ("corrupt", 5),
        KeyspaceCondition::Failed => ("failed", 4),
        KeyspaceCondition::Restoring => ("restoring", 3),
        KeyspaceCondition::Unspecified => ("unknown", 2),
        _ if row.trouble.is_some() => (row.trouble.unwrap_or_default(), 2),
        _ if availability == Availability::UnderReplicated => ("degraded", 1),
        KeyspaceCondition::Serves => ("well", 0),
        KeyspaceCondition::Dormant => ("dormant", 0),
    }
}

fn is_up(stores: &[StoreSummary], id: u64) -> bool {
    stores.iter().any(|store| store.store == id && store.alive)
}

pub(super) fn shown(row: &Row, stores: &[StoreSummary]) -> KeyspaceRow {
    let replica = |id: &u64| Replica {
        name: name_of(stores, *id),
        standing: match row.leader {
            Some(leader) if leader == *id => "leader",
            _ if is_up(stores, *id) => "follower",
            _ => "down",
        },
    };
    // Sort the replicas by store, so that their dots in the table line up across rows.
    let mut replicas: Vec<_> = row.replicas.iter().map(replica).collect();
    replicas.sort_by(|a, b| a.name.cmp(&b.name));
    KeyspaceRow {
        name: row.name.clone(),
        id: super::id(row.id),
        shard_of: row.shard_of.clone(),
        closed: row.closed,
        state: state(row, stores).0,
        leader: row.leader.map(|id| name_of(stores, id)),
        size: row.size.map(|(size, _)| size),
        quota: row.size.map_or(0, |(_, quota)| quota),
        rate: row.rate,
        replicas,
    }
}

async fn figures(site: &Site, caller: &Caller, store: &StoreSummary) -> Result<FiguresResponse, Status> {
    let service = site.connect(caller, store).await?;
    let request = caller.admin(FiguresRequest {});
    let reports = rpc::with_timeout(async { rpc::console(&service).figures(request).await });
    reports.await.map(tonic::Response::into_inner)
}

/// Returns the name of each troubled keyspace's most severe problem. An owner may diagnose only one keyspace at a time.
async fn troubles(site: &Site, caller: &Caller, keyspaces: &[Keyspace]) -> BTreeMap<String, &'static str> {
    let of = async |group: &str| {
        let request = caller.admin(HealthRequest { group: group.to_owned(), ..HealthRequest::default() });
        let verdict = Verdict::of(rpc::admin(site.service()).health(request).await?.get_ref());
        let troubled =
            verdict.troubled_keyspaces().into_iter().map(|(name, problem)| (name.to_owned(), problem.name));
        Ok::<BTreeMap<_, _>, Status>(troubled.collect())
    };
    match of("").await {
        Err(status) if status.code() == Code::PermissionDenied => {
            let each = keyspaces.iter().take(OWNED_DIAGNOSED_MAX).map(|keyspace| of(&keyspace.name));
            join_all(each).await.into_iter().flatten().flatten().collect()
        }
        all => all.unwrap_or_default(),
    }
}

/// The keyspaces that the caller may see, cached for one polling interval.
pub(super) async fn table(
    site: &Site,
    caller: &Caller,
    stores: &[StoreSummary],
) -> Result<Arc<Table>, ApiError> {
    let slot = site.console.0.tables.of(&caller.cache_key());
    let mut last = slot.table.lock().await;
    if let Some(table) = last.as_ref().filter(|table| table.is_fresh(Instant::now())) {
        return Ok(Arc::clone(table));
    }
    let mut client = rpc::admin(site.service());
    let list = async {
        let list = client.list_keyspaces(caller.admin(ListKeyspacesRequest {})).await?.into_inner().keyspaces;
        let troubles = troubles(site, caller, &list).await;
        Ok::<_, Status>((list, troubles))
    };
    let alive: Vec<_> = stores.iter().filter(|store| store.alive).collect();
    let reports = join_all(alive.iter().map(|store| figures(site, caller, store)));
    let (list, reports) = tokio::join!(list, reports);
    let (list, troubles) = list?;
    let reports: Vec<_> =
        alive.iter().zip(reports).filter_map(|(store, reports)| Some((store.store, reports.ok()?))).collect();
    let before = last.take();
    let made = tokio::task::spawn_blocking(move || {
        let mut table = Table::new(list, &reports, before.as_deref(), Instant::now());
        for row in &mut table.rows {
            row.trouble = troubles.get(&row.name).copied();
        }
        table
    });
    let table = Arc::new(made.await.map_err(|error| Status::internal(error.to_string()))?);
    *last = Some(Arc::clone(&table));
    Ok(table)
}

pub(super) async fn keyspaces(State(site): State<Site>, req: ApiRequest) -> ApiResult<Page> {
    let query = &req.query;
    let by = SortColumn::named(query.text("sort"))
        .ok_or_else(|| ApiError::bad("keyspaces are sorted by name, state, leader, rate or size"))?;
    let down = match query.text("order") {
        "" => by.is_figure(),
        order => order == "down",
    };
    let (offset, limit) = (query.number("offset", 0)?, query.number("limit", 50)?.min(ROWS_MAX));
    let search = query.text("search").trim().to_lowercase();
    let only_unwell = query.text("state") == "unwell";
    let closed = match query.text("state") {
        "closed" => Some(true),
        "open" => Some(false),
        _ => None,
    };
    let stores = site.stores(&req.caller).await?;
    let table = table(&site, &req.caller, &stores).await?;
    let sorted = tokio::task::spawn_blocking(move || {
        let wanted = Filter { search: &search, only_unwell, closed, by, down };
        let name =
            |id: u64| stores.iter().find(|store| store.store == id).map_or("", |store| store.name.as_str());
        let found = table::find(&table.rows, wanted, |row| state(row, &stores).1, name);
        let rows = found.iter().skip(offset).take(limit).map(|at| shown(&table.rows[*at], &stores)).collect();
        let silent = stores.iter().filter(|store| !store.alive).map(|store| store.name.clone()).collect();
        Page { total: table.rows.len(), matched: found.len(), offset, limit, rows, silent }
    });
    Ok(Json(sorted.await.map_err(|error| Status::internal(error.to_string()))?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn availability_follows_the_live_replicas() {
        let of = |replicas: &[u64], alive: &[bool]| {
            let store = |(store, alive): (u64, &bool)| StoreSummary {
                store,
                alive: *alive,
                state: StoreState::Member.into(),
                ..StoreSummary::default()
            };
            let stores: Vec<_> = (1..).zip(alive).map(store).collect();
            let keyspace =
                Keyspace { replicas: replicas.to_vec(), replicas_wanted: 3, ..Keyspace::default() };
            availability(&Table::new(vec![keyspace], &[], None, Instant::now()).rows[0], &stores)
        };
        assert_eq!(of(&[1, 2, 3], &[true, true, true]), Availability::Available);
        assert_eq!(of(&[1], &[true]), Availability::Available, "one store cannot hold more");
        assert_eq!(of(&[1, 2], &[true, true, true]), Availability::UnderReplicated);
        assert_eq!(of(&[1, 2, 3], &[true, true, false]), Availability::UnderReplicated);
        assert_eq!(of(&[1, 2, 3], &[true, false, false]), Availability::Unavailable);
    }
}
