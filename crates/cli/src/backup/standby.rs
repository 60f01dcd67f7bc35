//! `pontoon standby`: promotes a standby cluster, or takes a promotion back. The stores do the work.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use clap::{Args, Subcommand};
use pontoon_common::{UsageError, keyspace_name};
use pontoon_proto::v1::disaster_recovery_client::DisasterRecoveryClient;
use pontoon_proto::v1::{
    CancelPromotionRequest, DescribeRecoveryRequest, DescribeRecoveryResponse, PromoteRequest, PromotionCheck,
};
use serde::Serialize;

use super::place::{Access, Target};
use super::standby_losses::Losses;
use crate::connect::{Retry, ask_any};
use crate::health::health;
use crate::keyspace::shard;
use crate::output::note;
use crate::{Global, consent, units};

const POLL: Duration = Duration::from_millis(200);
/// The interval at which a waiting command checks whether another standby has won.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// The longest time for which a forced promotion waits for the standby's first check of its copies.
const FIRST_CHECK_TIMEOUT: Duration = Duration::from_secs(5);
/// The most keyspaces that a message names.
const NAMED_MAX: usize = 10;
const OTHER_OWNER: &str =
    "another standby has fenced the primary; if that one is gone, run `pontoon standby unfence`";
const NOT_SERVED: &str = "the primary had not served it; repeat its restore, import or move against this cluster, after --cancel for \
                          a move that has fenced its source";

/// The subcommands of `standby`.
#[derive(Debug, Subcommand)]
pub(crate) enum StandbyCommand {
    /// Show the lag of each keyspace, and whether it is ready for a planned promotion
    Status,
    /// Fence keyspaces at the primary, and serve them from this standby
    Promote(PromoteArgs),
    /// Withdraw the promotions that have not taken effect, so that the primary serves those keyspaces again
    Cancel(CancelArgs),
    /// Let a fenced primary serve again after its standby was lost; needs only the bucket
    Unfence(UnfenceArgs),
}

/// Arguments of `standby promote`.
#[derive(Args, Debug)]
pub(crate) struct PromoteArgs {
    /// The keyspaces to promote, with their shards [default: all that the primary has served, with the logs and operators]
    #[arg(value_name = "KEYSPACE", value_parser = keyspace_name)]
    names: Vec<String>,

    /// Do not wait for the primary; the writes that it has not uploaded are lost, and clients list their keys again
    #[arg(long)]
    force: bool,

    /// Accept the losses of --force, including the keyspaces that --dry-run lists; required without a terminal
    #[arg(long, requires = "force")]
    yes: bool,

    /// Promote the old data although a restored cluster has replaced the primary; that cluster is not fenced
    #[arg(long, requires = "force")]
    ignore_newer_history: bool,

    /// Check the standby, show what would be promoted, and change nothing
    #[arg(long)]
    dry_run: bool,

    /// Stop waiting after this time; the promotion continues
    #[arg(long, value_name = "D", default_value = "1m", value_parser = units::positive_duration)]
    wait: Duration,
}

/// Arguments of `standby cancel`.
#[derive(Args, Debug)]
pub(crate) struct CancelArgs {
    /// Stop waiting for the primary after this time; the promotion stays withdrawn
    #[arg(long, value_name = "D", default_value = "1m", value_parser = units::positive_duration)]
    wait: Duration,
}

/// Arguments of `standby unfence`.
#[derive(Args, Debug)]
pub(crate) struct UnfenceArgs {
    /// The primary's backup: s3://BUCKET/PREFIX (also gs://, az://)
    #[arg(value_name = "URL")]
    from: Target,

    /// The primary's history, if the backup has several
    #[arg(long, value_name = "NAME")]
    history: Option<String>,

    /// Show what is fenced, and change nothing
    #[arg(long)]
    dry_run: bool,

    /// Skip the confirmation prompt; required without a terminal
    #[arg(long)]
    yes: bool,

    #[command(flatten)]
    access: Access,
}

