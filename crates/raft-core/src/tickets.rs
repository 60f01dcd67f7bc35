//! Tracks the writes (`Persist` batches) in flight to the disk, and the log index that each makes durable. A
//! *ticket* is the sequence number of a write.

use std::collections::VecDeque;

use crate::types::{LogIndex, Ticket};

/// The sequence numbers (tickets) of one replica's disk writes: those issued, and those known to be durable.
#[derive(Clone, Debug, Default)]
pub(crate) struct Tickets {
    /// The sequence number of the latest write that was passed to the application.
    issued: Ticket,
    /// The sequence number of the latest durable write. All earlier writes are durable too.
    durable: Ticket,
    /// The sequence number of the latest write that included the term and vote.
    hard_state: Ticket,
    /// The writes that are not yet durable, oldest first, each with the last log index that it makes durable.
    /// A truncation lowers these indexes, because the entries above it are obsolete.
    in_flight: VecDeque<(Ticket, Option<LogIndex>)>,
}

impl Tickets {
    pub(crate) fn shrink(&mut self) {
        self.in_flight.shrink_to_fit();
    }

    /// The sequence number that the next disk write (`Persist`) will have.
    pub(crate) fn next(&self) -> Ticket {
        Ticket(self.issued.0 + 1)
    }

    pub(crate) fn durable(&self) -> Ticket {
        self.durable
    }

    /// The sequence number of the latest write that included the term and vote.
    pub(crate) fn hard_state(&self) -> Ticket {
        self.hard_state
    }

    /// The sequence number of the oldest write that makes the entries up to `index` durable.
    pub(crate) fn proving(&self, index: LogIndex) -> Ticket {
        self.in_flight
            .iter()
            .find(|(_, proves)| proves.is_some_and(|last| last >= index))
            .map_or(self.issued, |t| t.0)
    }

    pub(crate) fn issue(&mut self, proves: Option<LogIndex>, hard_state: bool) -> Ticket {
        self.issued = self.next();
        if hard_state {
            self.hard_state = self.issued;
        }
        self.in_flight.push_back((self.issued, proves));
        self.issued
    }

    /// Records a log truncation: the writes in flight no longer make the entries at or after `from` durable.
    pub(crate) fn truncated(&mut self, from: LogIndex) {
        for (_, proves) in &mut self.in_flight {
            *proves = proves.map(|last| last.min(from.prev()));
        }
    }

    /// Records that a snapshot replaced the log: the writes in flight no longer make any entry durable.
    pub(crate) fn replaced(&mut self) {
        for (_, proves) in &mut self.in_flight {
            *proves = None;
        }
    }

    /// Marks the write `ticket` and all earlier writes as durable. Returns the last log index that they make
    /// durable.
    pub(crate) fn persisted(&mut self, ticket: Ticket) -> Option<LogIndex> {
        assert!(ticket <= self.issued, "ticket {ticket} was never issued; the newest is {}", self.issued);
        let mut proved = None;
        while self.in_flight.front().is_some_and(|(t, _)| *t <= ticket) {
            if let Some((_, proves)) = self.in_flight.pop_front() {
                proved = proved.max(proves);
            }
        }
        self.durable = self.durable.max(ticket);
        proved
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_newer_ticket_covers_the_older() {
        let mut tickets = Tickets::default();
        tickets.issue(Some(LogIndex(3)), true);
        let second = tickets.issue(Some(LogIndex(5)), false);
        tickets.issue(None, true);
        assert_eq!(tickets.persisted(second), Some(LogIndex(5)));
        assert_eq!((tickets.durable(), tickets.hard_state()), (Ticket(2), Ticket(3)));
        assert_eq!(tickets.persisted(Ticket(1)), None);
        assert_eq!(tickets.durable(), Ticket(2));
    }

    #[test]
    fn a_truncation_invalidates_older_writes_in_flight() {
        let mut tickets = Tickets::default();
        let first = tickets.issue(Some(LogIndex(10)), false);
        tickets.truncated(LogIndex(5));
        let second = tickets.issue(Some(LogIndex(7)), false);
        assert_eq!(tickets.proving(LogIndex(4)), first);
        assert_eq!(tickets.proving(LogIndex(6)), second);
        assert_eq!(tickets.persisted(first), Some(LogIndex(4)));
        assert_eq!(tickets.persisted(second), Some(LogIndex(7)));
    }
}
