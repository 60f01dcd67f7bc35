//! The groups of a store that has just started: nobody knows who leads them.
//!
//! With thousands of groups their election timers would end together, and votes, syncs and heartbeats of all would be in each other's
//! way: elections would be held several times over. So a replica that is opened with a log rests ([`Group::rest`]) until somebody needs
//! it: a message comes, or a command or a read, which have it seek a leader at once (`Shard::finish_round`). For the others their shard
//! does that, some at a time: the next one begins when an earlier one has ended. First come those that this store led last, for its log
//! is as good as any; after a while those that others led and have not claimed. New groups that come in numbers are treated alike: one
//! store is to lead each of them, and the others see to it only if that store does not.
//!
//! [`Group::rest`]: pontoon_raft_core::Group::rest

use std::collections::{BTreeSet, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use pontoon_raft_core::message::{Body, Message};
use pontoon_raft_core::quorum::{VoteResult, joint};
use pontoon_raft_core::types::{GroupId, ReplicaId, StoreId};
use pontoon_raft_core::{Group, GroupMap};
use pontoon_storage::GroupLog;

use crate::meta::META_GROUP;

/// Elections under way at a time in each shard: at first, and at most. One more for each that ends, and half as many when one does not
/// end in time: so many as the stores can hold without being in each other's way.
const AT_ONCE: usize = 16;
const AT_ONCE_MAX: usize = 256;
/// One that has not ended after so many election timers is given up for now; the replica rests again.
const PATIENCE_TIMERS: u64 = 2;
/// New groups that another store is to lead are left to it for so many election timers after the last one came.
const FOUNDING_TIMERS: u64 = 10;
/// From one look to the next, in milliseconds ...
const LOOK_MS: u64 = 5;
/// ... and while there is nobody to ask.
const ALONE_MS: u64 = 100;

/// Questions that came too early are kept as long as others come within this time, in milliseconds ...
const EARLY_MS_MAX: u64 = 10_000;
/// ... for so many groups, some hundred bytes each ...
const EARLY_GROUPS_MAX: usize = 20_000;
/// ... and from so many candidates of each.
const EARLY_OF_GROUP_MAX: usize = 4;
/// Groups that are remembered for who opens them next.
const ASKED_MAX: usize = 4096;

/// Who is still to find a leader.
#[derive(Debug)]
pub(crate) struct Starting {
    /// Led from here when the store stopped.
    own: VecDeque<GroupId>,
    /// Led elsewhere.
    others: VecDeque<GroupId>,
    /// When the others' turn comes.
    others_at: u64,
    /// Elections that have begun, and when they are given up.
    under_way: Vec<(GroupId, u64)>,
    /// How many there may be.
    at_once: usize,
    at: u64,
}

impl Default for Starting {
    fn default() -> Self {
        Self {
            own: VecDeque::new(),
            others: VecDeque::new(),
            others_at: 0,
            under_way: Vec::new(),
            at_once: AT_ONCE,
            at: 0,
        }
    }
}

impl Starting {
    /// When `Shard::start_some` has something to do.
    pub(crate) fn next(&self) -> Option<u64> {
        let is_idle = self.own.is_empty() && self.under_way.is_empty();
        match (is_idle, self.others.is_empty()) {
            (true, true) => None,
            (true, false) => Some(self.at.max(self.others_at)),
            (false, _) => Some(self.at),
        }
    }

    /// A replica was opened that rests; `is_first`: of a new group, whether this store is to lead it.
    pub(crate) fn add(&mut self, now: u64, core: &Group<GroupLog>, group: GroupId, is_first: Option<bool>) {
        if group == META_GROUP || is_first.unwrap_or_else(|| core.voted_for() == Some(core.id())) {
            self.add_own(group);
        } else {
            self.others.push_back(group);
        }
        // Whoever led them needs as long as this store, and then its elections.
        let timers = if is_first.is_some() { FOUNDING_TIMERS } else { PATIENCE_TIMERS };
        self.others_at = self.others_at.max(now + timers * core.election_timer_ms());
    }

    /// A dormant replica was opened, because somebody needs it.
    pub(crate) fn add_needed(&mut self, group: GroupId) {
        self.own.push_front(group);
    }

    fn add_own(&mut self, group: GroupId) {
        // The others may be known only when the registry's group has told of them.
        if group == META_GROUP { self.own.push_front(group) } else { self.own.push_back(group) }
    }

    /// Another store can be asked now.
    pub(crate) fn hurry(&mut self) {
        self.at = 0;
    }

    /// Begins a look, if one is due. Returns the groups whose elections take too long: they are to rest, and their turn comes again.
    pub(crate) fn look(&mut self, now: u64, is_over: impl Fn(GroupId) -> bool) -> Option<Vec<GroupId>> {
        if self.next().is_none_or(|at| now < at) {
            return None;
        }
        self.at = now + LOOK_MS;
        let before = self.under_way.len();
        self.under_way.retain(|(group, _)| !is_over(*group));
        self.at_once = (self.at_once + before - self.under_way.len()).min(AT_ONCE_MAX);
        let late: Vec<_> =
            self.under_way.extract_if(.., |(_, until)| now >= *until).map(|(g, _)| g).collect();
        if !late.is_empty() {
            self.at_once = (self.at_once / 2).max(1);
        }
        late.iter().for_each(|group| self.add_own(*group));
        Some(late)
    }

    /// The next one, if there is place.
    pub(crate) fn take(&mut self, now: u64) -> Option<GroupId> {
        if self.under_way.len() >= self.at_once {
            return None;
        }
        let others_too = now >= self.others_at;
        self.own.pop_front().or_else(|| if others_too { self.others.pop_front() } else { None })
    }

    /// Its election has begun.
    pub(crate) fn begun(&mut self, now: u64, core: &Group<GroupLog>, group: GroupId) {
        self.under_way.push((group, now + PATIENCE_TIMERS * core.election_timer_ms()));
    }

    /// Nobody could elect them now.
    pub(crate) fn put_back(&mut self, now: u64, groups: Vec<GroupId>) {
        if !groups.is_empty() {
            self.at = now + ALONE_MS;
            groups.into_iter().for_each(|group| self.add_own(group));
        }
    }
}

/// Questions of candidates to replicas that are not open yet. Each store opens its replicas one after the other; a question that was
/// lost for that would be asked again only when the election is given up.
#[derive(Debug, Default)]
pub(crate) struct Early {
    questions: GroupMap<Vec<Message>>,
    /// When the last one came.
    at: u64,
    asked: Asked,
}

/// The groups that other stores ask for and that are not open here. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub(crate) struct Asked(Arc<Mutex<Vec<GroupId>>>);

impl Asked {
    fn lock(&self) -> MutexGuard<'_, Vec<GroupId>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn take(&self) -> Vec<GroupId> {
        std::mem::take(&mut *self.lock())
    }
}