/// The state of a standby's keyspaces.
#[derive(Serialize)]
struct Document {
    history: String,
    /// The keyspaces that were promoted with every write of the primary.
    promoted: Vec<String>,
    /// The keyspaces that were promoted without the primary's confirmation.
    forced: Vec<String>,
    following: Vec<String>,
    complete: bool,
    /// The keyspaces that are omitted, or lack writes that the primary has uploaded, each with the reason.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    losses: BTreeMap<String, String>,
    /// The logs and operators that the promotion could not restore, each with the reason.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    omitted: Vec<String>,
}

fn print(
    state: DescribeRecoveryResponse,
    losses: BTreeMap<String, String>,
    global: &Global,
) -> anyhow::Result<()> {
    let DescribeRecoveryResponse { history, following, promoted, forced, complete, omitted, .. } = state;
    global.output.print(&Document { history, promoted, forced, following, complete, losses, omitted }, |it| {
        let losses: String =
            it.losses.iter().map(|(name, why)| format!("\nomitted, or with old data: {name}: {why}")).collect();
        let omitted: String = it.omitted.iter().map(|what| format!("\nomitted: {what}")).collect();
        format!(
            "keyspaces promoted with all writes: {}; promoted by force, without the primary's last writes: {}; following: {}{losses}{omitted}",
            it.promoted.len(),
            it.forced.len(),
            it.following.len()
        )
    })
}

fn listed(names: &[String]) -> String {
    let shown = names[..names.len().min(NAMED_MAX)].join(", ");
    if names.len() > NAMED_MAX { format!("{shown} and {} more", names.len() - NAMED_MAX) } else { shown }
}

async fn describe(global: &Global) -> anyhow::Result<DescribeRecoveryResponse> {
    let state = ask_any(global, Retry::Always, async |channel| {
        let mut client = DisasterRecoveryClient::new(channel).max_decoding_message_size(usize::MAX);
        client.describe_recovery(DescribeRecoveryRequest {}).await
    });
    let state = state.await?;
    if state.history.is_empty() {
        let why = "this cluster is not a standby, or has not found the primary's backup yet; see `pontoon status`, and name the \
                   standby's stores with --endpoints";
        return Err(UsageError::new(why).into());
    }
    Ok(state)
}

/// Runs a subcommand of `standby`.
pub(crate) async fn standby(command: StandbyCommand, global: &Global) -> anyhow::Result<()> {
    match command {
        StandbyCommand::Status => {
            super::standby_status::print(describe(global).await?, promotion_check(global).await, global)
        }
        StandbyCommand::Promote(args) => promote(args, global).await,
        StandbyCommand::Cancel(CancelArgs { wait }) => {
            let cancel = async |channel| {
                DisasterRecoveryClient::new(channel).cancel_promotion(CancelPromotionRequest {}).await
            };
            ask_any(global, Retry::Always, cancel).await?;
            let waited = until_clear(|check| check.unlifted, wait, global).await;
            waited.context("the promotion is withdrawn, but the primary may still be fenced")?;
            print(describe(global).await?, BTreeMap::new(), global)
        }
        StandbyCommand::Unfence(args) => unfence(args, global).await,
    }
}

/// Returns the standby's check of its copies; `None` while no store runs the follower.
async fn promotion_check(global: &Global) -> Option<PromotionCheck> {
    let reports = health(global, "").await.ok()?.reports;
    let report = reports.into_iter().find(|report| report.standby.is_some())?;
    // A store reports nothing before its first check, and checks again before it fences.
    Some(report.promotion.unwrap_or_default())
}

