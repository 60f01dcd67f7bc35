//! `pontoon log`: creates logs, appends to them, and reads, tails and trims them.

use std::cell::Cell;
use std::io::{Read as _, Write as _};
use std::path::PathBuf;
use std::time::Duration;

use anyhow::Context as _;
use bytes::Bytes;
use clap::Subcommand;
use pontoon_archive::GroupKind;
use pontoon_common::{UsageError, keyspace_name, random_entry_id};
use pontoon_kv::outcome;
use pontoon_proto::metadata::SINCE;
use pontoon_proto::v1::admin_client::AdminClient;
use pontoon_proto::v1::logs_client::LogsClient;
use pontoon_proto::v1::{
    AppendLogRequest, CreateLogRequest, ListLogsRequest, LogEntry, ReadLogRequest, TailLogRequest,
};
use pontoon_raft_core::types::EntryId;
use serde::Serialize;
use tonic::{Code, Request, Response, Status};

use self::description::{describe, described, id_text};
use super::Global;
use super::connect::{Dialer, Retry, StreamEnd, ask, ask_any, follow};
use super::erase::{EraseArgs, erase};
use super::group::{GroupDescription, TypedId, typed_id};
use super::health::Names;
use super::keyspace::setting_flags::{LOG, SettingFlags, Values};
use super::keyspace::{definition, deletion, move_replica};
use super::output::{OutputFormat, print_text};
use super::units;

pub(crate) mod description;
mod trim;

/// The subcommands of `log`.
#[derive(Debug, Subcommand)]
pub(crate) enum LogCommand {
    /// Create a log and wait until it accepts appends
    Create {
        /// The log's name: 1 to 63 lower-case letters, digits or inner hyphens; keyspaces and logs share one namespace
        #[arg(value_parser = keyspace_name)]
        name: String,
        #[command(flatten)]
        settings: SettingFlags<LOG>,
    },
    /// Change a log's replica count, leader zone, quota, rate limits or class
    Set {
        /// The log's name
        name: String,
        #[command(flatten)]
        settings: SettingFlags<LOG>,
    },
    /// List all logs
    #[command(visible_alias = "ls")]
    List {
        /// List the deleted logs that can be undeleted
        #[arg(long)]
        deleted: bool,
    },
    /// Show a log's replicas, indexes and limits
    Describe {
        /// The log's name
        name: String,
    },
    /// Append an entry, and print its id and its index
    Append {
        /// The log's name
        name: String,
        /// The entry's data; `-` reads standard input
        data: String,
        /// Append only if this is the log's last entry (32 hex digits; all zero: only if the log is empty)
        #[arg(long, value_name = "EID", value_parser = entry_id)]
        prereq: Option<EntryId>,
        /// The entry's id (32 hex digits), an idempotency key: a retry with the same id appends only once
        /// [default: random]
        #[arg(long, value_name = "EID", value_parser = own_entry_id)]
        id: Option<EntryId>,
        /// An index that the log had reached before the first attempt: fail instead of appending twice if trims have made the
        /// log forget that attempt's id
        #[arg(long, value_name = "I", requires = "id")]
        since: Option<u64>,
    },
    /// Print the entries; a trimmed log's snapshot comes first
    Read {
        /// The log's name
        name: String,
        /// Start at this index; 0 is the oldest available one
        #[arg(long, value_name = "I", default_value_t = 0)]
        from: u64,
    },
    /// Print new entries as they are appended, until interrupted
    Tail {
        /// The log's name
        name: String,
        /// Start at this index, including existing entries; 0 is the oldest available one
        #[arg(long, value_name = "I")]
        from: Option<u64>,
    },
    /// Remove the entries up to an index, and optionally store a snapshot in their place
    Trim {
        /// The log's name
        name: String,
        /// Remove the entries up to and including this index
        #[arg(long, value_name = "I", value_parser = clap::value_parser!(u64).range(1..))]
        through: u64,
        /// Your state after those entries, at most 1 GiB; `-` reads standard input. Without it, the log also loses an earlier
        /// snapshot
        #[arg(long, value_name = "FILE")]
        snapshot: Option<PathBuf>,
    },
    /// Write a trimmed log's snapshot to standard output, and its index to standard error
    Snapshot {
        /// The log's name
        name: String,
    },
    /// Copy a live log, with its indexes, snapshot and definition; run it again after an interruption
    Clone {
        /// The log to copy
        name: String,
        /// The copy's name
        #[arg(value_parser = keyspace_name)]
        new_name: String,
    },
    /// Move one of a log's replicas to another store
    Move {
        /// The log's name
        name: String,
        /// The store that gets the replica
        #[arg(long, value_name = "STORE")]
        to: String,
        /// The store that loses its replica [default: the one with the most replicas]
        #[arg(long, value_name = "STORE")]
        from: Option<String>,
    },
    /// Delete a log; it can be undeleted during a grace period
    Delete {
        /// The log's name
        name: String,
        /// The log's id from `describe`, which protects a newer log of the same name
        #[arg(long, value_name = "ID", value_parser = typed_id)]
        id: TypedId,
        /// The period during which `undelete` works; 0 deletes it permanently [default: 24h]
        #[arg(long, value_name = "D", value_parser = units::grace)]
        grace: Option<Duration>,
    },
    /// Recover a deleted log during its grace period
    Undelete {
        /// The deleted log's name
        name: String,
        /// The log's id, if several deleted logs have this name
        #[arg(long, value_name = "ID", value_parser = typed_id)]
        id: Option<TypedId>,
        /// Undelete it under this name, for example because the old name is in use
        #[arg(long = "as", value_name = "NAME", value_parser = keyspace_name)]
        new_name: Option<String>,
    },
    /// Destroy a deleted log for good, also in the continuous backup, and print a receipt
    Erase(EraseArgs),
}

