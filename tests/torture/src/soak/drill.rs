//! The disaster recovery drill. Tenants write and watch throughout, while four secure clusters succeed each other:
//!
//! 1. a planned switchover from the first cluster to its standby;
//! 2. the loss of that cluster, and the forced promotion of its standby;
//! 3. the loss of that one too, and a restore into a new cluster.
//!
//! The clients are pointed at each new cluster before its recovery command starts. The command is killed as soon as the first
//! tenant is served, and is then run again.

pub(super) mod handover;
mod tenant;

use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use clap::Args;
use tokio::sync::watch;
use tokio::task::{JoinSet, LocalSet};
use tokio::time::sleep;

use super::credentials::issue_for_keyspace;
use super::recorder::{DEADLINE, retry};
use super::session::Credentials;
use super::site::{Lab, Site};
use tenant::{Comparison, Destination, Tenant};

const ZONES: [&str; 3] = ["zone-a", "zone-b", "zone-c"];
const LAG_TARGET: Duration = Duration::from_secs(5);
const PROMOTION_TARGET: Duration = Duration::from_secs(10);
/// The number of `status` calls that sample a standby's lag, and the pause between them.
const LAG_SAMPLES: usize = 10;
const LAG_INTERVAL: Duration = Duration::from_millis(500);
/// The time that a new standby gets to work off the writes of its initial load.
const CATCH_UP_MAX: Duration = Duration::from_secs(30);
/// A recovery counts as stuck after this time for each keyspace, if that is longer than [`DEADLINE`].
const DEADLINE_PER_KEYSPACE: Duration = Duration::from_millis(500);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The number of certificates that are issued, and of keyspaces that are compared, at a time.
const CONCURRENCY: usize = 8;

#[derive(Debug, Args)]
pub(crate) struct DrillArguments {
    /// The pontoon binary; default: the one next to this program.
    #[arg(long, value_name = "BIN")]
    pontoon: Option<PathBuf>,
    /// The number of tenants, each with a keyspace, a certificate, a connection to each store and a watcher.
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u32).range(1..))]
    keyspaces: u32,
    /// The number of tenants that also run the clients of a Kubernetes API server.
    #[arg(long, default_value_t = 4)]
    api_servers: usize,
    /// The pause between two writes of a tenant, and before a retry.
    #[arg(long, value_name = "D", default_value = "1s", value_parser = humantime::parse_duration)]
    interval: Duration,
    /// Also fail if the lag or a promotion misses its target. Lost writes and missed events always fail the drill.
    #[arg(long)]
    timed: bool,
}

/// The results of one recovery.
struct Recovery {
    /// The time from the start of the command until every tenant has had a write acknowledged.
    took: Duration,
    comparison: Comparison,
}

struct Drill<'a> {
    lab: &'a Lab,
    key_flag: String,
    tenants: Vec<Arc<Tenant>>,
    /// The cluster that the clients' DNS name points at.
    destination: watch::Sender<Destination>,
    began: Instant,
}

/// Runs the drill, and returns whether it met its targets.
pub(crate) async fn run(arguments: &DrillArguments) -> anyhow::Result<bool> {
    let lab = Lab::new(arguments.pontoon.as_deref()).await?;
    let outcome = LocalSet::new().run_until(drill(&lab, arguments)).await;
    lab.finish(outcome)
}

async fn drill(lab: &Lab, arguments: &DrillArguments) -> anyhow::Result<bool> {
    let key = lab.dir.path().join("backup.key");
    std::fs::write(&key, "5a".repeat(32))?;
    let mut drill = Drill {
        lab,
        key_flag: format!("--encryption-key={}", key.display()),
        tenants: Vec::new(),
        destination: watch::Sender::default(),
        began: Instant::now(),
    };
    let first = Rc::new(drill.start("first", "first", None).await?);
    let second = drill.start("second", "second", Some("first")).await?;
    drill.point_at(&first);
    drill.tenants = create_tenants(&first, arguments, &drill.destination).await?;
    let mut clients = JoinSet::new();
    for (index, tenant) in (0..).zip(&drill.tenants) {
        clients.spawn(
            Arc::clone(tenant).run(arguments.interval * index / arguments.keyspaces, arguments.interval),
        );
    }
    drill.until_served(Tenant::all).await?;

    let first_lag = drill.lag(&second).await?;
    let switchover = drill.recover(&second, "standby promote").await?;
    drill.destroy(&first).await;

    let third = drill.start("third", "third", Some("second")).await?;
    let lag = drill.lag(&third).await?.max(first_lag);
    drill.destroy(&second).await;
    let promotion = drill.recover(&third, "standby promote --force --yes").await?;

    drill.until_backed_up(&third).await?;
    drill.destroy(&third).await;
    let fourth = drill.start("fourth", "third", None).await?;
    let restore =
        drill.recover(&fourth, &format!("restore {} {}", lab.bucket.url("third"), drill.key_flag)).await?;
    clients.shutdown().await;
    fourth.stores.shut_down(false).await;
    Ok(report(arguments, lag, [switchover, promotion, restore]))
}

