//! Draining a store, and whether it can stop without making a group unavailable.

use axum::body::Bytes;
use axum::extract::State;
use axum::http::StatusCode;
use pontoon_proto::v1::{CheckStopRequest, DrainStoreRequest};
use serde::{Deserialize, Serialize};

use super::actions::{Done, check_confirmation};
use super::{ApiRequest, ApiResult, Json, Site, id, json_body, parse_id};
use crate::error::ApiError;
use crate::rpc;

#[derive(Serialize)]
pub(super) struct Progress {
    /// The number of the store's replicas, not counting its replica of the registry.
    replicas: u64,
    /// The number of replicas that a drain still has to move. The store's remaining replicas stay, because no
    /// other store can take them.
    replicas_to_move: u64,
    /// The number of Raft leaderships that a drain still has to transfer away from the store.
    leaders_to_move: u64,
    /// The number of groups that would lose their quorum if the store stopped now.
    would_fail: u64,
    /// The names of some of the groups that would lose their quorum if the store stopped now.
    groups: Vec<String>,
    /// Each other store that does not count towards a quorum now, with the reason.
    reasons: Vec<String>,
}

pub(super) async fn status(State(site): State<Site>, req: ApiRequest) -> ApiResult<Progress> {
    let request = req
        .caller
        .admin(CheckStopRequest { store: id(parse_id(req.query.text("store"))?), ..Default::default() });
    let found = rpc::placement(site.service()).check_stop(request).await?.into_inner();
    let unavailable = found.unavailable.unwrap_or_default();
    Ok(Json(Progress {
        replicas: found.replicas,
        replicas_to_move: found.movable_replicas,
        leaders_to_move: found.leaders.saturating_sub(found.sole_voter),
        would_fail: unavailable.count,
        groups: unavailable.names,
        reasons: found.unfit,
    }))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct SetDraining {
    /// The store's id.
    store: String,
    /// `false` ends the drain.
    draining: bool,
    /// The store's name, which the user types to confirm the drain. Ending a drain needs no confirmation.
    #[serde(default)]
    confirm: String,
}

pub(super) async fn set(State(site): State<Site>, req: ApiRequest, body: Bytes) -> ApiResult<Done> {
    site.check_changes_allowed(&req).await?;
    let SetDraining { store, draining, confirm } = json_body(&body)?;
    let store_id = parse_id(&store)?;
    let stores = site.stores(&req.caller).await?;
    let Some(found) = stores.iter().find(|found| found.store == store_id) else {
        return Err(ApiError::new(StatusCode::NOT_FOUND, format!("the cluster has no store {store}")));
    };
    if draining {
        check_confirmation(&found.name, &confirm)?;
    }
    // The page shows the progress.
    let request = DrainStoreRequest { store: id(store_id), undo: !draining, detach: true };
    rpc::placement(site.service()).drain_store(req.caller.admin(request)).await?;
    Ok(site.changed())
}
