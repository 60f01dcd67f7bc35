//! Counts a connection's buffered bytes against its memory [`Budget`](crate::Budget).

use super::Session;
use super::sending::BATCH_BYTES;
use crate::frame::{Code, Fault};

/// Buffered bytes are reported to the memory budget in whole steps of this size, rounded down, so that small
/// requests never touch the budget.
const STEP_BYTES: usize = 16 << 10;

/// Pending output up to this size does not count against the memory budget. That is enough for one batch of
/// frames being written to the socket and one being filled. Only a client that provokes control frames and does
/// not read them can exceed it.
const FREE_OUTPUT_BYTES: usize = 3 * BATCH_BYTES;

impl Session {
    fn chargeable_bytes(&self) -> usize {
        let output = (self.out.len() + self.writing_bytes).saturating_sub(FREE_OUTPUT_BYTES);
        (self.unread_bytes + output) / STEP_BYTES * STEP_BYTES
    }

    /// Resets streams, the largest backlog first, until the budget covers the buffers.
    ///
    /// # Errors
    /// The unsent output alone exceeds the budget.
    pub(super) fn enforce_budget(&mut self) -> Result<(), Fault> {
        loop {
            let bytes = self.chargeable_bytes();
            if bytes <= self.charged_bytes {
                return Ok(());
            }
            if self.budget.resize(bytes) {
                self.charged_bytes = bytes;
                return Ok(());
            }
            let largest = self.streams.iter().map(|(id, stream)| (stream.unread.len(), *id)).max();
            let Some((1.., id)) = largest else {
                return Err(Fault(Code::EnhanceYourCalm, "the client does not read its responses"));
            };
            self.reset(id, Code::EnhanceYourCalm);
        }
    }

    /// Records that request bytes were read or discarded.
    pub(super) fn release_unread(&mut self, bytes: usize) {
        self.unread_bytes -= bytes;
        self.shrink_charge();
    }

    pub(super) fn shrink_charge(&mut self) {
        let bytes = self.chargeable_bytes();
        if bytes < self.charged_bytes {
            self.budget.resize(bytes);
            self.charged_bytes = bytes;
        }
    }
}
