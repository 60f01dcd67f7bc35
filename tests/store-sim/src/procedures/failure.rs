//! A failure that the cluster tolerates: of one store, or of a zone without which every group has a quorum.

use std::collections::BTreeSet;

use futures_util::future::BoxFuture;
use pontoon_node::StoreId;
use pontoon_node_sim::machines::{Exit, Machines as _};
use pontoon_registry::Registry;

use crate::cluster::Cluster;
use crate::site::ZONES;

#[derive(Debug)]
pub(super) struct Failure {
    /// The zone that fails; `None` for one store, which is picked when the failure begins.
    zone: Option<&'static str>,
    /// How the processes end; `None` if the stores are cut off from the others instead.
    exit: Option<Exit>,
}

impl Failure {
    pub(super) fn choose(cluster: &Cluster, registry: &Registry, may_lose_zone: bool) -> Self {
        let (world, site) = (cluster.world(), &cluster.site);
        let is_survived = |zone: &&str| {
            let others: BTreeSet<_> = cluster
                .stores()
                .into_iter()
                .filter(|store| site.zone(*store) != *zone)
                .map(|store| store.0)
                .collect();
            registry.all_groups().all(|group| group.has_quorum(&others))
        };
        let loses_zone =
            may_lose_zone && site.profile.has_zones && ZONES.iter().all(is_survived) && world.chance(800);
        Self {
            zone: world.pick(ZONES).filter(|_| loses_zone),
            exit: world.pick([Some(Exit::Process), Some(Exit::PowerCut), None]).flatten(),
        }
    }

    pub(super) fn is_of_zone(&self) -> bool {
        self.zone.is_some()
    }

    /// Keeps the failure in place while `work` runs.
    pub(super) async fn during(&self, cluster: &Cluster, work: BoxFuture<'_, ()>) {
        let (world, site) = (cluster.world(), &cluster.site);
        let failed: Vec<StoreId> = match self.zone {
            Some(zone) => cluster.stores().into_iter().filter(|store| site.zone(*store) == zone).collect(),
            None => world.pick(cluster.stores()).into_iter().collect(),
        };
        let kind = if self.is_of_zone() { "zone failure" } else { "store failure" };
        world.event(kind, format_args!("{failed:?}, {:?}", self.exit));
        let _impaired: Vec<_> = failed.iter().map(|store| site.impairments.begin(Some(*store))).collect();
        for &store in &failed {
            if let Some(exit) = self.exit {
                cluster.end(store, exit);
                continue;
            }
            for &other in site.drives.keys().filter(|other| !failed.contains(other)) {
                for (from, to) in [(store, other), (other, store)] {
                    site.network.degrade(from, to, |link| link.blocked = true);
                }
            }
        }
        work.await;
        site.network.heal();
        failed.iter().for_each(|store| cluster.start(*store));
    }
}
