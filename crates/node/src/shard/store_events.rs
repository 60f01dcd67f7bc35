//! Handles events that affect many groups of a shard: the loss or return of a peer, this store's start, and a hang of
//! its disk.

use pontoon_raft_core::types::StoreId;

use crate::elections::first_elections::has_quorum;
use crate::elections::hand_over::DiskHealth;
use crate::group_host::peers_on;
use crate::shard::event_queue::{StoreEvent, lose_leader};
use crate::shard::{Input, Shard, mark};

/// When a shard looks for elections to start, it skips at most this many groups that lack a reachable quorum
/// per event-loop iteration. There may be a hundred thousand of them, queued ahead of groups that have a
/// quorum.
const SKIPPED_GROUPS_MAX: usize = 1024;

impl Shard {
    pub(crate) fn link_down(&mut self, now: u64, store: StoreId, refused: bool) {
        self.linked.remove(&store);
        self.dormant.forget_leader(store);
        for host in self.groups.values_mut() {
            let peers = if host.core.is_leader() { peers_on(host, store) } else { Vec::new() };
            host.flow.link_lost(&self.flow, now, &peers);
            if !peers.is_empty() && host.core.is_quiesced() && !has_quorum(&host.core, &self.linked) {
                self.waking.add(host.shared.id, true, StoreEvent::QuorumLost);
            }
            if host.core.leader().is_none_or(|leader| leader.store != store) {
                continue;
            }
            if host.core.is_quiesced() {
                self.waking.add(host.shared.id, true, StoreEvent::LeaderLost { store, refused });
            } else {
                // Notify an active group of its leader's loss immediately, without rate limiting. Its
                // election timer would expire soon in any case, and the Raft core staggers the elections.
                lose_leader(host, now, refused);
                mark(&mut self.round.dirty, host);
            }
        }
    }

    pub(crate) fn link_up(&mut self, store: StoreId) {
        self.linked.insert(store);
        self.elections.starting.poll_now();
        for host in self.groups.values() {
            if host.core.is_leader() && !peers_on(host, store).is_empty() {
                self.waking.add(host.shared.id, host.core.is_quiesced(), StoreEvent::LinkUp { store });
            }
        }
    }

    /// Schedules the next batch of groups that have a queued event, such as the loss or return of a peer
    /// store, to be processed by the event loop. Batching avoids waking all groups at once.
    pub(crate) fn wake_some(&mut self, now: u64) {
        let is_awake = |group| self.groups.get(&group).is_some_and(|host| !host.core.is_quiesced());
        for group in self.waking.step(now, is_awake) {
            match self.groups.get_mut(&group) {
                // `finish_round` delivers the pending events when it processes the group.
                Some(host) => mark(&mut self.round.dirty, host),
                None => drop(self.waking.take(group)),
            }
        }
    }

    /// Starts the next elections among the groups whose election timers have been suspended since the store
    /// started.
    pub(crate) fn start_some(&mut self, now: u64, disk: DiskHealth) {
        let has_leader = |group| match self.groups.get(&group) {
            Some(host) => host.core.leader().is_some(),
            None => true,
        };
        let Some(late) = self.elections.starting.poll(now, has_leader) else { return };
        for group in late {
            self.on(group, |host| host.core.suspend_elections());
        }
        let mut unreached = Vec::new();
        while unreached.len() < SKIPPED_GROUPS_MAX
            && let Some(group) = self.elections.starting.take(now)
        {
            // Skip a group that was closed, or that a message or request has already woken.
            let Some(host) = self.groups.get_mut(&group).filter(|host| host.core.are_elections_suspended())
            else {
                continue;
            };
            if disk.hangs(&host.core) || !has_quorum(&host.core, &self.linked) {
                unreached.push(group);
                continue;
            }
            mark(&mut self.round.dirty, host);
            if host.repair.lost.is_some() || self.failures.is_armed() {
                // A replica that has lost its state, or runs under a failure test, may have to postpone its
                // election. Start its timer instead of campaigning now; see `Shard::tick_groups`.
                host.core.wake(now);
            } else {
                host.core.seek_leader(now);
                self.elections.starting.begun(now, &host.core, group);
            }
        }
        self.elections.starting.put_back(now, unreached);
    }

    /// Detects when the disk starts to hang and when it recovers. A store whose disk hangs should not lead even
    /// quiesced groups, because their next command would wait for the hang to be detected.
    ///
    /// The shard that detects the hang notifies the others, which may be idle.
    pub(crate) fn check_disk(&mut self, disk: DiskHealth) {
        let hangs = disk.pending_ms > self.config.election_timer_ms;
        if std::mem::replace(&mut self.waking.hangs, hangs) == hangs {
            return;
        }
        if hangs {
            self.waking.found_out = true;
            tracing::warn!(
                pending_ms = disk.pending_ms,
                "the disk hangs: leaderships move if other stores have better disks"
            );
            for shard in self.inboxes.all.iter() {
                let _ = shard.send(Input::DiskHangs);
            }
        } else if std::mem::take(&mut self.waking.found_out) {
            tracing::info!("the disk syncs again");
        }
    }

    /// Wakes the idle (quiesced) groups that this store leads, so that they move leadership away from its
    /// stalled disk.
    pub(crate) fn disk_hangs(&mut self) {
        self.waking.hangs = true;
        for host in self.groups.values() {
            // Only quiesced groups need to be woken. An active group detects the disk stall at its next tick.
            if host.core.is_leader() && host.core.is_quiesced() {
                self.waking.add(host.shared.id, true, StoreEvent::DiskHangs);
            }
        }
    }
}
