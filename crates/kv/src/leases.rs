//! The lessor: tracks the deadlines of leases.
//!
//! The set of leases is replicated state. Deadlines are not: each replica keeps its own, in memory and by its own clock, and
//! none is earlier than what a leader has promised. So no lease expires early, whatever the stores' clocks show.
//!
//! - A replica sets a deadline when it applies the grant.
//! - A leader renews leases without writing to the log, but it first *announces* each lease that it renews in its term
//!   ([`LeaseNote`]). When the term ends, every replica restarts the TTLs of those leases, and keeps all other deadlines. An
//!   abandoned lease therefore ends within twice its TTL, however often the leader changes, except in the following cases.
//! - A leader that writes no note may have renewed leases without one, so all TTLs restart after its term. The same holds on a replica that
//!   has loaded its state during the term. That replica learns the remaining times from the next leader's first note.
//! - After a time without a leader, a lease has at least that much time left, up to its TTL. Its client, which may be backing
//!   off, can then reconnect.
//!
//! Pure: callers pass in the time.

mod note;

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use pontoon_platform::time::Instant;
use pontoon_raft_core::types::Term;
use tokio::sync::Notify;

pub(crate) use self::note::LeaseNote;

/// The delay before the failed revocation of an expired lease is retried.
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// A new leader leaves each lease a third of its TTL, at which interval clients renew, but not more than this.
const GRACE_MAX: Duration = Duration::from_secs(5);

/// The most leases whose remaining times a leader's first note lists.
const LISTED_MAX: usize = 4096;

/// The state of one lease.
#[derive(Clone, Copy, Debug)]
struct Lease {
    ttl_seconds: i64,
    /// The time at which the lease expires. On a follower, it does not include the renewals of the current term.
    deadline: Instant,
    /// The term in which the lease's expiry was proposed. During that term the proposal may still commit,
    /// even after a reported failure, so the lease is no longer renewed.
    ending: Option<Term>,
    /// The last term in which the lease was granted, announced or loaded.
    touched: Term,
    /// Whether the leader of the current term has announced that it renews the lease.
    is_announced: bool,
    /// Whether the lease was loaded in the current term. The leader may have announced it before that, and does not repeat it.
    is_loaded: bool,
}

impl Lease {
    fn new(ttl_seconds: i64, term: Term, now: Instant) -> Self {
        Self {
            ttl_seconds,
            deadline: after(now, ttl_seconds),
            ending: None,
            touched: term,
            is_announced: false,
            is_loaded: false,
        }
    }
}

/// The result of renewing a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Renewal {
    /// Renewed for this TTL in seconds.
    Renewed(i64),
    /// The lease has expired, and its revocation is in flight. The outcome is known once that commits or the
    /// leader changes; retry after [`Leases::changes`].
    Ending,
    /// There is no such lease.
    Unknown,
}

/// The leases of one keyspace.
#[derive(Debug, Default)]
pub(crate) struct Leases {
    granted: HashMap<i64, Lease>,
    /// The deadlines in order; empty while this store does not lead. Leases whose revocation is in flight are not in
    /// it.
    queue: BTreeSet<(Instant, i64)>,
    /// The term in which this store leads.
    leading: Option<Term>,
    /// The term in which an import from etcd finished. The leader of that term keeps the imported deadlines,
    /// because no earlier leader can have renewed a lease.
    taken_over: Option<Term>,
    /// The term of the last applied entry.
    term: Term,
    /// Whether the leader of that term is known to announce all leases that it renews.
    is_tracked: bool,
    /// The time at which this store last proposed the first note of its term.
    first_note_at: Option<Instant>,
    /// The time since which no leader has been able to renew leases, as far as this store knows.
    outage_since: Option<Instant>,
    /// The end of the time that clients get to reconnect after an outage.
    protected_until: Option<Instant>,
    /// Notified when a lease is revoked or the leader changes. That wakes renewals that wait for the outcome
    /// of a proposed expiry ([`Renewal::Ending`]).
    changes: Arc<Notify>,
}

fn after(now: Instant, ttl_seconds: i64) -> Instant {
    // Adding the longest allowed TTL, 285 years, may overflow `Instant`, so fall back to a time in the far future.
    let ttl = Duration::from_secs(u64::try_from(ttl_seconds).unwrap_or(0));
    now.checked_add(ttl).unwrap_or_else(|| now + Duration::from_secs(u32::MAX.into()))
}

impl Leases {
    /// Replaces all leases with those of a state whose last entry has `term`, and resets to not leading.
    pub(crate) fn load(&mut self, leases: impl Iterator<Item = (i64, i64)>, term: Term, now: Instant) {
        let loaded = |ttl_seconds| Lease { is_loaded: true, ..Lease::new(ttl_seconds, term, now) };
        self.granted = leases.map(|(id, ttl_seconds)| (id, loaded(ttl_seconds))).collect();
        (self.term, self.is_tracked, self.taken_over) = (term, false, None);
        (self.outage_since, self.protected_until) = (None, None);
        self.follow();
    }

