//! `pontoon top`: a live view of the stores, the contacted store's links, and the most expensive tenants.
//!
//! On a terminal it redraws the screen with basic ANSI sequences and reads the keyboard. Otherwise it takes two samples, prints
//! one page of text or one JSON document, and exits.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::io::{IsTerminal as _, Write as _};
use std::time::{Duration, Instant};

use anyhow::bail;
use clap::Args;
use pontoon_common::diagnosis::{Explanation, TenantRates, problems, tenant_rates};
use pontoon_proto::v1::status_response;
use pontoon_proto::v1::{
    ClusterStatus, Connection, ConnectionDirection, ConnectionLane, HealthResponse, IdentityRequest,
    StatusRequest,
};
use serde::Serialize;
use tokio::signal::unix::{SignalKind, signal};

use super::Global;
use super::connect::{Retry, ask};
use super::health::health;
use super::output::{Hex, OutputFormat, or_dash, table};
use super::paint::{Paint, Tone};
use super::screen;
use super::status::groups::is_leaderless;
use super::status::overview::micros;
use super::status::{kind_name, state_name};
use crate::units;
use keyboard::Keyboard;
use view::{KeyAction, View};

mod draw;
mod keyboard;
mod view;

/// The escape sequences that enter the alternate screen and hide the cursor (`ENTER`), and that undo both
/// (`LEAVE`).
const ENTER: &str = "\x1b[?1049h\x1b[?25l";
const LEAVE: &str = "\x1b[?25h\x1b[?1049l";
/// ANSI escape sequences that move the cursor home, clear to the end of the line, and clear to the end of the screen.
const HOME: &str = "\x1b[H";
const CLEAR_LINE: &str = "\x1b[K";
const CLEAR_REST: &str = "\x1b[J";
/// The height to assume if the terminal does not report one.
const ROWS: usize = 24;

/// Arguments of `top`.
#[derive(Args, Debug)]
pub(crate) struct TopArgs {
    /// The refresh interval
    #[arg(long, value_name = "D", default_value = "1s", value_parser = units::positive_duration)]
    interval: Duration,

    /// The number of groups to print when the output is not a terminal
    #[arg(long, value_name = "N", default_value_t = 10)]
    rows: usize,
}

/// The cluster's status at one point in time.
struct Sample {
    at: Instant,
    status: ClusterStatus,
}

#[derive(Debug, Serialize)]
struct StoreRow {
    store: Hex,
    name: String,
    state: &'static str,
    alive: bool,
    leaders: u64,
    replicas: u64,
    client: String,
}

/// All connections with one other store.
#[derive(Debug, Serialize)]
struct LinkRow {
    store: Hex,
    name: String,
    /// The state of the outgoing and incoming connection of each lane (class of peer traffic).
    lanes: BTreeMap<&'static str, Lane>,
    queued_bytes: u64,
    /// The number of disconnections since the contacted store started.
    disconnections: u64,
    last_error: Option<String>,
}

#[derive(Debug, Default, Serialize)]
struct Lane {
    out: Option<bool>,
    #[serde(rename = "in")]
    inward: Option<bool>,
}

#[derive(Debug, Serialize)]
struct GroupRow {
    group: String,
    group_id: u64,
    kind: &'static str,
    leader: Option<String>,
    term: u64,
    replicas: usize,
    applied: Option<u64>,
    /// Entries applied per second; absent if the contacted store has no replica.
    entries_per_second: Option<f64>,
    /// The p99 of the wait in the fair queue, on the store where it is highest; absent if no request waited.
    queue_wait_p99_us: Option<u64>,
    /// The account of the group with its shards; absent for a shard, and for a tenant that is idle or among the cheapest.
    cost: Option<TenantRates>,
}

/// The titles of [`GroupRow::cells`].
const GROUP_COLUMNS: [&str; 9] =
    ["group", "cpu>", "calls/s>", "in/s>", "out/s>", "events/s>", "writes/s>", "queue p99>", "leader"];

impl GroupRow {
    fn cpu_cores(&self) -> f64 {
        self.cost.as_ref().map_or(0.0, |cost| cost.cpu_cores)
    }

    /// Returns the cells of the group's table row.
    fn cells(&self) -> [String; 9] {
        let cost = |show: fn(&TenantRates) -> String| or_dash(self.cost.as_ref().map(show));
        [
            self.group.clone(),
            cost(TenantRates::cpu),
            cost(|it| format!("{:.0}", it.calls_per_second)),
            cost(|it| size(it.received_bytes_per_second as u64)),
            cost(|it| size(it.sent_bytes_per_second as u64)),
            cost(|it| format!("{:.0}", it.watch_events_per_second)),
            or_dash(self.entries_per_second.map(|rate| format!("{rate:.0}"))),
            micros(self.queue_wait_p99_us.unwrap_or(0)),
            or_dash(self.leader.as_ref()),
        ]
    }
}

