//! Credit-based flow control on the receiver: divides one memory budget among all senders.
//!
//! Send tokens limit what one store has in flight to another, but many senders together could still exhaust the
//! receiver's memory. So the receiver grants each stream a byte offset up to which it may send. Offsets only increase,
//! so a lost, duplicated or late grant is harmless. A stream's *window* is its unused credit plus its received but
//! unprocessed bytes. The sum of all windows stays within the budget (invariant C1).
//!
//! A sender is *starving* if its next message does not fit its window, and it then requests the offset that it needs.
//! Starving senders are served first, in FIFO order. Meanwhile the other windows shrink to their fair share as their
//! data is processed. If idle senders hold all the credit, one message at a time may exceed the budget. The strict
//! bound is therefore the budget plus one message.

use std::collections::{BTreeMap, VecDeque};

/// The flow-control windows of all streams into one store.
///
/// A stream starts with the minimum window, the *floor*. A window that is being used doubles with each grant,
/// up to the stream's fair share. A quarter of the budget is reserved for the floors of future streams.
#[derive(Clone, Debug)]
pub struct Credits {
    budget_bytes: u64,
    floor_bytes: u64,
    message_bytes: u64,
    /// Incoming streams whose senders wait for more flow-control credit than they have, in FIFO order.
    starving: VecDeque<u64>,
    windows: BTreeMap<u64, Window>,
    /// Bytes that were received on streams that have since closed, and are not yet processed. They still
    /// count against the memory budget.
    draining: u64,
    next: u64,
}

#[derive(Clone, Copy, Debug, Default)]
struct Window {
    received: u64,
    processed: u64,
    granted: u64,
    /// The size of the flow-control window when credit was last granted.
    size: u64,
    /// Whether the sender has used most of its flow-control window, or ran out of credit before the next
    /// grant arrived.
    is_limiting: bool,
    /// The byte offset up to which the sender needs credit for its next message. The stream waits for credit
    /// (is *starving*) while this exceeds `granted`.
    wanted: u64,
}

impl Window {
    fn open(self) -> u64 {
        self.granted - self.processed
    }
}

/// One stream's flow-control window is at most the receiver's memory budget divided by this.
const WINDOW_DIVISOR: u64 = 8;

impl Credits {
    /// Creates the flow-control state of a receiver with a memory budget of `budget_bytes`. Each incoming
    /// stream gets a window of at least `floor_bytes` while the budget allows. `message_bytes` is the maximum
    /// message size.
    #[must_use]
    pub fn new(budget_bytes: u64, floor_bytes: u64, message_bytes: u64) -> Self {
        let floor_bytes = floor_bytes.min(budget_bytes / 4).max(1);
        let (starving, windows) = (VecDeque::new(), BTreeMap::new());
        Self { budget_bytes, floor_bytes, message_bytes, starving, windows, draining: 0, next: 0 }
    }

    /// Opens an incoming stream. Returns its id and the byte offset up to which its sender may initially
    /// send.
    pub fn open(&mut self) -> (u64, u64) {
        let stream = self.next;
        self.next += 1;
        let granted = self.floor_bytes.min(self.left());
        self.windows.insert(stream, Window { granted, size: granted, ..Window::default() });
        (stream, granted)
    }

    /// Records a request for credit: the sender's next message ends at the byte `offset`, beyond what it was
    /// granted. [`Credits::next_grant`] serves the request.
    pub fn wants(&mut self, stream: u64, offset: u64) {
        let Some(window) = self.windows.get_mut(&stream) else { return };
        // A request for credit proves that the stream's flow-control window was too small. Without this
        // signal, a receiver that processes data immediately would never see a full window, and so would
        // never enlarge it, although the sender waits for every grant.
        window.is_limiting = true;
        // Cap the requested credit: an honest sender needs at most one message beyond what it has sent.
        let most = window.received.saturating_add(self.message_bytes.max(self.floor_bytes));
        window.wanted = window.wanted.max(offset.min(most));
        if window.wanted > window.granted && !self.starving.contains(&stream) {
            self.starving.push_back(stream);
        }
    }

    /// Grants flow-control credit to the stream that has been waiting longest, if the memory budget allows.
    /// Returns its id and the new byte offset up to which it may send. Call this until it returns `None`
    /// after each [`Credits::wants`], [`Credits::processed`] and [`Credits::close`].
    pub fn next_grant(&mut self) -> Option<(u64, u64)> {
        while let Some(stream) = self.starving.front().copied() {
            let (left, overdrawn) = (self.left(), self.committed_bytes() > self.budget_bytes);
            if let Some(window) = self.windows.get_mut(&stream)
                && window.wanted > window.granted
            {
                if window.wanted - window.granted > left && overdrawn {
                    return None;
                }
                window.granted = window.wanted;
                window.size = window.size.max(self.floor_bytes);
                self.starving.pop_front();
                return Some((stream, self.windows[&stream].granted));
            }
            self.starving.pop_front();
        }
        None
    }