/// Waits until a check that the standby has begun after this call has no `obstacle`, or until the promotion is complete.
async fn until_clear(
    obstacle: impl Fn(PromotionCheck) -> String,
    wait: Duration,
    global: &Global,
) -> anyhow::Result<()> {
    let (begun, mut first, mut is_noted) = (Instant::now(), None, false);
    loop {
        let why = match promotion_check(global).await {
            // The check after the first one may have begun before this call. A new leader counts from 1 again.
            Some(check) if check.number.abs_diff(*first.get_or_insert(check.number)) >= 2 => obstacle(check),
            // A store of release 0.4 does not count its checks.
            Some(check) if check.number == 0 && check.loading.is_empty() => return Ok(()),
            None if describe(global).await.is_ok_and(|state| state.complete) => return Ok(()),
            _ => "the standby has not checked the fence yet".to_owned(),
        };
        if why.is_empty() {
            return Ok(());
        } else if begun.elapsed() > wait {
            bail!("{why}; run this again to wait for it");
        } else if begun.elapsed() > CHECK_INTERVAL && !std::mem::replace(&mut is_noted, true) {
            note(&format!("waiting: {why}"));
        }
        tokio::time::sleep(POLL).await;
    }
}

/// Waits until the standby could serve the keyspaces, and returns its last check. A forced promotion waits only until it is known
/// which of them would lose data, and fails if another cluster serves them.
async fn check(args: &PromoteArgs, global: &Global) -> anyhow::Result<PromotionCheck> {
    let (begun, mut is_noted) = (Instant::now(), false);
    loop {
        let check = promotion_check(global).await;
        if check.as_ref().is_some_and(|check| check.other_owner) {
            bail!("{OTHER_OWNER}");
        }
        if let Some(check) = check.as_ref().filter(|check| check.rejects_conditions && !args.force) {
            let why = check.not_ready.get("").map_or("", String::as_str);
            bail!("not promoted: {why}; this command has fenced nothing; add --force if the primary is lost");
        }
        if let Some(PromotionCheck { successor, .. }) = &check
            && !successor.is_empty()
            && !args.ignore_newer_history
        {
            bail!(
                "the history {successor} has replaced the one that this standby follows, so its data is old; bootstrap it again \
                 with --standby-history {successor}, or promote the old data with --force --ignore-newer-history"
            );
        }
        let incoming = check.as_ref().map(|check| check.incoming.clone()).unwrap_or_default();
        let applies = |name: &String| {
            (args.names.is_empty() && !incoming.contains(name))
                || name.is_empty()
                || args.names.contains(name)
        };
        let is_early = begun.elapsed() < FIRST_CHECK_TIMEOUT.min(args.wait);
        let why = match check {
            // The standby does not promote a stuck keyspace unless it is named, so only named ones must be awaited.
            Some(check) if args.force => match check.loading.iter().find(|name| args.names.contains(name)) {
                Some(name) => format!("keyspace {name} is still being loaded"),
                None if is_early && check.loading.contains(&String::new()) => {
                    tokio::time::sleep(POLL).await;
                    continue;
                }
                None => return Ok(check),
            },
            Some(check) => match check.not_ready.iter().find(|(name, _)| applies(name)) {
                Some((name, why)) if name.is_empty() => why.clone(),
                Some((name, why)) => format!("keyspace {name}: {why}"),
                None => return Ok(check),
            },
            // The follower ends with the promotion.
            None if (args.force && !is_early) || describe(global).await?.complete => {
                return Ok(PromotionCheck::default());
            }
            None if args.force => {
                tokio::time::sleep(POLL).await;
                continue;
            }
            None => "no store follows the primary".to_owned(),
        };
        if begun.elapsed() > args.wait {
            let next = if args.force { "run it again" } else { "add --force if the primary is lost" };
            bail!("not promoted yet: {why}; this command has fenced nothing; {next}");
        }
        if !std::mem::replace(&mut is_noted, true) {
            note(&format!("waiting until the standby is ready: {why}"));
        }
        tokio::time::sleep(POLL).await;
    }
}

async fn request_promotion(names: Vec<String>, force: bool, global: &Global) -> anyhow::Result<()> {
    let request = PromoteRequest { names, force };
    let promote = async |channel| DisasterRecoveryClient::new(channel).promote(request.clone()).await;
    ask_any(global, Retry::Always, promote).await.map(drop)
}

