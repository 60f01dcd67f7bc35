//! The sender's view of one stream's credit.

/// The credit of one stream. Offsets are sums of message charges ([`charge`](crate::inbound::receive_budget::charge)).
#[derive(Debug, Default)]
pub(super) struct Credit {
    /// The offset up to which the peer allows sending; `None` if unlimited.
    granted: Option<u64>,
    /// The total charge sent on this stream.
    charged: u64,
    /// The end offset of the next message, if it exceeds the grant. Sending pauses until it is granted.
    starved: Option<u64>,
    /// The offset to request from the peer in the next frame.
    wants: Option<u64>,
}

impl Credit {
    /// Creates the credit of a new stream.
    pub(super) fn new(granted: Option<u64>) -> Self {
        Self { granted, ..Self::default() }
    }

    /// Returns the remaining credit; `None` if unlimited.
    pub(super) fn left(&self) -> Option<u64> {
        self.granted.map(|granted| granted.saturating_sub(self.charged))
    }

    pub(super) fn starves(&self) -> bool {
        self.starved.is_some()
    }

    /// Returns whether a credit request is pending.
    pub(super) fn wants(&self) -> bool {
        self.wants.is_some()
    }

    /// Takes the pending credit request.
    pub(super) fn take_wants(&mut self) -> Option<u64> {
        self.wants.take()
    }

    /// Records a grant up to `offset`. Grants never decrease.
    pub(super) fn granted(&mut self, offset: u64) {
        let Some(granted) = &mut self.granted else { return };
        *granted = offset.max(*granted);
        let granted = *granted;
        self.starved.take_if(|starved| *starved <= granted);
    }

    /// Records a frame with a total `charge`. If the next message, of charge `starved`, lacked credit, requests enough
    /// for it plus `beyond`.
    pub(super) fn sent(&mut self, charge: u64, starved: Option<u64>, beyond: u64) {
        self.charged += charge;
        let Some(needed) = starved.map(|charge| self.charged.saturating_add(charge)) else { return };
        // The grant may have arrived while the frame was being built.
        if self.granted.is_some_and(|granted| granted < needed) {
            (self.starved, self.wants) = (Some(needed), Some(needed.saturating_add(beyond)));
        }
    }
}
