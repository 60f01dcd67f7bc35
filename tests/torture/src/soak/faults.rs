//! Injects faults, and checks that `status` names each one, that tenants make progress, and that the cluster recovers.

use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use clap::ValueEnum;
use pontoon_bucket::testing::Fault as BucketFault;
use rustix::process::Signal;
use serde_json::Value;
use tokio::time::{Instant, sleep};

use super::cli::items;
use super::context::{Context, shuffled};
use super::procedures::Procedure;
use super::recorder::{Check, lock, retry};
use super::stores::{Binary, STORES, name, names_problem};
use super::tenant::Tenant;
use super::watch::Watch;
use super::{busy, damage};
use crate::power::Cut;
use crate::random::SplitMix64;

/// The free space that the full-disk fault leaves. It is less than any of a store's free-space reserves, and
/// too little for a journal segment.
pub(super) const FULL_DISK_FREE_BYTES: u64 = 4 << 20;
/// Watches on each stalled stream. Together they fill the HTTP/2 windows within a few seconds.
const STALLED_WATCHES: i64 = 32;

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Fault {
    /// SIGKILL of one store.
    Kill,
    /// SIGSTOP of one store.
    Stop,
    /// A store loses all its peer links, or the link to one other store.
    Partition,
    /// A power cut of one store.
    PowerCut,
    /// A power cut of three stores, or of all five.
    Blackout,
    /// One store's disk is full.
    FullDisk,
    /// Bits flip in the key-value engines of two stores.
    Damage,
    /// Watchers at every store stop reading.
    StalledClients,
    /// One more tenant writes as fast as it can.
    BusyTenant,
    /// A store loses its disk and is removed, and a new store joins. Another store is killed meanwhile.
    Replace,
    /// All stores restart in turn. One is killed between two steps.
    RollingRestart,
    /// A store is drained and undrained. Another one is killed meanwhile.
    Drain,
    /// A running store is removed, and a new one joins. Another one is killed meanwhile.
    Scale,
    /// The stores' and the admin's certificates are renewed. A store is killed meanwhile.
    Renew,
    /// The CAs are rotated in three steps. A store is killed after one of them.
    RotateCas,
    /// The backup's object storage fails. These outages overlap the other faults.
    BucketOutage,
}

impl Fault {
    pub(super) fn needs_simulated_disks(self) -> bool {
        matches!(self, Self::PowerCut | Self::Blackout | Self::FullDisk)
    }
}

/// Problems that the soak causes on purpose: it sets tight rate limits, revokes credentials that are in use, and has each tenant try
/// to read another one's keyspace. It also kills stores again and again.
const PROVOKED: [&str; 5] =
    ["store-crash-loop", "rate-limited", "logins-refused", "certificates-refused", "access-denied"];

/// Whether `status --problems` shows nothing worse than a note or one of [`PROVOKED`]. Two problems also depend on the test
/// machine's speed:
///
/// - `disk-slow` is ignored.
/// - `store-silent` means that a store did not respond within a second. Every store must respond in time at
///   least once, but not all in the same call. `silent` holds the stores that have not done so in any call so
///   far, and is updated.
fn is_healthy(status: &Value, backup_may_lag: bool, silent: &mut Vec<usize>) -> bool {
    let Some(problems) = status["problems"].as_array() else { return false };
    let is_harmless = |problem: &Value| {
        problem["severity"] == "note"
            || ["disk-slow", "store-silent"].iter().chain(&PROVOKED).any(|name| problem["name"] == *name)
            || (backup_may_lag && problem["name"] == "backup-behind")
    };
    if !problems.iter().all(is_harmless) {
        return false;
    }
    silent.retain(|store| names_problem(status, &["store-silent"], Some(*store)));
    silent.is_empty()
}

async fn expect_problem(context: &Context, names: &[&str], store: Option<usize>) -> anyhow::Result<()> {
    let named = retry(async || {
        let status = context.cli.run_at(store.map_or(0, |store| store + 1), "status --problems").await?;
        ensure!(names_problem(&status, names, store), "`status` reports none of {names:?}: {status}");
        Ok(())
    });
    named.await.context(Check::Status)?;
    context.recorder.count(Check::Status);
    Ok(())
}

