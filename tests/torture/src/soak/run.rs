//! The phases of a run: setup, the concurrent phase, the final checks, and the report.

use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use anyhow::{Context as _, ensure};
use clap::{Args, ValueEnum};
use pontoon_bucket::testing::Server;
use tokio::task::JoinSet;

use super::api_servers::ApiServers;
use super::cli::{Cli, Launcher, items};
use super::context::{BACKUP_PREFIX, Context};
use super::faults::{Fault, Schedule, expect_healthy, expect_progress, fail_bucket, inject};
use super::history::Snapshot;
use super::operator::{Action, operate, random_limits};
use super::recorder::{Check, Recorder, lock, retry};
use super::resources::{LEVEL_OFF_DURATION_MIN, Samples, check_level_off, sample};
use super::stores::{Binary, STORES, Stores, ZONES, name};
use super::tenant::Tenant;
use super::workload::{Workload, is_pod};
use super::{audit, busy, credentials, health, report, restore, watch};
use crate::cluster::built_server;
use crate::power::fuse_unavailable;
use crate::random::SplitMix64;

/// Flags of every store, in addition to those from `pontoon init`. The retentions and the cache are small, so that a run
/// reaches a steady state within minutes.
const STORE_FLAGS: [&str; 5] = [
    super::damage::SCRUB_FLAG,
    "--auto-compaction-retention=30s",
    "--backup-keep=2m",
    "--memory-budget=32MiB",
    "--watch-progress-interval=500ms",
];

#[derive(Debug, Args)]
pub(crate) struct SoakArguments {
    /// How long to inject faults and run operator actions, such as 90s or 2h. The final checks take additional time.
    #[arg(long, value_name = "D", default_value = "90s", value_parser = humantime::parse_duration)]
    duration: Duration,
    /// Determines the order of faults and actions, and the clients' choices; default: from the clock.
    #[arg(long)]
    seed: Option<u64>,
    /// The pontoon binary; default: the one next to this program.
    #[arg(long, value_name = "BIN")]
    pontoon: Option<PathBuf>,
    /// Start with this older binary, upgrade one store after each fault, and then finalize the upgrade.
    #[arg(long, value_name = "OLD_BIN")]
    from: Option<PathBuf>,
    /// The number of tenants.
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u16).range(2..))]
    tenants: u16,
    /// Also run this many processes of kube-apiserver, which must be on the PATH, each with a keyspace of its own.
    #[arg(long, value_name = "N", default_value_t = 0)]
    real_api_servers: u8,
    /// Key requests per second of each tenant.
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..))]
    rate: u32,
    /// Bytes in each value.
    #[arg(long, value_name = "BYTES", default_value_t = 1024)]
    value_size: usize,
    /// Inject only these faults; default: all. Without a value: none.
    #[arg(long, value_enum, value_delimiter = ',', num_args = 0..=1)]
    faults: Option<Vec<Fault>>,
    /// Perform only these operator actions; default: all. Without a value: none.
    #[arg(long, value_enum, value_delimiter = ',', num_args = 0..=1)]
    actions: Option<Vec<Action>>,
    /// Use the machine's file system instead of simulated disks, and leave out power cuts and full disks.
    #[arg(long)]
    real_disks: bool,
    /// An additional flag for every store; repeatable.
    #[arg(long, value_name = "FLAG", allow_hyphen_values = true)]
    store_flag: Vec<String>,
    /// Write the HTML report to this file.
    #[arg(long, value_name = "FILE", default_value = "soak-report.html")]
    report: PathBuf,
    /// Keep the logs, the data and the bucket even if the run passes.
    #[arg(long)]
    keep: bool,
}

