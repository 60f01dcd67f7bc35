//! Checks `explain` and `status` against injected causes of failure, on three secure stores.
//!
//! Each cause gets a keyspace and a probing client. A round injects all causes of single tenants at once, or one cause of the
//! cluster. Three rules are checked:
//!
//! 1. Once a probe has failed for 10 s, `explain` names the cause.
//! 2. `status` then reports a problem of that keyspace or of the cluster, or a note if the caller is not authenticated.
//! 3. Before and after each round `status` is healthy. During the tenants' round the cluster is, and `explain` finds nothing
//!    wrong with a bystander, which has the connections of a Kubernetes API server.
//!
//! A client whose handshake fails backs off as gRPC does, and the tenants' round is judged again two minutes later.

mod causes;
mod probe;

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use clap::{Args, ValueEnum as _};
use serde_json::Value;

use super::cli::items;
use super::health::reports;
use super::recorder::retry;
use super::site::{Lab, Site};
use crate::power::fuse_unavailable;
use causes::{Cause, ZONES};
use probe::Probe;

/// The share of causes that `explain` must name.
const CORRECT_PERCENT_MIN: usize = 95;
/// Problems that an overloaded test machine really has.
const OF_THE_MACHINE: [&str; 4] = ["disk-slow", "store-silent", "queued", "slow"];
/// The keyspace that no cause is injected into.
const BYSTANDER: &str = "bystander";
const SECOND_LOOK: Duration = Duration::from_secs(120);

#[derive(Debug, Args)]
pub(crate) struct DiagnosisArguments {
    /// The pontoon binary; default: the one next to this program.
    #[arg(long, value_name = "BIN")]
    pontoon: Option<PathBuf>,
    /// Inject only these causes; default: all.
    #[arg(long, value_enum, value_delimiter = ',')]
    causes: Vec<Cause>,
    /// Inject only the causes of single tenants, which share one round, and skip the second look.
    #[arg(long, conflicts_with = "causes")]
    quick: bool,
}

/// The diagnosis of one cause.
struct Finding {
    cause: Cause,
    /// The last error of the probe.
    error: String,
    /// The output of `explain`, in one line.
    explained: String,
    is_correct: bool,
    is_falsely_healthy: bool,
}

/// Runs the test, and returns whether it met its targets.
pub(crate) async fn run(arguments: &DiagnosisArguments) -> anyhow::Result<bool> {
    let mut causes =
        if arguments.causes.is_empty() { Cause::value_variants() } else { &arguments.causes }.to_vec();
    causes.retain(|cause| !arguments.quick || cause.is_of_tenant());
    if let Some(reason) =
        fuse_unavailable().filter(|_| causes.iter().any(|cause| cause.needs_simulated_disks()))
    {
        println!("No full or hanging disks: {reason}.");
        causes.retain(|cause| !cause.needs_simulated_disks());
    }
    let lab = Lab::new(arguments.pontoon.as_deref()).await?;
    let outcome = diagnose_all(&lab, &causes, arguments.quick).await;
    lab.finish(outcome)
}

async fn diagnose_all(lab: &Lab, causes: &[Cause], is_quick: bool) -> anyhow::Result<bool> {
    let flags = vec![format!("--backup-to={}", lab.bucket.url(causes::BACKUP_PREFIX))];
    let simulated_disks = causes.iter().any(|cause| cause.needs_simulated_disks());
    let site = lab.start("primary", &ZONES, flags, simulated_disks).await?;
    let bystander = causes::tenant(&site, BYSTANDER, "").await?.with_api_server().start();
    until_healthy(&site, &bystander).await?;

    let (of_tenants, of_cluster): (Vec<_>, Vec<_>) = causes.iter().partition(|cause| cause.is_of_tenant());
    let rounds = [&of_tenants[..]].into_iter().chain(of_cluster.chunks(1)).filter(|round| !round.is_empty());
    let mut findings = Vec::new();
    println!("\n| cause | the client's error | `explain` | verdict |\n|---|---|---|---|");
    for round in rounds {
        findings.extend(diagnose(lab, &site, round, is_quick).await?);
        until_healthy(&site, &bystander).await.with_context(|| format!("after {round:?}"))?;
    }

    let correct = findings.iter().filter(|finding| finding.is_correct).count();
    let falsely_healthy = findings.iter().filter(|finding| finding.is_falsely_healthy).count();
    println!(
        "\n`explain` named {correct} of {} causes ({} %; target {CORRECT_PERCENT_MIN} %). `status` missed {falsely_healthy} (target 0).",
        findings.len(),
        correct * 100 / findings.len().max(1)
    );
    Ok(correct * 100 >= findings.len() * CORRECT_PERCENT_MIN && falsely_healthy == 0)
}

