//! Stops a keyspace whose standby is being promoted.
//!
//! A fence is stored as an alarm of a type that etcd does not have, with the fence's id as the member. It is thus ordered with the
//! keyspace's writes, and earlier releases still open the data.

use bytes::Bytes;
use pontoon_proto::etcdserverpb::AlarmRequest;
use pontoon_proto::etcdserverpb::alarm_request::AlarmAction;

use crate::command::Command;
use crate::mvcc::control::FENCE_ALARM;
use crate::mvcc::state::Keyspace;

impl Keyspace {
    /// The id of the newest fence that stops this keyspace; `None` if it serves clients.
    #[must_use]
    pub fn fence(&self) -> Option<u64> {
        self.control().fences().next_back()
    }

    /// Returns the commands, in order, after which `wanted` is the keyspace's only fence.
    #[must_use]
    pub fn fence_commands(&self, wanted: Option<u64>) -> Vec<Bytes> {
        let command = |action: AlarmAction, member_id| {
            Command::Alarm(AlarmRequest { action: action.into(), member_id, alarm: FENCE_ALARM }).encode()
        };
        let control = self.control();
        let missing = wanted.filter(|wanted| control.fences().all(|id| id != *wanted));
        let outdated = control.fences().filter(|id| Some(*id) != wanted);
        let raise = missing.map(|id| command(AlarmAction::Activate, id));
        raise.into_iter().chain(outdated.map(|id| command(AlarmAction::Deactivate, id))).collect()
    }
}