/// Runs the soak test, and returns whether all checks passed.
pub(crate) async fn run(arguments: &SoakArguments) -> anyhow::Result<bool> {
    let seed = arguments.seed.unwrap_or(SystemTime::now().duration_since(SystemTime::UNIX_EPOCH)?.as_secs());
    // Create the report file now, so that a wrong path fails at once and not after hours.
    std::fs::write(&arguments.report, "")
        .with_context(|| format!("cannot write {}", arguments.report.display()))?;
    let mut dir = tempfile::Builder::new().prefix("pontoon-soak-").tempdir()?;
    let real_disks =
        arguments.real_disks.then(|| "--real-disks is given".to_owned()).or_else(fuse_unavailable);
    let mut faults = arguments.faults.clone().unwrap_or_else(|| Fault::value_variants().to_vec());
    faults.retain(|fault| real_disks.is_none() || !fault.needs_simulated_disks());
    let (mut context, binary) = prepare(arguments, dir.path(), real_disks.is_none()).await?;

    let SoakArguments { duration, tenants, rate, value_size, .. } = *arguments;
    let is_long = duration >= LEVEL_OFF_DURATION_MIN;
    let mut notes = vec![format!(
        "Seed {seed}, {}: {STORES} stores{}, {tenants} tenants with {rate} requests/s each, values of {value_size} bytes.",
        humantime::format_duration(duration),
        if binary.accepts("--zone") { " in three zones" } else { "" }
    )];
    notes.extend(arguments.from.iter().map(|old| format!("Upgraded from {}.", old.display())));
    notes.push(format!(
        "API servers: two modelled ones, and {} of kube-apiserver.",
        arguments.real_api_servers
    ));
    notes.extend((!binary.is_current()).then(|| {
        "No procedures, erasures or check of health: they need a `pontoon` of the binary's commit next to this program."
            .to_owned()
    }));
    notes.extend(real_disks.map(|reason| format!("No power cuts or full disks: {reason}.")));
    notes.extend(
        (!is_long).then(|| "Resource growth is checked only in runs of 10 minutes or more.".to_owned()),
    );
    println!("{}\nLogs: {}", notes.join("\n"), dir.path().display());

    let (samples, mut workload) = (Mutex::new(Samples::new()), Workload::default());
    let result = async {
        let api_servers = set_up(&mut context, arguments, seed).await?;
        let spare_first_from = if is_long { context.end - duration * 3 / 4 } else { Duration::MAX };
        let schedule = Schedule { faults: &faults, binary: &binary, spare_first_from, seed };
        tokio::select! {
            result = exercise(&context, arguments, &schedule, &mut workload, api_servers) => result,
            result = sample(&context, &samples) => result,
        }
    };
    if let Err(error) = result.await {
        let check = error.downcast_ref::<Check>().copied().unwrap_or(Check::Operations);
        context.recorder.violate(check, format!("the run was aborted: {error:#}"));
    }
    // A failed final check does not invalidate the samples.
    if is_long && context.is_over() {
        check_level_off(&lock(&samples), context.end, &mut lock(&context.recorder.outcomes));
    }
    // Wait for the writes that are still in flight after an abort. If they were not recorded, their events
    // would look like violations.
    workload.finish().await?;
    check_recordings(&context)?;

    let outcomes = lock(&context.recorder.outcomes).clone();
    let (failed, keep) = (outcomes.failed(), arguments.keep || !outcomes.failed().is_empty());
    context.stores.shut_down(keep).await;
    dir.disable_cleanup(keep);
    std::fs::write(&arguments.report, report::html(&context.recorder, &lock(&samples), &notes))?;
    for (check, verdict, evidence) in report::summary(&context.recorder) {
        println!("{:16} {verdict:8} {evidence}", check.to_string());
        outcomes.of(check).violations.iter().for_each(|text| println!("  VIOLATION: {text}"));
    }
    if keep {
        println!("Logs and data: {}", dir.path().display());
    }
    println!(
        "{}: seed {seed}; report: {}",
        if failed.is_empty() { "PASSED" } else { "FAILED" },
        arguments.report.display()
    );
    Ok(failed.is_empty())
}