fn entry_id(text: &str) -> Result<EntryId, String> {
    let wrong = || format!("{text:?} is not an entry id, which has 32 hex digits");
    if text.len() != 32 || !text.bytes().all(|b| b.is_ascii_hexdigit()) {
        return Err(wrong());
    }
    u128::from_str_radix(text, 16).map(EntryId).map_err(|_| wrong())
}

fn own_entry_id(text: &str) -> Result<EntryId, String> {
    match entry_id(text)? {
        EntryId::NONE => Err("an id of zeros means no entry; choose another".to_owned()),
        id => Ok(id),
    }
}

fn id_bytes(id: EntryId) -> Bytes {
    Bytes::copy_from_slice(&id.0.to_be_bytes())
}

#[derive(Serialize)]
struct Logs {
    logs: Vec<GroupDescription>,
}

#[derive(Serialize)]
struct Appended {
    id: String,
    index: u64,
    repeated: bool,
}

/// An entry in JSON output: UTF-8 data as text, other data in hex.
#[derive(Serialize)]
struct EntryRow {
    index: u64,
    id: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    data: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    data_hex: Option<String>,
}

impl From<LogEntry> for EntryRow {
    fn from(entry: LogEntry) -> Self {
        let (data, data_hex) = match std::str::from_utf8(&entry.data) {
            Ok(text) => (Some(text.to_owned()), None),
            Err(_) => (None, Some(hex::encode(&entry.data))),
        };
        Self { index: entry.index, id: id_text(&entry.id), data, data_hex }
    }
}

impl EntryRow {
    /// Formats the entry on one line, whatever its data.
    fn line(&self) -> String {
        let data = match (&self.data, &self.data_hex) {
            (Some(text), _) => text.escape_debug().to_string().replace("\\\"", "\"").replace("\\'", "'"),
            (None, hex) => format!("0x{}", hex.as_deref().unwrap_or_default()),
        };
        format!("{} {} {data}", self.index, self.id)
    }
}

