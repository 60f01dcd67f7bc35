//! The cluster overview, which fits one screen for any number of keyspaces.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::time::Duration;

use pontoon_common::BuildInfo;
use pontoon_common::diagnosis::{Evidence, Problem, Severity, Verdict, is_healthy, tenant_rates};
use pontoon_proto::v1::{HealthResponse, Latency, StoreHealth, StoreState, StoreSummary};

use super::Size;
use crate::output::table;
use crate::paint::{Paint, Tone};

/// The maximum number of stores listed. Healthy stores are omitted first.
pub(crate) const STORES_MAX: usize = 8;
/// This many stores that are not up are listed even if the page then exceeds the screen.
const NOT_UP_ROWS_MIN: usize = 4;
/// The number of lines that the overview should fit in: the height of a small terminal.
const ROWS: usize = 24;
/// The most lines of evidence shown for the first problem.
const EVIDENCE_MAX: usize = 3;
/// The most further problems shown, each with only its first sentence.
const OTHERS_MAX: usize = 4;
/// The number of the most expensive tenants shown, and the least CPU time of one.
const COSTLY_MAX: usize = 3;
const COSTLY_CORES_MIN: f64 = 0.001;

/// The first line if neither a problem was found nor a client port reached.
const UNVERIFIED: &str = "no problem found, but no client port was reached";

/// Formats what a verdict rests on, and what it has not checked.
pub(super) fn evidence_text(Evidence { checked, gaps, .. }: &Evidence, paint: Paint) -> String {
    let lines =
        [("checked: ", checked), ("not checked: ", gaps)].into_iter().filter(|(_, parts)| !parts.is_empty());
    lines.map(|(lead, parts)| paint.wrapped(lead, &parts.join("; "), 2)).collect::<Vec<_>>().join("\n")
}

/// Formats the overview around its summary.
pub(crate) fn page(health: &HealthResponse, verdict: &str, evidence: &Evidence, paint: Paint) -> String {
    let (mut groups, basis) = (groups(health, paint), evidence_text(evidence, paint));
    // Beside a long summary and one store, the last paragraphs of figures give way to the evidence.
    while verdict.lines().count() + groups.lines().count() + basis.lines().count() + 6 > ROWS {
        let last =
            groups.rmatch_indices('\n').map(|(at, _)| at).find(|at| !groups[at + 1..].starts_with(' '));
        let Some(at) = last else { break };
        groups.truncate(at);
    }
    let groups = format!("{groups}\n{basis}");
    // Count the screen lines that are not available for stores: the summary, the groups and five more (two
    // blank lines, the store table's header and last line, and the shell prompt).
    let others = verdict.lines().count() + groups.lines().count() + 5;
    let stores = stores(health, ROWS.saturating_sub(others).clamp(1, STORES_MAX));
    format!("{verdict}\n\n{stores}\n\n{groups}")
}

pub(super) fn tone(severity: Severity) -> Tone {
    match severity {
        Severity::Down => Tone::Bad,
        Severity::Risk => Tone::Warning,
        Severity::Note => Tone::Faint,
    }
}

/// Says how many tenants have trouble.
fn troubled(verdict: &Verdict) -> String {
    match verdict.troubled_keyspaces().len() {
        0 | 1 => "a tenant has trouble".to_owned(),
        count => format!("{count} tenants have trouble"),
    }
}

/// Formats the problems of the tenants, after a line for each of their keyspaces.
pub(super) fn tenants(verdict: &Verdict, paint: Paint) -> String {
    if is_healthy(&verdict.tenants) {
        let notes =
            verdict.tenants.iter().map(|note| format!("\n{}", paint.wrapped("note: ", &note.what, 6)));
        return paint.text(Tone::Good, "no tenant has trouble") + &notes.collect::<String>();
    }
    let rows = verdict
        .troubled_keyspaces()
        .into_iter()
        .map(|(name, problem)| [name, problem.name].map(str::to_owned));
    let keyspaces =
        if rows.len() > 0 { table(&["keyspace", "problem"], rows) + "\n\n" } else { String::new() };
    format!(
        "{}\n\n{keyspaces}{}",
        paint.text(Tone::Warning, &troubled(verdict)),
        all(&verdict.tenants, paint)
    )
}

