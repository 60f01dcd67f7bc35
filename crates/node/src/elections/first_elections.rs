//! Staggers the first elections of a store's groups after a start.
//!
//! With thousands of groups, the election timers would expire together. Their votes, syncs and heartbeats would delay
//! each other, and elections would time out and repeat. A replica that is opened from an existing log therefore
//! suspends its election timer ([`Group::suspend_elections`]) until it is needed. A message resumes the timer, and a
//! command or a read makes the replica seek a leader immediately (`Shard::finish_round`).
//!
//! The shard starts the remaining elections under a concurrency limit. Groups that this store led last come first,
//! because its log is at least as up to date as any other. Groups that other stores led and have not claimed follow
//! after a delay. Large batches of new groups are treated alike: each has a designated first leader, and the other
//! stores campaign only if that one does not.
//!
//! The same queue ends an election storm. In an overloaded shard, elections time out and repeat, and so sustain the
//! overload. While more than [`CROWDED_GROUPS`](crate::config::CROWDED_GROUPS) groups are awake, an idle replica
//! therefore repeats its election only through the queue.
//!
//! [`Group::suspend_elections`]: pontoon_raft_core::Group::suspend_elections

use std::collections::{BTreeSet, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use pontoon_raft_core::message::{Body, Message};
use pontoon_raft_core::quorum::{VoteResult, joint};
use pontoon_raft_core::types::{GroupId, ReplicaId, StoreId};
use pontoon_raft_core::{Group, GroupMap};
use pontoon_storage::GroupLog;

use crate::meta::META_GROUP;

/// The initial and maximum number of concurrent elections per shard. The limit adapts by AIMD: plus one for each
/// election that completes, and halved when one times out.
const CONCURRENT_ELECTIONS_INITIAL: usize = 16;
const CONCURRENT_ELECTIONS_MAX: usize = 256;
/// An election that this module started is abandoned after this many election timeouts. Its replica then
/// suspends its timer and is queued again.
const ELECTION_DEADLINE_TIMERS: u64 = 2;
/// Each new group has a designated first leader. The other stores wait this many election timeouts, counted
/// from the last group that they opened, before they campaign themselves.
const NEW_GROUP_DELAY_TIMERS: u64 = 10;
/// The interval at which a shard checks whether it can start more elections, in milliseconds.
const POLL_INTERVAL_MS: u64 = 5;
/// The interval at which a shard retries starting elections for groups that have no reachable quorum, in
/// milliseconds.
const NO_QUORUM_POLL_INTERVAL_MS: u64 = 100;

/// Buffered vote requests for groups that are not open yet are dropped after this many milliseconds without a
/// new request.
const EARLY_VOTE_TTL_MS: u64 = 10_000;
/// The maximum number of unopened groups for which vote requests are buffered, at a few hundred bytes each.
const EARLY_GROUPS_MAX: usize = 20_000;
/// The maximum number of buffered vote requests per unopened group, one per candidate.
const EARLY_VOTES_PER_GROUP_MAX: usize = 4;
/// The maximum number of groups that `Node::take_vote_requested` reports.
const REQUESTED_GROUPS_MAX: usize = 4096;

/// The queue that staggers the elections of a shard's groups that have not found a leader since they were
/// opened.
#[derive(Debug)]
pub(crate) struct FirstElections {
    /// Groups that this store led before it stopped.
    own: VecDeque<GroupId>,
    /// The groups in `own`. A request can wake a queued replica, which may then be suspended and queued again.
    queued: BTreeSet<GroupId>,
    /// The groups that wait for an election, and that another store led or is designated to lead.
    others: VecDeque<GroupId>,
    /// The time from which this store starts elections for the groups that another store led (`others`).
    others_at: u64,
    /// The elections that this queue has started and that have not finished, with their deadlines.
    in_flight: Vec<(GroupId, u64)>,
    /// The current limit on concurrent elections in this shard.
    limit: usize,
    at: u64,
}

impl Default for FirstElections {
    fn default() -> Self {
        Self {
            own: VecDeque::new(),
            queued: BTreeSet::new(),
            others: VecDeque::new(),
            others_at: 0,
            in_flight: Vec::new(),
            limit: CONCURRENT_ELECTIONS_INITIAL,
            at: 0,
        }
    }
}

impl FirstElections {
    /// Returns the time at which the shard should next start or check queued elections (`Shard::start_some`).
    pub(crate) fn next(&self) -> Option<u64> {
        let is_idle = self.own.is_empty() && self.in_flight.is_empty();
        match (is_idle, self.others.is_empty()) {
            (true, true) => None,
            (true, false) => Some(self.at.max(self.others_at)),
            (false, _) => Some(self.at),
        }
    }

    /// Queues the election of a replica that was opened with its election timer suspended. For a new group,
    /// `is_first` tells whether this store is its designated leader.
    pub(crate) fn add(&mut self, now: u64, core: &Group<GroupLog>, group: GroupId, is_first: Option<bool>) {
        if group == META_GROUP || is_first.unwrap_or_else(|| core.voted_for() == Some(core.id())) {
            self.add_own(group);
        } else {
            self.others.push_back(group);
        }
        // Delay the elections of groups that another store should lead, to give that store time to start and
        // to hold those elections itself.
        let timers = if is_first.is_some() { NEW_GROUP_DELAY_TIMERS } else { ELECTION_DEADLINE_TIMERS };
        self.others_at = self.others_at.max(now + timers * core.election_timer_ms());
    }

    /// Queues the election of a replica that was opened on demand, ahead of all others.
    pub(crate) fn add_needed(&mut self, group: GroupId) {
        if !self.queued.insert(group) {
            self.own.retain(|other| *other != group);
        }
        self.own.push_front(group);
    }

    /// Queues the election of a replica whose timer is suspended, without a delay.
    pub(crate) fn add_own(&mut self, group: GroupId) {
        if !self.queued.insert(group) {
            return;
        }
        // The meta group is elected first, because a store may learn of its other groups only from the
        // registry that this group replicates.
        if group == META_GROUP { self.own.push_front(group) } else { self.own.push_back(group) }
    }

    /// Makes the shard check immediately whether it can start more elections. Called when another store has
    /// become reachable.
    pub(crate) fn poll_now(&mut self) {
        self.at = 0;
    }

    /// Updates the elections in flight, if a poll is due. Requeues and returns the groups whose elections timed out;
    /// the caller suspends their timers.
    pub(crate) fn poll(&mut self, now: u64, is_over: impl Fn(GroupId) -> bool) -> Option<Vec<GroupId>> {
        if self.next().is_none_or(|at| now < at) {
            return None;
        }
        self.at = now + POLL_INTERVAL_MS;
        let before = self.in_flight.len();
        self.in_flight.retain(|(group, _)| !is_over(*group));
        self.limit = (self.limit + before - self.in_flight.len()).min(CONCURRENT_ELECTIONS_MAX);
        let late: Vec<_> =
            self.in_flight.extract_if(.., |(_, until)| now >= *until).map(|(g, _)| g).collect();
        if !late.is_empty() {
            self.limit = (self.limit / 2).max(1);
        }
        late.iter().for_each(|group| self.add_own(*group));
        Some(late)
    }

    /// Dequeues the next group that should hold an election, if the limit on concurrent elections allows
    /// another.
    pub(crate) fn take(&mut self, now: u64) -> Option<GroupId> {
        if self.in_flight.len() >= self.limit {
            return None;
        }
        let others_too = now >= self.others_at;
        let own = self.own.pop_front().inspect(|group| {
            self.queued.remove(group);
        });
        own.or_else(|| if others_too { self.others.pop_front() } else { None })
    }

    /// Records that a group's election has started.
    pub(crate) fn begun(&mut self, now: u64, core: &Group<GroupLog>, group: GroupId) {
        // A replica that backs off gets the time for which it would wait itself.
        let patience = core.next_deadline().map_or(0, |at| at.saturating_sub(now));
        let timer = core.election_timer_ms().max(patience);
        self.in_flight.push((group, now + ELECTION_DEADLINE_TIMERS * timer));
    }

    /// Requeues groups that cannot hold an election now.
    pub(crate) fn put_back(&mut self, now: u64, groups: Vec<GroupId>) {
        if !groups.is_empty() {
            self.at = now + NO_QUORUM_POLL_INTERVAL_MS;
            groups.into_iter().for_each(|group| self.add_own(group));
        }
    }
}

/// Buffers vote requests for replicas that are not open yet. Stores open their replicas sequentially, and a dropped
/// request would be repeated only after the election has timed out.
#[derive(Debug, Default)]
pub(crate) struct EarlyVotes {
    requests: GroupMap<Vec<Message>>,
    /// The time at which the latest buffered vote request arrived.
    at: u64,
    asked: RequestedGroups,
}

/// The groups that are not open here and have received vote requests. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub(crate) struct RequestedGroups(Arc<Mutex<Vec<GroupId>>>);

impl RequestedGroups {
    fn lock(&self) -> MutexGuard<'_, Vec<GroupId>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn take(&self) -> Vec<GroupId> {
        std::mem::take(&mut *self.lock())
    }
}

