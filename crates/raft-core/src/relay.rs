//! Loss detection and deduplication for commands that one host (store) forwards (relays) to the leader's host
//! over an unreliable connection. It complements [`Attempt`](crate::Attempt), which handles leader changes.
//!
//! The forwarding host gives each attempt a sequence number ([`Relay`]). If it gets no response for one
//! election timeout, it queries the attempt by that number. The leader's host keeps one [`Ledger`] per
//! forwarding host, which records the numbers seen in the current term. It responds either "in progress",
//! which extends the command's timeout, or "not taken". The second response fences the number: a late copy is
//! ignored, so the forwarding host may safely retry. As in Open vSwitch's ovsdb, a command times out after
//! two election timeouts without a response from an unchanged leader.
//!
//! Each message also carries the lowest sequence number that is still pending (the *floor*), so the ledger stores only
//! the gaps and rejections above it.
//!
//! A restart loses the ledger, but the commands that it accepted are still in the log. So a new ledger does not respond
//! for terms that the replica may have led before the restart, which are those up to the stored term. The forwarding
//! host learns the outcome when it applies an entry of a later term.
//!
//! ```
//! use pontoon_raft_core::{EntryId, Term};
//! use pontoon_raft_core::relay::{Ledger, Relay, Verdict};
//!
//! let (mut relay, mut ledger) = (Relay::default(), Ledger::after(Term(2)));
//! let lost = relay.sent(0, EntryId(7), Term(3), 1000);
//! let taken = relay.sent(0, EntryId(8), Term(3), 1000);
//! assert_eq!(ledger.receive(Term(3), taken, true), Verdict::Take); // 7 was lost on the wire.
//! let due = relay.due(1000, 1000, |_, _| true);
//! assert_eq!(due.ask.len(), 2);
//! assert_eq!(ledger.asked(Term(3), taken, true), Verdict::InProgress);
//! assert_eq!(ledger.asked(Term(3), lost, true), Verdict::NotTaken); // The host may hand it on again...
//! assert_eq!(ledger.receive(Term(3), lost, true), Verdict::NotTaken); // ...for a late copy means nothing now.
//! ```

use std::collections::{BTreeMap, BTreeSet};

use crate::command_status::CommandStatus;
use crate::types::{EntryId, Term};

/// The maximum number of missing sequence numbers that a [`Ledger`] tracks for one forwarding store. A
/// correct store never has this many forwarded commands pending, because its limit on waiting commands is
/// lower.
pub const GAPS_MAX: u64 = 1 << 17;

/// The maximum number of rejected forwarding attempts that the leader's deduplication state (`Ledger`)
/// remembers. A rejection is kept until all of the sender's older attempts have finished, and a few hundred
/// thousand can accumulate per second.
const REJECTIONS_MAX: usize = 1 << 20;

/// The sequence number of one forwarding attempt, with the sender's lowest pending number.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct RelayNumber {
    /// The sequence number of this attempt to forward a command. Increases by one per attempt; 0 is invalid.
    pub number: u64,
    /// All of the sender's forwarding attempts below this sequence number have finished, and it will not
    /// query their status.
    pub floor: u64,
}

/// A forwarded command whose outcome is not yet known.
#[derive(Clone, Copy, Debug)]
struct Open {
    id: EntryId,
    term: Term,
    /// The time at which the command was forwarded, or of the leader's last "in progress" response to it.
    heard_at: u64,
    /// The time at which the command was forwarded, or at which the leader was last asked for its status.
    asked_at: u64,
}

/// The commands of one group that this store has forwarded to the leader and whose outcome is not yet known.
#[derive(Clone, Debug, Default)]
pub struct Relay {
    last: u64,
    open: BTreeMap<u64, Open>,
    check_at: Option<u64>,
}

/// The status queries and timeouts that are due for a store's forwarded commands.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Due {
    /// Forwarded commands whose status should be queried, each at the leader of the given term.
    pub ask: Vec<(EntryId, Term, RelayNumber)>,
    /// Forwarded commands that have had no response for two election timeouts. If the leader has not changed,
    /// their callers get [`CommandStatus::TimedOut`].
    pub silent: Vec<(EntryId, Term)>,
}

impl Relay {
    /// Creates the tracker of forwarded commands, continuing the sequence numbers of this store's previous
    /// replica of the group. The leader deduplicates per store, not per replica, so it would treat a reused
    /// number as an attempt that has already finished.
    #[must_use]
    pub fn after(last: u64) -> Self {
        Self { last, ..Self::default() }
    }

