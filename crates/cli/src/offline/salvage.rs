//! `pontoon verify` and `pontoon salvage`: check all data of a stopped store, and export what is readable.
//!
//! The field names of the JSON document are a contract with scripts; a field is never renamed or removed.

use std::fs::{self, File};
use std::io::{self, BufWriter, Write};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::Context as _;
use clap::Args;
use pontoon_cluster::recovery::Stopped;
use pontoon_cluster::{UsageError, one_line};
use pontoon_kv::SnapshotWriter;
use pontoon_kv::repair::{LostKeys, StoppedEngine, StoppedState};
use pontoon_node::meta::{Registry, RegistryMachine};
use serde::Serialize;

use super::damage::{Names, file_list, name_of, open};
use crate::output::{or_dash, report_error, table};
use crate::{Global, units};

/// The most ranges of lost keys that the text shows for one keyspace. The JSON document has all.
const RANGES_SHOWN_MAX: usize = 20;

/// Arguments of `verify`.
#[derive(Args, Debug)]
pub(crate) struct VerifyArgs {
    /// The data directory of a stopped store, or an engine's directory such as DIR/kv/damaged
    dir: PathBuf,
}

/// Arguments of `salvage`.
#[derive(Args, Debug)]
pub(crate) struct SalvageArgs {
    /// The data directory of a stopped store, or an engine's directory such as DIR/kv/damaged
    dir: PathBuf,

    /// The directory for the exported files, one for each keyspace or log; created if it is missing
    #[arg(long, value_name = "DIR", aliases = ["out", "out-dir"])]
    to: PathBuf,

    /// Export only this keyspace or log; may be repeated [default: all]
    #[arg(long = "only", alias = "keyspace", value_name = "NAME")]
    only: Vec<String>,
}

#[derive(Serialize)]
struct Document {
    intact: bool,
    checked_bytes: u64,
    /// The damage that concerns no single state: in the log, the registry or a manifest.
    errors: Vec<String>,
    states: Vec<StateDocument>,
}

#[derive(Serialize)]
struct StateDocument {
    directory: String,
    group: Option<String>,
    group_id: Option<u64>,
    /// Whether the store has set the state aside, to replace it.
    set_aside: bool,
    /// The last log entry that the state includes.
    applied: Option<u64>,
    /// The committed log entries that follow it. The store applies them when it starts; an export lacks them.
    later_entries: Option<u64>,
    damaged_files: Vec<String>,
    revision: Option<i64>,
    lost_keys: Vec<RangeDocument>,
    /// For a log: the first and the last index of each range in which entries are lost.
    lost_entries: Vec<(u64, u64)>,
    lost_other: Vec<String>,
    /// The exported file.
    file: Option<String>,
}

#[derive(Serialize)]
struct RangeDocument {
    /// The keys as text with escapes, and exactly as hexadecimal digits. `last` is null for the end of the keyspace.
    first: String,
    last: Option<String>,
    first_hex: String,
    last_hex: Option<String>,
    /// Null if the list of keys is damaged too, so that any key in the range may be missing or outdated.
    count: Option<u64>,
}

impl From<LostKeys> for RangeDocument {
    fn from(LostKeys { first, last, count }: LostKeys) -> Self {
        let text = |key: &Vec<u8>| match std::str::from_utf8(key) {
            Ok(key) => key.escape_debug().to_string(),
            Err(_) => key.escape_ascii().to_string(),
        };
        let (first_hex, last_hex) = (hex::encode(&first), last.as_ref().map(hex::encode));
        Self { first: text(&first), last: last.as_ref().map(text), first_hex, last_hex, count }
    }
}

impl StateDocument {
    fn has_losses(&self) -> bool {
        !(self.lost_keys.is_empty() && self.lost_entries.is_empty() && self.lost_other.is_empty())
    }

    fn title(&self) -> String {
        let unnamed =
            || self.group_id.map_or_else(|| "an unknown group".to_owned(), |id| format!("group {id}"));
        self.group.clone().unwrap_or_else(unnamed)
    }
}

/// Checks a stopped store. Exits with 1 if anything is damaged.
pub(crate) fn verify(args: &VerifyArgs, global: &Global) -> anyhow::Result<ExitCode> {
    let document = examine(&args.dir, None)?;
    global.output.print(&document, text)?;
    if document.intact {
        return Ok(ExitCode::SUCCESS);
    }
    report_error(
        "the directory has damaged data; a store repairs it when it starts, if another store has an intact copy; \
         otherwise `pontoon salvage` exports what is readable",
    );
    Ok(ExitCode::from(1))
}

