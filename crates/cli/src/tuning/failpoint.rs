//! `pontoon failure-test`: fault injection.

use clap::Args;
use clap::builder::{PossibleValue, PossibleValuesParser};
use pontoon_node::internal::{CrashPoint, FailureTest};
use pontoon_proto::v1::FailureTestRequest;
use serde::Serialize;

use crate::Global;
use crate::connect::{Retry, ask};

/// Arguments of `failure-test`.
#[derive(Args, Debug)]
pub(crate) struct FailureArgs {
    /// The failpoint to arm; `clear` disarms it
    #[arg(value_name = "NAME", value_parser = names())]
    test: String,
}

/// The valid failpoint names. The many crash points of multi-step operations are hidden from the help; the manual lists them.
fn names() -> PossibleValuesParser {
    let tests = FailureTest::ALL.iter().map(|test| PossibleValue::new(test.name()));
    let crashes = CrashPoint::all().map(|point| PossibleValue::new(point.to_string()).hide(true));
    tests.chain([PossibleValue::new("clear")]).chain(crashes).collect::<Vec<_>>().into()
}

#[derive(Serialize)]
struct Armed {
    test: String,
}

/// Arms the failpoint on the contacted store.
pub(crate) async fn run(args: FailureArgs, global: &Global) -> anyhow::Result<()> {
    let request = FailureTestRequest { test: args.test };
    ask(global, Retry::IfNotConnected, async |client| client.failure_test(request.clone()).await).await?;
    global.output.print(&Armed { test: request.test }, |armed| match armed.test.as_str() {
        "clear" => "all failpoints are disarmed".to_owned(),
        test => format!("{test} is armed; `clear` disarms it"),
    })
}
