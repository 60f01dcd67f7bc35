//! The report: one self-contained HTML page with the verdict, plots, the timeline and client errors.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use super::recorder::{Check, Recorder, Span, lock};
use super::resources::Samples;

const STYLE: &str = "body{font:14px/1.45 system-ui,sans-serif;color:#1f2328;max-width:1180px;margin:24px auto;padding:0 16px}\
    h1{font-size:22px}h2{font-size:17px;margin-top:28px}table{border-collapse:collapse}\
    td,th{text-align:left;vertical-align:top;padding:3px 18px 3px 0;border-bottom:1px solid #e4e7eb}\
    .n{text-align:right;font-variant-numeric:tabular-nums}.passed{color:#1a7f37}.failed{color:#cf222e}.muted{color:#656d76}\
    pre{white-space:pre-wrap;overflow-wrap:anywhere;background:#fff1f0;padding:8px}\
    .plots{display:grid;grid-template-columns:repeat(auto-fit,minmax(min(480px,100%),1fr));gap:16px 28px}figure{margin:0}\
    figcaption span{margin-left:10px;white-space:nowrap}svg{width:100%}svg text{font-size:11px;fill:#656d76}";
/// The Okabe-Ito palette, which stays distinguishable with colour blindness.
const COLOURS: [&str; 6] = ["#0072b2", "#d55e00", "#009e73", "#cc79a7", "#e69f00", "#56b4e9"];
/// The position and size of the plot area, within an SVG figure of 560 by 190 units.
const LEFT: f64 = 44.0;
const WIDTH: f64 = 500.0;
const BOTTOM: f64 = 168.0;
const HEIGHT: f64 = 156.0;

fn escape(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;")
}

/// The smallest of 1, 2 or 5 times a power of ten that divides `range` into at most `ticks` steps.
fn step(range: f64, ticks: f64) -> f64 {
    let least = (range / ticks).max(0.01);
    let power = 10_f64.powf(least.log10().floor());
    [1.0, 2.0, 5.0].map(|m| m * power).into_iter().find(|step| *step >= least).unwrap_or(10.0 * power)
}

/// The multiples of `step` from zero to `last`.
fn ticks(step: f64, last: f64) -> impl Iterator<Item = f64> {
    (0..)
        .map(move |n| (f64::from(n) * step * 100.0).round() / 100.0)
        .take_while(move |tick| *tick <= last * 1.001)
}

fn plot(title: &str, series: &BTreeMap<String, Vec<(f64, f64)>>, timeline: &[Span], seconds: f64) -> String {
    let highest = series.values().flatten().map(|(_, value)| *value).fold(0.0, f64::max);
    let y_step = step(highest, 4.0);
    let top = (highest / y_step).ceil().max(1.0) * y_step;
    let (x, y) =
        (|at: f64| LEFT + WIDTH * at.min(seconds) / seconds, |value: f64| BOTTOM - HEIGHT * value / top);
    let (mut legend, mut svg) = (String::new(), String::new());
    for span in timeline.iter().filter(|span| span.is_fault) {
        let (from, to) = (x(span.start.as_secs_f64()), x(span.end.map_or(seconds, |end| end.as_secs_f64())));
        // Object storage outages overlap other faults, so the plot shows them in a strip of their own.
        let (upper, height, opacity) =
            if span.text.starts_with("bucket") { (2.0, 5.0, 0.55) } else { (BOTTOM - HEIGHT, HEIGHT, 0.09) };
        let _ = write!(
            svg,
            "<rect x='{from:.1}' y='{upper}' width='{:.1}' height='{height}' opacity='{opacity}'><title>{}</title></rect>",
            (to - from).max(0.5),
            escape(&span.text)
        );
    }
    for value in ticks(y_step, top) {
        let at = y(value);
        let _ = write!(svg, "<path d='M{LEFT} {at:.1}h{WIDTH}' stroke='#d8dce1'/>");
        let _ = write!(svg, "<text x='{}' y='{:.1}' text-anchor='end'>{value}</text>", LEFT - 6.0, at + 4.0);
    }
    let (unit, divisor) = if seconds > 400.0 { ("min", 60.0) } else { ("s", 1.0) };
    for tick in ticks(step(seconds / divisor, 8.0), seconds / divisor) {
        let _ = write!(
            svg,
            "<text x='{:.1}' y='{}' text-anchor='middle'>{tick} {unit}</text>",
            x(tick * divisor),
            BOTTOM + 16.0
        );
    }
    for ((name, points), colour) in series.iter().zip(COLOURS.iter().cycle()) {
        let line: Vec<_> =
            points.iter().map(|&(at, value)| format!("{:.1},{:.1}", x(at), y(value))).collect();
        let _ = write!(
            svg,
            "<polyline points='{}' fill='none' stroke='{colour}' stroke-width='1.3'/>",
            line.join(" ")
        );
        let _ = write!(legend, " <span style='color:{colour}'>&#9632; {}</span>", escape(name));
    }
    format!(
        "<figure><figcaption><b>{title}</b>{legend}</figcaption><svg viewBox='0 0 560 190'>{svg}</svg></figure>"
    )
}