impl Early {
    pub(crate) fn new(asked: Asked) -> Self {
        Self { asked, ..Self::default() }
    }

    /// Keeps a message for a group that is not here, if it is such a question.
    pub(crate) fn keep(&mut self, now: u64, group: GroupId, message: Message) {
        if !matches!(message.body, Body::PreVote(_) | Body::RequestVote(_)) {
            return;
        }
        if now > self.at + EARLY_MS_MAX || self.questions.len() >= EARLY_GROUPS_MAX {
            // Those are for replicas that do not open.
            self.questions = GroupMap::default();
        }
        self.at = now;
        let questions = self.questions.entry(group).or_default();
        if questions.is_empty() {
            let mut asked = self.asked.lock();
            if asked.len() < ASKED_MAX {
                asked.push(group);
            }
        }
        questions.retain(|earlier| earlier.from != message.from);
        if questions.len() < EARLY_OF_GROUP_MAX {
            questions.push(message);
        }
    }

    /// The group is open.
    pub(crate) fn take(&mut self, group: GroupId) -> Vec<Message> {
        let questions = self.questions.remove(&group).unwrap_or_default();
        if self.questions.is_empty() {
            self.questions = GroupMap::default();
        }
        questions
    }
}

/// Whether so many of the group's voters can be asked that they can elect somebody.
pub(crate) fn has_quorum(core: &Group<GroupLog>, linked: &BTreeSet<StoreId>) -> bool {
    let own = core.id().store;
    let is_there = |voter: ReplicaId| Some(voter.store == own || linked.contains(&voter.store));
    joint::vote(core.configuration(), is_there) == VoteResult::Won
}

#[cfg(test)]
mod tests {
    use pontoon_raft_core::message::VoteRequest;
    use pontoon_raft_core::types::{LogIndex, Term};

    use super::*;

    #[test]
    fn a_group_that_a_candidate_asks_for_is_told_once() {
        let asked = Asked::default();
        let mut early = Early::new(asked.clone());
        let question = |store, body| {
            let replica = |store| ReplicaId { store: StoreId(store), number: 1 };
            Message { from: replica(store), to: replica(9), term: Term(3), doubt: None, body }
        };
        early.keep(1, GroupId(7), question(1, Body::HeartbeatReply { round: 1 }));
        assert!(asked.take().is_empty(), "nobody waits for that");
        let claim =
            VoteRequest { last_log_index: LogIndex(5), last_log_term: Term(2), leadership_transfer: false };
        for store in [1, 2, 1] {
            early.keep(1, GroupId(7), question(store, Body::PreVote(claim)));
        }
        assert_eq!(asked.take(), [GroupId(7)]);
        assert!(asked.take().is_empty());
        assert_eq!(early.take(GroupId(7)).len(), 2);
    }
}
