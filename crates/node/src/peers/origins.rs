//! Keeps replicas with different initial voters apart.
//!
//! A group's initial configuration is not in its log, so Raft cannot notice that two replicas were created with
//! different ones. Their quorums need not intersect, and each could elect a leader. A replica therefore processes a
//! peer's messages only after the two have exchanged their initial voters (their *origins*), once per process.
//!
//! That is sufficient unless each side has a quorum by itself, as stores 1 and 2 have among 1 to 3, and stores 3 to 5
//! among 1 to 5. A *unanimous* origin closes that gap: the group holds its first election only when all of its initial
//! voters have the same origin.
//!
//! A replica that joined later has no origin, and takes its configuration from the log. It cannot help a wrongly created
//! replica to its first election: it is ignored while both logs are empty, and refuses its vote once its own is not.
//! A peer whose host is not a `Node` answers no checks, and is accepted.

use std::collections::{BTreeMap, BTreeSet};

use bytes::{Buf as _, BufMut as _};
use pontoon_raft_core::message::{Body, Entries, Message};
use pontoon_raft_core::types::{Configuration, Entry, GroupId, ReplicaId, StoreId, Term};
use pontoon_storage::LogStore;

use crate::error::ReplicaProblem;

/// The minimum interval between two requests for the origin of one peer.
const ASK_INTERVAL_MS: u64 = 50;
/// The number of messages that a replica buffers while it waits for origins. Raft retransmits older ones.
const HELD_MESSAGES_MAX: usize = 16;
/// An append with more bytes of entries than this is dropped instead of buffered.
const HELD_APPEND_BYTES_MAX: u64 = 4 << 10;

/// The way in which a replica was created.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Origin {
    /// The initial voters; empty if the replica joined later, or if an earlier release did not record them.
    pub(crate) voters: BTreeSet<ReplicaId>,
    /// Whether the first election needs all initial voters to have this origin.
    pub(crate) is_unanimous: bool,
}

impl Origin {
    fn key(group: GroupId) -> String {
        format!("origin/{group}")
    }

    /// Returns the recorded origin of `replica`. A record of an earlier replica of the group does not count.
    pub(crate) fn read(log: &LogStore, group: GroupId, replica: ReplicaId) -> Option<Self> {
        let mut note = log.note(&Self::key(group))?;
        let (number, is_unanimous) = (note.try_get_u64_le().ok()?, note.try_get_u8().ok()? != 0);
        let next = || {
            Some(ReplicaId {
                store: StoreId(note.try_get_u64_le().ok()?),
                number: note.try_get_u64_le().ok()?,
            })
        };
        (number == replica.number).then(|| Self { voters: std::iter::from_fn(next).collect(), is_unanimous })
    }

    /// Records the origin, which the log loses at its first compaction. The record is durable before any later write.
    pub(crate) fn write(&self, log: &LogStore, group: GroupId, replica: ReplicaId) {
        let mut note = Vec::new();
        note.put_u64_le(replica.number);
        note.put_u8(self.is_unanimous.into());
        for voter in &self.voters {
            note.put_u64_le(voter.store.0);
            note.put_u64_le(voter.number);
        }
        // An error means that the log store has failed, which the next write reports.
        let _ = log.submit_note(&Self::key(group), &note, Box::new(drop));
    }
}

/// The latest origin that a peer has reported.
#[derive(Debug)]
struct Reported {
    number: u64,
    voters: BTreeSet<ReplicaId>,
    has_entries: bool,
}

/// Decides which peers' messages one replica processes, and tracks whether it was removed from its group.
#[derive(Debug, Default)]
pub(crate) struct PeerFilter {
    pub(crate) origin: Origin,
    reported: BTreeMap<StoreId, Reported>,
    asked_at: BTreeMap<StoreId, u64>,
    held: Vec<Message>,
    /// The term of the leader that reported this replica's removal.
    pub(crate) removed_in: Option<Term>,
    /// The last result of [`Self::problem`] that was published.
    pub(crate) published: Option<(ReplicaProblem, bool)>,
}

impl PeerFilter {
    pub(crate) fn new(origin: Origin) -> Self {
        Self { origin, ..Self::default() }
    }

    fn reported(&self, peer: ReplicaId) -> Option<&Reported> {
        self.reported.get(&peer.store).filter(|reported| reported.number == peer.number)
    }