    /// Records that an entry of `term` was applied. If that ends the previous term, restarts the TTLs of the leases that its
    /// leader may have renewed.
    pub(crate) fn enter(&mut self, term: Term, now: Instant) {
        if term == self.term {
            return;
        }
        for lease in self.granted.values_mut() {
            if lease.is_announced || lease.is_loaded || !self.is_tracked {
                lease.deadline = after(now, lease.ttl_seconds);
            }
            (lease.is_announced, lease.is_loaded) = (false, false);
        }
        (self.term, self.is_tracked, self.first_note_at) = (term, false, None);
        self.follow();
    }

    /// Applies a note of the current term.
    pub(crate) fn apply(&mut self, note: &LeaseNote, now: Instant) {
        // A leader's proposal can be forwarded to its successor.
        if Term(note.term) != self.term {
            return;
        }
        self.is_tracked = true;
        for id in &note.renewed {
            if let Some(lease) = self.granted.get_mut(id) {
                (lease.is_announced, lease.touched) = (true, self.term);
            }
        }
        for (id, left_ms) in note.listed.iter().zip(&note.left_ms).filter(|_| self.leading.is_none()) {
            // A lease that was touched since the term began may have been renewed or replaced after the note was written.
            if let Some(lease) = self.granted.get_mut(id).filter(|lease| lease.touched < self.term)
                && let Some(deadline) = now.checked_add(Duration::from_millis(*left_ms))
            {
                lease.deadline = lease.deadline.min(deadline);
            }
        }
    }

    /// Returns the first note of this leader's term, if it is time to propose that.
    pub(crate) fn first_note(&mut self, now: Instant) -> Option<LeaseNote> {
        let is_due = !self.is_tracked && self.first_note_at.is_none_or(|at| now >= at + RETRY_AFTER);
        if !is_due || self.leading.is_none() {
            return None;
        }
        self.first_note_at = Some(now);
        let left = |(deadline, id): &(Instant, i64)| {
            let left = deadline.saturating_duration_since(now).as_millis() + 1;
            (*id, u64::try_from(left).unwrap_or(u64::MAX))
        };
        let (listed, left_ms) = self.queue.iter().take(LISTED_MAX).map(left).unzip();
        Some(LeaseNote { term: self.term.0, listed, left_ms, ..LeaseNote::default() })
    }

