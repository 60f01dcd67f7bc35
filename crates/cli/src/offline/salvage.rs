//! `pontoon verify` and `pontoon salvage`: check all data of a stopped store, and export what is readable.
//!
//! The field names of the JSON document are a contract with scripts; a field is never renamed or removed.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, BufWriter, Write};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::Context as _;
use clap::Args;
use pontoon_cluster::data_dir::is_gone;
use pontoon_cluster::recovery::Stopped;
use pontoon_cluster::{Loss, Verdict};
use pontoon_common::{UsageError, one_line};
use pontoon_kv::SnapshotWriter;
use pontoon_kv::repair::{LostKeys, StoppedEngine, StoppedState};
use pontoon_node::internal::RegistryMachine;
use pontoon_raft_core::types::{Entry, GroupId, LogIndex};
use pontoon_registry::{META_GROUP, Registry};
use pontoon_storage::GroupState;
use pontoon_storage::internal::dry_run;
use serde::Serialize;

use super::damage::{Names, file_list, has_earlier_format, lacks_states, name_of, open, verdict};
use crate::output::{or_dash, report_error, table};
use crate::{Global, units};

/// The most ranges of lost keys that the text shows for one keyspace. The JSON document has all.
const RANGES_SHOWN_MAX: usize = 20;

const IN_DOUBT: &str =
    "the log may have lost its last record, as is usual after a power failure, so the store starts in doubt";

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
    #[arg(long = "only", value_name = "NAME")]
    only: Vec<String>,
}

#[derive(Serialize)]
struct Document {
    /// Whether the store would start with all its data.
    intact: bool,
    checked_bytes: u64,
    /// The losses that concern no single state: in the log, the registry or a manifest.
    errors: Vec<String>,
    /// The damage that the store repairs when it starts.
    repairs: Vec<String>,
    states: Vec<StateDocument>,
}

