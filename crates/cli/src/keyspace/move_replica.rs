//! `pontoon keyspace move` and `pontoon log move` to a store of the same cluster.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use pontoon_proto::v1::keyspaces_client::KeyspacesClient;
use pontoon_proto::v1::{DescribeKeyspaceRequest, MoveRequest, MoveResponse};
use serde::Serialize;

use crate::Global;
use crate::client::pending::WAIT_DEFAULT;
use crate::connect::{Retry, ask, ask_any};
use crate::health::Names;
use crate::output::Hex;

const POLL_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Serialize)]
struct Moved {
    name: String,
    from: Hex,
    to: Hex,
}

/// Moves a replica, and waits for the move to complete.
pub(crate) async fn run(name: String, to: String, from: String, global: &Global) -> anyhow::Result<()> {
    // The store may choose the source. A retry must name it, or it could not tell its own move from an earlier one.
    let request = MoveRequest { name: name.clone(), to, from, detach: true };
    let decided = ask_any(global, Retry::Always, async |channel| {
        KeyspacesClient::new(channel).r#move(request.clone()).await
    })
    .await?;
    let is_log = crate::log::description::described(&name, global).await.is_ok();
    let [from, to] = [decided.from, decided.to].map(|store| Hex(store).to_string());
    let request = MoveRequest { name: name.clone(), to, from, detach: false };
    let moved = ask_any(global, Retry::Always, async |channel| {
        KeyspacesClient::new(channel).r#move(request.clone()).await
    });
    if !moved.await?.done {
        let moved = tokio::time::timeout(WAIT_DEFAULT, until_described_as_moved(&name, &decided, global));
        moved.await.context("the move continues; `pontoon moves` shows it")??;
    }
    let names = Names::ask(global).await;
    let moved = Moved { name, from: Hex(decided.from), to: Hex(decided.to) };
    global.output.print(&moved, |moved| {
        let (from, to) = (names.name(moved.from), names.name(moved.to));
        format!("{} {} has moved from {from} to {to}", if is_log { "log" } else { "keyspace" }, moved.name)
    })
}

/// Follows a move through a store before 0.5, whose call returns once the move has started.
async fn until_described_as_moved(name: &str, decided: &MoveResponse, global: &Global) -> anyhow::Result<()> {
    let request = DescribeKeyspaceRequest { name: name.to_owned() };
    loop {
        let found =
            ask(global, Retry::Always, async |client| client.describe_keyspace(request.clone()).await);
        let replicas = found.await?.keyspace.unwrap_or_default().replicas;
        ensure!(replicas.contains(&decided.to), "the move was cancelled, or the balancer has undone it");
        if !replicas.contains(&decided.from) {
            return Ok(());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
