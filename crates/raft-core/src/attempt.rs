//! At-most-once retries of a command, for the host (the application that embeds Raft) on which the client
//! waits. Decides when the host may forward the command to a leader, and when it may retry with the next
//! leader under the same id.
//!
//! Three rules hold across any leader change, and also if the local replica is the leader:
//! - A host forwards a command to the leader *of a specific term*, and the leader accepts it only during that term.
//! - Once an entry of a *later* term is applied locally, an attempt from an earlier term that has not been applied
//!   never will be (Leader Completeness, thesis 3.6.3).
//! - A snapshot does not resolve an attempt, because the host cannot see which commands it contains.
//!
//! A command completes when an entry with its id is applied, whichever attempt appended it. The host must
//! check for that before it calls [`Attempt::settled`]. Where Open vSwitch's ovsdb fails a command with "lost
//! leadership" or "timeout", this module retries it. [`Attempt::on_response`] interprets the status that another
//! host returns.

use crate::command_status::CommandStatus;
use crate::types::Term;

/// The next action for a forwarded command, after a response to one of its forwarding attempts has arrived.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AttemptOutcome {
    /// Ignore the response: it belongs to an earlier forwarding attempt.
    Late,
    /// Keep waiting: the leader has the command. Its result becomes known when the entry is applied locally.
    Wait,
    /// The forwarding attempt had no effect. The command may be forwarded again under the same id.
    HandOn,
    /// Return this status to the command's caller, and do not forward the command again.
    End(CommandStatus),
}

/// The forwarding state of one command: the term of the leader to which it is currently being forwarded, if
/// any.
///
/// ```
/// use pontoon_raft_core::{Attempt, Term};
///
/// let mut attempt = Attempt::default();
/// attempt.forwarded(Term(3)); // To the leader of term 3, which may be this replica.
/// assert!(!attempt.settled(Term(3))); // The command may still be applied.
/// assert!(attempt.settled(Term(4))); // An entry of term 4 was applied first, so it never will be.
/// attempt.forwarded(Term(4)); // Retry under the same id.
/// assert!(!attempt.refused(Term(3))); // A late rejection of the first attempt does not affect the second.
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Attempt(Option<Term>);

impl Attempt {
    /// Whether an attempt to forward the command is in flight. If not, no earlier attempt can be applied, and
    /// the command may be forwarded.
    #[must_use]
    pub fn is_in_flight(self) -> bool {
        self.0.is_some()
    }

    /// Whether the command's in-flight attempt was forwarded to the leader of `term`.
    #[must_use]
    pub fn is_of(self, term: Term) -> bool {
        self.0 == Some(term)
    }

    /// Records that the command is forwarded to the leader of `term`.
    ///
    /// # Panics
    /// If an attempt is already in flight, because the command could then be applied twice.
    pub fn forwarded(&mut self, term: Term) {
        assert!(
            self.0.is_none(),
            "a command is forwarded while an attempt in term {:?} is in flight",
            self.0
        );
        self.0 = Some(term);
    }

    /// Records that the command forwarded in `term` was rejected without being appended, or was definitely
    /// never sent. Returns whether that was the in-flight attempt; if so, the command may be forwarded again.
    pub fn refused(&mut self, term: Term) -> bool {
        self.0.take_if(|attempt| *attempt == term).is_some()
    }

    /// Handles the `status` that the leader's store returned for the forwarding attempt in `term`.
    pub fn on_response(&mut self, term: Term, status: CommandStatus) -> AttemptOutcome {
        if !self.is_of(term) {
            return AttemptOutcome::Late;
        }
        match status {
            // Only applying the entry locally proves success: the response may refer to an entry that a later
            // leader overwrites.
            CommandStatus::InProgress | CommandStatus::Success => AttemptOutcome::Wait,
            CommandStatus::NotLeader | CommandStatus::LostLeadership => {
                self.0 = None;
                AttemptOutcome::HandOn
            }
            // Do not retry after these statuses. An immediate retry would not help, and after some of them
            // the command may already be in the log.
            CommandStatus::BadPrerequisite
            | CommandStatus::Overloaded
            | CommandStatus::Shutdown
            | CommandStatus::IoError
            | CommandStatus::TimedOut => AttemptOutcome::End(status),
        }
    }

