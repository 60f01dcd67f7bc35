//! `pontoon keyspace usage`: keys, bytes and write rate by prefix.

use clap::Args;
use pontoon_common::keyspace_name;
use pontoon_proto::keyspace::v1::{PrefixUsage, Sample, UsageRequest, UsageResponse};
use serde::Serialize;

use super::call::KeyspaceClient;
use super::show::JsonBytes;
use super::{Encoding, KeyspaceArgs};
use crate::output::table;
use crate::{Global, units};

/// Arguments of `keyspace usage`.
#[derive(Args, Debug)]
pub(crate) struct UsageArgs {
    /// The keyspace's name
    #[arg(value_parser = keyspace_name)]
    name: String,
    /// Show only the keys with this prefix
    #[arg(id = "below", value_name = "PREFIX", default_value = "", hide_default_value = true)]
    prefix: String,
    /// The depth of the prefix tree
    #[arg(long, value_name = "N", default_value_t = 2, value_parser = clap::value_parser!(u32).range(1..=8))]
    depth: u32,
    /// The maximum number of children per prefix; the rest are summed up as `(other)`
    #[arg(long, value_name = "N", default_value_t = 20, value_parser = clap::value_parser!(u32).range(1..=100))]
    top: u32,
    /// The character that separates the levels of a key
    #[arg(long, value_name = "CHAR", default_value = "/")]
    separator: String,
    /// Log in as this user if the keyspace has authentication enabled
    #[arg(long, value_name = "NAME:PASSWORD")]
    user: Option<String>,
    /// The encoding of prefixes, keys and the separator: `text`, or `hex` for any bytes
    #[arg(long = "as", value_name = "FORM", value_enum, default_value_t, hide_possible_values = true)]
    encoding: Encoding,
}

#[derive(Serialize)]
struct Report {
    revision: i64,
    size_bytes: u64,
    prefixes: Vec<Prefix>,
    hot_keys: Vec<HotKey>,
    versions: Extent,
    margin_bytes: u64,
    writes: Extent,
    window_ms: u64,
}

#[derive(Serialize)]
struct Prefix {
    prefix: JsonBytes,
    depth: u32,
    keys: u64,
    live_bytes: u64,
    live_bytes_exact: bool,
    history_bytes: u64,
    writes_per_second: f64,
}

#[derive(Serialize)]
struct HotKey {
    key: JsonBytes,
    writes_per_second: f64,
}

/// The size of a sample, and of the population that it was drawn from.
#[derive(Clone, Copy, Serialize)]
struct Extent {
    sampled: u64,
    total: u64,
    exact: bool,
}

impl From<Option<Sample>> for Extent {
    fn from(sample: Option<Sample>) -> Self {
        let Sample { size, population } = sample.unwrap_or_default();
        Self { sampled: size, total: population, exact: size == population }
    }
}

pub(crate) async fn run(args: UsageArgs, global: &Global) -> anyhow::Result<()> {
    let UsageArgs { name, prefix, depth, top, separator, user, encoding } = args;
    let separator = if separator == "/" { b"/".to_vec() } else { encoding.key(&separator)? };
    let request = UsageRequest {
        prefix: encoding.key(&prefix)?.into(),
        depth,
        children_max: top,
        separator: separator.into(),
    };
    let caller = KeyspaceClient::new(&KeyspaceArgs { keyspace: Some(name), user, encoding }, global)?;
    let usage = caller.inspect(request, async |mut client, request| client.usage(request).await).await?;
    let prefixes = usage.prefixes.iter().map(|row| Prefix {
        prefix: JsonBytes::new(&row.prefix, encoding),
        depth: row.depth,
        keys: row.keys,
        live_bytes: row.live_bytes,
        live_bytes_exact: row.live_bytes_exact,
        history_bytes: row.history_bytes,
        writes_per_second: row.writes_per_second,
    });
    let hot_keys = usage.hot_keys.iter();
    let hot_keys = hot_keys.map(|hot| HotKey {
        key: JsonBytes::new(&hot.key, encoding),
        writes_per_second: hot.writes_per_second,
    });
    let report = Report {
        revision: usage.revision,
        size_bytes: usage.size_bytes,
        prefixes: prefixes.collect(),
        hot_keys: hot_keys.collect(),
        versions: usage.versions.into(),
        margin_bytes: usage.margin_bytes,
        writes: usage.writes.into(),
        window_ms: usage.window_ms,
    };
    global.output.print(&report, |_| text(&usage, encoding))
}