    /// Records that `bytes` arrived on `stream`. Returns whether they were within the sender's flow-control
    /// credit.
    pub fn received(&mut self, stream: u64, bytes: u64) -> bool {
        let Some(window) = self.windows.get_mut(&stream) else { return false };
        let allowed = window.granted - window.received.min(window.granted);
        // Bytes beyond the sender's credit are not counted here: the caller drops them or counts them against
        // another budget.
        if bytes > allowed {
            return false;
        }
        window.received += bytes;
        window.is_limiting |= allowed - bytes < window.size / 2;
        true
    }

    /// Records that received bytes have been processed. Returns a new offset up to which the sender may send,
    /// if the increase is large enough to be worth a message.
    pub fn processed(&mut self, stream: u64, bytes: u64) -> Option<u64> {
        let Some(window) = self.windows.get_mut(&stream) else {
            self.draining = self.draining.saturating_sub(bytes);
            return None;
        };
        window.processed = window.processed.saturating_add(bytes).min(window.received);
        self.grant(stream)
    }

    /// Tries to extend the stream's flow-control window, for which the memory budget may have space now.
    /// Returns the new byte offset up to which the sender may send, if it increased.
    pub fn grant(&mut self, stream: u64) -> Option<u64> {
        let left = self.left();
        let reserve = self.reserve();
        let (streams, floor, budget) = (self.windows.len() as u64, self.floor_bytes, self.budget_bytes);
        let window = self.windows.get_mut(&stream)?;
        let fair = (budget - budget / 4) / streams.max(1);
        // While any stream is waiting for credit, limit the other streams to their fair share or the minimum
        // window, whichever is smaller.
        let widest = if self.starving.is_empty() {
            fair.min(budget / WINDOW_DIVISOR).max(floor)
        } else {
            fair.min(floor)
        };
        // Double a flow-control window that was too small. Growth may use at most half of the free memory
        // budget, excluding the part reserved for future streams.
        let wanted = if window.is_limiting { window.size.saturating_mul(2) } else { window.size };
        let room = left.saturating_sub(reserve) / 2;
        let most = (window.open() + room).max(floor.min(window.open() + left));
        let target = wanted.clamp(floor.min(widest), widest).min(most);
        let granted = window.processed + target;
        let increase = granted.saturating_sub(window.granted);
        // A small increase of the credit is not worth a message, unless the sender has run out.
        if increase == 0 || (increase < target / 4 && window.received < window.granted) {
            return None;
        }
        (window.granted, window.size, window.is_limiting) = (granted, target, false);
        Some(granted)
    }

    /// Closes an incoming stream. Its unprocessed bytes count against the receiver's memory budget until they
    /// are processed.
    pub fn close(&mut self, stream: u64) {
        if let Some(window) = self.windows.remove(&stream) {
            self.draining += window.received - window.processed;
        }
    }

    /// Returns the used part of the memory budget: the senders' unused credit plus all received but
    /// unprocessed bytes.
    #[must_use]
    pub fn committed_bytes(&self) -> u64 {
        self.draining + self.windows.values().map(|window| window.open()).sum::<u64>()
    }

    /// Returns the receiver's memory budget for all streams, which [`Credits::committed_bytes`] exceeds by at
    /// most one message.
    #[must_use]
    pub const fn budget_bytes(&self) -> u64 {
        self.budget_bytes
    }

    fn left(&self) -> u64 {
        self.budget_bytes.saturating_sub(self.committed_bytes())
    }

