//! The caller's login and role, and the identity of the store.

use axum::extract::State;
use pontoon_registry::OperatorRole;
use serde::Serialize;
use tonic::Code;

use super::{ApiRequest, ApiResult, Identified, Json, Shared, Site, id};

#[derive(Default, Serialize)]
pub(super) struct Session {
    /// The login state: `none` if the cluster requires no login, `needed` if the caller has not logged in, or
    /// else `given`.
    login: &'static str,
    /// The caller's name, if it is logged in.
    operator: Option<String>,
    /// The caller is an owner, and sees only its own keyspaces.
    owner: bool,
    /// The caller's role, if it is logged in. The page uses it only to hide controls.
    role: Option<&'static str>,
    /// Whether the caller's role, or the listener that it connected to, forbids changes to keyspaces.
    read_only: bool,
    /// The listener accepts changes from this client.
    accepts_changes: bool,
    /// The store has a continuous backup to restore from.
    has_backup: bool,
    /// Clients authenticate with certificates, so the console can issue credentials.
    uses_certificates: bool,
    store: Option<ServingStore>,
}

#[derive(Serialize)]
struct ServingStore {
    id: String,
    name: String,
    cluster: String,
    cluster_name: Option<String>,
    version: String,
}

pub(super) async fn session(State(site): State<Site>, req: ApiRequest) -> ApiResult<Session> {
    let Identified { operator, store: identity, .. } = match site.identify(&req.caller).await {
        Ok(found) => found,
        Err(status) if status.code() == Code::Unauthenticated => {
            return Ok(Json(Session { login: "needed", ..Session::default() }));
        }
        Err(status) => return Err(status.into()),
    };
    // The `Identity` call has succeeded. Unless the cluster requires no login, the caller therefore has a
    // token or an operator's certificate.
    let has_login = !site.is_open(&req.caller).await;
    let role = has_login.then_some(match operator.role {
        OperatorRole::Admin => "admin",
        OperatorRole::Operator => "operator",
        OperatorRole::Owner => "owner",
        OperatorRole::Viewer | OperatorRole::Unknown => "viewer",
    });
    let accepts_changes = site.check_changes_allowed(&req).await.is_ok();
    let Shared { parts, options, .. } = &*site.console.0;
    Ok(Json(Session {
        login: if has_login { "given" } else { "none" },
        operator: has_login.then(|| operator.name.to_string()),
        owner: role == Some("owner"),
        role,
        read_only: matches!(role, Some("owner" | "viewer")) || !accepts_changes,
        accepts_changes,
        has_backup: options.backup.is_some(),
        uses_certificates: parts.asks_for_certificates,
        store: Some(ServingStore {
            id: id(identity.store),
            name: identity.name,
            cluster: id(identity.cluster),
            cluster_name: options.cluster_name.clone(),
            version: identity.version,
        }),
    }))
}