    /// The last sequence number assigned to a forwarded command.
    #[must_use]
    pub fn last(&self) -> u64 {
        self.last
    }

    /// Registers a command that is forwarded to the leader of `term`, and returns the sequence number of this
    /// attempt. `timer_ms` is the group's election timeout.
    pub fn sent(&mut self, now: u64, id: EntryId, term: Term, timer_ms: u64) -> RelayNumber {
        self.last += 1;
        self.open.insert(self.last, Open { id, term, heard_at: now, asked_at: now });
        self.check_at.get_or_insert_with(|| now.saturating_add(timer_ms));
        RelayNumber { number: self.last, floor: self.floor() }
    }

    fn floor(&self) -> u64 {
        self.open.first_key_value().map_or(self.last + 1, |(number, _)| *number)
    }

    /// Records the leader's "in progress" response to a forwarded command, which extends its timeout. Returns
    /// whether the forwarding attempt is still pending.
    pub fn in_progress(&mut self, now: u64, id: EntryId, term: Term, number: u64) -> bool {
        match self.open.get_mut(&number) {
            Some(open) if (open.id, open.term) == (id, term) => {
                open.heard_at = open.heard_at.max(now);
                true
            }
            _ => false,
        }
    }

    /// Removes a forwarding attempt that failed or whose command completed. Optional: [`Relay::due`] also
    /// prunes finished attempts.
    pub fn over(&mut self, number: u64) {
        self.open.remove(&number);
    }

    /// The time at which to call [`Relay::due`] next, to check for forwarded commands that have had no
    /// response.
    pub fn next_deadline(&self) -> Option<u64> {
        self.check_at
    }

    /// Postpones the next check for forwarded commands that have had no response. Call it instead of `due`
    /// while no leader is known.
    pub fn later(&mut self, now: u64, timer_ms: u64) {
        self.check_at = (!self.open.is_empty()).then(|| now.saturating_add((timer_ms / 4).max(1)));
    }

    /// Returns the forwarded commands that have had no response and must now be timed out, or whose status
    /// must be queried at the leader. `is_open` returns whether a command still waits for the attempt with
    /// that sequence number. While no leader is known, call [`Relay::later`] instead.
    pub fn due(&mut self, now: u64, timer_ms: u64, is_open: impl Fn(EntryId, u64) -> bool) -> Due {
        let mut due = Due::default();
        if self.check_at.is_none_or(|at| now < at) {
            return due;
        }
        self.open.retain(|number, open| is_open(open.id, *number));
        if self.open.is_empty() {
            // Replace the empty map to free its memory, because an emptied map may keep its allocation.
            self.open = BTreeMap::new();
        }
        let floor = self.floor();
        for (number, open) in &mut self.open {
            if now < open.asked_at.saturating_add(timer_ms) {
                continue;
            }
            let asked = open.asked_at > open.heard_at;
            if asked && now >= open.heard_at.saturating_add(2 * timer_ms) {
                due.silent.push((open.id, open.term));
            } else {
                open.asked_at = now;
                due.ask.push((open.id, open.term, RelayNumber { number: *number, floor }));
            }
        }
        // Check the forwarded commands again after a quarter of the election timeout. That keeps the extra
        // delay small, and scans of many pending attempts infrequent.
        self.check_at = (!self.open.is_empty()).then(|| now.saturating_add((timer_ms / 4).max(1)));
        due
    }
}

/// The leader's deduplication decision on a forwarded command, or on a status query for one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// Propose the forwarded command: it is not a duplicate.
    Take,
    /// Respond that the command was accepted in this term and is in the log.
    InProgress,
    /// Respond that the command was not accepted and never will be. The forwarding store may retry.
    NotTaken,
    /// Do not respond to the forwarding store. Either its attempt has finished, or it will learn the outcome
    /// when it applies an entry of a later term.
    Silent,
}

impl Verdict {
    /// The status to send to the forwarding store, or `None` if there is no response yet.
    #[must_use]
    pub fn status(self) -> Option<CommandStatus> {
        match self {
            Self::InProgress => Some(CommandStatus::InProgress),
            Self::NotTaken => Some(CommandStatus::NotLeader),
            Self::Take | Self::Silent => None,
        }
    }
}