    /// Returns the note that must be applied before this leader confirms the renewal of `ids`, if there is one.
    pub(crate) fn note_for<'a>(&self, ids: impl Iterator<Item = &'a i64>) -> Option<LeaseNote> {
        self.leading?;
        let is_new =
            |id: &i64| self.granted.get(id).is_some_and(|it| !it.is_announced && it.ending.is_none());
        let renewed: Vec<_> = ids.copied().filter(is_new).collect();
        (!renewed.is_empty()).then(|| LeaseNote { term: self.term.0, renewed, ..LeaseNote::default() })
    }

    /// Records that no leader could renew leases from `since` until `now`.
    pub(crate) fn note_outage(&mut self, since: Instant, now: Instant) {
        let since = *self.outage_since.get_or_insert(since);
        self.protected_until = self.protected_until.max(Some(now + now.saturating_duration_since(since)));
    }

    /// Records that the keyspace has a leader that can renew leases.
    pub(crate) fn end_outage(&mut self) {
        self.outage_since = None;
    }

    /// Sets the lease deadlines of an import that finished in `term`, capped at each lease's TTL. Call it
    /// after [`Leases::load`].
    pub(crate) fn take_over(&mut self, deadlines: impl IntoIterator<Item = (i64, Instant)>, term: Term) {
        for (id, deadline) in deadlines {
            if let Some(lease) = self.granted.get_mut(&id) {
                lease.deadline = lease.deadline.min(deadline);
            }
        }
        self.taken_over = Some(term);
    }

    /// Returns the notifier of lease revocations and leader changes.
    pub(crate) fn changes(&self) -> Arc<Notify> {
        Arc::clone(&self.changes)
    }

    /// Adds a lease whose grant was applied.
    pub(crate) fn granted(&mut self, id: i64, ttl_seconds: i64, now: Instant) {
        let lease = Lease::new(ttl_seconds, self.term, now);
        let deadline = lease.deadline;
        self.granted.insert(id, lease);
        if self.leading.is_some() {
            self.queue.insert((deadline, id));
        }
    }

    /// Removes a lease whose revocation or expiry was applied.
    pub(crate) fn ended(&mut self, id: i64) {
        if let Some(lease) = self.granted.remove(&id) {
            self.queue.remove(&(lease.deadline, id));
            self.changes.notify_waiters();
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.granted.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.granted.is_empty()
    }

    /// The ids of all leases, sorted by expiry as in etcd.
    pub(crate) fn ids(&self) -> Vec<i64> {
        let mut leases: Vec<_> = self.granted.iter().map(|(id, lease)| (lease.deadline, *id)).collect();
        leases.sort_unstable();
        leases.into_iter().map(|(_, id)| id).collect()
    }

    /// Records that this store leads in `term`, and returns whether it may act on the deadlines. It may not before it has
    /// applied all entries of earlier terms. Leases imported from etcd keep their deadlines if the import finished in this
    /// term.
    pub(crate) fn lead(&mut self, term: Term, now: Instant) -> bool {
        if self.leading == Some(term) || self.term != term {
            return self.term == term;
        }
        self.leading = Some(term);
        let keeps = self.taken_over.take() == Some(term);
        let protected =
            self.protected_until.map_or(Duration::ZERO, |until| until.saturating_duration_since(now));
        self.queue.clear();
        for (&id, lease) in &mut self.granted {
            if lease.ending == Some(term) {
                lease.deadline = now + RETRY_AFTER;
            } else if !keeps {
                let ttl = after(now, lease.ttl_seconds) - now;
                lease.deadline = lease.deadline.max(now + (ttl / 3).min(GRACE_MAX).max(protected).min(ttl));
                lease.ending = None;
            }
            self.queue.insert((lease.deadline, id));
        }
        self.changes.notify_waiters();
        true
    }

    pub(crate) fn is_leading(&self) -> bool {
        self.leading.is_some()
    }

    /// Returns whether the last applied entry has this term.
    pub(crate) fn is_in(&self, term: Term) -> bool {
        self.term == term
    }

    /// Records that this store does not lead the keyspace, and so stops tracking lease deadlines.
    pub(crate) fn follow(&mut self) {
        self.leading = None;
        self.queue.clear();
        self.changes.notify_waiters();
    }

    /// Restarts a lease's TTL, unless it has expired. An expired lease's revocation may be in flight, and a
    /// client must not be told that it was renewed and then lose it. As in etcd, such a renewal waits for the
    /// outcome.
    pub(crate) fn renew(&mut self, id: i64, now: Instant) -> Renewal {
        let Some(lease) = self.granted.get_mut(&id) else { return Renewal::Unknown };
        if lease.ending.is_some() || lease.deadline <= now {
            return Renewal::Ending;
        }
        self.queue.remove(&(lease.deadline, id));
        lease.deadline = after(now, lease.ttl_seconds);
        self.queue.insert((lease.deadline, id));
        Renewal::Renewed(lease.ttl_seconds)
    }

    /// Returns a lease's granted TTL in seconds and its remaining time; `None` if there is no such lease.
    pub(crate) fn time_to_live(&self, id: i64, now: Instant) -> Option<(i64, Duration)> {
        let lease = self.granted.get(&id)?;
        let left = if lease.ending.is_some() {
            Duration::ZERO
        } else {
            lease.deadline.saturating_duration_since(now)
        };
        Some((lease.ttl_seconds, left))
    }

    /// Extends all deadlines after the leader was stalled, because no client could renew during that time.
    pub(crate) fn extend_deadlines(&mut self, by: Duration) {
        let queued = std::mem::take(&mut self.queue);
        for (_, id) in queued {
            if let Some(lease) = self.granted.get_mut(&id) {
                lease.deadline = lease.deadline.checked_add(by).unwrap_or(lease.deadline);
                self.queue.insert((lease.deadline, id));
            }
        }
        self.changes.notify_waiters();
    }

    /// Takes at most `max` expired leases. The caller revokes each by a command, or returns it with
    /// [`Leases::not_ended`].
    pub(crate) fn take_expired(&mut self, now: Instant, max: usize) -> Vec<i64> {
        let mut expired = Vec::new();
        while expired.len() < max
            && let Some(&(deadline, id)) = self.queue.first()
            && deadline <= now
        {
            self.queue.pop_first();
            if let Some(lease) = self.granted.get_mut(&id) {
                lease.ending = self.leading;
            }
            expired.push(id);
        }
        expired
    }

    /// Schedules a retry for a lease whose revocation may not have committed.
    pub(crate) fn not_ended(&mut self, id: i64, now: Instant) {
        if self.leading.is_some()
            && let Some(lease) = self.granted.get_mut(&id)
            && !self.queue.contains(&(lease.deadline, id))
        {
            lease.deadline = now + RETRY_AFTER;
            self.queue.insert((lease.deadline, id));
        }
    }
}

#[cfg(test)]
mod tests;