    /// Returns the part of the memory budget that is reserved, so that streams opened later can get their
    /// minimum flow-control window.
    fn reserve(&self) -> u64 {
        let floors = self.windows.len() as u64 * self.floor_bytes;
        (self.budget_bytes / 4).saturating_sub(floors)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A sender that respects its credit. `waiting` counts its unprocessed bytes at the receiver.
    #[derive(Default)]
    struct Sender {
        stream: u64,
        allowed: u64,
        sent: u64,
        waiting: u64,
    }

    /// A sender gets credit for a message larger than its window, even if it opened without any credit and the other
    /// senders are greedy.
    #[test]
    fn no_sender_starves() {
        for (budget, message) in [(1 << 20, 600 << 10), (1 << 20, 3 << 20)] {
            let mut credits = Credits::new(budget, 64 << 10, message);
            let greedy: Vec<_> = (0..16).map(|_| credits.open()).collect();
            let (late, none) = credits.open();
            assert!(none < 64 << 10, "the budget is exhausted");
            let mut state: BTreeMap<u64, (u64, u64)> = greedy.iter().map(|(s, a)| (*s, (*a, 0))).collect();
            let mut allowed = none;
            credits.wants(late, message);
            credits.wants(late, u64::MAX);
            for _ in 0..200 {
                for (stream, (granted, sent)) in &mut state {
                    let bytes = *granted - *sent;
                    if bytes > 0 {
                        assert!(credits.received(*stream, bytes));
                        *sent = *granted;
                        *granted = credits.processed(*stream, bytes).unwrap_or(*granted);
                    } else {
                        credits.wants(*stream, *sent + (1 << 10));
                    }
                    assert!(credits.committed_bytes() <= budget + message);
                }
                while let Some((stream, offset)) = credits.next_grant() {
                    assert!(credits.committed_bytes() <= budget + message);
                    if stream == late {
                        allowed = offset;
                    } else {
                        state.get_mut(&stream).unwrap().0 = offset;
                    }
                }
            }
            assert_eq!(allowed, message, "it may send its message, and no more than that");
            assert!(credits.received(late, message));
            assert!(credits.processed(late, message).is_some());
        }
    }

    /// For any senders and rates, unprocessed bytes plus unused credit stay within the receiver's memory
    /// budget.
    #[test]
    fn the_sum_over_all_senders_stays_within_the_budget() {
        for seed in 0..200 {
            let mut random = pontoon_testing::Random(seed);
            let budget = 1 << 20;
            let mut credits = Credits::new(budget, 4 << 10, 64 << 10);
            let mut senders: Vec<Sender> = Vec::new();
            for _ in 0..2_000 {
                let at = random.below(senders.len());
                match random.below(20) {
                    0 if senders.len() < 64 => {
                        let (stream, allowed) = credits.open();
                        senders.push(Sender { stream, allowed, ..Sender::default() });
                    }
                    1 if !senders.is_empty() => {
                        let gone = senders.swap_remove(at);
                        credits.close(gone.stream);
                        assert_eq!(credits.processed(gone.stream, gone.waiting), None);
                    }
                    2..12 if !senders.is_empty() => {
                        let sender = &mut senders[at];
                        let bytes = (sender.allowed - sender.sent).min(random.below(64 << 10));
                        assert!(credits.received(sender.stream, bytes), "it was allowed");
                        sender.sent += bytes;
                        sender.waiting += bytes;
                    }
                    _ if !senders.is_empty() => {
                        let sender = &mut senders[at];
                        let bytes = sender.waiting.min(random.below(64 << 10));
                        sender.waiting -= bytes;
                        if let Some(allowed) = credits.processed(sender.stream, bytes) {
                            assert!(allowed > sender.allowed, "offsets grow");
                            sender.allowed = allowed;
                        }
                    }
                    _ => {}
                }
                let open: u64 = senders.iter().map(|s| s.allowed - s.sent + s.waiting).sum();
                assert_eq!(open, credits.committed_bytes());
                assert!(open <= budget, "C1: {open} of {budget}");
            }
        }
    }

    /// A receiver that processes data immediately never sees a full flow-control window, so the sender's
    /// requests for credit must make the window grow.
    #[test]
    fn a_window_grows_to_the_bandwidth_delay_product() {
        const MESSAGE: u64 = 16 << 10;
        let mut credits = Credits::new(64 << 20, 256 << 10, 16 << 20);
        let (busy, mut allowed) = credits.open();
        let mut sent = 0;
        for _ in 0..20 {
            // The sender receives new credit only at the end of the round trip.
            let mut increase = allowed;
            while allowed - sent >= MESSAGE {
                assert!(credits.received(busy, MESSAGE));
                sent += MESSAGE;
                increase = credits.processed(busy, MESSAGE).unwrap_or(increase);
            }
            credits.wants(busy, sent + MESSAGE);
            while let Some((_, offset)) = credits.next_grant() {
                increase = offset;
            }
            allowed = increase;
            assert!(credits.committed_bytes() <= credits.budget_bytes());
        }
        assert!(allowed - sent >= 4 << 20, "it has grown: {}", allowed - sent);
    }

    #[test]
    fn a_window_grows_with_use_and_new_streams_get_the_minimum() {
        let floor = 256 << 10;
        let mut credits = Credits::new(64 << 20, floor, 16 << 20);
        let (busy, mut allowed) = credits.open();
        let mut sent = 0;
        for _ in 0..20 {
            let bytes = allowed - sent;
            assert!(credits.received(busy, bytes));
            assert!(!credits.received(busy, 1), "nothing beyond the window");
            sent += bytes;
            if let Some(more) = credits.processed(busy, bytes) {
                allowed = more;
            }
        }
        assert!(allowed - sent >= 4 << 20, "it has grown: {}", allowed - sent);
        for _ in 0..63 {
            assert_eq!(credits.open().1, floor);
        }
        assert!(credits.committed_bytes() <= credits.budget_bytes());
    }
}