/// Creates the keyspaces, and issues a certificate for each.
async fn create_tenants(
    site: &Rc<Site>,
    arguments: &DrillArguments,
    destination: &watch::Sender<Destination>,
) -> anyhow::Result<Vec<Arc<Tenant>>> {
    let names: Vec<_> = (0..arguments.keyspaces).map(|number| format!("tenant-{number}")).collect();
    std::fs::write(site.dir.join("tenants.txt"), names.join("\n"))?;
    site.cli.run_until_success("keyspace create --from tenants.txt").await?;
    in_parallel(names.into_iter().enumerate().map(|(index, name)| {
        let (site, destination, has_api_server) =
            (Rc::clone(site), destination.subscribe(), index < arguments.api_servers);
        async move {
            let (credentials, _) = issue_for_keyspace(&site.cli, &site.dir, &name, "").await?;
            Ok(Arc::new(Tenant::new(name, credentials, destination, has_api_server)))
        }
    }))
    .await
}

/// Runs [`CONCURRENCY`] jobs at a time, and returns their results in any order.
async fn in_parallel<T: 'static>(
    jobs: impl Iterator<Item = impl Future<Output = anyhow::Result<T>> + 'static>,
) -> anyhow::Result<Vec<T>> {
    let (mut running, mut results) = (JoinSet::new(), Vec::new());
    for job in jobs {
        if running.len() == CONCURRENCY {
            results.extend(running.join_next().await.transpose()?.transpose()?);
        }
        running.spawn_local(job);
    }
    while let Some(result) = running.join_next().await {
        results.push(result??);
    }
    Ok(results)
}

