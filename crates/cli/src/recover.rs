//! `pontoon recover`: recovers from the permanent loss of a quorum. The logic is in `pontoon_cluster::recovery`.
//!
//! The field names of the JSON documents are a contract with scripts; a field is never renamed or removed.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, Instant, UNIX_EPOCH};

use anyhow::bail;
use clap::{Args, Subcommand};
use pontoon_cluster::recovery::{GroupFate, GroupSummary, Plan, PlanSummary};
use pontoon_common::UsageError;
use pontoon_proto::v1::quorum_recovery_client::QuorumRecoveryClient;
use pontoon_proto::v1::{
    ApplyRecoveryRequest, GetRecoveryRequest, GetRecoveryResponse, ListRecoveriesRequest,
    PlanRecoveryRequest, Recovery,
};
use pontoon_registry::{AUDIT_NAME, DEFAULT_NAME};
use serde::Serialize;
use tonic::{Code, Response, Status};

use super::Global;
use super::connect::{Retry, StoreChannel, ask, ask_any};
use super::output::{note, or_dash, table};
use crate::units;

/// The interval at which `apply` polls the progress of a running cluster.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The subcommands of `recover`.
#[derive(Debug, Subcommand)]
pub(crate) enum RecoverCommand {
    /// Show the groups that have lost their quorum, and the writes that a recovery may lose; changes nothing
    Plan(Survivors),
    /// Apply the plan that `plan` printed; after an interruption, run it again
    Apply(ApplyArgs),
    /// List the past recoveries of a running cluster
    History,
}

/// Flags that select the surviving stores.
#[derive(Args, Debug)]
pub(crate) struct Survivors {
    /// The data directories of the stopped survivors, if the registry has lost its quorum [default: recover the running
    /// cluster at --endpoints]
    dirs: Vec<PathBuf>,

    /// The name of a permanently lost store; repeatable [default: all stores that are down, or whose directories are not given]
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    lost: Vec<String>,

    /// Recover only this group; needs data directories
    #[arg(long, value_name = "NAME")]
    group: Option<String>,
}

/// Flags of `recover apply`.
#[derive(Args, Debug)]
pub(crate) struct ApplyArgs {
    #[command(flatten)]
    survivors: Survivors,

    /// The confirmation code on the last line of `plan`; it is valid for that plan only
    #[arg(long, value_name = "PLAN")]
    confirm: String,

    /// The reason for the recovery, which is saved in its record
    #[arg(long, value_name = "TEXT", default_value = "")]
    note: String,

    /// How long to wait for a running cluster to complete the recovery
    #[arg(long, value_name = "D", default_value = "5m", value_parser = units::positive_duration)]
    wait: Duration,
}

impl Survivors {
    fn plan(&self) -> anyhow::Result<Plan> {
        Plan::new(&self.dirs, &self.lost, self.group.as_deref())
    }

    /// Returns whether the command addresses a running cluster.
    fn is_online(&self) -> Result<bool, UsageError> {
        if self.dirs.is_empty() && self.group.is_some() {
            return Err(UsageError::new(
                "--group needs data directories: a running cluster rejects the lost stores for good, so it recovers all their \
                 groups at once; leave --group out",
            ));
        }
        Ok(self.dirs.is_empty())
    }
}

/// Runs a subcommand.
pub(crate) fn run(command: RecoverCommand, global: &Global) -> anyhow::Result<ExitCode> {
    match command {
        RecoverCommand::Plan(survivors) if survivors.is_online()? => {
            super::online(plan_online(survivors, global))
        }
        RecoverCommand::Plan(survivors) => {
            global.output.print(survivors.plan()?.summary(), |plan| text(plan, false))?;
            Ok(ExitCode::SUCCESS)
        }
        RecoverCommand::Apply(args) if args.survivors.is_online()? => {
            super::online(apply_online(args, global))
        }
        RecoverCommand::Apply(args) => apply_offline(&args, global),
        RecoverCommand::History => super::online(history(global)),
    }
}

/// Calls a running cluster. A refusal of the plan or of its code is a usage error, as it is for stopped stores.
async fn call<T>(
    global: &Global,
    call: impl AsyncFn(&mut QuorumRecoveryClient<StoreChannel>) -> Result<Response<T>, Status>,
) -> anyhow::Result<T> {
    let once = async |channel| match call(
        &mut QuorumRecoveryClient::new(channel).max_decoding_message_size(usize::MAX),
    )
    .await
    {
        Err(status)
            if matches!(status.code(), Code::FailedPrecondition | Code::InvalidArgument | Code::NotFound) =>
        {
            Ok(Response::new(Err(UsageError::new(status.message()))))
        }
        result => result.map(|response| response.map(Ok)),
    };
    Ok(ask_any(global, Retry::Always, once).await??)
}

async fn plan_online(survivors: Survivors, global: &Global) -> anyhow::Result<()> {
    let request = PlanRecoveryRequest { lost: survivors.lost };
    let plan = call(global, async |client| client.plan_recovery(request.clone()).await).await?;
    global.output.print(&PlanSummary::from(plan), |plan| text(plan, true))
}

