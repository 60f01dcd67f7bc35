//! `pontoon.v1.Operators`: manages the users of the admin API and closed (private) keyspaces. The gateway's `rights.rs` defines
//! each role's permissions.

use pontoon_proto::v1 as api;
use pontoon_proto::v1::operators_server::Operators;
use pontoon_registry::{
    AUDIT_NAME, MetaReply, OperatorRecord, OperatorRole, Registry, check_operator_name, meta_command,
};
use tonic::{Request, Response, Status};

use super::AdminService;

fn role(role: api::OperatorRole) -> OperatorRole {
    match role {
        api::OperatorRole::Unspecified => OperatorRole::Unknown,
        api::OperatorRole::Viewer => OperatorRole::Viewer,
        api::OperatorRole::Operator => OperatorRole::Operator,
        api::OperatorRole::Admin => OperatorRole::Admin,
        api::OperatorRole::Owner => OperatorRole::Owner,
    }
}

fn api_role(role: OperatorRole) -> api::OperatorRole {
    match role {
        OperatorRole::Unknown => api::OperatorRole::Unspecified,
        OperatorRole::Viewer => api::OperatorRole::Viewer,
        OperatorRole::Operator => api::OperatorRole::Operator,
        OperatorRole::Admin => api::OperatorRole::Admin,
        OperatorRole::Owner => api::OperatorRole::Owner,
    }
}

fn operator(registry: &Registry, record: &OperatorRecord) -> api::Operator {
    let groups = record.owns.iter().filter_map(|id| registry.groups.get(id)).map(|group| group.name.clone());
    let mut groups: Vec<_> = groups.collect();
    groups.sort_unstable();
    let tokens = registry.operators.tokens.iter().filter(|(_, token)| token.operator == record.name);
    let mut tokens: Vec<_> = tokens
        .map(|(id, token)| api::Token { id: *id, made_ms: token.made_ms, ends_ms: token.ends_ms })
        .collect();
    tokens.sort_unstable_by_key(|token| (token.made_ms, token.id));
    api::Operator {
        name: record.name.clone(),
        role: api_role(record.role()).into(),
        groups,
        certificates: record.certificates.clone(),
        tokens,
    }
}

fn new_token(operator: String, token: api::NewToken, at_ms: u64) -> meta_command::AddToken {
    let api::NewToken { id, sha256, ends_ms } = token;
    meta_command::AddToken { operator, id, sha256: sha256.into(), ends_ms, at_ms }
}

/// Refuses a change that would replace, delete or throttle the audit log while the cluster has an admin. The
/// check runs before the change is proposed and not when it is applied, so that stores of every version apply
/// the registry's log alike.
pub(super) fn protect_audit_log(registry: &Registry, change: &meta_command::Change) -> Option<MetaReply> {
    use meta_command::Change;
    let name = match change {
        Change::CreateGroup(create) | Change::CreateClosedGroup(create) => &create.name,
        Change::CreateGroupWithin(within) => &within.create.name,
        Change::DeleteGroup(delete) => &delete.name,
        Change::RetireGroup(retire) => &retire.name,
        Change::UndeleteGroup(undelete) => &undelete.name,
        Change::ConfigureGroup(configure) => &registry.groups.get(&configure.group)?.name,
        Change::LimitGroup(limit) => &registry.groups.get(&limit.group)?.name,
        _ => return None,
    };
    (name == AUDIT_NAME && registry.operators.ask_for_login()).then(|| MetaReply {
        error: format!(
            "{AUDIT_NAME} is the audit log, which the stores manage: it cannot be created, deleted or limited"
        ),
        ..MetaReply::default()
    })
}

impl AdminService {
    pub(super) async fn change_operators(&self, change: meta_command::Change) -> Result<(), Status> {
        access_result(self.change(change).await?)
    }
}

/// Converts the registry's reply to a change of operators or certificates into the call's result.
pub(super) fn access_result(reply: MetaReply) -> Result<(), Status> {
    match reply {
        reply if reply.is_done() => Ok(()),
        MetaReply { exists: true, error, .. } => Err(Status::already_exists(error)),
        MetaReply { missing: true, error, .. } => Err(Status::not_found(error)),
        MetaReply { error, .. } => Err(Status::failed_precondition(error)),
    }
}

