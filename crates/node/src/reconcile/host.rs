//! The interface between the reconciler and the owner of a store's state machines.

use std::collections::BTreeSet;

use pontoon_raft_core::types::{GroupId, ReplicaId};

use crate::meta::{GroupRecord, Registry};
use crate::node::{Node, Opening};
use crate::state_machine::StateMachine;

/// The error of a host's step.
pub type HostError = Box<dyn std::error::Error + Send + Sync>;

/// A replica that the registry places on this store, and that is not open.
#[derive(Clone, Debug)]
pub struct Placed {
    /// The group.
    pub record: GroupRecord,
    /// The id of this store's replica.
    pub own: ReplicaId,
    /// Whether the state of an earlier replica may remain, after a crash between deleting its log and deleting its state.
    pub has_leftover: bool,
}

/// A step of the reconciler, by which a host keeps its own tables up to date.
#[derive(Clone, Copy, Debug)]
pub enum Event<'a> {
    /// A group's record has changed.
    Changed {
        /// The previous record.
        before: &'a GroupRecord,
        /// The current record.
        now: &'a GroupRecord,
    },
    /// The local replica, or its absence, matches this record as far as it can now.
    Followed(&'a GroupRecord),
    /// The group is not in the registry, or its replica [stays closed](Host::stays_closed).
    Unused(GroupId),
    /// The replica is about to be closed, and must serve no more requests.
    Closing(GroupId),
    /// The replica is about to be destroyed.
    Destroying(GroupId),
    /// The replica's log and state are gone.
    Destroyed(GroupId),
    /// The replica cannot be opened, for this reason. The reconciler tries again.
    Unopened(&'a GroupRecord, &'a str),
    /// Whether all states without a Raft log have been found.
    Swept(bool),
}

/// The owner of a store's state machines.
pub trait Host: Send + Sync + 'static {
    /// Returns the store's node.
    fn node(&self) -> &Node;

    /// Returns whether the group's replica is open.
    fn is_open(&self, group: GroupId) -> bool;

    /// Returns whether the reconciler should leave a closed replica alone.
    fn stays_closed(&self, record: &GroupRecord) -> bool;

    /// Returns whether an open replica must be closed and opened again to follow its record.
    fn must_reopen(&self, _record: &GroupRecord) -> bool {
        false
    }

    /// Removes and returns the groups that clients are waiting for, which are opened first.
    fn take_urgent(&self) -> BTreeSet<GroupId> {
        BTreeSet::new()
    }

    /// Returns the groups in the host's tables that the registry does not list.
    fn unlisted(&self, _registry: &Registry) -> Vec<GroupId> {
        Vec::new()
    }

    /// Opens the replicas with [`open_replicas`], and makes them serve requests. Returns a result for each. Blocks.
    fn open(&self, placed: &[Placed]) -> Vec<Result<(), HostError>>;

    /// Returns the groups that have a state on this store. Blocks.
    ///
    /// # Errors
    /// The states cannot be listed.
    fn states(&self) -> Result<Vec<GroupId>, HostError>;

    /// Deletes the states of groups that have no Raft log. Blocks.
    ///
    /// # Errors
    /// A state cannot be deleted.
    fn destroy_states(&self, groups: &[GroupId]) -> Result<(), HostError>;

    /// Handles a step of the reconciler.
    fn notify(&self, event: Event<'_>);
}

/// Opens replicas with one sync of the log, and returns the read handle of each. `open_state` returns a replica's state
/// machine and that handle. An initial voter bootstraps its group if `bootstraps` holds; any other replica waits for the leader.
pub fn open_replicas<H>(
    node: &Node,
    placed: &[Placed],
    bootstraps: impl Fn(&GroupRecord) -> bool,
    open_state: impl Fn(&Placed) -> Result<(Box<dyn StateMachine>, H), HostError>,
) -> Vec<Result<H, HostError>> {
    let mut founding = Vec::new();
    let open = |placed: &Placed| {
        let ((machine, handle), Placed { record, own, .. }) = (open_state(placed)?, placed);
        let (group, voters) = (record.id(), record.founder_ids());
        let founds = voters.contains(own) && bootstraps(record);
        if founds {
            founding.push(Opening { group, voters, machine });
        } else {
            node.join_group(group, *own, machine)?;
        }
        Ok((handle, founds))
    };
    let opened: Vec<Result<_, HostError>> = placed.iter().map(open).collect();
    let mut founded = node.open_groups(founding).into_iter();
    let finish = |opened: Result<(H, bool), HostError>| {
        let (handle, founds) = opened?;
        if founds && let Some(founded) = founded.next() {
            founded?;
        }
        Ok(handle)
    };
    opened.into_iter().map(finish).collect()
}
