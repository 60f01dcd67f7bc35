//! Holds outgoing messages until the state that they depend on is durable.

use crate::message::{AppendReply, Body, Message};
use crate::types::{Term, Ticket};

/// The queue of outgoing messages. A message waits first until the state that it depends on is durable, then
/// until the application collects it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Outbox {
    /// Messages that are ready to send.
    messages: Vec<Message>,
    /// Messages that wait for a disk write, each with that write's ticket (sequence number) and this
    /// replica's term when the message was queued. That term is stored separately because a pre-vote message
    /// carries the next term instead.
    held: Vec<(Ticket, Term, Message)>,
}

impl Outbox {
    /// Queues `message`. It is held back until the disk write with the ticket (sequence number) `needs` is
    /// durable; `durable` is the latest durable ticket.
    pub(crate) fn push(&mut self, message: Message, needs: Ticket, durable: Ticket, own_term: Term) {
        if needs <= durable {
            if !merge(self.messages.last_mut(), &message) {
                self.messages.push(message);
            }
            return;
        }
        // Try to merge with every message that waits for the same disk write, not only the last: heartbeats
        // keep arriving while a disk hangs, and the queue of their responses must stay bounded.
        let mut alike =
            self.held.iter_mut().filter(|(ticket, term, _)| (*ticket, *term) == (needs, own_term));
        if !alike.any(|(.., earlier)| merge(Some(earlier), &message)) {
            self.held.push((needs, own_term, message));
        }
    }

    /// Releases the held messages that depend only on disk writes up to the ticket `durable`.
    pub(crate) fn release(&mut self, durable: Ticket) {
        let free = self.held.extract_if(.., |(needs, ..)| *needs <= durable);
        self.messages.extend(free.map(|(.., message)| message));
    }

    /// Drops the messages of older terms that still wait for a disk write, because they are obsolete.
    pub(crate) fn term_changed(&mut self, term: Term) {
        self.held.retain(|(_, own, _)| *own == term);
    }

    pub(crate) fn clear(&mut self) {
        self.messages.clear();
        self.held.clear();
    }

    /// Releases spare buffer capacity.
    pub(crate) fn shrink(&mut self) {
        self.messages.shrink_to_fit();
        self.held.shrink_to_fit();
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.messages.is_empty()
    }

    pub(crate) fn held(&self) -> usize {
        self.held.len()
    }

    /// If all ready messages are heartbeats or heartbeat responses, passes them to `send` and returns `true`.
    pub(crate) fn take_heartbeats(&mut self, send: impl FnMut(Message)) -> bool {
        let is_beat = |m: &Message| matches!(m.body, Body::Heartbeat(_) | Body::HeartbeatReply { .. });
        let only_beats = self.messages.iter().all(is_beat);
        if only_beats {
            self.messages.drain(..).for_each(send);
        }
        only_beats
    }

    /// Moves the ready messages into `messages`, and keeps its old buffer for reuse.
    pub(crate) fn take_into(&mut self, messages: &mut Vec<Message>) {
        messages.clear();
        std::mem::swap(&mut self.messages, messages);
    }
}

/// Coalesces `message` into `earlier` if one message can replace both, and returns whether it did. Acknowledgements are
/// cumulative, so a burst of appends needs one response, and only a follower's latest ReadIndex request is pending.
fn merge(earlier: Option<&mut Message>, message: &Message) -> bool {
    let Some(earlier) = earlier else { return false };
    if (earlier.to, earlier.term, earlier.doubt) != (message.to, message.term, message.doubt) {
        return false;
    }
    match (&mut earlier.body, &message.body) {
        (
            Body::AppendReply(AppendReply::Accepted { match_index: old }),
            Body::AppendReply(AppendReply::Accepted { match_index: new }),
        ) => {
            *old = (*old).max(*new);
            true
        }
        (Body::HeartbeatReply { round: old }, Body::HeartbeatReply { round: new }) => {
            *old = (*old).max(*new);
            true
        }
        (Body::ReadIndex { context: old }, Body::ReadIndex { context: new }) => {
            *old = *new;
            true
        }
        (old @ (Body::PreVoteReply { .. } | Body::AppendReply(_)), new) => old == new,
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{LogIndex, ReplicaId, StoreId};

    /// A follower whose disk hangs in a new term must not hold one response per heartbeat until it runs out of memory.
    #[test]
    fn held_messages_stay_bounded_while_the_disk_stalls() {
        let replica = |store| ReplicaId { store: StoreId(store), number: 1 };
        let mut outbox = Outbox::default();
        for round in 1..=1_000 {
            for (to, match_index) in [(2, 7), (3, 8)] {
                let accepted = AppendReply::Accepted { match_index: LogIndex(match_index) };
                for body in [
                    Body::HeartbeatReply { round },
                    Body::PreVoteReply { granted: false },
                    Body::AppendReply(accepted),
                    Body::ReadIndex { context: round },
                ] {
                    let message =
                        Message { from: replica(1), to: replica(to), term: Term(5), doubt: None, body };
                    outbox.push(message, Ticket(9), Ticket(8), Term(5));
                }
            }
        }
        assert_eq!(outbox.held(), 8);
        outbox.release(Ticket(9));
        let mut messages = Vec::new();
        outbox.take_into(&mut messages);
        let last = |m: &&Message| {
            matches!(m.body, Body::HeartbeatReply { round: 1_000 } | Body::ReadIndex { context: 1_000 })
        };
        assert_eq!((messages.len(), messages.iter().filter(last).count()), (8, 4));
    }
}
