//! Reads the data directory of a stopped store as a start would, without changing it.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use pontoon_kv::repair::StoppedEngine;
use pontoon_node::internal::recovery::{Left, ReplayedRegistry, Survivor};
use pontoon_node::state_machine::MachineError;
use pontoon_raft_core::types::{GroupId, LogIndex};
use pontoon_registry::{GroupKind, META_GROUP, Registry};
use pontoon_storage::OpenError;
use pontoon_storage::internal::{DryRun, dry_run};
use pontoon_storage::records::{GroupRecords, StoreRecords};

use super::losses::{self, Loss, Verdict, is_alone};
use pontoon_common::{UsageError, wrong_state};

/// The data read from the data directory of a stopped store.
#[derive(Debug)]
#[non_exhaustive]
pub struct Stopped {
    /// The stopped store's data directory.
    pub dir: PathBuf,
    /// The contents of the stopped store's Raft log storage, after the repairs that a start would make.
    pub records: StoreRecords,
    /// The store's copy of the registry; empty if the directory holds only a log store.
    pub registry: Registry,
    /// The registry with all log entries applied, including those not known to be committed.
    pub(crate) registry_with_uncommitted: Registry,
    /// The applied index of the registry's checkpoint.
    pub(crate) registry_applied: LogIndex,
    notes: BTreeMap<String, Bytes>,
    repairs: Vec<String>,
    is_end_unknown: bool,
}

impl Stopped {
    /// Reads a data directory without changing it.
    ///
    /// # Errors
    /// The directory holds no store, is in use, or has damage that a start cannot repair.
    pub fn read(dir: &Path) -> anyhow::Result<Self> {
        let run = dry_run(&log_directory(dir)?, &[META_GROUP]).map_err(wrong_state)?;
        Self::of(dir, run).map_err(wrong_state)
    }

    fn of(dir: &Path, run: DryRun) -> Result<Self, MachineError> {
        let DryRun { records, notes, repairs, is_end_unknown } = run;
        let ReplayedRegistry {
            checkpoint: registry_applied,
            committed: registry,
            latest: registry_with_uncommitted,
        } = ReplayedRegistry::read(&dir.join("meta"), &records, &notes)?;
        let dir = dir.to_owned();
        Ok(Self {
            dir,
            records,
            registry,
            registry_with_uncommitted,
            registry_applied,
            notes,
            repairs,
            is_end_unknown,
        })
    }

    /// Converts the directory into an input of a recovery plan.
    pub(crate) fn into_survivor(self) -> Survivor {
        let registry = Some((self.registry_applied, self.registry_with_uncommitted));
        Survivor { dir: self.dir, records: self.records, notes: self.notes, registry }
    }

    /// Returns the writes that a group lacks if its state has `applied` the log up to that index.
    pub(crate) fn loss(&self, group: GroupId, applied: LogIndex) -> Option<Loss> {
        let records = self.records.groups.get(&group)?;
        Loss::of(
            records.state.as_ref()?,
            applied,
            records.lost.iter().copied().find(|index| *index > applied),
        )
    }

    /// Returns the losses of all groups, given the `applied` indexes of the engine's states.
    fn losses(&self, applied: &BTreeMap<GroupId, LogIndex>) -> BTreeMap<GroupId, Loss> {
        let loss = |(&group, records): (&GroupId, &GroupRecords)| {
            let applied =
                if group == META_GROUP { Some(&self.registry_applied) } else { applied.get(&group) };
            let unknown = records.state.as_ref().filter(|_| self.is_end_unknown).map(Loss::after);
            Some((group, unknown.or_else(|| self.loss(group, applied.copied().unwrap_or_default()))?))
        };
        self.records.groups.iter().filter_map(loss).collect()
    }

    /// Returns the error with which the store refuses to start because of `losses`. A store with peers starts even if a
    /// keyspace has lost writes of its only replica, provided that the replica then fails.
    fn refusal(&self, mut losses: BTreeMap<GroupId, Loss>) -> Option<String> {
        let is_single = is_only_replica(&self.records, META_GROUP);
        losses
            .retain(|group, loss| (is_single || loss.is_silent()) && is_only_replica(&self.records, *group));
        losses::refusal(&self.dir, &losses, |group| Some(self.registry.group(group)?.name.clone()))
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
        let mut names = Self::names_in(&self.registry_with_uncommitted);
        names.extend(Self::names_in(&self.registry));
        names
    }

    /// Like [`group_names`](Self::group_names), for a store whose log cannot be read.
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

fn is_only_replica(records: &StoreRecords, group: GroupId) -> bool {
    records.groups.get(&group).and_then(Left::of).is_some_and(|it| is_alone(it.replica, &it.configuration))
}

/// Returns the outcome that a start would have, given the `applied` indexes of the engine's states.
#[must_use]
pub fn verdict(stopped: &Stopped, applied: &BTreeMap<GroupId, LogIndex>) -> Verdict {
    let losses = stopped.losses(applied);
    let has_no_log = !stopped.records.groups.contains_key(&META_GROUP) && stopped.registry_applied.0 > 0;
    let refusal = has_no_log.then(|| "the registry has a state, but its log is lost".to_owned());
    Verdict {
        repairs: stopped.repairs.clone(),
        refusal: refusal
            .filter(|_| stopped.records.refused.is_none())
            .or_else(|| stopped.refusal(losses.clone())),
        losses,
    }
}

/// Checks the dry run of a repair of the log in the data directory `dir`, before the store changes a file.
pub(super) fn approve_repair(dir: &Path, run: DryRun) -> Result<(), OpenError> {
    let cannot_read = |part: &str, source| OpenError::Io {
        action: "read",
        path: dir.join(part).display().to_string(),
        source,
    };
    let stopped = Stopped::of(dir, run).map_err(|error| cannot_read("meta", io::Error::other(error)))?;
    let has_damaged_entries = stopped.records.groups.values().any(|group| !group.lost.is_empty());
    let kv = dir.join("kv");
    let mut applied = BTreeMap::new();
    // Opening a stopped engine reads all its pages, so do that only if the outcome depends on it.
    if has_damaged_entries
        && is_only_replica(&stopped.records, META_GROUP)
        && StoppedEngine::find(&kv).contains(&kv)
    {
        match StoppedEngine::open(&kv).and_then(|engine| engine.applied_indexes()) {
            Ok(indexes) => applied = indexes,
            Err(error) if error.is_damage() => {}
            Err(error) => return Err(cannot_read("kv", io::Error::other(error))),
        }
    }
    let mut losses = stopped.losses(&applied);
    // The store finds a missing state when it has opened its engine, which may have an earlier format.
    losses.retain(|_, loss| loss.is_of_log());
    stopped.refusal(losses).map_or(Ok(()), |what| Err(OpenError::WritesLost { what }))
}