/// Starts the S3 server for backups, and writes the cluster's files. Returns the run's context and the binary
/// under test.
async fn prepare(
    arguments: &SoakArguments,
    dir: &Path,
    simulated_disks: bool,
) -> anyhow::Result<(Context, Binary)> {
    let bucket = Server::start(&dir.join("bucket"))
        .context("the backup needs an S3 server: run `pip install nanio`")?;
    let bucket_proxy = bucket.proxy().await;
    let launcher = Launcher { dir: dir.to_owned(), bucket_credentials: bucket.environment() };
    // An erasure cannot remove a tenant from an unencrypted backup.
    std::fs::write(dir.join(super::cli::KEY_FILE), "5".repeat(64)).context("writing the backup's key")?;
    let built = built_server()?;
    let path = arguments.pontoon.clone().unwrap_or_else(|| built.clone());
    let binary = Binary::inspect(&path, &launcher).await?;
    let first = Binary::inspect(arguments.from.as_ref().unwrap_or(&path), &launcher).await?;
    let mut flags = vec![format!("--backup-to={}", bucket_proxy.url(BACKUP_PREFIX))];
    flags.extend(STORE_FLAGS.map(str::to_owned));
    // A release without `--initial-admin` also lacks `init` and `backup list`, so a newer binary runs those commands.
    let has_tools = |binary: &&Binary| binary.accepts("--initial-admin");
    let tools = Some(&binary).filter(has_tools).map_or(built, |binary| binary.path.clone());
    let init = Some(&first).filter(has_tools).map_or(&tools, |binary| &binary.path).clone();
    let flags = (flags, arguments.store_flag.clone());
    let stores = Stores::prepare(launcher.clone(), &ZONES, &first, &init, flags, simulated_disks).await?;
    let closed_flag =
        if first.accepts("--insecure") || first.accepts("--close-new-keyspaces") { "" } else { "--closed" };
    let recorder = Arc::new(Recorder::new());
    let is_finalized = AtomicBool::new(first.is_current());
    let programs = [first.path, binary.path.clone(), tools, init];
    let cli = Cli::new(launcher, programs, stores.addresses.clone(), Arc::clone(&recorder));
    let (dir, tenants, backup_may_lag) = (dir.to_owned(), Vec::new(), AtomicBool::new(false));
    let context = Context {
        dir,
        recorder,
        stores,
        cli,
        tenants,
        bucket,
        bucket_proxy,
        backup_may_lag,
        is_finalized,
        closed_flag,
        end: Duration::MAX,
    };
    Ok((context, binary))
}

/// Starts the stores and creates the tenants. The run's duration counts from the end of this.
async fn set_up(context: &mut Context, arguments: &SoakArguments, seed: u64) -> anyhow::Result<ApiServers> {
    (0..STORES).try_for_each(|store| context.stores.start(store))?;
    context.stores.until_started(&context.cli).await?;
    if !context.stores.binary(0).accepts("--initial-admin") {
        context.cli.run_until_success("operator add admin --role admin --certificate admin").await?;
    }
    expect_healthy(context).await?;
    busy::create(context).await?;
    let mut random = SplitMix64::new(seed, 7);
    for index in 0..usize::from(arguments.tenants) {
        let limits = random_limits(arguments.rate, &mut random);
        let tenant = credentials::create_tenant(context, index, limits, arguments.value_size).await?;
        context.tenants.push(Arc::new(tenant));
    }
    let api_servers = ApiServers::start(context, arguments.real_api_servers).await?;
    context.end = context.recorder.now() + arguments.duration;
    Ok(api_servers)
}