#[derive(Default, Serialize)]
struct Entries {
    /// The state after the trimmed entries, with the index and the id of the last one.
    #[serde(skip_serializing_if = "Option::is_none")]
    snapshot: Option<EntryRow>,
    entries: Vec<EntryRow>,
}

/// A snapshot in the output of `tail`.
#[derive(Serialize)]
struct SnapshotRow<'a> {
    snapshot: &'a EntryRow,
}

/// Runs a subcommand.
pub(crate) async fn run(command: LogCommand, global: &Global) -> anyhow::Result<()> {
    match command {
        LogCommand::Create { name, settings } => create(&name, &settings.0, global).await,
        LogCommand::Set { name, settings } => set(name, &settings.0, global).await,
        LogCommand::List { deleted: false } => list(global).await,
        LogCommand::List { deleted: true } => deletion::list(GroupKind::Log, global).await,
        LogCommand::Describe { name } => describe(name, global).await,
        LogCommand::Append { name, data, prereq, id, since } => {
            append(name, &data, prereq, id, since, global).await
        }
        LogCommand::Read { name, from } => read(name, from, global).await,
        LogCommand::Tail { name, from } => tail(name, from, global).await,
        LogCommand::Trim { name, through, snapshot } => {
            trim::run(name, through, snapshot.as_deref(), global).await
        }
        LogCommand::Snapshot { name } => {
            let row = trim::snapshot(&name, global).await?;
            match global.output {
                OutputFormat::Json => global.output.print(&EntryRow::from(row), |_| String::new()),
                OutputFormat::Table => trim::write_raw(&row),
            }
        }
        LogCommand::Clone { name, new_name } => {
            pontoon_archive::clone_log(&crate::backup::session(global)?, &name, &new_name).await?;
            GroupDescription::from(described(&new_name, global).await?.log.unwrap_or_default())
                .print_ready("log", global)
        }
        LogCommand::Move { name, to, from } => {
            described(&name, global).await?;
            move_replica::run(name, to, from.unwrap_or_default(), global).await
        }
        LogCommand::Delete { name, id, grace } => {
            let id = match id.certain() {
                Some(id) => id,
                None => id.given(described(&name, global).await.ok().and_then(|it| Some(it.log?.id))),
            };
            deletion::retire(GroupKind::Log, name, id, grace, global).await
        }
        LogCommand::Undelete { name, id, new_name } => {
            deletion::undelete_one(GroupKind::Log, name, id, new_name, global).await
        }
        LogCommand::Erase(args) => erase(GroupKind::Log, args, global).await,
    }
}

async fn create(name: &str, values: &Values, global: &Global) -> anyhow::Result<()> {
    let definition = values.definition(name).map_err(UsageError::new)?;
    let created = ask_any(global, Retry::IfNotConnected, async |channel| {
        // Stores of release 0.4 have only the first call.
        if definition.limits.is_none() && definition.settings.is_none() {
            let request = CreateLogRequest { name: name.to_owned(), replicas: definition.replicas };
            let created = AdminClient::new(channel).create_log(request).await?;
            return Ok(created.map(|it| GroupDescription::from(it.log.unwrap_or_default())));
        }
        let created = LogsClient::new(channel).define_log(definition.clone()).await?;
        Ok(created.map(|it| it.keyspace.unwrap_or_default().into()))
    });
    created.await?.print_ready("log", global)
}

async fn set(name: String, values: &Values, global: &Global) -> anyhow::Result<()> {
    if values.is_empty() {
        let why = format!(
            "nothing to set for {name:?}; give a flag such as --storage 10GiB, or see `pontoon log set --help`"
        );
        return Err(UsageError::new(why).into());
    }
    described(&name, global).await?;
    definition::update(values.update(&name), global).await?;
    describe(name, global).await
}

