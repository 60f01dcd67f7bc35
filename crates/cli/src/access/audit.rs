//! `pontoon audit`: prints the audit log.

use std::io::IsTerminal as _;
use std::time::{Duration, SystemTime};

use anyhow::Context as _;
use clap::Args;
use pontoon_proto::etcdserverpb::kv_client::KvClient;
use pontoon_proto::etcdserverpb::watch_client::WatchClient;
use pontoon_proto::etcdserverpb::watch_request::RequestUnion;
use pontoon_proto::etcdserverpb::{RangeRequest, WatchCreateRequest, WatchRequest};
use pontoon_registry::AUDIT_NAME;
use serde_json::Value;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status};

use crate::Global;
use crate::output::{OutputFormat, print_text, table};
use crate::saved::{Connection, addressed};
use crate::{screen, units};

/// The number of audit records that each range request reads.
const PAGE: i64 = 1000;

/// Arguments of `audit`.
#[derive(Args, Debug)]
pub(crate) struct AuditArgs {
    /// Show only the calls of this operator
    #[arg(long, value_name = "NAME")]
    operator: Option<String>,
    /// Show only calls whose method or request contains this text, such as KickStore or tenant-a
    #[arg(long, value_name = "TEXT")]
    about: Option<String>,
    /// Show only calls within this period, such as `1h`
    #[arg(long, value_name = "D", value_parser = units::positive_duration)]
    since: Option<Duration>,
    /// Show only calls that were rejected or failed
    #[arg(long)]
    failed: bool,
    /// Keep printing new calls, one per line
    #[arg(long)]
    follow: bool,
    /// Show every column in full, even if lines are wider than the terminal
    #[arg(long)]
    wide: bool,
}

/// Returns whether a key is that of an audit record. The timeline shares the keyspace.
fn is_call(key: &[u8]) -> bool {
    !key.starts_with(pontoon_common::TIMELINE_PREFIX.as_bytes())
}

impl AuditArgs {
    /// The width that lines must fit: `COLUMNS`, which also applies to a pipe, or the terminal's. `None` for the full table.
    fn columns(&self) -> Option<usize> {
        let stdout = std::io::stdout();
        let of_terminal = stdout.is_terminal().then(|| screen::size(stdout).map_or(80, |size| size.columns));
        let requested =
            std::env::var("COLUMNS").ok().and_then(|text| text.parse().ok()).filter(|columns| *columns > 0);
        requested.or(of_terminal).filter(|_| !self.wide)
    }

    fn wants(&self, call: &Value) -> bool {
        let text = |field: &str| call[field].as_str().unwrap_or_default();
        self.operator.as_ref().is_none_or(|name| text("operator") == name)
            && self
                .about
                .as_ref()
                .is_none_or(|about| text("call").contains(about) || text("request").contains(about))
            && (!self.failed || !["Ok", "Allowed"].contains(&text("outcome")))
    }
}

fn row(call: &Value) -> [String; 6] {
    // Records contain client input, so control characters are escaped.
    let text =
        |field: &str| call[field].as_str().unwrap_or("-").escape_debug().to_string().replace("\\\"", "\"");
    let outcome = match call["why"].as_str() {
        Some(_) => format!("{}: {}", text("outcome"), text("why")),
        None => text("outcome"),
    };
    let name = text("call").rsplit('/').next().unwrap_or_default().to_owned();
    [text("at"), text("operator"), text("from"), name, text("request"), outcome]
}

/// The columns for a terminal. The request comes last, so that clipping a line loses the least important text.
fn compact_row(call: &Value) -> [String; 5] {
    let [at, operator, _, name, request, outcome] = row(call);
    // `2026-12-21T14:03:00.123Z` becomes `12-21 14:03:00`.
    let at = at.get(5..19).unwrap_or(&at).replace('T', " ");
    let request = request.replace('"', "");
    let (outcome, details) = match outcome.split_once(": ") {
        Some((outcome, why)) => (outcome.to_owned(), format!("{request} ({why})")),
        None => (outcome, request),
    };
    [at, screen::clip(&operator, 12), screen::clip(&name, 16), screen::clip(&outcome, 10), details]
}

fn calls_table(calls: &[Value], columns: Option<usize>) -> String {
    let Some(columns) = columns else {
        return table(&["at", "operator", "from", "call", "request", "outcome"], calls.iter().map(row));
    };
    let text = table(&["at (UTC)", "operator", "call", "outcome", "request"], calls.iter().map(compact_row));
    text.lines().map(|line| screen::clip(line, columns)).collect::<Vec<_>>().join("\n")
}

