//! The fast path for heartbeats. With thousands of groups, most of a shard's events are heartbeats that change
//! nothing. Those skip the full processing of [`Shard::finish_round`], which costs ten times as much.

use pontoon_raft_core::message::{Body, Message};
use pontoon_raft_core::types::GroupId;
use pontoon_storage::Space;
use pontoon_transport::internal::ReplicaCheck;

use crate::config::CROWDED_GROUPS;
use crate::elections::hand_over::{DiskHealth, SpaceState};
use crate::group_host::GroupHost;
use crate::meta::META_GROUP;
use crate::peers::health::test_disk;
use crate::repair::state_fetch;
use crate::shard::timers::Timer;
use crate::shard::{Shard, deadline, mark, set_timer, standing};

impl Shard {
    /// Handles a Raft message.
    pub(crate) fn receive(&mut self, now: u64, group: GroupId, message: Message) {
        let Some(host) = self.groups.get_mut(&group) else {
            if let Some(message) = self.dormant.receive(group, message) {
                // The group is not open on this store. Buffer the message if it is a vote request. Raft
                // retransmits any other message that matters.
                self.elections.early.keep(now, group, message);
            }
            return;
        };
        let Some(message) = self.checks.filter(host, now, message) else { return };
        if message.term >= host.core.term()
            && standing::note_message(&self.observers.suspects, host, &message.body)
        {
            mark(&mut self.round.dirty, host);
        }
        let disk = DiskHealth::of(&self.log);
        let asks_to_lead = matches!(message.body, Body::TimeoutNow);
        if disk.declines(&host.core, &host.hand_over.admission, &self.elections.full_disks, &message.body)
            || (asks_to_lead && host.repair.lost.is_some())
        {
            tracing::debug!(%group, message = %message.body, "ignored a message: the disk hangs or is full, or the state is lost");
            if asks_to_lead && !host.core.is_leader() {
                self.transport.decline_transfer(message.from.store, group);
            }
            if asks_to_lead {
                test_disk(&self.log);
            }
            return;
        }
        if self.failures.is_armed() {
            self.failures.received(&message);
        }
        if asks_to_lead && !host.core.is_leader() {
            host.leadership.asked_to_lead = true;
        }
        let is_beat = matches!(message.body, Body::Heartbeat(_) | Body::HeartbeatReply { .. });
        let is_quiet = is_beat && is_quiet(host, now, disk);
        Self::note_for_lost(host, now, &message);
        if let Err(error) = host.core.step(now, message) {
            tracing::debug!(%group, %error, "rejected a message");
        }
        self.after_beat(group, is_quiet);
    }

    /// Handles checks from other replicas, and then the Raft messages that waited for them.
    pub(crate) fn receive_checks(&mut self, now: u64, checks: Vec<ReplicaCheck>) {
        for check in checks {
            let group = check.group;
            let Some(host) = self.groups.get(&group) else { continue };
            for message in self.checks.receive(host, check) {
                self.receive(now, group, message);
            }
        }
    }

    /// Ticks up to `max` groups whose deadlines have expired.
    pub(crate) fn tick_groups(&mut self, now: u64, disk: DiskHealth, max: usize) {
        for _ in 0..max {
            let Some(group) = self.timers.pop_expired(now) else { break };
            let Some(host) = self.groups.get_mut(&group) else { continue };
            host.timer = Timer::default();
            host.core.set_quiesce_after(self.config.quiesce_after_ms(self.timers.count()));
            let is_quiet = is_quiet(host, now, disk);
            if self.timers.count() > CROWDED_GROUPS && suspend_idle_election(host, now) {
                self.elections.starting.add_own(group);
            } else if self.elections.pauses.is_resuming(now) && !host.core.is_leader() {
                host.hand_over.hold_until = Some(now + (host.core.election_timer_ms() / 4).max(1));
            } else if state_fetch::postpones_election(host, now) {
                // This replica has lost its state, so its election is postponed to let other replicas
                // campaign first.
            } else if !self.failures.is_armed() || !self.failures.postpones_election(host, now) {
                host.hand_over.tick(&mut host.core, group, now, disk, &self.linked, &self.transport);
            }
            self.after_beat(group, is_quiet);
        }
    }

    /// Runs after a group has handled a message or a tick. If that produced only heartbeats, sends them
    /// directly; otherwise marks the group for full processing at the end of this event-loop iteration.
    /// `is_quiet` is the result of [`is_quiet`] from before the event.
    fn after_beat(&mut self, group: GroupId, is_quiet: bool) {
        let Some(host) = self.groups.get_mut(&group) else { return };
        let outgoing = &mut self.round.outgoing;
        let is_quiet = is_quiet && !self.failed && !self.failures.is_armed();
        if is_quiet && host.core.take_heartbeats(|message| outgoing.push(group, message)) {
            set_timer(&mut self.timers, host);
        } else {
            mark(&mut self.round.dirty, host);
        }
    }
}

/// Suspends the due election of a leaderless replica for which no request waits. Returns whether it did.
fn suspend_idle_election(host: &mut GroupHost, now: u64) -> bool {
    let is_due = host.core.leader().is_none() && host.core.next_deadline().is_some_and(|at| at <= now);
    let is_needed = || {
        host.shared.id == META_GROUP
            || host.repair.lost.is_some()
            || !(host.reads.waiting.is_empty()
                && host.reads.in_flight.is_empty()
                && host.shared.waiters.lock().is_empty())
    };
    if !is_due || is_needed() {
        return false;
    }
    host.core.suspend_elections();
    host.core.are_elections_suspended()
}

/// Returns whether the group has no pending work outside its Raft core, and so may use the heartbeat fast
/// path.
fn is_quiet(host: &GroupHost, now: u64, disk: DiskHealth) -> bool {
    !host.dirty
        && !host.repair.in_doubt
        && disk.space == Space::Enough
        && host.hand_over.room == SpaceState::Enough
        && deadline(host).is_none_or(|at| at > now)
        && (host.core.is_leader() || !host.flow.repeats_report(now))
}