/// The deduplication state for the commands that one peer store forwards to this store, for one group and one
/// term.
#[derive(Clone, Debug)]
pub struct Ledger {
    /// The term for which this ledger records forwarded commands. After a restart and until the first command
    /// arrives (`blank`), it is the last term before the restart, whose records were lost.
    term: Term,
    /// Whether no forwarded command has arrived since this store restarted. Any commands of `term` then
    /// arrived before the restart, and are not recorded here.
    blank: bool,
    /// All of the peer store's forwarding attempts below this sequence number have finished.
    floor: u64,
    /// The highest sequence number seen among the peer store's forwarding attempts.
    last: u64,
    /// Sequence numbers up to `last` whose forwarded commands have not arrived.
    gaps: BTreeSet<u64>,
    /// Sequence numbers of attempts that were rejected, or reported as not received. Late copies of them must
    /// not be accepted.
    void: BTreeSet<u64>,
}

impl Ledger {
    /// Creates an empty ledger for a replica whose stored term at start-up is `restored`. The replica may
    /// have accepted commands in terms up to `restored` before the restart, so the ledger gives no response
    /// for those terms unless the replica leads that term now. If the stored term may be stale because the
    /// log tail may have been lost, pass the maximum term.
    #[must_use]
    pub fn after(restored: Term) -> Self {
        Self { term: restored, blank: true, floor: 0, last: 0, gaps: BTreeSet::new(), void: BTreeSet::new() }
    }

    /// Handles a command that was forwarded to the leader of `term`. `leads` is whether this replica currently leads
    /// that term.
    pub fn receive(&mut self, term: Term, at: RelayNumber, leads: bool) -> Verdict {
        self.look(term, at, leads, leads)
    }

    /// Handles a status query for a command that was forwarded to the leader of `term`.
    pub fn asked(&mut self, term: Term, at: RelayNumber, leads: bool) -> Verdict {
        self.look(term, at, leads, false)
    }

    /// Records that the leader rejected a command that had passed deduplication (`Verdict::Take`).
    pub fn refused(&mut self, term: Term, number: u64) {
        if term == self.term {
            self.void.insert(number);
        }
    }

