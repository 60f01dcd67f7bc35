//! Dormant replicas: replicas that a store leaves on disk when it starts, and opens on demand.
//!
//! A dormant replica has applied its whole log. It has no Raft core and no state machine and sends nothing,
//! so to Raft it is a replica that starts late. Every message wakes it, except the heartbeat with which a
//! leader suspends (quiesces) an idle group, if that matches the replica's term and log; an open replica
//! would not respond to it either. The application opens woken replicas, and they then receive the messages
//! that were buffered meanwhile.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Mutex, MutexGuard, PoisonError};

use pontoon_raft_core::message::{AppendEntries, Body, Entries, Heartbeat, Message};
use pontoon_raft_core::types::{Entry, GroupId, LogIndex, ReplicaId, StoreId, Term};
use tokio::sync::Notify;

/// The limit on the total bytes of Raft messages that are buffered for replicas that are still being opened.
const BUFFERED_BYTES_MAX: u64 = 16 << 20;
/// The limit on Raft messages that are buffered for one replica while it is being opened. Further ones are
/// dropped, and their senders retry.
const BUFFERED_PER_GROUP_MAX: usize = 8;

/// The urgency of opening a dormant replica, that is, one that the store left on disk when it started.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Need {
    /// The dormant (unopened) replica has entries to catch up on, but no client waits for it.
    Soon,
    /// A client waits for the dormant (unopened) replica, on this store or another.
    Now,
}

/// The heartbeat with which a leader suspended (quiesced) the idle group. It is kept, and delivered when the
/// replica is opened.
#[derive(Clone, Copy, Debug)]
struct QuiesceHeartbeat {
    from: ReplicaId,
    to: ReplicaId,
    round: u64,
}

#[derive(Debug)]
struct Replica {
    term: Term,
    last: LogIndex,
    quiesced_by: Option<Box<QuiesceHeartbeat>>,
}

/// A dormant replica that was woken (queued for opening) and is not open yet.
#[derive(Debug, Default)]
struct Needed {
    need: Option<Need>,
    kept: Vec<Message>,
}

#[derive(Debug, Default)]
struct State {
    replicas: BTreeMap<GroupId, Replica>,
    /// The replicas that are queued for opening (woken) and not open yet. A separate map keeps their state out of the
    /// much larger `replicas`.
    needed: BTreeMap<GroupId, Needed>,
    /// The dormant replicas that are due to be opened, and that the application has not yet fetched with
    /// `take_woken`, in one queue per urgency ([`Need`]).
    woken: [VecDeque<GroupId>; 2],
    kept_bytes: u64,
}

/// The replicas that a store has left unopened on disk (dormant), including those that were woken and are not
/// open yet.
#[derive(Debug, Default)]
pub(crate) struct Dormant {
    state: Mutex<State>,
    woken: Notify,
}

fn size_bytes(message: &Message) -> u64 {
    let entries_bytes = match &message.body {
        Body::AppendEntries(AppendEntries { entries: Entries::Inline(entries), .. }) => {
            entries.iter().map(Entry::size_bytes).sum()
        }
        _ => 0,
    };
    size_of::<Message>() as u64 + entries_bytes
}

impl Dormant {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn add(&self, group: GroupId, term: Term, last: LogIndex) {
        let replica = Replica { term, last, quiesced_by: None };
        self.lock().replicas.entry(group).or_insert(replica);
    }

    /// Returns whether a replica is dormant, or woken and not open yet.
    pub(crate) fn has(&self, group: GroupId) -> bool {
        self.lock().replicas.contains_key(&group)
    }

    pub(crate) fn count(&self) -> usize {
        self.lock().replicas.len()
    }

    /// Returns the last log index of a dormant (unopened) replica, unless it has been queued for opening.
    pub(crate) fn last(&self, group: GroupId) -> Option<LogIndex> {
        let state = self.lock();
        state.replicas.get(&group).filter(|_| !state.needed.contains_key(&group)).map(|replica| replica.last)
    }

    /// Lists up to `most` replicas with their last indexes, starting at the group `from`.
    pub(crate) fn list(&self, from: GroupId, most: usize) -> Vec<(GroupId, LogIndex)> {
        self.lock().replicas.range(from..).take(most).map(|(group, replica)| (*group, replica.last)).collect()
    }

    /// Returns a dormant replica's term and its leader's store, as known from the heartbeat that quiesced the
    /// group.
    pub(crate) fn leader(&self, group: GroupId) -> Option<(Term, StoreId)> {
        let state = self.lock();
        let replica = state.replicas.get(&group)?;
        Some((replica.term, replica.quiesced_by.as_ref()?.from.store))
    }

    /// Clears the known leader of every dormant replica whose leader is on `store`, which has become
    /// unreachable.
    pub(crate) fn forget_leader(&self, store: StoreId) {
        for replica in self.lock().replicas.values_mut() {
            replica.quiesced_by.take_if(|quiesced_by| quiesced_by.from.store == store);
        }
    }

    /// Wakes a replica. Returns `false` if it is not dormant.
    pub(crate) fn wake(&self, group: GroupId, need: Need) -> bool {
        let mut state = self.lock();
        if !state.replicas.contains_key(&group) {
            return false;
        }
        let needed = state.needed.entry(group).or_default();
        if needed.need < Some(need) {
            needed.need = Some(need);
            state.woken[need as usize].push_back(group);
            self.woken.notify_one();
        }
        true
    }

