//! The number of copysets, and of each store's peers.

use super::*;

impl World {
    fn copysets(&self) -> BTreeSet<Vec<u64>> {
        self.registry.groups.keys().skip(1).map(|group| self.on(*group)).collect()
    }

    fn peers(&self, store: u64) -> usize {
        let sets = self.copysets().into_iter().filter(|set| set.contains(&store));
        sets.flatten().filter(|other| *other != store).collect::<BTreeSet<_>>().len()
    }

    /// Checks the live stores: each has several peers, at most `percent` of all pairs are peers, and the loads are close.
    #[track_caller]
    fn check_copysets(&self, percent: usize) {
        let (peers, stores) = (Vec::from_iter(self.alive.iter().map(|it| self.peers(*it))), self.alive.len());
        let pairs = 100 * peers.iter().sum::<usize>() / (stores * (stores - 1));
        let loads = Vec::from_iter(self.alive.iter().map(|store| self.registry.replicas_on(*store)));
        let sets = self.copysets().len();
        let facts = format!("{sets} sets, {pairs} % of the pairs, peers {peers:?}, loads {loads:?}");
        assert!(peers.iter().all(|count| *count >= 3) && pairs <= percent && sets <= 3 * stores, "{facts}");
        if !self.registry.sites.has_zones() {
            let (lowest, highest) =
                (loads.iter().min().expect("stores"), loads.iter().max().expect("stores"));
            assert!(*highest <= lowest + 5 + lowest / 8, "{facts}");
        }
    }
}

#[test]
fn new_groups_give_each_store_several_peers_in_few_sets() {
    for (world, percent) in [
        (World::new(6), 100),
        (World::new(9), 70),
        (World::new(15), 40),
        (World::new(16), 40),
        (World::in_zones(&"abc".repeat(5)), 40),
        (World::in_zones(&"abc".repeat(10)), 20),
    ] {
        let mut world = world.finalize();
        for count in [30, 600] {
            let groups = world.place_many(count, 3);
            assert!(world.alive.iter().all(|store| world.peers(*store) >= 4));
            world.check_copysets(percent);
            assert!(!world.registry.sites.has_zones() || groups.iter().all(|it| world.zones(*it) == "abc"));
        }
        assert!(world.settle_safely() <= 6, "the creations leave little to balance");
    }
}

#[test]
fn the_sets_stay_few_through_deletions_a_loss_and_growth() {
    for mut world in [World::new(15), World::in_zones(&"abc".repeat(5))].map(World::finalize) {
        world.place_many(300, 3);
        for round in 1..=5 {
            let doomed =
                world.registry.groups.values().skip(1).filter(|it| (it.group * it.group + round) % 7 < 2);
            let doomed =
                Vec::from_iter(doomed.map(|it| DeleteGroup { name: it.name.clone(), group: it.group }));
            let count = doomed.len();
            doomed.into_iter().for_each(|it| assert!(world.change(Change::DeleteGroup(it)).is_done()));
            world.place_many(count, 3);
        }
        world.settle_safely();
        world.check_copysets(45);

        let share = world.registry.replicas_on(9);
        world.lose(9);
        let first: Vec<_> = world
            .plan()
            .into_iter()
            .filter_map(|step| match step {
                Change::MoveReplica(step) => Some(world.on(step.group)),
                _ => None,
            })
            .collect();
        assert!(BTreeSet::from_iter(first.concat()).len() > 4, "the rebuild has several sources: {first:?}");
        assert!(world.settle_safely() <= 2 * share);
        world.check_copysets(55);

        world.lost.clear();
        world.alive.insert(9);
        assert!(world.settle_safely() <= share + share / 4);
        world.join(16);
        world.settle();
        if world.registry.sites.has_zones() {
            world.report(16, |site| site.zone = "a".into());
            world.settle_safely();
        }
        assert!(world.registry.replicas_on(16) > share / 2);
        world.check_copysets(55);
    }
}

#[test]
fn a_cluster_that_grows_store_by_store_keeps_few_sets() {
    let mut world = World::new(5).finalize();
    for store in 6..=15 {
        world.place_many(20, 3);
        world.join(store);
        world.settle();
    }
    world.place_many(20, 3);
    world.check_copysets(60);
}

#[test]
fn release_0_4_would_choose_the_same_stores_until_the_upgrade_is_finalized() {
    let mut world = World::new(15);
    world.place_many(100, 3);
    assert!(world.copysets().len() <= 7, "{:?}", world.copysets());
}