/// Formats the summary. Its first line is `healthy`, or the cluster's worst problem, or says that only tenants have trouble.
/// A cluster that `is_unverified` is not called healthy.
pub(crate) fn verdict(verdict: &Verdict, is_unverified: bool, paint: Paint) -> String {
    let (problems, mut out) = (verdict.all(), String::new());
    let others = if is_healthy(&problems) {
        let (tone, line) = if is_unverified { (Tone::Warning, UNVERIFIED) } else { (Tone::Good, "healthy") };
        out.push_str(&paint.text(tone, line));
        &problems[..]
    } else {
        let is_fine = is_healthy(&verdict.cluster);
        if is_fine {
            let _ = write!(
                out,
                "{}, but {}\n\n",
                paint.text(Tone::Good, "the cluster is fine"),
                troubled(verdict)
            );
        }
        out.push_str(&problem_text(&problems[0], if is_fine { 0 } else { EVIDENCE_MAX }, paint));
        &problems[1..]
    };
    if !others.is_empty() {
        out.push('\n');
    }
    // Many problems of the first one's kind would displace the table of stores, which says the same in less space.
    let is_alike =
        |problem: &&Problem| problem.severity != Severity::Note && problem.name == problems[0].name;
    let are_many = others.iter().filter(is_alike).count() > 1;
    let shown: Vec<_> = others.iter().filter(|it| !(are_many && is_alike(it))).take(OTHERS_MAX).collect();
    for problem in &shown {
        let lead = if problem.severity == Severity::Note { "note: " } else { "also: " };
        let _ = write!(out, "\n{}", paint.wrapped(lead, &problem.what, 6));
    }
    if let Some(more) = others.len().checked_sub(shown.len()).filter(|more| *more > 0) {
        let _ = write!(out, "\nand {more} more: pontoon status --problems");
    }
    out
}

/// Formats a problem with its next step and at most `evidence` lines of evidence.
pub(crate) fn problem_text(problem: &Problem, evidence: usize, paint: Paint) -> String {
    let what = paint.wrapped("", &problem.what, 2);
    let (first, rest) =
        what.split_once('\n').map_or((what.as_str(), None), |(first, rest)| (first, Some(rest)));
    let mut out = paint.text(tone(problem.severity), first);
    if let Some(rest) = rest {
        let _ = write!(out, "\n{rest}");
    }
    let _ = write!(out, "\n{}", paint.wrapped("  next: ", &problem.next, 8));
    for line in problem.evidence.iter().take(evidence) {
        let _ = write!(out, "\n{}", paint.wrapped("  - ", line, 4));
    }
    out
}

/// Formats all problems with all their evidence.
pub(super) fn all(problems: &[Problem], paint: Paint) -> String {
    if problems.is_empty() {
        return paint.text(Tone::Good, "healthy");
    }
    let blocks = problems.iter().map(|problem| {
        let severity = match problem.severity {
            Severity::Down => "down",
            Severity::Risk => "risk",
            Severity::Note => "note",
        };
        format!("{severity}: {}\n{}", problem.name, problem_text(problem, usize::MAX, paint))
    });
    blocks.collect::<Vec<_>>().join("\n\n")
}

fn state(store: &StoreSummary, report: Option<&StoreHealth>) -> &'static str {
    match store.state() {
        StoreState::Joining => "joining",
        StoreState::Leaving => "leaving",
        StoreState::Kicked => "kicked",
        StoreState::Left => "left",
        StoreState::Fenced => "fenced",
        StoreState::Member | StoreState::Unspecified if is_up(store, report) => "up",
        StoreState::Member | StoreState::Unspecified if report.is_some() => "draining",
        StoreState::Member | StoreState::Unspecified if store.alive => "silent",
        StoreState::Member | StoreState::Unspecified => "DOWN",
    }
}

/// Returns whether a store is a member that responds and is not being drained.
fn is_up(store: &StoreSummary, report: Option<&StoreHealth>) -> bool {
    matches!(store.state(), StoreState::Member | StoreState::Unspecified)
        && report.is_some()
        && !store.draining
}

/// Formats a rate per second with few digits.
pub(crate) fn rate(count: u64, window_ms: u64) -> String {
    match count as f64 * 1000.0 / window_ms.max(1) as f64 {
        // Show a negligible rate as zero.
        rate if rate < 0.05 => "0".to_owned(),
        rate if rate < 10.0 => format!("{rate:.1}"),
        rate => format!("{rate:.0}"),
    }
}

/// Formats a duration in microseconds with few digits.
pub(crate) fn micros(us: u64) -> String {
    match us {
        0 => "-".to_owned(),
        1..1000 => format!("{us} µs"),
        1000..10_000 => format!("{:.1} ms", us as f64 / 1000.0),
        10_000..10_000_000 => format!("{} ms", us / 1000),
        _ => format!("{} s", us / 1_000_000),
    }
}