#[derive(Default, Serialize)]
struct StateDocument {
    directory: String,
    group: Option<String>,
    group_id: Option<u64>,
    /// Whether the store has set the state aside, to replace it.
    set_aside: bool,
    /// The last log entry that the state includes.
    applied: Option<u64>,
    /// The committed log entries that follow it. The store applies them when it starts.
    later_entries: Option<u64>,
    /// The log entries that were applied for the export, including those not known to be committed.
    replayed_entries: u64,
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

/// Checks a stopped store. Exits with 1 unless it would start with all its data.
pub(crate) fn verify(args: &VerifyArgs, global: &Global) -> anyhow::Result<ExitCode> {
    let document = examine(&args.dir, None)?;
    global.output.print(&document, text)?;
    if document.intact {
        return Ok(ExitCode::SUCCESS);
    }
    report_error(
        "the directory has lost data; a store fetches it when it starts, if another store has an intact copy; \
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

/// A state to check or to export.
struct Subject<'a> {
    dir: &'a Path,
    /// `None` if the group has a log, but no state.
    engine: Option<&'a StoppedEngine>,
    state: StoppedState,
    name: Option<String>,
    is_log: bool,
    /// The group's Raft log, if it is readable.
    raft_log: Option<&'a GroupState>,
    /// Whether the Raft log has all its entries since the group's creation.
    has_complete_log: bool,
    /// The writes that the state in use and the Raft log together lack.
    loss: Option<Loss>,
}

impl Subject<'_> {
    /// Whether the Raft log alone yields a better state than the engine has.
    fn is_rebuilt(&self) -> bool {
        (self.engine.is_none() || !self.state.damaged_files.is_empty()) && self.has_complete_log
    }

    /// Returns the group if its export needs entries of its Raft log.
    fn replayed_group(&self) -> Option<GroupId> {
        let is_behind = self.raft_log.is_some_and(|log| self.state.applied < Some(log.last_index));
        // A group's kind is known only with its name.
        self.state.group.filter(|_| self.name.is_some() && (is_behind || self.is_rebuilt()))
    }
}

fn examine(dir: &Path, export: Option<&SalvageArgs>) -> anyhow::Result<Document> {
    let is_data_dir = |dir: &&Path| dir.join("log").is_dir();
    let kv = if is_data_dir(&dir) || dir.join("kv").is_dir() { dir.join("kv") } else { dir.to_owned() };
    let engines = StoppedEngine::find(&kv);
    let data_dir = dir.ancestors().take(3).find(is_data_dir);
    if engines.is_empty() && data_dir != Some(dir) {
        let what =
            format!("{} holds no store; give the --data-dir of a store that has been started", dir.display());
        return Err(UsageError::new(what).into());
    }
    let engines = engines.iter().map(|dir| Ok((dir, open(dir)?))).collect::<anyhow::Result<Vec<_>>>()?;
    let mut document = Document {
        intact: true,
        checked_bytes: 0,
        errors: Vec::new(),
        repairs: Vec::new(),
        states: Vec::new(),
    };
    let (names, stopped) = data_dir.map(|dir| read_log(dir, &mut document)).unwrap_or_default();
    // The log lists the groups of the engine that the store uses.
    let is_listed = |dir: &Path| stopped.is_some() && !dir.ends_with("damaged");
    if engines.is_empty() && (!is_listed(&kv) || has_earlier_format(&kv)) {
        document.errors.push(format!("{} holds no engine of the current format", kv.display()));
    }
    let used = engines.iter().find(|(dir, _)| **dir == kv).and_then(|(_, engine)| engine.as_ref().ok());
    let Verdict { repairs, losses, refusal } = match stopped.as_ref().filter(|_| is_listed(&kv)) {
        Some(stopped) => verdict(stopped, used)?,
        None => Verdict::default(),
    };
    document.repairs.extend(repairs);
    document.errors.extend(losses.get(&META_GROUP).map(|loss| format!("the registry lacks {loss}")));
    if export.is_none() {
        document.errors.extend(refusal);
        let is_removed = is_listed(&kv) && data_dir.is_some_and(is_gone);
        document
            .errors
            .extend(is_removed.then(|| "the store has left its cluster, and cannot start".to_owned()));
    }
    if data_dir.is_none() && (export.is_some() || kv != dir) {
        document.errors.push(format!(
            "{} has no log, so the writes after the last checkpoint are missing",
            dir.display()
        ));
    }
    let raft_logs: BTreeMap<_, _> = stopped
        .iter()
        .flat_map(|it| &it.records.groups)
        .filter_map(|(id, group)| Some((*id, (group.state.as_ref()?, &group.lost))))
        .collect();
    let subject = |dir, engine, state: StoppedState| {
        let log = state.group.and_then(|group| raft_logs.get(&group).copied());
        Subject {
            dir,
            engine,
            name: name_of(&state, &names),
            is_log: state.group.and_then(|group| names.get(&group)).is_some_and(|(_, kind)| *kind == "log"),
            raft_log: log.map(|(log, _)| log),
            has_complete_log: log
                .is_some_and(|(log, lost)| log.snapshot.index == LogIndex::ZERO && lost.is_empty()),
            loss: state.group.filter(|_| dir == kv.as_path()).and_then(|group| losses.get(&group).copied()),
            state,
        }
    };
    let mut subjects = Vec::new();
    for (dir, engine) in &engines {
        // The groups' logs show whether damage to an engine has cost the store any data.
        let is_judged_by_logs = is_listed(&kv) && export.is_none();
        let damage = if is_judged_by_logs { &mut document.repairs } else { &mut document.errors };
        let engine = match engine {
            Ok(engine) => engine,
            Err(error) => {
                damage.push(error.clone());
                continue;
            }
        };
        damage.extend(engine.manifest_error.iter().filter(|_| export.is_none()).map(ToString::to_string));
        damage.extend((engine.may_lack_states() && !is_listed(dir)).then(|| lacks_states(dir)));
        document.repairs.extend(engine.corrected.clone());
        document.checked_bytes += engine.checked_bytes;
        subjects
            .extend(engine.states()?.into_iter().map(|state| subject(dir.as_path(), Some(engine), state)));
    }
    let in_use: BTreeSet<_> = subjects
        .iter()
        .filter(|it| it.dir == kv && !it.state.is_set_aside)
        .filter_map(|it| it.state.group)
        .collect();
    let is_absent = |group: &&GroupId| {
        is_listed(&kv)
            && !in_use.contains(*group)
            && **group != META_GROUP
            && (names.contains_key(*group) || losses.contains_key(*group))
    };
    subjects.extend(
        raft_logs.keys().filter(is_absent).map(|group| subject(&kv, None, StoppedState::absent(*group))),
    );

    if let Some(args) = export {
        subjects.retain(|it| {
            args.only.is_empty() || it.name.as_ref().is_some_and(|name| args.only.contains(name))
        });
        let groups: Vec<_> = subjects.iter().filter_map(Subject::replayed_group).collect();
        let log = data_dir.filter(|_| !groups.is_empty()).map(|dir| dry_run(&dir.join("log"), &groups));
        let (records, mut paths) =
            (log.transpose()?.map(|log| log.records.groups).unwrap_or_default(), BTreeSet::new());
        fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&args.to)
            .with_context(|| format!("cannot create {}", args.to.display()))?;
        for subject in &subjects {
            let entries =
                subject.state.group.and_then(|group| records.get(&group)).map_or(&[][..], |it| &it.entries);
            // A damaged list of states can have two for one group.
            let mut path = args.to.join(file_name(subject, subject.name.as_deref()));
            if !paths.insert(path.clone()) {
                path = args.to.join(file_name(subject, None));
            }
            let state = export_state(subject, entries, &args.to, &path)?;
            document.intact &= !state.has_losses();
            document.states.push(state);
        }
    } else {
        // The store creates a state from a complete log when it needs one.
        for subject in
            subjects.iter().filter(|it| it.engine.is_some() || it.loss.is_some() || !it.is_rebuilt())
        {
            let state = check_state(subject)?;
            // A state without a log, or one that the store has replaced, is not part of the store's data.
            let is_used = subject.dir == kv && !subject.state.is_set_aside && subject.raft_log.is_some();
            document.intact &= !state.has_losses() || (is_listed(&kv) && !is_used);
            document.states.push(state);
        }
    }
    document.intact &= document.errors.is_empty();
    Ok(document)
}

