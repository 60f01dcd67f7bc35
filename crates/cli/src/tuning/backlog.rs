//! `pontoon set-backlog-threshold`: changes the limits of a store's per-peer send queues.

use clap::Args;
use pontoon_proto::v1::SetBacklogThresholdRequest;
use serde::Serialize;

use crate::Global;
use crate::connect::{Retry, ask};

/// Flags of `set-backlog-threshold`.
#[derive(Args, Debug)]
pub(crate) struct BacklogArgs {
    /// The maximum number of queued messages per peer connection: at least 50
    #[arg(value_name = "MSGS", value_parser = clap::value_parser!(u64).range(50..))]
    messages: u64,
    /// The maximum size of queued and unacknowledged messages: 64KiB to 1GiB
    #[arg(value_name = "BYTES", value_parser = crate::units::size)]
    bytes: u64,
}

#[derive(Serialize)]
struct Backlog {
    messages: u64,
    bytes: u64,
    messages_before: u64,
    bytes_before: u64,
}

/// Sets the limits on the contacted store, and prints the old and the new values.
pub(crate) async fn run(args: BacklogArgs, global: &Global) -> anyhow::Result<()> {
    let BacklogArgs { messages, bytes } = args;
    let request = SetBacklogThresholdRequest { messages, bytes };
    let answer =
        ask(global, Retry::Always, async |client| client.set_backlog_threshold(request).await).await?;
    let (messages_before, bytes_before) = (answer.messages_before, answer.bytes_before);
    global.output.print(&Backlog { messages, bytes, messages_before, bytes_before }, |now| {
        format!(
            "the backlog threshold is {} messages and {} bytes, was {} and {}",
            now.messages, now.bytes, now.messages_before, now.bytes_before
        )
    })
}