/// Formats one line per store, up to `most` lines, and more for stores that are not up.
pub(crate) fn stores(health: &HealthResponse, most: usize) -> String {
    let reports: BTreeMap<_, _> = health.reports.iter().map(|report| (report.store, report)).collect();
    let mut shown: Vec<_> = health.stores.iter().collect();
    // If not all stores fit, unhealthy ones come first.
    let all = shown.len();
    let not_up = shown.iter().filter(|it| !is_up(it, reports.get(&it.store).copied())).count();
    let most = most.max(not_up.min(NOT_UP_ROWS_MIN));
    if all > most {
        shown.sort_by_key(|store| is_up(store, reports.get(&store.store).copied()));
        shown.truncate(most);
    }
    let rows = shown.into_iter().map(|store| {
        let report = reports.get(&store.store).copied();
        let latency = |what: &str| report?.latencies.iter().find(|latency| latency.what == what);
        let rate_of = |latency: Option<&Latency>| {
            latency.map_or_else(|| "-".to_owned(), |latency| rate(latency.window_count, latency.window_ms))
        };
        let p99 = |latency: Option<&Latency>| {
            latency.map_or_else(|| "-".to_owned(), |latency| micros(latency.p99_us))
        };
        let free = report.and_then(|report| report.volumes.iter().map(|volume| volume.free_bytes).min());
        [
            store.name.clone(),
            state(store, report).to_owned(),
            report.map_or(store.leaders, |report| report.leaders).to_string(),
            free.map_or_else(|| "-".to_owned(), |free| format!("{} GiB", free >> 30)),
            rate_of(latency("write")),
            p99(latency("write")),
            rate_of(latency("read")),
            p99(latency("read")),
            p99(latency("sync")),
        ]
    });
    let header = ["store", "state", "leads>", "free>", "writes/s>", "p99>", "reads/s>", "p99>", "sync p99>"];
    let mut out = table(&header, rows);
    if all > most {
        let bad = if not_up > most { format!(", {} of them not up", not_up - most) } else { String::new() };
        let _ = write!(out, "\n... and {} more{bad}: pontoon store list", all - most);
    }
    out
}

/// Formats the stores' version, or each version with its number of stores during an upgrade.
fn versions(health: &HealthResponse) -> Option<String> {
    let mut counts = BTreeMap::new();
    for report in &health.reports {
        *counts.entry(BuildInfo::from_semver(&report.version)).or_insert(0) += 1;
    }
    if counts.len() < 2 {
        return counts.keys().next().map(|build| format!("version {build}"));
    }
    let all = health.reports.len();
    let each: Vec<_> = counts.iter().map(|(build, count)| format!("{build} on {count} of {all}")).collect();
    Some(format!("versions: {}", each.join(", ")))
}

fn groups(health: &HealthResponse, paint: Paint) -> String {
    let plural = |n: u64, one: &str| if n == 1 { format!("1 {one}") } else { format!("{n} {one}s") };
    let mut line = match (health.keyspaces, health.logs) {
        (0, 0) => plural(health.groups, "group"),
        (keyspaces, 0) => plural(keyspaces, "keyspace"),
        (keyspaces, logs) => format!("{}, {}", plural(keyspaces, "keyspace"), plural(logs, "log")),
    };
    let replication = health.replication.clone().unwrap_or_default();
    for (sample, state) in [
        (replication.unavailable, "unavailable"),
        (replication.under_replicated, "under-replicated"),
        (replication.zone_dependent, "dependent on one zone"),
    ] {
        if let Some(sample) = sample.filter(|sample| sample.count > 0) {
            let _ = write!(line, ", {} {state}", sample.count);
        }
    }
    let costly =
        tenant_rates(health).into_iter().filter(|it| it.cpu_cores >= COSTLY_CORES_MIN).take(COSTLY_MAX);
    let costly: Vec<_> = costly.map(|it| format!("{} {}", it.tenant, it.cpu())).collect();
    if !costly.is_empty() {
        let _ = write!(line, "; most CPU: {}", costly.join(", "));
    }
    let mut text = paint.wrapped("", &line, 2);
    if let Some(mut line) = versions(health) {
        if !health.cluster_version.is_empty() {
            let _ = write!(line, "; cluster version {}", health.cluster_version);
        }
        let _ = write!(text, "\n{}", paint.wrapped("", &line, 2));
    }
    let sizes = health.reports.iter().filter_map(|report| Some((&report.name, report.size?)));
    if let Some((name, size)) = sizes.max_by_key(|(_, size)| size.physical_bytes) {
        let _ = write!(
            text,
            "\n{}",
            paint.wrapped("", &format!("largest store {name}: {}", Size::from(size)), 2)
        );
    }
    // The store whose last complete scrub is oldest, or that has none yet.
    let scrubs =
        health.reports.iter().filter_map(|report| Some((&report.name, report.damage.as_ref()?.scrub)));
    if let Some((name, pass)) = scrubs.max_by_key(|(_, pass)| pass.map_or(u64::MAX, |pass| pass.ended_ms_ago))
    {
        let line = match pass {
            Some(pass) => {
                let ago = humantime::format_duration(Duration::from_secs(pass.ended_ms_ago / 1000));
                format!("scrub: every store has completed a pass within the last {ago}")
            }
            None => format!("scrub: {name} has not completed a pass yet"),
        };
        let _ = write!(text, "\n{}", paint.wrapped("", &line, 2));
    }
    if let Some(backup) = super::backup::BackupStatus::new(health) {
        let _ = write!(text, "\n{}", paint.wrapped("", &backup.to_string(), 2));
    }
    if let Some(standby) = super::backup::StandbyStatus::new(health) {
        let _ = write!(text, "\n{}", paint.wrapped("", &standby.to_string(), 2));
    }
    text
}

