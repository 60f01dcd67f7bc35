//! Keyspace lists in CSV (RFC 4180) as spreadsheets save them: with any common delimiter, title rows above the header, and empty rows.

use super::Located;
use super::entry::{Entry, SETTINGS, setting};

const DELIMITERS: [char; 4] = [',', ';', '\t', '|'];
/// The header must be among this many leading lines.
const HEADER_LINES_MAX: usize = 50;

/// The entries of a CSV file; `None` if the text has no header row with a `name` column.
///
/// # Errors
/// The header has an unknown or repeated column.
pub(super) fn entries(text: &str) -> Result<Option<Vec<Located>>, String> {
    let Some((header_index, delimiter)) = find_header(text) else { return Ok(None) };
    let mut lines = text.split('\n').zip(1..).skip(header_index);
    let titles = lines.next().and_then(|(line, _)| cells(line, delimiter)).unwrap_or_default();
    let columns = columns(&titles).map_err(|why| format!("line {}: {why}", header_index + 1))?;
    let mut found = Vec::new();
    while let Some((line, number)) = lines.next() {
        let location = format!("line {number}");
        if line.trim_start().starts_with('#') {
            continue;
        }
        // A quoted cell can span lines.
        let (mut record, mut row) = (line.to_owned(), cells(line, delimiter));
        while row.is_none()
            && let Some((next, _)) = lines.next()
        {
            record.extend(["\n", next]);
            row = next.contains('"').then(|| cells(&record, delimiter)).flatten();
        }
        match row {
            None => found.push((location, Err("a quote is not closed".to_owned()))),
            Some(row) if row.iter().all(String::is_empty) || row == titles => {}
            Some(row) => found.push((location, entry(&columns, &row))),
        }
    }
    Ok(Some(found))
}

/// Returns the line index of the header row, and its delimiter.
fn find_header(text: &str) -> Option<(usize, char)> {
    let mut follows_a_name = false;
    for (index, line) in text.split('\n').take(HEADER_LINES_MAX).enumerate() {
        if line.trim_start().starts_with(['{', '[']) {
            return None;
        }
        if line.trim_start().starts_with("# ") {
            continue;
        }
        let header = |delimiter: char| {
            let titles = cells(line, delimiter)?;
            let has_name = titles.iter().any(|title| setting(title) == Some("name"));
            has_name.then_some((titles.len(), delimiter))
        };
        match DELIMITERS.into_iter().rev().filter_map(header).max_by_key(|(columns, _)| *columns) {
            // A line with only `name` that follows other keyspace names is not a CSV header. The file is a
            // plain list, with a keyspace called `name`.
            Some((1, _)) if follows_a_name => return None,
            Some((_, delimiter)) => return Some((index, delimiter)),
            None => follows_a_name |= Entry::named(line.split('#').next()?.trim().trim_matches('"')).is_ok(),
        }
    }
    None
}

/// Splits a record into trimmed cells; `None` if it ends inside quotes.
fn cells(record: &str, delimiter: char) -> Option<Vec<String>> {
    let (mut cells, mut cell, mut is_quoted) = (Vec::new(), String::new(), false);
    let mut chars = record.chars().peekable();
    while let Some(c) = chars.next() {
        match c {
            '"' if is_quoted && chars.next_if_eq(&'"').is_some() => cell.push('"'),
            '"' if is_quoted || cell.trim().is_empty() => is_quoted = !is_quoted,
            c if c == delimiter && !is_quoted => cells.push(std::mem::take(&mut cell)),
            c => cell.push(c),
        }
    }
    cells.push(cell);
    (!is_quoted).then(|| cells.iter().map(|cell| cell.trim().to_owned()).collect())
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Column {
    Setting(&'static str),
    /// A column to skip: its title starts with `#`, or it is the untitled index that pandas and R save as the
    /// first column.
    Ignored,
    /// A padding column without a title. Its cells must be empty.
    Untitled,
}

fn columns(titles: &[String]) -> Result<Vec<Column>, String> {
    let mut columns = Vec::new();
    for title in titles {
        let column = match setting(title) {
            Some(setting) => Column::Setting(setting),
            None if title.starts_with('#') || (title.is_empty() && columns.is_empty()) => Column::Ignored,
            None if title.is_empty() => Column::Untitled,
            // Reject unknown columns: ignoring a misspelt `closed` would silently create public keyspaces.
            None => {
                return Err(format!(
                    "unknown column {title:?}; start its title with # to ignore it; the columns are {SETTINGS}"
                ));
            }
        };
        let earlier =
            columns.iter().position(|other| *other == column && matches!(column, Column::Setting(_)));
        if let Some(earlier) = earlier {
            return Err(format!(
                "the columns {:?} and {title:?} are the same setting; remove one",
                titles[earlier]
            ));
        }
        columns.push(column);
    }
    Ok(columns)
}

fn entry(columns: &[Column], row: &[String]) -> Result<Entry, String> {
    let name = columns.iter().zip(row).find(|(column, _)| **column == Column::Setting("name"));
    let mut entry =
        Entry::named(name.map_or("", |(_, name)| name.split('#').next().unwrap_or_default().trim()))?;
    for (index, cell) in row.iter().enumerate().filter(|(_, cell)| !matches!(cell.as_str(), "" | "-")) {
        match columns.get(index) {
            Some(Column::Setting(setting)) => entry.set(setting, cell)?,
            Some(Column::Ignored) => {}
            Some(Column::Untitled) | None => {
                return Err(format!("the value {cell:?} has no column title; add one, or remove the value"));
            }
        }
    }
    Ok(entry)
}
