//! Reassembles large messages that a peer has sent in fragments.
//!
//! The first fragment declares the total size. The buffer is preallocated only if the sender has flow-control
//! credit for that size; otherwise it grows as data arrives. The store's receive budget is charged fragment
//! by fragment, whereas the sender's credit is charged in full with the first fragment.
//!
//! A message that is never completed holds its memory until the stream ends. That is bounded per peer: at
//! most eight messages of the maximum size, within the peer's credit or its share of the budget.

use std::sync::Arc;

use bytes::Bytes;
use pontoon_proto::peer::v1 as pb;
use pontoon_raft_core::message::Message;
use pontoon_raft_core::types::{GroupId, StoreId};

use crate::error::WireError;
use crate::inbound::credit_book::Account;
use crate::inbound::receive_budget::{PeerShare, ReceiveBudget, ReceivePermit, charge_bytes};
use crate::send_queue::FRAGMENTED_MESSAGES_MAX;
use crate::wire::fragments::{Reassembled, whole};
use crate::wire::{self, Endpoints};

/// The first fragment of a message declares both its encoded size and the flow-control credit that it
/// consumes. The size may exceed the credit by at most this many bytes. The slack covers headers, which
/// consume no credit.
const SLACK_BYTES: u64 = 64 << 10;

/// Maximum message size in [`pass_gate`], the decoding entry point for tests and fuzzing.
const FUZZ_MESSAGE_BYTES_MAX: u64 = 16 << 20;

/// A partially received message.
#[derive(Debug)]
struct Partial {
    number: u64,
    of: pb::PieceOf,
    total: usize,
    /// Bytes received so far, including discarded ones.
    received: usize,
    data: Vec<u8>,
    charge: u64,
    /// Whether the message is being discarded because the receive memory budget was exhausted. That happens
    /// only on streams without credit-based flow control.
    dropped: bool,
    permit: ReceivePermit,
}

/// The memory budget and the flow-control credit against which one stream's received bytes are counted.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ChargeAccounts<'a> {
    pub(crate) budget: &'a Arc<ReceiveBudget>,
    pub(crate) share: &'a Arc<PeerShare>,
    pub(crate) account: Option<&'a Account>,
}

/// The result of adding a fragment.
#[derive(Debug)]
pub(crate) enum Added {
    /// The message is still incomplete.
    Part,
    /// The message is complete.
    Reassembled(Box<Reassembled>, ReceivePermit),
    /// The last fragment has arrived, but the message was discarded because the receive memory budget was
    /// exhausted.
    Dropped,
}

/// The unfinished messages of one stream.
#[derive(Debug)]
pub(crate) struct Assembler {
    partial: Vec<Partial>,
    /// The sequence number of the fragmented message that the peer started most recently.
    last: u64,
    message_bytes_max: usize,
}

fn bad(why: &'static str) -> WireError {
    WireError::Piece { why }
}

impl Assembler {
    pub(crate) fn new(message_bytes_max: usize) -> Self {
        Self { partial: Vec::new(), last: 0, message_bytes_max }
    }

    /// Returns the buffered bytes of all incomplete messages.
    pub(crate) fn bytes(&self) -> usize {
        self.partial.iter().map(|partial| partial.data.len()).sum()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.partial.is_empty()
    }

    /// Adds a fragment.
    ///
    /// # Errors
    /// The fragment violates the protocol, and the stream must be closed.
    pub(crate) fn add(
        &mut self,
        piece: &pb::Piece,
        ends: Endpoints,
        accounts: ChargeAccounts<'_>,
    ) -> Result<Added, WireError> {
        if piece.data.is_empty() {
            return Err(bad("holds nothing"));
        }
        let at = match self.partial.iter().position(|partial| partial.number == piece.message) {
            Some(at) => at,
            None => self.begin(piece, accounts)?,
        };
        let partial = &mut self.partial[at];
        if piece.offset != partial.received as u64 {
            return Err(bad("is out of sequence"));
        }
        if piece.data.len() > partial.total - partial.received {
            return Err(bad("exceeds the declared length"));
        }
        partial.take(&piece.data, accounts);
        if partial.received < partial.total {
            return Ok(Added::Part);
        }
        self.partial.swap_remove(at).finish(ends)
    }