/// The data that `top` shows after one refresh.
#[derive(Debug, Serialize)]
struct Page {
    cluster: Hex,
    asked: String,
    seconds: f64,
    stores: Vec<StoreRow>,
    links: Vec<LinkRow>,
    /// The most expensive tenants first, up to the requested number.
    tenants: Vec<TenantRates>,
    /// The groups in the same order.
    groups: Vec<GroupRow>,
    groups_total: usize,
    /// The number of groups without a leader, according to the contacted store.
    without_leader: usize,
    entries_per_second: f64,
}

fn lane_name(lane: ConnectionLane) -> &'static str {
    match lane {
        ConnectionLane::Control => "control",
        ConnectionLane::Log => "log",
        ConnectionLane::Snapshot => "snapshot",
        ConnectionLane::Unspecified => "unknown",
    }
}

fn links(connections: &[Connection], names: &BTreeMap<u64, String>) -> Vec<LinkRow> {
    let mut links: BTreeMap<u64, LinkRow> = BTreeMap::new();
    for connection in connections {
        let link = links.entry(connection.store).or_insert_with(|| LinkRow {
            store: Hex(connection.store),
            name: names.get(&connection.store).cloned().unwrap_or_else(|| Hex(connection.store).to_string()),
            lanes: BTreeMap::new(),
            queued_bytes: 0,
            disconnections: 0,
            last_error: None,
        });
        let lane = link.lanes.entry(lane_name(connection.lane())).or_default();
        match connection.direction() {
            ConnectionDirection::Out => lane.out = Some(connection.connected),
            ConnectionDirection::In => lane.inward = Some(connection.connected),
            ConnectionDirection::Unspecified => {}
        }
        link.queued_bytes += connection.queued_bytes;
        link.disconnections += connection.disconnections;
        if !connection.connected && connection.last_error.is_some() {
            link.last_error.clone_from(&connection.last_error);
        }
    }
    let mut links: Vec<_> = links.into_values().collect();
    links.sort_by(|a, b| a.name.cmp(&b.name));
    links
}

fn page(before: &Sample, now: &Sample, health: &HealthResponse, asked: &str, rows: usize) -> Page {
    let mut p99s = BTreeMap::<&str, u64>::new();
    for latency in health.reports.iter().flat_map(|report| &report.latencies).filter(|l| l.window_count > 0) {
        let highest = p99s.entry(&latency.what).or_default();
        *highest = latency.p99_us.max(*highest);
    }
    let seconds = now.at.duration_since(before.at).as_secs_f64().max(1e-3);
    let applied: BTreeMap<_, _> =
        before.status.groups.iter().filter_map(|g| Some((g.group_id, g.applied?))).collect();
    let names: BTreeMap<_, _> = now.status.stores.iter().map(|s| (s.store, s.name.clone())).collect();
    let tenants = tenant_rates(health);
    let costs: BTreeMap<_, _> = tenants.iter().map(|cost| (&cost.tenant, cost)).collect();
    let mut groups: Vec<_> = now
        .status
        .groups
        .iter()
        .map(|g| GroupRow {
            group: g.group.clone(),
            group_id: g.group_id,
            kind: kind_name(g.kind()),
            leader: g.leader.map(|l| names.get(&l).cloned().unwrap_or_else(|| Hex(l).to_string())),
            term: g.term,
            replicas: g.replicas.len(),
            applied: g.applied,
            entries_per_second: g
                .applied
                .zip(applied.get(&g.group_id))
                // A recreated replica's applied index can be lower than in the previous sample.
                .map(|(now, before)| now.saturating_sub(*before) as f64 / seconds),
            queue_wait_p99_us: p99s.get(Explanation::queue_latency_name(g.group_id).as_str()).copied(),
            cost: costs.get(&g.group).copied().cloned(),
        })
        .collect();
    let rate = |g: &GroupRow| g.entries_per_second.unwrap_or(0.0);
    groups.sort_by(|a, b| {
        b.cpu_cores()
            .total_cmp(&a.cpu_cores())
            .then(rate(b).total_cmp(&rate(a)))
            .then(a.group_id.cmp(&b.group_id))
    });
    let stores = now.status.stores.iter().map(|s| StoreRow {
        store: Hex(s.store),
        name: s.name.clone(),
        state: state_name(s.state()),
        alive: s.alive,
        leaders: s.leaders,
        replicas: s.replicas,
        client: s.client.clone(),
    });
    Page {
        cluster: Hex(now.status.cluster),
        asked: asked.to_owned(),
        seconds,
        stores: stores.collect(),
        links: links(&now.status.connections, &names),
        tenants: tenants.into_iter().take(rows).collect(),
        groups_total: groups.len(),
        without_leader: now.status.groups.iter().filter(|g| is_leaderless(g, &now.status.stores)).count(),
        entries_per_second: groups.iter().map(rate).sum(),
        groups: {
            groups.truncate(rows);
            groups
        },
    }
}

