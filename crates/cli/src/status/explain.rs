//! `pontoon explain`: diagnoses why a keyspace or another group is unavailable or slow, or fails requests.
//!
//! The verdict rests on the stores' reports, on their client ports, and on a client's path. It states which of these it lacks.

use std::fmt::Write as _;
use std::process::ExitCode;

use anyhow::Context as _;
use clap::Args;
use pontoon_common::diagnosis::{
    Evidence, Explanation, LatencySplit, Problem, ProblemKind, Severity, Standing, TenantRates, Traffic,
    explain, hints, is_about_requests, listed, tenant_rates, time,
};
use pontoon_common::{UsageError, one_line, proxy_variables};
use pontoon_proto::v1::HealthResponse;
use serde::Serialize;

use crate::Global;
use crate::health::{Names, health};
use crate::output::{Hex, OutputFormat, print_text};
use crate::paint::{Paint, Tone};
use crate::status::client_ports::{ClientPortArgs, ClientPorts};
use crate::status::overview::{evidence_text, micros, problem_text};
use crate::status::path::{Path, PathArgs, Step};
use crate::status::{AT_RISK, DOWN};

/// The maximum number of secondary problems that `explain` lists.
const ALSO_MAX: usize = 5;

/// Flags of `explain`.
#[derive(Args, Debug)]
pub(crate) struct ExplainArgs {
    /// The name of a keyspace or a log, or `meta`
    #[arg(value_name = "KEYSPACE")]
    group: String,
    /// Exit with 3 if the keyspace is at risk, silent or unverified, and with 4 if it is down
    #[arg(long)]
    check: bool,
    #[command(flatten)]
    ports: ClientPortArgs,
    #[command(flatten)]
    path: PathArgs,
}

#[derive(Serialize)]
struct Document {
    #[serde(flatten)]
    explanation: Explanation,
    verdict: Standing,
    evidence: Evidence,
    /// The walks along a client's path; empty if none was tried.
    path: Path,
    /// Whether the cause is a step of that path.
    #[serde(skip)]
    is_path_the_cause: bool,
    requests: Traffic,
    /// The account of the keyspace with its shards; `null` for a shard, and if no store has reported it.
    cost: Option<TenantRates>,
    /// Where the time of the requests goes; `null` if they are fast.
    latency: Option<LatencySplit>,
    /// Refused callers that may be its clients.
    hints: Vec<Problem>,
    leader: Option<Leader>,
    /// The diagnoses of the keyspace's shards.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    shards: Vec<Self>,
}

#[derive(Serialize)]
struct Leader {
    store: String,
    /// Why the store leads. The text continues a sentence that begins with the store's name.
    reason: String,
}

fn leader(health: &HealthResponse) -> Option<Leader> {
    let group = health.group.as_ref()?;
    let replica =
        group.replicas.iter().find(|it| Some(it.store) == group.leader && !it.leader_reason.is_empty())?;
    Some(Leader {
        store: Names::of(&health.stores).name(Hex(replica.store)),
        reason: replica.leader_reason.clone(),
    })
}

impl Document {
    fn new(explanation: Explanation, evidence: Evidence) -> Self {
        Self {
            verdict: Standing::of(&explanation, &evidence),
            explanation,
            evidence,
            path: Path::default(),
            is_path_the_cause: false,
            requests: Traffic::default(),
            cost: None,
            latency: None,
            hints: Vec::new(),
            leader: None,
            shards: Vec::new(),
        }
    }

    fn of_reports(health: &HealthResponse, ports: &ClientPorts) -> anyhow::Result<Self> {
        let mut explanation = explain(health)
            .context("the contacted store is too old for `explain`; contact a newer one, or see `pontoon status --group`")?;
        explanation.also.extend(ports.problem());
        explanation.also.sort_by_key(|problem| problem.severity);
        let mut evidence = Evidence::of(health);
        ports.add_to(&mut evidence);
        let requests = Traffic::of(health, health.group.as_ref().map_or(0, |group| group.group_id));
        let (latency, hints, leader) = (LatencySplit::of(health), hints(health), leader(health));
        let cost = tenant_rates(health).into_iter().find(|it| it.tenant == explanation.group);
        Ok(Self { requests, cost, latency, hints, leader, ..Self::new(explanation, evidence) })
    }

    fn without_reports(group: &str, error: &anyhow::Error) -> Self {
        let explanation = Explanation { group: group.to_owned(), state: None, cause: None, also: Vec::new() };
        let gap = format!("the stores' reports, because the admin API gave none ({})", one_line(error));
        Self::new(explanation, Evidence { gaps: vec![gap], is_keyspace: true, ..Evidence::default() })
    }

