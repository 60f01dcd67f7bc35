//! The deleted keyspaces that can still be undeleted.

use std::cmp::Reverse;

use axum::extract::State;
use pontoon_proto::v1::{ListRetiredRequest, RetiredKeyspace};
use serde::Serialize;

use super::{ApiRequest, ApiResult, Json, Site, id};
use crate::rpc;

const ROWS_MAX: usize = 20;

#[derive(Serialize)]
pub(super) struct Deleted {
    /// The number of deleted keyspaces that match the search.
    total: usize,
    /// The most recently deleted keyspaces that match the search.
    rows: Vec<Row>,
}

#[derive(Serialize)]
struct Row {
    name: String,
    id: String,
    at_ms: u64,
    until_ms: u64,
}

pub(super) async fn deleted(State(site): State<Site>, req: ApiRequest) -> ApiResult<Deleted> {
    let request = req.caller.admin(ListRetiredRequest {});
    let mut all = rpc::keyspaces(site.service()).list_retired(request).await?.into_inner().keyspaces;
    let search = req.query.text("search").trim().to_lowercase();
    all.retain(|keyspace| keyspace.name.contains(&search));
    all.sort_by_key(|keyspace| Reverse(keyspace.at_ms));
    let row = |keyspace: RetiredKeyspace| Row {
        name: keyspace.name,
        id: id(keyspace.id),
        at_ms: keyspace.at_ms,
        until_ms: keyspace.until_ms,
    };
    Ok(Json(Deleted { total: all.len(), rows: all.into_iter().take(ROWS_MAX).map(row).collect() }))
}
