//! The memory budget for messages that were received but not yet processed. All peers share it, and a single
//! busy peer cannot exhaust it.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use pontoon_raft_core::message::{AppendEntries, Body, Entries, Message};
use pontoon_raft_core::types::Entry;

use crate::inbound::credit_book::Charge;

/// Bytes counted for each message in addition to its payload. They cover its queue slots and the entry
/// headers of small commands.
pub(crate) const MESSAGE_CHARGE_BYTES: u64 = 128;

/// Returns the *charge* of an append with these entries: the bytes of flow-control credit and receive budget
/// that it consumes. Sender and receiver both use this formula, so it is part of the protocol (`peer.proto`,
/// `LaneReply.credit`).
pub(crate) fn charge(entries: &[Entry]) -> u64 {
    MESSAGE_CHARGE_BYTES + entries.iter().map(Entry::size_bytes).sum::<u64>()
}

/// Returns the bytes of receive budget that a message consumes.
pub(crate) fn charge_bytes(message: &Message) -> u64 {
    match &message.body {
        Body::AppendEntries(AppendEntries { entries: Entries::Inline(entries), .. }) => charge(entries),
        _ => MESSAGE_CHARGE_BYTES,
    }
}

/// The store's memory budget for received but unprocessed messages.
///
/// A peer may hold at most twice the free amount. One peer alone gets two thirds of the budget, and some always remains
/// for a new peer. This is the dynamic-threshold scheme of shared-memory switches.
#[derive(Debug)]
pub(crate) struct ReceiveBudget {
    max: u64,
    used: AtomicU64,
}

/// The bytes of the receive budget that one peer currently holds.
#[derive(Debug, Default)]
pub(crate) struct PeerShare {
    used: AtomicU64,
}

impl PeerShare {
    pub(crate) fn used(&self) -> u64 {
        self.used.load(Ordering::Acquire)
    }
}

/// A reservation in the memory budget for received messages. Dropping it releases the reservation.
#[derive(Debug, Default)]
pub struct ReceivePermit {
    held: Option<(Arc<ReceiveBudget>, Arc<PeerShare>)>,
    bytes: u64,
    /// The sender's flow-control credit that these bytes consumed. It is freed together with them.
    charge: Option<Charge>,
}

impl ReceivePermit {
    /// A permit that reserves no memory, for tests of [`Inbound`](crate::Inbound) implementations.
    #[must_use]
    pub fn unlimited() -> Self {
        Self::default()
    }

    /// Returns the bytes that this permit reserves in the memory budget for received messages.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.bytes
    }
}

impl ReceivePermit {
    /// Reserves `bytes` more in the memory budget for received messages, even if that exceeds the budget.
    pub(crate) fn grow(&mut self, bytes: u64) {
        if let Some((budget, share)) = &self.held {
            budget.used.fetch_add(bytes, Ordering::AcqRel);
            share.used.fetch_add(bytes, Ordering::AcqRel);
            self.bytes += bytes;
        }
    }

    /// Attaches the flow-control credit that the message consumed, so that dropping the permit frees it too.
    pub(crate) fn charge(&mut self, charge: Charge) {
        self.charge = Some(charge);
    }

    pub(crate) fn has_credit(&self) -> bool {
        self.charge.is_some()
    }
}

impl Drop for ReceivePermit {
    fn drop(&mut self) {
        // Release the memory reservation first. Releasing the flow-control credit lets the peer send more at
        // once, and that data needs the memory.
        if let Some((budget, share)) = &self.held {
            budget.used.fetch_sub(self.bytes, Ordering::AcqRel);
            share.used.fetch_sub(self.bytes, Ordering::AcqRel);
        }
        drop(self.charge.take());
    }
}

impl ReceiveBudget {
    pub(crate) fn new(max: u64) -> Self {
        Self { max, used: AtomicU64::new(0) }
    }

    pub(crate) fn used(&self) -> u64 {
        self.used.load(Ordering::Acquire)
    }

    /// Returns whether the peer that owns `share` may reserve `bytes` more. Control messages (votes and
    /// heartbeats) set `reserve` and may exceed the budget by half, because dropping them causes elections.
    ///
    /// Two concurrent callers may both succeed. The excess is at most one frame per connection.
    pub(crate) fn has_room(&self, share: &PeerShare, bytes: u64, reserve: bool) -> bool {
        let max = if reserve { self.max + self.max / 2 } else { self.max };
        let left = max.saturating_sub(self.used());
        let own = share.used();
        // While nothing is reserved, accept one message of any size. A message larger than the budget could
        // otherwise never be received.
        left == max || bytes <= left && own.saturating_add(bytes) <= left.saturating_mul(2)
    }

    /// Reserves `bytes`, even if that exceeds the budget. `charge` is the sender's flow-control credit that
    /// these bytes consumed, if the stream uses credits.
    pub(crate) fn take(
        self: &Arc<Self>,
        share: &Arc<PeerShare>,
        bytes: u64,
        charge: Option<Charge>,
    ) -> ReceivePermit {
        self.used.fetch_add(bytes, Ordering::AcqRel);
        share.used.fetch_add(bytes, Ordering::AcqRel);
        ReceivePermit { held: Some((Arc::clone(self), Arc::clone(share))), bytes, charge }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_peer_cannot_exhaust_the_budget_and_permits_release_it() {
        let budget = Arc::new(ReceiveBudget::new(9_000));
        let (flood, other) = (Arc::new(PeerShare::default()), Arc::new(PeerShare::default()));
        let mut held = Vec::new();
        while budget.has_room(&flood, 100, false) {
            held.push(budget.take(&flood, 100, None));
        }
        assert_eq!(budget.used(), 6_000);
        assert!(budget.has_room(&other, 1_000, false));
        assert!(budget.has_room(&flood, 100, true), "control messages have a reserve");
        drop(held);
        assert_eq!(budget.used(), 0);
        assert_eq!(flood.used(), 0);
    }
}