/// Injects causes together, judges their diagnoses, and removes them.
async fn diagnose(lab: &Lab, site: &Site, round: &[Cause], is_quick: bool) -> anyhow::Result<Vec<Finding>> {
    let mut injections = Vec::new();
    for &cause in round {
        injections.push(cause.inject(lab, site).await.with_context(|| format!("injecting {cause:?}"))?);
    }
    let (probes, standbys): (Vec<_>, Vec<_>) =
        injections.into_iter().map(|(client, standby)| (client.start(), standby)).unzip();
    let mut errors = Vec::new();
    for (cause, probe) in round.iter().zip(&probes) {
        errors.push(probe.until_due().await.with_context(|| format!("{cause:?}"))?);
    }
    // The cluster that the round's clients call.
    let called = standbys[0].as_ref().filter(|_| round == [Cause::NotPromoted]).unwrap_or(site);
    let mut findings = judge(called, round, &errors).await?;
    if round[0].is_of_tenant() && !is_quick {
        tokio::time::sleep(SECOND_LOOK).await;
        for (first, second) in findings.iter_mut().zip(judge(called, round, &errors).await?) {
            if first.is_correct && !first.is_falsely_healthy {
                *first = second;
            }
        }
    }
    findings.iter().for_each(Finding::print);
    if round[0].is_of_tenant() {
        let status = site.cli.run_at(0, "status --problems --scope cluster").await?;
        ensure!(is_healthy(&status), "only tenants have trouble, and `status` says {status}");
        let explained = explain(site, BYSTANDER, false).await;
        let is_harmless = |name: &&str| explained.starts_with(name);
        ensure!(
            explained == NO_CAUSE || OF_THE_MACHINE.iter().any(is_harmless),
            "nothing is wrong with {BYSTANDER}, and `explain` says {explained}"
        );
    }
    drop((probes, standbys));
    causes::remove(site, round).await?;
    Ok(findings)
}

async fn judge(site: &Site, round: &[Cause], errors: &[String]) -> anyhow::Result<Vec<Finding>> {
    let (status, mut findings) = (site.status().await?, Vec::new());
    for (&cause, error) in round.iter().zip(errors) {
        let explained = explain(site, &cause.keyspace(), cause.is_unauthenticated()).await;
        let (problem, phrase) = cause.expected();
        let is_correct = explained.lines().any(|line| line.starts_with(problem) && line.contains(phrase));
        let is_reported = match cause {
            // A deleted keyspace is no longer a tenant, so its clients must not raise an alert.
            Cause::Deleted => true,
            _ if cause.is_unauthenticated() => {
                items(&status["problems"]).iter().any(|it| describe(it).contains(phrase))
            }
            _ => reports(&status, &cause.keyspace()),
        };
        let explained = explained.lines().find(|line| line.contains(phrase)).unwrap_or(&explained).to_owned();
        findings.push(Finding {
            cause,
            error: error.clone(),
            explained,
            is_correct,
            is_falsely_healthy: !is_reported,
        });
    }
    Ok(findings)
}

const NO_CAUSE: &str = "no cause";

/// Returns the name, the description and the evidence of a problem.
fn describe(problem: &Value) -> String {
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let evidence: Vec<_> = items(&problem["evidence"]).iter().map(text).collect();
    format!("{}: {} ({})", text(&problem["name"]), text(&problem["what"]), evidence.join("; "))
}

/// Describes the cause that `explain` finds, or its error. Without a cause and `with_hints`, describes each hint on a line.
async fn explain(site: &Site, keyspace: &str, with_hints: bool) -> String {
    match site.cli.run_at(0, &format!("explain {keyspace}")).await {
        Ok(output) if !output["cause"].is_null() => describe(&output["cause"]),
        Ok(output) if with_hints => {
            items(&output["hints"]).iter().map(describe).collect::<Vec<_>>().join("\n")
        }
        Ok(_) => NO_CAUSE.to_owned(),
        Err(error) => format!("error: {}", error.root_cause()).replace('\n', " "),
    }
}

fn is_healthy(status: &Value) -> bool {
    // Earlier rounds have killed stores, and that history outlasts them.
    let is_harmless = |it: &Value| {
        it["severity"] == "note"
            || it["name"] == "store-crash-loop"
            || OF_THE_MACHINE.iter().any(|name| it["name"] == *name)
    };
    items(&status["problems"]).iter().all(is_harmless)
}

/// Waits until the bystander is served, and `status` reports no problem.
async fn until_healthy(site: &Site, bystander: &Probe) -> anyhow::Result<()> {
    retry(async || {
        bystander.check_served()?;
        let status = site.status().await?;
        ensure!(is_healthy(&status), "nothing is injected, and `status` says {status}");
        Ok(())
    })
    .await
}

impl Finding {
    /// Prints a row of the table. A correct diagnosis is shortened.
    fn print(&self) {
        let verdict = match (self.is_correct, self.is_falsely_healthy) {
            (_, true) => "FALSELY HEALTHY",
            (false, _) => "WRONG",
            _ => "correct",
        };
        let chars_max = if verdict == "correct" { 120 } else { usize::MAX };
        let [error, explained] =
            [&self.error, &self.explained].map(|text| text.chars().take(chars_max).collect::<String>());
        println!("| {} | {error} | {explained} | {verdict} |", self.cause.keyspace());
    }
}
