//! The drill of planned hand-overs. One tenant has a real kube-apiserver, a modelled one, writers and a watcher. Its keyspace
//!
//! 1. switches over to a standby;
//! 2. is filled, and moves to a third cluster, while a store of that cluster fails;
//! 3. moves back, by a command that crashes after it has fenced the keyspace;
//! 4. loses the filler, and is rewound.
//!
//! Each command is killed once, and run again.

mod filler;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use clap::Args;
use pontoon_harness::Proxy;
use tokio::sync::watch;
use tokio::task::{JoinSet, LocalSet};
use tokio::time::sleep;

use super::tenant::{Comparison, Destination, Tenant};
use super::{Drill, ZONES};
use crate::kubernetes::ControlPlane;
use crate::soak::credentials::issue_for_keyspace;
use crate::soak::recorder::{DEADLINE, retry};
use crate::soak::session::Credentials;
use crate::soak::site::{Lab, Site};
use crate::soak::stores;

const KEYSPACE: &str = "tenant";
const SWITCHOVER_TARGET: Duration = Duration::from_secs(5);
const PAUSE_TARGET: Duration = Duration::from_secs(2);
/// The timeout of a command that handles the whole keyspace, and of the API server's start.
const LONG_TIMEOUT: Duration = Duration::from_secs(900);
const WRITE_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Debug, Args)]
pub(crate) struct HandoverArguments {
    /// The pontoon binary; default: the one next to this program.
    #[arg(long, value_name = "BIN")]
    pontoon: Option<PathBuf>,
    /// The size of the keyspace that is moved and rewound, in megabytes.
    #[arg(long, default_value_t = 1000, default_value_if("quick", "true", "20"))]
    megabytes: u64,
    /// The tenant's writes per second.
    #[arg(long, default_value_t = 500, default_value_if("quick", "true", "20"))]
    rate: u32,
    /// Use three stores for each cluster instead of five, and a small load.
    #[arg(long)]
    quick: bool,
    /// Also fail if a pause misses its target. Lost writes, missed events and relists always fail the drill.
    #[arg(long)]
    timed: bool,
}

/// The tenant's clients.
struct Clients<'a> {
    drill: Drill<'a>,
    tenant: Arc<Tenant>,
    /// Stand for the DNS records of the real API server's endpoints.
    names: Vec<Proxy>,
    plane: ControlPlane,
    config_maps: Vec<String>,
    comparison: Comparison,
}

impl Clients<'_> {
    fn point_at(&self, site: &Site) {
        self.drill.point_at(site);
        for (name, address) in self.names.iter().zip(&site.stores.addresses) {
            name.route(vec![address.clone()]);
        }
    }

    /// Waits until the real API server and the writers are served. Returns the time that the API server has taken.
    async fn until_served(&mut self) -> anyhow::Result<Duration> {
        let start = Instant::now();
        self.config_maps.push(self.plane.create_config_map(DEADLINE).await?);
        let took = start.elapsed();
        self.drill.until_served(Tenant::all).await.map(|()| took)
    }

    /// Checks that the writes have survived, and that the watches have delivered them.
    async fn compare(&mut self) -> anyhow::Result<()> {
        for name in &self.config_maps {
            self.plane.until_cached(name, DEADLINE).await?;
        }
        self.comparison =
            std::mem::take(&mut self.comparison).merge(Arc::clone(&self.tenant).compare().await?);
        Ok(())
    }
}

/// Runs the drill, and returns whether it met its targets.
pub(crate) async fn run(arguments: &HandoverArguments) -> anyhow::Result<bool> {
    let lab = Lab::new(arguments.pontoon.as_deref()).await?;
    let outcome = LocalSet::new().run_until(Box::pin(drill(&lab, arguments))).await;
    lab.finish(outcome)
}

/// Starts a command, and kills it once `is_due` succeeds, unless it ends first.
async fn kill_once(
    site: &Site,
    line: &str,
    is_due: impl AsyncFnMut() -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    // Dropping the first future kills the command's process.
    tokio::select! {
        ended = site.cli.run_long(line, LONG_TIMEOUT) => ended.map(drop),
        due = retry(is_due) => due,
    }
}

