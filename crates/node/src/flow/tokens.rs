//! Handles the flow-control tokens that followers return, and wakes the groups that waited for them on any
//! shard.

use pontoon_raft_core::types::GroupId;
use pontoon_transport::Report;

use crate::peers::inbound::shard_of;
use crate::shard::{Input, Shard, mark};

impl Shard {
    /// Handles flow-control reports, in which remote followers say how much of the log they have absorbed.
    pub(crate) fn reports(&mut self, now: u64, reports: Vec<Report>) {
        let mut pools = self.flow.lock();
        for report in reports {
            if let Some(host) = self.groups.get_mut(&report.group)
                && host.core.id() == report.to
            {
                host.flow.reported(&mut pools, now, report.from, report.admitted);
            }
        }
        self.round.wakes.append(&mut pools.take_wakes());
    }

    /// Marks a group of this shard for processing, because flow-control tokens have become available for it.
    pub(crate) fn tokens_for(&mut self, group: GroupId) {
        match self.groups.get_mut(&group) {
            Some(host) => mark(&mut self.round.dirty, host),
            None => self.flow.lock().forget(group),
        }
    }

    /// Wakes the groups for which flow-control tokens have become available.
    pub(crate) fn wake_token_waiters(&mut self, now: u64) {
        self.round.wakes.append(&mut self.flow.pass(now));
        let shards = self.inboxes.all.len();
        for group in std::mem::take(&mut self.round.wakes) {
            let shard = &self.inboxes.all[shard_of(group, shards)];
            if shard.same_channel(&self.inboxes.own) {
                self.tokens_for(group);
            } else {
                let _ = shard.send(Input::TokensFor { groups: vec![group] });
            }
        }
    }
}
