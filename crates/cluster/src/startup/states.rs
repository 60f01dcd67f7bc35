//! Opens the state-machine data in the `kv` and `meta` directories, and recovers lost data from other stores. Votes and
//! entries are in `log`, so a store with peers survives the loss of this data.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use anyhow::Context as _;
use pontoon_kv::repair::Damage;
use pontoon_kv::{Engine, EngineOptions};
use pontoon_node::Node;
use pontoon_platform::task::spawn_blocking;
use pontoon_raft_core::types::{GroupId, LogIndex};
use pontoon_registry::{META_GROUP, Registry};
use pontoon_storage::LogStore;

use super::losses::{self, Loss, is_only_replica};
use pontoon_common::UsageError;

/// The polling interval of the key-value engine's background maintenance.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Polling interval while the store waits for its registry, without which it cannot start.
const REGISTRY_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Opens the key-value engine. An engine without a usable manifest is quarantined and replaced by an empty one, if all
/// states can be rebuilt from other replicas or from the log. Damaged pages are repaired later, state by state.
///
/// # Errors
/// The engine cannot be opened, or it is damaged and holds the only copy of some state.
pub fn open(kv: &Path, options: &EngineOptions, log: &LogStore) -> anyhow::Result<Engine> {
    let engine = open_or_quarantine(kv, options, log)?;
    engine.report_space_to(log.space_report());
    engine.share_background(log.background().clone());
    Ok(engine)
}

fn open_or_quarantine(kv: &Path, options: &EngineOptions, log: &LogStore) -> anyhow::Result<Engine> {
    let cannot = || format!("cannot open {}", kv.display());
    let damage = match Engine::open(kv, options) {
        Err(error) if error.is_damage() => error,
        opened => return opened.with_context(cannot),
    };
    if Damage::restore_markers(kv).with_context(cannot)? {
        return open_or_quarantine(kv, options, log);
    }
    let only_here = only_here(log).with_context(cannot)?;
    if !only_here.is_empty() {
        // Use the damaged key-value engine if possible: partly readable data is better than losing a group's
        // only copy.
        if Engine::clear_suspect_marker(kv).with_context(cannot)? {
            tracing::error!(error = %damage, "the key-value engine is damaged, but holds the only copy of some data: \
                using it as it is");
            return open_or_quarantine(kv, options, log);
        }
        let groups: Vec<_> = only_here.iter().map(ToString::to_string).collect();
        return Err(UsageError::new(format!(
            "{}: {damage}; the only replica of group {} is in it, so no other store can restore that state; put back the \
             contents of {}, or export them with `pontoon salvage` and move that directory away: groups with other replicas \
             are then fetched from those, and the remaining keyspaces must be deleted, and restored from a backup or the export",
            kv.display(),
            groups.join(", "),
            kv.display(),
        ))
        .into());
    }
    tracing::error!(
        error = %damage,
        "the key-value engine is damaged: its files are quarantined, and the states of all groups are fetched from the other stores"
    );
    Engine::quarantine(kv)
        .with_context(|| format!("cannot quarantine the damaged files in {}", kv.display()))?;
    Engine::open(kv, options).with_context(cannot)
}

/// Returns the groups whose state exists only in this engine: they have no other replica, and their log cannot rebuild it.
fn only_here(log: &LogStore) -> anyhow::Result<Vec<GroupId>> {
    let mut only_here = Vec::new();
    for group in log.groups().into_iter().filter(|group| *group != META_GROUP) {
        if is_only_replica(log, group)? && Loss::in_log(log, group, LogIndex::ZERO).is_some() {
            only_here.push(group);
        }
    }
    Ok(only_here)
}

/// Fails if a single store lacks acknowledged writes. `registry` is as of the index `registry_applied`.
pub(crate) fn check_complete(
    dir: &Path,
    log: &LogStore,
    engine: &Engine,
    registry_applied: LogIndex,
    registry: &Registry,
) -> anyhow::Result<()> {
    if is_only_replica(log, META_GROUP)? {
        let (mut applied, mut lost) = (engine.damage().applied_indexes()?, BTreeMap::new());
        applied.insert(META_GROUP, registry_applied);
        for group in log.groups() {
            if let Some(loss) = Loss::in_log(log, group, applied.get(&group).copied().unwrap_or_default())
                && is_only_replica(log, group)?
            {
                lost.insert(group, loss);
            }
        }
        let name_of = |group| registry.group(group).map(|record| record.name.clone());
        if let Some(refusal) = losses::refusal(dir, &lost, name_of) {
            return Err(UsageError::new(refusal).into());
        }
    }
    losses::end_acceptance(dir).context("cannot write to the data directory")
}

/// Fetches the registry from the other stores after it was lost locally, and waits until it is restored.
pub async fn fetch_registry(node: &Node) {
    if let Err(alone) =
        node.try_replace_state(META_GROUP, "the registry's checkpoint was missing at start-up").await
    {
        // The registry has no other replica, so the local Raft log has all of its entries.
        tracing::warn!(%alone, "rebuilding the registry from this store's own log");
        return;
    }
    while node.lost_states().contains(&META_GROUP) {
        tokio::time::sleep(REGISTRY_POLL_INTERVAL).await;
    }
}

/// Deletes the quarantined files of a damaged engine once all groups have their states again, and then waits for ever.
pub async fn monitor_engine(engine: Engine, node: Node) {
    // Files are quarantined only at start-up, so the loop ends once they are gone.
    let mut has_quarantined_files = true;
    while has_quarantined_files {
        tokio::time::sleep(POLL_INTERVAL).await;
        let (engine, node) = (engine.clone(), node.clone());
        let looked = spawn_blocking(move || {
            if engine.has_quarantined_files() && is_complete(&engine, &node) && !engine.is_suspect() {
                // The new states must be durable before the old ones go.
                match engine.damage().persist().and_then(|()| engine.delete_quarantined_files()) {
                    Ok(()) => tracing::info!(
                        "all groups have recovered their states: removed the quarantined files"
                    ),
                    Err(error) => {
                        tracing::warn!(%error, "cannot remove the files of the damaged key-value engine");
                    }
                }
            }
            engine.has_quarantined_files()
        });
        // The task fails only while the runtime shuts down.
        has_quarantined_files = looked.await.unwrap_or(true);
    }
    std::future::pending::<()>().await;
}

/// Returns whether every replica on this store has its state-machine data, so that none is still to be
/// fetched from another store.
pub(crate) fn is_complete(engine: &Engine, node: &Node) -> bool {
    let is_there = |group: &GroupId| node.progress(*group).is_some() || node.dormant_at(*group).is_some();
    node.lost_states().is_empty()
        && node.log().groups().iter().all(is_there)
        && engine.keyspaces().iter().all(|keyspace| !keyspace.is_withheld())
}