fn move_to(site: &Site, flags: &str) -> String {
    format!("keyspace move {KEYSPACE} --to {} {flags}", site.dir.join("cluster/admin/pontoon.toml").display())
}

/// Creates the tenant's keyspace in the first site, and starts its clients. They trust the CAs of all sites in `bundle`.
async fn start_clients<'a>(
    mut drill: Drill<'a>,
    site: &Site,
    bundle: &std::path::Path,
) -> anyhow::Result<Clients<'a>> {
    site.cli.run_until_success(&format!("keyspace create {KEYSPACE} --closed --storage 8GiB")).await?;
    let (credentials, _) = issue_for_keyspace(&site.cli, &site.dir, KEYSPACE, "").await?;
    let mut names = Vec::new();
    for address in &site.stores.addresses[..ZONES.len()] {
        names.push(Proxy::start(vec![address.clone()]).await);
    }
    let urls: Vec<_> = names.iter().map(|name| format!("https://{}", name.address)).collect();
    let stem = credentials.certificate.as_deref().context("the tenant has no certificate")?.display();
    let flags = [
        format!("--etcd-servers={}", urls.join(",")),
        format!("--etcd-cafile={}", bundle.display()),
        format!("--etcd-certfile={stem}.pem"),
        format!("--etcd-keyfile={stem}.key"),
    ];
    let mut plane = ControlPlane::start(drill.lab.dir.path(), &flags)?;
    plane.until_served("/readyz", LONG_TIMEOUT).await?;
    drill.point_at(site);
    let tenant = Arc::new(Tenant::new(KEYSPACE.to_owned(), credentials, drill.destination.subscribe(), true));
    drill.tenants.push(Arc::clone(&tenant));
    Ok(Clients { drill, tenant, names, plane, config_maps: Vec::new(), comparison: Comparison::default() })
}

/// Returns the time from the change of the name until the real API server has written.
async fn switch_over(clients: &mut Clients<'_>, standby: &Site) -> anyhow::Result<Duration> {
    let is_ready = async || standby.cli.run("standby promote --dry-run").await;
    retry(is_ready).await?;
    let is_promoted = async || {
        let state = standby.cli.run("standby promote --force --dry-run").await?;
        ensure!(!state["promoted"][0].is_null(), "no keyspace is promoted");
        Ok(())
    };
    kill_once(standby, "standby promote", is_promoted).await?;
    standby.cli.run_long("standby promote", DEADLINE).await?;
    clients.point_at(standby);
    clients.until_served().await
}

/// Returns the time of the copy, the rate of writes meanwhile, and their longest pause during the hand-over.
async fn move_away(
    clients: &mut Clients<'_>,
    from: &Site,
    to: &Site,
) -> anyhow::Result<(Duration, f64, Duration)> {
    let (start, copy) = (Instant::now(), move_to(to, "--copy-only"));
    let has_begun = async || {
        let described = to.cli.run(&format!("keyspace describe {KEYSPACE}")).await?;
        ensure!(described["restore"]["pieces"].as_u64() > Some(0), "the copy is empty");
        Ok(())
    };
    kill_once(from, &copy, has_begun).await?;
    let fail = async {
        sleep(Duration::from_millis(500)).await;
        to.stores.kill(0).await?;
        sleep(Duration::from_secs(2)).await;
        to.stores.start(0)
    };
    tokio::try_join!(from.cli.run_long(&copy, LONG_TIMEOUT), fail)?;
    let (copied, (rate, _)) = (start.elapsed(), clients.tenant.service_since(start));
    clients.drill.log("the copy is verified");
    retry(async || to.status().await).await?;
    clients.point_at(to);
    let start = Instant::now();
    let output = from.cli.run_long(&move_to(to, ""), LONG_TIMEOUT).await?;
    clients.drill.log(output.lines().next().unwrap_or_default());
    clients.until_served().await?;
    Ok((copied, rate, clients.tenant.service_since(start).1))
}

async fn move_back(clients: &mut Clients<'_>, from: &Site, to: &Site) -> anyhow::Result<()> {
    let crashed = from.cli.run_long(&move_to(to, "--failure-test crash-after-hand-over"), LONG_TIMEOUT).await;
    ensure!(crashed.is_err(), "the command has not crashed");
    clients.point_at(to);
    from.cli.run_long(&move_to(to, ""), LONG_TIMEOUT).await?;
    clients.until_served().await.map(drop)
}

