//! The page of `top` on a terminal.

use pontoon_common::diagnosis::{Problem, Severity, is_healthy};
use pontoon_measure::Times;
use pontoon_proto::v1::HealthResponse;

use super::view::View;
use super::{CLEAR_LINE, CLEAR_REST, GROUP_COLUMNS, HOME, Page};
use crate::output::table;
use crate::paint::{Paint, Tone};
use crate::screen::{self, Size};
use crate::status::overview::{STORES_MAX, micros, rate, stores};

/// A line and its style.
pub(super) type StyledLine = (Option<Tone>, String);

/// Recomputes latencies and rates over the time since the previous sample, instead of the last minute.
pub(super) fn since(before: &HealthResponse, now: &mut HealthResponse) {
    for report in &mut now.reports {
        let Some(earlier) = before.reports.iter().find(|earlier| earlier.store == report.store) else {
            continue;
        };
        // A restarted store has reset its counters.
        let Some(window_ms) = report.up_ms.checked_sub(earlier.up_ms).filter(|ms| *ms > 0) else { continue };
        for latency in &mut report.latencies {
            let Some(earlier) = earlier.latencies.iter().find(|earlier| earlier.what == latency.what) else {
                continue;
            };
            let times = Times::of_steps(latency.steps.clone()).since(&Times::of_steps(earlier.steps.clone()));
            let micros = |part| u64::try_from(times.quantile(part).as_micros()).unwrap_or(u64::MAX);
            (latency.window_ms, latency.window_count) = (window_ms, times.count());
            (latency.p50_us, latency.p99_us) = (micros(0.5), micros(0.99));
        }
    }
}

/// The cluster's health in one line.
fn verdict(problems: &[Problem]) -> StyledLine {
    match problems.first() {
        Some(worst) if !is_healthy(problems) => {
            let tone = if worst.severity == Severity::Down { Tone::Bad } else { Tone::Warning };
            let more = match problems.len() - 1 {
                0 => String::new(),
                n => format!(" (and {n} more)"),
            };
            (Some(tone), format!("{}{more}", worst.what))
        }
        _ => (Some(Tone::Good), "healthy".to_owned()),
    }
}

/// The totals across all stores.
fn totals(health: &HealthResponse, page: &Page) -> String {
    let of = |what: &str| {
        let all = health.reports.iter().flat_map(|report| report.latencies.iter().filter(|l| l.what == what));
        let (count, ms, p99) = all.fold((0, 0, 0), |(count, ms, p99), latency| {
            (count + latency.window_count, latency.window_ms.max(ms), latency.p99_us.max(p99))
        });
        format!("{} {what}s/s, p99 {}", rate(count, ms), micros(p99))
    };
    let leaderless = match page.without_leader {
        0 => String::new(),
        n => format!(", {n} WITHOUT A LEADER"),
    };
    format!("{} groups{leaderless}; {}; {}", page.groups_total, of("write"), of("read"))
}

/// Builds the lines of `top`'s screen, at most `rows` of them.
pub(super) fn lines(
    health: &HealthResponse,
    problems: &[Problem],
    page: &Page,
    view: &mut View,
    rows: usize,
) -> Vec<StyledLine> {
    let mut lines = vec![verdict(problems), (None, totals(health, page)), (None, String::new())];
    for (n, line) in stores(health, STORES_MAX).lines().enumerate() {
        let tone = if n == 0 { Some(Tone::Strong) } else { line.contains("  DOWN  ").then_some(Tone::Bad) };
        lines.push((tone, line.to_owned()));
    }
    lines.push((None, String::new()));
    // Reserve two lines for the table header and the footer.
    let room = rows.saturating_sub(lines.len() + 2).max(1);
    let (shown, all) = view.choose(&page.groups, room);
    let groups = shown.iter().map(|group| group.cells());
    for (n, line) in table(&GROUP_COLUMNS, groups).lines().enumerate() {
        let leaderless =
            n > 0 && shown.get(n - 1).is_some_and(|group| group.leader.is_none() && group.applied.is_some());
        let tone = if n == 0 { Some(Tone::Strong) } else { leaderless.then_some(Tone::Bad) };
        lines.push((tone, line.to_owned()));
    }
    // Put the footer on the terminal's last row.
    lines.resize(rows.saturating_sub(1), (None, String::new()));
    lines.push((Some(Tone::Faint), footer(view, shown.len(), all)));
    lines
}