/// Whether an attempt that has failed with `status` may have appended its entry.
fn may_have_appended(status: &Status) -> bool {
    let is_refusal = matches!(
        status.code(),
        Code::InvalidArgument
            | Code::NotFound
            | Code::AlreadyExists
            | Code::FailedPrecondition
            | Code::ResourceExhausted
            | Code::PermissionDenied
            | Code::Unauthenticated
            | Code::Unimplemented
    );
    let is_not_executed =
        status.metadata().get(outcome::METADATA).is_some_and(|it| it == outcome::NOT_EXECUTED);
    std::error::Error::source(status).is_some() || !(is_refusal || is_not_executed)
}

async fn list(global: &Global) -> anyhow::Result<()> {
    let answer =
        ask(global, Retry::Always, async |client| client.list_logs(ListLogsRequest {}).await).await?;
    let answer = Logs { logs: answer.logs.into_iter().map(GroupDescription::from).collect() };
    let names = Names::ask(global).await;
    global.output.print(&answer, |answer| GroupDescription::list(&answer.logs, &names))
}

async fn append(
    name: String,
    data: &str,
    prereq: Option<EntryId>,
    id: Option<EntryId>,
    since: Option<u64>,
    global: &Global,
) -> anyhow::Result<()> {
    let data = match data {
        "-" => {
            let mut bytes = Vec::new();
            std::io::stdin().lock().read_to_end(&mut bytes).context("cannot read standard input")?;
            bytes
        }
        text => text.as_bytes().to_vec(),
    };
    // The client generates the id, so that it can retry the same append at another store.
    let id = match id {
        Some(id) => id,
        None => random_entry_id()?,
    };
    let request =
        AppendLogRequest { name, id: id_bytes(id), prerequisite: prereq.map(id_bytes), data: data.into() };
    let attempt = || {
        let mut attempt = Request::new(request.clone());
        if let Some(since) = since {
            attempt.metadata_mut().insert(SINCE, since.into());
        }
        attempt
    };
    // An attempt counts from its start, because a timeout drops it.
    let undecided = Cell::new(0);
    let answer = ask(global, Retry::Always, async |client| {
        undecided.set(undecided.get() + 1);
        let result = client.append_log(attempt()).await;
        undecided.set(undecided.get() - u32::from(result.as_ref().is_err_and(|it| !may_have_appended(it))));
        result
    });
    let answer = answer.await.with_context(|| {
        if undecided.get() == 0 {
            return format!("entry {id} was not appended by this command");
        }
        let since = since.map(|since| format!(" --since {since}")).unwrap_or_default();
        format!("entry {id} may have been appended; retry safely with --id {id}{since}")
    })?;
    let appended = Appended { id: id_text(&answer.id), index: answer.index, repeated: answer.repeated };
    global.output.print(&appended, |a| {
        let repeated = if a.repeated { " (already appended)" } else { "" };
        format!("entry {} is at index {}{repeated}", a.id, a.index)
    })
}

async fn read(name: String, mut from: u64, global: &Global) -> anyhow::Result<()> {
    // The table format prints entries as they arrive. JSON is one document, so it needs all of them first.
    let mut all = Entries::default();
    loop {
        let request = ReadLogRequest { name: name.clone(), from, entries_max: 0 };
        let page = ask(global, Retry::Always, async |client| {
            match trim::within_limits(async || client.read_log(request.clone()).await).await {
                Err(status) if status.code() == Code::OutOfRange => Ok(Response::new(None)),
                page => Ok(page?.map(Some)),
            }
        });
        let Some(page) = page.await? else {
            let snapshot = trim::skip_trimmed(&name, &mut from, global).await?.map(EntryRow::from);
            match (global.output, &snapshot) {
                (OutputFormat::Table, Some(row)) => print_text(&format!("snapshot {}", row.line()))?,
                // The snapshot covers the entries that were read so far.
                _ => all = Entries { snapshot, entries: Vec::new() },
            }
            continue;
        };
        for row in page.entries.into_iter().map(EntryRow::from) {
            from = row.index + 1;
            match global.output {
                OutputFormat::Json => all.entries.push(row),
                OutputFormat::Table => print_text(&row.line())?,
            }
        }
        if !page.more {
            break;
        }
    }
    match global.output {
        OutputFormat::Json => global.output.print(&all, |_| String::new()),
        OutputFormat::Table => Ok(()),
    }
}

