//! Recovers stopped stores. The checks and the writes are shared with the library (`pontoon_node::internal::recovery`); this file adds the
//! confirmation code, the raise of revisions, and the records of the recovery.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use bytes::Bytes;
use pontoon_node::internal::recovery::{DirectoryPlan, Fate, Forced, RecoveryError, outcome};
use pontoon_node::internal::{DriverStep, Failures};
use pontoon_platform::internal::now_ms;
use pontoon_proto::v1::PlanRecoveryResponse;
use pontoon_raft_core::types::{EntryId, GroupId, StoreId};
use pontoon_registry::{GroupRecord, META_GROUP, MetaCommand, RecoveryRecord, Registry, meta_command};

use super::summary::{PlanSummary, confirmation_code, named_stores, names, planned_group};
use crate::replicas::force;
use crate::startup::data_dir::is_gone;
use crate::startup::stopped::Stopped;
use pontoon_common::{UsageError, random_entry_id, wrong_state};

/// The file in a surviving store's data directory that lists the applied recovery plans, one JSON summary per
/// line.
const RECORD_FILE: &str = "RECOVERIES";

/// A recovery plan for stopped stores, with the data needed to apply it.
#[derive(Debug)]
pub struct Plan {
    summary: PlanSummary,
    registry: Registry,
    directories: DirectoryPlan,
}

fn usage_error(why: impl Into<String>) -> anyhow::Error {
    UsageError::new(why.into()).into()
}

fn converted(error: RecoveryError) -> anyhow::Error {
    match error {
        RecoveryError::Refused(why) => usage_error(why),
        RecoveryError::Log(error) => wrong_state(error),
        error @ RecoveryError::Write { .. } => error.into(),
    }
}

impl Plan {
    /// Plans a recovery from the survivors' data directories, and changes nothing. `lost` names the lost stores; if it is empty,
    /// all other stores are lost. `group` restricts the plan to one group.
    ///
    /// # Errors
    /// A directory cannot be read, the directories are not those of one cluster, or a name is unknown.
    pub fn new(dirs: &[PathBuf], lost: &[String], group: Option<&str>) -> anyhow::Result<Self> {
        let read = |dir: &PathBuf| match is_gone(dir) {
            true => Err(usage_error(format!(
                "{} belongs to a store that has left its cluster or was removed, so it is not a survivor; leave it out",
                dir.display()
            ))),
            false => Ok(Stopped::read(dir)?.into_survivor()),
        };
        let select = |registry: Option<&Registry>, given: &BTreeSet<StoreId>| match registry {
            Some(registry) if !lost.is_empty() => {
                named_stores(registry, lost).map_err(RecoveryError::Refused)
            }
            _ => {
                let stores = registry.into_iter().flat_map(|registry| registry.stores.keys());
                Ok(stores.map(|store| StoreId(*store)).filter(|store| !given.contains(store)).collect())
            }
        };
        let survivors = dirs.iter().map(read).collect::<anyhow::Result<_>>()?;
        let mut directories = DirectoryPlan::new(survivors, select).map_err(converted)?;
        let registry = directories.registry.clone().context("a server's directory has a registry")?;
        if let Some(name) = group {
            let wanted = if name == "meta" {
                Some(META_GROUP)
            } else {
                registry.group_named(name).map(GroupRecord::id)
            };
            let wanted = wanted.ok_or_else(|| {
                usage_error(format!(
                    "--group {name}: there is no such group; `pontoon inspect` lists the groups of a directory"
                ))
            })?;
            directories.fates.retain(|group, _| *group == wanted);
        }
        let planned =
            |(group, fate): (&GroupId, &Fate)| Some(planned_group(&registry, registry.group(*group)?, fate));
        let mut summary = PlanSummary::from(PlanRecoveryResponse {
            cluster: directories.cluster,
            survivors: names(&registry, directories.survivors.keys()),
            lost: names(&registry, &directories.lost),
            groups: directories.fates.iter().filter_map(planned).collect(),
            ..PlanRecoveryResponse::default()
        });
        let is_complete = !directories.fates.values().any(|fate| matches!(fate, Fate::Missing(_)));
        if is_complete && directories.forced().next().is_some() {
            // The digest covers the logs' positions, so it also proves that no store has run since.
            summary.confirm = Some(confirmation_code(summary.lost.len(), &summary));
        }
        Ok(Self { summary, registry, directories })
    }

    /// The description for the operator.
    #[must_use]
    pub fn summary(&self) -> &PlanSummary {
        &self.summary
    }

    /// Whether the plan forces a new configuration on the meta group (the Raft group that replicates the
    /// registry), and so removes the lost stores from the registry.
    #[must_use]
    pub fn changes_registry(&self) -> bool {
        matches!(self.directories.fates.get(&META_GROUP), Some(Fate::Forced(_)))
    }

    /// Applies the plan if `confirm` is its confirmation code. `note` is saved in the record of the recovery. After an
    /// interruption, planning and applying again completes the recovery.
    ///
    /// # Errors
    /// The code is that of another plan, a store has run since the plan was made, or a directory cannot be written.
    pub fn apply(&self, confirm: &str, note: &str, failures: &Failures) -> anyhow::Result<()> {
        let Some(code) = &self.summary.confirm else {
            return Err(usage_error(
                "the plan is empty or cannot be applied; `pontoon recover plan` shows why",
            ));
        };
        if code != confirm {
            return Err(usage_error(format!(
                "--confirm {confirm} does not match this plan; run `pontoon recover plan` with the same directories, which \
                 prints the current plan and its confirmation code"
            )));
        }
        let registry_commands = self.registry_commands(note)?;
        let commands = |group, forced: &Forced| match group == META_GROUP {
            true => registry_commands.clone(),
            false => force::commands(&self.registry, group, forced.may_have_lost, forced.epoch.0),
        };
        self.directories.apply(commands, failures).map_err(converted)?;
        let line = serde_json::to_string(&self.summary)?;
        for dir in self.directories.survivors.values().map(|survivor| &survivor.dir) {
            failures
                .around(DriverStep::NoteRecovery, || record(dir, &line))
                .with_context(|| format!("cannot record the recovery in {}", dir.display()))?;
        }
        Ok(())
    }

    /// Returns the commands that follow the meta group's new configuration.
    fn registry_commands(&self, note: &str) -> anyhow::Result<Vec<(EntryId, Bytes)>> {
        let recovered = |(group, forced): (GroupId, &Forced)| {
            Some(outcome(group, &self.registry.group(group)?.name, forced))
        };
        let record = RecoveryRecord {
            at_ms: now_ms(),
            note: note.to_owned(),
            lost: self.summary.lost.clone(),
            survivors: self.summary.survivors.clone(),
            groups: self.directories.forced().filter_map(recovered).collect(),
        };
        let kick = |store: &StoreId| {
            meta_command::Change::RemoveStore(meta_command::RemoveStore { store: store.0, kick: true })
        };
        let changes =
            self.directories.lost.iter().map(kick).chain([meta_command::Change::RecordRecovery(record)]);
        changes
            .map(|change| Ok((random_entry_id()?, MetaCommand { change: Some(change) }.to_bytes())))
            .collect()
    }
}

fn record(dir: &Path, line: &str) -> std::io::Result<()> {
    use std::io::Write as _;
    let mut file = std::fs::File::options().create(true).append(true).open(dir.join(RECORD_FILE))?;
    writeln!(file, "{line}")?;
    file.sync_all()?;
    // Sync the directory, because the file may be new.
    std::fs::File::open(dir)?.sync_all()
}