impl EarlyVotes {
    pub(crate) fn new(asked: RequestedGroups) -> Self {
        Self { asked, ..Self::default() }
    }

    /// Buffers a message for a group that is not open, if it is a vote or pre-vote request.
    pub(crate) fn keep(&mut self, now: u64, group: GroupId, message: Message) {
        if !matches!(message.body, Body::PreVote(_) | Body::RequestVote(_)) {
            return;
        }
        if now > self.at + EARLY_VOTE_TTL_MS || self.requests.len() >= EARLY_GROUPS_MAX {
            // Discard all buffered vote requests if the buffer is full, or if none has arrived for a while.
            // In the second case, their replicas will not be opened.
            self.requests = GroupMap::default();
        }
        self.at = now;
        let requests = self.requests.entry(group).or_default();
        if requests.is_empty() {
            let mut asked = self.asked.lock();
            if asked.len() < REQUESTED_GROUPS_MAX {
                asked.push(group);
            }
        }
        requests.retain(|earlier| earlier.from != message.from);
        if requests.len() < EARLY_VOTES_PER_GROUP_MAX {
            requests.push(message);
        }
    }

    /// Removes and returns the buffered vote requests for a group that has now been opened.
    pub(crate) fn take(&mut self, group: GroupId) -> Vec<Message> {
        let requests = self.requests.remove(&group).unwrap_or_default();
        if self.requests.is_empty() {
            self.requests = GroupMap::default();
        }
        requests
    }
}

