//! The overview's ranking of the fullest keyspaces.

use axum::extract::State;
use pontoon_registry::AUDIT_NAME;
use serde::Serialize;
use tonic::Status;

use super::keyspaces::{KeyspaceRow, shown, table};
use super::{ApiRequest, ApiResult, Json, Site};
use crate::table::Row;

/// The number of keyspaces in the ranking.
const RANKED_MAX: usize = 5;

#[derive(Serialize)]
pub(super) struct Tenants {
    /// The keyspaces that use the largest share of their quota; ties are ranked by size.
    fullest: Vec<KeyspaceRow>,
}

/// The tenants with the highest scores, among those that have one.
fn top(rows: &[Row], score: impl Fn(&Row) -> Option<(f64, u64)>) -> Vec<&Row> {
    let tenants = rows.iter().filter(|row| row.name != AUDIT_NAME);
    let mut scored: Vec<_> = tenants.filter_map(|row| Some((score(row)?, row))).collect();
    scored.sort_by(|(a, _), (b, _)| b.0.total_cmp(&a.0).then(b.1.cmp(&a.1)));
    scored.into_iter().take(RANKED_MAX).map(|(_, row)| row).collect()
}

pub(super) async fn tenants(State(site): State<Site>, req: ApiRequest) -> ApiResult<Tenants> {
    let stores = site.stores(&req.caller).await?;
    let table = table(&site, &req.caller, &stores).await?;
    let summary = tokio::task::spawn_blocking(move || {
        let show = |rows: Vec<&Row>| rows.into_iter().map(|row| shown(row, &stores)).collect();
        let fullness = |row: &Row| {
            let (size, quota) = row.size.filter(|(size, _)| *size > 0)?;
            Some((if quota == 0 { 0.0 } else { size as f64 / quota as f64 }, size))
        };
        Tenants { fullest: show(top(&table.rows, fullness)) }
    });
    Ok(Json(summary.await.map_err(|error| Status::internal(error.to_string()))?))
}