/// Prints an entry or the snapshot of a tailed log, as one JSON document per line in JSON format. Returns `false` if standard
/// output is closed.
fn print_followed(row: &EntryRow, is_snapshot: bool, output: OutputFormat) -> anyhow::Result<bool> {
    let line = match output {
        OutputFormat::Table if is_snapshot => format!("snapshot {}", row.line()),
        OutputFormat::Table => row.line(),
        OutputFormat::Json if is_snapshot => serde_json::to_string(&SnapshotRow { snapshot: row })?,
        OutputFormat::Json => serde_json::to_string(row)?,
    };
    let mut out = std::io::stdout().lock();
    match writeln!(out, "{}", pontoon_common::escape_unprintable(&line)).and_then(|()| out.flush()) {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == std::io::ErrorKind::BrokenPipe => Ok(false),
        Err(error) => Err(error.into()),
    }
}

/// Tails a log. After a disconnect it resumes from the same index at the next endpoint.
async fn tail(name: String, mut from: Option<u64>, global: &Global) -> anyhow::Result<()> {
    let dialer = Dialer::new(global)?;
    follow(&dialer, &global.endpoints, async |channel, is_established| {
        let mut client = AdminClient::new(channel);
        loop {
            let status = match client.tail_log(TailLogRequest { name: name.clone(), from }).await {
                Err(status) => status,
                Ok(mut stream) => loop {
                    *is_established = true;
                    let page = match stream.get_mut().message().await {
                        Ok(Some(page)) => page,
                        Ok(None) => break Status::unavailable("the store ended the stream"),
                        Err(status) => break status,
                    };
                    // Until the first entry, 0 keeps its meaning of the oldest available one.
                    if from != Some(0) || !page.entries.is_empty() {
                        from = Some(page.next);
                    }
                    for row in page.entries.into_iter().map(EntryRow::from) {
                        if !print_followed(&row, false, global.output)? {
                            return Ok(StreamEnd::Done);
                        }
                    }
                },
            };
            if status.code() != Code::OutOfRange {
                return Ok(StreamEnd::Disconnected(status));
            }
            if let Some(snapshot) = trim::skip_trimmed(&name, from.get_or_insert(0), global).await?
                && !print_followed(&snapshot.into(), true, global.output)?
            {
                return Ok(StreamEnd::Done);
            }
        }
    })
    .await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_attempt_without_a_verdict_may_have_appended() {
        let fenced = outcome::mark(Status::unavailable("fenced"), outcome::NOT_EXECUTED);
        for status in
            [fenced, Status::not_found(""), Status::failed_precondition(""), Status::resource_exhausted("")]
        {
            assert!(!may_have_appended(&status), "{status}");
        }
        for status in
            [Status::unavailable("timed out"), Status::out_of_range("forgotten"), Status::internal("")]
        {
            assert!(may_have_appended(&status), "{status}");
        }
    }

    #[test]
    fn ids_have_32_digits_and_one_entry_has_one_line() {
        assert_eq!(entry_id(&"0".repeat(32)), Ok(EntryId::NONE));
        assert!(own_entry_id(&"0".repeat(32)).is_err());
        for bad in ["", "+f", &"g".repeat(32), &"a".repeat(31), &"a".repeat(33)] {
            assert!(entry_id(bad).is_err(), "{bad}");
        }
        let row = |data: &'static [u8]| {
            EntryRow::from(LogEntry { index: 7, id: vec![0; 16].into(), data: data.into() }).line()
        };
        let id = "0".repeat(32);
        assert_eq!(row(b"it's \"x\"\nand more"), format!("7 {id} it's \"x\"\\nand more"));
        assert_eq!(row(b"\xff\x00"), format!("7 {id} 0xff00"));
    }
}