/// Describes the writes that the recovery of a group may lose.
fn loss(group: &GroupSummary, is_online: bool) -> String {
    match group.fate {
        GroupFate::Intact => "nothing: its quorum survives".to_owned(),
        GroupFate::Gone => "everything: no replica survives".to_owned(),
        GroupFate::Missing if is_online => format!("unknown: {} must respond", group.missing.join(", ")),
        GroupFate::Missing => format!("unknown: give the directories of {} too", group.missing.join(", ")),
        GroupFate::Forced if group.may_lose => "acknowledged writes after the last entry".to_owned(),
        GroupFate::Forced => "nothing: a survivor has each acknowledged write".to_owned(),
    }
}

/// Says how to get back a group that has lost all its replicas.
fn remedy(GroupSummary { group: name, group_id: id, kind, .. }: &GroupSummary) -> String {
    if [DEFAULT_NAME, AUDIT_NAME].contains(&name.as_str()) {
        return format!(
            "{name} is gone, and cannot be deleted: restore the cluster's backup into a new cluster."
        );
    }
    match kind.as_str() {
        "log" => format!(
            "{name} is gone: run `pontoon log delete {name} --id {id:016x}`, then `pontoon restore BACKUP --keyspace {name} --at TIME`, with a time before the deletion."
        ),
        _ => format!(
            "{name} is gone: run `pontoon keyspace delete {name}`, then `pontoon restore BACKUP --keyspace {name} --at TIME`, with a time before the deletion."
        ),
    }
}

fn text(plan: &PlanSummary, is_online: bool) -> String {
    let names = |names: &[String]| if names.is_empty() { "none".to_owned() } else { names.join(", ") };
    let mut lines = vec![
        format!("cluster    {}", plan.cluster),
        format!("survivors  {}", names(&plan.survivors)),
        format!("lost       {}", names(&plan.lost)),
    ];
    if !plan.unresponsive.is_empty() {
        lines.push(format!("down       {} (not declared lost)", names(&plan.unresponsive)));
    }
    lines.push(String::new());
    let rows = plan.groups.iter().map(|group| {
        vec![
            format!("{}{}", group.group, if group.deleted { " (deleted)" } else { "" }),
            format!("{:?}", group.fate).to_lowercase(),
            or_dash(group.from_name.as_ref()),
            or_dash(group.last_term),
            or_dash(group.last_index),
            or_dash(group.uncertain),
            loss(group, is_online),
        ]
    });
    if !plan.groups.is_empty() {
        lines.push(table(&["group", "fate", "from", "term>", "last>", "uncertain>", "may be lost"], rows));
        lines.push(String::new());
    }
    let lossy =
        |kind| plan.groups.iter().find(|it| it.fate == GroupFate::Forced && it.may_lose && it.kind == kind);
    lines.extend(lossy("log").map(|log| match log.raise_by {
        0 => "The cluster version is below 0.5, so logs reuse the indexes of lost entries: restart their readers from 0.".to_owned(),
        by => format!("Logs that may lose entries skip {by} indexes, so a reader that has seen a lost entry gets an error."),
    }));
    lines.extend(lossy("kv").map(|keyspace| match keyspace.raise_by {
        0 => "The cluster version is below 0.4, so keyspaces reuse the revisions of lost writes: restart their clients.".to_owned(),
        by => format!("Keyspaces that may lose writes skip {by} revisions and compact, so their watchers list again."),
    }));
    let gone = plan.groups.iter().filter(|it| it.fate == GroupFate::Gone && !it.deleted);
    lines.extend(gone.map(remedy));
    lines.push(next_step(plan, is_online));
    lines.join("\n")
}

fn next_step(plan: &PlanSummary, is_online: bool) -> String {
    const WARNING: &str =
        "The lost stores can never rejoin, even with intact disks: make sure that none of them is running.";
    let is_incomplete = plan.groups.iter().any(|group| group.fate == GroupFate::Missing);
    match &plan.confirm {
        Some(code) if plan.in_progress => format!(
            "The cluster is applying this plan. If a store that it waits for is lost too, add that store to --lost.\n\
             To wait for it: pontoon recover apply --confirm {code}"
        ),
        Some(code) if is_online => format!(
            "{WARNING}\nTo apply the plan: pontoon recover apply --lost {} --confirm {code}",
            plan.lost.join(",")
        ),
        Some(code) => format!(
            "{WARNING}\nTo apply the plan, give the same directories to `pontoon recover apply` with --confirm {code}"
        ),
        None if is_incomplete && is_online => {
            "The plan cannot be applied yet: start the stores that must respond, or add them to --lost."
                .to_owned()
        }
        None if is_incomplete => "The plan cannot be applied without the missing directories.".to_owned(),
        None if !is_online => "There is nothing to do: start the stores.".to_owned(),
        None if plan.groups.is_empty() && !plan.lost.is_empty() => {
            "No group needs a recovery. `pontoon store remove` removes a lost store without any loss."
                .to_owned()
        }
        None => "No group needs a recovery.".to_owned(),
    }
}

fn continuing(groups: usize, lost: &[String]) -> String {
    let subject = if groups == 1 { "group continues" } else { "groups continue" };
    format!("{groups} {subject} without {}", lost.join(", "))
}

