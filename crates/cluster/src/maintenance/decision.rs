//! Decides whether a store may stop. `can-stop`, permits and the console all ask [`check_stop`].
//!
//! A store may stop if each of its groups keeps a majority of voters that are fit and that are all linked to each other. One
//! voter with links to a majority would not be enough: its log may be too old for it to be elected.

use std::collections::{BTreeMap, BTreeSet};

use pontoon_proto::v1::{GroupSample, HealthResponse, MemberStatus, StoreHealth};
use pontoon_registry::{GroupRecord, Registry};

use pontoon_common::diagnosis::trust;
use pontoon_common::escape_unprintable;

/// The fewest replicas that tolerate the stop of one.
const REPLICATED_MIN: usize = 3;

/// The stop of one store.
#[derive(Clone, Copy, Debug)]
pub struct Stop {
    /// The store's id.
    pub store: u64,
    /// Whether to accept the outage of groups that are meant to have fewer than three replicas. Waiting cannot help those.
    pub ignores_unreplicated: bool,
}

/// The result of [`check_stop`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Verdict {
    /// The groups that would lose their quorum. The store may stop if there are none.
    pub unavailable: GroupSample,
    /// The other stores and the links that cannot be counted on, each with the cause.
    pub reasons: Vec<String>,
}

/// Returns the stores that cannot be counted on for a quorum, each with its most serious cause.
fn unfit_stores(registry: &Registry, health: &HealthResponse) -> BTreeMap<u64, String> {
    let lags: BTreeSet<_> = health.reports.iter().flat_map(|it| &it.lags).map(|lag| lag.store).collect();
    // Release 0.2.0 does not report `repairing`, so also take the failed replicas that it lists.
    let failed = health.unwell.iter().flat_map(|group| &group.replicas).filter(|replica| {
        replica.without_state || !replica.damage.is_empty() || replica.status() == MemberStatus::Failed
    });
    let failed: BTreeSet<_> = failed.map(|replica| replica.store).collect();
    let cause = |store: u64| {
        if let Some(permit) = registry.permit(store) {
            return Some(format!("has a maintenance permit, held by {}", escape_unprintable(&permit.holder)));
        }
        let cause = match health.reports.iter().find(|report| report.store == store) {
            None => "does not answer",
            Some(report) if !report.failure.is_empty() => "is about to restart",
            Some(report) if report.disk.as_ref().is_some_and(|disk| disk.space_low) => "has a full disk",
            Some(report) if report.repairing > 0 || failed.contains(&store) => {
                "has a replica that is being repaired, or may have lost the end of its log"
            }
            Some(_) if lags.contains(&store) => "is catching up",
            Some(report) if report.unready => "is not ready",
            Some(_) => return None,
        };
        Some(cause.to_owned())
    };
    registry.stores.keys().filter_map(|store| Some((*store, cause(*store)?))).collect()
}

/// Describes why `from` cannot rely on its link to `to`; `None` if it can. An open connection outlives the trust in its
/// certificate, but the next one would fail.
fn link_fault(from: &StoreHealth, to: &StoreHealth) -> Option<&'static str> {
    let peer = |report| trust::certificate(report, trust::PEER);
    match peer(from).zip(peer(to)) {
        Some((own, other)) if trust::rejects(own, other) => Some("does not trust the peer certificate of"),
        Some((_, other)) if other.ends_ms < from.clock_ms => Some("rejects the expired peer certificate of"),
        _ => from.unreached.contains(&to.store).then_some("cannot reach"),
    }
}

/// Returns whether the group's quorum may depend on `store`, if only the `fit` stores count, and never both ends of a
/// `broken` link.
fn needs(group: &GroupRecord, store: u64, fit: &BTreeSet<u64>, broken: &[[u64; 2]]) -> bool {
    if group.needs(store, |other| fit.contains(&other)) {
        return true;
    }
    let counts = |end: &u64| fit.contains(end) && group.on(*end).is_some();
    // Each level drops one of the group's replicas, so the search is bounded by their number and not by the stores'.
    broken.iter().find(|ends| ends.iter().all(counts)).is_some_and(|ends| {
        ends.iter().all(|dropped| needs(group, store, &(fit - &BTreeSet::from([*dropped])), broken))
    })
}

