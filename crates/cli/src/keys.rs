//! `pontoon get`, `put`, `del` and `watch`: basic key operations on one keyspace.

use std::io::{IsTerminal as _, Read as _, Write as _};
use std::process::ExitCode;

use anyhow::Context as _;
use clap::{Args, ValueEnum};
use pontoon_common::{keyspace_name, one_line};
use pontoon_proto::etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest};
use serde::Serialize;

use self::call::KeyspaceClient;
use self::show::{JsonBytes, KeyRow, pretty_json, printable};
use super::Global;
use super::output::{OutputFormat, print_text, report_error};

mod call;
pub(crate) mod compact;
pub(crate) mod history;
mod show;
pub(crate) mod usage;
mod watch;

/// The exit code when no key matched.
const NO_MATCH: u8 = 1;
/// The exit code of a failure. It differs from `NO_MATCH`, so that a script cannot mistake an outage for a missing key.
const FAILED: u8 = 2;

/// Keys per range request.
const PAGE: i64 = 1000;

/// Flags that all key commands share.
#[derive(Args, Clone, Debug)]
pub(crate) struct KeyspaceArgs {
    /// The keyspace [default: the first label of the --endpoints host name, or `default`]
    #[arg(long, value_name = "NAME", value_parser = keyspace_name)]
    keyspace: Option<String>,

    /// Log in as this user if the keyspace has authentication enabled
    #[arg(long, value_name = "NAME:PASSWORD")]
    user: Option<String>,

    /// The encoding of keys and values: `text`, `hex`, or `json` (text keys, JSON values)
    #[arg(long = "as", value_name = "FORM", value_enum, default_value_t, hide_possible_values = true)]
    encoding: Encoding,
}

/// The encoding of keys and values on the command line and in the output.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub(crate) enum Encoding {
    /// Unchanged bytes.
    #[default]
    Text,
    /// Two digits for each byte.
    Hex,
    /// Values are validated and pretty-printed as JSON.
    Json,
}

/// Arguments of `get`.
#[derive(Args, Debug)]
pub(crate) struct GetArgs {
    /// The key
    #[arg(id = "of", value_name = "KEY", allow_hyphen_values = true, required_unless_present = "prefix")]
    key: Option<String>,
    /// Treat KEY as a prefix; without KEY, print all keys
    #[arg(long)]
    prefix: bool,
    /// Print keys without their values
    #[arg(long, alias = "keys-only")]
    keys: bool,
    /// Print at most N keys
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(i64).range(1..))]
    limit: Option<i64>,
    /// Read at this revision; 0 is the latest
    #[arg(alias = "rev")]
    #[arg(long, value_name = "N", default_value_t = 0, value_parser = clap::value_parser!(i64).range(0..))]
    revision: i64,
    #[command(flatten)]
    target: KeyspaceArgs,
}

/// Arguments of `put`.
#[derive(Args, Debug)]
pub(crate) struct PutArgs {
    /// The key
    #[arg(id = "of", value_name = "KEY", allow_hyphen_values = true)]
    key: String,
    /// The value; `-` reads standard input unchanged
    #[arg(allow_hyphen_values = true)]
    value: String,
    #[command(flatten)]
    target: KeyspaceArgs,
}

/// Arguments of `del`.
#[derive(Args, Debug)]
pub(crate) struct DelArgs {
    /// The key
    #[arg(id = "of", value_name = "KEY", allow_hyphen_values = true)]
    key: String,
    /// Treat KEY as a prefix
    #[arg(long)]
    prefix: bool,
    #[command(flatten)]
    target: KeyspaceArgs,
}

pub(crate) use watch::WatchArgs;

/// Returns the exclusive `range_end` of a prefix, or `[0]` (etcd's "to the end") if it has no upper bound.
fn range_end(key: &[u8]) -> Vec<u8> {
    let mut end = key.to_vec();
    while let Some(last) = end.pop() {
        if last < u8::MAX {
            end.push(last + 1);
            return end;
        }
    }
    vec![0]
}

/// Returns the `key` and `range_end` of a request. The end is empty for a single key.
fn range(key: Vec<u8>, prefix: bool) -> (Vec<u8>, Vec<u8>) {
    match (prefix, key.is_empty()) {
        (false, _) => (key, Vec::new()),
        (true, true) => (vec![0], vec![0]),
        (true, false) => {
            let end = range_end(&key);
            (key, end)
        }
    }
}

/// Reports an error, if any, and returns the exit code.
fn code(outcome: anyhow::Result<u8>) -> ExitCode {
    ExitCode::from(outcome.unwrap_or_else(|error| {
        report_error(&one_line(&error));
        FAILED
    }))
}

/// Reads keys. Exit codes: 0 success; 1 no key matched; 2 failure.
pub(crate) async fn get(args: GetArgs, global: &Global) -> anyhow::Result<ExitCode> {
    Ok(code(get_some(args, global).await))
}

#[derive(Serialize)]
struct Found {
    revision: i64,
    keys: Vec<KeyRow>,
}

