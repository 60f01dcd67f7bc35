//! This store's view of all stores, from which [`choose`] gets its inputs.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use pontoon_raft_core::types::StoreId;
use pontoon_transport::internal::{LinkReport, outages};
use pontoon_transport::{Direction, LinkStatus};

use crate::elections::leader_policy::{Candidate, Choice, choose, is_uneven};
use crate::meta::{GroupRecord, Registry};
use crate::node::Node;

/// The age from which a link has had several probes. The first ones measure a store that is busy starting.
const LINK_AGE_MIN: Duration = Duration::from_secs(6);

/// Returns the number of groups that each other store last reported leading.
#[must_use]
pub fn reported_leads(links: &[LinkStatus]) -> BTreeMap<u64, usize> {
    let leading = links.iter().filter(|link| link.leads > 0);
    leading.map(|link| (link.store.0, usize::try_from(link.leads).unwrap_or(usize::MAX))).collect()
}

#[derive(Debug, Default)]
pub(super) struct View {
    own: u64,
    /// The parts of each voting store's [`Candidate`] that are the same for all groups.
    stores: BTreeMap<u64, Candidate>,
    reports: BTreeMap<u64, LinkReport>,
    /// For each store, the stores that it does not reach, although this one does.
    unreached: BTreeMap<u64, BTreeSet<u64>>,
    trusts_latencies: bool,
}

impl View {
    pub(super) fn new(node: &Node, registry: &Registry) -> Self {
        let (own, transport) = (node.store().0, node.transport());
        let links = transport.links();
        let (reported, known) = (reported_leads(&links), node.leaders());
        let voting = || registry.stores.values().filter(|record| !record.learner);
        let reports: BTreeMap<_, _> = voting().map(|it| (it.store, transport.link_report(it.id()))).collect();
        let stores = voting().map(|record| {
            let (store, health) = (record.store, node.health_of(record.id()));
            let candidate = Candidate {
                store,
                // A store with a full disk would decline.
                may_take_over: record.stays() && registry.sites.accepts(store),
                is_draining: registry.sites.is_draining(store),
                // The report may be stale, and the local count misses the groups without a replica here.
                leads: reported.get(&store).max(known.get(&record.id())).copied().unwrap_or(0),
                ..Candidate::new(store, health)
            };
            (store, candidate)
        });
        let unreached = voting().filter_map(|record| {
            let report = outages(transport, record.id())?;
            let reached_here =
                report.unreached.iter().filter(|store| node.health_of(**store).is_responsive());
            Some((record.store, reached_here.map(|store| store.0).collect()))
        });
        let probed = |link: &&LinkStatus| link.connected && link.direction == Direction::Outbound;
        let trusts_latencies = links.iter().filter(probed).all(|link| link.since >= LINK_AGE_MIN);
        Self { own, stores: stores.collect(), reports, unreached: unreached.collect(), trusts_latencies }
    }

    /// Returns the round-trip time between two stores: the lower of their measurements.
    fn round_trip(&self, a: u64, b: u64) -> Option<Duration> {
        let measured = |from, to| self.reports.get(&from)?.round_trips.get(&StoreId(to)).copied();
        measured(a, b).into_iter().chain(measured(b, a)).min()
    }

    /// Returns the round-trip time from `store` to the nearest majority of the group's voters. Stores that are down count with
    /// their last distance, so that a short failure does not make a distant store look as good as the others.
    pub(super) fn quorum_latency(&self, group: &GroupRecord, store: u64) -> Option<Duration> {
        let others = group.voters().filter(|voter| voter.store != store);
        let mut times: Vec<_> =
            others.map(|voter| self.round_trip(store, voter.store)).collect::<Option<_>>()?;
        times.sort_unstable();
        times.get(times.len().div_ceil(2).checked_sub(1)?).copied()
    }

