//! Restores the operators and their tokens.
//!
//! Once an admin exists, every caller must log in. Admins are therefore added with a lower role first. Then the admin whose
//! token the caller uses, if any, is promoted before the others. Owners are added last, after their keyspaces and logs exist.

use std::collections::HashMap;

use futures_util::TryStreamExt as _;
use pontoon_cluster::UsageError;
use pontoon_node::meta::{OperatorRecord, OperatorRole as Role, Operators};
use pontoon_proto::v1::keyspaces_client::KeyspacesClient;
use pontoon_proto::v1::operators_client::OperatorsClient;
use pontoon_proto::v1::{
    AddOperatorRequest, AddTokenRequest, ListOperatorsRequest, NewToken, OperatorRole, SaveRequest,
};
use prost::Message as _;
use tonic::{Code, Status};

use crate::error::Error;
use crate::session::{Retry, Session, Store, is_denied, require_current};

/// Whether the cluster has an admin, which closed keyspaces require.
pub(crate) async fn has_admin(session: &Session) -> anyhow::Result<bool> {
    let store = session.connect().await?;
    match OperatorsClient::new(store.channel.clone()).list_operators(ListOperatorsRequest {}).await {
        Ok(listed) => Ok(listed.into_inner().login_needed),
        Err(status) if status.code() == Code::PermissionDenied => Ok(true),
        Err(status) => Err(store.refusal(&status)),
    }
}

/// Reads the operators; `None` if the caller may not.
pub(crate) async fn read_operators(store: Store) -> anyhow::Result<Option<Operators>> {
    read_operators_at(&store).await.map_err(|status| store.refusal(&status))
}

pub(super) async fn read_operators_at(store: &Store) -> Result<Option<Operators>, Status> {
    let read = async {
        let request = SaveRequest { name: String::new(), operators: true };
        let chunks =
            require_current(KeyspacesClient::new(store.channel.clone()).save(request).await?)?.into_inner();
        chunks.map_ok(|chunk| chunk.data.to_vec()).try_concat().await
    };
    match read.await {
        Ok(bytes) => Operators::decode(&bytes[..])
            .map(Some)
            .map_err(|_| Status::data_loss("the operators cannot be decoded")),
        Err(status) if is_denied(&status) => Ok(None),
        Err(status) => Err(status),
    }
}

/// The saved operators (accounts of the admin API) to restore.
pub(crate) struct OperatorRestore {
    operators: Operators,
    /// The name of the admin in the backup whose token the caller uses, if any.
    own: Option<String>,
}

fn role(record: &OperatorRecord) -> OperatorRole {
    match record.role() {
        Role::Viewer => OperatorRole::Viewer,
        Role::Operator => OperatorRole::Operator,
        Role::Admin => OperatorRole::Admin,
        Role::Owner => OperatorRole::Owner,
        Role::Unknown => OperatorRole::Unspecified,
    }
}

impl OperatorRestore {
    /// # Errors
    /// Restoring the saved admins would lock the caller out: it has none of their tokens, and the cluster has no admin yet.
    pub(crate) async fn new(operators: Operators, session: &Session) -> anyhow::Result<Self> {
        let token = session.token_id.and_then(|id| operators.tokens.get(&id));
        let owner = token.and_then(|token| operators.by_name.get(&token.operator));
        let own = owner.filter(|owner| owner.role() == Role::Admin).map(|owner| owner.name.clone());
        if operators.ask_for_login() && own.is_none() && !has_admin(session).await? {
            return Err(UsageError::new(
                "the backup has admins, so the restored cluster requires a login; give the token of one of them with \
                 --token-file, add an admin first (`pontoon operator add NAME --role admin`), or skip the operators with \
                 --without-operators",
            )
            .into());
        }
        Ok(Self { operators, own })
    }

    /// Whether the caller's token belongs to an admin in the backup, so that restoring the operators makes
    /// the caller an admin.
    pub(crate) fn has_admin(&self) -> bool {
        self.own.is_some()
    }

