//! Reads without a round of heartbeats, where one was answered a moment ago ([`Group::promise_briefly`]).
//!
//! A store that is told to ([`Node::use_leases`](crate::Node::use_leases)) has its replicas make that promise, and says so in its
//! greetings. A leader relies on it only while the stores of all its followers are reached and have said so. Thus stores can be told
//! one at a time, and the other way round, too.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use pontoon_raft_core::types::StoreId;
use pontoon_raft_core::{BRIEF_PROMISE_MS, Group};
use pontoon_storage::GroupLog;
use pontoon_transport::FEATURE_PROMISES;

use crate::features::Features;
use crate::group_host::GroupHost;

/// Of one store.
#[derive(Debug)]
pub(crate) struct Leases {
    are_on: AtomicBool,
    features: Arc<Features>,
}

impl Leases {
    pub(crate) fn new(features: Arc<Features>) -> Self {
        Self { are_on: AtomicBool::new(false), features }
    }

    pub(crate) fn switch_on(&self) {
        self.are_on.store(true, Ordering::Relaxed);
    }

    fn are_on(&self) -> bool {
        self.are_on.load(Ordering::Relaxed)
    }

    /// A replica is opened. `was_silent`: it has answered nobody since this process started.
    pub(crate) fn open(&self, core: &mut Group<GroupLog>, now: u64, was_silent: bool) {
        if self.are_on() {
            core.promise_briefly(now, !was_silent || now < BRIEF_PROMISE_MS);
        }
    }

    /// Before a group's core answers the reads that wait.
    pub(crate) fn look(&self, host: &mut GroupHost, linked: &BTreeSet<StoreId>) {
        if !self.are_on() || !host.core.is_leader() {
            return;
        }
        // One that is not reached may have started anew, and think otherwise now.
        let promises = |store| {
            linked.contains(&store) && self.features.of(store).is_some_and(|has| has & FEATURE_PROMISES != 0)
        };
        let all_promise = host.core.followers().all(|follower| promises(follower.id.store));
        host.core.rely_on_promises(all_promise && !host.flow.needs_heartbeats());
    }
}
