//! Adds replicas to a shard and removes them.

use pontoon_raft_core::types::GroupId;
use tokio::sync::oneshot;

use crate::apply::Work;
use crate::error::StopReason;
use crate::group_host::GroupHost;
use crate::peers::origins::Origin;
use crate::shard::Shard;

impl Shard {
    /// Adds a replica to this shard. For a new group, `is_first` says whether this replica should be its
    /// first leader.
    pub(crate) fn open(
        &mut self,
        now: u64,
        mut host: Box<GroupHost>,
        is_first: Option<bool>,
        origin: Option<Origin>,
    ) {
        let group = host.shared.id;
        if let Some(closed) = self.closed.remove(&group) {
            host.inherit(closed);
        }
        let while_dormant = self.dormant.end(group);
        let is_suspended = host.core.are_elections_suspended();
        if is_suspended {
            match while_dormant {
                Some(_) => self.elections.starting.add_needed(group),
                None => self.elections.starting.add(now, &host.core, group, is_first),
            }
        }
        if let Some(origin) = origin {
            self.checks.open(&host, origin);
        }
        self.groups.insert(group, host);
        self.on(group, |_| ());
        for message in self.elections.early.take(group).into_iter().chain(while_dormant.unwrap_or_default()) {
            self.receive(now, group, message);
        }
        if is_first == Some(true) && !is_suspended {
            // If this replica cannot campaign, another one does after its election timeout.
            let _ = self.campaign(now, group);
        }
    }

    pub(crate) fn close(&mut self, group: GroupId, done: Option<oneshot::Sender<()>>) {
        let Some(mut host) = self.groups.remove(&group) else { return };
        host.flow.close(group, &self.flow);
        self.checks.close(group);
        self.repairs.snapshot_permit.leave(group);
        self.closed.insert(group, host.closed());
        host.shared.stop(StopReason::Closed);
        self.observers.activity.led(host.shared.leader(), None);
        self.observers.activity.changed(&[(group, host.shared.commit())]);
        self.observers.suspects.remove(group);
        self.timers.set(group, &mut host.timer, None);
        self.apply.send(host.shared.worker, Work::Close(group, done));
    }
}
