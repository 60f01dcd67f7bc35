//! Whether a replica can serve: it has a leader, and is nearly caught up.
//!
//! Each store reports the facts about its own replicas (`outages.rs`), so every store derives the same state. The choice between the
//! local replica and another store, the order of those stores, the resumption of streams, readiness and published host names all
//! read it.
//!
//! As with the health of stores, a call leaves a replica only for one that is better off. While a group has no leader anywhere,
//! its calls stay where they are and wait for the election.

use pontoon_raft_core::types::StoreId;
use pontoon_transport::internal::{Outage, Outages};

use crate::meta::GroupRecord;
use crate::peers::health::StoreHealth;

/// A store's ability to serve the calls to one group, best first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Condition {
    /// Its replica can serve. An idle or dormant replica counts, because a call wakes it.
    #[default]
    Serving,
    /// Its replica has a leader, but has not applied entries that were committed a while ago.
    Behind,
    /// Its replica has looked for a leader for a while, although the store reaches a quorum.
    Leaderless,
    /// It has no voter of the group, but can forward calls to a quorum.
    Indirect,
    /// It reaches no quorum of the group.
    CutOff,
    /// Its replica's state machine has failed.
    Failed,
}

impl Condition {
    /// The condition of the replicas on a store that is still opening them, and so has sent no report yet.
    pub(crate) const STARTING: Self = Self::Behind;

    /// Derives the condition of `group` on `store` from that store's report.
    pub(crate) fn of(group: &GroupRecord, store: StoreId, report: Option<&Outages>) -> Self {
        let is_cut_off = report.is_some_and(|Outages { unreached, .. }| {
            let reached = || group.voters().filter(|it| !unreached.contains(&StoreId(it.store))).count();
            !unreached.is_empty() && 2 * reached() <= group.voters().count()
        });
        match report.and_then(|report| report.groups.get(&group.id())) {
            Some(Outage::Failed) => Self::Failed,
            _ if is_cut_off => Self::CutOff,
            _ if group.voters().all(|voter| voter.store != store.0) => Self::Indirect,
            Some(Outage::Leaderless) => Self::Leaderless,
            Some(Outage::Behind) => Self::Behind,
            None => Self::Serving,
        }
    }
}

/// The state of one replica and of its store. The default is a replica that can serve.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReplicaHealth {
    /// The state of the store's disk and links.
    pub store: StoreHealth,
    /// The state of the replica.
    pub condition: Condition,
}

impl ReplicaHealth {
    /// Returns whether the replica can serve a call from this store.
    #[must_use]
    pub fn can_serve(&self) -> bool {
        self.condition == Condition::Serving && self.store.is_responsive()
    }

    /// Returns whether calls should leave this replica for `other`.
    #[must_use]
    pub fn is_worse_than(&self, other: &Self) -> bool {
        if !self.store.is_responsive() || self.condition == other.condition {
            return self.store.is_worse_than(&other.store);
        }
        self.condition > other.condition && other.store.is_responsive()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use pontoon_transport::internal::Contact;

    use super::Condition::{Behind, CutOff, Failed, Indirect, Leaderless, Serving};
    use super::*;
    use crate::meta::{DEFAULT_GROUP, Registry, StoreRecord};

    #[test]
    fn a_replica_serves_unless_its_store_lists_it_or_reaches_no_quorum() {
        let registry =
            Registry::bootstrap((1..=3).map(|store| StoreRecord { store, ..StoreRecord::default() }));
        let group = &registry.groups[&DEFAULT_GROUP.0];
        for (store, unreached, outage, expected) in [
            (1, &[][..], None, Serving),
            (1, &[2, 8, 9], None, Serving),
            (1, &[2], Some(Outage::Behind), Behind),
            (1, &[2], Some(Outage::Leaderless), Leaderless),
            (1, &[2, 3], None, CutOff),
            (1, &[2, 3], Some(Outage::Leaderless), CutOff),
            (1, &[], Some(Outage::Failed), Failed),
            (9, &[1], None, Indirect),
            (9, &[1, 2], None, CutOff),
        ] {
            let report = Outages {
                unreached: unreached.iter().copied().map(StoreId).collect(),
                groups: outage.map(|outage| (DEFAULT_GROUP, outage)).into_iter().collect(),
            };
            assert_eq!(Condition::of(group, StoreId(store), Some(&report)), expected, "{report:?}");
        }
        assert_eq!(Condition::of(group, StoreId(1), None), Serving, "an earlier release reports nothing");
    }

    #[test]
    fn a_replica_is_worse_only_than_one_that_is_better_off() {
        let sound = |condition| ReplicaHealth { store: StoreHealth::default(), condition };
        let with = |store| ReplicaHealth { store, condition: Serving };
        let silent = with(StoreHealth { contact: Contact::Silent, ..StoreHealth::default() });
        let hung = with(StoreHealth { disk_wait: Duration::from_secs(2), ..StoreHealth::default() });
        for (replica, other, is_worse) in [
            (sound(Behind), sound(Serving), true),
            (sound(CutOff), sound(Leaderless), true),
            (sound(Leaderless), sound(Leaderless), false),
            (sound(CutOff), silent, false),
            (silent, sound(CutOff), true),
            (hung, sound(Serving), true),
            (hung, sound(CutOff), false),
        ] {
            assert_eq!(replica.is_worse_than(&other), is_worse, "{replica:?} {other:?}");
        }
    }
}