fn describe(Subject { dir, state, name, raft_log, .. }: &Subject<'_>) -> StateDocument {
    StateDocument {
        directory: dir.display().to_string(),
        group: name.clone(),
        group_id: state.group.map(|group| group.0),
        set_aside: state.is_set_aside,
        applied: state.applied.map(|index| index.0),
        later_entries: raft_log
            .zip(state.applied)
            .map(|(log, applied)| log.commit.0.saturating_sub(applied.0)),
        damaged_files: file_list(&state.damaged_files),
        ..StateDocument::default()
    }
}

/// Describes the log entries after `applied` and up to `last` as lost, if there are any.
fn missing_entries(applied: Option<LogIndex>, last: LogIndex) -> Option<String> {
    let first = applied.unwrap_or(LogIndex::ZERO).next();
    (first <= last).then(|| format!("the writes of the Raft log's entries {first} to {last}"))
}

fn check_state(subject: &Subject<'_>) -> anyhow::Result<StateDocument> {
    let (mut described, state) = (describe(subject), &subject.state);
    if let Some(engine) = subject.engine.filter(|_| !state.damaged_files.is_empty() && !subject.is_rebuilt())
    {
        read_state(engine, state, subject.is_log, &mut described, &mut io::sink())?;
    }
    let in_use = subject.raft_log.filter(|_| !state.is_set_aside && !subject.dir.ends_with("damaged"));
    let compacted = || in_use.and_then(|log| missing_entries(state.applied, log.snapshot.index));
    described.lost_other.extend(subject.loss.map(|loss| loss.to_string()).or_else(compacted));
    Ok(described)
}

