//! `pontoon explain`: diagnoses why a keyspace or another group is unavailable or slow.

use std::fmt::Write as _;
use std::process::ExitCode;

use anyhow::Context as _;
use clap::Args;
use pontoon_cluster::diagnosis::{Explanation, Severity, explain};

use crate::Global;
use crate::health::health;
use crate::paint::{Paint, Tone};
use crate::status::overview::problem_text;

/// The maximum number of secondary problems that `explain` lists. It prints only the first sentence of each.
const ALSO_MAX: usize = 5;

/// Flags of `explain`.
#[derive(Args, Debug)]
pub(crate) struct ExplainArgs {
    /// The name of a keyspace or a log, or `meta`
    #[arg(value_name = "KEYSPACE")]
    group: String,
}

/// Prints the diagnosis.
pub(crate) async fn run(args: ExplainArgs, global: &Global) -> anyhow::Result<ExitCode> {
    let health = health(global, &args.group).await?;
    let explanation = explain(&health).context(
        "the contacted store is too old for `explain`; contact a newer one, or see `pontoon status --group`",
    )?;
    let paint = Paint::of_stdout();
    global.output.print(&explanation, |explanation| text(explanation, paint))?;
    Ok(ExitCode::SUCCESS)
}

fn text(explanation: &Explanation, paint: Paint) -> String {
    let name = &explanation.group;
    let (tone, state) = match explanation.state {
        Some(Severity::Down) => (Tone::Bad, "takes no writes"),
        Some(Severity::Risk) => (Tone::Warning, "takes writes, and may be slow"),
        Some(Severity::Note) | None => (Tone::Good, "takes writes; nothing is wrong with it"),
    };
    let mut out = paint.text(tone, &format!("{name} {state}"));
    if let Some(cause) = &explanation.cause {
        let _ = write!(out, "\n\n{}", problem_text(cause, usize::MAX, paint));
    }
    if !explanation.also.is_empty() {
        out.push_str("\n\nIts stores have other problems, which do not explain this:");
    }
    for problem in explanation.also.iter().take(ALSO_MAX) {
        let _ = write!(out, "\n{}", paint.wrapped("  - ", &problem.what, 4));
    }
    out
}
