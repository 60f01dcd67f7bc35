//! Latency histograms of proposals and of state machine calls.

use std::sync::Arc;

use pontoon_flow::{Class, PerClass};
use pontoon_measure::Histogram;
use tokio::time::Instant;

/// The node's histograms. Recording is lock-free, and clones share the data.
#[derive(Clone, Debug, Default)]
pub(crate) struct NodeTimes(Arc<Counted>);

#[derive(Debug, Default)]
pub(crate) struct Counted {
    /// The time from a proposal until it completes or is cancelled.
    pub(crate) proposals: PerClass<Histogram>,
    /// The duration of each state machine call, which applies one batch.
    pub(crate) applies: Histogram,
}

impl std::ops::Deref for NodeTimes {
    type Target = Counted;
    fn deref(&self) -> &Counted {
        &self.0
    }
}

/// Records a proposal's latency on drop, so that cancelled ones count too.
pub(crate) struct Timed<'a> {
    pub(crate) times: &'a NodeTimes,
    pub(crate) class: Class,
    pub(crate) began: Instant,
}

impl Drop for Timed<'_> {
    fn drop(&mut self) {
        self.times.proposals.get(self.class).record(self.began.elapsed());
    }
}