    /// Decides about a group that this store leads.
    pub(super) fn choose(&self, registry: &Registry, group: &GroupRecord) -> Choice {
        let candidate = |store: u64| {
            let common = self.stores.get(&store)?;
            // In a partial partition, this store would take the leadership back at once, because it reaches both sides.
            let misses_voter =
                |unreached: &BTreeSet<u64>| group.voters().any(|it| unreached.contains(&it.store));
            Some(Candidate {
                may_take_over: common.may_take_over && !self.unreached.get(&store).is_some_and(misses_voter),
                is_outside_leader_zone: group
                    .leader_zone()
                    .is_some_and(|it| it != registry.sites.zone(store)),
                quorum_latency: self.quorum_latency(group, store),
                ..*common
            })
        };
        let Some(leader) = candidate(self.own) else { return Choice::Stay(None) };
        let others = group.voters().filter(|voter| voter.store != self.own);
        let others: Vec<_> = others.filter_map(|voter| candidate(voter.store)).collect();
        choose(&leader, &others, self.trusts_latencies)
    }

    /// Returns the stores that lead so few groups that the balance might move one there.
    pub(super) fn underused(&self) -> Vec<u64> {
        let is_fit =
            |it: &&Candidate| it.may_take_over && it.health.is_responsive() && !it.health.has_late_probes;
        let fit = self.stores.values().filter(is_fit);
        fit.filter(|other| is_uneven(self.leads(), other.leads)).map(|other| other.store).collect()
    }

    /// Returns the number of groups that this store leads.
    pub(super) fn leads(&self) -> usize {
        self.stores.get(&self.own).map_or(0, |own| own.leads)
    }

    /// Counts a leadership as transferred to `to`.
    pub(super) fn count_transfer(&mut self, to: u64) {
        self.stores.entry(self.own).and_modify(|own| own.leads = own.leads.saturating_sub(1));
        self.stores.entry(to).and_modify(|other| other.leads += 1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::elections::leader_policy::Reason;
    use crate::meta::{DEFAULT_GROUP, StoreRecord};
    use crate::peers::health::StoreHealth;

    #[test]
    fn a_draining_store_keeps_a_leadership_while_only_it_reaches_all_voters() {
        let registry =
            Registry::bootstrap((1..=3).map(|store| StoreRecord { store, ..StoreRecord::default() }));
        let candidate =
            |store| Candidate { is_draining: store == 1, ..Candidate::new(store, StoreHealth::default()) };
        let choice = |unreached: &[(u64, u64)]| {
            let stores = (1..=3).map(|store| (store, candidate(store))).collect();
            let unreached = unreached.iter().map(|(from, to)| (*from, [*to].into())).collect();
            let view = View { own: 1, stores, unreached, ..View::default() };
            view.choose(&registry, &registry.groups[&DEFAULT_GROUP.0])
        };
        assert_eq!(choice(&[(2, 3), (3, 2)]), Choice::Stay(None));
        assert_eq!(choice(&[(2, 3)]), Choice::Move(Reason::Drain, vec![3]));
        assert_eq!(choice(&[(2, 9)]), Choice::Move(Reason::Drain, vec![2, 3]), "the store 9 has no voter");
    }

    #[test]
    fn the_latency_to_a_quorum_is_that_of_the_last_follower_that_it_needs() {
        // The stores lie on a line, at these distances from the first.
        let places = [0_u64, 1, 20, 21, 150];
        let registry =
            Registry::bootstrap((1..=5).map(|store| StoreRecord { store, ..StoreRecord::default() }));
        let report = |from: u64| {
            let mut report = LinkReport::default();
            let times = places.map(|to| Duration::from_millis(to.abs_diff(from)));
            report.round_trips = (1..).map(StoreId).zip(times).collect();
            report
        };
        let reports = (1..).zip(places.map(report)).collect();
        let mut view = View { own: 1, reports, ..View::default() };
        let group = &registry.groups[&DEFAULT_GROUP.0];
        let millis = |view: &View, store| view.quorum_latency(group, store).map(|time| time.as_millis());
        assert_eq!([1, 2, 3, 4, 5].map(|store| millis(&view, store)), [20, 19, 19, 20, 130].map(Some));
        view.reports.retain(|store, _| *store < 4);
        assert_eq!([3, 4].map(|store| millis(&view, store)), [Some(19), None]);
    }
}