/// Appends the table rows of a prefix tree. `subtree` lists its root first, and then the descendants in
/// depth-first order. A last row `(other)` sums the keys that no listed child covers.
fn add_rows(subtree: &[PrefixUsage], encoding: Encoding, rows: &mut Vec<(String, PrefixUsage)>) {
    let Some((root, mut rest)) = subtree.split_first() else { return };
    let indent = "  ".repeat(root.depth as usize);
    let name = if root.prefix.is_empty() { "(all keys)".to_owned() } else { encoding.shown(&root.prefix) };
    rows.push((format!("{indent}{name}"), root.clone()));
    let mut other = root.clone();
    while let Some(child) = rest.first() {
        let len = 1 + rest[1..].iter().take_while(|below| below.depth > child.depth).count();
        add_rows(&rest[..len], encoding, rows);
        other.keys = other.keys.saturating_sub(child.keys);
        other.live_bytes = other.live_bytes.saturating_sub(child.live_bytes);
        other.history_bytes = other.history_bytes.saturating_sub(child.history_bytes);
        other.writes_per_second = (other.writes_per_second - child.writes_per_second).max(0.0);
        rest = &rest[len..];
    }
    // Add the row `(other)` only if the children leave something uncovered. Their sizes are rounded
    // estimates, so ignore a difference of up to one byte per child.
    if subtree.len() > 1 && (other.keys > 0 || other.history_bytes > subtree.len() as u64) {
        rows.push((format!("{indent}  (other)"), other));
    }
}

fn text(usage: &UsageResponse, encoding: Encoding) -> String {
    let (versions, writes) = (Extent::from(usage.versions), Extent::from(usage.writes));
    let mark = |is_exact: bool| if is_exact { "" } else { "~" };
    let rate = |rate: f64| {
        format!("{}{rate:.digits$}", mark(writes.exact), digits = if rate < 10.0 { 2 } else { 0 })
    };
    let mut rows = Vec::new();
    add_rows(&usage.prefixes, encoding, &mut rows);
    let rows = rows.into_iter().map(|(name, row)| {
        [
            name,
            row.keys.to_string(),
            format!("{}{}", mark(row.live_bytes_exact), units::bytes(row.live_bytes)),
            format!("{}{}", mark(versions.exact), units::bytes(row.history_bytes)),
            rate(row.writes_per_second),
        ]
    });
    let mut parts = vec![table(&["prefix", "keys>", "live>", "history>", "writes/s>"], rows)];
    if !usage.hot_keys.is_empty() {
        let rows = usage.hot_keys.iter().map(|hot| [encoding.shown(&hot.key), rate(hot.writes_per_second)]);
        parts.push(table(&["hottest keys", "writes/s>"], rows));
    }
    let mut notes = vec![format!(
        "At revision {} the keyspace takes {} of its quota, with metadata. Rates cover the last {} s.",
        usage.revision,
        units::bytes(usage.size_bytes),
        usage.window_ms / 1000
    )];
    if !versions.exact {
        notes.push(format!(
            "~ Sizes are estimated from {} samples of {} versions, to within {} (95 %).",
            versions.sampled,
            versions.total,
            units::bytes(usage.margin_bytes)
        ));
    }
    if !writes.exact {
        notes.push(format!(
            "~ Rates are estimated from {} samples of {} writes.",
            writes.sampled, writes.total
        ));
    }
    parts.push(notes.join("\n"));
    parts.join("\n\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_table_marks_estimates_and_accounts_for_every_key() {
        let row = |prefix: &'static str, depth, keys, live_bytes_exact| PrefixUsage {
            prefix: prefix.into(),
            depth,
            keys,
            live_bytes: keys << 10,
            live_bytes_exact,
            ..PrefixUsage::default()
        };
        let usage = UsageResponse {
            prefixes: vec![
                row("", 0, 10, false),
                row("a/", 1, 6, false),
                row("a/b/", 2, 6, false),
                row("c\n/", 1, 1, true),
            ],
            versions: Some(Sample { size: 4, population: 99 }),
            ..UsageResponse::default()
        };
        let text = text(&usage, Encoding::Text);
        let rows: Vec<Vec<_>> = text.lines().map(|line| line.split_whitespace().take(3).collect()).collect();
        assert_eq!(
            rows[3..6],
            [["a/b/", "6", "~6"], ["c\\x0a/", "1", "1"], ["(other)", "3", "~3"]],
            "{text}"
        );
        assert!(
            text.contains("from 4 samples of 99 versions") && !text.contains("Rates are estimated"),
            "{text}"
        );
    }
}
