//! The caller's login and role, and the identity of the store.

use axum::extract::State;
use pontoon_node::meta::DEFAULT_NAME;
use pontoon_proto::v1::{IdentityRequest, ListOperatorsRequest, TrendsRequest};
use serde::Serialize;
use tonic::Code;

use super::{ApiRequest, ApiResult, Json, Site, id};
use crate::rpc;

#[derive(Default, Serialize)]
pub(super) struct Session {
    /// `none` if the cluster requires no login; otherwise `needed` or `given`.
    login: &'static str,
    /// The caller is an owner, and sees only its own keyspaces.
    owner: bool,
    /// The caller's role, if it is logged in. The page uses it only to hide controls.
    role: Option<&'static str>,
    /// The caller's role, or the listener, allows no changes to keyspaces.
    read_only: bool,
    store: Option<Store>,
}

#[derive(Serialize)]
struct Store {
    id: String,
    name: String,
    cluster: String,
    cluster_name: Option<String>,
    version: String,
}

pub(super) async fn session(State(site): State<Site>, req: ApiRequest) -> ApiResult<Session> {
    let own = rpc::admin(site.service()).identity(req.caller.admin(IdentityRequest {})).await;
    let own = match own {
        Ok(own) => own.into_inner(),
        Err(status) if status.code() == Code::Unauthenticated => {
            return Ok(Json(Session { login: "needed", ..Session::default() }));
        }
        Err(status) => return Err(status.into()),
    };
    // `Identity` needs a login unless the cluster is open, so the caller has a token or an operator's certificate.
    let login = if site.is_open(&req.caller).await { "none" } else { "given" };
    // The admin API does not report the role, so calls that need one serve as probes. Only owners may not read trends.
    let request = req.caller.admin(TrendsRequest { points_max: 1 });
    let of_all = rpc::console(site.service()).trends(request).await;
    let owner = of_all.is_err_and(|status| status.code() == Code::PermissionDenied);
    let mut operators = rpc::operators(site.service());
    let role = match login {
        "given" if owner => Some("owner"),
        "given" if site.check_reads_data(&req.caller, DEFAULT_NAME).await.is_err() => Some("viewer"),
        "given" => match operators.list_operators(req.caller.admin(ListOperatorsRequest {})).await {
            Err(status) if status.code() == Code::PermissionDenied => Some("operator"),
            _ => Some("admin"),
        },
        _ => None,
    };
    let read_only =
        matches!(role, Some("owner" | "viewer")) || site.check_changes_allowed(&req).await.is_err();
    let cluster_name = site.console.0.cluster_name.clone();
    let store = Store {
        id: id(own.store),
        name: own.name,
        cluster: id(own.cluster),
        cluster_name,
        version: own.version,
    };
    Ok(Json(Session { login, owner, role, read_only, store: Some(store) }))
}
