//! Finds the damage in the states of a stopped store, for all offline commands.
//!
//! The field names of the JSON documents are a contract with scripts; a field is never renamed or removed.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use pontoon_cluster::Verdict;
use pontoon_cluster::recovery::Stopped;
use pontoon_common::UsageError;
use pontoon_kv::repair::{StoppedEngine, StoppedState};
use pontoon_raft_core::types::GroupId;
use serde::Serialize;

/// The name and the kind of each group.
pub(super) type Names = BTreeMap<GroupId, (String, &'static str)>;

/// A damaged state, or an engine that cannot be opened.
#[derive(Serialize)]
pub(super) struct Finding {
    pub(super) group: Option<String>,
    pub(super) group_id: Option<u64>,
    pub(super) what: String,
}

impl Finding {
    pub(super) fn line(&self) -> String {
        match self.group.clone().or_else(|| self.group_id.map(|id| format!("group {id}"))) {
            Some(group) => format!("{group}: {}", self.what),
            None => self.what.clone(),
        }
    }
}

/// Opens an engine. The inner error says why its files are of no use.
pub(super) fn open(dir: &Path) -> anyhow::Result<Result<StoppedEngine, String>> {
    match StoppedEngine::open(dir) {
        Ok(engine) => Ok(Ok(engine)),
        Err(error) if error.is_damage() => Ok(Err(error.to_string())),
        Err(error) => Err(UsageError::new(format!(
            "cannot read {}: {error}; the store must be stopped, and its files readable",
            dir.display()
        ))
        .into()),
    }
}

pub(super) fn lacks_states(dir: &Path) -> String {
    format!("the list of states in {} is damaged, so whole keyspaces may be missing", dir.display())
}

pub(super) fn name_of(state: &StoppedState, names: &Names) -> Option<String> {
    names.get(&state.group?).map(|(name, _)| name.clone())
}

pub(super) fn file_list<'a>(files: impl IntoIterator<Item = &'a PathBuf>) -> Vec<String> {
    files.into_iter().map(|file| file.display().to_string()).collect()
}

/// Returns the outcome that a start would have with `engine`, the one in the store's `kv`.
pub(super) fn verdict(stopped: &Stopped, engine: Option<&StoppedEngine>) -> anyhow::Result<Verdict> {
    let applied = engine.map(StoppedEngine::applied_indexes).transpose()?.unwrap_or_default();
    let mut verdict = pontoon_cluster::verdict(stopped, &applied);
    // The states are unknown if they have an earlier format, or if the directory holds only a log.
    let has_parts = ["kv", "meta"].iter().any(|part| stopped.dir.join(part).is_dir());
    if !has_parts || (engine.is_none() && has_earlier_format(&stopped.dir.join("kv"))) {
        verdict.refusal = None;
    }
    Ok(verdict)
}

/// Returns whether `kv` holds an engine that a store converts at its start.
pub(super) fn has_earlier_format(kv: &Path) -> bool {
    kv.join("keyspaces").is_dir()
}

/// Reads all pages of the engine that a store uses. Returns its damaged states, and the loss because of which the store would
/// refuse to start. States that the store has already set aside are left out.
pub(super) fn findings(stopped: &Stopped, names: &Names) -> anyhow::Result<Vec<Finding>> {
    let kv = stopped.dir.join("kv");
    let engine = StoppedEngine::find(&kv).contains(&kv).then(|| open(&kv)).transpose()?;
    let of_store = |what| Finding { group: None, group_id: None, what };
    let mut findings = match &engine {
        Some(Ok(engine)) => of_engine(engine, &kv, names)?,
        Some(Err(what)) => vec![of_store(what.clone())],
        None => Vec::new(),
    };
    findings.extend(verdict(stopped, engine.as_ref().and_then(|it| it.as_ref().ok()))?.refusal.map(of_store));
    Ok(findings)
}

fn of_engine(engine: &StoppedEngine, kv: &Path, names: &Names) -> anyhow::Result<Vec<Finding>> {
    if let Some(error) = &engine.manifest_error {
        return Ok(vec![Finding { group: None, group_id: None, what: error.to_string() }]);
    }
    let damaged =
        engine.states()?.into_iter().filter(|state| !state.is_set_aside && !state.damaged_files.is_empty());
    let finding = |state: StoppedState| Finding {
        group: name_of(&state, names),
        group_id: state.group.map(|group| group.0),
        what: format!("damaged pages in {}", file_list(&state.damaged_files).join(", ")),
    };
    let mut findings: Vec<_> = damaged.map(finding).collect();
    if findings.is_empty() && engine.may_lack_states() {
        findings.push(Finding { group: None, group_id: None, what: lacks_states(kv) });
    }
    Ok(findings)
}
