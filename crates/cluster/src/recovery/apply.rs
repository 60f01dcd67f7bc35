//! Writes a recovery plan into the survivors' Raft logs, and records it.

use std::collections::BTreeMap;
use std::time::{SystemTime, UNIX_EPOCH};

use anyhow::{Context as _, bail};
use pontoon_node::lineage::give_up_stores;
use pontoon_node::meta::{META_GROUP, MetaCommand, RecoveredGroup, RecoveryRecord, meta_command};
use pontoon_node::recovery::{Forced, batches};
use pontoon_node::{DriverStep, Failures};
use pontoon_raft_core::types::{EntryId, GroupId, StoreId};
use pontoon_storage::{Batch, LogStore};

use super::plan::{Plan, usage_error};
use crate::random::random_entry_id;
use crate::startup::data_dir::{log_options, wrong_state};

/// The file in a surviving store's data directory that lists the applied recovery plans, one JSON summary per
/// line.
const RECORD_FILE: &str = "RECOVERIES";

impl Plan {
    /// Applies the plan if `confirm` is its confirmation code. `note` is saved in the record of the recovery. After an
    /// interruption, planning and applying again completes the recovery.
    ///
    /// # Errors
    /// The code is that of another plan, a store has run since the plan was made, or a directory cannot be written.
    pub fn apply(&self, confirm: &str, note: &str, failures: &Failures) -> anyhow::Result<()> {
        apply(self, confirm, note, failures)
    }
}

/// Returns the registry commands of a recovery, which are appended to the meta group's log after its new
/// configuration.
fn commands(plan: &Plan, note: &str) -> anyhow::Result<Vec<(EntryId, MetaCommand)>> {
    let at_ms = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis();
    let summary = &plan.summary;
    let names: BTreeMap<_, _> = summary.groups.iter().map(|g| (g.group_id, g.group.clone())).collect();
    let group = |(id, forced): (&GroupId, &Forced)| RecoveredGroup {
        group: id.0,
        name: names.get(&id.0).cloned().unwrap_or_default(),
        last_index: forced.best.last_index.0,
        last_term: forced.best.last_term.0,
        may_have_lost: forced.may_have_lost,
        epoch: forced.epoch.0,
    };
    let record = RecoveryRecord {
        at_ms: u64::try_from(at_ms).unwrap_or(u64::MAX),
        note: note.to_owned(),
        lost: summary.lost.clone(),
        survivors: summary.survivors.clone(),
        groups: plan.forced.iter().map(group).collect(),
    };
    let kick = |store: &StoreId| {
        meta_command::Change::RemoveStore(meta_command::RemoveStore { store: store.0, kick: true })
    };
    let changes = plan.lost.iter().map(kick).chain([meta_command::Change::RecordRecovery(record)]);
    changes.map(|change| Ok((random_entry_id()?, MetaCommand { change: Some(change) }))).collect()
}

fn apply(plan: &Plan, confirm: &str, note: &str, failures: &Failures) -> anyhow::Result<()> {
    let Some(code) = &plan.summary.confirm else {
        return Err(usage_error("the plan is empty or cannot be applied; `pontoon recover plan` shows why"));
    };
    if code != confirm {
        return Err(usage_error(format!(
            "--confirm {confirm} does not match this plan; run `pontoon recover plan` with the same directories, which \
             prints the current plan and its confirmation code"
        )));
    }
    let commands = commands(plan, note)?;
    let mut logs = BTreeMap::new();
    for (store, dir) in &plan.directories {
        let (log, _) = LogStore::open(&dir.join("log"), log_options()).map_err(wrong_state)?;
        logs.insert(*store, log);
    }
    for (group, forced) in &plan.forced {
        let now = logs.get(&forced.best.replica.store).and_then(|log| log.group(*group));
        if now.is_none_or(|now| now.last_index != forced.best.last_index) {
            return Err(usage_error(format!(
                "group {group} has changed since the plan was made: a store was started meanwhile; stop it, and plan again"
            )));
        }
    }
    // First fence the lost stores on every survivor, so that none of them can undo the later steps. If the command is
    // interrupted, applying the same plan again completes it.
    for log in logs.values() {
        failures.around(DriverStep::GiveUpStores, || give_up_stores(log, &plan.lost))?;
    }
    let mut batches = batches(&plan.forced, &commands);
    // Write the meta group's batch, which changes the registry, last. The registry then records only
    // completed work.
    let meta = plan.forced.get(&META_GROUP).map(|forced| forced.best.replica.store);
    let last = meta.and_then(|store| Some((store, batches.remove(&store)?)));
    let last = last.map(|(store, batch)| (DriverStep::RecoverRegistry, store, batch));
    let others = batches.into_iter().map(|(store, batch)| (DriverStep::RecoverGroups, store, batch));
    for (step, store, batch) in others.chain(last) {
        let log = logs.get(&store).context("a batch for a directory that was not given")?;
        failures
            .around(step, || write(log, batch))
            .with_context(|| format!("{}", plan.directories[&store].display()))?;
    }
    drop(logs);
    let line = serde_json::to_string(&plan.summary)?;
    for dir in plan.directories.values() {
        failures
            .around(DriverStep::NoteRecovery, || record(dir, &line))
            .with_context(|| format!("cannot record the recovery in {}", dir.display()))?;
    }
    Ok(())
}

/// Writes a batch and waits until it is durable.
fn write(log: &LogStore, batch: Batch) -> anyhow::Result<()> {
    let (done, written) = std::sync::mpsc::channel();
    log.submit(
        batch,
        Box::new(move |result| {
            // The send cannot fail, because this function waits on the receiver below.
            let _ = done.send(result);
        }),
    );
    match written.recv() {
        Ok(Ok(())) => Ok(()),
        Ok(Err(error)) => Err(anyhow::Error::new(error)),
        Err(_) => bail!("the log store has stopped"),
    }
}

fn record(dir: &std::path::Path, line: &str) -> std::io::Result<()> {
    use std::io::Write as _;
    let mut file = std::fs::File::options().create(true).append(true).open(dir.join(RECORD_FILE))?;
    writeln!(file, "{line}")?;
    file.sync_all()?;
    // Sync the directory, because the file may be new.
    std::fs::File::open(dir)?.sync_all()
}