/// Returns whether a quorum of the group's voters is reachable.
pub(crate) fn has_quorum(core: &Group<GroupLog>, linked: &BTreeSet<StoreId>) -> bool {
    let own = core.id().store;
    let is_reached = |voter: ReplicaId| Some(voter.store == own || linked.contains(&voter.store));
    joint::vote(core.configuration(), is_reached) == VoteResult::Won
}

#[cfg(test)]
mod tests {
    use pontoon_raft_core::message::VoteRequest;
    use pontoon_raft_core::types::{LogIndex, Term};

    use super::*;

    #[test]
    fn a_group_is_queued_once_however_often_its_election_is_suspended() {
        let mut elections = FirstElections::default();
        for _ in 0..2 {
            (0..1000).for_each(|n| elections.add_own(GroupId(1 + n % 2)));
            assert_eq!(
                std::iter::from_fn(|| elections.take(0)).collect::<Vec<_>>(),
                [GroupId(1), GroupId(2)]
            );
        }
    }

    #[test]
    fn a_needed_group_moves_to_the_front_of_the_queue() {
        let mut elections = FirstElections::default();
        [1, 2].into_iter().for_each(|group| elections.add_own(GroupId(group)));
        [2, 3, 3].into_iter().for_each(|group| elections.add_needed(GroupId(group)));
        assert_eq!(std::iter::from_fn(|| elections.take(0)).collect::<Vec<_>>(), [3, 2, 1].map(GroupId));
    }

    #[test]
    fn a_group_with_early_vote_requests_is_reported_once() {
        let asked = RequestedGroups::default();
        let mut early = EarlyVotes::new(asked.clone());
        let request = |store, body| {
            let replica = |store| ReplicaId { store: StoreId(store), number: 1 };
            Message { from: replica(store), to: replica(9), term: Term(3), doubt: None, body }
        };
        early.keep(1, GroupId(7), request(1, Body::HeartbeatReply { round: 1 }));
        assert!(asked.take().is_empty(), "only vote requests are buffered");
        let claim =
            VoteRequest { last_log_index: LogIndex(5), last_log_term: Term(2), leadership_transfer: false };
        for store in [1, 2, 1] {
            early.keep(1, GroupId(7), request(store, Body::PreVote(claim)));
        }
        assert_eq!(asked.take(), [GroupId(7)]);
        assert!(asked.take().is_empty());
        assert_eq!(early.take(GroupId(7)).len(), 2);
    }
}
