//! `pontoon explain`: diagnoses why a keyspace or another group is unavailable or slow, or fails requests.

use std::fmt::Write as _;
use std::process::ExitCode;

use anyhow::Context as _;
use clap::Args;
use pontoon_cluster::diagnosis::{
    Explanation, LatencySplit, Problem, Severity, Traffic, explain, hints, is_about_requests,
};
use pontoon_proto::v1::HealthResponse;
use serde::Serialize;

use crate::Global;
use crate::health::{Names, health};
use crate::output::Hex;
use crate::paint::{Paint, Tone};
use crate::status::overview::{micros, problem_text};

/// The maximum number of secondary problems that `explain` lists. It prints only the first sentence of each.
const ALSO_MAX: usize = 5;

/// Flags of `explain`.
#[derive(Args, Debug)]
pub(crate) struct ExplainArgs {
    /// The name of a keyspace or a log, or `meta`
    #[arg(value_name = "KEYSPACE")]
    group: String,
}

#[derive(Serialize)]
struct Document {
    #[serde(flatten)]
    explanation: Explanation,
    requests: Traffic,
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

fn diagnose(health: &HealthResponse) -> anyhow::Result<Document> {
    let explanation = explain(health).context(
        "the contacted store is too old for `explain`; contact a newer one, or see `pontoon status --group`",
    )?;
    let requests = Traffic::of(health, health.group.as_ref().map_or(0, |group| group.group_id));
    let (latency, hints, leader) = (LatencySplit::of(health), hints(health), leader(health));
    Ok(Document { explanation, requests, latency, hints, leader, shards: Vec::new() })
}

/// Prints the diagnosis.
pub(crate) async fn run(args: ExplainArgs, global: &Global) -> anyhow::Result<ExitCode> {
    let own = health(global, &args.group).await?;
    let mut document = diagnose(&own)?;
    for shard in &own.shards {
        document.shards.push(diagnose(&health(global, shard).await?)?);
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
    Ok(ExitCode::SUCCESS)
}

/// Summarizes the outcomes of the recent requests.
fn requests_text(Traffic { window_ms, requests, p99_us, failures, .. }: &Traffic) -> String {
    let causes: Vec<_> = failures.iter().map(|(cause, count)| format!("{count} {cause}")).collect();
    let failed =
        if causes.is_empty() { "none failed".to_owned() } else { format!("failed: {}", causes.join(", ")) };
    let p99 = if *p99_us == 0 { String::new() } else { format!(", p99 {}", micros(*p99_us)) };
    format!("Requests in the last {} s: {requests}{p99}; {failed}", window_ms.div_ceil(1000))
}

fn text(Document { explanation, requests, latency, hints, leader, .. }: &Document, paint: Paint) -> String {
    let (name, cause) = (&explanation.group, explanation.cause.as_ref());
    let (tone, state) = match explanation.state {
        Some(Severity::Down) if cause.is_some_and(is_about_requests) => (Tone::Bad, "fails its requests"),
        _ if cause.is_some_and(is_about_requests) => (Tone::Warning, "takes writes, but some requests fail"),
        _ if cause.is_some_and(|cause| cause.name == "keyspace-nearly-full") => {
            (Tone::Warning, "takes writes, but is nearly full")
        }
        _ if cause.is_some_and(|cause| cause.name == "slow") => (Tone::Warning, "takes writes, but is slow"),
        Some(Severity::Down) => (Tone::Bad, "takes no writes"),
        Some(Severity::Risk) => (Tone::Warning, "takes writes, and may be slow"),
        Some(Severity::Note) | None => (Tone::Good, "takes writes; nothing is wrong with it"),
    };
    let mut out = paint.text(tone, &format!("{name} {state}"));
    if let Some(cause) = &explanation.cause {
        let _ = write!(out, "\n\n{}", problem_text(cause, usize::MAX, paint));
    }
    if requests.requests > 0 {
        let _ = write!(out, "\n\n{}", paint.wrapped("", &requests_text(requests), 2));
    }
    if let Some(split) = latency.as_ref().filter(|_| cause.is_none_or(|cause| cause.name != "slow")) {
        let _ = write!(out, "\n{}", paint.wrapped("Time: ", &split.to_string(), 2));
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
        out.push_str("\n\nIts stores have other problems, which do not explain this:");
    }
    for problem in explanation.also.iter().take(ALSO_MAX) {
        let _ = write!(out, "\n{}", paint.wrapped("  - ", &problem.what, 4));
    }
    out
}
