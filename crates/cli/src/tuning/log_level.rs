//! `pontoon log-level`: changes the log filter of a running store.

use clap::Args;
use pontoon_proto::v1::SetLogFilterRequest;
use serde::Serialize;

use crate::Global;
use crate::connect::{Retry, ask};

/// Arguments of `log-level`.
#[derive(Args, Debug)]
pub(crate) struct LogLevelArgs {
    /// A log level, or target=level pairs such as info,pontoon_node=debug [default: the store's original filter]
    #[arg(value_name = "FILTER", default_value = "")]
    filter: String,
}

#[derive(Serialize)]
struct Changed {
    filter: String,
    before: String,
}

/// Sets the filter, and prints the old and the new one.
pub(crate) async fn run(args: LogLevelArgs, global: &Global) -> anyhow::Result<()> {
    let request = SetLogFilterRequest { filter: args.filter };
    let answer =
        ask(global, Retry::IfNotConnected, async |client| client.set_log_filter(request.clone()).await)
            .await?;
    let changed = Changed { filter: answer.filter, before: answer.before };
    global.output.print(&changed, |c| format!("the log filter is {}, was {}", c.filter, c.before))
}
