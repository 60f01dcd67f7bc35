//! `pontoon store drain` and `undrain`.

use std::time::{Duration, Instant};

use anyhow::bail;
use clap::Args;
use pontoon_proto::v1::placement_client::PlacementClient;
use pontoon_proto::v1::{CheckStopRequest, DrainStoreRequest, DrainStoreResponse};
use serde::Serialize;

use super::permit::check_stop;
use crate::Global;
use crate::connect::{Retry, ask_any};
use crate::output::note;
use crate::units;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

/// The flags of `store drain`.
#[derive(Args, Debug)]
pub(crate) struct DrainArgs {
    /// The store: its name, its peer address or the first digits of its id
    store: String,
    /// Return once the drain has started
    #[arg(long)]
    detach: bool,
    /// How long to wait for the drain; it continues afterwards
    #[arg(long, value_name = "D", default_value = "10m", value_parser = units::positive_duration)]
    wait: Duration,
}

#[derive(Serialize)]
struct Drained {
    name: String,
    /// The store's state: `draining`, `drained` or `member`.
    state: &'static str,
    /// The number of replicas that cannot move off the drained store.
    #[serde(skip_serializing_if = "Option::is_none")]
    replicas_left: Option<u64>,
}

async fn set_draining(store: String, undo: bool, global: &Global) -> anyhow::Result<DrainStoreResponse> {
    let request = DrainStoreRequest { store, undo, detach: true };
    ask_any(global, Retry::Always, async |channel| {
        PlacementClient::new(channel).drain_store(request.clone()).await
    })
    .await
}

pub(crate) async fn drain(args: DrainArgs, global: &Global) -> anyhow::Result<()> {
    let name = set_draining(args.store.clone(), false, global).await?.name;
    if args.detach {
        let draining = Drained { name, state: "draining", replicas_left: None };
        return global.output.print(&draining, |it| format!("store {} is draining", it.name));
    }
    let (start, mut noted) = (Instant::now(), Instant::now());
    let replicas_left = loop {
        let request = CheckStopRequest { store: args.store.clone(), ..CheckStopRequest::default() };
        let found = check_stop(request, global).await?;
        let leaders = found.leaders.saturating_sub(found.sole_voter);
        if found.movable_replicas == 0 && leaders == 0 {
            break Some(found.replicas);
        }
        let progress = format!("{} replicas and {leaders} leaders are still to move", found.movable_replicas);
        if start.elapsed() >= args.wait {
            bail!(
                "store {name} is not drained yet: {progress}; the drain continues, and `pontoon status` shows what blocks it"
            );
        }
        if noted.elapsed() >= PROGRESS_INTERVAL {
            note(&progress);
            noted = Instant::now();
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    };
    global.output.print(&Drained { name, state: "drained", replicas_left }, |it| {
        let kept = match it.replicas_left.unwrap_or(0) {
            0 => String::new(),
            left => format!("; it keeps {left} of its replicas, which no other store can take"),
        };
        format!(
            "store {0} is drained{kept}\n\
             run `pontoon store permit {0}` before you stop it, and `pontoon store undrain {0}` afterwards",
            it.name
        )
    })
}

pub(crate) async fn undrain(store: String, global: &Global) -> anyhow::Result<()> {
    let name = set_draining(store, true, global).await?.name;
    let member = Drained { name, state: "member", replicas_left: None };
    global.output.print(&member, |it| format!("store {} takes replicas and leaders again", it.name))
}