pub(super) async fn expect_healthy(context: &Context) -> anyhow::Result<()> {
    // Send all `status` calls to the same store. A store never reports itself as unresponsive
    // (`store-silent`), so if the stores took turns, each would seem to have responded once.
    let (asked, mut silent) = (context.cli.next_store(), (0..STORES).collect());
    let healthy = retry(async || {
        let status = context.cli.run_at(asked, "status --problems").await?;
        let backup_may_lag = context.backup_may_lag.load(Ordering::Relaxed);
        ensure!(is_healthy(&status, backup_may_lag, &mut silent), "the cluster is not healthy: {status}");
        Ok(())
    });
    healthy.await.context(Check::Status)
}

/// Waits until every tenant has had new writes acknowledged, and a watcher has received them.
pub(super) async fn expect_progress(context: &Context) -> anyhow::Result<()> {
    // The number of revisions by which each tenant must advance. It exceeds the number of responses that may
    // still be in flight from before the fault.
    const REVISIONS: i64 = 5;
    let targets: Vec<_> = context.tenants.iter().map(|tenant| tenant.acknowledged() + REVISIONS).collect();
    let progress = retry(async || {
        for (tenant, &target) in context.tenants.iter().zip(&targets) {
            let (written, watched) = (tenant.acknowledged(), lock(&tenant.history).watched());
            ensure!(
                written.min(watched) >= target,
                "{} has written {written} and watched {watched}, not {target}",
                tenant.name
            );
        }
        Ok(())
    });
    if let Err(error) = progress.await {
        return Err(error.context(describe_problems(context).await).context(Check::Progress));
    }
    context.recorder.count(Check::Progress);
    Ok(())
}

/// Summarizes `status --problems` in one line, because CI keeps a failed run's output but not its logs.
async fn describe_problems(context: &Context) -> String {
    let describe = |it: &Value| format!("{} of {} on {}", it["name"], it["groups"], it["stores"]);
    let problems = match context.cli.run("status --problems").await {
        Ok(status) => items(&status["problems"]).iter().map(describe).collect::<Vec<_>>().join(", "),
        Err(error) => format!("{error:#}"),
    };
    format!("`status` reports [{problems}]")
}

/// Keeps a fault of one store in place until `pontoon status` reports it and all tenants have made progress,
/// and then for `extra`.
async fn hold(context: &Context, names: &[&str], store: usize, extra: Duration) -> anyhow::Result<()> {
    expect_problem(context, names, Some(store)).await?;
    expect_progress(context).await?;
    context.pause(extra).await;
    Ok(())
}

/// The schedule of store faults.
#[derive(Debug)]
pub(super) struct Schedule<'a> {
    pub(super) faults: &'a [Fault],
    /// The binary under test. If the stores run an older one, one store is upgraded to this one after each
    /// fault, and the upgrade is finalized after the last.
    pub(super) binary: &'a Binary,
    /// From this time on, no fault restarts the first store, so that its process runs long enough for a
    /// resource leak to show.
    pub(super) spare_first_from: Duration,
    pub(super) seed: u64,
}

/// Injects one store fault at a time until the run is over.
pub(super) async fn inject(context: &Context, schedule: &Schedule<'_>) -> anyhow::Result<()> {
    let faults: Vec<_> =
        schedule.faults.iter().copied().filter(|fault| *fault != Fault::BucketOutage).collect();
    let mut random = SplitMix64::new(schedule.seed, 3);
    let mut outdated = (0..STORES).filter(|store| context.stores.binary(*store).path != schedule.binary.path);
    let (failing_step, victim) = (random.below(STORES), 1 + random.below(STORES - 1));
    let upgrade_step = async |store| {
        upgrade(context, store, schedule.binary).await?;
        if store == failing_step {
            kill_and_restart(context, victim).await?;
            expect_healthy(context).await?;
        }
        anyhow::Ok(())
    };
    for fault in shuffled(&faults, SplitMix64::new(schedule.seed, 4)) {
        context.pause(random.millis(500, 2_000)).await;
        if context.is_over() {
            break;
        }
        let first = usize::from(context.recorder.now() >= schedule.spare_first_from);
        // Give the fault its own random generator, because the amount of randomness that a power cut consumes
        // depends on timing.
        apply(context, fault, first, SplitMix64::new(random.next(), 0)).await?;
        expect_healthy(context).await?;
        expect_progress(context).await?;
        if let Some(store) = outdated.next() {
            upgrade_step(store).await?;
        }
    }
    for store in outdated {
        upgrade_step(store).await?;
    }
    Ok(())
}