    /// Starts reassembling a message at its first fragment, and returns its index in `partial`.
    fn begin(&mut self, piece: &pb::Piece, accounts: ChargeAccounts<'_>) -> Result<usize, WireError> {
        if piece.message <= self.last {
            return Err(bad("belongs to a finished message"));
        }
        if self.partial.len() >= FRAGMENTED_MESSAGES_MAX {
            return Err(WireError::TooMany { what: "unfinished messages", max: FRAGMENTED_MESSAGES_MAX });
        }
        let total = usize::try_from(piece.total).ok().filter(|total| *total <= self.message_bytes_max);
        let total = total.ok_or(WireError::OutOfRange {
            what: "the length of a fragmented message",
            found: piece.total,
            min: 1,
            max: self.message_bytes_max as u64,
        })?;
        let of = piece.of();
        let mut permit = accounts.budget.take(accounts.share, 0, None);
        if of == pb::PieceOf::Append
            && let Some(account) = accounts.account
        {
            let charge = account
                .received(piece.charge)
                .ok_or_else(|| bad("starts a message without flow-control credit"))?;
            permit.charge(charge);
            if piece.total > piece.charge.saturating_add(SLACK_BYTES) {
                return Err(bad("starts a message that is longer than its declared charge"));
            }
        }
        self.last = piece.message;
        // If the sender has flow-control credit for the message, allocate its full size now. Growing a large
        // buffer copies megabytes, which would delay heartbeats, and untouched pages use no physical memory.
        let data = if permit.has_credit() { Vec::with_capacity(total) } else { Vec::new() };
        self.partial.push(Partial {
            number: piece.message,
            of,
            total,
            received: 0,
            data,
            charge: piece.charge,
            dropped: false,
            permit,
        });
        Ok(self.partial.len() - 1)
    }
}

impl Partial {
    fn take(&mut self, data: &[u8], accounts: ChargeAccounts<'_>) {
        self.received += data.len();
        if self.dropped {
            return;
        }
        let has_credit = self.permit.has_credit();
        if !has_credit && !accounts.budget.has_room(accounts.share, data.len() as u64, false) {
            (self.dropped, self.data, self.permit) = (true, Vec::new(), ReceivePermit::default());
            return;
        }
        self.permit.grow(data.len() as u64);
        if self.data.capacity() - self.data.len() < data.len() {
            // Double the buffer to amortise copying, but not beyond the total size.
            let more = self.data.len().max(data.len()).min(self.total - self.data.len());
            self.data.reserve_exact(more);
        }
        self.data.extend_from_slice(data);
    }

    fn finish(mut self, ends: Endpoints) -> Result<Added, WireError> {
        if self.dropped {
            return Ok(Added::Dropped);
        }
        let whole = whole(self.of, Bytes::from(self.data), ends)?;
        if let Reassembled::Append(_, message) = &whole {
            let charge = charge_bytes(message);
            if self.permit.has_credit() && charge != self.charge {
                return Err(bad("started a message with a wrong declared charge"));
            }
            let rest = charge.saturating_sub(self.permit.bytes());
            self.permit.grow(rest);
        }
        Ok(Added::Reassembled(Box::new(whole), self.permit))
    }
}

/// Decodes and validates one frame, as if `from` had sent it to `to` on a new stream, and returns its Raft messages.
/// This exists for tests and the fuzz target.
///
/// # Errors
/// The frame is invalid.
pub fn pass_gate(encoded: Bytes, from: StoreId, to: StoreId) -> Result<Vec<(GroupId, Message)>, WireError> {
    let ends = Endpoints { from, to };
    let mut frame = wire::open(&encoded, ends)?;
    let (budget, share) = (Arc::new(ReceiveBudget::new(FUZZ_MESSAGE_BYTES_MAX)), Arc::default());
    let accounts = ChargeAccounts { budget: &budget, share: &share, account: None };
    let mut assembler = Assembler::new(usize::try_from(FUZZ_MESSAGE_BYTES_MAX).unwrap_or(usize::MAX));
    for piece in &frame.pieces {
        if let Added::Reassembled(whole, _) = assembler.add(piece, ends, accounts)?
            && let Reassembled::Append(group, message) = *whole
        {
            frame.messages.push((group, message));
        }
    }
    Ok(frame.messages)
}

#[cfg(test)]
mod tests;
