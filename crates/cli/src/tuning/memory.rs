//! `pontoon memory`: shows a store's memory usage.

use std::collections::BTreeMap;

use pontoon_proto::v1::MemoryRequest;

use crate::Global;
use crate::connect::{Retry, ask};
use crate::output::table;

/// Prints all memory statistics of the contacted store.
pub(crate) async fn run(global: &Global) -> anyhow::Result<()> {
    let answer = ask(global, Retry::Always, async |client| client.memory(MemoryRequest {}).await).await?;
    let figures: BTreeMap<_, _> =
        answer.figures.into_iter().map(|figure| (figure.name, figure.value)).collect();
    global.output.print(&figures, |figures| {
        table(&["what", "value>"], figures.iter().map(|(name, value)| [name.clone(), value.to_string()]))
    })
}
