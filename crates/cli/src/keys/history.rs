//! `pontoon history`: the retained versions of one key, with their authors.

use std::process::ExitCode;
use std::time::{Duration, UNIX_EPOCH};

use clap::Args;
use pontoon_proto::keyspace::v1::{Author, HistoryRequest, HistoryResponse, KeyVersion};
use serde::Serialize;

use super::call::KeyspaceClient;
use super::show::{JsonBytes, printable};
use super::{Encoding, KeyspaceArgs, NO_MATCH, code};
use crate::output::{OutputFormat, note, or_dash, table};
use crate::{Global, units};

/// The number of key versions that each request fetches.
const PAGE: usize = 1000;
/// The number of leading bytes of each value to show, in the table and in JSON.
const TABLE_VALUE_BYTES: u32 = 40;
const JSON_VALUE_BYTES: u32 = 1024;
/// The end of the year 9999, the latest time that RFC 3339 can express. A restored snapshot may hold later
/// timestamps.
const TIME_MS_MAX: u64 = 253_402_300_799_999;

/// Arguments of `history`.
#[derive(Args, Debug)]
pub(crate) struct HistoryArgs {
    /// The key
    #[arg(id = "of", value_name = "KEY", allow_hyphen_values = true)]
    key: String,
    /// Print at most this many versions, newest first
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..))]
    limit: u32,
    /// Print only versions older than this revision
    #[arg(long, value_name = "REVISION", value_parser = clap::value_parser!(i64).range(1..))]
    before: Option<i64>,
    #[command(flatten)]
    target: KeyspaceArgs,
}

#[derive(Serialize)]
struct History {
    revision: i64,
    compact_revision: i64,
    records_authors: bool,
    more: bool,
    versions: Vec<Version>,
}

#[derive(Serialize)]
struct Version {
    revision: i64,
    deleted: bool,
    version: i64,
    lease: String,
    value_bytes: u64,
    /// The value, possibly truncated. `value_bytes` is its full length.
    value: JsonBytes,
    author: Option<Identity>,
}

#[derive(Serialize)]
struct Identity {
    time: String,
    user: Option<String>,
    operator: Option<String>,
    certificate: Option<String>,
    lease_expired: bool,
    restored: bool,
}

fn time(author: &Author) -> String {
    humantime::format_rfc3339_millis(UNIX_EPOCH + Duration::from_millis(author.time_ms.min(TIME_MS_MAX)))
        .to_string()
}

impl From<&Author> for Identity {
    fn from(author: &Author) -> Self {
        let given = |name: &String| (!name.is_empty()).then(|| name.clone());
        Self {
            time: time(author),
            user: given(&author.user),
            operator: given(&author.operator),
            certificate: given(&author.certificate),
            lease_expired: author.lease_expired,
            restored: author.restored,
        }
    }
}

/// Prints the history. Exit code 0: the key has retained versions; 1: it has none; 2: the call failed.
pub(crate) async fn run(args: HistoryArgs, global: &Global) -> anyhow::Result<ExitCode> {
    Ok(code(print(args, global).await))
}

async fn fetch(args: &HistoryArgs, global: &Global) -> anyhow::Result<HistoryResponse> {
    let caller = KeyspaceClient::new(&args.target, global)?;
    let key = args.target.encoding.key(&args.key)?;
    let value_bytes_max =
        if global.output == OutputFormat::Json { JSON_VALUE_BYTES } else { TABLE_VALUE_BYTES };
    let mut versions: Vec<KeyVersion> = Vec::new();
    loop {
        let request = HistoryRequest {
            key: key.clone().into(),
            before_revision: versions.last().map(|last| last.revision).or(args.before).unwrap_or(0),
            limit: (args.limit as usize - versions.len()).min(PAGE) as u32,
            value_bytes_max,
        };
        let mut page =
            caller.inspect(request, async |mut client, request| client.history(request).await).await?;
        versions.append(&mut page.versions);
        if !page.more || versions.len() >= args.limit as usize {
            return Ok(HistoryResponse { versions, ..page });
        }
    }
}

async fn print(args: HistoryArgs, global: &Global) -> anyhow::Result<u8> {
    let (found, encoding) = (fetch(&args, global).await?, args.target.encoding);
    let versions = found.versions.iter().map(|version| Version {
        revision: version.revision,
        deleted: version.deleted,
        version: version.version,
        lease: format!("{:x}", version.lease),
        value_bytes: version.value_bytes,
        value: JsonBytes::new(&version.value, encoding),
        author: version.author.as_ref().map(Identity::from),
    });
    let HistoryResponse { revision, compact_revision, records_authors, more, .. } = found;
    let history = History { revision, compact_revision, records_authors, more, versions: versions.collect() };
    global.output.print(&history, |_| match &found.versions[..] {
        [] => "the key has no retained version".to_owned(),
        versions => table(
            &["revision>", "change", "time", "author", "size>", "value"],
            versions.iter().map(|version| row(version, encoding)),
        ),
    })?;
    if global.output == OutputFormat::Table {
        match found.versions.last() {
            Some(last) if more => note(&format!("older versions follow: add --before {}", last.revision)),
            _ if compact_revision > 0 => {
                note(&format!("history before revision {compact_revision} is compacted"));
            }
            _ => {}
        }
        if !records_authors {
            note(
                "this keyspace does not record authors; `pontoon keyspace set NAME --record-authors` turns that on",
            );
        }
    }
    Ok(if found.versions.is_empty() { NO_MATCH } else { 0 })
}

fn row(version: &KeyVersion, encoding: Encoding) -> [String; 6] {
    let change = match version.version {
        _ if version.deleted => "delete",
        1 => "create",
        _ => "update",
    };
    let ellipsis = if (version.value.len() as u64) < version.value_bytes { "…" } else { "" };
    [
        version.revision.to_string(),
        change.to_owned(),
        or_dash(version.author.as_ref().map(time)),
        or_dash(version.author.as_ref().map(describe)),
        or_dash((!version.deleted).then(|| units::bytes(version.value_bytes))),
        encoding.shown(&version.value) + ellipsis,
    ]
}

fn describe(author: &Author) -> String {
    let names = [("user", &author.user), ("operator", &author.operator), ("cert", &author.certificate)];
    let names = names.into_iter().filter(|(_, name)| !name.is_empty());
    // Quoting keeps a name such as `a operator=b` from reading as two identities.
    let names = names.map(|(kind, name)| match printable(name.as_bytes(), false) {
        name if name.contains([' ', '"']) => format!("{kind}={name:?}"),
        name => format!("{kind}={name}"),
    });
    let mut parts: Vec<_> = names.collect();
    if parts.is_empty() {
        parts.push(if author.lease_expired { "lease expiry" } else { "anonymous" }.to_owned());
    }
    if author.restored {
        parts.push("(restored)".to_owned());
    }
    parts.join(" ")
}