    /// Adds all operators except owners.
    pub(crate) async fn add_all_but_owners(&self, session: &Session) -> anyhow::Result<()> {
        if self.operators.by_name.is_empty() {
            return Ok(());
        }
        let listed = session.call(Retry::Idempotent, async |channel| {
            OperatorsClient::new(channel).list_operators(ListOperatorsRequest {}).await
        });
        let existing = listed.await?.operators;
        let mut admins = Vec::new();
        for record in self.operators.by_name.values().filter(|record| record.role() != Role::Owner) {
            let role = role(record);
            if let Some(existing) = existing.iter().find(|o| o.name == record.name && o.role() == role) {
                // Leave an existing operator's tokens unchanged: adding those from the backup could revive
                // one that this cluster has revoked.
                let mut saved =
                    self.operators.tokens.iter().filter(|(_, token)| token.operator == record.name);
                if saved.any(|(id, _)| existing.tokens.iter().all(|token| token.id != *id))
                    || existing.certificates != record.certificates
                {
                    session.note(&format!(
                        "warning: the operator {} exists already, and keeps its own tokens and certificates instead of the saved ones",
                        record.name
                    ));
                }
                continue;
            }
            let first = if role == OperatorRole::Admin { OperatorRole::Operator } else { role };
            if self.add(record, request(record, first), session).await? && role == OperatorRole::Admin {
                admins.push(record);
            }
        }
        admins.sort_by_key(|record| Some(&record.name) != self.own.as_ref());
        for record in admins {
            let request = AddOperatorRequest { replace: true, ..request(record, OperatorRole::Admin) };
            send(request, session).await?;
        }
        Ok(())
    }

    /// Adds the operators that own restored groups. The map gives each group's new name by its id in the
    /// backup.
    pub(crate) async fn add_owners(
        &self,
        names: &HashMap<u64, String>,
        session: &Session,
    ) -> anyhow::Result<()> {
        for record in self.operators.by_name.values().filter(|record| record.role() == Role::Owner) {
            let groups: Vec<_> = record.owns.iter().filter_map(|id| names.get(id)).cloned().collect();
            if groups.is_empty() {
                session.note(&format!(
                    "the owner {} is left out: none of its keyspaces and logs was restored",
                    record.name
                ));
                continue;
            }
            let added = self
                .add(record, AddOperatorRequest { groups, ..request(record, OperatorRole::Owner) }, session)
                .await;
            match added {
                // An earlier run may have added the owner with fewer keyspaces, or its rights were changed since.
                Err(error)
                    if matches!(
                        error.downcast_ref(),
                        Some(Error::Rejected { code: Code::AlreadyExists, .. })
                    ) =>
                {
                    session.note(&format!(
                        "warning: the operator {} exists already, and keeps its rights; check them with `pontoon operator list`",
                        record.name
                    ));
                }
                added => _ = added?,
            }
        }
        Ok(())
    }

    /// Adds an operator with its tokens. Returns `false` if it is skipped because it has no way to log in.
    async fn add(
        &self,
        record: &OperatorRecord,
        request: AddOperatorRequest,
        session: &Session,
    ) -> anyhow::Result<bool> {
        let now_ms = crate::now_ms();
        let own =
            self.operators.tokens.iter().filter(|(_, t)| t.operator == record.name && t.is_good(now_ms));
        let mut tokens =
            own.map(|(id, t)| NewToken { id: *id, sha256: t.sha256.clone().into(), ends_ms: t.ends_ms });
        let request = AddOperatorRequest { token: tokens.next(), ..request };
        if request.token.is_none() && request.certificates.is_empty() {
            session.note(&format!(
                "the operator {} is left out: it has no valid token and no certificate",
                record.name
            ));
            return Ok(false);
        }
        send(request, session).await?;
        for token in tokens {
            let request = AddTokenRequest { operator: record.name.clone(), token: Some(token) };
            session
                .call(Retry::Idempotent, async |channel| {
                    OperatorsClient::new(channel).add_token(request.clone()).await
                })
                .await?;
        }
        Ok(true)
    }
}

fn request(record: &OperatorRecord, role: OperatorRole) -> AddOperatorRequest {
    let (name, certificates) = (record.name.clone(), record.certificates.clone());
    AddOperatorRequest { name, role: role.into(), certificates, ..AddOperatorRequest::default() }
}

async fn send(request: AddOperatorRequest, session: &Session) -> anyhow::Result<()> {
    let added = session.call(Retry::Idempotent, async |channel| {
        OperatorsClient::new(channel).add_operator(request.clone()).await
    });
    added.await.map(drop)
}