async fn upgrade(context: &Context, store: usize, binary: &Binary) -> anyhow::Result<()> {
    let work = async {
        context.stores.upgrade(store, binary).await.context(Check::Processes)?;
        expect_healthy(context).await
    };
    context.recorder.span(false, format!("upgrade {}", name(store)), work).await?;
    if store == STORES - 1 {
        lock(&context.cli.program).clone_from(&binary.path);
        let finalize = context.cli.run_until_success("upgrade finalize");
        context.recorder.span(false, "finalize the upgrade".to_owned(), finalize).await?;
        context.is_finalized.store(binary.is_current(), Ordering::Relaxed);
    }
    context.recorder.count(Check::Operations);
    Ok(())
}

/// The tolerated failure during a procedure: kills a store, checks that all tenants make progress, and starts the store again.
async fn kill_and_restart(context: &Context, store: usize) -> anyhow::Result<()> {
    let work = async {
        context.stores.kill(store).await?;
        expect_progress(context).await?;
        context.stores.start(store)
    };
    context.recorder.span(true, format!("kill {} during the procedure", name(store)), work).await
}

/// Injects and removes one fault. It hits only stores from index `first` on.
async fn apply(context: &Context, fault: Fault, first: usize, mut random: SplitMix64) -> anyhow::Result<()> {
    let (stores, recorder) = (&context.stores, &context.recorder);
    let (store, extra) = (first + random.below(STORES - first), random.millis(0, 3_000));
    let (victim, cut) = (name(store), Cut::value_variants()[random.below(Cut::value_variants().len())]);
    let fail = async |store| kill_and_restart(context, store).await;
    let procedure = |random| Procedure { context, store, first, random, fail };
    // Earlier releases report readiness too early, or lack the commands.
    let runs_procedures = stores.are_current();
    match fault {
        Fault::Kill => {
            let work = async {
                stores.kill(store).await?;
                hold(context, &["store-down"], store, extra).await?;
                stores.start(store)
            };
            recorder.span(true, format!("kill {victim}"), work).await
        }
        Fault::Stop => {
            let work = async {
                stores.signal(store, Signal::STOP)?;
                hold(context, &["store-down"], store, extra).await?;
                stores.signal(store, Signal::CONT)
            };
            recorder.span(true, format!("stop {victim}"), work).await
        }
        Fault::Partition => {
            let peer = (random.below(2) == 0).then(|| (store + 1 + random.below(STORES - 1)) % STORES);
            let work = async {
                stores.partition(|from, to| {
                    [from, to].contains(&store) && peer.is_none_or(|peer| [from, to].contains(&peer))
                });
                hold(context, &["store-cut-off"], store, extra).await?;
                stores.partition(|_, _| false);
                Ok(())
            };
            recorder
                .span(
                    true,
                    format!("partition {victim} from {}", peer.map_or_else(|| "all".to_owned(), name)),
                    work,
                )
                .await
        }
        Fault::PowerCut => {
            let work = async {
                stores.cut_power(&[store], cut, &mut random).await?;
                hold(context, &["store-down"], store, extra).await?;
                stores.start(store)
            };
            recorder.span(true, format!("power cut of {victim} ({cut:?})"), work).await
        }
        Fault::Blackout => {
            let is_total = random.below(2) == 0 && first == 0;
            let victims: Vec<_> = (if is_total { 0 } else { STORES / 2 }..STORES).collect();
            let work = async {
                stores.cut_power(&victims, cut, &mut random).await?;
                if !is_total {
                    expect_problem(context, &["no-quorum"], None).await?;
                }
                victims.iter().try_for_each(|store| stores.start(*store))
            };
            recorder.span(true, format!("power cut of {} stores ({cut:?})", victims.len()), work).await
        }
        Fault::FullDisk => {
            let work = async {
                stores.with_disk(store, |disk| disk.limit_free_space(Some(FULL_DISK_FREE_BYTES)));
                // `status` may report either problem, because a store fails and restarts itself if a log
                // write finds no space.
                hold(context, &["disk-full", "store-failed"], store, extra).await?;
                stores.with_disk(store, |disk| disk.limit_free_space(None));
                Ok(())
            };
            recorder.span(true, format!("full disk of {victim}"), work).await
        }
        // An earlier release has no scrub, so its damage would stay until a later fault takes the last good copy.
        Fault::Damage if !(0..STORES).all(|store| stores.binary(store).accepts(damage::SCRUB_FLAG)) => Ok(()),
        Fault::Damage => {
            let victims = [store, (store + 1 + random.below(STORES - 1)) % STORES];
            let work = async {
                damage::inject(context, victims, &mut random).await?;
                hold(context, &damage::PROBLEMS, store, extra).await
            };
            recorder.span(true, format!("damaged files of {victim} and {}", name(victims[1])), work).await
        }
        Fault::StalledClients => {
            let tenant = context.random_tenant(&mut random);
            recorder.span(true, format!("stalled watchers of {}", tenant.name), stall(context, tenant)).await
        }
        Fault::BusyTenant => {
            let work = async {
                let flood = async { busy::overload(context).await.context(Check::Progress) };
                tokio::try_join!(flood, expect_progress(context)).map(drop)
            };
            recorder.span(true, "busy tenant".to_owned(), work).await
        }
        Fault::Replace => {
            let work = async {
                lose(context, store).await?;
                if runs_procedures {
                    return procedure(random).finish_replacement().await;
                }
                stores.start(store)?;
                until_member(context, store).await
            };
            recorder.span(true, format!("replace {victim}"), work).await
        }
        Fault::RollingRestart | Fault::Drain | Fault::Scale | Fault::Renew | Fault::RotateCas
            if !runs_procedures =>
        {
            Ok(())
        }
        Fault::Renew => {
            recorder
                .span(true, "renew certificates".to_owned(), procedure(random).reissue(&["--renew"]))
                .await
        }
        Fault::RotateCas => {
            let steps = ["--rotate-ca trust", "--rotate-ca switch", "--rotate-ca finish"];
            recorder.span(true, "rotate the CAs".to_owned(), procedure(random).reissue(&steps)).await
        }
        Fault::RollingRestart => {
            recorder.span(true, "rolling restart".to_owned(), procedure(random).rolling_restart()).await
        }
        Fault::Drain => recorder.span(true, format!("drain {victim}"), procedure(random).drain()).await,
        Fault::Scale => {
            recorder.span(true, format!("remove and add {victim}"), procedure(random).scale()).await
        }
        Fault::BucketOutage => Ok(()),
    }
}