/// Exports the states of a stopped store. Exits with 1 if the export lacks anything.
pub(crate) fn salvage(args: &SalvageArgs, global: &Global) -> anyhow::Result<ExitCode> {
    let document = examine(&args.dir, Some(args))?;
    if let Some(name) =
        args.only.iter().find(|name| !document.states.iter().any(|it| it.group.as_ref() == Some(name)))
    {
        let what =
            format!("{} has no state of {name:?}; `pontoon verify` lists the states", args.dir.display());
        return Err(UsageError::new(what).into());
    }
    global.output.print(&document, text)?;
    if document.errors.is_empty() && !document.states.iter().any(StateDocument::has_losses) {
        return Ok(ExitCode::SUCCESS);
    }
    report_error(
        "some data is lost, as listed; load a keyspace's file with `pontoon keyspace restore NAME --from FILE`",
    );
    Ok(ExitCode::from(1))
}

fn examine(dir: &Path, export: Option<&SalvageArgs>) -> anyhow::Result<Document> {
    let is_data_dir = |dir: &&Path| dir.join("log").is_dir();
    let engines = StoppedEngine::find(&if is_data_dir(&dir) || dir.join("kv").is_dir() {
        dir.join("kv")
    } else {
        dir.to_owned()
    });
    let data_dir = dir.ancestors().take(3).find(is_data_dir);
    if engines.is_empty() && data_dir != Some(dir) {
        let what =
            format!("{} holds no store; give the --data-dir of a store that has been started", dir.display());
        return Err(UsageError::new(what).into());
    }
    let engines = engines.iter().map(|dir| Ok((dir, open(dir)?))).collect::<anyhow::Result<Vec<_>>>()?;
    let mut document = Document { intact: true, checked_bytes: 0, errors: Vec::new(), states: Vec::new() };
    let (names, stopped) = data_dir.map(|dir| read_log(dir, &mut document.errors)).unwrap_or_default();
    if engines.is_empty() {
        document.errors.push(format!("{} holds no engine of the current format", dir.join("kv").display()));
    }
    for (dir, engine) in engines {
        let engine = match engine {
            Ok(engine) => engine,
            Err(error) => {
                document.errors.push(error);
                continue;
            }
        };
        document.checked_bytes += engine.checked_bytes;
        document.intact &= engine.damaged_files().is_empty();
        for state in engine.states()? {
            let group = name_of(&state, &names);
            if export.is_some_and(|it| {
                !it.only.is_empty() && !group.as_ref().is_some_and(|name| it.only.contains(name))
            }) {
                continue;
            }
            let log = stopped
                .as_ref()
                .zip(state.group)
                .and_then(|(it, id)| it.records.groups.get(&id)?.state.as_ref());
            let mut described = StateDocument {
                directory: dir.display().to_string(),
                group,
                group_id: state.group.map(|group| group.0),
                set_aside: state.is_set_aside,
                applied: state.applied.map(|index| index.0),
                later_entries: log
                    .zip(state.applied)
                    .map(|(log, applied)| log.commit.0.saturating_sub(applied.0)),
                damaged_files: file_list(&state.damaged_files),
                revision: None,
                lost_keys: Vec::new(),
                lost_entries: Vec::new(),
                lost_other: Vec::new(),
                file: None,
            };
            let is_log =
                state.group.and_then(|group| names.get(&group)).is_some_and(|(_, kind)| *kind == "log");
            if let Some(args) = export {
                let path = args.to.join(file_name(dir, &state, &described, is_log));
                write_file(&path, |out| read_state(&engine, &state, is_log, &mut described, out))?;
                described.file = Some(path.display().to_string());
            } else if !state.damaged_files.is_empty() {
                read_state(&engine, &state, is_log, &mut described, &mut io::sink())?;
            }
            document.states.push(described);
        }
    }
    document.intact &= document.errors.is_empty();
    Ok(document)
}

/// Reads the log and the registry, which name the groups. Their damage is added to `errors`.
fn read_log(dir: &Path, errors: &mut Vec<String>) -> (Names, Option<Stopped>) {
    match Stopped::read(dir) {
        Ok(mut stopped) => {
            errors.extend(stopped.records.refused.take().map(|refused| one_line(&refused.into())));
            (stopped.group_names(), Some(stopped))
        }
        Err(error) => {
            errors.push(one_line(&error));
            let checkpoint = RegistryMachine::open(&dir.join("meta"), Registry::default());
            (checkpoint.map(|(_, registry)| Stopped::names_in(&registry.borrow())).unwrap_or_default(), None)
        }
    }
}