/// Decides whether a store may stop, from the quorums, the other stores' disks and replicas, their links in both directions,
/// the CAs that they trust, and their permits.
#[must_use]
pub fn check_stop(registry: &Registry, health: &HealthResponse, stop: Stop) -> Verdict {
    let name = |store: u64| registry.stores.get(&store).map_or("", |it| it.name.as_str());
    let mut unfit = unfit_stores(registry, health);
    unfit.remove(&stop.store);
    let named = unfit.iter().filter(|(store, _)| !name(**store).is_empty());
    let mut reasons: Vec<_> = named.map(|(store, cause)| format!("{} {cause}", name(*store))).collect();
    let is_fit = |store: &u64| *store != stop.store && !unfit.contains_key(store);
    let fit: BTreeSet<_> = registry.stores.keys().copied().filter(is_fit).collect();
    let reports = || health.reports.iter().filter(|report| report.store != stop.store);
    let mut broken = Vec::new();
    for (from, to) in reports().flat_map(|from| reports().map(move |to| (from, to))) {
        if let Some(fault) = link_fault(from, to).filter(|_| from.store != to.store) {
            reasons.push(format!("{} {fault} {}", name(from.store), name(to.store)));
            broken.push([from.store, to.store]);
        }
    }
    let is_ignored = |group: &GroupRecord| {
        let wished = if group.is_cluster_wide() { usize::MAX } else { group.wished as usize };
        stop.ignores_unreplicated && wished.min(registry.stores.len()) < REPLICATED_MIN
    };
    let unavailable =
        registry.sample_all(|group| !is_ignored(group) && needs(group, stop.store, &fit, &broken));
    Verdict { unavailable, reasons }
}

#[cfg(test)]
mod tests {
    use pontoon_proto::v1::{CertificateHealth, DiskHealth};
    use pontoon_registry::meta_command::{Change, CreateGroup};
    use pontoon_registry::{ControlCommand, GroupKind, MetaCommand, Permit, StoreRecord};

    use super::*;

    fn cluster(stores: u64) -> (Registry, HealthResponse) {
        let record = |store| StoreRecord { store, name: format!("n{store}"), ..StoreRecord::default() };
        let report = |store| StoreHealth { store, clock_ms: 100, ..StoreHealth::default() };
        let health = HealthResponse { reports: (1..=stores).map(report).collect(), ..Default::default() };
        (Registry::bootstrap((1..=stores).map(record)), health)
    }

    fn verdict(registry: &Registry, health: &HealthResponse, store: u64) -> Verdict {
        check_stop(registry, health, Stop { store, ignores_unreplicated: false })
    }

    fn may_stop(registry: &Registry, health: &HealthResponse) -> Vec<u64> {
        let stores = registry.stores.keys().copied();
        stores.filter(|store| verdict(registry, health, *store).unavailable.count == 0).collect()
    }

    #[test]
    fn only_the_unfit_store_of_three_may_stop() {
        let faults: [(fn(&mut StoreHealth), _); 4] = [
            (|it| it.disk = Some(DiskHealth { space_low: true, ..Default::default() }), "n3 has a full disk"),
            (
                |it| it.repairing = 1,
                "n3 has a replica that is being repaired, or may have lost the end of its log",
            ),
            (|it| it.unready = true, "n3 is not ready"),
            (|it| it.store = 9, "n3 does not answer"),
        ];
        for (fault, reason) in faults {
            let (registry, mut health) = cluster(3);
            assert_eq!(may_stop(&registry, &health), [1, 2, 3]);
            fault(&mut health.reports[2]);
            assert_eq!(may_stop(&registry, &health), [3], "{reason}");
            assert_eq!(verdict(&registry, &health, 1).reasons, [reason]);
        }
    }

