//! Latency and replication lag across all groups.

use std::collections::BTreeMap;
use std::time::Duration;

use pontoon_flow::Class;
use pontoon_measure::Times;
use pontoon_raft_core::types::{GroupId, StoreId};
use tokio::sync::mpsc::unbounded_channel;

use super::Node;
use crate::monitoring::lags::{Lag, Lags, add_up};
use crate::shard::Input;

/// A group without a leader for this many election timeouts is no longer in a normal election.
const ELECTIONS_MAX: u32 = 3;

impl Node {
    /// Returns the lag of each store whose replicas lag behind leaders on this one.
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) async fn lags(&self) -> BTreeMap<StoreId, Lag> {
        let (answer, mut answers) = unbounded_channel();
        self.send_to_all_shards(|| Input::Lags { answer: answer.clone() });
        drop(answer);
        let mut all = Lags::new();
        // The loop ends when every shard has sent its replication lag, or has stopped and dropped its sender.
        while let Some(shard) = answers.recv().await {
            add_up(&mut all, shard);
        }
        all
    }

    /// Returns the latency distribution of local proposals of a class, including cancelled ones.
    #[must_use]
    #[doc(hidden)]
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn proposal_times(&self, class: Class) -> Times {
        self.inner.times.proposals.get(class).times()
    }

    /// Returns the latency distribution of `StateMachine::apply` calls.
    #[must_use]
    #[doc(hidden)]
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn apply_times(&self) -> Times {
        self.inner.times.applies.times()
    }

    /// Returns whether flow control is holding back commands of a group that this store leads.
    #[must_use]
    #[doc(hidden)]
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn is_throttled(&self, group: GroupId) -> bool {
        self.shared(group).is_some_and(|shared| shared.waits_for_room())
    }

    /// Returns whether a group has had no leader for more than three election timeouts.
    #[must_use]
    #[doc(hidden)]
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn lacks_leader(&self, group: GroupId) -> bool {
        let timer = Duration::from_millis(self.config().election_timer_ms);
        self.shared(group)
            .and_then(|shared| shared.leaderless_for())
            .is_some_and(|since| since > timer * ELECTIONS_MAX)
    }
}
