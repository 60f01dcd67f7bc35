//! Reads the data directory of a stopped store.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use pontoon_node::meta::{GroupKind, META_GROUP, Registry, RegistryMachine};
use pontoon_node::state_machine::StateMachine as _;
use pontoon_raft_core::types::{GroupId, Payload};
use pontoon_storage::records::StoreRecords;

use crate::error::UsageError;
use crate::startup::data_dir::wrong_state;

/// The data read from the data directory of a stopped store.
#[derive(Debug)]
#[non_exhaustive]
pub struct Stopped {
    /// The stopped store's data directory.
    pub dir: PathBuf,
    /// The contents of the stopped store's Raft log storage.
    pub records: StoreRecords,
    /// The store's copy of the registry; empty if the directory holds only a log store.
    pub registry: Registry,
}

impl Stopped {
    /// Reads a data directory without changing it.
    ///
    /// # Errors
    /// The directory holds no store, is in use, or is damaged.
    pub fn read(dir: &Path) -> anyhow::Result<Self> {
        let log = log_directory(dir)?;
        let records = StoreRecords::read(&log, &[META_GROUP]).map_err(wrong_state)?;
        let meta = dir.join("meta");
        let registry = if meta.is_dir() { registry(&meta, &records, false)? } else { Registry::default() };
        Ok(Self { dir: dir.to_owned(), records, registry })
    }

    /// The registry with all log entries applied, including uncommitted ones.
    pub(super) fn registry_with_uncommitted(&self) -> anyhow::Result<Registry> {
        registry(&self.dir.join("meta"), &self.records, true)
    }

    /// The store's name, or its directory if it has no name.
    #[must_use]
    pub fn name(&self) -> String {
        match &self.records.header {
            Some(header) if !header.name.is_empty() => header.name.clone(),
            _ => self.dir.display().to_string(),
        }
    }

    /// The name and the kind of each group in the registry.
    #[must_use]
    pub fn group_names(&self) -> BTreeMap<GroupId, (String, &'static str)> {
        Self::names_in(&self.registry)
    }

    /// Like [`group_names`](Self::group_names), for a store whose log cannot be read.
    #[doc(hidden)]
    #[must_use]
    pub fn names_in(registry: &Registry) -> BTreeMap<GroupId, (String, &'static str)> {
        let kind = |kind: i32| match GroupKind::try_from(kind) {
            Ok(GroupKind::Meta) => "meta",
            Ok(GroupKind::Kv) => "kv",
            Ok(GroupKind::Log) => "log",
            Err(_) => "unknown",
        };
        let mut names: BTreeMap<_, _> = registry
            .groups
            .values()
            .map(|group| (group.id(), (group.name.clone(), kind(group.kind))))
            .collect();
        names.insert(META_GROUP, ("meta".to_owned(), "meta"));
        names
    }
}

/// Returns the log store's directory: `log` below a data directory, or `dir` itself.
fn log_directory(dir: &Path) -> anyhow::Result<PathBuf> {
    let below = dir.join("log");
    if below.is_dir() {
        return Ok(below);
    }
    if dir.join("MARKER").is_file() {
        return Ok(dir.to_owned());
    }
    let found = if dir.is_dir() { "holds no store" } else { "is no directory" };
    Err(UsageError::new(format!(
        "{} {found}; a data directory has a subdirectory `log`; give the --data-dir of a store that has been started",
        dir.display()
    ))
    .into())
}

/// The registry as of the last entry that the store knew to be committed; with `all`, as of the last entry of its log.
fn registry(meta: &Path, records: &StoreRecords, all: bool) -> anyhow::Result<Registry> {
    let (machine, registry) = RegistryMachine::open(meta, Registry::default()).map_err(wrong_state)?;
    let mut registry = Registry::clone(&registry.borrow());
    let Some(group) = records.groups.get(&META_GROUP) else { return Ok(registry) };
    let commit = group.state.as_ref().map_or_else(|| machine.applied(), |state| state.commit);
    for entry in &group.entries {
        if let Payload::Command(command) = &entry.payload
            && entry.index > machine.applied()
            && (all || entry.index <= commit)
        {
            // Discard the reply, because no caller waits for a replayed command.
            registry.try_apply(command).ok_or(pontoon_node::internal::UnknownCommand(entry.index))?;
        }
    }
    Ok(registry)
}