impl Drill<'_> {
    fn log(&self, text: &str) {
        println!("{:7.1} s  {text}", self.began.elapsed().as_secs_f64());
    }

    /// Starts a cluster with a continuous backup. `backup_to` and `standby_of` are prefixes in the bucket.
    async fn start(&self, name: &str, backup_to: &str, standby_of: Option<&str>) -> anyhow::Result<Site> {
        let bucket = &self.lab.bucket;
        let mut flags = vec![format!("--backup-to={}", bucket.url(backup_to)), self.key_flag.clone()];
        flags.extend(standby_of.map(|primary| format!("--standby-of={}", bucket.url(primary))));
        self.log(&format!("starting the {name} cluster"));
        self.lab.start(name, &ZONES, flags, false).await
    }

    async fn destroy(&self, site: &Site) {
        site.stores.shut_down(false).await;
        self.log("the cluster is destroyed");
    }

    fn point_at(&self, site: &Site) {
        self.destination.send_modify(|destination| {
            let (hosts, ca) = (site.stores.hosts.clone(), Credentials::admin(&site.dir).ca);
            *destination = Destination { cluster: destination.cluster + 1, hosts, ca };
        });
    }

    fn deadline(&self) -> Duration {
        DEADLINE.max(DEADLINE_PER_KEYSPACE * self.tenants.len() as u32)
    }

    /// Waits until the current cluster has acknowledged writes of enough tenants: [`Tenant::any`] or [`Tenant::all`].
    async fn until_served(&self, is_enough: fn(&[Arc<Tenant>], usize) -> bool) -> anyhow::Result<()> {
        let (cluster, start) = (self.destination.borrow().cluster, Instant::now());
        let deadline = self.deadline();
        while !is_enough(&self.tenants, cluster) {
            if start.elapsed() > deadline {
                let waiting = self.tenants.iter().find(|tenant| !tenant.is_served_by(cluster));
                anyhow::bail!(
                    "not served after {deadline:?}: {}",
                    waiting.map(|it| it.last_error()).unwrap_or_default()
                );
            }
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Waits until a standby has loaded all keyspaces, and returns the highest lag that its `status` shows afterwards.
    async fn lag(&self, standby: &Site) -> anyhow::Result<Duration> {
        standby.until_following(self.tenants.len()).await?;
        let sample = async || {
            let status = standby.cli.run_until_success("status --find default").await?;
            status["standby"]["behind_ms"]
                .as_u64()
                .map(Duration::from_millis)
                .context("`status` shows no lag")
        };
        let loaded = Instant::now();
        while retry(&sample).await? > LAG_TARGET && loaded.elapsed() < CATCH_UP_MAX {
            sleep(LAG_INTERVAL).await;
        }
        let mut lag = Duration::ZERO;
        for _ in 0..LAG_SAMPLES {
            sleep(LAG_INTERVAL).await;
            lag = lag.max(retry(&sample).await?);
        }
        self.log(&format!("the standby lags by at most {lag:.1?}"));
        Ok(lag)
    }

    /// Waits until the backup of a promoted cluster has every keyspace.
    async fn until_backed_up(&self, site: &Site) -> anyhow::Result<()> {
        let line = format!("backup list {} {}", self.lab.bucket.url("third"), self.key_flag);
        retry(async || {
            let list = site.cli.run(&line).await?;
            let groups = super::cli::items(&list["groups"]).iter();
            let is_saved = |group: &&serde_json::Value| {
                group["name"].as_str().is_some_and(|name| name.starts_with("tenant-"))
                    && !group["ranges"][0].is_null()
            };
            let saved = groups.filter(is_saved).count();
            ensure!(saved == self.tenants.len(), "the backup has only {saved} tenants");
            Ok(())
        })
        .await
    }

    /// Points the clients at `site`, runs the recovery command `line` there, and compares the tenants' views with their data.
    async fn recover(&self, site: &Site, line: &str) -> anyhow::Result<Recovery> {
        self.point_at(site);
        let (start, name) = (Instant::now(), line.split(" s3:").next().unwrap_or(line));
        let commands = async {
            // Dropping the future kills the command's process.
            let first_run = tokio::select! {
                ended = site.cli.run_long(line, self.deadline()) => ended.map(|_| "ended before it could be killed")?,
                served = self.until_served(Tenant::any) => served.map(|()| "is killed")?,
            };
            self.log(&format!("`{name}` {first_run}, and runs again"));
            site.cli.run_long(line, self.deadline()).await
        };
        let served = async { self.until_served(Tenant::all).await.map(|()| start.elapsed()) };
        let (_, took) = tokio::try_join!(commands, served)?;
        self.log(&format!("every keyspace takes writes, {took:.1?} after `{name}`"));
        let comparisons = in_parallel(self.tenants.iter().cloned().map(Tenant::compare)).await?;
        Ok(Recovery {
            took,
            comparison: comparisons.into_iter().fold(Comparison::default(), Comparison::merge),
        })
    }
}

/// Prints the table of targets, and returns whether they are met.
fn report(arguments: &DrillArguments, lag: Duration, recoveries: [Recovery; 3]) -> bool {
    let missed: usize = recoveries.iter().map(|recovery| recovery.comparison.watchers_that_missed).sum();
    let [switchover, promotion, restore] = recoveries;
    // The span is that of one keyspace's lost writes, so it is zero unless a keyspace has lost several.
    let losses = |it: &Recovery| match (it.comparison.lost_writes, it.comparison.lost_span) {
        (writes, Duration::ZERO) => writes.to_string(),
        (writes, span) => format!("{writes}, over {span:.1?}"),
    };
    println!(
        "\n| {} keyspaces, each with a write every {:?} | measured | target |",
        arguments.keyspaces, arguments.interval
    );
    println!("|---|--:|--:|");
    println!("| lag of a standby | {lag:.1?} | {LAG_TARGET:?} |");
    for (what, took) in [("a planned", switchover.took), ("a forced", promotion.took)] {
        println!(
            "| from {what} promotion until every keyspace takes writes | {took:.1?} | {PROMOTION_TARGET:?} |"
        );
    }
    println!("| from a restore until every keyspace takes writes | {:.1?} | |", restore.took);
    println!(
        "| acknowledged writes lost in a planned switchover | {} | 0 |",
        switchover.comparison.lost_writes
    );
    println!("| in a forced promotion | {} | |", losses(&promotion));
    println!("| in a restore | {} | |", losses(&restore));
    println!("| watchers that missed an event without an error | {missed} | 0 |");
    println!(
        "| watchers that had to list again after a planned switchover | {} | 0 |\n",
        switchover.comparison.relists
    );
    let is_in_time = lag <= LAG_TARGET && switchover.took.max(promotion.took) <= PROMOTION_TARGET;
    let is_seamless = switchover.comparison.lost_writes == 0 && switchover.comparison.relists == 0;
    is_seamless && missed == 0 && (is_in_time || !arguments.timed)
}
