//! Copies operators and their tokens through the admin API: for a restore, a move, an import that replaces its keyspace, and the
//! promotion of a standby whose registry cannot mirror them. An owner's rights name groups by id, and a copy has another id.
//!
//! Once an admin exists, every caller must log in. The admin whose token the caller uses is therefore added first. Owners are added
//! last, after their keyspaces and logs exist. An existing operator keeps its role and credentials, which may have been reduced.

use std::collections::HashMap;

use futures_util::TryStreamExt as _;
use pontoon_common::UsageError;
use pontoon_proto::v1::keyspaces_client::KeyspacesClient;
use pontoon_proto::v1::operators_client::OperatorsClient;
use pontoon_proto::v1::{
    AddOperatorRequest, AddTokenRequest, ListOperatorsRequest, ListRetiredRequest, NewToken, Operator,
    OperatorRole, SaveRequest,
};
use pontoon_registry::{OperatorRecord, OperatorRole as Role, Operators};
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

async fn read_operators_at(store: &Store) -> Result<Option<Operators>, Status> {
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

/// The operators (accounts of the admin API) of a backup or of another cluster.
#[derive(Default)]
pub(crate) struct OperatorCopy {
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

impl OperatorCopy {
    /// `needs_login` says that the saved cluster had an admin. `live` are the target's operators.
    ///
    /// # Errors
    /// The restored cluster would lock the caller out, or require no login: the caller has no token of a restored admin, and the
    /// cluster has no admin yet.
    pub(crate) async fn new(
        operators: Operators,
        needs_login: bool,
        live: &Operators,
        session: &Session,
    ) -> anyhow::Result<Self> {
        let token = session.token_id.and_then(|id| operators.tokens.get(&id));
        let owner = token
            .filter(|token| token.is_good(crate::now_ms()))
            .and_then(|token| operators.by_name.get(&token.operator));
        let own =
            owner.filter(|owner| owner.role() == Role::Admin && !live.by_name.contains_key(&owner.name));
        let own = own.map(|owner| owner.name.clone());
        if needs_login && own.is_none() && !has_admin(session).await? {
            return Err(UsageError::new(
                "the backup has admins, so the restored cluster requires a login; give the token of one of them with \
                 --token-file, add an admin first (`pontoon operator add NAME --role admin`), or skip the operators with \
                 --without-operators",
            )
            .into());
        }
        Ok(Self { operators, own })
    }

    /// Selects the owners of one group.
    pub(crate) fn owners_of(mut operators: Operators, group: u64) -> Self {
        operators.by_name.retain(|_, record| record.role() == Role::Owner && record.owns.contains(&group));
        Self { operators, own: None }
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
        let mut records: Vec<_> =
            self.operators.by_name.values().filter(|record| record.role() != Role::Owner).collect();
        records.sort_by_key(|record| Some(&record.name) != self.own.as_ref());
        for record in records {
            let Some(existing) = existing.iter().find(|it| it.name == record.name) else {
                self.add(record, request(record, role(record)), session).await?;
                continue;
            };
            let mut saved = self.operators.tokens.iter().filter(|(_, token)| token.operator == record.name);
            if saved.any(|(id, _)| existing.tokens.iter().all(|token| token.id != *id))
                || (existing.role(), &existing.certificates) != (role(record), &record.certificates)
            {
                session.note(&format!(
                    "warning: the operator {} exists already, and keeps its own tokens and certificates, and its role",
                    record.name
                ));
            }
        }
        Ok(())
    }

    /// Gives groups the owners that they had. `names` has each group's name by its id in the other cluster. An owner that this
    /// cluster has already only gets the groups that `is_new` selects, because its rights may have been changed since an earlier run.
    pub(crate) async fn add_owners(
        &self,
        names: &HashMap<u64, String>,
        is_new: impl Fn(&str) -> bool,
        session: &Session,
    ) -> anyhow::Result<()> {
        let owners: Vec<_> =
            self.operators.by_name.values().filter(|record| record.role() == Role::Owner).collect();
        if owners.is_empty() {
            return Ok(());
        }
        let own = session.with_failover(read_operators).await?.unwrap_or_default();
        for record in owners {
            let name = &record.name;
            let groups: Vec<_> = record.owns.iter().filter_map(|id| names.get(id)).cloned().collect();
            if groups.is_empty() {
                session.note(&format!(
                    "the owner {name} is left out: none of its keyspaces and logs was restored"
                ));
            } else if self.is_known(record, &own) {
                for group in groups.iter().filter(|group| is_new(group)) {
                    let store = session.connect().await?;
                    let assigned = assign_owners(&store, group, std::slice::from_ref(name)).await;
                    assigned.map_err(|status| store.refusal(&status))?;
                }
            } else {
                let request = AddOperatorRequest { groups, ..request(record, OperatorRole::Owner) };
                match self.add(record, request, session).await.map_err(Error::from) {
                    Err(Error::Rejected { code: Code::AlreadyExists, .. }) => session.note(&format!(
                        "warning: the operator {name} exists already, and keeps its rights; check them with `pontoon operator list`"
                    )),
                    added => added?,
                }
            }
        }
        Ok(())
    }

    /// Whether `own` has this operator. One of the same name is the same only if they share a credential.
    fn is_known(&self, record: &OperatorRecord, own: &Operators) -> bool {
        let shares_token = self.operators.tokens.iter().any(|(id, token)| {
            token.operator == record.name
                && own
                    .tokens
                    .get(id)
                    .is_some_and(|it| it.operator == record.name && it.sha256 == token.sha256)
        });
        let shares_certificate =
            |it: &OperatorRecord| it.certificates.iter().any(|it| record.certificates.contains(it));
        own.by_name.get(&record.name).is_some_and(|it| shares_token || shares_certificate(it))
    }

    /// Adds an operator with its tokens, unless it has no way to log in.
    async fn add(
        &self,
        record: &OperatorRecord,
        request: AddOperatorRequest,
        session: &Session,
    ) -> anyhow::Result<()> {
        let now_ms = crate::now_ms();
        let mut own: Vec<_> = self
            .operators
            .tokens
            .iter()
            .filter(|(_, t)| t.operator == record.name && t.is_good(now_ms))
            .collect();
        // The caller needs its own token from the next call on.
        own.sort_by_key(|(id, _)| Some(**id) != session.token_id);
        let mut tokens = own.into_iter().map(|(id, t)| NewToken {
            id: *id,
            sha256: t.sha256.clone().into(),
            ends_ms: t.ends_ms,
        });
        let request = AddOperatorRequest { token: tokens.next(), ..request };
        if request.token.is_none() && request.certificates.is_empty() {
            session.note(&format!(
                "the operator {} is left out: it has no valid token and no certificate",
                record.name
            ));
            return Ok(());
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
        Ok(())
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

async fn list_owners(store: &Store) -> Result<Vec<Operator>, Status> {
    let mut client = OperatorsClient::new(store.channel.clone()).max_decoding_message_size(usize::MAX);
    let mut operators = store.in_time(client.list_operators(ListOperatorsRequest {})).await?.operators;
    operators.retain(|operator| operator.role() == OperatorRole::Owner);
    Ok(operators)
}

/// Whether a keyspace has an owner that `other` lacks; `false` if the caller may not list the owners.
pub(crate) async fn has_separate_owner(store: &Store, keyspace: &str, other: &str) -> anyhow::Result<bool> {
    let owns = |owner: &Operator, name: &str| owner.groups.iter().any(|group| group == name);
    match list_owners(store).await {
        Ok(owners) => Ok(owners.iter().any(|owner| owns(owner, keyspace) && !owns(owner, other))),
        Err(status) if is_denied(&status) => Ok(false),
        Err(status) => Err(store.refusal(&status)),
    }
}

/// Returns the names of a keyspace's owners. Only an admin may list them; any other caller gets a warning and no names.
pub(crate) async fn owner_names(store: &Store, keyspace: &str) -> anyhow::Result<Vec<String>> {
    match list_owners(store).await {
        Ok(owners) => {
            let owners = owners.into_iter().filter(|owner| owner.groups.iter().any(|name| name == keyspace));
            Ok(owners.map(|owner| owner.name).collect())
        }
        Err(status) if is_denied(&status) => {
            store.session().note(&format!(
                "warning: the keyspace {keyspace} gets a new id; if it has owners, an admin must assign it to them again"
            ));
            Ok(Vec::new())
        }
        Err(status) => Err(store.refusal(&status)),
    }
}

/// Makes the named operators owners of a keyspace. It replaces each operator's whole record, so it reads the
/// records again first, to keep changes made while the snapshot was copied.
pub(crate) async fn assign_owners(store: &Store, keyspace: &str, names: &[String]) -> Result<(), Status> {
    if names.is_empty() {
        return Ok(());
    }
    let mut client = KeyspacesClient::new(store.channel.clone()).max_decoding_message_size(usize::MAX);
    let deleted = store.in_time(client.list_retired(ListRetiredRequest {})).await?.keyspaces;
    let records = read_operators_at(store).await?.unwrap_or_default().by_name;
    for Operator { name, role, mut groups, certificates, .. } in list_owners(store).await? {
        if names.contains(&name) {
            // The list has the names of deleted keyspaces too, which other tenants may have taken.
            for gone in
                deleted.iter().filter(|it| records.get(&name).is_none_or(|own| own.owns.contains(&it.id)))
            {
                if let Some(at) = groups.iter().position(|group| *group == gone.name) {
                    groups.remove(at);
                }
            }
            groups.push(keyspace.to_owned());
            let request =
                AddOperatorRequest { name, role, groups, certificates, replace: true, ..Default::default() };
            store.in_time(OperatorsClient::new(store.channel.clone()).add_operator(request)).await?;
        }
    }
    Ok(())
}
