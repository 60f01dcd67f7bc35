//! The overview's summary of all keyspaces: how many lack replicas, and which are the busiest and the fullest.

use axum::extract::State;
use pontoon_node::meta::AUDIT_NAME;
use serde::Serialize;
use tonic::Status;

use super::keyspaces::{Availability, KeyspaceRow, availability, shown, table};
use super::{ApiRequest, ApiResult, Json, Site};
use crate::table::Row;

/// The number of keyspaces in each ranking (busiest and fullest).
const RANKED_MAX: usize = 5;

#[derive(Serialize)]
pub(super) struct Tenants {
    unavailable: usize,
    under_replicated: usize,
    /// Whether the keyspaces' write rates are known. They need two samples.
    has_rates: bool,
    /// The keyspaces with the highest write rates.
    busiest: Vec<KeyspaceRow>,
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
        let count = |wanted| table.rows.iter().filter(|row| availability(row, &stores) == wanted).count();
        let show = |rows: Vec<&Row>| rows.into_iter().map(|row| shown(row, &stores)).collect();
        let fullness = |row: &Row| {
            let (size, quota) = row.size.filter(|(size, _)| *size > 0)?;
            Some((if quota == 0 { 0.0 } else { size as f64 / quota as f64 }, size))
        };
        Tenants {
            unavailable: count(Availability::Unavailable),
            under_replicated: count(Availability::UnderReplicated),
            has_rates: table.rows.iter().any(|row| row.rate.is_some()),
            busiest: show(top(&table.rows, |row| Some((row.rate.filter(|rate| *rate > 0.0)?, 0)))),
            fullest: show(top(&table.rows, fullness)),
        }
    });
    Ok(Json(summary.await.map_err(|error| Status::internal(error.to_string()))?))
}
