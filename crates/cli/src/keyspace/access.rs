//! The call that closes or opens a keyspace.

use pontoon_proto::v1::keyspaces_client::KeyspacesClient;
use pontoon_proto::v1::{NewKeyspace, UpdateKeyspaceRequest};

use crate::Global;
use crate::connect::{Retry, ask_any};

pub(crate) async fn set_closed(name: &str, closed: bool, global: &Global) -> anyhow::Result<()> {
    let definition = Some(NewKeyspace { name: name.to_owned(), closed, ..NewKeyspace::default() });
    let request =
        UpdateKeyspaceRequest { definition, fields: vec!["closed".to_owned()], ..Default::default() };
    let updated = ask_any(global, Retry::Always, async |channel| {
        KeyspacesClient::new(channel).update_keyspace(request.clone()).await
    });
    updated.await.map(drop)
}