    /// The command's status when its caller stops waiting: `TimedOut` if a forwarding attempt is in flight,
    /// and otherwise `NotLeader`.
    #[must_use]
    pub fn timeout_status(self) -> CommandStatus {
        if self.is_in_flight() { CommandStatus::TimedOut } else { CommandStatus::NotLeader }
    }

    /// Records that an entry of `term` was applied locally without the forwarded command having been applied
    /// first. Returns whether this proves that the in-flight forwarding attempt failed; if so, the command
    /// may be forwarded again.
    pub fn settled(&mut self, term: Term) -> bool {
        self.0.take_if(|attempt| *attempt < term).is_some()
    }

    /// Whether a snapshot that was just installed, whose last entry has `term`, may contain the command. If
    /// so, the command's outcome stays unknown, because the entries that the snapshot covers are never
    /// applied individually.
    #[must_use]
    pub fn skipped(self, term: Term) -> bool {
        self.0.is_some_and(|attempt| attempt <= term)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks how a command that was forwarded in term 3 reacts to each event from an earlier, equal and
    /// later term.
    #[test]
    fn a_retry_needs_proof_that_the_attempt_failed() {
        let of = |term| {
            let mut attempt = Attempt::default();
            attempt.forwarded(Term(term));
            attempt
        };
        for term in 1..6 {
            let mut refused = of(3);
            assert_eq!((refused.refused(Term(term)), refused.is_in_flight()), (term == 3, term != 3));
            let mut settled = of(3);
            assert_eq!((settled.settled(Term(term)), settled.is_in_flight()), (term > 3, term <= 3));
            // A snapshot that ends before the attempt's term cannot contain the command.
            assert_eq!(of(3).skipped(Term(term)), term >= 3);
        }
        let mut fresh = Attempt::default();
        assert!(!fresh.refused(Term(3)) && !fresh.settled(Term(3)) && !fresh.skipped(Term(3)));
    }

    /// Checks every command status as the leader's response to the in-flight forwarding attempt, and to
    /// attempts of other terms.
    #[test]
    fn every_status_maps_to_an_action() {
        for status in CommandStatus::ALL {
            let mut attempt = Attempt::default();
            attempt.forwarded(Term(3));
            for other in [2, 4] {
                assert_eq!(
                    attempt.on_response(Term(other), status),
                    AttemptOutcome::Late,
                    "{status} of term {other}"
                );
            }
            let outcome = attempt.on_response(Term(3), status);
            // A command is retried only if it definitely was not executed.
            assert_eq!(outcome == AttemptOutcome::HandOn, !attempt.is_in_flight(), "{status}");
            assert!(outcome != AttemptOutcome::HandOn || status.executed() == Some(false), "{status}");
            // For `InProgress` and `Success`, the caller keeps waiting for the entry to be applied. A final
            // status is passed through unchanged.
            let waits = matches!(status, CommandStatus::InProgress | CommandStatus::Success);
            assert_eq!(outcome == AttemptOutcome::Wait, waits, "{status}");
            assert!(!matches!(outcome, AttemptOutcome::End(ended) if ended != status), "{status}");
            assert_eq!(
                attempt.on_response(Term(3), status) == AttemptOutcome::Late,
                outcome == AttemptOutcome::HandOn,
                "{status} twice"
            );
        }
        assert_eq!(Attempt::default().timeout_status(), CommandStatus::NotLeader);
        let mut attempt = Attempt::default();
        attempt.forwarded(Term(3));
        assert_eq!(attempt.timeout_status(), CommandStatus::TimedOut);
    }

    #[test]
    #[should_panic(expected = "while an attempt in term")]
    fn two_attempts_at_once_are_a_bug() {
        let mut attempt = Attempt::default();
        attempt.forwarded(Term(1));
        attempt.forwarded(Term(2));
    }
}
