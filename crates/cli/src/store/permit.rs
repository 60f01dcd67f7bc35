//! `pontoon store can-stop` and `permit`.

use std::time::{Duration, Instant};

use anyhow::bail;
use clap::Args;
use pontoon_proto::v1::placement_client::PlacementClient;
use pontoon_proto::v1::store_maintenance_client::StoreMaintenanceClient;
use pontoon_proto::v1::{
    AcquirePermitRequest, CheckStopRequest, CheckStopResponse, GroupSample, ReleasePermitRequest,
};
use serde::Serialize;

use crate::Global;
use crate::connect::{Retry, ask_any};
use crate::output::note;
use crate::units;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The flags of `store can-stop`.
#[derive(Args, Debug)]
pub(crate) struct StopArgs {
    /// The store: its name, its peer address or the first digits of its id
    store: String,
    /// Accept the outage of keyspaces that are meant to have fewer than three replicas
    #[arg(long)]
    ignore_unreplicated: bool,
}

/// The flags of `store permit`.
#[derive(Args, Debug)]
pub(crate) struct PermitArgs {
    #[command(flatten)]
    stop: StopArgs,
    /// How long the permit lasts if the store does not start again; at most a day
    #[arg(long, value_name = "D", default_value = "10m", value_parser = units::positive_duration)]
    lasts: Duration,
    /// How long to wait until the store may stop
    #[arg(long, value_name = "D", default_value = "0s", value_parser = units::grace)]
    wait: Duration,
    /// The name of the permit's holder, which alone can renew and release it [default: USER@HOST]
    #[arg(long, value_name = "NAME")]
    holder: Option<String>,
    /// End the permit without a restart of the store
    #[arg(long)]
    release: bool,
}

#[derive(Serialize)]
struct Verdict {
    name: String,
    safe: bool,
    /// The number of groups that would lose their quorum if the store stopped.
    unavailable: u64,
    /// The names of some of those groups.
    groups: Vec<String>,
    reasons: Vec<String>,
}

impl Verdict {
    fn new(name: String, unavailable: Option<GroupSample>, reasons: Vec<String>) -> Self {
        let GroupSample { count, names } = unavailable.unwrap_or_default();
        Self { name, safe: count == 0, unavailable: count, groups: names, reasons }
    }

    fn refusal(&self) -> String {
        let more = if self.unavailable > self.groups.len() as u64 { ", ..." } else { "" };
        let summary = match self.unavailable {
            0 => format!("no: the permit for {} is refused", self.name),
            count => {
                format!("no: groups that need {}: {count} ({}{more})", self.name, self.groups.join(", "))
            }
        };
        let reasons = self.reasons.iter().map(|reason| format!("  - {reason}"));
        std::iter::once(summary).chain(reasons).collect::<Vec<_>>().join("\n")
    }

    /// Prints the verdict, with the text `consent` if the stop is safe. Fails if it is not.
    fn print(&self, consent: &str, global: &Global) -> anyhow::Result<()> {
        global.output.print(self, |it| if it.safe { consent.to_owned() } else { it.refusal() })?;
        if !self.safe {
            bail!("store {} cannot stop safely now; wait for the other stores, or drain it first", self.name);
        }
        Ok(())
    }
}

/// Asks what would become unavailable without a store, and how far its drain is.
pub(super) async fn check_stop(
    request: CheckStopRequest,
    global: &Global,
) -> anyhow::Result<CheckStopResponse> {
    ask_any(global, Retry::Always, async |channel| {
        PlacementClient::new(channel).check_stop(request.clone()).await
    })
    .await
}

async fn check(args: &StopArgs, global: &Global) -> anyhow::Result<Verdict> {
    let request =
        CheckStopRequest { store: args.store.clone(), ignore_unreplicated: args.ignore_unreplicated };
    let found = check_stop(request, global).await?;
    Ok(Verdict::new(found.name, found.unavailable, found.unfit))
}

pub(crate) async fn can_stop(args: &StopArgs, global: &Global) -> anyhow::Result<()> {
    let verdict = check(args, global).await?;
    verdict.print(&format!("yes: every group keeps its quorum without {}", verdict.name), global)
}

/// Returns a name that stays the same when the command is run again, and differs between operators.
fn default_holder() -> String {
    let user = ["SUDO_USER", "USER"].into_iter().find_map(|name| std::env::var(name).ok());
    format!("{}@{}", user.as_deref().unwrap_or("unknown"), pontoon_platform::internal::host_name())
}

async fn release(store: String, holder: String, global: &Global) -> anyhow::Result<()> {
    #[derive(Serialize)]
    struct Released {
        name: String,
        released: bool,
    }
    let request = ReleasePermitRequest { store, holder };
    let response = ask_any(global, Retry::Always, async |channel| {
        StoreMaintenanceClient::new(channel).release_permit(request.clone()).await
    })
    .await?;
    global.output.print(&Released { name: response.name, released: response.released }, |it| {
        match it.released {
            true => format!("released the permit for {}", it.name),
            false => format!("{} has no permit", it.name),
        }
    })
}

async fn acquire(request: &AcquirePermitRequest, global: &Global) -> anyhow::Result<Verdict> {
    let response = ask_any(global, Retry::Always, async |channel| {
        StoreMaintenanceClient::new(channel).acquire_permit(request.clone()).await
    })
    .await?;
    let safe = response.permit.is_some();
    Ok(Verdict { safe, ..Verdict::new(response.name, response.unavailable, response.reasons) })
}

pub(crate) async fn permit(args: PermitArgs, global: &Global) -> anyhow::Result<()> {
    let holder = args.holder.unwrap_or_else(default_holder);
    if args.release {
        return release(args.stop.store, holder, global).await;
    }
    let request = AcquirePermitRequest {
        store: args.stop.store.clone(),
        holder,
        ttl_ms: u64::try_from(args.lasts.as_millis().max(1)).unwrap_or(u64::MAX),
        ignore_unreplicated: args.stop.ignore_unreplicated,
    };
    let (start, mut noted) = (Instant::now(), String::new());
    let mut verdict = acquire(&request, global).await?;
    while !verdict.safe && start.elapsed() < args.wait {
        if verdict.refusal() != noted {
            noted = verdict.refusal();
            note(&format!("waiting; {noted}"));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
        // Poll with the check, because each request for a permit is recorded in the audit log.
        verdict = check(&args.stop, global).await?;
        if verdict.safe {
            verdict = acquire(&request, global).await?;
        }
    }
    let lasts = humantime::format_duration(args.lasts);
    let consent = format!("stop {} within {lasts}; the permit ends when it starts again", verdict.name);
    verdict.print(&consent, global)
}
