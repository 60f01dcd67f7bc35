//! The operators and their tokens. The admin API shows them to admins only, and never returns a token's secret.

use axum::body::Bytes;
use axum::extract::State;
use pontoon_proto::v1::{self as api, OperatorRole};
use serde::{Deserialize, Serialize};

use super::actions::Done;
use super::{ApiRequest, ApiResult, Json, Site, id, json_body, parse_id};
use crate::rpc;

#[derive(Serialize)]
pub(super) struct Operators {
    /// Whether there is an admin, without which the admin API is open to every client.
    login_needed: bool,
    operators: Vec<Operator>,
}

#[derive(Serialize)]
struct Operator {
    name: String,
    role: &'static str,
    owns: Vec<String>,
    certificates: Vec<String>,
    tokens: Vec<Token>,
}

#[derive(Serialize)]
struct Token {
    id: String,
    made_ms: u64,
    /// 0 if the token never expires.
    ends_ms: u64,
}

impl From<api::Operator> for Operator {
    fn from(operator: api::Operator) -> Self {
        let token =
            |token: &api::Token| Token { id: id(token.id), made_ms: token.made_ms, ends_ms: token.ends_ms };
        Self {
            role: match operator.role() {
                OperatorRole::Viewer => "viewer",
                OperatorRole::Operator => "operator",
                OperatorRole::Admin => "admin",
                OperatorRole::Owner => "owner",
                OperatorRole::Unspecified => "unknown",
            },
            tokens: operator.tokens.iter().map(token).collect(),
            name: operator.name,
            owns: operator.groups,
            certificates: operator.certificates,
        }
    }
}

pub(super) async fn list(State(site): State<Site>, req: ApiRequest) -> ApiResult<Operators> {
    let request = req.caller.admin(api::ListOperatorsRequest {});
    let response = rpc::operators(site.service()).list_operators(request).await?.into_inner();
    let operators = response.operators.into_iter().map(Operator::from).collect();
    Ok(Json(Operators { login_needed: response.login_needed, operators }))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Revoke {
    id: String,
}

/// Revokes a token. The admin API refuses if no admin could log in afterwards.
pub(super) async fn revoke(State(site): State<Site>, req: ApiRequest, body: Bytes) -> ApiResult<Done> {
    site.check_changes_allowed(&req).await?;
    let Revoke { id } = json_body(&body)?;
    let request = api::RevokeTokenRequest { id: parse_id(&id)?, lock_out: false };
    rpc::operators(site.service()).revoke_token(req.caller.admin(request)).await?;
    Ok(Json(Done {}))
}