fn up(state: Option<bool>) -> &'static str {
    match state {
        Some(true) => "up",
        Some(false) => "down",
        None => "-",
    }
}

fn size(bytes: u64) -> String {
    match bytes {
        0..10_240 => format!("{bytes} B"),
        10_240..10_485_760 => format!("{} KiB", bytes >> 10),
        _ => format!("{} MiB", bytes >> 20),
    }
}

fn text(page: &Page) -> String {
    let mut out = String::new();
    let led = match page.without_leader {
        0 => String::new(),
        n => format!(", {n} WITHOUT A LEADER"),
    };
    // Writing to a string cannot fail.
    let _ = writeln!(
        out,
        "cluster {}  seen from {}\n{} groups{led}  {:.0} entries/s over {:.1} s\n",
        page.cluster, page.asked, page.groups_total, page.entries_per_second, page.seconds
    );
    let stores = page.stores.iter().map(|s| {
        [
            s.name.clone(),
            s.state.to_owned(),
            if s.alive { "yes" } else { "NO" }.to_owned(),
            s.leaders.to_string(),
            s.replicas.to_string(),
            s.client.clone(),
        ]
    });
    let _ =
        writeln!(out, "{}\n", table(&["store", "state", "alive", "leads>", "replicas>", "client"], stores));
    if !page.links.is_empty() {
        let links = page.links.iter().map(|l| {
            let lane = |name: &str| {
                l.lanes
                    .get(name)
                    .map_or_else(|| "-".to_owned(), |l| format!("{}/{}", up(l.out), up(l.inward)))
            };
            [
                l.name.clone(),
                lane("control"),
                lane("log"),
                lane("snapshot"),
                size(l.queued_bytes),
                l.disconnections.to_string(),
                or_dash(l.last_error.as_ref()),
            ]
        });
        let header = ["link to", "control out/in", "log", "snapshot", "queued>", "lost>", "last error"];
        let _ = writeln!(out, "{}\n", table(&header, links));
    }
    let groups = page.groups.iter().map(GroupRow::cells);
    out.push_str(&table(&GROUP_COLUMNS, groups));
    if page.groups_total > page.groups.len() {
        let _ = write!(out, "\n... and {} more", page.groups_total - page.groups.len());
    }
    out
}

async fn fetch_sample(global: &Global) -> anyhow::Result<Sample> {
    let request = StatusRequest::default();
    let answer = ask(global, Retry::Always, async |client| client.status(request.clone()).await).await?;
    match answer.view {
        Some(status_response::View::Cluster(status)) => Ok(Sample { at: Instant::now(), status }),
        _ => bail!("unexpected response from the store; it probably runs a different version"),
    }
}

async fn asked(global: &Global) -> anyhow::Result<String> {
    let answer = ask(global, Retry::Always, async |client| client.identity(IdentityRequest {}).await).await?;
    Ok(answer.name)
}

/// Runs the live view, or prints one page.
pub(crate) async fn run(args: TopArgs, global: &Global) -> anyhow::Result<()> {
    let name = asked(global).await?;
    let before = fetch_sample(global).await?;
    tokio::time::sleep(args.interval).await;
    if !std::io::stdout().is_terminal() || global.output == OutputFormat::Json {
        // Without the health reports, the columns of the costs and the queue waits stay empty.
        let (now, health) = tokio::join!(fetch_sample(global), health(global, ""));
        return global
            .output
            .print(&page(&before, &now?, &health.unwrap_or_default(), &name, args.rows), text);
    }
    live(args.interval, before, &name, global).await
}