    /// Records a peer's origin. Returns whether it conflicts with this replica's, and did not before.
    pub(crate) fn record(&mut self, peer: ReplicaId, voters: BTreeSet<ReplicaId>, has_entries: bool) -> bool {
        let was_known = self.conflict(peer).is_some();
        self.reported.insert(peer.store, Reported { number: peer.number, voters, has_entries });
        !was_known && self.conflict(peer).is_some()
    }

    /// Describes the conflict if the peer has reported other initial voters.
    pub(crate) fn conflict(&self, peer: ReplicaId) -> Option<ReplicaProblem> {
        let (own, theirs) = (&self.origin.voters, &self.reported(peer)?.voters);
        (!own.is_empty() && !theirs.is_empty() && own != theirs).then(|| {
            ReplicaProblem::InitialVotersDiffer {
                own: own.iter().copied().collect(),
                peer: peer.store,
                theirs: theirs.iter().copied().collect(),
            }
        })
    }

    /// Returns the initial voters whose agreement the first election still needs. `is_unchecked` tells whether a store
    /// answers no checks.
    pub(crate) fn missing(&self, own: ReplicaId, is_unchecked: impl Fn(StoreId) -> bool) -> Vec<ReplicaId> {
        let agrees = |voter: ReplicaId| {
            voter == own
                || self.reported(voter).is_some_and(|it| it.voters == self.origin.voters)
                || is_unchecked(voter.store)
        };
        self.origin
            .voters
            .iter()
            .copied()
            .filter(|voter| self.origin.is_unanimous && !agrees(*voter))
            .collect()
    }

    /// Returns whether the replica `own` may process messages from `peer`.
    pub(crate) fn accepts(
        &self,
        own: ReplicaId,
        has_entries: bool,
        peer: ReplicaId,
        is_unchecked: impl Fn(StoreId) -> bool,
    ) -> bool {
        if self.origin.voters.is_empty() {
            return true;
        }
        let Some(reported) = self.reported(peer) else { return is_unchecked(peer.store) };
        let has_had_leader = has_entries || reported.has_entries;
        if reported.voters.is_empty() {
            return has_had_leader;
        }
        reported.voters == self.origin.voters
            && (has_had_leader || self.missing(own, is_unchecked).is_empty())
    }

    /// Returns whether to request the peer's origin now, and records the request.
    pub(crate) fn may_ask(&mut self, peer: ReplicaId, now: u64) -> bool {
        let is_due = self.asked_at.get(&peer.store).is_none_or(|at| now >= at + ASK_INTERVAL_MS);
        if is_due {
            self.asked_at.insert(peer.store, now);
        }
        is_due
    }

    /// Buffers a message that is not accepted yet, if it is small.
    pub(crate) fn hold(&mut self, message: Message) {
        let is_small = match &message.body {
            Body::AppendEntries(append) => match &append.entries {
                Entries::Inline(entries) => {
                    entries.iter().map(Entry::size_bytes).sum::<u64>() <= HELD_APPEND_BYTES_MAX
                }
                Entries::Interval { .. } => true,
            },
            // The staged snapshot may be replaced while the message waits.
            Body::InstallSnapshot(_) => false,
            _ => true,
        };
        if is_small && self.conflict(message.from).is_none() {
            if self.held.len() == HELD_MESSAGES_MAX {
                self.held.remove(0);
            }
            self.held.push(message);
        }
    }

    /// Removes and returns the buffered messages that are accepted now.
    pub(crate) fn release(
        &mut self,
        own: ReplicaId,
        has_entries: bool,
        is_unchecked: impl Fn(StoreId) -> bool,
    ) -> Vec<Message> {
        let held = std::mem::take(&mut self.held).into_iter();
        let (released, held) =
            held.partition(|message| self.accepts(own, has_entries, message.from, &is_unchecked));
        self.held = held;
        released
    }

    /// Returns the replica's problem, if any, and whether it prevents the replica from serving requests.
    pub(crate) fn problem(
        &self,
        configuration: &Configuration,
        has_entries: bool,
    ) -> Option<(ReplicaProblem, bool)> {
        if self.removed_in.is_some() {
            return Some((ReplicaProblem::Removed, true));
        }
        let mut conflicts: Vec<_> =
            configuration.voters.iter().filter_map(|voter| self.conflict(*voter)).collect();
        let lacks_quorum = 2 * conflicts.len() >= configuration.voters.len();
        Some((conflicts.pop()?, lacks_quorum || (self.origin.is_unanimous && !has_entries)))
    }
}
