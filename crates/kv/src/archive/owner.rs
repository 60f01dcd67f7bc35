//! Reads a replica's ownership state (`ownership.rs`), and builds the commands by which a standby's primary changes it.
//!
//! A fence is stored as an alarm of a type that etcd does not have, with the fence's id as the member. It is thus ordered with the
//! keyspace's writes, and earlier releases still open the data. The store proposes the alarm as the user `root`. With
//! authentication enabled, that user always exists and has the root role, so replicas of every release authorize the command.

use std::sync::atomic::Ordering;
use std::time::UNIX_EPOCH;

use bytes::Bytes;
use pontoon_platform::time::wall_clock;
use pontoon_proto::etcdserverpb::AlarmRequest;
use pontoon_proto::etcdserverpb::alarm_request::AlarmAction;
use pontoon_proto::v1::{MoveState, UnfinishedRestore};

use super::gate::FenceGate;
use crate::auth::{Caller, ROOT};
use crate::command::{Command, RestoreStep, of_caller};
use crate::engine::Engine;
use crate::mvcc::control::FENCE_ALARM;
use crate::mvcc::state::Keyspace;
use crate::ownership::{MOVE_FENCE, Ownership, Stage};

/// Returns the amount that a new owner adds to the Raft term in responses: the time in microseconds.
///
/// An earlier owner took its amount at an earlier time, and has had far fewer terms than microseconds since. That includes the
/// million terms of a recovery from quorum loss. The new owner thus passes terms that no backup shows.
pub(crate) fn term_base_now() -> u64 {
    wall_clock().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_micros() as u64)
}

impl Engine {
    /// The gate that every client of a keyspace or a log must pass.
    #[must_use]
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn fence_gate(&self) -> &FenceGate {
        &self.tables().fence_gate
    }

    /// Records whether the ownership log fences all keyspaces of the cluster, including future ones.
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn set_taken_over(&self, is_taken_over: bool) {
        self.tables().is_taken_over.store(is_taken_over, Ordering::Relaxed);
    }

    /// Whether a new keyspace would be fenced, as of this store's last read of the ownership log.
    #[must_use]
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn is_taken_over(&self) -> bool {
        self.tables().is_taken_over.load(Ordering::Relaxed)
    }
}

impl Keyspace {
    /// Waits at the store's [`FenceGate`].
    pub(crate) async fn pass_fence_gate(&self) -> Result<(), tonic::Status> {
        let is_stopped = || self.control().ownership(false) != Ownership::Serving;
        self.tables.fence_gate.pass(self.group(), is_stopped).await
    }

    /// The ownership state, by the locally applied state. `is_announced` tells whether the registry records a source for the
    /// keyspace. That record stays for ever, so that a replica which lags behind a load never serves its blank state.
    #[must_use]
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn ownership(&self, is_announced: impl FnOnce() -> bool) -> Ownership {
        // This check comes first: a load that begins in between is then seen below.
        let is_announced = self.revision() == 1 && is_announced() && self.is_blank();
        self.control().ownership(is_announced)
    }

    /// Whether this replica has applied no write, lease, user, compaction or finished restore.
    #[must_use]
    pub fn is_blank(&self) -> bool {
        self.revision() == 1
            && self.lease_count() == 0
            && self.control().auth.revision() == 1
            && !self.compact_revision().is_ok_and(|revision| revision >= 0)
    }

    /// The unfinished restore into this keyspace, by the locally applied state.
    #[must_use]
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn unfinished_restore(&self) -> Option<UnfinishedRestore> {
        let load = UnfinishedRestore::from(self.control().restore()?);
        // Earlier releases take `follows` to mean that the keyspace has its source's state, and a live source.
        Some(UnfinishedRestore { follows: load.follows && Stage::of(&load) != Stage::Loading, ..load })
    }

    /// Records that the continuous backup has the keyspace up to `revision`, and whether the keyspace was incoming then.
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn set_backed_up(&self, revision: i64, was_incoming: bool) {
        self.backed_up.store(if was_incoming { -revision } else { revision }, Ordering::Relaxed);
    }

    /// The revision up to which this store has backed the keyspace up; 0 if it has been opened since.
    #[must_use]
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn backed_up(&self) -> i64 {
        let revision = self.backed_up.load(Ordering::Relaxed);
        (if self.control().restore().is_some() { -revision } else { revision }).max(0)
    }

    /// Returns the command after which the keyspace reports greater terms than any other cluster has. The caller must check that
    /// the cluster version is at least 0.4.
    #[must_use]
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn raise_term_command() -> Bytes {
        Command::Restore(RestoreStep::RaiseTerm(term_base_now())).encode()
    }

    /// The id of the newest fence that stops this keyspace; `None` if it serves clients.
    #[must_use]
    pub fn fence(&self) -> Option<u64> {
        self.control().fences().next_back()
    }

    /// The id of the newest fence of a standby.
    #[must_use]
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn standby_fence(&self) -> Option<u64> {
        self.control().fences().rfind(|id| id & MOVE_FENCE == 0)
    }

    /// The state of the keyspace's moves to other clusters.
    #[must_use]
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn move_state(&self) -> MoveState {
        self.control().moves()
    }

    /// Returns the command that raises the revision by `by` and compacts to it, unless the keyspace has applied a raise with
    /// at least this id. The caller must check that the cluster version is at least 0.3.
    #[must_use]
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn raise_command(&self, id: u64, by: u64) -> Option<Bytes> {
        (id > self.control().raised()).then(|| Command::Restore(RestoreStep::Raise { id, by }).encode())
    }

    /// Returns the commands, in order, after which `wanted` is the keyspace's only fence of a standby. While the keyspace is
    /// being loaded, they need the cluster version 0.4.
    #[must_use]
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn fence_commands(&self, wanted: Option<u64>) -> Vec<Bytes> {
        let root = Caller::User { name: ROOT.into(), revision: u64::MAX };
        let control = self.control();
        let command = |action: AlarmAction, id| {
            if control.restore().is_some() {
                return Command::Restore(RestoreStep::Fence { id, is_set: action == AlarmAction::Activate })
                    .encode();
            }
            let alarm = AlarmRequest { action: action.into(), member_id: id, alarm: FENCE_ALARM };
            of_caller(&root, Command::Alarm(alarm).encode())
        };
        let missing = wanted.filter(|wanted| control.fences().all(|id| id != *wanted));
        let outdated = control.fences().filter(|id| Some(*id) != wanted && id & MOVE_FENCE == 0);
        let raise = missing.map(|id| command(AlarmAction::Activate, id));
        raise.into_iter().chain(outdated.map(|id| command(AlarmAction::Deactivate, id))).collect()
    }
}