    fn look(&mut self, term: Term, at: RelayNumber, leads: bool, take: bool) -> Verdict {
        let RelayNumber { number, floor } = at;
        let unknown = if self.blank { term <= self.term && !leads } else { term < self.term };
        if number == 0 || floor > number || unknown {
            return Verdict::Silent;
        }
        if self.blank || term > self.term {
            // Reset the deduplication state for the new term. The code below then skips the sender's finished
            // attempts, which are those below the `floor` in its message.
            *self = Self { blank: false, ..Self::after(term) };
        }
        if floor > self.floor {
            self.floor = floor;
            self.gaps = self.gaps.split_off(&floor);
            self.void = self.void.split_off(&floor);
            self.last = self.last.max(floor - 1);
        }
        if number < self.floor {
            // The message was reordered: a later message from the forwarding store has already reported this
            // attempt as finished.
            return Verdict::Silent;
        }
        if number > self.last {
            if self.gaps.len() as u64 + (number - self.last) > GAPS_MAX || self.void.len() >= REJECTIONS_MAX {
                // Too many of the peer's forwarded commands are missing or were rejected, which happens only
                // if the peer is faulty. Drop the message, so that the sets that track them (`gaps` and
                // `void`) stay bounded.
                return Verdict::Silent;
            }
            self.gaps.extend(self.last + 1..=number);
            self.last = number;
        }
        if self.gaps.remove(&number) {
            if take {
                return Verdict::Take;
            }
            self.void.insert(number);
            return Verdict::NotTaken;
        }
        if self.void.contains(&number) {
            return Verdict::NotTaken;
        }
        // The forwarded command was already accepted. Only the leader of the term in which it was forwarded
        // can say that it is still in progress.
        if leads { Verdict::InProgress } else { Verdict::Silent }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const T: u64 = 1000;

    #[test]
    fn queries_once_per_timeout_and_fails_after_two_without_a_response() {
        let mut relay = Relay::default();
        let at = relay.sent(0, EntryId(1), Term(2), T);
        assert_eq!((at, relay.next_deadline()), (RelayNumber { number: 1, floor: 1 }, Some(T)));
        assert_eq!(relay.due(T - 1, T, |_, _| true), Due::default());
        assert_eq!(relay.due(T, T, |_, _| true).ask, [(EntryId(1), Term(2), at)]);
        assert_eq!(relay.due(T + T / 4, T, |_, _| true), Due::default(), "not again at once");
        assert!(relay.in_progress(T + 300, EntryId(1), Term(2), 1));
        assert!(!relay.in_progress(T + 300, EntryId(1), Term(3), 1), "another attempt");
        let due = relay.due(2 * T, T, |_, _| true);
        assert_eq!((due.ask.len(), due.silent.len()), (1, 0), "kept alive");
        let due = relay.due(3 * T + 300, T, |_, _| true);
        assert_eq!(due.silent, [(EntryId(1), Term(2))]);
        assert_eq!(relay.due(4 * T, T, |_, _| false), Due::default());
        assert_eq!(relay.next_deadline(), None, "nothing is open");
        assert_eq!(relay.sent(4 * T, EntryId(2), Term(2), T), RelayNumber { number: 2, floor: 2 });
    }

    /// A replica is removed and re-created on the same store. The leader has seen its predecessor's sequence
    /// numbers, and must still accept its commands.
    #[test]
    fn a_recreated_replica_continues_the_sequence_numbers() {
        let (mut first, mut ledger) = (Relay::default(), Ledger::after(Term(1)));
        for n in 0..5 {
            let at = first.sent(0, EntryId(n), Term(2), T);
            assert_eq!(ledger.receive(Term(2), at, true), Verdict::Take);
            first.over(at.number);
        }
        let mut next = Relay::after(first.last());
        let at = next.sent(0, EntryId(9), Term(2), T);
        assert_eq!(ledger.receive(Term(2), at, true), Verdict::Take);
        assert_eq!(ledger.asked(Term(2), at, true), Verdict::InProgress);
    }

    #[test]
    fn a_rejection_is_remembered_until_a_later_term() {
        let mut ledger = Ledger::after(Term(1));
        let at = |number, floor| RelayNumber { number, floor };
        assert_eq!(ledger.receive(Term(2), at(5, 4), true), Verdict::Take);
        ledger.refused(Term(2), 5);
        assert_eq!(ledger.asked(Term(2), at(5, 4), true), Verdict::NotTaken);
        assert_eq!(ledger.receive(Term(2), at(6, 4), true), Verdict::Take);
        assert_eq!(
            ledger.asked(Term(2), at(6, 4), false),
            Verdict::Silent,
            "no longer the leader, so a later term decides"
        );
        assert_eq!(
            ledger.receive(Term(2), at(7, 4), false),
            Verdict::NotTaken,
            "not the leader when the command arrived"
        );
        assert_eq!(ledger.receive(Term(3), at(8, 8), true), Verdict::Take);
        assert_eq!(ledger.asked(Term(2), at(6, 4), true), Verdict::Silent);
        assert_eq!(ledger.receive(Term(3), at(9 + GAPS_MAX, 8), true), Verdict::Silent, "too far ahead");
        assert_eq!(ledger.receive(Term(3), at(0, 0), true), Verdict::Silent);
        assert_eq!(ledger.receive(Term(3), at(9, 10), true), Verdict::Silent, "finished before it arrived");
    }

    #[test]
    fn a_faulty_host_cannot_grow_the_ledger_without_bound() {
        let mut ledger = Ledger::after(Term(1));
        let max = REJECTIONS_MAX as u64;
        for number in 1..=max + 10 {
            let verdict = ledger.asked(Term(2), RelayNumber { number, floor: 1 }, true);
            assert_eq!(verdict, if number <= max { Verdict::NotTaken } else { Verdict::Silent });
        }
        assert_eq!(
            ledger.asked(Term(2), RelayNumber { number: max + 9, floor: max }, true),
            Verdict::NotTaken
        );
    }

    /// A restart loses the deduplication state, but a command that was accepted before it is still in the log
    /// and must not be reported as "not taken".
    #[test]
    fn a_restarted_ledger_does_not_deny_earlier_attempts() {
        let at = RelayNumber { number: 1, floor: 1 };
        let mut ledger = Ledger::after(Term(1));
        assert_eq!(ledger.receive(Term(2), at, true), Verdict::Take);
        let mut ledger = Ledger::after(Term(2));
        assert_eq!(ledger.asked(Term(2), at, false), Verdict::Silent, "it may have led term 2 before");
        assert_eq!(ledger.receive(Term(2), at, false), Verdict::Silent);
        assert_eq!(ledger.asked(Term(3), at, false), Verdict::NotTaken, "it did not lead term 3");
        let mut ledger = Ledger::after(Term(u64::MAX));
        assert_eq!(ledger.asked(Term(3), at, false), Verdict::Silent, "its record of term 3 may be lost");
        assert_eq!(ledger.receive(Term(4), at, true), Verdict::Take);
        assert_eq!(ledger.asked(Term(4), at, false), Verdict::Silent, "taken, and it leads no more");
    }

    /// A step of the property test. The `u8` is the action: 0 forwards a command, 1 advances time by an
    /// election timeout, 2 delivers a copy of a message, 3 delivers and removes a message, 4 restarts the
    /// leader's store. The `u64` selects the message, as a fraction of the queue length.
    type Step = (u8, u64);

    /// Under message loss, duplication, reordering and leader restarts: no attempt is accepted twice, none is accepted
    /// after a `NotTaken` response, and no accepted attempt gets `NotTaken`.
    fn check_at_most_once(steps: &[Step]) -> Result<(), TestCaseError> {
        let (mut relay, mut ledger, mut leads) = (Relay::default(), Ledger::after(Term(0)), true);
        let mut network = Vec::new();
        let (mut taken, mut denied) = (BTreeSet::new(), BTreeSet::new());
        let mut now = 0;
        for (step, which) in steps {
            match step {
                0 => {
                    let id = EntryId(u128::from(relay.last) + 1);
                    network.push((relay.sent(now, id, Term(1), T), false));
                }
                1 => {
                    now += T;
                    // The forwarding store no longer waits for a rejected attempt, because a retry gets a new
                    // number. It also stops waiting for every third command once the leader has accepted it.
                    let open = |id: EntryId, number| {
                        !denied.contains(&number) && (!id.0.is_multiple_of(3) || !taken.contains(&number))
                    };
                    let due = relay.due(now, T, open);
                    network.extend(due.ask.into_iter().map(|(_, _, at)| (at, true)));
                }
                4 => (ledger, leads) = (Ledger::after(Term(1)), false),
                _ if network.is_empty() => {}
                _ => {
                    #[expect(clippy::cast_possible_truncation, reason = "below the length")]
                    let place = ((u128::from(*which) * network.len() as u128) >> 64) as usize;
                    let (at, asks) = if *step == 2 { network[place] } else { network.remove(place) };
                    let verdict = if asks {
                        ledger.asked(Term(1), at, leads)
                    } else {
                        ledger.receive(Term(1), at, leads)
                    };
                    match verdict {
                        Verdict::Take => {
                            prop_assert!(taken.insert(at.number), "{} is taken twice", at.number);
                            prop_assert!(!denied.contains(&at.number), "{} is taken after all", at.number);
                        }
                        Verdict::NotTaken => {
                            prop_assert!(!taken.contains(&at.number), "{} was taken", at.number);
                            denied.insert(at.number);
                        }
                        Verdict::InProgress => prop_assert!(taken.contains(&at.number)),
                        Verdict::Silent => {}
                    }
                }
            }
        }
        Ok(())
    }

    proptest! {
        #[test]
        fn no_attempt_is_accepted_twice_under_any_faults(
            steps in prop::collection::vec((0u8..5, any::<u64>()), 1..200),
        ) {
            check_at_most_once(&steps)?;
        }
    }

    /// Regression cases from the property test.
    #[test]
    fn property_test_regressions() {
        // The leader must not report a forwarding attempt that it never accepted as "in progress", even if
        // the attempt's number is below the sender's lowest pending one (the floor).
        let below_the_floor: [Step; 9] = [
            (0, 0),
            (0, 0),
            (1, 0),
            (0, 0),
            (0, 0),
            (2, 6_148_914_691_236_517_206),
            (1, 0),
            (2, 13_835_058_055_282_163_712),
            (2, 4_611_686_018_427_387_904),
        ];
        // The leader's store restarts in the term in which it accepted a command. A query must not get
        // `NotTaken`, because the command is in the log.
        let restarted: [Step; 5] = [(0, 0), (2, 0), (4, 0), (1, 0), (3, u64::MAX)];
        for steps in [&below_the_floor[..], &restarted] {
            check_at_most_once(steps).unwrap_or_else(|found| panic!("{found}"));
        }
    }
}