async fn get_some(args: GetArgs, global: &Global) -> anyhow::Result<u8> {
    let GetArgs { key, prefix, keys, limit, revision, target } = args;
    let (mut key, range_end) = range(target.encoding.key(&key.unwrap_or_default())?, prefix);
    let caller = KeyspaceClient::new(&target, global)?;
    let mut left = limit.unwrap_or(i64::MAX);
    let mut found = Found { revision, keys: Vec::new() };
    let mut any = false;
    loop {
        let request = RangeRequest {
            key: key.clone().into(),
            range_end: range_end.clone().into(),
            limit: left.min(PAGE),
            revision: found.revision,
            keys_only: keys,
            ..RangeRequest::default()
        };
        let page = caller.read(request, async |mut client, request| client.range(request).await).await?;
        // Later pages read at the revision of the first.
        found.revision = page.header.as_ref().map_or(0, |header| header.revision).max(found.revision);
        if revision > 0 {
            found.revision = revision;
        }
        any |= !page.kvs.is_empty();
        left -= i64::try_from(page.kvs.len()).unwrap_or(i64::MAX);
        if let Some(last) = page.kvs.last() {
            key = [&last.key[..], &[0]].concat();
        }
        let more = page.more && left > 0;
        match global.output {
            OutputFormat::Json => {
                found.keys.extend(page.kvs.iter().map(|kv| KeyRow::new(kv, target.encoding, keys)));
            }
            OutputFormat::Table if !prefix && !keys => {
                if let Some(kv) = page.kvs.first() {
                    print_value(&kv.value, target.encoding)?;
                }
            }
            OutputFormat::Table => {
                for kv in &page.kvs {
                    let key = target.encoding.shown(&kv.key);
                    let line =
                        if keys { key } else { format!("{key}\t{}", target.encoding.shown(&kv.value)) };
                    print_text(&line)?;
                }
            }
        }
        if !more {
            break;
        }
    }
    if global.output == OutputFormat::Json {
        global.output.print(&found, |_| String::new())?;
    }
    Ok(if any { 0 } else { NO_MATCH })
}

/// Prints one value: raw bytes and a newline to a pipe, or with control characters escaped to a terminal.
fn print_value(value: &[u8], encoding: Encoding) -> anyhow::Result<()> {
    if encoding == Encoding::Text && !std::io::stdout().is_terminal() {
        let mut out = std::io::stdout().lock();
        let written = out.write_all(value).and_then(|()| out.write_all(b"\n")).and_then(|()| out.flush());
        return match written {
            Err(error) if error.kind() != std::io::ErrorKind::BrokenPipe => Err(error.into()),
            _ => Ok(()),
        };
    }
    print_text(&match encoding {
        Encoding::Json => pretty_json(value).unwrap_or_else(|| printable(value, true)),
        Encoding::Text => printable(value, true),
        Encoding::Hex => encoding.shown(value),
    })
}

#[derive(Serialize)]
struct Written {
    key: JsonBytes,
    revision: i64,
}

/// Writes a key.
pub(crate) async fn put(args: PutArgs, global: &Global) -> anyhow::Result<ExitCode> {
    Ok(code(put_one(args, global).await))
}

async fn put_one(args: PutArgs, global: &Global) -> anyhow::Result<u8> {
    let PutArgs { key, value, target } = args;
    let key = target.encoding.key(&key)?;
    let value = match value.as_str() {
        "-" => {
            let mut bytes = Vec::new();
            std::io::stdin().lock().read_to_end(&mut bytes).context("cannot read standard input")?;
            if target.encoding == Encoding::Text {
                bytes
            } else {
                target.encoding.value(&String::from_utf8_lossy(&bytes))?
            }
        }
        text => target.encoding.value(text)?,
    };
    let request = PutRequest { key: key.clone().into(), value: value.into(), ..PutRequest::default() };
    let caller = KeyspaceClient::new(&target, global)?;
    let answer = caller.write(request, async |mut client, request| client.put(request).await).await?;
    let revision = answer.header.map_or(0, |header| header.revision);
    let written = Written { key: JsonBytes::new(&key, target.encoding), revision };
    global
        .output
        .print(&written, |_| format!("{} is written, revision {revision}", target.encoding.shown(&key)))?;
    Ok(0)
}

#[derive(Serialize)]
struct Deleted {
    deleted: i64,
    revision: i64,
}

/// Deletes keys. Exit codes: 0 success; 1 no key matched; 2 failure.
pub(crate) async fn del(args: DelArgs, global: &Global) -> anyhow::Result<ExitCode> {
    Ok(code(del_some(args, global).await))
}

async fn del_some(args: DelArgs, global: &Global) -> anyhow::Result<u8> {
    let DelArgs { key, prefix, target } = args;
    let (key, range_end) = range(target.encoding.key(&key)?, prefix);
    let request =
        DeleteRangeRequest { key: key.into(), range_end: range_end.into(), ..DeleteRangeRequest::default() };
    let caller = KeyspaceClient::new(&target, global)?;
    let answer =
        caller.write(request, async |mut client, request| client.delete_range(request).await).await?;
    let revision = answer.header.map_or(0, |header| header.revision);
    let deleted = Deleted { deleted: answer.deleted, revision };
    global.output.print(&deleted, |deleted| match deleted.deleted {
        0 => "there is no such key".to_owned(),
        1 => "1 key is deleted".to_owned(),
        n => format!("{n} keys are deleted"),
    })?;
    Ok(if answer.deleted == 0 { NO_MATCH } else { 0 })
}

/// Watches keys.
pub(crate) async fn follow(args: WatchArgs, global: &Global) -> anyhow::Result<ExitCode> {
    Ok(code(watch::run(args, global).await.map(|()| 0)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_prefix_is_a_range() {
        assert_eq!(range(b"a/".to_vec(), true), (b"a/".to_vec(), b"a0".to_vec()));
        assert_eq!(range(b"a\xff\xff".to_vec(), true).1, b"b");
        assert_eq!(range(b"\xff".to_vec(), true).1, [0], "to the end");
        assert_eq!(range(Vec::new(), true), (vec![0], vec![0]), "all");
        assert_eq!(range(b"a".to_vec(), false), (b"a".to_vec(), Vec::new()));
    }
}