fn apply_offline(args: &ApplyArgs, global: &Global) -> anyhow::Result<ExitCode> {
    let plan = args.survivors.plan()?;
    plan.apply(&args.confirm, &args.note, &global.failures())?;
    global.output.print(plan.summary(), |plan| {
        continuing(plan.groups.iter().filter(|group| group.fate == GroupFate::Forced).count(), &plan.lost)
    })?;
    if !plan.changes_registry() && !plan.summary().lost.is_empty() {
        note(&format!(
            "the registry has a quorum and was not changed: start the stores, and remove {}",
            plan.summary().lost.join(", ")
        ));
    }
    for gone in plan.summary().groups.iter().filter(|it| it.fate == GroupFate::Gone && !it.deleted) {
        note(&remedy(gone));
    }
    Ok(ExitCode::SUCCESS)
}

/// The result of a recovery in a running cluster.
#[derive(Serialize)]
struct Applied {
    confirm: String,
    #[serde(flatten)]
    recovery: HistoryRow,
    gone: Vec<String>,
}

async fn apply_online(args: ApplyArgs, global: &Global) -> anyhow::Result<()> {
    let request = ApplyRecoveryRequest {
        lost: args.survivors.lost,
        confirm: args.confirm,
        note: args.note,
        detach: true,
    };
    call(global, async |client| client.apply_recovery(request.clone()).await).await?;
    let GetRecoveryResponse { confirm, recovery, gone, .. } =
        until_finished(&request.confirm, args.wait, global).await?;
    let applied = Applied { confirm, recovery: recovery.unwrap_or_default().into(), gone };
    global.output.print(&applied, |it| continuing(it.recovery.groups.len(), &it.recovery.lost))?;
    if !applied.gone.is_empty() {
        note(&format!(
            "no replica survives of {}; `pontoon recover plan` shows how to restore them",
            applied.gone.join(", ")
        ));
    }
    Ok(())
}

async fn until_finished(
    confirm: &str,
    wait: Duration,
    global: &Global,
) -> anyhow::Result<GetRecoveryResponse> {
    let (started, mut reported) = (Instant::now(), Vec::new());
    loop {
        match call(global, async |client| client.get_recovery(GetRecoveryRequest {}).await).await {
            Ok(progress) if progress.confirm != confirm => {
                bail!("the plan {} has replaced this one; `pontoon recover plan` shows it", progress.confirm);
            }
            Ok(progress) if progress.finished => return Ok(progress),
            Ok(progress) if progress.unresponsive != reported => {
                reported = progress.unresponsive;
                if !reported.is_empty() {
                    note(&format!(
                        "the recovery may be waiting for stores that are down: {}",
                        reported.join(", ")
                    ));
                }
            }
            // Elections and restarts cause transient errors.
            Ok(_) | Err(_) => {}
        }
        if started.elapsed() >= wait {
            bail!(
                "the recovery has not finished after {wait:?}, and continues in the background; `pontoon recover plan` shows \
                 what is left"
            );
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

#[derive(Serialize)]
struct HistoryGroup {
    group: String,
    group_id: u64,
    last_index: u64,
    last_term: u64,
    may_have_lost: bool,
    epoch: u64,
}

#[derive(Serialize)]
struct HistoryRow {
    at_ms: u64,
    note: String,
    lost: Vec<String>,
    survivors: Vec<String>,
    groups: Vec<HistoryGroup>,
}

impl From<Recovery> for HistoryRow {
    fn from(recovery: Recovery) -> Self {
        let groups = recovery.groups.into_iter().map(|g| HistoryGroup {
            group: g.group,
            group_id: g.group_id,
            last_index: g.last_index,
            last_term: g.last_term,
            may_have_lost: g.may_have_lost,
            epoch: g.epoch,
        });
        Self {
            at_ms: recovery.at_ms,
            note: recovery.note,
            lost: recovery.lost,
            survivors: recovery.survivors,
            groups: groups.collect(),
        }
    }
}

#[derive(Serialize)]
struct History {
    recoveries: Vec<HistoryRow>,
}

async fn history(global: &Global) -> anyhow::Result<()> {
    let answer =
        ask(global, Retry::Always, async |client| client.list_recoveries(ListRecoveriesRequest {}).await)
            .await?;
    let history = History { recoveries: answer.recoveries.into_iter().map(HistoryRow::from).collect() };
    global.output.print(&history, |history| {
        let rows = history.recoveries.iter().flat_map(|recovery| {
            let at = UNIX_EPOCH + Duration::from_millis(recovery.at_ms);
            let at = humantime::format_rfc3339_seconds(at).to_string();
            recovery.groups.iter().map(move |group| {
                vec![
                    at.clone(),
                    recovery.lost.join(" "),
                    group.group.clone(),
                    group.last_term.to_string(),
                    group.last_index.to_string(),
                    if group.may_have_lost { "possibly" } else { "no" }.to_owned(),
                    recovery.note.clone(),
                ]
            })
        });
        table(&["at", "lost", "group", "term>", "last>", "lost writes", "note"], rows)
    })
}