#[cfg(test)]
mod tests {
    use pontoon_proto::v1::{Costs, SelfReport, SilentStore, TenantCost, Volume};

    use super::*;

    const PAINT: Paint = Paint { colours: false, columns: 80 };

    fn overview(health: &HealthResponse) -> String {
        page(health, &verdict(&Verdict::of(health), false, PAINT), &Evidence::of(health), PAINT)
    }

    fn health(stores: u64, dead: u64) -> HealthResponse {
        let summary = |id| StoreSummary {
            store: id,
            name: format!("pontoon-{id}"),
            client: format!("pontoon-{id}.pontoon.default.svc.cluster.local:2379"),
            state: StoreState::Member.into(),
            alive: id > dead,
            ..StoreSummary::default()
        };
        let latency = |what: &str, p99_us| Latency {
            what: what.into(),
            window_ms: 60_000,
            window_count: 7_200_000,
            p50_us: 900,
            p99_us,
            ..Latency::default()
        };
        let report = |id| StoreHealth {
            store: id,
            name: format!("pontoon-{id}"),
            version: "0.2.0+1f0c3a9be412".into(),
            leaders: 3334,
            self_report: Some(SelfReport::default()),
            volumes: vec![Volume { directory: "/d".into(), total_bytes: 900 << 30, free_bytes: 700 << 30 }],
            latencies: vec![latency("write", 12_345), latency("read", 950), latency("sync", 8_000)],
            costs: Some(Costs {
                window_ms: 10_000,
                tenants: Vec::from_iter((0..20).map(|n| TenantCost {
                    tenant: format!("tenant-with-quite-a-name-{n}"),
                    tenant_id: id * 100 + n,
                    cpu_us: 600_000 * (20 - n),
                    ..TenantCost::default()
                })),
                ..Costs::default()
            }),
            ..StoreHealth::default()
        };
        HealthResponse {
            stores: (1..=stores).map(summary).collect(),
            reports: (dead + 1..=stores).map(report).collect(),
            silent: (1..=dead)
                .map(|store| SilentStore { store, reason: "no answer within 1s".into(), older: false })
                .collect(),
            groups: 10_002,
            keyspaces: 10_000,
            logs: 1,
            ..HealthResponse::default()
        }
    }

    #[test]
    fn the_overview_always_fits_a_small_terminal() {
        for (stores, dead) in [(1, 0), (3, 0), (3, 1), (3, 2), (9, 4), (30, 20)] {
            let health = health(stores, dead);
            let page = overview(&health);
            assert!(page.lines().count() <= 23, "with the prompt that is too much:\n{page}");
            assert!(page.lines().all(|line| line.chars().count() <= 80), "too wide:\n{page}");
            assert_eq!(page.starts_with("healthy\n"), dead == 0, "{page}");
            assert!(page.matches(" DOWN ").count() as u64 >= dead.min(4), "{page}");
            assert_eq!(page.contains("of them not up"), dead == 20, "{page}");
        }
    }

    #[test]
    fn the_first_lines_say_what_is_wrong_and_what_to_do() {
        let health = health(3, 2);
        let page = overview(&health);
        let mut lines = page.lines();
        assert!(
            lines.next().is_some_and(|line| line.starts_with("no quorum: 2 of 3 stores do not answer")),
            "{page}"
        );
        assert!(page.contains("next: start at least 1 of them") && page.contains("DOWN"), "{page}");
    }

    #[test]
    fn the_overview_shows_the_progress_of_an_upgrade() {
        let mut health = health(3, 0);
        assert!(overview(&health).contains("\nversion 0.2.0 (1f0c3a9be412)"));
        health.reports[0].version = "0.1.0".into();
        assert!(overview(&health).contains("\nversions: 0.1.0 on 1 of 3, 0.2.0 (1f0c3a9be412) on 2 of 3"));
    }

    #[test]
    fn figures_have_few_digits() {
        assert_eq!(
            [rate(0, 0), rate(1, 60_000), rate(5, 10_000), rate(60_000, 1000)],
            ["0", "0", "0.5", "60000"]
        );
        assert_eq!(
            [0, 900, 1500, 25_900, 12_000_000].map(micros),
            ["-", "900 µs", "1.5 ms", "25 ms", "12 s"]
        );
    }
}
