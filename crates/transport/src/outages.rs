//! A store's report on its replicas that cannot serve. Each probe carries it, and the peers route calls by it.

use std::collections::{BTreeMap, BTreeSet};

use pontoon_proto::peer::v1 as pb;
use pontoon_raft_core::types::{GroupId, StoreId};

/// The most entries of each list in one report.
const LISTED_MAX: usize = 4096;

/// The reason why a replica cannot serve.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outage {
    /// It lacks entries that were committed a while ago.
    Behind,
    /// It has looked for a leader for a while.
    Leaderless,
    /// Its state machine has failed.
    Failed,
}

/// The facts from which any store can tell whether one store's replicas can serve.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Outages {
    /// The stores that do not respond to it. This stands for all replicas whose quorums need them, including dormant ones.
    pub unreached: BTreeSet<StoreId>,
    /// Its other replicas that cannot serve.
    pub groups: BTreeMap<GroupId, Outage>,
}

impl Outages {
    pub(crate) fn to_wire(&self) -> pb::Outages {
        let with = |wanted: Outage| {
            let groups = self.groups.iter().filter(|(_, outage)| **outage == wanted);
            groups.map(|(group, _)| group.0).take(LISTED_MAX).collect()
        };
        pb::Outages {
            unreached_stores: self.unreached.iter().map(|store| store.0).take(LISTED_MAX).collect(),
            behind_groups: with(Outage::Behind),
            leaderless_groups: with(Outage::Leaderless),
            failed_groups: with(Outage::Failed),
        }
    }

    pub(crate) fn from_wire(report: &pb::Outages) -> Self {
        let mut groups = BTreeMap::new();
        for (listed, outage) in [
            (&report.behind_groups, Outage::Behind),
            (&report.leaderless_groups, Outage::Leaderless),
            (&report.failed_groups, Outage::Failed),
        ] {
            groups.extend(listed.iter().take(LISTED_MAX).map(|group| (GroupId(*group), outage)));
        }
        let unreached = report.unreached_stores.iter().take(LISTED_MAX).copied().map(StoreId).collect();
        Self { unreached, groups }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_report_survives_the_wire_and_its_lists_are_bounded() {
        let groups = (1..).map(GroupId).zip([Outage::Failed, Outage::Behind, Outage::Leaderless]).collect();
        let report = Outages { unreached: [StoreId(7)].into(), groups };
        assert_eq!(Outages::from_wire(&report.to_wire()), report);
        let long = pb::Outages { behind_groups: (0..100_000).collect(), ..pb::Outages::default() };
        assert_eq!(Outages::from_wire(&long).groups.len(), LISTED_MAX);
    }
}
