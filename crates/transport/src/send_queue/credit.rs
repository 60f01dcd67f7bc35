//! Credit-based flow control on the sending side: tracks how many bytes the peer still allows on one stream.

/// The flow-control credit of one stream. An offset is the running total of the sizes of all messages sent,
/// as computed by [`charge`](crate::inbound::receive_budget::charge).
#[derive(Debug, Default)]
pub(super) struct Credit {
    /// The offset up to which the peer allows sending; `None` if unlimited.
    granted: Option<u64>,
    /// The credit consumed so far on this stream, in bytes.
    charged: u64,
    /// The stream offset at which the next message would end, if the peer has not yet granted credit that
    /// far. Sending pauses until it does.
    starved: Option<u64>,
    /// The byte offset up to which the next frame will request credit from the peer.
    wants: Option<u64>,
}

impl Credit {
    /// Creates the flow-control state of a new stream from the peer's initial grant; `None` is unlimited.
    pub(super) fn new(granted: Option<u64>) -> Self {
        Self { granted, ..Self::default() }
    }

    /// Returns the remaining flow-control credit in bytes; `None` if unlimited.
    pub(super) fn left(&self) -> Option<u64> {
        self.granted.map(|granted| granted.saturating_sub(self.charged))
    }

    pub(super) fn starves(&self) -> bool {
        self.starved.is_some()
    }

    /// Returns whether a request for more flow-control credit is waiting to be sent to the peer.
    pub(super) fn wants(&self) -> bool {
        self.wants.is_some()
    }

    /// Takes the pending request for more flow-control credit, to send it to the peer.
    pub(super) fn take_wants(&mut self) -> Option<u64> {
        self.wants.take()
    }

    /// Records that the peer allows sending up to the byte `offset`. The allowed offset never decreases.
    pub(super) fn granted(&mut self, offset: u64) {
        let Some(granted) = &mut self.granted else { return };
        *granted = offset.max(*granted);
        let granted = *granted;
        self.starved.take_if(|starved| *starved <= granted);
    }

    /// Records a sent frame that consumed `charge` bytes of credit. `starved` is the size of the next message
    /// if the credit did not cover it; credit is then requested for that message plus `beyond` bytes.
    pub(super) fn sent(&mut self, charge: u64, starved: Option<u64>, beyond: u64) {
        self.charged += charge;
        let Some(needed) = starved.map(|charge| self.charged.saturating_add(charge)) else { return };
        // Request credit only if it is still too low: the peer may have granted more while the frame was
        // being built.
        if self.granted.is_some_and(|granted| granted < needed) {
            (self.starved, self.wants) = (Some(needed), Some(needed.saturating_add(beyond)));
        }
    }
}
