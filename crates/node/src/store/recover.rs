//! Recovery from quorum loss, on the data directories of stopped stores. The algorithm is in `crate::recovery`.
//!
//! The recovery does not change the registry. A managed store removes the lost stores from it after its next start
//! (`reconcile.rs`).

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use pontoon_raft_core::types::{GroupId, LogIndex, StoreId};
use pontoon_storage::records::StoreRecords;
use pontoon_storage::{LogStore, Options};

use super::error::StoreError;
use crate::lineage::give_up_stores;
use crate::node::Node;
use crate::recovery::{Fate, Forced, Left, batches, decide};

/// Returns whether a recovery has declared the store lost, or the registry has removed it. Such a store must not be set
/// as a peer, because the transport rejects only stores that it does not know.
pub(super) fn is_lost(node: &Node, store: StoreId) -> bool {
    node.lineages().removed(store).is_some()
}

fn refused(reason: String) -> StoreError {
    StoreError::Recovery { reason }
}

/// A plan to continue without stores that are permanently lost, in groups that have no quorum without them.
///
/// **A recovery can lose acknowledged writes**, which the lost stores may have committed without the survivors. Use
/// [`Store::remove_store`](crate::Store::remove_store) if all groups have a quorum.
///
/// ```no_run
/// use pontoon_node::{Recovery, StoreId};
///
/// let recovery = Recovery::plan(["data/3"], [StoreId(1), StoreId(2)])?;
/// println!("{:#?}", recovery.groups());
/// recovery.apply()?;
/// # Ok::<_, pontoon_node::StoreError>(())
/// ```
#[derive(Debug)]
pub struct Recovery {
    /// The directory of each survivor's log, and the number of its last batch when the plan was made.
    logs: BTreeMap<StoreId, (PathBuf, u64)>,
    lost: BTreeSet<StoreId>,
    forced: BTreeMap<GroupId, Forced>,
}

/// The effect of a [`Recovery`] on a group that has lost its quorum.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RecoveredGroup {
    /// The stores of the voters after the recovery.
    pub voters: BTreeSet<StoreId>,
    /// The last entry of the most up-to-date surviving log. The recovery commits that whole log.
    pub last_index: LogIndex,
    /// Whether the lost stores were a quorum, and may have committed entries that no survivor has.
    pub may_lose_writes: bool,
}

impl Recovery {
    /// Plans a recovery from the data directories of stopped stores, and changes nothing. Blocks on disk I/O.
    ///
    /// # Errors
    /// A directory is in use or unreadable, the directories are not those of one cluster's survivors, or a group that
    /// has lost its quorum has a surviving voter in another directory.
    pub fn plan(
        dirs: impl IntoIterator<Item = impl Into<PathBuf>>,
        lost: impl IntoIterator<Item = StoreId>,
    ) -> Result<Self, StoreError> {
        let mut plan =
            Self { logs: BTreeMap::new(), lost: lost.into_iter().collect(), forced: BTreeMap::new() };
        let (mut cluster, mut groups) = (None, BTreeMap::<GroupId, Vec<Left>>::new());
        for dir in dirs.into_iter().map(Into::<PathBuf>::into) {
            let records = StoreRecords::read(&dir.join("log"), &[])?;
            records.refused.map_or(Ok(()), Err)?;
            let problem = match records.header {
                None => "holds no store",
                Some(header) if *cluster.get_or_insert(header.cluster) != header.cluster => {
                    "belongs to another cluster"
                }
                Some(header) if plan.lost.contains(&header.store) => {
                    "belongs to a store that is listed as lost"
                }
                Some(header) if plan.logs.contains_key(&header.store) => {
                    "belongs to the same store as another directory"
                }
                Some(header) => {
                    plan.logs.insert(header.store, (dir.join("log"), records.last_batch));
                    records
                        .groups
                        .iter()
                        .for_each(|(id, it)| groups.entry(*id).or_default().extend(Left::of(it)));
                    continue;
                }
            };
            return Err(refused(format!("{} {problem}; leave it out", dir.display())));
        }
        if plan.logs.is_empty() || plan.lost.is_empty() {
            return Err(refused("name at least one surviving directory and one lost store".to_owned()));
        }
        for (group, left) in groups {
            match decide(&left, &BTreeSet::new(), &plan.lost) {
                Fate::Intact | Fate::Gone => {}
                Fate::Forced(forced) => drop(plan.forced.insert(group, *forced)),
                Fate::Missing(stores) => {
                    return Err(refused(format!(
                        "group {group} also has voters on the stores {:?}; add their directories, or list them as lost",
                        Vec::from_iter(stores.iter().map(|store| store.0))
                    )));
                }
            }
        }
        Ok(plan)
    }

    /// Returns the groups that get new voters. Group 0 is the registry of a managed cluster. Groups that have a quorum,
    /// or no replica in the given directories, are not listed.
    #[must_use]
    pub fn groups(&self) -> BTreeMap<GroupId, RecoveredGroup> {
        let describe = |forced: &Forced| RecoveredGroup {
            voters: forced.voters.iter().map(|voter| voter.store).collect(),
            last_index: forced.best.last_index,
            may_lose_writes: forced.may_have_lost,
        };
        self.forced.iter().map(|(group, forced)| (*group, describe(forced))).collect()
    }

    /// Writes the plan to the directories. The survivors reject the lost stores permanently from then on. After an
    /// interruption, plan and apply again. Blocks on disk I/O.
    ///
    /// # Errors
    /// A store has run since the plan was made, or a directory cannot be written.
    pub fn apply(self) -> Result<(), StoreError> {
        let mut logs = BTreeMap::new();
        for (store, (dir, last_batch)) in &self.logs {
            if StoreRecords::read(dir, &[])?.last_batch != *last_batch {
                return Err(refused(format!(
                    "store {} has run since the plan was made; plan again",
                    store.0
                )));
            }
            logs.insert(*store, LogStore::open(dir, Options::default())?.0);
        }
        // First fence the lost stores on every survivor, so that none of them can undo the new configurations.
        logs.values().try_for_each(|log| give_up_stores(log, &self.lost))?;
        for (store, batch) in batches(&self.forced, &[]) {
            logs[&store].commit(batch).map_err(|error| refused(format!("store {}: {error}", store.0)))?;
        }
        logs.into_values().for_each(LogStore::close);
        Ok(())
    }
}