/// Leaves a watch stream at each store unread while all tenants must progress, then checks what the streams deliver.
async fn stall(context: &Context, tenant: &Tenant) -> anyhow::Result<()> {
    let (next, mut watches) = (lock(&tenant.history).watched() + 1, Vec::new());
    for store in 0..STORES {
        watches.extend(Watch::open(&mut tenant.session(store), next, STALLED_WATCHES).await);
    }
    sleep(Duration::from_secs(5)).await;
    expect_progress(context).await?;
    // A concurrent operator action may end the watch streams, so they are not required to deliver every
    // event.
    let (last, deadline) = (tenant.acknowledged(), Instant::now() + Duration::from_secs(20));
    for watch in &mut watches {
        watch.read(tenant, last, deadline).await;
    }
    Ok(())
}

/// Kills and wipes a store, and removes it from the cluster.
async fn lose(context: &Context, store: usize) -> anyhow::Result<()> {
    let (cli, name) = (&context.cli, name(store));
    context.stores.kill(store).await?;
    context.stores.wipe(store)?;
    expect_problem(context, &["store-down"], Some(store)).await?;
    cli.change(("Kick", &name), &format!("kick {name} --yes"), async || {
        Ok(cli.store_state(&name).await?.is_none())
    })
    .await
}

async fn until_member(context: &Context, store: usize) -> anyhow::Result<()> {
    let (cli, name) = (&context.cli, name(store));
    retry(async || {
        let state = cli.store_state(&name).await?;
        ensure!(state.as_deref() == Some("member"), "the new {name} is {state:?}");
        Ok(())
    })
    .await
}