/// Promotes the copies among the keyspaces whose losses the user has accepted. The standby needs their names for that.
/// The source of an incoming keyspace may still serve it, so the user must name such a keyspace.
async fn promote_stuck(
    mut accepted: Vec<String>,
    check: &PromotionCheck,
    state: &DescribeRecoveryResponse,
    global: &Global,
) -> anyhow::Result<()> {
    accepted.retain(|name| state.following.contains(name) && !check.incoming.contains(name));
    if accepted.is_empty() { Ok(()) } else { request_promotion(accepted, true, global).await }
}

/// Returns the shards of these keyspaces that are neither promoted nor named.
async fn other_shards(names: &[String], global: &Global) -> anyhow::Result<Vec<String>> {
    let (following, mut shards) = (describe(global).await?.following, Vec::new());
    for name in names {
        shards.extend(shard::of(name, global).await?);
    }
    shards.retain(|shard| following.contains(shard) && !names.contains(shard));
    Ok(shards)
}

/// Returns whether promoted keyspaces have shards that the primary had created just before. The standby learns of those with the
/// primary's confirmation at the latest, and knows their parents once it has loaded them.
async fn has_late_shards(names: &[String], global: &Global) -> anyhow::Result<bool> {
    let may_be_shard = |other: &String| {
        other.rsplit_once('-').is_some_and(|(parent, _)| names.iter().any(|name| name == parent))
    };
    let begun = Instant::now();
    while begun.elapsed() < FIRST_CHECK_TIMEOUT {
        let mut not_ready = promotion_check(global).await.unwrap_or_default().not_ready.into_keys();
        if !not_ready.any(|other| may_be_shard(&other)) {
            break;
        }
        tokio::time::sleep(POLL).await;
    }
    Ok(!other_shards(names, global).await?.is_empty())
}

