//! `pontoon keyspace move` and `pontoon log move` to a store of the same cluster.

use std::time::Duration;

use pontoon_proto::v1::keyspaces_client::KeyspacesClient;
use pontoon_proto::v1::{DescribeKeyspaceRequest, MoveRequest};
use serde::Serialize;

use crate::Global;
use crate::connect::{Retry, ask, ask_any};
use crate::health::Names;
use crate::output::{Hex, note};

/// The polling interval for the move's completion.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The number of polls after which the command reports that the move is still running.
const POLLS_BEFORE_NOTE: u32 = 25;

#[derive(Serialize)]
struct Moved {
    name: String,
    from: Hex,
    to: Hex,
}

/// Moves a replica, and waits for the move to complete.
pub(crate) async fn run(name: String, to: String, from: String, global: &Global) -> anyhow::Result<()> {
    let request = MoveRequest { name: name.clone(), to, from };
    let decided = ask_any(global, Retry::Always, async |channel| {
        KeyspacesClient::new(channel).r#move(request.clone()).await
    })
    .await?;
    let request = DescribeKeyspaceRequest { name: name.clone() };
    let is_log = crate::log::description::described(&name, global).await.is_ok();
    for polls in 0_u32.. {
        let replicas = if is_log {
            crate::log::description::described(&name, global).await?.log.unwrap_or_default().replicas
        } else {
            let found =
                ask(global, Retry::Always, async |client| client.describe_keyspace(request.clone()).await);
            found.await?.keyspace.unwrap_or_default().replicas
        };
        if replicas.contains(&decided.to) && !replicas.contains(&decided.from) {
            break;
        }
        if polls == POLLS_BEFORE_NOTE {
            note("the new replica is catching up; the move continues even if you interrupt this command");
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    let names = Names::ask(global).await;
    let moved = Moved { name, from: Hex(decided.from), to: Hex(decided.to) };
    global.output.print(&moved, |moved| {
        let (from, to) = (names.name(moved.from), names.name(moved.to));
        format!("{} {} has moved from {from} to {to}", if is_log { "log" } else { "keyspace" }, moved.name)
    })
}
