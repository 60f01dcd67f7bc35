//! Stops a keyspace whose standby is being promoted. `mvcc/hand_over.rs` sets the fence of a move.
//!
//! A fence is stored as an alarm of a type that etcd does not have, with the fence's id as the member. It is thus ordered with the
//! keyspace's writes, and earlier releases still open the data. The store proposes the alarm as the user `root`. With
//! authentication enabled, that user always exists and has the root role, so replicas of every release authorize the command.

use bytes::Bytes;
use pontoon_proto::etcdserverpb::AlarmRequest;
use pontoon_proto::etcdserverpb::alarm_request::AlarmAction;
use pontoon_proto::v1::MoveState;

use crate::auth::{Caller, ROOT};
use crate::command::{Command, RestoreStep, of_caller};
use crate::mvcc::control::FENCE_ALARM;
use crate::mvcc::hand_over::MOVE_FENCE;
use crate::mvcc::state::Keyspace;

impl Keyspace {
    /// The id of the newest fence that stops this keyspace; `None` if it serves clients.
    #[must_use]
    pub fn fence(&self) -> Option<u64> {
        self.control().fences().next_back()
    }

    /// The id of the newest fence of a standby.
    #[doc(hidden)]
    #[must_use]
    pub fn standby_fence(&self) -> Option<u64> {
        self.control().fences().rfind(|id| id & MOVE_FENCE == 0)
    }

    /// The state of the keyspace's moves to other clusters.
    #[doc(hidden)]
    #[must_use]
    pub fn move_state(&self) -> MoveState {
        self.control().moves()
    }

    /// Returns the command that raises the revision by `by` and compacts to it, unless the keyspace has applied a raise with
    /// at least this id. The caller must check that the cluster version is at least 0.3.
    #[doc(hidden)]
    #[must_use]
    pub fn raise_command(&self, id: u64, by: u64) -> Option<Bytes> {
        (id > self.control().raised()).then(|| Command::Restore(RestoreStep::Raise { id, by }).encode())
    }

    /// Returns the commands, in order, after which `wanted` is the keyspace's only fence of a standby.
    #[must_use]
    pub fn fence_commands(&self, wanted: Option<u64>) -> Vec<Bytes> {
        let root = Caller::User { name: ROOT.into(), revision: u64::MAX };
        let command = |action: AlarmAction, member_id| {
            let alarm = AlarmRequest { action: action.into(), member_id, alarm: FENCE_ALARM };
            of_caller(&root, Command::Alarm(alarm).encode())
        };
        let control = self.control();
        let missing = wanted.filter(|wanted| control.fences().all(|id| id != *wanted));
        let outdated = control.fences().filter(|id| Some(*id) != wanted && id & MOVE_FENCE == 0);
        let raise = missing.map(|id| command(AlarmAction::Activate, id));
        raise.into_iter().chain(outdated.map(|id| command(AlarmAction::Deactivate, id))).collect()
    }
}