/// Prints the calls that the audit log has recorded.
pub(crate) async fn run(args: AuditArgs, global: &Global) -> anyhow::Result<()> {
    let store = Connection::connect(global).await?;
    let since = args.since.and_then(|ago| SystemTime::now().checked_sub(ago));
    let since = since.and_then(|at| at.duration_since(SystemTime::UNIX_EPOCH).ok()).unwrap_or_default();
    // Keys have the form `[CLASS/]TIME…`, where the class is the kind of record (such as a change or a
    // rejected call). So each class is one key range, sorted by time.
    let since = format!("{:016x}", since.as_millis());
    let first_wanted = |key: &[u8]| {
        let class = key.iter().position(|byte| *byte == b'/').map_or(0, |slash| slash + 1);
        [&key[..class], since.as_bytes()].concat()
    };
    let mut key = first_wanted(b"");
    let mut calls = Vec::new();
    let mut revision = 0;
    loop {
        let range = RangeRequest {
            key: key.clone().into(),
            range_end: "\0".into(),
            limit: PAGE,
            ..RangeRequest::default()
        };
        let page = match KvClient::new(store.channel.clone()).range(addressed(range, AUDIT_NAME, None)?).await
        {
            Ok(page) => page.into_inner(),
            Err(status) => return Err(refusal(&store, &status)),
        };
        revision = revision.max(page.header.map_or(0, |header| header.revision));
        for kv in page.kvs.iter().filter(|kv| kv.key >= first_wanted(&kv.key) && is_call(&kv.key)) {
            let call: Value =
                serde_json::from_slice(&kv.value).context("an audit record is not valid JSON")?;
            calls.extend(Some(call).filter(|call| args.wants(call)));
        }
        let Some(last) = page.kvs.last().filter(|_| page.more) else { break };
        key = [&last.key[..], &[0]].concat().max(first_wanted(&last.key));
    }
    calls.sort_by(|a, b| a["at"].as_str().cmp(&b["at"].as_str()));
    if !args.follow {
        return global.output.print(&calls, |calls| calls_table(calls, args.columns()));
    }
    for call in &calls {
        print_line(call, &args, global.output)?;
    }
    follow(&args, &store, revision + 1, global.output).await
}

fn print_line(call: &Value, args: &AuditArgs, output: OutputFormat) -> anyhow::Result<()> {
    match output {
        OutputFormat::Json => print_text(&call.to_string()),
        OutputFormat::Table => print_text(&match args.columns() {
            Some(columns) => screen::clip(&compact_row(call).join("  "), columns),
            None => row(call).join("  "),
        }),
    }
}

fn refusal(store: &Connection, status: &Status) -> anyhow::Error {
    let error = store.refusal(status);
    if status.code() != Code::NotFound {
        return error;
    }
    error.context("there is no audit log that you may read: it starts with the first admin, and needs the operator or admin role")
}

async fn follow(
    args: &AuditArgs,
    store: &Connection,
    revision: i64,
    output: OutputFormat,
) -> anyhow::Result<()> {
    let (requests, sent) = mpsc::channel(1);
    let create = WatchCreateRequest {
        key: "\0".into(),
        range_end: "\0".into(),
        start_revision: revision,
        ..WatchCreateRequest::default()
    };
    requests.send(WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }).await?;
    let mut client = WatchClient::new(store.channel.clone());
    let watch = client.watch(addressed(ReceiverStream::new(sent), AUDIT_NAME, None)?);
    let mut answers = watch.await.map_err(|status| refusal(store, &status))?.into_inner();
    while let Some(answer) = answers.message().await.map_err(|status| store.refusal(&status))? {
        for kv in answer
            .events
            .into_iter()
            .filter_map(|event| event.kv)
            .filter(|kv| !kv.value.is_empty() && is_call(&kv.key))
        {
            let call: Value =
                serde_json::from_slice(&kv.value).context("an audit record is not valid JSON")?;
            // Skip a record whose call is still running: the store writes it again with the call's outcome.
            if args.wants(&call) && call["outcome"] != "Pending" {
                print_line(&call, args, output)?;
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_table_fits_a_terminal_and_keeps_the_keyspace_name() {
        let call = serde_json::json!({
            "at": "2026-12-21T14:03:00.123Z", "operator": "ann@example.com", "from": "10.0.0.1:50000",
            "call": "pontoon.v1.Operators/CreateClosedKeyspace", "request": "name:\"tenant-a\" replicas:3",
            "outcome": "PermissionDenied", "why": "ann has the role viewer",
        });
        let fitted = calls_table(std::slice::from_ref(&call), Some(80));
        assert!(fitted.lines().all(|line| line.chars().count() <= 80), "{fitted}");
        assert!(fitted.contains("12-21 14:03:00") && fitted.contains("name:tenant-a"), "{fitted}");
        assert!(calls_table(&[call], None).contains("PermissionDenied: ann has the role viewer"));
    }
}
