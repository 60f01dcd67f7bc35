//! Closes replicas to set their damaged states aside, or to take them back, as `repair.rs` asks. The reconciler does this
//! because it alone opens and closes replicas.

use futures_util::future::join_all;
use pontoon_kv::StoreError;
use pontoon_kv::repair::Damage;
use pontoon_node::Node;
use pontoon_node::internal::{LogDigest, Need};
use pontoon_platform::task::spawn_blocking;
use pontoon_raft_core::types::{GroupId, LogIndex};

use crate::replicas::directory::{KeyspaceDirectory, Swap};

static SWAPPED: LogDigest = LogDigest::new("setting more damaged states aside, or taking them back");

/// Carries out the requested swaps, and returns the groups that must be opened again.
pub(crate) async fn swap_states(node: &Node, damage: Damage, directory: &KeyspaceDirectory) -> Vec<GroupId> {
    let swaps = directory.take_swaps();
    if swaps.is_empty() {
        return Vec::new();
    }
    // The tasks fail only while the runtime shuts down.
    let (node_, damage_) = (node.clone(), damage.clone());
    let due =
        move || swaps.into_iter().filter(|(group, swap)| is_due(&node_, &damage_, *group, *swap)).collect();
    let swaps: Vec<_> = spawn_blocking(due).await.unwrap_or_default();
    let groups: Vec<_> = swaps.iter().map(|(group, _)| *group).collect();
    groups.iter().for_each(|group| directory.closing(*group));
    join_all(groups.iter().map(|group| node.reset_group(*group))).await;
    let node_ = node.clone();
    let swap_all = move || {
        // Check again, because the replica may have compacted its log or received a state before it closed.
        for (group, swap) in swaps.into_iter().filter(|(group, swap)| is_due(&node_, &damage, *group, *swap))
        {
            if let Err(error) = swap_one(&damage, group, swap) {
                tracing::error!(%group, %error, "cannot swap the state of a damaged replica");
            }
        }
    };
    let _ = spawn_blocking(swap_all).await;
    groups.iter().for_each(|group| _ = node.wake(*group, Need::Now));
    groups
}

fn is_due(node: &Node, damage: &Damage, group: GroupId, swap: Swap) -> bool {
    let Some(compacted) = node.log().group(group).map(|log| log.snapshot.index) else { return false };
    match swap {
        Swap::Fetch => damage.of(group).is_some() && damage.replacement_fits(group),
        Swap::Replay => {
            damage.of(group).is_some() && compacted == LogIndex::ZERO && damage.replacement_fits(group)
        }
        Swap::Failing => damage.replacement_fits(group),
        // The log must continue from the old state.
        Swap::TakeBack => damage.awaited_index(group).is_ok_and(|applied| applied >= Some(compacted)),
    }
}

fn swap_one(damage: &Damage, group: GroupId, swap: Swap) -> Result<(), StoreError> {
    if SWAPPED.should_log() {
        let what = match swap {
            Swap::Fetch => "setting a damaged state aside, and fetching a new one from the leader",
            Swap::Replay => "setting a damaged state aside, and rebuilding it from this store's log",
            Swap::Failing => {
                "its state machine fails repeatedly: setting the state aside, and fetching a new one"
            }
            Swap::TakeBack => {
                "no other store has an intact state: serving what is readable of the damaged one"
            }
        };
        tracing::warn!(%group, "{what}");
    }
    if swap == Swap::TakeBack { damage.take_back(group) } else { damage.set_aside(group) }
}
