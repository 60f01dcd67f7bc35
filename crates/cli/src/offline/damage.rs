//! Finds the damage in the states of a stopped store, for all offline commands.
//!
//! The field names of the JSON documents are a contract with scripts; a field is never renamed or removed.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use pontoon_cluster::UsageError;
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

/// Reads all pages of the engine that a store uses, and returns its damaged states. States that the store has already set
/// aside are left out.
pub(super) fn findings(data_dir: &Path, names: &Names) -> anyhow::Result<Vec<Finding>> {
    let kv = data_dir.join("kv");
    if !StoppedEngine::find(&kv).contains(&kv) {
        return Ok(Vec::new());
    }
    let engine = match open(&kv)? {
        Ok(engine) => engine,
        Err(what) => return Ok(vec![Finding { group: None, group_id: None, what }]),
    };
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
        findings.push(Finding { group: None, group_id: None, what: lacks_states(&kv) });
    }
    Ok(findings)
}