    fn add_path(&mut self, path: Path) {
        let (explanation, evidence) = (&mut self.explanation, &mut self.evidence);
        if !path.is_walked() {
            let gap = "a client's own path; --credentials and --client-endpoints try it from this machine";
            evidence.gaps.extend(evidence.is_keyspace.then(|| gap.to_owned()));
            return;
        }
        let (problem, gaps) = (path.problem(&explanation.group), path.gaps());
        let is_proven = problem.is_none() && gaps.is_empty();
        evidence.checked.push(
            if is_proven { "a client's path works from here" } else { "a client's path was tried" }
                .to_owned(),
        );
        let proxies = proxy_variables();
        if !proxies.is_empty() {
            evidence
                .gaps
                .push(format!("the proxy that Go clients on this machine use, by {}", proxies.join(" and ")));
        }
        evidence
            .gaps
            .extend(gaps.into_iter().chain(["writes, watches, and the path from other machines".to_owned()]));
        // An outage of the keyspace explains why its calls fail.
        if let Some((_, problem)) =
            problem.filter(|(step, _)| *step < Step::Keyspace || explanation.state != Some(Severity::Down))
        {
            explanation.state =
                Some(explanation.state.map_or(problem.severity, |state| state.min(problem.severity)));
            explanation.also.splice(0..0, explanation.cause.replace(problem));
            self.is_path_the_cause = true;
        }
        self.verdict = match Standing::of(explanation, evidence) {
            // The walk has shown what no client had.
            Standing::Unverified if is_proven && evidence.has_quorum && evidence.unanswered.is_empty() => {
                Standing::Ok
            }
            Standing::Ok if !is_proven => Standing::Unverified,
            standing => standing,
        };
        self.path = path;
    }

    /// Returns the end of the first sentence, which begins with the group's name.
    fn headline(&self) -> String {
        let (Explanation { state, cause, also, .. }, evidence) = (&self.explanation, &self.evidence);
        let is = |kind: ProblemKind| cause.as_ref().is_some_and(|cause| kind.matches(cause));
        let fails_requests = cause.as_ref().is_some_and(is_about_requests);
        let is_cause_down = cause.as_ref().is_some_and(|cause| cause.severity == Severity::Down);
        let unanswered = || {
            let verb = if evidence.unanswered.len() == 1 { "does" } else { "do" };
            format!("{} {verb} not answer", listed(&evidence.unanswered))
        };
        let fixed = match state {
            _ if self.is_path_the_cause && is_cause_down => "cannot be used from here",
            _ if self.is_path_the_cause => "can be reached from here, but the path has a problem",
            Some(Severity::Down) if fails_requests => "fails its requests",
            _ if fails_requests => "takes writes, but some requests fail",
            _ if is(ProblemKind::KeyspaceNearlyFull) => "takes writes, but is nearly full",
            _ if is(ProblemKind::Slow) => "takes writes, but is slow",
            Some(Severity::Down) => "takes no writes",
            Some(Severity::Risk) => "takes writes, and may be slow",
            _ if evidence.answered.is_empty() => {
                "can be reached from here; the state of its stores is unknown"
            }
            _ if !evidence.has_quorum => return format!("may take no writes: {}", unanswered()),
            _ if !evidence.unanswered.is_empty() => return format!("takes writes, but {}", unanswered()),
            _ if also.iter().any(|problem| problem.severity != Severity::Note) => {
                "takes writes, but a problem may affect its clients"
            }
            _ => match (self.verdict, evidence.served_ms_ago) {
                (Standing::Silent, Some(ms)) => {
                    return format!("takes writes, but its clients have been silent for {}", time(ms));
                }
                (Standing::Ok, _) if self.path.is_walked() => {
                    "takes writes, and a client's path works from here"
                }
                (Standing::Ok, Some(ms)) => {
                    return format!("takes writes, and served a request {} ago", time(ms));
                }
                (Standing::Ok, None) => "takes writes, and its stores report no problem",
                _ if self.path.is_walked() => "takes writes, but the path could not be checked to its end",
                _ => "takes writes, but no client is known to have used it",
            },
        };
        fixed.to_owned()
    }
}

