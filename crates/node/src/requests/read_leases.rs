//! Leader leases: reads skip the heartbeat round if a quorum answered one very recently ([`Group::enable_short_leases`]).
//!
//! With [`Node::use_leases`](crate::Node::use_leases), a store's replicas grant leases, and the store advertises that
//! in its handshakes. A leader relies on a lease only while the stores of all its followers are connected and
//! advertise it. Leases can therefore be enabled or disabled one store at a time.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use pontoon_proto::peer::features;
use pontoon_raft_core::types::StoreId;
use pontoon_raft_core::{Group, VOTE_SUPPRESSION_MS};
use pontoon_storage::GroupLog;

use crate::group_host::GroupHost;
use crate::peers::features::Features;

/// Whether one store uses leader leases to serve linearizable reads without a heartbeat round.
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

    /// Enables leader leases on a replica that is being opened. `was_silent` means that the replica has not
    /// responded to any leader since this process started.
    pub(crate) fn open(&self, core: &mut Group<GroupLog>, now: u64, was_silent: bool) {
        if self.are_on() {
            core.enable_short_leases(now, !was_silent || now < VOTE_SUPPRESSION_MS);
        }
    }

    /// Decides whether a leader may rely on its lease. Called before its core answers the waiting reads.
    pub(crate) fn update_lease(&self, host: &mut GroupHost, linked: &BTreeSet<StoreId>) {
        if !self.are_on() || !host.core.is_leader() {
            return;
        }
        // Count only on connected followers to honour the leader lease: a disconnected store may have
        // restarted with leases disabled.
        let promises = |store| {
            linked.contains(&store)
                && self.features.of(store).is_some_and(|has| has & features::VOTE_SUPPRESSION != 0)
        };
        let all_promise = host.core.followers().all(|follower| promises(follower.id.store));
        host.core.use_short_leases(all_promise && !host.flow.needs_heartbeats());
    }
}