/// Injects object storage outages, with pauses between them, until the run is over. Each outage lasts until
/// `pontoon status` reports that the backup is behind, which takes at least 30 s.
pub(super) async fn fail_bucket(context: &Context, seed: u64) -> anyhow::Result<()> {
    let kinds = [BucketFault::Down, BucketFault::Throttled, BucketFault::Refused, BucketFault::LostResponse];
    let mut random = SplitMix64::new(seed, 5);
    context.pause(random.millis(10_000, 20_000)).await;
    for kind in shuffled(&kinds, SplitMix64::new(seed, 6)).take_while(|_| !context.is_over()) {
        context.backup_may_lag.store(true, Ordering::Relaxed);
        context.bucket_proxy.set(kind);
        context
            .recorder
            .span(
                true,
                format!("bucket outage ({kind:?})"),
                expect_problem(context, &["backup-behind"], None),
            )
            .await?;
        if kind == BucketFault::LostResponse {
            // A store that cannot list the bucket does not learn that its last upload was stored, and uploads those
            // changes again.
            context.bucket_proxy.set(BucketFault::Down);
            sleep(Duration::from_secs(10)).await;
        }
        context.bucket_proxy.set(BucketFault::None);
        let caught_up = retry(async || {
            let status = context.cli.run("status --problems").await?;
            ensure!(
                !names_problem(&status, &["backup-behind"], None),
                "the backup does not catch up: {status}"
            );
            Ok(())
        });
        caught_up.await.context(Check::Status)?;
        context.backup_may_lag.store(false, Ordering::Relaxed);
        context.pause(random.millis(60_000, 240_000)).await;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn status(name: &str, severity: &str) -> Value {
        json!({"problems": [{"name": name, "severity": severity, "stores": ["n2"]}]})
    }

    #[test]
    fn status_must_name_the_fault_and_its_store() {
        let down = status("store-down", "risk");
        assert!(names_problem(&down, &["store-down"], Some(1)));
        assert!(!names_problem(&down, &["store-down"], Some(0)));
        assert!(!names_problem(&down, &["disk-full"], Some(1)));
    }

    #[test]
    fn every_store_must_respond_in_some_call() {
        let silent_at =
            |store| json!({"problems": [{"name": "store-silent", "severity": "risk", "stores": [store]}]});
        let mut silent = (0..STORES).collect();
        assert!(!is_healthy(&silent_at("n2"), false, &mut silent));
        assert!(!is_healthy(&silent_at("n2"), false, &mut silent));
        assert!(is_healthy(&silent_at("n3"), false, &mut silent));
    }

    #[test]
    fn a_risk_is_not_healthy() {
        let is_healthy = |status: &Value, backup_may_lag| is_healthy(status, backup_may_lag, &mut vec![1]);
        assert!(is_healthy(&status("store-restarted", "note"), false));
        assert!(is_healthy(&status("backup-behind", "risk"), true));
        assert!(!is_healthy(&status("backup-behind", "risk"), false));
        assert!(!is_healthy(&status("store-down", "risk"), true));
        assert!(!is_healthy(&json!({}), true));
    }
}