    /// Handles a message for a group that is not open. Returns the message if the group is not dormant.
    pub(crate) fn receive(&self, group: GroupId, message: Message) -> Option<Message> {
        let mut state = self.lock();
        let State { replicas, needed, kept_bytes, .. } = &mut *state;
        let Some(replica) = replicas.get_mut(&group) else { return Some(message) };
        let need = match message.body {
            Body::Heartbeat(Heartbeat { quiesce: true, leader_commit, round })
                if (message.term, leader_commit) == (replica.term, replica.last)
                    && message.doubt.is_none()
                    && !needed.contains_key(&group) =>
            {
                replica.quiesced_by =
                    Some(Box::new(QuiesceHeartbeat { from: message.from, to: message.to, round }));
                return None;
            }
            Body::PreVote(_) | Body::RequestVote(_) => Need::Now,
            _ => Need::Soon,
        };
        // A newer message makes the buffered quiesce heartbeat stale. If it were delivered later, the replica
        // would assume a live leader and deny its vote for an election timeout.
        replica.quiesced_by = None;
        let bytes = size_bytes(&message);
        let kept = &mut needed.entry(group).or_default().kept;
        if kept.len() < BUFFERED_PER_GROUP_MAX && *kept_bytes + bytes <= BUFFERED_BYTES_MAX {
            *kept_bytes += bytes;
            kept.reserve_exact(1);
            kept.push(message);
        }
        drop(state);
        self.wake(group, need);
        None
    }

    /// Removes and returns up to `most` woken replicas, the most urgent first.
    pub(crate) fn take_woken(&self, most: usize) -> Vec<GroupId> {
        let mut groups = Vec::new();
        for queue in self.lock().woken.iter_mut().rev() {
            groups.extend(queue.drain(..queue.len().min(most - groups.len())));
            if queue.is_empty() {
                *queue = VecDeque::new();
            }
        }
        groups
    }

    /// Waits until [`Dormant::take_woken`] has a replica to return.
    pub(crate) async fn until_woken(&self) {
        while self.lock().woken.iter().all(VecDeque::is_empty) {
            self.woken.notified().await;
        }
    }

    /// Removes a replica that was opened or destroyed. Returns its buffered messages, or `None` if it was not
    /// dormant.
    pub(crate) fn end(&self, group: GroupId) -> Option<Vec<Message>> {
        let mut state = self.lock();
        let Replica { term, last, quiesced_by } = state.replicas.remove(&group)?;
        let mut kept = state.needed.remove(&group).unwrap_or_default().kept;
        state.kept_bytes -= kept.iter().map(size_bytes).sum::<u64>();
        if let Some(QuiesceHeartbeat { from, to, round }) = quiesced_by.map(|quiesced_by| *quiesced_by) {
            let body = Body::Heartbeat(Heartbeat { leader_commit: last, round, quiesce: true });
            kept.push(Message { from, to, term, doubt: None, body });
        }
        Some(kept)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn beat(term: u64, commit: u64, quiesce: bool) -> Message {
        let replica = |store| ReplicaId { store: StoreId(store), number: store };
        let body = Body::Heartbeat(Heartbeat { leader_commit: LogIndex(commit), round: 4, quiesce });
        Message { from: replica(1), to: replica(2), term: Term(term), doubt: None, body }
    }

    /// Returns dormant groups numbered from 0, each in term 3 with 9 entries.
    fn dormant(groups: u64) -> Dormant {
        let dormant = Dormant::default();
        (0..groups).for_each(|group| dormant.add(GroupId(group), Term(3), LogIndex(9)));
        dormant
    }

    #[test]
    fn only_a_matching_quiesce_heartbeat_leaves_a_replica_dormant() {
        let dormant = dormant(4);
        let told = [beat(3, 9, true), beat(4, 9, true), beat(3, 10, true), beat(3, 9, false)];
        for (group, message) in (0..).zip(&told) {
            assert_eq!(dormant.receive(GroupId(group), message.clone()), None);
        }
        assert_eq!(dormant.take_woken(10), [1, 2, 3].map(GroupId));
        assert_eq!(dormant.leader(GroupId(0)), Some((Term(3), StoreId(1))));
        for (group, message) in (0..).zip(told) {
            assert_eq!(
                dormant.end(GroupId(group)),
                Some(vec![message.clone()]),
                "the message is delivered when the replica opens"
            );
            assert_eq!(dormant.receive(GroupId(group), message.clone()), Some(message));
        }
    }

    #[test]
    fn a_leader_whose_store_is_lost_is_forgotten() {
        let dormant = dormant(1);
        dormant.receive(GroupId(0), beat(3, 9, true));
        dormant.forget_leader(StoreId(3));
        assert!(dormant.leader(GroupId(0)).is_some());
        dormant.forget_leader(StoreId(1));
        assert_eq!(dormant.end(GroupId(0)), Some(Vec::new()));
    }

    #[test]
    fn urgent_replicas_come_first_and_buffered_messages_are_bounded() {
        const GROUPS: u64 = 30_000;
        let dormant = dormant(GROUPS);
        for group in (0..GROUPS).flat_map(|group| [GroupId(group); BUFFERED_PER_GROUP_MAX + 1]) {
            dormant.receive(group, beat(4, 9, false));
        }
        assert!(dormant.wake(GroupId(500), Need::Now) && !dormant.wake(GroupId(GROUPS), Need::Now));
        assert_eq!(dormant.take_woken(3), [500, 0, 1].map(GroupId));
        let kept: Vec<_> = (0..GROUPS).filter_map(|group| dormant.end(GroupId(group))).collect();
        assert_eq!(kept[0].len(), BUFFERED_PER_GROUP_MAX);
        assert!(kept.iter().flatten().map(size_bytes).sum::<u64>() <= BUFFERED_BYTES_MAX);
        assert_eq!(dormant.lock().kept_bytes, 0);
    }
}
