//! The lessor: tracks the deadlines of leases.
//!
//! The set of leases is replicated state. Their deadlines are known only to the leader, by its own clock, and each new
//! leader restarts them at the full TTL. No lease therefore expires early, whatever the stores' clocks show. Pure:
//! callers pass in the time.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use pontoon_platform::time::Instant;
use pontoon_raft_core::types::Term;
use tokio::sync::Notify;

/// The delay before the failed revocation of an expired lease is retried.
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// The state of one lease.
#[derive(Clone, Copy, Debug)]
struct Lease {
    ttl_seconds: i64,
    /// The time at which the lease expires. Meaningful only while this store leads the keyspace.
    deadline: Instant,
    /// The term in which the lease's expiry was proposed. During that term the proposal may still commit,
    /// even after a reported failure, so the lease is no longer renewed.
    ending: Option<Term>,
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
    /// The term of the last grant that found no other lease. That term's leader has inherited no lease.
    first_granted: Option<Term>,
    /// The last deadline of the leases that this store inherited when it became the leader.
    restarted_until: Option<Instant>,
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
    /// Replaces all leases with those of a loaded state, and resets to not leading.
    pub(crate) fn load(&mut self, leases: impl Iterator<Item = (i64, i64)>, now: Instant) {
        let deadline = |ttl_seconds| after(now, ttl_seconds);
        let lease =
            |(id, ttl_seconds)| (id, Lease { ttl_seconds, deadline: deadline(ttl_seconds), ending: None });
        self.granted = leases.map(lease).collect();
        (self.taken_over, self.first_granted) = (None, None);
        self.follow();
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

    /// Adds a lease whose grant, an entry of `term`, was applied.
    pub(crate) fn granted(&mut self, id: i64, ttl_seconds: i64, term: Term, now: Instant) {
        if self.granted.is_empty() {
            (self.first_granted, self.restarted_until) = (Some(term), None);
        }
        let deadline = after(now, ttl_seconds);
        self.granted.insert(id, Lease { ttl_seconds, deadline, ending: None });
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

    /// The ids of all leases, in order.
    pub(crate) fn ids(&self) -> Vec<i64> {
        let mut ids: Vec<i64> = self.granted.keys().copied().collect();
        ids.sort_unstable();
        ids
    }

    /// Records that this store leads in `term`. On becoming leader it gives every lease its full TTL, because
    /// the previous leader may just have renewed it. Leases imported from etcd keep their deadlines if the
    /// import finished in this term.
    pub(crate) fn lead(&mut self, term: Term, now: Instant) {
        if self.leading == Some(term) {
            return;
        }
        self.leading = Some(term);
        let keeps = self.taken_over.take() == Some(term);
        self.queue.clear();
        for (&id, lease) in &mut self.granted {
            if lease.ending == Some(term) {
                lease.deadline = now + RETRY_AFTER;
            } else if !keeps {
                lease.deadline = after(now, lease.ttl_seconds);
                lease.ending = None;
            }
            self.queue.insert((lease.deadline, id));
        }
        // The expiry task skips keyspaces without leases, so it reports a leadership only after the first grant.
        let has_inherited = self.first_granted != Some(term);
        self.restarted_until = self.queue.last().filter(|_| has_inherited).map(|(deadline, _)| *deadline);
        self.changes.notify_waiters();
    }

    /// Returns whether a TTL that the last leader change restarted is still running.
    pub(crate) fn has_restarted(&self, now: Instant) -> bool {
        !self.is_empty() && self.restarted_until.is_some_and(|until| now < until)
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
mod tests {
    use super::*;

    fn seconds(n: u64) -> Duration {
        Duration::from_secs(n)
    }

    #[test]
    fn a_lease_expires_after_its_ttl_and_not_before() {
        let t = Instant::now();
        let mut leases = Leases::default();
        leases.lead(Term(1), t);
        leases.granted(7, 10, Term(0), t);
        leases.granted(8, 5, Term(0), t);
        assert_eq!(leases.time_to_live(7, t + seconds(4)), Some((10, seconds(6))));
        assert_eq!(leases.take_expired(t + seconds(4) + Duration::from_nanos(999_999_999), 9), [0; 0]);
        assert_eq!(leases.renew(8, t + seconds(4)), Renewal::Renewed(5));
        assert_eq!(leases.take_expired(t + seconds(8), 9), [0; 0]);
        assert_eq!(leases.take_expired(t + seconds(10), 9), [8, 7]);
        assert_eq!(leases.take_expired(t + seconds(99), 9), [0; 0], "on their way");
        leases.not_ended(8, t + seconds(11));
        assert_eq!(leases.take_expired(t + seconds(12), 9), [8]);
        leases.ended(8);
        leases.not_ended(8, t + seconds(13));
        assert_eq!(leases.ids(), [7]);
        assert_eq!(leases.renew(8, t), Renewal::Unknown);
    }

    #[test]
    fn a_new_leader_counts_from_the_full_ttl() {
        let t = Instant::now();
        let mut leases = Leases::default();
        leases.load([(1, 10), (2, 20)].into_iter(), t);
        assert_eq!(leases.take_expired(t + seconds(100), 9), [0; 0], "nobody leads");
        leases.lead(Term(3), t + seconds(100));
        assert_eq!(leases.take_expired(t + seconds(109), 9), [0; 0]);
        leases.lead(Term(3), t + seconds(109));
        assert_eq!(leases.take_expired(t + seconds(110), 9), [1], "the same leadership goes on");
        leases.follow();
        assert_eq!(leases.take_expired(t + seconds(200), 9), [0; 0]);
        // Leading again in a later term restarts the TTLs, because another leader may have renewed the leases
        // in between.
        leases.lead(Term(5), t + seconds(200));
        assert_eq!(leases.take_expired(t + seconds(209), 9), [0; 0]);
        assert_eq!(leases.take_expired(t + seconds(220), 1), [1], "no more than asked for");
        assert_eq!(leases.take_expired(t + seconds(220), 1), [2]);
    }

    #[test]
    fn imported_leases_keep_their_remaining_ttl() {
        let t = Instant::now();
        let opened = || {
            let mut leases = Leases::default();
            leases.load([(1, 10), (2, 20), (3, 30)].into_iter(), t);
            leases.take_over([(1, t + seconds(4)), (2, t + seconds(99)), (7, t)], Term(3));
            leases
        };
        let mut leases = opened();
        leases.lead(Term(3), t + seconds(1));
        assert_eq!(leases.time_to_live(1, t + seconds(1)), Some((10, seconds(3))));
        assert_eq!(leases.renew(3, t + seconds(2)), Renewal::Renewed(30));
        assert_eq!(leases.take_expired(t + seconds(4), 9), [1]);
        assert_eq!(leases.take_expired(t + seconds(20), 9), [2], "never more than its TTL");
        assert_eq!(leases.take_expired(t + seconds(32), 9), [3]);
        // A leader of a later term grants imported leases their full TTL, because an earlier leader may have
        // renewed them.
        let mut leases = opened();
        leases.lead(Term(4), t + seconds(1));
        assert_eq!(leases.time_to_live(1, t + seconds(1)), Some((10, seconds(10))));
    }

    #[test]
    fn only_leases_from_before_a_leadership_count_as_restarted() {
        let t = Instant::now();
        let mut leases = Leases::default();
        leases.granted(7, 3600, Term(0), t);
        leases.granted(8, 5, Term(0), t);
        leases.lead(Term(1), t + seconds(100));
        leases.granted(9, 3600, Term(1), t + seconds(200));
        assert!(leases.has_restarted(t + seconds(3699)) && !leases.has_restarted(t + seconds(3700)));
        leases.lead(Term(3), t + seconds(3700));
        assert!(leases.has_restarted(t + seconds(3700)));
    }

    #[test]
    fn a_first_lease_counts_as_restarted_only_under_the_next_leader_and_until_it_ends() {
        let t = Instant::now();
        let mut leases = Leases::default();
        leases.granted(7, 3600, Term(1), t);
        leases.lead(Term(1), t + seconds(1));
        assert!(!leases.has_restarted(t + seconds(2)));
        leases.lead(Term(3), t + seconds(2));
        assert!(leases.has_restarted(t + seconds(3)));
        leases.ended(7);
        assert!(!leases.has_restarted(t + seconds(3)));
        leases.granted(8, 3600, Term(3), t + seconds(3));
        assert!(!leases.has_restarted(t + seconds(4)));
    }

    #[test]
    fn a_stalled_leader_extends_the_deadlines() {
        let t = Instant::now();
        let mut leases = Leases::default();
        leases.lead(Term(1), t);
        leases.granted(1, 10, Term(0), t);
        leases.extend_deadlines(seconds(30));
        assert_eq!(leases.take_expired(t + seconds(39), 9), [0; 0]);
        assert_eq!(leases.take_expired(t + seconds(40), 9), [1]);
    }

    #[test]
    fn an_expiring_lease_is_not_renewed() {
        let t = Instant::now();
        let mut leases = Leases::default();
        leases.lead(Term(1), t);
        leases.granted(1, 10, Term(0), t);
        assert_eq!(
            leases.renew(1, t + seconds(10)),
            Renewal::Ending,
            "nobody has looked yet, but its time is over"
        );
        assert_eq!(leases.take_expired(t + seconds(10), 9), [1]);
        assert_eq!(leases.renew(1, t + seconds(10)), Renewal::Ending);
        // The proposal to revoke the lease reported an error, but may still commit.
        leases.not_ended(1, t + seconds(11));
        assert_eq!(leases.renew(1, t + seconds(11)), Renewal::Ending);
        assert_eq!(leases.time_to_live(1, t + seconds(11)), Some((10, Duration::ZERO)));
        // A brief loss of leadership within the term does not clear the pending revocation.
        leases.follow();
        leases.lead(Term(1), t + seconds(11));
        assert_eq!(leases.renew(1, t + seconds(11)), Renewal::Ending);
        assert_eq!(leases.take_expired(t + seconds(12), 9), [1]);
        // A later term ignores the expiry that was proposed in term 1, so the lease can be renewed again.
        leases.lead(Term(3), t + seconds(12));
        assert_eq!(leases.renew(1, t + seconds(13)), Renewal::Renewed(10));
        assert_eq!(leases.take_expired(t + seconds(22), 9), [0; 0]);
        assert_eq!(leases.take_expired(t + seconds(23), 9), [1]);
    }

    #[test]
    fn the_longest_ttl_does_not_break_the_clock() {
        let t = Instant::now();
        let mut leases = Leases::default();
        leases.lead(Term(1), t);
        leases.granted(1, 9_000_000_000, Term(0), t);
        leases.granted(2, i64::MAX, Term(0), t);
        leases.extend_deadlines(seconds(u64::MAX / 2));
        assert_eq!(leases.take_expired(t + seconds(1_000_000_000), 9), [0; 0]);
    }
}
