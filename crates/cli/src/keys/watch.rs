//! `pontoon watch`: streams key changes. After a disconnect it resumes from the same revision at the next endpoint.

use std::io::Write as _;

use anyhow::bail;
use clap::Args;
use pontoon_proto::etcdserverpb::watch_client::WatchClient;
use pontoon_proto::etcdserverpb::watch_request::RequestUnion;
use pontoon_proto::etcdserverpb::{WatchCreateRequest, WatchRequest};
use pontoon_proto::mvccpb::Event;
use pontoon_proto::mvccpb::event::EventType;
use serde::Serialize;
use tonic::Status;

use super::call::KeyspaceClient;
use super::show::KeyRow;
use super::{Encoding, KeyspaceArgs, range};
use crate::Global;
use crate::connect::{StoreChannel, StreamEnd, follow};
use crate::output::OutputFormat;

/// Arguments of `watch`.
#[derive(Args, Debug)]
pub(crate) struct WatchArgs {
    /// The key
    #[arg(id = "of", value_name = "KEY", allow_hyphen_values = true, required_unless_present = "prefix")]
    key: Option<String>,
    /// Treat KEY as a prefix; without KEY, watch all keys
    #[arg(long)]
    prefix: bool,
    /// Start at this revision, which must not be compacted; 0 watches new changes only
    #[arg(alias = "rev")]
    #[arg(long, value_name = "N", default_value_t = 0, value_parser = clap::value_parser!(i64).range(0..))]
    revision: i64,
    /// Exit after N changes
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    changes: Option<u64>,
    #[command(flatten)]
    target: KeyspaceArgs,
}

#[derive(Serialize)]
struct Change {
    change: &'static str,
    #[serde(flatten)]
    key: KeyRow,
}

struct Watcher {
    caller: KeyspaceClient,
    request: WatchCreateRequest,
    left: u64,
    encoding: Encoding,
    output: OutputFormat,
}

/// Watches until interrupted, or until `--changes` events were printed.
pub(super) async fn run(args: WatchArgs, global: &Global) -> anyhow::Result<()> {
    let WatchArgs { key, prefix, revision, changes, target } = args;
    let (key, range_end) = range(target.encoding.key(&key.unwrap_or_default())?, prefix);
    let request = WatchCreateRequest {
        key: key.into(),
        range_end: range_end.into(),
        start_revision: revision,
        ..WatchCreateRequest::default()
    };
    let caller = KeyspaceClient::new(&target, global)?;
    let (left, encoding, output) = (changes.unwrap_or(u64::MAX), target.encoding, global.output);
    let mut watcher = Watcher { caller, request, left, encoding, output };
    let dialer = watcher.caller.dialer.clone();
    follow(&dialer, &global.endpoints, async |channel, is_established| {
        watcher.watch(channel, is_established).await
    })
    .await
}

impl Watcher {
    async fn watch(&mut self, channel: StoreChannel, is_established: &mut bool) -> anyhow::Result<StreamEnd> {
        let create = WatchRequest { request_union: Some(RequestUnion::CreateRequest(self.request.clone())) };
        // Keep the request stream open, because closing it would end the watch.
        let requests = futures_util::StreamExt::chain(
            futures_util::stream::iter([create]),
            futures_util::stream::pending(),
        );
        let request = match self.caller.request(&channel, requests).await {
            Ok(request) => request,
            Err(status) => return Ok(StreamEnd::Disconnected(status)),
        };
        let mut client = WatchClient::new(channel).max_decoding_message_size(usize::MAX);
        let mut answers = match client.watch(request).await {
            Ok(answers) => answers.into_inner(),
            Err(status) => return Ok(StreamEnd::Disconnected(status)),
        };
        loop {
            let answer = match answers.message().await {
                Ok(Some(answer)) => answer,
                Ok(None) => {
                    return Ok(StreamEnd::Disconnected(Status::unavailable("the store ended the stream")));
                }
                Err(status) => return Ok(StreamEnd::Disconnected(status)),
            };
            if answer.compact_revision > 0 {
                bail!(
                    "history before revision {} is compacted; start at that revision, or read the keys first",
                    answer.compact_revision
                );
            }
            if answer.canceled {
                return Ok(StreamEnd::Disconnected(Status::failed_precondition(answer.cancel_reason)));
            }
            *is_established = true;
            // A reconnect resumes after the last event, or at the start of the watch if there was none.
            let last_event =
                answer.events.last().and_then(|event| event.kv.as_ref()).map(|kv| kv.mod_revision);
            let seen =
                last_event.unwrap_or_else(|| answer.header.as_ref().map_or(0, |header| header.revision));
            if !answer.created || self.request.start_revision == 0 {
                self.request.start_revision = seen + 1;
            }
            for event in &answer.events {
                if !self.print(event)? {
                    return Ok(StreamEnd::Done);
                }
                self.left -= 1;
                if self.left == 0 {
                    return Ok(StreamEnd::Done);
                }
            }
        }
    }

    /// Prints a change; returns `false` if standard output is closed.
    fn print(&self, event: &Event) -> anyhow::Result<bool> {
        let Some(kv) = &event.kv else { return Ok(true) };
        let deleted = event.r#type() == EventType::Delete;
        let line = match self.output {
            OutputFormat::Json => {
                let change = if deleted { "delete" } else { "put" };
                serde_json::to_string(&Change { change, key: KeyRow::new(kv, self.encoding, deleted) })?
            }
            OutputFormat::Table if deleted => format!("del\t{}", self.encoding.shown(&kv.key)),
            OutputFormat::Table => {
                format!("put\t{}\t{}", self.encoding.shown(&kv.key), self.encoding.shown(&kv.value))
            }
        };
        let mut out = std::io::stdout().lock();
        match writeln!(out, "{}", pontoon_common::escape_unprintable(&line)).and_then(|()| out.flush()) {
            Ok(()) => Ok(true),
            Err(error) if error.kind() == std::io::ErrorKind::BrokenPipe => Ok(false),
            Err(error) => Err(error.into()),
        }
    }
}
