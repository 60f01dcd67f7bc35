//! `pontoon events`: the timeline of the cluster, or of one tenant.

use std::time::Duration;

use clap::Args;
use pontoon_archive::format_time;
use pontoon_common::{Event, EventKind, escape_unprintable, keyspace_name};
use pontoon_proto::v1::ListEventsRequest;
use pontoon_proto::v1::timeline_client::TimelineClient;
use serde::Serialize;

use crate::connect::{Retry, ask_any};
use crate::output::table;
use crate::{Global, units};

/// Flags of `events`.
#[derive(Args, Debug)]
pub(crate) struct EventsArgs {
    /// Show the events of this period
    #[arg(long, value_name = "D", default_value = "24h", value_parser = units::positive_duration)]
    since: Duration,
    /// Show only the events of this keyspace with its shards, or of this log
    #[arg(long, value_name = "NAME", value_parser = keyspace_name)]
    keyspace: Option<String>,
    /// Show at most this many, the newest ones
    #[arg(long, value_name = "N", default_value_t = 1000, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    limit: u32,
}

#[derive(Serialize)]
struct Row {
    at: String,
    #[serde(flatten)]
    event: Event,
    /// The command that lists what a rewind to the time before a deletion would change.
    #[serde(skip_serializing_if = "Option::is_none")]
    rewind: Option<String>,
}

#[derive(Serialize)]
struct Document {
    events: Vec<Row>,
    /// Whether the period has earlier events.
    more: bool,
    gaps: Vec<String>,
}

fn row(event: Event) -> Row {
    let rewind = || format!("pontoon keyspace rewind {} --at {} --dry-run", event.keyspace, event.revision);
    Row { at: format_time(event.at_ms), rewind: (event.kind == EventKind::Deletion).then(rewind), event }
}

fn text(Document { events, more, gaps }: &Document) -> String {
    let cells = |Row { at, event, rewind }: &Row| {
        let by = Some(&event.operator).filter(|name| !name.is_empty()).map(|name| format!(", by {name}"));
        let end = by.or_else(|| Some(format!("; see `{}`", rewind.as_ref()?))).unwrap_or_default();
        [at.clone(), event.kind.name(), escape_unprintable(&format!("{}{end}", event.text)).to_string()]
    };
    let list = match events.is_empty() {
        true => "no events in this period".to_owned(),
        false => table(&["time", "kind", "event"], events.iter().map(cells)),
    };
    let earlier =
        more.then(|| "the period has earlier events; raise --limit, or name a --keyspace".to_owned());
    let gaps = gaps.iter().map(|gap| format!("not listed: {gap}"));
    [list].into_iter().chain(earlier).chain(gaps).collect::<Vec<_>>().join("\n")
}

pub(crate) async fn run(args: EventsArgs, global: &Global) -> anyhow::Result<()> {
    let (within_ms, keyspace) =
        (u64::try_from(args.since.as_millis()).unwrap_or(u64::MAX), args.keyspace.unwrap_or_default());
    let request =
        ListEventsRequest { within_ms, keyspace, limit: args.limit, ..ListEventsRequest::default() };
    let list = async |channel| {
        TimelineClient::new(channel).max_decoding_message_size(usize::MAX).list_events(request.clone()).await
    };
    let listed = ask_any(global, Retry::Always, list).await?;
    let events = listed.events.into_iter().map(Event::from).map(row).collect();
    global.output.print(&Document { events, more: listed.more, gaps: listed.gaps }, text)
}
