//! Keyspace lists in CSV (RFC 4180) as spreadsheets save them: with any common delimiter, title rows above the header, and empty rows.
//!
//! A line that could be read in two ways is an error. The exceptions are a title and a header that is a single word: they
//! are common, so they only cause a warning.

use super::Located;
use super::entry::{Entry, Field, without_comment};

const DELIMITERS: [char; 4] = [',', ';', '\t', '|'];
/// The header must be among this many leading lines, not counting empty lines and comments.
const HEADER_LINES_MAX: usize = 50;

/// The reason why a record has no cells.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum BadQuote {
    NotClosed,
    TextFollows,
}

/// The entries of a CSV file; `None` if the text has no header row with a `name` column.
///
/// # Errors
/// The header has an unknown or repeated column.
pub(super) fn entries(text: &str, warnings: &mut Vec<String>) -> Result<Option<Vec<Located>>, String> {
    let Some((header_index, delimiter)) = find_header(text) else { return Ok(None) };
    let mut lines = text.split('\n').zip(1..);
    let above: Vec<_> = lines.by_ref().take(header_index).collect();
    let header_number = header_index + 1;
    let titles = lines.next().and_then(|(line, _)| cells(line, delimiter).ok()).unwrap_or_default();
    let columns = columns(&titles).map_err(|why| format!("line {header_number}: {why}"))?;
    let name_index = columns.iter().position(|column| *column == Column::Field(Field::Name)).unwrap_or(0);
    let has_name = |row: &[String]| row.get(name_index).is_some_and(|name| is_name(name));

    let mut found = Vec::new();
    for (line, number) in above.into_iter().filter(|(line, _)| !is_comment(line) && !line.starts_with("sep="))
    {
        let row = cells(line, delimiter).unwrap_or_else(|_| vec![line.to_owned()]);
        if has_name(&row) || line.split(DELIMITERS).next().is_some_and(is_name) {
            let why = format!(
                "a keyspace is above the header in line {header_number}; move it below, or start a title with #"
            );
            found.push((format!("line {number}"), Err(why)));
        } else if row.iter().any(|cell| !cell.is_empty()) {
            warnings.push(format!("line {number} is skipped as a title, because it is above the header"));
        }
    }
    // A header such as `name` is also a valid keyspace name.
    let is_ambiguous = has_name(&titles) && titles.iter().filter(|title| !title.is_empty()).count() == 1;
    if is_ambiguous {
        let title = &titles[name_index];
        warnings.push(format!(
            "line {header_number} is read as a header; to list a keyspace called {title:?}, repeat the line"
        ));
    }
    while let Some((line, number)) = lines.next() {
        let location = format!("line {number}");
        if is_comment(line) {
            // In an ignored first column, a leading `#` may be data, such as a ticket number.
            if titles[0].starts_with('#') && cells(line, delimiter).is_ok_and(|row| has_name(&row)) {
                let why = "it may be a comment or a row; remove the line, or put its first cell in quotes";
                found.push((location, Err(why.to_owned())));
            }
            continue;
        }
        // A quoted cell can span lines.
        let (mut record, mut row) = (line.to_owned(), cells(line, delimiter));
        while row == Err(BadQuote::NotClosed)
            && let Some((next, _)) = lines.next()
        {
            record.extend(["\n", next]);
            row = if next.contains('"') { cells(&record, delimiter) } else { row };
        }
        let entry = match row {
            Err(BadQuote::NotClosed) => Err("a quote is not closed; close it, and write a quote within quotes twice".to_owned()),
            Err(BadQuote::TextFollows) => {
                Err("text follows a closing quote; put the whole cell in quotes, and write a quote within it twice".to_owned())
            }
            Ok(row) if row.iter().all(String::is_empty) => continue,
            Ok(row) if row == titles && !is_ambiguous => continue,
            Ok(row) if row == titles && number != header_number + 1 => Err(format!(
                "it may repeat the header or name a keyspace; remove the line, or move it to line {}",
                header_number + 1
            )),
            Ok(row) => entry(&columns, &row, name_index),
        };
        found.push((location, entry));
    }
    Ok(Some(found))
}

fn is_comment(line: &str) -> bool {
    line.trim_start().starts_with('#')
}

fn is_name(cell: &str) -> bool {
    Entry::named(without_comment(cell).trim_matches('"')).is_ok()
}