async fn promote(mut args: PromoteArgs, global: &Global) -> anyhow::Result<()> {
    args.names.extend(other_shards(&args.names, global).await?);
    let checked = check(&args, global).await?;
    let PromoteArgs { names, force, yes, dry_run, wait, .. } = args;
    let waiting = |state: &DescribeRecoveryResponse| -> Vec<String> {
        state.following.iter().filter(|name| names.is_empty() || names.contains(name)).cloned().collect()
    };
    let mut state = describe(global).await?;
    let known = [&state.following, &state.promoted, &state.forced];
    if let Some(name) = names.iter().find(|name| known.iter().all(|list| !list.contains(name))) {
        let why = format!(
            "this standby has no copy of a keyspace {name:?}; a log is promoted only with all keyspaces"
        );
        return Err(UsageError::new(why).into());
    }
    let (verb, mut pending) = (if dry_run { "would promote" } else { "promoting" }, waiting(&state));
    let left_out = if names.is_empty() { &checked.incoming[..] } else { &[] };
    pending.retain(|name| !left_out.contains(name));
    let how = if force {
        "the writes that the primary has not uploaded are lost"
    } else {
        "the primary stops serving them first"
    };
    note(&format!(
        "{verb} {} keyspaces of history {} ({}); {how}",
        pending.len(),
        state.history,
        listed(&pending)
    ));
    if checked.ignores_conditions {
        note(
            "warning: the bucket ignores conditional writes; make sure that no other standby is promoted at the same time",
        );
    }
    if !force && !left_out.is_empty() {
        note(&format!(
            "warning: leaving out {}, unless the primary has finished loading them before its fence; the result names those that \
             are left out",
            listed(left_out)
        ));
    }
    let (mut losses, was_complete) = (Losses::new(&names, yes || dry_run), state.complete);
    let accepted =
        if force { losses.accept(&checked, "this command has promoted nothing")? } else { Vec::new() };
    if dry_run {
        return print(state, losses.known, global);
    }
    request_promotion(names.clone(), force, global).await?;
    promote_stuck(accepted, &checked, &state, global).await?;
    let (begun, mut checked_at) = (Instant::now(), Instant::now());
    loop {
        // The stores continue through an election or a restart, so one failed call does not end the wait.
        state = describe(global).await.unwrap_or(state);
        let pending = waiting(&state);
        if names.is_empty() && state.complete && !pending.is_empty() {
            note(&format!(
                "warning: left out {}, which another cluster may serve after a move; delete them, or promote them by name with --force",
                listed(&pending)
            ));
        }
        let is_done = if names.is_empty() { state.complete } else { pending.is_empty() };
        if is_done && !force && !names.is_empty() && has_late_shards(&names, global).await? {
            let again =
                PromoteArgs { names: names.clone(), force, yes, ignore_newer_history: false, dry_run, wait };
            return Box::pin(promote(again, global)).await;
        } else if is_done {
            if state.forced.iter().any(|name| names.contains(name)) {
                let waited = until_clear(|check| check.unfenced, wait, global).await;
                waited.context("this cluster serves the keyspaces, but the primary may too")?;
            }
            // The standby may have learned since its check that the primary has opened an incoming keyspace.
            for name in left_out {
                if state.promoted.contains(name) || state.forced.contains(name) {
                    losses.known.remove(name);
                } else if !force {
                    losses.known.insert(name.clone(), NOT_SERVED.to_owned());
                }
            }
            let is_whole = state.omitted.is_empty() || was_complete || yes;
            print(state, losses.known, global)?;
            anyhow::ensure!(
                is_whole,
                "the keyspaces are promoted, but not all logs and operators; the primary's backup still has them for `pontoon restore`"
            );
            return Ok(());
        }
        if checked_at.elapsed() > CHECK_INTERVAL {
            let check = promotion_check(global).await.unwrap_or_default();
            if check.other_owner {
                bail!("{OTHER_OWNER}; `pontoon standby cancel` withdraws this promotion");
            }
            if force {
                let accepted = losses.accept(&check, "the promotion of the other keyspaces continues")?;
                promote_stuck(accepted, &check, &state, global).await?;
            }
            checked_at = Instant::now();
        }
        if begun.elapsed() > wait {
            print(state, losses.known, global)?;
            let reports = health(global, "").await.map(|health| health.reports).unwrap_or_default();
            let report = reports.into_iter().find(|report| report.standby.is_some()).unwrap_or_default();
            let mut reasons =
                [report.promotion.unwrap_or_default().unfenced, report.standby.unwrap_or_default().trouble]
                    .to_vec();
            reasons.retain(|why| !why.is_empty());
            let why = Some(reasons.join("; ")).filter(|why| !why.is_empty()).unwrap_or_else(|| match force {
                true => "they are still being loaded".to_owned(),
                false => "the primary has not confirmed its last writes".to_owned(),
            });
            let what = if pending.is_empty() {
                "the fence, logs, operators or new keyspaces".to_owned()
            } else {
                listed(&pending)
            };
            let or_force = if force { "" } else { ", add --force if the primary is lost" };
            bail!(
                "not promoted yet: {what}: {why}; the promotion continues; run this again to wait for it{or_force}, or withdraw it \
                 with `pontoon standby cancel`"
            );
        }
        tokio::time::sleep(POLL).await;
    }
}

async fn unfence(args: UnfenceArgs, global: &Global) -> anyhow::Result<()> {
    let (from, history) = (args.access.open(args.from)?, args.history.as_deref());
    let fence = pontoon_archive::lift_fence(&from, history, true).await?;
    let what = match (fence.all, &fence.keyspaces[..]) {
        (true, _) => "all keyspaces".to_owned(),
        (false, []) => "no keyspace".to_owned(),
        (false, names) => listed(names),
    };
    note(&format!("fenced in history {} of {from}: {what}", fence.history));
    if !args.dry_run {
        let risk = "the primary will serve them again, without the writes that the standby has taken, and their watchers list again";
        consent::require(args.yes, risk, "the fence stays")?;
        note("lifting the fence, and waiting for the primary");
        pontoon_archive::lift_fence(&from, Some(&fence.history), false).await?;
    }
    global.output.print(&fence, |_| {
        if args.dry_run { "the fence would be lifted" } else { "the fence is lifted" }.to_owned()
    })
}