/// Runs clients, operator and faults until the end, and then the checks that need a running cluster.
async fn exercise(
    context: &Context,
    arguments: &SoakArguments,
    schedule: &Schedule<'_>,
    workload: &mut Workload,
    mut api_servers: ApiServers,
) -> anyhow::Result<()> {
    let (mut random, mut watchers) = (SplitMix64::new(schedule.seed, 8), JoinSet::new());
    for tenant in context.tenants.iter().chain(&context.tenants) {
        watchers.spawn(watch::follow(Arc::clone(tenant), SplitMix64::new(random.next(), 0)));
    }
    *workload = Workload::start(&context.tenants, arguments.rate, &mut random);
    let actions = arguments.actions.as_deref().unwrap_or_else(|| Action::value_variants());
    let outages = async {
        if schedule.faults.contains(&Fault::BucketOutage) {
            fail_bucket(context, schedule.seed).await?;
        }
        context.pause(Duration::MAX).await;
        Ok(())
    };
    expect_progress(context).await?;
    tokio::try_join!(
        operate(context, actions, arguments.rate, schedule.seed),
        inject(context, schedule),
        health::check(context),
        api_servers.write(context),
        outages
    )?;
    expect_progress(context).await?;
    workload.finish().await?;

    println!("{:7.1} s  final checks", context.recorder.now().as_secs_f64());
    expect_healthy(context).await?;
    api_servers.check(context).await?;
    drop(api_servers);
    for tenant in &context.tenants {
        let revision = check_final_state(tenant).await?;
        restore::from_last_point(context, tenant, revision).await?;
    }
    restore::verify_continuous_backup(context).await.context(Check::Restores)?;
    let records = context.cli.run_until_success("audit").await.context(Check::Audit)?;
    let changes = lock(&context.cli.changes);
    lock(&context.recorder.outcomes).count(Check::Audit, changes.len());
    for change in audit::missing(&changes, items(&records)) {
        context.recorder.violate(Check::Audit, format!("no record of {change:?}"));
    }
    Ok(std::fs::write(context.dir.join("audit.json"), format!("{records:#}"))?)
}

/// Waits until all leases have expired and the watchers have caught up, then lists the keys at every store. Returns the
/// tenant's last revision.
async fn check_final_state(tenant: &Tenant) -> anyhow::Result<i64> {
    let mut session = tenant.session(0);
    let expired = retry(async || {
        let (revision, state) = tenant.list(&mut session, 0).await?;
        let leased: Vec<_> = state.keys().filter(|key| !is_pod(key)).collect();
        ensure!(leased.is_empty(), "{}: the leases of {leased:?} do not expire", tenant.name);
        Ok(revision)
    });
    let last = expired.await.context(Check::Leases)?;
    let watched = retry(async || {
        let watched = lock(&tenant.history).watched();
        ensure!(watched >= last, "{}: the watchers are at revision {watched}, not {last}", tenant.name);
        Ok(())
    });
    watched.await.context(Check::Watches)?;
    for store in 0..STORES {
        let listed = retry(async || Ok(tenant.list(&mut tenant.session(store), 0).await?));
        let (revision, state) = listed.await.context(Check::Progress)?;
        let source = format!("the final list at {}", name(store));
        lock(&tenant.history).snapshots.push(Snapshot { check: Check::Lists, source, revision, state });
    }
    Ok(last)
}

/// Checks the tenants' histories and the stores' logs.
fn check_recordings(context: &Context) -> anyhow::Result<()> {
    for tenant in &context.tenants {
        let history = lock(&tenant.history);
        if let Some(page) = history.check(&tenant.name, &mut lock(&context.recorder.outcomes)) {
            std::fs::write(context.dir.join(format!("{}-violation.html", tenant.name)), page)?;
        }
    }
    for store in 0..STORES {
        let log = std::fs::read(context.stores.log(store))?;
        // Search the stores' logs for panics, divergence and damaged data. A store survives these by
        // restarting itself or by fetching its state again, so no other check would notice them.
        let is_bug = |line: &&str| {
            // An injected power cut may tear the log's last record, which is not damage. A store also logs the errors of
            // the requests that it forwards.
            let is_explained = context.stores.was_damaged(store)
                || ["the log's last record was torn", "this store's copy of the data"]
                    .iter()
                    .any(|text| line.contains(text));
            ["panicked", "differs from the majority"].iter().any(|text| line.contains(text))
                || (line.contains("damaged") && !is_explained)
        };
        for line in String::from_utf8_lossy(&log).lines().filter(is_bug) {
            context.recorder.violate(Check::Processes, format!("{}: {line}", name(store)));
        }
        context.recorder.count(Check::Processes);
    }
    Ok(())
}