async fn drill(lab: &Lab, arguments: &HandoverArguments) -> anyhow::Result<bool> {
    let zones: &[&str] = if arguments.quick { &ZONES } else { &stores::ZONES };
    let (url, destination) = (lab.bucket.url("first"), watch::Sender::<Destination>::default());
    let drill =
        Drill { lab, key_flag: String::new(), tenants: Vec::new(), destination, began: Instant::now() };
    let first = lab.start("first", zones, vec![format!("--backup-to={url}")], false).await?;
    let second = lab.start("second", zones, vec![format!("--standby-of={url}")], false).await?;
    // The third cluster is stopped until the move, which needs only its CA before that.
    let third = lab.start("third", zones, Vec::new(), false).await?;
    third.cli.run_until_success("keyspace create neighbour").await?;
    third.stores.shut_down(false).await;
    let (bundle, cas) = (
        lab.dir.path().join("cas.pem"),
        [&first, &second, &third].map(|site| Credentials::admin(&site.dir).ca),
    );
    std::fs::write(&bundle, cas.iter().map(std::fs::read_to_string).collect::<Result<String, _>>()?)?;

    let mut clients = start_clients(drill, &first, &bundle).await?;
    let mut writers = JoinSet::new();
    writers.spawn(Arc::clone(&clients.tenant).run(Duration::ZERO, WRITE_INTERVAL));
    clients.until_served().await?;
    let lists = clients.plane.lists(DEADLINE).await?;
    clients.drill.log("the API server runs; switching over");
    let switchover = switch_over(&mut clients, &second).await?;
    clients.compare().await?;
    clients.drill.destroy(&first).await;

    let keys = filler::fill(&clients.tenant.client, arguments.megabytes).await?;
    (0..zones.len()).try_for_each(|store| third.stores.start(store))?;
    third.stores.until_started(&third.cli).await?;
    writers.spawn(Arc::clone(&clients.tenant).load(arguments.rate));
    clients.drill.log("the keyspace is filled; moving it");
    let (copied, rate, pause) = move_away(&mut clients, &second, &third).await?;
    clients.compare().await?;
    clients.drill.log("moving it back");
    move_back(&mut clients, &third, &second).await?;
    clients.compare().await?;
    let relists = clients.plane.lists(DEADLINE).await? - lists;
    writers.shutdown().await;
    let Clients { drill, tenant, comparison, plane, .. } = clients;
    drop(plane);
    drill.destroy(&third).await;

    drill.log("rewinding it");
    let rewind = filler::delete_and_rewind(&second, &tenant.client, keys).await?;
    second.stores.shut_down(false).await;
    let Comparison { lost_writes, watchers_that_missed, relists: model_relists, .. } = comparison;
    println!(
        "\n| {} stores in each cluster, {} MB | measured | target |\n|---|--:|--:|",
        zones.len(),
        arguments.megabytes
    );
    println!(
        "| planned switchover: from the change of its name until the API server writes | {switchover:.1?} | {SWITCHOVER_TARGET:?} |"
    );
    println!("| move: copy and verification, with a restart and the loss of a store | {copied:.1?} | |");
    println!("| writes/s meanwhile | {rate:.0} | {} |", arguments.rate);
    println!("| longest pause of the writes during the hand-over | {pause:.1?} | {PAUSE_TARGET:?} |");
    println!("| acknowledged writes lost | {lost_writes} | 0 |");
    println!("| watchers that missed an event | {watchers_that_missed} | 0 |");
    println!("| relists of the real API server; of the watcher | {relists}; {model_relists} | 0 |");
    println!("| rewind | {:.1?} | |", rewind.took);
    println!(
        "| its peak memory: the command; the growth of a store | {} MiB; {} MiB | |",
        rewind.command_bytes >> 20,
        rewind.store_bytes >> 20
    );
    println!("| reads that saw a part of it | {} of {} | 0 |\n", rewind.partial_reads, rewind.reads);
    let is_seamless =
        lost_writes + watchers_that_missed + model_relists + rewind.partial_reads == 0 && relists == 0;
    Ok(is_seamless && (!arguments.timed || (switchover <= SWITCHOVER_TARGET && pause <= PAUSE_TARGET)))
}