/// Returns the line index of the header row, and its delimiter.
fn find_header(text: &str) -> Option<(usize, char)> {
    let (mut follows_a_name, mut lines_left) = (false, HEADER_LINES_MAX);
    for (index, line) in text.split('\n').enumerate() {
        if line.trim_start().starts_with(['{', '[']) || lines_left == 0 {
            return None;
        }
        if line.trim().is_empty() {
            continue;
        }
        let header = |delimiter: char| {
            let titles = cells(line, delimiter).ok()?;
            let has_name = titles.iter().any(|title| Field::named(title) == Some(Field::Name));
            has_name.then(|| (titles.iter().filter(|title| !title.is_empty()).count(), delimiter))
        };
        let found = DELIMITERS.into_iter().rev().filter_map(header).max_by_key(|(columns, _)| *columns);
        if line.trim_start().starts_with("# ") {
            match found.filter(|(_, delimiter)| heads_next_row(text, index, *delimiter)) {
                Some((_, delimiter)) => return Some((index, delimiter)),
                None => continue,
            }
        }
        match found {
            // A line with only `name` that follows other keyspace names is not a CSV header. The file is a
            // plain list, with a keyspace called `name`.
            Some((1, _)) if follows_a_name => return None,
            Some((_, delimiter)) => return Some((index, delimiter)),
            None => follows_a_name |= is_name(line.trim().trim_end_matches(DELIMITERS)),
        }
        lines_left -= 1;
    }
    None
}

/// Returns whether the line at `index`, which looks like a comment, is a header whose first column begins with `#`. The next row
/// then has as many cells, and is no header itself.
fn heads_next_row(text: &str, index: usize, delimiter: char) -> bool {
    let mut lines = text.split('\n').skip(index);
    let titles = lines.next().and_then(|line| cells(line, delimiter).ok()).unwrap_or_default();
    let row = lines
        .find(|line| !line.trim().is_empty() && !is_comment(line))
        .and_then(|line| cells(line, delimiter).ok());
    let is_header = |row: &[String]| row.iter().any(|title| Field::named(title) == Some(Field::Name));
    titles.len() > 1 && row.is_some_and(|row| row.len() == titles.len() && !is_header(&row))
}

/// Splits a record into trimmed cells.
fn cells(record: &str, delimiter: char) -> Result<Vec<String>, BadQuote> {
    // The csv crate accepts any quoting. A further delimiter yields an empty cell, unless a quote is still open.
    let text = format!("{record}{delimiter}");
    let mut row = ::csv::StringRecord::new();
    let read = ::csv::ReaderBuilder::new()
        .has_headers(false)
        .delimiter(delimiter as u8)
        .from_reader(text.as_bytes())
        .read_record(&mut row);
    let mut cells: Vec<_> = row.iter().collect();
    if read.is_err() || cells.pop() != Some("") {
        return Err(BadQuote::NotClosed);
    }
    // The crate appends text that follows a closing quote to the cell. A stray quote may have opened that cell in an earlier row,
    // so accepting the text could hide the rows between.
    let is_verbatim = |cell: &str| record.contains(cell) || record.contains(&cell.replace('"', "\"\""));
    let cells = cells.into_iter().map(str::trim);
    cells.map(|cell| is_verbatim(cell).then(|| cell.to_owned()).ok_or(BadQuote::TextFollows)).collect()
}

#[derive(Clone, Copy, PartialEq)]
enum Column {
    Field(Field),
    /// A column to skip: its title starts with `#`, or it is the untitled index that pandas and R save as the
    /// first column.
    Ignored,
    /// A padding column without a title. Its cells must be empty.
    Untitled,
}

fn columns(titles: &[String]) -> Result<Vec<Column>, String> {
    let mut columns = Vec::new();
    for title in titles {
        let column = match Field::named(title) {
            Some(field) => Column::Field(field),
            None if title.starts_with('#') || (title.is_empty() && columns.is_empty()) => Column::Ignored,
            None if title.is_empty() => Column::Untitled,
            // Reject unknown columns: ignoring a misspelt `closed` would silently create public keyspaces.
            None => {
                return Err(format!(
                    "unknown column {title:?}; start its title with # to ignore it; the columns are {}",
                    Field::all()
                ));
            }
        };
        let earlier = columns.iter().position(|other| *other == column && matches!(column, Column::Field(_)));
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

fn entry(columns: &[Column], row: &[String], name_index: usize) -> Result<Entry, String> {
    let mut entry = Entry::named(row.get(name_index).map_or("", |name| without_comment(name)))?;
    for (index, cell) in row.iter().enumerate().filter(|(_, cell)| !matches!(cell.as_str(), "" | "-")) {
        match columns.get(index) {
            Some(Column::Field(field)) => entry.set(*field, cell)?,
            Some(Column::Ignored) => {}
            Some(Column::Untitled) | None => {
                return Err(format!("the value {cell:?} has no column title; add one, or remove the value"));
            }
        }
    }
    Ok(entry)
}
