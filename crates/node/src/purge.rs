//! Removes the bytes of permanently deleted groups from this store's files, and tells which groups may still be in them.
//!
//! The reconciler destroys a deleted group's replica, which leaves garbage in files that all groups share. So does a replica
//! that was moved away long before. The log keeps a tombstone of each, so a purge is *pending* if the registry has deleted a
//! group of which the log has a replica or a tombstone, and no note of the log says that this replica was erased. All three
//! are durable, so a restart loses nothing.
//!
//! One *pass* erases the log and the states for all pending purges.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join;
use pontoon_platform::task::{in_order, spawn_blocking};
use pontoon_platform::time::Instant;
use pontoon_raft_core::types::{GroupId, ReplicaId};
use pontoon_storage::internal::ErasureStatus;
use pontoon_storage::{LogStore, NoteError};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::error::describe;
use crate::meta::Registry;
use crate::node::Node;
use crate::reconcile::HostError;

/// The time within which a running store removes a purged group from its files.
pub const PURGE_TIME_MAX: Duration = Duration::from_secs(600);

/// A pass becomes urgent background work when one of its purges has been pending for this long.
const URGENT_AFTER: Duration = Duration::from_secs(240);
/// The pause after a pass is this many times its duration, within the bounds below. Purges gather meanwhile.
const PAUSE_FACTOR: u32 = 4;
const PAUSE_MIN: Duration = Duration::from_secs(10);
const PAUSE_MAX: Duration = Duration::from_secs(60);
/// The delay before the pending purges are listed, in which the reconciler destroys their replicas.
const GATHER_DELAY: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A note covers this many consecutive group ids. For each it has the number of the erased replica or 0, as a little-endian `u64`.
const GROUPS_PER_NOTE: u64 = 256;

fn note_key(group: GroupId) -> String {
    format!("erased-{}", group.0 / GROUPS_PER_NOTE)
}

fn place_in_note(group: GroupId) -> std::ops::Range<usize> {
    let start = (group.0 % GROUPS_PER_NOTE) as usize * size_of::<u64>();
    start..start + size_of::<u64>()
}

fn is_erased(log: &LogStore, group: GroupId, replica: ReplicaId) -> bool {
    log.note(&note_key(group))
        .is_some_and(|it| it.get(place_in_note(group)) == Some(&replica.number.to_le_bytes()))
}

/// Durably records that these replicas are in no file. Blocks.
fn note_erased(log: &LogStore, replicas: &[(GroupId, ReplicaId)]) -> Result<(), NoteError> {
    for part in replicas.chunk_by(|a, b| a.0.0 / GROUPS_PER_NOTE == b.0.0 / GROUPS_PER_NOTE) {
        let key = note_key(part[0].0);
        let mut note = log.note(&key).unwrap_or_default().to_vec();
        for (group, replica) in part {
            let place = place_in_note(*group);
            note.resize(note.len().max(place.end), 0);
            note[place].copy_from_slice(&replica.number.to_le_bytes());
        }
        log.put_note(&key, &note)?;
    }
    Ok(())
}

/// Returns the groups that `registry` has deleted and that this store's files may still hold, sorted.
#[must_use]
pub fn pending(log: &LogStore, registry: &Registry) -> Vec<GroupId> {
    let known = log.known_replicas().into_iter();
    let pending =
        known.filter(|(group, replica)| registry.is_deleted(*group) && !is_erased(log, *group, *replica));
    pending.map(|(group, _)| group).collect()
}

/// Returns the number of groups that were permanently deleted.
#[must_use]
pub fn deletions(registry: &Registry) -> u64 {
    registry.next_group.saturating_sub(1 + registry.groups.len() as u64)
}

/// Runs a pass whenever purges are pending, until the registry stops. `erase_states` removes the states of groups from the
/// files, and is urgent from the given time on. It must wait or fail while such a group has a state.
pub async fn run<F: Future<Output = Result<(), HostError>>>(
    node: Node,
    mut registry: watch::Receiver<Arc<Registry>>,
    erase_states: impl Fn(BTreeSet<GroupId>, Instant) -> F,
) {
    let log = node.log();
    // The time at which each pending purge was first seen, and the replicas that have left only the log.
    let (mut seen, mut left_log) = (BTreeMap::new(), Vec::new());
    loop {
        sleep(GATHER_DELAY).await;
        let (current, now) = (Arc::clone(&registry.borrow_and_update()), Instant::now());
        let (groups, known_deletions) = (pending(log, &current), deletions(&current));
        drop(current);
        seen = groups.into_iter().map(|group| (group, seen.get(&group).copied().unwrap_or(now))).collect();
        let Some(urgent_at) = seen.values().min().map(|first| *first + URGENT_AFTER) else {
            // The timeout covers a replica that the reconciler opens by an older registry.
            if timeout(PAUSE_MAX, until_deletion(&mut registry, known_deletions)).await == Ok(false) {
                return;
            }
            continue;
        };
        let due: Vec<_> = seen.keys().filter_map(|group| Some((*group, log.tombstone(*group)?))).collect();
        if due.is_empty() {
            continue;
        }
        let of_log = async {
            if due != left_log {
                erase_log(log, urgent_at).await?;
                left_log.clone_from(&due);
            }
            Ok(())
        };
        let of_states = erase_states(due.iter().map(|(group, _)| *group).collect(), urgent_at);
        let (of_log, of_states): (Result<(), HostError>, _) = join(of_log, of_states).await;
        let (groups, log) = (due.len(), log.clone());
        let noted = async {
            of_log.and(of_states)?;
            Ok::<_, HostError>(spawn_blocking(move || note_erased(&log, &due)).await??)
        };
        let obstacle = noted.await.err().map(|error| describe(&*error));
        match &obstacle {
            None => tracing::info!(groups, took = ?now.elapsed(), "removed deleted groups from the files"),
            Some(error) if node.purge_obstacle() != obstacle => {
                tracing::warn!(groups, error, "cannot remove deleted groups from the files yet");
            }
            Some(_) => {}
        }
        node.set_purge_obstacle(obstacle);
        sleep((now.elapsed() * PAUSE_FACTOR).clamp(PAUSE_MIN, PAUSE_MAX)).await;
    }
}

/// Waits until the registry has another number of [`deletions`] than `known`. Returns `false` if it stops first.
pub async fn until_deletion(registry: &mut watch::Receiver<Arc<Registry>>, known: u64) -> bool {
    while deletions(&registry.borrow_and_update()) == known {
        if in_order(registry.changed()).await.is_err() {
            return false;
        }
    }
    true
}

async fn erase_log(log: &LogStore, urgent_at: Instant) -> Result<(), HostError> {
    log.begin_erasure(urgent_at);
    loop {
        sleep(POLL_INTERVAL).await;
        match log.erasure() {
            ErasureStatus::Running => {}
            ErasureStatus::Done => return Ok(()),
            ErasureStatus::Stopped => {
                return Err("the log's disk is low on space, or cannot be written".into());
            }
        }
    }
}