/// Prints the diagnosis.
pub(crate) async fn run(args: ExplainArgs, global: &Global) -> anyhow::Result<ExitCode> {
    let (mut client, is_described) = (args.path.client(global)?, args.path.is_given());
    let admin = &if is_described { client.for_admin_api(global) } else { global.clone() };
    // Ask for the reports first, so that they show the tenant's clients and not the walk.
    let (own, error, mut document) = match health(admin, &args.group).await {
        Ok(own) => {
            let ports = ClientPorts::check(&args.ports, &own, admin).await;
            let mut document = Document::of_reports(&own, &ports)?;
            for shard in &own.shards {
                document.shards.push(Document::of_reports(&health(admin, shard).await?, &ports)?);
            }
            (Some(own), None, document)
        }
        Err(error) if error.is::<UsageError>() && !is_described => return Err(error),
        Err(error) => {
            let document = Document::without_reports(&args.group, &error);
            (None, Some(error), document)
        }
    };
    if is_described && !document.evidence.is_keyspace {
        anyhow::bail!(UsageError::new(format!(
            "{} is not a keyspace, so it has no client's path; leave those flags out",
            args.group
        )));
    }
    let mut path = Path::default();
    if is_described || own.is_none() {
        client.default_to(global, own.as_ref());
        path = Path::walk(&client, &args.group, own.as_ref(), global.timeout).await;
    }
    document.add_path(path);
    // Without the reports, the command has failed unless the user asked for a walk, or the walk has reached the keyspace.
    let is_reached = document.path.is_walked() && document.verdict != Standing::Down;
    let error = error.filter(|_| !document.path.is_walked() || !(is_described || is_reached));
    if let Some(error) = error {
        if document.path.is_walked() && global.output == OutputFormat::Table {
            print_text(&text(&document, Paint::of_stdout()))?;
        }
        return Err(error);
    }
    let paint = Paint::of_stdout();
    global.output.print(&document, |document| {
        // A shard that has a problem comes first, because the tenant's clients are affected whatever the parent's state.
        let (troubled, healthy): (Vec<_>, Vec<_>) =
            document.shards.iter().partition(|shard| shard.explanation.cause.is_some());
        let mut parts: Vec<_> =
            troubled.iter().map(|shard| format!("Its shard {}", text(shard, paint))).collect();
        if !parts.is_empty() {
            parts.insert(0, paint.text(Tone::Warning, &format!("{} has a shard with a problem", args.group)));
        }
        parts.push(text(document, paint));
        let healthy: Vec<_> = healthy.iter().map(|shard| shard.explanation.group.as_str()).collect();
        parts.extend(
            (!healthy.is_empty()).then(|| format!("Shards without a problem: {}", healthy.join(", "))),
        );
        parts.join("\n\n")
    })?;
    let worst = document
        .shards
        .iter()
        .map(|shard| shard.verdict)
        .filter(|it| *it <= Standing::Risk)
        .fold(document.verdict, Ord::min);
    Ok(ExitCode::from(match worst {
        Standing::Down if args.check => DOWN,
        Standing::Risk | Standing::Silent | Standing::Unverified if args.check => AT_RISK,
        _ => 0,
    }))
}

/// Summarizes the outcomes of the recent requests.
fn requests_text(Traffic { window_ms, requests, p99_us, failures, .. }: &Traffic) -> String {
    let causes: Vec<_> = failures.iter().map(|(cause, count)| format!("{count} {cause}")).collect();
    let failed =
        if causes.is_empty() { "none failed".to_owned() } else { format!("failed: {}", causes.join(", ")) };
    let p99 = if *p99_us == 0 { String::new() } else { format!(", p99 {}", micros(*p99_us)) };
    format!("Requests in the last {} s: {requests}{p99}; {failed}", window_ms.div_ceil(1000))
}

fn text(document: &Document, paint: Paint) -> String {
    let Document { explanation, verdict, evidence, path, requests, latency, hints, leader, .. } = document;
    let tone = match verdict {
        Standing::Down => Tone::Bad,
        Standing::Risk | Standing::Silent | Standing::Unverified => Tone::Warning,
        Standing::Ok => Tone::Good,
    };
    let cause = explanation.cause.as_ref();
    let mut out = paint.text(tone, &format!("{} {}", explanation.group, document.headline()));
    if let Some(cause) = &explanation.cause {
        let _ = write!(out, "\n\n{}", problem_text(cause, usize::MAX, paint));
    }
    if path.is_walked() {
        let _ = write!(out, "\n\n{}", path.text(paint));
    }
    if requests.requests > 0 {
        let _ = write!(out, "\n\n{}", paint.wrapped("", &requests_text(requests), 2));
    }
    if let Some(split) =
        latency.as_ref().filter(|_| cause.is_none_or(|cause| !ProblemKind::Slow.matches(cause)))
    {
        let _ = write!(out, "\n{}", paint.wrapped("Time: ", &split.to_string(), 2));
    }
    if let Some(cost) = &document.cost {
        let _ = write!(out, "\n\n{}", paint.wrapped("Cost: ", &cost.to_string(), 2));
    }
    if let Some(Leader { store, reason }) = leader {
        let _ = write!(out, "\n\n{}", paint.wrapped("", &format!("{store} {reason}"), 2));
    }
    if !hints.is_empty() {
        out.push_str("\n\nThese callers are refused, and may be its clients:");
    }
    for hint in hints {
        let _ = write!(out, "\n{}", problem_text(hint, usize::MAX, paint));
    }
    if !explanation.also.is_empty() {
        out.push_str(if cause.is_some() { "\n\nOther problems:" } else { "\n\nThe stores report:" });
    }
    for problem in explanation.also.iter().take(ALSO_MAX) {
        let _ = match cause.is_none() && problem.severity != Severity::Note {
            true => write!(out, "\n{}", problem_text(problem, usize::MAX, paint)),
            false => write!(out, "\n{}", paint.wrapped("  - ", &problem.what, 4)),
        };
    }
    format!("{out}\n\n{}", evidence_text(evidence, paint))
}