#[tonic::async_trait]
impl Operators for AdminService {
    async fn add_operator(
        &self,
        request: Request<api::AddOperatorRequest>,
    ) -> Result<Response<api::AddOperatorResponse>, Status> {
        let asked = request.into_inner();
        check_operator_name(&asked.name).map_err(Status::invalid_argument)?;
        if !asked.replace && asked.token.is_none() && !self.sees_certificates {
            return Err(Status::failed_precondition(
                "the operator could not log in: this store does not request client certificates (--tls-client-auth); give it a token",
            ));
        }
        self.catch_up().await;
        let registry = self.registry();
        let id = |name: &String| {
            let group = registry.group_named(name).map(|group| group.group);
            group.ok_or_else(|| {
                Status::not_found(format!("there is no keyspace or log {name:?}; create it first"))
            })
        };
        let record = OperatorRecord {
            role: role(asked.role()) as i32,
            owns: asked.groups.iter().map(id).collect::<Result<_, _>>()?,
            certificates: asked.certificates,
            name: asked.name.clone(),
        };
        let put = meta_command::PutOperator {
            operator: Some(record),
            token: asked.token.map(|token| new_token(asked.name.clone(), token, self.time_ms())),
            replace: asked.replace,
            locks_out: asked.open_to_all,
            at_ms: self.time_ms(),
        };
        access_result(self.put_operator(put).await?)?;
        let registry = self.registry();
        let added = registry.operators.by_name.get(&asked.name).map(|record| operator(&registry, record));
        Ok(Response::new(api::AddOperatorResponse { operator: added }))
    }

    async fn list_operators(
        &self,
        _: Request<api::ListOperatorsRequest>,
    ) -> Result<Response<api::ListOperatorsResponse>, Status> {
        self.catch_up().await;
        let registry = self.registry();
        let operators =
            registry.operators.by_name.values().map(|record| operator(&registry, record)).collect();
        let login_needed = registry.operators.ask_for_login();
        let join_tokens = registry.credentials.join_tokens().map(|(id, record)| api::JoinToken {
            token: Some(api::Token { id, made_ms: record.token.made_ms, ends_ms: record.token.ends_ms }),
            operator: record.token.operator.clone(),
            is_used: record.lineage != 0,
        });
        let mut join_tokens: Vec<_> = join_tokens.collect();
        join_tokens.sort_by_key(|join| join.token.map(|token| token.made_ms));
        Ok(Response::new(api::ListOperatorsResponse { operators, login_needed, join_tokens }))
    }

    async fn remove_operator(
        &self,
        request: Request<api::RemoveOperatorRequest>,
    ) -> Result<Response<api::RemoveOperatorResponse>, Status> {
        let api::RemoveOperatorRequest { name, open_to_all } = request.into_inner();
        let remove = meta_command::RemoveOperator { name, locks_out: open_to_all, at_ms: self.time_ms() };
        self.change_operators(meta_command::Change::RemoveOperator(remove)).await?;
        Ok(Response::new(api::RemoveOperatorResponse {}))
    }

    async fn add_token(
        &self,
        request: Request<api::AddTokenRequest>,
    ) -> Result<Response<api::AddTokenResponse>, Status> {
        let api::AddTokenRequest { operator, token } = request.into_inner();
        let token = token.ok_or_else(|| Status::invalid_argument("the request has no token"))?;
        self.change_operators(meta_command::Change::AddToken(new_token(operator, token, self.time_ms())))
            .await?;
        Ok(Response::new(api::AddTokenResponse {}))
    }

    async fn revoke_token(
        &self,
        request: Request<api::RevokeTokenRequest>,
    ) -> Result<Response<api::RevokeTokenResponse>, Status> {
        let api::RevokeTokenRequest { id, lock_out } = request.into_inner();
        self.catch_up().await;
        let registry = self.registry();
        let operator = registry.operators.tokens.get(&id).map(|token| token.operator.clone());
        let operator =
            operator.or_else(|| registry.credentials.join_token(id).map(|_| "a new store".to_owned()));
        let revoke = meta_command::RevokeToken { id, locks_out: lock_out, at_ms: self.time_ms() };
        self.change_operators(meta_command::Change::RevokeToken(revoke)).await?;
        Ok(Response::new(api::RevokeTokenResponse { operator: operator.unwrap_or_default() }))
    }
}
