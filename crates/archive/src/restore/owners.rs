//! Preserves a keyspace's owners (the operators who may manage it) when an import or a promotion replaces it.
//! Ownership is bound to the keyspace's id, and the new keyspace has another id.

use pontoon_proto::v1::operators_client::OperatorsClient;
use pontoon_proto::v1::{AddOperatorRequest, ListOperatorsRequest, Operator, OperatorRole};
use tonic::Status;

use crate::session::{Store, is_denied};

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
    for Operator { name, role, mut groups, certificates, .. } in list_owners(store).await? {
        if names.contains(&name) {
            groups.push(keyspace.to_owned());
            let request =
                AddOperatorRequest { name, role, groups, certificates, replace: true, ..Default::default() };
            store.in_time(OperatorsClient::new(store.channel.clone()).add_operator(request)).await?;
        }
    }
    Ok(())
}