fn footer(view: &View, shown: usize, all: usize) -> String {
    if view.typing {
        return format!("filter: {}_   Enter keeps it, Esc clears it", view.filter);
    }
    let filter = if view.filter.is_empty() { String::new() } else { format!(" with {:?}", view.filter) };
    let order = if view.reversed { ", reversed" } else { "" };
    let first = if all == 0 { 0 } else { view.offset + 1 };
    format!(
        "q quit  s sort: {}{order}  r reverse  / filter  {first}-{} of {all}{filter}",
        view.sort.name(),
        view.offset + shown
    )
}

/// Renders a frame that overwrites the previous one line by line, to avoid flicker.
pub(super) fn frame(lines: &[StyledLine], size: Option<Size>, paint: Paint) -> String {
    let columns = size.map_or(usize::MAX, |size| size.columns);
    let draw = |(tone, line): &StyledLine| {
        let line = screen::clip(line, columns);
        tone.map_or_else(|| line.clone(), |tone| paint.text(tone, &line)) + CLEAR_LINE
    };
    let lines: Vec<_> = lines.iter().map(draw).collect();
    format!("{HOME}{}{CLEAR_REST}", lines.join("\r\n"))
}

#[cfg(test)]
mod tests {
    use pontoon_proto::v1::{Latency, StoreHealth, StoreState, StoreSummary};

    use super::*;
    use crate::output::Hex;
    use crate::top::GroupRow;

    fn health(counts: u64, up_ms: u64) -> HealthResponse {
        let store = StoreSummary {
            store: 1,
            name: "n1".into(),
            state: StoreState::Member.into(),
            alive: true,
            ..Default::default()
        };
        // All samples are in one histogram bucket, the one that starts at 1024 microseconds.
        let mut steps = vec![0; 37];
        steps[36] = counts;
        let latency = Latency { what: "write".into(), steps, window_ms: 60_000, ..Latency::default() };
        let report = StoreHealth {
            store: 1,
            name: "n1".into(),
            up_ms,
            latencies: vec![latency],
            ..Default::default()
        };
        HealthResponse { stores: vec![store], reports: vec![report], ..HealthResponse::default() }
    }

    fn page(groups: usize) -> Page {
        let group = |id| GroupRow {
            group: format!("g{id}"),
            group_id: id as u64,
            kind: "kv",
            leader: (id != 1).then(|| "n1".into()),
            term: 1,
            replicas: 1,
            applied: Some(1),
            entries_per_second: Some(0.0),
            queue_wait_p99_us: None,
            cost: None,
        };
        Page {
            cluster: Hex(1),
            asked: "n1".into(),
            seconds: 1.0,
            stores: Vec::new(),
            links: Vec::new(),
            tenants: Vec::new(),
            groups: (0..groups).map(group).collect(),
            groups_total: groups,
            without_leader: 1,
            entries_per_second: 0.0,
        }
    }

    #[test]
    fn rates_cover_the_time_between_two_samples() {
        let mut now = health(3000, 12_000);
        since(&health(1000, 10_000), &mut now);
        let latency = &now.reports[0].latencies[0];
        assert_eq!((latency.window_count, latency.window_ms), (2000, 2000));
        assert!((1024..=1280).contains(&latency.p99_us), "{latency:?}");
        assert!(totals(&now, &page(2)).contains("2 groups, 1 WITHOUT A LEADER; 1000 writes/s, p99 1.3 ms"));
    }

    #[test]
    fn the_page_fills_a_small_terminal_exactly() {
        let lines = lines(&health(0, 1), &[], &page(500), &mut View::default(), 24);
        assert_eq!(lines.len(), 24);
        let text: Vec<_> = lines.iter().map(|(_, line)| line.as_str()).collect();
        assert_eq!(text[0], "healthy");
        assert!(text[23].starts_with("q quit") && text[23].ends_with("1-16 of 500"), "{}", text.join("\n"));
        assert!(text.iter().all(|line| line.chars().count() <= 80), "{}", text.join("\n"));
        let red: Vec<_> = lines.iter().filter(|(tone, _)| *tone == Some(Tone::Bad)).collect();
        assert!(red.len() == 1 && red[0].1.starts_with("g1"), "{red:?}");
    }

    #[test]
    fn a_frame_overwrites_the_previous_one() {
        let paint = Paint { colours: true, columns: 80 };
        let lines = [(Some(Tone::Bad), "abc".to_owned()), (None, "b".to_owned())];
        let size = Some(Size { columns: 2, rows: 9 });
        assert_eq!(frame(&lines, size, paint), "\x1b[H\x1b[31ma…\x1b[0m\x1b[K\r\nb\x1b[K\x1b[J");
    }
}