/// Applies the later `entries` of the Raft log to a copy of the state in the directory `to`, and writes the result to `path`.
fn export_state(
    subject: &Subject<'_>,
    entries: &[Entry],
    to: &Path,
    path: &Path,
) -> anyhow::Result<StateDocument> {
    let (mut described, stored) = (describe(subject), subject.engine.map(|engine| (engine, &subject.state)));
    let (base, scratch) = (stored.filter(|_| !subject.is_rebuilt()), tempfile::tempdir_in(to)?);
    let replayed = match subject.replayed_group() {
        Some(group) => StoppedEngine::replay(base, group, subject.is_log, entries, scratch.path())
            .with_context(|| format!("cannot replay the log of {} in {}", described.title(), to.display()))?,
        None => None,
    };
    let replayed = replayed.as_ref().filter(|(_, state)| state.applied >= subject.state.applied);
    let source = replayed.map(|(engine, state)| (engine, state)).or(stored);
    if let Some((engine, state)) = source {
        write_file(path, |out| read_state(engine, state, subject.is_log, &mut described, out))?;
        described.file = Some(path.display().to_string());
    }
    let index_of =
        |it: Option<(_, &StoppedState)>| it.and_then(|(_, state)| state.applied).unwrap_or(LogIndex::ZERO);
    if replayed.is_some() {
        described.replayed_entries = index_of(source).0 - index_of(base).0;
        if base.is_some() && !subject.state.damaged_files.is_empty() {
            described
                .lost_other
                .push("the results of the commands that were replayed on the damaged state".to_owned());
        }
    }
    described
        .lost_other
        .extend(subject.raft_log.and_then(|log| missing_entries(Some(index_of(source)), log.last_index)));
    described.lost_other.extend(subject.loss.filter(Loss::is_open_ended).map(|loss| loss.to_string()));
    Ok(described)
}

/// Reads the log and the registry, which name the groups. Their damage is added to `document`.
fn read_log(dir: &Path, document: &mut Document) -> (Names, Option<Stopped>) {
    let Document { errors, repairs, .. } = document;
    match Stopped::read(dir) {
        Ok(stopped) => {
            errors.extend(stopped.records.refused.as_ref().map(ToString::to_string));
            if stopped.records.torn_tail.is_some() || stopped.records.doubt {
                repairs.push(IN_DOUBT.to_owned());
            }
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
fn file_name(Subject { dir, state, is_log, .. }: &Subject<'_>, name: Option<&str>) -> String {
    let name = name
        .filter(|name| !name.contains('/'))
        .map_or_else(|| format!("state-{}", state.slot), str::to_owned);
    let quarantined = if dir.ends_with("damaged") { ".quarantined" } else { "" };
    let aside = if state.is_set_aside { ".set-aside" } else { "" };
    format!("{name}{quarantined}{aside}.{}", if *is_log { "jsonl" } else { "save" })
}

/// Writes a file atomically, so that an interrupted export can be run again.
fn write_file(path: &Path, write: impl FnOnce(&mut dyn Write) -> anyhow::Result<()>) -> anyhow::Result<()> {
    let written = || {
        let dir = path.parent().context("it has no directory")?;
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
        let is_whole = engine.export_log_snapshot(state, &mut |trim, offset, data: &[u8]| {
            let (index, id, data) = (trim.through, trim.id.0, hex::encode(data));
            writeln!(out, r#"{{"index":{index},"id":"{id:032x}","offset":{offset},"snapshot_hex":"{data}"}}"#)
        })?;
        described.lost_other.extend((!is_whole).then(|| "the end of the log's snapshot".to_owned()));
        described.lost_entries = engine.export_log(state, &mut |entry| {
            let (index, id, data) = (entry.index.0, entry.id.0, hex::encode(entry.data));
            writeln!(out, r#"{{"index":{index},"id":"{id:032x}","data_hex":"{data}"}}"#)
        })?;
        described.lost_other.extend(engine.unverified(state).map(str::to_owned));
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
        let condition = match (state.damaged_files.is_empty() && !state.has_losses(), state.set_aside) {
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
        lines.push(match state.damaged_files.join(", ") {
            files if files.is_empty() => format!("\n{}:", state.title()),
            files => format!("\n{}: damaged pages in {files}", state.title()),
        });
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
    if let replayed @ 1.. = document.states.iter().map(|state| state.replayed_entries).sum::<u64>() {
        lines.push(format!("\nreplayed {replayed} entries of the Raft log"));
    }
    lines.extend(document.errors.iter().map(|error| format!("\nDAMAGED: {error}")));
    lines.extend(document.repairs.iter().map(|repair| format!("\nat the next start: {repair}")));
    let has_damage =
        !document.repairs.is_empty() || document.states.iter().any(|it| !it.damaged_files.is_empty());
    let summary = match (document.intact, has_damage) {
        (true, false) => "no damage",
        (true, true) => "only repairable damage",
        (false, _) => "damage",
    };
    lines.push(format!("\n{summary} in {} of pages", units::bytes(document.checked_bytes)));
    lines.join("\n")
}
