//! Local proposals that wait for their outcome, keyed by entry id.

use std::collections::HashMap;
use std::hash::{BuildHasher as _, Hash};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use pontoon_flow::Class;
use pontoon_platform::hash::{RandomState, process_salt};
use pontoon_raft_core::Attempt;
use pontoon_raft_core::types::{EntryId, LogIndex, Term};
use tokio::sync::oneshot;

use crate::error::{ProposeError, ProposeIfError};
use crate::flow::wait_queue::QueueSlot;

/// The state machine's reply, or the reason why there is none.
pub(crate) type ProposalResult = Result<Bytes, ProposeIfError>;

/// A command whose caller waits on this store.
#[derive(Debug)]
pub(crate) struct Waiter {
    /// Delivers the outcome to the caller.
    pub(crate) reply: oneshot::Sender<ProposalResult>,
    /// The command's flow-control class.
    pub(crate) class: Class,
    /// The command, kept for a retry once an earlier attempt is known to have failed.
    pub(crate) data: Bytes,
    /// If set, the leader rejects the command if its log has another one after this index.
    pub(crate) prerequisite: Option<LogIndex>,
    /// Tracks whether a leader has the command, and when it can be retried without being applied twice.
    pub(crate) attempt: Attempt,
    /// The sequence number of the command's current attempt, if that was forwarded to a remote leader; see
    /// `pontoon_raft_core::relay`.
    pub(crate) number: u64,
    /// The proposal's extended deadline, set when a remote leader reports the forwarded command as in
    /// progress.
    pub(crate) alive_until: Option<tokio::time::Instant>,
    /// The command's slot in the wait queue, while it waits for flow-control tokens.
    pub(crate) slot: Option<QueueSlot>,
}

impl Waiter {
    pub(crate) fn new(reply: oneshot::Sender<ProposalResult>, class: Class, data: Bytes) -> Self {
        let attempt = Attempt::default();
        Self { reply, class, data, prerequisite: None, attempt, number: 0, alive_until: None, slot: None }
    }

    /// Sends an error to the caller, if it still waits.
    pub(crate) fn fail(self, error: impl Into<ProposeIfError>) {
        let _ = self.reply.send(Err(error.into()));
    }

    /// Returns whether a response with this term and number refers to the current attempt.
    pub(crate) fn is_of(&self, term: Term, number: u64) -> bool {
        self.attempt.is_of(term) && self.number == number
    }
}

/// A group's waiting commands by id. Their iteration order is the order of retries, so a simulation seeds the hasher.
pub(crate) type WaiterMap = HashMap<EntryId, Waiter, RandomState>;

/// The waiting commands of one group. Callers, the shard and the apply worker share it, and hold the lock only
/// briefly.
#[derive(Debug, Default)]
pub(crate) struct Waiters(Mutex<WaiterMap>);

impl Waiters {
    pub(crate) fn lock(&self) -> MutexGuard<'_, WaiterMap> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Sends an error to one caller, if it still waits.
    pub(crate) fn fail(&self, id: EntryId, error: ProposeError) {
        if let Some(waiter) = self.lock().remove(&id) {
            waiter.fail(error);
        }
    }

    /// Returns the commands that have been passed to a leader and await their outcome, each with the sequence
    /// number of its attempt.
    pub(crate) fn attempts(&self) -> Vec<(EntryId, u64)> {
        let waiters = self.lock();
        let under_way = waiters.iter().filter(|(_, waiter)| waiter.attempt.is_in_flight());
        under_way.map(|(id, waiter)| (*id, waiter.number)).collect()
    }

    /// Fails the waiting commands that a received snapshot may include. `attempts` are the commands that were
    /// in flight when it arrived, and `term` is that of its last entry. Their outcome is unknown, so their
    /// callers get `TimedOut` and they are not retried. Commands proposed since then are ordered after the
    /// snapshot, and keep waiting.
    pub(crate) fn give_up(&self, attempts: &[(EntryId, u64)], term: Term) {
        let mut waiters = self.lock();
        for (id, number) in attempts {
            let may_be_in_it = |waiter: &Waiter| waiter.number == *number && waiter.attempt.skipped(term);
            if waiters.get(id).is_some_and(may_be_in_it)
                && let Some(waiter) = waiters.remove(id)
            {
                waiter.fail(ProposeError::TimedOut);
            }
        }
    }

    /// Fails all of the group's waiting proposals with `error`.
    pub(crate) fn finish_all(&self, error: &ProposeError) {
        for (_, waiter) in self.lock().drain() {
            waiter.fail(error.clone());
        }
    }

    /// Fails the proposals that no leader has been sent.
    pub(crate) fn reject_unsent(&self, error: &ProposeError) {
        for (_, waiter) in self.lock().extract_if(|_, waiter| !waiter.attempt.is_in_flight()) {
            waiter.fail(error.clone());
        }
    }
}

/// Returns a random number that differs in every call and every process, even if `salt` is constant. The
/// randomness comes from `RandomState`, which the operating system seeds.
pub(crate) fn unique_u64(salt: impl Hash) -> u64 {
    RandomState::new().hash_one((salt, process_salt()))
}

/// Generates entry ids that are unique across stores and restarts.
#[derive(Debug)]
pub(crate) struct EntryIds {
    origin: u64,
    next: AtomicU64,
}

impl EntryIds {
    /// Creates a generator whose ids have the prefix `origin`, which must be unique to this run of this
    /// store.
    pub(crate) fn new(origin: u64) -> Self {
        Self { origin, next: AtomicU64::new(1) }
    }

    pub(crate) fn next(&self) -> EntryId {
        let n = self.next.fetch_add(1, Ordering::Relaxed);
        EntryId((u128::from(self.origin) << 64) | u128::from(n))
    }

    /// Returns the prefix of this generator's entry ids, which differs in every run of every store.
    pub(crate) fn fold(&self) -> u64 {
        self.origin
    }

    /// Returns whether this process generated the entry id. Only then can a local caller be waiting for the
    /// entry.
    pub(crate) fn is_ours(&self, id: EntryId) -> bool {
        (id.0 >> 64) as u64 == self.origin
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A replica accepts writes while it still activates a received snapshot. The snapshot cannot include
    /// those writes, so they must not fail.
    #[test]
    fn a_snapshot_fails_only_the_commands_that_it_may_include() {
        let waiters = Waiters::default();
        let hand_on = |id, term| {
            let (reply, answer) = oneshot::channel();
            let mut waiter = Waiter::new(reply, Class::Regular, Bytes::new());
            waiter.attempt.forwarded(term);
            waiters.lock().insert(EntryId(id), waiter);
            answer
        };
        let (mut before, mut later_term) = (hand_on(1, Term(3)), hand_on(2, Term(4)));
        let attempts = waiters.attempts();
        let mut since = hand_on(3, Term(3));
        waiters.give_up(&attempts, Term(3));
        assert!(matches!(before.try_recv(), Ok(Err(ProposeIfError::Propose(ProposeError::TimedOut)))));
        for waits in [&mut later_term, &mut since] {
            assert!(matches!(waits.try_recv(), Err(oneshot::error::TryRecvError::Empty)));
        }
    }

    #[test]
    fn ids_are_unique_and_recognized_as_local() {
        let ids = EntryIds::new(7);
        let (a, b) = (ids.next(), ids.next());
        assert_ne!(a, b);
        assert!(ids.is_ours(a) && !EntryIds::new(8).is_ours(a));
    }
}
