//! Preserves a keyspace's owners (the operators who may manage it) when an import or a copy replaces it.
//! Ownership is bound to the keyspace's id, and the new keyspace has another id.

use std::collections::HashMap;

use pontoon_node::meta::{self, OperatorRecord, Operators};
use pontoon_proto::v1::keyspaces_client::KeyspacesClient;
use pontoon_proto::v1::operators_client::OperatorsClient;
use pontoon_proto::v1::{
    AddOperatorRequest, ListOperatorsRequest, ListRetiredRequest, Operator, OperatorRole,
};
use tonic::Status;

use super::operators::{OperatorRestore, read_operators, read_operators_at};
use crate::session::{Session, Store, is_denied};

async fn list_owners(store: &Store) -> Result<Vec<Operator>, Status> {
    let mut client = OperatorsClient::new(store.channel.clone()).max_decoding_message_size(usize::MAX);
    let mut operators = store.in_time(client.list_operators(ListOperatorsRequest {})).await?.operators;
    operators.retain(|operator| operator.role() == OperatorRole::Owner);
    Ok(operators)
}

/// Returns the names of a keyspace's owners. Only an admin may list them; any other caller gets a warning and no names.
pub(crate) async fn names(store: &Store, keyspace: &str) -> anyhow::Result<Vec<String>> {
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
pub(crate) async fn assign(store: &Store, keyspace: &str, names: &[String]) -> Result<(), Status> {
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

/// Gives groups the owners that they have in another cluster, whose operators are `saved`. `names` has the groups' names by their
/// ids in that cluster.
pub(crate) async fn adopt(
    session: &Session,
    mut saved: Operators,
    names: &HashMap<u64, String>,
) -> anyhow::Result<()> {
    saved.by_name.retain(|_, it| {
        it.role() == meta::OperatorRole::Owner && it.owns.iter().any(|id| names.contains_key(id))
    });
    if saved.by_name.is_empty() {
        return Ok(());
    }
    let own = session.with_failover(read_operators).await?.unwrap_or_default();
    for (name, record) in std::mem::take(&mut saved.by_name) {
        // An operator of this cluster is the saved one only if they share a credential.
        let shares_token = saved.tokens.iter().any(|(id, token)| {
            token.operator == name
                && own.tokens.get(id).is_some_and(|it| it.operator == name && it.sha256 == token.sha256)
        });
        let is_same = |it: &OperatorRecord| {
            shares_token || it.certificates.iter().any(|it| record.certificates.contains(it))
        };
        if !own.by_name.get(&name).is_some_and(is_same) {
            saved.by_name.insert(name, record);
            continue;
        }
        for group in record.owns.iter().filter_map(|id| names.get(id)) {
            let store = session.connect().await?;
            assign(&store, group, std::slice::from_ref(&name))
                .await
                .map_err(|status| store.refusal(&status))?;
        }
    }
    OperatorRestore::new(saved, session).await?.add_owners(names, session).await
}
