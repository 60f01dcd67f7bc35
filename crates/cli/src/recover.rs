//! `pontoon recover`: recovers from the permanent loss of a quorum. The logic is in `pontoon_cluster::recovery`.
//!
//! The field names of the JSON documents are a contract with scripts; a field is never renamed or removed.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::UNIX_EPOCH;

use clap::{Args, Subcommand};
use pontoon_cluster::recovery::{GroupFate, Plan, PlanSummary};
use pontoon_proto::v1::ListRecoveriesRequest;
use serde::Serialize;

use super::Global;
use super::connect::{Retry, ask};
use super::output::{note, or_dash, table};

/// The subcommands of `recover`.
#[derive(Debug, Subcommand)]
pub(crate) enum RecoverCommand {
    /// Show the recovery plan and the writes that it may lose; changes nothing
    Plan(Survivors),
    /// Apply the plan that `plan` printed
    Apply(ApplyArgs),
    /// List the past recoveries of a running cluster
    History,
}

/// Flags that select the surviving stores.
#[derive(Args, Debug)]
pub(crate) struct Survivors {
    /// The data directories of the surviving stores, which must be stopped
    #[arg(required = true)]
    dirs: Vec<PathBuf>,

    /// The name of a permanently lost store; repeatable [default: all stores whose directories are not given]
    #[arg(long, value_name = "NAME")]
    lost: Vec<String>,

    /// Recover only this group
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
}

impl Survivors {
    fn plan(&self) -> anyhow::Result<Plan> {
        Plan::new(&self.dirs, &self.lost, self.group.as_deref())
    }
}

/// Runs a subcommand.
pub(crate) fn run(command: RecoverCommand, global: &Global) -> anyhow::Result<ExitCode> {
    match command {
        RecoverCommand::Plan(survivors) => {
            let plan = survivors.plan()?;
            global.output.print(plan.summary(), text)?;
            Ok(ExitCode::SUCCESS)
        }
        RecoverCommand::Apply(args) => apply(&args, global),
        RecoverCommand::History => super::online(history(global)),
    }
}

fn text(document: &PlanSummary) -> String {
    let names = |names: &[String]| if names.is_empty() { "none".to_owned() } else { names.join(", ") };
    let mut lines = vec![
        format!("cluster    {}", document.cluster),
        format!("survivors  {}", names(&document.survivors)),
        format!("lost       {}", names(&document.lost)),
        String::new(),
    ];
    let rows = document.groups.iter().map(|group| {
        let loss = match group.fate {
            GroupFate::Intact => "nothing: its quorum survives".to_owned(),
            GroupFate::Gone => "everything: no replica survives; delete it afterwards".to_owned(),
            GroupFate::Missing => {
                format!("unknown: give the directories of {} too", group.missing.join(", "))
            }
            _ if group.may_lose => "acknowledged writes after the last entry, if there were any".to_owned(),
            _ => "nothing: each acknowledged write is on a store that survives".to_owned(),
        };
        vec![
            group.group.clone(),
            format!("{:?}", group.fate).to_lowercase(),
            or_dash(group.from.as_ref()),
            or_dash(group.last_term),
            or_dash(group.last_index),
            or_dash(group.uncertain),
            loss,
        ]
    });
    lines.push(table(&["group", "fate", "from", "term>", "last>", "uncertain>", "may be lost"], rows));
    lines.push(String::new());
    match &document.confirm {
        Some(code) => lines.push(format!(
            "The lost stores can never rejoin, even with intact disks: make sure that none of them is running.\n\
             To apply the plan, give the same directories to `pontoon recover apply` with --confirm {code}"
        )),
        None if document.groups.iter().any(|g| g.fate == GroupFate::Missing) => {
            lines.push("The plan cannot be applied without the missing directories.".to_owned());
        }
        None => lines.push("There is nothing to do: start the stores.".to_owned()),
    }
    lines.join("\n")
}

fn apply(args: &ApplyArgs, global: &Global) -> anyhow::Result<ExitCode> {
    let plan = args.survivors.plan()?;
    plan.apply(&args.confirm, &args.note, &global.failures())?;
    global.output.print(plan.summary(), |document| {
        let forced = document.groups.iter().filter(|g| g.fate == GroupFate::Forced).count();
        format!("{forced} groups continue without {}", document.lost.join(", "))
    })?;
    if !plan.changes_registry() && !plan.summary().lost.is_empty() {
        note(&format!(
            "the registry has a quorum and was not changed: start the stores, and kick {}",
            plan.summary().lost.join(", ")
        ));
    }
    for gone in plan.summary().groups.iter().filter(|g| g.fate == GroupFate::Gone) {
        note(&format!("{} has lost all its replicas: delete it once the cluster runs", gone.group));
    }
    Ok(ExitCode::SUCCESS)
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

#[derive(Serialize)]
struct History {
    recoveries: Vec<HistoryRow>,
}

async fn history(global: &Global) -> anyhow::Result<()> {
    let answer =
        ask(global, Retry::Always, async |client| client.list_recoveries(ListRecoveriesRequest {}).await)
            .await?;
    let row = |recovery: pontoon_proto::v1::Recovery| HistoryRow {
        at_ms: recovery.at_ms,
        note: recovery.note,
        lost: recovery.lost,
        survivors: recovery.survivors,
        groups: recovery
            .groups
            .into_iter()
            .map(|g| HistoryGroup {
                group: g.group,
                group_id: g.group_id,
                last_index: g.last_index,
                last_term: g.last_term,
                may_have_lost: g.may_have_lost,
                epoch: g.epoch,
            })
            .collect(),
    };
    let history = History { recoveries: answer.recoveries.into_iter().map(row).collect() };
    global.output.print(&history, |history| {
        let rows = history.recoveries.iter().flat_map(|recovery| {
            let at = UNIX_EPOCH + std::time::Duration::from_millis(recovery.at_ms);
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