    #[test]
    fn a_link_that_fails_in_one_direction_lets_only_its_ends_stop() {
        let (registry, mut health) = cluster(3);
        health.reports[1].unreached = vec![1];
        assert_eq!(may_stop(&registry, &health), [1, 2]);
        assert_eq!(verdict(&registry, &health, 3).reasons, ["n2 cannot reach n1"]);
    }

    #[test]
    fn the_remaining_majority_must_be_fully_linked() {
        let (registry, mut health) = cluster(5);
        health.reports[0].unreached = vec![2];
        assert_eq!(may_stop(&registry, &health), [1, 2, 3, 4, 5]);
        // Without n5, each store still has links to two others, but no three stores are all linked.
        health.reports[2].unreached = vec![4];
        assert_eq!(may_stop(&registry, &health), [1, 2, 3, 4]);
    }

    #[test]
    fn an_open_link_does_not_count_if_a_new_one_would_be_rejected() {
        let (registry, mut health) = cluster(3);
        let (old, new) = (bytes::Bytes::from("old"), bytes::Bytes::from("new"));
        for report in &mut health.reports {
            let (trusted_cas, issuing_cas) = match report.store {
                1 => (vec![old.clone(), new.clone()], vec![new.clone()]),
                2 => (vec![old.clone(), new.clone()], vec![old.clone()]),
                _ => (vec![old.clone()], vec![old.clone()]),
            };
            let listener = trust::PEER.to_owned();
            let peer =
                CertificateHealth { listener, trusted_cas, issuing_cas, ends_ms: 200, ..Default::default() };
            report.certificates.push(peer);
        }
        assert_eq!(may_stop(&registry, &health), [1, 3]);
        assert_eq!(verdict(&registry, &health, 2).reasons, ["n3 does not trust the peer certificate of n1"]);
        health.reports[2].certificates[0].trusted_cas.clear();
        assert_eq!(may_stop(&registry, &health), [1, 2, 3], "release 0.2.0 does not report its CAs");
        health.reports[2].certificates[0].ends_ms = 99;
        assert_eq!(may_stop(&registry, &health), [3]);
    }

    #[test]
    fn a_store_with_a_permit_counts_as_down() {
        let (mut registry, health) = cluster(5);
        for (store, others) in [(1, vec![1, 2, 3, 4, 5]), (2, vec![1, 2])] {
            let permit = Permit { id: store, holder: "ci".into(), ..Permit::default() };
            assert!(registry.apply(&ControlCommand::grant(store, permit, &registry).to_bytes()).is_done());
            assert_eq!(may_stop(&registry, &health), others);
        }
        assert_eq!(verdict(&registry, &health, 2).reasons, ["n1 has a maintenance permit, held by ci"]);
    }

    #[test]
    fn only_groups_that_are_meant_to_have_few_replicas_can_be_ignored() {
        let (mut registry, mut health) = cluster(3);
        let create =
            CreateGroup { name: "scratch".into(), kind: GroupKind::Kv as i32, replicas: 1, wished: 0 };
        assert!(
            registry.apply(&MetaCommand { change: Some(Change::CreateGroup(create)) }.to_bytes()).is_done()
        );
        assert_eq!(verdict(&registry, &health, 1).unavailable.names, ["scratch"]);
        let stop = Stop { store: 1, ignores_unreplicated: true };
        assert_eq!(check_stop(&registry, &health, stop).unavailable.count, 0);
        health.reports.pop();
        assert_eq!(check_stop(&registry, &health, stop).unavailable.names, ["meta", "default"]);
        let (registry, health) = cluster(1);
        assert_eq!(check_stop(&registry, &health, stop).unavailable.count, 0);
    }
}