/// Returns one row for each check: its name, `passed`, `failed` or `not run`, and the number of items
/// checked.
pub(super) fn summary(recorder: &Recorder) -> Vec<(Check, &'static str, String)> {
    let outcomes = lock(&recorder.outcomes);
    let row = |(check, unit)| {
        let outcome = outcomes.of(check);
        let verdict = match (outcome.violations.len(), outcome.checked) {
            (1.., _) => "failed",
            (0, 0) => "not run",
            (0, 1..) => "passed",
        };
        (check, verdict, format!("{} {unit}", outcome.checked))
    };
    Check::ALL.map(row).into()
}

/// Renders the report. `notes` describe the run.
pub(super) fn html(recorder: &Recorder, samples: &Samples, notes: &[String]) -> String {
    let (outcomes, timeline) = (lock(&recorder.outcomes).clone(), lock(&recorder.timeline).clone());
    let verdict = if outcomes.failed().is_empty() { "passed" } else { "failed" };
    let mut page = format!(
        "<!doctype html><html lang='en'><meta charset='utf-8'><meta name='viewport' content='width=device-width'>\
         <title>Pontoon soak test</title><style>{STYLE}</style><h1>Pontoon soak test: <span class='{verdict}'>{verdict}</span></h1>\
         <p class='muted'>{}</p><table><tr><th>Check<th>Result<th>Checked",
        notes.iter().map(|note| escape(note)).collect::<Vec<_>>().join("<br>")
    );
    for (check, verdict, evidence) in summary(recorder) {
        let class = if verdict == "not run" { "muted" } else { verdict };
        let _ = write!(page, "<tr><td>{check}<td class='{class}'>{verdict}<td>{evidence}");
    }
    page.push_str("</table>");
    for check in outcomes.failed() {
        let _ = write!(
            page,
            "<h2>Violations: {check}</h2><pre>{}</pre>",
            escape(&outcomes.of(check).violations.join("\n\n"))
        );
    }
    page.push_str(
        "<h2>Over time</h2><p class='muted'>Shaded bands are faults; point at one for its name. The strip above a plot marks \
         bucket outages.</p><div class='plots'>",
    );
    let seconds =
        samples.values().flat_map(BTreeMap::values).flatten().map(|(at, _)| *at).fold(1.0, f64::max);
    page.extend(samples.iter().map(|(metric, series)| plot(metric.title(), series, &timeline, seconds)));
    page.push_str("</div><h2>Timeline</h2><table><tr><th class='n'>Start (s)<th class='n'>Duration (s)<th>Kind<th>Event");
    for Span { is_fault, text, start, end } in &timeline {
        let took =
            end.map_or_else(|| "unfinished".to_owned(), |end| format!("{:.1}", (end - *start).as_secs_f64()));
        let kind = if *is_fault { "fault" } else { "operator" };
        let _ = write!(
            page,
            "<tr><td class='n'>{:.1}<td class='n'>{took}<td>{kind}<td>{}",
            start.as_secs_f64(),
            escape(text)
        );
    }
    page.push_str(
        "</table><h2>Errors of clients and commands</h2><p class='muted'>Faults, limits and the isolation probes cause these; they \
         are not violations. Words with digits are shown as #.</p><table>",
    );
    let mut errors: Vec<_> = lock(&recorder.errors).clone().into_iter().collect();
    errors.sort_by_key(|(_, count)| std::cmp::Reverse(*count));
    page.extend(errors.iter().map(|(text, count)| format!("<tr><td class='n'>{count}<td>{}", escape(text))));
    page + "</table></html>\n"
}
