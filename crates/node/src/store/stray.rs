//! Handles a *stray* data directory: one whose store was meant to join a cluster, but was first started without
//! [`join`](crate::StoreBuilder::join), and so began a cluster of its own.
//!
//! The directory alone does not show that, because a founder may also restart with `join`. The store therefore asks the other
//! stores in its member list for their cluster. It discards a stray directory only if that has never held a command.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use pontoon_platform::fs::{self, File};
use pontoon_raft_core::types::{GroupId, LogIndex, Payload, StoreId};
use pontoon_storage::LogStore;
use pontoon_transport::internal::calls::Caller;
use prost::Message as _;

use super::bootstrap::Members;
use super::error::StoreError;
use super::managed::Managed;
use super::members::IDLE_INTERVAL;
use super::wire::{self, Call, Request, Roster};
use crate::lineage::awaits_introduction;
use crate::meta::META_GROUP;

/// The time for which the other stores' responses may delay a start. Founders that start together do not respond yet.
const ASK_TIMEOUT: Duration = Duration::from_secs(3);
/// The name of a discarded log until its files are deleted.
const DISCARDED_LOG: &str = "log.discarded";

/// The evidence about a data directory that the stores in the member list provide.
pub(super) enum Verdict {
    /// The directory belongs to their cluster, or nothing suggests otherwise.
    Belongs,
    /// This store belongs to another cluster than the directory.
    Stray(StoreId),
    /// No store has responded.
    Unknown,
}

/// Asks the other members for their cluster, if the directory is a founder's, and has never been accepted by its other founders or
/// does not know one of the members.
pub(super) async fn examine(log: &LogStore, caller: &Caller, members: &Members) -> Verdict {
    let Some((header, own)) = log.header().zip(Roster::read(log).ok().flatten()) else {
        return Verdict::Belongs;
    };
    let has_only_founders = own.stores.iter().map(|store| &store.store).eq(&own.founders);
    let lacks_member = members.keys().any(|store| !own.founders.contains(&store.0));
    if own.number > 1 || !has_only_founders || !(lacks_member || awaits_introduction(log)) {
        return Verdict::Belongs;
    }
    let request = &Request::new(Call::Cluster(()));
    let ask = |(store, address): (StoreId, String)| async move {
        let response = tokio::time::timeout(ASK_TIMEOUT, wire::call(caller, &address, request)).await;
        Some((store, Roster::decode(response.ok()?.ok()?).ok()?))
    };
    let others = Vec::from_iter(members.clone().into_iter().filter(|(store, _)| *store != header.store));
    let mut verdict = if others.is_empty() { Verdict::Belongs } else { Verdict::Unknown };
    for (store, theirs) in join_all(others.into_iter().map(ask)).await.into_iter().flatten() {
        if (theirs.cluster, &theirs.founders) == (own.cluster, &own.founders) {
            return Verdict::Belongs;
        }
        verdict = Verdict::Stray(store);
    }
    verdict
}

/// Repeats an examination whose verdict was unknown, and stops the store if its directory is stray.
pub(super) async fn examine_later(managed: Arc<Managed>, members: Members) {
    loop {
        tokio::time::sleep(IDLE_INTERVAL).await;
        match examine(managed.node.log(), &managed.caller, &members).await {
            Verdict::Unknown => {}
            Verdict::Stray(other) => return managed.node.fail_store(&describe(other)),
            Verdict::Belongs => return,
        }
    }
}

fn describe(other: StoreId) -> String {
    format!(
        "its data directory was first started without `StoreBuilder::join`, and does not belong to the cluster of store {}",
        other.0
    )
}

/// Returns whether the group may have had a command. An unreadable log counts as one that has.
fn has_had_commands(log: &LogStore, group: GroupId) -> bool {
    let Some(state) = log.group(group) else { return false };
    let mut next = state.first_index;
    while state.snapshot.index == LogIndex::ZERO && next <= state.last_index {
        let entries = log.entries(group, next..state.last_index.next(), 1 << 20).unwrap_or_default();
        match entries.last() {
            Some(last) if !entries.iter().any(|it| matches!(it.payload, Payload::Command(_))) => {
                next = last.index.next();
            }
            _ => return true,
        }
    }
    state.snapshot.index > LogIndex::ZERO
}

/// Closes the log of a stray directory, and empties the directory unless the data may be needed. `other` is the store that has
/// shown it to be stray. Blocks on disk I/O.
pub(super) fn discard(
    log: LogStore,
    dir: &Path,
    has_own_disk: bool,
    other: StoreId,
) -> Result<(), StoreError> {
    let groups = log.groups();
    let has_commands = groups.iter().any(|group| *group != META_GROUP && has_had_commands(&log, *group));
    // Other stores may have commands that this one lacks, and need its votes.
    let has_peers = !groups.is_empty() && Roster::read(&log)?.is_none_or(|roster| roster.stores.len() > 1);
    log.close();
    let problem = if has_commands || has_peers {
        "it has run as a cluster of its own, and may hold acknowledged commands; join with an empty directory. To save the \
         data first, start this one without `join`, and call `Store::export_group`"
            .to_owned()
    } else if has_own_disk {
        "it holds no commands; join with an empty directory and an empty `log_disk`".to_owned()
    } else if let Err(error) = remove_files(dir) {
        format!("it holds no commands, but cannot be emptied: {error}; delete {}", dir.display())
    } else {
        tracing::warn!(dir = %dir.display(), "discarded a data directory without commands that was first started without `join`");
        return Ok(());
    };
    Err(StoreError::Join { reason: format!("{}; {problem}", describe(other)) })
}

/// The log goes last and atomically, so that the next start repeats an interrupted removal.
fn remove_files(dir: &Path) -> io::Result<()> {
    let remove = |name| match fs::remove_dir_all(dir.join(name)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    };
    ["groups", "registry", DISCARDED_LOG].into_iter().try_for_each(remove)?;
    File::open(dir)?.sync_all()?;
    fs::rename(dir.join("log"), dir.join(DISCARDED_LOG))?;
    File::open(dir)?.sync_all()?;
    remove(DISCARDED_LOG)
}