/// Names a state's file. A group can have several states: in use, set aside, and in the quarantine.
fn file_name(engine: &Path, state: &StoppedState, described: &StateDocument, is_log: bool) -> String {
    let unnamed = || format!("state-{}", state.slot);
    let name = described.group.clone().filter(|name| !name.contains('/')).unwrap_or_else(unnamed);
    let quarantined = if engine.ends_with("damaged") { ".quarantined" } else { "" };
    let aside = if state.is_set_aside { ".set-aside" } else { "" };
    format!("{name}{quarantined}{aside}.{}", if is_log { "jsonl" } else { "save" })
}

/// Writes a file atomically, so that an interrupted export can be run again.
fn write_file(path: &Path, write: impl FnOnce(&mut dyn Write) -> anyhow::Result<()>) -> anyhow::Result<()> {
    let written = || {
        let dir = path.parent().context("it has no directory")?;
        fs::DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
        let mut file = BufWriter::new(tempfile::NamedTempFile::new_in(dir)?);
        write(&mut file)?;
        file.into_inner()?.persist(path)?.sync_all()?;
        anyhow::Ok(File::open(dir)?.sync_all()?)
    };
    written().with_context(|| format!("cannot write {}", path.display()))
}

/// Writes the readable part of a state to `out`, and describes what it lacks.
fn read_state(
    engine: &StoppedEngine,
    state: &StoppedState,
    is_log: bool,
    described: &mut StateDocument,
    out: &mut dyn Write,
) -> anyhow::Result<()> {
    if is_log {
        described.lost_entries = engine.export_log(state, &mut |entry| {
            let (index, id, data) = (entry.index.0, entry.id.0, hex::encode(entry.data));
            writeln!(out, r#"{{"index":{index},"id":"{id:032x}","data_hex":"{data}"}}"#)
        })?;
        return Ok(());
    }
    let mut file = SnapshotWriter::new(out);
    match engine.export_keyspace(state, &mut file) {
        Ok(salvaged) => {
            file.finish()?;
            described.revision = Some(salvaged.revision);
            described.lost_keys = salvaged.lost_keys.into_iter().map(RangeDocument::from).collect();
            described.lost_other = salvaged.lost_other.into_iter().map(str::to_owned).collect();
        }
        // One state that is unusable must not stop the export of the others.
        Err(error) if error.is_damage() => {
            described.lost_other.push(format!("the rest of the state ({error})"));
        }
        Err(error) => return Err(error.into()),
    }
    Ok(())
}

fn text(document: &Document) -> String {
    let rows = document.states.iter().map(|state| {
        let condition = match (state.damaged_files.is_empty(), state.set_aside) {
            (_, true) => "set aside",
            (true, false) => "intact",
            (false, false) => "DAMAGED",
        };
        let place = state.file.clone().unwrap_or_else(|| state.directory.clone());
        vec![state.title(), condition.to_owned(), or_dash(state.applied), or_dash(state.later_entries), place]
    });
    let mut lines = vec![table(&["group", "state", "applied>", "later entries>", "in"], rows)];
    for state in document.states.iter().filter(|state| !state.damaged_files.is_empty() || state.has_losses())
    {
        lines.push(format!("\n{}: damaged pages in {}", state.title(), state.damaged_files.join(", ")));
        for range in state.lost_keys.iter().take(RANGES_SHOWN_MAX) {
            let last = range.last.as_ref().map_or_else(|| "the end".to_owned(), |last| format!("\"{last}\""));
            lines.push(match range.count {
                Some(1) => format!("  lost: the key {last}"),
                Some(count) => format!("  lost: {count} keys from \"{}\" to {last}", range.first),
                None => format!("  missing or outdated: any key from \"{}\" to {last}", range.first),
            });
        }
        if let Some(more @ 1..) = state.lost_keys.len().checked_sub(RANGES_SHOWN_MAX) {
            lines.push(format!("  and {more} more ranges; --output json lists all"));
        }
        lines.extend(
            state.lost_entries.iter().map(|(first, last)| format!("  lost: entries from {first} to {last}")),
        );
        lines.extend(state.lost_other.iter().map(|what| format!("  may be incomplete: {what}")));
        if !state.has_losses() {
            lines.push("  no key or entry is lost".to_owned());
        }
    }
    lines.extend(document.errors.iter().map(|error| format!("\nDAMAGED: {error}")));
    let verdict = if document.intact { "no damage" } else { "damage" };
    lines.push(format!("\n{verdict} in {} of pages", units::bytes(document.checked_bytes)));
    lines.join("\n")
}
