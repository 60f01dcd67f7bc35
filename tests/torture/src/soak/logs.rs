//! A replicated log, to which the operator appends with retries, and which it trims and reads back.

use anyhow::Context as _;

use super::cli::items;
use super::context::Context;
use super::recorder::Check;

const NAME: &str = "ledger";
const APPENDS_PER_ACTION: u64 = 5;
/// A trim keeps this many entries.
const KEPT_ENTRIES: usize = 12;

/// The index and the data of each acknowledged entry that is not trimmed.
#[derive(Debug, Default)]
pub(super) struct Ledger {
    entries: Vec<(u64, String)>,
    appended: u64,
}

impl Ledger {
    /// Appends some entries, trims the oldest, and checks that the log has exactly the others.
    pub(super) async fn exercise(&mut self, context: &Context) -> anyhow::Result<()> {
        let cli = &context.cli;
        if self.appended == 0 {
            let exists =
                async || Ok(items(&cli.run("log list").await?["logs"]).iter().any(|log| log["name"] == NAME));
            cli.change(("Log", NAME), &format!("log create {NAME}"), exists).await?;
        }
        for _ in 0..APPENDS_PER_ACTION {
            self.appended += 1;
            let (id, data) = (self.appended, format!("entry-{}", self.appended));
            let appended = cli.run_until_success(&format!("log append {NAME} {data} --id {id:032x}")).await?;
            self.entries.push((appended["index"].as_u64().context("`log append` printed no index")?, data));
        }
        if let Some((through, _)) =
            self.entries.drain(..self.entries.len().saturating_sub(KEPT_ENTRIES)).next_back()
        {
            cli.run_until_success(&format!("log trim {NAME} --through {through}")).await?;
        }
        let read = cli.run_until_success(&format!("log read {NAME}")).await?;
        let found =
            items(&read["entries"]).iter().map(|entry| (entry["index"].as_u64(), entry["data"].as_str()));
        if !found.eq(self.entries.iter().map(|(index, data)| (Some(*index), Some(data.as_str())))) {
            context.recorder.violate(
                Check::Logs,
                format!("{:?} were acknowledged, and the log has {read}", self.entries),
            );
        }
        context.recorder.count(Check::Logs);
        Ok(())
    }
}
