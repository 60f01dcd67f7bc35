//! Changes to keyspaces. Each is one admin API call with the caller's credentials, so the API authorizes and audits it.

use axum::body::Bytes;
use axum::extract::State;
use axum::http::StatusCode;
use pontoon_proto::v1 as api;
use pontoon_registry::KeyspaceChange;
use serde::{Deserialize, Serialize};

use super::limits::Configured;
use super::{ApiRequest, ApiResult, Json, Site, json_body, parse_id};
use crate::error::ApiError;
use crate::rpc;

/// The response to a successful change.
#[derive(Serialize)]
pub(super) struct Done {}

impl Site {
    /// Drops the cached keyspace tables, so that the next page shows the change.
    pub(super) fn changed(&self) -> Json<Done> {
        self.console.0.tables.clear();
        Json(Done {})
    }

    /// Changes the definition of the keyspace `name`.
    pub(super) async fn update(
        &self,
        req: &ApiRequest,
        name: String,
        change: KeyspaceChange,
    ) -> ApiResult<Done> {
        if let Some(request) = change.into_update(name.clone()) {
            rpc::keyspaces(self.service()).update_keyspace(req.caller.admin(request)).await?;
        } else {
            // An empty change still fails for a keyspace that does not exist.
            let request = req.caller.admin(api::DescribeKeyspaceRequest { name });
            rpc::admin(self.service()).describe_keyspace(request).await?;
        }
        Ok(self.changed())
    }
}

/// Checks that the user typed the name of the keyspace or store, as the command line requires on a terminal.
pub(super) fn check_confirmation(name: &str, typed: &str) -> Result<(), ApiError> {
    if typed.trim() == name {
        return Ok(());
    }
    Err(ApiError::bad(format!("nothing was changed; type the name {name:?} to confirm")))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Create {
    name: String,
    /// The replica count; 0 means the cluster's default.
    #[serde(default)]
    replicas: u32,
    /// Without a value, the cluster's default applies.
    #[serde(default)]
    closed: Option<bool>,
    #[serde(default)]
    limits: Configured,
}

pub(super) async fn create(State(site): State<Site>, req: ApiRequest, body: Bytes) -> ApiResult<Done> {
    site.check_changes_allowed(&req).await?;
    let Create { name, replicas, closed, limits } = json_body(&body)?;
    let limits = Some(limits.0).filter(|limits| *limits != api::KeyspaceLimits::default());
    // Use the bulk call `CreateMany` for one keyspace, because only it takes both `closed` and limits.
    let request = api::CreateManyRequest {
        keyspaces: vec![api::NewKeyspace {
            name,
            replicas,
            limits,
            closed: closed == Some(true),
            ..Default::default()
        }],
    };
    let request = req.caller.admin(tokio_stream::once(request));
    let mut responses = rpc::keyspaces(site.service()).create_many(request).await?.into_inner();
    let outcome = responses.message().await?.and_then(|response| response.outcomes.into_iter().next());
    let outcome =
        outcome.ok_or_else(|| tonic::Status::internal("the store ended the stream without an outcome"))?;
    // Read the stream to its end, because the audit log records the call's outcome only then.
    responses.message().await?;
    if outcome.unchanged {
        return Err(ApiError::new(
            StatusCode::CONFLICT,
            format!("the keyspace {:?} exists already", outcome.name),
        ));
    }
    if !outcome.error.is_empty() {
        return Err(ApiError::bad(outcome.error));
    }
    // A cluster with an admin closes every new keyspace.
    if closed == Some(false) && !site.is_open(&req.caller).await {
        return site
            .update(&req, outcome.name, KeyspaceChange { closed: Some(false), ..KeyspaceChange::default() })
            .await;
    }
    Ok(site.changed())
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ChangeLimits {
    name: String,
    limits: Configured,
}

pub(super) async fn limits(State(site): State<Site>, req: ApiRequest, body: Bytes) -> ApiResult<Done> {
    site.check_changes_allowed(&req).await?;
    let ChangeLimits { name, limits } = json_body(&body)?;
    site.update(&req, name, KeyspaceChange { limits: Some(limits.0), ..KeyspaceChange::default() }).await
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ChangeAccess {
    name: String,
    closed: bool,
    #[serde(default)]
    confirm: String,
}

pub(super) async fn access(State(site): State<Site>, req: ApiRequest, body: Bytes) -> ApiResult<Done> {
    site.check_changes_allowed(&req).await?;
    let ChangeAccess { name, closed, confirm } = json_body(&body)?;
    check_confirmation(&name, &confirm)?;
    site.update(&req, name, KeyspaceChange { closed: Some(closed), ..KeyspaceChange::default() }).await
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Delete {
    name: String,
    /// The keyspace id that the page showed. It prevents deleting a newer keyspace of the same name.
    id: String,
    /// The period during which the keyspace can be undeleted. 0 removes the data at once, even if the
    /// keyspace is already deleted.
    grace_ms: u64,
    #[serde(default)]
    confirm: String,
}

pub(super) async fn delete(State(site): State<Site>, req: ApiRequest, body: Bytes) -> ApiResult<Done> {
    site.check_changes_allowed(&req).await?;
    let Delete { name, id, grace_ms, confirm } = json_body(&body)?;
    check_confirmation(&name, &confirm)?;
    let request = api::RetireRequest { name, id: parse_id(&id)?, grace_ms: Some(grace_ms) };
    rpc::keyspaces(site.service()).retire(req.caller.admin(request)).await?;
    Ok(site.changed())
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Purge {
    name: String,
    id: String,
    #[serde(default)]
    confirm: String,
}

/// Removes the data of a deleted keyspace. Unlike [`delete`], it refuses a keyspace that was undeleted since the page was loaded.
pub(super) async fn purge(State(site): State<Site>, req: ApiRequest, body: Bytes) -> ApiResult<Done> {
    site.check_changes_allowed(&req).await?;
    let Purge { name, id, confirm } = json_body(&body)?;
    check_confirmation(&name, &confirm)?;
    let (id, mut client) = (parse_id(&id)?, rpc::keyspaces(site.service()));
    let deleted = client.list_retired(req.caller.admin(api::ListRetiredRequest {})).await?.into_inner();
    if !deleted.keyspaces.iter().any(|keyspace| keyspace.id == id) {
        let message = format!("nothing was changed; {name:?} is no longer among the deleted keyspaces");
        return Err(ApiError::new(StatusCode::CONFLICT, message));
    }
    client.retire(req.caller.admin(api::RetireRequest { name, id, grace_ms: Some(0) })).await?;
    Ok(site.changed())
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Undelete {
    name: String,
    id: String,
    /// The name to undelete the keyspace under; empty keeps its old name.
    #[serde(default)]
    new_name: String,
}

pub(super) async fn undelete(State(site): State<Site>, req: ApiRequest, body: Bytes) -> ApiResult<Done> {
    site.check_changes_allowed(&req).await?;
    let Undelete { name, id, new_name } = json_body(&body)?;
    let request = api::UndeleteRequest { name, id: parse_id(&id)?, new_name };
    rpc::keyspaces(site.service()).undelete(req.caller.admin(request)).await?;
    Ok(site.changed())
}