/// Redraws the screen until the user quits.
async fn live(interval: Duration, mut before: Sample, name: &str, global: &Global) -> anyhow::Result<()> {
    let mut last = health(global, "").await.unwrap_or_default();
    // Install the handlers before changing the terminal: a process that a signal kills cannot restore it.
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut term = signal(SignalKind::terminate())?;
    let mut keyboard = Keyboard::listen()?;
    let _screen = Screen::enter()?;
    let mut view = View::default();
    let mut shown = None;
    loop {
        // `top` is often used on an unhealthy cluster, so the last page stays on screen until a refresh succeeds.
        let fetching = async { tokio::join!(fetch_sample(global), health(global, "")) };
        tokio::pin!(fetching);
        let fetched = loop {
            tokio::select! {
                fetched = &mut fetching => break fetched,
                // Quitting must not wait for an unresponsive store.
                key = keyboard.next() => {
                    if view.press(key, 1) == KeyAction::Quit {
                        return Ok(());
                    }
                }
                _ = interrupt.recv() => return Ok(()),
                _ = term.recv() => return Ok(()),
            }
        };
        let failed = match fetched {
            (Ok(now), Ok(health)) => {
                let mut recent = health.clone();
                draw::since(&last, &mut recent);
                let page = page(&before, &now, &recent, name, usize::MAX);
                shown = Some((recent, problems(&health), page));
                (before, last) = (now, health);
                None
            }
            (Err(error), _) | (_, Err(error)) => Some(format!("no store answers: {error:#}")),
        };
        let next = tokio::time::Instant::now() + interval;
        loop {
            // Query the size for every frame, because the window may be resized.
            let size = screen::size(std::io::stdout());
            let rows = size.map_or(ROWS, |size| size.rows);
            let mut lines = match &shown {
                Some((health, problems, page)) => draw::lines(health, problems, page, &mut view, rows),
                None => vec![(None, String::new())],
            };
            if let Some(error) = &failed {
                lines[0] = (Some(Tone::Bad), error.clone());
            }
            put(&draw::frame(&lines, size, Paint::of_stdout()))?;
            tokio::select! {
                () = tokio::time::sleep_until(next) => break,
                key = keyboard.next() => {
                    if view.press(key, rows / 2) == KeyAction::Quit {
                        return Ok(());
                    }
                }
                _ = interrupt.recv() => return Ok(()),
                _ = term.recv() => return Ok(()),
            }
        }
    }
}

/// A guard that keeps the terminal on its alternate screen.
struct Screen;

impl Screen {
    fn enter() -> anyhow::Result<Self> {
        put(ENTER)?;
        Ok(Self)
    }
}

impl Drop for Screen {
    fn drop(&mut self) {
        // Leaving the alternate screen fails only if the terminal is gone.
        let _ = put(LEAVE);
    }
}

fn put(text: &str) -> std::io::Result<()> {
    let mut out = std::io::stdout().lock();
    out.write_all(text.as_bytes())?;
    out.flush()
}

#[cfg(test)]
mod tests {
    use pontoon_proto::v1::{GroupKind, GroupSummary, Latency, StoreHealth, StoreSummary};

    use super::*;

    fn sample(at: Instant, applied: &[Option<u64>]) -> Sample {
        let group = |(n, applied): (usize, &Option<u64>)| GroupSummary {
            group: format!("g{n}"),
            group_id: n as u64,
            kind: GroupKind::Kv.into(),
            leader: (n != 1).then_some(7),
            applied: *applied,
            ..GroupSummary::default()
        };
        let store = StoreSummary { store: 7, name: "n1".into(), alive: false, ..StoreSummary::default() };
        let lane = |direction: ConnectionDirection, connected| Connection {
            store: 7,
            direction: direction.into(),
            lane: ConnectionLane::Control.into(),
            connected,
            queued_bytes: 20_000,
            disconnections: 1,
            last_error: Some("refused".into()),
            ..Connection::default()
        };
        let status = ClusterStatus {
            cluster: 0xc,
            stores: vec![store],
            groups: applied.iter().enumerate().map(group).collect(),
            connections: vec![lane(ConnectionDirection::Out, false), lane(ConnectionDirection::In, true)],
            ..ClusterStatus::default()
        };
        Sample { at, status }
    }

    #[test]
    fn the_busiest_groups_come_first_and_the_rest_is_counted() {
        let start = Instant::now();
        let before = sample(start, &[Some(10), Some(100), None, Some(500)]);
        let now = sample(start + Duration::from_secs(2), &[Some(30), Some(300), Some(9), Some(400)]);
        let waits = |p99_us| StoreHealth {
            latencies: vec![Latency {
                what: Explanation::queue_latency_name(1),
                window_count: 5,
                p99_us,
                ..Latency::default()
            }],
            ..StoreHealth::default()
        };
        let health =
            HealthResponse { reports: vec![waits(42_000), waits(7000)], ..HealthResponse::default() };
        let page = page(&before, &now, &health, "n1", 2);
        let waits: Vec<_> = page.groups.iter().map(|g| g.queue_wait_p99_us).collect();
        assert_eq!(waits, [Some(42_000), None]);
        let rates: Vec<_> = page.groups.iter().map(|g| (g.group.as_str(), g.entries_per_second)).collect();
        assert_eq!(rates, [("g1", Some(100.0)), ("g0", Some(10.0))]);
        assert_eq!((page.groups_total, page.without_leader), (4, 1));
        let text = text(&page);
        for part in [
            "1 WITHOUT A LEADER",
            "110 entries/s over 2.0 s",
            "down/up",
            "39 KiB",
            "42 ms",
            "refused",
            "and 2 more",
            "NO",
        ] {
            assert!(text.contains(part), "no {part:?} in\n{text}");
        }
    }
}
