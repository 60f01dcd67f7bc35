//! The output of commands: a table or one JSON document, and one line per error.

use std::io::{self, Write};

use clap::ValueEnum;
use comfy_table::{CellAlignment, Table, TableStyle};
use pontoon_common::escape_unprintable;
use serde::{Serialize, Serializer};

use crate::{outlet, screen};

/// The format of standard output.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub enum OutputFormat {
    /// Human-readable tables.
    #[default]
    Table,
    /// One JSON document.
    Json,
}

impl OutputFormat {
    /// Prints a result in this format. `table` is called only for the table format.
    pub fn print<T: Serialize>(self, json: &T, table: impl FnOnce(&T) -> String) -> anyhow::Result<()> {
        print_text(&self.text(json, table)?)
    }

    /// Formats a command's result as JSON or as a table.
    pub(crate) fn text<T: Serialize>(
        self,
        json: &T,
        table: impl FnOnce(&T) -> String,
    ) -> anyhow::Result<String> {
        Ok(match self {
            Self::Table => table(json),
            Self::Json => serde_json::to_string_pretty(json)?,
        })
    }
}

/// Writes a line to standard output, with unprintable characters escaped. A closed pipe (`| head`) is not an error.
pub(crate) fn print_text(text: &str) -> anyhow::Result<()> {
    let mut out = io::stdout().lock();
    match writeln!(out, "{}", screen::escape_output(text)).and_then(|()| out.flush()) {
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
        other => Ok(other?),
    }
}

/// Writes the one line of an error to standard error.
pub fn report_error(line: &str) {
    outlet::stderr().line(&format!("pontoon: error: {}", escape_unprintable(line)));
}

/// Writes a line of progress or advice to standard error.
pub fn note(line: &str) {
    outlet::stderr().line(&format!("pontoon: {}", escape_unprintable(line)));
}

/// An id, formatted as 16 hex digits in tables and in JSON.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Hex(pub(crate) u64);

impl std::fmt::Display for Hex {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl Serialize for Hex {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

/// Formats a table without borders, which suits `awk` and `cut`. A header that ends in `>` marks a right-aligned column.
pub fn table<R, C>(header: &[&str], rows: R) -> String
where
    R: IntoIterator<Item = C>,
    C: IntoIterator<Item = String>,
{
    let mut table = Table::new();
    table.load_style(TableStyle::new());
    table.set_header(header.iter().map(|name| name.trim_end_matches('>').to_uppercase()));
    for row in rows {
        table.add_row(row.into_iter().map(|cell| escape_unprintable(&cell).into_owned()));
    }
    for (column, name) in table.column_iter_mut().zip(header) {
        column.set_padding((0, 2));
        if name.ends_with('>') {
            column.set_cell_alignment(CellAlignment::Right);
        }
    }
    table.trim_fmt()
}

/// Formats an optional value, with a dash for `None`.
pub(crate) fn or_dash<T: ToString>(value: Option<T>) -> String {
    value.map_or_else(|| "-".to_owned(), |value| value.to_string())
}

/// Returns the phrase that names the shards which a command has covered. It is empty if there are none.
pub(crate) fn with_shards(shards: &[String]) -> String {
    if shards.is_empty() { String::new() } else { format!(" with its shards {}", shards.join(", ")) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tables_align() {
        let text =
            table(&["name", "keys>"], [vec!["a".to_owned(), "1".into()], vec!["long".into(), "100".into()]]);
        assert_eq!(text, "NAME  KEYS\na        1\nlong   100");
    }

    #[test]
    fn ids_have_sixteen_digits() {
        assert_eq!(serde_json::to_string(&Hex(0xab)).expect("plain"), "\"00000000000000ab\"");
    }
}
